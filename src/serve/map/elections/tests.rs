use ringpost_base::id::Generation;

use super::*;
use crate::advertised::{DiskState, Storage};
use crate::epoch::Offset;
use crate::fixture::{elect, initialized, submit};
use crate::fixture::{map_of, node, process, step};
use crate::tests::view;
use crate::{ProposedReplica, Registration, Removal};
use ringpost_cluster::ring::view::Member;

const ALL: [&str; 4] = ["a", "b", "c", "d"];

/// One partition, owned by `a`. The ring prefers the nodes in the order of [`ALL`].
struct Cluster {
    map: PartitionMap,
    view: View,
    partition: PartitionId,
}

impl Cluster {
    /// Creates a cluster in which the entry lists `a`, and `other` from offset `first`.
    fn with_follower(other: &str, first: Offset) -> Self {
        let view = view(&ALL);
        let is_in_order =
            |partition: &PartitionId| view.preference_indexes(*partition).eq(0..ALL.len());
        let partition = view.partitions.all().find(is_in_order).unwrap();
        let mut map = initialized(&view);
        let replicas = [("a", 0), (other, first)].map(|(name, first)| ProposedReplica {
            incarnation: map.members[name].incarnation,
            first,
        });
        let kind = EntryChangeKind::SetReplicas(replicas.into());
        let change = map.entries.of(partition).change(partition, kind);
        submit(&mut map, vec![change]).unwrap();
        Self {
            map,
            view,
            partition,
        }
    }

    /// Changes a member's state in the gossip view.
    fn update_member(&mut self, name: &str, change: impl FnOnce(&mut Member)) {
        let mut members = self.view.members.clone();
        change(
            members
                .iter_mut()
                .find(|member| member.id == node(name))
                .unwrap(),
        );
        self.view = self.view.with_members(members);
    }

    fn kill(&mut self, name: &str) {
        self.update_member(name, |member| member.state = MemberState::Down);
    }

    fn remove(&mut self, name: &str) {
        let removal = self.map.removal(&node(name), Removal::Operator).unwrap();
        self.map.apply(&removal).unwrap();
    }

    /// Runs the elections and returns the new owner, if any. Asserts that a second round changes
    /// nothing.
    fn elect(&mut self) -> Option<&str> {
        let epoch = self.map.entries.of(self.partition).epoch;
        elect(&mut self.map, &self.view);
        assert_eq!(elections(&self.map, &self.view, |_| true, false), []);
        let entry = self.map.entries.of(self.partition);
        let owner = entry.owner.filter(|_| entry.epoch != epoch)?;
        let mut members = self.map.members.iter();
        let (node, _) = members.find(|(_, member)| member.incarnation == owner.incarnation)?;
        Some(node.as_str())
    }
}

#[test]
fn a_new_partition_initially_waits_for_its_preferred_node() {
    let map = map_of(&["a", "b"]);
    let view = view(&["a", "b", "c"]);
    for awaits_joins in [true, false] {
        let expected = view.partitions.all().filter_map(|partition| {
            let (rank, member) =
                view.preference_indexes(partition)
                    .enumerate()
                    .find_map(|(rank, index)| {
                        Some((rank, map.members.get(&view.members[index].id)?))
                    })?;
            let kind = EntryChangeKind::Elect(member.incarnation);
            (rank == 0 || !awaits_joins).then(|| Entry::default().change(partition, kind))
        });
        let expected: Vec<_> = expected.collect();
        assert_eq!(expected.len() < view.partitions.all().len(), awaits_joins);
        assert_eq!(elections(&map, &view, |_| true, awaits_joins), expected);
    }
}

#[test]
fn a_suspect_or_draining_owner_is_not_replaced() {
    let mut cluster = Cluster::with_follower("b", 0);
    cluster.update_member("a", |member| member.state = MemberState::Suspect);
    assert_eq!(cluster.elect(), None);
    cluster.update_member("a", |member| member.draining = true);
    assert_eq!(cluster.elect(), None);
}

#[test]
fn a_dead_owner_is_replaced_by_an_in_sync_replica_regardless_of_the_ring() {
    for draining in [false, true] {
        let mut cluster = Cluster::with_follower("d", 0);
        cluster.update_member("d", |member| member.draining = draining);
        cluster.kill("a");
        assert_eq!(cluster.elect(), Some("d"));
        cluster.update_member("a", |member| member.state = MemberState::Alive);
        assert_eq!(cluster.elect(), None, "rebalancing is left to the owner");
    }
}

#[test]
fn a_live_owner_without_a_lease_is_replaced() {
    let Cluster {
        map,
        view,
        partition,
    } = Cluster::with_follower("c", 0);
    let kind = EntryChangeKind::Elect(map.members["c"].incarnation);
    let expected = map.entries.of(partition).change(partition, kind);
    assert_eq!(
        elections(&map, &view, |id| *id != node("a"), false),
        [expected]
    );
}

#[test]
fn a_restarted_owner_is_reelected_once_it_joins() {
    let mut cluster = Cluster::with_follower("b", 0);
    cluster.kill("b");
    cluster.update_member("a", |member| member.generation = Generation(2));
    assert_eq!(cluster.elect(), None);
    let restarted = Registration {
        inherited: process("a", 1).tokens(),
        ..process("a", 2)
    };
    step(&mut cluster.map, &restarted).unwrap();
    assert_eq!(cluster.elect(), Some("a"));
}

#[test]
fn an_owner_with_a_failed_disk_is_replaced_only_by_an_in_sync_replica() {
    for (first, expected) in [(0, Some("c")), (7, None)] {
        let mut cluster = Cluster::with_follower("c", first);
        let (replicas, disk) = (2, Some(DiskState::Rejecting));
        cluster.update_member("a", |member| {
            member.metadata = Storage { replicas, disk }.into();
        });
        assert_eq!(cluster.elect(), expected);
    }
}

#[test]
fn a_partition_without_a_live_replica_waits_until_all_in_sync_replicas_are_gone() {
    let mut cluster = Cluster::with_follower("b", 0);
    cluster.kill("a");
    cluster.kill("b");
    for name in ["a", "b"] {
        assert_eq!(cluster.elect(), None);
        cluster.remove(name);
    }
    assert_eq!(cluster.elect(), Some("c"));
}

#[test]
fn a_temp_replica_is_the_rebuilding_owner_until_an_in_sync_replica_returns() {
    let mut cluster = Cluster::with_follower("d", 7);
    cluster.kill("a");
    assert_eq!(cluster.elect(), Some("d"));
    cluster.update_member("a", |member| member.state = MemberState::Alive);
    assert_eq!(cluster.elect(), Some("a"));
}
