//! A connection over plain HTTP, for networks that break WebSockets.
//!
//! What the node has for the client is one response without an end. The client's messages come in other requests, at any
//! node, and reach the session as [`Commands`].

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http_body_util::{BodyExt as _, Either, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex};
use tokio_stream::StreamExt as _;
use tokio_util::io::ReaderStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::response::Body;
use super::transport::{Received, Transport};
use crate::session::Commands;
use crate::websocket::frame::{Event, FrameLimits};
use crate::websocket::handshake::set_headers;

/// Size of the pipe to the response, in bytes.
const PIPE_BYTES: usize = 16 * 1024;

/// The session's end of a response without an end.
pub(super) struct HttpStream {
    pipe: DuplexStream,
    /// The message that came with the request, until the session has read it.
    first: Option<Event>,
    /// `None` after the end, so that further commands are refused.
    commands: Option<(Commands, DropGuard)>,
    /// The commands are texts, which must be UTF-8.
    is_text: bool,
}

/// An extension of a response without an end. Its HTTP connection may stay open until this token is cancelled.
#[derive(Debug, Clone)]
pub(super) struct SessionEnd(pub CancellationToken);

impl HttpStream {
    /// Returns a transport, and the response that has its output. `first` is the client's first message, a text or bytes;
    /// its further commands are of the same kind.
    pub fn open(first: Event, commands: Commands, media_type: &str) -> (Self, Response<Body>) {
        let (pipe, output) = duplex(PIPE_BYTES);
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
            pipe,
            is_text: matches!(first, Event::Text(_)),
            first: Some(first),
            commands: Some((commands, ended.drop_guard())),
        };
        (stream, response)
    }
}

impl Transport for HttpStream {
    type Output = DuplexStream;

    fn output(&mut self) -> &mut DuplexStream {
        &mut self.pipe
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        limits: &FrameLimits,
    ) -> Poll<io::Result<Received>> {
        let ended = || io::Error::from(io::ErrorKind::UnexpectedEof);
        // Nothing is written to the other end of the pipe. So it is readable only once the response is dropped.
        if (Pin::new(&mut self.pipe).poll_read(cx, &mut ReadBuf::new(&mut [0]))).is_ready() {
            return Poll::Ready(Err(ended()));
        }
        let event = if let Some(first) = self.first.take() {
            Ok(first)
        } else {
            let (commands, _) = self.commands.as_mut().ok_or_else(ended)?;
            let command = ready!(commands.poll_next(cx)).ok_or_else(ended)?;
            Event::message(self.is_text, command, limits)
        };
        let events = vec![event];
        Poll::Ready(Ok(Received { events, frames: 1 }))
    }

    async fn end(&mut self, _: bool, _: &FrameLimits) {
        self.commands = None;
        // An error means that the client has gone.
        let _ = self.pipe.shutdown().await;
    }
}
