//! The requests that clients send to the key-value store, and the model that checks the results.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringpost_common::error::Outcome;
use ringpost_partition_simulation::{
    Decision, Expirable, Message, Model, PartitionOf, Rng, Serving, Workload,
};
use ringpost_replication::{Millis, Offset, Operation as _, Position, Replica, StateMachine as _};

use crate::store::{Key, Operation, Row, Store};

/// Small enough that values are often overwritten and deleted while a replica is behind.
const KEYS_PER_STREAM: u64 = 16;
/// Retention period for values and epochs. It must exceed a lease, or the ledger could not compare
/// its history with that of a deposed owner.
const TTL_MS: Millis = 15_000;
const TOMBSTONE_TTL_MS: Millis = 4000;

/// Returns one of the keys in a stream, which is a range of keys.
const fn key(stream: usize, number: u64) -> Key {
    Key::Data(stream as u64 * KEYS_PER_STREAM + number % KEYS_PER_STREAM)
}

fn is_in(stream: usize, key: Key) -> bool {
    matches!(key, Key::Data(number) if number / KEYS_PER_STREAM == stream as u64)
}

#[derive(Debug)]
pub enum Request {
    CompareAndSet {
        key: Key,
        expected: Option<u64>,
        value: u64,
    },
    Delete(Key),
}

/// The owner's commit offset at each recent sweep. The store has no timestamps, so this determines
/// the age of a row.
#[derive(Default)]
pub struct Timeline(VecDeque<(Millis, Offset)>);

impl Timeline {
    /// Returns the last offset that committed at least `age_ms` ago.
    fn older_than(&self, now: Millis, age_ms: Millis) -> Offset {
        let sample = self.0.iter().rfind(|(at, _)| at + age_ms <= now);
        sample.map_or(0, |(_, offset)| *offset)
    }
}

#[derive(Debug)]
pub struct KeyValue;

impl Workload for KeyValue {
    type State = Store;
    type Model = Reference;
    type Request = Request;
    type Sweeper = Timeline;

    const REJECTED: Request = Request::CompareAndSet {
        key: key(0, 0),
        expected: Some(u64::MAX),
        value: 0,
    };
    const FLUSHED: Request = Request::Delete(key(1, 0));

    fn store(_: &Serving<'_, Store>, Message { stream, id }: Message) -> Operation {
        Operation::Put {
            key: key(stream, id),
            value: id,
            id: Some(id),
        }
    }

    fn accepted(replica: &Replica<Store>, message: Message) -> Option<Offset> {
        let row = replica.get(Key::PutId(message.id))?;
        row.value.map(|_| row.changed_at)
    }

    fn random_request(rng: &mut Rng, model: &Reference, stream: usize, serial: u64) -> Request {
        let key = key(stream, rng.below(KEYS_PER_STREAM));
        let current = model.live.get(&key).and_then(|row| row.value);
        let expected = match rng.below(9) {
            0..4 => return Request::Delete(key),
            4..7 => Some(u64::MAX),
            // Succeeds, unless another write gets there first.
            _ => current,
        };
        Request::CompareAndSet {
            key,
            expected,
            value: serial,
        }
    }

    fn decide(owner: &Serving<'_, Store>, request: Request) -> Decision<Operation> {
        match request {
            Request::CompareAndSet {
                key,
                expected,
                value,
            } => {
                if owner.replica.get(key).and_then(|row| row.value) == expected {
                    Decision::Commit(Operation::Put {
                        key,
                        value,
                        id: None,
                    })
                } else {
                    Decision::Reject(Outcome::NotAllowed)
                }
            }
            Request::Delete(key) => {
                let written_at = owner.replica.get(key).map_or(0, |row| row.changed_at);
                Decision::Flush(Operation::Delete { key, written_at })
            }
        }
    }

    /// The reader receives the latest version of each row that has changed since its position. If
    /// the owner cannot tell which rows those are, it receives all of them.
    fn resume(
        partition: &PartitionOf<Self>,
        now: Millis,
        stream: usize,
        position: Position,
        model: &Reference,
    ) -> Option<bool> {
        let (replica, committed) = partition.served()?;
        let mut uncommitted = replica
            .blocking_reads(committed)
            .filter_map(|(operation, _)| operation.topic());
        if replica
            .history()
            .is_ahead(position, committed, partition.is_fresh(now))
            || uncommitted.any(|key| is_in(stream, *key))
        {
            return None;
        }
        let history = replica.history();
        let is_recovered = history.contains(position)
            && !history.has_loss_after(position)
            && position.offset >= replica.horizon();
        let after = if is_recovered { position.offset } else { 0 };
        let is_new = |(key, row): &(Key, Row)| is_in(stream, *key) && row.changed_at > after;
        let mut received: BTreeMap<_, _> = replica.rows().filter(is_new).collect();

        let log = model
            .log
            .iter()
            .take_while(|(_, row)| row.changed_at <= committed);
        let mut expected = BTreeMap::new();
        expected.extend(log.copied().filter(is_new));
        if !is_recovered {
            // The reader starts over, so it does not need the tombstones, which may have expired.
            received.retain(|_, row| row.value.is_some());
            expected.retain(|_, row| row.value.is_some());
        }
        assert_eq!(
            received, expected,
            "a reader received the wrong rows: {position:?}"
        );
        Some(is_recovered)
    }

    fn sweep(
        timeline: &mut Timeline,
        owner: &Serving<'_, Store>,
        expirable: Expirable,
    ) -> Vec<Operation> {
        let Serving { replica, now, .. } = *owner;
        timeline.0.retain(|(at, _)| at + 2 * TTL_MS > now);
        timeline.0.push_back((now, owner.committed));
        let expired = timeline.older_than(now, TTL_MS);
        let expired_tombstones = timeline.older_than(now, TOMBSTONE_TTL_MS);

        let mut operations = Vec::new();
        let mut horizon = None;
        for (key, Row { value, changed_at }) in replica.rows() {
            let may_expire = expirable.ids || matches!(key, Key::Data(_));
            if value.is_some() && may_expire && changed_at <= expired {
                operations.push(Operation::Delete {
                    key,
                    written_at: changed_at,
                });
            } else if value.is_none() && expirable.tombstones && changed_at <= expired_tombstones {
                horizon = horizon.max(Some(changed_at));
            }
        }
        operations.extend(horizon.map(Operation::ExpireTombstones));
        let oldest_epoch = replica.history().past().first();
        if expired > 0 && oldest_epoch.is_some_and(|epoch| epoch.last < expired) {
            operations.push(Operation::ExpireEpochs(expired - 1));
        }
        operations
    }

    fn has_all_expired(replica: &Replica<Store>) -> bool {
        replica.is_empty()
    }

    fn difference(one: &Replica<Store>, other: &Replica<Store>) -> Option<String> {
        let (one, other): (&Store, &Store) = (one, other);
        (one != other).then(|| format!("{one:?} {other:?}"))
    }
}

#[derive(Default)]
pub struct Reference {
    /// All rows except tombstones.
    live: BTreeMap<Key, Row>,
    /// Every version of every row, in offset order.
    log: Vec<(Key, Row)>,
    /// The ID of every committed put, including those that have since expired.
    ids: BTreeSet<u64>,
}

impl Reference {
    fn write(&mut self, key: Key, row: Row) {
        self.log.push((key, row));
        if row.value.is_none() {
            self.live.remove(&key);
            return;
        }
        self.live.insert(key, row);
        if let Key::PutId(id) = key {
            assert!(self.ids.insert(id), "message {id} is stored twice");
        }
    }
}

impl Model<Store> for Reference {
    type Data = BTreeMap<Key, Row>;

    fn of(replica: &Replica<Store>) -> Self {
        let mut rows: Vec<_> = replica.rows().collect();
        rows.sort_by_key(|(_, row)| row.changed_at);
        let mut model = Self::default();
        for (key, row) in rows {
            model.write(key, row);
        }
        model
    }

    fn apply(&mut self, changed_at: Offset, operation: &Operation) {
        let row = |value| Row { value, changed_at };
        match *operation {
            Operation::Put { key, value, id } => {
                self.write(key, row(Some(value)));
                if let Some(id) = id {
                    self.write(Key::PutId(id), row(Some(0)));
                }
            }
            Operation::Delete { key, .. } => self.write(key, row(None)),
            Operation::ExpireTombstones(_) | Operation::ExpireEpochs(_) => {}
        }
    }

    fn data(&self) -> &Self::Data {
        &self.live
    }

    fn has_accepted(&self, message: Message) -> bool {
        self.ids.contains(&message.id)
    }

    fn message_ids(&self, stream: usize) -> Vec<u64> {
        let is_live =
            |(key, row): &&(Key, Row)| is_in(stream, *key) && self.live.get(key) == Some(row);
        self.log
            .iter()
            .filter(is_live)
            .filter_map(|(_, row)| row.value)
            .collect()
    }
}
