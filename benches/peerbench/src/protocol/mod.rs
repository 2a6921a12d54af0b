//! Adapters for each client protocol. The rest of the crate is independent of the system under
//! test.
//!
//! The generator competes with the servers for CPU, so the adapters search for fields instead of
//! parsing JSON. This is safe because bodies are alphanumeric.

mod centrifuge;
mod echo;
mod nats;
mod ringpost;
mod socketio;

use fastwebsockets::{Frame, OpCode};

use crate::error::Error;
use crate::payload::{Body, User};

/// The client side of one connection, as a state machine without I/O.
pub trait Protocol {
    /// Returns the path and query string for the handshake.
    fn path(&self) -> String;

    /// Writes the opening frames, for protocols in which the client speaks first.
    fn greet(&self, _out: &mut Frames) {}

    /// Returns whether the server has confirmed that the user can receive messages.
    fn is_ready(&self) -> bool;

    /// Handles one WebSocket message, writing any required replies to `out`.
    fn receive(
        &mut self,
        data: &[u8],
        out: &mut Frames,
        emit: &mut dyn FnMut(Event),
    ) -> Result<(), Error>;

    /// Writes a message to a user, or to [`EVERYONE`](crate::payload::EVERYONE).
    fn send(&mut self, to: User, body: &Body, out: &mut Frames);
}

/// An event received from the server.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// A delivered message body.
    Message(&'a [u8]),
    /// The server's reply to a failed send.
    Rejection(&'a [u8]),
}

/// The values of `--protocol`.
#[derive(Clone, Copy, clap::ValueEnum)]
pub enum ProtocolName {
    Ringpost,
    RingpostStored,
    Nats,
    Jetstream,
    Centrifuge,
    Socketio,
    Echo,
}

/// Whether the server stores messages and acknowledges them to the sender.
#[derive(Clone, Copy, PartialEq)]
enum Delivery {
    Transient,
    Stored,
}

impl ProtocolName {
    /// Creates the adapter for a new connection. Only Ringpost and NATS use the token.
    pub fn for_user(self, user: User, token: Option<String>) -> Box<dyn Protocol> {
        match self {
            Self::Ringpost => Box::new(ringpost::Ringpost::new(user, token, Delivery::Transient)),
            Self::RingpostStored => {
                Box::new(ringpost::Ringpost::new(user, token, Delivery::Stored))
            }
            Self::Nats => Box::new(nats::Nats::new(user, token, Delivery::Transient)),
            Self::Jetstream => Box::new(nats::Nats::new(user, token, Delivery::Stored)),
            Self::Centrifuge => Box::new(centrifuge::Centrifuge::new(user)),
            Self::Socketio => Box::new(socketio::SocketIo::new(user)),
            Self::Echo => Box::new(echo::Echo::new(user)),
        }
    }
}

/// A batch of masked WebSocket frames, to be sent in a single write.
#[derive(Default)]
pub struct Frames {
    bytes: Vec<u8>,
    scratch: Vec<u8>,
}

impl Frames {
    /// Appends one frame whose payload is the concatenation of `parts`.
    pub fn push(&mut self, opcode: OpCode, parts: &[&[u8]]) {
        let mut frame = Frame::new(true, opcode, None, parts.concat().into());
        frame.mask();
        self.bytes.extend_from_slice(frame.write(&mut self.scratch));
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn text(&mut self, parts: &[&[u8]]) {
        self.push(OpCode::Text, parts);
    }
}

/// Returns the bytes between the first occurrence of `start` and the following `end`.
fn between<'a>(data: &'a [u8], start: &[u8], end: u8) -> Option<&'a [u8]> {
    let rest = &data[memchr::memmem::find(data, start)? + start.len()..];
    Some(&rest[..memchr::memchr(end, rest)?])
}

/// Returns whether a JSON reply contains an `error` field.
fn has_error(reply: &[u8]) -> bool {
    memchr::memmem::find(reply, br#""error":"#).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds server frames to an adapter and returns the resulting events. Asserts that the frames
    /// make the connection ready.
    fn events(name: ProtocolName, frames: &[&str]) -> Vec<String> {
        let mut protocol = name.for_user(5, None);
        assert!(!protocol.is_ready());
        let mut events = Vec::new();
        let mut emit = |event: Event| match event {
            Event::Message(body) => events.push(String::from_utf8_lossy(body).into_owned()),
            Event::Rejection(_) => events.push("rejection".to_owned()),
        };
        for frame in frames {
            protocol
                .receive(frame.as_bytes(), &mut Frames::default(), &mut emit)
                .unwrap();
        }
        assert!(protocol.is_ready());
        events
    }

    #[test]
    fn a_failed_ringpost_receipt_is_a_rejection() {
        let frames = [
            r#"{"type":"welcome","user":"u5"}"#,
            r#"{"type":"receipt","id":"a","status":"accepted"}"#,
            r#"{"type":"message","stream":"inbox","body":"hi","ts":1}"#,
            r#"{"type":"receipt","id":"b","status":"failed","error":{"code":"inbox_full"}}"#,
        ];
        assert_eq!(
            events(ProtocolName::RingpostStored, &frames),
            ["hi", "rejection"]
        );
    }

    #[test]
    fn nats_operations_can_span_frames() {
        let stream = "INFO {}\r\nPONG\r\nMSG u.5 1 3\r\na\r\n\r\nPING\r\nHMSG u.5 1 12 14\r\nNATS/1.0\r\n\r\nhi\r\n\
                      MSG ack.5 3 9\r\n{\"seq\":1}\r\nMSG ack.5 3 12\r\n{\"error\":{}}\r\n";
        for cut in 0..stream.len() {
            let events = events(ProtocolName::Jetstream, &[&stream[..cut], &stream[cut..]]);
            assert_eq!(events, ["a\r\n", "hi", "rejection"], "cut at {cut}");
        }
    }

    #[test]
    fn a_centrifugo_frame_can_contain_several_replies() {
        let replies = [
            r#"{"id":1,"connect":{}}"#,
            r#"{"id":2,"subscribe":{}}"#,
            r#"{"id":3,"subscribe":{}}"#,
            r#"{"push":{"channel":"u5","pub":{"data":"hi"}}}"#,
            r#"{"id":4,"error":{"code":111}}"#,
        ];
        assert_eq!(
            events(ProtocolName::Centrifuge, &[&replies.join("\n")]),
            ["hi", "rejection"]
        );
    }

    #[test]
    fn only_socketio_events_are_messages() {
        let frames = ["0{}", r#"40{"sid":"a"}"#, "2", r#"42["message","hi"]"#];
        assert_eq!(events(ProtocolName::Socketio, &frames), ["hi"]);
    }
}
