//! Signs the webhooks and callbacks that are sent to the backend.
//!
//! Signatures use the symmetric `v1` scheme of [Standard
//! Webhooks](https://www.standardwebhooks.com), which has libraries for most languages.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::{digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use reqwest::{Method, RequestBuilder, Response, header};
use ringpost_net::credentials::Reloadable;
use ringpost_net::runtime::clock::{Clock as _, SystemClock};
use tokio::time::Instant;

use super::http::{Connections, HttpClient, RequestError};
use crate::trust::Trust;

/// The `webhook-id` header. Receivers may deduplicate by it, so two requests share an ID only if
/// one is a retry of the other.
#[derive(Clone, Copy)]
pub(super) struct WebhookId([u8; 16]);

impl WebhookId {
    /// Derives the ID from a batch of events. Event IDs are unique, so an identical body must be a
    /// retry.
    pub fn for_events(body: &[u8]) -> Self {
        let hash = digest::digest(&digest::SHA256, body);
        Self(std::array::from_fn(|index| hash.as_ref()[index]))
    }

    /// Generates the ID for a callback. It cannot be derived from the body, because a client may
    /// make the same call twice and both must be executed.
    pub fn random() -> Self {
        Self(rand::random())
    }
}

impl fmt::Display for WebhookId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "msg_{}", URL_SAFE_NO_PAD.encode(self.0))
    }
}

/// Sends signed requests to one backend URL.
pub(super) struct SigningClient {
    client: HttpClient,
    secret: Arc<Reloadable<Vec<u8>>>,
}

impl SigningClient {
    /// Creates a client. See [`HttpClient::new`] for the parameters.
    pub fn new(url: &str, trust: &Trust, connections: Connections, timeout: Duration) -> Self {
        Self {
            client: HttpClient::new(url, &trust.roots, connections, timeout),
            secret: Arc::clone(&trust.backend_secret),
        }
    }

    /// Signs a JSON body and posts it with [`HttpClient::send`].
    pub async fn post(
        &self,
        id: WebhookId,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Response, RequestError> {
        let sign = |request: RequestBuilder| {
            let id = id.to_string();
            let seconds = SystemClock.unix_ms() / 1000;
            let signature = signature(&self.secret.load(), &id, seconds, &body);
            request
                .header(header::CONTENT_TYPE, "application/json")
                .header("webhook-id", id)
                .header("webhook-timestamp", seconds)
                .header("webhook-signature", signature)
                .body(body)
        };
        self.client.send(Method::POST, deadline, sign).await
    }
}

/// Computes the `webhook-signature` header. The signature covers the timestamp, so that a receiver
/// can reject replays.
fn signature(key: &[u8], id: &str, unix_seconds: u64, body: &[u8]) -> String {
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    mac.update(format!("{id}.{unix_seconds}.").as_bytes());
    mac.update(body);
    format!("v1,{}", STANDARD.encode(mac.sign()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_matches_openssl() {
        // printf 'msg_1.1732350000.{"events":[]}' | openssl dgst -sha256 -hmac key -binary | base64
        assert_eq!(
            signature(b"key", "msg_1", 1_732_350_000, br#"{"events":[]}"#),
            "v1,+8u1QpFU7NtIBxANi8uYnG6vUsElXiCCaQl9PaTWdfQ="
        );
    }

    #[test]
    fn only_a_retry_has_the_same_id() {
        let id = |body| WebhookId::for_events(body).to_string();
        assert_eq!(id(b"[1]"), id(b"[1]"));
        assert_ne!(id(b"[1]"), id(b"[2]"));
        assert_ne!(WebhookId::random().0, WebhookId::random().0);
    }
}
