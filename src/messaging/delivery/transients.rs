//! Transient messages (`qos` 0) and notices, which are delivered immediately or not at all.
//!
//! An envelope is routed to its stream's owner, which delivers it to local sessions and forwards a
//! copy to every other node that has readers.
//!
//! # Memberships
//!
//! An owner may have been replaced without knowing it, and its successor may have removed members.
//! A membership therefore counts, for senders and recipients alike, only if the replicas confirm
//! the owner after the envelope has arrived. Inboxes and rooms without members need no
//! confirmation, so they work without a quorum.
//!
//! A transient message must also not overtake a removal. Until a node has acknowledged the removal,
//! the owner flags the envelopes that it sends there, and they reach only subscribers whose
//! permission does not come from a membership.

use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, StreamKey};
use ringpost_base::util::map::Map;
use ringpost_chat::SendCondition;
use ringpost_protocol::client::{Shared, TransientMessages};
use ringpost_protocol::link::{Contents, Envelope, Request};
use ringpost_replication::PartitionSet;

use super::inboxes::Inboxes;
use super::rooms::{JoinTicket, Rooms};
use super::subscribers::Subscribers;
use crate::subsystem::{Context, Effects, GatherId, Gathers, PeerRequest, SessionHandle};

/// Maximum size of a shard's unconfirmed envelopes, in bytes. Further envelopes fail with `Busy`.
const UNCONFIRMED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The same limit per room, so that one room cannot crowd out the others.
const ROOM_BYTES_MAX: usize = UNCONFIRMED_BYTES_MAX / 4;

/// One shard's transient messages whose outcome depends on other nodes.
#[derive(Debug)]
pub struct Transients<C> {
    /// These need no deadline of their own, because each forwarded request has one.
    forwarded: Gathers<Forwarded<C>>,
    unconfirmed: Map<StreamKey, Unconfirmed<C>>,
    unconfirmed_bytes: usize,
    effects: Effects<Effect<C>>,
}

/// A room's envelopes that are waiting for the replicas to confirm the owner. At most one
/// confirmation is in flight.
#[derive(Debug)]
struct Unconfirmed<C> {
    /// The envelopes and their senders, in arrival order.
    envelopes: Vec<(Envelope, Option<C>)>,
    /// How many envelopes arrived before the confirmation was requested. It does not cover later
    /// ones.
    covered: usize,
    bytes: usize,
}

/// A message that no local session accepted, so its outcome depends on the recipient's guest
/// sessions.
#[derive(Debug)]
struct Forwarded<C> {
    sender: C,
    /// The least certain failure so far.
    outcome: Outcome,
}

/// Actions for the router to perform on behalf of [`Transients`].
#[derive(Debug)]
pub enum Effect<C> {
    Request(PeerRequest<Pending>),
    /// Ask the replicas to confirm that this node owns the room, then call [`Transients::release`].
    Confirm(StreamKey),
    /// Route an envelope again, because its room changed owners while it was waiting.
    Reroute(Envelope, Option<C>),
    /// Report an outcome decided by this node to the sender.
    Respond(C, Outcome),
    /// Report an outcome decided by the nodes with the recipient's guest sessions to the sender.
    GuestOutcome(C, Outcome),
    /// Delivery failed for messages whose sender did not request a receipt.
    Failed(Shared<TransientMessages>, Outcome),
}

/// A copy in flight to a node that has sessions of the recipient.
#[derive(Debug)]
pub struct Pending {
    forwarded: GatherId,
    sent_at: Duration,
}

/// A shard's streams and their readers.
pub struct Recipients<'a, S, J, C> {
    pub streams: &'a PartitionSet<C>,
    pub subscribers: &'a Subscribers<C>,
    pub inboxes: &'a Inboxes<S>,
    pub rooms: &'a mut Rooms<S, J, C>,
}

impl<C> Default for Transients<C> {
    fn default() -> Self {
        Self {
            forwarded: Gathers::default(),
            unconfirmed: Map::default(),
            unconfirmed_bytes: 0,
            effects: Effects::default(),
        }
    }
}

impl<C> Transients<C> {
    pub fn next_effect(&mut self) -> Option<Effect<C>> {
        self.effects.pop()
    }

    /// Delivers an envelope for a stream that this node owns, or a copy forwarded by the owner.
    pub fn deliver<S: SessionHandle, J: JoinTicket>(
        &mut self,
        ctx: &Context<'_>,
        mut recipients: Recipients<'_, S, J, C>,
        envelope: Envelope,
        sender: Option<C>,
    ) {
        let to = &envelope.to;
        let involves_members = || {
            let served = recipients.streams.of(ctx.partition(to)).served();
            envelope.condition != SendCondition::Always
                || served.is_some_and(|(copy, _)| copy.members_changed(to) > 0)
                || self.unconfirmed.contains_key(to)
        };
        if to.is_room() && !envelope.to_guests && involves_members() {
            self.await_confirmation(ctx, envelope, sender);
        } else {
            self.distribute(ctx, &mut recipients, &envelope, sender, false);
        }
    }

    fn await_confirmation(&mut self, ctx: &Context<'_>, envelope: Envelope, sender: Option<C>) {
        let room = &envelope.to;
        let room_bytes = self.unconfirmed.get(room).map_or(0, |queue| queue.bytes);
        if room_bytes >= ROOM_BYTES_MAX || self.unconfirmed_bytes >= UNCONFIRMED_BYTES_MAX {
            ctx.counters
                .room_messages_dropped
                .inc_by(envelope.messages());
            return self.finish(&envelope, sender, Outcome::Busy);
        }
        let queue = self.unconfirmed.entry(room.clone()).or_insert_with(|| {
            self.effects.push(Effect::Confirm(room.clone()));
            Unconfirmed {
                envelopes: Vec::new(),
                covered: 1,
                bytes: 0,
            }
        });
        queue.bytes += envelope.size();
        self.unconfirmed_bytes += envelope.size();
        queue.envelopes.push((envelope, sender));
    }

    /// Handles the outcome of an [`Effect::Confirm`].
    pub fn release<S: SessionHandle, J: JoinTicket>(
        &mut self,
        ctx: &Context<'_>,
        mut recipients: Recipients<'_, S, J, C>,
        room: StreamKey,
        outcome: Outcome,
    ) {
        let queue = self.unconfirmed.swap_remove(&room);
        let mut queue = queue.expect("a queue lasts until its confirmation has an outcome");
        for (envelope, sender) in queue.envelopes.drain(..queue.covered) {
            queue.bytes -= envelope.size();
            self.unconfirmed_bytes -= envelope.size();
            if ctx.is_mine(&room) {
                self.distribute(
                    ctx,
                    &mut recipients,
                    &envelope,
                    sender,
                    outcome == Outcome::Done,
                );
            } else {
                self.effects.push(Effect::Reroute(envelope, sender));
            }
        }
        if !queue.envelopes.is_empty() {
            queue.covered = queue.envelopes.len();
            self.effects.push(Effect::Confirm(room.clone()));
            self.unconfirmed.insert(room, queue);
        }
    }

    /// Passes an envelope to its readers. The owner ignores memberships unless `is_confirmed` is
    /// set.
    fn distribute<S: SessionHandle, J: JoinTicket>(
        &mut self,
        ctx: &Context<'_>,
        recipients: &mut Recipients<'_, S, J, C>,
        envelope: &Envelope,
        mut sender: Option<C>,
        is_confirmed: bool,
    ) {
        let Recipients {
            streams,
            subscribers,
            inboxes,
            rooms,
        } = recipients;
        let to = &envelope.to;
        let is_copy = envelope.to_guests;
        if let Some(traced) = &envelope.trace {
            ctx.log_trace(to, &traced.context, &traced.id);
        }
        let partition = ctx.partition(to);
        let served = streams.of(partition).served().filter(|_| is_confirmed);
        if !is_copy && let Contents::Messages(messages) = &envelope.payload {
            let rejection = match served {
                Some((copy, _)) => {
                    (!copy.meets_condition(to, || messages.from.clone(), envelope.condition))
                        .then_some(Outcome::NotAllowed)
                }
                None => {
                    (envelope.condition != SendCondition::Always).then_some(Outcome::Unreachable)
                }
            };
            if let Some(outcome) = rejection {
                return self.finish(envelope, sender, outcome);
            }
        }
        // If the partition has only just opened, its subscribers still reflect the previous
        // replica.
        let knows_members = is_confirmed && streams.served(ctx, to).is_some();
        // Removals travel with stored messages, which this envelope could overtake.
        let misses_removal = |node: &NodeId| {
            to.is_room() && (!knows_members || subscribers.misses_removal(to, node))
        };

        let local_outcome = if to.is_room() {
            let skips_members = if is_copy {
                envelope.skips_members
            } else {
                misses_removal(ctx.me())
            };
            let local = Envelope {
                skips_members,
                ..envelope.clone()
            };
            if !rooms.post_transient(ctx, local, &mut sender) {
                // Do not forward a rejected message, because the sender may retry it.
                if let Some(sender) = sender {
                    self.effects.push(Effect::Respond(sender, Outcome::Busy));
                }
                return;
            }
            // A room message counts as sent even if the room is empty.
            Outcome::Done
        } else {
            inboxes.offer(ctx, envelope)
        };

        let nodes = if is_copy {
            Vec::new()
        } else {
            subscribers.other_nodes(to)
        };
        let mut forwarded = None;
        if local_outcome == Outcome::Done {
            self.finish(envelope, sender, local_outcome);
        } else if nodes.is_empty() {
            // After an ownership change, other nodes may have sessions that are not registered yet.
            let is_certain = is_copy || ctx.owners.is_ready(partition);
            let outcome = if is_certain {
                local_outcome
            } else {
                Outcome::Unreachable
            };
            self.finish(envelope, sender, outcome);
        } else if let Some(sender) = sender {
            let outcome = local_outcome;
            forwarded = Some(self.forwarded.begin(
                nodes.len(),
                Duration::MAX,
                Forwarded { sender, outcome },
            ));
        }
        for node in &nodes {
            let copy = Envelope {
                to_guests: true,
                skips_members: misses_removal(node),
                ..envelope.clone()
            };
            let sent_at = ctx.now;
            let pending = forwarded.map(|forwarded| Pending { forwarded, sent_at });
            let request = PeerRequest::new(ctx, node, Request::Envelope(copy), pending);
            self.effects
                .push(Effect::Request(request.even_if_disconnected()));
        }
    }

    /// Handles the outcome of a forwarded copy. The sender receives `Done` as soon as any node has
    /// delivered the message.
    pub fn resume(&mut self, ctx: &Context<'_>, pending: &Pending, outcome: Outcome) {
        if outcome == Outcome::Done {
            ctx.timings
                .guest
                .record(ctx.now.saturating_sub(pending.sent_at));
        }
        let Some(forwarded) = self.forwarded.state(pending.forwarded) else {
            return;
        };
        forwarded.outcome = match (outcome, forwarded.outcome) {
            (Outcome::Done, _) => Outcome::Done,
            (Outcome::Unknown, _) | (_, Outcome::Unknown) => Outcome::Unknown,
            (Outcome::Unreachable | Outcome::Busy, _) => Outcome::Unreachable,
            (_, so_far) => so_far,
        };
        let ended = if outcome == Outcome::Done {
            self.forwarded.end(pending.forwarded)
        } else {
            self.forwarded.end_part(pending.forwarded)
        };
        if let Some(Forwarded { sender, outcome }) = ended {
            self.effects.push(Effect::GuestOutcome(sender, outcome));
        }
    }

    /// Reports an outcome to the sender. If no sender is waiting, the owner reports failures as
    /// [`Effect::Failed`].
    fn finish(&mut self, envelope: &Envelope, sender: Option<C>, outcome: Outcome) {
        match (sender, &envelope.payload) {
            (Some(sender), _) => self.effects.push(Effect::Respond(sender, outcome)),
            (None, Contents::Messages(messages))
                if outcome != Outcome::Done && !envelope.to_guests =>
            {
                self.effects.push(Effect::Failed(messages.clone(), outcome));
            }
            (None, _) => {}
        }
    }
}
