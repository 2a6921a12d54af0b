//! Reads the committed messages of a stream.

use ringpost_base::id::UserId;

use super::feed::Lane;
use super::history::{Offset, Position};
use super::keyed::MessageName;
use super::log::PartitionLog;
use super::message::Message;
use super::stream::{Entry, Stream};
use super::version::Version;

/// The one for whom messages are read. The default sees all of them, and is nobody in particular.
#[derive(Debug, Clone, Copy, Default)]
pub struct Viewer<'a> {
    /// Messages with a lower version are hidden, and so are their changes.
    pub visible_from: Version,
    /// The user, who is listed with each of its reactions however many others came before it.
    pub user: Option<&'a UserId>,
}

/// A stream that this node serves to readers.
#[derive(Debug, Clone, Copy)]
pub struct Served<'a> {
    /// The owner's replica of the stream's partition.
    pub replica: &'a PartitionLog,
    /// `None` if the stream has no messages.
    pub stream: Option<&'a Stream>,
    /// See [`PartitionLog::amendments`].
    pub amendments: Option<&'a Lane>,
    /// Last offset that readers may see.
    pub committed: Offset,
    pub viewer: Viewer<'a>,
}

impl Served<'_> {
    /// Returns the position that clients get for an offset.
    pub fn position(&self, offset: Offset) -> Position {
        self.replica.history().position(offset)
    }

    /// Returns the last committed message with this name.
    pub fn named(&self, name: &MessageName) -> Option<&Entry> {
        let named = self.stream?.named(name.sender(), name.id());
        named
            .filter(|entry| entry.offset <= self.committed)
            .max_by_key(|entry| entry.offset)
    }

    /// Returns true for a position in the present epoch that is after the last committed operation.
    pub fn is_ahead(&self, at: Position) -> bool {
        let last = self.position(self.committed);
        let is_current_epoch = at.epoch == last.epoch || at == Position::in_any_epoch(at.offset);
        is_current_epoch && at.offset > last.offset
    }

    /// Returns the offset of the last committed operation that added, changed or dropped a message
    /// of the stream. For an empty stream it is the last committed offset of the partition.
    pub fn top(&self) -> Offset {
        let last = self.stream.and_then(|stream| {
            let last = stream
                .after(0)
                .rfind(|entry| entry.offset <= self.committed)?;
            let changed = stream.last_change(self.committed);
            let amended = self
                .amendments
                .and_then(|lane| lane.range(..=self.committed).next_back());
            let changed = amended.map_or(changed, |(offset, _)| changed.max(*offset));
            Some(last.offset.max(changed).max(stream.low_watermark))
        });
        last.map_or(self.committed, |last| last.min(self.committed))
    }
}

/// Decides where a page around a message ends. `sizes` are those of the messages after that one.
/// Returns how many of them the page has, and the limit of bytes with which a page that is filled
/// from its end still reaches the message.
///
/// The first of them is taken however large it is, or a reader could not read on past it.
pub fn later_half(
    sizes: impl Iterator<Item = usize>,
    count: usize,
    bytes_max: usize,
) -> (usize, usize) {
    let mut taken = 0;
    let mut bytes = 0;
    for size in sizes.take(count / 2) {
        (taken, bytes) = (taken + 1, bytes + size);
        if bytes >= bytes_max / 2 {
            break;
        }
    }
    (taken, bytes_max.max(bytes + 1))
}

/// A page of a stream's messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamHistory {
    /// The requested position in the current history.
    pub position: Position,
    /// True if no message after the position is missing. For the messages before a position: true
    /// if it is known.
    pub recovered: bool,
    /// The messages with their offsets, the oldest first. A page after a position has changes among
    /// them.
    pub messages: Vec<(Offset, Message)>,
    /// Position from which to read on.
    pub upto: Position,
    /// The earliest offset after which the stream has nothing, in the epoch of `upto`.
    pub top: Offset,
}

impl StreamHistory {
    /// Returns the page for a reader that skips all messages so far. It continues at `known`, if
    /// that is later.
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

/// Returns about `bytes_max` bytes of the next messages and changes for a reader, and the offset up
/// to which the reader then has everything. The page ends early only if it has reached `bytes_max`.
/// `taken` is called with the entry of each item.
///
/// A reader gets a message with its present text, and again at the offset of its last change. So
/// after a page that ended early, the reader may have text from beyond its position, and an append
/// would give it that text twice. Therefore it gets appends only for a text that it got after the
/// offset `exact_after`. The caller must ensure that no page has ended early since that offset.
/// `None` is for a reader that is not live. It gets neither appends nor single reactions.
pub fn next_messages(
    served: &Served<'_>,
    cursor: Offset,
    exact_after: Option<Offset>,
    bytes_max: usize,
    mut taken: impl FnMut(&Entry),
) -> (Vec<(Offset, Message)>, Offset) {
    let mut messages = Vec::new();
    let mut bytes = 0;
    let stream = served.stream.into_iter();
    let start = |stream: &Stream| cursor.max(stream.hidden_through(served.viewer.visible_from));
    let mut stored = stream
        .flat_map(|stream| stream.events_after(start(stream)))
        .peekable();
    let mut amended = served
        .amended(cursor, exact_after.is_some())
        .into_iter()
        .peekable();
    loop {
        let next_stored = stored.peek().map_or(Offset::MAX, |(offset, _)| *offset);
        let amendment = amended.next_if(|(offset, ..)| *offset < next_stored);
        let next = amendment
            .as_ref()
            .map(|(offset, entry, _)| (*offset, entry));
        let next = next.or_else(|| stored.next());
        let Some((offset, entry)) = next.filter(|(offset, _)| *offset <= served.committed) else {
            break;
        };
        if entry.version < served.viewer.visible_from {
            continue;
        }
        if bytes >= bytes_max {
            let last = messages.last().map_or(cursor, |(offset, _)| *offset);
            return (messages, last);
        }
        let message = match &amendment {
            Some((.., change)) => Some(change.clone()),
            None => entry.for_reader(
                offset,
                cursor,
                served.committed,
                exact_after,
                served.viewer.user,
            ),
        };
        if let Some(message) = message {
            taken(entry);
            bytes += message.size();
            messages.push((offset, message));
        }
    }
    (messages, cursor.max(served.committed))
}
