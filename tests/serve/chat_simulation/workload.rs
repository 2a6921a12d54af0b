//! The requests that senders, readers and backends send to the chat state.

use std::sync::Arc;

use ringpost::error::Outcome;
use ringpost_chat::features::history::resume;
use ringpost_chat::features::retention::{Retention, RetentionPolicy};
use ringpost_chat::{
    Budget, Count, Key, Operation, Reactions, Replica, Resume, State, StreamLimits, Value, Version,
    Versioned, WhenFull,
};
use ringpost_partition_simulation::{
    Decision, Expirable, Message, PARTITIONS, PartitionOf, Rng, Serving, Workload,
};
use ringpost_replication::{Millis, Offset, Operation as _, Position};
use ringpost_testkit::difference::difference;

use crate::model::{Reference, id_of, key_of, message, register, stream, value_of};

/// Retention periods for messages and tombstones, in runs with expiry enabled.
const MESSAGE_TTL_MS: Millis = 15_000;
const TOMBSTONE_TTL_MS: Millis = 4000;

#[derive(Debug)]
pub enum Request {
    /// A change to a message that does not exist, which must fail with `NotFound`.
    Reject,
    /// Sets or removes the register, and waits until the write is on disk.
    Set(Option<u64>),
    /// Removes a stream's messages with a tombstone, and waits until it is on disk.
    Remove(usize),
    /// Drops a stream's oldest messages.
    Trim(usize),
}

#[derive(Debug)]
pub struct Chat;

impl Workload for Chat {
    type State = State;
    type Model = Reference;
    type Request = Request;
    type Sweeper = Retention;

    const REJECTED: Request = Request::Reject;
    const FLUSHED: Request = Request::Set(Some(7));

    fn store(owner: &Serving<'_, State>, sent: Message) -> Operation {
        Operation::Append {
            reactions: Reactions::default(),
            stream: stream(sent.stream),
            key: key_of(sent),
            message: message(sent.id),
            version: owner.replica.next_version(Version(owner.unix_us)),
            age_ms: 0,
            is_restored: false,
            count: Count::default(),
        }
    }

    fn accepted(replica: &Replica, message: Message) -> Option<Offset> {
        replica.ids().get(&key_of(message))
    }

    fn random_request(rng: &mut Rng, _: &Reference, stream: usize, serial: u64) -> Request {
        match rng.below(9) {
            0..3 => Request::Reject,
            3 | 4 => Request::Set(Some(serial)),
            5 => Request::Set(None),
            6 => Request::Remove(stream),
            _ => Request::Trim(stream),
        }
    }

    fn decide(owner: &Serving<'_, State>, request: Request) -> Decision<Operation> {
        let (number, key, value) = match request {
            Request::Reject => return Decision::Reject(Outcome::NotFound),
            Request::Trim(number) => {
                let stream = stream(number);
                let through = owner.committed.saturating_sub(12);
                return Decision::Commit(Operation::Drop { stream, through });
            }
            Request::Set(value) => (0, register(), value.map_or(Value::Removed, value_of)),
            Request::Remove(number) => (number, Key::Messages, Value::Removed),
        };
        let version = owner.replica.next_version(Version(owner.unix_us));
        Decision::Flush(Operation::Put {
            stream: stream(number),
            key,
            state: Versioned { version, value },
            through: owner.committed,
        })
    }

    fn resume(
        partition: &PartitionOf<Self>,
        now: Millis,
        number: usize,
        position: Position,
        model: &Reference,
    ) -> Option<bool> {
        let key = stream(number);
        let (replica, committed) = partition.served()?;
        let mut removals = replica.blocking_reads(committed);
        if removals.any(|(removal, _)| removal.topic() == Some(&key))
            || replica
                .history()
                .is_ahead(position, committed, partition.is_fresh(now))
        {
            return None;
        }
        let resumed = resume(replica, &key, Resume::After(position), committed, false);
        let entries = replica.streams().messages(&key);
        let received =
            entries.filter(|entry| (resumed.cursor + 1..=committed).contains(&entry.offset));
        let received: Vec<(Offset, u64)> =
            received.map(|entry| (entry.offset, id_of(entry))).collect();
        let log = &model.log[number];
        assert!(
            received
                .iter()
                .all(|(offset, id)| log.get(offset) == Some(id)),
            "a reader saw a different order: {received:?}"
        );
        let is_recovered = resumed.recovered == Some(true);
        if is_recovered && position != Position::START {
            let expected = log
                .range(position.offset + 1..)
                .map(|(offset, id)| (*offset, *id));
            let expected: Vec<_> = expected
                .take_while(|(offset, _)| *offset <= committed)
                .collect();
            assert_eq!(
                received, expected,
                "recovery returned the wrong messages: {position:?}"
            );
        }
        Some(is_recovered)
    }

    fn sweep(
        retention: &mut Retention,
        owner: &Serving<'_, State>,
        expirable: Expirable,
    ) -> Vec<Operation> {
        let policy = RetentionPolicy {
            ids_ms: if expirable.ids { 5000 } else { 1 << 40 },
            low_watermarks_ms: MESSAGE_TTL_MS,
            tombstones_ms: TOMBSTONE_TTL_MS,
            longest_ms: MESSAGE_TTL_MS,
            shortest_ms: TOMBSTONE_TTL_MS,
            node_bytes_max: usize::MAX,
            partitions: PARTITIONS.count().into(),
        };
        let limits = StreamLimits {
            unread_max: usize::MAX,
            unread_bytes_max: usize::MAX,
            read_max: usize::MAX,
            read_bytes_max: usize::MAX,
            age_max_ms: MESSAGE_TTL_MS,
            ids_max: usize::MAX,
            when_full: WhenFull::Reject,
        };
        let Serving {
            replica,
            committed,
            now,
            ..
        } = *owner;
        let sweep = retention.sweep(
            now,
            replica,
            committed,
            &policy,
            expirable.tombstones,
            |_| limits,
        );
        sweep.operations
    }

    fn has_all_expired(replica: &Replica) -> bool {
        replica.streams().is_empty()
            && replica.rows().tombstone_count() == 0
            && replica.ids().is_empty()
    }

    fn difference(one: &Replica, other: &Replica) -> Option<String> {
        difference(one, other)
    }

    fn used_bytes(budget: &Arc<Budget>) -> usize {
        budget.usage().total()
    }
}
