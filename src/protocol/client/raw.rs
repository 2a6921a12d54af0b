//! A pass-through codec for applications that implement their own protocol. Messages are forwarded
//! unchanged in both directions.

use std::collections::VecDeque;

use bytes::Bytes;

use super::codec::{Abort, ClientProtocol, Decoded, Input};
use super::message::RawMessage;
use super::outgoing::Outgoing;
use super::request::RequestLimits;
use crate::websocket::frame;

/// The codec used by a node that has a `RawHandler`.
#[derive(Debug, Clone, Copy)]
pub struct RawProtocol;

impl ClientProtocol for RawProtocol {
    fn decode<'m>(&mut self, message: &'m RawMessage, _: &RequestLimits) -> Decoded<'m> {
        Input::Raw(message.clone()).into()
    }

    fn encode(&mut self, outgoing: &Outgoing, out: &mut VecDeque<Bytes>) -> Result<(), Abort> {
        out.push_back(match outgoing {
            Outgoing::Raw(RawMessage::Text(text)) => frame::text(text),
            Outgoing::Raw(RawMessage::Binary(bytes)) => frame::binary(bytes),
            Outgoing::Ping => frame::ping(b""),
            Outgoing::Pong(payload) => frame::pong(payload),
            Outgoing::Close(close) => close.frame(),
            // Only the application may send messages to its clients.
            Outgoing::Stored(_)
            | Outgoing::Transient(_)
            | Outgoing::Reply(_)
            | Outgoing::Event(_) => {
                return Ok(());
            }
        });
        Ok(())
    }
}
