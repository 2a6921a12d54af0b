use super::*;
use crate::map::fixture::submit;
use crate::map::fixture::{map_of, node, process, step};
use crate::map::{Applicant, EntryChangeKind, MapId, PartitionMap, ProposedCopy, Record, Removal};
use crate::ring::PartitionId;

const PARTITION: PartitionId = PartitionId(0);

/// Returns a process of `b` on an empty directory.
fn on_empty(start: u64) -> Applicant {
    let mut applicant = process("b", start);
    (applicant.has_disk, applicant.resources.directory) = (true, Some(start));
    applicant
}

/// Returns a process of `b` on a directory with this much of an earlier process's data.
fn after(earlier: &Applicant, coverage: Coverage, start: u64) -> Applicant {
    let token = earlier.token;
    Applicant {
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

/// Returns a map in which the first directory of `b` has the only replica of the partition.
fn with_last_replica() -> PartitionMap {
    let mut map = map_of(&["a"]);
    step(&mut map, &on_empty(1)).unwrap();
    elect(&mut map, "b");
    change(&mut map, EntryChangeKind::Rebuilt { is_loss: false });
    map
}

/// Returns true if the map would let `a` continue the partition with a loss.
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
    let (original, older) = (on_empty(1), on_empty(7));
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
fn a_missing_directory_is_forgotten_once_another_replica_has_replaced_it() {
    let name = |map: &mut PartitionMap| {
        let incarnations = map.members.values().map(|member| member.incarnation);
        let copies = incarnations
            .map(|incarnation| ProposedCopy {
                incarnation,
                first: 0,
            })
            .collect();
        change(map, EntryChangeKind::Name(copies));
    };
    let mut map = with_last_replica();
    name(&mut map);
    step(&mut map, &on_empty(2)).unwrap();
    elect(&mut map, "a");
    assert_eq!(map.missing.len(), 1);
    name(&mut map);
    assert_eq!(map.missing, []);
}

#[test]
fn a_directory_that_was_given_up_stays_out_while_its_node_stays_in() {
    let mut map = with_last_replica();
    step(&mut map, &on_empty(2)).unwrap();
    let records: Vec<Record> = map.loss_acceptances(&node("b"), true, 5);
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
fn a_map_in_doubt_waits_for_every_directory() {
    let mut map = map_of(&["a"]);
    elect(&mut map, "a");
    change(&mut map, EntryChangeKind::Rebuilt { is_loss: false });
    step(&mut map, &on_empty(1)).unwrap();
    let mut map = map.refounded(
        MapId {
            generation: 2,
            name: 9,
        },
        false,
    );
    step(&mut map, &on_empty(2)).unwrap();
    assert!(!allows_loss(&map));
}
