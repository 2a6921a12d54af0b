//! The requests that a client writes to its node, as `docs/protocol.md` describes them.

use std::ops::RangeInclusive;

use serde::Serialize;
use serde_json::value::RawValue;

use super::messages::{Position, Recipient};

/// The lengths of an id that nodes accept.
pub(super) const ID_BYTES: RangeInclusive<usize> = 1..=64;

/// A request. The node's reply, if there is one, has the same `id`.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(super) enum Request<'a> {
    Send {
        id: &'a str,
        to: &'a Recipient,
        body: &'a RawValue,
        qos: u8,
        #[serde(skip_serializing_if = "Option::is_none")]
        notify: Option<bool>,
        #[serde(skip_serializing_if = "Option::is_none")]
        echo: Option<bool>,
    },
    Ack {
        stream: &'a str,
        epoch: &'a str,
        offset: u64,
    },
    Join {
        id: &'a str,
        #[serde(flatten)]
        room: RoomToJoin<'a>,
    },
    /// Joins several rooms, after a reconnect.
    #[serde(rename = "join")]
    Rejoin {
        id: &'a str,
        rooms: Vec<RoomToJoin<'a>>,
    },
    Leave {
        id: &'a str,
        room: &'a str,
    },
    #[serde(rename = "presence")]
    UserPresence {
        id: &'a str,
        users: &'a [&'a str],
    },
    #[serde(rename = "presence")]
    RoomPresence {
        id: &'a str,
        room: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        after: Option<&'a str>,
    },
    History {
        id: &'a str,
        stream: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        before: Option<&'a Position>,
        limit: u32,
    },
    Call {
        id: &'a str,
        method: &'a str,
        body: &'a RawValue,
    },
    Ping,
}

/// A room in a `join`, with the position after which the client wants its messages.
#[derive(Debug, Serialize)]
pub(super) struct RoomToJoin<'a> {
    pub room: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<&'a Position>,
}

impl Request<'_> {
    /// Returns the text of the WebSocket message.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a request is valid JSON")
    }
}

impl RoomToJoin<'_> {
    /// Returns the bytes that this room adds to a [`Request::Rejoin`], with its comma.
    pub fn size(&self) -> usize {
        serde_json::to_vec(self)
            .expect("a room is valid JSON")
            .len()
            + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_are_encoded_as_the_protocol_defines() {
        let since = Position::new("e-1", 7);
        for (since, text) in [
            (None, r#"{"type":"join","id":"j","room":"a\"b"}"#),
            (
                Some(&since),
                r#"{"type":"join","id":"j","room":"a\"b","since":{"epoch":"e-1","offset":7}}"#,
            ),
        ] {
            let room = RoomToJoin {
                room: "a\"b",
                since,
            };
            let request = Request::Join { id: "j", room }.encode();
            assert_eq!(String::from_utf8(request).unwrap(), text);
        }
    }
}
