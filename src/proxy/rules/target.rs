//! Where a request goes, as a function of one node's [`View`] of the members.
//!
//! The ring consists of the members that are up, are not draining, and have a healthy app. A key
//! hashes to a partition, and the ring gives each partition an owner. Nodes with the same view
//! therefore pick the same owner without asking each other.
//!
//! Views differ briefly after every change. Two rules keep that from splitting a key for good: a
//! node [accepts](Target::is_served_here) only what it owns in its own view, and a connection is
//! closed as soon as its key [has moved](Target::has_moved) in the view of either of its nodes.

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::{AppState, Member, MemberState, View};

/// The app instance that a request is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The owner of the keys in this partition.
    Owner(PartitionId),
    /// The app of this node.
    Node(NodeId),
    /// Any app, preferably the local one.
    Any,
}

impl Target {
    /// Returns the target of a request with this key.
    pub fn of_key(view: &View, key: &[u8]) -> Self {
        Self::Owner(view.ring.partition(key))
    }

    /// Returns the members to try, in order. The list is empty if none can serve the request now.
    pub fn candidates<'a>(&self, view: &'a View) -> Vec<&'a Member> {
        match self {
            Self::Owner(partition) => Vec::from_iter(owner(view, *partition)),
            Self::Node(id) => Vec::from_iter(view.member(id).filter(|_| is_in_ring(view, id))),
            Self::Any => {
                // Each node has its own order of fallbacks, which spreads their load.
                let others = preference(view, view.partition(view.me.as_str()));
                let mut members: Vec<_> = others.filter(|other| other.id != view.me).collect();
                let is_healthy = is_in_ring(view, &view.me);
                let position = if is_healthy { 0 } else { members.len() };
                members.splice(position..position, view.me());
                members
            }
        }
    }

    /// Returns whether this node should accept a request for this target from another node.
    pub fn is_served_here(&self, view: &View) -> bool {
        let first = self.candidates(view).first().copied();
        first.is_some_and(|first| first.id == view.me) && !is_stopping(view)
    }

    /// Returns whether a connection for this target, which leads to `node`, must be closed.
    pub fn has_moved(&self, view: &View, node: &NodeId) -> bool {
        if is_stopping(view) {
            return true;
        }
        let Self::Owner(partition) = self else {
            return view
                .member(node)
                .is_none_or(|member| member.state == MemberState::Down);
        };
        owner(view, *partition).is_some_and(|owner| owner.id != *node)
    }
}

/// Returns a partition's owner, or `None` while no app is healthy.
///
/// When all apps fail together, for example with their database, their nodes leave the ring one by
/// one. Moving every key to the last of them would disconnect its clients for nothing. So an outage
/// begins when the first one leaves: open connections stay, and no new one can split their key.
fn owner(view: &View, partition: PartitionId) -> Option<&Member> {
    let has_app = |member: &Member, state| member.app == Some(state);
    let mut live = view
        .members
        .iter()
        .filter(|member| member.state != MemberState::Down);
    let is_outage = !ring(view).any(|member| has_app(member, AppState::Passing))
        && live.any(|member| has_app(member, AppState::Down));
    preference(view, partition).next().filter(|_| !is_outage)
}

/// Returns the ring's members in their order of preference for a partition.
fn preference(view: &View, partition: PartitionId) -> impl Iterator<Item = &Member> {
    let indexes = view.preference_indexes(partition);
    indexes.map(|index| &view.members[index])
}

/// Returns the members that own keys.
pub fn ring(view: &View) -> impl Iterator<Item = &Member> {
    let nodes = view.ring.nodes.iter();
    nodes.filter_map(|node| view.member(&node.id))
}

pub fn is_in_ring(view: &View, id: &NodeId) -> bool {
    let nodes = &view.ring.nodes;
    nodes.binary_search_by(|node| node.id.cmp(id)).is_ok()
}

/// Returns whether this node is shutting down.
pub fn is_stopping(view: &View) -> bool {
    view.me().is_none_or(|me| me.draining)
}

#[cfg(test)]
mod tests {
    use AppState::{Down, Failing, Passing};
    use ringpost_base::id::Generation;
    use ringpost_cluster::ring::{Partitions, Seed};

    use super::*;

    fn id(number: usize) -> NodeId {
        NodeId::new(&format!("n{number}")).unwrap()
    }

    /// Returns n1's view of n1, n2, … with these apps.
    fn view(apps: &[AppState]) -> View {
        let member = |(number, app): (usize, &AppState)| Member {
            id: id(number),
            generation: Generation(1),
            revision: 0,
            peer: "127.0.0.1:1".into(),
            url: "ws://127.0.0.1:2".into(),
            weight: 1,
            zone: None,
            replicas: 1,
            draining: false,
            leaving: false,
            restarts: false,
            unstable: None,
            disk: None,
            app: Some(*app),
            state: MemberState::Alive,
        };
        let members = (1..).zip(apps).map(member).collect();
        View::new(
            id(1),
            Seed::for_cluster("ringpost"),
            Partitions::MAX,
            members,
        )
    }

    fn changed(view: &View, index: usize, change: fn(&mut Member)) -> View {
        let mut members = view.members.clone();
        change(&mut members[index]);
        view.with_members(members)
    }

    fn names(target: &Target, view: &View) -> Vec<String> {
        let candidates = target.candidates(view).into_iter();
        candidates.map(|member| member.id.to_string()).collect()
    }

    /// Returns the targets whose connections must be closed when `before` becomes `after`.
    fn moved(before: &View, after: &View) -> Vec<Target> {
        let targets = Partitions::MAX.all().map(Target::Owner);
        let has_moved = |target: &Target| target.has_moved(after, &target.candidates(before)[0].id);
        targets.filter(has_moved).collect()
    }

    #[test]
    fn a_fourth_node_takes_a_quarter_of_the_keys_and_no_other_key_moves() {
        let (three, four) = (view(&[Passing; 3]), view(&[Passing; 4]));
        let moved = moved(&three, &four);
        assert!((3700..4500).contains(&moved.len()), "{}", moved.len());
        assert!(moved.iter().all(|target| names(target, &four) == ["n4"]));
    }

    #[test]
    fn keys_move_only_while_some_app_is_passing() {
        let healthy = view(&[Passing; 3]);
        assert!(moved(&healthy, &view(&[Failing, Passing, Passing])).is_empty());
        assert!(!moved(&healthy, &view(&[Down, Failing, Passing])).is_empty());
        assert!(moved(&healthy, &view(&[Down, Failing, Failing])).is_empty());
        assert!(moved(&healthy, &view(&[Down; 3])).is_empty());
    }

    #[test]
    fn a_key_gets_no_new_instance_while_its_connections_stay_at_the_old_one() {
        let target = Target::Owner(PartitionId(0));
        assert_eq!(names(&target, &view(&[Failing; 2])).len(), 1);
        assert!(names(&target, &view(&[Down, Failing])).is_empty());
    }

    #[test]
    fn a_request_without_a_key_prefers_the_local_app_while_it_is_in_the_ring() {
        assert_eq!(
            names(&Target::Any, &view(&[Failing, Passing, Down])),
            ["n1", "n2"]
        );
        assert_eq!(
            names(&Target::Any, &view(&[Down, Passing, Down])),
            ["n2", "n1"]
        );
        assert_eq!(names(&Target::Any, &view(&[Down; 2])), ["n1"]);
    }

    #[test]
    fn a_connection_without_a_key_ends_only_with_one_of_its_nodes() {
        let two = view(&[Passing, Down]);
        assert!(!Target::Any.has_moved(&two, &id(2)));
        let crashed = changed(&two, 1, |member| member.state = MemberState::Down);
        assert!(Target::Any.has_moved(&crashed, &id(2)));
        let stopping = changed(&two, 0, |member| member.draining = true);
        assert!(Target::Any.has_moved(&stopping, &id(2)));
    }

    #[test]
    fn a_node_accepts_only_what_it_owns() {
        let two = view(&[Passing; 2]);
        for target in Partitions::MAX.every(0, 100).map(Target::Owner) {
            assert_eq!(target.is_served_here(&two), names(&target, &two) == ["n1"]);
        }
        assert!(Target::Node(id(1)).is_served_here(&two));
        assert!(!Target::Node(id(2)).is_served_here(&two));
        assert!(!Target::Node(id(1)).is_served_here(&view(&[Down, Passing])));
    }
}
