//! Events about sessions, nodes and rejected messages, and their JSON encoding. Unlike feed events,
//! they are not replicated.

use std::sync::Arc;

use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::json::{self, AsText};
use ringpost_chat::Message;
use ringpost_common::config::WebhookEvent;
use ringpost_common::id::{SessionId, UserId};
use serde::Serialize;

use super::queue::Queueable;

/// Estimated size of an event in memory, excluding its strings, in bytes.
const EVENT_BYTES: usize = 256;

/// An in-memory event for the backend.
#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    /// Sequence number since this node started. Together with the node ID and generation, it is
    /// globally unique.
    pub number: u64,
    /// Milliseconds since the Unix epoch.
    pub ts_ms: u64,
    pub user: UserId,
    pub payload: Payload,
}

/// An event's [`WebhookEvent`] kind and details.
#[derive(Debug, PartialEq, Eq)]
pub enum Payload {
    Connected(SessionId),
    Disconnected(SessionId),
    /// A full inbox rejected this message. The body is omitted.
    InboxFull(Box<Message>),
    /// The node process with this generation has died. [`Event::user`] holds the node's ID.
    NodeDown(Generation),
}

impl Payload {
    /// Returns the event kind, as named in the configuration and in webhook requests.
    pub fn kind(&self) -> WebhookEvent {
        match self {
            Self::Connected(_) => WebhookEvent::Connected,
            Self::Disconnected(_) => WebhookEvent::Disconnected,
            Self::NodeDown(_) => WebhookEvent::NodeDown,
            Self::InboxFull(_) => WebhookEvent::InboxFull,
        }
    }
}

impl Queueable for Event {
    type Lane = UserId;

    fn lane(&self) -> &UserId {
        &self.user
    }

    fn sender(&self) -> UserId {
        // Use the account, because an anonymous client gets a new ID for every session.
        self.rejected()
            .map_or_else(|| self.user.clone(), |message| message.sender().account())
    }

    fn size(&self) -> usize {
        EVENT_BYTES + self.user.as_str().len() + self.rejected().map_or(0, Message::size)
    }

    fn is_throttled(&self) -> bool {
        self.rejected().is_some()
    }
}

impl Event {
    fn rejected(&self) -> Option<&Message> {
        match &self.payload {
            Payload::InboxFull(message) => Some(message),
            _ => None,
        }
    }

    fn json<'a>(&'a self, me: &'a NodeId, generation: Generation) -> EventJson<'a> {
        let mut node = me.as_str();
        let user = self.user.as_str();
        let mut id = format!("{node}-{generation}-{}", self.number);
        let details = match &self.payload {
            Payload::Connected(session) | Payload::Disconnected(session) => Details::Session {
                user,
                session: AsText(*session),
            },
            Payload::InboxFull(message) => Details::Message {
                user,
                from: message.from(),
                message_id: message.id(),
            },
            Payload::NodeDown(started) => {
                // Every node reports this event, so they must all produce the same ID.
                (node, id) = (user, format!("{user}-{started}-down"));
                Details::Node {
                    generation: started.0,
                }
            }
        };
        EventJson {
            r#type: self.payload.kind().as_str(),
            id,
            ts: self.ts_ms,
            node,
            details,
        }
    }
}

/// An event's wire format.
#[derive(Serialize)]
struct EventJson<'a> {
    r#type: &'static str,
    id: String,
    ts: u64,
    node: &'a str,
    #[serde(flatten)]
    details: Details<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Details<'a> {
    Session {
        user: &'a str,
        session: AsText<SessionId>,
    },
    Message {
        user: &'a str,
        from: &'a str,
        message_id: &'a str,
    },
    Node {
        generation: u64,
    },
}

/// Encodes this node's events as a webhook request body.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_events_as_json() {
        let user = |name| UserId::new(name).unwrap();
        let message = Message::new(&user("alice"), "m1", "", 7, false);
        let events = [
            (1, "b\"ob", Payload::Connected(SessionId(26))),
            (2, "bob", Payload::InboxFull(message.into())),
            (3, "n2", Payload::NodeDown(Generation(16))),
        ];
        let events = events.map(|(number, name, payload)| {
            Arc::new(Event {
                number,
                ts_ms: 99,
                user: user(name),
                payload,
            })
        });
        let expected = [
            r#"{"type":"connected","id":"n1-17-1","ts":99,"node":"n1","user":"b\"ob","session":"000000000000001a"}"#,
            r#"{"type":"inbox_full","id":"n1-17-2","ts":99,"node":"n1","user":"bob","from":"alice","message_id":"m1"}"#,
            r#"{"type":"node_down","id":"n2-16-down","ts":99,"node":"n2","generation":16}"#,
        ];
        let text = body(&NodeId::new("n1").unwrap(), Generation(17), &events);
        assert_eq!(
            String::from_utf8(text).unwrap(),
            format!(r#"{{"events":[{}]}}"#, expected.join(","))
        );
    }
}
