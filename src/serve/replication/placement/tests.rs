use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::ring::Seed;
use ringpost_cluster::ring::view::MemberState::{Alive, Down};
use ringpost_map::advertised::Storage;
use ringpost_map::fixture;

use super::*;
use crate::context::{Config, Context};
use crate::step::LocalDisk;

/// Returns the view of `n1`.
fn view(members: &[(&str, MemberState)]) -> View {
    let members = members.iter().map(|(name, state)| Member {
        id: NodeId::new(name).unwrap(),
        generation: Generation(1),
        revision: 0,
        peer: Arc::from("127.0.0.1:1"),
        url: Arc::from("ws://127.0.0.1:2"),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: *state,
    });
    View::new(
        NodeId::new("n1").unwrap(),
        Seed(7),
        Partitions(10),
        members.collect(),
    )
}

/// Returns the placement of a view whose members have all joined the map.
fn placement(view: &View) -> Placement {
    let map = Arc::new(fixture::elected(view));
    Placement::new(view, &fixture::map_state(&map, &view.me))
}

#[test]
fn zones_determine_the_replacement_for_an_unresponsive_node() {
    let mut view = view(&["n1", "n2", "n3", "n4"].map(|name| (name, Alive)));
    for (member, zone) in view.members.iter_mut().zip(["a", "b", "a", "b"]) {
        member.zone = ZoneName::new(zone).ok();
    }
    let placement = placement(&view);
    let ctx = Context {
        now: Duration::ZERO,
        view: &view,
        map: &fixture::initialized(&view),
        has_quorum: true,
        is_cut_off: false,
        placement: &placement,
        owners: &Owners::new(view.partitions),
        replication: &Config {
            min_replicas: MinReplicas::Fixed(1),
            repair_after_ms: Some(0),
        },
        disk: LocalDisk::Normal,
    };
    let all = &placement.processes;
    let desired = ctx.members(all, &[]).desired_without(&[all[1]]);
    assert_eq!(desired, [all[0], all[3]]);
}

#[test]
fn uses_the_highest_replica_count_among_live_nodes() {
    let mut view = view(&[("n1", Alive), ("n2", Alive), ("n3", Down)]);
    view.members[1].metadata = Storage::in_memory(3).into();
    view.members[2].metadata = Storage::in_memory(5).into();
    assert_eq!(placement(&view).replicas, 3);
}

#[test]
fn routes_to_the_first_ring_node_without_a_live_owner() {
    let all = view(&[("n1", Alive), ("n2", Alive), ("n3", Alive)]);
    let without_n3 = view(&[("n1", Alive), ("n2", Alive), ("n3", Down)]);
    let owners = Owners::new(all.partitions);
    let owner = |view: &View, partition| {
        let owner = Placement::new(view, &MapState::default()).owner(view, &owners, partition);
        owner.unwrap().id.clone()
    };
    let first = |view: &View, partition| {
        let place = view.preference_indexes(partition).next().unwrap();
        view.members[place].id.clone()
    };
    let n3 = Process::from(&all.members[2]);
    for partition in all.partitions.all().take(20) {
        assert_eq!(owner(&all, partition), first(&all, partition));
        owners.set(partition, Some(n3), true);
        assert_eq!(owner(&all, partition).as_str(), "n3");
        assert!(owners.is_ready(partition));
        assert_eq!(owner(&without_n3, partition), first(&without_n3, partition));
    }
}
