//! Sends events to the operator's webhook, with a task and a connection for each lane.
//!
//! [`crate::events`] decides about events, retries and answers.

use std::sync::Arc;

use bytes::Bytes;
use hyper::header;
use tokio::time::Instant;

use super::signed::{Receiver, read};
use crate::config::Config;
use crate::credentials::Trust;
use crate::events::{LANES, LaneConfig, Verdict};
use crate::id::Generation;
use crate::router::{Router, Webhooks};

/// The webhooks of a node before their start.
pub(crate) struct Webhook {
    receiver: Receiver,
    pub webhooks: Arc<Webhooks>,
}

impl Webhook {
    /// Creates the configured webhooks, or returns `None` without `--webhook-url`.
    pub fn new(config: &Config, generation: Generation, trust: &Trust) -> Option<Arc<Self>> {
        let webhook = &config.webhook;
        let url = webhook.url.as_ref()?;
        // An event takes at most 1 KiB beside its message.
        let least = config.limits.message_bytes_max + 1024;
        let lane = LaneConfig {
            // Users are spread evenly over the lanes.
            bytes_max: (webhook.queue_bytes_max / LANES).max(least),
            retry_for: webhook.retry_for,
        };
        let origin = (config.id.clone(), generation);
        Some(Arc::new(Self {
            receiver: Receiver::new(url, trust),
            webhooks: Arc::new(Webhooks::new(origin, lane)),
        }))
    }

    /// Sends the events of a lane, one request at a time. Never returns.
    pub async fn send(self: Arc<Self>, router: Arc<Router>, lane: usize) {
        let mut idle = None;
        let (hooks, timeout) = (&self.webhooks, router.config.node.webhook.timeout);
        let settle = |verdict, why: &str| router.webhook_settled(hooks, lane, verdict, why);
        loop {
            let body = Bytes::from(hooks.next_body(lane).await);
            let deadline = Instant::now() + timeout;
            let connection = match self.receiver.connect_until(idle.take(), deadline).await {
                Ok(connection) => connection,
                Err(reason) => {
                    settle(Verdict::Unreachable, &reason);
                    continue;
                }
            };
            match self.receiver.post(body, Some(connection), deadline).await {
                Ok((answer, connection)) => {
                    let (head, body) = answer.into_parts();
                    let retry_after = head.headers.get(header::RETRY_AFTER);
                    let retry_after = retry_after.and_then(|value| value.to_str().ok());
                    let verdict = Verdict::of(head.status.as_u16(), retry_after);
                    settle(verdict, &format!("it answered {}", head.status));
                    // Only the status counts, but an unread body would block the connection.
                    idle = read(body, deadline).await.map(|_| connection);
                }
                // The receiver may or may not have the event.
                Err(reason) => settle(Verdict::Refused, &reason),
            }
        }
    }
}
