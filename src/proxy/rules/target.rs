//! What a request is for, and what one node's [`View`] of the members says about it.
//!
//! The ring consists of the members that are serving, are not stopping, and have a healthy app,
//! unless no app is healthy. A key hashes to a partition, and the ring gives each partition an
//! owner. Nodes with the same view therefore pick the same owner without asking each other. The
//! owner gets the key if no other node [holds](super::holds) it.

use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::{Member, MemberState, PeerId, View};
use serde::{Deserialize, Serialize};

/// A key's position on the ring. That is its only identity, so colliding keys share a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key(pub u64);

impl Key {
    pub fn new(view: &View, bytes: &[u8]) -> Self {
        Self(view.ring.hash(bytes))
    }
}

/// The app instance that a request is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The instance that has this key.
    Key(Key),
    /// The app of this node, if it can have keys.
    Node(NodeId),
    /// Any app, preferably the local one.
    Any,
}

/// Why a node does not accept a request. No app has seen it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Ask this node, which holds or owns the key.
    #[error("the nodes disagree about the ring: it says that {0} has the key")]
    Elsewhere(NodeId),
    /// The node is releasing the key, which takes at least this much longer.
    #[error("it is still releasing the key")]
    Releasing(Duration),
    /// The node or its app cannot be reached, or it does not know yet who holds the key.
    #[error("{0}")]
    NotNow(String),
    /// The node has no room for the request or is stopping, so waiting would not help.
    #[error("{0}")]
    Full(String),
    /// The request has no key, and the node is not in the ring.
    #[error("it is not in the ring")]
    OutOfRing,
}

/// Returns a partition's owner, or `None` if the ring is empty.
pub fn owner(view: &View, partition: PartitionId) -> Option<&Member> {
    preference(view, partition).next()
}

/// Returns the members to try, in order, for a request without a key.
pub fn any_members(view: &View) -> Vec<&Member> {
    // Each node has its own order of fallbacks, which spreads their load.
    let others = preference(view, view.partition(view.me.as_str()));
    let mut members: Vec<_> = others.filter(|other| other.id != view.me).collect();
    let is_healthy = is_in_ring(view, &view.me);
    let position = if is_healthy { 0 } else { members.len() };
    members.splice(position..position, view.me());
    members
}

/// Returns the ring's members in their order of preference for a partition.
fn preference(view: &View, partition: PartitionId) -> impl Iterator<Item = &Member> {
    let indexes = view.preference_indexes(partition);
    indexes.map(|index| &view.members[index])
}

pub fn is_in_ring(view: &View, id: &NodeId) -> bool {
    let nodes = &view.ring.nodes;
    nodes.binary_search_by(|node| node.id.cmp(id)).is_ok()
}

/// Returns whether a node's process has been declared down, or has been replaced.
pub fn is_gone(view: &View, process: &PeerId) -> bool {
    view.member(&process.node).is_none_or(|member| {
        member.state == MemberState::Down || member.generation != process.generation
    })
}

#[cfg(test)]
mod tests {
    use crate::rules::mode::AppState::{Down, Failing, Passing};
    use ringpost_base::id::Generation;

    use super::*;
    use crate::rules::fixture::{changed, healthy, id, view};

    fn names(members: Vec<&Member>) -> Vec<&str> {
        members.into_iter().map(|it| it.id.as_str()).collect()
    }

    fn ring(view: &View) -> Vec<&str> {
        view.ring.nodes.iter().map(|it| it.id.as_str()).collect()
    }

    #[test]
    fn a_fourth_node_owns_a_quarter_of_the_partitions_and_no_other_changes_owners() {
        let (three, four) = (healthy(3), healthy(4));
        let owners = |partition| [&three, &four].map(|it| &owner(it, partition).unwrap().id);
        let changes = three.partitions.all().map(owners);
        let changes: Vec<_> = changes.filter(|[before, after]| before != after).collect();
        assert!((220..290).contains(&changes.len()), "{}", changes.len());
        assert!(changes.iter().all(|[_, after]| **after == id(4)));
    }

    #[test]
    fn a_node_whose_app_is_down_leaves_the_ring_unless_all_apps_are() {
        assert_eq!(ring(&view(&[Down, Failing, Passing])), ["n2", "n3"]);
        let outage = view(&[Down; 4]);
        let outage = changed(&outage, 2, |member| member.draining = true);
        let outage = changed(&outage, 3, |member| member.standing.is_reached = false);
        assert_eq!(ring(&outage), ["n1", "n2"]);
    }

    #[test]
    fn a_request_without_a_key_prefers_the_local_app_while_it_is_in_the_ring() {
        let in_ring = view(&[Failing, Passing, Down]);
        assert_eq!(names(any_members(&in_ring)), ["n1", "n2"]);
        let out_of_ring = view(&[Down, Passing, Down]);
        assert_eq!(names(any_members(&out_of_ring)), ["n2", "n1"]);
    }

    #[test]
    fn a_process_is_gone_once_it_is_down_or_has_restarted() {
        let two = view(&[Passing, Down]);
        let process = PeerId::from(&two.members[1]);
        assert!(!is_gone(&two, &process));
        let crashed = changed(&two, 1, |member| member.state = MemberState::Down);
        let restarted = changed(&two, 1, |member| member.generation = Generation(2));
        assert!(is_gone(&crashed, &process) && is_gone(&restarted, &process));
    }
}
