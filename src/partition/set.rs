//! The partitions of one shard: requests of clients, periodic work, and transfers.
//!
//! Each call gets a [`Context`] and queues [`Effect`]s.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::backups::Listings;
use super::context::Context;
use super::machine::Partition;
use super::message::ReplicaMessage;
use super::step::{LocalDisk, Members, Output, Step};
use crate::config::millis;
use crate::error::Outcome;
use crate::id::{StreamKey, UserId};
use crate::ring::{PartitionId, Partitions};
use crate::store::{
    Budget, Cursor, Eviction, Journal, Key, Message, MessageKey, Millis, Offset, Operation, Part,
    PartitionLog, Position, Process, Resume, Resumed, Retention, SavedStream, SentMark, Served,
    Skipped, StreamHistory, Sweep, Value, Version, Versioned, next_messages, size_of_entry,
};

/// Each partition has its turn in every fifth tick, so every 250 ms.
const TURNS: usize = 5;
/// Time for which an unanswered transfer blocks the next one.
const TRANSFER_MS: Millis = 2000;
/// Time after which an unanswered question no longer measures how slow a node is.
const PROBE_MS: Millis = 10_000;
/// Marks about senders may exceed the node's budget by this fraction of it.
const SENT_RESERVE: usize = 16;
const CHUNK_BYTES: usize = 64 * 1024;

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
    /// Tell a sender the outcomes of its messages; see [`Output::Settled`].
    Settled {
        to: T,
        copies: u8,
        outcomes: Vec<Outcome>,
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
    /// Report a replica that was left out because it does not acknowledge.
    Silent(PartitionId, Process),
    /// Report messages and keyed entries that were set aside; see [`Output::SetAside`].
    SetAside(PartitionId, usize),
    /// Pass on these marks, which a partition has brought into the node's index, and apply them to all partitions.
    SentMarks(Vec<SentMark>),
}

/// Transfers from one node to this shard. Only one chunk is under way at a time, so that copying does not delay messages.
#[derive(Debug, Default)]
struct Transfers {
    waiting: VecDeque<PartitionId>,
    under_way: Option<(PartitionId, Millis)>,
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

/// The partitions of one shard of a node, and what they share: the queues of transfers, the wait for the disk, and the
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
    effects: VecDeque<Effect<T>>,
    transfers: BTreeMap<Process, Transfers>,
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
            effects: VecDeque::new(),
            transfers: BTreeMap::new(),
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
        let place = self.place(partition);
        let machine = &mut self.all[place];
        let before = machine.owner();
        let result = change(machine, &mut step);
        let owner = machine.owner();
        if owner != before {
            ctx.owners.set(partition, owner, false);
            self.moved.insert(partition, false);
        }
        let has_work = !machine.is_settled(&step)
            || (owner == Some(self.me) && !ctx.owners.is_ready(partition));
        if has_work {
            self.active.insert(partition);
        } else {
            self.active.remove(&partition);
        }
        if machine.served().is_some_and(|(copy, _)| can_age(copy)) {
            self.retention.entry(partition).or_default();
        }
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
        result
    }

    /// Returns the number of changes that must be written before an acknowledgement is sent, or `None` if it goes at once.
    fn ack_waits_for(&self, journal: &Journal) -> Option<u64> {
        if journal.delays_acks() && journal.count() > journal.written() {
            return Some(journal.count());
        }
        // No acknowledgement overtakes another one.
        let is_ack = |(.., it): &(_, _, Unwritten<T>)| matches!(it, Unwritten::Output(_));
        self.unwritten.iter().rev().any(is_ack).then_some(0)
    }

    /// Continues with what has waited for the disk.
    pub fn changes_written(&mut self, ctx: &Context<'_>) {
        let written = self.journal.as_ref().map_or(0, |journal| journal.written());
        let done = self.unwritten.iter();
        let done = done.take_while(|(count, ..)| *count <= written).count();
        let mut owned = BTreeMap::new();
        for (_, partition, waiting) in self.unwritten.drain(..done).collect::<Vec<_>>() {
            match waiting {
                Unwritten::Output(output) => self.take_output(ctx, partition, output),
                Unwritten::Own(position) => _ = owned.insert(partition, position),
                Unwritten::Flushed(..) if self.journal.iter().any(|it| it.has_failed()) => {}
                Unwritten::Flushed(to, message) => self.confirm_flush(ctx, partition, to, message),
            }
        }
        for (partition, through) in owned {
            self.change(ctx, partition, |it, step| it.written(step, through));
        }
    }

    /// Handles [`Output::Flush`].
    fn flush(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        to: Process,
        answer: ReplicaMessage,
    ) {
        match &self.journal {
            Some(journal) if journal.has_failed() => {}
            Some(journal) if journal.count() > journal.written() => {
                journal.hurry();
                let waiting = Unwritten::Flushed(to, answer);
                (self.unwritten).push_back((journal.count(), partition, waiting));
            }
            _ => self.confirm_flush(ctx, partition, to, answer),
        }
    }

    fn confirm_flush(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        to: Process,
        message: ReplicaMessage,
    ) {
        if to == self.me {
            self.change(ctx, partition, |it, step| it.receive(step, to, message));
        } else {
            self.take_output(ctx, partition, Output::Send { to, message });
        }
    }

    /// Keeps all copies on disk from now on. Takes this shard's part of `copies`; see [`Partition::attach_journal`].
    pub fn attach_journal(
        &mut self,
        journal: &Arc<Journal>,
        copies: &mut BTreeMap<PartitionId, Vec<PartitionLog>>,
        has_loss: bool,
    ) {
        for (id, partition) in self.ids().zip(&mut self.all) {
            let copies = copies.remove(&id).unwrap_or_default();
            partition.attach_journal(journal, id, copies, has_loss);
        }
        self.journal = Some(Arc::clone(journal));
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
            Output::WantsChunk(node) => {
                self.want_transfer(node, partition);
                return self.next_transfer(ctx, node);
            }
            Output::Settled {
                to,
                copies,
                outcomes,
            } => {
                let copies = u8::try_from(copies).unwrap_or(u8::MAX);
                Effect::Settled {
                    to,
                    copies,
                    outcomes,
                }
            }
            Output::Committed(stream) => Effect::Committed(stream),
            Output::Serving => {
                self.opened.insert(partition);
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

    // ---- transfers -----------------------------------------------------------------------------

    fn want_transfer(&mut self, node: Process, partition: PartitionId) {
        let has_owner = self.of(partition).owner().is_some();
        let waiting = &mut self.transfers.entry(node).or_default().waiting;
        if !waiting.contains(&partition) {
            waiting.insert(if has_owner { waiting.len() } else { 0 }, partition);
        }
    }

    fn next_transfer(&mut self, ctx: &Context<'_>, node: Process) {
        let now = millis(ctx.now);
        while let Some(transfers) = self.transfers.get_mut(&node) {
            let is_recent = |(_, since): (PartitionId, Millis)| now < since + TRANSFER_MS;
            if transfers.under_way.is_some_and(is_recent) {
                return;
            }
            // A partition without an owner does not wait for the disk. For the others a later tick goes on.
            let is_delayed = self.journal.iter().any(|it| it.delays_transfers());
            let may_go =
                |id: &PartitionId| !is_delayed || self.all[id.get() / self.step].owner().is_none();
            let place = transfers.waiting.iter().position(may_go);
            let next = place.and_then(|place| transfers.waiting.remove(place));
            transfers.under_way = next.map(|next| (next, now));
            let Some(next) = next else {
                return;
            };
            let has_begun = self.change(ctx, next, |partition, step| {
                partition.next_chunk(step, node);
                !step.out.is_empty()
            });
            if !has_begun {
                self.transfers.entry(node).or_default().under_way = None;
            } else if let Some(journal) = &self.journal {
                journal.count_chunk(CHUNK_BYTES);
            }
        }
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
        let is_refusal = |it: &ReplicaMessage| matches!(it, Report(report) if report.is_refusal);
        let ends_transfer = |it: &ReplicaMessage| matches!(it, Snapshot(_)) || is_refusal(it);
        let ends_transfer = messages.iter().any(ends_transfer);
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
        let transfers = self.transfers.get_mut(&from).filter(|_| ends_transfer);
        let under_way = transfers.map(|transfers| &mut transfers.under_way);
        if under_way.is_some_and(|it| it.take_if(|(id, _)| *id == partition).is_some()) {
            self.next_transfer(ctx, from);
        }
    }

    /// Handles a new connection to a node, in either direction.
    pub fn connected(&mut self, ctx: &Context<'_>, node: Process) {
        self.transfers.remove(&node);
        self.probes.remove(&node);
        for id in self.ids() {
            self.change(ctx, id, |it, step| it.connected(step, node));
        }
    }

    /// Handles a change of the members or of the ring.
    pub fn on_view(&mut self, ctx: &Context<'_>) {
        let is_live = |node: &Process| ctx.placement.live.contains(node);
        self.transfers.retain(|node, _| is_live(node));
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
            // A transfer that got no answer may have left the queue.
            for node in self.of(partition).transfers().collect::<Vec<_>>() {
                self.want_transfer(node, partition);
            }
        }
        self.listings.expire(now);
        let due = self.retention.iter().filter(|(_, it)| it.is_due(now));
        for partition in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.sweep(ctx, partition);
        }
        for node in self.transfers.keys().copied().collect::<Vec<_>>() {
            self.next_transfer(ctx, node);
        }
    }

    /// Drops what is too old.
    fn sweep(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let machine = &self.all[self.place(partition)];
        let may_forget = machine.may_forget(&members(ctx, &[], &[]));
        let served = machine.served();
        let Some((copy, committed)) = served.filter(|(copy, _)| can_age(copy)) else {
            self.retention.remove(&partition);
            return;
        };
        let retention = self.retention.entry(partition).or_default();
        let (now, policy) = (millis(ctx.now), ctx.retention_policy());
        let Sweep {
            operations,
            expired,
        } = retention.sweep(now, copy, committed, &policy, may_forget, |key| {
            ctx.limits(key)
        });
        self.apply(ctx, partition, operations);
        if expired > 0 {
            self.effects.push_back(Effect::Expired(expired));
        }
    }

    /// Removes history as a node asks, if this node owns the partition. `is_empty` is true for a room that has no members
    /// on any node. A new owner has not seen the deliveries of such a room, and there will be none.
    pub fn evict(
        &mut self,
        ctx: &Context<'_>,
        eviction: &Eviction,
        is_empty: impl Fn(&StreamKey) -> bool,
    ) {
        let Some((copy, committed)) = self.of(eviction.partition).served() else {
            return;
        };
        let operations = eviction.operations(copy, |key, stream| {
            if key.is_room() && is_empty(key) {
                committed
            } else {
                stream.read
            }
        });
        let count = operations.iter().map(|operation| match operation {
            Operation::Evict { offsets, .. } => offsets.len(),
            _ => 0,
        });
        self.effects.push_back(Effect::Evicted(count.sum()));
        self.apply(ctx, eviction.partition, operations);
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

    // ---- clients ---------------------------------------------------------------------------------

    /// Appends messages of one sender, in order. `sender` gets their outcomes when those that are accepted are committed.
    /// `previous` is the sender's message before these, if that had no outcome yet.
    pub fn append(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        messages: Vec<Message>,
        mut previous: Option<MessageKey>,
        sender: T,
    ) {
        let journal = self.journal.clone();
        let mut displaced_count = 0;
        self.change(ctx, ctx.partition(stream), |machine, step| {
            let mut outcomes = Vec::with_capacity(messages.len());
            for message in messages {
                let key = message.key(stream);
                let checked = check(
                    ctx,
                    machine,
                    journal.as_deref(),
                    stream,
                    key,
                    &message,
                    previous,
                );
                outcomes.push(match checked {
                    Ok(Admission::Repeat(offset)) => (offset, Outcome::Repeated),
                    Ok(Admission::New {
                        version,
                        displaced: offsets,
                    }) => {
                        if !offsets.is_empty() {
                            displaced_count += offsets.len();
                            let stream = stream.clone();
                            machine.append(step, &Operation::Evict { stream, offsets });
                        }
                        let operation = Operation::Append {
                            stream: stream.clone(),
                            key,
                            message,
                            version,
                            age_ms: 0,
                            earlier: Vec::new(),
                        };
                        let offset = machine.append(step, &operation);
                        offset.map_or((0, Outcome::Unknown), |offset| (offset, Outcome::Done))
                    }
                    Err(outcome) => {
                        // No new message may overtake this one, which the sender may repeat.
                        previous = Some(key);
                        (0, outcome)
                    }
                });
            }
            machine.wait(step, sender, outcomes);
        });
        if displaced_count > 0 {
            self.effects.push_back(Effect::Displaced(displaced_count));
        }
    }

    /// Marks an inbox as read up to a position.
    pub fn ack(&mut self, ctx: &Context<'_>, inbox: &StreamKey, position: Position) {
        let partition = ctx.partition(inbox);
        let Some((copy, committed)) = self.of(partition).served() else {
            return;
        };
        let through = copy.read_at(inbox, position, committed);
        let (Some(through), Some(stream)) = (through, copy.stream(inbox)) else {
            return;
        };
        if stream.read_by(through).next().is_none() {
            return;
        }
        let noticed = stream.read_by(through).filter(|entry| entry.message.notify);
        let noticed = noticed.map(|entry| {
            let (sender, id) = (entry.message.sender(), entry.message.id().into());
            Effect::Read(sender, id, inbox.clone())
        });
        self.effects.extend(noticed.collect::<Vec<_>>());
        let stream = inbox.clone();
        self.apply(ctx, partition, vec![Operation::Read { stream, through }]);
        self.trim(ctx, partition, inbox);
    }

    /// Records that every node with members has a room's messages up to `through`. From now on they are history.
    pub fn delivered(&mut self, ctx: &Context<'_>, room: &StreamKey, through: Offset) {
        let partition = ctx.partition(room);
        let place = self.place(partition);
        if self.all[place].mark_delivered(room, through) {
            self.trim(ctx, partition, room);
        }
    }

    /// Drops the oldest read messages if there are too many.
    fn trim(&mut self, ctx: &Context<'_>, partition: PartitionId, key: &StreamKey) {
        let served = self.of(partition).served();
        let stream = served.and_then(|(copy, _)| copy.stream(key));
        if let Some(through) = stream.and_then(|stream| stream.surplus(&ctx.limits(key))) {
            let operation = Operation::Drop {
                stream: key.clone(),
                through,
            };
            self.apply(ctx, partition, vec![operation]);
        }
    }

    /// Sets a mark of removal, and removes the committed messages of the stream that it is about. `waiter` gets their
    /// number and the mark's version. The sender that it returns is answered once enough disks have the mark.
    ///
    /// # Errors
    /// [`Outcome::NotOwner`] and [`Outcome::Busy`] if this node does not serve the stream now, [`Outcome::Unreachable`] if
    /// too few replicas follow, and [`Outcome::NodeFull`] if the mark frees nothing and has no space. Nothing is removed then.
    pub fn remove(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        key: Key,
        waiter: impl FnOnce(u64, Version) -> T,
    ) -> Result<(), Outcome> {
        let partition = ctx.partition(stream);
        self.change(ctx, partition, |machine, step| {
            let serving = machine.served().zip(machine.accepting());
            let ((copy, committed), (_, copies)) =
                serving.ok_or_else(|| refusal(ctx, partition))?;
            if copies < step.min_copies {
                return Err(Outcome::Unreachable);
            }
            let messages = copy
                .messages(stream)
                .take_while(|it| it.offset <= committed);
            let count = messages.filter(|it| key.is_about(&it.message)).count();
            let is_new = count == 0 && copy.keyed(stream, &key).is_none();
            let bytes = copy.budget.usage().promised + size_of_entry(stream, &key, &Value::Removed);
            // A mark about a sender frees nothing by itself, but the search after it may be what a full node needs.
            let bytes_max = ctx.config.node_bytes_max;
            let reserve = if key == Key::Sent {
                bytes_max / SENT_RESERVE
            } else {
                0
            };
            if is_new && bytes > bytes_max.saturating_add(reserve) {
                return Err(Outcome::NodeFull);
            }
            let put = machine.put(step, stream, key, Value::Removed);
            let (offset, version) = put.ok_or(Outcome::Busy)?;
            machine.wait_for_disks(step, waiter(count as u64, version), offset);
            Ok(())
        })
    }

    /// Adds the marks about senders in a partition's inboxes to the node's index.
    fn index_sent_marks(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let (now, left_ms) = (millis(ctx.now), ctx.config.sent_marks_ms(ctx.rules));
        let copy = self.of(partition).copy();
        let new = copy.map_or(Vec::new(), |copy| ctx.sent.add_from(now, copy, left_ms));
        if !new.is_empty() {
            self.effects.push_back(Effect::SentMarks(new));
        }
    }

    /// Removes the messages that the node's index of marks covers from all partitions that this node serves.
    pub fn remove_sent(&mut self, ctx: &Context<'_>) {
        self.ids().for_each(|id| self.remove_sent_from(ctx, id));
    }

    fn remove_sent_from(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let Some((copy, _)) = self.of(partition).served() else {
            return;
        };
        let needed = ctx.sent.needed_by(copy).into_iter();
        let mark =
            |((stream, key), version)| copy.merging(stream, key, &Versioned::removed(version));
        let operations = needed.filter_map(mark).collect();
        self.apply(ctx, partition, operations);
    }

    /// Returns the place from which a reader of this stream starts; see [`PartitionLog::resume`].
    pub fn subscribe(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
        resume: Resume,
        is_reader: bool,
    ) -> Result<Resumed, Outcome> {
        let partition = ctx.partition(key);
        let mut resumed = self.of(partition).subscribe(key, resume, is_reader);
        if let Ok(resumed) = &mut resumed
            && !is_reader
            && (ctx.placement).is_cut_off(ctx.view, ctx.config.min_copies)
        {
            // The others may have gone on without this node. A reader that stays gets their messages after the merge.
            resumed.recovered = resumed.recovered.map(|_| false);
        }
        resumed.map_err(|outcome| match outcome {
            Outcome::NotOwner => refusal(ctx, partition),
            outcome => outcome,
        })
    }

    /// Returns the messages after a position: about `bytes_max` bytes, and at least one message if there is any.
    pub fn history(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
        resume: Resume,
        bytes_max: usize,
    ) -> Result<StreamHistory, Outcome> {
        let resumed = self.subscribe(ctx, key, resume, false)?;
        let served = self.served(ctx, key).ok_or(Outcome::Busy)?;
        let (messages, cursor) = next_messages(&served, &resumed, resumed.cursor, bytes_max);
        Ok(StreamHistory {
            position: served.position(resumed.cursor),
            recovered: resumed.recovered.unwrap_or(true),
            upto: served.position(cursor),
            messages,
        })
    }

    /// Returns the last messages before a position, or of all if the position is unknown: at most `count`, and about
    /// `bytes_max` bytes. The offset of the result's position is 0 if there are no older messages.
    pub fn latest(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
        before: Option<Position>,
        (count, bytes_max): (usize, usize),
    ) -> Result<StreamHistory, Outcome> {
        let served = self.served(ctx, key);
        let served = served.ok_or_else(|| refusal(ctx, ctx.partition(key)))?;
        let before = before.filter(|at| served.copy.history().knows(*at));
        let end = before.map_or(served.committed, |at| at.offset.saturating_sub(1));
        let end = end.min(served.committed);
        let entries = served.stream.into_iter().flat_map(|stream| stream.after(0));
        let mut older = entries.rev().skip_while(|entry| entry.offset > end);
        let (mut messages, mut bytes) = (Vec::new(), 0);
        let next = older.find(|entry| {
            let is_full = messages.len() >= count || bytes >= bytes_max;
            if !is_full {
                bytes += entry.message.size();
                messages.push((entry.offset, entry.message.clone()));
            }
            is_full
        });
        messages.reverse();
        Ok(StreamHistory {
            position: next.map_or(Position::START, |entry| served.position(entry.offset)),
            recovered: true,
            messages,
            upto: served.position(end),
        })
    }

    /// Returns a stream that this node serves, or `None` while its readers have to subscribe again.
    pub fn served(&self, ctx: &Context<'_>, key: &StreamKey) -> Option<Served<'_>> {
        let partition = ctx.partition(key);
        let (copy, committed) = self.of(partition).served()?;
        let is_open = !self.opened.contains(&partition);
        is_open.then(|| Served {
            copy,
            stream: copy.stream(key),
            committed,
        })
    }

    // ---- backups -----------------------------------------------------------------------------------

    /// Returns the part of a backup at a cursor.
    ///
    /// # Errors
    /// [`Outcome::NotOwner`] and [`Outcome::Busy`] if this node does not serve the partition now, has not merged the copies
    /// of all live members yet, or has to wait for a commit.
    pub fn save(&mut self, ctx: &Context<'_>, cursor: &Cursor) -> Result<Part, Outcome> {
        let partition = cursor.partition;
        let machine = &self.all[self.place(partition)];
        // A node that returns is no longer absent, some time before the owner has its messages.
        let has_all = machine.has_merged_all(&members(ctx, &[], &[]));
        let served = (machine.served()).filter(|_| has_all && ctx.owners.is_ready(partition));
        let (copy, committed) = served.ok_or_else(|| refusal(ctx, partition))?;
        // What live nodes have lost with their disks will not come back, so it fails no backup.
        let may_lack = ctx.view.census.may_lack && ctx.absent() > 0;
        let part = self.listings.read(ctx, copy, committed, cursor)?;
        Ok(Part { may_lack, ..part })
    }

    /// Like [`Self::save`], for a partition without an owner: returns a part of this node's best copy, which may lack data.
    pub fn save_unserved(&mut self, ctx: &Context<'_>, cursor: &Cursor) -> Result<Part, Outcome> {
        match self.all[self.place(cursor.partition)].copy() {
            Some(copy) => self.listings.read(ctx, copy, copy.end(), cursor),
            None => Ok(Part {
                streams: Vec::new(),
                next: None,
                may_lack: true,
            }),
        }
    }

    /// Restores parts of streams, which belong to this partition. `waiter` gets the numbers of messages that are left out.
    /// The sender that it returns is answered once enough disks have the rest. After any other outcome than
    /// [`Outcome::Done`] some streams may be restored, and a repeat does no harm.
    pub fn restore(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        streams: Vec<SavedStream>,
        waiter: impl FnOnce(Skipped) -> T,
    ) {
        let has_sent = |saved: &&SavedStream| saved.keyed.iter().any(|it| it.key == Key::Sent);
        let senders = streams.iter().filter(has_sent);
        let senders: Vec<StreamKey> = senders.map(|saved| saved.stream.clone()).collect();
        self.change(ctx, partition, |machine, step| {
            let mut skipped = Skipped::default();
            let restored = streams.into_iter().try_fold(0, |_, saved| {
                let serving = machine.served().and(machine.accepting());
                let (copy, copies) = serving.ok_or_else(|| refusal(ctx, partition))?;
                if copies < step.min_copies || ctx.partition(&saved.stream) != partition {
                    return Err(Outcome::Unreachable);
                }
                let age_max_ms = ctx.limits(&saved.stream).age_max_ms;
                let (operations, more) =
                    copy.restoring(saved, ctx.unix_ms, age_max_ms, ctx.sent)?;
                // A repeat adds nothing, but has to wait for the copies of the first attempt.
                let end = copy.end() + operations.len() as Offset;
                skipped += more;
                for operation in &operations {
                    machine.append(step, operation);
                }
                Ok(end)
            });
            match restored {
                Ok(0) => machine.wait(step, waiter(skipped), vec![(0, Outcome::Done)]),
                Ok(end) => machine.wait_for_disks(step, waiter(skipped), end),
                Err(outcome) => machine.wait(step, waiter(skipped), vec![(0, outcome)]),
            }
        });
        // A search of all keyed entries for each part would take quadratic time.
        let (copy, left_ms) = (
            self.of(partition).copy(),
            ctx.config.sent_marks_ms(ctx.rules),
        );
        let marks = senders.into_iter().filter_map(|inbox| {
            let version = copy?.keyed(&inbox, &Key::Sent)?.version;
            match inbox {
                StreamKey::Inbox(sender) => Some(SentMark {
                    sender,
                    version,
                    left_ms,
                }),
                StreamKey::Room(_) => None,
            }
        });
        let new: Vec<_> = marks
            .filter(|it| ctx.sent.add(millis(ctx.now), it))
            .collect();
        if !new.is_empty() {
            self.effects.push_back(Effect::SentMarks(new));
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

/// Returns true if a copy has something that can become too old.
fn can_age(copy: &PartitionLog) -> bool {
    !copy.is_empty() || copy.has_past()
}

/// The way in which a message is accepted.
enum Admission {
    /// The message was accepted before, at this offset.
    Repeat(Offset),
    /// The message is stored in place of the unread ones at these offsets, which are mostly none.
    New {
        version: Version,
        displaced: Vec<Offset>,
    },
}

/// Checks whether a message can be accepted.
fn check<T>(
    ctx: &Context<'_>,
    machine: &Partition<T>,
    journal: Option<&Journal>,
    stream: &StreamKey,
    key: MessageKey,
    message: &Message,
    previous: Option<MessageKey>,
) -> Result<Admission, Outcome> {
    let accepting = machine.accepting();
    let (copy, copies) = accepting.ok_or_else(|| refusal(ctx, ctx.partition(stream)))?;
    if let Some(offset) = copy.accepted(&key) {
        return Ok(Admission::Repeat(offset));
    }
    // These checks precede the check of the order, so that all messages of a burst are refused for the same reason,
    // and not only the first one. A refused message breaks no order.
    let own = usize::from(ctx.disk != LocalDisk::Refusing);
    if own + ctx.placement.others_storing < ctx.min_copies() {
        return Err(Outcome::Unreachable);
    }
    if own + (copies - 1) < ctx.min_copies() {
        // Another member is about to become a replica, so the send queue tries again.
        return Err(Outcome::Busy);
    }
    copy.budget.takes(message.charge())?;
    let (mut displaced, shares) = (Vec::new(), ctx.config.shares);
    if let Some(there) = copy.stream(stream) {
        displaced = there.admit(message, stream.is_room(), &ctx.limits(stream), shares)?;
    }
    let committed = machine.served().map(|(_, committed)| committed);
    if displaced.last().copied() > committed {
        // Not even a connected reader has had the chance to get that message.
        return Err(Outcome::Busy);
    }
    if previous.is_some_and(|previous| copy.accepted(&previous).is_none()) {
        return Err(Outcome::OutOfOrder);
    }
    if journal.is_some_and(|journal| !journal.admits(message)) {
        return Err(Outcome::Busy);
    }
    let version = copy.next_version(ctx.clock());
    Ok(Admission::New { version, displaced })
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
