use super::*;
use crate::fixture::submit;
use crate::fixture::{map_of, node, process, step};
use crate::{EntryChangeKind, MapId, PartitionMap, ProposedReplica, Record, Registration, Removal};
use ringpost_cluster::ring::PartitionId;

const PARTITION: PartitionId = PartitionId(0);

/// Returns a process of node `b` on an empty directory.
fn on_empty(start: u64) -> Registration {
    let mut registration = process("b", start);
    registration.has_disk = true;
    registration.resources.directory = Some(start);
    registration
}

/// Returns a process of node `b` on a directory that holds the given `coverage` of the `earlier`
/// process's data.
fn after(earlier: &Registration, coverage: Coverage, start: u64) -> Registration {
    let token = earlier.token;
    Registration {
        inherited: vec![DirectoryToken { token, coverage }],
        ..on_empty(start)
    }
}

fn change(map: &mut PartitionMap, kind: EntryChangeKind) {
    let change = map.entries.of(PARTITION).change(PARTITION, kind);
    submit(map, vec![change]);
}

fn elect(map: &mut PartitionMap, name: &str) {
    change(map, EntryChangeKind::Elect(map.members[name].incarnation));
}

/// Returns a map in which `b`'s first directory holds the partition's only replica.
fn with_last_replica() -> PartitionMap {
    let mut map = map_of(&["a"]);
    step(&mut map, &on_empty(1)).unwrap();
    elect(&mut map, "b");
    change(&mut map, EntryChangeKind::Rebuilt { is_loss: false });
    map
}

/// Returns true if the map would allow an unclean recovery of the partition on `a`.
fn allows_loss(map: &PartitionMap) -> bool {
    let mut map = PartitionMap {
        awaits_leases: None,
        ..map.clone()
    };
    elect(&mut map, "a");
    change(&mut map, EntryChangeKind::Rebuilt { is_loss: true });
    map.entries.of(PARTITION).loss.is_some()
}

#[test]
fn a_partition_continues_only_from_its_own_directory_or_a_declared_restore() {
    let original = on_empty(1);
    let older = on_empty(7);
    for (next, continues) in [
        (on_empty(2), false),
        (process("b", 2), false),
        (after(&older, Coverage::Partial, 2), false),
        (after(&original, Coverage::Snapshot, 2), false),
        (after(&original, Coverage::Partial, 2), true),
        (after(&older, Coverage::Restored, 2), true),
    ] {
        let mut map = with_last_replica();
        step(&mut map, &next).unwrap();
        assert_eq!(allows_loss(&map), continues, "{next:?}");
    }
}

#[test]
fn an_intact_directory_returns_as_the_same_incarnation_even_after_max_absence() {
    let mut map = with_last_replica();
    let incarnation = map.members["b"].incarnation;
    map.apply(&map.removal(&node("b"), Removal::Absent).unwrap());
    step(&mut map, &on_empty(2)).unwrap();
    step(&mut map, &on_empty(3)).unwrap();
    assert!(!allows_loss(&map));
    step(&mut map, &after(&on_empty(1), Coverage::Complete, 4)).unwrap();
    assert_eq!(
        (map.members["b"].incarnation, map.missing.len()),
        (incarnation, 0)
    );
}

#[test]
fn a_missing_directory_is_dropped_once_its_replica_is_replaced() {
    let list_all_members = |map: &mut PartitionMap| {
        let replicas = map
            .members
            .values()
            .map(|member| member.incarnation)
            .map(|incarnation| ProposedReplica {
                incarnation,
                first: 0,
            })
            .collect();
        change(map, EntryChangeKind::SetReplicas(replicas));
    };
    let mut map = with_last_replica();
    list_all_members(&mut map);
    step(&mut map, &on_empty(2)).unwrap();
    elect(&mut map, "a");
    assert_eq!(map.missing.len(), 1);
    list_all_members(&mut map);
    assert_eq!(map.missing, []);
}

#[test]
fn an_abandoned_directory_cannot_rejoin_but_its_node_can() {
    let mut map = with_last_replica();
    step(&mut map, &on_empty(2)).unwrap();
    let records: Vec<Record> = map.accept_loss_records(&node("b"), true, 5);
    assert_eq!(records.len(), 1);
    assert!(map.apply(&records[0]).is_some() && map.apply(&records[0]).is_none());
    assert!(allows_loss(&map) && on_empty(2).incarnation(&map).is_some());
    assert_eq!(
        step(&mut map, &after(&on_empty(1), Coverage::Complete, 3)),
        None
    );
    assert!(step(&mut map, &on_empty(4)).is_some());
}

#[test]
fn an_in_doubt_map_waits_for_every_directory() {
    let mut map = map_of(&["a"]);
    elect(&mut map, "a");
    change(&mut map, EntryChangeKind::Rebuilt { is_loss: false });
    step(&mut map, &on_empty(1)).unwrap();
    let mut map = map.next_generation(
        MapId {
            generation: 2,
            name: 9,
        },
        false,
    );
    step(&mut map, &on_empty(2)).unwrap();
    assert!(!allows_loss(&map));
}
