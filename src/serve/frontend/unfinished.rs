//! Bounds the memory used by partially received requests from unauthenticated clients.
//!
//! Some protocols put the token or session name inside the first message or the request body, so
//! the node has to buffer it before it knows who the client is. Small requests are not counted.
//! Larger ones draw on a shared budget while the node waits for the rest of them.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use ringpost_net::listen::pre_auth::{Reservation, SharedPreAuthBudget};
use ringpost_protocol::websocket::frame::FrameLimits;
use ringpost_protocol::websocket::handshake::HandshakeError;
use tokio::time::timeout;

use super::admitted::Admitted;

/// Bytes that each connection may buffer outside of the budget. Typical tokens and commands fit.
const FREE_BYTES: usize = 4096;
/// The error message for a request that is evicted to make room for newer ones.
pub const EVICTED: &str = "too many large requests are in progress: try again";
/// Frame limits for a rejected client, from which the node expects only a Close frame.
pub(super) const REJECTED_FRAMES: FrameLimits = FrameLimits {
    message_bytes_max: FREE_BYTES,
    fragments_max: 16,
};

/// Creates a node's budget: 8 MiB in total and 2 MiB per address, scaled up if the message size
/// limit exceeds 64 KiB.
pub fn pre_auth_budget(message_bytes_max: usize) -> SharedPreAuthBudget {
    let unit = message_bytes_max.max(64 * 1024);
    SharedPreAuthBudget::new(unit.saturating_mul(128), unit.saturating_mul(32))
}

/// Counts one request's memory against the budget until it is dropped.
pub struct UnfinishedRequest<'a> {
    client: &'a Admitted,
    reservation: Option<Reservation>,
}

impl<'a> UnfinishedRequest<'a> {
    /// Starts tracking a request from `client`.
    pub fn new(client: &'a Admitted) -> Self {
        Self {
            client,
            reservation: None,
        }
    }

    /// Awaits `next` while counting `bytes` against the budget. Returns `None` if the request is
    /// evicted to make room for newer ones.
    pub async fn wait<T>(&mut self, bytes: usize, next: impl Future<Output = T>) -> Option<T> {
        if bytes <= FREE_BYTES {
            return Some(next.await);
        }
        let client = self.client;
        let server = &self.client.server;
        let reservation = self
            .reservation
            .get_or_insert_with(|| server.pre_auth.reserve(client.limited_address()));
        reservation.resize(bytes);
        let next = reservation.evicted.run_until_cancelled(next).await;
        if next.is_none() {
            server.router.counters().unfinished_evicted.inc();
        }
        next
    }
}

/// Reads a request body of at most `bytes_max` bytes, within the handshake timeout.
pub async fn read_body(
    client: &Admitted,
    mut body: Incoming,
    bytes_max: usize,
) -> Result<Bytes, HandshakeError> {
    let reading = async {
        let mut read = Vec::new();
        let mut unfinished = UnfinishedRequest::new(client);
        while !body.is_end_stream() {
            let next = unfinished.wait(read.capacity(), body.frame()).await;
            let Some(frame) = next.ok_or_else(|| HandshakeError::new(429, EVICTED))? else {
                break;
            };
            let frame =
                frame.map_err(|_| HandshakeError::new(400, "the request body was cut off"))?;
            let data = frame.into_data().unwrap_or_default();
            if read.len() + data.len() > bytes_max {
                return Err(HandshakeError::new(
                    413,
                    format!("more than {bytes_max} bytes"),
                ));
            }
            read.extend_from_slice(&data);
        }
        Ok(read.into())
    };
    let read = timeout(client.server.config.connections.handshake_timeout, reading).await;
    read.map_err(|_| HandshakeError::new(408, "the request did not arrive in time"))?
}
