//! Memory for unfinished requests of clients that are not authenticated yet.
//!
//! In some protocols the token or the session is inside the first message or the body, so the node has to read
//! that first. Small ones are free. Larger ones share a budget while the node waits for their rest.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use ringpost_protocol::websocket::frame::FrameLimits;
use ringpost_protocol::websocket::handshake::HandshakeError;
use tokio::time::timeout;

use super::admitted::Admitted;
use crate::net::pre_auth::{Reservation, SharedPreAuthBudget};

/// Bytes that each connection may hold outside the budget. Usual tokens and commands are smaller.
const FREE_BYTES: usize = 4096;
/// What a client is told if its request is dropped to make room in the budget for newer ones.
pub(super) const EVICTED: &str = "too many large requests are unfinished: try again";
/// Limits for the frames of a client that was refused. The node only looks for its Close frame.
pub(super) const REJECTED_FRAMES: FrameLimits = FrameLimits {
    message_bytes_max: FREE_BYTES,
    fragments_max: 16,
};

/// Returns the budget of a node: 8 MiB, and 2 MiB for one address, or more if messages may exceed 64 KiB.
pub(crate) fn budget(message_bytes_max: usize) -> SharedPreAuthBudget {
    let unit = message_bytes_max.max(64 * 1024);
    SharedPreAuthBudget::new(unit.saturating_mul(128), unit.saturating_mul(32))
}

/// The memory of one request, counted until this value is dropped.
pub(super) struct UnfinishedRequest<'a> {
    client: &'a Admitted,
    reservation: Option<Reservation>,
}

impl<'a> UnfinishedRequest<'a> {
    /// Begins to count the memory of one of this client's requests.
    pub fn new(client: &'a Admitted) -> Self {
        let reservation = None;
        Self {
            client,
            reservation,
        }
    }

    /// Waits for `next` while the request holds `bytes`. Returns `None` if it is dropped to make room for newer requests.
    pub async fn wait<T>(&mut self, bytes: usize, next: impl Future<Output = T>) -> Option<T> {
        if bytes <= FREE_BYTES {
            return Some(next.await);
        }
        let (client, server) = (self.client, &self.client.server);
        let reservation = self
            .reservation
            .get_or_insert_with(|| server.strangers.reserve(client.limited_address()));
        reservation.resize(bytes);
        let next = reservation.evicted.run_until_cancelled(next).await;
        if next.is_none() {
            server.router.counters().unfinished_evicted.inc();
        }
        next
    }
}

/// Reads a body of at most `bytes_max` bytes.
pub(super) async fn read_body(
    client: &Admitted,
    mut body: Incoming,
    bytes_max: usize,
) -> Result<Bytes, HandshakeError> {
    let reading = async {
        let (mut read, mut unfinished) = (Vec::new(), UnfinishedRequest::new(client));
        while !body.is_end_stream() {
            let next = unfinished.wait(read.capacity(), body.frame()).await;
            let Some(frame) = next.ok_or_else(|| HandshakeError::new(429, EVICTED))? else {
                break;
            };
            let frame =
                frame.map_err(|_| HandshakeError::new(400, "the request has broken off"))?;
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
    let read = timeout(client.server.config.limits.handshake_timeout, reading).await;
    read.map_err(|_| HandshakeError::new(408, "the request did not arrive in time"))?
}
