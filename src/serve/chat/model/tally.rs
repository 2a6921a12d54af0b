//! The tally, which counts a conversation's messages so that unread counts survive dropped
//! messages.
//!
//! Each message in a room has a sequence [`Number`]; changes and silent messages have none. The
//! [`Tally`] is a row that stores the last number and its offset, the numbers of deleted messages,
//! and a *trail* that maps the offsets of dropped messages to numbers. A room without a tally
//! restarts at 1 when it is empty.
//!
//! Numbers are valid only within one history of the partition. A restore preserves them, unless the
//! room has since assigned them to other messages.

use super::version::Version;
use ringpost_replication::Offset;

/// A message's sequence number in its room, starting at 1. Silent and inbox messages have 0.
pub type Number = u64;

/// Maximum length of [`Tally::trail`]. Beyond it, the older half is downsampled.
pub const TRAIL_MAX: usize = 256;
/// Maximum number of [`Tally::uncounted`] runs whose messages are no longer stored. Beyond it, the
/// oldest runs count as unread again, except for the one that holds the expired messages.
const UNSTORED_RUNS_MAX: usize = 2048;

/// The effect of a new message on its room's counts. The owner computes it, because a replica with
/// a gap may lack the tally or the membership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Count {
    pub number: Number,
    pub sender: Sender,
}

/// The effect of a new message on its sender's membership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Sender {
    /// The sender is not a member, or the message comes from a backup.
    #[default]
    Unchanged,
    /// The member has no unread messages, so the read position advances to this one.
    CaughtUp,
    /// The member has unread messages. The read position stays, and the message is recorded as the
    /// member's own.
    Behind,
}

/// An inclusive range of sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    pub first: Number,
    pub last: Number,
}

/// Upper bounds on the offsets and versions of all messages up to a sequence number. A milestone
/// outlives those messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Milestone {
    pub number: Number,
    pub offset: Offset,
    pub newest: Version,
}

/// The row that makes a room a conversation, and counts its messages. It keeps the version at which
/// it was created, so two replicas with the same version agree on the numbers throughout their
/// common history.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tally {
    /// The last sequence number assigned.
    pub number: Number,
    /// An upper bound on the offsets of the messages.
    pub offset: Offset,
    /// The deleted and removed messages, as sorted, non-adjacent runs.
    pub uncounted: Vec<Run>,
    /// Milestones for dropped messages, sorted by number: one for each of the latest 128, and
    /// increasingly sparse before that. They let the owner convert a read position to a number
    /// after its message is gone.
    pub trail: Vec<Milestone>,
    /// A lower bound on [`Rows::members_changed`](crate::Rows::members_changed) that outlives the
    /// tombstones from which that is derived.
    pub members_changed: Offset,
    /// The highest version of the messages that age limits, size limits or eviction have dropped.
    /// It is 0 if there are none, or if a removal of all messages has covered them since.
    pub newest_dropped: Version,
}

/// An update to a tally after messages were dropped or deleted. Applying it does not require the
/// stream, which a replica with a gap may lack.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recount {
    /// Messages that are no longer stored.
    pub dropped: Vec<Milestone>,
    /// Messages that no longer count.
    pub uncounted: Vec<Run>,
    /// Runs that end before this number are treated as no longer stored.
    pub stored_from: Number,
    /// The new [`Tally::newest_dropped`], if it changes.
    pub newest_dropped: Option<Version>,
}

impl Recount {
    /// Returns the heap memory usage, in bytes.
    pub(crate) fn size(&self) -> usize {
        size_of_val(&*self.dropped) + size_of_val(&*self.uncounted)
    }
}

impl Tally {
    /// Returns the heap memory usage, in bytes.
    pub(crate) fn size(&self) -> usize {
        size_of_val(&*self.trail) + size_of_val(&*self.uncounted)
    }

    /// Returns the number of counted messages after `read` and through `last`.
    pub(crate) fn unread(&self, read: Number, last: Number) -> u64 {
        let later = &self.uncounted[self.uncounted.partition_point(|run| run.last <= read)..];
        let within = |run: &Run| (run.last.min(last) + 1).saturating_sub(run.first.max(read + 1));
        let uncounted = later.iter().take_while(|run| run.first <= last).map(within);
        last.saturating_sub(read).saturating_sub(uncounted.sum())
    }

    /// Returns an equivalent of [`Self::unread`] for use on many members. It precomputes prefix
    /// sums, so that each call is a binary search.
    pub(crate) fn counter(&self) -> impl Fn(Number, Number) -> u64 {
        let runs = &self.uncounted;
        let mut sums = vec![0];
        for run in runs {
            sums.push(sums[sums.len() - 1] + run.last + 1 - run.first);
        }
        let counted_through = move |number: Number| {
            let before = runs.partition_point(|run| run.last <= number);
            let partial = runs
                .get(before)
                .map_or(0, |run| (number + 1).saturating_sub(run.first));
            number.saturating_sub(sums[before] + partial)
        };
        move |read, last| counted_through(last).saturating_sub(counted_through(read))
    }

    /// Returns the parts of `runs` that still count.
    pub fn still_counted(&self, runs: &[Run]) -> Vec<Run> {
        subtract(runs, &self.uncounted)
    }

    /// Returns a copy in which `runs` count again.
    #[must_use]
    pub fn with_counted_again(&self, mut runs: Vec<Run>) -> Self {
        join(&mut runs);
        Self {
            uncounted: subtract(&self.uncounted, &runs),
            trail: self.trail.clone(),
            ..*self
        }
    }

    pub(crate) fn recount(&mut self, recount: &Recount) {
        if !recount.dropped.is_empty() {
            self.trail.extend(&recount.dropped);
            normalize_trail(&mut self.trail);
        }
        self.newest_dropped = recount.newest_dropped.unwrap_or(self.newest_dropped);
        self.uncounted.extend(&recount.uncounted);
        join(&mut self.uncounted);
        let unstored = self
            .uncounted
            .partition_point(|run| run.last < recount.stored_from);
        let expired = usize::from(self.uncounted.first().is_some_and(|run| run.first == 1));
        self.uncounted
            .drain(expired..expired + unstored.saturating_sub(UNSTORED_RUNS_MAX));
        self.uncounted.shrink_to_fit();
    }
}

/// Returns the numbers in `runs` but not in `others`, which must be sorted and non-overlapping.
pub(crate) fn subtract(runs: &[Run], others: &[Run]) -> Vec<Run> {
    let mut rest = Vec::with_capacity(runs.len());
    for &Run { mut first, last } in runs {
        let later = &others[others.partition_point(|other| other.last < first)..];
        for other in later.iter().take_while(|other| other.first <= last) {
            if first < other.first {
                let last = other.first - 1;
                rest.push(Run { first, last });
            }
            first = other.last + 1;
        }
        if first <= last {
            rest.push(Run { first, last });
        }
    }
    rest
}

/// Returns numbers as sorted, non-adjacent runs. It skips 0, the number of silent messages.
pub(crate) fn runs_of(numbers: impl IntoIterator<Item = Number>) -> Vec<Run> {
    let numbers = numbers.into_iter().filter(|number| *number > 0);
    let mut runs = numbers.map(|first| Run { first, last: first }).collect();
    join(&mut runs);
    runs
}

/// Sorts runs, and merges those that overlap or are adjacent.
pub(crate) fn join(runs: &mut Vec<Run>) {
    runs.sort();
    runs.dedup_by(|next, run| {
        let touches = next.first <= run.last + 1;
        if touches {
            run.last = run.last.max(next.last);
        }
        touches
    });
}

/// Sorts a trail, makes its versions nondecreasing, and downsamples it to at most [`TRAIL_MAX`]
/// milestones.
pub(crate) fn normalize_trail(trail: &mut Vec<Milestone>) {
    trail.sort();
    trail.dedup_by_key(|point| point.number);
    let mut newest = Version::default();
    for point in trail.iter_mut() {
        newest = newest.max(point.newest);
        point.newest = newest;
    }
    while trail.len() > TRAIL_MAX {
        let older = trail.len() - TRAIL_MAX / 2;
        let mut index = 0;
        trail.retain(|_| {
            index += 1;
            index > older || index % 2 == 1
        });
    }
    trail.shrink_to_fit();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uncount(tally: &mut Tally, numbers: impl Iterator<Item = Number>, stored_from: Number) {
        let runs = numbers.map(|first| Run { first, last: first });
        tally.recount(&Recount {
            uncounted: runs.collect(),
            stored_from,
            ..Recount::default()
        });
    }

    #[test]
    fn deleted_message_is_uncounted_only_once() {
        let mut tally = Tally::default();
        uncount(&mut tally, [3, 4, 9, 4, 5].into_iter(), 1);
        assert_eq!(tally.uncounted.len(), 2);
        let unread = [0, 3, 5, 9, 10, 11].map(|read| tally.unread(read, 10));
        assert_eq!(unread, [6, 4, 4, 1, 0, 0]);
        assert_eq!(tally.unread(0, 4), 2);
    }

    #[test]
    fn bulk_counter_matches_the_single_member_count() {
        for deleted in 0..256 {
            let mut tally = Tally::default();
            uncount(
                &mut tally,
                (1..=8).filter(|bit| deleted >> (bit - 1) & 1 == 1),
                1,
            );
            let counter = tally.counter();
            for (read, last) in (0..10).flat_map(|read| (0..10).map(move |last| (read, last))) {
                assert_eq!(counter(read, last), tally.unread(read, last), "{tally:?}");
            }
        }
    }

    #[test]
    fn recount_can_be_undone() {
        for (first, last) in (1..12).flat_map(|first| (first..12).map(move |last| (first, last))) {
            let mut before = Tally::default();
            uncount(&mut before, [2, 3, 6, 9].into_iter(), 1);
            let mut after = before.clone();
            let counting = before.still_counted(&[Run { first, last }]);
            uncount(&mut after, first..=last, 1);
            assert_eq!(after.with_counted_again(counting), before);
        }
    }

    #[test]
    fn only_unstored_deleted_messages_count_again() {
        let mut tally = Tally::default();
        uncount(&mut tally, (1..=20_000).step_by(2), 1);
        assert_eq!(tally.unread(0, 20_000), 10_000);
        uncount(&mut tally, std::iter::empty(), 10_001);
        assert_eq!(tally.unread(10_000, 20_000), 5000);
        assert_eq!(tally.unread(0, 20_000), 15_000 - UNSTORED_RUNS_MAX as u64);
    }

    #[test]
    fn expired_messages_never_count_again() {
        let mut tally = Tally::default();
        uncount(&mut tally, (1..=1000).chain((1002..9000).step_by(2)), 9001);
        assert_eq!(tally.uncounted.len(), UNSTORED_RUNS_MAX);
        assert_eq!(tally.unread(0, 1000), 0);
    }

    #[test]
    fn trail_is_bounded_and_keeps_its_first_and_latest_points() {
        let point = |number| Milestone {
            number,
            offset: 2 * number,
            newest: Version(number),
        };
        let mut trail = Vec::new();
        for number in 1..=2000 {
            trail.push(point(number));
            normalize_trail(&mut trail);
            assert!(trail.len() <= TRAIL_MAX);
        }
        assert_eq!(trail[0], point(1));
        assert!(trail.ends_with(&(1873..=2000).map(point).collect::<Vec<_>>()));
    }
}
