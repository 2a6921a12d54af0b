//! The bytes of commands and replies: JSON or protobuf, on a WebSocket or in a streaming response.

use bytes::{Buf as _, Bytes};
use memchr::memchr2;
use prost::Message as _;
use ringpost_base::error::CloseCode;
use ringpost_protocol::client::json::objects;
use ringpost_protocol::websocket::frame;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::messages::disconnected;
use super::proto::{Command, Reply};

/// Space for the reply to `publish`, in bytes. Other replies are rare, and their buffer may grow.
const REPLY_BYTES: usize = 48;
/// Space for a usual publication without its data, in bytes.
const PUBLICATION_BYTES: usize = 256;

/// The encoding and the framing of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Text messages. Those of the client may have several JSON objects.
    JsonWebSocket,
    /// Binary messages with protobuf messages, each after its length.
    ProtobufWebSocket,
    /// A response with one JSON object in each line.
    JsonLines,
    /// A response with protobuf messages, each after its length.
    ProtobufStream,
    /// Server-sent events, each with one JSON object.
    EventStream,
}

/// Bytes that are not a valid command. `id` is the id that they have, or 0 if none can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub(super) struct NotACommand {
    pub id: u32,
}

impl Format {
    /// Returns the name that operators see.
    pub fn protocol_name(self) -> &'static str {
        match self {
            Self::JsonWebSocket => "centrifuge-json",
            Self::ProtobufWebSocket => "centrifuge-protobuf",
            Self::JsonLines => "centrifuge-json-http",
            Self::ProtobufStream => "centrifuge-protobuf-http",
            Self::EventStream => "centrifuge-sse",
        }
    }

    /// Returns the key under which a [`Shared`](ringpost_protocol::client::Shared) value caches its encoding in this format.
    pub fn name(self) -> &'static str {
        match self {
            Self::JsonWebSocket => "centrifugo json",
            Self::ProtobufWebSocket => "centrifugo protobuf",
            Self::JsonLines => "centrifugo json lines",
            Self::ProtobufStream => "centrifugo protobuf stream",
            Self::EventStream => "centrifugo event stream",
        }
    }

    /// Returns whether commands and replies are JSON, not protobuf.
    pub fn is_json(self) -> bool {
        !matches!(self, Self::ProtobufWebSocket | Self::ProtobufStream)
    }

    /// Takes the next command from a message, with the white space after it. Returns `None`, and leaves nothing of the
    /// message, if there is none.
    pub fn next_command(self, message: &mut Bytes) -> Option<Result<Command, NotACommand>> {
        let mut rest = std::mem::take(message);
        if rest.is_empty() {
            return None;
        }
        if !self.is_json() {
            let command = Command::decode_length_delimited(&mut rest);
            let command = command.inspect(|_| *message = rest);
            return Some(command.map_err(|_| NotACommand::default()));
        }
        let (command, end) = match first_value(&rest)? {
            (Ok(command), end) => (Ok(command), end),
            // The client still gets an answer to this command, and the next ones are read.
            (Err(_), _) => match first_value::<&RawValue>(&rest)? {
                (Ok(json), end) => (
                    Err(serde_json::from_str(json.get()).unwrap_or_default()),
                    end,
                ),
                (Err(_), _) => return Some(Err(NotACommand::default())),
            },
        };
        rest.advance(rest.len() - rest[end..].trim_ascii_start().len());
        *message = rest;
        Some(command)
    }

    /// Returns the bytes of some replies, one after the other.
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

    /// Returns the last bytes of a connection, which tell why it ends.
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

/// Reads the first JSON value in a text, if there is more than white space. Also returns where the value ends.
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
    // Clients take a line break for the end of a reply, and the body of a message may have some. In JSON a line break can
    // only be white space, so a space means the same.
    while let Some(next) = memchr2(b'\r', b'\n', &out[at..]) {
        at += next;
        out[at] = b' ';
    }
}
