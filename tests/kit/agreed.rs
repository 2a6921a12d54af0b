//! A model of the agreed log, in place of Raft and the founding. The map, the coordinator and the applicants are the real ones.
//!
//! There is one list of records. It grows only while a leader reaches a majority of the voters. Each node polls the leader, and
//! gets the map and its lease a little later. When a majority of the voters has lost its logs, the map is founded again.
//!
//! A simulation reports each start and end of a process, passes on what nodes submit, calls
//! [`Agreed::step`] every 10 to 50 ms, and then gives each node its [`Agreed::standing`]. All times are those of the simulation.
//!
//! The model includes an operator, who accepts the loss of a missing directory once it no longer exists.
//!
//! Left out: two processes with one `--id`, two clusters with one name, the zones of voters, and a
//! bootstrap that waits for directories. `tests/faults/operator` covers these on real processes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::map::{
    Applicant, Coordinator, ExclusiveResources, LEASE, MapChange, MapId, PartitionMap, Record,
    Standing, Token,
};
use ringpost_cluster::ring::view::View;

const VOTERS_MAX: usize = 5;
/// Interval at which a node renews its lease, if the map has not changed.
const RENEW: Duration = Duration::from_secs(1);
/// Interval at which a process repeats a record about itself.
const REPEAT: Duration = Duration::from_millis(500);
/// Interval at which the coordinator decides, if neither the map nor its view has changed.
const DECIDE: Duration = Duration::from_millis(250);
/// An election takes between this time and twice as long.
const ELECTION: Duration = Duration::from_millis(400);
/// Time for which a founder waits for all voters, before a majority of them is enough.
const BOOTSTRAP_PATIENCE: Duration = Duration::from_secs(10);

/// What the model has to know about the simulated world. It asks only about nodes that were started and not stopped.
pub trait Surroundings {
    /// Returns false while the process of this node stands still.
    fn is_awake(&self, node: &NodeId) -> bool;
    /// Returns true if what one node sends arrives at another one.
    fn reaches(&self, from: &NodeId, to: &NodeId) -> bool;
    /// Returns what gossip tells this node. The same `Arc` for an unchanged view saves time.
    fn view(&self, node: &NodeId) -> Arc<View>;
}

/// What has happened in a step.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "most news are the large variant")]
pub enum News {
    /// This node has become the coordinator.
    Elected(NodeId),
    /// The coordinator has submitted records. They may or may not survive its death.
    Decided(NodeId),
    /// A record was applied. `change` is `None` if it was late, repeated or refused.
    Applied {
        record: Record,
        change: Option<MapChange>,
        before: Arc<PartitionMap>,
        after: Arc<PartitionMap>,
    },
    /// A generation of the map has begun. The first one of a cluster is not exact.
    Founded {
        map: Arc<PartitionMap>,
        is_exact: bool,
    },
}

/// Returns the applicant of a process at the usual address of its node. `directory` names its data directory, and must be
/// another number after the directory was lost or put back. Set `inherited` to [`Applicant::tokens`] of the last process if the
/// directory is intact, and `had_copies` if it has any.
pub fn applicant(node: &NodeId, process: Generation, directory: Option<u64>) -> Applicant {
    let name = node.as_str().bytes();
    let token = name.fold(process.0, |token, byte| mix(token) ^ u64::from(byte));
    Applicant {
        node: node.clone(),
        process,
        token: Token(token),
        inherited: Vec::new(),
        resources: ExclusiveResources {
            peer: node.as_str().into(),
            directory,
        },
        has_disk: directory.is_some(),
        had_copies: false,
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

/// The place of one log of Raft: a data directory, or a process without one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Voter {
    node: NodeId,
    log: u64,
}

/// A running process.
struct Node {
    applicant: Applicant,
    voter: Voter,
    /// The time at which the node's own clock shows zero.
    clock_zero: Duration,
    standing: Standing,
    /// The leader's answer that is on its way, with the time of its arrival.
    answer: Option<(Duration, Standing)>,
    asked: Option<Duration>,
    /// The last record about this process, and when it was submitted.
    applied: Option<(Record, Duration)>,
}

struct Leader {
    node: NodeId,
    coordinator: Coordinator,
    /// The ends of the leases that it has given.
    leases: BTreeMap<NodeId, Duration>,
    /// The time, the index of the map and the view of its last decision.
    decided: Option<(Duration, u64, Arc<View>)>,
}

/// A record on its way into the log.
struct Submission {
    due: Duration,
    record: Record,
    /// The present coordinator waits for it.
    is_decision: bool,
}

/// The agreed log of one cluster.
pub struct Agreed {
    /// Records and answers are sometimes lost, repeated, or seconds late. False at first.
    pub is_unreliable: bool,
    /// `--max-absence` of later coordinators.
    pub max_absence: Option<Duration>,
    /// A new cluster is founded when so many nodes have met.
    pub min_members: usize,
    /// The data directories that still exist although their nodes have started on other ones.
    pub unmounted: BTreeMap<NodeId, u64>,
    /// The directory on which each node has last started.
    pub mounted: BTreeMap<NodeId, u64>,
    random: u64,
    /// The result of all committed records.
    map: Arc<PartitionMap>,
    voters: Vec<Voter>,
    /// How far each log has come. That of a process without a disk ends with it.
    logs: BTreeMap<Voter, Arc<PartitionMap>>,
    nodes: BTreeMap<NodeId, Node>,
    leader: Option<Leader>,
    /// The time at which the election that is under way ends.
    election: Option<Duration>,
    /// The time since which a founding is possible.
    bootstrap: Option<Duration>,
    submissions: Vec<Submission>,
}

impl Agreed {
    /// Returns a cluster that has no process and no map yet.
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
            election: None,
            bootstrap: None,
            submissions: Vec::new(),
        }
    }

    // ---- what the simulation tells ---------------------------------------------------------------

    /// Adds a process, which joins by itself. `clock_zero` is the time at which its `since_start` is zero.
    pub fn start(&mut self, applicant: Applicant, clock_zero: Duration) {
        let node = applicant.node.clone();
        self.stop(&node);
        let log = applicant.resources.directory.unwrap_or(applicant.token.0);
        self.mounted.insert(node.clone(), log);
        let unmounted = self.unmounted.get(&node);
        let voter = Voter { node, log };
        self.logs.retain(|old, _| {
            old.node != voter.node || *old == voter || Some(&old.log) == unmounted
        });
        let node = Node {
            applicant,
            voter,
            clock_zero,
            standing: Standing::default(),
            answer: None,
            asked: None,
            applied: None,
        };
        self.nodes.insert(node.voter.node.clone(), node);
    }

    /// Ends the process of a node, if it has one. Returns its applicant, whose tokens an intact directory passes on.
    pub fn stop(&mut self, node: &NodeId) -> Option<Applicant> {
        if self.coordinator() == Some(node) {
            self.depose();
        }
        let stopped = self.nodes.remove(node)?;
        if !stopped.applicant.has_disk {
            self.logs.remove(&stopped.voter);
        }
        Some(stopped.applicant)
    }

    /// Returns the applicant of a running process. A node that leaves for good sets `is_leaving`, and later `has_drained`.
    pub fn applicant_mut(&mut self, node: &NodeId) -> Option<&mut Applicant> {
        self.nodes.get_mut(node).map(|node| &mut node.applicant)
    }

    /// Submits a record of a node. It is lost unless the node reaches the leader.
    pub fn submit(
        &mut self,
        now: Duration,
        from: &NodeId,
        record: Record,
        world: &impl Surroundings,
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

    /// Ends the term of the leader. The next one may or may not commit each record that is on its way.
    pub fn depose(&mut self) {
        self.leader = None;
        for mut submission in std::mem::take(&mut self.submissions) {
            submission.is_decision = false;
            if self.below(2) == 0 {
                self.submissions.push(submission);
            }
        }
    }

    // ---- what it learns --------------------------------------------------------------------------

    /// Returns the result of all committed records. No node may know it yet.
    pub fn map(&self) -> &Arc<PartitionMap> {
        &self.map
    }

    pub fn coordinator(&self) -> Option<&NodeId> {
        self.leader.as_ref().map(|leader| &leader.node)
    }

    pub fn voters(&self) -> impl Iterator<Item = &NodeId> {
        self.voters.iter().map(|voter| &voter.node)
    }

    /// Returns what a running process knows. Its map is the same `Arc` for as long as it is unchanged.
    pub fn standing(&self, node: &NodeId) -> Option<&Standing> {
        self.nodes.get(node).map(|node| &node.standing)
    }

    /// Returns true if a process has drained, and has nothing more to submit about itself.
    pub fn has_left(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|node| {
            node.applicant.has_drained && node.applicant.next_record(&node.standing.map).is_none()
        })
    }

    // ---- time ------------------------------------------------------------------------------------

    /// Does all that is due. `unix_us` is the wall clock. The standings of nodes that are awake may have changed afterwards.
    pub fn step(&mut self, now: Duration, unix_us: u64, world: &impl Surroundings) -> Vec<News> {
        let mut news = Vec::new();
        if self
            .coordinator()
            .is_some_and(|leader| !self.can_lead(leader, world))
        {
            self.depose();
        }
        if self.leader.is_none() {
            news.extend(self.elect(now, world));
        }
        if let Some(leader) = self.coordinator().cloned() {
            self.choose_voters(&leader, world);
            self.commit(now, &leader, world, &mut news);
            news.extend(self.decide(now, unix_us, world));
        }
        let awake = self.nodes.keys().filter(|node| world.is_awake(node));
        for node in awake.cloned().collect::<Vec<_>>() {
            self.poll(now, &node, world);
            self.apply_for_membership(now, &node, world);
        }
        news
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.random) % bound
    }

    /// Returns the time that a record or an answer takes.
    fn delay(&mut self) -> Duration {
        let longest_ms = match self.below(100) {
            0 if self.is_unreliable => 4000,
            1..10 if self.is_unreliable => 400,
            _ => 20,
        };
        Duration::from_millis(self.below(longest_ms))
    }

    /// Returns true if two nodes run, are awake, and can ask and answer each other.
    fn are_in_touch(&self, one: &NodeId, other: &NodeId, world: &impl Surroundings) -> bool {
        let works = |node| self.nodes.contains_key(node) && world.is_awake(node);
        works(one)
            && works(other)
            && (one == other || (world.reaches(one, other) && world.reaches(other, one)))
    }

    fn runs(&self, voter: &Voter) -> bool {
        let node = self.nodes.get(&voter.node);
        node.is_some_and(|node| node.voter == *voter)
    }

    /// Returns the voters that still have their logs, and are in touch with a node.
    fn answering(&self, node: &NodeId, world: &impl Surroundings) -> Vec<Voter> {
        let answers =
            |voter: &&Voter| self.runs(voter) && self.are_in_touch(node, &voter.node, world);
        self.voters.iter().filter(answers).cloned().collect()
    }

    fn can_lead(&self, node: &NodeId, world: &impl Surroundings) -> bool {
        let answering = self.answering(node, world);
        2 * answering.len() > self.voters.len() && answering.iter().any(|voter| voter.node == *node)
    }

    fn elect(&mut self, now: Duration, world: &impl Surroundings) -> Option<News> {
        let candidates = self.voters().filter(|node| self.can_lead(node, world));
        let mut candidates: Vec<NodeId> = candidates.cloned().collect();
        if candidates.is_empty() {
            self.election = None;
            return self.found(now, world);
        }
        self.bootstrap = None;
        let length = ELECTION + ELECTION * u32::try_from(self.below(100)).expect("small") / 100;
        if now < *self.election.get_or_insert(now + length) {
            return None;
        }
        let winner = usize::try_from(self.below(candidates.len() as u64)).expect("small");
        let node = candidates.swap_remove(winner);
        self.election = None;
        self.leader = Some(Leader {
            node: node.clone(),
            coordinator: Coordinator::new(self.max_absence),
            leases: BTreeMap::new(),
            decided: None,
        });
        Some(News::Elected(node))
    }

    /// Returns the nodes that a founder reaches, if they may found a generation of the map.
    fn promising(&self, founder: &NodeId, world: &impl Surroundings) -> Option<Vec<NodeId>> {
        let all = self.nodes.keys();
        let met = all.filter(|node| self.are_in_touch(founder, node, world));
        let met: Vec<NodeId> = met.cloned().collect();
        if self.voters.is_empty() {
            return (met.len() >= self.min_members.max(1)).then_some(met);
        }
        let counting = self.voters.iter().filter(|voter| met.contains(&voter.node));
        // Nodes that have all forgotten would found a second cluster. Here they wait for the last one that knows the map.
        let is_informed = self.best_log(&met).is_some() || self.logs.is_empty();
        let has_successor = counting.clone().any(|voter| !self.runs(voter));
        (2 * counting.count() > self.voters.len() && has_successor && is_informed).then_some(met)
    }

    fn best_log(&self, nodes: &[NodeId]) -> Option<&Arc<PartitionMap>> {
        let logs = nodes.iter().map(|node| &self.nodes[node].voter);
        let logs = logs.filter_map(|voter| self.logs.get(voter));
        logs.max_by_key(|log| log.stamp)
    }

    fn found(&mut self, now: Duration, world: &impl Surroundings) -> Option<News> {
        let mut founders = self.nodes.keys();
        let Some(met) = founders.find_map(|founder| self.promising(founder, world)) else {
            self.bootstrap = None;
            return None;
        };
        let has_all = self.voters().all(|node| met.contains(node));
        let patience = if has_all {
            ELECTION
        } else {
            BOOTSTRAP_PATIENCE
        };
        if now < *self.bootstrap.get_or_insert(now) + patience {
            return None;
        }
        let has_survived = |voter: &&Voter| met.contains(&voter.node) && self.runs(voter);
        let survivors = self.voters.iter().filter(has_survived).count();
        let is_exact = survivors > 0 && 2 * survivors >= self.voters.len();
        let id = MapId {
            generation: self.map.stamp.map.generation + 1,
            name: self.below(u64::MAX),
        };
        self.map = Arc::new(match self.best_log(&met) {
            Some(_) if is_exact => self.map.refounded(id, true),
            Some(best) => best.refounded(id, false),
            None => PartitionMap::founded(id.name),
        });
        let voters = met.iter().take(VOTERS_MAX);
        self.voters = voters.map(|node| self.nodes[node].voter.clone()).collect();
        for voter in &self.voters {
            self.logs.insert(voter.clone(), Arc::clone(&self.map));
        }
        self.submissions.clear();
        if self.map.stamp.map.generation == 1 {
            // An answer with the forgotten map would make a second cluster.
            self.nodes.values_mut().for_each(|node| node.answer = None);
        }
        self.bootstrap = None;
        let map = Arc::clone(&self.map);
        Some(News::Founded { map, is_exact })
    }

    /// Takes the vote from nodes that leave or were replaced, and gives the free places to members that answer.
    fn choose_voters(&mut self, leader: &NodeId, world: &impl Surroundings) {
        let stays = |node: &NodeId| {
            let member = self.map.members.get(node);
            member.is_some_and(|member| !member.is_leaving)
        };
        let answers = |node: &NodeId| self.are_in_touch(leader, node, world);
        let is_joining = |node: &NodeId| answers(node) && !self.nodes[node].applicant.is_leaving;
        let is_replaced = |voter: &Voter| answers(&voter.node) && !self.runs(voter);
        let old = self.voters.iter().filter(|voter| !is_replaced(voter));
        let old = old.filter(|voter| stays(&voter.node) || is_joining(&voter.node));
        let mut voters: Vec<Voter> = old.cloned().collect();
        for (id, node) in &self.nodes {
            if voters.len() < VOTERS_MAX
                && !voters.contains(&node.voter)
                && stays(id)
                && answers(id)
            {
                voters.push(node.voter.clone());
            }
        }
        let works = |voter: &&Voter| self.runs(voter) && answers(&voter.node);
        let working: Vec<Voter> = voters.iter().filter(works).cloned().collect();
        if voters != self.voters && 2 * working.len() > voters.len() {
            for voter in working {
                self.logs.insert(voter, Arc::clone(&self.map));
            }
            self.voters = voters;
        }
    }

    /// Applies the records that are due. Just a majority of the voters has them at once.
    fn commit(
        &mut self,
        now: Duration,
        leader: &NodeId,
        world: &impl Surroundings,
        news: &mut Vec<News>,
    ) {
        let mut answering = self.answering(leader, world);
        answering.sort_by_key(|voter| voter.node != *leader);
        answering.truncate(self.voters.len() / 2 + 1);
        let due = self.submissions.extract_if(.., |next| next.due <= now);
        for Submission { record, .. } in due.collect::<Vec<_>>() {
            let before = Arc::clone(&self.map);
            let change = Arc::make_mut(&mut self.map).apply(&record);
            for voter in &answering {
                self.logs.insert(voter.clone(), Arc::clone(&self.map));
            }
            news.push(News::Applied {
                record,
                change,
                before,
                after: Arc::clone(&self.map),
            });
        }
    }

    fn decide(&mut self, now: Duration, unix_us: u64, world: &impl Surroundings) -> Option<News> {
        let is_waiting = self.submissions.iter().any(|next| next.is_decision);
        let leader = self.leader.as_mut().filter(|_| !is_waiting)?;
        let (view, index) = (world.view(&leader.node), self.map.stamp.index);
        let is_recent = |(at, seen, old): &(Duration, u64, Arc<View>)| {
            now < *at + DECIDE && *seen == index && Arc::ptr_eq(old, &view)
        };
        if leader.decided.as_ref().is_some_and(is_recent) {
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
        let news = (!records.is_empty()).then(|| News::Decided(leader.node.clone()));
        let due = now + self.delay();
        self.submissions
            .extend(records.into_iter().map(|record| Submission {
                due,
                record,
                is_decision: true,
            }));
        news
    }

    /// Gives a node the answer that has arrived, and lets it ask the leader again if that is due.
    fn poll(&mut self, now: Duration, id: &NodeId, world: &impl Surroundings) {
        let leader = self.coordinator();
        let is_in_touch = leader.is_some_and(|leader| self.are_in_touch(id, leader, world));
        let arrival = now + self.delay();
        let node = self.nodes.get_mut(id).expect("it runs");
        if let Some((_, standing)) = node.answer.take_if(|(arrival, _)| *arrival <= now) {
            let log = self.logs.entry(node.voter.clone()).or_default();
            if log.stamp < standing.map.stamp {
                *log = Arc::clone(&standing.map);
            }
            node.standing = standing;
        }
        let Some(leader) = self.leader.as_mut().filter(|_| is_in_touch) else {
            node.standing.coordinator = None;
            return;
        };
        let mut voters: Vec<NodeId> = self.voters.iter().map(|voter| voter.node.clone()).collect();
        voters.sort();
        let is_informed = Arc::ptr_eq(&node.standing.map, &self.map)
            && node.standing.coordinator.as_ref() == Some(&leader.node)
            && node.standing.voters == voters
            && node.asked.is_some_and(|asked| now < asked + RENEW);
        if is_informed || node.answer.is_some() {
            return;
        }
        let incarnation = node.applicant.incarnation(&self.map);
        let mut lease_until = Duration::ZERO;
        if incarnation.is_some() {
            leader.leases.insert(id.clone(), now + LEASE);
            lease_until = (now + LEASE).saturating_sub(node.clock_zero);
        }
        let standing = Standing {
            map: Arc::clone(&self.map),
            incarnation,
            lease_until,
            coordinator: Some(leader.node.clone()),
            voters,
            ..Standing::default()
        };
        (node.answer, node.asked) = (Some((arrival, standing)), Some(now));
    }

    /// Submits the record by which a process joins or leaves, if that is due.
    fn apply_for_membership(&mut self, now: Duration, id: &NodeId, world: &impl Surroundings) {
        let node = self.nodes.get_mut(id).expect("it runs");
        let record = node.applicant.next_record(&node.standing.map);
        let Some(record) = record.filter(|_| node.standing.coordinator.is_some()) else {
            return;
        };
        let last = node.applied.as_ref();
        if last.is_none_or(|(last, at)| *last != record || now >= *at + REPEAT) {
            node.applied = Some((record.clone(), now));
            self.submit(now, id, record, world);
        }
    }
}
