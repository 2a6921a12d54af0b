//! Finds the messages, ids and floors of a partition that are too old.

use std::collections::VecDeque;

use super::history::Offset;
use super::limits::{FLOOR_BYTES, Millis, StreamLimits};
use super::log::PartitionLog;
use super::operation::Operation;
use crate::id::StreamKey;

/// Maximum interval between two searches for expired messages.
const SWEEP_MAX_MS: Millis = 30_000;
/// Minimum interval between two searches for expired messages.
const SWEEP_MIN_MS: Millis = 100;
/// Floors of empty streams may take this fraction of a node's memory, spread evenly over all partitions, once half of the
/// memory is used. Each evicted stream leaves a floor, so they would otherwise fill the node in place of the history.
const FLOORS_FRACTION: usize = 8;

/// How long a node remembers what is not a message. The age of messages is a limit of each stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionPolicy {
    /// Time for which repeats of a message are recognised.
    pub ids_ms: Millis,
    /// Time for which an empty stream has a floor of its own.
    pub floors_ms: Millis,
    /// Shortest time after which anything expires. It sets the interval between two sweeps.
    pub shortest_ms: Millis,
    /// Memory for all partitions of the node, in bytes.
    pub node_bytes_max: usize,
    /// Number of partitions that share this memory.
    pub partitions: usize,
}

/// The result of one search for what is too old.
#[derive(Debug)]
pub(crate) struct Sweep {
    /// Operations for the owner to append, in this order.
    pub operations: Vec<Operation>,
    /// Number of messages in inboxes that these operations drop unread.
    pub expired: usize,
}

/// What the owner of a partition remembers from one sweep to the next.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    ids: Marks,
    floors: Marks,
    /// Time of the next sweep; 0 before the first one.
    due: Millis,
}

impl Retention {
    /// Returns true if it is time for [`Self::sweep`].
    pub fn is_due(&self, now: Millis) -> bool {
        now >= self.due
    }

    /// Finds the messages, ids and floors in the owner's copy that are too old.
    pub fn sweep(
        &mut self,
        now: Millis,
        copy: &PartitionLog,
        committed: Offset,
        policy: &RetentionPolicy,
        limits: impl Fn(&StreamKey) -> StreamLimits,
    ) -> Sweep {
        if self.due == 0 {
            // This is the first search. Another node may have owned the partition until now.
            self.floors = Marks::of(copy, policy.floors_ms);
        }
        self.due = now + (policy.shortest_ms / 16).clamp(SWEEP_MIN_MS, SWEEP_MAX_MS);
        let (mut operations, mut expired) = (Vec::new(), 0);
        for (key, stream) in copy.streams() {
            if let Some(through) = stream.expired(now, &limits(key)) {
                let unread = stream.read_by(through);
                expired += if key.is_room() { 0 } else { unread.count() };
                operations.push(Operation::Drop {
                    stream: key.clone(),
                    from: None,
                    through,
                });
            }
        }
        operations.sort_unstable_by(|one, next| one.stream().cmp(&next.stream()));
        let ids = self.ids.older_than(policy.ids_ms, now, committed);
        operations.extend(ids.map(Operation::ForgetIds));
        let mut floors = self.floors.older_than(policy.floors_ms, now, committed);
        if copy.budget.usage().total() > policy.node_bytes_max / 2 {
            let floors_max = policy.node_bytes_max / FLOORS_FRACTION / FLOOR_BYTES;
            let surplus = copy.surplus_floors(floors_max / policy.partitions);
            floors = floors.max(surplus.map(|through| through.min(committed)));
        }
        operations.extend(floors.map(Operation::ForgetFloors));
        Sweep {
            operations,
            expired,
        }
    }
}

/// Times of operations in an owned partition, to find the operations that are older than some age.
#[derive(Debug, Default)]
struct Marks(VecDeque<(Millis, Offset)>);

impl Marks {
    /// Returns the times of the messages in a copy that another node has owned so far.
    fn of(copy: &PartitionLog, age: Millis) -> Self {
        let entries = copy.streams().flat_map(|(_, stream)| stream.after(0));
        let mut marks: Vec<_> = entries.map(|entry| (entry.offset, entry.at_ms)).collect();
        marks.sort_unstable();
        marks.dedup_by(|(_, next), (_, last)| *next < *last + age / 4);
        Self(marks.into_iter().map(|(offset, at)| (at, offset)).collect())
    }

    /// Returns the last operation older than `age`. Four marks for each age are exact enough.
    fn older_than(&mut self, age: Millis, now: Millis, end: Offset) -> Option<Offset> {
        let newest = self.0.back();
        if newest.is_none_or(|(at, last)| *at + age / 4 <= now && *last < end) {
            self.0.push_back((now, end));
        }
        let old = self.0.iter().take_while(|(at, _)| *at + age <= now).count();
        self.0.drain(..old).next_back().map(|(_, offset)| offset)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::id::UserId;
    use crate::store::{Ballot, Message, Process, WhenFull};

    #[test]
    fn a_new_owner_knows_the_age_of_the_messages() {
        let mut copy = PartitionLog::new(Process::default(), &Arc::default());
        copy.open(Ballot::after(0, Process::default()), false);
        let user = UserId::new("alice").unwrap();
        let inbox = StreamKey::from(&user);
        // The message at offset n is from second n.
        for second in 1..=10 {
            let message = Message::new(&user, &second.to_string(), "1", 0, false);
            let append = Operation::Append {
                stream: inbox.clone(),
                key: message.key(&inbox),
                message,
                earlier: Vec::new(),
            };
            copy.apply(second * 1000, &append);
        }
        let end = copy.end();
        assert_eq!(
            Marks::of(&copy, 8000).older_than(8000, 11_500, end),
            Some(3)
        );

        let policy = RetentionPolicy {
            ids_ms: 40_000,
            floors_ms: 20_000,
            shortest_ms: 20_000,
            node_bytes_max: usize::MAX,
            partitions: 1,
        };
        let limits = |_: &StreamKey| StreamLimits {
            waiting_max: 100,
            waiting_bytes_max: 1 << 20,
            read_max: 100,
            read_bytes_max: 1 << 20,
            age_max_ms: 100_000,
            ids_max: 100,
            when_full: WhenFull::Refuse,
        };
        let mut retention = Retention::default();
        let mut sweep = |now| retention.sweep(now, &copy, end, &policy, limits).operations;
        assert_eq!(sweep(10_000), []);
        assert_eq!(sweep(21_500), [Operation::ForgetFloors(1)]);
    }
}
