//! A partition's epoch history, positions within it, and the extent of it that a replica holds.

use std::fmt;
use std::ops::Range;

use ringpost_common::rpc::safe_integer;
use ringpost_map::epoch::{EpochId, Offset};
use serde::{Deserialize, Serialize};

/// Maximum number of epochs in a history. A reader that misses more ownership changes than this can
/// no longer resume from its position.
const EPOCHS_MAX: usize = 256;
/// Maximum number of empty epochs in a history. No stored data refers to them, but a reader's
/// position may. A rolling restart changes a partition's owner up to four times.
const EMPTY_EPOCHS_MAX: usize = 16;

/// The point in a partition's history just after the operation at `offset`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Position {
    /// The operation's epoch, or a later epoch in the same history.
    pub epoch: EpochId,
    /// The operation's offset within its partition.
    #[serde(deserialize_with = "safe_integer")]
    pub offset: Offset,
}

impl Position {
    /// The position before the first operation of every partition.
    pub const START: Self = Self {
        epoch: EpochId::ZERO,
        offset: 0,
    };

    /// Returns a position whose epoch is unknown. [`History::with_epoch`] resolves it.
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

/// The range of operations that one owner appended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    pub id: EpochId,
    pub first: Offset,
    /// Inclusive. An empty epoch has `last == first - 1`.
    pub last: Offset,
    /// Writes accepted before this epoch may have been lost.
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
/// *Invariant:* an epoch has one owner, which only appends. Two histories that share an epoch are
/// therefore identical up to the end of that epoch in the shorter one.
///
/// A rebuild can split an epoch around later, empty ones. Its last part then determines its end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History(pub Vec<Epoch>);

impl History {
    /// Returns the offset of the last operation, or 0 if there is none.
    pub fn end(&self) -> Offset {
        self.0.last().map_or(0, |epoch| epoch.last)
    }

    /// Returns the first epoch, in which the partition started out empty.
    pub fn root(&self) -> Option<EpochId> {
        self.0.first().map(|epoch| epoch.id)
    }

    /// Appends an empty epoch.
    pub fn open(&mut self, id: EpochId, lossy: bool) {
        let last = self.end();
        self.0.push(Epoch {
            id,
            first: last + 1,
            last,
            lossy,
        });
        self.trim();
    }

    /// Keeps the history bounded, but never removes the root. See [`Self::past`].
    fn trim(&mut self) {
        loop {
            let empty = || (1..self.0.len()).filter(|index| self.0[*index].is_empty());
            let oldest = match empty().next() {
                Some(oldest) if empty().count() > EMPTY_EPOCHS_MAX => oldest,
                _ if self.0.len() > EPOCHS_MAX => 1,
                _ => return,
            };
            self.remove(oldest..oldest + 1);
        }
    }

    /// Returns this history with the empty epochs that `other` ends in, if it continues an earlier
    /// epoch past them. That epoch is split around them, so that positions in them remain valid.
    /// Returns `None` if there is nothing to add, or if one of them follows a loss.
    ///
    /// The empty epochs must keep their offsets. Their owners may have appended operations that
    /// neither history has, which [`Self::common`] would otherwise mistake for this history's.
    pub(super) fn with_empty_epochs_of(&self, other: &Self) -> Option<Self> {
        let end = other.end();
        let index = self.0.iter().position(|epoch| epoch.contains(end + 1))?;
        let split = self.0[index];
        let is_shared = |epoch: &Epoch| epoch.id == split.id && epoch.last == end;
        let later = &other.0[other.0.iter().rposition(is_shared)? + 1..];
        let is_missing = |epoch: &&Epoch| self.epoch(epoch.id).is_none();
        let mut inserted: Vec<Epoch> = later.iter().filter(is_missing).copied().collect();
        if inserted.is_empty() || inserted.iter().any(|epoch| epoch.lossy) {
            return None;
        }
        inserted.push(Epoch {
            first: end + 1,
            lossy: false,
            ..split
        });
        let mut history = self.clone();
        history.0[index].last = end;
        let rest = history.0.split_off(index + 1);
        history.0.extend(inserted.into_iter().chain(rest));
        history.trim();
        Some(history)
    }

    /// Makes the last epoch, which must be empty, start one offset later. The skipped offset is
    /// never used.
    pub(super) fn skip_offset(&mut self) {
        if let Some(epoch) = self.0.last_mut() {
            (epoch.first, epoch.last) = (epoch.first + 1, epoch.last + 1);
        }
    }

    /// Removes a range of epochs, which must not include the last one. If any of them is lossy, the
    /// next epoch inherits the flag.
    fn remove(&mut self, range: Range<usize>) {
        let next = range.start;
        let was_lossy = self.0.drain(range).any(|epoch| epoch.lossy);
        self.0[next].lossy |= was_lossy;
    }

    /// Returns the epochs between the root and the current one, oldest first. Only these can be
    /// removed, because the root records when the partition was created.
    pub fn past(&self) -> &[Epoch] {
        let end = self.0.len().saturating_sub(1);
        self.0.get(1..end).unwrap_or_default()
    }

    /// Removes the past epochs that ended at or before `through`.
    pub(super) fn expire(&mut self, through: Offset) {
        let count = self.past().partition_point(|epoch| epoch.last <= through);
        if count > 0 {
            self.remove(1..count + 1);
        }
    }

    fn epoch(&self, id: EpochId) -> Option<&Epoch> {
        self.0.iter().rev().find(|epoch| epoch.id == id)
    }

    /// Resolves a position that has [only an offset](Position::in_any_epoch). Its epoch remains
    /// unknown if the history has no such operation.
    pub fn with_epoch(&self, at: Position) -> Position {
        let completed = (at.epoch == EpochId::ANY).then(|| self.operation(at.offset));
        completed.flatten().unwrap_or(at)
    }

    /// Moves a position from an expired epoch to the oldest epoch that remains, unless writes may
    /// have been lost in between. Any other position is returned unchanged.
    pub fn without_expiry(&self, at: Position) -> Position {
        let [root, next, ..] = &self.0[..] else {
            return at;
        };
        let is_expired = (root.id < at.epoch && at.epoch < next.id)
            && (root.id.started_us..=next.id.started_us).contains(&at.epoch.started_us)
            && at.offset < next.first;
        if is_expired && !next.lossy {
            Position {
                epoch: next.id,
                ..at
            }
        } else {
            at
        }
    }

    /// Returns whether there are [past](Self::past) epochs, which can eventually expire.
    pub fn has_past(&self) -> bool {
        !self.past().is_empty()
    }

    /// Returns whether a position is in this history. Its offset may precede its epoch, because
    /// readers are always given positions in the newest epoch.
    pub fn contains(&self, at: Position) -> bool {
        let epoch = self.epoch(at.epoch);
        at == Position::START || epoch.is_some_and(|epoch| at.offset <= epoch.last)
    }

    /// Returns whether a reader at `at` may have seen operations that the owner of this history has
    /// not committed. The reader must then wait. See [`Partition::is_fresh`] for `is_fresh`.
    ///
    /// [`Partition::is_fresh`]: crate::Partition::is_fresh
    pub fn is_ahead(&self, at: Position, committed: Offset, is_fresh: bool) -> bool {
        if self.contains(at) {
            return at.offset > committed;
        }
        // An unknown position in a later epoch is either from another cluster, or from an owner
        // that has replaced this one without its knowledge. Only a recent confirmation by the
        // followers rules out the latter.
        at.epoch > self.position(0).epoch && !is_fresh
    }

    /// Returns an operation's position in the epoch that appended it, unless that has expired.
    pub fn operation(&self, offset: Offset) -> Option<Position> {
        let epoch = self.0.iter().rev().find(|epoch| epoch.contains(offset))?.id;
        Some(Position { epoch, offset })
    }

    /// Returns whether the last epoch started after a loss.
    pub fn follows_loss(&self) -> bool {
        self.0.last().is_some_and(|epoch| epoch.lossy)
    }

    /// Returns whether any epoch started after a loss.
    pub fn has_loss(&self) -> bool {
        self.0.iter().any(|epoch| epoch.lossy)
    }

    /// Returns the first offset after the latest loss, or 0 if there has been none.
    pub fn first_after_loss(&self) -> Offset {
        let lossy = self.0.iter().rfind(|epoch| epoch.lossy);
        lossy.map_or(0, |epoch| epoch.first)
    }

    /// Returns whether writes may have been lost since a reader was given this position.
    pub fn has_loss_after(&self, at: Position) -> bool {
        let mut later = self.0.iter().rev().take_while(|epoch| epoch.id != at.epoch);
        later.any(|epoch| epoch.lossy)
    }

    /// Returns the position that readers are given for `offset`, which is in the newest epoch.
    pub fn position(&self, offset: Offset) -> Position {
        let epoch = self.0.last().map(|epoch| epoch.id);
        epoch.map_or(Position::START, |epoch| Position { epoch, offset })
    }

    /// Returns this history truncated after `offset`. The result includes the epoch of the next
    /// operation, if there is one.
    #[must_use]
    pub fn through(&self, offset: Offset) -> Self {
        let started = self.0.iter().take_while(|epoch| epoch.first <= offset + 1);
        let cut = started.map(|epoch| Epoch {
            last: epoch.last.min(offset),
            ..*epoch
        });
        Self(cut.collect())
    }

    /// Returns whether `other` starts with all of this history's operations, ignoring empty epochs.
    pub fn is_prefix_of(&self, other: &Self) -> bool {
        self.common(other) == self.end()
    }

    /// Returns the last offset of the two histories' common prefix.
    pub fn common(&self, other: &Self) -> Offset {
        let shared = |epoch: &Epoch| Some(epoch.last.min(other.epoch(epoch.id)?.last));
        self.0.iter().rev().find_map(shared).unwrap_or(0)
    }
}

/// A history, and the part of it that a replica holds. An incomplete replica has a gap between
/// `complete_through` and `tail`.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct ReplicaExtent {
    pub history: History,
    /// The replica has every operation up to and including this offset.
    pub complete_through: Offset,
    /// The replica has every operation from this offset onward. It is 0 if there is no gap.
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
    pub fn has_gap(&self) -> bool {
        self.tail > 0
    }

    /// Returns a sort key for choosing the replica to resume from after a loss. The best replica is
    /// complete through the latest position, with ties broken by the latest end.
    pub fn rank(&self) -> (Position, Position) {
        let offset = self.complete_through;
        let complete = (offset > 0).then(|| self.history.through(offset).position(offset));
        let end = self.history.position(self.history.end());
        (complete.unwrap_or_default(), end)
    }

    /// Closes the gap.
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

    /// Builds a history from pairs of an epoch number and its last offset.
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
    fn expired_position_is_revived_only_if_nothing_was_lost_since() {
        let at = |number, offset| Position {
            epoch: epoch_id(number),
            offset,
        };
        let mut history = history(&[(1, 5), (2, 9), (3, 12)]);
        history.expire(9);
        assert!(!history.contains(at(2, 7)));
        assert_eq!(history.without_expiry(at(2, 7)), at(3, 7));

        let mut foreign = at(2, 7);
        foreign.epoch.started_us -= 1;
        for unchanged in [at(1, 7), at(2, 10), at(3, 7), at(4, 7), foreign] {
            assert_eq!(history.without_expiry(unchanged), unchanged);
        }
        history.0[1].lossy = true;
        assert_eq!(history.without_expiry(at(2, 7)), at(2, 7));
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
    fn history_that_is_ahead_keeps_positions_in_later_empty_epochs() {
        let at = |number, offset| Position {
            epoch: epoch_id(number),
            offset,
        };
        let ahead = history(&[(1, 3), (2, 7)]);
        let idle = history(&[(1, 3), (2, 5), (3, 5)]);
        let merged = ahead.with_empty_epochs_of(&idle).unwrap();
        assert_eq!(merged, history(&[(1, 3), (2, 5), (3, 5), (2, 7)]));
        assert!(merged.contains(at(3, 5)) && merged.contains(at(2, 7)));
        assert!(!merged.contains(at(3, 6)));
        assert_eq!(merged.with_empty_epochs_of(&idle), None);

        // Comparisons are unchanged, even if the owner of epoch 3 has since appended operations.
        let diverged = history(&[(1, 3), (2, 5), (3, 9)]);
        for other in [&ahead, &idle, &diverged, &history(&[(1, 3), (2, 6)])] {
            assert_eq!(merged.common(other), ahead.common(other), "{other:?}");
            assert_eq!(other.common(&merged), other.common(&ahead), "{other:?}");
        }
        assert!((0..=7).all(|offset| merged.through(offset).is_prefix_of(&ahead)));
    }

    #[test]
    fn epochs_with_operations_or_after_a_loss_are_not_inserted() {
        let ahead = history(&[(1, 7)]);
        let diverged = history(&[(1, 5), (2, 6)]);
        assert_eq!(ahead.with_empty_epochs_of(&diverged), None);
        let mut after_loss = history(&[(1, 5)]);
        after_loss.open(epoch_id(2), true);
        assert_eq!(ahead.with_empty_epochs_of(&after_loss), None);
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
            // Temporary replicas without any older data.
            replica(&[(1, 5), (3, 8)], 0, 7),
            replica(&[(1, 5), (3, 9)], 0, 7),
            replica(&[(1, 4)], 4, 0),
            replica(&[(1, 5), (3, 9)], 4, 7),
            replica(&[(1, 20)], 20, 0),
            // A later owner continued without the first owner's last operations.
            replica(&[(1, 5), (2, 6)], 6, 0),
        ];
        for pair in rising.windows(2) {
            assert!(pair[0].rank() < pair[1].rank(), "{pair:?}");
        }
    }
}
