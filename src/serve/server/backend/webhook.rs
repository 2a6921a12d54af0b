//! Delivers events to the webhook, using one task per queue.
//!
//! Events come from two sources: this node's in-memory queues, and the replicated event feed.
//! [`ringpost_messaging::feed`] implements batching, retries and response handling for both, and
//! this module performs the I/O.
//!
//! Each task repeats these steps:
//!
//! 1. Wait for its queue to produce a batch of events.
//! 2. Post the batch to the *receiver*, which is the server at `--webhook-url`.
//! 3. *Settle* the batch: report the outcome to the queue, which removes the events, schedules a
//!    retry or drops them.
//!
//! The queues share a `Health` record, which helps them tell a bad event from an outage: if the
//! receiver accepts other requests, then the event that it keeps rejecting is at fault.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use reqwest::header;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_chat::Consumer;
use ringpost_common::config::{Config, WebhookConfig, WebhookEvent};
use ringpost_common::id::UserId;
use ringpost_common::metrics::counters::Counters;
use ringpost_common::metrics::gauges::Gauges;
use ringpost_engine::router::{EventSink, FeedReader, Router};
use ringpost_messaging::feed::{
    Event, EventQueue, Health, Next, Payload, Pushed, QUEUES, QueueConfig, Response, Settled, body,
    feed_body,
};
use ringpost_net::runtime::clock::{Clock as _, SystemClock};
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::tasks::wait_until;
use tokio::sync::Notify;
use tokio::time::timeout_at;
use xxhash_rust::xxh3::xxh3_64;

use super::http::{Connections, RESPONSE_BYTES_MAX, RequestError, read_at_most};
use super::signed::{SigningClient, WebhookId};
use crate::trust::Trust;

/// Pending feed events take up memory, so the backoff is kept short to notice quickly when the
/// receiver recovers.
const FEED_QUEUE: QueueConfig = QueueConfig {
    pause_max: Duration::from_secs(5),
    ..QueueConfig::DEFAULT
};

/// A node's webhook client, and the queues of undelivered events that are not part of the feed.
pub(crate) struct Webhooks {
    receiver: SigningClient,
    config: WebhookConfig,
    node: NodeId,
    next_number: AtomicU64,
    queues: Vec<SharedQueue>,
    /// Lock order: a queue's lock is always taken before this one.
    health: Mutex<Health>,
    /// Tracked separately from `health`, because a receiver whose database is down may still accept
    /// `connected` events. If that counted as healthy, the feed events that it rejects would be
    /// considered invalid and dropped.
    feed_health: Mutex<Health>,
    counters: Arc<Counters>,
    gauges: Arc<Gauges>,
    failure_warnings: Mutex<LogThrottle>,
    drop_warnings: Mutex<LogThrottle>,
}

/// An event queue that the router fills and one task drains.
struct SharedQueue {
    queue: Mutex<EventQueue<Event>>,
    /// Notified when an event is queued or a backoff is cut short.
    wake: Notify,
}

impl Webhooks {
    /// Creates the client with empty queues, or returns `None` if `--webhook-url` is not set.
    pub fn new(
        config: &Config,
        trust: &Trust,
        counters: &Arc<Counters>,
        gauges: &Arc<Gauges>,
    ) -> Option<Self> {
        let webhook = &config.webhook;
        let url = webhook.url.as_ref()?;
        // A queue must fit the largest event, which is a message plus at most 1 KiB.
        let event_bytes_max = config.limits.message_bytes_max + 1024;
        let queue = QueueConfig {
            // Users are spread evenly across the queues.
            bytes_max: (webhook.queue_bytes_max / QUEUES).max(event_bytes_max),
            retry_for: webhook.retry_for,
            ..QueueConfig::DEFAULT
        };
        let shared = |_| SharedQueue {
            queue: Mutex::new(EventQueue::new(queue)),
            wake: Notify::new(),
        };
        Some(Self {
            receiver: SigningClient::new(url, trust, Connections::Reused, webhook.timeout),
            config: webhook.clone(),
            node: config.id.clone(),
            next_number: AtomicU64::new(1),
            queues: (0..QUEUES).map(shared).collect(),
            health: Mutex::default(),
            feed_health: Mutex::default(),
            counters: Arc::clone(counters),
            gauges: Arc::clone(gauges),
            failure_warnings: Mutex::default(),
            drop_warnings: Mutex::default(),
        })
    }

    /// Sends the events in one of the [`QUEUES`] queues, one request at a time. Never returns.
    pub async fn send(self: Arc<Self>, router: Arc<Router>, queue: usize) {
        let shared = &self.queues[queue];
        loop {
            let body = self.next_body(&router, shared).await;
            let settle = |response, reason: &str| self.settle(shared, response, reason);
            self.post(body, settle).await;
        }
    }

    /// Sends one of the feed's [`QUEUES`] parts, one request at a time. Never returns.
    pub async fn send_feed(self: Arc<Self>, router: Arc<Router>, part: usize) {
        let dedupe_ms = router.config.streams.ids_ms;
        let mut reader = FeedReader::new(router, Consumer::Webhook, part, QUEUES, FEED_QUEUE);
        loop {
            let body = feed_body(&self.node, &reader.batch().await, dedupe_ms);
            let settle = |response, reason: &str| {
                let settled =
                    reader.settle(response, &mut locked(&self.feed_health), rand::random());
                self.count(settled, reason);
            };
            self.post(body.into(), settle).await;
        }
    }

    /// Posts `body`, then calls `settle` with the outcome and a reason to log.
    async fn post(&self, body: Bytes, settle: impl FnOnce(Response, &str)) {
        let deadline = tokio::time::Instant::now() + self.config.timeout;
        let id = WebhookId::for_events(&body);
        match self.receiver.post(id, body, deadline).await {
            Ok(http_response) => {
                let retry_after = http_response.headers().get(header::RETRY_AFTER);
                let retry_after = retry_after.and_then(|value| value.to_str().ok());
                let response = Response::from_status(http_response.status().as_u16(), retry_after);
                settle(
                    response,
                    &format!("it responded with {}", http_response.status()),
                );
                // Only the status matters, but the body must be drained before the connection can
                // be reused.
                read_at_most(http_response, RESPONSE_BYTES_MAX).await;
            }
            Err(error @ (RequestError::Connect { .. } | RequestError::ConnectTimeout { .. })) => {
                settle(Response::Unreachable, &error.to_string());
            }
            // The receiver may have seen the request, so one of its events could be the cause.
            Err(error @ (RequestError::Request { .. } | RequestError::Timeout { .. })) => {
                settle(Response::Failed, &error.to_string());
            }
        }
    }

    /// Waits for the receiver to accept all queued events, and drops any that remain at `deadline`.
    pub async fn flush(&self, deadline: Instant) {
        for shared in &self.queues {
            self.with_queue(shared, EventQueue::cancel_backoff);
            shared.wake.notify_one();
        }
        wait_until(deadline, || self.gauges.webhook_queued.get() == 0).await;
        let drop_all = |shared| self.with_queue(shared, EventQueue::drop_all);
        let left: usize = self.queues.iter().map(drop_all).sum();
        if left > 0 {
            self.counters.webhook_dropped.inc_by(left as u64);
            tracing::warn!(node = %self.node,
                "stopped before the webhook receiver accepted {left} events; they are lost");
        }
    }

    fn queue_of(&self, user: &UserId) -> &SharedQueue {
        let number = xxh3_64(user.as_str().as_bytes()) % QUEUES as u64;
        &self.queues[usize::try_from(number).unwrap_or_default()]
    }

    /// Modifies a queue under its lock, and updates the gauge of queued events.
    fn with_queue<R>(
        &self,
        shared: &SharedQueue,
        change: impl FnOnce(&mut EventQueue<Event>) -> R,
    ) -> R {
        let mut queue = locked(&shared.queue);
        let before = queue.len();
        let result = change(&mut queue);
        self.gauges.webhook_queued.replace(before, queue.len());
        result
    }

    /// Waits until a queue has events to send, and returns the request body. The caller must report
    /// the outcome to [`Self::settle`] before calling this again.
    async fn next_body(&self, router: &Router, shared: &SharedQueue) -> Bytes {
        loop {
            match self.with_queue(shared, |queue| queue.next(Instant::now())) {
                Next::Send(events) => return body(&self.node, router.generation(), &events).into(),
                Next::Nothing => shared.wake.notified().await,
                Next::Wait(until) => _ = timeout_at(until.into(), shared.wake.notified()).await,
            }
        }
    }

    /// Records the outcome of a queue's in-flight request.
    fn settle(&self, shared: &SharedQueue, response: Response, reason: &str) {
        let settled = self.with_queue(shared, |queue| {
            queue.settle(
                Instant::now(),
                response,
                &mut locked(&self.health),
                rand::random(),
            )
        });
        // The receiver is back, so the other queues need not wait out their backoff.
        if settled.has_recovered {
            for shared in &self.queues {
                self.with_queue(shared, EventQueue::resume);
                shared.wake.notify_one();
            }
        }
        if settled.dropped > 0 {
            self.count_dropped(settled.dropped, reason);
        }
        self.count(settled, reason);
    }

    /// Counts and logs the outcome of a request from either a queue or the feed.
    fn count(&self, settled: Settled, reason: &str) {
        self.counters.webhook_sent.inc_by(settled.sent as u64);
        if !settled.will_retry {
            return;
        }
        self.counters.webhook_requests_retried.inc();
        if locked(&self.failure_warnings).allow().is_some() {
            tracing::warn!(node = %self.node, reason,
                "the webhook receiver did not accept a request; retrying");
        }
    }

    fn count_dropped(&self, count: usize, reason: &str) {
        self.counters.webhook_dropped.inc_by(count as u64);
        if locked(&self.drop_warnings).allow().is_some() {
            let dropped = self.counters.webhook_dropped.get();
            tracing::warn!(node = %self.node, reason, dropped, "dropping webhook events");
        }
    }
}

impl EventSink for Webhooks {
    fn wants(&self, kind: WebhookEvent) -> bool {
        self.config.events.contains(&kind)
    }

    fn emit(&self, user: &UserId, payload: Payload) {
        let now = Instant::now();
        let ts_ms = SystemClock.unix_ms();
        let shared = self.queue_of(user);
        let pushed = self.with_queue(shared, |queue| {
            let event = Event {
                // Assigned under the queue's lock, so that numbers increase within each queue.
                number: self.next_number.fetch_add(1, Ordering::Relaxed),
                ts_ms,
                user: user.clone(),
                payload,
            };
            queue.push(now, event)
        });
        match pushed {
            Pushed::Queued => shared.wake.notify_one(),
            Pushed::Displaced(count) => {
                shared.wake.notify_one();
                self.count_dropped(count, "too many events are queued");
            }
            Pushed::Duplicate => {}
            Pushed::Full => self.count_dropped(1, "too many events are queued"),
        }
    }
}

impl fmt::Debug for Webhooks {
    /// Omits the secret and the events.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhooks").finish_non_exhaustive()
    }
}
