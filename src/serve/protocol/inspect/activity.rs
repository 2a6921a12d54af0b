//! Activity records, each of which describes one event in the life of a message or session. See
//! `docs/reference/http-api.md` for their JSON format.

use ringpost_base::id::NodeId;
use ringpost_chat::Position;
use ringpost_common::error::ErrorCode;
use ringpost_common::id::{SessionId, StreamKey, UserId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::client::json::objects::Addressee;
use crate::client::{Message, SendRequest};

/// Bodies are truncated to this many bytes.
const BODY_BYTES_MAX: usize = 1024;
/// Details are truncated to this many bytes, since some come from backends and handlers.
const DETAIL_BYTES_MAX: usize = 320;
/// Approximate JSON size of an activity, excluding its user-controlled strings.
const FIXED_BYTES: usize = 200;

/// The type of event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ActivityKind {
    /// A stored message was replicated and accepted.
    Accepted,
    /// A transient message was dispatched to its recipients.
    Sent,
    /// A message, login or other request failed.
    Rejected,
    /// A message is being written to a client's connection.
    Delivered,
    /// A transient message was dropped because a client reads too slowly.
    Dropped,
    /// A client acknowledged its inbox or marked a room as read.
    Acknowledged,
    Connected,
    Closed,
    /// The tail missed some activity.
    Gap,
}

/// A borrowed form of [`Activity`]. Its fields are copied only if a tail or the recent activity log
/// retains it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Observation<'a> {
    /// The client's user, or `None` for a backend.
    pub user: Option<&'a UserId>,
    pub session: Option<SessionId>,
    pub from: Option<&'a str>,
    pub to: Option<&'a StreamKey>,
    /// The message or request ID.
    pub id: Option<&'a str>,
    pub position: Option<Position>,
    pub code: Option<ErrorCode>,
    pub close_code: Option<u16>,
    /// A human-readable explanation.
    pub detail: Option<&'a str>,
    pub body: Option<&'a str>,
}

impl<'a> Observation<'a> {
    /// Fills in the fields from a message.
    #[must_use]
    pub fn with_message(self, message: &Message<'a>) -> Self {
        Self {
            from: Some(message.from),
            to: message.to,
            id: Some(message.id),
            position: message.position,
            body: Some(message.body),
            ..self
        }
    }

    /// Fills in the fields from a send request.
    #[must_use]
    pub fn with_send(self, from: &'a UserId, send: &'a SendRequest<'_>) -> Self {
        Self {
            from: Some(from.as_str()),
            to: send.to.key(),
            id: Some(&send.id),
            body: Some(&send.body),
            ..self
        }
    }

    /// Fills in the error code and reason for a rejection.
    #[must_use]
    pub fn with_rejection(self, code: ErrorCode, reason: &'a str) -> Self {
        Self {
            code: Some(code),
            detail: Some(reason),
            ..self
        }
    }

    /// Returns `true` if `subject` is the destination room, or a user involved as the client,
    /// sender or recipient.
    pub fn concerns(&self, subject: &StreamKey) -> bool {
        let users = [self.user.map(UserId::as_str), self.from];
        self.to == Some(subject) || !subject.is_room() && users.contains(&Some(subject.as_str()))
    }

    /// Converts to an owned record. `at` is in milliseconds since the Unix epoch.
    pub fn to_activity(self, event: ActivityKind, node: &NodeId, at: u64) -> Activity {
        let position =
            |position: Position| format!("{}:{}", position.epoch, position.offset).into();
        Activity {
            at,
            node: node.as_str().into(),
            event,
            user: self.user.map(|user| user.as_str().into()),
            session: self.session.map(|session| session.to_string().into()),
            from: self.from.map(Into::into),
            to: self.to.map(|stream| Addressee {
                user: (!stream.is_room()).then(|| stream.as_str().into()),
                room: stream.is_room().then(|| stream.as_str().into()),
            }),
            id: self.id.filter(|id| !id.is_empty()).map(Into::into),
            position: self.position.map(position),
            code: self.code.map(|code| code.as_str().into()),
            close_code: self.close_code,
            detail: self.detail.map(|detail| truncate(detail, DETAIL_BYTES_MAX)),
            count: None,
            body: self.body.map(|body| truncate(body, BODY_BYTES_MAX)),
        }
    }
}

/// An event that involves a message or a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Activity {
    /// When the event occurred according to `node`, in milliseconds since the Unix epoch.
    pub at: u64,
    pub node: Box<str>,
    #[schema(inline)]
    pub event: ActivityKind,
    /// The client's user. Omitted for a backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Addressee>,
    /// The message or request ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<Box<str>>,
    /// The stream position, as `EPOCH:OFFSET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<Box<str>>,
    /// The error code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub close_code: Option<u16>,
    /// A human-readable explanation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<Box<str>>,
    /// The number of occurrences, if more than one. For a gap, the number of missed events, if
    /// known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The body as JSON text, truncated to 1 KiB. Included only in a tail that requests `bodies`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<Box<str>>,
}

impl Activity {
    /// See [`Observation::concerns`].
    pub(super) fn concerns(&self, subject: &StreamKey) -> bool {
        let is_subject = |name: &Option<Box<str>>| name.as_deref() == Some(subject.as_str());
        let to = self.to.as_ref();
        if subject.is_room() {
            to.is_some_and(|to| is_subject(&to.room))
        } else {
            is_subject(&self.user)
                || is_subject(&self.from)
                || to.is_some_and(|to| is_subject(&to.user))
        }
    }

    /// Returns `true` if `other` has the same event type, participants and reason.
    pub(super) fn is_duplicate_of(&self, other: &Self) -> bool {
        (self.event, self.close_code) == (other.event, other.close_code)
            && (&self.user, &self.from, &self.to) == (&other.user, &other.from, &other.to)
            && (&self.code, &self.detail) == (&other.code, &other.detail)
    }

    /// Returns the approximate JSON size, in bytes.
    pub(super) fn size(&self) -> usize {
        let to = self.to.iter().flat_map(|to| [&to.user, &to.room]);
        let texts = [&self.user, &self.from, &self.id, &self.detail, &self.body];
        let texts = texts.into_iter().chain(to).flatten();
        FIXED_BYTES + texts.map(|text| text.len()).sum::<usize>()
    }
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary, and appends an ellipsis
/// if anything was removed.
pub fn truncate(text: &str, bytes_max: usize) -> Box<str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    format!("{}…", &text[..text.floor_char_boundary(bytes_max)]).into()
}

#[cfg(test)]
mod tests {
    use ringpost_common::id::RoomName;

    use super::*;

    #[test]
    fn truncates_at_a_character_boundary() {
        assert_eq!(&*truncate("Zoë", 4), "Zoë");
        assert_eq!(&*truncate("Zoë", 3), "Zo…");
    }

    #[test]
    fn distinguishes_a_user_from_a_room_with_the_same_name() {
        let user = |name| StreamKey::Inbox(UserId::new(name).unwrap());
        let room = |name| StreamKey::Room(RoomName::new(name).unwrap());
        let reader = UserId::new("bob").unwrap();
        let to = room("lobby");
        let observation = Observation {
            user: Some(&reader),
            from: Some("alice"),
            to: Some(&to),
            ..Observation::default()
        };
        let activity =
            observation.to_activity(ActivityKind::Delivered, &NodeId::new("n1").unwrap(), 0);
        for (name, is_user) in [("alice", true), ("bob", true), ("lobby", false)] {
            for (subject, expected) in [(user(name), is_user), (room(name), !is_user)] {
                assert_eq!(observation.concerns(&subject), expected, "{subject:?}");
                assert_eq!(activity.concerns(&subject), expected, "{subject:?}");
            }
        }
    }
}
