//! The bytes of commands and replies: JSON or protobuf, on a WebSocket or in a response without an end.

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::messages::disconnected;
use super::proto::{Command, Reply};
use crate::error::CloseCode;
use crate::websocket::frame;

/// The encoding and the framing of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Text messages. Those of the client may have several JSON objects.
    JsonWebSocket,
    /// Binary messages with protobuf messages, each behind its length.
    ProtobufWebSocket,
    /// A response with one JSON object in each line.
    JsonLines,
    /// A response with protobuf messages, each behind its length.
    ProtobufStream,
    /// Server-sent events, each with one JSON object.
    EventStream,
}

/// Bytes that are not a command. It has the id of the command, or 0 if that is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub(super) struct NotACommand {
    pub id: u32,
}

impl Format {
    /// Returns the name of the format in a [`Shared`](crate::protocol::Shared) value.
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
        let mut values = serde_json::Deserializer::from_slice(&rest).into_iter::<&RawValue>();
        let Ok(value) = values.next()?.map(RawValue::get) else {
            return Some(Err(NotACommand::default()));
        };
        let command = serde_json::from_str(value);
        let command = command.map_err(|_| serde_json::from_str(value).unwrap_or_default());
        rest.advance(rest.len() - rest[values.byte_offset()..].trim_ascii_start().len());
        *message = rest;
        Some(command)
    }

    /// Returns the bytes of some replies, one after the other.
    pub fn encode(self, replies: impl IntoIterator<Item = Reply>) -> Bytes {
        let mut out = Vec::new();
        for reply in replies {
            match self {
                Self::JsonWebSocket => frame::append_text(&mut out, |out| append_json(out, &reply)),
                Self::ProtobufWebSocket => {
                    out.extend(frame::binary(&reply.encode_length_delimited_to_vec()));
                }
                Self::ProtobufStream => out.extend(reply.encode_length_delimited_to_vec()),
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
        out.into_boxed_slice().into()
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

fn append_json(out: &mut Vec<u8>, reply: &Reply) {
    let start = out.len();
    serde_json::to_writer(&mut *out, reply).expect("writing to a Vec cannot fail");
    // Clients take a line break for the end of a reply. In JSON text it can only stand between values.
    for byte in out[start..]
        .iter_mut()
        .filter(|byte| b"\r\n".contains(byte))
    {
        *byte = b' ';
    }
}
