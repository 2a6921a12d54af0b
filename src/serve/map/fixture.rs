//! Partition map fixtures for tests in this crate and its dependents. Records apply immediately,
//! and leases never expire.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};

use super::elections::elections;
use super::{
    EntryChange, EntryChangeKind, EntryChanges, ExclusiveResources, MapChange, MapMemberChange,
    MapState, PartitionMap, Record, Registration, Token,
};
use ringpost_cluster::ring::view::View;

pub fn node(name: &str) -> NodeId {
    NodeId::new(name).expect("a valid node ID")
}

/// Returns a diskless process with a unique peer address.
pub fn process(name: &str, start: u64) -> Registration {
    Registration {
        node: node(name),
        process: Generation(start),
        token: Token(start * 1000 + u64::from(name.as_bytes()[0])),
        inherited: Vec::new(),
        resources: ExclusiveResources {
            peer: format!("{name}:{start}").into(),
            directory: None,
        },
        has_disk: false,
        had_replicas: false,
        is_leaving: false,
        has_drained: false,
    }
}

/// Applies the next record that a process would submit.
pub(super) fn step(map: &mut PartitionMap, registration: &Registration) -> Option<MapMemberChange> {
    let MapChange::Member { change, .. } = map.apply(&registration.next_record(map)?)? else {
        panic!("expected a member change");
    };
    Some(change)
}

/// Returns a map that each of the given nodes has joined.
pub fn map_of(names: &[&str]) -> PartitionMap {
    let mut map = PartitionMap::initial(7);
    for name in names {
        assert_eq!(
            step(&mut map, &process(name, 1)),
            Some(MapMemberChange::Added)
        );
    }
    map
}

/// Returns a new map after all members of `view` have joined and the first elections have run. No
/// partition has a replica yet.
pub fn elected(view: &View) -> PartitionMap {
    let names: Vec<&str> = view
        .members
        .iter()
        .map(|member| member.id.as_str())
        .collect();
    let mut map = map_of(&names);
    elect(&mut map, view);
    map
}

/// Like [`elected`], but each owner is also the only in-sync replica of its partitions.
pub fn initialized(view: &View) -> PartitionMap {
    let mut map = elected(view);
    let initialize = |partition| {
        let kind = EntryChangeKind::Rebuilt { is_loss: false };
        map.entries.of(partition).change(partition, kind)
    };
    let all = view.partitions.all().map(initialize).collect();
    submit(&mut map, all);
    map
}

/// Applies the elections that a coordinator with this view would run.
pub fn elect(map: &mut PartitionMap, view: &View) -> Option<MapChange> {
    let all = elections(map, view, |_| true, false);
    submit(map, all)
}

/// Applies entry changes as a single record.
pub fn submit(map: &mut PartitionMap, all: Vec<EntryChange>) -> Option<MapChange> {
    map.apply(&Record::Entries(EntryChanges { unix_us: 0, all }))
}

/// Returns the [`MapState`] of `node` under `map`, with every member as a voter.
pub fn map_state(map: &Arc<PartitionMap>, node: &NodeId) -> MapState {
    MapState {
        map: Arc::clone(map),
        incarnation: map.members.get(node).map(|member| member.incarnation),
        lease_until: Duration::from_secs(u32::MAX.into()),
        coordinator: map.members.keys().next().cloned(),
        voters: map.members.keys().cloned().collect(),
        ..MapState::default()
    }
}
