//! Centrifugo's client protocol, version 2, for the client libraries that speak it.
//!
//! [`connect`] authenticates a client by its first command. Then [`Translator`] turns commands into requests of Ringpost's
//! own protocol, and the node's messages into replies. Only this folder knows the other protocol.
//! A channel is a room, and `#USER` is the inbox of a user.

mod connect;
pub mod json;
pub(super) mod streams;
mod translator;

#[allow(missing_docs, clippy::pedantic, reason = "generated")]
mod proto {
    tonic::include_proto!("ringpost.centrifuge");
}

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use serde::Deserialize;
use serde_json::value::RawValue;

use self::proto::{Command, Reply};
use crate::websocket::frame;

pub(super) use self::connect::{Opening, connect};
pub(super) use self::translator::{Step, Times, Translator};

/// The subprotocols that clients may offer. Without one they speak JSON, unless the URL says otherwise.
pub(super) const SUBPROTOCOLS: [&str; 2] = ["centrifuge-json", "centrifuge-protobuf"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Encoding {
    /// Text messages with one or more JSON objects.
    #[default]
    Json,
    /// Binary messages with one or more protobuf messages, each behind its length.
    Protobuf,
}

/// Not a command. It has the id of the command, or 0 if that is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
struct Invalid {
    id: u32,
}

impl Encoding {
    /// Returns the encoding that a client asks for, by a subprotocol or in the URL.
    pub(super) fn asked_for(subprotocol: Option<&str>, query: &str) -> Self {
        let in_url = ["cf_protocol=protobuf", "format=protobuf"];
        if subprotocol == Some(SUBPROTOCOLS[1]) || query.split('&').any(|it| in_url.contains(&it)) {
            Self::Protobuf
        } else {
            Self::Json
        }
    }

    /// Takes the next command from a message. Returns `None` at its end.
    fn next(self, message: &mut Bytes) -> Option<Result<Command, Invalid>> {
        if message.is_empty() {
            return None;
        }
        if self == Self::Protobuf {
            let command = Command::decode_length_delimited(&mut *message);
            return Some(command.map_err(|_| {
                message.clear();
                Invalid::default()
            }));
        }
        let mut values = serde_json::Deserializer::from_slice(message).into_iter::<&RawValue>();
        let value = values.next()?;
        let Ok(value) = value.map(RawValue::get) else {
            message.clear();
            return Some(Err(Invalid::default()));
        };
        let command = serde_json::from_str(value);
        let command = command.map_err(|_| serde_json::from_str(value).unwrap_or_default());
        message.advance(values.byte_offset());
        Some(command)
    }

    fn frame(self, reply: &Reply) -> Bytes {
        self.frame_of(&self.bytes(reply))
    }

    fn frame_of(self, message: &[u8]) -> Bytes {
        match self {
            Self::Json => frame::text(message),
            Self::Protobuf => frame::binary(message),
        }
    }

    fn bytes(self, reply: &Reply) -> Vec<u8> {
        match self {
            Self::Json => {
                let mut text = serde_json::to_vec(reply).expect("it has a JSON form");
                // Clients take a line break for the end of a reply. In JSON text it can only stand between values.
                for byte in text.iter_mut().filter(|byte| b"\r\n".contains(byte)) {
                    *byte = b' ';
                }
                text
            }
            Self::Protobuf => reply.encode_length_delimited_to_vec(),
        }
    }
}
