//! [`View`], through which readers see the committed state of a partition.

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::{EpochId, Offset, Position};

use crate::context::Context;
use crate::model::{Key, RowKey as _, Table, TableKey, Version, Versioned, table};
use crate::state::Replica;
use crate::transaction::owner_state::OwnerState;

/// An owner's ability to serve requests, at one instant.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Status {
    /// The number of listed replicas, or the reason why new requests are being rejected.
    pub accepting: Result<usize, Outcome>,
    /// See [`ringpost_replication::Partition::is_fresh`].
    pub is_fresh: bool,
    /// See [`ringpost_replication::Partition::may_advance_horizon`].
    pub may_advance_horizon: bool,
}

impl Status {
    /// The status of a replica that is not in a store.
    pub const ALONE: Self = Self {
        accepting: Ok(1),
        is_fresh: true,
        may_advance_horizon: true,
    };
}

/// Where a room's state is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Residency {
    /// Whatever state the room has is in memory. This is always true of an inbox.
    Active,
    /// Only the archive has the room. Contains its [`Stub::top`](crate::Stub::top).
    Passive(Offset),
    /// The room has been loaded, but the activation has yet to commit.
    Activating,
    /// The archive may have a newer state, because the partition has not been synced with it.
    Unsynced,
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
        Self {
            replica,
            committed,
            owner: &OWNER,
            status: Status::ALONE,
        }
    }

    /// Returns the position that clients see for an offset.
    pub fn position(self, offset: Offset) -> Position {
        self.replica.history().position(offset)
    }

    /// Converts a client's position in a stream into one that the history can look up.
    ///
    /// A room list shows a passive room's positions in the epoch of its passivation, which may have
    /// expired years ago. They stay valid, because a conversation keeps its own low watermark.
    pub fn resolve(self, stream: &StreamKey, at: Position) -> Position {
        let history = self.replica.history();
        let at = history.with_epoch(at);
        if self.is_synced() && self.replica.rows().tally(stream).is_some() {
            history.without_expiry(at)
        } else {
            at
        }
    }

    /// If the operation at `offset` is a recent activation, returns a version that separates the
    /// state that it has loaded from all later changes.
    pub fn activation_version(self, offset: Offset) -> Option<Version> {
        let mut activations = self.owner.activating.iter();
        activations.find_map(|(at, _, version)| (*at == offset).then_some(*version))
    }

    /// Returns the owner's epoch.
    pub fn epoch(self) -> EpochId {
        self.position(0).epoch
    }

    /// Returns whether the owner is accepting requests, rather than stalled or handing off.
    pub fn is_accepting(self) -> bool {
        self.status.accepting.is_ok()
    }

    /// Returns whether the partition knows everything that the archive has of it, as of a committed
    /// sync. Losing data invalidates that.
    pub fn is_synced(self) -> bool {
        let sync = self.replica.sync_state();
        (sync.unsynced_at + 1..=self.committed).contains(&sync.synced_at)
            && sync.synced_at >= self.replica.history().first_after_loss()
    }

    /// Returns whether the archive is known to have lost some of this partition's transactions.
    pub fn is_archive_behind(self) -> bool {
        self.owner.is_archive_behind
    }

    /// Returns where a stream's state is. Requests may use the stream only if it is
    /// [`Residency::Active`], because otherwise it looks empty.
    pub fn residency(self, ctx: &Context<'_>, stream: &StreamKey) -> Residency {
        let stubs = self.replica.stubs();
        // Only an active room has a tally, and looking for that is cheaper than hashing its name.
        let stub = || {
            (!stubs.is_empty() && self.replica.rows().tally(stream).is_none())
                .then(|| stubs.top(stream))?
        };
        let is_activating = |(offset, room, _): &(Offset, StreamKey, Version)| {
            *offset > self.committed && room == stream
        };
        if !stream.is_room() {
            Residency::Active
        } else if let Some(top) = stub() {
            Residency::Passive(top)
        } else if ctx.has_archive() && !self.is_synced() {
            Residency::Unsynced
        } else if self.owner.activating.iter().any(is_activating) {
            Residency::Activating
        } else {
            Residency::Active
        }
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
            let state = (offset <= self.committed).then_some(state);
            Some((
                key,
                state.or_else(|| self.owner.undo.committed(&stream, key))?,
            ))
        })
    }
}
