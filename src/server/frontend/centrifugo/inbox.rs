//! The inbox of a client's user, which the client sees as a server-side subscription.
//!
//! The node keeps an inbox's messages as unread until a client acknowledges them, but the protocol has no acknowledgements.
//! So the node pings the client after a message, and the answer to a ping confirms all messages before that ping.

use std::time::{Duration, Instant};

use ringpost_base::id::StreamKey;
use ringpost_chat::{Position, Resume};
use ringpost_protocol::client::presence::ClientChanges;
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Shared, StoredMessages};

use super::output::Output;
use super::positions::{ChannelEnd, DatedPosition, position_before};
use super::proto;
use crate::runtime::clock::NodeClock;

/// A message is followed by a ping at once, unless there was such a ping within this time. So a page that is loaded again
/// can get the messages of its last second again, and a busy client answers one more ping each second.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// After this many messages or KiB the client is pinged even within that time, because until it answers they count as unread.
const UNCONFIRMED_MAX: usize = 32;

/// How much of its inbox a client has got, and how much it has confirmed.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// The position in the client's `connect` command, if it had one.
    requested: Option<Resume>,
    /// The position that the client has after all that was sent to it. `None` until the inbox's owner has answered.
    sent: Option<DatedPosition>,
    /// The client has been told that a session of its user has begun or ended, and so expects to hear of all.
    follows_joins: bool,
    pings_sent: usize,
    /// Answers carry no number, but they come in the order of the pings.
    pings_answered: usize,
    /// The ping whose answer will confirm messages. There is only one at a time.
    open_ping: Option<OpenPing>,
    /// The messages since the last such ping. Each counts as 1, plus its size in KiB.
    unconfirmed: usize,
    /// The end of the present [`PING_INTERVAL`].
    next_ping_at: Option<Instant>,
}

#[derive(Debug)]
struct OpenPing {
    /// The value of [`Inbox::pings_sent`] with this ping.
    number: usize,
    confirms: Position,
}

impl Inbox {
    /// Creates the state of a client that wants to continue from `requested`.
    pub fn new(requested: Option<Resume>) -> Self {
        Self {
            requested,
            ..Self::default()
        }
    }

    /// Takes the position at which the node begins to deliver, and returns what the reply to `connect` says about it.
    pub fn begin(&mut self, start: Option<Start>, now_ms: u64) -> Option<Start> {
        let start = match start {
            // Only a client that has asked to recover is told whether it has.
            Some((position, recovered)) => {
                Some((position, self.requested.map(|_| recovered == Some(true))))
            }
            // The inbox has no owner just now. The client keeps its own position, and is told nothing of a recovery.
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

    /// Delivers stored messages, and pings the client if that is due.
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
            self.unconfirmed += 1 + stored.message.body_len() / 1024;
        }
        // A publication has only an offset. The client takes the epoch from its subscription, so that must be the right one.
        let before = self.sent.replace(last.into());
        if before.is_none_or(|before| before.position.epoch != first.position.epoch) {
            out.send_position(&stored.stream, position_before(first), true);
        }
        out.send_stored(stored);
        if self.wants_ping(|| clock.now()) {
            self.ping(out);
        }
    }

    /// Gives the client the end of a quiet inbox as its position, if it needs that.
    pub fn on_channel_end(&mut self, inbox: &StreamKey, end: ChannelEnd, out: &mut Output<'_>) {
        // See `on_lost_joins` for why the library matters.
        let follows_joins = self.follows_joins && out.library().handles_subscribe_push;
        if let Some(next) = self
            .sent
            .and_then(|sent| end.replacing(sent, follows_joins))
        {
            self.sent = Some(next);
            out.send_position(inbox, next.position, true);
        }
    }

    /// Tells the client which sessions of its user have begun or ended.
    pub fn on_joins_or_leaves(&mut self, changes: &Shared<ClientChanges>, out: &mut Output<'_>) {
        self.follows_joins = true;
        if changes.is_gap() {
            self.on_lost_joins(&changes.stream, out);
        } else {
            out.send_joins_or_leaves(changes);
        }
    }

    /// Tells a client that follows joins and leaves that it has missed some. The protocol can say so only by a new
    /// subscription. A client that would have to connect again for that is not told: its own leave and join would add to the
    /// flood that has caused the loss.
    pub fn on_lost_joins(&self, inbox: &StreamKey, out: &mut Output<'_>) {
        if let Some(sent) = self.sent
            && self.follows_joins
            && out.library().handles_subscribe_push
        {
            out.send_position(inbox, sent.position, true);
        }
    }

    /// Pings the client. All pings must go through here, so that their answers can be counted.
    pub fn ping(&mut self, out: &mut Output<'_>) {
        self.pings_sent += 1;
        if self.open_ping.is_none() {
            self.open_ping = self.sent.map(|sent| OpenPing {
                number: self.pings_sent,
                confirms: sent.position,
            });
            self.unconfirmed = 0;
        }
        // An empty reply is a ping.
        out.send(proto::Reply::default());
    }

    /// Records the answer to a ping. Returns the position that it confirms.
    pub fn on_pong(&mut self) -> Option<Position> {
        self.pings_answered = self.pings_sent.min(self.pings_answered + 1);
        let answered = self
            .open_ping
            .take_if(|ping| ping.number <= self.pings_answered);
        answered.map(|ping| ping.confirms)
    }

    /// Returns when to call [`Self::on_deadline`].
    pub fn deadline(&self) -> Option<Instant> {
        self.next_ping_at
    }

    /// Returns whether to ping now.
    pub fn on_deadline(&mut self, now: Instant) -> bool {
        let is_due = self.next_ping_at.take_if(|at| now >= *at).is_some();
        is_due && self.unconfirmed > 0 && self.wants_ping(|| now)
    }

    /// Returns whether to ping for unconfirmed messages now. If not, [`Self::deadline`] says when. `now` is a function so that
    /// the clock is not read for each message.
    fn wants_ping(&mut self, now: impl FnOnce() -> Instant) -> bool {
        let is_too_soon = self.next_ping_at.is_some();
        self.next_ping_at
            .get_or_insert_with(|| now() + PING_INTERVAL);
        self.open_ping.is_none() && (!is_too_soon || self.unconfirmed >= UNCONFIRMED_MAX)
    }
}
