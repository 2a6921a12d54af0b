//! [`Transaction`], through which features modify a partition that this node owns.
//!
//! A transaction has exclusive access to the partition, and sees its uncommitted state. Each
//! operation is applied and sent to the followers as soon as it is appended. There is no rollback,
//! and a failover may commit only a prefix of a transaction's operations.

pub(crate) mod command;
pub(crate) mod event;
pub(crate) mod member_log;
pub(crate) mod owner_state;
mod reservations;
pub(crate) mod room_use;
mod undo;
pub(crate) mod verified;
pub(crate) mod view;

use std::collections::VecDeque;

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::{Log, Offset};

pub use self::event::{Event, FollowUp, Lookup};
pub use self::member_log::{MemberChange, MemberChangeKind};
pub use self::view::{Residency, View};
use crate::context::Context;
use crate::model::budget::BacklogShare;
use crate::model::limits::Author;
use crate::model::table::VALUE_BYTES_LIMIT;
use crate::model::{
    FeedFilter, MessageKey, Operation, RowKey as _, Scope, Table, TableKey, Value, Version,
    Versioned, size_of_row, table,
};
use crate::state::{Replica, State};
use crate::transaction::owner_state::{OwnerState, UrgentCompaction};
use crate::transaction::view::Status;

/// Returns the operations that must accompany an operation, given the state before it.
pub(crate) type Trigger = fn(&Transaction<'_>, &Operation) -> Vec<Operation>;

/// The ways in which features react to each other's operations. Triggers do not fire for the
/// operations that other triggers return.
#[derive(Debug)]
pub(crate) struct Triggers {
    pub before: &'static [Trigger],
    pub after: &'static [Trigger],
    /// Returns the operation with its feed event attached, or `None` if it produces no event.
    pub report: fn(&Transaction<'_>, &Operation) -> Option<Operation>,
}

/// The guarantees that a [`Command`](crate::Command) needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Reads committed state, and writes nothing. It runs once the followers have confirmed the
    /// owner, so it sees every write that was acknowledged before it started.
    Query,
    /// Writes, and the last writer wins. The owner rejects it if it arrives so late that its caller
    /// may have moved on, which costs an extra round trip to read the owner's clock.
    Write,
    /// Writes in a way that commutes with other commands, such as by taking a maximum. Running it
    /// late is harmless, so it has no deadline.
    Merge,
}

/// What must happen before a transaction's result may be reported.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    /// The operation at this offset must commit. An offset of 0 means that there is no wait.
    Commit(Offset),
    /// The operation must commit and reach enough disks.
    Sync(Offset),
    /// The operation must commit, and the followers must confirm that this node is still the owner.
    Confirmation(Offset),
}

/// Exclusive access to a served partition.
pub struct Transaction<'a> {
    pub ctx: &'a Context<'a>,
    /// Selects the operations that produce feed events.
    pub(crate) filter: FeedFilter,
    pub(crate) owner: &'a mut OwnerState,
    log: &'a mut dyn Log<State>,
    status: Status,
    triggers: &'static Triggers,
    events: &'a mut VecDeque<Event>,
    is_retry: bool,
    needs_sync: bool,
    /// The stream whose removals must reach the archive before the reply.
    pub(crate) removed_from: Option<StreamKey>,
    follow_up: Option<FollowUp>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(
        ctx: &'a Context<'a>,
        log: &'a mut dyn Log<State>,
        owner: &'a mut OwnerState,
        status: Status,
        triggers: &'static Triggers,
        events: &'a mut VecDeque<Event>,
    ) -> Self {
        Self {
            ctx,
            filter: ctx.config.feed.filter,
            owner,
            log,
            status,
            triggers,
            events,
            is_retry: false,
            needs_sync: false,
            removed_from: None,
            follow_up: None,
        }
    }

    /// Returns the replica, including uncommitted operations. Use it to validate writes.
    pub fn replica(&self) -> &Replica {
        self.log.replica()
    }

    /// Returns the committed state. Use it to answer queries.
    pub fn view(&self) -> View<'_> {
        View {
            replica: self.replica(),
            committed: self.committed(),
            owner: self.owner,
            status: self.status,
        }
    }

    /// Returns the offset of the last committed operation.
    pub fn committed(&self) -> Offset {
        self.log.committed()
    }

    /// Returns a version that is higher than any in the partition.
    pub fn next_version(&self) -> Version {
        self.replica().next_version(self.ctx.clock())
    }

    // ---- Tables ---------------------------------------------------------------------------------

    /// Returns the latest value of a row, which may not be committed yet.
    pub fn get<T: Table>(&self, stream: &StreamKey, key: &T::Key) -> Option<T::Value> {
        table::decode::<T>(
            &self
                .replica()
                .rows()
                .get(stream, &table::key_of::<T>(key))?
                .value,
        )
    }

    /// Inserts or replaces a row.
    ///
    /// # Errors
    ///
    /// Nothing is written after any of these errors:
    ///
    /// - [`Outcome::DataTooLarge`] if the key or value is too large.
    /// - [`Outcome::TooMany`] if the stream already has [`Table::ROWS_MAX`] other rows.
    /// - [`Outcome::NoMember`] if the stream is a room, but not a conversation.
    /// - [`Outcome::NotAllowed`] if the stream is the inbox of an anonymous client.
    /// - [`Outcome::OverNodeQuota`] or [`Outcome::NodeFull`] if the user or node is out of memory.
    pub fn put<T: Table>(
        &mut self,
        stream: &StreamKey,
        key: &T::Key,
        value: T::Value,
    ) -> Result<(), Outcome> {
        let operation = self.put_operation::<T>(stream, key, value)?;
        self.append_all(operation);
        Ok(())
    }

    /// Deletes a row, and returns whether it existed. The deletion reaches the disks before it is
    /// acknowledged.
    pub fn delete<T: Table>(&mut self, stream: &StreamKey, key: &T::Key) -> bool {
        assert_eq!(
            stream.is_room(),
            T::SCOPE == Scope::Room,
            "wrong scope for {}",
            T::NAME
        );
        let key = table::key_of::<T>(key);
        let row = self.replica().rows().get(stream, &key);
        let existed = row.is_some_and(|state| !state.value.is_tombstone());
        // An earlier attempt may have written the tombstone without getting it to enough disks.
        self.needs_sync |= row.is_some();
        if existed {
            self.append(&Operation::put(
                stream,
                key,
                Versioned::removed(self.next_version()),
            ));
        }
        existed
    }

    /// Returns the operation that [`Self::put`] appends, or `None` if the row is unchanged.
    pub(crate) fn put_operation<T: Table>(
        &self,
        stream: &StreamKey,
        key: &T::Key,
        value: T::Value,
    ) -> Result<Option<Operation>, Outcome> {
        const { assert!(T::VALUE_BYTES_MAX <= VALUE_BYTES_LIMIT) };
        assert_eq!(
            stream.is_room(),
            T::SCOPE == Scope::Room,
            "wrong scope for {}",
            T::NAME
        );
        let rows = self.replica().rows();
        let author = match stream {
            // Nobody would ever erase an anonymous client.
            StreamKey::Inbox(user) if user.is_reserved() => return Err(Outcome::NotAllowed),
            StreamKey::Inbox(user) => Author::user(user.as_str()),
            // In a plain room, nothing would ever delete the row.
            StreamKey::Room(_) if !rows.is_conversation(stream) => return Err(Outcome::NoMember),
            StreamKey::Room(_) => Author::BACKEND,
        };
        let value = table::encode::<T>(value);
        if key.to_name().len() > TableKey::NAME_BYTES_MAX || value.size() > T::VALUE_BYTES_MAX {
            return Err(Outcome::DataTooLarge);
        }

        let key = table::key_of::<T>(key);
        let before = rows.get(stream, &key).map(|state| &state.value);
        if before.is_none_or(Value::is_tombstone) && rows.count(stream, T::NAME) >= T::ROWS_MAX {
            return Err(Outcome::TooMany);
        }
        let bytes = size_of_row(stream, &key, &value).saturating_sub(before.map_or(0, Value::size));
        // A user at the quota must still be able to shrink a row, and to retry the write that
        // filled the quota.
        if T::SCOPE == Scope::Room || before.is_none_or(|before| before.size() < value.size()) {
            self.replica().budget().check_fits((author, bytes))?;
        }
        if T::SCOPE == Scope::Room {
            self.check_backlog(stream, None)?;
        }

        let version = self.next_version();
        Ok((before != Some(&value))
            .then(|| Operation::put(stream, key, Versioned { version, value })))
    }

    // ---- Operations -----------------------------------------------------------------------------

    /// Appends an operation along with those that it triggers, and returns the last offset.
    pub fn append(&mut self, operation: &Operation) -> Offset {
        let offset = self.append_with_triggers(operation);
        self.commit();
        offset
    }

    /// Like [`Self::append`], but tries to commit only after the last operation.
    pub fn append_all(&mut self, operations: impl IntoIterator<Item = Operation>) {
        let end = self.replica().end();
        for operation in operations {
            self.append_with_triggers(&operation);
        }
        if self.replica().end() > end {
            self.commit();
        }
    }

    fn append_with_triggers(&mut self, operation: &Operation) -> Offset {
        for preceding in self.fire(self.triggers.before, operation) {
            self.append_one(&preceding);
        }
        let following = self.fire(self.triggers.after, operation);
        let offset = self.append_one(operation);
        following
            .iter()
            .fold(offset, |_, next| self.append_one(next))
    }

    fn fire(&self, triggers: &[Trigger], operation: &Operation) -> Vec<Operation> {
        triggers
            .iter()
            .flat_map(|trigger| trigger(self, operation))
            .collect()
    }

    fn append_one(&mut self, operation: &Operation) -> Offset {
        let replica = self.log.replica();
        self.owner.undo.record(replica, operation.plain());
        self.owner
            .member_log
            .record(self.ctx.now_ms(), replica, operation.plain());
        let reported = (self.triggers.report)(self, operation);
        self.log.append(reported.as_ref().unwrap_or(operation))
    }

    fn commit(&mut self) {
        self.log.commit();
        self.owner.undo.commit(self.log.committed());
    }

    // ---- Completion -----------------------------------------------------------------------------

    /// Returns whether a request with the same [ID](crate::Command::id) has already succeeded. The
    /// command must then reply without writing again.
    pub fn is_retry(&self) -> bool {
        self.is_retry
    }

    /// Runs `execute`, and records `id` after its writes. Any later owner therefore recognizes the
    /// retry of a request that was acknowledged.
    pub fn deduplicate<R>(
        &mut self,
        id: Option<MessageKey>,
        execute: impl FnOnce(&mut Self) -> Result<R, Outcome>,
    ) -> Result<R, Outcome> {
        self.is_retry = id.is_some_and(|id| self.replica().ids().get(&id).is_some());
        let reply = execute(self)?;
        // Recording the ID again would extend its deduplication window.
        if let Some(id) = id.filter(|_| !self.is_retry) {
            self.append(&Operation::RememberId(id, None));
        }
        Ok(reply)
    }

    /// Holds back the reply until the partition is on `--min-replicas` disks, regardless of `--sync`.
    /// Removals need this, because a crash must not resurrect removed data.
    pub fn require_sync(&mut self) {
        self.needs_sync = true;
    }

    /// Like [`Self::require_sync`], but also waits until the archive has a stream's removals, so
    /// that they survive the loss of all nodes.
    pub fn require_archived(&mut self, stream: &StreamKey) {
        self.require_sync();
        self.removed_from = Some(stream.clone());
    }

    /// Checks that a stream's state is in memory.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::Busy`], and starts activating the room.
    pub fn require_active(&mut self, stream: &StreamKey) -> Result<(), Outcome> {
        match (stream, self.view().residency(self.ctx, stream)) {
            (StreamKey::Inbox(_), _) | (_, Residency::Active) => Ok(()),
            (StreamKey::Room(room), _) => {
                self.emit(Event::Activate(room.clone()));
                Err(Outcome::Busy)
            }
        }
    }

    /// Checks that the archive's backlog has space for a write by `user`, if any. Call this
    /// before every write that the archive receives, except for a removal.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::Busy`] until the archive catches up.
    pub fn check_backlog(&self, room: &StreamKey, user: Option<&str>) -> Result<(), Outcome> {
        let budget = self.replica().budget();
        let bytes_max = self.ctx.config.feed.bytes_max;
        let shares = || BacklogShare::of(room.as_str(), user);
        if !self.ctx.has_archive() || budget.admits_backlog(bytes_max, shares) {
            return Ok(());
        }
        self.ctx.counters.archive_backlog_waits.inc();
        Err(Outcome::Busy)
    }

    /// Sets the work to do between the commit and the reply.
    pub fn follow_up(&mut self, follow_up: FollowUp) {
        self.follow_up = Some(follow_up);
    }

    /// Decides what the result must wait for. `before` is the end of the log when the transaction
    /// started.
    pub(crate) fn finish(&mut self, before: Offset, mode: Mode) -> Wait {
        let end = self.replica().end();
        if self.needs_sync {
            // A retry needs an operation of its own to wait for, because the first attempt may not
            // have reached enough disks.
            Wait::Sync(if end > before {
                end
            } else {
                self.append(&Operation::Barrier)
            })
        } else if end > before {
            Wait::Commit(end)
        } else if mode == Mode::Merge {
            // Whatever made the command redundant stays true under any later owner once it commits.
            // Do not wait for a committed operation, which a temporary replica may lack.
            Wait::Commit(if end > self.committed() { end } else { 0 })
        } else {
            Wait::Confirmation(end)
        }
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Compacts the changes to the message at `target` as soon as they have all committed.
    pub(crate) fn compact_soon(&mut self, stream: &StreamKey, target: Offset) {
        let offset = self.replica().end();
        self.owner.urgent.push_back(UrgentCompaction {
            offset,
            target,
            stream: stream.clone(),
        });
    }
}
