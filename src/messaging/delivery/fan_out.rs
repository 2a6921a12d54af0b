//! Delivers entries from a room's queue to individual listeners.

use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::client::{Event, Outgoing, Shared, StoredMessages};
use ringpost_protocol::link::Envelope;

use super::room::{Content, Posted};
use crate::auth::access::Subject;
use crate::subsystem::{Context, Queued, SessionHandle};

/// Delivers entries to one room's listeners. Metrics are accumulated locally and recorded in
/// [`Self::finish`], because many threads contend for the counters.
pub(super) struct Distributor<'a> {
    ctx: &'a Context<'a>,
    room: &'a RoomName,
    messages: u64,
    body_bytes: usize,
}

impl<'a> Distributor<'a> {
    pub fn new(ctx: &'a Context<'a>, room: &'a RoomName) -> Self {
        Self {
            ctx,
            room,
            messages: 0,
            body_bytes: 0,
        }
    }

    pub fn deliver<R>(&mut self, session: &impl SessionHandle, posted: &mut Posted<R>) {
        match &mut posted.content {
            Content::Stored(message, shared) => {
                let shared = shared.get_or_insert_with(|| {
                    let position = posted.at.expect("a stored message has a position");
                    let key = StreamKey::Room(self.room.clone());
                    Shared::new(StoredMessages::one(&key, position, message.clone()))
                });
                if message.except() != Some(session.id())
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

    /// Offers an envelope containing `messages` messages to a listener. The sending session is
    /// skipped, and a slow listener drops the envelope.
    pub fn offer(&mut self, session: &impl SessionHandle, envelope: &Envelope, messages: u64) {
        let is_skipped = envelope.skips_members && !session.has_independent_access(self.room);
        if !is_skipped
            && envelope.except != Some(session.id())
            && session.offer(&envelope.payload) == Queued::Yes
        {
            self.messages += messages;
            self.body_bytes += envelope.body_bytes();
        }
    }

    /// Offers a listener an event about another `user`, unless an access rule hides the room's
    /// users from it. Room data events go only to members.
    pub fn offer_member_event(
        &self,
        session: &impl SessionHandle,
        user: &UserId,
        event: &Shared<Event>,
    ) {
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        let is_visible = match **event {
            Event::RoomData { .. } => session.member_status(self.room).grant().is_some(),
            _ => session.user() != user && !self.ctx.access.load().hides_users(&subject, self.room),
        };
        if is_visible {
            session.offer_event(event.clone());
        }
    }

    /// Records the delivered messages in the node's metrics.
    pub fn finish(self) {
        if self.messages > 0 {
            self.ctx
                .counters
                .record_delivered(1, self.messages, self.body_bytes);
        }
    }
}
