//! Wire formats for commands and replies: JSON or protobuf, over a WebSocket or a streaming
//! response.

use bytes::{Buf as _, Bytes};
use memchr::memchr2;
use prost::Message as _;
use ringpost_base::util::raw_json::RawJson;
use ringpost_common::error::CloseCode;
use ringpost_protocol::client::centrifugo::proto::{Command, Reply};
use ringpost_protocol::client::json::objects;
use ringpost_protocol::websocket::frame;
use serde::Deserialize;

use super::messages::disconnected;

/// Bytes to reserve for a reply, sized for `publish`. Other replies are rare enough that
/// reallocating is fine.
const REPLY_BYTES: usize = 48;
/// Bytes to reserve for a typical publication, excluding its data.
const PUBLICATION_BYTES: usize = 256;

/// A connection's encoding and framing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// WebSocket text messages. A message from the client may contain several JSON objects.
    JsonWebSocket,
    /// WebSocket binary messages that contain length-delimited protobuf messages.
    ProtobufWebSocket,
    /// A streaming response of newline-delimited JSON.
    JsonLines,
    /// A streaming response of length-delimited protobuf messages.
    ProtobufStream,
    /// Server-sent events, with one JSON object per event.
    EventStream,
}

/// A command that could not be parsed. `id` is its ID, or 0 if that could not be parsed either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub(super) struct InvalidCommand {
    pub id: u32,
}

impl Format {
    /// Returns the protocol name shown to operators.
    pub fn protocol_name(self) -> &'static str {
        match self {
            Self::JsonWebSocket => "centrifuge-json",
            Self::ProtobufWebSocket => "centrifuge-protobuf",
            Self::JsonLines => "centrifuge-json-http",
            Self::ProtobufStream => "centrifuge-protobuf-http",
            Self::EventStream => "centrifuge-sse",
        }
    }

    /// Returns the cache key for this format's encoding of a
    /// [`Shared`](ringpost_protocol::client::Shared) value.
    pub fn name(self) -> &'static str {
        match self {
            Self::JsonWebSocket => "centrifugo json",
            Self::ProtobufWebSocket => "centrifugo protobuf",
            Self::JsonLines => "centrifugo json lines",
            Self::ProtobufStream => "centrifugo protobuf stream",
            Self::EventStream => "centrifugo event stream",
        }
    }

    /// Returns `true` for the JSON formats and `false` for protobuf.
    pub fn is_json(self) -> bool {
        !matches!(self, Self::ProtobufWebSocket | Self::ProtobufStream)
    }

    /// Removes the next command and any trailing whitespace from the front of `message`. If no
    /// command remains, returns `None` and leaves `message` empty.
    pub fn next_command(self, message: &mut Bytes) -> Option<Result<Command, InvalidCommand>> {
        let mut rest = std::mem::take(message);
        if rest.is_empty() {
            return None;
        }
        if !self.is_json() {
            let command = Command::decode_length_delimited(&mut rest);
            let command = command.inspect(|_| *message = rest);
            return Some(command.map_err(|_| InvalidCommand::default()));
        }
        let (command, end) = match first_value(&rest)? {
            (Ok(command), end) => (Ok(command), end),
            // If this is at least valid JSON, salvage its ID for the error reply, and continue with
            // the commands after it.
            (Err(_), _) => match first_value::<RawJson<'_>>(&rest)? {
                (Ok(json), end) => (
                    Err(serde_json::from_str(json.get()).unwrap_or_default()),
                    end,
                ),
                (Err(_), _) => return Some(Err(InvalidCommand::default())),
            },
        };
        rest.advance(rest.len() - rest[end..].trim_ascii_start().len());
        *message = rest;
        Some(command)
    }

    /// Encodes `replies` into a single buffer.
    pub fn encode(self, replies: impl IntoIterator<Item = Reply>) -> Bytes {
        let mut out = Vec::new();
        for reply in replies {
            let publication = reply.push.as_ref().and_then(|push| push.r#pub.as_ref());
            out.reserve(publication.map_or(REPLY_BYTES, |publication| {
                PUBLICATION_BYTES + publication.data.len()
            }));
            match self {
                Self::JsonWebSocket => frame::append_text(&mut out, |out| append_json(out, &reply)),
                Self::ProtobufWebSocket => {
                    frame::append_binary(&mut out, |out| append_protobuf(out, &reply));
                }
                Self::ProtobufStream => append_protobuf(&mut out, &reply),
                Self::JsonLines => {
                    append_json(&mut out, &reply);
                    out.push(b'\n');
                }
                Self::EventStream => {
                    out.extend_from_slice(b"data: ");
                    append_json(&mut out, &reply);
                    out.extend_from_slice(b"\n\n");
                }
            }
        }
        out.into()
    }

    /// Encodes the message that ends a connection: a Close frame on a WebSocket, or a `disconnect`
    /// push otherwise.
    pub fn close(self, code: Option<u16>, reason: &str) -> Bytes {
        match self {
            Self::JsonWebSocket | Self::ProtobufWebSocket => frame::close(code, reason),
            Self::JsonLines | Self::ProtobufStream | Self::EventStream => {
                let code = code.unwrap_or(CloseCode::Normal.number());
                self.encode([disconnected(code.into(), reason)])
            }
        }
    }
}

/// Parses the first JSON value in `json`, and returns it with its end offset. Returns `None` if
/// there is only whitespace.
fn first_value<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Option<(serde_json::Result<T>, usize)> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter();
    Some((values.next()?, values.byte_offset()))
}

fn append_protobuf(out: &mut Vec<u8>, reply: &Reply) {
    reply
        .encode_length_delimited(out)
        .expect("writing to a Vec cannot fail");
}

fn append_json(out: &mut Vec<u8>, reply: &Reply) {
    let mut at = out.len();
    objects::write(out, reply);
    // Clients treat a line break as the end of a reply, but message bodies may contain them. In
    // valid JSON, a raw line break is always whitespace, so it can be replaced with a space.
    while let Some(next) = memchr2(b'\r', b'\n', &out[at..]) {
        at += next;
        out[at] = b' ';
    }
}
