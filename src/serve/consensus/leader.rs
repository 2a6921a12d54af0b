//! The coordinator's background work.
//!
//! While this node is the Raft leader, it runs two loops. One writes the records that
//! [`Coordinator`] decides on. The other maintains the Raft membership: it adds a learner for every
//! node that requests a lease, and chooses the voters.
//!
//! The Raft membership is called the *electorate*. A new node enters it as follows:
//!
//! 1. The node requests a lease, and we remember it as a *lease client*.
//! 2. We add it as a *learner*, which receives the log but does not vote.
//! 3. Once it has caught up and joined the map, `choose_voters` may promote it to a voter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{ChangeMembers, Instant as _, ServerState};
use rand::seq::IteratorRandom as _;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::{MemberState, View};
use ringpost_map::bootstrap::MapSnapshot;
use ringpost_map::voters::{Candidate, Electorate, Eligibility, Health, Voter, choose_voters};
use ringpost_map::{Coordinator, PartitionMap};
use ringpost_net::runtime::supervisor::propagate_panic;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::context::{Context, Departure};
use super::instance::{LeaseClient, RaftInstance};
use super::raft_types::{Vote, quietly};

/// Maximum interval between iterations of either loop.
const TICK: Duration = Duration::from_millis(250);
/// Delay after Raft rejects a change.
const RETRY: Duration = Duration::from_millis(50);
/// A node is considered responsive if it responded within this time. Learners receive one heartbeat
/// per second.
const RESPONSIVE_WITHIN: Duration = Duration::from_millis(1500);
/// A voter that has been silent for this long is considered dead, whatever gossip reports.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// A learner is promoted only if it is at most this many entries behind.
const LAG_MAX: u64 = 16;
/// How long to wait for the successor to be elected after starting a leadership transfer.
const TRANSFER_WAIT: Duration = Duration::from_millis(500);
/// Minimum interval between leadership transfer attempts.
const TRANSFER_RETRY: Duration = Duration::from_secs(3);
/// The coordinator steps down if a majority of the voters has not requested a lease for this long.
/// That is three missed renewals, and leaves time for an election before the leases expire.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(6);

/// Runs the coordinator's loops during every term in which this node is the leader. Never returns.
pub(super) async fn run(instance: &RaftInstance, context: &Context) {
    let mut states = instance.raft.server_metrics();
    // Waits until our leadership differs from `before`. A term is identified by the vote that made
    // us the leader, and is `None` while we are not the leader.
    let mut next_term = async |before: &Option<Vote>| loop {
        let term = {
            let state = states.borrow_and_update();
            (state.state == ServerState::Leader).then(|| state.vote.clone())
        };
        if term != *before {
            return term;
        }
        if states.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    // Whenever the term changes, cancel the current work and start over with fresh state.
    let mut term = None;
    loop {
        let leader_term = term.clone().map(|vote| LeaderTerm {
            instance,
            context,
            vote,
            since: Instant::now(),
        });
        let work_future = async {
            match &leader_term {
                Some(leader_term) => leader_term.work().await,
                None => std::future::pending().await,
            }
        };
        term = tokio::select! {
            next = next_term(&term) => next,
            () = work_future => None,
        };
    }
}

/// One of this node's terms as the coordinator.
struct LeaderTerm<'a> {
    instance: &'a RaftInstance,
    context: &'a Context,
    vote: Vote,
    since: Instant,
}

impl LeaderTerm<'_> {
    async fn work(&self) {
        // The first entry of a term commits all earlier entries. Until it is applied, the map may
        // be stale.
        let mut applied = self.instance.store.applied().subscribe();
        let is_current = |state: &MapSnapshot| {
            let position = &state.head.position;
            let leader = &self.vote.leader_id;
            position.term == leader.term && position.leader == leader.node_id
        };
        drop(applied.wait_for(is_current).await);
        tokio::join!(self.run_decisions(), self.maintain_electorate());
    }

    /// Waits for the next iteration of a loop that runs every `period`, or less often in a starved
    /// cluster.
    async fn sleep(&self, period: Duration) {
        let router = &self.context.router;
        let period = router.cluster.slowdown.stretch(period);
        router.clock().sleep_aligned(period).await;
    }

    /// Writes the records that the [`Coordinator`] decides on. Never returns.
    async fn run_decisions(&self) {
        let new = || Coordinator::new(self.context.router.config.node.max_absence);
        let mut coordinator = new();
        let mut views = self.context.network.views.clone();
        let mut applied = self.instance.store.applied().subscribe();
        let mut view = with_ring(&mut views).await;
        loop {
            if views.has_changed().is_ok_and(|has_changed| has_changed) {
                view = with_ring(&mut views).await;
            }
            let map = Arc::clone(&applied.borrow_and_update().map);
            if self.instance.leadership().coordinator.is_none() {
                // Without a quorum, this node may be the one that is cut off, so reset the absence
                // timers.
                coordinator = new();
            }
            let records = {
                let lease_clients = self.instance.lease_clients.borrow();
                let has_lease =
                    |node: &NodeId| lease_clients.get(node).is_some_and(LeaseClient::has_lease);
                let clock = self.context.router.clock();
                coordinator.decide(clock.since_start(), clock.unix_us(), &map, &view, has_lease)
            };
            self.instance.log_entries_if_due();
            if !self.instance.write(records).await {
                sleep(RETRY).await;
                continue;
            }
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = views.changed() => views.mark_changed(),
                () = self.sleep(TICK) => {}
            }
        }
    }

    /// Keeps the voters and learners up to date, and transfers leadership if this node is stopping
    /// or unreachable. Never returns.
    async fn maintain_electorate(&self) {
        let mut applied = self.instance.store.applied().subscribe();
        let mut lease_clients = self.instance.lease_clients.subscribe();
        let mut next_transfer_at = Instant::now();
        loop {
            let state = applied.borrow_and_update().clone();
            let clients = lease_clients.borrow_and_update().clone();
            let view = self.context.network.view();
            let electorate = &state.head.electorate;
            let candidates = self.candidates(electorate, &state.map, &view, &clients);
            // Take at most one action, and then reassess. A leadership transfer takes priority over
            // a membership change.
            let mut delay = TICK;
            if Instant::now() >= next_transfer_at
                && let Some(successor) = self.successor(electorate, &candidates, &clients)
            {
                next_transfer_at = Instant::now() + TRANSFER_RETRY;
                let _ = quietly(self.instance.raft.trigger().transfer_leader(successor)).await;
                sleep(TRANSFER_WAIT).await;
                continue;
            } else if let Some(change) = next_change(electorate, &candidates, &view, &clients) {
                if !self.change(electorate, change, &candidates).await {
                    sleep(RETRY).await;
                }
                continue;
            } else if applied.borrow().head.position != state.head.position
                || candidates
                    .iter()
                    .any(|candidate| candidate.health == Health::Late)
            {
                // There is no notification when a learner catches up, so check again soon.
                delay = RETRY;
            }
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = lease_clients.changed() => {}
                () = self.sleep(delay) => {}
            }
        }
    }

    /// Assesses the health and eligibility of every voter and learner.
    fn candidates(
        &self,
        electorate: &Electorate,
        map: &PartitionMap,
        view: &View,
        lease_clients: &BTreeMap<NodeId, LeaseClient>,
    ) -> Vec<Candidate> {
        let all: BTreeSet<&Voter> = electorate.voters().chain(&electorate.learners).collect();
        let assess = |voter: &Voter| {
            let seen = view.member(&voter.node);
            let member = map.members.get(&voter.node);
            let lease_request = lease_clients
                .get(&voter.node)
                .map(|client| &client.lease_request);
            // Start with Raft's view of the voter's health. If its node now requests leases under
            // another identity, this one is no longer running.
            let is_replaced =
                lease_request.is_some_and(|lease_request| lease_request.voter != *voter);
            let is_down = seen.is_none_or(|seen| seen.state == MemberState::Down);
            let mut health = match self.health(voter) {
                _ if is_replaced => Health::Dead,
                Health::Late if is_down => Health::Dead,
                health => health,
            };
            // A dead voter is merely away if it can return with its log: it has a disk, and any
            // identity that replaced it is only a temporary learner.
            let is_temporary = lease_request.is_some_and(|request| request.is_temporary);
            let keeps_log =
                member.is_some_and(|member| member.has_disk) && (is_temporary || !is_replaced);
            if health == Health::Dead && keeps_log && !electorate.learners.contains(voter) {
                health = Health::Away;
            }
            // Then decide whether it will remain in the cluster, which a promotion requires.
            let stays = lease_request
                .zip(member)
                .is_some_and(|(lease_request, member)| {
                    member.token == lease_request.token && member.has_joined && !member.is_leaving
                });
            let resigns = lease_request.is_some_and(|lease_request| lease_request.resigns);
            let eligibility = if resigns || (health == Health::Dead && member.is_none()) {
                Eligibility::Retires
            } else if stays && !is_temporary && seen.is_some_and(|seen| !seen.draining) {
                Eligibility::Stays
            } else {
                Eligibility::Uncertain
            };
            Candidate {
                voter: voter.clone(),
                zone: seen.and_then(|seen| seen.zone.clone()),
                health,
                eligibility,
            }
        };
        all.into_iter().map(assess).collect()
    }

    /// Derives a node's health from Raft's heartbeat and replication metrics.
    fn health(&self, voter: &Voter) -> Health {
        if *voter == self.instance.voter {
            return Health::Responsive;
        }
        self.instance.metrics(|metrics| {
            let acked_at = metrics
                .heartbeat
                .as_ref()
                .and_then(|all| all.get(voter)?.as_ref());
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|all| all.get(voter)?.as_ref());
            let last = metrics.last_log_index.unwrap_or(0);
            let has_log = matched.is_some_and(|matched| matched.index + LAG_MAX >= last);
            match acked_at.map(|at| at.elapsed()) {
                Some(silence) if silence < RESPONSIVE_WITHIN && has_log => Health::Responsive,
                silence if silence.unwrap_or(self.since.elapsed()) < SILENCE_MAX => Health::Late,
                _ => Health::Dead,
            }
        })
    }

    /// Returns the voter to transfer leadership to, if this node is stopping or unreachable.
    fn successor(
        &self,
        electorate: &Electorate,
        candidates: &[Candidate],
        lease_clients: &BTreeMap<NodeId, LeaseClient>,
    ) -> Option<Voter> {
        let me = &self.instance.voter;
        let mut voters = candidates.iter().filter(|candidate| {
            let votes = electorate
                .sets
                .iter()
                .all(|set| set.contains(&candidate.voter));
            votes && candidate.voter != *me && candidate.health == Health::Responsive
        });
        // Raft only uses the leader's outgoing connections. If this node's peer port is blocked,
        // the voters still receive heartbeats and never start an election, but none of them can
        // renew its lease.
        let has_called = |voter: &Voter| {
            let last_call = lease_clients
                .get(&voter.node)
                .map_or(self.since, |client| client.at.max(self.since));
            voter == me || last_call.elapsed() < UNREACHABLE_AFTER
        };
        let successor = if electorate.has_quorum(has_called) {
            let is_stopping = !matches!(
                *self.context.departure.borrow(),
                Departure::Staying | Departure::Draining
            );
            voters.find(|candidate| is_stopping && candidate.eligibility == Eligibility::Stays)?
        } else {
            let successor = voters.choose(&mut rand::rng())?;
            tracing::warn!(node = %me.node, successor = %successor.voter.node,
                "stepping down as the coordinator: most voters cannot reach this node's peer port");
            successor
        };
        Some(successor.voter.clone())
    }

    /// Changes the Raft membership, and logs any change to the voters. Returns false if Raft
    /// rejected the change.
    async fn change(
        &self,
        before: &Electorate,
        change: ChangeMembers<Voter, ()>,
        candidates: &[Candidate],
    ) -> bool {
        let line = match &change {
            ChangeMembers::ReplaceAllVoters(voters) => Some(describe(before, voters, candidates)),
            _ => None,
        };
        // A demoted voter stays on as a learner, so that it keeps receiving the log and sees the
        // change.
        let changing = self.instance.raft.change_membership(change, true);
        let is_done = quietly(Box::pin(changing)).await.is_ok();
        if let Some(line) = line.filter(|_| is_done) {
            self.context.router.counters().voter_changes.inc();
            tracing::info!(node = %self.context.router.me(), "{line}");
        }
        is_done
    }
}

/// Returns the latest view once its ring has been built, which must not hold up Raft's heartbeats
/// on this thread.
async fn with_ring(views: &mut watch::Receiver<Arc<View>>) -> Arc<View> {
    let view = Arc::clone(&views.borrow_and_update());
    let ring = Arc::clone(&view.ring);
    let building = tokio::task::spawn_blocking(move || _ = LazyLock::force(&ring));
    // Fails only if the runtime is shutting down.
    drop(propagate_panic(building.await));
    view
}

/// Returns the next membership change. Changes to the learners take priority over changes to the
/// voters.
fn next_change(
    electorate: &Electorate,
    candidates: &[Candidate],
    view: &View,
    lease_clients: &BTreeMap<NodeId, LeaseClient>,
) -> Option<ChangeMembers<Voter, ()>> {
    let (voters, earlier) = electorate.sets.split_last()?;
    if !earlier.is_empty() {
        // The previous coordinator left a joint configuration behind. Complete that change.
        return Some(ChangeMembers::ReplaceAllVoters(voters.clone()));
    }
    // Every node that requests leases and is still up should receive the log.
    let is_up = |client: &&LeaseClient| {
        let seen = view.member(&client.lease_request.voter.node);
        client.at.elapsed() < RESPONSIVE_WITHIN
            || seen.is_some_and(|seen| seen.state != MemberState::Down)
    };
    let wanted: BTreeSet<_> = lease_clients
        .values()
        .filter(is_up)
        .map(|client| client.lease_request.voter.clone())
        .collect();
    let is_new = |voter: &&Voter| !voters.contains(voter) && !electorate.learners.contains(voter);
    let added: Vec<_> = wanted.iter().filter(is_new).cloned().collect();
    // Dropping a dead learner is safe, because it requests the log again if it returns.
    let dead = candidates
        .iter()
        .filter(|candidate| candidate.health == Health::Dead);
    let dead = dead.map(|candidate| candidate.voter.clone());
    let is_unneeded = |voter: &Voter| !voters.contains(voter) && !wanted.contains(voter);
    let dropped: BTreeSet<_> = dead.filter(is_unneeded).collect();
    if added.is_empty() && dropped.is_empty() {
        return choose_voters(voters, candidates).map(ChangeMembers::ReplaceAllVoters);
    }
    let both = [
        ChangeMembers::AddNodes(added.into_iter().map(|voter| (voter, ())).collect()),
        ChangeMembers::RemoveNodes(dropped),
    ];
    Some(ChangeMembers::Batch(both.into()))
}

/// Formats the log message for a change to the voters.
fn describe(before: &Electorate, voters: &BTreeSet<Voter>, candidates: &[Candidate]) -> String {
    let reasons = candidates.iter().filter_map(|candidate| {
        let was_voter = before
            .sets
            .first()
            .is_some_and(|set| set.contains(&candidate.voter));
        let reason = match (was_voter, voters.contains(&candidate.voter)) {
            (false, true) => "becomes a voter",
            (true, false) if matches!(candidate.health, Health::Dead | Health::Away) => {
                "has stopped or lost its log"
            }
            (true, false) if candidate.eligibility == Eligibility::Retires => "is leaving",
            (true, false) => "makes room for another zone",
            (true, true) | (false, false) => return None,
        };
        Some(format!("{} {reason}", candidate.voter.node))
    });
    let names: Vec<&str> = voters.iter().map(|voter| voter.node.as_str()).collect();
    let reasons: Vec<String> = reasons.collect();
    format!("the voters are {}: {}", names.join(" "), reasons.join(", "))
}
