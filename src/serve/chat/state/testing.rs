//! Test helpers that inspect and copy replicas.

use ringpost_common::id::StreamKey;
use ringpost_replication::Millis;

use crate::state::Replica;
use crate::state::chunk::StreamState;

/// Returns a stream with all its messages, or `None` if it has none.
pub fn state_of(replica: &Replica, now: Millis, key: &StreamKey) -> Option<StreamState> {
    let end = replica.end();
    let entries = replica.stream(key)?.targets_after(0).cloned().collect();
    Some(replica.streams().part_of(now, end, key, 0, end, entries))
}

/// Returns a second replica with the same state, which is charged to the same budget.
#[cfg(test)]
pub(crate) fn duplicate(replica: &Replica) -> Replica {
    use ringpost_replication::StateMachine as _;

    // No message is younger than this, so each one keeps its timestamp.
    let now = Millis::MAX;
    let mut copy = Replica::new(&replica.budget);
    copy.set_extent(replica.extent().clone());
    let state = copy.local_state_mut();
    for part in replica.checkpoint(now, replica.end(), usize::MAX) {
        state.load(now, part);
    }
    // A checkpoint does not record who is charged for an ID.
    state.ids.copy_from(&replica.ids);
    copy
}
