//! A connection over plain HTTP, for networks that break WebSockets.
//!
//! What the node has for the client is one streaming response. The client's messages come in other requests, at any
//! node, and reach the session as [`Commands`].

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body_util::{BodyExt as _, Either, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use ringpost_protocol::websocket::frame::{Event, Events, FrameLimits};
use ringpost_protocol::websocket::handshake::set_headers;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex};
use tokio_io_timeout::TimeoutWriter;
use tokio_stream::StreamExt as _;
use tokio_util::io::ReaderStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::response::Body;
use super::transport::Transport;
use crate::session::Commands;

/// Size of the pipe to the response, in bytes.
const PIPE_BYTES: usize = 16 * 1024;
/// A session ends if its response takes no bytes for this time. Commands come in other requests, so they do not show that
/// the client reads.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The pipe into the body of the response.
type Pipe = Pin<Box<TimeoutWriter<DuplexStream>>>;

/// The session's side of a streaming response.
pub(super) struct HttpStream {
    pipe: Pipe,
    /// The message that came with the request, until the session has read it.
    first: Option<Event>,
    /// `None` after the end, so that further commands are refused.
    commands: Option<(Commands, DropGuard)>,
    /// The commands are texts, which must be UTF-8.
    is_text: bool,
}

/// Marks a streaming response, as one of its HTTP extensions. Its connection may stay open until this token is cancelled.
#[derive(Debug, Clone)]
pub(super) struct SessionEnd(pub CancellationToken);

impl HttpStream {
    /// Returns a transport, and the response that has its output. `first` is the client's first message, a text or bytes;
    /// its further commands are of the same kind.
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
            // nginx would hold the replies back.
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
        // Nothing is written to the other end of the pipe. So it is readable only once the response is dropped.
        if Pin::new(&mut self.pipe)
            .poll_read(cx, &mut ReadBuf::new(&mut [0]))
            .is_ready()
        {
            // The client has got status 204 for the commands that still wait, so the session must read them before it ends.
            commands.close();
        }
        let event = if let Some(first) = self.first.take() {
            Ok(first)
        } else {
            let command = ready!(commands.poll_next(cx)).ok_or_else(ended)?;
            Event::message(self.is_text, command, limits)
        };
        let events = vec![event];
        Poll::Ready(Ok(events))
    }

    async fn end(&mut self, _: bool, _: &FrameLimits) {
        self.commands = None;
        // An error means that the client has gone.
        let _ = self.pipe.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::router::tests::doubtful;
    use crate::session::{CommandRelay, RelayError};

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
    async fn commands_that_were_taken_arrive_before_the_end() {
        let ((router, _), relay) = (doubtful(), Arc::new(CommandRelay::new(1 << 20)));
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
    async fn a_write_to_a_response_that_is_not_read_times_out() {
        let (mut stream, _response) = open(Arc::new(CommandRelay::new(1 << 20)).register());
        let pipe = stream.output();
        assert_eq!(pipe.timeout(), Some(WRITE_TIMEOUT));
        pipe.as_mut()
            .set_timeout_pinned(Some(Duration::from_millis(1)));
        let written = pipe.write_all(&vec![0; 2 * PIPE_BYTES]).await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
