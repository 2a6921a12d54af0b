//! The readers of streams: sessions that read an inbox, and the listeners of a room on one node together. A reader is
//! registered at the owner of its stream, which keeps it as a subscriber and sends it the messages. If this node is the
//! owner, the same requests are handled at once, without a link.

use std::sync::Arc;
use std::time::Duration;

use super::session::{Recovery, Session};
use super::state::Router;
use super::state::origin::Origin;
use super::state::shard::{Shard, listeners_moved, room_at};
use crate::config::AtSessionLimit;
use crate::error::{CloseCode, ErrorCode, Outcome};
use crate::id::{NodeId, SessionId, StreamKey};
use crate::link::{Answer, Registration, Request};
use crate::partition::Context;
use crate::protocol::room::Start;
use crate::protocol::{Event, Outgoing, Reason};
use crate::runtime::random;
use crate::store::Resume;
use crate::subscriptions::directory::{Progress, Subscriber};
use crate::util::lock::locked;

/// Clients that are told to move do so at random moments within this time, in milliseconds.
const MOVE_SPREAD_MS: u64 = 1000;

impl Router {
    /// Removes a reader of this node, here and at the owner of its stream.
    pub(super) fn close_reader(&self, shard: &mut Shard, key: &StreamKey, id: SessionId) {
        if let Some(owner) = shard.directory.close(key, id) {
            self.unregister_at(shard, &owner, key, id);
        }
    }

    /// Registers a reader at the owner of its stream, and removes it at the former owner. The caller holds the shard's
    /// lock, so each owner gets both requests in the right order.
    pub(super) fn register(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        key: &StreamKey,
        id: SessionId,
    ) {
        let owner = owner_of(ctx, key);
        let Some((registration, former)) = shard.directory.registration(key, id, owner) else {
            return;
        };
        if let Some(former) = former {
            self.unregister_at(shard, &former, key, id);
            let reader = shard.directory.reader_mut(key, id);
            if *owner != self.me
                && let Some(session) = reader.and_then(|reader| reader.session.as_ref())
            {
                // The session has to move to the new owner.
                self.queue_guest(session);
            }
        }
        let nonce = registration.nonce;
        let (outcome, answer) = if *owner == self.me {
            self.register_subscriber(shard, ctx, owner, registration)
        } else {
            let origin = Origin::Registration {
                key: key.clone(),
                id,
                nonce,
            };
            // Queue nothing without a connection, because a new one starts with the registration of all readers.
            let request = Request::Register(registration);
            if self.push_to(owner, request, Some(origin)).is_ok() {
                return;
            }
            (Outcome::Unreachable, Answer::None)
        };
        self.registered(shard, ctx, key, (id, nonce), outcome, &answer);
        self.deliver_stored(shard, ctx, key);
    }

    /// Removes a reader at an owner of its stream.
    fn unregister_at(
        &self,
        shard: &mut Shard,
        owner: &NodeId,
        key: &StreamKey,
        session: SessionId,
    ) {
        let key = key.clone();
        if *owner == self.me {
            Self::unregister(shard, owner, key, session);
        } else {
            // If the request is lost, the owner keeps the subscriber until the next connection.
            let _ = self.push_to(owner, Request::Unregister(key, session), None);
        }
    }

    /// Removes a subscriber whose reader has ended. A room may have waited for it.
    pub(super) fn unregister(shard: &mut Shard, node: &NodeId, key: StreamKey, session: SessionId) {
        shard.directory.unregister(&key, node, session);
        if key.is_room() {
            shard.to_deliver.insert(key);
        }
    }

    /// Registers a reader of any node, if this node owns its stream. While the partition waits, the outcome is `Done` without
    /// a position.
    pub(super) fn register_subscriber(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        node: &NodeId,
        it: Registration,
    ) -> (Outcome, Answer) {
        let (key, session) = (it.key, it.session);
        if !ctx.is_mine(&key) {
            shard.streams.note_refused_reader(ctx);
            return (Outcome::NotOwner, Answer::None);
        }
        let mut known = shard.directory.subscribers(&key).iter();
        let is_known = known.any(|known| known.session == session && known.node == *node);
        if it.new && !key.is_room() && !is_known {
            // The limit can be checked exactly only when all sessions have registered. One that is open already cannot wait for that.
            if !it.is_admitted && !ctx.may_serve(&key) {
                return (Outcome::Busy, Answer::None);
            }
            if !self.has_place(shard, ctx, &key) {
                return (Outcome::TooMany, Answer::None);
            }
        }
        let (mut progress, mut reply) = (None, (Outcome::Done, Answer::None));
        if let Some(resume) = it.resume {
            let resumed = shard.streams.subscribe(ctx, &key, resume, !it.new);
            if resumed == Err(Outcome::Busy) {
                shard.streams.refresh(ctx, &key);
            }
            match (resumed, shard.streams.served(ctx, &key)) {
                (Ok(resumed), Some(served)) => {
                    let recovered = resumed.recovered;
                    let (begun, checks_members) = if key.is_room() {
                        let members = shard.streams.members_of(ctx, &served, &key);
                        Progress::in_room(resumed, resume, (&served, &key), members.as_ref())
                    } else {
                        (
                            Progress::new(resumed, &served, &key),
                            served.copy.count_live(&key) > 0,
                        )
                    };
                    reply.1 = Answer::Registered {
                        position: begun.confirmed(),
                        recovered,
                        checks_members,
                    };
                    progress = Some(begun);
                }
                // In both cases the reader registers again. Until then it gets only transient messages, and its user is online.
                (Err(Outcome::Unreachable), _) => {}
                (Ok(_) | Err(Outcome::Busy), _)
                    if !it.new || (is_known || it.is_admitted) && !key.is_room() =>
                {
                    reply.0 = Outcome::Busy;
                }
                (resumed, _) => return (resumed.err().unwrap_or(Outcome::Busy), Answer::None),
            }
            if progress.is_none() && key.is_room() {
                shard.await_listeners(ctx.now, key.clone());
            }
        }
        let subscriber = Subscriber {
            node: node.clone(),
            session,
            nonce: it.nonce,
            since_ms: it.since_ms,
            leaving_until: ctx.now + Duration::from_millis(it.leaving_ms),
            progress,
        };
        shard.directory.register(&key, subscriber);
        reply
    }

    /// Returns whether a user may have one more session. To make that possible, the oldest session may be closed.
    fn has_place(&self, shard: &mut Shard, ctx: &Context<'_>, inbox: &StreamKey) -> bool {
        let limits = &self.config.node.limits;
        let mut sessions = self.open_sessions(shard, inbox);
        // A session that was told to move may itself be replaced by the new one.
        sessions.retain(|it| it.leaving_until <= ctx.now);
        if sessions.len() < limits.sessions_per_user_max {
            return true;
        }
        let first = sessions.into_iter().min_by_key(|it| it.since_ms);
        let (Some(first), StreamKey::Inbox(user), AtSessionLimit::ReplaceOldest) =
            (first, inbox, limits.at_session_limit)
        else {
            return false;
        };
        self.counters.sessions_replaced.add();
        let (node, session) = (first.node.clone(), first.session);
        let request = Request::Replace(user.clone(), session);
        if node == self.me {
            shard.replace_session(inbox, session);
        } else if self.push_to(&node, request, None).is_err() {
            // The user has one session too many until that session ends.
            return true;
        }
        shard.directory.unregister(inbox, &node, session);
        true
    }

    /// Returns the sessions of a user on all nodes, without those that are closing here.
    pub(super) fn open_sessions<'s>(
        &self,
        shard: &'s Shard,
        inbox: &StreamKey,
    ) -> Vec<&'s Subscriber> {
        let readers = shard.directory.readers(inbox);
        let is_open = |it: &&Subscriber| {
            let reader = readers.iter().find(|reader| reader.id == it.session);
            let session = reader.and_then(|reader| reader.session.as_ref());
            it.node != self.me || session.is_some_and(|session| !session.outbox().is_closing())
        };
        let all = shard.directory.subscribers(inbox);
        all.iter().filter(is_open).collect()
    }

    /// Handles an owner's answer to a registration.
    pub(super) fn registered(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        key: &StreamKey,
        (id, nonce): (SessionId, u64),
        outcome: Outcome,
        answer: &Answer,
    ) {
        let reader = shard.directory.reader_mut(key, id);
        let Some(reader) = reader.filter(|it| !it.registered && it.nonce == nonce) else {
            return;
        };
        let (session, is_new) = (reader.session.clone(), !reader.is_admitted);
        let is_waiting = outcome == Outcome::Done
            && reader.resume.is_some()
            && !matches!(answer, Answer::Registered { .. });
        reader.is_waiting = is_waiting;
        match outcome {
            Outcome::Done => {}
            Outcome::TooMany => {
                if let Some(session) = session {
                    self.counters.sessions_over_limit.add();
                    self.counters.handshakes_refused.add();
                    let message = "the user has as many sessions as are allowed";
                    session.refuse(ErrorCode::NotAllowed, message, CloseCode::TooManySessions);
                }
                // Others have heard of a session that has waited, so it ends like any other.
                if is_new {
                    shard.directory.close(key, id);
                }
                return;
            }
            _ => {
                shard.directory.unregistered.insert((key.clone(), id));
                return;
            }
        }
        if is_new
            && let Answer::Registered {
                recovered: Some(false),
                ..
            } = answer
            && (session.as_ref()).is_some_and(|it| it.recovery == Recovery::AllOrNothing)
        {
            // The client may have seen the messages that were acknowledged.
            reader.resume = Some(Resume::Unread);
            return self.register(shard, ctx, key, id);
        }
        (reader.registered, reader.is_admitted) = (!is_waiting, true);
        reader.new &= is_waiting;
        if let (Some(session), Some(false)) = (&session, reader.leaving) {
            reader.leaving = Some(self.redirect(session));
        }
        let (mut start, mut has_members, before) = (None, false, reader.resume);
        if let Answer::Registered {
            position,
            recovered,
            checks_members,
            ..
        } = *answer
        {
            has_members = checks_members;
            start = Some((position, recovered));
            reader.resume = Some(Resume::After(position));
        }
        if is_waiting {
            // Other nodes may store messages during the wait, and a later "now" would skip them.
            if session.is_some() && before == Some(Resume::Now) {
                reader.resume = Some(Resume::Unread);
            }
            shard.directory.wait(ctx.partition(key), key, id);
        }
        let has_gap = matches!(start, Some((_, Some(false))));
        match session {
            Some(session) if is_new && session.outbox().is_held() => {
                self.admit_session(shard, &session, start, has_members);
            }
            // The client learns of the gap when it reconnects with its position.
            Some(session) if has_gap => {
                let reason = "reconnect with your position";
                session.outbox().finish(CloseCode::Restart, reason);
            }
            Some(session) => {
                send_position(ctx, key, start, [&session]);
                if has_members {
                    self.find_rooms(shard, &session, None);
                } else if start.is_some() {
                    session.note_index_read();
                }
            }
            None => self.room_registered(shard, ctx, key, before, answer),
        }
        if let StreamKey::Room(room) = key {
            self.settle_room(shard, ctx, room, None);
        }
    }

    /// Gives a session its `welcome`, and tells others of it. `start` is `None` if it has no inbox, or that is not served.
    fn admit_session(
        &self,
        shard: &mut Shard,
        session: &Arc<Session>,
        start: Option<Start>,
        has_members: bool,
    ) {
        let welcome = Some(session.welcome(&self.me, &self.config.node.limits, start));
        if has_members {
            // A full node refuses most sessions here, before anybody has heard of them.
            if !self.admit_member(session) {
                return;
            }
            self.find_rooms(shard, session, welcome);
        } else {
            // Only an owner that serves the inbox knows that the user has no rooms.
            if start.is_some() {
                session.note_index_read();
            }
            if !session.outbox().open(welcome) {
                return;
            }
        }
        self.emit_connected(session);
        self.announce_session(shard, session, true);
    }

    /// Lets the listeners of a room go on from the owner's answer to a registration at `before`.
    fn room_registered(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        key: &StreamKey,
        before: Option<Resume>,
        answer: &Answer,
    ) {
        let (
            StreamKey::Room(name),
            &Answer::Registered {
                position,
                recovered,
                checks_members,
            },
        ) = (key, answer)
        else {
            return;
        };
        if let Some(before) = before {
            listeners_moved(&mut shard.rooms, key, before, position);
        }
        let before = before.and_then(Resume::position);
        // Listeners that are live before this node has a position have joined while the room waited. Others may have stored
        // messages since then, and nobody can tell which.
        let without_position = room_at(&mut shard.rooms, key).filter(|_| before.is_none());
        let has_late_start = without_position.is_some_and(|room| {
            // The last room of a list may have ended a `join` since this room was looked at.
            room.let_in_without_past(|ticket, _| ticket.let_in(None));
            room.live().next().is_some()
        });
        if recovered == Some(false) || has_late_start {
            self.room_has_gap(&shard.rooms, key);
        } else if let Some(room) = room_at(&mut shard.rooms, key).filter(|it| it.is_quiet()) {
            let sessions = room.live().map(|(session, _)| session);
            send_position(ctx, key, Some((position, recovered)), sessions);
        } else if before.is_some_and(|it| it.epoch != position.epoch) {
            // Followers learn of the new owner from their position, but messages still wait before it.
            self.offer_gap(shard, name);
        }
        if let Some(room) = room_at(&mut shard.rooms, key).filter(|_| checks_members) {
            room.doubt_all(Some(position));
        }
    }

    /// Makes all readers of the partitions that this node has begun to serve register again. Also registers the readers
    /// of this node whose registration has failed.
    pub(super) fn serve_opened(&self, shard: &mut Shard, ctx: &Context<'_>) {
        let opened = std::mem::take(&mut shard.streams.opened);
        for &partition in &opened {
            let mut walk = locked(&self.conversations.walk);
            walk.opened(ctx.now, partition);
            let copy = shard.streams.of(partition).copy();
            if copy.is_some_and(|it| it.history().follows_loss()) {
                walk.lost.insert(partition);
            }
        }
        if !opened.is_empty() {
            let is_opened = |key: &StreamKey| opened.contains(&ctx.partition(key));
            for key in shard.directory.subscribed(is_opened) {
                for subscriber in shard.directory.subscribers_mut(&key) {
                    if let Some(progress) = &mut subscriber.progress {
                        progress.is_outdated = true;
                    }
                }
                self.deliver_stored(shard, ctx, &key);
            }
        }
        for (key, id) in std::mem::take(&mut shard.directory.unregistered) {
            let reader = shard.directory.reader_mut(&key, id);
            if reader.is_some_and(|reader| !reader.registered) {
                self.register(shard, ctx, &key, id);
            }
        }
    }

    /// Remembers a guest. If the session still is a guest when it is due, it is told to move.
    pub(super) fn queue_guest(&self, session: &Arc<Session>) {
        if session.may_move && !self.is_draining() {
            self.guests.push(session, self.clock.now());
        }
    }

    /// Redirects a session that must move, as its user's owner already knows. Returns whether the session was told.
    pub(super) fn redirect(&self, session: &Session) -> bool {
        let (mut reason, mut after_ms) = (Reason::Drain, 0);
        if !self.is_draining() {
            (reason, after_ms) = (Reason::Moved, random::within(0..=MOVE_SPREAD_MS));
        }
        let (principal, onward) = (session.principal(), &*session.onward);
        let topology = self.topology.load();
        let owner = topology.destination(session.user().as_str());
        let url = owner.and_then(|owner| {
            self.redirects
                .onward_url(&topology, &principal, owner, onward, after_ms)
        });
        url.is_some_and(|url| {
            self.counters.moves.add();
            session.push(Event::Redirect {
                url,
                reason,
                after_ms: Some(after_ms),
            })
        })
    }
}

/// Tells sessions that have all messages before `start` of that position, if they want to know.
fn send_position<'a>(
    ctx: &Context<'_>,
    stream: &StreamKey,
    start: Option<Start>,
    sessions: impl IntoIterator<Item = &'a Arc<Session>>,
) {
    let Some((position, _)) = start else { return };
    let event = Outgoing::from(Event::Position {
        stream: stream.clone(),
        position,
        valid_ms: ctx.position_ms(),
    });
    for session in sessions {
        if session.recovery == Recovery::AllOrNothing {
            session.push_paced(event.clone());
        }
    }
}

/// Returns the owner of a stream, which may be this node.
pub(super) fn owner_of<'a>(ctx: &Context<'a>, key: &StreamKey) -> &'a NodeId {
    let owner = ctx.owner_elsewhere(ctx.partition(key));
    owner.map_or(&ctx.view.me, |owner| &owner.id)
}
