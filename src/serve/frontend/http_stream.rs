//! A transport over plain HTTP, for networks that block WebSockets.
//!
//! The node sends its output in a single streaming response. The client sends its messages as
//! separate requests to any node, and they are relayed to the session as [`Commands`].

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body_util::{BodyExt as _, Either, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use ringpost_engine::session::Commands;
use ringpost_protocol::websocket::frame::{Event, Events, FrameLimits};
use ringpost_protocol::websocket::handshake::set_headers;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex};
use tokio_io_timeout::TimeoutWriter;
use tokio_stream::StreamExt as _;
use tokio_util::io::ReaderStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::response::Body;
use super::transport::Transport;

/// Capacity of the pipe that feeds the response body, in bytes.
const PIPE_BYTES: usize = 16 * 1024;
/// The session ends if a write to the response makes no progress for this long. Commands arrive in
/// separate requests, so they do not prove that the client is reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The write end of the pipe that feeds the response body.
type Pipe = Pin<Box<TimeoutWriter<DuplexStream>>>;

/// The session's end of a streaming response.
pub struct HttpStream {
    pipe: Pipe,
    /// The message from the initial request, until the session reads it.
    first: Option<Event>,
    /// Set to `None` when the session ends, which rejects further commands and cancels the
    /// [`SessionEnd`] token.
    commands: Option<(Commands, DropGuard)>,
    /// Whether commands are text messages, which must be valid UTF-8.
    is_text: bool,
}

/// An HTTP extension that marks a streaming response. Its connection may stay open until the token
/// is canceled.
#[derive(Debug, Clone)]
pub(super) struct SessionEnd(pub CancellationToken);

impl HttpStream {
    /// Creates a transport and the response that streams its output.
    ///
    /// `first` is the client's first message. Its type, text or binary, also applies to all later
    /// commands.
    pub fn open(first: Event, commands: Commands, media_type: &str) -> (Self, Response<Body>) {
        let (pipe, output) = duplex(PIPE_BYTES);
        let mut pipe = TimeoutWriter::new(pipe);
        pipe.set_timeout(Some(WRITE_TIMEOUT));
        let chunks = ReaderStream::new(output).map_while(Result::ok);
        let body = StreamBody::new(chunks.map(|chunk| Ok(Frame::data(chunk))));
        let mut response = Response::new(Either::Right(body.boxed_unsync()));
        let ended = CancellationToken::new();
        response.extensions_mut().insert(SessionEnd(ended.clone()));
        let headers = [
            ("content-type", media_type),
            // Disable nginx's response buffering.
            ("x-accel-buffering", "no"),
            ("connection", "close"),
            ("cache-control", "no-store"),
        ];
        set_headers(&mut response, &headers);
        let stream = Self {
            pipe: Box::pin(pipe),
            is_text: matches!(first, Event::Text(_)),
            first: Some(first),
            commands: Some((commands, ended.drop_guard())),
        };
        (stream, response)
    }
}

impl Transport for HttpStream {
    type Output = Pipe;

    fn output(&mut self) -> &mut Pipe {
        &mut self.pipe
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        limits: &FrameLimits,
    ) -> Poll<io::Result<Events>> {
        let ended = || io::Error::from(io::ErrorKind::UnexpectedEof);
        let (commands, _) = self.commands.as_mut().ok_or_else(ended)?;
        // Nothing is ever written to the other end of the pipe, so it becomes readable only when
        // the response is dropped.
        if Pin::new(&mut self.pipe)
            .poll_read(cx, &mut ReadBuf::new(&mut [0]))
            .is_ready()
        {
            // Queued commands were already acknowledged with status 204, so stop accepting new ones
            // but let the session drain the queue.
            commands.close();
        }
        let event = if let Some(first) = self.first.take() {
            Ok(first)
        } else {
            let command = ready!(commands.poll_next(cx)).ok_or_else(ended)?;
            Event::message(self.is_text, command, limits)
        };
        Poll::Ready(Ok(vec![event]))
    }

    async fn end(&mut self, _: bool, _: &FrameLimits) {
        self.commands = None;
        // An error only means that the client has already disconnected.
        let _ = self.pipe.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use ringpost_engine::router::testing::with_silent_peer;
    use ringpost_engine::session::{CommandRelay, RelayError};

    const LIMITS: FrameLimits = FrameLimits {
        message_bytes_max: 100,
        fragments_max: 1,
    };

    fn open(commands: Commands) -> (HttpStream, Response<Body>) {
        HttpStream::open(Event::Text("first".into()), commands, "text/plain")
    }

    async fn receive(stream: &mut HttpStream) -> Option<Bytes> {
        let received = poll_fn(|cx| stream.poll_receive(cx, &LIMITS)).await.ok()?;
        match &received[..] {
            [Ok(Event::Text(text))] => Some(text.clone()),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn delivers_accepted_commands_before_eof() {
        let ((router, _), relay) = (with_silent_peer(), Arc::new(CommandRelay::new(1 << 20)));
        let commands = relay.register();
        let name = commands.name();
        let pass = |command: &'static str| relay.pass(&router, router.me(), &name, command.into());
        let (mut stream, response) = open(commands);
        assert_eq!(pass("second").await, Ok(()));
        drop(response);
        assert_eq!(receive(&mut stream).await.unwrap(), "first");
        assert_eq!(pass("late").await, Err(RelayError::NoSession));
        assert_eq!(receive(&mut stream).await.unwrap(), "second");
        assert_eq!(receive(&mut stream).await, None);
    }

    #[tokio::test]
    async fn write_times_out_if_the_response_is_not_read() {
        let (mut stream, _response) = open(Arc::new(CommandRelay::new(1 << 20)).register());
        let pipe = stream.output();
        assert_eq!(pipe.timeout(), Some(WRITE_TIMEOUT));
        pipe.as_mut()
            .set_timeout_pinned(Some(Duration::from_millis(1)));
        let written = pipe.write_all(&vec![0; 2 * PIPE_BYTES]).await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
