//! Turns what the node has for a client into replies and pushes. Further modules add to [`Encoder`], each for one subject.

use std::collections::VecDeque;

use bytes::Bytes;

use super::client::{Client, Phase};
use super::messages::{
    CONNECTION_EXPIRED, RECONNECT, UNSUBSCRIBED, noticed, refreshed, refused, token_expired,
};
use super::proto;
use crate::error::CloseCode;
use crate::id::{RoomName, StreamKey};
use crate::protocol::json::objects::Object;
use crate::protocol::{Abort, Close, Event, Outgoing, Shared};
use crate::websocket::frame;

/// The version of the server, as clients are told.
pub(super) const VERSION: &str = concat!("ringpost ", env!("CARGO_PKG_VERSION"));
/// Time for clients to get another token, in seconds.
const RENEWAL_SECONDS: u32 = 10;
/// Ends the session of a client that has been told to connect again.
pub(super) const MUST_RECONNECT: Abort = Abort {
    code: CloseCode::Restart,
    reason: "reconnect with your positions",
};

/// Encodes one [`Outgoing`] for a client.
pub(super) struct Encoder<'a> {
    pub client: &'a mut Client,
    pub out: &'a mut VecDeque<Bytes>,
}

impl Encoder<'_> {
    /// See [`ClientProtocol::encode`](crate::protocol::ClientProtocol::encode).
    pub fn encode_or_hold(&mut self, outgoing: &Outgoing) -> Result<(), Abort> {
        let Some(mut pause) = self.client.pause.take() else {
            return self.encode(outgoing);
        };
        if pause.hold(outgoing) {
            self.client.pause = Some(pause);
            return Ok(());
        }
        // After an error, too: the last one may be the end of the session.
        let mut result = Ok(());
        for it in pause.end().iter().chain([outgoing]) {
            result = result.and(self.encode(it));
        }
        result
    }

    /// Encodes something whose turn it is.
    pub fn encode(&mut self, outgoing: &Outgoing) -> Result<(), Abort> {
        match outgoing {
            Outgoing::Stored(messages) => self.stored(messages),
            Outgoing::Transient(messages) => self.transient(messages),
            Outgoing::Reply(reply) => {
                let settled = self.deferred_until(reply);
                self.reply(reply)?;
                return self.begin_deferred(&settled, reply);
            }
            Outgoing::Event(event) => self.event(event),
            Outgoing::Raw(_) => {}
            Outgoing::Ping => self.ping(),
            Outgoing::Pong(payload) => self.out.push_back(frame::pong(payload)),
            Outgoing::Close(close) => self.close(close),
        }
        match self.client.phase {
            Phase::Failed => Err(MUST_RECONNECT),
            _ => Ok(()),
        }
    }

    /// Passes on encoded replies, unless they have to wait for the answer to `connect`.
    pub fn write(&mut self, bytes: Bytes) {
        match &mut self.client.phase {
            Phase::Connecting { .. } | Phase::Connected => self.out.push_back(bytes),
            Phase::Joining { held, .. } => held.push(bytes),
            Phase::Failed | Phase::Outdated => {}
        }
    }

    /// Encodes a reply and passes it on.
    pub fn send(&mut self, reply: proto::Reply) {
        self.write(self.client.format.encode([reply]));
    }

    /// Pings the client. Its answer confirms the inbox so far.
    pub fn ping(&mut self) {
        self.client.inbox.on_ping();
        self.send(proto::Reply::default());
    }

    fn event(&mut self, event: &Shared<Event>) {
        match &**event {
            Event::Welcome(welcome) => self.welcome(welcome),
            Event::Clients(changes) => self.client_changes(changes),
            Event::Subscribed(it) if self.client.is_taking_over(&it.terms.room) => {
                self.defer(&it.terms.room, Outgoing::Event(event.clone()));
            }
            Event::Unsubscribed { room, .. } if self.client.is_taking_over(room) => {
                self.defer(room, Outgoing::Event(event.clone()));
            }
            Event::Subscribed(it) => self.subscribed_by_server(it),
            Event::Unsubscribed { room, .. } => {
                self.client.cancel_deferred(room);
                if self.client.rooms.contains_key(room) {
                    self.unsubscribe(room, UNSUBSCRIBED, "server unsubscribe");
                }
            }
            Event::ExpiryChanged { expires_at } => {
                let (expires, ttl) = self.time_to_live(*expires_at);
                self.send(refreshed(expires, ttl));
            }
            Event::KeptAsMember(room) => {
                if let Some(subscription) = self.client.rooms.get_mut(room) {
                    subscription.expires_at = None;
                }
            }
            Event::RoomError { room, refusal } => self.room_error(room, refusal),
            Event::Position {
                stream,
                position,
                valid_ms,
            } => self.position(stream, *position, *valid_ms),
            Event::EventsDropped => {
                let Client {
                    rooms, inbox, user, ..
                } = &*self.client;
                let rooms = rooms.iter().filter(|(_, it)| it.follows_members);
                let rooms = rooms.map(|(room, _)| StreamKey::Room(room.clone()));
                let inbox = inbox.follows_sessions.then(|| StreamKey::from(user));
                for stream in rooms.chain(inbox).collect::<Vec<_>>() {
                    self.report_gap(&stream);
                }
            }
            Event::Membership {
                room,
                user,
                is_member,
                ..
            } if *user != self.client.user => {
                let (name, user, member) = (room.as_str(), user.as_str(), *is_member);
                self.notify(
                    room,
                    event,
                    &Object::Member {
                        room: name,
                        user,
                        member,
                        start: None,
                    },
                );
            }
            Event::Read {
                room,
                user,
                position,
            } => {
                let (name, user, position) = (room.as_str(), user.as_str(), (*position).into());
                self.notify(
                    room,
                    event,
                    &Object::Read {
                        room: name,
                        user,
                        position,
                    },
                );
            }
            // The protocol has no form for these. Its clients renew their tokens by themselves, and learn of their own
            // memberships from their subscriptions.
            Event::Member { .. }
            | Event::Membership { .. }
            | Event::UserChanged { .. }
            | Event::RoomChanged { .. }
            | Event::Delivered { .. }
            | Event::TokenExpiring { .. }
            | Event::Redirect { .. }
            | Event::Error(_)
            | Event::PresenceError { .. } => {}
        }
    }

    /// Passes on an event of a room as this object, if the client is subscribed to the room.
    fn notify(&mut self, room: &RoomName, event: &Shared<Event>, object: &Object<'_>) {
        if self.client.rooms.contains_key(room) || self.client.is_taking_over(room) {
            let format = self.client.format;
            self.write(event.encoded(format.name(), |_| format.encode([noticed(object)])));
        }
    }

    fn close(&mut self, close: &Close) {
        let (format, id) = (self.client.format, self.client.connect_id);
        let has_expired = close.code == Some(CloseCode::Unauthorized.number());
        let last = match (&self.client.phase, close.error) {
            (Phase::Outdated, _) if close.code == Some(CloseCode::TryLater.number()) => {
                format.close(Some(RECONNECT), "insufficient state")
            }
            _ if close.other_code.is_some() => format.close(close.other_code, &close.reason),
            _ if close.code == Some(CloseCode::LoginExpired.number()) => {
                format.close(Some(CONNECTION_EXPIRED), "connection expired")
            }
            (Phase::Joining { .. } | Phase::Connected, _) if has_expired => {
                format.close(Some(CONNECTION_EXPIRED), "connection expired")
            }
            (Phase::Connecting { .. }, Some(_)) if has_expired => {
                self.send(token_expired(id, &close.reason));
                format.close(Some(CONNECTION_EXPIRED), "connection expired")
            }
            (Phase::Connecting { .. }, Some(code)) => {
                self.send(refused(id, code, &close.reason));
                format.close(close.code, &close.reason)
            }
            _ => format.close(close.code, &close.reason),
        };
        self.out.push_back(last);
    }

    /// Returns whether a token expires, and after how many seconds the client should have another one.
    pub fn time_to_live(&self, expires_at: Option<u64>) -> (bool, u32) {
        let Some(expires_at) = expires_at else {
            return (false, 0);
        };
        let left_ms = expires_at.saturating_sub(self.client.clock.unix_ms());
        let left = u32::try_from(left_ms / 1000).unwrap_or(u32::MAX);
        // Clients get another token when this time is over, and that takes a while. They take 0 for no expiry.
        (true, (left - (left / 2).min(RENEWAL_SECONDS)).max(1))
    }
}
