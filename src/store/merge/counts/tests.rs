//! Merges random copies, and compares each member's `unread` with a model that remembers every message.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::id::{RoomName, UserId};
use crate::store::merge::Merge;
use crate::store::{Ballot, Chunk, Grant, Message, Process};

const USERS: usize = 4;

fn room() -> StreamKey {
    StreamKey::Room(RoomName::new("r").unwrap())
}

fn user(index: usize) -> UserId {
    UserId::new(&format!("u{index}")).unwrap()
}

#[derive(Debug, Clone, Copy)]
enum Action {
    /// A user sends so many messages. The last user is never a member.
    Send(usize, usize),
    Add(usize),
    Remove(usize),
    /// A user reads all but so many of the stored messages.
    Read(usize, usize),
    /// All but so many messages are dropped.
    Drop(usize),
    /// The stored messages of a user are evicted, except the last message.
    Evict(usize),
    /// The message with so many after it is deleted.
    Delete(usize),
    /// The messages of a user are removed by a mark.
    Unsend(usize),
    /// Another stream takes an offset.
    Other,
}

fn actions(count: usize) -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        6 => (0..=USERS, 1..4usize).prop_map(|(user, count)| Action::Send(user, count)),
        1 => Just(Action::Send(USERS, 150)),
        4 => (0..USERS).prop_map(Action::Add),
        1 => (0..USERS).prop_map(Action::Remove),
        4 => (0..USERS, 0..4usize).prop_map(|(user, left)| Action::Read(user, left)),
        3 => (1..6usize).prop_map(Action::Drop),
        1 => (0..=USERS).prop_map(Action::Evict),
        1 => (0..4usize).prop_map(Action::Delete),
        1 => (0..USERS).prop_map(Action::Unsend),
        1 => Just(Action::Other),
    ];
    prop::collection::vec(action, 0..count)
}

/// What has really happened on one side. A message is named by its version.
#[derive(Debug, Clone, Default)]
struct Model {
    /// In the order of this side.
    messages: Vec<Version>,
    uncounted: BTreeSet<Version>,
    read: [BTreeSet<Version>; USERS],
}

impl Model {
    fn add(&mut self, other: &Self) {
        let own: BTreeSet<Version> = self.messages.iter().copied().collect();
        (self.messages).extend(other.messages.iter().filter(|it| !own.contains(it)));
        self.uncounted.extend(&other.uncounted);
        for (own, theirs) in self.read.iter_mut().zip(&other.read) {
            own.extend(theirs);
        }
    }

    /// Returns the number of unread messages, and the number of messages that count from the first of them on.
    fn unread(&self, user: usize, since: Version) -> (u64, u64) {
        let is_unread = |it: &&Version| **it > since && !self.read[user].contains(it);
        let counted = (self.messages.iter()).filter(|it| !self.uncounted.contains(it));
        let later = counted.clone().skip_while(|it| !is_unread(it)).count();
        (counted.filter(is_unread).count() as u64, later as u64)
    }
}

/// A step of a copy's history.
#[derive(Debug, Clone)]
enum Event {
    Open(u32),
    Apply(Operation),
}

/// An owner, with all that it has done.
struct Node {
    copy: PartitionLog,
    events: Vec<Event>,
    model: Model,
}

fn replay(events: &[Event]) -> PartitionLog {
    let mut copy = PartitionLog::new(Process::default(), &Arc::default());
    for event in events {
        match event {
            Event::Open(round) => copy.open(Ballot::after(*round, Process::default()), false),
            Event::Apply(operation) => _ = copy.apply(1, operation),
        }
    }
    copy
}

/// Returns what another node gets of a copy: only what has changed after `since`.
fn fetched(other: &PartitionLog, since: Offset) -> PartitionLog {
    let mut copy = PartitionLog::new(Process::default(), &Arc::default());
    copy.branch = other.branch.clone();
    let streams = other.changed_after(since).into_iter();
    let keyed = other.keyed_entries(None).filter(|it| it.offset > since);
    let chunk = Chunk {
        streams: streams.filter_map(|it| other.state_of(1, &it)).collect(),
        keyed: keyed.collect(),
        meta: Some(other.snapshot_meta(since)),
    };
    copy.add(1, chunk, true);
    copy
}

impl Node {
    fn new(round: u32) -> Self {
        let events = vec![Event::Open(round)];
        let (copy, model) = (replay(&events), Model::default());
        Self {
            copy,
            events,
            model,
        }
    }

    /// Returns a replica that has taken over.
    fn fork(&self, round: u32) -> Self {
        let events = [&self.events[..], &[Event::Open(round)]].concat();
        let (copy, model) = (replay(&events), self.model.clone());
        Self {
            copy,
            events,
            model,
        }
    }

    fn apply(&mut self, operation: impl Into<Option<Operation>>) {
        let operation = operation.into();
        let recount = operation.as_ref().and_then(|it| self.copy.recounting(it));
        for operation in operation.into_iter().chain(recount) {
            self.copy.apply(1, &operation);
            self.events.push(Event::Apply(operation));
        }
    }

    fn merge(&mut self, others: &[PartitionLog]) {
        let mut merge = Merge::new(&self.copy, others, 1, u64::MAX);
        while let Some(operations) = merge.next_stage(&self.copy) {
            for operation in operations {
                self.apply(operation);
            }
        }
    }

    /// Merges another owner's copy as it comes over a link.
    fn meet(&mut self, other: &Self) {
        let known: Vec<_> = self.copy.known().cloned().collect();
        if let Some(since) = other.copy.new_after(&known) {
            self.merge(&[fetched(&other.copy, since)]);
        }
        self.model.add(&other.model);
    }

    fn mark_read(&mut self, member: usize, through: Version) {
        let place = self.model.messages.iter().position(|it| *it == through);
        self.model.read[member].extend(&self.model.messages[..=place.unwrap()]);
    }

    fn send(&mut self, from: usize, version: Version) {
        let message = Message::new(&user(from), &version.0.to_string(), "1", 0, false);
        let count = self.copy.counting(&room(), &message);
        self.apply(Operation::Append {
            stream: room(),
            key: message.key(&room()),
            message,
            version,
            age_ms: 0,
            earlier: Vec::new(),
            count,
        });
        self.model.messages.push(version);
        if count.is_read {
            self.mark_read(from, version);
        }
    }

    /// Carries out an action. The clock moves by a second for each change.
    fn act(&mut self, clock: &mut u64, action: Action) {
        let mut tick = || {
            *clock += 1000;
            Version::at_ms(*clock)
        };
        let stream = room();
        let stored: Vec<Entry> = self.copy.messages(&stream).cloned().collect();
        let back = |count: usize| stored.iter().rev().nth(count);
        let has_tally = self.copy.tally(&stream).is_some();
        match action {
            Action::Send(from, count) => (0..count).for_each(|_| self.send(from, tick())),
            Action::Add(member) => {
                let version = tick();
                self.apply(self.copy.starting_tally(&stream, version));
                self.apply((self.copy).adding(&stream, &user(member), Grant::default(), version));
            }
            Action::Remove(member) => {
                self.apply(PartitionLog::removing(&stream, &user(member), tick()));
            }
            Action::Read(member, left) => {
                let before = self.copy.member(&stream, &user(member));
                // A read behind the read position says nothing.
                let is_ahead = |entry: &&Entry| before.is_some_and(|it| it.read <= entry.offset);
                if let Some(entry) = back(left).filter(is_ahead) {
                    self.apply(self.copy.reading(&stream, &user(member), entry.offset));
                    self.mark_read(member, entry.version);
                }
            }
            Action::Drop(left) => {
                let through = back(left).map(|entry| entry.offset);
                self.apply(through.map(|through| Operation::Drop { stream, through }));
            }
            Action::Evict(from) => {
                let old = stored.iter().rev().skip(1).rev();
                let own = old.filter(|it| it.message.sender() == user(from));
                let offsets: Vec<Offset> = own.map(|entry| entry.offset).collect();
                if has_tally && !offsets.is_empty() {
                    self.apply(Operation::Evict { stream, offsets });
                }
            }
            Action::Delete(later) => {
                if let Some(entry) = back(later).filter(|_| has_tally) {
                    self.apply(self.copy.uncounting(&stream, entry.offset));
                    self.model.uncounted.insert(entry.version);
                }
            }
            Action::Unsend(from) if has_tally => {
                let (key, mark) = (Key::MessagesFrom(user(from)), Versioned::removed(tick()));
                self.apply(self.copy.merging(stream, key, &mark));
                let own = stored.iter().filter(|it| it.message.sender() == user(from));
                self.model.uncounted.extend(own.map(|entry| entry.version));
            }
            Action::Unsend(_) | Action::Other => self.apply(Operation::Barrier),
        }
    }

    fn run(&mut self, clock: &mut u64, actions: &[Action]) {
        for action in actions {
            self.act(clock, *action);
        }
    }

    /// Returns `since` and `unread` of each user that is a member.
    fn counts(&self) -> Vec<Option<(Version, u64)>> {
        let count = |index| {
            let (member, _) = record(self.copy.keyed(&room(), &Key::Member(user(index))), None)?;
            let unread = self.copy.unread(&room(), member.count, Offset::MAX);
            Some((member.since, unread))
        };
        (0..USERS).map(count).collect()
    }

    /// Returns each member's `unread`, with the two numbers of [`Model::unread`].
    fn compared(&self) -> Vec<(u64, (u64, u64))> {
        let counts = self.counts().into_iter().enumerate();
        let compare = |(user, count): (usize, Option<(Version, u64)>)| {
            count.map(|(since, unread)| (unread, self.model.unread(user, since)))
        };
        counts.filter_map(compare).collect()
    }

    /// Lets all members read the last message, which has to leave nothing.
    fn read_all(&mut self) -> bool {
        (0..USERS).for_each(|member| self.act(&mut 0, Action::Read(member, 0)));
        let is_empty = self.copy.stream(&room()).is_none();
        is_empty || self.counts().iter().flatten().all(|it| it.1 == 0)
    }
}

/// Lets two sides act in turn.
fn diverge(clock: &mut u64, sides: [&mut Node; 2], actions: [&[Action]; 2]) {
    let [one, other] = sides;
    for turn in 0..actions[0].len().max(actions[1].len()) {
        one.run(clock, actions[0].get(turn..=turn).unwrap_or_default());
        other.run(clock, actions[1].get(turn..=turn).unwrap_or_default());
    }
}

/// A mark also removes the other side's messages, which the model does not follow.
fn without_marks(mut actions: Vec<Action>) -> Vec<Action> {
    actions.retain(|it| !matches!(it, Action::Unsend(_)));
    actions
}

fn apart() -> impl Strategy<Value = Vec<Action>> {
    actions(12).prop_map(without_marks)
}

/// Returns a replica that has the first `whole` events, lacks those up to `start`, and has the later ones. With
/// `has_keyed` it has also got the chunk with the keyed entries.
fn with_gap(events: &[Event], whole: usize, start: usize, has_keyed: bool) -> PartitionLog {
    let (mut copy, owner) = (replay(&events[..whole]), replay(&events[..start]));
    let whole = copy.end();
    copy.follow(Process::default(), owner.history().clone(), whole);
    if has_keyed {
        let keyed = owner.keyed_entries(None).filter(|it| it.offset > whole);
        let chunk = Chunk {
            keyed: keyed.collect(),
            ..Chunk::default()
        };
        copy.add(1, chunk, false);
    }
    for event in &events[start..] {
        if let Event::Apply(operation) = event {
            copy.apply(1, operation);
        }
    }
    copy
}

proptest! {
    #[test]
    fn one_owner_counts_exactly(all in actions(40)) {
        let (mut node, mut clock) = (Node::new(0), 0);
        for action in all {
            node.act(&mut clock, action);
            for (unread, (expected, _)) in node.compared() {
                prop_assert_eq!(unread, expected);
            }
        }
    }

    #[test]
    fn a_replica_that_was_behind_gets_the_exact_counts(before in actions(20), after in actions(20)) {
        let (mut owner, mut clock) = (Node::new(0), 0);
        owner.run(&mut clock, &before);
        let mut replica = owner.fork(1);
        // A mark would also take from the count what only the replica still stores.
        let has_drops = after.iter().any(|it| matches!(it, Action::Drop(_) | Action::Evict(_)));
        let after = if has_drops { without_marks(after) } else { after };
        owner.run(&mut clock, &after);
        replica.meet(&owner);
        prop_assert_eq!(replica.counts(), owner.counts());
        prop_assert!(replica.compared().iter().all(|(unread, (least, _))| unread >= least));
    }

    #[test]
    fn copies_with_gaps_give_the_exact_counts_together_with_a_complete_one(
        parts in [apart(), apart(), apart()],
        has_keyed: bool,
        is_gap_first: bool,
    ) {
        let (mut owner, mut clock) = (Node::new(0), 0);
        let ends = parts.map(|part| {
            owner.run(&mut clock, &part);
            owner.events.len()
        });
        let gapped = with_gap(&owner.events, ends[0], ends[1], has_keyed);
        let mut next = Node::new(0);
        next.copy = gapped.before_gap();
        next.copy.open(Ballot::after(1, Process::default()), false);
        let mut others = [replay(&owner.events), gapped];
        if is_gap_first {
            others.reverse();
        }
        next.merge(&others);
        prop_assert_eq!(next.counts(), owner.counts());
    }

    #[test]
    fn a_copy_with_a_gap_alone_never_counts_too_few(parts in [apart(), apart(), apart()]) {
        let (mut owner, mut clock) = (Node::new(0), 0);
        let ends = parts.map(|part| {
            owner.run(&mut clock, &part);
            owner.events.len()
        });
        let gapped = with_gap(&owner.events, ends[0], ends[1], true);
        let mut next = Node::new(0);
        next.copy = gapped.before_gap();
        next.copy.open(Ballot::after(1, Process::default()), false);
        next.merge(&[gapped]);
        for (found, expected) in next.counts().into_iter().zip(owner.counts()) {
            prop_assert_eq!(found.map(|it| it.0), expected.map(|it| it.0));
            prop_assert!(found >= expected, "{found:?} < {expected:?}");
        }
    }

    #[test]
    fn after_splits_no_unread_message_counts_as_read(
        before in actions(16),
        rounds in prop::collection::vec([apart(), apart()], 1..3),
        begins_empty: bool,
        is_reversed: bool,
    ) {
        let (mut one, mut clock) = (Node::new(0), 0);
        one.run(&mut clock, &before);
        let mut other = if begins_empty { Node::new(1) } else { one.fork(1) };
        if is_reversed {
            std::mem::swap(&mut one, &mut other);
        }
        // The other side does not hear of the merge, and is merged again.
        for [ours, theirs] in &rounds {
            diverge(&mut clock, [&mut one, &mut other], [ours, theirs]);
            one.meet(&other);
            for (unread, (least, _)) in one.compared() {
                prop_assert!(unread >= least, "{unread} < {least}");
            }
        }
        prop_assert!(one.read_all());
    }

    #[test]
    fn after_a_split_without_drops_the_count_is_that_from_the_first_unread_message(
        mut parts in [apart(), apart(), apart()],
        begins_empty: bool,
    ) {
        for part in &mut parts {
            part.retain(|it| !matches!(it, Action::Drop(_) | Action::Evict(_)));
        }
        let (mut one, mut clock) = (Node::new(0), 0);
        one.run(&mut clock, &[Action::Add(0)]);
        one.run(&mut clock, &parts[0]);
        let mut other = if begins_empty { Node::new(1) } else { one.fork(1) };
        for part in &mut parts {
            // A removal forgets what was read on its side.
            part.retain(|it| !matches!(it, Action::Remove(_)));
        }
        diverge(&mut clock, [&mut one, &mut other], [&parts[1], &parts[2]]);
        one.meet(&other);
        for (unread, (_, expected)) in one.compared() {
            prop_assert_eq!(unread, expected);
        }
    }
}

#[test]
fn messages_that_both_sides_have_dropped_are_counted_once() {
    let (mut one, mut clock) = (Node::new(0), 0);
    let (send, drop) = (|count| Action::Send(USERS, count), Action::Drop(1));
    one.run(&mut clock, &[Action::Add(0), send(1000), drop]);
    let mut other = one.fork(1);
    one.run(&mut clock, &[send(20), drop]);
    other.run(&mut clock, &[send(30), drop]);
    one.meet(&other);
    assert_eq!(one.compared()[0].0, 1050);
}

#[test]
fn a_removal_wins_where_the_clocks_cannot_tell_the_order() {
    for (removed_ms, added_ms, stays) in
        [(5000, 5250, false), (5000, 5251, true), (5001, 5000, false)]
    {
        for is_reversed in [false, true] {
            let mut one = Node::new(0);
            one.run(&mut 0, &[Action::Add(0)]);
            let mut other = one.fork(1);
            one.run(&mut (removed_ms - 1000), &[Action::Remove(0)]);
            other.run(&mut (added_ms - 1000), &[Action::Add(0)]);
            if is_reversed {
                std::mem::swap(&mut one, &mut other);
            }
            one.meet(&other);
            let pending: Vec<_> = one.copy.pending(Offset::MAX).collect();
            let last = Version::at_ms(removed_ms.max(added_ms));
            assert_eq!((pending[0].is_member, pending[0].version), (stays, last));
        }
    }
}

#[test]
fn an_addition_right_after_a_removal_survives_a_crash() {
    let mut owner = Node::new(0);
    owner.run(&mut 0, &[Action::Add(0), Action::Remove(0)]);
    let mut replica = owner.fork(1);
    owner.run(&mut 1001, &[Action::Add(0)]);
    replica.meet(&owner);
    assert_eq!(replica.counts()[0], Some((Version::at_ms(2001), 0)));
}
