//! The requests that a client writes to its node, as `docs/protocol.md` describes them.

use std::ops::RangeInclusive;

use serde::Serialize;
use serde_json::value::RawValue;

use super::messages::{Change, Position, Recipient};

/// The lengths of an id that nodes accept.
pub(super) const ID_BYTES: RangeInclusive<usize> = 1..=64;

/// Makes the id of a request from random bits.
pub(super) fn id_from(bits: u128) -> String {
    format!("{bits:032x}")
}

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
        #[serde(skip_serializing_if = "Option::is_none")]
        open: Option<bool>,
        #[serde(skip_serializing_if = "Option::is_none")]
        timeout_s: Option<u16>,
    },
    Edit {
        #[serde(flatten)]
        head: ChangeHead<'a>,
        body: &'a RawValue,
    },
    Delete(ChangeHead<'a>),
    Append {
        #[serde(flatten)]
        head: ChangeHead<'a>,
        text: &'a str,
        done: bool,
    },
    #[serde(rename = "append")]
    AppendParts {
        #[serde(flatten)]
        head: ChangeHead<'a>,
        parts: &'a RawValue,
    },
    Cancel {
        #[serde(flatten)]
        head: ChangeHead<'a>,
        author: &'a str,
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
        #[serde(skip_serializing_if = "Option::is_none")]
        since: Option<&'a Position>,
        #[serde(skip_serializing_if = "Option::is_none")]
        changes: Option<bool>,
        limit: u32,
    },
    Rooms {
        id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        after: Option<&'a str>,
        limit: u32,
    },
    Members {
        id: &'a str,
        room: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        after: Option<&'a str>,
        limit: u32,
    },
    Read {
        id: &'a str,
        room: &'a str,
        #[serde(flatten)]
        position: &'a Position,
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

/// The fields that all changes have.
#[derive(Debug, Serialize)]
pub(super) struct ChangeHead<'a> {
    pub id: &'a str,
    pub to: &'a Recipient,
    pub target: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub echo: Option<bool>,
}

impl<'a> Request<'a> {
    /// Returns the request that makes a change.
    pub fn change(head: ChangeHead<'a>, change: Change<'a>) -> Self {
        match change {
            Change::Edit { body } => Self::Edit { head, body },
            Change::Delete => Self::Delete(head),
            Change::Append { text, done } => Self::Append { head, text, done },
            Change::AppendParts { parts } => Self::AppendParts { head, parts },
            Change::Cancel { author } => Self::Cancel { head, author },
        }
    }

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
    fn changes_are_encoded_as_the_protocol_defines() {
        let body = &*RawValue::from_string("1e400".to_owned()).unwrap();
        let (text, done) = ("a\"b", true);
        for (change, kind, rest) in [
            (Change::Edit { body }, "edit", r#","body":1e400"#),
            (Change::Delete, "delete", ""),
            (
                Change::AppendParts { parts: body },
                "append",
                r#","parts":1e400"#,
            ),
            (
                Change::Append { text, done },
                "append",
                r#","text":"a\"b","done":true"#,
            ),
            (
                Change::Cancel { author: "bot" },
                "cancel",
                r#","author":"bot""#,
            ),
        ] {
            let head = ChangeHead {
                id: "c",
                to: &Recipient::room("r"),
                target: "m",
                echo: None,
            };
            let request = String::from_utf8(Request::change(head, change).encode()).unwrap();
            let head = r#""id":"c","to":{"room":"r"},"target":"m""#;
            assert_eq!(request, format!(r#"{{"type":"{kind}",{head}{rest}}}"#));
        }
    }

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
