//! The answer to a backend's order for the sessions of this node.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_base::error::Outcome;
use ringpost_base::util::lock::locked;
use ringpost_messaging::subsystem::Response;
use ringpost_protocol::link::Answer;

use super::replies::ReplyTo;

/// The answer to an order, shared by all the work for it. The last part drops this, and so sends the answer: the number of
/// closed sessions, with `Done`, with `TooMany` if a session would be in too many rooms, or with `Unreachable` if one could
/// not join, so that a repeat makes sense.
#[derive(Debug)]
pub struct OrderAnswer {
    outcome: Mutex<Outcome>,
    closed: AtomicU64,
    /// `None` once it has the answer.
    reply_to: Option<ReplyTo>,
}

impl OrderAnswer {
    /// Begins with the outcome `Done`.
    pub fn new(reply_to: ReplyTo) -> Self {
        Self {
            outcome: Mutex::new(Outcome::Done),
            closed: AtomicU64::new(0),
            reply_to: Some(reply_to),
        }
    }

    /// Records that a session is not in the room.
    pub fn fail(&self, outcome: Outcome) {
        *locked(&self.outcome) = outcome;
    }

    /// Counts sessions that the order has closed.
    pub fn add_closed(&self, sessions: u64) {
        self.closed.fetch_add(sessions, Ordering::Relaxed);
    }
}

impl Drop for OrderAnswer {
    fn drop(&mut self) {
        if let Some(reply_to) = self.reply_to.take() {
            reply_to.answer(Response {
                outcome: *locked(&self.outcome),
                answer: Answer::Closed(*self.closed.get_mut()),
            });
        }
    }
}
