use super::fixture::{map_of, node, process, step};
use super::*;
use crate::advertised::Storage;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn view(live: &[&str]) -> View {
    let member = |name: &&str| Member {
        id: node(name),
        generation: Generation(1),
        revision: 0,
        peer: "host:1".into(),
        url: "ws://host:2".into(),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: MemberState::Alive,
    };
    let seed = Seed::for_cluster("test");
    let members = live.iter().map(member);
    View::new(node(live[0]), seed, Partitions::DEFAULT, members.collect())
}

/// Runs a new coordinator once per second with only `a` live. Returns the first second at which
/// `condition` holds.
fn coordinate(
    map: &mut PartitionMap,
    seconds: u32,
    condition: impl Fn(&PartitionMap) -> bool,
) -> Option<u32> {
    let mut coordinator = Coordinator::new(None);
    let view = view(&["a"]);
    (0..=seconds).find(|second| {
        for record in coordinator.decide(SECOND * *second, 0, map, &view, |_| false) {
            assert!(map.apply(&record).is_some(), "{record:?}");
        }
        condition(map)
    })
}

#[test]
fn an_incarnation_survives_only_on_a_directory_with_the_latest_token() {
    let mut map = map_of(&["a"]);
    let first = process("a", 1);
    let incarnation = first.incarnation(&map).unwrap();
    let after = |before: &Registration, start| Registration {
        inherited: before.tokens(),
        ..process("a", start)
    };
    // Many processes in a row exit before joining.
    let last = (2..200).fold(first.clone(), |before, start| after(&before, start));
    assert_eq!(last.tokens().len(), TOKENS_MAX);
    assert_eq!(step(&mut map, &last), Some(MapMemberChange::Restarted));
    assert_eq!(last.incarnation(&map), Some(incarnation));
    assert_eq!((first.incarnation(&map), map.awaits_leases), (None, None));

    let old_copy = after(&first, 300);
    let replaced = MapMemberChange::Replaced { gone: incarnation };
    assert_eq!(step(&mut map, &old_copy), Some(replaced));
    assert_ne!(old_copy.incarnation(&map), Some(incarnation));
}

#[test]
fn leases_are_awaited_unless_the_old_incarnation_has_provably_stopped() {
    let awaits = |peer: &str, directory| {
        let mut map = map_of(&[]);
        let mut first = process("a", 1);
        let mut second = process("a", 2);
        first.resources.directory = Some(5);
        second.resources.peer = peer.into();
        second.resources.directory = directory;
        step(&mut map, &first).unwrap();
        step(&mut map, &second).unwrap();
        map.awaits_leases.is_some()
    };
    assert!(!awaits("a:1", None) && !awaits("a:2", Some(5)));
    assert!(awaits("a:2", None) && awaits("a:2", Some(6)));
}

#[test]
fn records_are_idempotent() {
    let mut map = map_of(&["a"]);
    let mut history = Vec::new();
    let mut apply = |map: &mut PartitionMap, record: Option<Record>| {
        history.push(record.unwrap());
        assert!(map.apply(history.last().unwrap()).is_some());
        for record in &history {
            let mut expected = map.clone();
            expected.stamp.index += 1;
            assert_eq!((map.apply(record), &*map), (None, &expected), "{record:?}");
        }
    };
    let mut b = process("b", 1);
    let mut incarnations = Vec::new();
    for _ in 0..2 {
        let join = b.next_record(&map);
        apply(&mut map, join);
        incarnations.push(b.incarnation(&map).unwrap());
        for absent in [SECOND, Duration::ZERO] {
            let node = node("b");
            let version = map.members["b"].version;
            let absence = Record::Absence {
                node,
                version,
                absent,
            };
            apply(&mut map, Some(absence));
        }
        let removal = map.removal(&b.node, Removal::Absent);
        apply(&mut map, removal);
    }
    assert_ne!(
        incarnations[0], incarnations[1],
        "an incarnation is never reused"
    );
    let index = map.awaits_leases.unwrap();
    apply(&mut map, Some(Record::LeasesOver { index }));
    for steps in [1, 2] {
        for _ in 0..steps {
            let record = b.next_record(&map);
            apply(&mut map, record);
        }
        b.is_leaving = true;
        b.has_drained = true;
    }
    assert_eq!((b.next_record(&map), map.awaits_leases), (None, None));
    assert_eq!(map.members.len(), 1);
}

#[test]
fn nodes_stay_members_if_all_of_them_drain() {
    let mut map = map_of(&["a", "b"]);
    let [a, b] = ["a", "b"].map(|name| Registration {
        is_leaving: true,
        has_drained: true,
        ..process(name, 1)
    });
    step(&mut map, &a).unwrap();
    let removal = a.next_record(&map).unwrap();
    assert_eq!(step(&mut map, &b), Some(MapMemberChange::Leaving));
    assert_eq!(map.apply(&removal), None);
    assert_eq!((a.next_record(&map), b.next_record(&map)), (None, None));
    step(&mut map, &process("a", 2)).unwrap();
    assert!(!map.members["a"].is_leaving);
}

#[test]
fn a_process_rejoins_a_new_generation_as_the_same_incarnation() {
    let old = map_of(&["a"]);
    let a = process("a", 1);
    let id = MapId {
        generation: 2,
        name: 9,
    };
    let awaits = |old: &PartitionMap| old.next_generation(id, false).awaits_leases.is_some();
    assert!(awaits(&map_of(&["a", "b"])) && !awaits(&old));
    let mut map = old.next_generation(id, true);
    assert!(map.stamp.index > old.stamp.index);
    assert_eq!((map.cluster, map.awaits_leases), (old.cluster, None));
    assert_eq!(a.incarnation(&map), None);
    assert_eq!(step(&mut map, &a), Some(MapMemberChange::Rejoined));
    assert_eq!(a.incarnation(&map), a.incarnation(&old));
}

#[test]
fn a_full_map_rejects_new_members() {
    let names: Vec<String> = (0..MEMBERS_MAX)
        .map(|number| format!("n{number}"))
        .collect();
    let mut map = map_of(&names.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(step(&mut map, &process("late", 1)), None);
    assert!(step(&mut map, &process("n7", 2)).is_some());
}

#[test]
fn a_new_coordinator_resumes_the_absence_timer_but_restarts_the_lease_wait() {
    let mut map = map_of(&["a", "b"]);
    let mut with_disk = process("c", 1);
    with_disk.has_disk = true;
    step(&mut map, &with_disk).unwrap();
    let is_removed = |map: &PartitionMap| !map.members.contains_key("b");
    assert_eq!(coordinate(&mut map, 200, is_removed), None);
    assert_eq!(coordinate(&mut map, 200, is_removed), Some(120));
    let have_expired = |map: &PartitionMap| map.awaits_leases.is_none();
    assert_eq!(coordinate(&mut map, 14, have_expired), None);
    assert_eq!(coordinate(&mut map, 200, have_expired), Some(15));
    assert_eq!(coordinate(&mut map, 999, |map| map.members.len() < 2), None);
}

#[test]
fn a_member_that_is_live_or_has_a_lease_is_not_absent() {
    for (live, has_lease) in [(&["a", "b"][..], false), (&["a"], true)] {
        let mut map = map_of(&["a", "b"]);
        coordinate(&mut map, 40, |_| false);
        assert_eq!(map.members["b"].absent, 30 * SECOND);
        let mut coordinator = Coordinator::new(Some(SECOND));
        for record in coordinator.decide(SECOND, 0, &map, &view(live), |_| has_lease) {
            map.apply(&record);
        }
        assert_eq!(map.members["b"].absent, Duration::ZERO);
    }
}

#[test]
fn coalescing_drops_late_and_duplicate_changes() {
    let view = view(&["a", "b"]);
    let mut map = fixture::elected(&view);
    let initialize = |map: &PartitionMap, number| {
        let partition = ringpost_cluster::ring::PartitionId(number);
        let is_loss = false;
        map.entries
            .of(partition)
            .change(partition, EntryChangeKind::Rebuilt { is_loss })
    };
    let [late, first, second] = [0, 1, 2].map(|number| initialize(&map, number));
    fixture::submit(&mut map, vec![late.clone()]).unwrap();
    let record = |all| Record::Entries(EntryChanges { unix_us: 1, all });
    let other = Record::LeasesOver { index: 1 };
    let submitted = [
        record(vec![late, first.clone()]),
        other.clone(),
        record(vec![first.clone(), second.clone()]),
    ];
    assert_eq!(
        map.coalesce(submitted),
        [other, record(vec![first, second])]
    );
}
