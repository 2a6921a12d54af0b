//! The interface that lets a session run over either a WebSocket or a streaming HTTP response.

use std::io;
use std::task::{Context, Poll};

use ringpost_protocol::websocket::frame::{Events, FrameLimits};
use tokio::io::AsyncWrite;

/// A bidirectional connection to a client.
///
/// Input is decoded into events. Output is written as is, so the client protocol is responsible for
/// its framing.
pub trait Transport: Send + 'static {
    /// The sink for bytes sent to the client.
    type Output: AsyncWrite + Unpin;

    /// Returns the write half of the connection.
    fn output(&mut self) -> &mut Self::Output;

    /// Polls for complete messages and control frames. The result may be empty, and EOF is reported
    /// as an error.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        limits: &FrameLimits,
    ) -> Poll<io::Result<Events>>;

    /// Closes the connection after the final bytes have been written, taking at most a few seconds.
    ///
    /// `has_client_closed` indicates that no further input is expected, because the client either
    /// initiated the close or violated the protocol.
    fn end(
        &mut self,
        has_client_closed: bool,
        limits: &FrameLimits,
    ) -> impl Future<Output = ()> + Send;
}
