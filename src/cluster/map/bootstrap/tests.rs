//! Runs the founding of several nodes against each other. Raft is reduced to what founding depends
//! on: a generation works while a majority of its voters vote in it, and then adds records, each of
//! which reaches some of them.

use std::sync::Arc;

use rand::seq::IndexedRandom as _;

use super::*;
use crate::map::fixture::{node, process};
use crate::map::{Applicant, Coverage, Record, Token, tokens_with};

const STEP: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct TestLog {
    committed: Option<MapSnapshot>,
    whole: Option<MapSnapshot>,
}

impl Log for TestLog {
    fn head(&self) -> Option<Head> {
        self.whole.as_ref().map(|whole| whole.head.clone())
    }

    fn whole(&self) -> Option<MapSnapshot> {
        self.whole.clone()
    }

    fn committed(&self) -> Option<MapSnapshot> {
        self.committed.clone()
    }
}

struct TestNode {
    id: NodeId,
    seeds: Vec<Option<NodeId>>,
    bootstrap: Bootstrap,
    log: TestLog,
    process: Generation,
    /// Empty unless the node has a data directory.
    tokens: Vec<DirectoryToken>,
    runs: bool,
    /// Nodes reach each other only on the same side.
    side: u8,
    leads: bool,
    has_coordinator: bool,
    rivals_adopted: usize,
}

enum Content {
    Question(Question),
    Answer(Answer),
}

struct Message {
    from: usize,
    to: usize,
    due: Duration,
    content: Content,
}

/// What has happened to one generation.
struct History {
    lineage: Lineage,
    first_index: u64,
    /// The whole log, and the index of the last record that a majority had.
    log: MapSnapshot,
    committed_index: u64,
}

struct World {
    now: Duration,
    rng: StdRng,
    nodes: Vec<TestNode>,
    messages: Vec<Message>,
    generations: BTreeMap<MapId, History>,
    /// The share of messages that are lost, and as many are late.
    loss: f64,
    has_forgotten: bool,
}

impl World {
    /// Creates nodes that do not run yet. `seeds` returns the numbers of a node's seeds.
    fn new(seed: u64, count: usize, seeds: impl Fn(usize) -> std::ops::Range<usize>) -> Self {
        let id = |number| node(&format!("n{number}"));
        let new = |number| TestNode {
            id: id(number),
            seeds: seeds(number).map(|seed| Some(id(seed))).collect(),
            bootstrap: Bootstrap::new(Duration::ZERO, blank(id(number), 1, 0), 1, 0),
            log: TestLog::default(),
            process: Generation(1),
            tokens: Vec::new(),
            runs: false,
            side: 0,
            leads: false,
            has_coordinator: false,
            rivals_adopted: 0,
        };
        Self {
            now: SECOND,
            rng: StdRng::seed_from_u64(seed),
            nodes: (0..count).map(new).collect(),
            messages: Vec::new(),
            generations: BTreeMap::new(),
            loss: 0.0,
            has_forgotten: false,
        }
    }

    /// Returns nodes that are all seeds, and have had a map for longer than a cluster is young.
    fn founded(count: usize) -> Self {
        let mut world = Self::new(1, count, |_| 0..count);
        (0..count).for_each(|number| world.start(number, true));
        assert!(world.settles_within(SECOND / 2));
        world.run(70 * SECOND);
        world
    }

    /// Returns a cluster of three nodes with data directories.
    fn durable() -> Self {
        let mut world = Self::new(1, 3, |_| 0..3);
        (0..3).for_each(|number| world.start_on_empty(number));
        world.run(10 * SECOND);
        assert_eq!(world.generations.len(), 1);
        world
    }

    fn start_on_empty(&mut self, number: usize) {
        self.start(number, false);
        self.nodes[number].tokens = tokens_with(&[], Token(self.rng.random()));
    }

    /// Restarts a node on a copy of its directory, which makes it a new voter.
    fn start_on_copy(&mut self, number: usize, coverage: Coverage) {
        self.start(number, true);
        let (unix_ms, node) = (self.unix_ms(), &mut self.nodes[number]);
        node.bootstrap.become_new_voter(unix_ms);
        node.tokens[0].coverage = coverage;
    }

    fn unix_ms(&self) -> u64 {
        self.now.as_millis().try_into().unwrap()
    }

    fn start(&mut self, number: usize, has_disk: bool) {
        self.now += Duration::from_millis(1);
        let (unix_ms, node) = (self.unix_ms(), &mut self.nodes[number]);
        let mut pledge = node.bootstrap.pledge().clone();
        if !has_disk {
            pledge = blank(node.id.clone(), unix_ms, self.rng.random());
            (node.log, self.has_forgotten) = (TestLog::default(), true);
        }
        node.bootstrap = Bootstrap::new(self.now, pledge, 1, self.rng.random());
        (node.process, node.runs) = (Generation(unix_ms), true);
        (node.leads, node.has_coordinator) = (false, false);
        // An answer belongs to a connection of the old process.
        let is_answer = |message: &Message| matches!(message.content, Content::Answer(_));
        self.messages
            .retain(|message| message.to != number || !is_answer(message));
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let (from, to) = (&self.nodes[from], &self.nodes[to]);
        from.runs && to.runs && from.side == to.side
    }

    fn send(&mut self, from: usize, to: usize, content: Content) {
        let mut due = self.now;
        if self.rng.random_bool(self.loss) {
            due += SECOND.mul_f64(self.rng.random_range(0.0..4.0));
        }
        if !self.rng.random_bool(self.loss) {
            self.messages.push(Message {
                from,
                to,
                due,
                content,
            });
        }
    }

    /// Calls a node, and carries out its outputs.
    fn call<T>(&mut self, number: usize, act: impl FnOnce(&mut Bootstrap, &Environment) -> T) -> T {
        let others = (0..self.nodes.len()).filter(|to| *to != number && self.reaches(number, *to));
        let live: Vec<NodeId> = others.map(|other| self.nodes[other].id.clone()).collect();
        let (unix_ms, node) = (self.unix_ms(), &mut self.nodes[number]);
        let env = Environment {
            now: self.now,
            unix_ms,
            process: node.process,
            tokens: &node.tokens,
            cluster: None,
            live: &live,
            seeds: &node.seeds,
            log: &node.log,
            leads: node.leads,
            has_coordinator: node.has_coordinator,
            strangers: if node.leads { &live } else { &[] },
        };
        let result = act(&mut node.bootstrap, &env);
        for output in node.bootstrap.take_outputs() {
            match output {
                Output::Ask { node, question } => {
                    let to = self.nodes.iter().position(|other| other.id == node);
                    self.send(number, to.unwrap(), Content::Question(question));
                }
                Output::Adopt {
                    snapshot,
                    succession,
                } => self.adopt(number, snapshot, succession),
                Output::Campaign => {}
                Output::Disown(_) => self.nodes[number].runs = false,
            }
        }
        result
    }

    fn adopt(&mut self, number: usize, snapshot: MapSnapshot, succession: Succession) {
        let node = &mut self.nodes[number];
        let lineage = node.bootstrap.pledge().lineage.clone().unwrap();
        assert_eq!(lineage.id, snapshot.map.stamp.map);
        let index = snapshot.map.stamp.index;
        let history = self.generations.entry(lineage.id).or_insert(History {
            lineage,
            first_index: index,
            log: snapshot.clone(),
            committed_index: index,
        });
        assert_eq!(history.log.head.electorate, snapshot.head.electorate);
        node.rivals_adopted += usize::from(succession == Succession::Rival);
        (node.leads, node.has_coordinator) = (false, false);
        (node.log.committed, node.log.whole) = (Some(snapshot.clone()), Some(snapshot));
    }

    /// Lets each generation that has a majority on one side add a record.
    fn run_raft(&mut self) {
        for node in &mut self.nodes {
            (node.leads, node.has_coordinator) = (false, false);
        }
        for (id, history) in &mut self.generations {
            for side in 0..2 {
                let takes_part = |node: &&mut TestNode| {
                    let votes = node.bootstrap.votes() && node.bootstrap.map_id() == Some(*id);
                    node.runs && node.side == side && votes
                };
                let mut nodes: Vec<_> = self.nodes.iter_mut().filter(takes_part).collect();
                let electorate = Arc::clone(&history.log.head.electorate);
                let is_majority = |nodes: &[&mut TestNode]| {
                    let mut voters = Vec::new();
                    voters.extend(nodes.iter().map(|node| &node.bootstrap.pledge().voter));
                    electorate.has_majority(|voter| voters.contains(&voter))
                };
                if !is_majority(&nodes) {
                    continue;
                }
                nodes[0].leads = true;
                for node in &mut nodes {
                    node.has_coordinator = true;
                }
                history.log.head.position.index += 1;
                let map = Arc::make_mut(&mut history.log.map);
                let joining = nodes.choose(&mut self.rng).unwrap();
                let mut join = process(joining.id.as_str(), 1);
                if let Some(own) = joining.tokens.last() {
                    join = Applicant {
                        token: own.token,
                        has_disk: true,
                        ..join
                    };
                }
                map.apply(
                    &join
                        .next_record(map)
                        .unwrap_or(Record::LeasesOver { index: 0 }),
                );
                nodes.retain(|_| self.rng.random_bool(0.7));
                let is_committed = is_majority(&nodes);
                if is_committed {
                    history.committed_index = history.log.map.stamp.index;
                }
                for node in nodes {
                    node.log.whole = Some(history.log.clone());
                    if is_committed && self.rng.random() {
                        node.log.committed = Some(history.log.clone());
                    }
                }
            }
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        self.run_raft();
        for number in 0..self.nodes.len() {
            if self.nodes[number].runs {
                self.call(number, Bootstrap::poll);
            }
        }
        for _ in 0..2 {
            let all = std::mem::take(&mut self.messages).into_iter();
            let due: Vec<Message>;
            (due, self.messages) = all.partition(|message| message.due <= self.now);
            for message in due {
                self.deliver(message);
            }
        }
    }

    fn deliver(&mut self, message: Message) {
        let Message { from, to, .. } = message;
        if !self.nodes[to].runs || self.nodes[from].side != self.nodes[to].side {
            return;
        }
        let sender = self.nodes[from].id.clone();
        match message.content {
            Content::Question(question) => {
                let answer = self.call(to, |node, env| node.answer(env, question));
                self.send(to, from, Content::Answer(answer));
            }
            Content::Answer(answer) => {
                self.call(to, |node, env| node.take_answer(env, &sender, answer));
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until all running nodes take part in one generation that works.
    fn settles_within(&mut self, time: Duration) -> bool {
        let end = self.now + time;
        while self.now < end {
            self.step();
            let running = || self.nodes.iter().filter(|node| node.runs);
            let maps: BTreeSet<_> = running().map(|node| node.bootstrap.map_id()).collect();
            if maps.len() == 1 && running().all(|node| node.has_coordinator) {
                return true;
            }
        }
        false
    }

    fn lineage(&self, number: usize) -> Lineage {
        self.nodes[number]
            .bootstrap
            .pledge()
            .lineage
            .clone()
            .unwrap()
    }

    fn check(&self) {
        let parent = |history: &History| history.lineage.ancestors.last().copied();
        for one in self.generations.values() {
            let all = self.generations.values();
            let siblings: Vec<_> = all.filter(|other| parent(other) == parent(one)).collect();
            assert!(self.has_forgotten || siblings.len() == 1, "founded twice");
            if let Some(parent) = parent(one).filter(|_| one.lineage.is_exact) {
                let exact = siblings.iter().filter(|other| other.lineage.is_exact);
                assert_eq!(exact.count(), 1, "two exact successors");
                let committed = self.generations[&parent].committed_index;
                assert!(committed < one.first_index, "an exact map lacks a record");
            }
        }
    }
}

fn blank(node: NodeId, since: u64, tag: u64) -> Pledge {
    let since = Generation(since);
    Pledge {
        voter: Voter { node, since, tag },
        lineage: None,
        promised: None,
        accepted: None,
    }
}

/// `RINGPOST_SEED` runs one history, which may be any other.
#[test]
fn after_any_faults_one_map_works_and_none_has_broken_a_promise() {
    let only = std::env::var("RINGPOST_SEED").map(|seed| seed.parse().unwrap());
    let (mut exact, mut in_doubt) = (0, 0);
    for seed in only.clone().map_or(0..30, |seed| seed..seed + 1) {
        println!("seed {seed}");
        let count = 2 + usize::try_from(seed % 5).unwrap();
        let mut world = World::new(seed, count, |_| 0..count);
        world.loss = [0.0, 0.1, 0.3][usize::try_from(seed % 3).unwrap()];
        let loses_disks = seed % 4 != 0;
        for _ in 0..40 {
            let number = world.rng.random_range(0..count);
            match world.rng.random_range(0..8) {
                0 => world.nodes[number].runs = false,
                1 => world.nodes[number].side ^= 1,
                2 => world.nodes.iter_mut().for_each(|node| node.side = 0),
                3 | 4 => world.start(number, !loses_disks),
                _ => world.start(number, true),
            }
            let time = [0.1, 0.3, 2.0, 13.0].choose(&mut world.rng).unwrap();
            world.run(SECOND.mul_f64(*time));
            world.check();
        }
        world.loss = 0.0;
        for number in 0..count {
            world.nodes[number].side = 0;
            if !world.nodes[number].runs {
                world.start(number, true);
            }
        }
        assert!(world.settles_within(40 * SECOND), "no map works");
        world.check();
        for history in world.generations.values() {
            exact += usize::from(history.lineage.is_exact && history.lineage.id.generation > 1);
            in_doubt += usize::from(!history.lineage.is_exact);
        }
    }
    assert!(
        only.is_ok() || (exact > 2 && in_doubt > 2),
        "{exact}, {in_doubt}"
    );
}

#[test]
fn a_majority_of_the_seeds_waits_for_the_rest_and_a_minority_for_ever() {
    let mut world = World::new(1, 3, |_| 0..3);
    world.start(2, true);
    assert!(!world.settles_within(60 * SECOND));
    world.start(1, true);
    assert!(!world.settles_within(PATIENCE));
    assert!(world.settles_within(SECOND));
}

#[test]
fn nodes_with_disks_wait_for_every_seed_of_any_of_them_or_for_an_operator() {
    // Only n1 knows of n0.
    let mut world = World::new(1, 3, |number| number.saturating_sub(1)..3);
    (1..3).for_each(|number| world.start_on_empty(number));
    assert!(!world.settles_within(60 * SECOND));
    world.nodes[1].bootstrap.bootstrap(world.now);
    assert!(world.settles_within(SECOND));
}

#[test]
fn empty_directories_restore_a_quorum_only_by_force() {
    let mut world = World::durable();
    (1..3).for_each(|number| world.start_on_empty(number));
    assert!(!world.settles_within(60 * SECOND));
    assert!(world.nodes[0].bootstrap.votes());
    let lacking = world.call(0, |bootstrap, env| bootstrap.without_directory(env));
    assert_eq!(lacking, [node("n1"), node("n2")]);
    world.nodes[0]
        .bootstrap
        .force(world.now, lacking.into_iter().collect());
    assert!(world.settles_within(SECOND));
    assert_eq!(world.nodes[0].log.whole().unwrap().map.losses.len(), 2);
}

#[test]
fn snapshots_replace_their_originals_only_if_the_whole_cluster_is_restored() {
    let mut world = World::durable();
    (1..3).for_each(|number| world.start_on_copy(number, Coverage::Snapshot));
    assert!(!world.settles_within(60 * SECOND));
    world.nodes[0].runs = false;
    assert!(!world.settles_within(60 * SECOND));
    world.start_on_copy(0, Coverage::Snapshot);
    assert!(world.settles_within(3 * SECOND));
}

#[test]
fn directories_that_an_outdated_map_does_not_know_do_not_follow_it() {
    let mut world = World::durable();
    // n0 is restored to a time when it was the only node, and starts out of reach.
    let mut old = world.nodes[0].log.whole().unwrap();
    let voter = world.nodes[0].bootstrap.pledge().voter.clone();
    Arc::make_mut(&mut old.map)
        .members
        .retain(|id, _| *id == voter.node);
    Arc::make_mut(&mut old.head.electorate).sets = vec![[voter].into()];
    world.nodes[0].log = TestLog {
        committed: Some(old.clone()),
        whole: Some(old),
    };
    world.nodes[0].side = 1;
    world.start_on_copy(0, Coverage::Partial);
    world.run(PATIENCE);
    assert_eq!(world.generations.len(), 1, "it waits for its seeds first");
    world.run(2 * SECOND);
    world.nodes[0].side = 0;
    world.run(5 * SECOND);
    assert_eq!(
        [0, 1, 2].map(|number| world.lineage(number).id.generation),
        [2, 1, 1]
    );
}

#[test]
fn a_map_is_exact_unless_those_who_have_forgotten_were_a_majority() {
    for (count, forgetful, is_exact) in [(2, 1, true), (4, 2, true), (3, 2, false)] {
        let mut world = World::founded(count);
        (0..forgetful).for_each(|number| world.start(number, false));
        assert!(world.settles_within(3 * SECOND));
        let lineage = world.lineage(0);
        assert_eq!((lineage.id.generation, lineage.is_exact), (2, is_exact));
    }
}

#[test]
fn nothing_is_founded_while_raft_has_a_majority() {
    let mut world = World::founded(3);
    world.start(0, false);
    world.run(30 * SECOND);
    assert_eq!(world.generations.len(), 1);
}

#[test]
fn an_operators_word_stands_for_the_nodes_that_are_gone() {
    let mut world = World::founded(3);
    (world.nodes[0].runs, world.nodes[1].runs) = (false, false);
    assert!(!world.settles_within(60 * SECOND));
    let gone = [node("n0"), node("n1")].into();
    world.nodes[2].bootstrap.force(world.now, gone);
    assert!(world.settles_within(SECOND));
    let map = world.nodes[2].log.whole().unwrap().map;
    assert_eq!(map.members.keys().collect::<Vec<_>>(), [&node("n2")]);
    assert!(!world.lineage(2).is_exact);
}

/// Restarts the node without seeds in a cluster of two, without its disk and out of reach for a
/// time. Returns whether the old cluster goes on.
fn old_cluster_goes_on(apart: Duration) -> bool {
    let mut world = World::founded(2);
    let old = world.lineage(0).cluster;
    world.nodes[0].seeds.clear();
    world.nodes[0].side = 1;
    world.start(0, false);
    world.run(apart);
    assert_ne!(world.lineage(0).cluster, old);
    world.nodes[0].side = 0;
    assert!(world.settles_within(5 * SECOND));
    let rivals_adopted = world.nodes.iter().map(|node| node.rivals_adopted);
    assert_eq!(rivals_adopted.sum::<usize>(), 1);
    world.lineage(0).cluster == old
}

#[test]
fn a_cluster_that_works_goes_on_unless_a_member_of_the_other_has_just_founded_it() {
    assert!(old_cluster_goes_on(30 * SECOND));
    assert!(!old_cluster_goes_on(90 * SECOND));
}

#[test]
fn of_two_clusters_that_work_the_larger_goes_on_and_then_the_older() {
    for (count, winner) in [(3, 1), (2, 0)] {
        let mut world = World::new(1, count, |number| {
            number.min(1)..if number == 0 { 0 } else { count }
        });
        world.nodes[0].side = 1;
        for number in 0..count {
            world.start(number, true);
            world.run(SECOND);
        }
        let expected = world.lineage(winner);
        world.nodes[0].side = 0;
        assert!(world.settles_within(5 * SECOND));
        assert_eq!(world.lineage(0), expected);
    }
}
