//! The bytes that wait in a session's outbox, by their kind.
//!
//! Entries are written in the order in which they were queued. But each kind has a limit of its own, so a flood of one
//! kind never takes the space of another.

use std::collections::VecDeque;

/// The kind of an entry, which decides what happens when too many bytes of that kind wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An answer to the client, or a message of the program. At the limit the session is closed.
    Reply,
    /// Stored messages, or a page. Always queued: their sources wait while the outbox is full.
    Paced,
    /// A message with `qos` 0. Dropped at the limit.
    Transient,
    /// `joined`, `left`, `presence_change` or `delivered`. Dropped at the limit, and the client is told.
    Event,
    /// Tells the client that events were dropped. At most one waits.
    EventGap,
}

/// The kinds of the bytes in an outbox. It exists only while a client lags behind.
#[derive(Debug, Default)]
pub struct Backlog {
    /// Consecutive bytes of one kind, the oldest first. There is at most one run for each entry.
    runs: VecDeque<(Kind, usize)>,
    /// The sum of the runs of each kind.
    bytes: [usize; Kind::EventGap as usize + 1],
    /// Entries were dropped or held back, because there was no space.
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

    /// Removes the oldest bytes.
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
