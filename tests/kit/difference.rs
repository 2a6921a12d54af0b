//! Compares replicas of a partition.

use ringpost_chat::{Replica, StreamState};

/// Describes the first difference between two replicas, ignoring timestamps.
pub fn difference(one: &Replica, other: &Replica) -> Option<String> {
    let meta = |replica: &Replica| (replica.extent().clone(), replica.snapshot_meta());
    let left = meta(one);
    let right = meta(other);
    if left != right {
        return Some(format!("{left:?} {right:?}"));
    }
    let ids = |replica: &Replica| replica.ids().first(usize::MAX, |_| true);
    let left = ids(one);
    let right = ids(other);
    if left != right {
        return Some(format!("{left:?} {right:?}"));
    }
    let rows = |replica: &Replica| replica.rows().after(None).collect::<Vec<_>>();
    let left = rows(one);
    let right = rows(other);
    if left != right {
        return Some(format!("{left:?} {right:?}"));
    }
    let events = |replica: &Replica| replica.feed_entries(0, None).collect::<Vec<_>>();
    let mut pairs = events(one).into_iter().zip(events(other));
    if let Some((left, right)) = pairs.find(|(left, right)| left != right) {
        return Some(format!("{left:?} {right:?}"));
    }
    // The metadata lists every stream, so by now both replicas are known to have the same streams.
    let streams = |replica: &Replica| {
        let end = replica.end();
        let all = replica.streams().iter().map(|(key, stream)| {
            let entries = stream.after(0).cloned().collect();
            replica.streams().part_of(0, end, key, 0, end, entries)
        });
        let mut streams: Vec<StreamState> = all.collect();
        streams.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        for stream in &mut streams {
            // Only the owner tracks how far a room's messages have been delivered.
            if stream.key.is_room() {
                stream.read = 0;
            }
            stream.entries.iter_mut().for_each(|entry| entry.at_ms = 0);
        }
        streams
    };
    let mut pairs = streams(one).into_iter().zip(streams(other));
    // The order of a reaction's users is visible to readers, but ignored by `PartialEq`.
    let reactions = |stream: &StreamState| {
        let all = stream
            .entries
            .iter()
            .map(|entry| entry.reactions_as_of(u64::MAX));
        all.map(|reactions| reactions.to_json()).collect::<Vec<_>>()
    };
    let (left, right) =
        pairs.find(|(left, right)| left != right || reactions(left) != reactions(right))?;
    Some(format!("{left:?} {right:?}"))
}
