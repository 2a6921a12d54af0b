//! Transient messages (`qos` 0) and notices, which are delivered at once or not at all.
//!
//! An envelope travels to the owner of its stream. The owner gives it to its own sessions, and sends a copy to each other node
//! that has readers.
//!
//! An owner may have been replaced without knowing it, and its successor may have removed members.
//! So a membership counts, for senders and recipients, only if the replicas confirm the owner after
//! the envelope has arrived. Inboxes and plain rooms need no confirmation, and so no quorum.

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

/// Size at which a shard's unconfirmed envelopes make further ones fail with `Busy`.
const UNCONFIRMED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The same for one room, so that it cannot crowd out the others.
const ROOM_BYTES_MAX: usize = UNCONFIRMED_BYTES_MAX / 4;

/// The transient messages of one shard whose outcome depends on other nodes.
#[derive(Debug)]
pub struct Transients<C> {
    /// They need no deadline here, because each copy has one.
    copied: Gathers<Copied<C>>,
    unconfirmed: Map<StreamKey, Unconfirmed<C>>,
    unconfirmed_bytes: usize,
    effects: Effects<Effect<C>>,
}

/// The envelopes of a room that wait for the replicas. One confirmation is in flight at a time.
#[derive(Debug)]
struct Unconfirmed<C> {
    /// Each with its sender, in arrival order.
    envelopes: Vec<(Envelope, Option<C>)>,
    /// How many arrived before the confirmation was requested. It proves nothing for later ones.
    covered: usize,
    bytes: usize,
}

/// A message to a user who has sessions only on other nodes.
#[derive(Debug)]
struct Copied<C> {
    sender: C,
    /// The least certain of the failures so far.
    outcome: Outcome,
}

/// What transient messages want from others.
#[derive(Debug)]
pub enum Effect<C> {
    Request(PeerRequest<Awaited>),
    /// Have the replicas confirm that this node owns a room, then call [`Transients::release`].
    Confirm(StreamKey),
    /// Route an envelope again, because its room moved while it waited.
    Reroute(Envelope, Option<C>),
    /// Give a sender the outcome that this node has decided.
    Answer(C, Outcome),
    /// Like `Answer`, for an outcome that comes from the nodes of the recipient's sessions.
    AnswerOfGuests(C, Outcome),
    /// Messages whose sender wants no receipt have failed.
    Failed(Shared<TransientMessages>, Outcome),
}

/// A copy on its way to a node with sessions of the recipient.
#[derive(Debug)]
pub struct Awaited {
    copied: GatherId,
    sent_at: Duration,
}

/// The streams of a shard, and their readers.
pub struct Recipients<'a, S, J, C> {
    pub streams: &'a PartitionSet<C>,
    pub subscribers: &'a Subscribers<C>,
    pub inboxes: &'a Inboxes<S>,
    pub rooms: &'a mut Rooms<S, J, C>,
}

impl<C> Default for Transients<C> {
    fn default() -> Self {
        Self {
            copied: Gathers::default(),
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

    /// Delivers an envelope for a stream that this node owns, or a copy that its owner has sent.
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

    /// Passes an envelope to its readers. The owner ignores memberships unless it `is_confirmed`.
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
        let (to, is_copy) = (&envelope.to, envelope.to_guests);
        if let Some(traced) = &envelope.trace {
            ctx.log_trace(to, &traced.context, &traced.id);
        }
        let partition = ctx.partition(to);
        let served = streams.of(partition).served().filter(|_| is_confirmed);
        if let (false, Contents::Messages(messages)) = (is_copy, &envelope.payload) {
            let rejection = match served {
                Some((copy, _)) => (!copy.meets(to, || messages.from.clone(), envelope.condition))
                    .then_some(Outcome::NotAllowed),
                None => {
                    (envelope.condition != SendCondition::Always).then_some(Outcome::Unreachable)
                }
            };
            if let Some(outcome) = rejection {
                return self.finish(envelope, sender, outcome);
            }
        }
        // The subscribers of a partition that has just opened still follow its previous copy.
        let knows_members = is_confirmed && streams.served(ctx, to).is_some();
        // Removals travel with the stored messages, which this one would overtake.
        let misses_removal = |node: &NodeId| {
            to.is_room() && (!knows_members || subscribers.misses_removal(to, node))
        };

        let here = if to.is_room() {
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
                // No other node gets a refused message, because the sender may repeat it.
                return self
                    .effects
                    .extend(sender.map(|sender| Effect::Answer(sender, Outcome::Busy)));
            }
            // A message to a room counts as sent even if the room is empty.
            Outcome::Done
        } else {
            inboxes.offer(ctx, envelope)
        };

        let nodes = if is_copy {
            Vec::new()
        } else {
            subscribers.other_nodes(to)
        };
        let mut copied = None;
        if here == Outcome::Done {
            self.finish(envelope, sender, here);
        } else if nodes.is_empty() {
            // Other nodes may have sessions that they have not registered at a new owner yet.
            let is_certain = is_copy || ctx.owners.is_ready(partition);
            self.finish(
                envelope,
                sender,
                if is_certain {
                    here
                } else {
                    Outcome::Unreachable
                },
            );
        } else if let Some(sender) = sender {
            let outcome = here;
            copied = Some(self.copied.begin(
                nodes.len(),
                Duration::MAX,
                Copied { sender, outcome },
            ));
        }
        for node in &nodes {
            let copy = Envelope {
                to_guests: true,
                skips_members: misses_removal(node),
                ..envelope.clone()
            };
            let sent_at = ctx.now;
            let awaited = copied.map(|copied| Awaited { copied, sent_at });
            let request = PeerRequest::new(ctx, node, Request::Envelope(copy), awaited);
            self.effects
                .push(Effect::Request(request.even_if_disconnected()));
        }
    }

    /// Takes the outcome of a copy. The sender gets `Done` as soon as one node has delivered the message.
    pub fn resume(&mut self, ctx: &Context<'_>, awaited: &Awaited, outcome: Outcome) {
        if outcome == Outcome::Done {
            ctx.timings
                .guest
                .record(ctx.now.saturating_sub(awaited.sent_at));
        }
        let Some(copied) = self.copied.state(awaited.copied) else {
            return;
        };
        copied.outcome = match (outcome, copied.outcome) {
            (Outcome::Done, _) => Outcome::Done,
            (Outcome::Unknown, _) | (_, Outcome::Unknown) => Outcome::Unknown,
            (Outcome::Unreachable | Outcome::Busy, _) => Outcome::Unreachable,
            (_, so_far) => so_far,
        };
        let ended = if outcome == Outcome::Done {
            self.copied.end(awaited.copied)
        } else {
            self.copied.end_part(awaited.copied)
        };
        self.effects
            .extend(ended.map(|ended| Effect::AnswerOfGuests(ended.sender, ended.outcome)));
    }

    /// Reports an outcome to the sender. Without one, the owner counts a failure.
    fn finish(&mut self, envelope: &Envelope, sender: Option<C>, outcome: Outcome) {
        match (sender, &envelope.payload) {
            (Some(sender), _) => self.effects.push(Effect::Answer(sender, outcome)),
            (None, Contents::Messages(messages))
                if outcome != Outcome::Done && !envelope.to_guests =>
            {
                self.effects.push(Effect::Failed(messages.clone(), outcome));
            }
            (None, _) => {}
        }
    }
}
