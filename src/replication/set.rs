//! The partitions of one shard, and the router's interface to them.
//!
//! Calls take a [`Context`] and queue [`Effect`]s for the caller to execute. This module forwards
//! peer messages, membership changes and ticks to the state machines, and handles their outputs.
//! The submodules implement the rest:
//!
//! - `writes`, `changes`, `reads`, `removal`, `members` and `backup` handle requests.
//! - `disk` holds back actions until the journal has been written.
//! - `upkeep` schedules the compaction of message changes and the timeouts of open messages.
//! - `targets` looks up the archived messages that changes refer to.
//! - `feed`, `unread` and `timers` manage the event feed and schedule `unread` events.

mod backup;
mod changes;
mod disk;
mod feed;
pub(super) mod members;
mod reads;
pub(super) mod removal;
pub(super) mod targets;
mod timers;
mod unread;
mod upkeep;
mod writes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::{StreamKey, UserId};
use ringpost_chat::{
    Budget, Consumer, Journal, Millis, Offset, Operation, PartitionLog, Position, Process,
    Retention, SenderTombstone,
};
use ringpost_cluster::map::EntryChange;
use ringpost_cluster::ring::{PartitionId, Partitions};

use self::targets::{ArchivedTargets, Lookup};
use self::timers::UnreadTimers;
use self::upkeep::Upkeep;
use super::backups::Listings;
use super::context::Context;
use super::machine::Partition;
use super::message::ReplicaMessage;
use super::step::{LocalDisk, Members, Output, Step};
use super::transfers::{CHUNK_BYTES, ChunkPriority};

/// Each partition has its turn in every fifth tick, so every 250 ms.
const TURNS: usize = 5;
/// Time after which an unanswered question no longer measures how slow a node is.
const PROBE_MS: Millis = 10_000;

/// Time that a new owner waits for other nodes to register their readers. They may be alive behind
/// a broken connection.
const REGISTER_MS: Millis = 4000;

/// Time within which another node repeats a registration that was refused. It does so in its next
/// tick, which may be very late while it applies a large change of the map.
const REGISTER_RETRY_MS: Millis = 500;

/// How far all other live nodes have registered their readers. The default: not at all.
#[derive(Debug, Clone, Copy, Default)]
pub struct Registered {
    /// They have registered with the owners that the map has chosen up to this index.
    pub index: u64,
    /// They have the same ring as this node. So they agree with it where the map gives no owner
    /// that lives.
    pub has_same_ring: bool,
}

/// The replicas of inboxes and rooms on a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct StreamCounts {
    /// Number of streams with a replica here.
    pub held: usize,
    /// Number of those that this node owns.
    pub owned: usize,
    /// Number of tombstones in these replicas.
    pub tombstones: usize,
}

/// How far the partitions of a node are from where the ring wants them.
#[derive(Debug, Clone, Copy)]
pub struct Shortfall {
    /// Number of streams with too few replicas.
    pub streams: usize,
    /// No partition is on its way to this node or from it, and all have their owner and replicas.
    pub is_settled: bool,
    /// Like `is_settled`, but ignores partitions that are served with a temporary replica, because
    /// their repair may be put off for a long time.
    pub has_taken_over: bool,
}

impl Shortfall {
    /// Returns the shortfall of a node without a stream that lacks replicas.
    pub fn new(is_settled: bool) -> Self {
        Self {
            streams: 0,
            is_settled,
            has_taken_over: is_settled,
        }
    }

    /// Adds that of further partitions.
    pub fn add(&mut self, other: Self) {
        self.streams += other.streams;
        self.is_settled &= other.is_settled;
        self.has_taken_over &= other.has_taken_over;
    }

    /// Returns the number of streams, plus one unless everything is settled.
    pub fn under_replicated(self) -> u64 {
        self.streams as u64 + u64::from(!self.is_settled)
    }
}

/// An action for the caller; see also [`Output`]. `T` identifies a sender that waits for the
/// outcome of its message.
#[derive(Debug)]
pub enum Effect<T> {
    /// Send a message about a partition to another node.
    Send(Process, PartitionId, ReplicaMessage),
    /// Submit a change to the map. It may get lost.
    Propose(EntryChange),
    /// Call [`PartitionSet::next_chunk`] later; see [`Output::WantsChunk`].
    WantsChunk(Process, PartitionId, ChunkPriority),
    /// Tell a sender the outcomes of its messages; see [`Output::Settled`].
    Settled {
        to: T,
        copies: u8,
        outcomes: Vec<Outcome>,
        positions: Vec<Position>,
    },
    /// Wake the readers of this stream: more of it is committed.
    Committed(StreamKey),
    /// Tell a sender that its message with this id was read in this inbox. Only messages with
    /// `notify` cause this.
    Read(UserId, Box<str>, StreamKey),
    /// Count messages that expired unread.
    Expired(usize),
    /// Count messages of the history that were evicted because memory was short.
    Evicted(usize),
    /// Count unread messages that a full inbox has dropped for newer ones.
    Displaced(usize),
    /// Count open messages that were closed after their timeout or after a loss.
    TimedOut(usize),
    /// Report a replica that was left out because it does not acknowledge.
    Unresponsive(PartitionId, Process),
    /// Pass on these marks, which a partition has brought into the node's index, and apply them to
    /// all partitions.
    SenderTombstones(Vec<SenderTombstone>),
    /// Report events of the feed that their consumer will never get.
    EventsDropped(Consumer, StreamKey, usize),
    /// Look for a message in the archive, and give the answer to [`PartitionSet::targets`].
    LookUp(Box<Lookup>),
}

/// An action that waits until the disk has the changes before it.
#[derive(Debug)]
enum DiskWait {
    /// An acknowledgment to another node.
    Ack(Process, ReplicaMessage),
    /// See [`Output::AwaitDisk`].
    Own(Position),
    /// The answer to a node that wants an operation on disk; see [`Output::Flush`].
    Flushed(Option<Process>, ReplicaMessage),
}

/// The partitions of one shard of a node, and what they share: the wait for the disk, and the
/// measured delays of other nodes.
///
/// After each call that changes it, the caller takes all effects with [`Self::next_effect`]. `T`
/// identifies a sender that waits for the outcome of its messages.
#[derive(Debug)]
pub struct PartitionSet<T> {
    me: Process,
    /// The value of [`ringpost_cluster::map::MapState::maps_abandoned`] that the replicas belong to.
    maps_abandoned: u32,
    partitions: Partitions,
    /// This shard has the partitions `first`, `first + step`, and so on.
    first: usize,
    step: usize,
    all: Vec<Partition<T>>,
    /// Partitions that are not settled. Only these get ticks.
    active: BTreeSet<PartitionId>,
    /// Partitions without an owner that can serve them. They need no ticks here unless this node
    /// has a part in them.
    ownerless: BTreeSet<PartitionId>,
    /// The partitions that this node serves and that have something which can expire.
    retention: BTreeMap<PartitionId, Retention>,
    /// The partitions whose owner remembers changes of members.
    member_logs: BTreeSet<PartitionId>,
    /// The partitions that this node serves and that have open messages, or changes that are not
    /// compacted.
    changing: BTreeMap<PartitionId, Upkeep>,
    /// The partitions that this node serves and whose feed has events.
    reporting: BTreeSet<PartitionId>,
    /// The partitions that this node serves and that have work for the repair of indexes, which
    /// looks for it in every tick.
    repairing: BTreeSet<PartitionId>,
    unread: UnreadTimers,
    pub targets: ArchivedTargets,
    effects: VecDeque<Effect<T>>,
    /// Partitions that this node newly serves, or serves from another replica than before. The
    /// caller takes these, and makes their readers subscribe again.
    pub opened: BTreeSet<PartitionId>,
    /// The map has given partitions another owner. The caller takes this, and registers their
    /// readers there.
    pub has_moved: bool,
    /// The partitions whose requests are routed to this node, each with the time since which it
    /// waits for the readers of other nodes. Until it has them all, it cannot tell that a user is
    /// offline.
    unready: BTreeMap<PartitionId, Millis>,
    /// No partition is ready before this time; see [`Self::note_rejected_reader`].
    readers_due_ms: Millis,
    journal: Option<Arc<Journal>>,
    /// Actions that wait for the disk, each with the number of changes that must be written first.
    unwritten: VecDeque<(u64, PartitionId, DiskWait)>,
    /// Time that each live node has taken for its latest answer. Timeouts are longer for slow
    /// nodes; see [`Members::is_unresponsive`].
    delays: Vec<(Process, Millis)>,
    /// For each node, the partition and the time of the request whose answer will measure its next
    /// delay.
    probes: BTreeMap<Process, (PartitionId, Millis)>,
    listings: Listings,
    turn: usize,
}

impl<T> PartitionSet<T> {
    /// Creates the partitions of shard `first` of `step` shards.
    pub fn new(
        me: Process,
        first: usize,
        step: usize,
        budget: &Arc<Budget>,
        partitions: Partitions,
    ) -> Self {
        let ids = partitions.every(first, step);
        let all = ids.map(|id| Partition::new(id, me, Arc::clone(budget)));
        Self {
            me,
            maps_abandoned: 0,
            partitions,
            first,
            step,
            all: all.collect(),
            active: BTreeSet::new(),
            ownerless: BTreeSet::new(),
            retention: BTreeMap::new(),
            member_logs: BTreeSet::new(),
            changing: BTreeMap::new(),
            reporting: BTreeSet::new(),
            repairing: BTreeSet::new(),
            unread: UnreadTimers::default(),
            targets: ArchivedTargets::default(),
            effects: VecDeque::new(),
            opened: BTreeSet::new(),
            has_moved: false,
            unready: BTreeMap::new(),
            readers_due_ms: 0,
            journal: None,
            unwritten: VecDeque::new(),
            delays: Vec::new(),
            probes: BTreeMap::new(),
            listings: Listings::default(),
            turn: 0,
        }
    }

    /// Takes the oldest effect. Effects must be carried out in this order.
    pub fn next_effect(&mut self) -> Option<Effect<T>> {
        self.effects.pop_front()
    }

    /// Returns the index of a partition in `all`.
    fn index_of(&self, partition: PartitionId) -> usize {
        // `first` is less than `step`.
        partition.get() / self.step
    }

    fn ids(&self) -> impl Iterator<Item = PartitionId> + use<T> {
        self.partitions.every(self.first, self.step)
    }

    /// Returns a partition, which must belong to this shard.
    pub fn of(&self, partition: PartitionId) -> &Partition<T> {
        &self.all[self.index_of(partition)]
    }

    /// Calls `change` with a partition's state machine and a new step, and handles the outputs. It
    /// also updates the sets of partitions with work to do, so that a tick need not search for
    /// them.
    fn change<R>(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        change: impl FnOnce(&mut Partition<T>, &mut Step<'_, T>) -> R,
    ) -> R {
        let preference = ctx.placement.preference(ctx.view, partition);
        let mut step = Step::new(members(ctx, &preference, &self.delays));
        step.feed = ctx.config.feed.filter;
        let index = self.index_of(partition);
        let machine = &mut self.all[index];
        let result = change(machine, &mut step);
        include_if(&mut self.active, partition, !machine.is_settled(&step));
        let served = machine.served().map(|(replica, _)| replica);
        if served.is_some_and(can_age) {
            self.retention.entry(partition).or_default();
        }
        if machine.member_log().is_some_and(|log| !log.is_empty()) {
            self.member_logs.insert(partition);
        }
        if served.is_some_and(PartitionLog::is_changing) {
            self.changing.entry(partition).or_default();
        }
        let has_events = served.is_some_and(|replica| !replica.feed.is_empty());
        include_if(&mut self.reporting, partition, has_events);
        let needs_repair = served.is_some_and(PartitionLog::needs_repair);
        include_if(&mut self.repairing, partition, needs_repair);
        let mut has_opened = false;
        for output in step.out {
            has_opened |= matches!(output, Output::Serving);
            self.handle_output(ctx, partition, output);
        }
        // After the outputs, because replicas must get the operations in their order.
        if has_opened {
            self.close_interrupted(ctx, partition);
        }
        self.compact_urgent(ctx, partition);
        result
    }

    fn handle_output(&mut self, ctx: &Context<'_>, partition: PartitionId, output: Output<T>) {
        use ReplicaMessage::{Append, Follow};
        let effect = match output {
            Output::Send { to, message } => {
                // The receiver always answers these, so they can measure its delay.
                let expects_response =
                    matches!(&message, Append { operations, .. } if !operations.is_empty());
                if expects_response || matches!(message, Follow(_)) {
                    let probe = (partition, millis(ctx.now));
                    let last = self.probes.entry(to).or_insert(probe);
                    if probe.1 > last.1 + PROBE_MS {
                        // The old request has had no answer for so long that none will come,
                        // probably because its partition has another owner.
                        *last = probe;
                    }
                }
                Effect::Send(to, partition, message)
            }
            Output::Acknowledge {
                to,
                message,
                completes_backfill,
            } => {
                return self.acknowledge(partition, to, message, completes_backfill);
            }
            Output::Propose(change) => {
                // Other nodes may learn of the handoff before this one does, and move their readers
                // to the new owner. So from now on this node cannot tell that a user is offline.
                if self.of(partition).has_proposed_handoff() {
                    self.await_readers(ctx, partition);
                }
                Effect::Propose(change)
            }
            Output::AwaitDisk(position) => {
                return self.await_disk(partition, DiskWait::Own(position));
            }
            Output::WantsChunk(node, priority) => Effect::WantsChunk(node, partition, priority),
            Output::Settled {
                to,
                copies,
                outcomes,
                positions,
            } => {
                let copies = u8::try_from(copies).unwrap_or(u8::MAX);
                Effect::Settled {
                    to,
                    copies,
                    outcomes,
                    positions,
                }
            }
            Output::Committed(stream) => Effect::Committed(stream),
            Output::Serving => {
                self.opened.insert(partition);
                self.restart_tallies(ctx, partition);
                self.await_all_reads(ctx, partition);
                // A new owner's replica may have a sender tombstone that the node's index lacks. It
                // may also have messages whose removal the previous owner missed.
                self.index_sender_tombstones(ctx, partition);
                return self.remove_sent_from(ctx, partition);
            }
            Output::Flush {
                to,
                attempt,
                offset,
            } => {
                return self.flush(
                    ctx,
                    partition,
                    to,
                    ReplicaMessage::Flushed { attempt, offset },
                );
            }
            Output::Unresponsive(node) => Effect::Unresponsive(partition, node),
        };
        self.effects.push_back(effect);
    }

    // ---- other nodes, members and time -----------------------------------------------------------

    /// Handles messages from another node about one partition.
    pub fn receive(
        &mut self,
        ctx: &Context<'_>,
        from: Process,
        partition: PartitionId,
        mut messages: Vec<ReplicaMessage>,
    ) {
        use ReplicaMessage::{Acked, Append, Rejected, Report, Snapshot};
        if self.journal.iter().any(|journal| journal.is_full()) {
            // The disk is too far behind, so drop the operations. The owner finds this replica
            // silent, or gets a refusal for the next operation. Either way it sends a new `Follow`.
            messages.retain(|message| !matches!(message, Append { .. }));
        }
        let is_response = |message: &ReplicaMessage| {
            matches!(
                message,
                Report(_) | Snapshot(_) | Rejected { .. } | Acked { .. }
            )
        };
        let is_response = messages.iter().any(is_response);
        let probe = self.probes.get(&from);
        let probe = probe.filter(|(of, _)| is_response && *of == partition);
        if let Some((_, sent_ms)) = probe.copied() {
            self.probes.remove(&from);
            let delay = millis(ctx.now).saturating_sub(sent_ms);
            // A later answer probably belongs to another question about the same partition.
            if delay <= PROBE_MS {
                self.delays.retain(|(node, _)| *node != from);
                self.delays.push((from, delay));
            }
        }
        // The shards get a new map one after the other, so this partition may not have it yet. A
        // process that has just joined must know the map's epochs before it obeys an order (rule
        // 5).
        if self.is_outdated(ctx, partition) {
            self.update_partition(ctx, partition);
        }
        self.change(ctx, partition, |machine, step| {
            for message in messages {
                machine.receive(step, from, message);
            }
        });
    }

    /// See [`Partition::next_chunk`].
    pub fn next_chunk(&mut self, ctx: &Context<'_>, from: Process, partition: PartitionId) -> bool {
        self.change(ctx, partition, |machine, step| {
            machine.next_chunk(step, from)
        })
    }

    /// See [`Partition::abort_transfer`].
    pub fn abort_transfer(&mut self, ctx: &Context<'_>, from: Process, partition: PartitionId) {
        self.change(ctx, partition, |machine, _| machine.abort_transfer(from));
    }

    /// Handles a new connection to a node, in either direction.
    pub fn connected(&mut self, ctx: &Context<'_>, node: Process) {
        self.probes.remove(&node);
        for id in self.ids() {
            // Skip settled replicas. They have nothing under way, and a cluster that starts has
            // thousands of new connections.
            if self.of(id).is_owner() || self.active.contains(&id) {
                self.change(ctx, id, |machine, step| machine.connected(step, node));
            }
        }
    }

    /// Handles a change of the map. With `is_membership_change`, the members, the ring or the
    /// majority have changed, too.
    pub fn update(&mut self, ctx: &Context<'_>, is_membership_change: bool) {
        let is_live = |node: &Process| ctx.placement.member(ctx.view, *node).is_some();
        self.delays.retain(|(node, _)| is_live(node));
        self.probes.retain(|node, _| is_live(node));
        for id in self.ids() {
            if is_membership_change || self.is_outdated(ctx, id) {
                self.update_partition(ctx, id);
            }
        }
    }

    /// Returns true if a partition has not seen its entry of the newest map yet.
    fn is_outdated(&self, ctx: &Context<'_>, id: PartitionId) -> bool {
        !Arc::ptr_eq(self.of(id).entry(), ctx.map.entries.of(id))
    }

    /// Applies a change of this node's own identity to all partitions.
    fn update_identity(&mut self, ctx: &Context<'_>) {
        if let Some(me) = ctx.placement.process.filter(|me| *me != self.me) {
            self.me = me;
            for id in self.ids() {
                self.change(ctx, id, |machine, step| machine.set_process(step, me));
            }
        }
        if self.maps_abandoned < ctx.placement.maps_abandoned {
            self.maps_abandoned = ctx.placement.maps_abandoned;
            for id in self.ids() {
                self.change(ctx, id, Partition::leave_cluster);
            }
        }
    }

    fn update_partition(&mut self, ctx: &Context<'_>, id: PartitionId) {
        self.update_identity(ctx);
        let old = self.of(id).entry();
        let new = ctx.map.entries.of(id);
        let has_moved = (old.epoch, old.owner) != (new.epoch, new.owner);
        let (owner, _) = ctx.latest_owner(id, new);
        // The second call needs the first: `remote_owner` reads the table of owners.
        let was_ready = ctx.owners.is_ready(id) && !has_moved;
        ctx.owners.set(id, owner, was_ready);
        if ctx.remote_owner(id).is_some() {
            ctx.owners.set(id, owner, false);
            self.unready.remove(&id);
        } else if !was_ready {
            self.unready.entry(id).or_insert(millis(ctx.now));
        }
        if has_moved {
            self.has_moved = true;
            self.changing.remove(&id);
        }
        let has_owner = self.change(ctx, id, |machine, step| {
            machine.update(step, new);
            machine.has_owner(step)
        });
        include_if(&mut self.ownerless, id, !has_owner);
    }

    /// Stops reporting the users of a partition as offline until its readers are known again.
    fn await_readers(&mut self, ctx: &Context<'_>, id: PartitionId) {
        if ctx.owners.is_ready(id) {
            let (owner, _) = ctx.latest_owner(id, self.of(id).entry());
            ctx.owners.set(id, owner, false);
            self.unready.insert(id, millis(ctx.now));
        }
    }

    /// Records that other nodes route by a newer map, so their readers may be registered elsewhere.
    /// The wait of [`REGISTER_MS`] starts over.
    pub fn note_stale_routing(&mut self, ctx: &Context<'_>) {
        for id in self.ids() {
            self.await_readers(ctx, id);
        }
        for since in self.unready.values_mut() {
            *since = millis(ctx.now);
        }
    }

    /// Records that this node has refused a reader, because its map has another owner. The reader's
    /// node may have a newer map, and may report all its readers as registered although it still
    /// has to repeat this one. So no partition becomes ready until that repeat is due.
    pub fn note_rejected_reader(&mut self, ctx: &Context<'_>) {
        self.readers_due_ms = millis(ctx.now) + REGISTER_RETRY_MS;
    }

    /// Marks as ready the partitions for which all other nodes have registered their readers, or
    /// have had enough time for it.
    pub fn note_readers(&mut self, ctx: &Context<'_>, registered: Registered) {
        self.unready.retain(|id, since| {
            let partition = &self.all[id.get() / self.step];
            let (owner, elected) = ctx.latest_owner(*id, partition.entry());
            let is_known = registered.index >= elected
                && !partition.has_proposed_handoff()
                && (owner == Some(self.me) || registered.has_same_ring);
            let is_ready = (is_known && millis(ctx.now) >= self.readers_due_ms)
                || millis(ctx.now) >= *since + REGISTER_MS;
            ctx.owners.set(*id, owner, is_ready);
            !is_ready
        });
    }

    /// Does the work that is due. Call it every 50 ms, or less often while all [is
    /// settled](Self::is_settled).
    pub fn tick(&mut self, ctx: &Context<'_>) {
        self.turn = (self.turn + 1) % TURNS;
        let now = millis(ctx.now);
        let has_turn = |id: &PartitionId| self.index_of(*id) % TURNS == self.turn;
        for partition in self
            .active
            .iter()
            .copied()
            .filter(has_turn)
            .collect::<Vec<_>>()
        {
            self.change(ctx, partition, Partition::tick);
        }
        if self.awaits_disk() {
            // The writer reports only new changes. A rebuilt replica may have been on disk already,
            // and would wait for ever.
            self.changes_written(ctx);
        }
        self.listings.expire(now);
        self.member_logs
            .retain(|id| self.all[id.get() / self.step].expire_member_log(now));
        self.visit_changing(ctx);
        self.report_unread(ctx);
        self.targets.expire(now);
        let due = self
            .retention
            .iter()
            .filter(|(_, retention)| retention.is_due(now));
        for partition in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.sweep(ctx, partition);
            self.expire_events(ctx, partition);
        }
    }

    fn apply(&mut self, ctx: &Context<'_>, partition: PartitionId, operations: Vec<Operation>) {
        if !operations.is_empty() {
            self.change(ctx, partition, |machine, step| {
                for operation in operations {
                    machine.append(step, &operation);
                }
            });
        }
    }

    // ---- state -------------------------------------------------------------------------------------

    /// Adds the inboxes and rooms of these partitions to `counts`.
    pub fn count(&self, counts: &mut StreamCounts) {
        for partition in &self.all {
            let streams = partition
                .replica()
                .map_or(0, |replica| replica.streams().len());
            counts.held += streams;
            counts.tombstones += partition.replica().map_or(0, PartitionLog::tombstone_count);
            if partition.is_owner() {
                counts.owned += streams;
            }
        }
    }

    /// Returns the inboxes and rooms of which this node has messages, members or marks.
    pub fn streams_with_data(&self) -> impl Iterator<Item = &StreamKey> {
        self.replicas()
            .flat_map(|(_, replica)| replica.streams_with_data())
    }

    /// Returns this node's replicas, without the former ones.
    pub fn replicas(&self) -> impl Iterator<Item = (PartitionId, &PartitionLog)> {
        let all = self.ids().zip(&self.all);
        all.filter_map(|(id, partition)| Some((id, partition.replica()?)))
    }

    /// Returns true if these partitions lack nothing, and wait for no other node and no disk.
    pub fn is_settled(&self) -> bool {
        self.active.is_empty()
            && self.ownerless.is_empty()
            && self.unready.is_empty()
            && !self.awaits_disk()
    }

    /// Returns true if [`Self::changes_written`] may have something to do.
    pub fn awaits_disk(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Returns true if the repair of indexes may find work here.
    pub fn needs_repair(&self) -> bool {
        !self.repairing.is_empty()
    }

    /// Returns what these partitions lack.
    pub fn shortfall(&self, ctx: &Context<'_>) -> Shortfall {
        // A partition that waits for absent nodes counts as settled, because this node can do
        // nothing about it.
        let is_waiting = |id| ctx.has_majority && ctx.is_waiting(id);
        let has_owners = self.ownerless.iter().copied().all(is_waiting);
        let mut all = Shortfall::new(has_owners && self.unready.is_empty());
        for &id in &self.active {
            let partition = self.of(id);
            let preference = ctx.placement.preference(ctx.view, id);
            let members = members(ctx, &preference, &self.delays);
            let is_under_replicated = partition.is_under_replicated(&members);
            let is_settled =
                !is_under_replicated && partition.has_desired_role(&members) || is_waiting(id);
            let replica = partition.replica().filter(|_| is_under_replicated);
            all.add(Shortfall {
                streams: replica.map_or(0, |replica| replica.streams().len()),
                is_settled,
                has_taken_over: is_settled || partition.awaits_repair(&members),
            });
        }
        all
    }

    /// Returns true if this node owns a partition or has a replica that others may need.
    pub fn is_needed(&self, ctx: &Context<'_>) -> bool {
        self.ids().any(|id| {
            let preference = ctx.placement.preference(ctx.view, id);
            self.of(id)
                .is_needed(&members(ctx, &preference, &self.delays))
        })
    }
}

fn members<'a>(
    ctx: &Context<'a>,
    preference: &'a [Process],
    delays: &'a [(Process, Millis)],
) -> Members<'a> {
    Members {
        now: millis(ctx.now),
        clock: ctx.clock(),
        map: ctx.placement.map,
        me: ctx.placement.me,
        incarnations: &ctx.placement.incarnations,
        missing: &ctx.placement.missing,
        has_majority: ctx.has_majority,
        awaits_leases: ctx.placement.awaits_leases,
        preference,
        zones: &ctx.placement.zones,
        replicas: ctx.placement.replicas,
        min_copies: ctx.min_copies(),
        repair_after_ms: ctx.config.repair_after_ms,
        chunk_bytes: CHUNK_BYTES,
        delays,
    }
}

/// Adds a partition to a set, or removes it.
fn include_if(set: &mut BTreeSet<PartitionId>, partition: PartitionId, belongs: bool) {
    if belongs {
        set.insert(partition);
    } else {
        set.remove(&partition);
    }
}

/// Returns true if a replica has something that can become too old.
fn can_age(replica: &PartitionLog) -> bool {
    !replica.is_empty() || replica.has_history()
}

/// Returns the owner's replica and its last committed offset, if the partition accepts new
/// operations now. Otherwise returns the outcome for the sender.
fn writable<'a, T>(
    ctx: &Context<'_>,
    partition: PartitionId,
    machine: &'a Partition<T>,
) -> Result<(&'a PartitionLog, Offset), Outcome> {
    let serving = machine.served().zip(machine.accepting());
    let (served, (_, listed)) = serving
        .filter(|_| ctx.has_majority)
        .ok_or_else(|| rejection(ctx, partition))?;
    check_min_copies(ctx, listed).map(|()| served)
}

/// Checks whether an owner with so many listed replicas may take a new operation. The outcome is
/// `Unreachable` if too few nodes can store it at all, and `Busy` if a repeat may succeed soon.
fn check_min_copies(ctx: &Context<'_>, listed: usize) -> Result<(), Outcome> {
    let rejects = ctx.disk == LocalDisk::Rejecting;
    if usize::from(!rejects) + ctx.placement.storing_peers < ctx.min_copies() {
        Err(Outcome::Unreachable)
    } else if rejects || listed < ctx.min_copies() {
        // Another member is about to become a replica, or the owner.
        Err(Outcome::Busy)
    } else {
        Ok(())
    }
}

/// Returns the outcome of a request that this node does not serve now.
fn rejection(ctx: &Context<'_>, partition: PartitionId) -> Outcome {
    match ctx.remote_owner(partition) {
        Some(_) => Outcome::NotOwner,
        None if ctx.is_waiting(partition) => Outcome::Unreachable,
        None => Outcome::Busy,
    }
}

#[cfg(test)]
mod tests;
