//! The sessions of this node. Each is a reader of its user's inbox, and the node admits it once the user's owner has.

use std::sync::Arc;

use ringpost_base::config::millis;
use ringpost_base::error::{CloseCode, ErrorCode, Outcome};
use ringpost_base::id::{Generation, NodeId, SessionId, StreamKey};
use ringpost_chat::{Message, Position, Resume};
use ringpost_protocol::client::presence::Clients;
use ringpost_protocol::client::{
    Close, Event, Outgoing, Shared, StoredMessage, StoredMessages, Welcome,
};
use ringpost_protocol::link::{Answer, Delivery, Envelope};

use super::readers::{Accepted, Departure, Reader, Readers, SentRegistration, tell_position};
use crate::limits::work;
use crate::subsystem::{Context, Effects, PeerRequest, Queued, Recovery, Response, SessionHandle};

/// The sessions of the users of one shard.
#[derive(Debug)]
pub struct Inboxes<S> {
    readers: Readers<Arc<S>>,
    effects: Effects<Effect<S>>,
}

/// A registration without a response yet.
pub type Awaited = SentRegistration;

/// What the inboxes want from others.
#[derive(Debug)]
pub enum Effect<S> {
    Request(PeerRequest<Awaited>),
    /// Give this to [`MemberSessions::registered`](super::MemberSessions::registered), which welcomes a new session.
    Registered(Registered<S>),
    /// Another node owns the session's user. The session should move there in a while.
    Guest(Arc<S>),
    /// Tell the client to move now, and call [`Inboxes::note_redirected`] if that was possible.
    Redirect(Arc<S>),
}

/// A session that the owner of its user has accepted, for the first time or again.
#[derive(Debug)]
pub struct Registered<S> {
    pub session: Arc<S>,
    /// Names the registration; see [`Inboxes::registration`].
    pub nonce: u64,
    /// When the session began, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// `None` if the client has had its welcome.
    pub welcome: Option<Outgoing>,
    /// Whether the user is a member of any room. `None` if the owner cannot tell, because the inbox is not served.
    pub has_rooms: Option<bool>,
}

impl<S: SessionHandle> Inboxes<S> {
    /// Creates the inboxes of a node in this generation.
    pub fn new(generation: Generation) -> Self {
        Self {
            readers: Readers::new(generation),
            effects: Effects::default(),
        }
    }

    pub fn next_effect(&mut self) -> Option<Effect<S>> {
        self.effects.pop()
    }

    /// Adds a session that reads its inbox after `resume`. Without that it gets only transient messages.
    pub fn open(&mut self, ctx: &Context<'_>, session: &Arc<S>, resume: Option<Resume>) {
        let (inbox, id) = (session.inbox(), session.id());
        self.readers
            .open(ctx, (inbox.clone(), id), Arc::clone(session), resume);
        self.register(ctx, inbox, id);
        if !ctx.is_mine(inbox) {
            self.effects.push(Effect::Guest(Arc::clone(session)));
        }
    }

    /// Removes a session, here and at its owner. Returns whether it was admitted, so that others may have heard of it.
    pub fn close(&mut self, ctx: &Context<'_>, session: &S) -> bool {
        let (inbox, id) = (session.inbox(), session.id());
        let was_admitted = self.readers.get(inbox, id).is_some_and(Reader::is_admitted);
        let request = self.readers.close(ctx, inbox, id);
        self.effects.extend(request.map(Effect::Request));
        was_admitted
    }

    /// Closes a session because a newer one of the same user replaces it.
    pub fn replace(&self, inbox: &StreamKey, id: SessionId) {
        if let Some(reader) = self.readers.get(inbox, id) {
            let reason = "replaced by a newer session";
            reader
                .handle
                .close(Close::new(CloseCode::Replaced.number(), reason));
        }
    }

    /// Begins to move a session to another node. [`Effect::Redirect`] follows when the owner knows.
    pub fn plan_move(&mut self, ctx: &Context<'_>, session: &S) {
        if let Some(reader) = self.readers.get_mut(session.inbox(), session.id()) {
            reader.departure = Departure::Planned;
            self.register(ctx, session.inbox(), session.id());
        }
    }

    /// Records that a client was told to move.
    pub fn note_redirected(&mut self, session: &S) {
        if let Some(reader) = self.readers.get_mut(session.inbox(), session.id()) {
            reader.departure = Departure::Told;
        }
    }

    /// Returns whether a session was told to move, or will be when its owner answers.
    pub fn is_moving(&self, session: &S) -> bool {
        let reader = self.readers.get(session.inbox(), session.id());
        reader.is_some_and(|reader| match reader.departure {
            Departure::Stays => false,
            Departure::Planned => !reader.is_registered(),
            Departure::Told => true,
        })
    }

    /// Registers the sessions whose users have another owner now.
    pub fn follow_owners(&mut self, ctx: &Context<'_>) {
        for (inbox, id) in self.readers.with_new_owner(ctx) {
            self.register(ctx, &inbox, id);
        }
    }

    /// Registers again at a peer, which may have forgotten all sessions.
    pub fn start_over_at(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        for (inbox, id) in self.readers.registered_at(peer) {
            self.register(ctx, &inbox, id);
        }
    }

    /// Repeats the registrations that have failed. `has_news` if partitions may have got an owner.
    pub fn tick(&mut self, ctx: &Context<'_>, has_news: bool) {
        let mut due = self.readers.take_due(ctx, has_news);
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

    /// Takes an owner's response to a registration.
    pub fn resume(&mut self, ctx: &Context<'_>, sent: &Awaited, response: &Response) {
        let Some(reader) = self.readers.awaiting(sent) else {
            return;
        };
        let (session, is_first) = (Arc::clone(&reader.handle), !reader.is_admitted());
        if response.outcome == Outcome::TooMany {
            ctx.counters.sessions_over_limit.inc();
            ctx.counters.handshakes_refused.inc();
            let message = "the user has as many sessions as are allowed";
            session.reject(ErrorCode::NotAllowed, message, CloseCode::TooManySessions);
            // Others have heard of a session that was admitted before, so that one ends like any other.
            if is_first {
                // The owner has not taken the session, and needs no request.
                drop(self.readers.close::<()>(ctx, &sent.key, sent.id));
            }
            return;
        }
        let has_gap = matches!(
            response.answer,
            Answer::Registered {
                recovered: Some(false),
                ..
            }
        );
        if is_first && has_gap && session.needs().recovery == Recovery::AllOrNothing {
            // The client recognises no repeats, and may have seen the messages that were acknowledged.
            reader.resume = Some(Resume::Unread);
            return self.register(ctx, &sent.key, sent.id);
        }
        if let Some(accepted) = self.readers.answered(ctx, sent, response) {
            self.accepted(ctx, session, accepted);
        }
    }

    fn accepted(&mut self, ctx: &Context<'_>, session: Arc<S>, accepted: Accepted) {
        let Some(reader) = self.readers.get_mut(session.inbox(), session.id()) else {
            return;
        };
        if reader.departure == Departure::Planned {
            self.effects.push(Effect::Redirect(Arc::clone(&session)));
        }
        if reader.resume == Some(Resume::Now) {
            // The inbox is not served. Other nodes may store messages meanwhile, and a later "now" would skip them.
            reader.resume = Some(Resume::Unread);
        }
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
            }
            Some((_, Some(false))) => {
                // Messages are missing. The client learns of the gap when it reconnects with its position.
                let reason = "reconnect with your position";
                session.close(Close::new(CloseCode::Restart.number(), reason));
                return;
            }
            Some((position, _)) => tell_position(ctx, session.inbox(), position, [&*session]),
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

    /// Gives stored messages to a session. Returns the outcome for the owner.
    pub fn take_delivery(&mut self, ctx: &Context<'_>, delivery: &Delivery) -> Outcome {
        let taken = self
            .readers
            .take_delivery(delivery, |session| session.has_space_for_inbox());
        let (reader, had) = match taken {
            Ok(taken) => taken,
            Err(outcome) => return outcome,
        };
        let epoch = delivery.position.epoch;
        let new = delivery
            .messages
            .iter()
            .filter(|(offset, _)| *offset > had.offset);
        let messages = new.map(|&(offset, ref message)| StoredMessage {
            position: Position { epoch, offset },
            message: message.clone(),
        });
        let messages: Vec<_> = messages.collect();
        let each = messages.iter().map(|stored| &stored.message);
        let (count, bytes) = (each.len() as u64, each.clone().map(Message::body_len).sum());
        let replayed = each
            .filter(|message| message.ts_ms < reader.since_ms)
            .count();
        if replayed > 0 {
            // The user has asked for these by connecting. New messages count for their senders.
            reader.handle.charge(work::of_stored(replayed, bytes));
        }
        let stream = delivery.key.clone();
        let stored = || Outgoing::Stored(Shared::new(StoredMessages { stream, messages }));
        let is_taken = count > 0 && reader.handle.push_paced(stored());
        ctx.counters.handed(u64::from(is_taken), count, bytes);
        Outcome::Done
    }

    /// Offers an envelope to the sessions of its user. Returns `Done` if one has taken it, `Busy` if they read too slowly, and
    /// else `Offline`.
    pub fn offer(&self, ctx: &Context<'_>, envelope: &Envelope) -> Outcome {
        let (mut takers, mut failure) = (0, Outcome::Offline);
        for session in self.sessions_of(&envelope.to) {
            match session.offer(&envelope.payload) {
                Queued::Yes => takers += 1,
                Queued::Dropped => failure = Outcome::Busy,
                Queued::Closed => {}
            }
        }
        ctx.counters
            .handed(takers, envelope.messages(), envelope.body_bytes());
        if takers > 0 { Outcome::Done } else { failure }
    }

    /// Returns all sessions with their start, in milliseconds since the Unix epoch. Those of one user follow each other.
    pub fn all(&self) -> impl Iterator<Item = (&Arc<S>, u64)> {
        self.readers
            .all()
            .map(|reader| (&reader.handle, reader.since_ms))
    }

    /// Like [`Self::all`], for one user.
    pub fn of(&self, inbox: &StreamKey) -> impl Iterator<Item = (&Arc<S>, u64)> {
        self.readers
            .of(inbox)
            .iter()
            .map(|reader| (&reader.handle, reader.since_ms))
    }

    /// Like [`Self::of`], without the sessions that read no stored messages. Those have no memberships either.
    pub(super) fn reading(&self, inbox: &StreamKey) -> impl Iterator<Item = (&Arc<S>, u64)> {
        let reading = self
            .readers
            .of(inbox)
            .iter()
            .filter(|reader| reader.resume.is_some());
        reading.map(|reader| (&reader.handle, reader.since_ms))
    }

    /// Returns the sessions of a user.
    pub fn sessions_of(&self, inbox: &StreamKey) -> impl Iterator<Item = &Arc<S>> {
        self.of(inbox).map(|(session, _)| session)
    }

    /// Returns whether a session is here, and is not closing.
    pub fn is_open(&self, inbox: &StreamKey, id: SessionId) -> bool {
        self.readers
            .get(inbox, id)
            .is_some_and(|reader| !reader.handle.is_closing())
    }

    /// Returns the number of a session's last registration, or `None` if it has ended.
    pub fn registration(&self, session: &S) -> Option<u64> {
        self.readers
            .get(session.inbox(), session.id())
            .map(Reader::nonce)
    }

    /// Returns the admitted sessions of a user, and lists as many as fit into `bytes_max` bytes.
    pub fn clients(&self, inbox: &StreamKey, bytes_max: u32) -> Clients {
        let readers = self.readers.of(inbox).iter();
        let open = readers.filter(|reader| reader.is_admitted() && !reader.handle.is_closing());
        let entries: Vec<_> = open.map(|reader| reader.handle.entry()).collect();
        let count = entries.len() as u64;
        Clients::new(count, count.min(1), entries, bytes_max)
    }
}
