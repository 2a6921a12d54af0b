//! An immutable snapshot of the members, the ring and the links, and the change to a new one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{PeerLink, Router};
use crate::id::NodeId;
use crate::link::{Envelope, Link, Outcome, Request};
use crate::partition::{Owners, Placement};
use crate::ring::PartitionId;
use crate::ring::view::{Member, MemberState, View};
use crate::util::lock::locked;

/// Nodes that start together meet one after the other. If the first two took over all partitions at once, a third of them
/// would soon move again, together with their clients.
const FORMING: Duration = Duration::from_millis(250);

/// A view with the link to each of its members.
#[derive(Debug)]
pub struct Topology {
    pub view: Arc<View>,
    /// The members as processes of the replication protocol.
    pub placement: Placement,
    owners: Arc<Owners>,
    /// The link to each member of the view, in the same order. `None` for this node and for members that are down.
    links: Vec<Option<Arc<PeerLink>>>,
}

impl Topology {
    pub(super) fn alone(view: Arc<View>, owners: &Arc<Owners>) -> Self {
        Self {
            placement: Placement::new(&view),
            view,
            owners: Arc::clone(owners),
            links: Vec::new(),
        }
    }

    /// Returns the owner of a user or room, or `None` if it is this node, as on a node that is not on a ring yet.
    pub fn owner_elsewhere(&self, name: &str) -> Option<&Member> {
        let partition = self.view.partition(name);
        let owner = self.placement.owner(&self.view, &self.owners, partition);
        owner.filter(|owner| owner.id != self.view.me)
    }

    /// Returns the owner of a user or room, which may be this node.
    pub(super) fn owner(&self, name: &str) -> NodeId {
        let owner = self.owner_elsewhere(name);
        owner.map_or_else(|| self.view.me.clone(), |member| member.id.clone())
    }

    /// Returns the node where a user's clients should connect: the owner, or its successor if it drains. `None`: here.
    pub fn destination(&self, user: &str) -> Option<&Member> {
        let partition = self.view.partition(user);
        let owner = self.placement.owner(&self.view, &self.owners, partition);
        let owner = owner.filter(|owner| !owner.draining);
        let destination = owner.or_else(|| self.view.owner(user));
        destination.filter(|member| member.id != self.view.me)
    }

    pub fn is_mine(&self, user: &str) -> bool {
        self.owner_elsewhere(user).is_none()
    }

    /// Returns the link to the owner of a partition, or `None` like [`Self::owner_elsewhere`].
    pub(super) fn link_to_owner(&self, partition: PartitionId) -> Option<&Arc<PeerLink>> {
        let place = self.placement.place(&self.view, &self.owners, partition)?;
        self.links.get(place)?.as_ref()
    }

    pub fn link(&self, node: &NodeId) -> Option<&Arc<PeerLink>> {
        let members = &self.view.members;
        let index = members.binary_search_by(|m| m.id.cmp(node)).ok()?;
        self.links.get(index)?.as_ref()
    }

    pub fn links(&self) -> impl Iterator<Item = &Arc<PeerLink>> {
        self.links.iter().flatten()
    }

    /// Returns whether a client that is redirected to this node can probably reach it.
    pub fn is_reachable(&self, node: &NodeId) -> bool {
        self.link(node).is_some_and(|link| link.is_reachable())
    }
}

impl Router {
    /// Applies a new view: opens and closes links, sets the owner of every session, and routes requests again that
    /// waited for lost members. Calls must not overlap.
    pub fn publish(&self, view: Arc<View>) -> Arc<Topology> {
        let old = self.topology.load_full();
        let links = view.members.iter();
        let new = Arc::new(Topology {
            links: links.map(|member| self.link_for(&old, member)).collect(),
            ..Topology::alone(view, &self.owners)
        });
        self.updates.fetch_add(1, Ordering::AcqRel);
        self.topology.store(Arc::clone(&new));
        let has_joined = new.view.accepted && !self.joined.swap(true, Ordering::AcqRel);
        if has_joined {
            *locked(&self.forming_until) = Some(self.since_start() + FORMING);
            self.has_met.store(false, Ordering::Relaxed);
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
        self.updates.fetch_sub(1, Ordering::AcqRel);
        self.note_shared_url(&new);
        for link in old.links() {
            let kept = new.link(link.node());
            if kept.is_none() {
                locked(&self.missed).lose(self.since_start(), link.member.clone());
            }
            if kept.is_none_or(|kept| !Arc::ptr_eq(kept, link)) {
                self.retire(link);
            }
        }
        new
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
                    self.route(Envelope { hops, ..envelope }, origin);
                }
                Request::Envelope(_) => self.settle(origin, Outcome::Offline, None),
                // The send queue sends the message again.
                Request::Append(_) => self.settle(origin, Outcome::Busy, None),
                _ => self.settle(origin, Outcome::Unreachable, Some(link.node())),
            }
        }
    }
}
