//! A partition map for the tests of the layers above: each record is applied at once, and no lease
//! ends.

use std::sync::Arc;
use std::time::Duration;

use super::elections::elections;
use super::tests::map_of;
use super::{
    EntryChange, EntryChangeKind, EntryChanges, MapChange, PartitionMap, Record, Standing,
};
use crate::base::id::NodeId;
use crate::cluster::ring::view::View;

/// Returns a new map that all members of a view have joined, after its first elections. No owner
/// has a copy yet.
pub(crate) fn elected(view: &View) -> PartitionMap {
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
pub(crate) fn begun(view: &View) -> PartitionMap {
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
pub(crate) fn elect(map: &mut PartitionMap, view: &View) -> Option<MapChange> {
    let all = elections(map, view, |_| true, false);
    submit(map, all)
}

/// Applies changes of entries as one record.
pub(crate) fn submit(map: &mut PartitionMap, all: Vec<EntryChange>) -> Option<MapChange> {
    map.apply(&Record::Entries(EntryChanges { unix_us: 0, all }))
}

/// Returns what a node knows that has this map. All members are voters.
pub(crate) fn standing(map: &Arc<PartitionMap>, node: &NodeId) -> Standing {
    Standing {
        map: Arc::clone(map),
        holder: map.members.get(node).map(|member| member.holder),
        lease_until: Duration::from_secs(u32::MAX.into()),
        coordinator: map.members.keys().next().cloned(),
        voters: map.members.keys().cloned().collect(),
        ..Standing::default()
    }
}
