//! The state that uncommitted operations have overwritten.
//!
//! A replica applies operations before they commit, but readers may only see committed state. The
//! owner therefore keeps each row's previous state until the operation that replaced it commits.

use std::collections::VecDeque;

use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use crate::model::{Key, Operation, Run, Sender, Versioned};
use crate::state::Replica;

/// The state of a row before an uncommitted operation changed it.
#[derive(Debug)]
struct Replaced {
    offset: Offset,
    stream: StreamKey,
    key: Key,
    state: Option<Versioned>,
    /// The room's member count before the operation.
    members: usize,
}

/// The messages that an uncommitted operation has excluded from a room's tally. Only the difference
/// is kept, because the previous tally would be far larger.
#[derive(Debug)]
struct Uncounted {
    offset: Offset,
    room: StreamKey,
    runs: Vec<Run>,
}

/// One partition's undo records. The senders' windows bound the number of uncommitted operations.
#[derive(Debug, Default)]
pub(crate) struct UndoLog {
    /// Oldest first.
    replaced: VecDeque<Replaced>,
    /// Oldest first.
    uncounted: VecDeque<Uncounted>,
}

impl UndoLog {
    /// Records what an operation is about to overwrite in `replica`.
    pub fn record(&mut self, replica: &Replica, operation: &Operation) {
        let offset = replica.end() + 1;
        let rows = replica.rows();
        let mut replace = |stream: &StreamKey, key| {
            self.replaced.push_back(Replaced {
                offset,
                stream: stream.clone(),
                state: rows.get(stream, &key).cloned(),
                key,
                members: rows.live(stream),
            });
        };
        match operation {
            Operation::Put { stream, key, .. } => replace(stream, key.clone()),
            Operation::MarkRead { stream, members } => {
                for (user, _) in members {
                    replace(stream, Key::Member(user.clone()));
                }
            }
            Operation::Append {
                stream,
                message,
                count,
                ..
            } if count.sender != Sender::Unchanged => {
                replace(stream, Key::Member(message.sender()));
            }
            Operation::Recount { stream, recount } if !recount.uncounted.is_empty() => {
                let runs = rows
                    .tally(stream)
                    .map(|tally| tally.still_counted(&recount.uncounted));
                let room = stream.clone();
                self.uncounted
                    .extend(runs.map(|runs| Uncounted { offset, room, runs }));
            }
            _ => {}
        }
    }

    /// Drops the records of the operations that have committed.
    pub fn commit(&mut self, committed: Offset) {
        let done = self
            .replaced
            .partition_point(|replaced| replaced.offset <= committed);
        self.replaced.drain(..done);
        if self.replaced.is_empty() {
            self.replaced = VecDeque::new();
        }
        let done = self
            .uncounted
            .partition_point(|uncounted| uncounted.offset <= committed);
        self.uncounted.drain(..done);
        if self.uncounted.is_empty() {
            self.uncounted = VecDeque::new();
        }
    }

    /// Returns whether an uncommitted operation has replaced a row.
    pub fn has_replaced(&self, room: &StreamKey, key: &Key) -> bool {
        let mut replaced = self.replaced.iter();
        replaced.any(|replaced| replaced.key == *key && replaced.stream == *room)
    }

    /// Returns the committed state of a row that an uncommitted operation has changed, or `None` if
    /// the row did not exist.
    pub fn committed(&self, room: &StreamKey, key: &Key) -> Option<&Versioned> {
        let mut replaced = self.replaced.iter();
        let first = replaced.find(|replaced| replaced.key == *key && replaced.stream == *room);
        first?.state.as_ref()
    }

    /// Returns the messages that uncommitted operations have excluded from a room's tally.
    pub fn uncounted(&self, room: &StreamKey) -> Vec<Run> {
        let own = self
            .uncounted
            .iter()
            .filter(|uncounted| uncounted.room == *room);
        own.flat_map(|uncounted| &uncounted.runs).copied().collect()
    }

    /// Returns a room's committed member count, if an uncommitted operation may have changed it.
    pub fn committed_members(&self, room: &StreamKey) -> Option<usize> {
        let first = self
            .replaced
            .iter()
            .find(|replaced| replaced.stream == *room);
        first.map(|replaced| replaced.members)
    }
}
