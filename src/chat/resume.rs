//! Determines where a client resumes a stream, and whether it has missed any messages.

use ringpost_base::id::StreamKey;

use super::history::{EpochId, Offset, Position};
use super::log::PartitionLog;
use super::stream::Entry;

/// Where a subscribed client reads on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Resumed {
    /// The client gets the messages after this offset.
    pub cursor: Offset,
    /// True if the client gets everything that it has not seen. `None` if the client gave no
    /// position.
    pub recovered: Option<bool>,
}

/// Where a client asks to read on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Resume {
    /// The client gave no position, and gets unread messages.
    #[default]
    Unread,
    /// The client reads on after this position. The owner may or may not know the position.
    After(Position),
    /// The client wants only new messages.
    Now,
    /// The client gave a position that no node gave out.
    Unknown,
}

/// Upper bound of offsets. Every JSON reader keeps integers below it exactly.
pub const OFFSET_END: Offset = 1 << 53;

impl Resume {
    /// Converts a client's position. [`is_epoch`] must hold for `epoch`, and `offset` must be below
    /// [`OFFSET_END`].
    pub fn given(epoch: &str, offset: Offset) -> Self {
        match EpochId::parse(epoch) {
            Some(epoch) => Self::After(Position { epoch, offset }),
            None => Self::Unknown,
        }
    }

    /// Returns the position, if a node may have given it out.
    pub fn position(self) -> Option<Position> {
        match self {
            Self::After(position) => Some(position),
            Self::Unread | Self::Now | Self::Unknown => None,
        }
    }
}

/// Returns true if a client may send this text as an epoch: 1 to 64 of `A-Z a-z 0-9 _ -`. Those of
/// nodes are shorter.
pub fn is_epoch(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    (1..=64).contains(&text.len()) && text.bytes().all(is_allowed)
}

impl PartitionLog {
    /// Adds the epoch to a position that has [only an offset](Position::in_any_epoch). It stays
    /// unknown if this replica has no such operation.
    pub fn with_epoch(&self, at: Position) -> Position {
        let completed = (at.epoch == EpochId::ANY).then(|| self.history().operation(at.offset));
        completed.flatten().unwrap_or(at)
    }

    /// Returns the last committed offset that a client with this position has read, or `None` if
    /// the position is unknown.
    pub fn read_at(&self, at: Position, committed: Offset) -> Option<Offset> {
        self.history()
            .contains(at)
            .then(|| at.offset.min(committed))
    }

    /// Returns the offset from which a client reads on. A client with an unknown position gets all
    /// stored messages. `is_reader` is true if the client has been subscribed ever since its
    /// position.
    pub fn resume(
        &self,
        key: &StreamKey,
        from: Resume,
        committed: Offset,
        is_reader: bool,
    ) -> Resumed {
        let stream = self.streams.get(key);
        let history = self.history();
        let (after, recovered) = match from {
            Resume::Now => (committed, None),
            Resume::Unread => (stream.map_or(0, |stream| stream.read), None),
            Resume::After(position) if history.contains(position) => {
                // The default low watermark rises when any stream of the partition is expired. It
                // must not report a gap to a client that asks for a new room from its start, or to
                // one that has been subscribed all along.
                let low_watermark = if is_reader || position == Position::START {
                    self.last_dropped(key)
                } else {
                    self.low_watermark(key)
                };
                // `Position::START` is valid in every cluster, also in the one that a backup came
                // from. A restored stream may lack messages from before and after the backup.
                let is_restored = || self.messages(key).any(Entry::is_restored);
                let has_gap = low_watermark > position.offset
                    || history.has_loss_after(position)
                    || (position == Position::START && !is_reader && is_restored());
                (position.offset, Some(!has_gap))
            }
            Resume::After(_) | Resume::Unknown => (0, Some(false)),
        };
        // Move on to just before the next message or change that the client lacks, so that its
        // position stays known for longer.
        let stored = stream.and_then(|stream| stream.events_after(after).next());
        let amended = self
            .amendments(key)
            .and_then(|lane| lane.range(after + 1..).next());
        let next = stored.map(|(offset, _)| offset).into_iter();
        let next = next.chain(amended.map(|(offset, _)| *offset)).min();
        Resumed {
            cursor: next.map_or(committed, |next| committed.min(next - 1)),
            recovered,
        }
    }
}
