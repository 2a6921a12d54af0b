//! A model of the consensus layer, which the simulations use in place of Raft and the bootstrap
//! protocol. The partition map, the coordinator and the registrations are the real implementations.
//!
//! The model keeps a single log, which grows only while a leader can reach a quorum. Each node
//! polls the leader, and receives the map and its lease after a delay. If a majority of the voters
//! lose their logs, the map is bootstrapped again. A built-in operator accepts the loss of a
//! missing data directory once that directory no longer exists.
//!
//! A simulation reports every process start and exit, forwards the records that nodes submit, calls
//! [`ConsensusModel::step`] every 10 to 50 ms, and then hands each node its
//! [`ConsensusModel::map_state`]. All times are simulated.
//!
//! Not modeled: two processes with the same `--id`, two clusters with the same name, voter zones,
//! and a bootstrap that waits for missing directories. `tests/serve/long/operator` covers these
//! with real processes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::ring::view::View;
use ringpost_map::{
    Coordinator, ExclusiveResources, LEASE, MapChange, MapId, MapState, PartitionMap, Record,
    Registration, Token,
};

const VOTERS_MAX: usize = 5;
/// Lease renewal interval while the map is unchanged.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a process resubmits its own membership record.
const RESUBMIT_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the coordinator runs while neither the map nor its view changes.
const DECIDE_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum duration of an election. The maximum is twice as long.
const ELECTION_MIN: Duration = Duration::from_millis(400);
/// How long a bootstrap waits for all voters before it settles for a majority.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(10);

/// The model's window into the simulation. It is only queried about running nodes.
pub trait Environment {
    /// Returns `false` while the node's process is paused.
    fn is_awake(&self, node: &NodeId) -> bool;
    /// Returns whether traffic from one node arrives at another.
    fn reaches(&self, from: &NodeId, to: &NodeId) -> bool;
    /// Returns the node's gossip view. Return the same `Arc` while it is unchanged, to save work.
    fn view(&self, node: &NodeId) -> Arc<View>;
}

/// An event produced by a step.
#[derive(Debug, Clone)]
#[allow(
    clippy::large_enum_variant,
    reason = "most events are the large variant"
)]
pub enum ConsensusEvent {
    /// The node became the coordinator.
    Elected(NodeId),
    /// The coordinator submitted records, which may or may not be committed if it crashes now.
    Decided(NodeId),
    /// A record was applied. `change` is `None` if the record was stale, a duplicate or rejected.
    Applied {
        record: Record,
        change: Option<MapChange>,
        before: Arc<PartitionMap>,
        after: Arc<PartitionMap>,
    },
    /// A new generation of the map was bootstrapped. `is_exact` means that it retains every
    /// committed record, and is `false` for a cluster's first generation.
    Bootstrapped {
        map: Arc<PartitionMap>,
        is_exact: bool,
    },
}

/// Creates the registration for a process that listens on its node's usual address.
///
/// `directory` identifies the data directory, and must change whenever the directory is lost or
/// restored. If it is intact, set `inherited` to the previous process's [`Registration::tokens`], and
/// set `had_replicas` if it contains replicas.
pub fn registration(node: &NodeId, process: Generation, directory: Option<u64>) -> Registration {
    let name = node.as_str().bytes();
    let token = name.fold(process.0, |token, byte| mix(token) ^ u64::from(byte));
    Registration {
        node: node.clone(),
        process,
        token: Token(token),
        inherited: Vec::new(),
        resources: ExclusiveResources {
            peer: node.as_str().into(),
            directory,
        },
        has_disk: directory.is_some(),
        had_replicas: false,
        is_leaving: false,
        has_drained: false,
    }
}

/// The output function of `SplitMix64`.
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The location of one Raft log: a data directory, or a diskless process.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Voter {
    node: NodeId,
    log: u64,
}

/// A running process.
struct Node {
    registration: Registration,
    voter: Voter,
    /// The simulated time at which the node's own clock reads zero.
    clock_zero: Duration,
    map_state: MapState,
    /// The leader's in-flight response and its arrival time.
    response: Option<(Duration, MapState)>,
    polled_at: Option<Duration>,
    /// The process's latest membership record and when it was submitted.
    submitted: Option<(Record, Duration)>,
}

struct Leader {
    node: NodeId,
    coordinator: Coordinator,
    /// Expiry time of each lease that this leader has granted.
    leases: BTreeMap<NodeId, Duration>,
    /// The time, map index and view of its last decision.
    decided: Option<(Duration, u64, Arc<View>)>,
}

/// A record that has been submitted but not yet committed.
struct Submission {
    due: Duration,
    record: Record,
    /// Whether the current coordinator is waiting for this record.
    is_decision: bool,
}

/// The consensus state of one cluster.
pub struct ConsensusModel {
    /// When set, records are occasionally lost or duplicated, and records and responses are delayed
    /// by up to several seconds.
    pub is_unreliable: bool,
    /// The `--max-absence` of coordinators elected from now on.
    pub max_absence: Option<Duration>,
    /// Number of nodes that must meet before a new cluster bootstraps.
    pub min_members: usize,
    /// Data directories that still exist although their nodes have since started on different ones.
    pub unmounted: BTreeMap<NodeId, u64>,
    /// The directory that each node most recently started on.
    pub mounted: BTreeMap<NodeId, u64>,
    random: u64,
    /// The map after applying all committed records.
    map: Arc<PartitionMap>,
    voters: Vec<Voter>,
    /// The state that each log has reached. A diskless process loses its log when it exits.
    logs: BTreeMap<Voter, Arc<PartitionMap>>,
    nodes: BTreeMap<NodeId, Node>,
    leader: Option<Leader>,
    /// When the election in progress will finish.
    election_ends_at: Option<Duration>,
    /// Since when a bootstrap has been possible.
    bootstrap_since: Option<Duration>,
    submissions: Vec<Submission>,
}

impl ConsensusModel {
    /// Creates a cluster with no processes and no map.
    pub fn new(seed: u64) -> Self {
        Self {
            is_unreliable: false,
            max_absence: None,
            min_members: 1,
            unmounted: BTreeMap::new(),
            mounted: BTreeMap::new(),
            random: mix(seed),
            map: Arc::default(),
            voters: Vec::new(),
            logs: BTreeMap::new(),
            nodes: BTreeMap::new(),
            leader: None,
            election_ends_at: None,
            bootstrap_since: None,
            submissions: Vec::new(),
        }
    }

    /// Adds a process, which then joins on its own. `clock_zero` is the simulated time at which its
    /// `since_start` is zero.
    pub fn start(&mut self, registration: Registration, clock_zero: Duration) {
        let node = registration.node.clone();
        self.stop(&node);
        let log = registration
            .resources
            .directory
            .unwrap_or(registration.token.0);
        self.mounted.insert(node.clone(), log);
        let unmounted = self.unmounted.get(&node);
        let voter = Voter { node, log };
        self.logs.retain(|old, _| {
            old.node != voter.node || *old == voter || Some(&old.log) == unmounted
        });
        let node = Node {
            registration,
            voter,
            clock_zero,
            map_state: MapState::default(),
            response: None,
            polled_at: None,
            submitted: None,
        };
        self.nodes.insert(node.voter.node.clone(), node);
    }

    /// Stops a node's process, if any. Returns its registration, whose tokens the next process
    /// inherits if the directory is intact.
    pub fn stop(&mut self, node: &NodeId) -> Option<Registration> {
        if self.coordinator() == Some(node) {
            self.depose();
        }
        let stopped = self.nodes.remove(node)?;
        if !stopped.registration.has_disk {
            self.logs.remove(&stopped.voter);
        }
        Some(stopped.registration)
    }

    /// Returns the registration of a running process. To leave permanently, set `is_leaving` and
    /// later `has_drained`.
    pub fn registration_mut(&mut self, node: &NodeId) -> Option<&mut Registration> {
        self.nodes.get_mut(node).map(|node| &mut node.registration)
    }

    /// Submits a record on behalf of a node. The record is lost unless the node can reach the
    /// leader.
    pub fn submit(
        &mut self,
        now: Duration,
        from: &NodeId,
        record: Record,
        world: &impl Environment,
    ) {
        let leader = self.coordinator();
        if !leader.is_some_and(|leader| leader == from || world.reaches(from, leader)) {
            return;
        }
        let times = match self.below(20) {
            0 if self.is_unreliable => 0,
            1 if self.is_unreliable => 2,
            _ => 1,
        };
        for record in std::iter::repeat_n(record, times) {
            let due = now + self.delay();
            self.submissions.push(Submission {
                due,
                record,
                is_decision: false,
            });
        }
    }

    /// Ends the leader's term. Each uncommitted record survives with a probability of one half.
    pub fn depose(&mut self) {
        self.leader = None;
        for mut submission in std::mem::take(&mut self.submissions) {
            submission.is_decision = false;
            if self.below(2) == 0 {
                self.submissions.push(submission);
            }
        }
    }

    /// Returns the committed map, which may be ahead of what any node has seen.
    pub fn map(&self) -> &Arc<PartitionMap> {
        &self.map
    }

    pub fn coordinator(&self) -> Option<&NodeId> {
        self.leader.as_ref().map(|leader| &leader.node)
    }

    pub fn voters(&self) -> impl Iterator<Item = &NodeId> {
        self.voters.iter().map(|voter| &voter.node)
    }

    /// Returns a running process's current knowledge. The map is the same `Arc` while it is
    /// unchanged.
    pub fn map_state(&self, node: &NodeId) -> Option<&MapState> {
        self.nodes.get(node).map(|node| &node.map_state)
    }

    /// Returns whether a process has drained and has no membership record left to submit.
    pub fn has_left(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|node| {
            node.registration.has_drained
                && node.registration.next_record(&node.map_state.map).is_none()
        })
    }

    /// Advances the model to `now`, which may update the map state of any node that is not paused.
    /// `unix_us` is the wall-clock time.
    pub fn step(
        &mut self,
        now: Duration,
        unix_us: u64,
        world: &impl Environment,
    ) -> Vec<ConsensusEvent> {
        let mut events = Vec::new();
        if self
            .coordinator()
            .is_some_and(|leader| !self.can_lead(leader, world))
        {
            self.depose();
        }
        if self.leader.is_none() {
            events.extend(self.elect(now, world));
        }
        if let Some(leader) = self.coordinator().cloned() {
            self.choose_voters(&leader, world);
            self.commit(now, &leader, world, &mut events);
            events.extend(self.decide(now, unix_us, world));
        }
        let awake = self.nodes.keys().filter(|node| world.is_awake(node));
        for node in awake.cloned().collect::<Vec<_>>() {
            self.poll(now, &node, world);
            self.apply_for_membership(now, &node, world);
        }
        events
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.random) % bound
    }

    /// Returns a random latency for a record or a response.
    fn delay(&mut self) -> Duration {
        let longest_ms = match self.below(100) {
            0 if self.is_unreliable => 4000,
            1..10 if self.is_unreliable => 400,
            _ => 20,
        };
        Duration::from_millis(self.below(longest_ms))
    }

    /// Returns whether two nodes are running, not paused, and can reach each other.
    fn are_connected(&self, one: &NodeId, other: &NodeId, world: &impl Environment) -> bool {
        let is_active = |node| self.nodes.contains_key(node) && world.is_awake(node);
        is_active(one)
            && is_active(other)
            && (one == other || (world.reaches(one, other) && world.reaches(other, one)))
    }

    fn is_running(&self, voter: &Voter) -> bool {
        let node = self.nodes.get(&voter.node);
        node.is_some_and(|node| node.voter == *voter)
    }

    /// Returns the voters that still have their logs and are connected to `node`.
    fn reachable_voters(&self, node: &NodeId, world: &impl Environment) -> Vec<Voter> {
        let is_reachable =
            |voter: &&Voter| self.is_running(voter) && self.are_connected(node, &voter.node, world);
        self.voters.iter().filter(is_reachable).cloned().collect()
    }

    fn can_lead(&self, node: &NodeId, world: &impl Environment) -> bool {
        let reachable_voters = self.reachable_voters(node, world);
        2 * reachable_voters.len() > self.voters.len()
            && reachable_voters.iter().any(|voter| voter.node == *node)
    }

    fn elect(&mut self, now: Duration, world: &impl Environment) -> Option<ConsensusEvent> {
        let candidates = self.voters().filter(|node| self.can_lead(node, world));
        let mut candidates: Vec<NodeId> = candidates.cloned().collect();
        if candidates.is_empty() {
            self.election_ends_at = None;
            return self.try_bootstrap(now, world);
        }
        self.bootstrap_since = None;
        let length =
            ELECTION_MIN + ELECTION_MIN * u32::try_from(self.below(100)).expect("small") / 100;
        if now < *self.election_ends_at.get_or_insert(now + length) {
            return None;
        }
        let winner = usize::try_from(self.below(candidates.len() as u64)).expect("small");
        let node = candidates.swap_remove(winner);
        self.election_ends_at = None;
        self.leader = Some(Leader {
            node: node.clone(),
            coordinator: Coordinator::new(self.max_absence),
            leases: BTreeMap::new(),
            decided: None,
        });
        Some(ConsensusEvent::Elected(node))
    }

    /// Returns the nodes connected to `initiator`, provided that they may bootstrap a new
    /// generation.
    fn bootstrap_participants(
        &self,
        initiator: &NodeId,
        world: &impl Environment,
    ) -> Option<Vec<NodeId>> {
        let all = self.nodes.keys();
        let participants = all.filter(|node| self.are_connected(initiator, node, world));
        let participants: Vec<NodeId> = participants.cloned().collect();
        if self.voters.is_empty() {
            return (participants.len() >= self.min_members.max(1)).then_some(participants);
        }
        let present_voters = self
            .voters
            .iter()
            .filter(|voter| participants.contains(&voter.node));
        // Nodes that have all lost the map would create a second cluster, so they wait for a node
        // that still has it.
        let is_up_to_date = self.best_log(&participants).is_some() || self.logs.is_empty();
        let has_successor = present_voters.clone().any(|voter| !self.is_running(voter));
        (2 * present_voters.count() > self.voters.len() && has_successor && is_up_to_date)
            .then_some(participants)
    }

    fn best_log(&self, nodes: &[NodeId]) -> Option<&Arc<PartitionMap>> {
        let logs = nodes.iter().map(|node| &self.nodes[node].voter);
        let logs = logs.filter_map(|voter| self.logs.get(voter));
        logs.max_by_key(|log| log.stamp)
    }

    fn try_bootstrap(&mut self, now: Duration, world: &impl Environment) -> Option<ConsensusEvent> {
        let mut initiators = self.nodes.keys();
        let Some(participants) =
            initiators.find_map(|initiator| self.bootstrap_participants(initiator, world))
        else {
            self.bootstrap_since = None;
            return None;
        };
        let has_all = self.voters().all(|node| participants.contains(node));
        let wait = if has_all {
            ELECTION_MIN
        } else {
            BOOTSTRAP_WAIT
        };
        if now < *self.bootstrap_since.get_or_insert(now) + wait {
            return None;
        }
        let has_survived =
            |voter: &&Voter| participants.contains(&voter.node) && self.is_running(voter);
        let survivors = self.voters.iter().filter(has_survived).count();
        let is_exact = survivors > 0 && 2 * survivors >= self.voters.len();
        let id = MapId {
            generation: self.map.stamp.map.generation + 1,
            name: self.below(u64::MAX),
        };
        self.map = Arc::new(match self.best_log(&participants) {
            Some(_) if is_exact => self.map.next_generation(id, true),
            Some(best) => best.next_generation(id, false),
            None => PartitionMap::initial(id.name),
        });
        let voters = participants.iter().take(VOTERS_MAX);
        self.voters = voters.map(|node| self.nodes[node].voter.clone()).collect();
        for voter in &self.voters {
            self.logs.insert(voter.clone(), Arc::clone(&self.map));
        }
        self.submissions.clear();
        if self.map.stamp.map.generation == 1 {
            // An in-flight response with the lost map would create a second cluster.
            self.nodes
                .values_mut()
                .for_each(|node| node.response = None);
        }
        self.bootstrap_since = None;
        let map = Arc::clone(&self.map);
        Some(ConsensusEvent::Bootstrapped { map, is_exact })
    }

    /// Removes voters that are leaving or were replaced, and fills the vacancies with reachable
    /// members.
    fn choose_voters(&mut self, leader: &NodeId, world: &impl Environment) {
        let is_staying = |node: &NodeId| {
            let member = self.map.members.get(node);
            member.is_some_and(|member| !member.is_leaving)
        };
        let is_reachable = |node: &NodeId| self.are_connected(leader, node, world);
        let is_joining =
            |node: &NodeId| is_reachable(node) && !self.nodes[node].registration.is_leaving;
        let is_replaced = |voter: &Voter| is_reachable(&voter.node) && !self.is_running(voter);
        let old = self.voters.iter().filter(|voter| !is_replaced(voter));
        let old = old.filter(|voter| is_staying(&voter.node) || is_joining(&voter.node));
        let mut voters: Vec<Voter> = old.cloned().collect();
        for (id, node) in &self.nodes {
            if voters.len() < VOTERS_MAX
                && !voters.contains(&node.voter)
                && is_staying(id)
                && is_reachable(id)
            {
                voters.push(node.voter.clone());
            }
        }
        let is_active = |voter: &&Voter| self.is_running(voter) && is_reachable(&voter.node);
        let active: Vec<Voter> = voters.iter().filter(is_active).cloned().collect();
        if voters != self.voters && 2 * active.len() > voters.len() {
            for voter in active {
                self.logs.insert(voter, Arc::clone(&self.map));
            }
            self.voters = voters;
        }
    }

    /// Commits the records that are due. Initially, only a bare majority of the voters stores them.
    fn commit(
        &mut self,
        now: Duration,
        leader: &NodeId,
        world: &impl Environment,
        events: &mut Vec<ConsensusEvent>,
    ) {
        let mut reachable_voters = self.reachable_voters(leader, world);
        reachable_voters.sort_by_key(|voter| voter.node != *leader);
        reachable_voters.truncate(self.voters.len() / 2 + 1);
        let due = self.submissions.extract_if(.., |next| next.due <= now);
        for Submission { record, .. } in due.collect::<Vec<_>>() {
            let before = Arc::clone(&self.map);
            let change = Arc::make_mut(&mut self.map).apply(&record);
            for voter in &reachable_voters {
                self.logs.insert(voter.clone(), Arc::clone(&self.map));
            }
            events.push(ConsensusEvent::Applied {
                record,
                change,
                before,
                after: Arc::clone(&self.map),
            });
        }
    }

    fn decide(
        &mut self,
        now: Duration,
        unix_us: u64,
        world: &impl Environment,
    ) -> Option<ConsensusEvent> {
        let is_waiting = self.submissions.iter().any(|next| next.is_decision);
        let leader = self.leader.as_mut().filter(|_| !is_waiting)?;
        let view = world.view(&leader.node);
        let index = self.map.stamp.index;
        let is_unchanged = |(at, seen, old): &(Duration, u64, Arc<View>)| {
            now < *at + DECIDE_INTERVAL && *seen == index && Arc::ptr_eq(old, &view)
        };
        if leader.decided.as_ref().is_some_and(is_unchanged) {
            return None;
        }
        let has_lease = |node: &NodeId| leader.leases.get(node).is_some_and(|end| now < *end);
        let mut records = leader
            .coordinator
            .decide(now, unix_us, &self.map, &view, has_lease);
        let destroyed = self.map.missing.iter().filter(|(node, missing)| {
            let existing = [self.mounted.get(node), self.unmounted.get(node)];
            !existing.contains(&missing.resources.directory.as_ref())
        });
        records.extend(destroyed.map(|(node, missing)| Record::AcceptLoss {
            node: node.clone(),
            version: missing.version,
            unix_ms: unix_us / 1000,
        }));
        leader.decided = Some((now, index, view));
        let event = (!records.is_empty()).then(|| ConsensusEvent::Decided(leader.node.clone()));
        let due = now + self.delay();
        self.submissions
            .extend(records.into_iter().map(|record| Submission {
                due,
                record,
                is_decision: true,
            }));
        event
    }

    /// Delivers the leader's response if it has arrived, and polls the leader again when due.
    fn poll(&mut self, now: Duration, id: &NodeId, world: &impl Environment) {
        let leader = self.coordinator();
        let is_connected = leader.is_some_and(|leader| self.are_connected(id, leader, world));
        let arrival = now + self.delay();
        let node = self.nodes.get_mut(id).expect("the node is running");
        if let Some((_, map_state)) = node.response.take_if(|(arrival, _)| *arrival <= now) {
            let log = self.logs.entry(node.voter.clone()).or_default();
            if log.stamp < map_state.map.stamp {
                *log = Arc::clone(&map_state.map);
            }
            node.map_state = map_state;
        }
        let Some(leader) = self.leader.as_mut().filter(|_| is_connected) else {
            node.map_state.coordinator = None;
            return;
        };
        let mut voters: Vec<NodeId> = self.voters.iter().map(|voter| voter.node.clone()).collect();
        voters.sort();
        let is_up_to_date = Arc::ptr_eq(&node.map_state.map, &self.map)
            && node.map_state.coordinator.as_ref() == Some(&leader.node)
            && node.map_state.voters == voters
            && node
                .polled_at
                .is_some_and(|polled_at| now < polled_at + RENEW_INTERVAL);
        if is_up_to_date || node.response.is_some() {
            return;
        }
        let incarnation = node.registration.incarnation(&self.map);
        let mut lease_until = Duration::ZERO;
        if incarnation.is_some() {
            leader.leases.insert(id.clone(), now + LEASE);
            lease_until = (now + LEASE).saturating_sub(node.clock_zero);
        }
        let map_state = MapState {
            map: Arc::clone(&self.map),
            incarnation,
            lease_until,
            coordinator: Some(leader.node.clone()),
            voters,
            ..MapState::default()
        };
        (node.response, node.polled_at) = (Some((arrival, map_state)), Some(now));
    }

    /// Submits the process's join or leave record when due.
    fn apply_for_membership(&mut self, now: Duration, id: &NodeId, world: &impl Environment) {
        let node = self.nodes.get_mut(id).expect("the node is running");
        let record = node.registration.next_record(&node.map_state.map);
        let Some(record) = record.filter(|_| node.map_state.coordinator.is_some()) else {
            return;
        };
        let last = node.submitted.as_ref();
        if last.is_none_or(|(last, at)| *last != record || now >= *at + RESUBMIT_INTERVAL) {
            node.submitted = Some((record.clone(), now));
            self.submit(now, id, record, world);
        }
    }
}
