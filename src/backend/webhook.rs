//! Sends events to the operator's webhook, with a task and a connection for each queue.
//!
//! [`crate::events`] decides about events, retries and answers.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use hyper::header;
use tokio::sync::Notify;
use tokio::time::timeout_at;
use xxhash_rust::xxh3::xxh3_64;

use super::http::read;
use super::signed::Receiver;
use crate::config::{Config, WebhookConfig, WebhookEvent};
use crate::credentials::Trust;
use crate::events::{
    Erased, Event, EventQueue, Health, Next, Payload, Pushed, QUEUES, QueueConfig, Response, body,
};
use crate::id::{Generation, NodeId, UserId};
use crate::metrics::counters::Counters;
use crate::metrics::gauges::Gauges;
use crate::router::EventSink;
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::tasks::wait_until;
use crate::util::lock::locked;

/// The events of a node that the receiver has not accepted yet.
pub(crate) struct Webhooks {
    receiver: Receiver,
    config: WebhookConfig,
    node: NodeId,
    generation: Generation,
    next_number: AtomicU64,
    queues: Vec<Slot>,
    /// Locked after a queue.
    health: Mutex<Health>,
    counters: Arc<Counters>,
    gauges: Arc<Gauges>,
    failure_warnings: Mutex<LogThrottle>,
    drop_warnings: Mutex<LogThrottle>,
}

struct Slot {
    queue: Mutex<EventQueue>,
    /// Notified when an event was queued, or a pause was shortened.
    wake: Notify,
}

impl Webhooks {
    /// Creates empty queues for the events of this start of the node, or returns `None` without `--webhook-url`.
    pub fn new(
        config: &Config,
        generation: Generation,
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
        };
        let slot = |_| Slot {
            queue: Mutex::new(EventQueue::new(queue)),
            wake: Notify::new(),
        };
        Some(Self {
            receiver: Receiver::new(url, trust),
            config: webhook.clone(),
            node: config.id.clone(),
            generation,
            next_number: AtomicU64::new(1),
            queues: (0..QUEUES).map(slot).collect(),
            health: Mutex::default(),
            counters: Arc::clone(counters),
            gauges: Arc::clone(gauges),
            failure_warnings: Mutex::default(),
            drop_warnings: Mutex::default(),
        })
    }

    /// Sends the events of one of the [`QUEUES`], one request at a time. Never returns.
    pub async fn send(self: Arc<Self>, queue: usize) {
        let (slot, mut idle) = (&self.queues[queue], None);
        loop {
            let body = self.next_body(slot).await;
            let deadline = tokio::time::Instant::now() + self.config.timeout;
            let connection = match self
                .receiver
                .client
                .connect_until(idle.take(), deadline)
                .await
            {
                Ok(connection) => connection,
                Err(error) => {
                    self.settle(slot, Response::Unreachable, &error.to_string());
                    continue;
                }
            };
            match self.receiver.post(body, Some(connection), deadline).await {
                Ok((answer, connection)) => {
                    let (head, body) = answer.into_parts();
                    let retry_after = head.headers.get(header::RETRY_AFTER);
                    let retry_after = retry_after.and_then(|value| value.to_str().ok());
                    let response = Response::of(head.status.as_u16(), retry_after);
                    self.settle(slot, response, &format!("it answered {}", head.status));
                    // Only the status counts, but an unread body would block the connection.
                    idle = read(body, deadline).await.map(|_| connection);
                }
                // The receiver may or may not have the event.
                Err(error) => self.settle(slot, Response::Refused, &error.to_string()),
            }
        }
    }

    /// Waits until the receiver has accepted all events, and drops the rest at `deadline`.
    pub async fn flush(&self, deadline: Instant) {
        for slot in &self.queues {
            self.with_queue(slot, EventQueue::hurry);
            slot.wake.notify_one();
        }
        wait_until(deadline, || self.gauges.webhook_queued.get() == 0).await;
        let give_up = |slot| self.with_queue(slot, EventQueue::give_up);
        let left: usize = self.queues.iter().map(give_up).sum();
        if left > 0 {
            self.counters.webhook_dropped.add_many(left as u64);
            tracing::warn!(node = %self.node,
                "stopped before the webhook receiver accepted {left} events; they are lost");
        }
    }

    fn slot_of(&self, user: &UserId) -> &Slot {
        let number = xxh3_64(user.as_str().as_bytes()) % QUEUES as u64;
        &self.queues[usize::try_from(number).unwrap_or_default()]
    }

    /// Changes a queue under its lock, and keeps the gauge of queued events right.
    fn with_queue<R>(&self, slot: &Slot, change: impl FnOnce(&mut EventQueue) -> R) -> R {
        let mut queue = locked(&slot.queue);
        let before = queue.len();
        let result = change(&mut queue);
        self.gauges.webhook_queued.replace(before, queue.len());
        result
    }

    /// Waits for events in a queue, and returns the body of the next request. The caller must report the outcome to
    /// [`Self::settle`] before the next call.
    async fn next_body(&self, slot: &Slot) -> Bytes {
        loop {
            match self.with_queue(slot, |queue| queue.next(Instant::now())) {
                Next::Send(events) => return body(&self.node, self.generation, &events).into(),
                Next::Nothing => slot.wake.notified().await,
                Next::Wait(until) => _ = timeout_at(until.into(), slot.wake.notified()).await,
            }
        }
    }

    /// Records the outcome of a queue's current request. `why` is the reason for the log.
    fn settle(&self, slot: &Slot, response: Response, why: &str) {
        let settled = self.with_queue(slot, |queue| {
            queue.settle(
                Instant::now(),
                response,
                &mut locked(&self.health),
                rand::random(),
            )
        });
        if settled.has_recovered {
            for slot in &self.queues {
                self.with_queue(slot, EventQueue::resume);
                slot.wake.notify_one();
            }
        }
        self.counters.webhook_sent.add_many(settled.sent as u64);
        let retried = u64::from(settled.again);
        self.counters.webhook_requests_retried.add_many(retried);
        if settled.dropped > 0 {
            self.count_dropped(settled.dropped, why);
        } else if settled.again && locked(&self.failure_warnings).allow().is_some() {
            tracing::warn!(node = %self.node, reason = why,
                "the webhook receiver did not accept a request; it is sent again");
        }
    }

    fn count_dropped(&self, count: usize, why: &str) {
        self.counters.webhook_dropped.add_many(count as u64);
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
        let slot = self.slot_of(user);
        let pushed = self.with_queue(slot, |queue| {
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
            Pushed::Queued => slot.wake.notify_one(),
            Pushed::Displaced(count) => {
                slot.wake.notify_one();
                self.count_dropped(count, "too many events are queued");
            }
            Pushed::Duplicate => {}
            Pushed::Full => self.count_dropped(1, "too many events are queued"),
        }
    }

    fn erase(&self, erased: &Erased<'_>) {
        let one = erased
            .user()
            .map(|it| std::slice::from_ref(self.slot_of(it)));
        for slot in one.unwrap_or(&self.queues) {
            locked(&slot.queue).erase(erased);
        }
    }
}

impl fmt::Debug for Webhooks {
    /// Shows neither the secret nor the events.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhooks").finish_non_exhaustive()
    }
}
