//! Session behavior under overload: messages may be rejected, and lists and pages wait for a slot.
//!
//! A client sends many messages before it reads the first receipt. If one were rejected and the
//! next accepted, the retry would arrive out of order. After a rejection, all of the session's
//! stored messages are therefore rejected until the client retries the first one.
//!
//! For example, a client sends stored messages 1, 2 and 3, and the load shedder rejects message 1.
//! We record its ID as the *expected retry*, and reject 2 and 3 even if the overload has passed.
//! When message 1 arrives again, the session is back to normal.
//!
//! The client might never retry, so we also stop waiting once the *retry window* has passed and we
//! have either read all its input or rejected `REJECTED_LATE_MAX` more messages.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ringpost_messaging::limits::overload;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_net::runtime::random;
use ringpost_protocol::client::conversation::RoomSelection;
use ringpost_protocol::client::{Qos, Request, RequestId, SendRequest};
use tokio::time::Instant;

use super::state::{ClientSession, ExpectedRetry};
use crate::router::{Slot, SlotUse};

/// How long to wait for the retry. This exceeds a round trip, so the client has seen the rejection
/// by then. It is randomized so that sessions rejected together do not all resume together.
const RETRY_WINDOW_MS: Range<u64> = 1000..2000;
/// After that wait, messages that the client had already sent are still rejected, up to this many.
/// It is twice the number that our clients keep in flight. Without a limit, a client that always
/// sends faster than the node reads would be rejected forever.
const REJECTED_LATE_MAX: u32 = 1024;
/// How long to stop reading from a session after a rejection. Rejecting messages one by one would
/// cost almost as much as accepting them.
const READ_PAUSE: Duration = Duration::from_millis(250);

/// Returns the kind of slot that a request needs. Only requests that cause significant work on
/// other nodes need one.
fn slot_use(request: &Request<'_>) -> Option<SlotUse> {
    match request {
        Request::Rooms {
            selection: RoomSelection::Page(_) | RoomSelection::Changed { .. },
            ..
        } => Some(SlotUse::AllRooms),
        Request::Rooms { .. }
        | Request::History { .. }
        | Request::Members { .. }
        | Request::RoomPresence { .. }
        | Request::MembersPresence { .. }
        | Request::Clients { .. } => Some(SlotUse::Page),
        _ => None,
    }
}

impl ClientSession<'_> {
    /// Rejects a message if the node is overloaded. Returns `true` if it did.
    pub(super) fn shed(&mut self, send: &SendRequest<'_>) -> bool {
        let router = self.router();
        let is_stored = send.qos == Qos::AtLeastOnce;
        let retry = &mut self.usage.expected_retry;
        // Stop waiting once the first rejected message is retried.
        retry.take_if(|retry| *retry.id == *send.id || retry.rejected_late >= REJECTED_LATE_MAX);
        let would_overtake = is_stored && retry.is_some();
        if !would_overtake
            && !router
                .load_shedder
                .rejects(&router.topology(), self.session, send)
        {
            return false;
        }
        // This is the first stored message to be rejected, so later ones must wait for its retry.
        if is_stored && !would_overtake {
            let time = Duration::from_millis(random::within(RETRY_WINDOW_MS));
            *retry = Some(Box::new(ExpectedRetry {
                id: RequestId::new(&send.id),
                until: Some(Instant::now() + time),
                rejected_late: 0,
            }));
        }
        match retry {
            // The retry window has passed, and we are only clearing out messages that the client
            // had already sent. Do not pause reading, or we would never reach the end of them.
            Some(first) if would_overtake && first.until.is_none() => first.rejected_late += 1,
            _ => self.usage.has_shed = true,
        }
        router.load_shedder.shed(self.session, send);
        true
    }

    /// Pauses reading if any message in this read was shed.
    pub(super) fn pause_after_shedding(&mut self) {
        if std::mem::take(&mut self.usage.has_shed) {
            self.usage.paused_until = self
                .usage
                .paused_until
                .max(Some(Instant::now() + READ_PAUSE));
        }
    }

    /// Records that the node has read everything the client has sent so far. If the retry window
    /// has passed, any later message was sent after the client saw the rejection, and can be
    /// accepted.
    pub fn on_no_input(&mut self) {
        self.usage
            .expected_retry
            .take_if(|retry| retry.until.is_none());
    }

    /// Acquires a slot if the request needs one. If none is free, returns the kind of slot to wait
    /// for.
    pub(super) fn missing_slot(&mut self, request: &Request<'_>) -> Option<SlotUse> {
        let used_for = slot_use(request)?;
        if self.slot.as_ref().is_none_or(Slot::has_ended) {
            self.slot = self.router().slots.try_take(self.session.user(), used_for);
        }
        self.slot.is_none().then_some(used_for)
    }

    /// Executes a request once the session has a slot, or rejects it if the wait times out.
    pub(super) fn execute_in_slot<'s>(
        &'s mut self,
        request: Request<'s>,
        used_for: SlotUse,
    ) -> BoxFuture<'s, ()> {
        Box::pin(async move {
            let router = self.router();
            let user = self.session.user();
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
                && let Some(waiting) = self.execute(request)
            {
                waiting.await;
            }
        })
    }

    /// Releases the session's slot once it has received its `welcome` and all requested pages.
    pub fn release_slot_if_done(&mut self) {
        let session = self.session;
        self.slot
            .take_if(|_| !session.awaits_page() && !session.outbox().is_held());
    }
}
