//! Signed requests to the operator's backend: webhooks and access checks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reqwest::{Method, RequestBuilder, Response, header};
use tokio::time::Instant;

use super::http::{Connections, HttpClient, RequestError};
use crate::credentials::{Reloaded, Trust};
use crate::feed::signature::{HEADER, header as signature};
use crate::runtime::clock::{Clock as _, SystemClock};

/// Sends signed requests to one URL of the backend.
pub(super) struct SigningClient {
    client: HttpClient,
    secret: Arc<Reloaded<Vec<u8>>>,
}

impl SigningClient {
    /// Like [`HttpClient::new`].
    pub fn new(url: &str, trust: &Trust, connections: Connections, timeout: Duration) -> Self {
        Self {
            client: HttpClient::new(url, &trust.roots, connections, timeout),
            secret: Arc::clone(&trust.backend_secret),
        }
    }

    /// Signs a JSON body, and sends it as [`HttpClient::send`] does.
    pub async fn post(&self, body: Bytes, deadline: Instant) -> Result<Response, RequestError> {
        let sign = |request: RequestBuilder| {
            let seconds = SystemClock.unix_ms() / 1000;
            request
                .header(header::CONTENT_TYPE, "application/json")
                .header(HEADER, signature(&self.secret.load(), seconds, &body))
                .body(body)
        };
        self.client.send(Method::POST, deadline, sign).await
    }
}
