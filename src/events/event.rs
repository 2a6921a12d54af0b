//! The events that webhooks report, and their JSON.

use std::sync::Arc;

use serde::Serialize;

use crate::config::WebhookEvent;
use crate::id::{Generation, NodeId, SessionId, UserId};
use crate::store::{Message, MessageState, Version};
use crate::util::json::{self, AsText, Verbatim};

/// Estimated memory of an event without its texts, in bytes.
const EVENT_BYTES: usize = 256;

/// Something that has happened to a user, for the backend.
#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    /// Counts the events of this node since it started. Node id, generation and number are unique for ever.
    pub number: u64,
    /// Milliseconds since the Unix epoch.
    pub ts_ms: u64,
    pub user: UserId,
    pub payload: Payload,
}

/// The kinds of [`WebhookEvent`] with their details.
#[derive(Debug, PartialEq, Eq)]
pub enum Payload {
    Connected(SessionId),
    Disconnected(SessionId),
    OfflineMessage(Box<Message>),
    InboxFull(Box<Message>),
}

/// Messages that were deleted or removed. Events that still wait must not keep their text.
#[derive(Debug, Clone, Copy)]
pub enum Erased<'a> {
    /// The message of a sender with this id, in the inbox of a user.
    One {
        user: &'a UserId,
        from: &'a UserId,
        id: &'a str,
    },
    /// All messages in the inbox of a user.
    Inbox(&'a UserId),
    /// All messages that a user has sent up to a version.
    SentBy {
        sender: &'a UserId,
        through: Version,
    },
}

impl Erased<'_> {
    /// Returns the user whose inbox had all the messages, if there is one.
    pub fn user(&self) -> Option<&UserId> {
        match self {
            Self::One { user, .. } | Self::Inbox(user) => Some(user),
            Self::SentBy { .. } => None,
        }
    }

    /// Returns the user who has sent all the messages, if there is one.
    pub(super) fn sender(&self) -> Option<&UserId> {
        match self {
            Self::One { from: sender, .. } | Self::SentBy { sender, .. } => Some(sender),
            Self::Inbox(_) => None,
        }
    }

    fn covers(&self, to: &UserId, message: &Message) -> bool {
        match *self {
            Self::One { user, from, id } => {
                (user, from.as_str(), id) == (to, message.from(), message.id())
            }
            Self::Inbox(user) => user == to,
            Self::SentBy { sender, through } => {
                sender.as_str() == message.from() && Version::at_ms(message.ts_ms) <= through
            }
        }
    }
}

impl Payload {
    /// Returns the kind by which settings and requests name the event.
    pub fn kind(&self) -> WebhookEvent {
        match self {
            Self::Connected(_) => WebhookEvent::Connected,
            Self::Disconnected(_) => WebhookEvent::Disconnected,
            Self::OfflineMessage(_) => WebhookEvent::OfflineMessage,
            Self::InboxFull(_) => WebhookEvent::InboxFull,
        }
    }
}

impl Event {
    /// Estimated memory of the event, in bytes.
    pub fn size(&self) -> usize {
        let message = match &self.payload {
            Payload::Connected(_) | Payload::Disconnected(_) => 0,
            Payload::OfflineMessage(message) | Payload::InboxFull(message) => message.size(),
        };
        EVENT_BYTES + self.user.as_str().len() + message
    }

    /// Returns the event with a deleted message, if it has the text of one that is erased.
    pub(super) fn without(&self, erased: &Erased<'_>) -> Option<Self> {
        let Payload::OfflineMessage(message) = &self.payload else {
            return None;
        };
        erased.covers(&self.user, message).then(|| Self {
            user: self.user.clone(),
            payload: Payload::OfflineMessage(Box::new(message.deleted())),
            ..*self
        })
    }

    /// Returns the user who has caused the event, and has chosen its content.
    pub(super) fn sender(&self) -> UserId {
        match &self.payload {
            Payload::Connected(_) | Payload::Disconnected(_) => self.user.clone(),
            Payload::OfflineMessage(message) | Payload::InboxFull(message) => message.sender(),
        }
    }

    fn json<'a>(&'a self, node: &'a NodeId, generation: Generation) -> EventJson<'a> {
        let details = match &self.payload {
            Payload::Connected(session) | Payload::Disconnected(session) => Details::Session {
                session: AsText(*session),
            },
            Payload::OfflineMessage(message) | Payload::InboxFull(message) => Details::Message {
                from: message.from(),
                message_id: message.id(),
                body: matches!(self.payload, Payload::OfflineMessage(_))
                    .then(|| Verbatim(message.body())),
                state: message.state().map(MessageState::as_str),
            },
        };
        EventJson {
            r#type: self.payload.kind().as_str(),
            id: format!("{node}-{generation}-{}", self.number),
            ts: self.ts_ms,
            node: node.as_str(),
            user: self.user.as_str(),
            details,
        }
    }
}

/// An event as the receiver gets it.
#[derive(Serialize)]
struct EventJson<'a> {
    r#type: &'static str,
    id: String,
    ts: u64,
    node: &'a str,
    user: &'a str,
    #[serde(flatten)]
    details: Details<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Details<'a> {
    Session {
        session: AsText<SessionId>,
    },
    Message {
        from: &'a str,
        message_id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        body: Option<Verbatim<'a>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        state: Option<&'static str>,
    },
}

/// Returns the JSON body of a request with these events of this node.
pub fn body(node: &NodeId, generation: Generation, events: &[Arc<Event>]) -> Vec<u8> {
    #[derive(Serialize)]
    struct Body<'a> {
        events: Vec<EventJson<'a>>,
    }
    let events = events
        .iter()
        .map(|event| event.json(node, generation))
        .collect();
    json::to_vec(&Body { events })
}
