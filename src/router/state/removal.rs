//! The progress of a removal of stored messages, which has a part for each stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use super::replies::ReplyTo;
use crate::error::Outcome;
use crate::link::Answer;

/// A removal in progress on this node. The caller gets the answer when all parts are settled or dropped.
#[derive(Debug)]
pub struct Removing {
    pub removed: AtomicU64,
    /// Number of parts that are not done.
    undone: AtomicU64,
    /// The partition where the search has to go on, or 0.
    pub next: AtomicU32,
    pub reply_to: Option<ReplyTo>,
}

impl Drop for Removing {
    fn drop(&mut self) {
        // Report the number after a failure too, because the next try does not find these messages again.
        let answer = Answer::Removed {
            messages: *self.removed.get_mut(),
            next: *self.next.get_mut(),
        };
        let outcome = match *self.undone.get_mut() {
            0 => Outcome::Done,
            _ => Outcome::Busy,
        };
        if let Some(reply_to) = self.reply_to.take() {
            reply_to.answer(outcome, answer);
        }
    }
}

/// A part of a removal: either the search for streams, or the removal from one stream, which waits for all replicas.
/// If a part is dropped before it is settled, the removal has failed.
#[derive(Debug)]
pub struct RemovalPart {
    pub removing: Arc<Removing>,
    pub messages: u64,
}

impl RemovalPart {
    /// Begins a removal. `reply_to` gets its outcome after the last part.
    pub fn first(reply_to: ReplyTo) -> Self {
        let removing = Removing {
            removed: AtomicU64::new(0),
            undone: AtomicU64::new(1),
            next: AtomicU32::new(0),
            reply_to: Some(reply_to),
        };
        let (removing, messages) = (Arc::new(removing), 0);
        Self { removing, messages }
    }

    /// Adds a part that removes this number of messages.
    pub fn another(&self, messages: u64) -> Self {
        let removing = Arc::clone(&self.removing);
        removing.undone.fetch_add(1, Ordering::Relaxed);
        Self { removing, messages }
    }

    /// Ends this part. It is done if all replicas have removed the messages.
    pub fn settle(self, outcome: Outcome) {
        if outcome == Outcome::Done {
            let removing = &*self.removing;
            (removing.removed).fetch_add(self.messages, Ordering::Relaxed);
            removing.undone.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
