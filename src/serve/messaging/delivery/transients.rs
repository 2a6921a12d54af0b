//! Transient messages (`qos` 0) and notices, which are delivered immediately or not at all.
//!
//! They travel in an *envelope*, which holds a batch of messages or one notice for a single stream.
//! In the normal case:
//!
//! 1. The router brings the envelope to the stream's owner, and calls `Transients::deliver`.
//! 2. The owner passes it to its own sessions that read the stream.
//! 3. The owner *forwards* it to every other node that has readers, with `to_guests` set. Those
//!    nodes also call `deliver`, but only pass it to their own sessions.
//! 4. The sender receives an outcome. A room message succeeds once the owner's own listeners have
//!    it, even if there are none. An inbox message succeeds if any session accepts it, so if no
//!    local session does, we wait for the other nodes to respond.
//!
//! # Memberships
//!
//! In a room with members, the member list decides who may send and who receives. Our list may be
//! stale: another node may have replaced us as the owner, and removed members since. Before step 2,
//! we therefore queue the envelope and ask the replicas to *confirm* that we still own the room. A
//! confirmation covers only the envelopes that arrived before we requested it.
//!
//! If the confirmation fails, we trust no membership. A message whose permission depends on the
//! member list is rejected, and any other reaches only the subscribers that do not need a
//! membership. Inboxes and rooms without members need no confirmation, so they work without a
//! quorum.
//!
//! Even if our list is current, a node with readers may be behind. Removals travel with the room's
//! stored messages, so an envelope could overtake one and reach the removed member. Until a node
//! has acknowledged the removal, we set `skips_members` on the envelopes that we send there. They
//! then reach only subscribers whose permission does not come from a membership.

use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::map::Map;
use ringpost_chat::features::members;
use ringpost_chat::{SendCondition, Store};
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_protocol::client::{Shared, TransientMessages};
use ringpost_protocol::link::{Contents, Envelope, Request};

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

/// A forwarded envelope in flight to a node that has sessions of the recipient.
#[derive(Debug)]
pub struct Pending {
    forwarded: GatherId,
    sent_at: Duration,
}

/// A shard's streams and their readers.
pub struct Recipients<'a, S, J, C> {
    pub streams: &'a Store<C>,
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

    /// Delivers an envelope for a stream that this node owns, or one that the owner has forwarded.
    /// `sender` is the caller waiting for the outcome, if any.
    pub fn deliver<S: SessionHandle, J: JoinTicket>(
        &mut self,
        ctx: &Context<'_>,
        mut recipients: Recipients<'_, S, J, C>,
        envelope: Envelope,
        sender: Option<C>,
    ) {
        let to = &envelope.to;
        // We need a confirmation if the member list can affect the sender's permission, or if the
        // room has had members. We also queue behind any waiting envelopes, to preserve the order.
        let involves_members = || {
            let served = recipients
                .streams
                .partitions()
                .of(ctx.partition(to))
                .served();
            needs_confirmation(envelope.condition)
                || served.is_some_and(|(replica, _)| replica.rows().members_changed(to) > 0)
                || self.unconfirmed.contains_key(to)
        };
        if to.is_room() && !envelope.to_guests && involves_members() {
            self.await_confirmation(ctx, envelope, sender);
        } else {
            self.distribute(ctx, &mut recipients, &envelope, sender, false);
        }
    }

    /// Queues an envelope until the replicas confirm the owner, or fails it if the queue is full.
    fn await_confirmation(&mut self, ctx: &Context<'_>, envelope: Envelope, sender: Option<C>) {
        let room = &envelope.to;
        let room_bytes = self.unconfirmed.get(room).map_or(0, |queue| queue.bytes);
        if room_bytes >= ROOM_BYTES_MAX || self.unconfirmed_bytes >= UNCONFIRMED_BYTES_MAX {
            ctx.counters
                .room_messages_dropped
                .inc_by(envelope.messages());
            return self.finish(&envelope, sender, Outcome::Busy);
        }
        // Only the first envelope requests a confirmation. Later ones wait for the next, which
        // `release` requests.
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
        // The rest arrived after we asked the replicas, so they need a new confirmation.
        if !queue.envelopes.is_empty() {
            queue.covered = queue.envelopes.len();
            self.effects.push(Effect::Confirm(room.clone()));
            self.unconfirmed.insert(room, queue);
        }
    }

    /// Passes an envelope to its readers (steps 2 to 4 in the module docs). The owner ignores
    /// memberships unless `is_confirmed` is set.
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
        let is_forwarded = envelope.to_guests;
        if let Some(traced) = &envelope.trace {
            ctx.log_trace(to, &traced.context, &traced.id);
        }

        // Check the sender's permission, unless the owner already did before forwarding.
        if !is_forwarded
            && let Some(outcome) = sender_rejection(ctx, streams, envelope, is_confirmed)
        {
            return self.finish(envelope, sender, outcome);
        }

        // Work out which nodes may be unaware of a removal. If we are unconfirmed, we must assume
        // that all of them are. The same goes for a partition that we have only just started to
        // serve, because its subscribers' progress still refers to the previous replica.
        let knows_members = is_confirmed && streams.served(ctx, to).is_ok();
        let misses_removal = |node: &NodeId| {
            to.is_room() && (!knows_members || subscribers.misses_removal(to, node))
        };

        // Deliver to this node's sessions.
        let local_outcome = if to.is_room() {
            let skips_members = if is_forwarded {
                envelope.skips_members
            } else {
                misses_removal(ctx.me())
            };
            let local = Envelope {
                skips_members,
                ..envelope.clone()
            };
            // If the room has local listeners, it takes `sender` and responds after the fan-out.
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

        // Report the outcome if we already know it, and forward to the other nodes with readers.
        let nodes = if is_forwarded {
            Vec::new()
        } else {
            subscribers.other_nodes(to)
        };
        let gather = self.finish_or_wait(ctx, envelope, sender, local_outcome, &nodes);
        for node in &nodes {
            self.forward(ctx, envelope, node, misses_removal(node), gather);
        }
    }

    /// Reports the outcome if local delivery has decided it. Otherwise, if a sender is waiting,
    /// returns a gather that collects the responses from `nodes`.
    fn finish_or_wait(
        &mut self,
        ctx: &Context<'_>,
        envelope: &Envelope,
        sender: Option<C>,
        local_outcome: Outcome,
        nodes: &[NodeId],
    ) -> Option<GatherId> {
        if local_outcome == Outcome::Done {
            self.finish(envelope, sender, local_outcome);
            return None;
        }
        if nodes.is_empty() {
            // After an ownership change, other nodes may have sessions that are not registered yet,
            // so the owner cannot claim that the recipient is offline.
            let is_forwarded = envelope.to_guests;
            let is_certain = is_forwarded || ctx.owners.is_ready(ctx.partition(&envelope.to));
            let outcome = if is_certain {
                local_outcome
            } else {
                Outcome::Unreachable
            };
            self.finish(envelope, sender, outcome);
            return None;
        }
        let state = Forwarded {
            sender: sender?,
            outcome: local_outcome,
        };
        Some(self.forwarded.begin(nodes.len(), Duration::MAX, state))
    }

    /// Forwards an envelope to another node with readers. Its response counts toward `gather`.
    fn forward(
        &mut self,
        ctx: &Context<'_>,
        envelope: &Envelope,
        node: &NodeId,
        skips_members: bool,
        gather: Option<GatherId>,
    ) {
        let outgoing = Envelope {
            to_guests: true,
            skips_members,
            ..envelope.clone()
        };
        let sent_at = ctx.now;
        let pending = gather.map(|forwarded| Pending { forwarded, sent_at });
        let request = PeerRequest::new(ctx, node, Request::Envelope(outgoing), pending);
        self.effects
            .push(Effect::Request(request.even_if_disconnected()));
    }

    /// Handles the outcome of a forwarded envelope. The sender receives `Done` as soon as any node
    /// has delivered the message.
    pub fn resume(&mut self, ctx: &Context<'_>, pending: &Pending, outcome: Outcome) {
        if outcome == Outcome::Done {
            ctx.timings
                .guest
                .record(ctx.now.saturating_sub(pending.sent_at));
        }
        let Some(forwarded) = self.forwarded.state(pending.forwarded) else {
            return;
        };
        // Merge the outcomes. One delivery is a success. Otherwise `Unknown` takes precedence,
        // because that node may have delivered the message.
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
    pub fn finish(&mut self, envelope: &Envelope, sender: Option<C>, outcome: Outcome) {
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

/// Returns whether a condition may be checked only against a member list that is known to be
/// current.
fn needs_confirmation(condition: SendCondition) -> bool {
    matches!(condition, SendCondition::NotReader | SendCondition::Writer)
}

/// Checks an envelope's send condition against the member list. Returns the outcome to reject it
/// with, or `None` if it may be delivered. Notices are never rejected.
fn sender_rejection<C>(
    ctx: &Context<'_>,
    streams: &Store<C>,
    envelope: &Envelope,
    is_confirmed: bool,
) -> Option<Outcome> {
    let Contents::Messages(messages) = &envelope.payload else {
        return None;
    };
    let to = &envelope.to;
    let served = streams.partitions().of(ctx.partition(to)).served();
    let needs_confirmation = needs_confirmation(envelope.condition);
    let is_trusted = is_confirmed || envelope.condition == SendCondition::NotKnownReader;
    // The room may have been passivated while the envelope was waiting.
    let served = served.filter(|(replica, _)| is_trusted && replica.stubs().top(to).is_none());
    let Some((replica, _)) = served else {
        // We have no member list that we can trust, so only messages that need none may pass.
        return needs_confirmation.then_some(Outcome::Unreachable);
    };
    let is_allowed =
        members::meets_condition(replica, to, || messages.from.clone(), envelope.condition);
    (!is_allowed).then_some(Outcome::NotAllowed)
}
