//! What carries a session: a WebSocket, or a streaming response.

use std::io;
use std::task::{Context, Poll};

use ringpost_protocol::websocket::frame::{Events, FrameLimits};
use tokio::io::AsyncWrite;

/// The two directions of a client's connection. The bytes that are written are those of its protocol, with their framing.
pub(super) trait Transport: Send + 'static {
    /// Takes the bytes for the client.
    type Output: AsyncWrite + Unpin;

    /// Returns the direction to the client.
    fn output(&mut self) -> &mut Self::Output;

    /// Returns the complete messages and control frames that have arrived; perhaps none.
    /// The end of the connection is an error.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        limits: &FrameLimits,
    ) -> Poll<io::Result<Events>>;

    /// Ends the connection after the last bytes are written, within a few seconds. `has_client_closed` is true if the
    /// client has said that it sends no more, or cannot be understood any more.
    fn end(
        &mut self,
        has_client_closed: bool,
        limits: &FrameLimits,
    ) -> impl Future<Output = ()> + Send;
}
