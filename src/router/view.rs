//! Applies a new view of the members to the links and the shards.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::Router;
use super::state::origin::Origin;
use super::state::peer_link::PeerLink;
use super::state::topology::Topology;
use crate::error::Outcome;
use crate::link::{Envelope, Link, Request};
use crate::ring::view::{Census, Member, MemberState, View};
use crate::util::lock::locked;

impl Router {
    /// Starts a cluster with this node as its first member. [`Self::apply_view`] joins an existing cluster.
    pub fn join(&self) {
        self.views_in_progress.fetch_add(1, Ordering::AcqRel);
        if self.takeover.join() {
            self.update_shards(true);
        }
        self.views_in_progress.fetch_sub(1, Ordering::AcqRel);
    }

    /// Applies a new view: opens and closes links, sets the owner of every session, and routes requests again that
    /// waited for lost members. Calls must not overlap.
    pub fn apply_view(&self, view: Arc<View>) -> Arc<Topology> {
        let old = self.topology.load_full();
        let links = view.members.iter();
        let new = Arc::new(Topology {
            links: links.map(|member| self.link_for(&old, member)).collect(),
            ..Topology::alone(view, &self.owners)
        });
        self.views_in_progress.fetch_add(1, Ordering::AcqRel);
        let before = (self.min_copies(), self.is_cut_off());
        self.topology.store(Arc::clone(&new));
        self.log_min_copies(before, &new.view);
        let has_joined = new.view.accepted && self.takeover.join();
        if has_joined {
            self.takeover.defer_while_forming(self.clock.since_start());
        }
        let is_suspect = |member: &Member| member.state == MemberState::Suspect;
        let was_suspect = |member: &Member| old.view.member(&member.id).is_some_and(is_suspect);
        let members = new.view.members.iter();
        let suspicions = members.filter(|member| is_suspect(member) && !was_suspect(member));
        (self.counters.suspicions).add_many(suspicions.count() as u64);
        // Most views only have other suspicions, which matter to no shard.
        let is_same =
            new.placement == old.placement && new.view.ring.digest == old.view.ring.digest;
        if has_joined || !is_same {
            self.update_shards(true);
        }
        self.views_in_progress.fetch_sub(1, Ordering::AcqRel);
        self.redirects.note_shared_url(&new.view);
        for link in old.links() {
            let current = new.link(link.node());
            if current.is_none() {
                locked(&self.missed).lose(self.clock.since_start(), link.member.clone());
            }
            if current.is_none_or(|current| !Arc::ptr_eq(current, link)) {
                self.retire(link);
                // A node that drains has reported the end of each session.
                if old.view.member(link.node()).is_some_and(|it| !it.leaving) {
                    locked(&self.lost_nodes).lose(self.clock.since_start(), link.member.clone());
                }
            }
        }
        new
    }

    /// Logs a change of the number of copies that a message needs, or of whether this node is cut off.
    fn log_min_copies(&self, (copies_before, was_cut_off): (usize, bool), view: &View) {
        let (node, min_copies) = (&self.me, self.min_copies());
        let Census { known, absent, .. } = view.census;
        if min_copies != copies_before {
            tracing::info!(%node, min_copies, known, absent, "--min-copies auto has another value now");
        }
        if self.is_cut_off() && !was_cut_off && self.has_joined() {
            tracing::warn!(%node, min_copies, known, absent,
                "fewer members are alive than --min-copies: this node accepts no stored messages");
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
