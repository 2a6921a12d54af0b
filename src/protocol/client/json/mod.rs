//! Ringpost's own protocol, `ringpost.v1.json`: one JSON object in each text message. docs/reference/client-protocol.md describes it.

pub mod conversations;
mod encode;
mod fields;
pub mod objects;
mod parse;
pub mod schemas;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;

pub use self::encode::encode;
pub use self::parse::parse;
pub(crate) use self::parse::{BackendMessage, parse_of_backend};
pub use self::parse::{backend_fields, parse_prefs, parse_react, parse_read, parse_rooms};
use super::codec::{Abort, ClientProtocol, Decoded, Input};
use super::message::RawMessage;
use super::outgoing::Outgoing;
use super::request::{InvalidRequest, RequestLimits};

/// The protocol of Ringpost's own clients. It has no state.
#[derive(Debug, Clone, Copy)]
pub struct JsonProtocol;

impl ClientProtocol for JsonProtocol {
    fn decode<'m>(&mut self, message: &'m RawMessage, limits: &RequestLimits) -> Decoded<'m> {
        let parsed = match message {
            // The frame decoder has checked that the text is valid UTF-8.
            RawMessage::Text(text) => parse(std::str::from_utf8(text).unwrap_or_default(), limits),
            RawMessage::Binary(_) => Err(InvalidRequest::malformed(
                "this protocol has no binary messages",
            )),
        };
        Input::from(parsed).into()
    }

    fn encode(&mut self, outgoing: &Outgoing, out: &mut VecDeque<Bytes>) -> Result<(), Abort> {
        out.extend(Some(encode(outgoing)).filter(|frames| !frames.is_empty()));
        Ok(())
    }
}
