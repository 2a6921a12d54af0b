//! Authentication for protocols that carry credentials in the first WebSocket message instead of
//! the HTTP handshake.
//!
//! 1. Read until the first message is complete, keeping a copy of every byte received.
//! 2. Pass that message to the protocol's `Login`, which authenticates the client.
//! 3. On success, decode the saved bytes again and start the session with them, so that it sees the
//!    connection's input from the beginning. On failure, send the protocol's rejection and close.

use std::sync::Arc;

use bytes::Bytes;
use ringpost_common::error::CloseCode;
use ringpost_protocol::websocket::frame::{Decoder, Deflate, Event, FrameLimits};
use tokio::time::timeout;
use tokio_util::io::InspectReader;

use super::admitted::Admitted;
use super::driver::{self, NewSession};
use super::socket::{self, Stream, WebSocket};
use super::unfinished::{EVICTED, REJECTED_FRAMES, UnfinishedRequest};

/// The protocol-specific part of one client's login.
#[async_trait::async_trait]
pub trait Login: Send + Sync {
    /// Authenticates the client from its first message. On failure, returns the final bytes to send
    /// before closing.
    ///
    /// The session later reads the same message again, because it may contain further requests.
    async fn accept(&self, client: &Admitted, first: Bytes) -> Result<NewSession, Bytes>;

    /// Returns the limits for the first message, given the limits for all `others`.
    fn first_limits(&self, others: &FrameLimits) -> FrameLimits;

    /// Returns the final bytes to send to a client whose first message could not be read.
    fn reject(&self, failure: FirstMessageError) -> Bytes;
}

/// The reason that a client's first message could not be read.
#[derive(Debug, Clone, Copy)]
pub enum FirstMessageError {
    /// The message did not arrive within the handshake timeout.
    TimedOut,
    /// The client sent too much data without completing a message.
    Flooded,
    /// The node is closing the connection with the given code and reason.
    Closed(CloseCode, &'static str),
}

/// Waits for the first message on a WebSocket, authenticates the client and opens its session.
/// `received` holds any bytes that arrived after the handshake.
pub async fn serve<S: Stream>(
    client: Arc<Admitted>,
    login: Box<dyn Login>,
    mut stream: S,
    received: Bytes,
    deflate: Option<Deflate>,
) {
    let mut received = Vec::from(received);
    let mut decoder = Decoder::new(deflate.is_some());
    let handshake_timeout = client.server.config.connections.handshake_timeout;
    let limits = login.first_limits(&client.server.frames);
    let first = first_message(&client, &limits, &mut stream, &mut decoder, &mut received);
    // Wait for the first message, then authenticate it. `None` means that the client has gone, so
    // there is nobody to send a rejection to.
    let accepted = match timeout(handshake_timeout, first)
        .await
        .unwrap_or(Some(Err(FirstMessageError::TimedOut)))
    {
        None => return,
        Some(Ok(first)) => login
            .accept(&client, first.clone())
            .await
            .map(|session| (session, first)),
        Some(Err(failure)) => Err(login.reject(failure)),
    };
    let final_bytes = match accepted {
        Ok((session, first)) => {
            // Decode the bytes again for the session. Keeping the events from the first pass would
            // let an unauthenticated client make the node buffer thousands of them.
            decoder = Decoder::new(deflate.is_some());
            let mut events =
                decoder.decode_with_first(&limits, &client.server.frames, &mut received);
            // Hand the session the decompressed first message. If the session decompressed it, the
            // smaller limit for regular messages would apply.
            if let Some(event @ Event::Deflated(_)) =
                events.iter_mut().flatten().find(|event| event.is_message())
            {
                *event = Event::Binary(first);
            }
            let socket = WebSocket::with_events(stream, decoder, events);
            return driver::spawn(client, session, socket, deflate);
        }
        Err(final_bytes) => final_bytes,
    };
    // The login failed: send the rejection and close the connection.
    client.server.router.counters().handshakes_rejected.inc();
    // Closing can take seconds, and this buffer no longer counts against the budget.
    drop(received);
    if decoder.is_idle() {
        socket::close_websocket(&mut stream, &final_bytes, &mut decoder, &REJECTED_FRAMES).await;
    } else {
        drop(decoder);
        socket::end(&mut stream, &final_bytes).await;
    }
}

/// Reads until the first message is complete, appending all bytes to `received`. Returns `None` if
/// the connection ends first.
async fn first_message<S: Stream>(
    client: &Admitted,
    limits: &FrameLimits,
    stream: &mut S,
    decoder: &mut Decoder,
    received: &mut Vec<u8>,
) -> Option<Result<Bytes, FirstMessageError>> {
    let mut events = decoder.decode(limits, &mut received.clone());
    let mut unfinished = UnfinishedRequest::new(client);
    // The bound also covers any pings that precede the message.
    while received.len() <= limits.message_bytes_max + client.server.frames.message_bytes_max {
        // Look for a complete message among the events decoded so far.
        for event in events {
            let event = match event {
                // Unauthenticated clients get no extra time to inflate a message with a huge number
                // of blocks. No common library produces one.
                Ok(Event::Deflated(message)) => message.inflate(limits.message_bytes_max, || true),
                event => event,
            };
            match event {
                Ok(Event::Text(message) | Event::Binary(message)) => return Some(Ok(message)),
                Ok(Event::Ping(_) | Event::Pong(_) | Event::Deflated(_)) => {}
                Ok(Event::Close(_)) => return None,
                Err(violation) => {
                    return Some(Err(FirstMessageError::Closed(
                        violation.code,
                        violation.reason,
                    )));
                }
            }
        }
        // There is no message yet, so read more. While we wait, the bytes count twice against the
        // budget for unauthenticated clients, because the decoder holds a second copy.
        let held = 2 * received.capacity();
        let mut reader = InspectReader::new(&mut *stream, |read| received.extend_from_slice(read));
        match unfinished
            .wait(held, socket::read(&mut reader, decoder, limits))
            .await
        {
            Some(read) => events = read.ok()?,
            None => return Some(Err(FirstMessageError::Closed(CloseCode::TryLater, EVICTED))),
        }
    }
    Some(Err(FirstMessageError::Flooded))
}
