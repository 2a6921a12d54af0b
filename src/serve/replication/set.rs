//! The partitions of one shard, and the state that they share.
//!
//! [`PartitionSet`] passes peer messages, membership changes and ticks to its [`Partition`]s, and
//! turns their outputs into [`Effect`]s for the caller to execute.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ringpost_base::config::millis;
use ringpost_cluster::ring::{PartitionId, Partitions};
use ringpost_common::error::Outcome;
use ringpost_map::EntryChange;
use ringpost_map::epoch::{Offset, Process};

use crate::context::Context;
use crate::delays::Delays;
use crate::disk::{Deferred, DiskQueue};
use crate::history::Position;
use crate::journal::Journal;
use crate::machine::Partition;
use crate::message::{MessageOf, ReplicaMessage};
use crate::replica::Replica;
use crate::state_machine::{Millis, StateMachine, TopicOf};
use crate::step::{Output, Step};
use crate::transfers::ChunkPriority;

/// Each partition runs on every fifth tick, which is every 250 ms.
const TURNS: usize = 5;

/// How long a new owner waits for other nodes to register their readers. A node may be up but
/// behind a broken connection.
const REGISTER_MS: Millis = 4000;

/// How long another node may take to retry a rejected registration. It retries on its next tick,
/// which can be very late while it applies a large map change.
const REGISTER_RETRY_MS: Millis = 500;

/// The progress of all other live nodes in registering their readers. The default means none.
#[derive(Debug, Clone, Copy, Default)]
pub struct Registered {
    /// They have registered with the owners that were elected through this map index.
    pub index: u64,
    /// They have the same ring as this node, so they agree on the routing of partitions without a
    /// live owner.
    pub has_same_ring: bool,
}

/// How far a node's partitions are from their desired placement.
#[derive(Debug, Clone, Copy)]
pub struct Shortfall {
    /// The number of items in under-replicated partitions, as counted by the application.
    pub items: usize,
    /// No partition is moving to or from this node, and all have their owner and replicas.
    pub is_settled: bool,
    /// Like `is_settled`, but ignores partitions that are served with a temporary replica, whose
    /// repair may be delayed for a long time.
    pub has_taken_over: bool,
}

impl Shortfall {
    /// Creates a shortfall with no under-replicated items.
    pub fn new(is_settled: bool) -> Self {
        Self {
            items: 0,
            is_settled,
            has_taken_over: is_settled,
        }
    }

    pub fn add(&mut self, other: Self) {
        self.items += other.items;
        self.is_settled &= other.is_settled;
        self.has_taken_over &= other.has_taken_over;
    }

    /// Returns the number of items, plus one unless everything is settled.
    pub fn under_replicated(self) -> u64 {
        self.items as u64 + u64::from(!self.is_settled)
    }
}

/// An action for the shard's driver to execute. See also [`Output`]. `T` identifies a caller that
/// is waiting for an outcome.
#[derive(Debug)]
pub enum Effect<S: StateMachine, T> {
    /// Send a message about a partition to another node.
    Send(Process, PartitionId, MessageOf<S>),
    /// Submit a change to the map. It may be lost.
    Propose(EntryChange),
    /// Call [`PartitionSet::next_chunk`] later. See [`Output::WantsChunk`].
    WantsChunk(Process, PartitionId, ChunkPriority),
    /// Report the outcomes of a caller's requests. See [`Output::Settled`].
    Settled {
        to: T,
        replicas: u8,
        outcomes: Vec<Outcome>,
        positions: Vec<Position>,
    },
    /// Wake the readers of this topic, because more of it has committed.
    Committed(TopicOf<S>),
    /// Report a replica that is being replaced because it stopped acknowledging.
    Unresponsive(PartitionId, Process),
}

/// Tells the application that a partition's role, state or commit offset may have changed.
#[derive(Debug, Clone, Copy)]
pub struct Touched {
    pub partition: PartitionId,
    /// This node has just started serving the partition, possibly from a different replica.
    pub has_opened: bool,
}

/// The partitions of one shard.
///
/// After each call that takes `&mut self`, the caller must drain [`Self::next_touched`] and
/// [`Self::next_effect`]. `T` identifies a caller that is waiting for an outcome.
#[derive(Debug)]
pub struct PartitionSet<S: StateMachine, T> {
    me: Process,
    /// The [`maps_abandoned`](ringpost_map::MapState::maps_abandoned) count that the
    /// replicas belong to.
    maps_abandoned: u32,
    partitions: Partitions,
    /// The shard contains the partitions `first`, `first + step`, and so on.
    first: usize,
    step: usize,
    all: Vec<Partition<S, T>>,
    /// The partitions that are not settled. Only these are ticked.
    active: BTreeSet<PartitionId>,
    /// The partitions that have no owner that can serve them.
    ownerless: BTreeSet<PartitionId>,
    effects: VecDeque<Effect<S, T>>,
    touched: VecDeque<Touched>,
    /// See [`Self::take_moved`].
    has_moved: bool,
    /// The partitions that are routed to this node but whose readers on other nodes may not have
    /// registered yet, each with the time at which the wait started.
    unready: BTreeMap<PartitionId, Millis>,
    /// No partition becomes ready before this time. See [`Self::note_rejected_reader`].
    readers_due_ms: Millis,
    disk: DiskQueue<S>,
    delays: Delays,
    turn: usize,
}

impl<S: StateMachine, T> PartitionSet<S, T> {
    /// Creates the partitions of shard `first` out of `step` shards.
    pub fn new(
        me: Process,
        first: usize,
        step: usize,
        environment: &S::Environment,
        partitions: Partitions,
    ) -> Self {
        let ids = partitions.every(first, step);
        let all = ids.map(|id| Partition::new(id, me, environment.clone()));
        Self {
            me,
            maps_abandoned: 0,
            partitions,
            first,
            step,
            all: all.collect(),
            active: BTreeSet::new(),
            ownerless: BTreeSet::new(),
            effects: VecDeque::new(),
            touched: VecDeque::new(),
            has_moved: false,
            unready: BTreeMap::new(),
            readers_due_ms: 0,
            disk: DiskQueue::new(),
            delays: Delays::default(),
            turn: 0,
        }
    }

    /// Starts persisting all replicas, and takes this shard's partitions out of `replicas`. See
    /// [`Partition::attach_journal`].
    pub fn attach_journal(
        &mut self,
        journal: &Arc<Journal<S>>,
        replicas: &mut BTreeMap<PartitionId, Vec<Replica<S>>>,
    ) {
        for (id, partition) in self.ids().zip(&mut self.all) {
            partition.attach_journal(journal, replicas.remove(&id).unwrap_or_default());
        }
        self.disk.journal = Some(Arc::clone(journal));
    }

    pub fn journal(&self) -> Option<&Arc<Journal<S>>> {
        self.disk.journal.as_ref()
    }

    /// Takes the oldest notice of a changed partition.
    pub fn next_touched(&mut self) -> Option<Touched> {
        self.touched.pop_front()
    }

    /// Returns whether a partition has changed owners since the last call, in which case its
    /// readers must register with the new owner.
    pub fn take_moved(&mut self) -> bool {
        std::mem::take(&mut self.has_moved)
    }

    /// Takes the oldest effect. Effects must be executed in this order.
    pub fn next_effect(&mut self) -> Option<Effect<S, T>> {
        self.effects.pop_front()
    }

    /// Returns a partition's index within this shard.
    pub fn index_of(&self, partition: PartitionId) -> usize {
        debug_assert_eq!(partition.get() % self.step, self.first, "the wrong shard");
        // `first` is less than `step`.
        partition.get() / self.step
    }

    /// Returns the partitions of this shard.
    pub fn ids(&self) -> impl Iterator<Item = PartitionId> + use<S, T> {
        self.partitions.every(self.first, self.step)
    }

    /// Returns a partition, which must belong to this shard.
    pub fn of(&self, partition: PartitionId) -> &Partition<S, T> {
        &self.all[self.index_of(partition)]
    }

    /// See [`Partition::local_state_mut`].
    pub fn local_state_mut(&mut self, partition: PartitionId) -> Option<&mut S> {
        let index = self.index_of(partition);
        self.all[index].local_state_mut()
    }

    /// Returns the served replica and its commit offset.
    ///
    /// # Errors
    ///
    /// Returns [`Context::rejection`] if this node does not serve the partition.
    pub fn served(
        &self,
        ctx: &Context<'_>,
        partition: PartitionId,
    ) -> Result<(&Replica<S>, Offset), Outcome> {
        self.of(partition)
            .served()
            .ok_or_else(|| ctx.rejection(partition))
    }

    /// Returns the number of listed replicas, if the partition accepts requests. The caller must
    /// pass it to [`Context::check_min_replicas`] before writing.
    ///
    /// # Errors
    ///
    /// Returns [`Context::rejection`] otherwise.
    pub fn accepting(&self, ctx: &Context<'_>, partition: PartitionId) -> Result<usize, Outcome> {
        let accepting = self.of(partition).accepting().filter(|_| ctx.has_quorum);
        accepting
            .map(|(_, listed)| listed)
            .ok_or_else(|| ctx.rejection(partition))
    }

    /// Reports [`Outcome::Done`] to `waiter` once this node's committed state is known to be up to
    /// date, or else an error. See [`Partition::confirm`].
    pub fn confirm(&mut self, ctx: &Context<'_>, partition: PartitionId, waiter: T) {
        self.change(ctx, partition, |machine, step| {
            if machine.served().is_some() && ctx.has_quorum {
                machine.confirm(step, waiter, 0);
            } else {
                machine.wait(step, waiter, vec![(0, ctx.rejection(partition))], false);
            }
        });
    }

    /// Calls `change` with a partition and a new step, then handles the step's outputs.
    pub fn change<R>(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        change: impl FnOnce(&mut Partition<S, T>, &mut Step<'_, S, T>) -> R,
    ) -> R {
        let preference = ctx.placement.preference(ctx.view, partition);
        let mut step = Step::new(ctx.members(&preference, self.delays.latest()));
        let index = self.index_of(partition);
        let machine = &mut self.all[index];
        let result = change(machine, &mut step);
        include_if(&mut self.active, partition, !machine.is_settled(&step));
        let outputs = step.out;
        self.handle_outputs(ctx, partition, outputs);
        result
    }

    fn handle_outputs(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        outputs: Vec<Output<S, T>>,
    ) {
        let has_opened = outputs
            .iter()
            .any(|output| matches!(output, Output::Serving));
        self.touched.push_back(Touched {
            partition,
            has_opened,
        });
        for output in outputs {
            self.handle_output(ctx, partition, output);
        }
    }

    fn handle_output(&mut self, ctx: &Context<'_>, partition: PartitionId, output: Output<S, T>) {
        let effect = match output {
            Output::Send { to, message } => {
                self.delays.sent(millis(ctx.now), to, partition, &message);
                Effect::Send(to, partition, message)
            }
            Output::Acknowledge {
                to,
                message,
                completes_backfill,
            } => {
                match self
                    .disk
                    .acknowledge(partition, to, message, completes_backfill)
                {
                    Some(message) => Effect::Send(to, partition, message),
                    None => return,
                }
            }
            Output::Propose(change) => {
                // Other nodes may learn of a handoff before this one does, and move their readers
                // to the new owner.
                if self.of(partition).has_proposed_handoff() {
                    self.await_readers(ctx, partition);
                }
                Effect::Propose(change)
            }
            Output::AwaitDisk(position, level) => {
                let action = Deferred::Written(position, level);
                return self.disk.defer(partition, level, action);
            }
            Output::Flush {
                to,
                attempt,
                offset,
            } => {
                let response = ReplicaMessage::Flushed { attempt, offset };
                if let Some(response) = self.disk.flush(partition, to, response) {
                    self.confirm_flush(ctx, partition, to, response);
                }
                return;
            }
            Output::WantsChunk(node, priority) => Effect::WantsChunk(node, partition, priority),
            Output::Settled {
                to,
                replicas,
                outcomes,
                positions,
            } => {
                let replicas = u8::try_from(replicas).unwrap_or(u8::MAX);
                Effect::Settled {
                    to,
                    replicas,
                    outcomes,
                    positions,
                }
            }
            Output::Committed(topic) => Effect::Committed(topic),
            Output::Serving => return,
            Output::Unresponsive(node) => Effect::Unresponsive(partition, node),
        };
        self.effects.push_back(effect);
    }

    /// Resumes the actions that were waiting for the disk. Call this after each write or sync.
    pub fn changes_written(&mut self, ctx: &Context<'_>) {
        // Only the last position of each partition and level matters.
        let mut written = BTreeMap::new();
        for (partition, action) in self.disk.take_ready() {
            match action {
                Deferred::Ack(to, ack) => self.effects.push_back(Effect::Send(to, partition, ack)),
                Deferred::Written(position, level) => {
                    written.insert((partition, level), position);
                }
                Deferred::Flushed(to, response) => self.confirm_flush(ctx, partition, to, response),
            }
        }
        for ((partition, level), through) in written {
            self.change(ctx, partition, |machine, step| {
                machine.written(step, through, level);
            });
        }
    }

    fn confirm_flush(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        to: Option<Process>,
        message: MessageOf<S>,
    ) {
        let me = self.me;
        match to {
            Some(to) => self.effects.push_back(Effect::Send(to, partition, message)),
            None => self.change(ctx, partition, |machine, step| {
                machine.receive(step, me, message);
            }),
        }
    }

    // ---- Peers, membership and time -------------------------------------------------------------

    /// Handles a peer's messages about one partition.
    pub fn receive(
        &mut self,
        ctx: &Context<'_>,
        from: Process,
        partition: PartitionId,
        mut messages: Vec<MessageOf<S>>,
    ) {
        if self.journal().is_some_and(|journal| journal.is_full()) {
            // The disk is too far behind, so drop the operations. The owner will either time out or
            // have its next operation rejected, and then send a new `Follow`.
            messages.retain(|message| !matches!(message, ReplicaMessage::Append { .. }));
        }
        self.delays
            .received(millis(ctx.now), from, partition, &messages);
        // Shards receive a new map one at a time, so this partition may not have it yet. A process
        // that has just joined must know the map's epochs before it accepts a token (rule 5).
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
        self.delays.reconnected(node);
        for id in self.ids() {
            // Skip settled followers. They have nothing in flight, and would otherwise be visited
            // thousands of times while a cluster starts.
            if self.of(id).is_owner() || self.active.contains(&id) {
                self.change(ctx, id, |machine, step| machine.connected(step, node));
            }
        }
    }

    /// Handles a map change. `is_membership_change` means that the members, the ring or the quorum
    /// status have also changed.
    pub fn update(&mut self, ctx: &Context<'_>, is_membership_change: bool) {
        self.delays
            .retain(|node| ctx.placement.member(ctx.view, node).is_some());
        for id in self.ids() {
            if is_membership_change || self.is_outdated(ctx, id) {
                self.update_partition(ctx, id);
            }
        }
    }

    /// Returns whether a partition has yet to see its entry in the latest map.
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
        // Set the owner before calling `remote_owner`, which reads it from the table.
        let was_ready = ctx.owners.is_ready(id) && !has_moved;
        ctx.owners.set(id, owner, was_ready);
        if ctx.remote_owner(id).is_some() {
            ctx.owners.set(id, owner, false);
            self.unready.remove(&id);
        } else if !was_ready {
            self.unready.entry(id).or_insert(millis(ctx.now));
        }
        self.has_moved |= has_moved;
        let has_owner = self.change(ctx, id, |machine, step| {
            machine.update(step, new);
            machine.has_owner(step)
        });
        include_if(&mut self.ownerless, id, !has_owner);
    }

    /// Marks a partition as not ready until its readers have registered again.
    fn await_readers(&mut self, ctx: &Context<'_>, id: PartitionId) {
        if ctx.owners.is_ready(id) {
            let (owner, _) = ctx.latest_owner(id, self.of(id).entry());
            ctx.owners.set(id, owner, false);
            self.unready.insert(id, millis(ctx.now));
        }
    }

    /// Notes that other nodes are routing by a newer map, so their readers may be registered
    /// elsewhere. Restarts the [`REGISTER_MS`] wait.
    pub fn note_stale_routing(&mut self, ctx: &Context<'_>) {
        for id in self.ids() {
            self.await_readers(ctx, id);
        }
        for since in self.unready.values_mut() {
            *since = millis(ctx.now);
        }
    }

    /// Notes that this node rejected a reader because its map names another owner. The reader's
    /// node may have a newer map, and may report all of its readers as registered before it has
    /// retried this one. No partition therefore becomes ready until that retry is due.
    pub fn note_rejected_reader(&mut self, ctx: &Context<'_>) {
        self.readers_due_ms = millis(ctx.now) + REGISTER_RETRY_MS;
    }

    /// Marks partitions as ready once all other nodes have registered their readers or timed out.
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

    /// Performs any work that is due. Call this every 50 ms, or less often while the shard
    /// [is settled](Self::is_settled).
    pub fn tick(&mut self, ctx: &Context<'_>) {
        self.turn = (self.turn + 1) % TURNS;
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
            // The disk writer reports only new changes. A replica that was already on disk would
            // otherwise wait forever.
            self.changes_written(ctx);
        }
    }

    // ---- State ----------------------------------------------------------------------------------

    /// Returns the current replicas, excluding former ones.
    pub fn replicas(&self) -> impl Iterator<Item = (PartitionId, &Replica<S>)> {
        let all = self.ids().zip(&self.all);
        all.filter_map(|(id, partition)| Some((id, partition.replica()?)))
    }

    /// Returns whether every partition is settled, and none is waiting for a peer or the disk.
    pub fn is_settled(&self) -> bool {
        self.active.is_empty()
            && self.ownerless.is_empty()
            && self.unready.is_empty()
            && !self.awaits_disk()
    }

    /// Returns whether [`Self::changes_written`] may have work to do.
    pub fn awaits_disk(&self) -> bool {
        !self.disk.is_empty()
    }

    /// Returns how far these partitions are from their desired placement. `count` returns the
    /// number of items in an under-replicated partition.
    pub fn shortfall(&self, ctx: &Context<'_>, count: impl Fn(&S) -> usize) -> Shortfall {
        // A partition that is waiting for absent nodes counts as settled, because this node cannot
        // help it.
        let is_waiting = |id| ctx.has_quorum && ctx.is_waiting(id);
        let has_owners = self.ownerless.iter().copied().all(is_waiting);
        let mut all = Shortfall::new(has_owners && self.unready.is_empty());
        for &id in &self.active {
            let partition = self.of(id);
            let preference = ctx.placement.preference(ctx.view, id);
            let members = ctx.members(&preference, self.delays.latest());
            let is_under_replicated = partition.is_under_replicated(&members);
            let is_settled =
                !is_under_replicated && partition.has_desired_role(&members) || is_waiting(id);
            let replica = partition.replica().filter(|_| is_under_replicated);
            all.add(Shortfall {
                items: replica.map_or(0, |replica| count(replica)),
                is_settled,
                has_taken_over: is_settled || partition.awaits_repair(&members),
            });
        }
        all
    }

    /// Returns whether this node owns a partition or holds a replica that others may need.
    pub fn is_needed(&self, ctx: &Context<'_>) -> bool {
        self.ids().any(|id| {
            let preference = ctx.placement.preference(ctx.view, id);
            self.of(id)
                .is_needed(&ctx.members(&preference, self.delays.latest()))
        })
    }
}

/// Inserts or removes `partition`, depending on `belongs`.
fn include_if(set: &mut BTreeSet<PartitionId>, partition: PartitionId, belongs: bool) {
    if belongs {
        set.insert(partition);
    } else {
        set.remove(&partition);
    }
}
