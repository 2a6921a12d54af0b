//! An immutable snapshot of the members, the ring, the partition map and the links.
//!
//! The *view* lists the members according to gossip, and the partition map records the owners.
//! Routing needs both: we hash a name to its partition, look up that partition's owner, and use the
//! link to that member. An *owner table* holds just the owners from a map. A node without a quorum
//! may route by a peer's newer table instead of its own map (see `owner_sync`).

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_map::{Entry, MapState};
use ringpost_messaging::subsystem::Links;
use ringpost_protocol::link::Routing;
use ringpost_replication::{Availability, OwnerTable, Owners, Placement};

use super::peer_link::PeerLink;

/// A cluster view together with the partition map and a link to each member.
#[derive(Debug)]
pub struct Topology {
    pub view: Arc<View>,
    /// The lease in here may be outdated, because renewals do not create a new topology.
    pub map_state: MapState,
    /// The members, as seen by the replication protocol.
    pub placement: Placement,
    pub(super) owners: Arc<Owners>,
    /// One entry per member of the view, in the same order. `None` for this node and for members
    /// that are down.
    pub(super) links: Vec<Option<Arc<PeerLink>>>,
    /// Computed on first use.
    pub(super) availability: OnceLock<Availability>,
}

impl Topology {
    /// Creates a topology without links.
    pub(super) fn without_links(
        view: Arc<View>,
        map_state: MapState,
        owners: &Arc<Owners>,
    ) -> Self {
        Self {
            placement: Placement::new(&view, &map_state),
            map_state,
            view,
            owners: Arc::clone(owners),
            links: Vec::new(),
            availability: OnceLock::new(),
        }
    }

    /// Routes by a peer's owner table, if it is newer than this node's map.
    pub(super) fn routed_by(mut self, table: Option<Arc<OwnerTable>>) -> Self {
        let own = OwnerTable::version_of(&self.map_state.map);
        self.placement.newer_owners = table.filter(|table| table.version > own);
        self
    }

    /// Returns the owner table that this node routes by.
    pub(super) fn owner_table(&self) -> OwnerTable {
        let newer = self.placement.newer_owners.as_deref().cloned();
        newer.unwrap_or_else(|| OwnerTable::new(&self.map_state.map))
    }

    /// Returns how many partitions are unavailable and how many are being copied.
    pub fn availability(&self) -> &Availability {
        let count = || Availability::new(&self.view, &self.placement, &self.map_state.map);
        self.availability.get_or_init(count)
    }

    /// Returns `true` if gossip considers `node` to be running, whether or not it has joined the
    /// map.
    pub fn is_running(&self, node: &NodeId) -> bool {
        let member = self.view.member(node);
        member.is_some_and(|member| member.state != MemberState::Down)
    }

    /// Returns the nodes whose missing data directory a partition is waiting for.
    pub fn needed_directories(&self) -> impl Iterator<Item = &NodeId> {
        let map = &self.map_state.map;
        // A directory is needed if some partition refers to it and has no other replica available.
        let needed = map.missing.iter().filter(|(_, member)| {
            map.entries
                .all
                .iter()
                .any(|entry| entry.refers_to(member.directory) && !self.has_present_replica(entry))
        });
        needed.map(|(node, _)| node)
    }

    /// Returns the running nodes whose previous data directory is needed by the quorum or by a
    /// partition.
    pub fn missing_directories(&self) -> BTreeSet<&NodeId> {
        let running = self
            .needed_directories()
            .filter(|node| self.is_running(node));
        running
            .chain(&self.map_state.blockers.without_directory)
            .collect()
    }

    /// Returns `true` if, as far as this node knows, `node` is running on the data directory
    /// recorded in the map.
    pub fn is_present(&self, node: &NodeId) -> bool {
        self.is_running(node) && !self.map_state.blockers.without_directory.contains(node)
    }

    /// Returns `true` if a partition has an in-sync replica on a [present](Self::is_present) node.
    pub fn has_present_replica(&self, entry: &Entry) -> bool {
        entry.in_sync().any(|copy| {
            let member = self.map_state.map.members.get(&copy.node);
            member.is_some_and(|member| member.incarnation == copy.incarnation)
                && self.is_present(&copy.node)
        })
    }

    /// Returns whether every partition has an owner and every link is connected.
    pub(super) fn reaches_all_owners(&self) -> bool {
        self.availability().unavailable == 0 && self.links().all(|link| link.is_connected())
    }

    /// Returns the owner table version and ring digest, which together determine where requests go.
    pub(super) fn routing(&self) -> Routing {
        let own = OwnerTable::version_of(&self.map_state.map);
        let newer = self.placement.newer_owners.as_ref();
        Routing {
            owners: newer.map_or(own, |table| table.version),
            ring: self.view.ring.digest,
        }
    }

    /// Returns the owner of a user or room, or `None` if it is this node. A node that is not on a
    /// ring yet always returns `None`.
    pub fn remote_owner(&self, name: &str) -> Option<&Member> {
        let partition = self.view.partition(name);
        let owner = self.placement.owner(&self.view, &self.owners, partition);
        owner.filter(|owner| owner.id != self.view.me)
    }

    /// Returns the owner of a user or room, which may be this node.
    pub fn owner(&self, name: &str) -> NodeId {
        self.owner_of_partition(self.view.partition(name))
    }

    /// Like [`Self::owner`], for a partition.
    pub fn owner_of_partition(&self, partition: PartitionId) -> NodeId {
        let owner = self.placement.owner(&self.view, &self.owners, partition);
        owner.map_or(&self.view.me, |member| &member.id).clone()
    }

    /// Returns the node that a user's clients should connect to: the owner, or its successor if the
    /// owner is draining. Returns `None` for this node.
    pub fn destination(&self, user: &str) -> Option<&Member> {
        let partition = self.view.partition(user);
        let owner = self.placement.owner(&self.view, &self.owners, partition);
        let owner = owner.filter(|owner| !owner.draining);
        let destination = owner.or_else(|| self.view.owner(user));
        destination.filter(|member| member.id != self.view.me)
    }

    /// Returns whether this node owns a user or room.
    pub fn is_mine(&self, user: &str) -> bool {
        self.remote_owner(user).is_none()
    }

    /// Returns `true` if this node considers every owner in the map to be up.
    pub(super) fn sees_all_owners(&self) -> bool {
        self.map_state
            .map
            .entries
            .all
            .iter()
            .filter_map(|entry| entry.owner)
            .all(|owner| {
                let member = self.placement.member(&self.view, owner.process);
                member.is_some_and(|member| member.state != MemberState::Down)
            })
    }

    /// Returns the link to a partition's owner, or `None` in the same cases as
    /// [`Self::remote_owner`].
    pub(super) fn link_to_owner(&self, partition: PartitionId) -> Option<&Arc<PeerLink>> {
        let place = self
            .placement
            .owner_index(&self.view, &self.owners, partition)?;
        self.links.get(place)?.as_ref()
    }

    /// Returns the link to another member, unless it is down or unknown.
    pub fn link(&self, node: &NodeId) -> Option<&Arc<PeerLink>> {
        let members = &self.view.members;
        let index = members.binary_search_by(|m| m.id.cmp(node)).ok()?;
        self.links.get(index)?.as_ref()
    }

    /// Returns the links to all other members that are not down.
    pub fn links(&self) -> impl Iterator<Item = &Arc<PeerLink>> {
        self.links.iter().flatten()
    }

    /// Returns whether a client redirected to `node` is likely to reach it.
    pub fn is_reachable(&self, node: &NodeId) -> bool {
        self.link(node).is_some_and(|link| link.is_reachable())
    }

    /// Returns whether any other member is staying in the cluster. Nodes that are down count,
    /// because clients may still be able to reach them.
    pub(super) fn others_stay(&self) -> bool {
        self.view
            .members
            .iter()
            .any(|member| member.id != self.view.me && !member.draining)
    }
}

impl Links for Topology {
    fn is_connected(&self, node: &NodeId) -> bool {
        *node == self.view.me || self.link(node).is_some_and(|link| link.is_connected())
    }

    fn has_capacity(&self, node: &NodeId) -> bool {
        *node == self.view.me
            || self
                .link(node)
                .is_some_and(|link| link.lock().has_capacity())
    }
}
