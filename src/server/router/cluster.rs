//! This node's place in its cluster: the members and the links to them, its majority, and how far it has joined or left.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use ringpost_base::config::MinCopies;
use ringpost_base::error::Outcome;
use ringpost_base::id::NodeId;
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_cluster::map::identity::PeerFilter;
use ringpost_cluster::map::{EntryChange, EntryChanges, Record, Standing};
use ringpost_cluster::ring::Digest;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_messaging::feed::LostNodes;
use ringpost_messaging::subsystem::{Links as _, PeerRequest};
use ringpost_protocol::api::sessions::{SessionAction, SessionOrder};
use ringpost_protocol::link::missed::Missed;
use ringpost_protocol::link::{HOPS_MAX, Link, PeerId, Request, Routing};
use ringpost_replication::{OwnerTable, Owners, Registered, Shortfall};

use super::config::RouterConfig;
use super::continuation::{Continuation, Waiter};
use super::majority::Majority;
use super::peer_link::PeerLink;
use super::proposals::Proposals;
use super::reports::{ReplicationReports, UnderReplicated};
use super::takeover::Takeover;
use super::topology::Topology;
use crate::runtime::clock::NodeClock;

/// What this node knows of its cluster. No method takes the lock of a shard, so each may be called under one.
#[derive(Debug)]
pub struct Cluster {
    me: NodeId,
    clock: NodeClock,
    counters: Arc<Counters>,
    settings: ClusterSettings,
    topology: ArcSwap<Topology>,
    /// Number of changes of the members, the ring or the map that not all shards have applied yet.
    changes_in_progress: AtomicUsize,
    majority: Majority,
    takeover: Takeover,
    proposals: Proposals,
    reports: ReplicationReports,
    is_draining: AtomicBool,
    /// A node that counts as down has sent requests. What it has registered has to go, although no new view may come.
    has_heard_down_node: AtomicBool,
    /// Orders to repeat to lost members when they return.
    missed: Mutex<Missed>,
    lost_nodes: Mutex<LostNodes>,
    peer_filter: Mutex<PeerFilter>,
}

#[derive(Debug, Clone, Copy)]
struct ClusterSettings {
    min_copies: MinCopies,
    request_timeout: Duration,
    peer_window: usize,
    peer_queue_bytes_max: usize,
}

/// A request that no link has taken.
#[derive(Debug)]
pub(super) struct NotSent {
    /// Boxed, so that this rare error does not enlarge the result of every request.
    pub then: Option<Box<Continuation>>,
    pub outcome: Outcome,
}

impl Cluster {
    /// Begins without links and without a map.
    pub(super) fn new(
        view: Arc<View>,
        config: &RouterConfig,
        clock: NodeClock,
        counters: Arc<Counters>,
    ) -> Self {
        let (owners, limits) = (Arc::new(Owners::new(view.partitions)), &config.node.limits);
        Self {
            me: view.me.clone(),
            peer_filter: Mutex::new(PeerFilter::new(config.node.data_dir.is_some())),
            settings: ClusterSettings {
                min_copies: config.streams.min_copies,
                request_timeout: limits.request_timeout,
                peer_window: limits.peer_window,
                peer_queue_bytes_max: limits.peer_queue_bytes_max,
            },
            topology: ArcSwap::from_pointee(Topology::alone(view, Standing::default(), &owners)),
            changes_in_progress: AtomicUsize::new(0),
            majority: Majority::new(clock.since_start()),
            takeover: Takeover::default(),
            proposals: Proposals::default(),
            reports: ReplicationReports::default(),
            is_draining: AtomicBool::new(false),
            has_heard_down_node: AtomicBool::new(false),
            missed: Mutex::default(),
            lost_nodes: Mutex::default(),
            clock,
            counters,
        }
    }

    // ---- the topology ---------------------------------------------------------------------------

    /// Returns the present members, ring, map and links. It never waits.
    pub fn topology(&self) -> Guard<Arc<Topology>> {
        self.topology.load()
    }

    /// Returns the topology that follows from a new view. It has a new link to each member that has come or has restarted.
    pub(super) fn with_view(&self, view: Arc<View>) -> Arc<Topology> {
        let old = self.topology();
        // A link carries the generations of both its ends, so it is replaced if either changes.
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
            ..Topology::alone(view, old.standing.clone(), &old.owners)
                .routed_by(old.placement.newer_owners.clone())
        })
    }

    /// Takes the lease of a standing. Returns the topology that follows from it, unless nothing else has changed.
    pub(super) fn with_standing(&self, standing: Standing) -> Option<Arc<Topology>> {
        self.majority.set_lease(standing.lease_until);
        let old = self.topology();
        let is_same =
            Arc::ptr_eq(&old.standing.map, &standing.map) && old.standing.has_same_role(&standing);
        (!is_same).then(|| {
            Arc::new(Topology {
                links: old.links.clone(),
                ..Topology::alone(Arc::clone(&old.view), standing, &old.owners)
                    .routed_by(old.placement.newer_owners.clone())
            })
        })
    }

    /// Returns the topology that routes by the owners from a peer, or by this node's map again.
    pub(super) fn with_owners(&self, table: Option<Arc<OwnerTable>>) -> Arc<Topology> {
        let old = self.topology();
        let new = Topology::alone(Arc::clone(&old.view), old.standing.clone(), &old.owners);
        Arc::new(Topology {
            links: old.links.clone(),
            ..new.routed_by(table)
        })
    }

    /// Publishes a topology, and lets `apply` tell the shards of it. That gets the one before, which is also returned.
    pub(super) fn publish(
        &self,
        new: &Arc<Topology>,
        apply: impl FnOnce(&Topology),
    ) -> Arc<Topology> {
        self.changes_in_progress.fetch_add(1, Ordering::AcqRel);
        let copies_before = self.min_copies();
        let old = self.topology.swap(Arc::clone(new));
        let min_copies = self.min_copies();
        if min_copies != copies_before {
            let (members, absent) = (new.placement.staying, new.placement.absent);
            tracing::info!(node = %self.me, min_copies, members, absent, "--min-copies auto has another value now");
        }
        apply(&old);
        self.changes_in_progress.fetch_sub(1, Ordering::AcqRel);
        old
    }

    /// Returns whether a topology is the present one, and all shards have applied it.
    pub(super) fn is_applied(&self, topology: &Arc<Topology>) -> bool {
        Arc::ptr_eq(&self.topology(), topology)
            && self.changes_in_progress.load(Ordering::Acquire) == 0
    }

    /// Takes note of the members that a new view has lost. Returns their links, which the caller has to close.
    pub(super) fn note_new_view(&self, old: &Topology, new: &Topology) -> Vec<Arc<PeerLink>> {
        if new.view.accepted {
            self.takeover.join();
        }
        let is_suspect = |member: &Member| member.state == MemberState::Suspect;
        let was_suspect = |member: &Member| old.view.member(&member.id).is_some_and(is_suspect);
        let suspicions = new
            .view
            .members
            .iter()
            .filter(|member| is_suspect(member) && !was_suspect(member));
        self.counters.suspicions.inc_by(suspicions.count() as u64);
        let (now, mut lost) = (self.clock.since_start(), Vec::new());
        for link in old.links() {
            let current = new.link(link.node());
            if current.is_none() {
                locked(&self.missed).lose(now, link.member.clone());
            }
            if current.is_none_or(|current| !Arc::ptr_eq(current, link)) {
                self.reports.forget(link.node());
                // A node that drains has reported the end of each session.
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

    /// Takes the nodes that were lost at least a while before `now`, and have neither come back nor drained.
    pub(super) fn take_dead_nodes(&self, now: Duration) -> Vec<PeerId> {
        let topology = self.topology();
        // A busy node skips views, and may find a slow one down. So it may hear of a drain only with the loss, or later.
        let is_refuted = |peer: &PeerId| {
            let member = topology.view.member(&peer.node);
            let member = member.filter(|member| member.generation == peer.generation);
            member.is_some_and(|member| member.state != MemberState::Down || member.leaving)
        };
        locked(&self.lost_nodes).take_dead(now, !self.has_majority(), is_refuted)
    }

    /// Records that a peer has sent requests.
    pub(super) fn heard_from(&self, peer: &NodeId) {
        if self.topology().link(peer).is_none() {
            self.has_heard_down_node.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a node that counts as down has sent requests since the last call.
    pub(super) fn take_heard_down_node(&self) -> bool {
        self.has_heard_down_node.swap(false, Ordering::Relaxed)
    }

    /// Returns the ids of all live members, this node included, sorted.
    pub(crate) fn live_nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self
            .topology()
            .links()
            .map(|link| link.node().clone())
            .collect();
        nodes.push(self.me.clone());
        nodes.sort();
        nodes
    }

    // ---- requests -------------------------------------------------------------------------------

    /// Queues a request for another node.
    ///
    /// # Errors
    /// See [`PeerRequest`] for the outcomes.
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
        // While the views of nodes differ, an envelope could go in a circle.
        if let Request::Envelope(envelope) = &mut request {
            link = link.filter(|_| envelope.hops < HOPS_MAX);
            envelope.hops = envelope.hops.saturating_add(1);
        }
        let Some(link) = link else {
            return Err(not_sent(then));
        };
        let pushed = link.push(request, then, self.clock.instant_at(deadline));
        pushed.map_err(not_sent)
    }

    /// Queues a request that needs no reply and whose loss does no harm. Returns it if the link is down or half full.
    pub(super) fn offer(
        &self,
        topology: &Topology,
        to: &NodeId,
        request: Request,
    ) -> Option<Request> {
        match topology.link(to).filter(|_| topology.has_room(to)) {
            // Others would have to fill half of the queue at this moment for it to fail. The link counts that.
            Some(link) => drop(link.push(
                request,
                None,
                self.clock.now() + self.settings.request_timeout,
            )),
            None => return Some(request),
        }
        None
    }

    /// Queues a request that needs no reply for each peer that has a connection.
    pub(super) fn tell_all(&self, request: &Request) {
        for link in self.topology().links() {
            self.tell(link, request.clone());
        }
    }

    fn tell(&self, link: &PeerLink, request: Request) {
        if link.is_connected() {
            // The link counts a failure.
            let _ = link.push(
                request,
                None,
                self.clock.now() + self.settings.request_timeout,
            );
        }
    }

    // ---- joining and leaving --------------------------------------------------------------------

    /// Starts a cluster with this node as its first member. A node joins an existing one by a view that has accepted it.
    pub fn found(&self) {
        self.takeover.join();
    }

    /// Returns whether the node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.takeover.has_joined()
    }

    /// Returns whether there was a moment, since the node joined, with all its partitions taken over.
    pub(crate) fn has_taken_over(&self) -> bool {
        self.takeover.is_complete()
    }

    /// Returns whether the node is shutting down and accepts no new sessions.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    pub(super) fn start_draining(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    /// Locks the filter that decides which peers belong to this cluster.
    pub(crate) fn peer_filter(&self) -> MutexGuard<'_, PeerFilter> {
        locked(&self.peer_filter)
    }

    /// Returns the number of copies that a message needs now.
    pub(crate) fn min_copies(&self) -> usize {
        self.topology()
            .placement
            .min_copies(self.settings.min_copies)
    }

    /// Returns whether enough members live for `--min-copies`.
    pub(crate) fn has_min_copies(&self) -> bool {
        let placement = &self.topology().placement;
        placement.absent == 0 || placement.live() >= self.min_copies()
    }

    /// Returns whether enough members that stay could store a message without this node.
    pub(crate) fn others_can_store(&self) -> bool {
        let topology = self.topology();
        let others = topology
            .view
            .members
            .iter()
            .filter(|member| member.id != self.me);
        others.filter(|member| member.takes_copies()).count() >= self.min_copies()
    }

    // ---- the majority and the map ---------------------------------------------------------------

    /// Returns whether this node has joined the map, has a lease, and sees a majority of the voters.
    pub(crate) fn has_majority(&self) -> bool {
        self.has_majority_in(&self.topology(), self.clock.since_start())
    }

    /// Like [`Self::has_majority`], for a caller that has the topology and the time.
    pub(super) fn has_majority_in(&self, topology: &Topology, now: Duration) -> bool {
        topology.standing.incarnation.is_some()
            && topology.placement.sees_majority
            && self.majority.has_lease(now)
    }

    /// Returns whether this node has been without a majority for a while.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.majority.is_cut_off()
    }

    /// Returns whether a node that had a majority is cut off. One that drains gives up its vote on purpose.
    pub(super) fn has_lost_majority(&self) -> bool {
        self.is_cut_off() && self.majority.has_had_one() && !self.is_draining()
    }

    /// Returns whether the node has been cut off for so long that its clients should try other nodes.
    pub(super) fn should_clients_leave(&self) -> bool {
        self.majority.is_lost(self.clock.since_start())
    }

    /// Notes whether this node has a majority. Returns true if that has changed.
    pub(super) fn observe_majority(&self) -> bool {
        let was_cut_off = self.is_cut_off();
        let has_changed = self
            .majority
            .observe(self.clock.since_start(), self.has_majority());
        let voters = &self.topology().standing.voters;
        match (was_cut_off, self.is_cut_off()) {
            (false, true) => tracing::warn!(node = %self.me, ?voters,
                "this node has no majority of the voters: it stores nothing until enough of them are back"),
            (true, false) => {
                tracing::info!(node = %self.me, "this node has a majority of the voters again");
            }
            _ => {}
        }
        has_changed
    }

    pub(super) fn propose(&self, change: EntryChange) {
        self.proposals.push(change);
    }

    /// Takes the record that this node has to submit to the map, if its partitions have proposed something.
    pub fn take_proposals(&self) -> Option<Record> {
        let (unix_us, all) = (self.clock.unix_us(), self.proposals.take());
        (!all.is_empty()).then_some(Record::Entries(EntryChanges { unix_us, all }))
    }

    /// Waits until [`Self::take_proposals`] may have a record.
    pub async fn wait_for_proposals(&self) {
        self.proposals.wait().await;
    }

    // ---- what nodes report to each other --------------------------------------------------------

    /// Returns the live peers that route by newer owners, the newest first. With a majority there
    /// are none to catch up with, because Raft delivers the map.
    pub(super) fn peers_ahead(&self, topology: &Topology) -> Vec<NodeId> {
        if self.has_majority() {
            return Vec::new();
        }
        let mut peers = self.reports.ahead_of(topology.routing().owners);
        peers.retain(|peer| topology.link(peer).is_some());
        peers
    }

    /// Returns how far all other nodes have registered their readers at the owners of this topology.
    pub(super) fn readers_registered(&self, topology: &Topology) -> Registered {
        // A starting node has no links yet. That does not mean that no other node has readers.
        if !self.has_joined() || !self.peers_ahead(topology).is_empty() {
            return Registered::default();
        }
        self.reports
            .registered_at(topology.links().map(|link| link.node()), topology.routing())
    }

    /// Records that this node has sent the registrations of its readers for a routing, and tells all nodes if that is new.
    pub(super) fn note_own_readers(&self, routing: Routing) {
        if self.reports.note_own(routing) {
            self.tell_all(&Request::Registered(routing));
        }
    }

    /// Tells a node of that routing once more. If this is lost, the node waits for some seconds, or until the next connection.
    pub(super) fn repeat_own_readers(&self, node: &NodeId) {
        if let (Some(routing), Some(link)) = (self.reports.own(), self.topology().link(node)) {
            self.tell(link, Request::Registered(routing));
        }
    }

    pub(super) fn note_readers_of(&self, node: &NodeId, routing: Routing) {
        self.reports.registered(node, routing);
    }

    /// Reports this node's under-replicated streams on a ring to the other nodes, if that is due.
    pub(super) fn report_shortfall(&self, ring: Digest, shortfall: Shortfall) {
        if shortfall.has_taken_over && self.has_joined() {
            self.takeover.complete();
        }
        let streams = shortfall.under_replicated();
        if self
            .reports
            .take_due(UnderReplicated { streams, ring }, self.clock.now())
        {
            self.tell_all(&Request::UnderReplicated(streams, ring));
        }
    }

    pub(super) fn note_shortfall_of(&self, node: &NodeId, streams: u64, ring: Digest) {
        self.reports
            .receive(node, UnderReplicated { streams, ring });
    }

    /// Returns the number of under-replicated streams that another member has reported. After a ring change it is 1 until the
    /// member has counted again. It is 0 for one that is down, because other nodes have taken over its streams.
    pub(super) fn under_replicated_at(&self, node: &NodeId) -> u64 {
        let topology = self.topology();
        let reported = |_| {
            self.reports
                .streams_at(node, topology.view.ring.digest)
                .unwrap_or(1)
        };
        topology.link(node).map_or(0, reported)
    }

    // ---- orders for members that are down -------------------------------------------------------

    /// Keeps an order for members that are down. Every member keeps it, because the one that the backend has called may be
    /// down when a lost member returns. Returns false if this is such a repeat, and must not be carried out once more.
    pub(crate) fn remember_order(&self, order: &SessionOrder) -> bool {
        let mut missed = locked(&self.missed);
        // Sessions that were closed stay closed, but those that were removed from a room may have joined again.
        let is_new = match order.action {
            SessionAction::Unsubscribe { nonce, .. } => missed.note_nonce(nonce),
            _ => true,
        };
        if order.sessions.begun_by_ms.is_some() {
            return is_new;
        }
        let mut repeat = order.clone();
        repeat.sessions.begun_by_ms = Some(self.clock.unix_ms());
        let evicted = missed.keep(self.clock.since_start(), repeat);
        self.counters.missed_orders_evicted.inc_by(evicted);
        true
    }

    /// Returns the orders that a member has missed.
    pub(super) fn missed_by(&self, member: &PeerId) -> Vec<SessionOrder> {
        locked(&self.missed).by(member)
    }

    /// Sends a returning member the orders that it has missed.
    pub(super) fn repeat_missed(&self, link: &PeerLink) {
        let (member, missed) = (&link.member, self.missed_by(&link.member));
        let Some(last) = missed.len().checked_sub(1) else {
            return;
        };
        tracing::info!(node = %self.me, peer = %member.node, requests = missed.len(),
            "a node that was considered dead has returned; sending it the requests that it missed");
        let deadline = self.clock.now() + self.settings.request_timeout;
        for (index, order) in missed.into_iter().enumerate() {
            // Requests are handled in order, so the last answer is enough.
            let then =
                (index == last).then(|| Continuation::new(Waiter::MissedOrders(member.clone())));
            if link
                .push(Request::Order(Box::new(order)), then, deadline)
                .is_err()
            {
                // The queue is full. The next connection sends all of them again.
                return;
            }
        }
    }

    /// Takes the outcome of the last of these orders.
    pub(super) fn missed_orders_answered(&self, member: &PeerId, outcome: Outcome) {
        if outcome == Outcome::Done {
            locked(&self.missed).caught_up(member);
        }
    }
}
