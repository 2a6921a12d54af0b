//! Unread and mention counts for conversation members.
//!
//! The [`Tally`] gives the number of messages after the last one that a member has read, excluding
//! deleted and removed messages. That number needs three corrections:
//!
//! - The member's own messages are never unread. The membership lists them.
//! - An open message is not unread yet.
//! - A message that was open becomes unread when it ends, even if the member read its beginning.
//!
//! The last two are computed from the stream. Once such a message is dropped, it counts at its
//! original position, so the members who have read only its beginning are rewound to before it.
//! Silent messages have no number and need no correction.
//!
//! Mentions are counted from a per-user index in the stream. Before a message is dropped, its
//! number is added to the memberships of the mentioned users who have not read it.

use std::collections::{BTreeMap, BTreeSet};

use ringpost_common::error::MessageState;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::Offset;

use crate::features::tally;
use crate::model::tally::{runs_of, subtract};
use crate::model::{
    Arrival, Count, Entry, Key, MembershipRecord, Mentions, Message, Number, NumberSet, Operation,
    Run, Sender, Stream, Tally, Versioned, record,
};
use crate::state::Replica;
use crate::transaction::Transaction;

/// Maximum number of open messages, and of endings, that a count corrects for. Older ones count at
/// their original position. This bounds the work of each count and each send.
const CORRECTIONS_MAX: usize = 256;

/// Counts the unread messages of a room's members as of one offset.
pub struct Counter<'a, F> {
    /// [`Tally::unread`], or an equivalent function.
    counted: F,
    last: Number,
    stream: Option<&'a Stream>,
    through: Offset,
    /// The numbers of the open messages, in descending order.
    open: Vec<Number>,
    /// The endings of messages that are not deleted, newest first.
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

    /// Returns the number of unread messages that mention a member. `dropped` lists the mentions
    /// whose messages have left the stream.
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

    /// Returns how many messages in `runs` count and are after the member's read position.
    fn counted_in(&self, runs: &[Run], member: &MembershipRecord) -> u64 {
        let count_run =
            |run: &Run| (self.counted)(member.count.max(run.first - 1), run.last.min(self.last));
        runs.iter().map(count_run).sum()
    }

    /// Returns the messages whose beginning a member has read, but not their end.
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

/// Returns a counter as of the offset `through`. It is valid for members who have read at least
/// through the offset `read` and the number `count`.
fn counter<'a, F>(
    replica: &'a Replica,
    counted: F,
    last: Number,
    room: &StreamKey,
    read: Offset,
    count: Number,
    through: Offset,
) -> Counter<'a, F> {
    let stream = replica.stream(room);
    let changing = stream.into_iter().flat_map(Stream::changing).rev();
    let changing = changing.filter(|entry| !entry.message.is_silent() && !entry.is_loaded());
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

/// Rewinds a member's count to before the first message whose ending is unread. The unread count
/// stays the same, because the messages that were read since are listed like the member's own.
pub(crate) fn rewind_to_unread_endings(
    replica: &Replica,
    room: &StreamKey,
    user: &UserId,
    member: &mut MembershipRecord,
) {
    let counter = counter(
        replica,
        |_, _| 0,
        0,
        room,
        member.read,
        Number::MAX,
        Offset::MAX,
    );
    let unread = runs_of(counter.partly_read(user, member).map(|entry| entry.number));
    let Some(&Run { first, .. }) = unread.first() else {
        return;
    };
    let last = member.count;
    member.count = first - 1;
    member.details = member.details.with(|details| {
        for run in subtract(&[Run { first, last }], &unread) {
            details.own.insert_run(run);
        }
    });
}

/// Returns a counter for all of a room's members. It includes uncommitted changes.
pub(crate) fn counter_for_all<'a>(
    replica: &'a Replica,
    tally: &'a Tally,
    room: &StreamKey,
) -> Counter<'a, impl Fn(Number, Number) -> u64 + use<'a>> {
    counter(
        replica,
        tally.counter(),
        tally.number,
        room,
        0,
        0,
        Offset::MAX,
    )
}

/// Returns a counter for one member as of the offset `through`. `tally` may be from that offset or
/// any later one.
pub fn counter_for_one<'a>(
    replica: &'a Replica,
    tally: &'a Tally,
    room: &StreamKey,
    member: &MembershipRecord,
    through: Offset,
) -> Counter<'a, impl Fn(Number, Number) -> u64 + use<'a>> {
    let last = tally::committed_number(replica, tally, room, through);
    let counted = |after, last| tally.unread(after, last);
    counter(
        replica,
        counted,
        last,
        room,
        member.read,
        member.count,
        through,
    )
}

/// The trigger that records unread endings and mentions in the memberships before their messages
/// are dropped.
pub(super) fn preserve_unread_trigger(
    tx: &Transaction<'_>,
    operation: &Operation,
) -> Vec<Operation> {
    let replica = tx.replica();
    let has_changes = |stream: &Stream| stream.changes.is_some();
    let Some((room, dropped)) = replica.streams().dropped_by(operation, has_changes) else {
        return Vec::new();
    };
    let dropped: Vec<_> = dropped.filter(|entry| entry.number > 0).collect();
    let mut changed = BTreeMap::new();
    let endings = dropped.iter().filter_map(|entry| entry.ending());
    if let Some(ending) = endings.map(|ending| ending.offset).max() {
        for (key, state, _) in replica.rows().of(room, Some(&Key::Members)) {
            if let Key::Member(user) = key
                && let Some((before, version)) = record(Some(state), replica.rows().erased(room))
                && before.read < ending
                && before.count >= dropped[0].number
            {
                let mut member = before.clone();
                rewind_to_unread_endings(replica, room, user, &mut member);
                changed.extend((member != *before).then(|| (key.clone(), (member, version))));
            }
        }
    }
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
            if let Some((member, version)) = replica.rows().member_record(room, &key)
                && !changed
                    .get(&key)
                    .map_or(member, |(member, _)| member)
                    .has_seen(entry.number)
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
        Operation::put(room, key, Versioned::member(member, version))
    };
    changed.into_iter().map(put).collect()
}

/// The trigger that updates the recorded mentions when an archived message is edited.
pub(super) fn edit_mentions_trigger(tx: &Transaction<'_>, operation: &Operation) -> Vec<Operation> {
    let replica = tx.replica();
    let Operation::Change {
        stream: room,
        target,
        change,
        ..
    } = operation
    else {
        return Vec::new();
    };
    let entry = replica.stream(room).and_then(|it| it.target(*target));
    let entry = entry.filter(|entry| entry.is_loaded() && !tally::is_reused(replica, room, entry));
    let (Some(entry), Some(after)) = (entry, change.mentions()) else {
        return Vec::new();
    };
    let [before, after] = [entry.mentions_as_of(Offset::MAX), Some(after)].map(|all| {
        all.into_iter()
            .flat_map(Mentions::users)
            .collect::<BTreeSet<_>>()
    });
    let update = |user: &&str| {
        let key = Key::Member(UserId::new(user).ok()?);
        let (member, version) = replica.rows().member_record(room, &key)?;
        let details = member.details.with(|details| {
            if after.contains(user) && !member.has_seen(entry.number) {
                details.mentioned.insert(entry.number);
            } else {
                details.mentioned.remove(entry.number);
            }
        });
        let state = Versioned::member(MembershipRecord { details, ..*member }, version);
        Some(Operation::put(room, key, state))
    };
    let changed = before.symmetric_difference(&after);
    let others = changed.filter(|user| **user != entry.message.from());
    others.filter_map(update).collect()
}

/// Returns a new message's number and its effect on the sender's membership.
pub fn next_count(replica: &Replica, stream: &StreamKey, message: &Message) -> Count {
    if !stream.is_room() || message.is_silent() {
        return Count::default();
    }
    let sender_state = |tally| {
        let user = message.sender();
        let (member, _) = replica
            .rows()
            .member_record(stream, &Key::Member(user.clone()))?;
        Some(
            match counter_for_one(replica, tally, stream, member, Offset::MAX).unread(&user, member)
            {
                0 => Sender::CaughtUp,
                _ => Sender::Behind,
            },
        )
    };
    Count {
        number: tally::last_number(replica, stream) + 1,
        sender: replica
            .rows()
            .tally(stream)
            .and_then(sender_state)
            .unwrap_or_default(),
    }
}
