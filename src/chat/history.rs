//! A partition's epoch history, positions within it, and the extent of it that a replica holds.

use std::fmt;
use std::ops::Range;

use ringpost_base::rpc::safe_integer;
pub use ringpost_cluster::epoch::{EpochId, Offset, Process};
use serde::{Deserialize, Serialize};

/// Maximum number of epochs in a history. Clients that were away for more changes of owner get
/// `recovered:false`.
const EPOCHS_MAX: usize = 256;
/// Maximum number of epochs without operations in a history. Nothing that is stored refers to them,
/// but the position of a client may. A restart of all nodes, one after the other, changes the owner
/// of a partition up to four times.
const EMPTY_EPOCHS_MAX: usize = 16;

/// A point in the operations of a partition: after the operation `offset`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Position {
    /// Epoch of the operation, or a later epoch of the same history.
    pub epoch: EpochId,
    /// Offset of the operation in its partition. The offsets of one stream have gaps.
    #[serde(deserialize_with = "safe_integer")]
    pub offset: Offset,
}

impl Position {
    /// The position before the first operation of every partition.
    pub const START: Self = Self {
        epoch: EpochId::ZERO,
        offset: 0,
    };

    /// Returns the position of a client that has kept only the offset. The owner completes it.
    pub fn in_any_epoch(offset: Offset) -> Self {
        let epoch = if offset == 0 {
            EpochId::ZERO
        } else {
            EpochId::ANY
        };
        Self { epoch, offset }
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{}", self.epoch, self.offset)
    }
}

/// The operations of one owner, from `first` to `last`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    pub id: EpochId,
    /// The first operation.
    pub first: Offset,
    /// The last operation; `first` - 1 if there is none yet.
    pub last: Offset,
    /// True if messages accepted before this epoch may be lost.
    pub lossy: bool,
}

impl Epoch {
    fn is_empty(&self) -> bool {
        self.last < self.first
    }

    fn contains(&self, offset: Offset) -> bool {
        (self.first..=self.last).contains(&offset)
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lossy = if self.lossy { " after a loss" } else { "" };
        write!(f, "{:?}:{}-{}{lossy}", self.id, self.first, self.last)
    }
}

/// The epochs that led to a replica, oldest first. Offsets increase along a history.
///
/// *Invariant:* an epoch has one owner, which only appends. So two histories with a common epoch
/// are the same up to its end in the shorter one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History(pub Vec<Epoch>);

impl History {
    /// Returns the offset of the last operation, or 0 if there is none.
    pub fn end(&self) -> Offset {
        self.0.last().map_or(0, |epoch| epoch.last)
    }

    /// Returns the epoch in which the partition began empty.
    pub fn root(&self) -> Option<EpochId> {
        self.0.first().map(|epoch| epoch.id)
    }

    /// Adds an epoch without operations.
    pub fn open(&mut self, id: EpochId, lossy: bool) {
        let last = self.end();
        self.0.push(Epoch {
            id,
            first: last + 1,
            last,
            lossy,
        });
        // Keep the history bounded. The first epoch always stays; see `past`.
        let empty = || (1..self.0.len()).filter(|index| self.0[*index].is_empty());
        if let Some(oldest) = empty()
            .next()
            .filter(|_| empty().count() > EMPTY_EPOCHS_MAX)
        {
            self.remove(oldest..oldest + 1);
        } else if self.0.len() > EPOCHS_MAX {
            self.remove(1..2);
        }
    }

    /// Lets the last epoch, which has no operation yet, begin one offset later. No operation has
    /// the offset in between.
    pub(super) fn skip_offset(&mut self) {
        if let Some(epoch) = self.0.last_mut() {
            (epoch.first, epoch.last) = (epoch.first + 1, epoch.last + 1);
        }
    }

    /// Removes some epochs, which must not include the last one. If one of them was marked as a
    /// loss, the next epoch inherits the mark.
    fn remove(&mut self, range: Range<usize>) {
        let next = range.start;
        let was_lossy = self.0.drain(range).any(|epoch| epoch.lossy);
        self.0[next].lossy |= was_lossy;
    }

    /// Returns the epochs that are between the root and the present one, the oldest first. The root
    /// always stays, because it says when the partition began.
    pub fn past(&self) -> &[Epoch] {
        let end = self.0.len().saturating_sub(1);
        self.0.get(1..end).unwrap_or_default()
    }

    /// Expires the epochs of the past that ended up to this offset.
    pub(super) fn expire(&mut self, through: Offset) {
        let count = self.past().partition_point(|epoch| epoch.last <= through);
        if count > 0 {
            self.remove(1..count + 1);
        }
    }

    fn epoch(&self, id: EpochId) -> Option<&Epoch> {
        self.0.iter().rev().find(|epoch| epoch.id == id)
    }

    /// Returns true if the position is a point in this history. Its offset may be from before its
    /// epoch began, because clients get all positions in the newest epoch.
    pub fn contains(&self, at: Position) -> bool {
        let epoch = self.epoch(at.epoch);
        at == Position::START || epoch.is_some_and(|epoch| at.offset <= epoch.last)
    }

    /// Returns the position of an operation in the epoch that appended it, unless that epoch is
    /// expired.
    pub fn operation(&self, offset: Offset) -> Option<Position> {
        let epoch = self.0.iter().rev().find(|epoch| epoch.contains(offset))?.id;
        Some(Position { epoch, offset })
    }

    /// Returns true if the last epoch began after a loss.
    pub fn follows_loss(&self) -> bool {
        self.0.last().is_some_and(|epoch| epoch.lossy)
    }

    /// Returns true if some epoch began after a loss.
    pub fn has_loss(&self) -> bool {
        self.0.iter().any(|epoch| epoch.lossy)
    }

    /// Returns the first offset after the latest loss, or 0 if there has been none.
    pub fn first_after_loss(&self) -> Offset {
        let lossy = self.0.iter().rfind(|epoch| epoch.lossy);
        lossy.map_or(0, |epoch| epoch.first)
    }

    /// Returns true if messages may have been lost since a client got this position.
    pub fn has_loss_after(&self, at: Position) -> bool {
        let mut later = self.0.iter().rev().take_while(|epoch| epoch.id != at.epoch);
        later.any(|epoch| epoch.lossy)
    }

    /// Returns the position after this operation, as clients get it: in the newest epoch.
    pub fn position(&self, offset: Offset) -> Position {
        let epoch = self.0.last().map(|epoch| epoch.id);
        epoch.map_or(Position::START, |epoch| Position { epoch, offset })
    }

    /// Returns this history as it was just before the operation after `offset`: with that
    /// operation's epoch, if there is one.
    #[must_use]
    pub fn through(&self, offset: Offset) -> Self {
        let started = self.0.iter().take_while(|epoch| epoch.first <= offset + 1);
        let cut = started.map(|epoch| Epoch {
            last: epoch.last.min(offset),
            ..*epoch
        });
        Self(cut.collect())
    }

    /// Returns true if `other` begins with all operations of this history. Epochs without
    /// operations do not matter.
    pub fn is_prefix_of(&self, other: &Self) -> bool {
        self.common(other) == self.end()
    }

    /// Returns the last offset up to which both histories have the same operations.
    pub fn common(&self, other: &Self) -> Offset {
        let shared = |epoch: &Epoch| Some(epoch.last.min(other.epoch(epoch.id)?.last));
        self.0.iter().rev().find_map(shared).unwrap_or(0)
    }
}

/// A history, and the part of it that a replica has. An incomplete replica has a gap between
/// `complete_through` and `tail`.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct ReplicaExtent {
    /// The epochs that led to the replica.
    pub history: History,
    /// The replica has every operation up to here.
    pub complete_through: Offset,
    /// The replica has every operation from here on. 0 if it lacks none.
    pub tail: Offset,
}

impl fmt::Debug for ReplicaExtent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.history.0)?;
        if self.has_gap() {
            write!(f, " but {}-{}", self.complete_through + 1, self.tail - 1)?;
        }
        Ok(())
    }
}

impl ReplicaExtent {
    /// Returns true if the replica lacks operations of its history.
    pub fn has_gap(&self) -> bool {
        self.tail > 0
    }

    /// Returns a value that is greater for the replica with which a partition should begin again
    /// after a loss: the one that is complete up to the later position, and then the one that ends
    /// later.
    pub fn rank(&self) -> (Position, Position) {
        let offset = self.complete_through;
        let complete = (offset > 0).then(|| self.history.through(offset).position(offset));
        let end = self.history.position(self.history.end());
        (complete.unwrap_or_default(), end)
    }

    /// Closes the gap, because the replica has all operations now.
    pub fn fill(&mut self) {
        self.complete_through = self.history.end();
        self.tail = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch_id(number: u32) -> EpochId {
        EpochId {
            generation: 0x9c0d,
            number,
            started_us: 0x18f_3a2b,
        }
    }

    /// Returns a history with these epochs, each with its last operation.
    fn history(epochs: &[(u32, Offset)]) -> History {
        let mut history = History::default();
        for (number, last) in epochs {
            history.open(epoch_id(*number), false);
            history.0.last_mut().unwrap().last = *last;
        }
        history
    }

    #[test]
    fn epoch_id_has_one_canonical_encoding() {
        assert_eq!(epoch_id(1).to_string(), "1-18f3a2b-9c0d");
        for epoch in [EpochId::ZERO, epoch_id(1), epoch_id(u32::MAX)] {
            assert_eq!(EpochId::parse(&epoch.to_string()), Some(epoch));
        }
        for text in [
            "",
            "1",
            "00",
            "0-0-0",
            "1-18f3a2b",
            "01-18f3a2b-9c0d",
            "+1-18f3a2b-9c0d",
            "1-18F3A2B-9c0d",
            "1-18f3a2b-9c0d-1",
            "1-18f3a2b-100000000",
        ] {
            assert_eq!(EpochId::parse(text), None, "{text}");
        }
    }

    #[test]
    fn contains_positions_only_up_to_the_end_of_their_epoch() {
        let history = history(&[(1, 5), (2, 9)]);
        for (number, offset, is_known) in [
            (1, 0, true),
            (1, 5, true),
            (1, 6, false),
            (2, 3, true),
            (2, 9, true),
            (2, 10, false),
            (3, 1, false),
        ] {
            let epoch = epoch_id(number);
            let position = Position { epoch, offset };
            assert_eq!(history.contains(position), is_known, "{position:?}");
        }
        assert!(history.contains(Position::START));
    }

    #[test]
    fn common_prefix_ends_where_histories_diverge() {
        let one = history(&[(1, 5), (2, 9)]);
        assert_eq!(one.common(&one), 9);
        assert_eq!(one.common(&history(&[(1, 7), (3, 8)])), 5);
        assert_eq!(one.common(&history(&[(4, 3)])), 0);
    }

    #[test]
    fn truncated_history_ends_in_the_epoch_of_the_next_operation() {
        let all = history(&[(1, 5), (2, 5), (3, 9)]);
        assert_eq!(all.through(0), history(&[(1, 0)]));
        assert_eq!(all.through(4), history(&[(1, 4)]));
        assert_eq!(all.through(5), history(&[(1, 5), (2, 5), (3, 5)]));
        assert_eq!(all.through(9), all);
        assert!((0..=9).all(|offset| all.through(offset).is_prefix_of(&all)));
    }

    #[test]
    fn prefix_check_ignores_empty_epochs() {
        let all = history(&[(1, 7), (3, 9)]);
        assert!(history(&[(1, 5), (2, 5)]).is_prefix_of(&all));
        assert!(!history(&[(1, 5), (2, 6)]).is_prefix_of(&all));
        assert!(!history(&[(1, 8)]).is_prefix_of(&all));
    }

    #[test]
    fn ranks_replicas_by_complete_prefix_then_by_end() {
        let replica = |epochs, complete_through, tail| ReplicaExtent {
            history: history(epochs),
            complete_through,
            tail,
        };
        let rising = [
            ReplicaExtent::default(),
            // Temporary replicas that have nothing of the past.
            replica(&[(1, 5), (3, 8)], 0, 7),
            replica(&[(1, 5), (3, 9)], 0, 7),
            replica(&[(1, 4)], 4, 0),
            replica(&[(1, 5), (3, 9)], 4, 7),
            replica(&[(1, 20)], 20, 0),
            // A later owner has gone on without the last operations of the first one.
            replica(&[(1, 5), (2, 6)], 6, 0),
        ];
        for pair in rising.windows(2) {
            assert!(pair[0].rank() < pair[1].rank(), "{pair:?}");
        }
    }
}
