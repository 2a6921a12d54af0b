//! Inbox delivery on the session's node.
//!
//! Each session is a reader of its user's inbox. In the normal case:
//!
//! 1. `open` registers the session with its user's owner, which may be this node.
//! 2. The owner accepts the registration, which *admits* the session, unless the user has too many
//!    sessions. `resume` handles the response and prepares the `welcome`.
//! 3. The owner pushes stored messages, and `handle_delivery` queues them in the session's outbox.
//! 4. If the user's owner changes, the session registers again from its current position.

use std::sync::Arc;

use ringpost_base::config::millis;
use ringpost_base::id::{Generation, NodeId};
use ringpost_chat::{Position, Resume};
use ringpost_common::error::{CloseCode, ErrorCode, Outcome};
use ringpost_common::id::{SessionId, StreamKey};
use ringpost_protocol::client::presence::Clients;
use ringpost_protocol::client::{
    Close, Event, Outgoing, Shared, StoredMessage, StoredMessages, Welcome,
};
use ringpost_protocol::link::{Delivery, Envelope, ReplyBody};

use super::readers::{Accepted, Departure, Reader, Readers, SentRegistration, send_position};
use crate::limits::work;
use crate::subsystem::{Context, Effects, PeerRequest, Queued, Recovery, Response, SessionHandle};

/// The local sessions of one shard's users.
#[derive(Debug)]
pub struct Inboxes<S> {
    readers: Readers<Arc<S>>,
    effects: Effects<Effect<S>>,
}

/// A registration that is awaiting its response.
pub type Pending = SentRegistration;

/// Actions for the router to perform on behalf of [`Inboxes`].
#[derive(Debug)]
pub enum Effect<S> {
    Request(PeerRequest<Pending>),
    /// Pass this to [`MemberSessions::registered`](super::MemberSessions::registered), which
    /// welcomes new sessions.
    Registered(Registered<S>),
    /// The session's user is owned by another node, so the session should eventually move there.
    Guest(Arc<S>),
    /// Redirect the client now, and call [`Inboxes::note_redirected`] on success.
    Redirect(Arc<S>),
}

/// A session whose registration or re-registration was accepted by its user's owner.
#[derive(Debug)]
pub struct Registered<S> {
    pub session: Arc<S>,
    /// Identifies the registration. See [`Inboxes::registration`].
    pub nonce: u64,
    /// When the session started, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The `welcome` to send, or `None` if the client has already received one.
    pub welcome: Option<Outgoing>,
    /// Whether the user is a member of any room. `None` if the inbox is unavailable, so that the
    /// owner cannot tell.
    pub has_rooms: Option<bool>,
}

impl<S: SessionHandle> Inboxes<S> {
    /// Creates an empty set of inboxes for a node running as `generation`.
    pub fn new(generation: Generation) -> Self {
        Self {
            readers: Readers::new(generation),
            effects: Effects::default(),
        }
    }

    pub fn next_effect(&mut self) -> Option<Effect<S>> {
        self.effects.pop()
    }

    /// Adds a session that reads its inbox starting from `resume`. With `None`, it receives only
    /// transient messages.
    pub fn open(&mut self, ctx: &Context<'_>, session: &Arc<S>, resume: Option<Resume>) {
        let inbox = session.inbox();
        let id = session.id();
        self.readers
            .open(ctx, (inbox.clone(), id), Arc::clone(session), resume);
        self.register(ctx, inbox, id);
        if !ctx.is_mine(inbox) {
            self.effects.push(Effect::Guest(Arc::clone(session)));
        }
    }

    /// Removes a session and unregisters it from its owner. Returns whether it had been admitted,
    /// in which case it may have been announced to others.
    pub fn close(&mut self, ctx: &Context<'_>, session: &S) -> bool {
        let inbox = session.inbox();
        let id = session.id();
        let was_admitted = self.readers.get(inbox, id).is_some_and(Reader::is_admitted);
        let request = self.readers.close(ctx, inbox, id);
        self.effects.extend(request.map(Effect::Request));
        was_admitted
    }

    /// Closes a session that is being replaced by a newer session of the same user.
    pub fn replace(&self, inbox: &StreamKey, id: SessionId) {
        if let Some(reader) = self.readers.get(inbox, id) {
            let reason = "replaced by a newer session";
            reader
                .handle
                .close(Close::new(CloseCode::Replaced.number(), reason));
        }
    }

    /// Starts moving a session to another node. [`Effect::Redirect`] follows once the owner has
    /// acknowledged the move.
    pub fn plan_move(&mut self, ctx: &Context<'_>, session: &S) {
        if let Some(reader) = self.readers.get_mut(session.inbox(), session.id()) {
            reader.departure = Departure::Planned;
            self.register(ctx, session.inbox(), session.id());
        }
    }

    /// Records that the client has been redirected.
    pub fn note_redirected(&mut self, session: &S) {
        if let Some(reader) = self.readers.get_mut(session.inbox(), session.id()) {
            reader.departure = Departure::Redirected;
        }
    }

    /// Returns whether a session has been redirected, or will be once its owner responds.
    pub fn is_moving(&self, session: &S) -> bool {
        let reader = self.readers.get(session.inbox(), session.id());
        reader.is_some_and(|reader| match reader.departure {
            Departure::Staying => false,
            Departure::Planned => !reader.is_registered(),
            Departure::Redirected => true,
        })
    }

    /// Re-registers the sessions whose users have a new owner.
    pub fn follow_owners(&mut self, ctx: &Context<'_>) {
        for (inbox, id) in self.readers.with_new_owner(ctx) {
            self.register(ctx, &inbox, id);
        }
    }

    /// Re-registers sessions with `peer`, which may have lost all its registrations.
    pub fn resync_with(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        for (inbox, id) in self.readers.registered_at(peer) {
            if let Some(reader) = self.readers.get_mut(&inbox, id) {
                reader.has_lapsed = true;
            }
            self.register(ctx, &inbox, id);
        }
    }

    /// Retries failed registrations. Set `owners_changed` if any partition may have gained an
    /// owner.
    pub fn tick(&mut self, ctx: &Context<'_>, owners_changed: bool) {
        let mut due = self.readers.take_due(ctx, owners_changed);
        let wants_positions = |session: &Arc<S>| session.needs().recovery == Recovery::AllOrNothing;
        due.extend(self.readers.next_quiet(ctx, wants_positions));
        for (inbox, id) in due {
            self.register(ctx, &inbox, id);
        }
    }

    fn register(&mut self, ctx: &Context<'_>, inbox: &StreamKey, id: SessionId) {
        let Some(requests) = self.readers.register(ctx, inbox, id) else {
            return;
        };
        if let Some(unregister) = requests.unregister {
            self.effects.push(Effect::Request(unregister));
            if let Some(reader) = self.readers.get(inbox, id).filter(|_| !ctx.is_mine(inbox)) {
                self.effects.push(Effect::Guest(Arc::clone(&reader.handle)));
            }
        }
        self.effects.push(Effect::Request(requests.register));
    }

    /// Handles the owner's response to a registration.
    pub fn resume(&mut self, ctx: &Context<'_>, sent: &Pending, response: &Response) {
        let Some(reader) = self.readers.awaiting(sent) else {
            return;
        };
        let session = Arc::clone(&reader.handle);
        let is_first = !reader.is_admitted();
        if response.outcome == Outcome::TooMany {
            ctx.counters.sessions_over_limit.inc();
            ctx.counters.handshakes_rejected.inc();
            let message = "the user already has as many sessions as allowed";
            session.reject(ErrorCode::NotAllowed, message, CloseCode::TooManySessions);
            // A session that was admitted earlier has been announced, so it must go through the
            // normal close path.
            if is_first {
                // The owner never added the session, so there is nothing to unregister.
                drop(self.readers.close::<()>(ctx, &sent.key, sent.id));
            }
            return;
        }
        let has_gap = matches!(
            response.body,
            ReplyBody::Registered {
                recovered: Some(false),
                ..
            }
        );
        if is_first && has_gap && session.needs().recovery == Recovery::AllOrNothing {
            // This client cannot detect duplicates, and may already have seen the acknowledged
            // messages.
            reader.resume = Some(Resume::Unread);
            return self.register(ctx, &sent.key, sent.id);
        }
        if let Some(accepted) = self.readers.handle_response(ctx, sent, response) {
            self.handle_accepted(ctx, session, accepted);
        }
    }

    fn handle_accepted(&mut self, ctx: &Context<'_>, session: Arc<S>, accepted: Accepted) {
        let Some(reader) = self.readers.get_mut(session.inbox(), session.id()) else {
            return;
        };
        if reader.departure == Departure::Planned {
            self.effects.push(Effect::Redirect(Arc::clone(&session)));
        }
        // The first registration produces the `welcome`. Later ones report a gap or a new position.
        let mut welcome = None;
        match accepted.start {
            start if accepted.is_first && !session.is_welcomed() => {
                let limits = &ctx.settings.limits;
                let event = Event::Welcome(Box::new(Welcome {
                    user: session.user().clone(),
                    session: session.id(),
                    node: ctx.me().clone(),
                    start,
                    heartbeat_ms: millis(limits.heartbeat_interval),
                    message_bytes_max: limits.message_bytes_max,
                    dedupe_window_ms: millis(ctx.settings.inbox.dedupe_window),
                    expires_at: session.renews_at(),
                }));
                welcome = Some(event.into());
                // A client cannot have missed anything before its welcome.
                reader.has_lapsed = false;
            }
            Some((_, Some(false))) => {
                // Messages were lost. The client discovers the gap when it reconnects with its
                // position.
                let reason = "reconnect with your position";
                session.close(Close::new(CloseCode::Restart.number(), reason));
                return;
            }
            Some((position, _)) => send_position(ctx, session.inbox(), position, [&*session]),
            None => {}
        }
        self.effects.push(Effect::Registered(Registered {
            session,
            nonce: reader.nonce(),
            since_ms: reader.since_ms,
            welcome,
            has_rooms: accepted.start.map(|_| accepted.checks_members),
        }));
    }

    /// Passes stored messages to a session. Returns the outcome to report to the owner.
    pub fn handle_delivery(&mut self, ctx: &Context<'_>, delivery: &Delivery) -> Outcome {
        let result = self
            .readers
            .handle_delivery(delivery, |session| session.has_space_for_inbox());
        let (reader, previous) = match result {
            Ok(accepted) => accepted,
            Err(outcome) => return outcome,
        };
        let epoch = delivery.position.epoch;
        let messages: Vec<_> = delivery
            .messages
            .iter()
            .filter(|(offset, _)| *offset > previous.offset)
            .map(|&(offset, ref message)| StoredMessage {
                position: Position { epoch, offset },
                message: message.clone(),
            })
            .collect();
        let count = messages.len() as u64;
        let bytes: usize = messages
            .iter()
            .map(|stored| stored.message.body_len())
            .sum();
        let replayed = messages
            .iter()
            .filter(|stored| stored.message.ts_ms < reader.since_ms)
            .count();
        if replayed > 0 {
            // The user requested these by connecting. New messages are charged to their senders.
            reader.handle.charge(work::read_cost(replayed, bytes));
        }
        let stream = delivery.key.clone();
        let stored = || Outgoing::Stored(Shared::new(StoredMessages { stream, messages }));
        let is_queued = count > 0 && reader.handle.push_paced(stored());
        ctx.counters
            .record_delivered(u64::from(is_queued), count, bytes);
        Outcome::Done
    }

    /// Offers an envelope to its recipient's local sessions. Returns `Done` if any of them queued
    /// it, `Busy` if they are too slow, and `Offline` otherwise.
    pub fn offer(&self, ctx: &Context<'_>, envelope: &Envelope) -> Outcome {
        let mut recipients = 0;
        let mut failure = Outcome::Offline;
        for session in self.sessions_of(&envelope.to) {
            match session.offer(&envelope.payload) {
                Queued::Yes => recipients += 1,
                Queued::Dropped => failure = Outcome::Busy,
                Queued::Closed => {}
            }
        }
        ctx.counters
            .record_delivered(recipients, envelope.messages(), envelope.body_bytes());
        if recipients > 0 {
            Outcome::Done
        } else {
            failure
        }
    }

    /// Returns every session with its start time, in milliseconds since the Unix epoch. A user's
    /// sessions are adjacent.
    pub fn all(&self) -> impl Iterator<Item = (&Arc<S>, u64)> {
        self.readers
            .all()
            .map(|reader| (&reader.handle, reader.since_ms))
    }

    /// Like [`Self::all`], but for a single user.
    pub fn of(&self, inbox: &StreamKey) -> impl Iterator<Item = (&Arc<S>, u64)> {
        self.readers
            .of(inbox)
            .iter()
            .map(|reader| (&reader.handle, reader.since_ms))
    }

    /// Like [`Self::of`], but omits sessions that do not read stored messages. Such sessions do not
    /// track memberships either.
    pub(super) fn with_stored_messages(
        &self,
        inbox: &StreamKey,
    ) -> impl Iterator<Item = (&Arc<S>, u64)> {
        self.readers
            .of(inbox)
            .iter()
            .filter(|reader| reader.resume.is_some())
            .map(|reader| (&reader.handle, reader.since_ms))
    }

    /// Returns a user's local sessions.
    pub fn sessions_of(&self, inbox: &StreamKey) -> impl Iterator<Item = &Arc<S>> {
        self.of(inbox).map(|(session, _)| session)
    }

    /// Returns whether a session exists on this node and is not closing.
    pub fn is_open(&self, inbox: &StreamKey, id: SessionId) -> bool {
        self.readers
            .get(inbox, id)
            .is_some_and(|reader| !reader.handle.is_closing())
    }

    /// Returns the nonce of a session's latest registration, or `None` if the session has closed.
    pub fn registration(&self, session: &S) -> Option<u64> {
        self.readers
            .get(session.inbox(), session.id())
            .map(Reader::nonce)
    }

    /// Reports, once, that a session was out of touch with its user's owner before the registration
    /// with `nonce`. Returns the session's start time, in milliseconds since the Unix epoch, or
    /// `None` if it was not out of touch or has since registered again.
    pub(super) fn take_lapse(&mut self, session: &S, nonce: u64) -> Option<u64> {
        let reader = self.readers.get_mut(session.inbox(), session.id())?;
        let has_lapsed = reader.nonce() == nonce && std::mem::take(&mut reader.has_lapsed);
        has_lapsed.then_some(reader.since_ms)
    }

    /// Counts a user's admitted sessions, and lists as many as fit in `bytes_max`.
    pub fn clients(&self, inbox: &StreamKey, bytes_max: u32) -> Clients {
        let open = self
            .readers
            .of(inbox)
            .iter()
            .filter(|reader| reader.is_admitted() && !reader.handle.is_closing());
        let entries: Vec<_> = open.map(|reader| reader.handle.entry()).collect();
        let count = entries.len() as u64;
        Clients::new(count, count.min(1), entries, bytes_max)
    }
}
