//! The interface between the bytes of a client and the node: [`ClientProtocol`].

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use ringpost_base::error::CloseCode;
use ringpost_chat::Position;

use super::message::RawMessage;
use super::outgoing::{Close, Outgoing};
use super::request::{InvalidRequest, JoinRoom, Request, RequestLimits};

/// The protocol of one connection. It decodes the client's messages into typed requests, and encodes what the node has
/// for the client. It does no I/O.
///
/// A protocol decides nothing about rights, rates or expiry: the session applies these to all requests alike. A protocol
/// may keep the state that it needs to encode its answers. One without such state costs an idle connection no memory.
pub trait ClientProtocol: Send {
    /// Decodes the first request in a message.
    fn decode<'m>(&mut self, message: &'m RawMessage, limits: &RequestLimits) -> Decoded<'m>;

    /// Appends the bytes for the client to `out`: whole frames on a WebSocket, and nothing if the protocol has no form for
    /// `outgoing`. Use [`Shared::encoded`](super::Shared::encoded) for what many clients get.
    ///
    /// # Errors
    /// [`Abort`] if the protocol cannot go on. What is in `out` is still written.
    fn encode(&mut self, outgoing: &Outgoing, out: &mut VecDeque<Bytes>) -> Result<(), Abort>;

    /// Gives the protocol the rooms of which the user is a member, in case it shows these
    /// as subscriptions. It is called once, before anything is encoded, and the protocol
    /// then joins the rooms by a request of its own. Later memberships come as events.
    fn add_conversations(&mut self, _rooms: Vec<JoinRoom>) {}

    /// Returns whether [`Self::take_own_request`] may have a request.
    fn has_own_request(&self) -> bool {
        false
    }

    /// Takes a request that the protocol makes for its client: one that the client has implied by connecting, or the next
    /// step of a command. It is carried out before the client's next one, with the same rights and limits.
    fn take_own_request(&mut self) -> Option<Request<'static>> {
        None
    }

    /// Returns when to call [`Self::on_deadline`].
    fn deadline(&self) -> Option<Instant> {
        None
    }

    /// Returns whether the client should be pinged now, before the next heartbeat.
    fn on_deadline(&mut self, _now: Instant) -> bool {
        false
    }

    /// Returns whether the client's requests have to wait for the reply to one of the protocol's own. Nothing is read meanwhile.
    fn delays_requests(&self) -> bool {
        false
    }

    /// Returns whether the protocol holds back encoded bytes. They count against the bounds of the outbox meanwhile.
    fn holds_back(&self) -> bool {
        false
    }
}

/// The result of [`ClientProtocol::decode`].
#[derive(Debug)]
pub struct Decoded<'m> {
    /// What the client wants.
    pub input: Input<'m>,
    /// The rest of a message with several requests. It is decoded next, and must be shorter than the message.
    pub rest: Option<RawMessage>,
}

impl<'m> From<Input<'m>> for Decoded<'m> {
    fn from(input: Input<'m>) -> Self {
        Self { input, rest: None }
    }
}

/// What a client has sent.
#[derive(Debug, PartialEq, Eq)]
pub enum Input<'m> {
    /// A valid request.
    Request(Request<'m>),
    /// Something that is answered with an error.
    Invalid(InvalidRequest),
    /// A sign of life that needs no answer, such as the answer to a ping.
    Alive {
        /// If this sign of life also shows that the client has received its inbox up to a position, that position.
        ack: Option<Position>,
    },
    /// Something that the protocol can refuse only by closing the session.
    Fatal(Close),
    /// A message for the program's handler, which has a protocol of its own.
    Raw(RawMessage),
}

impl<'m> From<Result<Request<'m>, InvalidRequest>> for Input<'m> {
    fn from(parsed: Result<Request<'m>, InvalidRequest>) -> Self {
        parsed.map_or_else(Self::Invalid, Self::Request)
    }
}

/// A protocol's demand to close the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abort {
    /// The code for the client.
    pub code: CloseCode,
    /// The reason, for people.
    pub reason: &'static str,
}
