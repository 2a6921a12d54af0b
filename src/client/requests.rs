//! Client-to-node requests, as specified in `docs/reference/client-protocol.md`.

use std::ops::RangeInclusive;

use serde::Serialize;
use serde_json::value::RawValue;

use super::conversations::PrefsPatch;
use super::messages::{Change, Position, Recipient};

/// The valid lengths of a request ID.
pub(super) const ID_BYTES: RangeInclusive<usize> = 1..=64;

/// Formats random bits as a request ID.
pub(super) fn format_id(bits: u128) -> String {
    format!("{bits:032x}")
}

/// A request to a node. If there is a reply, it echoes the request's `id`.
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
        #[serde(skip_serializing_if = "<[String]>::is_empty")]
        mentions: &'a [String],
        #[serde(skip_serializing_if = "Option::is_none")]
        silent: Option<bool>,
    },
    Edit {
        #[serde(flatten)]
        head: ChangeHead<'a>,
        body: &'a RawValue,
        #[serde(skip_serializing_if = "Option::is_none")]
        mentions: Option<&'a [&'a str]>,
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
    React {
        #[serde(flatten)]
        head: ChangeHead<'a>,
        author: &'a str,
        name: &'a str,
        on: bool,
    },
    Prefs {
        id: &'a str,
        room: &'a str,
        #[serde(flatten)]
        patch: PrefsPatch<'a>,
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
    /// Joins several rooms in one request after a reconnect.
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
    #[serde(rename = "presence")]
    MemberPresence {
        id: &'a str,
        room: &'a str,
        /// Always `true`. Distinguishes this request from `RoomPresence`.
        members: bool,
    },
    #[serde(rename = "history")]
    HistoryAround {
        id: &'a str,
        stream: &'a str,
        around: MessageRef<'a>,
        limit: u32,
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
    /// A room list for catching up.
    #[serde(rename = "rooms")]
    TaggedRooms {
        id: &'a str,
        tags: bool,
        #[serde(flatten)]
        selection: RoomSelection<'a>,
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

/// A room in a `join` request, with an optional position to replay from.
#[derive(Debug, Serialize)]
pub(super) struct RoomToJoin<'a> {
    pub room: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<&'a Position>,
}

/// Identifies a message by its sender and ID.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct MessageRef<'a> {
    pub from: &'a str,
    pub id: &'a str,
}

/// The fields common to all change requests.
#[derive(Debug, Serialize)]
pub(super) struct ChangeHead<'a> {
    pub id: &'a str,
    pub to: &'a Recipient,
    pub target: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub echo: Option<bool>,
}

/// The part of the room list that a request selects.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum RoomSelection<'a> {
    Page {
        #[serde(skip_serializing_if = "Option::is_none")]
        after: Option<&'a str>,
        limit: u32,
    },
    Changed {
        sums: &'a [u64],
        limit: u32,
    },
    Named {
        only: &'a [String],
    },
}

impl<'a> Request<'a> {
    /// Builds the request for a change.
    pub fn change(head: ChangeHead<'a>, change: Change<'a>) -> Self {
        match change {
            Change::Edit { body, mentions } => Self::Edit {
                head,
                body,
                mentions,
            },
            Change::Delete => Self::Delete(head),
            Change::Append { text, done } => Self::Append { head, text, done },
            Change::AppendParts { parts } => Self::AppendParts { head, parts },
            Change::Cancel { author } => Self::Cancel { head, author },
            Change::React { author, name, on } => Self::React {
                head,
                author,
                name,
                on,
            },
        }
    }

    /// Serializes the request as the payload of a WebSocket text message.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("requests always serialize")
    }
}

impl RoomToJoin<'_> {
    /// Returns the number of bytes that this room adds to a [`Request::Rejoin`], including the
    /// separating comma.
    pub fn size(&self) -> usize {
        serde_json::to_vec(self)
            .expect("rooms always serialize")
            .len()
            + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_changes() {
        let body = &*RawValue::from_string("1e400".to_owned()).unwrap();
        let text = "a\"b";
        let done = true;
        for (change, kind, rest) in [
            (
                Change::Edit {
                    body,
                    mentions: None,
                },
                "edit",
                r#","body":1e400"#,
            ),
            (
                Change::Edit {
                    body,
                    mentions: Some(&[]),
                },
                "edit",
                r#","body":1e400,"mentions":[]"#,
            ),
            (
                Change::React {
                    author: "bot",
                    name: "👍",
                    on: false,
                },
                "react",
                r#","author":"bot","name":"👍","on":false"#,
            ),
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
    fn prefs_patch_omits_unset_fields() {
        let data = &*RawValue::from_string(r#"{"n":1.50,"pin":null}"#.to_owned()).unwrap();
        for (alerts, data, rest) in [
            (Some(crate::Alerts::None), None, r#""alerts":"none""#),
            (None, Some(data), r#""data":{"n":1.50,"pin":null}"#),
        ] {
            let id = "p";
            let room = "r";
            let patch = PrefsPatch { alerts, data };
            let request = String::from_utf8(Request::Prefs { id, room, patch }.encode()).unwrap();
            assert_eq!(
                request,
                format!(r#"{{"type":"prefs","id":"p","room":"r",{rest}}}"#)
            );
        }
    }

    #[test]
    fn encodes_joins() {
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
