//! A session under overload: its messages may be refused, and its lists and pages wait for a slot.
//!
//! A client sends many messages before it reads the first receipt. If one were refused and the next accepted, the repeat of the
//! first would come second. So after a refusal all stored messages of the session are refused, until the client repeats the first.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ringpost_messaging::limits::overload;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::conversation::RoomSelection;
use ringpost_protocol::client::{Qos, Request, RequestId, SendRequest};
use tokio::time::Instant;

use super::state::{AwaitedRepeat, ClientSession};
use crate::router::{Slot, SlotUse};
use crate::runtime::random;

/// How long the node waits for a repeat, in milliseconds. It is longer than a round trip, so that the client has seen the refusal
/// by then. It varies, because many sessions are refused at the same moment, and should not all go on at the same moment.
const REPEAT_MS: Range<u64> = 1000..2000;
/// After that wait, the node still refuses what the client had sent before its end, but at most this many messages. That is twice
/// what our clients leave unanswered.
/// Without this bound, a client that always has more to send than its limits let the node read would be refused for ever.
const REJECTED_LATE_MAX: u32 = 1024;
/// A session is not read for this time after a refusal. To refuse messages one by one would cost nearly as much as to accept them.
const READ_PAUSE: Duration = Duration::from_millis(250);

/// Returns the kind of slot that a request needs. Only those that cause much work at other nodes need one.
fn slot_use(request: &Request<'_>) -> Option<SlotUse> {
    match request {
        Request::Rooms {
            selection: RoomSelection::Page(_),
            ..
        } => Some(SlotUse::AllRooms),
        Request::Rooms { .. }
        | Request::History { .. }
        | Request::Members { .. }
        | Request::RoomPresence { .. }
        | Request::MembersPresence { .. }
        | Request::Clients { .. } => Some(SlotUse::Page),
        Request::Send(_)
        | Request::Join(_)
        | Request::JoinClaimed(_)
        | Request::JoinWithToken { .. }
        | Request::RenewRoomToken { .. }
        | Request::Leave { .. }
        | Request::Ack { .. }
        | Request::Presence { .. }
        | Request::Read { .. }
        | Request::Call(_)
        | Request::Auth { .. }
        | Request::Ping { .. } => None,
    }
}

impl ClientSession<'_> {
    /// Refuses a message if there is overload. Returns true then.
    pub(super) fn shed(&mut self, send: &SendRequest<'_>) -> bool {
        let (router, is_stored) = (self.router(), send.qos == Qos::AtLeastOnce);
        let awaited = &mut self.usage.awaited_repeat;
        // The wait ends with the repeat of the first refused message.
        awaited.take_if(|awaited| {
            *awaited.id == *send.id || awaited.rejected_late >= REJECTED_LATE_MAX
        });
        let would_overtake = is_stored && awaited.is_some();
        if !would_overtake
            && !router
                .load_shedder
                .rejects(&router.topology(), self.session, send)
        {
            return false;
        }
        if is_stored && !would_overtake {
            let time = Duration::from_millis(random::within(REPEAT_MS));
            *awaited = Some(Box::new(AwaitedRepeat {
                id: RequestId::new(&send.id),
                until: Some(Instant::now() + time),
                rejected_late: 0,
            }));
        }
        match awaited {
            // No pause follows, or the node would never get to the end of what a busy client has sent.
            Some(first) if would_overtake && first.until.is_none() => first.rejected_late += 1,
            _ => self.usage.has_shed = true,
        }
        router.load_shedder.shed(self.session, send);
        true
    }

    /// Pauses reading if a message of this read was refused.
    pub(super) fn pause_after_shedding(&mut self) {
        if std::mem::take(&mut self.usage.has_shed) {
            self.usage.paused_until = self
                .usage
                .paused_until
                .max(Some(Instant::now() + READ_PAUSE));
        }
    }

    /// Records that the node has read all that the client has sent so far. If the time for a repeat is over, any further
    /// message was sent after the client had seen the refusal, and need not be refused.
    pub fn on_no_input(&mut self) {
        self.usage
            .awaited_repeat
            .take_if(|awaited| awaited.until.is_none());
    }

    /// Takes a slot if the request needs one and one is free. Otherwise returns the kind of slot that it has to wait for.
    pub(super) fn missing_slot(&mut self, request: &Request<'_>) -> Option<SlotUse> {
        let used_for = slot_use(request)?;
        if self.slot.as_ref().is_none_or(Slot::has_ended) {
            self.slot = self.router().slots.try_take(self.session.user(), used_for);
        }
        self.slot.is_none().then_some(used_for)
    }

    /// Carries out a request when the session has a slot, or refuses it if that takes too long.
    pub(super) fn carry_out_in_slot<'s>(
        &'s mut self,
        request: Request<'s>,
        used_for: SlotUse,
    ) -> BoxFuture<'s, ()> {
        Box::pin(async move {
            let (router, user) = (self.router(), self.session.user());
            let Some(slot) = self
                .wait_unless_revoked(router.slots.take(user, used_for))
                .await
            else {
                return;
            };
            self.slot = slot;
            if self.slot.is_none() {
                router.counters().requests_shed.inc();
                self.session
                    .fail(request.id().unwrap_or_default(), overload::rejection());
            } else if !self.session.outbox().is_closing()
                && let Some(waiting) = self.carry_out(request)
            {
                waiting.await;
            }
        })
    }

    /// Gives up the session's slot if it has its `welcome` and all its pages.
    pub fn release_slot_if_done(&mut self) {
        let session = self.session;
        self.slot
            .take_if(|_| !session.awaits_page() && !session.outbox().is_held());
    }
}
