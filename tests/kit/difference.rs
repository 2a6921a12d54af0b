//! Compares copies of a partition that should be equal.

use ringpost_chat::{PartitionLog, StreamState};

/// Returns the first difference between two copies. Times are ignored.
pub fn difference(one: &PartitionLog, other: &PartitionLog) -> Option<String> {
    let meta = |copy: &PartitionLog| (copy.extent.clone(), copy.snapshot_meta());
    let (mine, theirs) = (meta(one), meta(other));
    if mine != theirs {
        return Some(format!("{mine:?} {theirs:?}"));
    }
    let ids = |copy: &PartitionLog| copy.first_ids(usize::MAX, |_| true);
    let (mine, theirs) = (ids(one), ids(other));
    if mine != theirs {
        return Some(format!("{mine:?} {theirs:?}"));
    }
    let keyed = |copy: &PartitionLog| copy.keyed_entries(None).collect::<Vec<_>>();
    let (mine, theirs) = (keyed(one), keyed(other));
    if mine != theirs {
        return Some(format!("{mine:?} {theirs:?}"));
    }
    let events = |copy: &PartitionLog| copy.feed_entries(0, None).collect::<Vec<_>>();
    let mut pairs = events(one).into_iter().zip(events(other));
    if let Some((mine, theirs)) = pairs.find(|(mine, theirs)| mine != theirs) {
        return Some(format!("{mine:?} {theirs:?}"));
    }
    // The metadata names all streams, so both copies have the same ones.
    let streams = |copy: &PartitionLog| {
        let all = copy.streams().filter_map(|(key, _)| copy.state_of(0, key));
        let mut streams: Vec<StreamState> = all.collect();
        streams.sort_unstable_by(|one, next| one.key.cmp(&next.key));
        for stream in &mut streams {
            // Only the owner knows how far the messages of a room are delivered.
            stream.read *= u64::from(!stream.key.is_room());
            stream.entries.iter_mut().for_each(|entry| entry.at_ms = 0);
        }
        streams
    };
    let mut pairs = streams(one).into_iter().zip(streams(other));
    // Readers see the order of a reaction's users, which the equality of reactions ignores.
    let reactions = |stream: &StreamState| {
        let all = stream
            .entries
            .iter()
            .map(|entry| entry.reactions_as_of(u64::MAX));
        all.map(|reactions| reactions.to_json()).collect::<Vec<_>>()
    };
    let (mine, theirs) =
        pairs.find(|(mine, theirs)| mine != theirs || reactions(mine) != reactions(theirs))?;
    Some(format!("{mine:?} {theirs:?}"))
}
