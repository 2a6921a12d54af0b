//! Applies a new view of the members, and a new partition map, to the links and the shards.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::Router;
use super::state::origin::Origin;
use super::state::peer_link::PeerLink;
use super::state::topology::Topology;
use crate::error::{CloseCode, Outcome};
use crate::id::NodeId;
use crate::link::{Envelope, Link, Request};
use crate::map::{EntryChanges, Record, Standing};
use crate::ring::view::{Member, MemberState, View};
use crate::util::lock::locked;

impl Router {
    /// Starts a cluster with this node as its first member. [`Self::apply_view`] joins an existing cluster.
    pub fn join(&self) {
        self.takeover.join();
    }

    /// Applies a new view: opens and closes links, sets the owner of every session, and routes requests again that
    /// waited for lost members. Calls must not overlap with each other, nor with [`Self::apply_standing`] and [`Self::tick`].
    pub fn apply_view(&self, view: Arc<View>) -> Arc<Topology> {
        let old = self.topology.load_full();
        let links = view.members.iter();
        let new = Arc::new(Topology {
            links: links.map(|member| self.link_for(&old, member)).collect(),
            ..Topology::alone(view, old.standing.clone(), &self.owners)
        });
        self.change_topology(&old, &new);
        if new.view.accepted {
            self.takeover.join();
        }
        let is_suspect = |member: &Member| member.state == MemberState::Suspect;
        let was_suspect = |member: &Member| old.view.member(&member.id).is_some_and(is_suspect);
        let members = new.view.members.iter();
        let suspicions = members.filter(|member| is_suspect(member) && !was_suspect(member));
        (self.counters.suspicions).add_many(suspicions.count() as u64);
        self.redirects.note_shared_url(&new.view);
        for link in old.links() {
            let current = new.link(link.node());
            if current.is_none() {
                locked(&self.missed).lose(self.clock.since_start(), link.member.clone());
            }
            if current.is_none_or(|current| !Arc::ptr_eq(current, link)) {
                self.retire(link);
                self.reports.forget(link.node());
                // A node that drains has reported the end of each session.
                if old.view.member(link.node()).is_some_and(|it| !it.leaving) {
                    locked(&self.lost_nodes).lose(self.clock.since_start(), link.member.clone());
                }
            }
        }
        new
    }

    /// Applies what this node knows of the partition map now, and of its own place in it.
    pub fn apply_standing(&self, standing: Standing) {
        self.majority.set_lease(standing.lease_until);
        let old = self.topology.load_full();
        let Standing {
            map,
            holder,
            coordinator,
            voters,
            ..
        } = &old.standing;
        let is_same = Arc::ptr_eq(map, &standing.map)
            && (holder, coordinator, voters)
                == (&standing.holder, &standing.coordinator, &standing.voters);
        if is_same {
            if self.observe_majority() {
                self.update_shards(true);
            }
            return;
        }
        let new = Arc::new(Topology {
            links: old.links.clone(),
            ..Topology::alone(Arc::clone(&old.view), standing, &self.owners)
        });
        self.change_topology(&old, &new);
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

    /// Publishes a topology, and tells the shards what is new in it.
    fn change_topology(&self, old: &Topology, new: &Arc<Topology>) {
        self.views_in_progress.fetch_add(1, Ordering::AcqRel);
        let copies_before = self.min_copies();
        self.topology.store(Arc::clone(new));
        let min_copies = self.min_copies();
        if min_copies != copies_before {
            let (members, absent) = (new.placement.staying, new.placement.absent);
            tracing::info!(node = %self.me, min_copies, members, absent, "--min-copies auto has another value now");
        }
        // Most views only have other suspicions, which matter to no shard.
        let is_same =
            new.placement == old.placement && new.view.ring.digest == old.view.ring.digest;
        if self.observe_majority() || !is_same {
            self.update_shards(true);
        } else if !Arc::ptr_eq(&new.standing.map, &old.standing.map) {
            // Readers follow their owners with the next tick. That searches all sessions, and records may come much more often.
            self.with_each_shard(|shard, ctx, _| shard.streams.update(ctx, false));
        }
        self.views_in_progress.fetch_sub(1, Ordering::AcqRel);
    }

    /// Tells another node the routing by which this one has registered its readers.
    pub(super) fn report_registered(&self, node: &NodeId) {
        if let Some(routing) = self.reports.own() {
            // If this is lost, the other node waits for some seconds, or until the next connection.
            let _ = self.push_to(node, Request::Registered(routing), None);
        }
    }

    /// Notes whether this node has a majority. Returns true if that has changed.
    pub(super) fn observe_majority(&self) -> bool {
        let was_cut_off = self.is_cut_off();
        let has_changed = (self.majority).observe(self.clock.since_start(), self.has_majority());
        let voters = &self.topology.load().standing.voters;
        match (was_cut_off, self.is_cut_off()) {
            (false, true) => tracing::warn!(node = %self.me, ?voters,
                "this node has no majority of the voters: it stores nothing until enough of them are back"),
            (true, false) => {
                tracing::info!(node = %self.me, "this node has a majority of the voters again");
            }
            _ => {}
        }
        self.close_cut_off_sessions(was_cut_off);
        has_changed
    }

    /// Closes the sessions that this node had when it was cut off, if that lasts, so that their clients try other nodes. Those that
    /// come later are admitted, and stay.
    fn close_cut_off_sessions(&self, was_cut_off: bool) {
        // A node that drains gives up its vote, and moves its sessions at its own pace.
        if !self.is_cut_off() || !self.majority.has_had_one() || self.is_draining() {
            return locked(&self.cut_off_sessions).clear();
        }
        if !was_cut_off {
            *locked(&self.cut_off_sessions) = self.sessions_by_shard().flatten().collect();
        }
        if self.majority.is_lost(self.clock.since_start()) {
            let reason = "this node has lost the majority of its cluster: try another";
            let sessions = std::mem::take(&mut *locked(&self.cut_off_sessions));
            for session in sessions.iter().filter(|session| !session.is_gone()) {
                if session.outbox().finish(CloseCode::TryLater, reason) {
                    self.counters.sessions_cut_off.add();
                }
            }
        }
    }

    fn link_for(&self, old: &Topology, member: &Member) -> Option<Arc<PeerLink>> {
        if member.id == self.me || member.state == MemberState::Down {
            return None;
        }
        let known = old.link(&member.id);
        let same = known.filter(|link| link.is_for(member));
        Some(same.cloned().unwrap_or_else(|| {
            let limits = &self.config.node.limits;
            let link = Link::new(limits.peer_window, limits.peer_queue_bytes_max);
            Arc::new(PeerLink::new(member, link, Arc::clone(&self.counters)))
        }))
    }

    /// Closes the link to a lost peer. Requests in flight get the outcome `Unknown`, and unsent ones a new route.
    fn retire(&self, link: &Arc<PeerLink>) {
        link.gone.cancel();
        self.link_disconnected(link);
        let unsent = link.lock().take_unsent();
        for (request, origin) in unsent {
            match request {
                Request::Envelope(envelope) if !envelope.to_guests => {
                    let hops = envelope.hops.saturating_sub(1);
                    let sender = origin.and_then(Origin::into_transient);
                    self.route(Envelope { hops, ..envelope }, sender);
                }
                Request::Envelope(_) => self.settle(origin, Outcome::Offline, None),
                // The send queue sends the message again.
                Request::Append(_) => self.settle(origin, Outcome::Busy, None),
                _ => self.settle(origin, Outcome::Unreachable, Some(link.node())),
            }
        }
    }
}
