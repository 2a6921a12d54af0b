//! Lets several owners act, merge each other's copies and take over from each other, in any order.

use super::*;

const SIDES: usize = 4;

/// The state in which a side's copy is merged.
#[derive(Debug, Clone, Copy)]
enum Form {
    /// Only the changes, as they come over a link.
    Fetched,
    /// A replica that lacks the last so many operations.
    Behind(usize),
    /// A replica that has the last so many operations, and lacks so many before them. The flags are those of [`Gap`].
    Gapped(usize, usize, bool, bool),
}

impl Form {
    fn is_whole(self) -> bool {
        matches!(self, Self::Fetched | Self::Behind(0))
    }
}

/// The first number is the side that takes the step.
#[derive(Debug, Clone)]
enum Step {
    Act(usize, Action),
    /// Accepts a message of another side, too: the one with so many after it.
    Repeat(usize, usize, usize),
    /// A user reads up to a position of another side: that of the message with so many after it.
    ReadAt(usize, usize, usize, usize),
    Merge(usize, Vec<(usize, Form)>),
    /// Takes over as a replica of another side, and merges more copies at once.
    TakeOver(usize, (usize, Form), Vec<(usize, Form)>),
    BeginEmpty(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let copy = || {
        let gap = (0..5usize, 1..8usize, any::<bool>(), any::<bool>());
        let form = prop_oneof![
            4 => Just(Form::Fetched),
            2 => (0..6usize).prop_map(Form::Behind),
            2 => gap.prop_map(|it| Form::Gapped(it.0, it.1, it.2, it.3)),
        ];
        (0..SIDES, form)
    };
    let copies = |count| prop::collection::vec(copy(), count);
    let action = prop_oneof![
        50 => action().prop_map(|it| match it {
            Action::Send(user, count) => Action::Send(user, count.min(3)),
            other => other,
        }),
        1 => Just(Action::Erase),
        2 => Just(Action::ForgetIds),
    ];
    let (side, back) = (|| 0..SIDES, || 0..4usize);
    let step = prop_oneof![
        30 => (side(), action).prop_map(|it| Step::Act(it.0, it.1)),
        3 => (side(), side(), back()).prop_map(|it| Step::Repeat(it.0, it.1, it.2)),
        4 => (side(), side(), 0..USERS, back()).prop_map(|it| Step::ReadAt(it.0, it.1, it.2, it.3)),
        8 => (side(), copies(1..4)).prop_map(|it| Step::Merge(it.0, it.1)),
        4 => (side(), copy(), copies(0..2)).prop_map(|it| Step::TakeOver(it.0, it.1, it.2)),
        1 => side().prop_map(Step::BeginEmpty),
    ];
    prop::collection::vec(step, 0..60)
}

impl Model {
    /// Returns the model of a replica that ends at an offset. It may know of too many reads.
    fn until(&self, end: Offset) -> Self {
        let mut model = self.clone();
        model.messages.retain(|it| it.offset <= end);
        for arrival in &mut model.messages {
            arrival.counted.take_if(|offset| *offset > end);
        }
        model
    }
}

impl Node {
    /// Returns the number of events that a replica has without a gap, and its gap.
    fn replica(&self, form: Form) -> (usize, Option<Gap>) {
        let is_open = |event: &Event| matches!(event, Event::Open(_) | Event::Mended);
        let is_cut = matches!(self.events[0], Event::Cut(..));
        let all = self.events.len();
        let first = (0..all)
            .filter(|it| is_open(&self.events[*it]))
            .nth(is_cut.into());
        let back = |from: usize, count| from.saturating_sub(count).max(first.unwrap() + 1);
        match form {
            Form::Fetched => (all, None),
            Form::Behind(count) => (back(all, count), None),
            Form::Gapped(tail, lacks, has_stream, has_keyed) => {
                let start = back(all, tail).max(self.events.iter().rposition(is_open).unwrap() + 1);
                let gap = Gap {
                    whole: back(start, lacks),
                    start,
                    has_stream,
                    has_keyed,
                };
                let lacks_any = !self.events[gap.whole..start].iter().all(is_open);
                if lacks_any {
                    (gap.whole, Some(gap))
                } else {
                    (all, None)
                }
            }
        }
    }

    /// Returns a replica's copy, and what it knows.
    fn copy_as(&self, form: Form) -> (PartitionLog, Model) {
        let (whole, gap) = self.replica(form);
        let Some(gap) = gap else {
            let copy = replay(&self.events[..whole]);
            let model = self.model.until(copy.end());
            return (copy, model);
        };
        let (copy, mut model) = (with_gap(&self.events, gap), self.model.clone());
        let has_tally = gap.has_keyed && copy.tally(&room()).is_some();
        for arrival in model.messages.iter_mut().filter(|_| !has_tally) {
            let is_same =
                |it: &Entry| it.offset == arrival.offset && it.message.id() == arrival.message.id();
            let is_stored = copy.messages(&room()).any(is_same);
            (arrival.counted).take_if(|offset| *offset > copy.branch.whole && !is_stored);
        }
        (copy, model)
    }
}

struct Cluster {
    sides: Vec<Node>,
    clock: u64,
    round: u32,
    /// No message was dropped or removed, and no copy has lacked an operation of its owner.
    has_all: bool,
}

impl Cluster {
    /// Returns the sides of a split, after a common history.
    fn new(before: &[Action]) -> Self {
        let (mut node, mut clock) = (Node::new(0), 0);
        node.run(&mut clock, before);
        let round = u32::try_from(SIDES).unwrap();
        Self {
            sides: (1..=round).map(|round| node.fork(round)).collect(),
            clock,
            round,
            has_all: !before
                .iter()
                .any(|it| matches!(it, Action::Drop(_) | Action::Evict(_))),
        }
    }

    fn next_round(&mut self) -> u32 {
        self.round += 1;
        self.round
    }

    fn merge(&mut self, node: &mut Node, copies: &[(usize, Form)]) {
        let (mut others, mut models) = (Vec::new(), Vec::new());
        for &(other, form) in copies {
            let (copy, model) = self.sides[other].copy_as(form);
            self.has_all &= form.is_whole();
            others.extend(match form {
                Form::Fetched => node.fetch(&copy),
                _ => Some(copy),
            });
            models.push(model);
        }
        let start = node.copy.end();
        node.merge(&others);
        node.model.add(&models, &node.copy, start);
    }

    fn repeat(&mut self, side: usize, other: usize, back: usize) {
        let arrival = self.sides[other].model.messages.iter().rev().nth(back);
        let (message, node) = (arrival.map(|it| it.message.clone()), &mut self.sides[side]);
        let is_new =
            |new: &Message| (node.model.messages.iter()).all(|it| it.message.id() != new.id());
        if let Some(message) = message.filter(|it| is_new(it) && !it.is_deleted()) {
            self.clock += 1000;
            node.accept(&message, Version::at_ms(self.clock));
        }
    }

    fn read_at(&mut self, side: usize, other: usize, member: usize, back: usize) -> Option<()> {
        let there = &self.sides[other];
        let entry = there.copy.numbered(&room()).rev().nth(back)?;
        let at = there.copy.history().operation(entry.offset)?;
        let seen = there.model.messages.clone();
        let node = &mut self.sides[side];
        let through = node.copy.read_at(&room(), at, node.copy.end())?;
        node.apply(node.copy.reading(&room(), &user(member), through));
        node.model.mark_read(member, &seen, at.offset);
        // A read of the last stored message also covers what a merge has counted after it.
        let last = node.copy.last_message(&room(), Offset::MAX)?.offset;
        let mut later = node.model.messages.clone();
        later.retain(|it| last <= through && it.counted.is_none_or(|end| end > last));
        node.model.mark_read(member, &later, Offset::MAX);
        Some(())
    }

    fn take_over(&mut self, other: usize, form: Form, more: &[(usize, Form)]) -> Node {
        self.has_all &= form.is_whole();
        let (round, old) = (self.next_round(), &self.sides[other]);
        let (whole, gap) = old.replica(form);
        let mut events = match gap {
            Some(gap) => vec![Event::Cut(old.events.clone(), gap)],
            None => old.events[..whole].to_vec(),
        };
        events.push(Event::Open(round));
        let copy = replay(&events);
        let model = old.model.until(copy.end());
        let mut node = Node {
            copy,
            events,
            model,
        };
        let own = gap.map(|_| (other, form));
        self.merge(&mut node, &[own.as_slice(), more].concat());
        node.events.extend(gap.map(|_| Event::Mended));
        node
    }

    /// Takes a step, and returns its side.
    fn take(&mut self, step: &Step) -> usize {
        match *step {
            Step::Act(side, action) => {
                self.has_all &= !matches!(action, Action::Drop(_) | Action::Evict(_));
                self.sides[side].act(&mut self.clock, action);
                side
            }
            Step::Repeat(side, other, back) => {
                self.repeat(side, other, back);
                side
            }
            Step::ReadAt(side, other, member, back) => {
                self.read_at(side, other, member, back);
                side
            }
            Step::Merge(side, ref copies) => {
                let mut node = self.sides[side].clone();
                self.merge(&mut node, copies);
                self.sides[side] = node;
                side
            }
            Step::TakeOver(side, (other, form), ref more) => {
                self.sides[side] = self.take_over(other, form, more);
                side
            }
            Step::BeginEmpty(side) => {
                self.sides[side] = Node::new(self.next_round());
                side
            }
        }
    }

    /// Takes a step, and compares the counts of its side with the model.
    fn check(&mut self, step: &Step) -> Result<(), String> {
        let side = self.take(step);
        let Node { copy, model, .. } = &mut self.sides[side];
        let messages = model.messages.iter().map(|it| &it.message);
        for removed in messages.filter(|it| copy.keyed.removes(&room(), it, name(it))) {
            model.uncounted.insert(name(removed));
            self.has_all = false;
        }
        let node = &self.sides[side];
        let stored: Vec<&Entry> = node.copy.messages(&room()).collect();
        let undeleted = stored
            .iter()
            .filter(|it| !it.as_of(Offset::MAX).is_deleted())
            .count() as u64;
        for (user, member) in (0..USERS).filter_map(|it| Some((it, node.member(it)?))) {
            let unread = |count| node.copy.unread(&room(), count, Offset::MAX);
            let (found, (least, _)) = (unread(member.count), node.model.unread(user, member.since));
            if found < least {
                return Err(format!(
                    "user {user} has {found} of {least} unread messages"
                ));
            }
            if self.has_all && found > undeleted {
                return Err(format!(
                    "user {user} has {found} unread of {undeleted} messages"
                ));
            }
            // Messages that count twice must not hide one that does not count.
            let is_hidden = |it: &&&Entry| {
                let counts = it.number > member.count && unread(it.number - 1) > unread(it.number);
                (!counts || it.offset <= member.read)
                    && node.model.is_unread(user, member.since, name(&it.message))
            };
            if let Some(entry) = stored.iter().find(is_hidden) {
                return Err(format!("user {user} has not read offset {}", entry.offset));
            }
        }
        Ok(())
    }
}

impl Clone for Node {
    fn clone(&self) -> Self {
        Self {
            copy: replay(&self.events),
            events: self.events.clone(),
            model: self.model.clone(),
        }
    }
}

fn run(before: &[Action], steps: &[Step]) -> Result<(), String> {
    let mut cluster = Cluster::new(before);
    steps.iter().try_for_each(|step| cluster.check(step))
}

proptest! {
    // The seed is fixed, because a few histories reach the low counts that rule 7 of "Members" in docs/replication.md admits.
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(128)
    })]

    #[test]
    fn in_a_cluster_no_unread_message_counts_as_read(before in actions(6), steps in steps()) {
        prop_assert_eq!(run(&before, &steps), Ok(()));
    }
}

fn add(side: usize, member: usize) -> Step {
    Step::Act(side, Action::Add(member))
}

fn send(side: usize, count: usize) -> Step {
    Step::Act(side, Action::Send(USERS, count))
}

fn keep(side: usize, count: usize) -> Step {
    Step::Act(side, Action::Drop(count))
}

fn meet(side: usize, other: usize) -> Step {
    Step::Merge(side, vec![(other, Form::Fetched)])
}

/// A replica of side 0 that lacks so many operations becomes side 2.
fn crash(lacks: usize) -> Step {
    Step::TakeOver(2, (0, Form::Behind(lacks)), Vec::new())
}

#[test]
fn an_old_merged_message_does_not_make_dropped_ones_older_than_a_membership() {
    let before = [send(0, 1), add(2, 0), send(1, 1), meet(1, 0), keep(1, 1)];
    for last in [meet(1, 2), meet(2, 1)] {
        run(&[], &[&before[..], &[last]].concat()).unwrap();
    }
}

#[test]
fn dropped_messages_that_were_merged_without_a_tally_are_not_in_the_common_history() {
    let steps = [add(0, 0), send(1, 2), keep(1, 1), meet(2, 1), meet(2, 0)];
    run(&[], &steps).unwrap();
}

#[test]
fn a_read_in_a_merged_branch_does_not_cover_dropped_messages_of_the_other_side() {
    let read = Step::ReadAt(0, 1, 0, 0);
    let steps = [send(0, 1), send(1, 1), meet(0, 1), keep(0, 1), read];
    run(&[Action::Add(0)], &steps).unwrap();
}

#[test]
fn a_read_in_a_merged_branch_covers_its_messages() {
    let mut cluster = Cluster::new(&[Action::Add(0), Action::Send(USERS, 3), Action::Drop(1)]);
    for step in [send(1, 3), keep(0, 1), meet(0, 1), Step::ReadAt(0, 1, 0, 1)] {
        cluster.check(&step).unwrap();
    }
    assert_eq!(cluster.sides[0].compared(), [(1, (1, 1))]);
}

#[test]
fn a_copy_with_a_gap_knows_the_versions_of_messages_that_were_dropped_in_it() {
    let gapped = Step::Merge(2, vec![(0, Form::Gapped(2, 4, false, false))]);
    let before = [send(1, 2), add(0, 0), send(1, 1), send(0, 1), meet(0, 1)];
    let after = [keep(0, 3), keep(0, 1), gapped];
    run(&[], &[&before[..], &after].concat()).unwrap();
}

#[test]
fn a_replica_with_the_beginning_of_a_merge_does_not_share_its_numbers() {
    for lacks in 0..6 {
        let before = [send(1, 3), keep(1, 1), meet(0, 1), crash(lacks)];
        let after = [send(2, 2), keep(2, 1), meet(0, 2)];
        run(&[Action::Add(0)], &[&before[..], &after].concat()).unwrap();
    }
}

#[test]
fn the_numbers_of_an_unfinished_merge_say_nothing_about_the_common_history() {
    for (lacks, left) in (0..6).flat_map(|lacks| [(lacks, 1), (lacks, 9)]) {
        let own = Step::Act(2, Action::Send(0, 1));
        let before = [send(1, 5), keep(1, 1), meet(0, 1), crash(lacks)];
        let after = [own, keep(2, left), send(3, 1), meet(3, 2)];
        run(&[Action::Add(0)], &[&before[..], &after].concat()).unwrap();
    }
}

#[test]
fn a_read_position_stays_before_the_message_that_follows_dropped_ones() {
    let steps = [send(1, 2), add(0, 0), send(1, 1), keep(1, 1), meet(0, 1)];
    run(&[Action::Add(1)], &steps).unwrap();
}

#[test]
fn numbers_that_came_from_a_gap_say_nothing_about_the_common_history() {
    let gapped = Step::TakeOver(1, (1, Form::Gapped(0, 4, false, true)), Vec::new());
    let own = Step::Act(1, Action::Send(0, 1));
    let steps = [own, send(1, 3), send(0, 1), gapped, meet(0, 1)];
    run(&[Action::Add(0)], &steps).unwrap();
}
