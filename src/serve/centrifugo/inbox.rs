//! The user's inbox, which a Centrifugo client sees as a server-side subscription.
//!
//! Inbox messages stay unread until a client acknowledges them, but the protocol has no
//! acknowledgments. The node emulates them with pings: it pings the client after delivering a
//! message, and treats the pong as acknowledging every message sent before that ping.
//!
//! For example:
//!
//! 1. We send messages up to offset 7, followed by the connection's third ping. We remember that
//!    ping 3 acknowledges offset 7.
//! 2. We send offset 8. An acknowledgment ping is already in flight, so we do not send another.
//! 3. The third pong arrives, and acknowledges offset 7. A later ping will cover offset 8.

use std::time::{Duration, Instant};

use ringpost_chat::{Position, Resume};
use ringpost_common::id::StreamKey;
use ringpost_engine::clock::NodeClock;
use ringpost_protocol::client::centrifugo::proto;
use ringpost_protocol::client::presence::ClientChanges;
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Shared, StoredMessages};

use super::output::Output;
use super::positions::{ChannelEnd, DatedPosition, position_before};

/// Minimum interval between acknowledgment pings. A reloaded browser tab may therefore receive the
/// last second's messages again, and a busy client handles one extra ping per second.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Ping ahead of [`PING_INTERVAL`] once this many messages or KiB are unacknowledged, since they
/// count as unread until the pong arrives.
const UNACKED_MAX: usize = 32;

/// Tracks how much of the inbox has been sent to the client, and how much it has acknowledged.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// The position from the client's `connect` command, if any.
    requested: Option<Resume>,
    /// The client's position once it has read everything sent so far. `None` until the inbox's
    /// owner responds.
    sent: Option<DatedPosition>,
    /// Whether the client has been sent a join or leave for one of the user's sessions, and thus
    /// expects to receive all of them.
    follows_joins: bool,
    pings_sent: usize,
    /// Pongs carry no ID, but they arrive in order, so counting them identifies the ping.
    pongs_received: usize,
    /// The outstanding ping whose pong will acknowledge messages. At most one is in flight.
    ack_ping: Option<AckPing>,
    /// Messages sent since the last acknowledgment ping. Each counts as 1 plus its size in KiB.
    unacked: usize,
    /// The end of the current [`PING_INTERVAL`].
    next_ping_at: Option<Instant>,
}

#[derive(Debug)]
struct AckPing {
    /// The value of [`Inbox::pings_sent`] just after this ping was sent.
    number: usize,
    acknowledges: Position,
}

impl Inbox {
    /// Creates the inbox state for a client that wants to resume from `requested`.
    pub fn new(requested: Option<Resume>) -> Self {
        Self {
            requested,
            ..Self::default()
        }
    }

    /// Records the position from which the node will deliver, and returns the start to report in
    /// the `connect` reply.
    pub fn begin(&mut self, start: Option<Start>, now_ms: u64) -> Option<Start> {
        let start = match start {
            // Report the recovery outcome only if the client requested recovery.
            Some((position, recovered)) => {
                Some((position, self.requested.map(|_| recovered == Some(true))))
            }
            // The inbox currently has no owner. Let the client keep its own position, and report no
            // recovery outcome.
            None => self
                .requested
                .and_then(Resume::position)
                .map(|position| (position, None)),
        };
        self.sent = start.map(|(position, _)| DatedPosition {
            position,
            at_ms: now_ms,
        });
        start
    }

    /// Delivers stored messages, followed by a ping if one is due.
    pub fn on_stored(
        &mut self,
        stored: &Shared<StoredMessages>,
        clock: &NodeClock,
        out: &mut Output<'_>,
    ) {
        let (Some(first), Some(last)) = (stored.messages.first(), stored.messages.last()) else {
            return;
        };
        for stored in &stored.messages {
            self.unacked += 1 + stored.message.body_len() / 1024;
        }
        // Publications carry only an offset, and the client takes the epoch from its subscription.
        // Update the subscription first if the epoch has changed.
        let previous = self.sent.replace(last.into());
        if previous.is_none_or(|previous| previous.position.epoch != first.position.epoch) {
            out.send_position(&stored.stream, position_before(first), true);
        }
        out.send_stored(stored);
        if self.wants_ping(|| clock.now()) {
            self.ping(out);
        }
    }

    /// Advances the client's position to the end of a quiet inbox, if necessary.
    pub fn on_channel_end(&mut self, inbox: &StreamKey, end: ChannelEnd, out: &mut Output<'_>) {
        // Renew for the sake of lost joins and leaves only if the client can do so without
        // reconnecting. See `on_lost_joins`.
        let follows_joins = self.follows_joins && out.sdk().handles_subscribe_push;
        if let Some(next) = self
            .sent
            .and_then(|sent| end.replacing(sent, follows_joins))
        {
            self.sent = Some(next);
            out.send_position(inbox, next.position, true);
        }
    }

    /// Notifies the client that sessions of its user have started or ended.
    pub fn on_joins_or_leaves(&mut self, changes: &Shared<ClientChanges>, out: &mut Output<'_>) {
        self.follows_joins = true;
        if changes.is_gap() {
            self.on_lost_joins(&changes.stream, out);
        } else {
            out.send_joins_or_leaves(changes);
        }
    }

    /// Notifies a client that follows joins and leaves that it has missed some.
    ///
    /// The protocol can signal this only by renewing the subscription. Clients that would have to
    /// reconnect for that are skipped, because their own leave and join would add to the flood that
    /// caused the loss.
    pub fn on_lost_joins(&self, inbox: &StreamKey, out: &mut Output<'_>) {
        if let Some(sent) = self.sent
            && self.follows_joins
            && out.sdk().handles_subscribe_push
        {
            out.send_position(inbox, sent.position, true);
        }
    }

    /// Pings the client. All pings must go through this method, so that pongs can be matched to
    /// them.
    pub fn ping(&mut self, out: &mut Output<'_>) {
        self.pings_sent += 1;
        if self.ack_ping.is_none() {
            self.ack_ping = self.sent.map(|sent| AckPing {
                number: self.pings_sent,
                acknowledges: sent.position,
            });
            self.unacked = 0;
        }
        // An empty reply is a ping.
        out.send(proto::Reply::default());
    }

    /// Records a pong, and returns the position that it acknowledges, if any.
    pub fn on_pong(&mut self) -> Option<Position> {
        // Never count more pongs than pings, or an unsolicited pong would acknowledge a later ping.
        self.pongs_received = self.pings_sent.min(self.pongs_received + 1);
        let completed = self
            .ack_ping
            .take_if(|ping| ping.number <= self.pongs_received);
        completed.map(|ping| ping.acknowledges)
    }

    /// Returns when [`Self::on_deadline`] should next be called.
    pub fn deadline(&self) -> Option<Instant> {
        self.next_ping_at
    }

    /// Returns whether a ping should be sent now.
    pub fn on_deadline(&mut self, now: Instant) -> bool {
        let is_due = self.next_ping_at.take_if(|at| now >= *at).is_some();
        is_due && self.unacked > 0 && self.wants_ping(|| now)
    }

    /// Returns whether to ping for unacknowledged messages now. If not, [`Self::deadline`]
    /// schedules the next check. `now` is a closure to avoid reading the clock for every message.
    fn wants_ping(&mut self, now: impl FnOnce() -> Instant) -> bool {
        let is_too_soon = self.next_ping_at.is_some();
        self.next_ping_at
            .get_or_insert_with(|| now() + PING_INTERVAL);
        self.ack_ping.is_none() && (!is_too_soon || self.unacked >= UNACKED_MAX)
    }
}
