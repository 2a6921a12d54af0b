//! The beginning of a connection whose first message, not its handshake, authenticates the client.

use std::sync::Arc;

use bytes::Bytes;
use ringpost_base::error::CloseCode;
use ringpost_protocol::websocket::frame::{Decoder, Deflate, Event, FrameLimits};
use tokio::time::timeout;
use tokio_util::io::InspectReader;

use super::admitted::Admitted;
use super::driver::{self, NewSession};
use super::socket::{self, Stream, WebSocket};
use super::unfinished::{EVICTED, REJECTED_FRAMES, UnfinishedRequest};

/// A protocol's part in the login of one client.
#[async_trait::async_trait]
pub(super) trait Login: Send + Sync {
    /// Authenticates the client by its first message. The session reads that message again, because requests may follow
    /// in it. An error is the last bytes for the client.
    async fn accept(&self, client: &Admitted, first: Bytes) -> Result<NewSession, Bytes>;

    /// Returns the limits of the first message, given those of all `others`.
    fn first_limits(&self, others: &FrameLimits) -> FrameLimits;

    /// Returns the last bytes for a client from which there is no first message.
    fn reject(&self, failure: NoFirstMessage) -> Bytes;
}

/// Why there is no first message.
#[derive(Debug, Clone, Copy)]
pub(super) enum NoFirstMessage {
    /// It has not arrived within the handshake timeout.
    TimedOut,
    /// The client has sent too much else.
    Flooded,
    /// The node closes the connection, with this code and reason.
    Closed(CloseCode, &'static str),
}

/// Waits for the first message on a WebSocket, and opens a session. `received` are the bytes that arrived after the
/// handshake.
pub(super) async fn serve<S: Stream>(
    client: Arc<Admitted>,
    login: Box<dyn Login>,
    mut stream: S,
    received: Bytes,
    deflate: Option<Deflate>,
) {
    let mut received = Vec::from(received);
    let mut decoder = Decoder::of_client(deflate.is_some());
    let limit = client.server.config.limits.handshake_timeout;
    let limits = login.first_limits(&client.server.frames);
    let first = first_message(&client, &limits, &mut stream, &mut decoder, &mut received);
    let accepted = match timeout(limit, first)
        .await
        .unwrap_or(Some(Err(NoFirstMessage::TimedOut)))
    {
        None => return,
        Some(Ok(first)) => login
            .accept(&client, first.clone())
            .await
            .map(|session| (session, first)),
        Some(Err(failure)) => Err(login.reject(failure)),
    };
    let last = match accepted {
        Ok((session, first)) => {
            // The bytes are decoded a second time, for the session. To keep the events of the first time would have let an
            // unauthenticated client make the node hold thousands of them.
            decoder = Decoder::of_client(deflate.is_some());
            let mut events =
                decoder.decode_with_first(&limits, &client.server.frames, &mut received);
            // The session gets the first message decompressed, because it would apply the smaller limit of other messages.
            if let Some(event @ Event::Deflated(_)) =
                events.iter_mut().flatten().find(|event| event.is_message())
            {
                *event = Event::Binary(first);
            }
            let socket = WebSocket::with_events(stream, decoder, events);
            return driver::spawn(client, session, socket, deflate);
        }
        Err(last) => last,
    };
    client.server.router.counters().handshakes_refused.inc();
    // Closing may take seconds, and the memory of the first message is not counted any more.
    drop(received);
    if decoder.is_idle() {
        socket::close_websocket(&mut stream, &last, &mut decoder, &REJECTED_FRAMES).await;
    } else {
        drop(decoder);
        socket::end(&mut stream, &last).await;
    }
}

/// Reads to the end of the first message. All bytes are kept in `received`. `None`: the connection has ended before.
async fn first_message<S: Stream>(
    client: &Admitted,
    limits: &FrameLimits,
    stream: &mut S,
    decoder: &mut Decoder,
    received: &mut Vec<u8>,
) -> Option<Result<Bytes, NoFirstMessage>> {
    let mut events = decoder.decode(limits, &mut received.clone());
    let mut unfinished = UnfinishedRequest::new(client);
    // Pings before the message count, too.
    while received.len() <= limits.message_bytes_max + client.server.frames.message_bytes_max {
        for event in events {
            let event = match event {
                // An unauthenticated client gets no extra time for a message of very many blocks, which no usual library makes.
                Ok(Event::Deflated(message)) => message.inflate(limits.message_bytes_max, || true),
                event => event,
            };
            match event {
                Ok(Event::Text(message) | Event::Binary(message)) => return Some(Ok(message)),
                Ok(Event::Ping(_) | Event::Pong(_) | Event::Deflated(_)) => {}
                Ok(Event::Close(_)) => return None,
                Err(violation) => {
                    return Some(Err(NoFirstMessage::Closed(
                        violation.code,
                        violation.reason,
                    )));
                }
            }
        }
        // The decoder holds a second copy of these bytes.
        let held = 2 * received.capacity();
        let mut stored = InspectReader::new(&mut *stream, |read| received.extend_from_slice(read));
        match unfinished
            .wait(held, socket::read(&mut stored, decoder, limits))
            .await
        {
            Some(read) => events = read.ok()?,
            None => return Some(Err(NoFirstMessage::Closed(CloseCode::TryLater, EVICTED))),
        }
    }
    Some(Err(NoFirstMessage::Flooded))
}
