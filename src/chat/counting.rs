//! Unread and mention counts for conversation members.
//!
//! The [`Tally`] gives the number of messages after the last one that a member has read, excluding
//! deleted and removed messages. That number needs three corrections:
//!
//! - The member's own messages are never unread. The membership lists them.
//! - An open message is not unread yet.
//! - A message that was open becomes unread when it ends, even if the member read its beginning.
//!
//! The last two are computed from the stream, so once such a message is dropped, it counts at its
//! original position like any other. Silent messages have no number and need no correction.
//!
//! Mentions are counted from a per-user index in the stream. Before a message is dropped, its
//! number is added to the memberships of the mentioned users who have not read it.

use std::collections::BTreeMap;

use ringpost_base::id::{StreamKey, UserId};

use super::history::Offset;
use super::keyed::Key;
use super::log::PartitionLog;
use super::member::MembershipRecord;
use super::meta::{Mentions, MessageState};
use super::number_set::NumberSet;
use super::operation::Operation;
use super::stream::{Entry, Stream};
use super::tally::{Number, Run, Tally};

/// A count looks at a room's last so many open messages, and at its last so many endings. Earlier
/// ones count by their first position. It bounds the work of each count and each send.
const CORRECTIONS_MAX: usize = 256;

/// The point at which a message becomes unread: its own offset, or that of its end if it was open.
#[derive(Debug, Clone, Copy)]
pub struct Arrival<'a> {
    pub offset: Offset,
    pub entry: &'a Entry,
}

impl Arrival<'_> {
    /// Returns true if the message has arrived by its end.
    pub fn is_ending(&self) -> bool {
        self.offset != self.entry.offset
    }

    /// Returns true if the message is deleted by a change up to an offset.
    pub(super) fn is_deleted(&self, through: Offset) -> bool {
        self.entry.is_deleted_as_of(through)
    }

    /// Returns true for a streaming response that has ended before its first word or part.
    pub(super) fn is_empty_response(&self) -> bool {
        // The length comes first, because a long body is costly to put together.
        self.is_ending()
            && self.entry.body_len() == 2
            && matches!(self.entry.as_of(Offset::MAX).body(), r#""""# | "[]")
    }

    /// Returns true if this is news for a member who has not read up to here.
    pub(super) fn is_for(&self, user: &UserId, member: &MembershipRecord) -> bool {
        let entry = self.entry;
        let is_new = if self.is_ending() {
            !member.hides_history || entry.version >= member.since
        } else {
            // Only a restore puts messages after the read position that are read, or older than the
            // membership.
            entry.number > member.count && entry.version >= member.since
        };
        is_new && entry.message.from() != user.as_str()
    }
}

impl Stream {
    /// Returns the ends of open messages after an offset, the oldest first. Those of silent ones
    /// are among them.
    fn all_endings(&self, after: Offset) -> impl DoubleEndedIterator<Item = Arrival<'_>> {
        let index = self.changes.iter();
        let endings = index.flat_map(move |index| index.endings.range(after.saturating_add(1)..));
        endings.filter_map(|(&offset, target)| {
            let entry = self.entry(*target)?;
            Some(Arrival { offset, entry })
        })
    }

    /// Like [`Self::all_endings`], without silent messages.
    pub(super) fn endings(&self, after: Offset) -> impl DoubleEndedIterator<Item = Arrival<'_>> {
        self.all_endings(after)
            .filter(|ending| !ending.entry.message.is_silent())
    }

    /// Returns the messages that have come or ended after an offset, in that order. One that has
    /// ended is only at its end.
    pub(super) fn in_order_of_ending(&self, after: Offset) -> impl Iterator<Item = Arrival<'_>> {
        let others = self.after(after).filter(|entry| entry.ending().is_none());
        let mut others = others
            .map(|entry| Arrival {
                offset: entry.offset,
                entry,
            })
            .peekable();
        let mut endings = self.all_endings(after).peekable();
        std::iter::from_fn(move || match endings.peek() {
            Some(&Arrival { offset, .. }) => others
                .next_if(|next| next.offset < offset)
                .or_else(|| endings.next()),
            None => others.next(),
        })
    }

    /// Returns the arrivals after an offset, the oldest first. Those of deleted messages are among
    /// them.
    pub fn arrivals(&self, after: Offset) -> impl Iterator<Item = Arrival<'_>> {
        self.in_order_of_ending(after)
            .filter(|arrival| !arrival.entry.message.is_silent() && !arrival.entry.is_open())
    }
}

/// Counts the unread messages of a room's members at one offset.
pub struct Counter<'a, F> {
    /// [`Tally::unread`], or an equal function.
    counted: F,
    last: Number,
    stream: Option<&'a Stream>,
    through: Offset,
    /// The numbers of the open messages, falling.
    open: Vec<Number>,
    /// The ends of messages that are not deleted, the newest first.
    endings: Vec<Arrival<'a>>,
}

impl<F: Fn(Number, Number) -> u64> Counter<'_, F> {
    /// Returns the number of messages that a member has not read.
    pub fn unread(&self, user: &UserId, member: &MembershipRecord) -> u64 {
        let count = member.count;
        let own = &member.details.own;
        let open = &self.open[..self.open.partition_point(|number| *number > count)];
        let open = match own.runs() {
            [] => open.len(),
            _ => open.iter().filter(|number| !own.contains(**number)).count(),
        };
        let excluded = self.counted_in(own.runs(), member) + open as u64;
        let partly_read = self.partly_read(user, member).count() as u64;
        (self.counted)(count, self.last).saturating_sub(excluded) + partly_read
    }

    /// Returns the number of those that mention the member. `dropped` has the numbers of the
    /// mentions that the stream has lost.
    pub fn mentions(&self, user: &UserId, member: &MembershipRecord, dropped: &NumberSet) -> u64 {
        let is_unread = |entry: &&Entry| {
            (member.count + 1..=self.last).contains(&entry.number)
                && entry.state_as_of(self.through) != Some(MessageState::Open)
                && entry.message.from() != user.as_str()
                && !dropped.contains(entry.number)
                && entry.mentions(user, self.through)
        };
        let stored = self
            .stream
            .into_iter()
            .flat_map(|stream| stream.may_mention(user, member.read));
        let partly_read = self
            .partly_read(user, member)
            .filter(|entry| entry.mentions(user, self.through));
        (stored.filter(is_unread).count() + partly_read.count()) as u64
            + self.counted_in(dropped.runs(), member)
    }

    /// Returns how many of these messages count, and are after the count of a member.
    fn counted_in(&self, runs: &[Run], member: &MembershipRecord) -> u64 {
        let count_run =
            |run: &Run| (self.counted)(member.count.max(run.first - 1), run.last.min(self.last));
        runs.iter().map(count_run).sum()
    }

    /// Returns the messages of which a member has read the beginning, but not the end.
    fn partly_read(
        &self,
        user: &UserId,
        member: &MembershipRecord,
    ) -> impl Iterator<Item = &Entry> {
        let later = self
            .endings
            .iter()
            .take_while(|ending| ending.offset > member.read);
        let partly_read = later
            .filter(|ending| ending.entry.number <= member.count && ending.is_for(user, member));
        partly_read.map(|ending| ending.entry)
    }
}

impl PartitionLog {
    /// Returns the counter for the messages and changes up to `through`. It is for members who have
    /// read at least up to the offset `read` and the number `count`.
    fn counter<F>(
        &self,
        counted: F,
        last: Number,
        room: &StreamKey,
        read: Offset,
        count: Number,
        through: Offset,
    ) -> Counter<'_, F> {
        let stream = self.stream(room);
        let changing = stream.into_iter().flat_map(Stream::changing).rev();
        let changing = changing.filter(|entry| !entry.message.is_silent());
        let later = changing
            .take_while(|entry| entry.number > count)
            .take(CORRECTIONS_MAX);
        let open = later.filter(|entry| {
            entry.number <= last && entry.state_as_of(through) == Some(MessageState::Open)
        });
        let endings = stream
            .into_iter()
            .flat_map(|stream| stream.endings(read))
            .rev();
        let endings = endings
            .skip_while(|ending| ending.offset > through)
            .take(CORRECTIONS_MAX);
        Counter {
            counted,
            last,
            stream,
            through,
            open: open.map(|entry| entry.number).collect(),
            endings: endings
                .filter(|ending| !ending.is_deleted(through))
                .collect(),
        }
    }

    /// Moves a member's count back before the first message whose end it has not read. Its own
    /// messages after that stay read. The count goes back by at most [`CORRECTIONS_MAX`], because
    /// each member's way back is searched for its own messages.
    pub(super) fn rewind_to_unread_endings(
        &self,
        room: &StreamKey,
        user: &UserId,
        member: &mut MembershipRecord,
    ) {
        let Counter { endings, .. } =
            self.counter((), 0, room, member.read, Number::MAX, Offset::MAX);
        let unread = endings.iter().filter(|ending| ending.is_for(user, member));
        let first = unread
            .map(|ending| ending.entry)
            .filter(|entry| member.count < entry.number + CORRECTIONS_MAX as Number)
            .min_by_key(|entry| entry.number);
        let Some((first, stream)) = first.zip(self.stream(room)) else {
            return;
        };
        let passed = stream
            .after(first.offset)
            .take_while(|entry| entry.number <= member.count);
        let own = passed
            .filter(|entry| entry.message.from() == user.as_str() && !entry.message.is_silent());
        member.details = member
            .details
            .with(|details| own.for_each(|entry| details.own.insert(entry.number)));
        member.count = member.count.min(first.number.saturating_sub(1));
    }

    /// Returns the counter for many members. It includes what is not committed.
    pub(super) fn counter_for_all<'a>(
        &'a self,
        tally: &'a Tally,
        room: &StreamKey,
    ) -> Counter<'a, impl Fn(Number, Number) -> u64 + use<'a>> {
        self.counter(tally.counter(), tally.number, room, 0, 0, Offset::MAX)
    }

    /// Returns the counter for one member, by the messages and changes up to `through`. `tally` is
    /// the room's tally as it was then or at any later time.
    pub fn counter_for_one<'a>(
        &'a self,
        tally: &'a Tally,
        room: &StreamKey,
        member: &MembershipRecord,
        through: Offset,
    ) -> Counter<'a, impl Fn(Number, Number) -> u64 + use<'a>> {
        let last = self.committed_number(tally, room, through);
        let counted = |after, last| tally.unread(after, last);
        self.counter(counted, last, room, member.read, member.count, through)
    }

    /// Returns the operations that note unread mentions in their memberships, if this operation
    /// drops their messages. They have to precede it.
    pub fn preserve_mentions_operations(&self, operation: &Operation) -> Vec<Operation> {
        let has_mentions = |stream: &Stream| {
            stream
                .changes
                .iter()
                .any(|index| !index.mentions.is_empty())
        };
        let Some((room, dropped)) = self.dropped_by(operation, has_mentions) else {
            return Vec::new();
        };
        let mut changed = BTreeMap::new();
        for entry in dropped {
            let mentioned = entry
                .mentions_as_of(Offset::MAX)
                .into_iter()
                .flat_map(Mentions::users);
            let others = mentioned.filter(|user| *user != entry.message.from());
            for key in others
                .filter_map(|user| UserId::new(user).ok())
                .map(Key::Member)
            {
                if let Some((member, version)) = self.member_record(room, &key)
                    && entry.number > member.count
                {
                    let (member, _) = changed
                        .entry(key)
                        .or_insert_with(|| (member.clone(), version));
                    member.details = member
                        .details
                        .with(|details| details.mentioned.insert(entry.number));
                }
            }
        }
        let put = |(key, (member, version)): (Key, (MembershipRecord, _))| {
            Self::put_operation(room, key, member.at(version))
        };
        changed.into_iter().map(put).collect()
    }

    /// Returns the stream and the messages that an operation drops, if `is_relevant` accepts the
    /// stream.
    pub(super) fn dropped_by<'a>(
        &'a self,
        operation: &'a Operation,
        is_relevant: impl Fn(&Stream) -> bool,
    ) -> Option<(&'a StreamKey, impl Iterator<Item = &'a Entry>)> {
        let (key, through, offsets) = match operation {
            Operation::Drop { stream, through } => (stream, *through, &[][..]),
            Operation::Evict { stream, offsets } => (stream, 0, &offsets[..]),
            _ => return None,
        };
        let stream = self.stream(key).filter(|stream| is_relevant(stream))?;
        let evicted = offsets.iter().filter_map(|offset| stream.entry(*offset));
        Some((key, stream.through(through).chain(evicted)))
    }
}
