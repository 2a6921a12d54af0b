//! A replicated key-value store, and an example of how to implement [`StateMachine`].
//!
//! Two choices make backfills simple:
//!
//! - Operations overwrite whole rows without reading them, so they have the same effect on a
//!   replica that lacks older data. The owner checks any condition before appending the operation.
//! - Each row records the offset of its last change, and a deletion leaves a tombstone. An
//!   incremental snapshot therefore consists of the rows that changed after some offset.

use std::collections::BTreeMap;
use std::ops::Bound;

use ringpost_replication::{Applied, ChunkSpace, Millis, Offset, StateMachine, TransferStart};

const ROW_BYTES: usize = size_of::<(Key, Row)>();

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Data(u64),
    /// Records that the put with this ID was applied. As a row, it is transferred and persisted
    /// like any other, so a new owner also detects duplicates.
    PutId(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// `None` for a tombstone.
    pub value: Option<u64>,
    pub changed_at: Offset,
}

#[derive(Debug, Clone)]
pub enum Operation {
    /// Sets a value, and records the put's ID if it has one.
    Put {
        key: Key,
        value: u64,
        id: Option<u64>,
    },
    /// Replaces the row that was written at `written_at` with a tombstone.
    Delete { key: Key, written_at: Offset },
    /// Drops the tombstones up to this offset, which becomes the horizon.
    ExpireTombstones(Offset),
    /// Drops the epochs that ended at or before this offset from the history.
    ExpireEpochs(Offset),
}

impl ringpost_replication::Operation for Operation {
    type Topic = Key;

    fn size(&self) -> usize {
        size_of::<Self>()
    }

    fn topic(&self) -> Option<&Key> {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => Some(key),
            Self::ExpireTombstones(_) | Self::ExpireEpochs(_) => None,
        }
    }

    fn expires_epochs(&self) -> Option<Offset> {
        match self {
            Self::ExpireEpochs(through) => Some(*through),
            _ => None,
        }
    }

    // The store keeps no old versions, so it cannot hide an uncommitted write.
    fn blocks_reads(&self) -> bool {
        self.topic().is_some()
    }

    fn may_erase(&self) -> bool {
        self.topic().is_some()
    }

    fn erases_from(&self, offset: Offset) -> bool {
        matches!(self, Self::Delete { written_at, .. } if *written_at >= offset)
    }
}

#[derive(Debug, Clone)]
pub struct Chunk {
    /// In key order.
    rows: Vec<(Key, Row)>,
    /// The receiver may have missed the operation that advanced the horizon.
    horizon: Offset,
}

impl ringpost_replication::Chunk for Chunk {
    type Cursor = Key;

    fn size(&self) -> usize {
        self.rows.len() * ROW_BYTES
    }

    fn cursor(&self) -> Option<Key> {
        self.rows.last().map(|(key, _)| *key)
    }
}

#[derive(Debug)]
pub struct Snapshot {
    start: TransferStart<Key>,
    /// The lower bound of the next chunk. If an earlier row changes, the follower receives the
    /// operation itself.
    next: Bound<Key>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Store {
    rows: BTreeMap<Key, Row>,
    horizon: Offset,
}

impl Store {
    pub fn get(&self, key: Key) -> Option<Row> {
        self.rows.get(&key).copied()
    }

    /// Returns all rows in key order, including tombstones.
    pub fn rows(&self) -> impl Iterator<Item = (Key, Row)> {
        self.rows.iter().map(|(key, row)| (*key, *row))
    }

    fn expire_tombstones(&mut self, through: Offset) {
        self.horizon = self.horizon.max(through);
        self.rows
            .retain(|_, row| row.value.is_some() || row.changed_at > through);
    }
}

impl StateMachine for Store {
    type Operation = Operation;
    type Chunk = Chunk;
    type Snapshot = Snapshot;
    type Environment = ();

    fn new((): &()) -> Self {
        Self::default()
    }

    fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    fn apply(&mut self, at: Applied<'_>, operation: &Operation) {
        let row = |value| Row {
            value,
            changed_at: at.offset,
        };
        match *operation {
            Operation::Put { key, value, id } => {
                self.rows.insert(key, row(Some(value)));
                if let Some(id) = id {
                    self.rows.insert(Key::PutId(id), row(Some(0)));
                }
            }
            Operation::Delete { key, .. } => _ = self.rows.insert(key, row(None)),
            Operation::ExpireTombstones(through) => self.expire_tombstones(through),
            Operation::ExpireEpochs(_) => {}
        }
    }

    fn horizon(&self) -> Offset {
        self.horizon
    }

    fn set_horizon(&mut self, horizon: Offset) {
        self.horizon = horizon;
    }

    fn begin_snapshot(&self, _end: Offset, start: TransferStart<Key>) -> Snapshot {
        let next = Bound::Unbounded;
        Snapshot { start, next }
    }

    fn next_chunk(
        &self,
        snapshot: &mut Snapshot,
        _now: Millis,
        _end: Offset,
        space: &mut ChunkSpace,
    ) -> Chunk {
        let mut rows = Vec::new();
        for (&key, &row) in self.rows.range((snapshot.next, Bound::Unbounded)) {
            if row.changed_at > snapshot.start.up_to_date_at(|cursor| key <= *cursor) {
                if !space.take(ROW_BYTES) {
                    break;
                }
                rows.push((key, row));
            }
            snapshot.next = Bound::Excluded(key);
        }
        let horizon = self.horizon;
        Chunk { rows, horizon }
    }

    fn install(&mut self, _now: Millis, chunk: Chunk) {
        self.rows.extend(chunk.rows);
        self.expire_tombstones(chunk.horizon);
    }

    fn checkpoint(&self, _now: Millis, _end: Offset, part_bytes: usize) -> Vec<Chunk> {
        let rows: Vec<_> = self.rows().collect();
        // An empty store still needs one part, for its horizon.
        let parts = rows.chunks(part_bytes.div_ceil(ROW_BYTES));
        let parts = parts.chain(rows.is_empty().then_some(&[][..]));
        parts
            .map(|part| Chunk {
                rows: part.to_vec(),
                horizon: self.horizon,
            })
            .collect()
    }

    fn load(&mut self, _now: Millis, part: Chunk) {
        self.rows.extend(part.rows);
        self.horizon = part.horizon;
    }
}
