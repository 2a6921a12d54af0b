//! Sends events to the operator's webhook, with a task for each queue.
//!
//! [`crate::events`] decides about events, retries and answers.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use reqwest::header;
use ringpost_base::config::{Config, WebhookConfig, WebhookEvent};
use ringpost_base::id::{NodeId, UserId};
use ringpost_base::metrics::counters::Counters;
use ringpost_base::metrics::gauges::Gauges;
use ringpost_base::util::lock::locked;
use ringpost_chat::Consumer;
use ringpost_messaging::feed::{
    Event, EventQueue, Health, Next, Payload, Pushed, QUEUES, QueueConfig, Response, Settled, body,
    feed_body,
};
use tokio::sync::Notify;
use tokio::time::timeout_at;
use xxhash_rust::xxh3::xxh3_64;

use super::http::{ANSWER_BYTES_MAX, Connections, RequestError, read_at_most};
use super::signed::{SigningClient, WebhookId};
use crate::credentials::Trust;
use crate::router::{EventSink, FeedReader, Router};
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::tasks::wait_until;

/// The feed takes memory while it waits, so its queues find out soon that the receiver is back.
const FEED_QUEUE: QueueConfig = QueueConfig {
    pause_max: Duration::from_secs(5),
    ..QueueConfig::DEFAULT
};

/// The webhook of a node, and the events outside the feed that it has not accepted yet.
pub(crate) struct Webhooks {
    receiver: SigningClient,
    config: WebhookConfig,
    node: NodeId,
    next_number: AtomicU64,
    queues: Vec<SharedQueue>,
    /// Locked after a queue.
    health: Mutex<Health>,
    /// Separate from `health`. A receiver whose database is down may still accept `connected`. If that counted as a sign of
    /// health, the events of the feed that it refuses would be taken for invalid, and dropped.
    feed_health: Mutex<Health>,
    counters: Arc<Counters>,
    gauges: Arc<Gauges>,
    failure_warnings: Mutex<LogThrottle>,
    drop_warnings: Mutex<LogThrottle>,
}

/// A queue of events, which the router fills and one task sends.
struct SharedQueue {
    queue: Mutex<EventQueue<Event>>,
    /// Notified when an event was queued, or a pause was shortened.
    wake: Notify,
}

impl Webhooks {
    /// Creates empty queues for the events of this start of the node, or returns `None` without `--webhook-url`.
    pub fn new(
        config: &Config,
        trust: &Trust,
        counters: &Arc<Counters>,
        gauges: &Arc<Gauges>,
    ) -> Option<Self> {
        let webhook = &config.webhook;
        let url = webhook.url.as_ref()?;
        // An event takes at most 1 KiB beside its message.
        let least = config.limits.message_bytes_max + 1024;
        let queue = QueueConfig {
            // Users are spread evenly over the queues.
            bytes_max: (webhook.queue_bytes_max / QUEUES).max(least),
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

    /// Sends the events of one of the [`QUEUES`], one request at a time. Never returns.
    pub async fn send(self: Arc<Self>, router: Arc<Router>, queue: usize) {
        let shared = &self.queues[queue];
        loop {
            let body = self.next_body(&router, shared).await;
            let settle = |response, why: &str| self.settle(shared, response, why);
            self.post(body, settle).await;
        }
    }

    /// Sends one of [`QUEUES`] parts of the feed, one request at a time. Never returns.
    pub async fn send_feed(self: Arc<Self>, router: Arc<Router>, part: usize) {
        let dedupe_ms = router.config.streams.ids_ms;
        let mut reader = FeedReader::new(router, Consumer::Webhook, (part, QUEUES), FEED_QUEUE);
        loop {
            let body = feed_body(&self.node, &reader.batch().await, dedupe_ms);
            let settle = |response, why: &str| {
                let settled =
                    reader.settle(response, &mut locked(&self.feed_health), rand::random());
                self.count(settled, why);
            };
            self.post(body.into(), settle).await;
        }
    }

    /// Makes one request, and calls `settle` with the response and a reason for the log.
    async fn post(&self, body: Bytes, settle: impl FnOnce(Response, &str)) {
        let deadline = tokio::time::Instant::now() + self.config.timeout;
        let id = WebhookId::of_events(&body);
        match self.receiver.post(id, body, deadline).await {
            Ok(answer) => {
                let retry_after = answer.headers().get(header::RETRY_AFTER);
                let retry_after = retry_after.and_then(|value| value.to_str().ok());
                let response = Response::of(answer.status().as_u16(), retry_after);
                settle(response, &format!("it answered {}", answer.status()));
                // Only the status counts, but a connection with an unread body cannot take another request.
                read_at_most(answer, ANSWER_BYTES_MAX).await;
            }
            Err(error @ (RequestError::Connect { .. } | RequestError::ConnectTimeout { .. })) => {
                settle(Response::Unreachable, &error.to_string());
            }
            // The receiver may have the request, so one of its events may be the cause.
            Err(error @ (RequestError::Request { .. } | RequestError::Timeout { .. })) => {
                settle(Response::Rejected, &error.to_string());
            }
        }
    }

    /// Waits until the receiver has accepted all events, and drops the rest at `deadline`.
    pub async fn flush(&self, deadline: Instant) {
        for shared in &self.queues {
            self.with_queue(shared, EventQueue::hurry);
            shared.wake.notify_one();
        }
        wait_until(deadline, || self.gauges.webhook_queued.get() == 0).await;
        let give_up = |shared| self.with_queue(shared, EventQueue::give_up);
        let left: usize = self.queues.iter().map(give_up).sum();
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

    /// Changes a queue under its lock, and keeps the gauge of queued events right.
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

    /// Waits for events in a queue, and returns the body of the next request. The caller must report the outcome to
    /// [`Self::settle`] before the next call.
    async fn next_body(&self, router: &Router, shared: &SharedQueue) -> Bytes {
        loop {
            match self.with_queue(shared, |queue| queue.next(Instant::now())) {
                Next::Send(events) => return body(&self.node, router.generation(), &events).into(),
                Next::Nothing => shared.wake.notified().await,
                Next::Wait(until) => _ = timeout_at(until.into(), shared.wake.notified()).await,
            }
        }
    }

    /// Records the outcome of a queue's current request. `why` is the reason for the log.
    fn settle(&self, shared: &SharedQueue, response: Response, why: &str) {
        let settled = self.with_queue(shared, |queue| {
            queue.settle(
                Instant::now(),
                response,
                &mut locked(&self.health),
                rand::random(),
            )
        });
        if settled.has_recovered {
            for shared in &self.queues {
                self.with_queue(shared, EventQueue::resume);
                shared.wake.notify_one();
            }
        }
        if settled.dropped > 0 {
            self.count_dropped(settled.dropped, why);
        }
        self.count(settled, why);
    }

    /// Counts and logs the outcome of any request.
    fn count(&self, settled: Settled, why: &str) {
        self.counters.webhook_sent.inc_by(settled.sent as u64);
        let retried = u64::from(settled.again);
        self.counters.webhook_requests_retried.inc_by(retried);
        if settled.again && locked(&self.failure_warnings).allow().is_some() {
            tracing::warn!(node = %self.node, reason = why,
                "the webhook receiver did not accept a request; it is sent again");
        }
    }

    fn count_dropped(&self, count: usize, why: &str) {
        self.counters.webhook_dropped.inc_by(count as u64);
        if locked(&self.drop_warnings).allow().is_some() {
            let dropped = self.counters.webhook_dropped.get();
            tracing::warn!(node = %self.node, reason = why, dropped, "webhook events are dropped");
        }
    }
}

impl EventSink for Webhooks {
    fn wants(&self, kind: WebhookEvent) -> bool {
        self.config.events.contains(&kind)
    }

    fn emit(&self, user: &UserId, payload: Payload) {
        let (now, ts_ms) = (Instant::now(), SystemClock.unix_ms());
        let shared = self.queue_of(user);
        let pushed = self.with_queue(shared, |queue| {
            let event = Event {
                // Under the queue's lock, so that the numbers in a queue rise.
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
    /// Shows neither the secret nor the events.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhooks").finish_non_exhaustive()
    }
}
