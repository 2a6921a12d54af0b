//! The history of a partition: the epochs of its owners, and positions in them.

use std::fmt;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use crate::id::{Generation, NodeId};
use crate::ring::view::Member;

/// Counts the operations of a partition. Zero is before the first one. Offsets stay below [`super::OFFSET_END`].
pub type Offset = u64;

/// Maximum number of epochs in a history. Clients that were away for more changes of owner get `recovered:false`.
const EPOCHS_MAX: usize = 256;
/// Maximum number of epochs without operations in a history. Nothing that is stored refers to them, but the position of a
/// client may. A restart of all nodes, one after the other, changes the owner of a partition up to four times.
const EMPTY_EPOCHS_MAX: usize = 16;

/// A run of a node, from its start to its end. A restarted node is a new process. Older processes sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Process {
    /// Start of the node in milliseconds since the Unix epoch, which is also the node's generation.
    pub started_ms: u64,
    /// Upper 32 bits of the hash of the node's id. They distinguish nodes that started in the same millisecond.
    pub id: u32,
}

impl Process {
    /// Returns the process of a node in one generation.
    pub fn new(node: &NodeId, generation: Generation) -> Self {
        let hash = xxh3_64(node.as_str().as_bytes());
        Self {
            started_ms: generation.0,
            id: u32::try_from(hash >> 32).unwrap_or_default(),
        }
    }
}

impl From<&Member> for Process {
    fn from(member: &Member) -> Self {
        Self::new(&member.id, member.generation)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}@{}", self.id, self.started_ms)
    }
}

/// Orders the configurations of a partition. The owner is part of the ballot, so two nodes never use the same one. The
/// ballot under which an owner opens a partition also names the epoch. Its text has 1 to 35 characters of `0-9 a-f -`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ballot {
    /// Increases with every change.
    pub round: u32,
    /// The process that owns the partition under this ballot, or wants to.
    pub owner: Process,
}

impl Ballot {
    /// The ballot before all others. A client asks for everything with the epoch `"0"` and the offset 0.
    pub const ZERO: Self = Self {
        round: 0,
        owner: Process {
            started_ms: 0,
            id: 0,
        },
    };

    /// Stands for the epoch in a position that has only an offset; see [`Position::in_any_epoch`]. No owner has round 0.
    pub(super) const ANY: Self = Self {
        round: 0,
        owner: Process {
            started_ms: 0,
            id: 1,
        },
    };

    /// Returns the ballot of `owner` in the round after `round`.
    pub fn after(round: u32, owner: Process) -> Self {
        // A faulty peer may send the last round. No healthy cluster gets there.
        let round = round.saturating_add(1);
        Self { round, owner }
    }

    /// Reads the name of an epoch. A client that sends any other text gets `recovered:false`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        let mut next = || u64::from_str_radix(parts.next().unwrap_or_default(), 16).unwrap_or(0);
        let (round, started_ms, id) = (next(), next(), next());
        let [round, id] = [round, id].map(|part| u32::try_from(part).unwrap_or(0));
        let owner = Process { started_ms, id };
        let ballot = Self { round, owner };
        // Each epoch has one text. Any other text, also one with an invalid part, differs from that of this ballot.
        (ballot.to_string() == text).then_some(ballot)
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ZERO {
            return f.write_str("0");
        }
        let Process { started_ms, id } = self.owner;
        write!(f, "{:x}-{started_ms:x}-{id:x}", self.round)
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:?}", self.round, self.owner)
    }
}

/// A point in the operations of a partition: after the operation `offset`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Position {
    /// Epoch of the operation, or a later epoch of the same history.
    pub epoch: Ballot,
    /// Offset of the operation in its partition. The offsets of one stream have gaps.
    pub offset: Offset,
}

impl Position {
    /// The position before the first operation of every partition.
    pub const START: Self = Self {
        epoch: Ballot::ZERO,
        offset: 0,
    };

    /// Returns the position of a client that has kept only the offset. The owner completes it.
    pub fn in_any_epoch(offset: Offset) -> Self {
        let epoch = if offset == 0 {
            Ballot::ZERO
        } else {
            Ballot::ANY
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
    /// The ballot under which the owner opened the partition.
    pub id: Ballot,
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

    fn has(&self, offset: Offset) -> bool {
        (self.first..=self.last).contains(&offset)
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lossy = if self.lossy { " after a loss" } else { "" };
        write!(f, "{:?}:{}-{}{lossy}", self.id, self.first, self.last)
    }
}

/// The epochs that led to a copy, oldest first. Offsets increase along a history.
/// *Invariant:* an epoch is opened once, on one history. So two histories with a common epoch are the same before it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History(pub Vec<Epoch>);

impl History {
    /// Returns the offset of the last operation, or 0 if there is none.
    pub fn end(&self) -> Offset {
        self.0.last().map_or(0, |epoch| epoch.last)
    }

    /// Returns the epoch in which the partition began empty.
    pub fn root(&self) -> Option<Ballot> {
        self.0.first().map(|epoch| epoch.id)
    }

    /// Adds an epoch without operations.
    pub fn open(&mut self, id: Ballot, lossy: bool) {
        let last = self.end();
        self.0.push(Epoch {
            id,
            first: last + 1,
            last,
            lossy,
        });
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

    /// Removes some epochs, but not the last one. A loss in them stays known.
    fn remove(&mut self, range: Range<usize>) {
        let next = range.start;
        let was_lossy = self.0.drain(range).any(|epoch| epoch.lossy);
        self.0[next].lossy |= was_lossy;
    }

    /// Returns the epochs that are between the root and the present one, the oldest first. The root always stays, because
    /// it decides between two owners.
    pub fn past(&self) -> &[Epoch] {
        let end = self.0.len().saturating_sub(1);
        self.0.get(1..end).unwrap_or_default()
    }

    /// Forgets the epochs of the past that ended up to this offset.
    pub(super) fn forget(&mut self, through: Offset) {
        let count = self.past().partition_point(|epoch| epoch.last <= through);
        if count > 0 {
            self.remove(1..count + 1);
        }
    }

    fn epoch(&self, id: Ballot) -> Option<&Epoch> {
        self.0.iter().rev().find(|epoch| epoch.id == id)
    }

    /// Returns true if this history has the operation at exactly this epoch and offset.
    pub fn has(&self, at: Position) -> bool {
        self.epoch(at.epoch)
            .is_some_and(|epoch| epoch.has(at.offset))
    }

    /// Returns true if the position is a point in this history. An epoch also stands for everything before it.
    pub fn knows(&self, at: Position) -> bool {
        let epoch = self.epoch(at.epoch);
        at == Position::START || epoch.is_some_and(|epoch| at.offset <= epoch.last)
    }

    /// Returns the position of an operation in the epoch that appended it, unless that epoch is forgotten.
    pub fn operation(&self, offset: Offset) -> Option<Position> {
        let epoch = self.0.iter().rev().find(|epoch| epoch.has(offset))?.id;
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

    /// Returns true if these branches together have all operations of this history from `first` to `last`.
    pub fn is_in(&self, known: &[Branch], first: Offset, last: Offset) -> bool {
        let first = first.max(self.covered_by(known) + 1);
        self.0.iter().all(|epoch| {
            let (first, last) = (epoch.first.max(first), epoch.last.min(last));
            covers(known, epoch.id, first, last)
        })
    }

    /// Returns the offset up to which one of these branches has this history. An operation stands for all before it, so
    /// that also holds for epochs which the branch has forgotten.
    pub fn covered_by(&self, known: &[Branch]) -> Offset {
        let covered = |branch: &Branch| self.common(&branch.history).min(branch.whole);
        known.iter().map(covered).max().unwrap_or(0)
    }

    /// Returns this history with the epochs that [`Branch::without_shared`] has left out, as far as `known` has them.
    pub(super) fn with_shared(&self, known: &[Branch]) -> Self {
        let mut epochs = self.0.clone();
        // Each branch can give one part.
        for _ in known {
            let before = |branch: &'_ Branch| {
                let (all, first) = (&branch.history.0, epochs.first()?.id);
                let place = all.iter().position(|epoch| epoch.id == first)?;
                (place > 0).then(|| all[..place].to_vec())
            };
            let Some(before) = known.iter().find_map(before) else {
                break;
            };
            epochs.splice(..0, before);
        }
        Self(epochs)
    }

    /// Returns the last offset up to which both histories have the same operations.
    pub fn common(&self, other: &Self) -> Offset {
        let shared = |epoch: &Epoch| Some(epoch.last.min(other.epoch(epoch.id)?.last));
        self.0.iter().rev().find_map(shared).unwrap_or(0)
    }
}

/// A history, and the part of it that a copy has. An incomplete copy has a gap between `whole` and `tail`.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Branch {
    /// The epochs that led to the copy.
    pub history: History,
    /// The copy has every operation up to here.
    pub whole: Offset,
    /// The copy has every operation from here on. 0 if it lacks none.
    pub tail: Offset,
}

impl fmt::Debug for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.history.0)?;
        if self.has_gap() {
            write!(f, " but {}-{}", self.whole + 1, self.tail - 1)?;
        }
        Ok(())
    }
}

impl Branch {
    /// Returns true if the copy lacks operations of its history.
    pub fn has_gap(&self) -> bool {
        self.tail > 0
    }

    /// Returns the last operation of this epoch that the copy has without a gap from `from` on.
    fn reach(&self, epoch: Ballot, from: Offset) -> Option<Offset> {
        let epoch = self.history.epoch(epoch).filter(|epoch| epoch.has(from))?;
        if from >= self.tail {
            return Some(epoch.last);
        }
        (from <= self.whole).then(|| epoch.last.min(self.whole))
    }

    /// Returns true if the branches in `known` together have everything that this copy has.
    pub fn is_covered_by(&self, known: &[Self]) -> bool {
        self.history.is_in(known, self.tail, Offset::MAX)
            && (!self.has_gap() || self.history.is_in(known, 0, self.whole))
    }

    /// Returns true if one of the branches in `known` has everything that this copy has, or this copy has nothing.
    pub fn is_covered_by_one(&self, known: &[Self]) -> bool {
        known.chunks(1).any(|one| self.is_covered_by(one)) || self.is_covered_by(&[])
    }

    /// Returns true if `history` begins with all operations of this branch.
    pub fn is_continued_by(&self, history: &History) -> bool {
        self.history.common(history) == self.history.end()
    }

    /// Returns this branch from the epoch on in which it leaves the branches `known`. Else each merge would store, and each
    /// announcement would carry, the whole history once more.
    #[must_use]
    pub(super) fn without_shared(&self, known: &[Self]) -> Self {
        let covered = self.history.covered_by(known).min(self.whole);
        let is_known = |id| known.iter().any(|it| it.history.epoch(id).is_some());
        let is_shared = |it: &Epoch| !it.is_empty() && it.first <= covered && is_known(it.id);
        let first = self.history.0.iter().rposition(is_shared).unwrap_or(0);
        let history = History(self.history.0[first..].to_vec());
        Self { history, ..*self }
    }

    /// Closes the gap, because the copy has all operations now.
    pub fn fill(&mut self) {
        self.whole = self.history.end();
        self.tail = 0;
    }

    /// Removes everything after the gap.
    pub fn cut(&mut self) {
        let whole = self.whole;
        self.history.0.retain(|epoch| epoch.first <= whole);
        if let Some(epoch) = self.history.0.last_mut() {
            epoch.last = epoch.last.min(whole);
        }
        self.tail = 0;
    }
}

/// Another branch, of which a copy has the messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fork {
    /// Its history may begin with the last epoch that it shares with other branches of the copy.
    pub branch: Branch,
    /// The copy's operation by which it was merged.
    pub merged: Offset,
}

/// Returns true if these branches together have every operation of this epoch from `first` to `last`.
pub fn covers(known: &[Branch], epoch: Ballot, first: Offset, last: Offset) -> bool {
    let mut next = first;
    while next <= last {
        let reached = known.iter().filter_map(|branch| branch.reach(epoch, next));
        match reached.max() {
            Some(reached) => next = reached + 1,
            None => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ballot(round: u32) -> Ballot {
        let owner = Process {
            started_ms: 0x18f_3a2b,
            id: 0x9c0d,
        };
        Ballot { round, owner }
    }

    /// Returns a history with these epochs, each with its last operation.
    fn history(epochs: &[(u32, Offset)]) -> History {
        let mut history = History::default();
        for (round, last) in epochs {
            history.open(ballot(*round), false);
            history.0.last_mut().unwrap().last = *last;
        }
        history
    }

    #[test]
    fn an_epoch_has_only_one_valid_text() {
        assert_eq!(ballot(1).to_string(), "1-18f3a2b-9c0d");
        for ballot in [Ballot::ZERO, ballot(1), ballot(u32::MAX)] {
            assert_eq!(Ballot::parse(&ballot.to_string()), Some(ballot));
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
            assert_eq!(Ballot::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_position_is_known_only_up_to_the_last_offset_of_its_epoch() {
        let history = history(&[(1, 5), (2, 9)]);
        for (round, offset, is_known) in [
            (1, 0, true),
            (1, 5, true),
            (1, 6, false),
            (2, 3, true),
            (2, 9, true),
            (2, 10, false),
            (3, 1, false),
        ] {
            let epoch = ballot(round);
            let position = Position { epoch, offset };
            assert_eq!(history.knows(position), is_known, "{position:?}");
        }
        assert!(history.knows(Position::START));
    }

    #[test]
    fn two_histories_share_everything_before_they_diverged() {
        let one = history(&[(1, 5), (2, 9)]);
        assert_eq!(one.common(&one), 9);
        assert_eq!(one.common(&history(&[(1, 7), (3, 8)])), 5);
        assert_eq!(one.common(&history(&[(4, 3)])), 0);
    }
}
