//! This node's view of the cluster: its members, the links to them, quorum status, and progress in
//! joining or leaving.
//!
//! Most of this state is an immutable `Topology`, which any thread can read without locking. To
//! change it, the router builds a replacement with one of the `with_*` methods and passes it to
//! `publish`, which swaps it in and then has the shards apply it.
//!
//! # Terms
//!
//! - A *view* is the list of members according to gossip. A member that stops responding is first
//!   *suspect*, and keeps its link. It loses the link once it is *down*.
//! - A *generation* distinguishes one run of a node's process from the next.
//! - A member is *lost* when its link is removed or replaced, for example after a restart.
//! - A *reader* is a session or node that has registered with a stream's owner to receive messages.
//!   A *routing* identifies the owner table and ring that a node uses to find those owners. Nodes
//!   announce each routing for which they have registered their readers, so that a new owner can
//!   tell when it knows them all.
//! - A *shortfall* is a node's count of under-replicated streams.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::Digest;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_common::config::MinReplicas;
use ringpost_common::error::Outcome;
use ringpost_common::metrics::counters::Counters;
use ringpost_common::rpc::Rpc;
use ringpost_map::identity::PeerFilter;
use ringpost_map::{EntryChange, EntryChanges, MapState, Record};
use ringpost_messaging::feed::LostNodes;
use ringpost_messaging::subsystem::{Links as _, PeerRequest};
use ringpost_net::peer::Slowdown;
use ringpost_protocol::api::sessions::{SessionAction, SessionCommand};
use ringpost_protocol::link::missed::ReplayBuffer;
use ringpost_protocol::link::{HOPS_MAX, Link, PeerId, Request, Routing, UnderReplicated};
use ringpost_replication::{OwnerTable, Owners, Registered, Shortfall};

use super::config::RouterConfig;
use super::continuation::{Continuation, Waiter};
use super::majority::Majority;
use super::peer_link::PeerLink;
use super::proposals::Proposals;
use super::reports::{self, OwnReport, ReplicationReports};
use super::takeover::Takeover;
use super::topology::Topology;
use crate::clock::NodeClock;

/// How long a report may stay in a link's queue. Reports are not repeated, so this is far longer
/// than a link can stall without being reopened.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Cluster state shared by all shards. No method locks a shard, so all of them are safe to call
/// while holding a shard lock.
#[derive(Debug)]
pub struct Cluster {
    me: NodeId,
    clock: NodeClock,
    counters: Arc<Counters>,
    settings: ClusterSettings,
    topology: ArcSwap<Topology>,
    /// Number of topology changes that some shard has yet to apply.
    changes_in_progress: AtomicUsize,
    majority: Majority,
    pub slowdown: Slowdown,
    takeover: Takeover,
    proposals: Proposals,
    reports: ReplicationReports,
    is_draining: AtomicBool,
    rejects_writes: AtomicBool,
    /// Set when a node that is considered down sends requests. Its registrations must be cleaned up
    /// even if no new view arrives.
    saw_down_node: AtomicBool,
    /// Session commands to replay to lost members when they return.
    missed: Mutex<ReplayBuffer>,
    lost_nodes: Mutex<LostNodes>,
    peer_filter: Mutex<PeerFilter>,
}

#[derive(Debug, Clone, Copy)]
struct ClusterSettings {
    min_replicas: MinReplicas,
    request_timeout: Duration,
    peer_window: usize,
    peer_queue_bytes_max: usize,
}

/// A request that could not be queued on a link.
#[derive(Debug)]
pub(super) struct NotSent {
    /// Boxed so that this rare error does not enlarge every request's `Result`.
    pub then: Option<Box<Continuation>>,
    pub outcome: Outcome,
}

impl Cluster {
    /// Creates the initial state, which has no links and no partition map.
    pub(super) fn new(
        view: Arc<View>,
        config: &RouterConfig,
        clock: NodeClock,
        counters: Arc<Counters>,
    ) -> Self {
        let owners = Arc::new(Owners::new(view.partitions));
        let limits = &config.node.limits;
        Self {
            me: view.me.clone(),
            peer_filter: Mutex::new(PeerFilter::new(config.node.data_dir.is_some())),
            settings: ClusterSettings {
                min_replicas: config.streams.replication.min_replicas,
                request_timeout: limits.request_timeout,
                peer_window: limits.peer_window,
                peer_queue_bytes_max: limits.peer_queue_bytes_max,
            },
            topology: ArcSwap::from_pointee(Topology::without_links(
                view,
                MapState::default(),
                &owners,
            )),
            changes_in_progress: AtomicUsize::new(0),
            majority: Majority::new(clock.since_start()),
            slowdown: Slowdown::default(),
            takeover: Takeover::default(),
            proposals: Proposals::default(),
            reports: ReplicationReports::default(),
            is_draining: AtomicBool::new(false),
            rejects_writes: AtomicBool::new(false),
            saw_down_node: AtomicBool::new(false),
            missed: Mutex::default(),
            lost_nodes: Mutex::default(),
            clock,
            counters,
        }
    }

    // ---- Topology -------------------------------------------------------------------------------

    /// Returns the current topology without blocking.
    pub fn topology(&self) -> Guard<Arc<Topology>> {
        self.topology.load()
    }

    /// Builds the topology for a new view, with fresh links to members that joined or restarted.
    pub(super) fn with_view(&self, view: Arc<View>) -> Arc<Topology> {
        let old = self.topology();
        // A link is tied to the generations of both endpoints, so replace it if either changes.
        let generation = |view: &View| view.me().map(|me| me.generation);
        let is_same_process = generation(&old.view) == generation(&view);
        let link_to = |member: &Member| {
            if member.id == self.me || member.state == MemberState::Down {
                return None;
            }
            let known = old
                .link(&member.id)
                .filter(|link| is_same_process && link.is_for(member));
            Some(known.cloned().unwrap_or_else(|| {
                let link = Link::new(
                    self.settings.peer_window,
                    self.settings.peer_queue_bytes_max,
                );
                Arc::new(PeerLink::new(member, link, Arc::clone(&self.counters)))
            }))
        };
        Arc::new(Topology {
            links: view.members.iter().map(link_to).collect(),
            ..Topology::without_links(view, old.map_state.clone(), &old.owners)
                .routed_by(old.placement.newer_owners.clone())
        })
    }

    /// Records the lease in `map_state` and builds the resulting topology. Returns `None` if only
    /// the lease changed.
    pub(super) fn with_map_state(&self, map_state: MapState) -> Option<Arc<Topology>> {
        self.majority.set_lease(map_state.lease_until);
        let old = self.topology();
        let is_same = Arc::ptr_eq(&old.map_state.map, &map_state.map)
            && old.map_state.has_same_role(&map_state);
        (!is_same).then(|| {
            Arc::new(Topology {
                links: old.links.clone(),
                ..Topology::without_links(Arc::clone(&old.view), map_state, &old.owners)
                    .routed_by(old.placement.newer_owners.clone())
            })
        })
    }

    /// Builds a topology that routes by a peer's owner table, or by this node's own map if `table`
    /// is `None`.
    pub(super) fn with_owners(&self, table: Option<Arc<OwnerTable>>) -> Arc<Topology> {
        let old = self.topology();
        let new =
            Topology::without_links(Arc::clone(&old.view), old.map_state.clone(), &old.owners);
        Arc::new(Topology {
            links: old.links.clone(),
            ..new.routed_by(table)
        })
    }

    /// Publishes a topology and returns the previous one. `apply` receives the previous topology
    /// too, and must propagate the change to the shards.
    pub(super) fn publish(
        &self,
        new: &Arc<Topology>,
        apply: impl FnOnce(&Topology),
    ) -> Arc<Topology> {
        self.changes_in_progress.fetch_add(1, Ordering::AcqRel);
        let min_replicas_before = self.min_replicas();
        let old = self.topology.swap(Arc::clone(new));
        let min_replicas = self.min_replicas();
        if min_replicas != min_replicas_before {
            let members = new.placement.staying;
            let absent = new.placement.absent;
            tracing::info!(node = %self.me, min_replicas, members, absent, "the effective value of --min-replicas auto changed");
        }
        apply(&old);
        self.changes_in_progress.fetch_sub(1, Ordering::AcqRel);
        old
    }

    /// Returns whether `topology` is current and every shard has applied it.
    pub(super) fn is_applied(&self, topology: &Arc<Topology>) -> bool {
        Arc::ptr_eq(&self.topology(), topology)
            && self.changes_in_progress.load(Ordering::Acquire) == 0
    }

    /// Records the membership changes in a new view. Returns the links to lost members, which the
    /// caller must close.
    pub(super) fn note_new_view(&self, old: &Topology, new: &Topology) -> Vec<Arc<PeerLink>> {
        if new.view.accepted {
            self.takeover.join();
        }
        // Count the members that have become suspect since the previous view.
        let is_suspect = |member: &Member| member.state == MemberState::Suspect;
        let was_suspect = |member: &Member| old.view.member(&member.id).is_some_and(is_suspect);
        let suspicions = new
            .view
            .members
            .iter()
            .filter(|member| is_suspect(member) && !was_suspect(member));
        self.counters.suspicions.inc_by(suspicions.count() as u64);
        let now = self.clock.since_start();
        // Find the links that the new topology has dropped or replaced.
        let mut lost = Vec::new();
        for link in old.links() {
            let current = new.link(link.node());
            if current.is_none() {
                locked(&self.missed).mark_down(now, link.member.clone());
            }
            if current.is_none_or(|current| !Arc::ptr_eq(current, link)) {
                self.reports.forget(link.node());
                // A node that drained has already reported the end of each of its sessions.
                if old
                    .view
                    .member(link.node())
                    .is_some_and(|member| !member.leaving)
                {
                    locked(&self.lost_nodes).lose(now, link.member.clone());
                }
                lost.push(Arc::clone(link));
            }
        }
        lost
    }

    /// Removes and returns the nodes that have been lost for some time as of `now`, and have
    /// neither returned nor drained.
    pub(super) fn take_dead_nodes(&self, now: Duration) -> Vec<PeerId> {
        let topology = self.topology();
        // Check each loss against the current view before reporting it. A busy node skips views and
        // may declare a slow peer down, so we may only learn afterward that the peer is still up,
        // or that it was draining.
        let is_refuted = |peer: &PeerId| {
            let member = topology.view.member(&peer.node);
            let member = member.filter(|member| member.generation == peer.generation);
            member.is_some_and(|member| member.state != MemberState::Down || member.leaving)
        };
        locked(&self.lost_nodes).take_dead(now, !self.has_quorum(), is_refuted)
    }

    /// Records that `peer` sent requests.
    pub(super) fn note_requests_from(&self, peer: &NodeId) {
        if self.topology().link(peer).is_none() {
            self.saw_down_node.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a node that is considered down has sent requests since the last call.
    pub(super) fn take_saw_down_node(&self) -> bool {
        self.saw_down_node.swap(false, Ordering::Relaxed)
    }

    /// Returns whether this node has a quorum, and no cleanup or report is waiting for a tick.
    pub(super) fn is_idle(&self) -> bool {
        self.has_quorum() && !self.saw_down_node.load(Ordering::Relaxed) && self.reports.are_sent()
    }

    /// Returns the sorted IDs of all live members, including this node.
    pub fn live_nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self
            .topology()
            .links()
            .map(|link| link.node().clone())
            .collect();
        nodes.push(self.me.clone());
        nodes.sort();
        nodes
    }

    // ---- Requests -------------------------------------------------------------------------------

    /// Queues a request for another node.
    ///
    /// # Errors
    /// Fails if there is no usable link or its queue is full. See [`PeerRequest`] for the outcomes.
    pub(super) fn send(
        &self,
        topology: &Topology,
        request: PeerRequest<Continuation>,
    ) -> Result<(), NotSent> {
        let PeerRequest {
            to,
            mut request,
            then,
            deadline,
            waits_for_connection,
            may_defer,
        } = request;
        let outcome = if waits_for_connection {
            Outcome::Unreachable
        } else {
            Outcome::Busy
        };
        let not_sent = |then: Option<Continuation>| NotSent {
            then: then.map(Box::new),
            outcome,
        };
        let mut link = topology
            .link(&to)
            .filter(|link| waits_for_connection || link.is_connected());
        // Limit hops, because an envelope could loop while nodes disagree about ownership.
        if let Request::Envelope(envelope) = &mut request {
            link = link.filter(|_| envelope.hops < HOPS_MAX);
            envelope.hops = envelope.hops.saturating_add(1);
        }
        let Some(link) = link else {
            return Err(not_sent(then));
        };
        let deadline = self.clock.instant_at(deadline);
        let pushed = if may_defer {
            link.defer(request, then, deadline)
        } else {
            link.push(request, then, deadline)
        };
        pushed.map_err(not_sent)
    }

    /// Queues a best-effort request that needs no reply. Hands the request back if the link is down
    /// or its queue is half full.
    pub(super) fn offer(
        &self,
        topology: &Topology,
        to: &NodeId,
        request: Request,
    ) -> Option<Request> {
        let Some(link) = topology.link(to).filter(|_| topology.has_capacity(to)) else {
            return Some(request);
        };
        // This only fails if other threads fill half the queue in the meantime, and the link counts
        // such failures.
        let deadline = self.clock.now() + self.settings.request_timeout;
        let _ = link.push(request, None, deadline);
        None
    }

    /// Sends a request that needs no reply to every connected peer.
    pub(super) fn notify_all_peers(&self, request: &Request) {
        let deadline = self.clock.now() + self.settings.request_timeout;
        for link in self.topology().links() {
            notify(link, request.clone(), deadline);
        }
    }

    // ---- Joining and leaving --------------------------------------------------------------------

    /// Starts a new cluster with this node as its first member. Joining an existing cluster happens
    /// instead when a view accepts this node.
    pub fn bootstrap(&self) {
        self.takeover.join();
    }

    /// Returns whether this node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.takeover.has_joined()
    }

    /// Returns whether this node has, at any point since joining, taken over all of its partitions.
    pub fn has_taken_over(&self) -> bool {
        self.takeover.is_complete()
    }

    /// Returns whether this node is shutting down and no longer accepts sessions.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    pub(super) fn start_draining(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    /// Returns whether a backend's write could no longer be saved before this node stops.
    pub fn rejects_writes(&self) -> bool {
        self.rejects_writes.load(Ordering::Relaxed)
    }

    /// Rejects the writes of the HTTP API, the outbox and every handle for the rest of a drain.
    pub fn start_rejecting_writes(&self) {
        self.rejects_writes.store(true, Ordering::Relaxed);
    }

    /// Locks the filter that decides which peers belong to this cluster.
    pub fn peer_filter(&self) -> MutexGuard<'_, PeerFilter> {
        locked(&self.peer_filter)
    }

    /// Returns the number of replicas currently required to accept a message.
    pub fn min_replicas(&self) -> usize {
        self.topology()
            .placement
            .min_replicas(self.settings.min_replicas)
    }

    /// Returns whether enough members are up to satisfy `--min-replicas`.
    pub(crate) fn has_min_replicas(&self) -> bool {
        let placement = &self.topology().placement;
        placement.absent == 0 || placement.live() >= self.min_replicas()
    }

    /// Returns whether the remaining members could satisfy `--min-replicas` without this node.
    pub fn others_can_store(&self) -> bool {
        let topology = self.topology();
        let others = topology
            .view
            .members
            .iter()
            .filter(|member| member.id != self.me);
        others.filter(|member| member.can_own()).count() >= self.min_replicas()
    }

    // ---- Quorum and the partition map -----------------------------------------------------------

    /// Returns whether this node has a quorum: it has joined the map, holds a lease, and sees a
    /// majority of the voters.
    pub fn has_quorum(&self) -> bool {
        self.has_quorum_in(&self.topology(), self.clock.since_start())
    }

    /// Like [`Self::has_quorum`], for callers that already have the topology and the time.
    pub(super) fn has_quorum_in(&self, topology: &Topology, now: Duration) -> bool {
        topology.map_state.incarnation.is_some()
            && topology.placement.sees_quorum
            && self.majority.has_lease(now)
    }

    /// Returns whether this node has been without a quorum for several seconds.
    pub fn is_cut_off(&self) -> bool {
        self.majority.is_cut_off()
    }

    /// Samples the quorum status and logs transitions. Returns `true` if it changed.
    pub(super) fn observe_quorum(&self) -> bool {
        let was_cut_off = self.is_cut_off();
        let was_reached = self.majority.was_ever_reached();
        let has_changed = self
            .majority
            .observe(self.clock.since_start(), self.has_quorum());
        let voters = &self.topology().map_state.voters;
        match (was_cut_off, self.is_cut_off()) {
            // A draining node resigns as a voter deliberately.
            (false, true) if self.is_draining() => {}
            (false, true) if !was_reached => tracing::info!(node = %self.me, ?voters,
                "waiting for a quorum: this node cannot store messages until a majority of the voters has started"),
            (false, true) => tracing::warn!(node = %self.me, ?voters,
                "lost quorum: this node cannot store messages until a majority of the voters is reachable"),
            (true, false) => tracing::info!(node = %self.me, "this node has a quorum"),
            _ => {}
        }
        has_changed
    }

    pub(super) fn propose(&self, change: EntryChange) {
        self.proposals.push(change);
    }

    /// Takes all pending proposals as a single record to submit to the partition map.
    pub fn take_proposals(&self) -> Option<Record> {
        let unix_us = self.clock.unix_us();
        let all = self.proposals.take();
        (!all.is_empty()).then_some(Record::Entries(EntryChanges { unix_us, all }))
    }

    /// Waits until [`Self::take_proposals`] may return a record.
    pub async fn wait_for_proposals(&self) {
        self.proposals.wait().await;
    }

    // ---- Reports between nodes ------------------------------------------------------------------

    /// Returns the live peers that route by a newer owner table, newest first. The list is empty
    /// while this node has a quorum, because Raft then delivers the map.
    pub(super) fn peers_ahead(&self, topology: &Topology) -> Vec<NodeId> {
        if self.has_quorum() {
            return Vec::new();
        }
        let mut peers = self.reports.ahead_of(topology.routing().owners);
        peers.retain(|peer| topology.link(peer).is_some());
        peers
    }

    /// Returns how far the other nodes have progressed in registering their readers with the owners
    /// in `topology`.
    pub(super) fn readers_registered(&self, topology: &Topology) -> Registered {
        // A starting node has no links yet, but other nodes may still have readers.
        if !self.has_joined() || !self.peers_ahead(topology).is_empty() {
            return Registered::default();
        }
        self.reports
            .registered_at(topology.links().map(|link| link.node()), topology.routing())
    }

    /// Records that this node has sent its reader registrations for `routing`, and reports that to
    /// its peers.
    pub(super) fn note_own_readers(&self, routing: Routing) {
        self.report(&self.reports.own_routing, routing);
    }

    /// Updates one of this node's reports, and sends it to all peers if that is due.
    fn report<R: Rpc + Copy + PartialEq>(&self, own: &Mutex<OwnReport<R>>, report: R) {
        let topology = self.topology();
        let interval = reports::interval(topology.links.len(), &self.slowdown);
        locked(own).update(report, self.clock.since_start(), interval, || {
            let deadline = self.clock.now() + REPORT_TIMEOUT;
            let has_failed = |link: &&Arc<PeerLink>| !notify(link, Request::call(report), deadline);
            topology.links().filter(has_failed).count() == 0
        });
    }

    /// Sends this node's reports to `node`, which may have missed or discarded them.
    pub(super) fn resend_reports(&self, node: &NodeId) {
        if let Some(link) = self.topology().link(node) {
            self.resend(&self.reports.own_routing, link);
            self.resend(&self.reports.own_shortfall, link);
        }
    }

    fn resend<R: Rpc + Copy + PartialEq>(&self, own: &Mutex<OwnReport<R>>, link: &PeerLink) {
        // Hold the lock while queuing, so that an older report cannot overtake a newer one.
        let mut own = locked(own);
        let deadline = self.clock.now() + REPORT_TIMEOUT;
        if let Some(report) = own.latest()
            && !notify(link, Request::call(report), deadline)
        {
            own.mark_unsent();
        }
    }

    pub(super) fn note_readers_of(&self, node: &NodeId, routing: Routing) {
        self.reports.registered(node, routing);
    }

    /// Reports this node's under-replicated stream count for `ring` to its peers.
    pub(super) fn report_shortfall(&self, ring: Digest, shortfall: Shortfall) {
        if shortfall.has_taken_over && self.has_joined() {
            self.takeover.complete();
        }
        let streams = shortfall.under_replicated();
        let report = UnderReplicated { streams, ring };
        self.report(&self.reports.own_shortfall, report);
    }

    pub(super) fn note_shortfall_of(&self, node: &NodeId, report: UnderReplicated) {
        self.reports.receive(node, report);
    }

    /// Returns the under-replicated stream count that another member last reported.
    ///
    /// After a ring change, this is 1 until the member reports again. It is 0 for a member that is
    /// down, because other nodes have taken over its streams.
    pub(super) fn under_replicated_at(&self, node: &NodeId) -> u64 {
        let topology = self.topology();
        let reported = |_| {
            self.reports
                .streams_at(node, topology.view.ring.digest)
                .unwrap_or(1)
        };
        topology.link(node).map_or(0, reported)
    }

    // ---- Session commands for members that are down ---------------------------------------------

    /// Retains a session command for members that are down. Every member retains it, because the
    /// node that the backend called may itself be down when a lost member returns.
    ///
    /// Returns `false` if the command is a replay that was already applied here and must be skipped.
    pub(crate) fn retain_command(&self, order: &SessionCommand) -> bool {
        let mut missed = locked(&self.missed);
        // Closing a session twice is harmless, but an unsubscribed session may have rejoined its
        // room since.
        let is_new = match order.action {
            SessionAction::Unsubscribe { nonce, .. } => missed.note_nonce(nonce),
            _ => true,
        };
        // Only a replay has `started_by_ms` set, and we do not retain replays. For an original, we
        // set it to the current time, so that the replay spares sessions that start later.
        if order.sessions.started_by_ms.is_some() {
            return is_new;
        }
        let mut replay = order.clone();
        replay.sessions.started_by_ms = Some(self.clock.unix_ms());
        let evicted = missed.push(self.clock.since_start(), replay);
        self.counters
            .missed_session_commands_evicted
            .inc_by(evicted);
        true
    }

    /// Returns the session commands that `member` missed.
    pub(super) fn missed_by(&self, member: &PeerId) -> Vec<SessionCommand> {
        locked(&self.missed).missed_by(member)
    }

    /// Replays missed session commands to a returning member.
    pub(super) fn replay_missed(&self, link: &PeerLink) {
        let member = &link.member;
        let missed = self.missed_by(&link.member);
        let Some(last) = missed.len().checked_sub(1) else {
            return;
        };
        tracing::info!(node = %self.me, peer = %member.node, requests = missed.len(),
            "a node that was considered dead has returned; replaying the requests it missed");
        let deadline = self.clock.now() + self.settings.request_timeout;
        for (index, order) in missed.into_iter().enumerate() {
            // Requests are handled in order, so only the last one needs a reply.
            let then =
                (index == last).then(|| Continuation::new(Waiter::MissedCommands(member.clone())));
            if link.push(Request::call(order), then, deadline).is_err() {
                // The queue is full. The next connection replays all of the commands again.
                return;
            }
        }
    }

    /// Handles the outcome of the last replayed session command.
    pub(super) fn on_replay_outcome(&self, member: &PeerId, outcome: Outcome) {
        if outcome == Outcome::Done {
            locked(&self.missed).caught_up(member);
        }
    }
}

/// Queues a request that needs no reply, unless the link is disconnected. Returns `false` if the
/// queue is full, which the link counts.
fn notify(link: &PeerLink, request: Request, deadline: Instant) -> bool {
    !link.is_connected() || link.push(request, None, deadline).is_ok()
}
