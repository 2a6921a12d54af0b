//! A partition map for the tests of the layers above: each record is applied at once, and no lease
//! ends.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};

use super::elections::elections;
use super::{
    Applicant, EntryChange, EntryChangeKind, EntryChanges, ExclusiveResources, MapChange,
    MapMemberChange, PartitionMap, Record, Standing, Token,
};
use crate::ring::view::View;

pub fn node(name: &str) -> NodeId {
    NodeId::new(name).expect("a valid node ID")
}

/// Returns a process without a disk. Each one has an address of its own.
pub fn process(name: &str, start: u64) -> Applicant {
    Applicant {
        node: node(name),
        process: Generation(start),
        token: Token(start * 1000 + u64::from(name.as_bytes()[0])),
        inherited: Vec::new(),
        resources: ExclusiveResources {
            peer: format!("{name}:{start}").into(),
            directory: None,
        },
        has_disk: false,
        had_copies: false,
        is_leaving: false,
        has_drained: false,
    }
}

/// Applies the next record of a process.
pub(super) fn step(map: &mut PartitionMap, applicant: &Applicant) -> Option<MapMemberChange> {
    let MapChange::Member { change, .. } = map.apply(&applicant.next_record(map)?)? else {
        panic!("not a change of a member");
    };
    Some(change)
}

/// Returns a map that the first processes of these nodes have joined.
pub fn map_of(names: &[&str]) -> PartitionMap {
    let mut map = PartitionMap::founded(7);
    for name in names {
        assert_eq!(
            step(&mut map, &process(name, 1)),
            Some(MapMemberChange::Added)
        );
    }
    map
}

/// Returns a new map that all members of a view have joined, after its first elections. No owner
/// has a copy yet.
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

/// Like [`elected`], after each owner has made itself the only in-sync copy of its partitions.
pub fn begun(view: &View) -> PartitionMap {
    let mut map = elected(view);
    let begin = |partition| {
        let kind = EntryChangeKind::Rebuilt { is_loss: false };
        map.entries.of(partition).change(partition, kind)
    };
    let all = view.partitions.all().map(begin).collect();
    submit(&mut map, all);
    map
}

/// Applies the elections of a coordinator with this view.
pub fn elect(map: &mut PartitionMap, view: &View) -> Option<MapChange> {
    let all = elections(map, view, |_| true, false);
    submit(map, all)
}

/// Applies changes of entries as one record.
pub fn submit(map: &mut PartitionMap, all: Vec<EntryChange>) -> Option<MapChange> {
    map.apply(&Record::Entries(EntryChanges { unix_us: 0, all }))
}

/// Returns what a node knows that has this map. All members are voters.
pub fn standing(map: &Arc<PartitionMap>, node: &NodeId) -> Standing {
    Standing {
        map: Arc::clone(map),
        incarnation: map.members.get(node).map(|member| member.incarnation),
        lease_until: Duration::from_secs(u32::MAX.into()),
        coordinator: map.members.keys().next().cloned(),
        voters: map.members.keys().cloned().collect(),
        ..Standing::default()
    }
}
