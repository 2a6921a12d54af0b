//! Lists all rooms in name order, by merging those in the nodes' memory with those in the archive.
//!
//! *Invariant:* memory is read before the archive. A conversation leaves memory only after it has
//! been archived, so one that is passivated or activated between the two reads is not missed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use ringpost_archive::{Archive, ArchiveResult, ArchiveStore, READ_TIMEOUT};
use ringpost_base::id::NodeId;
use ringpost_common::id::RoomName;
use ringpost_engine::router::Router;
use ringpost_protocol::inspect::{Inspection, RoomRange, RoomState, RoomSummary, RoomsInRange};
use tokio::time::timeout;

use super::inspector::Inspector;

/// A page of all rooms.
#[derive(Debug, Default)]
pub(crate) struct CatalogPage {
    /// Sorted by name.
    pub rooms: Vec<RoomSummary>,
    /// Whether another page follows.
    pub more: bool,
    /// Whether rooms may be missing, because a partition or the archive is unavailable.
    pub is_partial: bool,
    /// The IDs of the nodes that did not respond.
    pub missing: Vec<String>,
}

/// Returns the first rooms in a range.
pub(crate) async fn list_rooms_by_name(
    router: &Router,
    inspector: &Inspector,
    archive: Option<&Archive>,
    mut range: RoomRange,
) -> CatalogPage {
    let limit = usize::from(range.limit);
    // One more room shows whether another page follows.
    range.limit += 1;
    let mut page = CatalogPage::default();
    let mut rooms = BTreeMap::new();
    let mut partitions = BTreeSet::new();

    let permit = inspector.room_lists.acquire().await;
    let nodes = router.cluster.live_nodes();
    let responses = join_all(nodes.iter().map(|node| rooms_on(inspector, node, &range))).await;
    drop(permit);
    for (node, response) in nodes.iter().zip(responses) {
        let Some(found) = response else {
            page.missing.push(node.to_string());
            continue;
        };
        partitions.extend(found.partitions);
        rooms.extend(found.rooms.into_iter().map(|it| (it.room.clone(), it)));
    }
    // This also detects a partition that has moved to a node whose rooms were already listed.
    let topology = Arc::clone(&router.topology());
    page.is_partial = partitions.len() < topology.view.partitions.all().len();
    let owner = |room: &RoomName| topology.owner(room.as_str()).to_string();

    if let Some(archive) = archive {
        let archived = timeout(READ_TIMEOUT, archived_rooms(archive.store(), &range)).await;
        let archived = archived.ok().and_then(Result::ok);
        page.is_partial |= archived.is_none() || archive.partitions_behind() > 0;
        for room in archived.into_iter().flatten() {
            let passive = || passive_summary(&room, owner(&room));
            rooms.entry(room.to_string()).or_insert_with(passive);
        }
    }
    page.more = rooms.len() > limit;
    page.rooms = rooms.into_values().take(limit).collect();
    page
}

/// Returns a node's first rooms in a range, or `None` if the node does not respond.
async fn rooms_on(inspector: &Inspector, node: &NodeId, range: &RoomRange) -> Option<RoomsInRange> {
    let mut all = RoomsInRange::default();
    let mut rest = range.clone();
    for part in 0..=u8::MAX {
        let range = rest.clone();
        let inspection = Inspection::RoomsByName { range, part };
        let found: RoomsInRange = inspector.query_node(node, inspection).await?;
        all.partitions.extend(found.partitions);
        keep_first(&mut all.rooms, found.rooms, &mut rest);
        if !found.more {
            return Some(all);
        }
    }
    None
}

/// Merges `found` into the first rooms of a range. Once there are enough, it narrows the range to
/// the rooms that could still displace one.
fn keep_first(rooms: &mut Vec<RoomSummary>, found: Vec<RoomSummary>, range: &mut RoomRange) {
    rooms.extend(found);
    rooms.sort_by(|one, next| one.room.cmp(&next.room));
    rooms.truncate(range.limit.into());
    if rooms.len() == usize::from(range.limit) {
        range.before = rooms.last().and_then(|last| RoomName::new(&last.room).ok());
    }
}

/// Returns the archive's first conversations in a range. It may return more than the limit.
async fn archived_rooms(
    store: &dyn ArchiveStore,
    range: &RoomRange,
) -> ArchiveResult<Vec<RoomName>> {
    let limit = range.limit.into();
    let mut after = range.after.clone().max(just_before(&range.prefix));
    let mut rooms = Vec::new();
    loop {
        let batch = store.rooms(after.as_ref(), limit).await?;
        after = batch.last().cloned();
        let is_past_prefix = |room: &RoomName| {
            room.as_str() > range.prefix.as_str() && !room.as_str().starts_with(&range.prefix)
        };
        let is_last = batch.len() < limit || after.as_ref().is_some_and(is_past_prefix);
        rooms.extend(batch.into_iter().filter(|room| range.contains(room)));
        if is_last || rooms.len() >= limit {
            return Ok(rooms);
        }
    }
}

/// Returns a name that sorts before `prefix`, with as few other names in between as is practical.
fn just_before(prefix: &str) -> Option<RoomName> {
    let mut head = prefix.to_owned();
    let lower = ('\0'..head.pop()?).rfind(|lower| !lower.is_control());
    let closest =
        lower.and_then(|lower| RoomName::new(&format!("{head}{lower}{}", char::MAX)).ok());
    closest.or_else(|| RoomName::new(&head).ok())
}

fn passive_summary(room: &RoomName, owner: String) -> RoomSummary {
    RoomSummary {
        room: room.to_string(),
        users: 0,
        state: RoomState {
            owner,
            passive: true,
            members: 0,
            stored: 0,
            per_minute: 0,
            last_at: None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_summarizes_a_few_times_its_size_from_all_shards() {
        let name = |number: usize| RoomName::new(&format!("{number:05}")).unwrap();
        let mut range = RoomRange {
            prefix: String::new(),
            after: None,
            before: None,
            limit: 100,
        };
        let (mut page, mut summarized) = (Vec::new(), 0);
        for shard in 0..64 {
            let names = (shard..20_000).step_by(64).map(name);
            let names = names.filter(|room| range.contains(room)).take(100);
            let found: Vec<_> = names
                .map(|it| passive_summary(&it, String::new()))
                .collect();
            summarized += found.len();
            keep_first(&mut page, found, &mut range);
        }
        let expected = (0..100).map(|number| name(number).to_string());
        assert!(page.into_iter().map(|it| it.room).eq(expected));
        assert!(summarized <= 600, "{summarized}");
    }

    #[test]
    fn a_prefix_search_starts_just_before_the_prefix() {
        let before = |prefix| just_before(prefix).map(|room| room.to_string());
        assert_eq!(before("ticket:").unwrap(), "ticket9\u{10ffff}");
        assert_eq!(before("a ").unwrap(), "a");
        assert_eq!((before(" "), before("")), (None, None));
    }
}
