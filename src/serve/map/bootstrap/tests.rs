//! Runs the bootstrap protocol on a simulated cluster.
//!
//! Raft is reduced to the behavior that bootstrap depends on. A generation works as long as a
//! majority of its voters still vote in it. While it works, it appends records, each of which
//! reaches a random subset of the nodes.

use std::sync::Arc;

use rand::seq::IndexedRandom as _;

use super::*;
use crate::fixture::{node, process};
use crate::{Coverage, Record, Registration, Token, tokens_with};

const STEP: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct TestLog {
    committed: Option<MapSnapshot>,
    latest: Option<MapSnapshot>,
}

impl Log for TestLog {
    fn head(&self) -> Option<Head> {
        self.latest.as_ref().map(|latest| latest.head.clone())
    }

    fn latest(&self) -> Option<MapSnapshot> {
        self.latest.clone()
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
    /// Empty for a diskless node.
    tokens: Vec<DirectoryToken>,
    is_running: bool,
    /// The node's side of a network partition. Only nodes on the same side can communicate.
    side: u8,
    is_coordinator: bool,
    has_coordinator: bool,
    merges: usize,
}

enum Content {
    Request(BootstrapRequest),
    Response(BootstrapResponse),
}

struct Message {
    from: usize,
    to: usize,
    due: Duration,
    content: Content,
}

/// The true history of one generation.
struct History {
    lineage: Lineage,
    first_index: u64,
    /// The state after the entire log, including uncommitted records.
    log: MapSnapshot,
    committed_index: u64,
}

struct World {
    now: Duration,
    rng: StdRng,
    nodes: Vec<TestNode>,
    messages: Vec<Message>,
    generations: BTreeMap<MapId, History>,
    /// The probability that a message is lost, and also that it is delayed.
    loss: f64,
    has_lost_log: bool,
}

impl World {
    /// Creates `count` stopped nodes. `seeds` maps a node's index to the indexes of its seeds.
    fn new(seed: u64, count: usize, seeds: impl Fn(usize) -> std::ops::Range<usize>) -> Self {
        let id = |number| node(&format!("n{number}"));
        let new = |number| TestNode {
            id: id(number),
            seeds: seeds(number).map(|seed| Some(id(seed))).collect(),
            bootstrap: Bootstrap::new(Duration::ZERO, blank(id(number), 1, 0), 1, 0),
            log: TestLog::default(),
            process: Generation(1),
            tokens: Vec::new(),
            is_running: false,
            side: 0,
            is_coordinator: false,
            has_coordinator: false,
            merges: 0,
        };
        Self {
            now: SECOND,
            rng: StdRng::seed_from_u64(seed),
            nodes: (0..count).map(new).collect(),
            messages: Vec::new(),
            generations: BTreeMap::new(),
            loss: 0.0,
            has_lost_log: false,
        }
    }

    /// Returns a cluster in which every node is a seed, and which is too old to be treated as an
    /// accidental bootstrap.
    fn mature(count: usize) -> Self {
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
        let unix_ms = self.unix_ms();
        let node = &mut self.nodes[number];
        node.bootstrap.become_new_voter(unix_ms);
        node.tokens[0].coverage = coverage;
    }

    fn unix_ms(&self) -> u64 {
        self.now.as_millis().try_into().unwrap()
    }

    fn start(&mut self, number: usize, has_disk: bool) {
        self.now += Duration::from_millis(1);
        let unix_ms = self.unix_ms();
        let node = &mut self.nodes[number];
        let mut acceptor = node.bootstrap.acceptor().clone();
        if !has_disk {
            acceptor = blank(node.id.clone(), unix_ms, self.rng.random());
            node.log = TestLog::default();
            self.has_lost_log = true;
        }
        node.bootstrap = Bootstrap::new(self.now, acceptor, 1, self.rng.random());
        node.process = Generation(unix_ms);
        node.is_running = true;
        node.is_coordinator = false;
        node.has_coordinator = false;
        // Responses to the old process are lost with its connections.
        let is_response = |message: &Message| matches!(message.content, Content::Response(_));
        self.messages
            .retain(|message| message.to != number || !is_response(message));
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let from = &self.nodes[from];
        let to = &self.nodes[to];
        from.is_running && to.is_running && from.side == to.side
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

    /// Calls into a node's state machine and executes its outputs.
    fn call<T>(&mut self, number: usize, act: impl FnOnce(&mut Bootstrap, &Environment) -> T) -> T {
        let others = (0..self.nodes.len()).filter(|to| *to != number && self.reaches(number, *to));
        let mut live: Vec<NodeId> = others.map(|other| self.nodes[other].id.clone()).collect();
        live.sort();
        let unix_ms = self.unix_ms();
        let node = &mut self.nodes[number];
        let env = Environment {
            now: self.now,
            unix_ms,
            process: node.process,
            tokens: &node.tokens,
            cluster: None,
            live: &live,
            seeds: &node.seeds,
            log: &node.log,
            is_coordinator: node.is_coordinator,
            has_coordinator: node.has_coordinator,
            without_lease: if node.is_coordinator { &live } else { &[] },
        };
        let result = act(&mut node.bootstrap, &env);
        for output in node.bootstrap.take_outputs() {
            match output {
                Output::Send { node, request } => {
                    let to = self.nodes.iter().position(|other| other.id == node);
                    self.send(number, to.unwrap(), Content::Request(request));
                }
                Output::Adopt { snapshot, reason } => self.adopt(number, snapshot, reason),
                Output::Campaign => {}
                Output::Disown(_) => self.nodes[number].is_running = false,
            }
        }
        result
    }

    fn adopt(&mut self, number: usize, snapshot: MapSnapshot, reason: AdoptReason) {
        let node = &mut self.nodes[number];
        let lineage = node.bootstrap.acceptor().lineage.clone().unwrap();
        assert_eq!(lineage.id, snapshot.map.stamp.map);
        let index = snapshot.map.stamp.index;
        let history = self.generations.entry(lineage.id).or_insert(History {
            lineage,
            first_index: index,
            log: snapshot.clone(),
            committed_index: index,
        });
        assert_eq!(history.log.head.electorate, snapshot.head.electorate);
        if reason == AdoptReason::Merge {
            node.merges += 1;
        }
        node.is_coordinator = false;
        node.has_coordinator = false;
        node.log.committed = Some(snapshot.clone());
        node.log.latest = Some(snapshot);
    }

    /// Appends one record to every generation that has a quorum on either side of the partition.
    fn run_raft(&mut self) {
        for node in &mut self.nodes {
            node.is_coordinator = false;
            node.has_coordinator = false;
        }
        for (id, history) in &mut self.generations {
            for side in 0..2 {
                let participates = |node: &&mut TestNode| {
                    let votes = node.bootstrap.votes() && node.bootstrap.map_id() == Some(*id);
                    node.is_running && node.side == side && votes
                };
                let mut nodes: Vec<_> = self.nodes.iter_mut().filter(participates).collect();
                let electorate = Arc::clone(&history.log.head.electorate);
                let is_quorum = |nodes: &[&mut TestNode]| {
                    let mut voters = Vec::new();
                    voters.extend(nodes.iter().map(|node| &node.bootstrap.acceptor().voter));
                    electorate.has_quorum(|voter| voters.contains(&voter))
                };
                if !is_quorum(&nodes) {
                    continue;
                }
                nodes[0].is_coordinator = true;
                for node in &mut nodes {
                    node.has_coordinator = true;
                }
                history.log.head.position.index += 1;
                let map = Arc::make_mut(&mut history.log.map);
                let joining = nodes.choose(&mut self.rng).unwrap();
                let mut join = process(joining.id.as_str(), 1);
                if let Some(own) = joining.tokens.last() {
                    join = Registration {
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
                let is_committed = is_quorum(&nodes);
                if is_committed {
                    history.committed_index = history.log.map.stamp.index;
                }
                for node in nodes {
                    node.log.latest = Some(history.log.clone());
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
            if self.nodes[number].is_running {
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
        if !self.nodes[to].is_running || self.nodes[from].side != self.nodes[to].side {
            return;
        }
        let sender = self.nodes[from].id.clone();
        match message.content {
            Content::Request(request) => {
                let response = self.call(to, |node, env| node.handle_request(env, request));
                self.send(to, from, Content::Response(response));
            }
            Content::Response(response) => {
                self.call(to, |node, env| node.handle_response(env, &sender, response));
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until all running nodes are in the same working generation. Returns false on timeout.
    fn settles_within(&mut self, time: Duration) -> bool {
        let end = self.now + time;
        while self.now < end {
            self.step();
            let running = || self.nodes.iter().filter(|node| node.is_running);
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
            .acceptor()
            .lineage
            .clone()
            .unwrap()
    }

    fn check(&self) {
        let parent = |history: &History| history.lineage.ancestors.last().copied();
        for one in self.generations.values() {
            let siblings: Vec<_> = self
                .generations
                .values()
                .filter(|other| parent(other) == parent(one))
                .collect();
            assert!(
                self.has_lost_log || siblings.len() == 1,
                "bootstrapped twice"
            );
            if let Some(parent) = parent(one).filter(|_| one.lineage.is_exact) {
                let exact = siblings.iter().filter(|other| other.lineage.is_exact);
                assert_eq!(exact.count(), 1, "two exact successors");
                let committed = self.generations[&parent].committed_index;
                assert!(
                    committed < one.first_index,
                    "an exact map is missing a record"
                );
            }
        }
    }
}

fn blank(node: NodeId, since: u64, tag: u64) -> AcceptorState {
    let since = Generation(since);
    AcceptorState {
        voter: Voter { node, since, tag },
        lineage: None,
        promised: None,
        accepted: None,
    }
}

/// Set `RINGPOST_SEED` to run a single seed, which need not be in the default range.
#[test]
fn converges_safely_on_one_map_after_random_faults() {
    let only = std::env::var("RINGPOST_SEED").map(|seed| seed.parse().unwrap());
    let mut exact = 0;
    let mut in_doubt = 0;
    for seed in only.clone().map_or(0..30, |seed| seed..seed + 1) {
        println!("seed {seed}");
        let count = 2 + usize::try_from(seed % 5).unwrap();
        let mut world = World::new(seed, count, |_| 0..count);
        world.loss = [0.0, 0.1, 0.3][usize::try_from(seed % 3).unwrap()];
        let loses_disks = seed % 4 != 0;
        for _ in 0..40 {
            let number = world.rng.random_range(0..count);
            match world.rng.random_range(0..8) {
                0 => world.nodes[number].is_running = false,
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
            if !world.nodes[number].is_running {
                world.start(number, true);
            }
        }
        assert!(world.settles_within(40 * SECOND), "no working map");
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
fn a_seed_majority_bootstraps_after_a_timeout_and_a_minority_never_does() {
    let mut world = World::new(1, 3, |_| 0..3);
    world.start(2, true);
    assert!(!world.settles_within(60 * SECOND));
    world.start(1, true);
    assert!(!world.settles_within(STRAGGLER_TIMEOUT));
    assert!(world.settles_within(SECOND));
}

#[test]
fn a_long_seed_list_needs_no_exchange_between_every_pair() {
    const NODES: usize = 40;
    let mut world = World::new(1, NODES, |_| 0..NODES);
    (0..NODES).for_each(|number| world.start_on_empty(number));
    world.step();
    let contacts = world
        .nodes
        .iter()
        .map(|node| node.bootstrap.hello_sent_at.len());
    assert!(contacts.sum::<usize>() <= NODES * (2 * PROPOSERS + NEIGHBORS));
    assert!(world.settles_within(5 * SECOND));
}

#[test]
fn durable_nodes_wait_for_all_seeds_unless_an_operator_intervenes() {
    // Only n1 has n0 as a seed.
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
    assert_eq!(world.nodes[0].log.latest().unwrap().map.losses.len(), 2);
}

#[test]
fn snapshots_replace_their_originals_only_if_the_whole_cluster_is_restored() {
    let mut world = World::durable();
    (1..3).for_each(|number| world.start_on_copy(number, Coverage::Snapshot));
    assert!(!world.settles_within(60 * SECOND));
    world.nodes[0].is_running = false;
    assert!(!world.settles_within(60 * SECOND));
    world.start_on_copy(0, Coverage::Snapshot);
    assert!(world.settles_within(3 * SECOND));
}

#[test]
fn nodes_reject_an_outdated_map_that_does_not_know_their_directories() {
    let mut world = World::durable();
    // n0 is restored to a time when it was the only node, and starts out partitioned from the
    // others.
    let mut old = world.nodes[0].log.latest().unwrap();
    let voter = world.nodes[0].bootstrap.acceptor().voter.clone();
    Arc::make_mut(&mut old.map)
        .members
        .retain(|id, _| *id == voter.node);
    Arc::make_mut(&mut old.head.electorate).sets = vec![[voter].into()];
    world.nodes[0].log = TestLog {
        committed: Some(old.clone()),
        latest: Some(old),
    };
    world.nodes[0].side = 1;
    world.start_on_copy(0, Coverage::Partial);
    world.run(STRAGGLER_TIMEOUT);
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
fn a_map_is_exact_unless_a_majority_lost_their_logs() {
    for (count, wiped, is_exact) in [(2, 1, true), (4, 2, true), (3, 2, false)] {
        let mut world = World::mature(count);
        (0..wiped).for_each(|number| world.start(number, false));
        assert!(world.settles_within(3 * SECOND));
        let lineage = world.lineage(0);
        assert_eq!((lineage.id.generation, lineage.is_exact), (2, is_exact));
    }
}

#[test]
fn does_not_bootstrap_while_raft_has_a_quorum() {
    let mut world = World::mature(3);
    world.start(0, false);
    world.run(30 * SECOND);
    assert_eq!(world.generations.len(), 1);
}

#[test]
fn forced_out_nodes_count_toward_the_quorum() {
    let mut world = World::mature(3);
    world.nodes[0].is_running = false;
    world.nodes[1].is_running = false;
    assert!(!world.settles_within(60 * SECOND));
    let gone = [node("n0"), node("n1")].into();
    world.nodes[2].bootstrap.force(world.now, gone);
    assert!(world.settles_within(SECOND));
    let map = world.nodes[2].log.latest().unwrap().map;
    assert_eq!(map.members.keys().collect::<Vec<_>>(), [&node("n2")]);
    assert!(!world.lineage(2).is_exact);
}

/// Restarts one node of a two-node cluster without seeds or a disk, and keeps it partitioned for
/// `apart`. Returns true if the old cluster wins the merge.
fn old_cluster_wins(apart: Duration) -> bool {
    let mut world = World::mature(2);
    let old = world.lineage(0).cluster;
    world.nodes[0].seeds.clear();
    world.nodes[0].side = 1;
    world.start(0, false);
    world.run(apart);
    assert_ne!(world.lineage(0).cluster, old);
    world.nodes[0].side = 0;
    assert!(world.settles_within(5 * SECOND));
    let merges = world.nodes.iter().map(|node| node.merges);
    assert_eq!(merges.sum::<usize>(), 1);
    world.lineage(0).cluster == old
}

#[test]
fn a_working_cluster_wins_a_merge_unless_it_was_bootstrapped_by_accident() {
    assert!(old_cluster_wins(30 * SECOND));
    assert!(!old_cluster_wins(90 * SECOND));
}

#[test]
fn the_larger_and_then_the_older_cluster_wins_a_merge() {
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
