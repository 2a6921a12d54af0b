//! How a node gets a map: it takes that of another node, or founds one by a single decision of
//! Paxos.
//!
//! `docs/concepts/replication.md` has the rules, and `tests/models` checks them. [`Bootstrap`] is one node's
//! part in them. After each call of it, its driver does this, in this order:
//!
//! 1. It stops Raft if the [`Pledge`] has changed. Before a question that
//!    [`Bootstrap::will_promise`], it has done so already.
//! 2. It takes the [`Output`]s, and writes the pledge and an adopted map to disk, in one step.
//! 3. It starts Raft if the node [`votes`](Bootstrap::votes).
//! 4. It sends the answer and the questions. A node also asks itself.

mod lineage;
mod messages;
mod quorum;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::lineage::succession;
pub use self::lineage::{ANCESTORS_MAX, Lineage, Succession};
pub use self::messages::{
    Answer, Ballot, Head, KnownMap, LogPosition, MapSnapshot, Plan, Pledge, Promise, Proposed,
    Question, Report,
};
use ringpost_base::id::{Generation, NodeId};

use self::quorum::{Founder, Participant, Participants, Turnout};
use super::identity::directory_in;
use super::voters::Voter;
use super::{DirectoryToken, MapId, PartitionMap, Provenance};

/// How long a majority waits for the other nodes before it founds a map. A map that has had no
/// coordinator for so long counts as stalled.
const PATIENCE: Duration = Duration::from_secs(10);
/// Maximum time for the answers in one phase of a ballot. It allows for a busy machine.
const PHASE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time after which a map is asked for again.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a report counts as a sign that its node takes part. It must be longer than a
/// greeting takes on a busy machine.
const REPORT_LIFE: Duration = Duration::from_secs(5);
/// A node delays its ballot by this time for each node with a lower id, so that two ballots rarely
/// compete.
const TURN: Duration = Duration::from_millis(300);
/// After a node has taken part in a ballot, it begins none of its own for one to two times this
/// pause. The pause grows with the round, up to [`PAUSES_MAX`] times, so that a slow ballot can
/// eventually finish.
const BALLOT_PAUSE: Duration = Duration::from_secs(1);
const PAUSES_MAX: u32 = 4;
/// Time that the voters get for an election before the other nodes begin to greet them. Otherwise
/// all nodes would call them at once.
const ELECTION: Duration = Duration::from_secs(3);
/// Number of nodes that a searching node greets beside the seeds or the voters: the next ones by
/// id.
const NEIGHBOURS: usize = 2;
/// How long `ringpost remove --force` and `ringpost bootstrap` apply. They must expire, or they
/// could take effect during an unrelated failure much later.
const FORCE_LIFE: Duration = Duration::from_secs(30);

/// This node's log of its generation. Each method returns `None` if the node knows no map.
pub trait Log {
    /// Returns the last entry's position, and the voters there.
    fn head(&self) -> Option<Head>;
    /// Returns the state after all entries.
    fn whole(&self) -> Option<MapSnapshot>;
    /// Returns the state after the entries that are known to be committed.
    fn committed(&self) -> Option<MapSnapshot>;
}

/// What a node knows at the moment of a call.
pub struct Environment<'a> {
    /// Monotonic time.
    pub now: Duration,
    pub unix_ms: u64,
    pub process: Generation,
    /// The tokens of this node's data directory. Empty without one.
    pub tokens: &'a [DirectoryToken],
    /// The cluster ID, if the node has one. A first bootstrap keeps it, which matters if the Raft
    /// log was lost to file damage.
    pub cluster: Option<u64>,
    /// The other nodes that gossip takes for live, sorted.
    pub live: &'a [NodeId],
    /// For each resolved address of a seed, the node there, if that is known.
    pub seeds: &'a [Option<NodeId>],
    pub log: &'a dyn Log,
    /// See [`Report`]. `leads` is what Raft says.
    pub leads: bool,
    pub has_coordinator: bool,
    /// At the coordinator: the live nodes that do not ask it for leases. They may have another map,
    /// or none.
    pub strangers: &'a [NodeId],
}

/// What the driver must do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    Ask {
        node: NodeId,
        question: Question,
    },
    /// This replaces the node's log.
    Adopt {
        snapshot: MapSnapshot,
        succession: Succession,
    },
    /// This node has founded its generation, and a majority runs Raft. An election need not wait
    /// for a timeout.
    Campaign,
    /// This later generation was bootstrapped from an outdated map, which does not know this node's
    /// directory. Following it would overwrite data, so its nodes have to be rejected.
    Disown(MapId),
}

/// A ballot that this node has begun.
#[derive(Debug)]
struct OwnBallot {
    ballot: Ballot,
    phase: Phase,
    /// Those who have not answered in this phase.
    awaited: BTreeSet<NodeId>,
    promises: Vec<Promise>,
    deadline: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Prepare,
    Accept,
    Begin,
}

/// The last report of another node, and when it arrived.
#[derive(Debug)]
struct LastReport {
    report: Report,
    at: Duration,
}

/// One node's search for a map that works.
#[derive(Debug)]
pub struct Bootstrap {
    pledge: Pledge,
    min_members: usize,
    rng: StdRng,
    outputs: Vec<Output>,
    /// The last reports of live nodes.
    heard: BTreeMap<NodeId, LastReport>,
    greeted_at: BTreeMap<NodeId, Duration>,
    fetched_at: Option<Duration>,
    /// The last time with a coordinator; at least the start of the process, and the last change of
    /// the map.
    settled_at: Duration,
    has_had_coordinator: bool,
    promised_at: Duration,
    /// Since when a ballot has been needed and a majority has been there for it, and since when it
    /// has been allowed to begin.
    majority_since: Option<Duration>,
    due_since: Option<Duration>,
    paused_until: Duration,
    attempt: Option<OwnBallot>,
    /// The nodes that an operator has declared to be gone; see [`Self::force`].
    forced: BTreeSet<NodeId>,
    forced_until: Duration,
    /// Until this time the first bootstrap waits for nobody; see [`Self::bootstrap`].
    bootstrap_until: Duration,
}

impl Bootstrap {
    /// Begins with what the data directory has, or with a new voter that knows nothing.
    pub fn new(now: Duration, pledge: Pledge, min_members: usize, seed: u64) -> Self {
        Self {
            pledge,
            min_members,
            rng: StdRng::seed_from_u64(seed),
            outputs: Vec::new(),
            heard: BTreeMap::new(),
            greeted_at: BTreeMap::new(),
            fetched_at: None,
            settled_at: now,
            has_had_coordinator: false,
            promised_at: now,
            majority_since: None,
            due_since: None,
            paused_until: now,
            attempt: None,
            forced: BTreeSet::new(),
            forced_until: now,
            bootstrap_until: now,
        }
    }

    /// Returns the state that the driver has to keep on disk.
    pub fn pledge(&self) -> &Pledge {
        &self.pledge
    }

    /// Returns true if this node takes part in Raft, as a voter or a learner.
    pub fn votes(&self) -> bool {
        self.pledge.lineage.is_some() && self.pledge.promised.is_none()
    }

    /// Returns the node that has last said that it is the coordinator of this node's generation.
    pub fn coordinator(&self) -> Option<&NodeId> {
        let leaders = self.same_generation().filter(|heard| heard.report.leads);
        let last = leaders.max_by_key(|heard| heard.at);
        last.map(|heard| &heard.report.voter.node)
    }

    /// Takes what the driver has to do since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Makes this node a new voter, which is bound by no vote and no promise of the old one. It
    /// keeps its log.
    pub fn become_new_voter(&mut self, unix_ms: u64) {
        let old = &self.pledge.voter;
        self.pledge.voter = Voter {
            node: old.node.clone(),
            since: Generation(unix_ms.max(old.since.0 + 1)),
            tag: self.rng.random(),
        };
        (self.pledge.promised, self.pledge.accepted) = (None, None);
        self.attempt = None;
    }

    /// Records that an operator has given up the directories of these nodes. They count in the next
    /// ballot, and its map lists them as accepted losses.
    pub fn force(&mut self, now: Duration, nodes: BTreeSet<NodeId>) {
        // The operator names one node in each call, and a majority may need several.
        if now >= self.forced_until {
            self.forced.clear();
        }
        self.forced.extend(nodes);
        self.forced_until = now + FORCE_LIFE;
    }

    /// Records that an operator wants the first bootstrap to proceed with the nodes that are here.
    pub fn bootstrap(&mut self, now: Duration) {
        self.bootstrap_until = now + FORCE_LIFE;
    }

    /// Returns how many nodes the first bootstrap waits for.
    pub fn min_members(&self) -> usize {
        self.min_members
    }

    /// Forgets the map, so that this node can join another cluster. The caller drops the log.
    pub fn dissolve(&mut self, unix_ms: u64) {
        self.become_new_voter(unix_ms);
        self.pledge.lineage = None;
        self.has_had_coordinator = false;
        self.heard.clear();
    }

    /// Returns the members that are running without their data directories while there is no
    /// quorum.
    pub fn without_directory(&self, env: &Environment) -> Vec<NodeId> {
        let Some(log) = env.log.committed().filter(|_| !env.has_coordinator) else {
            return Vec::new();
        };
        self.participants(&self.report(env))
            .without_directory(&log.map)
    }

    /// Returns this node and the others that know the same generation.
    fn participants<'a>(&'a self, own: &'a Report) -> Participants<'a> {
        let others = self.same_generation().map(|heard| &heard.report);
        let all = others.chain([own]).map(|report| Participant {
            voter: &report.voter,
            process: report.process,
            tokens: &report.tokens,
        });
        Participants::new(all, &self.forced)
    }

    fn map_id(&self) -> Option<MapId> {
        self.pledge.lineage.as_ref().map(|lineage| lineage.id)
    }

    /// Returns the reports of the other nodes that know the same generation as this node. If this
    /// node knows none, these are the nodes that know none either.
    fn same_generation(&self) -> impl Iterator<Item = &LastReport> {
        let own = self.map_id();
        self.heard
            .values()
            .filter(move |heard| heard.report.map_id() == own)
    }

    /// Returns true if this node is the coordinator and can still have a majority. Raft takes a
    /// while to notice that voters have promised a ballot or were replaced, but their reports show
    /// it at once.
    fn leads(&self, env: &Environment) -> bool {
        let may_vote = |voter: &Voter| {
            let report = self.heard.get(&voter.node).map(|heard| &heard.report);
            report.is_none_or(|report| report.voter == *voter && report.promised.is_none())
        };
        let head = env.leads.then(|| env.log.head()).flatten();
        head.is_some_and(|head| head.electorate.has_majority(may_vote))
    }

    fn report(&self, env: &Environment) -> Report {
        let map = self.pledge.lineage.clone().zip(env.log.head());
        let is_present = |seed: &Option<NodeId>| {
            seed.as_ref()
                .is_some_and(|node| *node == self.pledge.voter.node || env.live.contains(node))
        };
        let lacks_members = env.live.len() + 1 < self.min_members;
        Report {
            voter: self.pledge.voter.clone(),
            process: env.process,
            tokens: env.tokens.to_vec(),
            awaits_nodes: map.is_none() && (lacks_members || !env.seeds.iter().all(is_present)),
            map: map.map(|(lineage, head)| KnownMap { lineage, head }),
            promised: self.pledge.promised,
            leads: self.leads(env),
            has_coordinator: env.has_coordinator,
            is_stalled: !env.has_coordinator && env.now >= self.settled_at + PATIENCE,
        }
    }

    fn ask(&mut self, node: NodeId, question: Question) {
        self.outputs.push(Output::Ask { node, question });
    }

    // ---- answering -------------------------------------------------------------------------------

    /// Returns true if the answer to this question will be a promise. The log must no longer change
    /// by then.
    pub fn will_promise(&self, env: &Environment, question: &Question) -> bool {
        matches!(question, Question::Prepare { parent, ballot }
            if *parent == self.map_id() && self.pledge.promised < Some(*ballot) && !self.leads(env))
    }

    /// Answers a question of another node, or of this one.
    pub fn answer(&mut self, env: &Environment, question: Question) -> Answer {
        let will_promise = self.will_promise(env, &question);
        match question {
            Question::Hello(report) => self.hear(env, report),
            Question::Fetch => {
                if let Some(committed) = env.log.committed() {
                    let report = self.report(env);
                    return Answer::Map { report, committed };
                }
            }
            Question::Prepare { ballot, .. } if will_promise => {
                (self.pledge.promised, self.promised_at) = (Some(ballot), env.now);
                self.pause(env.now);
                return Answer::Promise(Promise {
                    ballot,
                    voter: self.pledge.voter.clone(),
                    process: env.process,
                    tokens: env.tokens.to_vec(),
                    log: env.log.whole(),
                    accepted: self.pledge.accepted.clone(),
                });
            }
            Question::Accept(proposed) if self.pledge.promised == Some(proposed.ballot) => {
                let ballot = proposed.ballot;
                self.pledge.accepted = Some(proposed);
                self.pause(env.now);
                return Answer::Accepted(ballot);
            }
            Question::Begin(ballot) => {
                let accepted = self
                    .pledge
                    .accepted
                    .take_if(|accepted| accepted.ballot == ballot);
                if let Some(Proposed { plan, .. }) = accepted {
                    let succession = match self.pledge.lineage {
                        None => Succession::First,
                        Some(_) => Succession::Descendant,
                    };
                    let Plan { lineage, first } = Plan::clone(&plan);
                    self.adopt(env, lineage, first, succession);
                    return Answer::Begun(ballot);
                }
            }
            Question::Prepare { .. } | Question::Accept(_) => {}
        }
        self.rejection(env)
    }

    /// Returns the answer that promises nothing.
    pub fn rejection(&self, env: &Environment) -> Answer {
        Answer::Report(self.report(env))
    }

    /// Keeps this node from beginning a ballot for a random time; see [`BALLOT_PAUSE`].
    fn pause(&mut self, now: Duration) {
        let round = self.pledge.promised.map_or(1, |ballot| ballot.round);
        let pause = BALLOT_PAUSE * u32::try_from(round).unwrap_or(u32::MAX).min(PAUSES_MAX);
        self.paused_until = now + pause.mul_f64(self.rng.random_range(1.0..2.0));
    }

    // ---- following others ------------------------------------------------------------------------

    /// Handles the report of another node, which may have a better map or a higher ballot.
    fn hear(&mut self, env: &Environment, report: Report) {
        let (node, now) = (report.voter.node.clone(), env.now);
        // Gossip decides who belongs to the cluster, and has the addresses.
        if env.live.binary_search(&node).is_err() {
            return;
        }
        let is_fetching = self.fetched_at.is_some_and(|at| now < at + FETCH_TIMEOUT);
        if !is_fetching && succession(&self.report(env), &report, env.unix_ms).is_some() {
            self.fetched_at = Some(now);
            self.ask(node.clone(), Question::Fetch);
        }
        // A node that has promised returns to its generation as a new voter if that turns out to
        // work. It waits first, because a coordinator may not have noticed yet that this promise
        // has ended its majority.
        let is_working = report.leads && now >= self.promised_at + ELECTION;
        if is_working && self.pledge.promised.is_some() && report.map_id() == self.map_id() {
            self.become_new_voter(env.unix_ms);
        }
        let is_outbid = |attempt: &mut OwnBallot| {
            attempt.phase != Phase::Begin && report.promised > Some(attempt.ballot)
        };
        if report.map_id() == self.map_id() && self.attempt.take_if(is_outbid).is_some() {
            self.pause(now);
        }
        self.heard.insert(node, LastReport { report, at: now });
    }

    fn adopt(
        &mut self,
        env: &Environment,
        lineage: Lineage,
        snapshot: MapSnapshot,
        succession: Succession,
    ) {
        if succession == Succession::Rival {
            // This node may have been a voter of that generation before. It has dropped that log
            // since, so it must not vote under its old identity.
            self.become_new_voter(env.unix_ms);
        }
        self.pledge.lineage = Some(lineage);
        (self.pledge.promised, self.pledge.accepted) = (None, None);
        (self.settled_at, self.has_had_coordinator) = (env.now, false);
        (self.majority_since, self.due_since) = (None, None);
        self.greeted_at.clear();
        self.forced.clear();
        self.bootstrap_until = env.now;
        self.attempt
            .take_if(|attempt| attempt.phase != Phase::Begin);
        self.outputs.push(Output::Adopt {
            snapshot,
            succession,
        });
    }

    /// Takes the answer of a node to a question of this one.
    pub fn take_answer(&mut self, env: &Environment, node: &NodeId, answer: Answer) {
        match answer {
            Answer::Report(report) => self.hear(env, report),
            Answer::Map { report, committed } => {
                self.fetched_at = None;
                // Either node may have changed since the question.
                let succession = succession(&self.report(env), &report, env.unix_ms);
                if succession.is_some() && self.is_left_behind(env, &report, &committed.map) {
                    self.outputs.push(Output::Disown(committed.map.stamp.map));
                } else if let Some((succession, map)) = succession.zip(report.map.clone()) {
                    self.adopt(env, map.lineage, committed, succession);
                    let at = env.now;
                    self.heard.insert(node.clone(), LastReport { report, at });
                }
            }
            Answer::Promise(promise) => {
                if let Some(attempt) = &mut self.attempt
                    && attempt.phase == Phase::Prepare
                    && attempt.ballot == promise.ballot
                    && attempt.awaited.remove(node)
                {
                    attempt.promises.push(promise);
                }
            }
            Answer::Accepted(ballot) => self.note(node, ballot, Phase::Accept),
            Answer::Begun(ballot) => self.note(node, ballot, Phase::Begin),
        }
    }

    /// Returns true if a later map may lack records, and does not know this node's directory.
    fn is_left_behind(&self, env: &Environment, report: &Report, later: &PartitionMap) -> bool {
        let Some(own) = env.log.committed().filter(|_| !env.tokens.is_empty()) else {
            return false;
        };
        let voter = &self.pledge.voter;
        let provenance = Provenance {
            tokens: env.tokens,
            voter_tag: Some(voter.tag),
        };
        let knows = |map| directory_in(map, &voter.node, provenance).is_some();
        let has_all_records = report.map.as_ref().is_some_and(|KnownMap { lineage, .. }| {
            lineage.is_exact && lineage.ancestors.last() == Some(&own.map.stamp.map)
        });
        !has_all_records && knows(&own.map) && !knows(later)
    }

    /// Notes that a node has answered in a phase of this node's ballot.
    fn note(&mut self, node: &NodeId, ballot: Ballot, phase: Phase) {
        if let Some(attempt) = &mut self.attempt
            && (attempt.ballot, attempt.phase) == (ballot, phase)
        {
            attempt.awaited.remove(node);
        }
    }

    // ---- searching and founding ------------------------------------------------------------------

    /// Does what is due. Call it after each question, answer and change of the surroundings, and on
    /// a tick.
    pub fn poll(&mut self, env: &Environment) {
        let now = env.now;
        let is_live = |node: &NodeId| env.live.binary_search(node).is_ok();
        self.heard
            .retain(|node, heard| now < heard.at + REPORT_LIFE && is_live(node));
        self.greeted_at.retain(|node, _| is_live(node));
        if env.has_coordinator {
            (self.settled_at, self.has_had_coordinator) = (now, true);
        }
        if now >= self.forced_until {
            self.forced.clear();
        }
        self.greet(env);
        match self.attempt.take() {
            Some(attempt) => self.attempt = self.advance(env, attempt),
            None => self.consider_ballot(env),
        }
    }

    fn neighbours<'a>(&self, env: &Environment<'a>) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let lower = env
            .live
            .partition_point(|node| *node < self.pledge.voter.node);
        let (lower, higher) = env.live.split_at(lower);
        higher.iter().chain(lower).take(NEIGHBOURS)
    }

    /// Sends this node's report to the nodes that may know a better map, or are needed for a
    /// ballot. The interval grows the longer the search takes.
    fn greet(&mut self, env: &Environment) {
        let searched = env.now.saturating_sub(self.settled_at);
        let mut nodes = env.strangers.to_vec();
        if !env.has_coordinator {
            let best = self.best_head(env);
            let voters = best.map(|head| head.electorate.voting_nodes());
            let is_voter = |voters: &Vec<NodeId>| voters.contains(&self.pledge.voter.node);
            let is_patient = self.has_had_coordinator && searched < ELECTION;
            if !is_patient {
                nodes.extend(self.neighbours(env).cloned());
            }
            if voters.is_none()
                || (!is_patient && !env.tokens.is_empty() && voters.as_ref().is_some_and(is_voter))
            {
                nodes.extend(env.seeds.iter().flatten().cloned());
            }
            nodes.extend(
                voters
                    .filter(|voters| !is_patient || is_voter(voters))
                    .into_iter()
                    .flatten(),
            );
        }
        let interval = Duration::from_millis(match searched.as_secs() {
            _ if env.has_coordinator => 500,
            0 => 100,
            1..5 => 250,
            _ => 1000,
        });
        for node in nodes {
            let is_due = self
                .greeted_at
                .get(&node)
                .is_none_or(|at| env.now >= *at + interval);
            if is_due && env.live.binary_search(&node).is_ok() {
                self.greeted_at.insert(node.clone(), env.now);
                self.ask(node, Question::Hello(self.report(env)));
            }
        }
    }

    /// Returns the end of the best log of this generation that this node has heard of.
    fn best_head(&self, env: &Environment) -> Option<Head> {
        let others = self
            .same_generation()
            .filter_map(|heard| heard.report.map.as_ref());
        let heads = others.map(|map| map.head.clone()).chain(env.log.head());
        heads.max_by(|one, other| one.position.cmp(&other.position))
    }

    /// Returns who would take part in a ballot, or `TooFew` if none is needed.
    fn turnout(&self, env: &Environment) -> Turnout {
        let own = self.report(env);
        let reports = || {
            self.same_generation()
                .map(|heard| &heard.report)
                .chain([&own])
        };
        if reports().any(|report| report.leads) {
            return Turnout::TooFew;
        }
        let participants = self.participants(&own);
        // No map is known, so this would be the first generation. It must not be founded if any
        // node within reach has a map.
        let Some(Head {
            electorate,
            position,
        }) = self.best_head(env)
        else {
            let has_met = env.live.len() + 1 >= self.min_members;
            let has_asked = self
                .neighbours(env)
                .all(|node| self.heard.contains_key(node));
            let knows_map = self.heard.values().any(|heard| heard.report.map.is_some());
            // The seed lists may differ, and each node's has to be complete.
            let is_awaited =
                participants.have_disks() && reports().any(|report| report.awaits_nodes);
            return if !has_asked || knows_map {
                Turnout::TooFew
            } else if env.now < self.bootstrap_until {
                Turnout::All
            } else if !has_met || is_awaited {
                Turnout::TooFew
            } else {
                participants.among_seeds(env.seeds)
            };
        };
        let still_votes = |voter: &Voter| {
            reports().any(|report| report.voter == *voter && report.promised.is_none())
        };
        if electorate.has_majority(still_votes) {
            // Raft will elect a coordinator.
            return Turnout::TooFew;
        }
        // Only the best log shows which directories are stale, so leave the ballot to a node that
        // has it. A futile ballot is not harmless: its promises are final.
        let can_judge = |log: &MapSnapshot| {
            log.head.position == position || !participants.have_disks() || !self.forced.is_empty()
        };
        let Some(log) = env.log.whole().filter(can_judge) else {
            return Turnout::TooFew;
        };
        let has_all_seeds = participants.among_seeds(env.seeds) == Turnout::All;
        match participants.among_voters(&electorate, &log.map) {
            // This may be an old copy of a directory, from when the cluster was smaller. Give the
            // seeds time to show a better log.
            Turnout::All
                if participants.have_disks() && !has_all_seeds && self.forced.is_empty() =>
            {
                Turnout::Majority
            }
            // The generation has a coordinator, which this node cannot reach.
            Turnout::Majority if reports().any(|report| report.has_coordinator) => Turnout::TooFew,
            turnout => turnout,
        }
    }

    /// Begins a ballot if one is needed, enough nodes would take part, and it is this node's turn.
    fn consider_ballot(&mut self, env: &Environment) {
        let (now, turnout) = (env.now, self.turnout(env));
        if turnout == Turnout::TooFew {
            (self.majority_since, self.due_since) = (None, None);
            return;
        }
        let majority_since = *self.majority_since.get_or_insert(now);
        if turnout == Turnout::Majority && now < majority_since + PATIENCE {
            self.due_since = None;
            return;
        }
        let me = &self.pledge.voter.node;
        let same_generation = self.same_generation().map(|heard| &heard.report.voter.node);
        let nodes: BTreeSet<NodeId> = same_generation.chain([me]).cloned().collect();
        let before_me = nodes.iter().take(5).take_while(|node| *node != me);
        let delay: Duration = before_me.map(|_| TURN).sum();
        if now < (*self.due_since.get_or_insert(now) + delay).max(self.paused_until) {
            return;
        }
        let promised = self.same_generation().map(|heard| heard.report.promised);
        let highest = promised.chain([self.pledge.promised]).max().flatten();
        let ballot = Ballot {
            round: highest.map_or(1, |ballot| ballot.round + 1),
            name: self.rng.random(),
        };
        let parent = self.map_id();
        let mut attempt = OwnBallot {
            ballot,
            phase: Phase::Prepare,
            awaited: nodes,
            promises: Vec::new(),
            deadline: now + PHASE_TIMEOUT,
        };
        self.ask_all(now, &mut attempt, &Question::Prepare { parent, ballot });
        self.attempt = Some(attempt);
    }

    /// Begins a phase.
    fn ask_all(&mut self, now: Duration, attempt: &mut OwnBallot, question: &Question) {
        attempt.deadline = now + PHASE_TIMEOUT;
        for node in &attempt.awaited {
            self.ask(node.clone(), question.clone());
        }
    }

    /// Goes on with a ballot. Returns it unless it has ended.
    fn advance(&mut self, env: &Environment, mut attempt: OwnBallot) -> Option<OwnBallot> {
        let (now, ballot) = (env.now, attempt.ballot);
        let is_complete = attempt.awaited.is_empty();
        if attempt.phase == Phase::Begin {
            let has_begun = |voter: &Voter| !attempt.awaited.contains(&voter.node);
            let electorate = env.log.head().map(|head| head.electorate);
            if has_begun(&self.pledge.voter) && electorate?.has_majority(has_begun) {
                self.outputs.push(Output::Campaign);
                return None;
            }
        }
        if !is_complete && now < attempt.deadline {
            return Some(attempt);
        }
        self.pause(now);
        let question = match attempt.phase {
            Phase::Prepare => {
                let founder = Founder {
                    node: &self.pledge.voter.node,
                    parent: self.pledge.lineage.as_ref(),
                    cluster: env.cluster,
                    seeds: if now < self.bootstrap_until {
                        &[]
                    } else {
                        env.seeds
                    },
                    forced: &self.forced,
                    unix_ms: env.unix_ms,
                };
                let plan = quorum::plan(&founder, &attempt.promises)?;
                attempt.phase = Phase::Accept;
                Question::Accept(Proposed { ballot, plan })
            }
            // Unlike in plain Paxos, all who have promised must accept, not only a majority.
            Phase::Accept if is_complete => {
                attempt.phase = Phase::Begin;
                Question::Begin(ballot)
            }
            Phase::Accept | Phase::Begin => return None,
        };
        let promisers = attempt.promises.iter();
        attempt.awaited = promisers
            .map(|promise| promise.voter.node.clone())
            .collect();
        self.ask_all(now, &mut attempt, &question);
        Some(attempt)
    }
}
