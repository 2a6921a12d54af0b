//! Limits that apply to an admin connection until it presents a valid API key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use http_body_util::BodyExt as _;
use hyper::{Response, Version};
use ringpost_net::listen::pre_auth::{Reservation, SharedPreAuthBudget};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent HTTP/2 requests before authentication. Exceeding it closes the
/// connection. This is enough for a browser to fetch all the dashboard's files at once.
const REQUESTS_MAX: usize = 16;

/// Tracks a connection that has not authenticated yet. Such a connection can be evicted to make
/// room for a new one when the connection limit is reached.
pub(super) struct PreAuthGuard {
    reservation: Reservation,
    requests: Arc<Semaphore>,
    is_authenticated: AtomicBool,
}

impl PreAuthGuard {
    /// Registers a new connection with `budget`, which evicts the oldest connection first.
    pub fn new(budget: &SharedPreAuthBudget) -> Self {
        Self {
            reservation: budget.reserve(None),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            is_authenticated: AtomicBool::new(false),
        }
    }

    /// Returns a token that is cancelled when the connection must be closed.
    pub fn evicted(&self) -> &CancellationToken {
        &self.reservation.evicted
    }

    /// Lifts the limits after the connection has presented a valid key.
    pub fn mark_authenticated(&self) {
        if !self.is_authenticated.swap(true, Ordering::Relaxed) {
            self.reservation.release();
        }
    }

    /// Counts a request toward [`REQUESTS_MAX`] until the last byte of its response has been sent.
    /// HTTP/1 is exempt because it serves one request at a time.
    pub async fn track_request(
        &self,
        version: Version,
        response: impl Future<Output = Response<Body>>,
    ) -> Response<Body> {
        if version < Version::HTTP_2 || self.is_authenticated.load(Ordering::Relaxed) {
            return response.await;
        }
        let permit = Arc::clone(&self.requests).try_acquire_owned();
        if permit.is_err() {
            self.evicted().cancel();
        }
        response.await.map(|body| {
            // Move the permit into the body. Unlike `map_frame`, `map_err` preserves the body's
            // size hint.
            Body::new(body.map_err(move |error| {
                let _held_by_the_body = &permit;
                error
            }))
        })
    }
}
