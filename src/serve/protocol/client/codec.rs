//! The [`ClientProtocol`] trait, which translates between a client's bytes and the node's types.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use ringpost_chat::Position;
use ringpost_common::error::CloseCode;

use super::message::RawMessage;
use super::outgoing::{Close, Outgoing};
use super::request::{InvalidRequest, JoinRoom, Request, RequestLimits};

/// The codec for one client connection. It decodes incoming messages into typed requests and
/// encodes outgoing items, without performing any I/O.
///
/// Implementations do not enforce permissions, rate limits or token expiry. The session applies
/// those uniformly to every protocol. An implementation may keep whatever state it needs to encode
/// its replies, and a stateless one adds no memory to an idle connection.
pub trait ClientProtocol: Send {
    /// Decodes the first request in `message`.
    fn decode<'m>(&mut self, message: &'m RawMessage, limits: &RequestLimits) -> Decoded<'m>;

    /// Encodes `outgoing` and appends the result to `out`. On a WebSocket, the output must consist
    /// of complete frames. Nothing is appended if the protocol cannot represent the item.
    ///
    /// Use [`Shared::encoded`](super::Shared::encoded) for items that are sent to many clients.
    ///
    /// # Errors
    ///
    /// Returns [`Abort`] if the session cannot continue. Anything already in `out` is still
    /// written.
    fn encode(&mut self, outgoing: &Outgoing, out: &mut VecDeque<Bytes>) -> Result<(), Abort>;

    /// Supplies the rooms that the user is a member of, for protocols that present them as
    /// subscriptions.
    ///
    /// This is called once, before anything is encoded. The protocol then generates a request to
    /// join the rooms. Later membership changes arrive as events.
    fn add_conversations(&mut self, _rooms: Vec<JoinRoom>) {}

    /// Returns `true` if [`Self::take_own_request`] may return a request.
    fn has_own_request(&self) -> bool {
        false
    }

    /// Takes the next request that the protocol has generated on the client's behalf, such as a
    /// join implied by connecting or the next step of a command.
    ///
    /// It runs before the client's next request, and is subject to the same permissions and limits.
    fn take_own_request(&mut self) -> Option<Request<'static>> {
        None
    }

    /// Returns the time at which [`Self::on_deadline`] should be called.
    fn deadline(&self) -> Option<Instant> {
        None
    }

    /// Handles an expired deadline. Returns `true` if the client should be pinged now instead of at
    /// the next heartbeat.
    fn on_deadline(&mut self, _now: Instant) -> bool {
        false
    }

    /// Returns `true` if the client's requests must wait for the reply to a protocol-generated
    /// request. The connection is not read in the meantime.
    fn delays_requests(&self) -> bool {
        false
    }

    /// Returns `true` if the protocol is buffering encoded output. Those bytes continue to count
    /// toward the outbox limits.
    fn holds_back(&self) -> bool {
        false
    }
}

/// The result of [`ClientProtocol::decode`].
#[derive(Debug)]
pub struct Decoded<'m> {
    /// The decoded input.
    pub input: Input<'m>,
    /// The remainder of a message that contains several requests. It is decoded next, and must be
    /// shorter than the original message.
    pub rest: Option<RawMessage>,
}

impl<'m> From<Input<'m>> for Decoded<'m> {
    fn from(input: Input<'m>) -> Self {
        Self { input, rest: None }
    }
}

/// One decoded item from a client.
#[derive(Debug, PartialEq, Eq)]
pub enum Input<'m> {
    /// A valid request.
    Request(Request<'m>),
    /// An invalid request, which receives an error reply.
    Invalid(InvalidRequest),
    /// A liveness signal that needs no reply, such as a pong.
    Alive {
        /// The inbox position that the signal implicitly acknowledges, if any.
        ack: Option<Position>,
    },
    /// Invalid input that the protocol can reject only by closing the session.
    Fatal(Close),
}

impl<'m> From<Result<Request<'m>, InvalidRequest>> for Input<'m> {
    fn from(parsed: Result<Request<'m>, InvalidRequest>) -> Self {
        parsed.map_or_else(Self::Invalid, Self::Request)
    }
}

/// An error from a protocol that closes the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abort {
    /// The close code sent to the client.
    pub code: CloseCode,
    /// A human-readable reason.
    pub reason: &'static str,
}
