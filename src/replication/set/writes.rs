//! Accepts messages and read positions, and drops what is too old or too much.

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_chat::{
    Consumer, Eviction, Journal, Message, MessageKey, Offset, Operation, PartitionLog, Position,
    Reactions, SendCondition, Stream, Sweep, Version,
};
use ringpost_cluster::ring::PartitionId;

use super::changes::{self, ChangeTarget};
use super::targets::{ArchivedTargets, Lookup};
use super::{Effect, PartitionSet, can_age, check_copies, rejection};
use crate::context::Context;
use crate::machine::Partition;

impl<T> PartitionSet<T> {
    /// Returns the first of these messages that this node has not accepted as the owner of their
    /// stream.
    pub fn first_missing(
        &self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        keys: &[MessageKey],
    ) -> Option<MessageKey> {
        let first = *keys.first()?;
        let Some((copy, _)) = self.of(ctx.partition(stream)).accepting() else {
            return Some(first);
        };
        keys.iter()
            .copied()
            .find(|key| copy.accepted(key).is_none())
    }

    /// Appends messages and changes of one sender, in order. `sender` gets their outcomes when
    /// those that are accepted are committed. `previous` is a message of the sender that has to be
    /// accepted before these. `condition` holds for all of them.
    pub fn append(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        messages: Vec<Message>,
        mut previous: Option<MessageKey>,
        condition: SendCondition,
        sender: T,
    ) {
        let journal = self.journal.clone();
        let (mut displaced_count, mut urgent) = (0, Vec::new());
        // Clients learn positions from the messages that they read, so their receipts need no such
        // list.
        let wants_positions = messages.first().is_some_and(Message::is_of_backend);
        let may_alert = messages.iter().any(Message::may_alert_anew);
        let partition = ctx.partition(stream);
        let mut targets = std::mem::take(&mut self.targets);
        let before = self.of(partition).copy().map_or(0, PartitionLog::end);
        self.change(ctx, partition, |machine, step| {
            let mut outcomes = Vec::with_capacity(messages.len());
            for message in messages {
                let key = message.key(stream);
                let checked = check(
                    ctx,
                    machine,
                    (journal.as_deref(), &mut targets),
                    stream,
                    (key, &message),
                    previous,
                    condition,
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
                        let count = machine.copy().map(|copy| copy.next_count(stream, &message));
                        let operation = Operation::Append {
                            count: count.unwrap_or_default(),
                            stream: stream.clone(),
                            key,
                            message,
                            version,
                            age_ms: 0,
                            is_restored: false,
                            reactions: Reactions::default(),
                        };
                        appended(machine.append(step, &operation))
                    }
                    Ok(Admission::Other(operations)) => {
                        let offsets = operations
                            .iter()
                            .map(|operation| machine.append(step, operation));
                        appended(offsets.reduce(Option::and).flatten())
                    }
                    Ok(Admission::Change { version, target }) => {
                        appended(target.apply(machine, step, stream, (key, version), &mut urgent))
                    }
                    // The sender does not repeat a message after a final refusal, so later messages
                    // may pass it. The exception is an append that is too large: a shorter one
                    // after it would leave a hole in the text.
                    Err(outcome)
                        if outcome.is_lasting_rejection()
                            && !(outcome == Outcome::TooLarge && message.is_append()) =>
                    {
                        (0, outcome)
                    }
                    Err(outcome) => {
                        // No new message may overtake this one, which the sender may repeat.
                        previous = Some(key);
                        (0, outcome)
                    }
                });
            }
            machine.wait_with(step, sender, outcomes, wants_positions);
        });
        let lookups = targets.new.drain(..).map(Box::new);
        self.effects.extend(lookups.map(Effect::LookUp));
        self.targets = targets;
        self.await_read(ctx, stream, before);
        if may_alert {
            self.await_read_again(ctx, stream, before);
        }
        if displaced_count > 0 {
            self.effects.push_back(Effect::Displaced(displaced_count));
        }
        if !urgent.is_empty() {
            let upkeep = self.changing.entry(partition).or_default();
            upkeep.urgent.extend(urgent);
            self.fold_urgent(ctx, partition);
        }
    }

    /// Marks an inbox as read up to a position.
    pub fn ack(&mut self, ctx: &Context<'_>, inbox: &StreamKey, position: Position) {
        let partition = ctx.partition(inbox);
        let Some((copy, committed)) = self.of(partition).served() else {
            return;
        };
        let through = copy.read_at(position, committed);
        let (Some(through), Some(stream)) = (through, copy.stream(inbox)) else {
            return;
        };
        if stream.read_by(through).next().is_none() && stream.last_change(through) <= stream.read {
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

    /// Records that every node with members has a room's messages up to `through`. From now on they
    /// are history.
    pub fn delivered(&mut self, ctx: &Context<'_>, room: &StreamKey, through: Offset) {
        let partition = ctx.partition(room);
        let index = self.index_of(partition);
        if self.all[index].mark_delivered(room, through) {
            self.trim(ctx, partition, room);
        }
    }

    /// Drops read messages if there are too many.
    pub(super) fn trim(&mut self, ctx: &Context<'_>, partition: PartitionId, key: &StreamKey) {
        let operation = self.of(partition).served().and_then(|(copy, committed)| {
            let limits = ctx.limits_as(key, copy.is_conversation(key));
            copy.trim_operation(key, &limits, ctx.config.shares.user_of_inbox, committed)
        });
        if let Some(operation) = operation {
            self.apply(ctx, partition, vec![operation]);
        }
    }

    /// Drops what is too old.
    pub(super) fn sweep(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let machine = &self.all[self.index_of(partition)];
        let may_forget = machine.may_forget_marks();
        let served = machine.served();
        let Some((copy, committed)) = served.filter(|(copy, _)| can_age(copy)) else {
            self.retention.remove(&partition);
            return;
        };
        let retention = self.retention.entry(partition).or_default();
        let (now, policy) = (millis(ctx.now), ctx.retention_policy(copy));
        let Sweep {
            operations,
            expired,
        } = retention.sweep(now, copy, committed, &policy, may_forget, |key| {
            ctx.limits_as(key, copy.is_conversation(key))
        });
        self.apply(ctx, partition, operations);
        if expired > 0 {
            self.effects.push_back(Effect::Expired(expired));
        }
    }

    /// Evicts the history that a node has chosen, if this node serves the partition. `is_empty` is
    /// true for a room that has no listeners on any node. All committed messages of such a room
    /// count as delivered: a new owner has seen no deliveries, and there will be none.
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
            let end = if key.is_room() && is_empty(key) {
                committed
            } else {
                stream.read
            };
            end.min(copy.droppable(key, committed))
        });
        let count = operations.iter().map(|operation| match operation {
            Operation::Evict { offsets, .. } => offsets.len(),
            _ => 0,
        });
        self.effects.push_back(Effect::Evicted(count.sum()));
        self.apply(ctx, eviction.partition, operations);
    }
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
    /// The message is a change of this one.
    Change {
        version: Version,
        target: ChangeTarget,
    },
    /// The message is another change, which these operations make. One of them has its key.
    Other(Vec<Operation>),
}

impl Admission {
    /// Returns the admission of a change that this operation makes, or that changes nothing.
    fn with_id(operation: Option<Operation>, key: MessageKey, change: &Message) -> Self {
        let user = (!change.is_of_backend()).then(|| change.sender());
        Self::Other(
            operation
                .into_iter()
                .chain([Operation::RememberId(key, user)])
                .collect(),
        )
    }
}

/// Returns the offset and the outcome of a message whose operation has got this offset.
fn appended(offset: Option<Offset>) -> (Offset, Outcome) {
    offset.map_or((0, Outcome::Unknown), |offset| (offset, Outcome::Done))
}

/// Checks whether a message can be accepted.
fn check<T>(
    ctx: &Context<'_>,
    machine: &Partition<T>,
    (journal, targets): (Option<&Journal>, &mut ArchivedTargets),
    stream: &StreamKey,
    (key, message): (MessageKey, &Message),
    previous: Option<MessageKey>,
    condition: SendCondition,
) -> Result<Admission, Outcome> {
    let accepting = machine.accepting().filter(|_| ctx.has_majority);
    let (copy, copies) = accepting.ok_or_else(|| rejection(ctx, ctx.partition(stream)))?;
    if let Some(offset) = copy.original_of(stream, &key, message) {
        return Ok(Admission::Repeat(offset));
    }
    // These checks precede the check of the order, so that all messages of a burst are refused for
    // the same reason, and not only the first one. A refused message breaks no order.
    if !copy.meets(stream, || message.sender(), condition) {
        return Err(Outcome::NotAllowed);
    }
    check_copies(ctx, copies)?;
    let is_next = previous.is_none_or(|previous| copy.accepted(&previous).is_some());
    let version = copy.next_version(ctx.clock());
    let has_archive = ctx.config.feed.filter.serves(Consumer::Archive);
    let admission = if message.is_patch() {
        let operation = copy.patch_operation(stream, message, version);
        Admission::with_id(
            operation.map_err(|outcome| changes::in_order(outcome, is_next))?,
            key,
            message,
        )
    } else if has_archive && let Some(target) = copy.absent_target(stream, message) {
        let lookup = Lookup {
            stream: stream.clone(),
            target: target.clone(),
            user: (!message.is_of_backend()).then(|| message.sender()),
            change: key,
        };
        // Start the lookup even if the change is out of order, so that the lookups of a burst run
        // in parallel.
        targets.look_up((millis(ctx.now), copy.end()), lookup, is_next);
        if !is_next {
            return Err(Outcome::OutOfOrder);
        }
        let (mut target, since) = targets.take(key, &target)?;
        copy.update_target(stream, &mut target, since, ctx.sent)?;
        let (both, config) = ((&target, message), ctx.config);
        copy.admit_amendment(stream, both, ctx.sent, config.message_bytes_max)?;
        copy.admit_among_amendments(stream, message, config.shares.user_of_inbox)?;
        match copy.amend_operations(stream, both, (key, version), config.feed.filter)? {
            none if none.is_empty() => Admission::with_id(None, key, message),
            operations => Admission::Other(operations),
        }
    } else if message.is_change() {
        match changes::check(ctx, copy, stream, (message, version), is_next)? {
            Some(target) => Admission::Change { version, target },
            None => Admission::with_id(None, key, message),
        }
    } else {
        let there = copy.stream(stream);
        let last = there.and_then(Stream::kept);
        copy.budget.check_fits_replacing(message.charge(), last)?;
        let (mut displaced, shares) = (Vec::new(), ctx.config.shares);
        if let Some(there) = there {
            displaced = there.admit(message, stream.is_room(), &ctx.limits(stream), shares)?;
        }
        let committed = machine.served().map(|(_, committed)| committed);
        if displaced.last().copied() > committed {
            // The message that would be displaced is not committed, so not even a connected reader
            // has had the chance to get it.
            return Err(Outcome::Busy);
        }
        Admission::New { version, displaced }
    };
    if !is_next {
        return Err(Outcome::OutOfOrder);
    }
    if journal.is_some_and(|journal| !journal.admits(message)) {
        return Err(Outcome::Busy);
    }
    Ok(admission)
}
