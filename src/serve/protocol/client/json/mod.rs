//! Ringpost's native protocol, `ringpost.v1.json`, in which each WebSocket text message contains
//! one JSON object. It is specified in `docs/reference/client-protocol.md`.

pub mod conversations;
mod encode;
mod fields;
pub mod objects;
mod parse;
pub mod receipts;
mod scanner;
pub mod schemas;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;

pub use self::encode::encode;
pub(crate) use self::parse::{BackendMessage, parse_backend_message};
pub use self::parse::{backend_fields, parse, parse_prefs, parse_react, parse_read, parse_rooms};
use super::codec::{Abort, ClientProtocol, Decoded, Input};
use super::message::RawMessage;
use super::outgoing::Outgoing;
use super::request::{InvalidRequest, RequestLimits};

/// The stateless codec for Ringpost's native protocol.
#[derive(Debug, Clone, Copy)]
pub struct JsonProtocol;

impl ClientProtocol for JsonProtocol {
    fn decode<'m>(&mut self, message: &'m RawMessage, limits: &RequestLimits) -> Decoded<'m> {
        let parsed = match message {
            // The frame decoder has already validated the UTF-8.
            RawMessage::Text(text) => parse(std::str::from_utf8(text).unwrap_or_default(), limits),
            RawMessage::Binary(_) => Err(InvalidRequest::malformed(
                "this protocol does not support binary messages",
            )),
        };
        Input::from(parsed).into()
    }

    fn encode(&mut self, outgoing: &Outgoing, out: &mut VecDeque<Bytes>) -> Result<(), Abort> {
        let frames = encode(outgoing);
        if !frames.is_empty() {
            out.push_back(frames);
        }
        Ok(())
    }
}
