//! Signed requests to the operator's backend: webhooks and questions.
//!
//! The signature is the symmetric one (`v1`) of [Standard Webhooks](https://www.standardwebhooks.com), for which most
//! languages have a library.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use reqwest::{Method, RequestBuilder, Response, header};
use ring::{digest, hmac};
use tokio::time::Instant;

use super::http::{Connections, HttpClient, RequestError};
use crate::credentials::{Reloaded, Trust};
use crate::runtime::clock::{Clock as _, SystemClock};

/// The header `webhook-id`. A receiver may drop a request whose id it has seen, so only a repeat has the same id.
#[derive(Clone, Copy)]
pub(super) struct WebhookId([u8; 16]);

impl WebhookId {
    /// For a list of events. Each event has a unique id, so an equal body is a repeat.
    pub fn of_events(body: &[u8]) -> Self {
        let hash = digest::digest(&digest::SHA256, body);
        Self(std::array::from_fn(|index| hash.as_ref()[index]))
    }

    /// For a question. A client may make the same call twice, and both must be carried out.
    pub fn random() -> Self {
        Self(rand::random())
    }
}

impl fmt::Display for WebhookId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "msg_{}", URL_SAFE_NO_PAD.encode(self.0))
    }
}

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

/// Returns the header `webhook-signature`. The time is signed, so that a receiver can refuse a replay.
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
    fn a_signature_matches_that_of_openssl() {
        // printf 'msg_1.1732350000.{"events":[]}' | openssl dgst -sha256 -hmac key -binary | base64
        assert_eq!(
            signature(b"key", "msg_1", 1_732_350_000, br#"{"events":[]}"#),
            "v1,+8u1QpFU7NtIBxANi8uYnG6vUsElXiCCaQl9PaTWdfQ="
        );
    }

    #[test]
    fn only_a_repeat_has_the_same_id() {
        let id = |body| WebhookId::of_events(body).to_string();
        assert_eq!(id(b"[1]"), id(b"[1]"));
        assert_ne!(id(b"[1]"), id(b"[2]"));
        assert_ne!(WebhookId::random().0, WebhookId::random().0);
    }
}
