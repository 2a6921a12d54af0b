use super::EntryChangeKind::{Elect, HandOver, Rebuilt, SetReplicas};
use super::*;
use crate::fixture::submit;
use crate::fixture::{map_of, node, process, step};
use crate::{MapChange, MapId, PartitionMap, Record, Removal};

const PARTITION: PartitionId = PartitionId(3);
const NEXT_GENERATION: MapId = MapId {
    generation: 2,
    name: 9,
};

/// A map with members `a`, `b` and `c`, in which the tests change one entry.
struct Cluster(PartitionMap);

impl Cluster {
    fn new() -> Self {
        Self(map_of(&["a", "b", "c"]))
    }

    /// Returns a cluster in which `a` owns the partition and has listed the given replicas.
    fn with_replicas(replicas: &[(&str, Offset)]) -> Self {
        let mut cluster = Self::new();
        assert!(cluster.elect("a") && cluster.rebuild(false) && cluster.set_replicas(replicas));
        cluster
    }

    fn entry(&self) -> &Entry {
        self.0.entries.of(PARTITION)
    }

    fn incarnation(&self, name: &str) -> Incarnation {
        self.0.members[name].incarnation
    }

    /// Applies a change to the current entry. Returns false if it was rejected, which only bumps
    /// the version.
    fn change(&mut self, kind: EntryChangeKind) -> bool {
        let mut before = self.entry().clone();
        submit(&mut self.0, vec![before.change(PARTITION, kind)]);
        before.version = self.0.stamp.index;
        assert_eq!(self.entry().version, before.version);
        *self.entry() != before
    }

    fn elect(&mut self, name: &str) -> bool {
        self.change(Elect(self.incarnation(name)))
    }

    fn rebuild(&mut self, is_loss: bool) -> bool {
        self.change(Rebuilt { is_loss })
    }

    fn proposal(&self, replicas: &[(&str, Offset)]) -> EntryChangeKind {
        let replica = |&(name, first): &(&str, Offset)| ProposedReplica {
            incarnation: self.incarnation(name),
            first,
        };
        SetReplicas(replicas.iter().map(replica).collect())
    }

    fn set_replicas(&mut self, replicas: &[(&str, Offset)]) -> bool {
        self.change(self.proposal(replicas))
    }

    fn listed(&self) -> Vec<(&str, Offset)> {
        self.entry()
            .listed
            .iter()
            .map(|replica| (replica.node.as_str(), replica.first))
            .collect()
    }

    fn former(&self) -> Vec<NodeId> {
        let former = self.entry().former.iter();
        former.map(|former| former.node.clone()).collect()
    }

    fn remove(&mut self, name: &str) {
        let removal = self.0.removal(&node(name), Removal::Operator).unwrap();
        self.0.apply(&removal).unwrap();
    }

    fn end_leases(&mut self) {
        let index = self.0.awaits_leases.unwrap();
        self.0.apply(&Record::LeasesOver { index }).unwrap();
    }

    /// Applies a change to the current entry, and returns the resulting log message.
    fn logged(&mut self, kind: EntryChangeKind) -> String {
        let change = self.entry().change(PARTITION, kind);
        submit(&mut self.0, vec![change]).unwrap().to_string()
    }
}

#[test]
fn an_election_starts_an_epoch_and_keeps_the_listed_replicas() {
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    let election = cluster
        .entry()
        .change(PARTITION, Elect(cluster.incarnation("b")));
    let unix_us = 300;
    let all = vec![election];
    cluster
        .0
        .apply(&Record::Entries(EntryChanges { unix_us, all }));
    let entry = cluster.entry();
    let index = cluster.0.stamp.index;
    let epoch = EpochId {
        started_us: unix_us,
        ..EpochId::numbered(2)
    };
    let owner = Owner {
        incarnation: cluster.incarnation("b"),
        process: Process::new(&node("b"), cluster.0.members["b"].process),
    };
    assert_eq!((entry.epoch, entry.owner), (epoch, Some(owner)));
    assert_eq!([entry.elected, cluster.0.entries.last_election], [index; 2]);
    assert_eq!(cluster.listed(), [("a", 0), ("b", 0)]);
    assert!(cluster.set_replicas(&[("b", 0), ("c", 0)]));
    assert_eq!(cluster.0.entries.last_election, index);
    assert_eq!(**cluster.0.entries.of(PartitionId(2)), Entry::default());
}

#[test]
fn only_the_first_of_two_concurrent_changes_applies() {
    for is_election_first in [false, true] {
        let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
        let kinds = [
            cluster.proposal(&[("a", 0), ("c", 0)]),
            Elect(cluster.incarnation("b")),
        ];
        let mut changes = kinds.map(|kind| cluster.entry().change(PARTITION, kind));
        if is_election_first {
            changes.reverse();
        }
        submit(&mut cluster.0, changes.to_vec());
        let entry = cluster.entry().clone();
        let is_elected = entry.owner.unwrap().incarnation == cluster.incarnation("b");
        assert_eq!(
            [is_elected, entry.lists(cluster.incarnation("b"))],
            [is_election_first; 2]
        );
        assert_eq!(submit(&mut cluster.0, changes.to_vec()), None);
        assert_eq!(*cluster.entry(), entry);
    }
}

#[test]
fn a_change_for_another_epoch_with_the_same_version_is_ignored() {
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    let entry = cluster.entry().clone();
    let mut change = entry.change(PARTITION, Elect(cluster.incarnation("b")));
    change.epoch.started_us += 1;
    submit(&mut cluster.0, vec![change]);
    assert_eq!(*cluster.entry(), entry);
}

#[test]
fn only_an_owner_that_stays_in_sync_can_change_the_replicas() {
    assert!(
        !Cluster::new().set_replicas(&[("a", 0)]),
        "there is no owner"
    );
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    assert!(!cluster.set_replicas(&[("b", 0), ("c", 0)]));
    assert!(!cluster.set_replicas(&[("a", 7), ("b", 0)]));
    assert!(cluster.elect("c"));
    assert!(!cluster.set_replicas(&[("c", 0), ("b", 0)]));
}

#[test]
fn a_gone_incarnation_cannot_be_elected_or_listed() {
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    let gone = cluster.incarnation("c");
    let proposal = cluster.proposal(&[("a", 0), ("c", 0)]);
    step(&mut cluster.0, &process("c", 2)).unwrap();
    for kind in [Elect(gone), HandOver(gone), proposal] {
        assert!(!cluster.change(kind));
    }
}

#[test]
fn former_replicas_are_kept_only_while_there_is_a_temp_replica() {
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    for (replicas, former) in [
        (&[("a", 0), ("c", 7)][..], vec![node("b")]),
        // `b` starts a new replica, and keeps its former replica alongside it.
        (&[("a", 0), ("b", 9)], vec![node("b")]),
        (&[("a", 0), ("b", 0), ("c", 11)], vec![]),
        (&[("a", 0), ("c", 11)], vec![node("b")]),
        (&[("a", 0), ("c", 0)], vec![]),
    ] {
        assert!(cluster.set_replicas(replicas));
        assert_eq!(cluster.former(), former, "{replicas:?}");
    }
    cluster.remove("c");
    assert!(cluster.set_replicas(&[("a", 0), ("b", 13)]));
    assert!(!cluster.entry().mentions(&node("c")));
}

#[test]
fn a_lossless_rebuild_requires_a_surviving_temp_replica() {
    for (first, is_gone, is_rebuilt) in [(7, false, true), (7, true, false), (0, false, false)] {
        let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", first)]);
        if is_gone {
            cluster.remove("b");
        }
        cluster.elect("c");
        assert_eq!(cluster.rebuild(false), is_rebuilt, "{first} {is_gone}");
        assert_eq!(cluster.listed() == [("c", 0)], is_rebuilt);
        assert_eq!(cluster.entry().loss, None);
    }
}

#[test]
fn unclean_recovery_waits_until_in_sync_replicas_are_gone_and_leases_expire() {
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    cluster.elect("c");
    for name in ["a", "b"] {
        assert!(!cluster.rebuild(true));
        cluster.remove(name);
        assert!(!cluster.rebuild(true));
        cluster.end_leases();
    }
    assert!(cluster.rebuild(true));
    assert_eq!(cluster.listed(), [("c", 0)]);
    let epoch = cluster.entry().epoch;
    cluster.elect("c");
    assert_eq!(cluster.entry().loss, Some(epoch));
}

#[test]
fn an_exact_bootstrap_ends_the_epoch_and_keeps_the_listed_replicas() {
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    let old = cluster.entry().clone();
    let late = old.change(PARTITION, Elect(cluster.incarnation("b")));
    cluster.0 = cluster.0.next_generation(NEXT_GENERATION, true);
    assert_eq!(submit(&mut cluster.0, vec![late]), None);
    assert_eq!(
        (cluster.entry().owner, &cluster.entry().listed),
        (None, &old.listed)
    );
    cluster.elect("a");
    assert!(cluster.entry().epoch.generation == 2 && cluster.entry().epoch > old.epoch);
}

#[test]
fn an_in_doubt_map_lists_no_replicas_and_requires_unclean_recovery() {
    let mut cluster = Cluster::with_replicas(&[("a", 0), ("b", 0)]);
    cluster.set_replicas(&[("a", 0), ("c", 7)]);
    cluster.0 = cluster.0.next_generation(NEXT_GENERATION, false);
    assert_eq!(cluster.listed(), []);
    assert_eq!(cluster.former(), ["a", "b", "c"].map(node));
    cluster.elect("a");
    assert!(!cluster.rebuild(false) && !cluster.rebuild(true));
    cluster.end_leases();
    assert!(!cluster.rebuild(false) && cluster.rebuild(true));
    assert!(cluster.entry().former.is_empty());
}

#[test]
fn each_change_is_logged_with_its_reason() {
    let mut cluster = Cluster::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| cluster.incarnation(name));
    for (kind, line) in [
        (Elect(a), "the cluster starts: a takes over 1 partition"),
        (Rebuilt { is_loss: false }, "a is in sync for 1 partition"),
        (
            cluster.proposal(&[("a", 0), ("b", 0)]),
            "b is in sync for 1 partition",
        ),
        (HandOver(b), "a hands off: b takes over 1 partition"),
        (
            cluster.proposal(&[("b", 0), ("c", 7)]),
            "a is dropped from 1 partition; c is a temporary replica for 1 partition",
        ),
    ] {
        assert_eq!(cluster.logged(kind), line);
    }
    cluster.remove("b");
    cluster.end_leases();
    assert_eq!(
        cluster.logged(Elect(c)),
        "b has stopped or restarted: c takes over 1 partition"
    );
    let line = cluster.logged(Rebuilt { is_loss: true });
    assert!(line.contains("unclean recovery"), "{line}");
}

#[test]
fn elections_from_several_records_are_logged_as_one_line() {
    let mut map = map_of(&["n1", "n2", "n3"]);
    let mut elect = |name: &str, partitions: std::ops::Range<u16>| {
        let kind = Elect(map.members[name].incarnation);
        let change = |id| map.entries.of(id).change(id, kind.clone());
        let all = partitions.map(PartitionId).map(change).collect();
        match submit(&mut map, all) {
            Some(MapChange::Entries(summary)) => summary,
            other => panic!("{other:?}"),
        }
    };
    elect("n2", 0..1364);
    let mut summary = elect("n3", 0..681);
    summary.extend(elect("n1", 681..1000));
    summary.extend(elect("n1", 1000..1364));
    let line = "n2 has stopped or restarted: n1 takes over 683 partitions, n3 681";
    assert_eq!(
        (summary.to_string().as_str(), summary.elections()),
        (line, 1364)
    );
}
