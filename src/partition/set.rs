//! The partitions of one shard, as the router uses them.
//!
//! Each call gets a [`Context`] and queues [`Effect`]s. This file passes messages, views and ticks to the state machines,
//! and handles their outputs. The files beside it have the requests (`writes`, `changes`, `reads`, `removal`, `members`, `backup`) and what
//! the partitions share (`disk`). `upkeep` has an owner's schedule for the messages that change, and `targets` those of them that
//! are archived. `feed` has the events for the backend; `unread` adds one kind of them, by `timers`.

mod backup;
mod changes;
mod disk;
mod feed;
pub(super) mod members;
mod reads;
mod removal;
pub(super) mod targets;
mod timers;
mod unread;
mod upkeep;
mod writes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use self::targets::{ArchivedTargets, Lookup};
use self::timers::UnreadTimers;
use self::upkeep::Upkeep;
use super::backups::Listings;
use super::context::Context;
use super::machine::Partition;
use super::message::ReplicaMessage;
use super::step::{Members, Output, Step};
use super::transfers::{CHUNK_BYTES, ChunkWish};
use crate::config::millis;
use crate::error::Outcome;
use crate::id::{StreamKey, UserId};
use crate::ring::{PartitionId, Partitions};
use crate::store::{
    Budget, Consumer, Journal, Millis, Operation, PartitionLog, Position, Process, Retention,
    SentMark,
};

/// Each partition has its turn in every fifth tick, so every 250 ms.
const TURNS: usize = 5;
/// Time after which an unanswered question no longer measures how slow a node is.
const PROBE_MS: Millis = 10_000;

/// The copies of inboxes and rooms on a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct StreamCounts {
    /// Number of streams with a copy here.
    pub held: usize,
    /// Number of those that this node owns.
    pub owned: usize,
    /// Number of marks of removal in these copies.
    pub marks: usize,
}

/// An action for the caller; see also [`Output`]. `T` identifies a sender that waits for the outcome of its message.
#[derive(Debug)]
pub enum Effect<T> {
    /// Send a message about a partition to another node.
    Send(Process, PartitionId, ReplicaMessage),
    /// Call [`PartitionSet::next_chunk`] later; see [`Output::WantsChunk`].
    WantsChunk(Process, PartitionId, ChunkWish),
    /// Tell a sender the outcomes of its messages; see [`Output::Settled`].
    Settled {
        to: T,
        copies: u8,
        outcomes: Vec<Outcome>,
        positions: Vec<Position>,
    },
    /// Wake the readers of this stream: more of it is committed.
    Committed(StreamKey),
    /// Tell a sender that its message with this id was read in this inbox. Only messages with `notify` cause this.
    Read(UserId, Box<str>, StreamKey),
    /// Count messages that expired unread.
    Expired(usize),
    /// Count messages of the history that were evicted because memory was short.
    Evicted(usize),
    /// Count unread messages that a full inbox has dropped for newer ones.
    Displaced(usize),
    /// Count open messages that were cancelled because their senders had fallen silent.
    Cancelled(usize),
    /// Report a replica that was left out because it does not acknowledge.
    Silent(PartitionId, Process),
    /// Report messages and keyed entries that were set aside; see [`Output::SetAside`].
    SetAside(PartitionId, usize),
    /// Pass on these marks, which a partition has brought into the node's index, and apply them to all partitions.
    SentMarks(Vec<SentMark>),
    /// Report events of the feed that their consumer will never get.
    GivenUp(Consumer, StreamKey, usize),
    /// Look for a message in the archive, and give the answer to [`PartitionSet::targets`].
    LookUp(Box<Lookup>),
}

/// A step that waits for the disk.
#[derive(Debug)]
enum Unwritten<T> {
    /// An acknowledgement to another node.
    Output(Output<T>),
    /// An owner that commits up to this position.
    Own(Position),
    /// The answer to a node, perhaps this one, that wants an operation on disk; see [`Output::Flush`].
    Flushed(Process, ReplicaMessage),
}

/// The partitions of one shard of a node, and what they share: the wait for the disk, and the
/// measured delays of other nodes.
///
/// After each call that changes it, the caller takes all effects with [`Self::next_effect`]. `T` identifies a sender that
/// waits for the outcome of its messages.
#[derive(Debug)]
pub struct PartitionSet<T> {
    me: Process,
    partitions: Partitions,
    /// This shard has the partitions `first`, `first + step`, and so on.
    first: usize,
    step: usize,
    all: Vec<Partition<T>>,
    /// Partitions that are not settled. Only these get ticks.
    active: BTreeSet<PartitionId>,
    /// The partitions that this node serves and that have something which can expire.
    retention: BTreeMap<PartitionId, Retention>,
    /// The partitions whose owner remembers changes of members.
    member_logs: BTreeSet<PartitionId>,
    /// The partitions that this node serves and that have open messages, or changes that are not folded.
    changing: BTreeMap<PartitionId, Upkeep>,
    /// The partitions that this node serves and whose feed has events.
    reporting: BTreeSet<PartitionId>,
    /// The partitions that this node serves and that have work for the repair of indexes, which looks for it in every tick.
    repairing: BTreeSet<PartitionId>,
    unread: UnreadTimers,
    pub targets: ArchivedTargets,
    effects: VecDeque<Effect<T>>,
    /// Partitions that this node newly serves, or serves from another copy than before. The caller takes these, and makes
    /// their readers subscribe again.
    pub opened: BTreeSet<PartitionId>,
    /// Partitions whose owner has changed. True if their readers are being registered at the new owner.
    moved: BTreeMap<PartitionId, bool>,
    journal: Option<Arc<Journal>>,
    /// Steps that wait for the disk, each with the number of changes that must be written first.
    unwritten: VecDeque<(u64, PartitionId, Unwritten<T>)>,
    /// Messages to new owners that wait until this node has registered its readers there. An owner that has reports
    /// from all members takes a user without readers for offline.
    held: BTreeMap<(PartitionId, Process), Vec<ReplicaMessage>>,
    /// Time that each live node has taken for its latest answer.
    delays: Vec<(Process, Millis)>,
    /// The question to each node by which the next such time is measured.
    probes: BTreeMap<Process, (PartitionId, Millis)>,
    listings: Listings,
    turn: usize,
}

impl<T> PartitionSet<T> {
    /// Creates the partitions of shard `first` of `step` shards.
    pub fn new(
        me: Process,
        (first, step): (usize, usize),
        budget: &Arc<Budget>,
        partitions: Partitions,
    ) -> Self {
        let ids = partitions.all().skip(first).step_by(step);
        let all = ids.map(|_| Partition::new(me, Arc::clone(budget)));
        Self {
            me,
            partitions,
            first,
            step,
            all: all.collect(),
            active: BTreeSet::new(),
            retention: BTreeMap::new(),
            member_logs: BTreeSet::new(),
            changing: BTreeMap::new(),
            reporting: BTreeSet::new(),
            repairing: BTreeSet::new(),
            unread: UnreadTimers::default(),
            targets: ArchivedTargets::default(),
            effects: VecDeque::new(),
            opened: BTreeSet::new(),
            moved: BTreeMap::new(),
            journal: None,
            unwritten: VecDeque::new(),
            held: BTreeMap::new(),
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

    /// Returns true if partitions have changed their owner since the last call. The caller then registers their readers
    /// at the new owners, and calls [`Self::readers_registered`].
    pub fn take_moved(&mut self) -> bool {
        let moved = self.moved.values_mut();
        moved.for_each(|is_taken| *is_taken = true);
        !self.moved.is_empty()
    }

    /// Sends the messages that waited for the registration of readers.
    pub fn readers_registered(&mut self) {
        self.moved.retain(|_, is_taken| !*is_taken);
        self.held.retain(|&(partition, to), messages| {
            let waits = self.moved.contains_key(&partition);
            if !waits {
                let messages = messages.drain(..);
                (self.effects).extend(messages.map(|message| Effect::Send(to, partition, message)));
            }
            waits
        });
    }

    fn place(&self, partition: PartitionId) -> usize {
        // `first` is less than `step`.
        partition.get() / self.step
    }

    fn ids(&self) -> impl Iterator<Item = PartitionId> + use<T> {
        self.partitions.all().skip(self.first).step_by(self.step)
    }

    /// Returns a partition, which must belong to this shard.
    pub fn of(&self, partition: PartitionId) -> &Partition<T> {
        &self.all[self.place(partition)]
    }

    /// Changes a partition and handles the outputs.
    fn change<R>(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        change: impl FnOnce(&mut Partition<T>, &mut Step<'_, T>) -> R,
    ) -> R {
        let preference = ctx.preference(partition);
        let mut step = Step::new(members(ctx, &preference, &self.delays));
        step.feed = ctx.config.feed.filter;
        let place = self.place(partition);
        let machine = &mut self.all[place];
        let before = machine.owner();
        let result = change(machine, &mut step);
        let owner = machine.owner();
        if owner != before {
            ctx.owners.set(partition, owner, false);
            self.moved.insert(partition, false);
            self.changing.remove(&partition);
        }
        let has_work = !machine.is_settled(&step)
            || (owner == Some(self.me) && !ctx.owners.is_ready(partition));
        include_if(&mut self.active, partition, has_work);
        let served = machine.served().map(|(copy, _)| copy);
        if served.is_some_and(can_age) {
            self.retention.entry(partition).or_default();
        }
        if machine.member_log().is_some_and(|log| !log.is_empty()) {
            self.member_logs.insert(partition);
        }
        if served.is_some_and(PartitionLog::is_changing) {
            self.changing.entry(partition).or_default();
        }
        let has_events = served.is_some_and(|copy| !copy.feed.is_empty());
        include_if(&mut self.reporting, partition, has_events);
        let needs_repair = served.is_some_and(PartitionLog::needs_repair);
        include_if(&mut self.repairing, partition, needs_repair);
        if let (Some(journal), Some(position)) = (&self.journal, machine.next_awaited()) {
            journal.hurry();
            let own = Unwritten::Own(position);
            (self.unwritten).push_back((journal.count(), partition, own));
        }
        for output in step.out {
            // An owner relies on an acknowledgement, and would be wrong if this node lost its memory now.
            if let Output::Send { message, .. } = &output
                && let ReplicaMessage::Acked { is_complete, .. } = message
                && let Some(journal) = &self.journal
                && let Some(count) = self.ack_waits_for(journal)
            {
                if journal.refuses() {
                    // A failed disk confirms nothing. But a copy becomes complete only once, so that must not get lost.
                    if !is_complete {
                        continue;
                    }
                    let is_own = |it: &Unwritten<T>| matches!(it, Unwritten::Own(_));
                    (self.unwritten).retain(|(_, id, it)| *id != partition || is_own(it));
                }
                journal.hurry();
                let waiting = Unwritten::Output(output);
                (self.unwritten).push_back((count, partition, waiting));
            } else {
                self.take_output(ctx, partition, output);
            }
        }
        // After the outputs, because replicas must get the operations in their order.
        self.fold_urgent(ctx, partition);
        result
    }

    fn take_output(&mut self, ctx: &Context<'_>, partition: PartitionId, output: Output<T>) {
        use ReplicaMessage::{Append, Follow, Prepare};
        let effect = match output {
            Output::Send { to, message } => {
                let is_report = matches!(message, ReplicaMessage::Report(_));
                let waits = is_report && self.moved.contains_key(&partition);
                // Later messages to the same node wait, too, because the order matters.
                if waits || self.held.contains_key(&(partition, to)) {
                    return self.held.entry((partition, to)).or_default().push(message);
                }
                // The receiver always answers these.
                if matches!(message, Prepare { .. } | Follow { .. } | Append { .. }) {
                    let probe = (partition, millis(ctx.now));
                    let last = self.probes.entry(to).or_insert(probe);
                    if probe.1 > last.1 + PROBE_MS {
                        // The partition has another owner by now, so the node will not answer the old question.
                        *last = probe;
                    }
                }
                Effect::Send(to, partition, message)
            }
            Output::WantsChunk(node, wish) => Effect::WantsChunk(node, partition, wish),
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
                self.await_all_reads(ctx, partition);
                // The copy may have come from a node that has missed a removal, or has been the only one to know it.
                self.index_sent_marks(ctx, partition);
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
            Output::SetAside(count) => Effect::SetAside(partition, count),
            Output::Silent(node) => Effect::Silent(partition, node),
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
        use ReplicaMessage::{Acked, Append, Report, Snapshot};
        if self.journal.iter().any(|journal| journal.is_full()) {
            // The owner finds this replica silent, or its next operation does not fit. Either way it starts again.
            messages.retain(|message| !matches!(message, Append { .. }));
        }
        let is_answer = |it: &ReplicaMessage| matches!(it, Report(_) | Snapshot(_) | Acked { .. });
        let is_answer = messages.iter().any(is_answer);
        let probe = self.probes.get(&from);
        let probe = probe.filter(|(of, _)| is_answer && *of == partition);
        if let Some((_, asked)) = probe.copied() {
            self.probes.remove(&from);
            let delay = millis(ctx.now).saturating_sub(asked);
            // A later answer probably belongs to another question about the same partition.
            if delay <= PROBE_MS {
                self.delays.retain(|(node, _)| *node != from);
                self.delays.push((from, delay));
            }
        }
        self.change(ctx, partition, |it, step| {
            for message in messages {
                it.receive(step, from, message);
            }
        });
    }

    /// See [`Partition::next_chunk`].
    pub fn next_chunk(&mut self, ctx: &Context<'_>, from: Process, partition: PartitionId) -> bool {
        self.change(ctx, partition, |machine, step| {
            machine.next_chunk(step, from)
        })
    }

    /// See [`Partition::give_up_transfer`].
    pub fn give_up_transfer(&mut self, ctx: &Context<'_>, from: Process, partition: PartitionId) {
        self.change(ctx, partition, |machine, _| machine.give_up_transfer(from));
    }

    /// Handles a new connection to a node, in either direction.
    pub fn connected(&mut self, ctx: &Context<'_>, node: Process) {
        self.probes.remove(&node);
        for id in self.ids() {
            self.change(ctx, id, |it, step| it.connected(step, node));
        }
    }

    /// Handles a change of the members or of the ring.
    pub fn on_view(&mut self, ctx: &Context<'_>) {
        let is_live = |node: &Process| ctx.placement.live.contains(node);
        self.delays.retain(|(node, _)| is_live(node));
        self.probes.retain(|node, _| is_live(node));
        for id in self.ids() {
            self.change(ctx, id, Partition::tick);
        }
    }

    /// Does the work that is due. Call it every 50 ms.
    pub fn tick(&mut self, ctx: &Context<'_>) {
        self.turn = (self.turn + 1) % TURNS;
        let now = millis(ctx.now);
        for partition in self.active.iter().copied().collect::<Vec<_>>() {
            if self.of(partition).has_heard_all() {
                // Members register their readers before they report their copies, so all readers are known now.
                ctx.owners.set(partition, Some(self.me), true);
            }
            if self.place(partition) % TURNS != self.turn {
                continue;
            }
            self.change(ctx, partition, Partition::tick);
        }
        self.listings.expire(now);
        (self.member_logs).retain(|id| self.all[id.get() / self.step].expire_member_log(now));
        self.visit_changing(ctx);
        self.report_unread(ctx);
        self.targets.expire(now);
        let due = self.retention.iter().filter(|(_, it)| it.is_due(now));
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
            let streams = partition.copy().map_or(0, |copy| copy.streams().len());
            counts.held += streams;
            counts.marks += partition.copy().map_or(0, PartitionLog::marks);
            if partition.is_owner() {
                counts.owned += streams;
            }
        }
    }

    /// Returns the inboxes and rooms of which this node has messages, members or marks.
    pub fn streams_with_data(&self) -> impl Iterator<Item = &StreamKey> {
        self.copies().flat_map(|(_, copy)| copy.streams_with_data())
    }

    /// Returns this node's copies, without those that are set aside.
    pub fn copies(&self) -> impl Iterator<Item = (PartitionId, &PartitionLog)> {
        let all = self.ids().zip(&self.all);
        all.filter_map(|(id, partition)| Some((id, partition.copy()?)))
    }

    /// Returns the number of streams with too few copies, and true if all partitions have their owner and copies.
    pub fn lacking(&self, ctx: &Context<'_>) -> (usize, bool) {
        let (mut lacking, mut is_settled) = (0, true);
        for &id in &self.active {
            let (partition, preference) = (self.of(id), ctx.preference(id));
            let members = members(ctx, &preference, &self.delays);
            let owner = partition.owner();
            let has_owner = owner.is_some_and(|owner| members.live.contains(&owner));
            let is_ready = !partition.is_owner() || ctx.owners.is_ready(id);
            is_settled &= partition.is_at_home(&members) && is_ready;
            if partition.lacks_copies(&members) || !has_owner {
                lacking += partition.copy().map_or(0, |copy| copy.streams().len());
                is_settled = false;
            }
        }
        (lacking, is_settled)
    }

    /// Returns true if this node owns a partition or has a copy that others may need.
    pub fn has_any(&self) -> bool {
        self.all.iter().any(Partition::is_needed)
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
        age_max_ms: ctx.config.age_max_ms(ctx.rules),
        conversation_age_ms: ctx.config.conversations.age_max_ms,
        live: &ctx.placement.live,
        preference,
        zones: &ctx.placement.zones,
        replicas: ctx.placement.replicas,
        min_copies: ctx.min_copies(),
        absent: ctx.absent(),
        may_lack: ctx.view.census.may_lack,
        disk: ctx.disk,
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

/// Returns true if a copy has something that can become too old.
fn can_age(copy: &PartitionLog) -> bool {
    !copy.is_empty() || copy.has_past()
}

/// Returns the outcome of a request that this node does not serve now.
fn refusal(ctx: &Context<'_>, partition: PartitionId) -> Outcome {
    match ctx.owner_elsewhere(partition) {
        Some(_) => Outcome::NotOwner,
        None => Outcome::Busy,
    }
}

#[cfg(test)]
mod tests;
