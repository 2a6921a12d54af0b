//! [`View`], through which readers see the committed state of a partition.

use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_replication::{EpochId, Offset, Position};

use crate::model::{Key, RowKey as _, Table, TableKey, Versioned, table};
use crate::state::Replica;
use crate::transaction::owner_state::OwnerState;

/// An owner's ability to serve requests, at one instant.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Status {
    /// The number of listed replicas, or the reason why new requests are being rejected.
    pub accepting: Result<usize, Outcome>,
    /// See [`ringpost_replication::Partition::is_fresh`].
    pub is_fresh: bool,
}

/// A partition that this node serves.
///
/// Another node may have become the owner without this one knowing. A result that has to be up to
/// date must therefore come from a [`Mode::Query`](crate::Mode::Query) command.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The owner's replica, which includes uncommitted operations.
    pub replica: &'a Replica,
    /// The last offset that readers may see.
    pub committed: Offset,
    pub(crate) owner: &'a OwnerState,
    pub(crate) status: Status,
}

impl<'a> View<'a> {
    /// Returns a view of a replica that is not in a store. It hides uncommitted messages, but not
    /// uncommitted rows.
    #[cfg(any(test, feature = "testing"))]
    pub fn of_replica(replica: &'a Replica, committed: Offset) -> Self {
        static OWNER: std::sync::LazyLock<OwnerState> = std::sync::LazyLock::new(|| OwnerState {
            is_new: false,
            ..OwnerState::new(0)
        });
        let status = Status {
            accepting: Ok(1),
            is_fresh: true,
        };
        Self {
            replica,
            committed,
            owner: &OWNER,
            status,
        }
    }

    /// Returns the position that clients see for an offset.
    pub fn position(self, offset: Offset) -> Position {
        self.replica.history().position(offset)
    }

    /// Returns the owner's epoch.
    pub fn epoch(self) -> EpochId {
        self.position(0).epoch
    }

    /// Returns whether the owner is accepting requests, rather than stalled or handing off.
    pub fn is_accepting(self) -> bool {
        self.status.accepting.is_ok()
    }

    /// Returns whether an uncommitted removal has already taken messages out of a stream. A failover
    /// could still bring them back, so their absence must not be reported yet.
    pub fn is_removing(self, stream: &StreamKey) -> bool {
        let mut removals = self.replica.blocking_reads(self.committed);
        removals.any(|(removal, _)| removal.plain().stream() == Some(stream))
    }

    /// Returns the committed value of a row.
    pub fn get<T: Table>(self, stream: &StreamKey, key: &T::Key) -> Option<T::Value> {
        table::decode::<T>(&self.row(stream, &table::key_of::<T>(key))?.value)
    }

    /// Returns the committed rows of a table in name order, starting after `after`.
    pub fn scan<T: Table>(
        self,
        stream: &StreamKey,
        after: Option<&T::Key>,
    ) -> impl Iterator<Item = (T::Key, T::Value)> + use<'a, T> {
        let after = after.map_or_else(|| Key::Table(TableKey::before(T::NAME)), table::key_of::<T>);
        let rows = self
            .rows(stream, &after)
            .map_while(|(key, state)| match key {
                Key::Table(key) if key.table() == T::NAME => Some((key, state)),
                _ => None,
            });
        rows.filter_map(|(key, state)| {
            T::Key::from_name(key.name()).zip(table::decode::<T>(&state.value))
        })
    }

    /// Returns the committed state of a row, which may be a tombstone. Do not use this for tallies
    /// or the tombstones of deleted messages, because those change without undo records.
    pub(crate) fn row(self, stream: &StreamKey, key: &Key) -> Option<&'a Versioned> {
        let rows = self.replica.rows();
        if rows.offset(stream, key) <= self.committed {
            rows.get(stream, key)
        } else {
            self.owner.undo.committed(stream, key)
        }
    }

    /// Like [`Self::row`], for all of a stream's rows that sort after `after`.
    pub(crate) fn rows(
        self,
        stream: &StreamKey,
        after: &Key,
    ) -> impl Iterator<Item = (&'a Key, &'a Versioned)> + use<'a> {
        let rows = self.replica.rows().of(stream, Some(after));
        let stream = stream.clone();
        rows.filter_map(move |(key, state, offset)| {
            let state = Some(state).filter(|_| offset <= self.committed);
            Some((
                key,
                state.or_else(|| self.owner.undo.committed(&stream, key))?,
            ))
        })
    }
}
