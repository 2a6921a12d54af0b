//! One thing that has happened to a message or a session. docs/reference/inspection.md describes its JSON.

use ringpost_base::error::ErrorCode;
use ringpost_base::id::{NodeId, SessionId, StreamKey, UserId};
use ringpost_chat::Position;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::client::json::schemas::Recipient;
use crate::client::{Message, SendRequest};

/// A longer body is cut, in bytes.
const BODY_BYTES_MAX: usize = 1024;
/// A longer explanation is cut, in bytes. Backends and handlers write some of them.
const DETAIL_BYTES_MAX: usize = 320;
/// About the size of an activity in JSON without the texts that users choose, in bytes.
const FIXED_BYTES: usize = 200;

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ActivityKind {
    /// A stored message was replicated and accepted.
    Accepted,
    /// A transient message was sent on towards its recipients.
    Sent,
    /// A message, another request or a login has failed.
    #[serde(rename = "refused")]
    Rejected,
    /// A message is being written to a client's connection.
    Delivered,
    /// A client has missed a transient message, because it reads too slowly.
    Dropped,
    /// A client has acknowledged its inbox, or marked a room as read.
    Acknowledged,
    Connected,
    Closed,
    /// A tail has missed activity.
    Gap,
}

/// The facts of an [`Activity`] in borrowed form. It is copied only if a tail or the recent activity keeps it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Observation<'a> {
    /// The user of the client; `None` for a backend.
    pub user: Option<&'a UserId>,
    pub session: Option<SessionId>,
    pub from: Option<&'a str>,
    pub to: Option<&'a StreamKey>,
    /// The id of the message or the request.
    pub id: Option<&'a str>,
    pub position: Option<Position>,
    pub code: Option<ErrorCode>,
    pub close_code: Option<u16>,
    /// An explanation for people.
    pub detail: Option<&'a str>,
    pub body: Option<&'a str>,
}

impl<'a> Observation<'a> {
    /// Adds the fields of a message.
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

    /// Adds the fields of a request to send.
    pub fn with_send(self, from: &'a UserId, send: &'a SendRequest<'_>) -> Self {
        Self {
            from: Some(from.as_str()),
            to: send.to.key(),
            id: Some(&send.id),
            body: Some(&send.body),
            ..self
        }
    }

    /// Adds the reason for a refusal.
    pub fn with_rejection(self, code: ErrorCode, why: &'a str) -> Self {
        let (code, detail) = (Some(code), Some(why));
        Self {
            code,
            detail,
            ..self
        }
    }

    /// Returns whether this is about the room, or about a user as client, sender or recipient.
    pub fn concerns(&self, subject: &StreamKey) -> bool {
        let users = [self.user.map(UserId::as_str), self.from];
        self.to == Some(subject) || !subject.is_room() && users.contains(&Some(subject.as_str()))
    }

    /// Copies the facts. `at` is in milliseconds since the Unix epoch.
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
            to: self.to.map(|stream| match stream {
                StreamKey::Inbox(user) => Addressee::User(user.as_str().into()),
                StreamKey::Room(room) => Addressee::Room(room.as_str().into()),
            }),
            id: self.id.filter(|id| !id.is_empty()).map(Into::into),
            position: self.position.map(position),
            code: self.code.map(|code| code.as_str().into()),
            close_code: self.close_code,
            detail: self.detail.map(|detail| cut(detail, DETAIL_BYTES_MAX)),
            count: None,
            body: self.body.map(|body| cut(body, BODY_BYTES_MAX)),
        }
    }
}

/// The recipient of a message, as in the client protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Addressee {
    User(Box<str>),
    Room(Box<str>),
}

/// Something that has happened to a message or a session, as operators get it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Activity {
    /// Milliseconds since the Unix epoch, by the clock of `node`.
    pub at: u64,
    pub node: Box<str>,
    #[schema(inline)]
    pub event: ActivityKind,
    /// The user of the client. Absent for a backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Box<str>>,
    #[schema(value_type = Option<Recipient>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Addressee>,
    /// The id of the message or the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<Box<str>>,
    /// `EPOCH:OFFSET`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<Box<str>>,
    /// The error code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub close_code: Option<u16>,
    /// An explanation for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<Box<str>>,
    /// How often it has happened, if more than once. For a gap: how much is missing, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The JSON text of the body, cut after 1 KiB. Only in a tail with `bodies`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<Box<str>>,
}

impl Activity {
    /// See [`Observation::concerns`].
    pub(super) fn concerns(&self, subject: &StreamKey) -> bool {
        let name = subject.as_str();
        match (&self.to, subject.is_room()) {
            (Some(Addressee::Room(to)), true) | (Some(Addressee::User(to)), false)
                if **to == *name =>
            {
                true
            }
            (_, true) => false,
            (_, false) => [self.user.as_deref(), self.from.as_deref()].contains(&Some(name)),
        }
    }

    /// Returns whether `other` is the same kind of event, with the same parties and the same reason.
    pub(super) fn repeats(&self, other: &Self) -> bool {
        (self.event, self.close_code) == (other.event, other.close_code)
            && (&self.user, &self.from, &self.to) == (&other.user, &other.from, &other.to)
            && (&self.code, &self.detail) == (&other.code, &other.detail)
    }

    /// Returns about the size in JSON, in bytes.
    pub(super) fn size(&self) -> usize {
        let to = self
            .to
            .iter()
            .map(|(Addressee::User(name) | Addressee::Room(name))| name);
        let texts = [&self.user, &self.from, &self.id, &self.detail, &self.body];
        let texts = texts.into_iter().flatten().chain(to);
        FIXED_BYTES + texts.map(|text| text.len()).sum::<usize>()
    }
}

/// Returns the text unchanged if it has at most `bytes_max` bytes, and otherwise its beginning and an ellipsis.
pub fn cut(text: &str, bytes_max: usize) -> Box<str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    let start = (0..=bytes_max).rev().find_map(|end| text.get(..end));
    format!("{}…", start.unwrap_or_default()).into()
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::RoomName;

    use super::*;

    #[test]
    fn a_text_is_cut_between_characters() {
        assert_eq!(&*cut("Zoë", 4), "Zoë");
        assert_eq!(&*cut("Zoë", 3), "Zo…");
    }

    #[test]
    fn a_user_and_a_room_of_one_name_are_different_subjects() {
        let user = |name| StreamKey::Inbox(UserId::new(name).unwrap());
        let room = |name| StreamKey::Room(RoomName::new(name).unwrap());
        let (reader, to) = (UserId::new("bob").unwrap(), room("lobby"));
        let seen = Observation {
            user: Some(&reader),
            from: Some("alice"),
            to: Some(&to),
            ..Observation::default()
        };
        let kept = seen.to_activity(ActivityKind::Delivered, &NodeId::new("n1").unwrap(), 0);
        for (name, is_user) in [("alice", true), ("bob", true), ("lobby", false)] {
            for (subject, expected) in [(user(name), is_user), (room(name), !is_user)] {
                assert_eq!(seen.concerns(&subject), expected, "{subject:?}");
                assert_eq!(kept.concerns(&subject), expected, "{subject:?}");
            }
        }
    }
}
