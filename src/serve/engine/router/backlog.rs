//! Per-kind accounting of the bytes queued in a session's outbox.
//!
//! Entries are written in FIFO order, but each kind has its own limit, so a flood of one kind
//! cannot crowd out the others.

use std::collections::VecDeque;

/// The kind of an outbox entry, which determines what happens on overflow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A reply to the client, or a message from the application. Overflow closes the session.
    Reply,
    /// Stored messages or a page. These are always queued, because their producers pause while the
    /// outbox is full.
    Paced,
    /// A transient message. Dropped on overflow.
    Transient,
    /// A `joined`, `left`, `presence_change` or `delivered` event. Dropped on overflow, and the
    /// client is notified.
    Event,
    /// The notification that events were dropped. At most one is queued at a time.
    EventGap,
}

/// A breakdown of an outbox's bytes by kind. Only allocated while the client is lagging.
#[derive(Debug, Default)]
pub struct Backlog {
    /// Runs of consecutive bytes of the same kind, oldest first. There are never more runs than
    /// entries.
    runs: VecDeque<(Kind, usize)>,
    /// Total bytes per kind.
    bytes: [usize; Kind::EventGap as usize + 1],
    /// Whether any entry was dropped or held back for lack of space.
    pub is_overrun: bool,
}

impl Backlog {
    pub fn bytes(&self, kind: Kind) -> usize {
        self.bytes[kind as usize]
    }

    pub fn push_back(&mut self, kind: Kind, bytes: usize) {
        self.bytes[kind as usize] += bytes;
        match self.runs.back_mut() {
            Some((last, run)) if *last == kind => *run += bytes,
            _ => self.runs.push_back((kind, bytes)),
        }
    }

    pub fn push_front(&mut self, kind: Kind, bytes: usize) {
        self.bytes[kind as usize] += bytes;
        self.runs.push_front((kind, bytes));
    }

    /// Removes the oldest `bytes` bytes, after they have been written to the client.
    pub fn written(&mut self, mut bytes: usize) {
        while let Some((kind, run)) = self.runs.front_mut() {
            let part = bytes.min(*run);
            self.bytes[*kind as usize] -= part;
            *run -= part;
            bytes -= part;
            if *run > 0 {
                return;
            }
            self.runs.pop_front();
        }
    }
}
