//! The WebSocket transport, and helpers for closing a socket without losing its final bytes.
//!
//! Sockets have no read buffers of their own. All connections on a thread read into one shared
//! buffer, from which the decoder copies only messages and incomplete frames.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use ringpost_protocol::websocket::frame::{Decoder, Deflate, Event, Events, FrameLimits};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

use super::transport::Transport;

/// Maximum number of bytes per read.
const READ_BYTES: usize = 64 * 1024;
/// How long the client has to read the final bytes and close its side of the connection.
const END_TIMEOUT: Duration = Duration::from_secs(2);

thread_local! {
    /// The read buffer shared by all connections on this thread.
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
}

/// A client's byte stream: plain TCP or TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// An established WebSocket connection.
pub struct WebSocket<S> {
    stream: S,
    already_read: AlreadyRead,
    decoder: Decoder,
}

/// Input that arrived before the session started.
enum AlreadyRead {
    Bytes(Bytes),
    Events(Events),
}

impl<S> WebSocket<S> {
    /// Wraps an upgraded socket. If `deflate` is set, the client may send compressed messages.
    pub fn new(stream: S, already_read: Bytes, deflate: Option<Deflate>) -> Self {
        Self {
            stream,
            already_read: AlreadyRead::Bytes(already_read),
            decoder: Decoder::new(deflate.is_some()),
        }
    }

    /// Wraps an upgraded socket from which `decoder` has already decoded `events`.
    pub fn with_events(stream: S, decoder: Decoder, events: Events) -> Self {
        Self {
            stream,
            already_read: AlreadyRead::Events(events),
            decoder,
        }
    }
}

impl<S: Stream> Transport for WebSocket<S> {
    type Output = S;

    fn output(&mut self) -> &mut S {
        &mut self.stream
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        limits: &FrameLimits,
    ) -> Poll<io::Result<Events>> {
        let mut decode = |read: &mut [u8]| self.decoder.decode(limits, read);
        let events = match &mut self.already_read {
            AlreadyRead::Bytes(bytes) if !bytes.is_empty() => {
                decode(&mut Vec::from(std::mem::take(bytes)))
            }
            AlreadyRead::Events(events) if !events.is_empty() => std::mem::take(events),
            _ => ready!(poll_read(&mut self.stream, cx, decode))?,
        };
        Poll::Ready(Ok(events))
    }

    async fn end(&mut self, has_client_closed: bool, limits: &FrameLimits) {
        if has_client_closed {
            end(&mut self.stream, b"").await;
        } else {
            close_websocket(&mut self.stream, b"", &mut self.decoder, limits).await;
        }
    }
}

/// Reads into the shared buffer and passes the bytes to `consume`, which must copy anything it
/// wants to keep. EOF is reported as an error.
fn poll_read<T>(
    socket: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    consume: impl FnOnce(&mut [u8]) -> T,
) -> Poll<io::Result<T>> {
    BUFFER.with_borrow_mut(|buffer| {
        let mut read = ReadBuf::new(buffer);
        ready!(Pin::new(socket).poll_read(cx, &mut read))?;
        Poll::Ready(match read.filled_mut() {
            [] => Err(io::ErrorKind::UnexpectedEof.into()),
            read => Ok(consume(read)),
        })
    })
}

/// Waits for input and decodes it into events.
pub(super) async fn read(
    socket: &mut (impl AsyncRead + Unpin),
    decoder: &mut Decoder,
    limits: &FrameLimits,
) -> io::Result<Events> {
    poll_fn(|cx| poll_read(socket, cx, |read| decoder.decode(limits, read))).await
}

/// Sends the final frames, then waits for the client's Close frame before shutting down the socket.
/// Some proxies discard data still in flight to the client as soon as the server closes.
pub(super) async fn close_websocket(
    socket: &mut impl Stream,
    last: &[u8],
    decoder: &mut Decoder,
    limits: &FrameLimits,
) {
    let closing = async {
        socket.write_all(last).await?;
        socket.flush().await?;
        loop {
            let events = read(socket, decoder, limits).await?;
            if let Some(Ok(Event::Close(_)) | Err(_)) = events.last() {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    };
    let _: Result<io::Result<()>, _> = timeout(END_TIMEOUT, closing).await;
    end(socket, b"").await;
}

/// Sends the final bytes, then discards input until the client closes the connection.
///
/// Closing a socket that has unread input resets the connection, and the client might then never
/// see the final bytes.
pub(super) async fn end(socket: &mut impl Stream, last: &[u8]) {
    let closing = async {
        socket.write_all(last).await?;
        socket.shutdown().await?;
        loop {
            poll_fn(|cx| poll_read(socket, cx, |_| ())).await?;
            // Yield, so that a client that keeps sending cannot starve other tasks.
            tokio::task::yield_now().await;
        }
    };
    // The socket is closed regardless of the outcome.
    let _: Result<io::Result<()>, _> = timeout(END_TIMEOUT, closing).await;
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;
    use tokio::io::{AsyncReadExt as _, duplex};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn waits_for_the_clients_close_frame() {
        let (mut socket, mut client) = duplex(1024);
        let limits = FrameLimits {
            message_bytes_max: 1024,
            fragments_max: 1,
        };
        let mut decoder = Decoder::new(false);
        let start = Instant::now();
        let mut closing = pin!(close_websocket(&mut socket, b"last", &mut decoder, &limits));
        assert!(poll!(&mut closing).is_pending());
        let mut last = [0; 4];
        client.read_exact(&mut last).await.unwrap();
        assert_eq!(&last, b"last");
        client.write_all(b"\x88\x80\0\0\0\0").await.unwrap();
        drop(client);
        closing.await;
        assert!(start.elapsed() < END_TIMEOUT);
    }
}
