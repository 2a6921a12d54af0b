//! Limits for a connection to the admin address until it has shown an API key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use http_body_util::BodyExt as _;
use hyper::{Response, Version};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::net::pre_auth::{Reservation, SharedPreAuthBudget};

/// Most HTTP/2 requests of such a connection at a time; with more it is closed. The dashboard has fewer files.
const REQUESTS_MAX: usize = 16;

/// A connection that gives way to a new one if all slots are taken.
pub(super) struct Keyless {
    reservation: Reservation,
    requests: Arc<Semaphore>,
    has_key: AtomicBool,
}

impl Keyless {
    /// Registers a new connection among `strangers`, where the oldest gives way first.
    pub fn new(strangers: &SharedPreAuthBudget) -> Self {
        Self {
            reservation: strangers.reserve(None),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            has_key: AtomicBool::new(false),
        }
    }

    /// Returns the token that is cancelled when the connection has to end.
    pub fn evicted(&self) -> &CancellationToken {
        &self.reservation.evicted
    }

    /// Lifts the limits, because the connection has shown a key.
    pub fn admit(&self) {
        if !self.has_key.swap(true, Ordering::Relaxed) {
            self.reservation.release();
        }
    }

    /// Counts a request from its head to the last byte of its response. HTTP/1 has one at a time anyway.
    pub async fn count(
        &self,
        version: Version,
        response: impl Future<Output = Response<Body>>,
    ) -> Response<Body> {
        if version < Version::HTTP_2 || self.has_key.load(Ordering::Relaxed) {
            return response.await;
        }
        let permit = Arc::clone(&self.requests).try_acquire_owned();
        if permit.is_err() {
            self.evicted().cancel();
        }
        response.await.map(|body| {
            // Unlike `map_frame`, this keeps the length of the body.
            Body::new(body.map_err(move |error| {
                let _held_by_the_body = &permit;
                error
            }))
        })
    }
}
