//! Transient messages (`qos` 0) and notices, which are delivered at once or not at all.
//!
//! An envelope travels to the owner of its stream. The owner gives it to its own sessions, and sends a copy to each other node
//! that has readers.

use std::time::Duration;

use super::inboxes::Inboxes;
use super::rooms::{JoinTicket, Rooms};
use super::subscribers::Subscribers;
use crate::error::Outcome;
use crate::id::NodeId;
use crate::link::{Contents, Envelope, Request};
use crate::partition::PartitionSet;
use crate::protocol::{Shared, TransientMessages};
use crate::store::SendCondition;
use crate::subject::{Context, Effects, GatherId, Gathers, PeerRequest, SessionHandle};

/// The transient messages of one shard whose outcome depends on other nodes.
#[derive(Debug)]
pub(crate) struct Transients<C> {
    /// They need no deadline here, because each copy has one.
    copied: Gathers<Copied<C>>,
    effects: Effects<Effect<C>>,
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
pub(crate) enum Effect<C> {
    Request(PeerRequest<Awaited>),
    /// Give a sender the outcome that this node has decided.
    Answer(C, Outcome),
    /// Like `Answer`, for an outcome that comes from the nodes of the recipient's sessions.
    AnswerOfGuests(C, Outcome),
    /// Messages whose sender wants no receipt have failed.
    Failed(Shared<TransientMessages>, Outcome),
}

/// A copy on its way to a node with sessions of the recipient.
#[derive(Debug)]
pub(crate) struct Awaited {
    copied: GatherId,
    sent_at: Duration,
}

/// The readers of the streams of a shard.
pub(crate) struct Recipients<'a, S, J, C> {
    pub subscribers: &'a Subscribers<C>,
    pub inboxes: &'a Inboxes<S>,
    pub rooms: &'a mut Rooms<S, J, C>,
}

impl<C> Default for Transients<C> {
    fn default() -> Self {
        Self {
            copied: Gathers::default(),
            effects: Effects::default(),
        }
    }
}

impl<C> Transients<C> {
    pub fn next_effect(&mut self) -> Option<Effect<C>> {
        self.effects.pop()
    }

    /// Delivers an envelope for a stream that this node owns, or a copy that its owner has sent.
    pub fn deliver<S: SessionHandle, J: JoinTicket, W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        recipients: Recipients<'_, S, J, C>,
        envelope: &Envelope,
        mut sender: Option<C>,
    ) {
        let Recipients {
            subscribers,
            inboxes,
            rooms,
        } = recipients;
        let (to, is_copy) = (&envelope.to, envelope.to_guests);
        if let Some(traced) = &envelope.trace {
            ctx.log_trace(to, &traced.context, &traced.id);
        }
        let partition = ctx.partition(to);
        // The copy of a node without a majority may lack changes of members.
        let served = streams.of(partition).served().filter(|_| !ctx.is_cut_off);
        if let (false, Contents::Messages(messages)) = (is_copy, &envelope.payload) {
            let refusal = match served {
                Some((copy, _)) => (!copy.meets(to, || messages.from.clone(), envelope.condition))
                    .then_some(Outcome::NotAllowed),
                None => {
                    (envelope.condition == SendCondition::Writer).then_some(Outcome::Unreachable)
                }
            };
            if let Some(outcome) = refusal {
                return self.finish(envelope, sender, outcome);
            }
        }
        // Removals travel with the stored messages, which this one would overtake.
        let misses_removal = |node: &NodeId| {
            to.is_room() && (served.is_none() || subscribers.misses_removal(to, node))
        };

        let here = if to.is_room() {
            let guarded = (!is_copy && misses_removal(ctx.me())).then(|| Envelope {
                skips_members: true,
                ..envelope.clone()
            });
            if !rooms.post_transient(ctx, guarded.as_ref().unwrap_or(envelope), &mut sender) {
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
            copied =
                Some((self.copied).begin(nodes.len(), Duration::MAX, Copied { sender, outcome }));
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
        (self.effects)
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
