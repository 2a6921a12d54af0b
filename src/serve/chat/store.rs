//! [`Store`], which runs the chat features on the replicated partitions of one shard.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::RoomName;
use ringpost_common::id::StreamKey;
use ringpost_common::rpc::Call;
use ringpost_replication::Position;
use ringpost_replication::{Journal, Millis, Offset, Partition, Step, Touched};

use crate::context::Context;
use crate::features::activation::{self, LoadTicket};
use crate::features::archive_sync;
use crate::features::archived_targets::{self, ArchivedTargets};
use crate::features::backup::listings::Listings;
use crate::features::backup::recall::Recollection;
use crate::features::backup::{self, Bookmark, Content, Cursor, Part, RestorePart, Skipped};
use crate::features::history::Served;
use crate::features::notice_timers::UnreadTimers;
use crate::features::passivation::{self, Passivation};
use crate::features::read_positions::{self, MarkRead};
use crate::features::retention::Retention;
use crate::features::send::Batch;
use crate::features::upkeep::Upkeep;
use crate::features::{TRIGGERS, erasure, feed, notice_timers, retention, send, tally, upkeep};
use crate::model::ArchivedRoom;
use crate::model::{Consumer, Message, MessageKey, MessageRecord};
use crate::sender_tombstones::SenderTombstone;
use crate::state::{Lane, Replica, State};
use crate::transaction::command::{Handler, Reply};
use crate::transaction::owner_state::OwnerState;
use crate::transaction::view::Status;
use crate::transaction::{Event, Mode, Transaction, View, Wait};

/// The replicated partitions of one shard. `T` identifies a caller that is waiting for an outcome.
pub type PartitionSet<T> = ringpost_replication::PartitionSet<State, T>;

/// Gauges for the inboxes and rooms on a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct StreamCounts {
    /// Number of streams with a replica on this node.
    pub held: usize,
    /// Number of those that this node owns.
    pub owned: usize,
    /// Number of tombstones in these replicas.
    pub tombstones: usize,
    /// Number of conversations that this node owns and has in memory.
    pub active_conversations: usize,
    /// Number of conversations that this node owns and that only the archive has.
    pub passive_conversations: usize,
}

/// How long a removal waits for the archive before its outcome is reported as unknown.
const ARCHIVE_WAIT_MS: Millis = 3000;

/// A caller whose removal has yet to reach the archive.
#[derive(Debug)]
struct AwaitedRemoval<T> {
    partition: PartitionId,
    stream: StreamKey,
    /// The position of the stream's last removal event.
    event: Position,
    /// The offset that must reach the disks afterward.
    offset: Offset,
    deadline_ms: Millis,
    caller: T,
}

/// The unreplicated state and the schedule of a partition that this node serves.
#[derive(Debug)]
struct Owned {
    state: OwnerState,
    schedule: Schedule,
}

/// The periodic work of a served partition.
#[derive(Debug, Default)]
struct Schedule {
    upkeep: Upkeep,
    retention: Retention,
    passivation: Passivation,
}

/// The feature state that a shard's partitions share, so that its limits apply per shard.
#[derive(Debug, Default)]
struct Shared {
    unread: UnreadTimers,
    targets: ArchivedTargets,
}

/// The inboxes and rooms of one shard.
///
/// After each call that takes `&mut self`, the caller must drain [`Self::next_effect`] and
/// [`Self::next_event`].
#[derive(Debug)]
pub struct Store<T> {
    partitions: PartitionSet<T>,
    /// Indexed like `partitions`. An entry is present exactly while this node serves the partition.
    owned: Vec<Option<Box<Owned>>>,
    /// The served partitions that have periodic work, and when it is due.
    due: BTreeMap<PartitionId, Millis>,
    /// The served partitions that have feed events.
    reporting: BTreeSet<PartitionId>,
    /// The served partitions that have membership changes to send to other owners.
    repairing: BTreeSet<PartitionId>,
    /// See [`Self::take_opened`].
    opened: BTreeSet<PartitionId>,
    /// The served partitions that need a sync with the archive.
    unsynced: BTreeSet<PartitionId>,
    /// The served partitions that have passivations in progress or requested.
    passivating: BTreeSet<PartitionId>,
    /// When the last passivation sweep ran, and how many conversations it found.
    last_sweep: (Millis, usize),
    /// Bounded by the limits on backend requests.
    awaited_removals: Vec<AwaitedRemoval<T>>,
    /// Until this time, a backup is waiting for the archive.
    backup_waits_until: Millis,
    shared: Shared,
    listings: Listings,
    events: VecDeque<Event>,
}

impl<T> Store<T> {
    pub fn new(partitions: PartitionSet<T>) -> Self {
        Self {
            owned: partitions.ids().map(|_| None).collect(),
            partitions,
            due: BTreeMap::new(),
            reporting: BTreeSet::new(),
            repairing: BTreeSet::new(),
            opened: BTreeSet::new(),
            unsynced: BTreeSet::new(),
            passivating: BTreeSet::new(),
            last_sweep: (0, 0),
            awaited_removals: Vec::new(),
            backup_waits_until: 0,
            shared: Shared::default(),
            listings: Listings::default(),
            events: VecDeque::new(),
        }
    }

    /// Takes the oldest replication effect. Effects must be executed in this order.
    pub fn next_effect(&mut self) -> Option<ringpost_replication::Effect<State, T>> {
        self.partitions.next_effect()
    }

    pub fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    // ---- Replication ----------------------------------------------------------------------------

    pub fn partitions(&self) -> &PartitionSet<T> {
        &self.partitions
    }

    /// See [`ringpost_replication::PartitionSet::attach_journal`].
    pub fn attach_journal(
        &mut self,
        journal: &Arc<Journal<State>>,
        replicas: &mut BTreeMap<PartitionId, Vec<Replica>>,
    ) {
        self.partitions.attach_journal(journal, replicas);
    }

    /// See [`PartitionSet::take_moved`].
    pub fn take_moved(&mut self) -> bool {
        self.partitions.take_moved()
    }

    /// Passes an input, such as a peer's message or a new map, to the partitions. The features then
    /// react to the resulting commits and changes of ownership.
    pub fn replicate<R>(
        &mut self,
        ctx: &Context<'_>,
        input: impl FnOnce(&mut PartitionSet<T>) -> R,
    ) -> R {
        let result = input(&mut self.partitions);
        self.react(ctx);
        result
    }

    /// Returns the partitions that this node has started serving since the last call. The caller
    /// must make their readers subscribe again.
    pub fn take_opened(&mut self) -> BTreeSet<PartitionId> {
        for partition in &self.opened {
            if let Some(owned) = &mut self.owned[self.partitions.index_of(*partition)] {
                owned.state.is_new = false;
            }
        }
        std::mem::take(&mut self.opened)
    }

    // ---- Reads ----------------------------------------------------------------------------------

    /// Returns a partition's committed state.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::NotOwner`], [`Outcome::Busy`] or [`Outcome::Unreachable`] if this node
    /// does not serve the partition.
    pub fn view(&self, ctx: &Context<'_>, partition: PartitionId) -> Result<View<'_>, Outcome> {
        let (replica, committed) = self.partitions.served(ctx, partition)?;
        let slot = self.owned[self.partitions.index_of(partition)].as_ref();
        let owner = &slot.expect("`react` has seen the partition open").state;
        Ok(View {
            replica,
            committed,
            owner,
            status: self.status(ctx, partition),
        })
    }

    /// Like [`Self::view`], for the partition that contains a stream.
    pub fn view_of(&self, ctx: &Context<'_>, stream: &StreamKey) -> Result<View<'_>, Outcome> {
        self.view(ctx, ctx.partition(stream))
    }

    /// Returns a stream for reading. See [`Self::view`] and [`Served::open`] for the errors.
    pub fn served(&self, ctx: &Context<'_>, stream: &StreamKey) -> Result<Served<'_>, Outcome> {
        let partition = ctx.partition(stream);
        Served::open(self.view(ctx, partition)?, stream).map_err(|_| ctx.rejection(partition))
    }

    /// Returns the served streams that have events for a consumer.
    pub fn lanes(&self, consumer: Consumer) -> impl Iterator<Item = (&StreamKey, &Lane)> {
        let served = self
            .reporting
            .iter()
            .filter_map(|id| self.partitions.of(*id).served());
        served.flat_map(move |(replica, _)| replica.feed().lanes(consumer))
    }

    /// Returns the served replicas that have membership changes to send to other owners, each with
    /// its commit offset.
    pub fn needing_repair(&self) -> impl Iterator<Item = (&Replica, Offset)> {
        self.repairing
            .iter()
            .filter_map(|id| self.partitions.of(*id).served())
    }

    /// Returns the inboxes and rooms for which this node has messages or rows.
    pub fn streams_with_data(&self) -> impl Iterator<Item = &StreamKey> {
        self.partitions
            .replicas()
            .flat_map(|(_, replica)| replica.streams_with_data())
    }

    /// Returns the number of passive rooms in this shard's replicas.
    pub fn count_stubs(&self) -> usize {
        let replicas = self.partitions.replicas();
        replicas
            .map(|(_, replica)| replica.stubs().all().len())
            .sum()
    }

    /// Returns the number of this shard's replicas that were last written with an archive.
    pub fn count_archived(&self) -> usize {
        let replicas = self.partitions.replicas();
        replicas
            .filter(|(_, replica)| replica.sync_state().is_archived())
            .count()
    }

    /// Adds this shard's inboxes and rooms to `counts`.
    pub fn count(&self, counts: &mut StreamCounts) {
        for (id, replica) in self.partitions.replicas() {
            counts.held += replica.streams().len();
            counts.tombstones += replica.rows().tombstone_count();
            if self.partitions.of(id).is_owner() {
                counts.owned += replica.streams().len();
                counts.active_conversations += replica.rows().tally_count();
                counts.passive_conversations += replica.stubs().all().len();
            }
        }
    }

    /// Returns the part of a backup at a cursor.
    ///
    /// If the partition is waiting for absent nodes or a quorum, this node may hold its last
    /// replica. The part then comes from whatever the node has, and may be incomplete.
    ///
    /// # Errors
    ///
    /// As for [`Self::view`]. Also returns [`Outcome::Busy`] if it must wait for a commit.
    pub fn save(&mut self, ctx: &Context<'_>, cursor: &Cursor) -> Result<Part, Outcome> {
        let partition = cursor.partition;
        let machine = self.partitions.of(partition);
        if ctx.is_waiting(partition) {
            let part = machine
                .replica()
                .map(|replica| self.listings.read(ctx, replica, replica.end(), cursor));
            return Ok(Part {
                may_lack: true,
                ..part.transpose()?.unwrap_or_default()
            });
        }
        if let Bookmark::Backlog(through) = cursor.place {
            self.backup_waits_until = ctx.now_ms() + ARCHIVE_WAIT_MS;
            return backup::archived::await_backlog(self.view(ctx, partition)?, cursor, through);
        }
        let served = machine.served().filter(|_| ctx.has_quorum);
        let (replica, committed) = served.ok_or_else(|| ctx.rejection(partition))?;
        let mut part = self.listings.read(ctx, replica, committed, cursor)?;
        if cursor.content == Content::All {
            part.streams
                .retain(|saved| !replica.rows().is_conversation(&saved.stream));
        }
        Ok(part)
    }

    /// Checks that [`Self::restore_part`] would accept a part now, so that querying the archive for
    /// it is worthwhile. See [`backup::admit`] for the errors.
    pub fn admit_restore(&mut self, ctx: &Context<'_>, part: &RestorePart) -> Result<(), Outcome> {
        let is_passivating = !self.passivating.is_empty();
        let admit = |tx: &mut Transaction<'_>| backup::admit(tx, part, is_passivating);
        self.write(ctx, part.partition, admit)?
    }

    /// Restores a part. `recollection` is empty without an archive. See
    /// [`Self::transact`] for `waiter`.
    pub fn restore_part(
        &mut self,
        ctx: &Context<'_>,
        part: RestorePart,
        recollection: &Recollection,
        waiter: impl FnOnce(Result<Skipped, Outcome>) -> T,
    ) {
        let is_passivating = !self.passivating.is_empty();
        let partition = part.partition;
        let restore = |tx: &mut Transaction<'_>| {
            backup::admit(tx, &part, is_passivating)?;
            backup::restore(tx, part, recollection)
        };
        self.transact(ctx, partition, Mode::Merge, restore, waiter);
    }

    // ---- Writes ---------------------------------------------------------------------------------

    /// Appends a batch of messages. `sender` receives their outcomes once the accepted ones have
    /// committed.
    pub fn send(&mut self, ctx: &Context<'_>, batch: Batch<'_>, sender: T) {
        let stream = batch.stream;
        let partition = ctx.partition(stream);
        let count = batch.messages.len();
        // Clients learn positions from the messages that they read.
        let wants_positions = batch.messages.first().is_some_and(Message::is_from_backend);
        let may_trigger_notice = batch.messages.iter().any(Message::may_trigger_notice);
        let journal = self.partitions.journal().cloned();

        let append = |tx: &mut Transaction<'_>, _: &mut Schedule, shared: &mut Shared| {
            feed::skip_archived_offsets(tx);
            let before = tx.replica().end();
            let outcomes = send::append(tx, &mut shared.targets, journal.as_deref(), batch);
            shared.unread.await_arrival(tx, stream, before);
            if may_trigger_notice && tx.replica().end() > before {
                shared.unread.await_existing(tx, stream);
            }
            outcomes
        };
        self.run(ctx, partition, append, |machine, step, result| {
            let rejected = |_| vec![(0, ctx.rejection(partition)); count];
            let outcomes = result.unwrap_or_else(rejected);
            debug_assert_eq!(outcomes.len(), count, "every message has one outcome");
            machine.wait(step, sender, outcomes, wants_positions);
        });
        self.react(ctx);
    }

    /// Executes a [`Mode::Query`] command. Call this once [`Self::confirm`] has succeeded.
    pub fn query(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        handler: &Handler,
        call: &Call,
    ) -> Result<Reply, Outcome> {
        self.write(ctx, partition, |tx| handler.execute(call, tx))?
    }

    /// Executes a command that writes. See [`Self::transact`].
    pub fn execute(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        handler: &Handler,
        call: &Call,
        waiter: impl FnOnce(Result<Reply, Outcome>) -> T,
    ) {
        self.transact(
            ctx,
            partition,
            handler.mode,
            |tx| handler.execute(call, tx),
            waiter,
        );
    }

    /// Like [`Self::execute`] for each of a room's reads, but with one operation for all of them.
    /// `waiter` is called once per read, in order.
    pub fn execute_reads(
        &mut self,
        ctx: &Context<'_>,
        room: &StreamKey,
        reads: Vec<MarkRead>,
        mut waiter: impl FnMut(Result<Reply, Outcome>) -> T,
    ) {
        let count = reads.len();
        let execute = |tx: &mut Transaction<'_>, _: &mut Schedule, _: &mut Shared| {
            ctx.check_min_replicas(tx.view().status.accepting?)?;
            tx.require_active(room)?;
            let before = tx.replica().end();
            let results = read_positions::mark_all(tx, room, reads);
            let has_written = tx.replica().end() > before;
            Ok((results, has_written, tx.finish(before, Mode::Merge)))
        };
        self.run(
            ctx,
            ctx.partition(room),
            execute,
            |machine, step, result| {
                let failed = |outcome| {
                    (
                        (0..count).map(|_| Err(outcome)).collect(),
                        false,
                        Wait::Commit(0),
                    )
                };
                let (results, has_written, wait) = result.and_then(|it| it).unwrap_or_else(failed);
                for result in results {
                    let reply = |follow_up| Reply::of::<MarkRead>(0, has_written, follow_up);
                    let wait = result.as_ref().map(|_| wait).map_err(|outcome| *outcome);
                    await_result(machine, step, waiter(result.map(reply)), wait);
                }
            },
        );
        self.react(ctx);
    }

    /// Reports [`Outcome::Done`] to `waiter` once the followers have confirmed that this node's
    /// committed state is up to date, or else an error.
    pub fn confirm(&mut self, ctx: &Context<'_>, partition: PartitionId, waiter: T) {
        self.replicate(ctx, |partitions| partitions.confirm(ctx, partition, waiter));
    }

    /// Runs `execute` on behalf of a caller, if the partition can accept writes.
    ///
    /// `waiter` receives the tentative result immediately. The caller that it returns later gets
    /// [`Outcome::Done`] if the result stands, and an error otherwise. That happens once everything
    /// that `execute` has written or seen is committed.
    pub fn transact<R>(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        mode: Mode,
        execute: impl FnOnce(&mut Transaction<'_>) -> Result<R, Outcome>,
        waiter: impl FnOnce(Result<R, Outcome>) -> T,
    ) {
        let execute = |tx: &mut Transaction<'_>, _: &mut Schedule, _: &mut Shared| {
            ctx.check_min_replicas(tx.view().status.accepting?)?;
            let before = tx.replica().end();
            let reply = execute(tx)?;
            let removal = tx
                .removed_from
                .take()
                .filter(|_| ctx.has_archive())
                .and_then(|stream| {
                    let event = feed::last_unarchived_removal(tx.replica(), &stream)?;
                    Some((stream, tx.view().position(event)))
                });
            Ok((reply, tx.finish(before, mode), removal))
        };
        let mut awaited = None;
        self.run(
            ctx,
            partition,
            execute,
            |machine, step, result| match result.and_then(|result| result) {
                Ok((reply, Wait::Sync(offset), Some((stream, event)))) => {
                    let deadline_ms = ctx.now_ms() + ARCHIVE_WAIT_MS;
                    awaited = Some(AwaitedRemoval {
                        partition,
                        stream,
                        event,
                        offset,
                        deadline_ms,
                        caller: waiter(Ok(reply)),
                    });
                }
                Ok((reply, wait, _)) => await_result(machine, step, waiter(Ok(reply)), Ok(wait)),
                Err(outcome) => await_result(machine, step, waiter(Err(outcome)), Err(outcome)),
            },
        );
        self.awaited_removals.extend(awaited);
        self.react(ctx);
    }

    /// Runs `write` without waiting for its commit, for work that is safe to lose. See
    /// [`Self::view`] for the errors.
    pub fn write<R>(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        write: impl FnOnce(&mut Transaction<'_>) -> R,
    ) -> Result<R, Outcome> {
        let result = self.run(ctx, partition, |tx, _, _| write(tx), |_, _, result| result);
        self.react(ctx);
        result
    }

    /// Removes the messages that these tombstones cover from all partitions. They must be in the
    /// node's index.
    pub fn remove_sent(&mut self, ctx: &Context<'_>, tombstones: &[SenderTombstone]) {
        let may_be_covered = |replica: &Replica| {
            tombstones
                .iter()
                .any(|it| replica.may_have_sent(&it.sender))
        };
        for partition in self.partitions.ids() {
            let replica = self.partitions.of(partition).replica();
            if self.owned[self.partitions.index_of(partition)].is_some()
                && replica.is_some_and(may_be_covered)
            {
                _ = self.write(ctx, partition, erasure::remove_sent);
            }
        }
    }

    /// Records that a room's messages up to `through` have reached every node that has members,
    /// which makes them history.
    pub fn mark_delivered(&mut self, ctx: &Context<'_>, room: &StreamKey, through: Offset) {
        let partition = ctx.partition(room);
        if let Some(state) = self.partitions.local_state_mut(partition)
            && state.mark_delivered(room, through)
            && retention::has_surplus(ctx, state, room)
        {
            _ = self.write(ctx, partition, |tx| retention::trim(tx, room));
        }
    }

    /// Stores the result of an [`Event::LookUp`] until its change is retried.
    pub fn complete_lookup(&mut self, change: MessageKey, result: Result<MessageRecord, Outcome>) {
        self.shared.targets.complete(change, result);
    }

    // ---- The archive ----------------------------------------------------------------------------

    /// Returns the partitions that this node serves.
    pub fn served_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions
            .ids()
            .zip(&self.owned)
            .filter_map(|(id, owned)| owned.as_ref().map(|_| id))
    }

    /// Returns the served partitions that need a sync with the archive.
    pub fn unsynced(&self) -> impl Iterator<Item = PartitionId> {
        self.unsynced.iter().copied()
    }

    /// Returns whether a removal, a passivation or a backup is waiting for events to be archived.
    pub fn awaits_archive(&self, now: Millis) -> bool {
        !self.awaited_removals.is_empty()
            || !self.passivating.is_empty()
            || now < self.backup_waits_until
    }

    /// Runs [`activation::finish`]. See [`Self::transact`] for `waiter`.
    pub fn activate(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        ticket: LoadTicket,
        archived: ArchivedRoom,
        waiter: impl FnOnce(Result<Reply, Outcome>) -> T,
    ) {
        let stream = StreamKey::Room(room.clone());
        let partition = ctx.partition(&stream);
        // A room that was lost while it was active may still owe push notifications.
        let may_owe_notices = archived.checkpoint.is_none();
        self.transact(
            ctx,
            partition,
            Mode::Merge,
            |tx| activation::finish(tx, room, ticket, archived),
            waiter,
        );
        if may_owe_notices {
            self.maintain(ctx, partition, |tx, _, shared| {
                shared.unread.await_existing(tx, &stream);
            });
            self.react(ctx);
        }
    }

    /// Restarts a room's idle time, for a use that does not change the room.
    pub fn note_use(&mut self, ctx: &Context<'_>, room: &StreamKey) {
        let owned = self.owned[self.partitions.index_of(ctx.partition(room))].as_mut();
        if let Some(idle) = owned.and_then(|owned| owned.state.room_use.get_mut(room)) {
            (idle.since_ms, idle.is_wanted) = (ctx.now_ms(), false);
        }
    }

    /// Passivates idle rooms. Call it with every [`Self::tick`]. `pressure` is as in
    /// [`Budget::cluster_pressure`](crate::Budget::cluster_pressure), and `is_delivered` returns
    /// whether all of a room's readers have reached an offset.
    pub fn passivate(
        &mut self,
        ctx: &Context<'_>,
        pressure: u8,
        is_delivered: impl Fn(&StreamKey, Offset) -> bool,
    ) {
        if !ctx.has_archive() {
            return;
        }
        let idle_ms = passivation::idle_ms(ctx, pressure);
        let (swept_ms, rooms) = self.last_sweep;
        let is_sweep_due =
            ctx.now_ms() >= swept_ms + passivation::sweep_interval_ms(idle_ms, rooms);

        let mut partitions = self.passivating.clone();
        let owned = partitions
            .iter()
            .filter_map(|id| self.owned[self.partitions.index_of(*id)].as_ref());
        let mut in_progress = owned
            .map(|owned| owned.schedule.passivation.in_progress())
            .sum();
        if is_sweep_due {
            self.last_sweep = (ctx.now_ms(), 0);
            // A partition with conversations always has something to expire.
            for &id in self.due.keys() {
                let rooms = self
                    .partitions
                    .of(id)
                    .replica()
                    .map_or(0, |replica| replica.rows().tally_count());
                self.last_sweep.1 += rooms;
                partitions.extend((rooms > 0).then_some(id));
            }
        }

        for partition in partitions {
            self.maintain(ctx, partition, |tx, schedule, shared| {
                let is_quiet = |room: &StreamKey, top| {
                    shared.unread.due_ms(room).is_none() && is_delivered(room, top)
                };
                schedule.passivation.advance(tx, &is_quiet);
                if std::mem::take(&mut tx.owner.wants_sweep) || is_sweep_due {
                    schedule
                        .passivation
                        .sweep(tx, idle_ms, &is_quiet, &mut in_progress);
                }
            });
        }
        self.react(ctx);
    }

    /// Passes on the callers whose removals have been archived, and fails those that cannot wait
    /// any longer.
    fn release_removals(&mut self, ctx: &Context<'_>) {
        for removal in std::mem::take(&mut self.awaited_removals) {
            let AwaitedRemoval {
                partition,
                event,
                offset,
                ..
            } = removal;
            let served = self
                .partitions
                .of(partition)
                .served()
                .map(|(replica, _)| replica);
            // In another epoch, the event may have been lost rather than archived.
            let served = served.filter(|replica| replica.history().position(event.offset) == event);
            let is_archived = served
                .is_some_and(|replica| feed::is_archived(replica, &removal.stream, event.offset));
            if served.is_some() && !is_archived && ctx.now_ms() < removal.deadline_ms {
                self.awaited_removals.push(removal);
                continue;
            }
            self.partitions.change(ctx, partition, |machine, step| {
                if is_archived {
                    machine.wait_for_disks(step, removal.caller, offset);
                } else {
                    machine.wait(step, removal.caller, vec![(0, Outcome::Unknown)], false);
                }
            });
        }
    }

    // ---- Periodic work --------------------------------------------------------------------------

    /// Runs the work that is due. Call it every 50 ms, or less often while [`Self::is_idle`].
    pub fn tick(&mut self, ctx: &Context<'_>) {
        let now = ctx.now_ms();
        self.replicate(ctx, |partitions| partitions.tick(ctx));
        self.listings.expire(now);
        self.shared.targets.expire(now);

        // Report unread messages before retention can drop them.
        let mut work = 0;
        while work < notice_timers::WORK_MAX
            && let Some((stream, timer)) = self.shared.unread.pop(now)
        {
            // If this node no longer serves the stream, the new owner sets its own timer.
            self.maintain(ctx, ctx.partition(&stream), |tx, _, shared| {
                work += shared.unread.scan(tx, &stream, timer);
            });
            work += 1;
        }

        let due = self.due.iter().filter(|(_, due_ms)| **due_ms <= now);
        for partition in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            let may_purge_tombstones = self.partitions.of(partition).may_advance_horizon();
            self.maintain(ctx, partition, |tx, schedule, shared| {
                tx.owner.member_log.expire(now);
                tx.owner.reservations.expire(ctx.now);
                if tx.replica().streams().is_changing() && schedule.upkeep.due_ms <= now {
                    let before = tx.replica().end();
                    for stream in schedule.upkeep.visit(tx) {
                        shared.unread.await_arrival(tx, &stream, before);
                    }
                }
                if retention::can_expire(tx.replica()) && schedule.retention.due_ms() <= now {
                    schedule.retention.run(tx, may_purge_tombstones);
                    feed::expire(tx);
                    archived_targets::unload_idle(tx);
                }
            });
        }
        self.react(ctx);
    }

    /// Returns whether the next tick scans a stream for messages that have stayed unread.
    pub fn is_scan_due(&self, stream: &StreamKey, now: Millis) -> bool {
        self.shared
            .unread
            .due_ms(stream)
            .is_some_and(|due| due <= now)
    }

    /// Returns whether no work depends on frequent ticks.
    pub fn is_idle(&self, now: Millis) -> bool {
        self.partitions.is_settled()
            && !self.shared.unread.is_due(now)
            && self.passivating.is_empty()
            && self.awaited_removals.is_empty()
    }

    // ---- Internals ------------------------------------------------------------------------------

    fn status(&self, ctx: &Context<'_>, partition: PartitionId) -> Status {
        Status {
            accepting: self.partitions.accepting(ctx, partition),
            is_fresh: self.partitions.of(partition).is_fresh(ctx.now_ms()),
            may_advance_horizon: self.partitions.of(partition).may_advance_horizon(),
        }
    }

    /// Runs `execute` in a transaction if this node serves the partition, and then `finish` in the
    /// same replication step. [`Self::react`] must follow.
    fn run<R, U>(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        execute: impl FnOnce(&mut Transaction<'_>, &mut Schedule, &mut Shared) -> R,
        finish: impl FnOnce(&mut Partition<State, T>, &mut Step<'_, State, T>, Result<R, Outcome>) -> U,
    ) -> U {
        let status = self.status(ctx, partition);
        let owned = self.owned[self.partitions.index_of(partition)].as_deref_mut();
        self.partitions.change(ctx, partition, |machine, step| {
            let result = machine.writer(step).zip(owned).map(|(mut log, owned)| {
                let mut tx = Transaction::new(
                    ctx,
                    &mut log,
                    &mut owned.state,
                    status,
                    TRIGGERS,
                    &mut self.events,
                );
                execute(&mut tx, &mut owned.schedule, &mut self.shared)
            });
            finish(
                machine,
                step,
                result.ok_or_else(|| ctx.rejection(partition)),
            )
        })
    }

    /// Like [`Self::run`], for work that nobody is waiting for.
    fn maintain(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        work: impl FnOnce(&mut Transaction<'_>, &mut Schedule, &mut Shared),
    ) {
        self.run(ctx, partition, work, |_, _, _| ());
    }

    /// Updates the owner state of every partition that replication has touched, and runs the work
    /// that has become possible. That work may touch the partition again.
    fn react(&mut self, ctx: &Context<'_>) {
        if !self.awaited_removals.is_empty() {
            self.release_removals(ctx);
        }
        while let Some(Touched {
            partition,
            has_opened,
        }) = self.partitions.next_touched()
        {
            let slot = &mut self.owned[self.partitions.index_of(partition)];
            let Some((replica, committed)) = self.partitions.of(partition).served() else {
                if slot.take().is_some() {
                    self.due.remove(&partition);
                    self.reporting.remove(&partition);
                    self.repairing.remove(&partition);
                    self.unsynced.remove(&partition);
                    self.passivating.remove(&partition);
                }
                continue;
            };
            if has_opened {
                *slot = Some(Box::new(Owned {
                    state: OwnerState::new(replica.end()),
                    schedule: Schedule::default(),
                }));
                self.opened.insert(partition);
                include_if(
                    &mut self.unsynced,
                    partition,
                    ctx.has_archive() && archive_sync::is_needed(replica),
                );
                if retention::can_expire(replica) || replica.sync_state().synced_at > 0 {
                    self.maintain(ctx, partition, take_over);
                }
                continue;
            }
            // The `Touched` with `has_opened` may still be in the queue.
            let Some(owned) = slot else { continue };

            owned.state.undo.commit(committed);
            match owned.reschedule(replica) {
                Some(due_ms) => self.due.insert(partition, due_ms),
                None => self.due.remove(&partition),
            };
            include_if(&mut self.reporting, partition, !replica.feed().is_empty());
            include_if(
                &mut self.repairing,
                partition,
                replica.rows().needs_repair(),
            );
            if ctx.has_archive() {
                include_if(
                    &mut self.unsynced,
                    partition,
                    archive_sync::is_needed(replica),
                );
                include_if(
                    &mut self.passivating,
                    partition,
                    owned.state.wants_sweep || owned.schedule.passivation.in_progress() > 0,
                );
            }
            if owned
                .state
                .urgent
                .front()
                .is_some_and(|urgent| urgent.offset <= committed)
            {
                self.maintain(ctx, partition, |tx, _, _| upkeep::compact_urgent(tx));
            }
        }
    }
}

impl Owned {
    /// Returns the time of the partition's next periodic work, if it has any.
    fn reschedule(&mut self, replica: &Replica) -> Option<Millis> {
        let can_expire = retention::can_expire(replica);
        if !can_expire {
            // The time that a partition spends empty must not count toward the age of new data.
            self.schedule.retention = Retention::default();
        }
        let has_short_lived_state =
            !self.state.member_log.is_empty() || !self.state.reservations.is_empty();
        let due = [
            has_short_lived_state.then_some(0),
            replica
                .streams()
                .is_changing()
                .then_some(self.schedule.upkeep.due_ms),
            can_expire.then(|| self.schedule.retention.due_ms()),
        ];
        due.into_iter().flatten().min()
    }
}

/// Repairs what the previous owner may have left unfinished or lost. A new owner does this before
/// it accepts any request.
fn take_over(tx: &mut Transaction<'_>, _: &mut Schedule, shared: &mut Shared) {
    archive_sync::detach(tx);
    // If the archive has the rooms, the sync after a loss reloads them with their own tallies.
    if !tx.ctx.has_archive() || tx.replica().sync_state().synced_at == 0 {
        tx.append_all(tally::missing_tally_operations(
            tx.replica(),
            tx.ctx.clock(),
        ));
    }
    // The replica may have sender tombstones that the node's index lacks, and messages whose
    // removal the previous owner missed.
    let inboxes = tx
        .replica()
        .rows()
        .streams()
        .filter(|stream| !stream.is_room());
    erasure::index_sender_tombstones(tx, &inboxes.cloned().collect::<Vec<_>>());
    erasure::remove_sent(tx);
    upkeep::close_interrupted(tx);
    retention::take_over(tx);
    shared.unread.await_all(tx);
}

/// Makes `caller` wait until its transaction's result stands, or passes it the error.
fn await_result<T>(
    machine: &mut Partition<State, T>,
    step: &mut Step<'_, State, T>,
    caller: T,
    wait: Result<Wait, Outcome>,
) {
    match wait {
        Ok(Wait::Commit(offset)) => {
            machine.wait(step, caller, vec![(offset, Outcome::Done)], false);
        }
        Ok(Wait::Sync(offset)) => machine.wait_for_disks(step, caller, offset),
        Ok(Wait::Confirmation(offset)) => machine.confirm(step, caller, offset),
        Err(outcome) => machine.wait(step, caller, vec![(0, outcome)], false),
    }
}

/// Inserts or removes a partition, depending on `belongs`.
fn include_if(set: &mut BTreeSet<PartitionId>, partition: PartitionId, belongs: bool) {
    if belongs {
        set.insert(partition);
    } else {
        set.remove(&partition);
    }
}

#[cfg(test)]
mod tests;
