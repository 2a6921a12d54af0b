//! What one listener gets of an entry in the queue of its room.

use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::client::{Event, Outgoing, Shared, StoredMessages};
use ringpost_protocol::link::Envelope;

use super::room::{Content, Posted};
use crate::auth::access::Subject;
use crate::subsystem::{Context, Queued, SessionHandle};

/// Gives entries to the listeners of one room, and counts them once in the end, because many threads share the counters.
pub(super) struct Giver<'a> {
    ctx: &'a Context<'a>,
    room: &'a RoomName,
    messages: u64,
    body_bytes: usize,
}

impl<'a> Giver<'a> {
    pub fn new(ctx: &'a Context<'a>, room: &'a RoomName) -> Self {
        Self {
            ctx,
            room,
            messages: 0,
            body_bytes: 0,
        }
    }

    pub fn give<R>(&mut self, session: &impl SessionHandle, posted: &mut Posted<R>) {
        match &mut posted.content {
            Content::Stored(message, shared) => {
                let shared = shared.get_or_insert_with(|| {
                    let position = posted.at.expect("a stored message has a position");
                    let key = StreamKey::Room(self.room.clone());
                    Shared::new(StoredMessages::one(&key, position, message.clone()))
                });
                if !session.is_muted(&shared.stream, message.from(), message.id())
                    && session.push_paced(Outgoing::Stored(shared.clone()))
                {
                    self.messages += 1;
                    self.body_bytes += message.body_len();
                }
            }
            Content::Transient(envelope, messages) => self.offer(session, envelope, *messages),
            Content::Event(user, event) => self.offer_member_event(session, user, event),
        }
    }

    /// Gives a listener the `messages` of an envelope, unless it has sent them or reads too slowly.
    pub fn offer(&mut self, session: &impl SessionHandle, envelope: &Envelope, messages: u64) {
        let is_skipped = envelope.skips_members && !session.has_own_right(self.room);
        if !is_skipped
            && envelope.except != Some(session.id())
            && session.offer(&envelope.payload) == Queued::Yes
        {
            self.messages += messages;
            self.body_bytes += envelope.body_bytes();
        }
    }

    /// Gives a listener an event about another `user`, unless a rule hides the users of the room from it. The data of the room
    /// is only for members.
    pub fn offer_member_event(
        &self,
        session: &impl SessionHandle,
        user: &UserId,
        event: &Shared<Event>,
    ) {
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        let may_know = match **event {
            Event::RoomData { .. } => session.member_status(self.room).grant().is_some(),
            _ => session.user() != user && !self.ctx.access.load().hides_users(&subject, self.room),
        };
        if may_know {
            session.offer_event(event.clone());
        }
    }

    /// Counts what the listeners have taken.
    pub fn finish(self) {
        if self.messages > 0 {
            self.ctx.counters.handed(1, self.messages, self.body_bytes);
        }
    }
}
