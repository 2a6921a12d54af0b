//! Merges random copies, and compares each member's `unread` with a model that remembers every message.

mod cluster;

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
    /// The room is erased.
    Erase,
    /// The ids of all messages are forgotten.
    ForgetIds,
    /// Another stream takes an offset.
    Other,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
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
    ]
}

fn actions(count: usize) -> impl Strategy<Value = Vec<Action>> {
    prop::collection::vec(action(), 0..count)
}

/// Returns the name of a message: the version at which a side accepted it first.
fn name(message: &Message) -> Version {
    Version(message.id().parse().unwrap())
}

/// A message that has reached a side, stored or not.
#[derive(Debug, Clone)]
struct Arrival {
    message: Message,
    /// Its offset, or the first one of the merge that did not store it.
    offset: Offset,
    /// The side has to count it from this offset on. `None` if it was in the gap of a merged copy.
    counted: Option<Offset>,
}

/// What has really happened on one side.
#[derive(Debug, Clone, Default)]
struct Model {
    /// In the order of this side. A message may arrive more than once.
    messages: Vec<Arrival>,
    uncounted: BTreeSet<Version>,
    read: [BTreeSet<Version>; USERS],
}

impl Model {
    /// Adds the sides that `copy` has merged with its operations after `start`.
    fn add(&mut self, others: &[Self], copy: &PartitionLog, start: Offset) {
        let counted = self.messages.iter().filter(|it| it.counted.is_some());
        let mut known: BTreeSet<Version> = counted.map(|it| name(&it.message)).collect();
        let appended = copy.messages(&room()).filter(|it| it.offset > start);
        let appended = appended.map(|entry| Arrival {
            message: entry.message.clone(),
            offset: entry.offset,
            counted: Some(entry.offset),
        });
        let appended: Vec<Arrival> = appended.collect();
        known.extend(appended.iter().map(|it| name(&it.message)));
        for other in others {
            let new = other.messages.iter();
            let new = new.filter(|it| !known.contains(&name(&it.message)));
            self.messages.extend(new.map(|it| Arrival {
                message: it.message.clone(),
                offset: start + 1,
                counted: it.counted.and(Some(copy.end())),
            }));
            self.uncounted.extend(&other.uncounted);
            for (own, theirs) in self.read.iter_mut().zip(&other.read) {
                own.extend(theirs);
            }
        }
        self.messages.extend(appended);
    }

    /// Lets a member read the messages of a side up to an offset.
    fn mark_read(&mut self, member: usize, messages: &[Arrival], through: Offset) {
        let read = messages.iter().filter(|it| it.offset <= through);
        self.read[member].extend(read.map(|it| name(&it.message)));
    }

    fn is_unread(&self, user: usize, since: Version, name: Version) -> bool {
        name > since && !self.read[user].contains(&name) && !self.uncounted.contains(&name)
    }

    /// Returns the number of unread messages, and the number of messages that count from the first of them on.
    fn unread(&self, user: usize, since: Version) -> (u64, u64) {
        let is_unread = |it: &&Version| self.is_unread(user, since, **it);
        let mut skipped = self.uncounted.clone();
        let counted = self.messages.iter().filter(|it| it.counted.is_some());
        let counted = counted.map(|it| name(&it.message));
        let counted: Vec<Version> = counted.filter(|it| skipped.insert(*it)).collect();
        let later = counted.iter().skip_while(|it| !is_unread(it)).count();
        (
            counted.iter().filter(is_unread).count() as u64,
            later as u64,
        )
    }
}

/// A step of a copy's history.
#[derive(Debug, Clone)]
enum Event {
    Open(u32),
    Apply(Operation),
    /// The copy is what [`with_gap`] makes of these events, cut at its gap.
    Cut(Vec<Event>, Gap),
    /// The whole copy is merged into the one that was cut, which may have replicas from now on.
    Mended,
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
            Event::Cut(events, gap) => copy = with_gap(events, *gap).before_gap(),
            Event::Mended => {}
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
        feed: Vec::new(),
        streams: streams.filter_map(|it| other.state_of(1, &it)).collect(),
        keyed: keyed.collect(),
        ids: other.first_ids(usize::MAX, |(offset, _)| *offset > since),
        meta: Some(other.snapshot_meta()),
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
        let start = self.copy.end();
        self.merge(self.fetch(&other.copy).as_slice());
        (self.model).add(std::slice::from_ref(&other.model), &self.copy, start);
    }

    fn fetch(&self, other: &PartitionLog) -> Option<PartitionLog> {
        let known: Vec<_> = self.copy.known().cloned().collect();
        other.new_after(&known).map(|since| fetched(other, since))
    }

    /// A read of the last stored message also covers those after it.
    fn mark_read(&mut self, member: usize, through: Offset) {
        let is_last = self.copy.messages(&room()).all(|it| it.offset <= through);
        let through = if is_last { Offset::MAX } else { through };
        let messages = self.model.messages.clone();
        self.model.mark_read(member, &messages, through);
    }

    fn send(&mut self, from: usize, version: Version) {
        let message = Message::new(&user(from), &version.0.to_string(), "1", 0, false);
        self.accept(&message, version);
    }

    fn accept(&mut self, message: &Message, version: Version) {
        let count = self.copy.counting(&room(), message);
        self.apply(Operation::Append {
            stream: room(),
            key: message.key(&room()),
            message: message.clone(),
            version,
            age_ms: 0,
            earlier: Vec::new(),
            count,
        });
        let offset = self.copy.end();
        self.model.messages.push(Arrival {
            message: message.clone(),
            offset,
            counted: Some(offset),
        });
        let sender = (0..USERS).find(|it| count.is_read && user(*it) == message.sender());
        if let Some(member) = sender {
            self.mark_read(member, offset);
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
                    self.mark_read(member, entry.offset);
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
                    self.apply(entry.deleting(&stream, tick()));
                    self.model.uncounted.insert(name(&entry.message));
                }
            }
            Action::Unsend(from) if has_tally => {
                let (key, mark) = (Key::MessagesFrom(user(from)), Versioned::removed(tick()));
                self.apply(self.copy.merging(stream, key, &mark));
                let own = stored.iter().filter(|it| it.message.sender() == user(from));
                self.model.uncounted.extend(own.map(|it| name(&it.message)));
            }
            Action::Erase => {
                for key in [Key::Members, Key::Messages] {
                    self.apply(self.copy.merging(room(), key, &Versioned::removed(tick())));
                }
            }
            Action::ForgetIds => self.apply(Operation::ForgetIds(self.copy.end())),
            Action::Unsend(_) | Action::Other => self.apply(Operation::Barrier),
        }
    }

    fn run(&mut self, clock: &mut u64, actions: &[Action]) {
        for action in actions {
            self.act(clock, *action);
        }
    }

    fn member(&self, index: usize) -> Option<MembershipRecord> {
        let state = self.copy.keyed(&room(), &Key::Member(user(index)));
        record(state, self.copy.erased(&room())).map(|it| it.0)
    }

    /// Returns `since` and `unread` of each user that is a member.
    fn counts(&self) -> Vec<Option<(Version, u64)>> {
        let count = |index| {
            let member = self.member(index)?;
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

/// A replica has the first `whole` events, lacks those up to `start`, and has the later ones.
#[derive(Debug, Clone, Copy)]
struct Gap {
    whole: usize,
    start: usize,
    /// It has got the chunk with the room's messages.
    has_stream: bool,
    /// It has got the chunk with the keyed entries.
    has_keyed: bool,
}

impl Gap {
    fn new(ends: [usize; 3], has_keyed: bool) -> Self {
        Self {
            whole: ends[0],
            start: ends[1],
            has_stream: false,
            has_keyed,
        }
    }
}

fn with_gap(events: &[Event], gap: Gap) -> PartitionLog {
    let (mut copy, owner) = (replay(&events[..gap.whole]), replay(&events[..gap.start]));
    let whole = copy.end();
    copy.follow(Process::default(), owner.history().clone(), whole);
    let keyed = owner.keyed_entries(None);
    let streams = owner.changed_after(whole).into_iter();
    let streams = streams.filter_map(|it| owner.state_of(1, &it));
    let chunk = Chunk {
        feed: Vec::new(),
        keyed: keyed
            .filter(|it| gap.has_keyed && it.offset > whole)
            .collect(),
        streams: streams.filter(|_| gap.has_stream).collect(),
        ids: Vec::new(),
        meta: (gap.has_stream || gap.has_keyed).then(|| owner.snapshot_meta()),
    };
    copy.add(1, chunk, false);
    for event in &events[gap.start..] {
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
        let gapped = with_gap(&owner.events, Gap::new(ends, has_keyed));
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
        let gapped = with_gap(&owner.events, Gap::new(ends, true));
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
fn a_new_replica_without_the_tally_adds_only_its_own_messages() {
    let (mut owner, mut clock) = (Node::new(0), 0);
    owner.run(&mut clock, &[Action::Add(0), Action::Send(USERS, 1000)]);
    let (mut next, start) = (owner.fork(1), owner.events.len());
    owner.run(&mut clock, &[Action::Send(USERS, 2)]);
    next.merge(&[with_gap(&owner.events, Gap::new([1, start, 0], false))]);
    assert_eq!(next.counts(), owner.counts());
}

#[test]
fn a_thinned_trail_does_not_make_read_messages_unread() {
    let (mut owner, mut clock) = (Node::new(0), 0);
    let (send, drop) = (Action::Send(USERS, 150), Action::Drop(1));
    let parts = [
        &[Action::Add(0), send][..],
        &[drop, send, Action::Send(0, 1)],
        &[drop],
    ];
    let ends = parts.map(|part| {
        owner.run(&mut clock, part);
        owner.events.len()
    });
    let gapped = with_gap(&owner.events, Gap::new(ends, false));
    let mut next = Node::new(0);
    next.copy = gapped.before_gap();
    next.copy.open(Ballot::after(1, Process::default()), false);
    next.merge(&[replay(&owner.events), gapped]);
    assert_eq!(next.counts(), owner.counts());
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
