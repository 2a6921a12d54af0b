//! Delivers entries from a room's queue to individual listeners.

use ringpost_common::id::{RoomName, StreamKey, UserId};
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
            Content::Event(event) => self.offer_member_event(session, event),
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

    /// Offers a listener the part of an event that it may see. An access rule can hide the room's
    /// other users, and only members receive the room's data and their own read positions.
    pub fn offer_member_event(&self, session: &impl SessionHandle, event: &Shared<Event>) {
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        let sees_others = !self.ctx.access.load().hides_users(&subject, self.room);
        let is_member = || session.member_status(self.room).grant().is_some();
        let visible = match &**event {
            Event::Read { room, reads } => {
                let sees = |(user, _): &&(UserId, _)| {
                    if user == session.user() {
                        is_member()
                    } else {
                        sees_others
                    }
                };
                match reads.iter().filter(sees).count() {
                    0 => None,
                    count if count == reads.len() => Some(event.clone()),
                    _ => Some(Shared::new(Event::Read {
                        room: room.clone(),
                        reads: reads.iter().filter(sees).cloned().collect(),
                    })),
                }
            }
            Event::Membership { user, .. } => {
                (sees_others && user != session.user()).then(|| event.clone())
            }
            _ => is_member().then(|| event.clone()),
        };
        if let Some(event) = visible {
            session.offer_event(event);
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
