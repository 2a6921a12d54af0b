//! Per-stream timers that schedule the owner's scans for unread messages.

use std::collections::{BTreeMap, BTreeSet};

use ringpost_base::id::StreamKey;
use ringpost_chat::{Millis, Offset};

/// The next scan of one stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer {
    pub due_ms: Millis,
    /// The first arrival that no scan has covered. It is overdue at `due_ms`. `None` for all
    /// arrivals.
    pub first: Option<Offset>,
}

/// At most one timer for each stream with messages. They are not replicated: a new owner sets them
/// from its replica.
#[derive(Debug, Default)]
pub(super) struct UnreadTimers {
    by_stream: BTreeMap<StreamKey, Timer>,
    by_time: BTreeSet<(Millis, StreamKey)>,
}

impl UnreadTimers {
    /// Returns true if a stream has a timer.
    pub fn has(&self, stream: &StreamKey) -> bool {
        self.by_stream.contains_key(stream)
    }

    /// Sets or replaces the timer of a stream.
    pub fn set(&mut self, stream: &StreamKey, timer: Timer) {
        if let Some(old) = self.by_stream.insert(stream.clone(), timer) {
            self.by_time.remove(&(old.due_ms, stream.clone()));
        }
        self.by_time.insert((timer.due_ms, stream.clone()));
    }

    /// Returns whether a timer is due.
    pub fn is_due(&self, now: Millis) -> bool {
        self.by_time.first().is_some_and(|(due, _)| *due <= now)
    }

    /// Takes the earliest timer, if it is due.
    pub fn pop(&mut self, now: Millis) -> Option<(StreamKey, Timer)> {
        if !self.is_due(now) {
            return None;
        }
        self.by_stream.remove_entry(&self.by_time.pop_first()?.1)
    }
}
