//! The write path: admits messages and inbox acknowledgments, and enforces retention and memory
//! limits.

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
use super::{Effect, PartitionSet, can_age, check_min_copies, rejection};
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
        let Some((replica, _)) = self.of(ctx.partition(stream)).accepting() else {
            return Some(first);
        };
        keys.iter()
            .copied()
            .find(|key| replica.accepted(key).is_none())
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
        let mut displaced_count = 0;
        let mut urgent = Vec::new();
        // Clients learn positions from the messages that they read, so their receipts need no such
        // list.
        let wants_positions = messages.first().is_some_and(Message::is_from_backend);
        let may_alert = messages.iter().any(Message::may_trigger_notice);
        let partition = ctx.partition(stream);
        let mut targets = std::mem::take(&mut self.targets);
        let before = self.of(partition).replica().map_or(0, PartitionLog::end);
        self.change(ctx, partition, |machine, step| {
            let mut outcomes = Vec::with_capacity(messages.len());
            for message in messages {
                let key = message.key(stream);
                let write = Write {
                    stream,
                    key,
                    message: &message,
                    previous,
                    condition,
                };
                let checked = check(ctx, machine, journal.as_deref(), &mut targets, write);
                outcomes.push(match checked {
                    Ok(Admission::Duplicate(offset)) => (offset, Outcome::Repeated),
                    Ok(Admission::New {
                        version,
                        displaced: offsets,
                    }) => {
                        if !offsets.is_empty() {
                            displaced_count += offsets.len();
                            let stream = stream.clone();
                            machine.append(step, &Operation::Evict { stream, offsets });
                        }
                        let count = machine
                            .replica()
                            .map(|replica| replica.next_count(stream, &message));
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
                        appended(target.apply(machine, step, stream, key, version, &mut urgent))
                    }
                    // The sender does not repeat a message after a final refusal, so later messages
                    // may pass it. The exception is an append that is too large: a shorter one
                    // after it would leave a hole in the text.
                    Err(outcome)
                        if outcome.is_permanent_rejection()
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
            self.compact_urgent(ctx, partition);
        }
    }

    /// Marks an inbox as read up to a position.
    pub fn ack(&mut self, ctx: &Context<'_>, inbox: &StreamKey, position: Position) {
        let partition = ctx.partition(inbox);
        let Some((replica, committed)) = self.of(partition).served() else {
            return;
        };
        let through = replica.read_at(position, committed);
        let (Some(through), Some(stream)) = (through, replica.stream(inbox)) else {
            return;
        };
        if stream.read_by(through).next().is_none() && stream.last_change(through) <= stream.read {
            return;
        }
        let to_notify = stream.read_by(through).filter(|entry| entry.message.notify);
        let to_notify = to_notify.map(|entry| {
            let sender = entry.message.sender();
            let id = entry.message.id().into();
            Effect::Read(sender, id, inbox.clone())
        });
        self.effects.extend(to_notify.collect::<Vec<_>>());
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
        let operation = self
            .of(partition)
            .served()
            .and_then(|(replica, committed)| {
                let limits = ctx.limits_as(key, replica.is_conversation(key));
                replica.trim_operation(key, &limits, ctx.config.shares.inbox_percent, committed)
            });
        if let Some(operation) = operation {
            self.apply(ctx, partition, vec![operation]);
        }
    }

    /// Drops what is too old.
    pub(super) fn sweep(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let machine = &self.all[self.index_of(partition)];
        let may_purge = machine.may_purge_tombstones();
        let served = machine.served();
        let Some((replica, committed)) = served.filter(|(replica, _)| can_age(replica)) else {
            self.retention.remove(&partition);
            return;
        };
        let retention = self.retention.entry(partition).or_default();
        let now = millis(ctx.now);
        let policy = ctx.retention_policy(replica);
        let Sweep {
            operations,
            expired,
        } = retention.sweep(now, replica, committed, &policy, may_purge, |key| {
            ctx.limits_as(key, replica.is_conversation(key))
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
        let Some((replica, committed)) = self.of(eviction.partition).served() else {
            return;
        };
        let operations = eviction.operations(replica, |key, stream| {
            let end = if key.is_room() && is_empty(key) {
                committed
            } else {
                stream.read
            };
            end.min(replica.droppable(key, committed))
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
    Duplicate(Offset),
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
        let user = (!change.is_from_backend()).then(|| change.sender());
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

/// A message that a sender wants to append to a stream.
#[derive(Clone, Copy)]
struct Write<'a> {
    stream: &'a StreamKey,
    key: MessageKey,
    message: &'a Message,
    /// An earlier message from the same sender that must be accepted first.
    previous: Option<MessageKey>,
    condition: SendCondition,
}

/// Checks whether a message can be accepted.
fn check<T>(
    ctx: &Context<'_>,
    machine: &Partition<T>,
    journal: Option<&Journal>,
    targets: &mut ArchivedTargets,
    write: Write<'_>,
) -> Result<Admission, Outcome> {
    let Write {
        stream,
        key,
        message,
        previous,
        condition,
    } = write;
    let accepting = machine.accepting().filter(|_| ctx.has_majority);
    let (replica, listed) = accepting.ok_or_else(|| rejection(ctx, ctx.partition(stream)))?;
    if let Some(offset) = replica.original_of(stream, &key, message) {
        return Ok(Admission::Duplicate(offset));
    }
    // These checks precede the check of the order, so that all messages of a burst are refused for
    // the same reason, and not only the first one. A refused message breaks no order.
    if !replica.meets_condition(stream, || message.sender(), condition) {
        return Err(Outcome::NotAllowed);
    }
    check_min_copies(ctx, listed)?;
    let is_next = previous.is_none_or(|previous| replica.accepted(&previous).is_some());
    let version = replica.next_version(ctx.clock());
    let has_archive = ctx.config.feed.filter.serves(Consumer::Archive);
    let admission = if message.is_patch() {
        let operation = replica.patch_operation(stream, message, version);
        Admission::with_id(
            operation.map_err(|outcome| changes::in_order(outcome, is_next))?,
            key,
            message,
        )
    } else if has_archive && let Some(target) = replica.absent_target(stream, message) {
        let lookup = Lookup {
            stream: stream.clone(),
            target: target.clone(),
            user: (!message.is_from_backend()).then(|| message.sender()),
            change: key,
        };
        // Start the lookup even if the change is out of order, so that the lookups of a burst run
        // in parallel.
        targets.look_up(millis(ctx.now), replica.end(), lookup, is_next);
        if !is_next {
            return Err(Outcome::OutOfOrder);
        }
        let (mut target, since) = targets.take(key, &target)?;
        replica.update_target(stream, &mut target, since, ctx.sent)?;
        let config = ctx.config;
        replica.admit_amendment(stream, &target, message, ctx.sent, config.message_bytes_max)?;
        replica.check_amendment_quota(stream, message, config.shares.inbox_percent)?;
        match replica.amend_operations(
            stream,
            &target,
            message,
            key,
            version,
            config.feed.filter,
        )? {
            none if none.is_empty() => Admission::with_id(None, key, message),
            operations => Admission::Other(operations),
        }
    } else if message.is_change() {
        match changes::check(ctx, replica, stream, message, version, is_next)? {
            Some(target) => Admission::Change { version, target },
            None => Admission::with_id(None, key, message),
        }
    } else {
        let existing = replica.stream(stream);
        let last = existing.and_then(Stream::pinned_message);
        replica
            .budget
            .check_fits_replacing(message.charge(), last)?;
        let mut displaced = Vec::new();
        let shares = ctx.config.shares;
        if let Some(existing) = existing {
            displaced = existing.admit(message, stream.is_room(), &ctx.limits(stream), shares)?;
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
