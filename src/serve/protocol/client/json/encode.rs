//! Encodes outgoing items as JSON objects, one per WebSocket text frame.

use std::collections::BTreeMap;

use bytes::Bytes;
use ringpost_base::util::json::AsText;
use ringpost_common::error::ErrorCode;
use serde::Serialize;

use super::conversations::{MemberList, PageReply, RoomList};
use super::objects::{
    self, CheckedJson, ErrorFields, ErrorSubject, History, Object, Roster, StreamObject,
};
use super::receipts::{AnyReceipt, FailedReceipt, SessionReceipt, Status};
use crate::client::event::{EVENTS_DROPPED, Event, UNSUBSCRIBED, Welcome};
use crate::client::message::Message;
use crate::client::outgoing::Outgoing;
use crate::client::reply::Reply;
use crate::websocket::frame;

/// The key under which a [`Shared`](crate::client::Shared) value caches this encoding.
const FORMAT: &str = "json";

/// Encodes `outgoing` as consecutive WebSocket frames. The result is empty for items that only
/// other protocols can represent.
pub fn encode(outgoing: &Outgoing) -> Bytes {
    match outgoing {
        Outgoing::Stored(stored) => {
            stored.encoded(FORMAT, |batch| messages(batch.messages(), batch.size()))
        }
        Outgoing::Transient(transient) => {
            transient.encoded(FORMAT, |batch| messages(batch.messages(), batch.size()))
        }
        Outgoing::Reply(boxed) => reply(boxed),
        Outgoing::Event(shared) => shared.encoded(FORMAT, event),
        Outgoing::Ping => frame::ping(b""),
        Outgoing::Pong(payload) => frame::pong(payload),
        Outgoing::Close(close) => {
            let error = close
                .error
                .map(|code| error(ErrorFields::new(code, &close.reason), None));
            [frames(error, 0), close.frame()].concat().into()
        }
    }
}

/// Encodes each object as a text frame. `size` is their estimated total size, in bytes.
fn frames(objects: impl IntoIterator<Item = impl Serialize>, size: usize) -> Bytes {
    frames_with(objects, size, |json, object| objects::write(json, &object))
}

fn frames_with<T>(
    objects: impl IntoIterator<Item = T>,
    size: usize,
    write: impl Fn(&mut Vec<u8>, T),
) -> Bytes {
    // Leave some headroom so that the buffer rarely has to grow.
    let mut frames = Vec::with_capacity(size + size / 8);
    for object in objects {
        frame::append_text(&mut frames, |json| write(json, object));
    }
    frames.into()
}

fn messages<'a>(messages: impl Iterator<Item = Message<'a>>, size: usize) -> Bytes {
    frames_with(messages, size, |json, message| match message.into() {
        StreamObject::Message(message) => message.write_to(json),
        change => objects::write(json, &change),
    })
}

fn reply(reply: &Reply) -> Bytes {
    let size = reply.size();
    let receipt = |id, status| frames([SessionReceipt { id, status }], size);
    let failed = |id, error| frames([FailedReceipt::new(Some(id), error)], size);
    let object = |object: Object<'_>| frames([object], size);
    match reply {
        Reply::Receipts { ids, receipt } => {
            let receipts = ids.iter().map(|id| AnyReceipt::new(Some(id), receipt));
            frames(receipts, size)
        }
        Reply::Failed { id, rejection }
        | Reply::TokenExpired { id, rejection }
        | Reply::Disabled { id, rejection }
        | Reply::OverLimit { id, rejection } => failed(id.as_str(), rejection.into()),
        Reply::CallFailed { id, error } => failed(id, error.into()),
        Reply::Joined { id, start } => receipt(id.as_str(), Status::Joined((*start).into())),
        Reply::JoinedAll { id, rooms, .. } => {
            let rooms = rooms.iter().map(Into::into).collect();
            receipt(id, Status::JoinedAll { rooms })
        }
        Reply::Left { id } => receipt(id, Status::Left),
        Reply::Renewed { id, .. } => receipt(id, Status::Renewed),
        Reply::Presence { id, online: users } => {
            let mut online = BTreeMap::new();
            for (user, is_online) in users {
                online.entry(user.as_str()).or_insert(*is_online);
            }
            object(Object::Presence { id, online })
        }
        // This protocol has no `Clients` request, so this reply never occurs.
        Reply::Clients { .. } => Bytes::new(),
        Reply::RoomPresence { id, room, page } => {
            let page = Roster::new(room, page);
            object(Object::RoomPresence { id, page })
        }
        Reply::History { id, stream, page } => {
            let page = History::new(stream, page);
            object(Object::History { id, page })
        }
        Reply::Rooms { id, page } => {
            let kind = "rooms";
            let page = RoomList::from(page);
            frames([PageReply { kind, id, page }], size)
        }
        Reply::Members { id, room, page } => {
            let kind = "members";
            let page = MemberList::new(room, page);
            frames([PageReply { kind, id, page }], size)
        }
        Reply::Result { id, body } => {
            let body = CheckedJson(body);
            object(Object::Result { id, body })
        }
        Reply::Pong { id } => object(Object::Pong { id: id.as_deref() }),
    }
}

fn event(event: &Event) -> Bytes {
    let object = |object: Object<'_>| frames([object], event.size());
    match event {
        Event::Welcome(welcome) => object(welcome_object(welcome)),
        Event::Member { room, user, joined } => {
            let room = room.as_str();
            let user = user.as_str();
            object(if *joined {
                Object::Joined { room, user }
            } else {
                Object::Left { room, user }
            })
        }
        Event::Membership {
            room,
            user,
            is_member,
            start,
        } => object(Object::Member {
            room: room.as_str(),
            user: user.as_str(),
            member: *is_member,
            start: start.map(Into::into),
        }),
        Event::Read { room, reads } => object(Object::Read {
            room: room.as_str(),
            reads,
        }),
        Event::RoomData { room, data } => object(Object::Room {
            room: room.as_str(),
            data: CheckedJson(data.as_str()),
        }),
        Event::Prefs { room, prefs } => object(Object::Prefs {
            room: room.as_str(),
            prefs: prefs.into(),
        }),
        Event::UserChanged { user, online } => object(Object::UserChanged {
            user: user.as_str(),
            online: *online,
        }),
        Event::RoomChanged { room, count, who } => {
            let name = |has_joined| {
                let who = who.as_ref().filter(|(_, joined)| *joined == has_joined);
                who.map(|(user, _)| user.as_str())
            };
            object(Object::RoomChanged {
                room: room.as_str(),
                count: *count,
                joined: name(true).as_slice(),
                left: name(false).as_slice(),
            })
        }
        Event::Subscribed(subscribed) => object(Object::Subscribed {
            room: subscribed.terms.room.as_str(),
            start: subscribed.start.into(),
            data: subscribed.terms.data.as_deref().map(CheckedJson),
        }),
        Event::Unsubscribed { room, user } => {
            let room = room.as_str();
            let user = user.as_str();
            let fields = ErrorFields::new(ErrorCode::NotAllowed, UNSUBSCRIBED);
            let both = [
                Object::Left { room, user },
                error(fields, Some(ErrorSubject::Room(room))),
            ];
            frames(both, event.size())
        }
        Event::Delivered { id, user } => object(Object::Delivered {
            id,
            user: user.as_str(),
        }),
        &Event::TokenExpiring { in_ms } => object(Object::TokenExpiring { in_ms }),
        Event::Redirect {
            url,
            reason,
            after_ms,
        } => object(Object::Redirect {
            url: url.as_deref(),
            reason: *reason,
            after_ms: *after_ms,
        }),
        Event::Error(rejection) => object(error(rejection.into(), None)),
        Event::RoomError { room, rejection } => object(error(
            rejection.into(),
            Some(ErrorSubject::Room(room.as_str())),
        )),
        Event::PresenceError { key, rejection } => object(error(
            rejection.into(),
            Some(ErrorSubject::Presence(key.into())),
        )),
        // These events have no representation in this protocol.
        Event::Clients(_)
        | Event::ExpiryChanged { .. }
        | Event::KeptAsMember(_)
        | Event::Position { .. } => Bytes::new(),
        Event::EventsDropped => object(error(
            ErrorFields::new(ErrorCode::Unknown, EVENTS_DROPPED),
            None,
        )),
    }
}

fn error<'a>(error: ErrorFields<'a>, about: Option<ErrorSubject<'a>>) -> Object<'a> {
    Object::Error { error, about }
}

fn welcome_object(welcome: &Welcome) -> Object<'_> {
    Object::Welcome {
        user: welcome.user.as_str(),
        session: AsText(welcome.session),
        node: welcome.node.as_str(),
        start: welcome.start.map(Into::into),
        heartbeat_ms: welcome.heartbeat_ms,
        max_message_bytes: welcome.message_bytes_max,
        dedupe_window_ms: welcome.dedupe_window_ms,
    }
}
