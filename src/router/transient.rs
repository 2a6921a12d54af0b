//! Transient messages (`qos` 0) and notices, which are delivered at once or not at all.
//!
//! An envelope travels to the owner of its stream, and from there to the other nodes that have readers.

use std::sync::Arc;
use std::time::Instant;

use super::outbox::Queued;
use super::receipts::why_transient;
use super::session::Session;
use super::state::Router;
use super::state::held::Held;
use super::state::origin::Origin;
use super::state::peer_link::PeerLink;
use super::state::senders::{GuestCopies, PendingReceipt, TransientSender};
use super::state::topology::Topology;
use crate::error::{ErrorCode, Outcome};
use crate::id::{NodeId, StreamKey, UserId};
use crate::inspect::{ActivityKind, Observation};
use crate::link::Contents;
use crate::link::{Envelope, HOPS_MAX, Request, Traced};
use crate::protocol::{Recipient, SendRequest, Shared, TransientMessages};
use crate::ring::PartitionId;
use crate::store::{Meta, SendCondition};
use crate::util::lock::locked;
use crate::util::trace::TraceContext;

impl Router {
    /// Returns a single transient message, accepted now.
    fn transient(
        &self,
        from: &UserId,
        to: Recipient,
        id: &str,
        meta: Meta<'_>,
        body: &str,
    ) -> Shared<TransientMessages> {
        let mut messages = TransientMessages::new(from.clone(), to, self.clock.unix_ms());
        messages.push_with(id, meta, body);
        (self.observer).show_each(
            ActivityKind::Sent,
            &Observation::default(),
            messages.messages(),
        );
        Shared::new(messages)
    }

    /// Sends a backend's `qos` 0 message.
    pub(super) fn route_for_backend(
        &self,
        from: &UserId,
        to: &StreamKey,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
        pending: Box<PendingReceipt>,
    ) {
        let (recipient, meta) = (Recipient::Stream(to.clone()), send.meta.view());
        let message = self.transient(from, recipient, &send.id, meta, &send.body);
        let sender = TransientSender::Backend {
            pending,
            message: message.clone(),
            taken: self.clock.now(),
        };
        let envelope = Envelope {
            trace: trace.map(|context| {
                let id = Box::from(&*send.id);
                Box::new(Traced { context, id })
            }),
            ..Envelope::new(to.clone(), Contents::Messages(message))
        };
        self.route(envelope, Some(sender));
    }

    /// Delivers an envelope to the sessions here, or forwards it to the next node.
    pub(super) fn route(&self, envelope: Envelope, sender: Option<TransientSender>) {
        self.route_until(envelope, sender, None);
    }

    /// Like [`Self::route`], for a message that has waited before, and may do so `until` then.
    pub(super) fn route_until(
        &self,
        envelope: Envelope,
        sender: Option<TransientSender>,
        until: Option<Instant>,
    ) {
        let topology = self.topology.load();
        let partition = topology.view.partition(envelope.to.as_str());
        let owner = topology.link_to_owner(partition);
        let Some(owner) = owner.filter(|_| !envelope.to_guests) else {
            if let Some((envelope, sender)) = self.hold(partition, envelope, sender, until) {
                self.deliver(&topology, partition, &envelope, sender);
            }
            return;
        };
        if envelope.hops > 0 {
            self.counters.strays.add_many(envelope.messages());
        }
        self.forward(Some(owner), envelope, sender);
    }

    fn forward(
        &self,
        link: Option<&Arc<PeerLink>>,
        mut envelope: Envelope,
        mut sender: Option<TransientSender>,
    ) {
        let (messages, bytes, to_guests) = (
            envelope.messages(),
            envelope.body_bytes(),
            envelope.to_guests,
        );
        if let Some(link) = link.filter(|_| envelope.hops < HOPS_MAX) {
            envelope.hops += 1;
            let origin = sender.map(Origin::Transient);
            match link.push(Request::Envelope(envelope), origin, self.deadline()) {
                Ok(()) => return self.counters.sent_on(messages, bytes),
                Err(unsent) => sender = unsent.and_then(Origin::into_transient),
            }
        }
        if sender.is_none() && !to_guests {
            self.error_of(Outcome::Unreachable, messages);
            (self.counters.refusals(ErrorCode::Unreachable)).add_many(messages);
        }
        self.settle_here(sender, Outcome::Unreachable);
    }

    /// Delivers an envelope to the stream's subscribers on this node. The owner also sends it to those on other nodes.
    fn deliver(
        &self,
        topology: &Topology,
        partition: PartitionId,
        envelope: &Envelope,
        mut sender: Option<TransientSender>,
    ) {
        if let Some(traced) = &envelope.trace {
            self.log_trace(partition, &traced.context, &traced.id);
        }
        let (to, to_guests) = (&envelope.to, envelope.to_guests);
        let (mut handed, mut nodes, messages) = (0, Vec::new(), envelope.messages());
        let (mut here, mut unaware) = (Outcome::Offline, Vec::new());
        {
            let shard = &mut **locked(self.mutex_of(partition));
            // The copy of a node without a majority may lack changes of members.
            let served = (shard.streams.of(partition).served()).filter(|_| !self.is_cut_off());
            if let (false, Contents::Messages(messages)) = (to_guests, &envelope.payload) {
                let refusal = match served {
                    Some((copy, _)) => {
                        (!copy.meets(to, || messages.from.clone(), envelope.condition))
                            .then_some(Outcome::NotAllowed)
                    }
                    None => (envelope.condition == SendCondition::Writer)
                        .then_some(Outcome::Unreachable),
                };
                if let Some(outcome) = refusal {
                    return self.settle_or_count(envelope, sender, outcome);
                }
            }
            let lacks_members = to.is_room() && served.is_none();
            let misses_removal =
                |node: &NodeId| lacks_members || shard.directory.misses_removal(to, node);
            for reader in shard.directory.readers(to) {
                // The listeners of a room may get the message later, so the room takes the sender and answers it then.
                if let Some(session) = &reader.session {
                    match session.offer_payload(&envelope.payload, &self.counters) {
                        Queued::Yes => handed += 1,
                        Queued::Dropped => here = Outcome::Busy,
                        Queued::Closed => {}
                    }
                    continue;
                }
                let is_unaware = !to_guests && misses_removal(&self.me);
                let guarded = is_unaware.then(|| Envelope {
                    skips_members: true,
                    ..envelope.clone()
                });
                let envelope = guarded.as_ref().unwrap_or(envelope);
                if !self.post_transient(&mut shard.rooms, envelope, &mut sender) {
                    // The room was full. Do not forward the message, because the sender may repeat it.
                    return;
                }
            }
            if !to_guests {
                nodes = shard.directory.guest_nodes(to);
                unaware = nodes
                    .iter()
                    .filter(|node| misses_removal(node))
                    .cloned()
                    .collect();
            }
        }
        self.counters
            .handed(handed, messages, envelope.body_bytes());
        // A message to a room counts as sent even if the room is empty.
        let sent = handed > 0 || to.is_room();
        let outcome = if sent || !nodes.is_empty() {
            Outcome::Done
        } else if to_guests || self.owners.is_ready(partition) {
            here
        } else {
            // Other nodes may have sessions that they have not registered here yet.
            Outcome::Unreachable
        };
        // If a session here has the message, the receipt does not depend on the guests.
        if sent || nodes.is_empty() {
            self.settle_or_count(envelope, sender.take(), outcome);
        }
        let copies = sender.map(|sender| {
            let sent = self.clock.now();
            Arc::new(GuestCopies::new(nodes.len(), here, sender, sent))
        });
        for node in &nodes {
            let mut copy = envelope.clone();
            copy.to_guests = true;
            copy.skips_members = unaware.contains(node);
            let sender = copies.clone().map(TransientSender::Guests);
            self.forward(topology.link(node), copy, sender);
        }
    }

    /// Reports an outcome to the sender. Without one, the owner counts a failure and takes note of it.
    fn settle_or_count(
        &self,
        envelope: &Envelope,
        sender: Option<TransientSender>,
        outcome: Outcome,
    ) {
        if let (None, false, Contents::Messages(it)) =
            (&sender, envelope.to_guests, &envelope.payload)
            && let Some(code) = self.error_of(outcome, it.count())
        {
            self.observer
                .refused_without_receipt(it, code, why_transient(outcome, code));
        }
        self.settle_here(sender, outcome);
    }

    /// Lets a message wait if readers of its stream may be missing. Returns the message if it must not wait. `until` is
    /// the end of its wait if it has waited before.
    pub(super) fn hold(
        &self,
        partition: PartitionId,
        envelope: Envelope,
        sender: Option<TransientSender>,
        until: Option<Instant>,
    ) -> Option<(Envelope, Option<TransientSender>)> {
        let to = &envelope.to;
        // A user who is online may get the message at once, but a room may have listeners everywhere.
        let has_reader = || !to.is_room() && self.shard(to).directory.is_read(to);
        if envelope.to_guests || self.owners.is_ready(partition) || has_reader() {
            return Some((envelope, sender));
        }
        let now = self.clock.now();
        // The sender's node waits for the whole timeout.
        let until = until.unwrap_or(now + self.config.node.limits.request_timeout / 2);
        let refused = self.held.push(
            Held {
                envelope,
                sender,
                until,
            },
            now,
        );
        refused.map(|it| (it.envelope, it.sender))
    }

    /// Tries again to deliver the messages that wait.
    pub(super) fn route_held(&self) {
        for held in self.held.take() {
            self.route_until(held.envelope, held.sender, Some(held.until));
        }
    }

    /// Gives the messages that wait an outcome, because the node stops.
    pub(super) fn abandon_held(&self) {
        for held in self.held.take() {
            self.settle_here(held.sender, Outcome::Unreachable);
        }
    }

    /// Queues a message of the program for one session, without storing it. Returns whether the session took it.
    pub(crate) fn say(&self, session: &Session, from: &UserId, id: &str, body: &str) -> bool {
        let message = self.transient(from, session.user().into(), id, Meta::default(), body);
        let taken = session.offer(&message, &self.counters) == Queued::Yes;
        self.counters.handed(u64::from(taken), 1, body.len());
        taken
    }

    /// Sends a message to every session in the cluster. Deliveries are not confirmed.
    pub(super) fn broadcast(&self, from: &UserId, id: &str, meta: Meta<'_>, body: &str) {
        let message = self.transient(from, Recipient::Everyone, id, meta, body);
        for link in self.topology.load().links() {
            let request = Request::Broadcast(message.clone());
            // Nodes without a connection miss the message.
            if link.is_connected() && link.push(request, None, self.deadline()).is_ok() {
                self.counters.sent_on(1, body.len());
            }
        }
        self.take_broadcast(&message);
    }

    /// Sends a message to every session of this node.
    pub(super) fn take_broadcast(&self, messages: &Shared<TransientMessages>) {
        for shard in &self.shards {
            let shard = locked(shard);
            let sessions = shard.directory.sessions();
            let offer =
                |session: &&Arc<Session>| session.offer(messages, &self.counters) == Queued::Yes;
            let taken = sessions.filter(offer).count();
            self.counters
                .handed(taken as u64, messages.count(), messages.body_bytes());
        }
    }
}
