//! Compares copies of a partition that should be equal.

use ringpost::store::{Copy, StreamState};

/// Returns the first difference between two copies. Times are ignored.
pub fn difference(one: &Copy, other: &Copy) -> Option<String> {
    let rest = |copy: &Copy| (copy.owner, copy.branch.clone(), copy.rest(0));
    let (mine, theirs) = (rest(one), rest(other));
    if mine != theirs {
        return Some(format!("{mine:?} {theirs:?}"));
    }
    // The rest names all streams, so both copies have the same ones.
    let streams = |copy: &Copy| {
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
    let (mine, theirs) = pairs.find(|(mine, theirs)| mine != theirs)?;
    Some(format!("{mine:?} {theirs:?}"))
}
