//! Bootstrap: how a node obtains a working partition map.
//!
//! Raft needs an initial set of voters, and needs a new one if a majority of the voters lose their
//! logs. Each such set starts a *generation* of the map. A node adopts a peer's map whenever it
//! can. Otherwise, the nodes agree on the next generation in a single-decree Paxos round.
//! `docs/internals/replication.md` specifies the protocol, and `tests/serve/long/models` model-checks it.
//!
//! A bootstrap normally runs as follows:
//!
//! 1. Nodes without a coordinator exchange *reports* in `Hello` requests. A report describes the
//!    sender's map and Raft state. A node that discovers a better map fetches and adopts it.
//! 2. If Raft cannot elect a coordinator and enough nodes are present, one node starts a *ballot*,
//!    a numbered attempt to create the next generation, by sending `Prepare`.
//! 3. Each node stops Raft and responds with a *promise*. The promise contains the node's log, and
//!    commits the node to rejecting lower ballots.
//! 4. The proposer builds a *plan*, the new generation's initial map and voters, from the most
//!    up-to-date log, and sends it in `Accept`.
//! 5. Once every node that promised has accepted, the proposer sends `Start`. The nodes adopt the
//!    plan and start Raft, and the proposer campaigns to become the coordinator.
//!
//! # Terms
//!
//! - *Acceptor state*: what a node must remember across a crash, namely its voter identity, its
//!   map's lineage, and what it has promised and accepted.
//! - *Lineage*: a generation's ID together with those of its ancestors.
//! - *Electorate*: the Raft voters and learners.
//! - *Head*: the last position in a Raft log, together with the electorate at that position.
//! - *Seed*: a peer address from this node's configuration.
//!
//! # Driving the state machine
//!
//! [`Bootstrap`] is one node's state machine. After each call into it, the driver must perform
//! these steps in order:
//!
//! 1. Stop Raft if the [`AcceptorState`] changed. If [`Bootstrap::will_promise`] returns true for a
//!    request, Raft must be stopped before that request is handled.
//! 2. Take the [`Output`]s, and atomically persist the acceptor state and any adopted map.
//! 3. Start Raft if [`Bootstrap::votes`] returns true.
//! 4. Send the response and any requests, including those addressed to the node itself.

mod lineage;
mod messages;
mod quorum;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::lineage::adopt_reason;
pub use self::lineage::{ANCESTORS_MAX, AdoptReason, Lineage};
pub use self::messages::{
    AcceptorState, Ballot, BootstrapRequest, BootstrapResponse, Head, KnownMap, LogPosition,
    MapSnapshot, Plan, Promise, Proposal, Report,
};
use ringpost_base::id::{Generation, NodeId};

use self::quorum::{Participant, Participants, Participation, Proposer};
use super::identity::directory_in;
use super::voters::Voter;
use super::{DirectoryToken, MapId, PartitionMap, Provenance};

/// How long a majority waits for the remaining nodes before it bootstraps without them. A map that
/// has had no coordinator for this long is considered stalled.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each phase of a ballot. Generous enough for a heavily loaded machine.
const PHASE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long to wait for a fetched map before requesting it again.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a report counts as evidence that its sender is participating. Must exceed the round
/// trip of a `Hello` on a heavily loaded machine.
const REPORT_TTL: Duration = Duration::from_secs(5);
/// The minimum interval between two `Hello`s to the same node, per member. All nodes without a
/// coordinator call the same few voters, which need their time for the election.
const HELLO_PER_MEMBER: Duration = Duration::from_millis(25);
/// A node delays its ballot by this much for each node with a lower ID, so that ballots rarely
/// compete.
const BALLOT_STAGGER: Duration = Duration::from_millis(300);
/// After participating in a ballot, a node backs off for one to two times this duration before
/// starting its own. The backoff grows linearly with the round, up to a factor of
/// [`BACKOFF_FACTOR_MAX`], so that even a slow ballot eventually finishes.
const BALLOT_BACKOFF: Duration = Duration::from_secs(1);
const BACKOFF_FACTOR_MAX: u32 = 4;
/// How long the voters have to elect a coordinator before other nodes start sending them `Hello`.
/// Without this delay, every node would contact them at the same moment.
const ELECTION_GRACE: Duration = Duration::from_secs(3);
/// How many peers a node without a coordinator contacts in addition to the seeds or the voters. It
/// picks the nodes that follow it in ID order.
const NEIGHBORS: usize = 2;
/// Only this many seeds, those with the lowest IDs, exchange reports with all the others. One
/// proposer is enough, and a long seed list would otherwise make the first bootstrap quadratic.
const PROPOSERS: usize = 5;
/// How long `ringpost remove --force` and `ringpost bootstrap` stay in effect. They must expire, or
/// they could apply to an unrelated failure much later.
const COMMAND_TTL: Duration = Duration::from_secs(30);

/// Read access to this node's Raft log. Every method returns `None` if the node has no map.
pub trait Log {
    /// Returns the position of the last entry, and the Raft membership at that position.
    fn head(&self) -> Option<Head>;
    /// Returns the state after all entries, committed or not.
    fn latest(&self) -> Option<MapSnapshot>;
    /// Returns the state after the last entry that is known to be committed.
    fn committed(&self) -> Option<MapSnapshot>;
}

/// The state of the clock, gossip and Raft at the time of a call into [`Bootstrap`].
pub struct Environment<'a> {
    /// Monotonic time.
    pub now: Duration,
    pub unix_ms: u64,
    pub process: Generation,
    /// The tokens in this node's data directory. Empty for a diskless node.
    pub tokens: &'a [DirectoryToken],
    /// The cluster ID, if the node has one. Bootstrapping a first generation preserves it, which
    /// matters if the Raft log was lost to file damage.
    pub cluster: Option<u64>,
    /// The other nodes that gossip considers live, sorted by ID.
    pub live: &'a [NodeId],
    /// One element per resolved seed address: the ID of the node at that address, if known.
    pub seeds: &'a [Option<NodeId>],
    pub log: &'a dyn Log,
    /// Whether Raft considers this node the leader. [`Report`] applies a stricter test.
    pub is_coordinator: bool,
    pub has_coordinator: bool,
    /// On the coordinator, the live nodes that are not requesting leases. They may have a different
    /// map, or none.
    pub without_lease: &'a [NodeId],
}

/// An action for the driver to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    Send {
        node: NodeId,
        request: BootstrapRequest,
    },
    /// Replace this node's log with `snapshot`.
    Adopt {
        snapshot: MapSnapshot,
        reason: AdoptReason,
    },
    /// Start an election immediately. This node bootstrapped the generation, and a quorum of its
    /// voters is now running Raft.
    Campaign,
    /// Reject all peers in this generation. It was bootstrapped from an outdated map that does not
    /// know this node's directory, so adopting it would overwrite data.
    Disown(MapId),
}

/// A ballot for which this node is the proposer.
#[derive(Debug)]
struct OwnBallot {
    ballot: Ballot,
    phase: Phase,
    /// The nodes that have not responded in the current phase.
    pending: BTreeSet<NodeId>,
    promises: Vec<Promise>,
    deadline: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Prepare,
    Accept,
    Start,
}

/// A peer's most recent report, and when it arrived.
#[derive(Debug)]
struct LastReport {
    report: Report,
    at: Duration,
}

/// The bootstrap state machine of one node, which acts as both Paxos proposer and acceptor.
#[derive(Debug)]
pub struct Bootstrap {
    acceptor: AcceptorState,
    min_members: usize,
    rng: StdRng,
    outputs: Vec<Output>,
    /// The most recent report from each live peer.
    reports: BTreeMap<NodeId, LastReport>,
    hello_sent_at: BTreeMap<NodeId, Duration>,
    fetched_at: Option<Duration>,
    /// When this node last had a coordinator, started, or adopted a map, whichever is latest.
    settled_at: Duration,
    has_had_coordinator: bool,
    promised_at: Duration,
    /// Since when a ballot has been needed and at least a majority has been available for it.
    quorum_since: Option<Duration>,
    /// Since when this node has been allowed to start that ballot.
    due_since: Option<Duration>,
    backoff_until: Duration,
    attempt: Option<OwnBallot>,
    /// The nodes that an operator has declared permanently lost. See [`Self::force`].
    forced: BTreeSet<NodeId>,
    forced_until: Duration,
    /// Until this time, the first bootstrap does not wait for missing nodes. See
    /// [`Self::bootstrap`].
    skip_waiting_until: Duration,
}

impl Bootstrap {
    /// Creates the state machine from the acceptor state in the data directory, or from a blank
    /// one. `seed` seeds the random number generator.
    pub fn new(now: Duration, acceptor: AcceptorState, min_members: usize, seed: u64) -> Self {
        Self {
            acceptor,
            min_members,
            rng: StdRng::seed_from_u64(seed),
            outputs: Vec::new(),
            reports: BTreeMap::new(),
            hello_sent_at: BTreeMap::new(),
            fetched_at: None,
            settled_at: now,
            has_had_coordinator: false,
            promised_at: now,
            quorum_since: None,
            due_since: None,
            backoff_until: now,
            attempt: None,
            forced: BTreeSet::new(),
            forced_until: now,
            skip_waiting_until: now,
        }
    }

    /// Returns the state that the driver must persist.
    pub fn acceptor(&self) -> &AcceptorState {
        &self.acceptor
    }

    /// Returns true if this node participates in Raft, as a voter or a learner.
    pub fn votes(&self) -> bool {
        self.acceptor.lineage.is_some() && self.acceptor.promised.is_none()
    }

    /// Returns the peer that most recently claimed to be the coordinator of this node's generation.
    pub fn coordinator(&self) -> Option<&NodeId> {
        self.same_generation()
            .filter(|peer| peer.report.is_coordinator)
            .max_by_key(|peer| peer.at)
            .map(|peer| &peer.report.voter.node)
    }

    /// Returns the actions queued since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Gives this node a new voter identity, which is not bound by the old one's votes or promises.
    /// The node keeps its log.
    pub fn become_new_voter(&mut self, unix_ms: u64) {
        let old = &self.acceptor.voter;
        self.acceptor.voter = Voter {
            node: old.node.clone(),
            since: Generation(unix_ms.max(old.since.0 + 1)),
            tag: self.rng.random(),
        };
        self.acceptor.promised = None;
        self.acceptor.accepted = None;
        self.attempt = None;
    }

    /// Records that an operator has abandoned the directories of `nodes`. They count toward the
    /// quorum of the next ballot, and the resulting map lists them as accepted losses.
    pub fn force(&mut self, now: Duration, nodes: BTreeSet<NodeId>) {
        // Each command names a single node, but reaching a quorum may take several, so accumulate
        // them.
        if now >= self.forced_until {
            self.forced.clear();
        }
        self.forced.extend(nodes);
        self.forced_until = now + COMMAND_TTL;
    }

    /// Records that an operator wants the first bootstrap to proceed with the nodes that are
    /// present.
    pub fn bootstrap(&mut self, now: Duration) {
        self.skip_waiting_until = now + COMMAND_TTL;
    }

    /// Returns the number of nodes that the first bootstrap waits for.
    pub fn min_members(&self) -> usize {
        self.min_members
    }

    /// Discards the map so that this node can join another cluster. The caller must drop the log.
    pub fn dissolve(&mut self, unix_ms: u64) {
        self.become_new_voter(unix_ms);
        self.acceptor.lineage = None;
        self.has_had_coordinator = false;
        self.reports.clear();
    }

    /// Returns the members that are running without their data directories. Empty if there is a
    /// coordinator.
    pub fn without_directory(&self, env: &Environment) -> Vec<NodeId> {
        if env.has_coordinator {
            return Vec::new();
        }
        let Some(log) = env.log.committed() else {
            return Vec::new();
        };
        self.participants(&self.report(env))
            .without_directory(&log.map)
    }

    /// Returns this node and the peers in the same generation.
    fn participants<'a>(&'a self, own: &'a Report) -> Participants<'a> {
        let all = self
            .same_generation()
            .map(|peer| &peer.report)
            .chain([own])
            .map(|report| Participant {
                voter: &report.voter,
                process: report.process,
                tokens: &report.tokens,
            });
        Participants::new(all, &self.forced)
    }

    fn map_id(&self) -> Option<MapId> {
        self.acceptor.lineage.as_ref().map(|lineage| lineage.id)
    }

    /// Returns the reports of the peers in this node's generation. If this node has no map, those
    /// are the peers that have none either.
    fn same_generation(&self) -> impl Iterator<Item = &LastReport> {
        let own = self.map_id();
        self.reports
            .values()
            .filter(move |peer| peer.report.map_id() == own)
    }

    /// Returns true if this node is the coordinator and can still reach a quorum. Raft is slow to
    /// notice that voters have promised a ballot or been replaced, whereas their reports show it
    /// immediately.
    fn is_coordinator(&self, env: &Environment) -> bool {
        let may_vote = |voter: &Voter| {
            let report = self.reports.get(&voter.node).map(|peer| &peer.report);
            report.is_none_or(|report| report.voter == *voter && report.promised.is_none())
        };
        env.is_coordinator
            && env
                .log
                .head()
                .is_some_and(|head| head.electorate.has_quorum(may_vote))
    }

    fn report(&self, env: &Environment) -> Report {
        let map = self.acceptor.lineage.clone().zip(env.log.head());
        let is_present = |seed: &Option<NodeId>| {
            seed.as_ref().is_some_and(|node| {
                *node == self.acceptor.voter.node || env.live.binary_search(node).is_ok()
            })
        };
        let lacks_members = env.live.len() + 1 < self.min_members;
        Report {
            voter: self.acceptor.voter.clone(),
            process: env.process,
            tokens: env.tokens.to_vec(),
            awaits_nodes: map.is_none() && (lacks_members || !env.seeds.iter().all(is_present)),
            map: map.map(|(lineage, head)| KnownMap { lineage, head }),
            promised: self.acceptor.promised,
            is_coordinator: self.is_coordinator(env),
            has_coordinator: env.has_coordinator,
            is_stalled: !env.has_coordinator && env.now >= self.settled_at + STRAGGLER_TIMEOUT,
        }
    }

    fn send(&mut self, node: NodeId, request: BootstrapRequest) {
        self.outputs.push(Output::Send { node, request });
    }

    // ---- Handling requests ----

    /// Returns true if handling `request` will produce a promise. The log must be frozen before
    /// such a request is handled.
    pub fn will_promise(&self, env: &Environment, request: &BootstrapRequest) -> bool {
        let BootstrapRequest::Prepare { parent, ballot } = request else {
            return false;
        };
        *parent == self.map_id()
            && self.acceptor.promised < Some(*ballot)
            && !self.is_coordinator(env)
    }

    /// Handles a request from a peer or from this node itself.
    pub fn handle_request(
        &mut self,
        env: &Environment,
        request: BootstrapRequest,
    ) -> BootstrapResponse {
        let will_promise = self.will_promise(env, &request);
        match request {
            BootstrapRequest::Hello(report) => self.handle_report(env, report),
            BootstrapRequest::Fetch => {
                if let Some(committed) = env.log.committed() {
                    let report = self.report(env);
                    return BootstrapResponse::Map { report, committed };
                }
            }
            BootstrapRequest::Prepare { ballot, .. } if will_promise => {
                self.acceptor.promised = Some(ballot);
                self.promised_at = env.now;
                self.back_off(env.now);
                return BootstrapResponse::Promise(Promise {
                    ballot,
                    voter: self.acceptor.voter.clone(),
                    process: env.process,
                    tokens: env.tokens.to_vec(),
                    log: env.log.latest(),
                    accepted: self.acceptor.accepted.clone(),
                });
            }
            BootstrapRequest::Accept(proposed)
                if self.acceptor.promised == Some(proposed.ballot) =>
            {
                let ballot = proposed.ballot;
                self.acceptor.accepted = Some(proposed);
                self.back_off(env.now);
                return BootstrapResponse::Accepted(ballot);
            }
            BootstrapRequest::Start(ballot) => {
                let accepted = self
                    .acceptor
                    .accepted
                    .take_if(|accepted| accepted.ballot == ballot);
                if let Some(Proposal { plan, .. }) = accepted {
                    let reason = match self.acceptor.lineage {
                        None => AdoptReason::First,
                        Some(_) => AdoptReason::Descendant,
                    };
                    let Plan { lineage, first } = Plan::clone(&plan);
                    self.adopt(env, lineage, first, reason);
                    return BootstrapResponse::Started(ballot);
                }
            }
            BootstrapRequest::Prepare { .. } | BootstrapRequest::Accept(_) => {}
        }
        self.rejection(env)
    }

    /// Returns a response that rejects a request and promises nothing.
    pub fn rejection(&self, env: &Environment) -> BootstrapResponse {
        BootstrapResponse::Report(self.report(env))
    }

    /// Prevents this node from starting a ballot for a randomized interval. See [`BALLOT_BACKOFF`].
    fn back_off(&mut self, now: Duration) {
        let round = self.acceptor.promised.map_or(1, |ballot| ballot.round);
        let backoff = BALLOT_BACKOFF
            * u32::try_from(round)
                .unwrap_or(u32::MAX)
                .min(BACKOFF_FACTOR_MAX);
        self.backoff_until = now + backoff.mul_f64(self.rng.random_range(1.0..2.0));
    }

    // ---- Handling reports and responses ----

    /// Handles a peer's report, which may reveal a better map or a higher ballot.
    fn handle_report(&mut self, env: &Environment, report: Report) {
        let node = report.voter.node.clone();
        let now = env.now;
        // Ignore nodes that gossip does not consider live. Gossip admits peers and supplies their
        // addresses.
        if env.live.binary_search(&node).is_err() {
            return;
        }
        // If the peer has a map that we should adopt, fetch it.
        let is_fetching = self.fetched_at.is_some_and(|at| now < at + FETCH_TIMEOUT);
        if !is_fetching && adopt_reason(&self.report(env), &report, env.unix_ms).is_some() {
            self.fetched_at = Some(now);
            self.send(node.clone(), BootstrapRequest::Fetch);
        }
        // If this node promised a ballot but its generation turns out to be working, it rejoins as
        // a new voter. It waits first, because the coordinator may not have noticed yet that the
        // promise cost it the quorum.
        let is_working = report.is_coordinator && now >= self.promised_at + ELECTION_GRACE;
        if is_working && self.acceptor.promised.is_some() && report.map_id() == self.map_id() {
            self.become_new_voter(env.unix_ms);
        }
        // Abandon our ballot if the peer has promised a higher one, unless our plan is already
        // chosen.
        let is_preempted = |attempt: &mut OwnBallot| {
            attempt.phase != Phase::Start && report.promised > Some(attempt.ballot)
        };
        if report.map_id() == self.map_id() && self.attempt.take_if(is_preempted).is_some() {
            self.back_off(now);
        }
        self.reports.insert(node, LastReport { report, at: now });
    }

    fn adopt(
        &mut self,
        env: &Environment,
        lineage: Lineage,
        snapshot: MapSnapshot,
        reason: AdoptReason,
    ) {
        if reason == AdoptReason::Merge {
            // This node may have voted in that generation before. It has since dropped that log, so
            // it must not vote under its old identity.
            self.become_new_voter(env.unix_ms);
        }
        self.acceptor.lineage = Some(lineage);
        self.acceptor.promised = None;
        self.acceptor.accepted = None;
        self.settled_at = env.now;
        self.has_had_coordinator = false;
        self.quorum_since = None;
        self.due_since = None;
        self.hello_sent_at.clear();
        self.forced.clear();
        self.skip_waiting_until = env.now;
        self.attempt
            .take_if(|attempt| attempt.phase != Phase::Start);
        self.outputs.push(Output::Adopt { snapshot, reason });
    }

    /// Handles the response from `node` to one of this node's requests.
    pub fn handle_response(
        &mut self,
        env: &Environment,
        node: &NodeId,
        response: BootstrapResponse,
    ) {
        match response {
            BootstrapResponse::Report(report) => self.handle_report(env, report),
            BootstrapResponse::Map { report, committed } => {
                self.fetched_at = None;
                // Check again, because either node may have changed since the request was sent.
                let reason = adopt_reason(&self.report(env), &report, env.unix_ms);
                if reason.is_some() && self.is_left_behind(env, &report, &committed.map) {
                    self.outputs.push(Output::Disown(committed.map.stamp.map));
                } else if let Some((reason, map)) = reason.zip(report.map.clone()) {
                    self.adopt(env, map.lineage, committed, reason);
                    let at = env.now;
                    self.reports.insert(node.clone(), LastReport { report, at });
                }
            }
            BootstrapResponse::Promise(promise) => {
                if let Some(attempt) = &mut self.attempt
                    && attempt.phase == Phase::Prepare
                    && attempt.ballot == promise.ballot
                    && attempt.pending.remove(node)
                {
                    attempt.promises.push(promise);
                }
            }
            BootstrapResponse::Accepted(ballot) => self.record_ack(node, ballot, Phase::Accept),
            BootstrapResponse::Started(ballot) => self.record_ack(node, ballot, Phase::Start),
        }
    }

    /// Returns true if the `later` map may be missing records and does not know this node's
    /// directory.
    fn is_left_behind(&self, env: &Environment, report: &Report, later: &PartitionMap) -> bool {
        if env.tokens.is_empty() {
            return false;
        }
        let Some(own) = env.log.committed() else {
            return false;
        };
        let voter = &self.acceptor.voter;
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

    /// Records a node's acknowledgment of a phase of this node's ballot.
    fn record_ack(&mut self, node: &NodeId, ballot: Ballot, phase: Phase) {
        if let Some(attempt) = &mut self.attempt
            && (attempt.ballot, attempt.phase) == (ballot, phase)
        {
            attempt.pending.remove(node);
        }
    }

    // ---- Discovery and ballots ----

    /// Performs any work that is due. Call this on every tick, and after every request, response or
    /// change to the [`Environment`].
    pub fn poll(&mut self, env: &Environment) {
        let now = env.now;
        let is_live = |node: &NodeId| env.live.binary_search(node).is_ok();
        self.reports
            .retain(|node, peer| now < peer.at + REPORT_TTL && is_live(node));
        self.hello_sent_at.retain(|node, _| is_live(node));
        if env.has_coordinator {
            self.settled_at = now;
            self.has_had_coordinator = true;
        }
        if now >= self.forced_until {
            self.forced.clear();
        }
        self.send_hellos(env);
        match self.attempt.take() {
            Some(attempt) => self.attempt = self.advance(env, attempt),
            None => self.consider_ballot(env),
        }
    }

    fn neighbors<'a>(&self, env: &Environment<'a>) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let lower = env
            .live
            .partition_point(|node| *node < self.acceptor.voter.node);
        let (lower, higher) = env.live.split_at(lower);
        higher.iter().chain(lower).take(NEIGHBORS)
    }

    /// Returns the live seeds that a node without a map contacts. See [`PROPOSERS`].
    fn seeds_to_contact<'a>(
        &self,
        env: &Environment<'a>,
    ) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let seeds = env.seeds.iter().flatten();
        let live = seeds.filter(|seed| env.live.binary_search(seed).is_ok());
        let live: BTreeSet<_> = live.collect();
        let lower = live.range::<NodeId, _>(..&self.acceptor.voter.node).count();
        let may_propose = lower < PROPOSERS || env.now < self.skip_waiting_until;
        live.into_iter()
            .take(if may_propose { usize::MAX } else { PROPOSERS })
    }

    /// Sends this node's report to peers that may have a better map or are needed for a ballot. The
    /// interval grows the longer the node goes without a coordinator.
    fn send_hellos(&mut self, env: &Environment) {
        let search_time = env.now.saturating_sub(self.settled_at);
        // Choose the recipients. A coordinator contacts only the nodes that are not requesting
        // leases.
        let mut nodes = env.without_lease.to_vec();
        if !env.has_coordinator {
            let best = self.best_head(env);
            let voters = best.map(|head| head.electorate.voting_nodes());
            let is_voter = |voters: &Vec<NodeId>| voters.contains(&self.acceptor.voter.node);
            // Shortly after losing a coordinator, only voters contact each other, since an
            // election will probably resolve the problem.
            let awaits_election = self.has_had_coordinator && search_time < ELECTION_GRACE;
            if !awaits_election {
                nodes.extend(self.neighbors(env).cloned());
            }
            // Contact the seeds if we know of no map at all, or if we are a voter with a disk and
            // are no longer waiting for an election.
            let is_durable_voter = !env.tokens.is_empty() && voters.as_ref().is_some_and(is_voter);
            if voters.is_none() {
                nodes.extend(self.seeds_to_contact(env).cloned());
            } else if is_durable_voter && !awaits_election {
                nodes.extend(env.seeds.iter().flatten().cloned());
            }
            if let Some(voters) = voters
                && (!awaits_election || is_voter(&voters))
            {
                nodes.extend(voters);
            }
        }
        // Send at most one `Hello` per node and interval.
        let interval = Duration::from_millis(match search_time.as_secs() {
            _ if env.has_coordinator => 500,
            0 => 100,
            1..5 => 250,
            _ => 1000,
        });
        let members = u32::try_from(env.live.len()).unwrap_or(u32::MAX);
        let interval = interval.max((HELLO_PER_MEMBER * members).min(REPORT_TTL / 2));
        for node in nodes {
            let is_due = self
                .hello_sent_at
                .get(&node)
                .is_none_or(|at| env.now >= *at + interval);
            if is_due && env.live.binary_search(&node).is_ok() {
                self.hello_sent_at.insert(node.clone(), env.now);
                self.send(node, BootstrapRequest::Hello(self.report(env)));
            }
        }
    }

    /// Returns the end of the most up-to-date log reported in this generation, including this
    /// node's own.
    fn best_head(&self, env: &Environment) -> Option<Head> {
        let others = self
            .same_generation()
            .filter_map(|peer| peer.report.map.as_ref());
        others
            .map(|map| map.head.clone())
            .chain(env.log.head())
            .max_by(|one, other| one.position.cmp(&other.position))
    }

    /// Returns how many of the required nodes would participate in a ballot. Also returns `TooFew`
    /// if no ballot is needed.
    fn participation(&self, env: &Environment) -> Participation {
        let own = self.report(env);
        let all_reports = || {
            self.same_generation()
                .map(|peer| &peer.report)
                .chain([&own])
        };
        if all_reports().any(|report| report.is_coordinator) {
            return Participation::TooFew;
        }
        let participants = self.participants(&own);
        // There is no map, so this would be the first generation. It must not be bootstrapped if
        // any reachable node has a map.
        let Some(Head {
            electorate,
            position,
        }) = self.best_head(env)
        else {
            let has_min_members = env.live.len() + 1 >= self.min_members;
            let has_neighbor_reports = self
                .neighbors(env)
                .all(|node| self.reports.contains_key(node));
            let knows_map = self.reports.values().any(|peer| peer.report.map.is_some());
            // Seed lists can differ between nodes, and every node's list must be complete.
            let is_waiting =
                participants.have_disks() && all_reports().any(|report| report.awaits_nodes);
            return if !has_neighbor_reports || knows_map {
                Participation::TooFew
            } else if env.now < self.skip_waiting_until {
                Participation::All
            } else if !has_min_members || is_waiting {
                Participation::TooFew
            } else {
                participants.among_seeds(env.seeds)
            };
        };
        // A map exists. It needs a new generation only if too few of its voters can still vote.
        let still_votes = |voter: &Voter| {
            all_reports().any(|report| report.voter == *voter && report.promised.is_none())
        };
        if electorate.has_quorum(still_votes) {
            // Raft can still elect a coordinator on its own.
            return Participation::TooFew;
        }
        // Only the most up-to-date log shows which directories are stale, so leave the ballot to a
        // node that has it. A failed ballot is not harmless, because its promises are irrevocable.
        let is_sufficient = |log: &MapSnapshot| {
            log.head.position == position || !participants.have_disks() || !self.forced.is_empty()
        };
        let Some(log) = env.log.latest().filter(is_sufficient) else {
            return Participation::TooFew;
        };
        let has_all_seeds = participants.among_seeds(env.seeds) == Participation::All;
        match participants.among_voters(&electorate, &log.map) {
            // This may be an old copy of a directory, taken when the cluster was smaller. Give the
            // seeds time to report a newer log.
            Participation::All
                if participants.have_disks() && !has_all_seeds && self.forced.is_empty() =>
            {
                Participation::Majority
            }
            // The generation has a coordinator that this node cannot reach.
            Participation::Majority if all_reports().any(|report| report.has_coordinator) => {
                Participation::TooFew
            }
            participation => participation,
        }
    }

    /// Starts a ballot if one is needed, enough nodes would participate, and it is this node's
    /// turn.
    fn consider_ballot(&mut self, env: &Environment) {
        let now = env.now;
        let participation = self.participation(env);
        if participation == Participation::TooFew {
            self.quorum_since = None;
            self.due_since = None;
            return;
        }
        // If only a majority is present, give the remaining nodes time to appear.
        let quorum_since = *self.quorum_since.get_or_insert(now);
        if participation == Participation::Majority && now < quorum_since + STRAGGLER_TIMEOUT {
            self.due_since = None;
            return;
        }
        // Wait for our turn: one `BALLOT_STAGGER` for each participant with a lower ID, up to five.
        let me = &self.acceptor.voter.node;
        let nodes: BTreeSet<NodeId> = self
            .same_generation()
            .map(|peer| &peer.report.voter.node)
            .chain([me])
            .cloned()
            .collect();
        let delay: Duration = nodes
            .iter()
            .take(5)
            .take_while(|node| *node != me)
            .map(|_| BALLOT_STAGGER)
            .sum();
        if now < (*self.due_since.get_or_insert(now) + delay).max(self.backoff_until) {
            return;
        }
        // Start a ballot that outranks every promise we know of.
        let highest = self
            .same_generation()
            .map(|peer| peer.report.promised)
            .chain([self.acceptor.promised])
            .max()
            .flatten();
        let ballot = Ballot {
            round: highest.map_or(1, |ballot| ballot.round + 1),
            name: self.rng.random(),
        };
        let parent = self.map_id();
        let mut attempt = OwnBallot {
            ballot,
            phase: Phase::Prepare,
            pending: nodes,
            promises: Vec::new(),
            deadline: now + PHASE_TIMEOUT,
        };
        self.start_phase(
            now,
            &mut attempt,
            &BootstrapRequest::Prepare { parent, ballot },
        );
        self.attempt = Some(attempt);
    }

    /// Starts a phase by sending `request` to every pending node.
    fn start_phase(&mut self, now: Duration, attempt: &mut OwnBallot, request: &BootstrapRequest) {
        attempt.deadline = now + PHASE_TIMEOUT;
        for node in &attempt.pending {
            self.send(node.clone(), request.clone());
        }
    }

    /// Moves a ballot to its next phase if the current one is over. Returns `None` once the ballot
    /// has succeeded or failed.
    fn advance(&mut self, env: &Environment, mut attempt: OwnBallot) -> Option<OwnBallot> {
        let now = env.now;
        let ballot = attempt.ballot;
        let is_complete = attempt.pending.is_empty();
        // The ballot has succeeded once we and a majority of the new voters have started.
        if attempt.phase == Phase::Start {
            let has_started = |voter: &Voter| !attempt.pending.contains(&voter.node);
            let electorate = env.log.head().map(|head| head.electorate);
            if has_started(&self.acceptor.voter) && electorate?.has_quorum(has_started) {
                self.outputs.push(Output::Campaign);
                return None;
            }
        }
        // Otherwise, a phase ends when every node has responded or the deadline passes.
        if !is_complete && now < attempt.deadline {
            return Some(attempt);
        }
        self.back_off(now);
        let request = match attempt.phase {
            Phase::Prepare => {
                let proposer = Proposer {
                    node: &self.acceptor.voter.node,
                    parent: self.acceptor.lineage.as_ref(),
                    cluster: env.cluster,
                    seeds: if now < self.skip_waiting_until {
                        &[]
                    } else {
                        env.seeds
                    },
                    forced: &self.forced,
                    unix_ms: env.unix_ms,
                };
                let plan = quorum::plan(&proposer, &attempt.promises)?;
                attempt.phase = Phase::Accept;
                BootstrapRequest::Accept(Proposal { ballot, plan })
            }
            // Unlike in standard Paxos, every node that promised must accept, not just a majority.
            Phase::Accept if is_complete => {
                attempt.phase = Phase::Start;
                BootstrapRequest::Start(ballot)
            }
            Phase::Accept | Phase::Start => return None,
        };
        // Only the nodes that promised take part in the later phases.
        attempt.pending = attempt
            .promises
            .iter()
            .map(|promise| promise.voter.node.clone())
            .collect();
        self.start_phase(now, &mut attempt, &request);
        Some(attempt)
    }
}
