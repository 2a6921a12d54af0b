//! Reads the committed messages of a stream.

use super::history::{Offset, Position};
use super::log::PartitionLog;
use super::message::Message;
use super::resume::Resumed;
use super::stream::{Entry, Stream};
use super::version::Version;

/// A stream that this node serves to readers.
#[derive(Debug, Clone, Copy)]
pub struct Served<'a> {
    /// The owner's copy of the stream's partition.
    pub copy: &'a PartitionLog,
    /// `None` if the stream has no messages.
    pub stream: Option<&'a Stream>,
    /// Last offset that readers may see.
    pub committed: Offset,
    /// Messages with a lower version are hidden from the reader, and so are their changes.
    pub visible_from: Version,
}

impl Served<'_> {
    /// Returns the position that clients get for an offset.
    pub fn position(&self, offset: Offset) -> Position {
        self.copy.history().position(offset)
    }

    /// Returns the earliest offset after which the stream has nothing, and has dropped nothing.
    pub fn top(&self) -> Offset {
        let last = self.stream.and_then(|stream| {
            let last = stream.after(0).rfind(|it| it.offset <= self.committed)?;
            Some(last.offset.max(stream.floor))
        });
        last.map_or(self.committed, |last| last.min(self.committed))
    }
}

/// A page of a stream's messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamHistory {
    /// The requested position in the current history.
    pub position: Position,
    /// True if no message after the position is missing. For the messages before a position: true if it is known.
    pub recovered: bool,
    /// The messages with their offsets, the oldest first.
    pub messages: Vec<(Offset, Message)>,
    /// Position from which to read on.
    pub upto: Position,
    /// The earliest offset after which the stream has nothing, in the epoch of `upto`.
    pub top: Offset,
}

impl StreamHistory {
    /// Returns the page for a reader that skips all messages so far. It continues at `known`, if that is later.
    #[must_use]
    pub fn skipped(self, known: Position) -> Self {
        let mut end = self.upto;
        end.offset = end.offset.max(self.top);
        if known.epoch == end.epoch {
            end = end.max(known);
        }
        Self {
            position: end,
            upto: end,
            messages: Vec::new(),
            ..self
        }
    }
}

/// Returns the next messages for a reader, about `bytes_max` bytes, and the offset up to which it then has everything.
/// `taken` gets the entry of each of them.
pub(crate) fn next_messages(
    served: &Served<'_>,
    resumed: &Resumed,
    cursor: Offset,
    bytes_max: usize,
    mut taken: impl FnMut(&Entry),
) -> (Vec<(Offset, Message)>, Offset) {
    let (mut messages, mut bytes) = (Vec::new(), 0);
    let stream = served.stream.into_iter();
    for entry in stream.flat_map(|stream| stream.after(cursor)) {
        if entry.offset > served.committed {
            break;
        }
        if entry.version < served.visible_from {
            continue;
        }
        if resumed.has_seen(entry) {
            if let Some((offset, _)) = messages.last_mut() {
                // The position of the message before covers this one.
                *offset = entry.offset;
            }
            continue;
        }
        if bytes >= bytes_max {
            let last = messages.last().map_or(cursor, |(offset, _)| *offset);
            return (messages, last);
        }
        taken(entry);
        bytes += entry.message.size();
        messages.push((entry.offset, entry.message.clone()));
    }
    (messages, cursor.max(served.committed))
}
