//! Acknowledges the inbox of a client. The protocol has no acknowledgements, so the answer to a ping confirms all messages
//! before the ping.

use std::time::{Duration, Instant};

use super::positions::Place;
use crate::store::{Position, Resume};

/// A message is followed by a ping at once, unless there was such a ping within this time. So a page that is loaded again
/// can get the messages of its last second again, and a busy client answers one more ping each second.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Ping even within that time after so many messages or KiB. Until the client answers, they count as unread.
const UNCONFIRMED_MAX: usize = 32;

/// How much of its inbox a client has.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// The position after the last message that was sent.
    pub sent: Option<Place>,
    /// The position that the client has given. It must be told whether it has recovered from there.
    pub given: Option<Resume>,
    /// The client has been told that a session of its user has begun or ended.
    pub follows_sessions: bool,
    pings: usize,
    answers: usize,
    /// The number of a ping, and the position that its answer confirms.
    asked: Option<(usize, Position)>,
    /// The messages since that ping, each with its size in KiB.
    unconfirmed: usize,
    /// The end of [`PING_INTERVAL`].
    pause_until: Option<Instant>,
}

impl Inbox {
    /// Creates the state of a client that has nothing yet.
    pub fn new(given: Option<Resume>) -> Self {
        Self {
            given,
            ..Self::default()
        }
    }

    /// Records a message with a body of `bytes` bytes.
    pub fn on_message(&mut self, place: Place, bytes: usize) {
        self.sent = Some(place);
        self.unconfirmed += 1 + bytes / 1024;
    }

    /// Returns whether to ping after some messages. If not, [`Self::deadline`] says when. `now` is called only if needed.
    pub fn wants_ping(&mut self, now: impl FnOnce() -> Instant) -> bool {
        let is_paused = self.pause_until.is_some();
        (self.pause_until).get_or_insert_with(|| now() + PING_INTERVAL);
        self.asked.is_none() && (!is_paused || self.unconfirmed >= UNCONFIRMED_MAX)
    }

    /// Returns when to call [`Self::on_deadline`].
    pub fn deadline(&self) -> Option<Instant> {
        self.pause_until
    }

    /// Returns whether to ping now.
    pub fn on_deadline(&mut self, now: Instant) -> bool {
        let is_due = self.pause_until.take_if(|until| now >= *until).is_some();
        is_due && self.unconfirmed > 0 && self.wants_ping(|| now)
    }

    /// Records a ping.
    pub fn on_ping(&mut self) {
        self.pings += 1;
        if self.asked.is_none() {
            self.asked = self.sent.map(|place| (self.pings, place.position));
            self.unconfirmed = 0;
        }
    }

    /// Records the answer to a ping. Returns the position that it confirms.
    pub fn on_answer(&mut self) -> Option<Position> {
        self.answers = self.pings.min(self.answers + 1);
        let confirmed = self.asked.take_if(|(ping, _)| *ping <= self.answers);
        confirmed.map(|(_, position)| position)
    }
}
