//! Events about users for the operator's webhook. Tasks of the `webhook` module send them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use tokio::sync::Notify;
use tokio::time::timeout_at;
use xxhash_rust::xxh3::xxh3_64;

use super::drain::wait_for;
use super::session::Session;
use super::state::Router;
use super::state::origin::{Waiter, Watched};
use crate::config::WebhookEvent;
use crate::events::{Event, Health, LANES, Lane, LaneConfig, Next, Pushed, Verdict, What, body};
use crate::id::{Generation, NodeId, StreamKey, UserId};
use crate::store::Message;
use crate::util::lock::locked;
use crate::util::log_throttle::LogThrottle;

/// The events of a node that the receiver has not accepted yet.
#[derive(Debug)]
pub struct Webhooks {
    node: NodeId,
    generation: Generation,
    numbers: AtomicU64,
    lanes: Vec<Slot>,
    /// Locked after a lane.
    health: Mutex<Health>,
    failures: Mutex<LogThrottle>,
    drops: Mutex<LogThrottle>,
}

#[derive(Debug)]
struct Slot {
    lane: Mutex<Lane>,
    /// Notified when an event was queued, or a pause was shortened.
    wake: Notify,
}

impl Webhooks {
    /// Creates empty lanes for the events of this start of the node.
    pub fn new((node, generation): (NodeId, Generation), lane: LaneConfig) -> Self {
        let slot = || Slot {
            lane: Mutex::new(Lane::new(lane)),
            wake: Notify::new(),
        };
        Self {
            node,
            generation,
            numbers: AtomicU64::new(1),
            lanes: (0..LANES).map(|_| slot()).collect(),
            health: Mutex::default(),
            failures: Mutex::default(),
            drops: Mutex::default(),
        }
    }

    fn lane(&self, number: usize) -> MutexGuard<'_, Lane> {
        locked(&self.lanes[number].lane)
    }

    /// Waits for events in a lane, and returns the body of the next request. The caller must report the outcome to
    /// [`Router::webhook_settled`] before the next call.
    pub async fn next_body(&self, lane: usize) -> Vec<u8> {
        let wake = &self.lanes[lane].wake;
        loop {
            // Do not inline this into the `match`, which would hold the lock.
            let next = self.lane(lane).next(Instant::now());
            match next {
                Next::Send(events) => return body(&self.node, self.generation, &events),
                Next::Nothing => wake.notified().await,
                Next::Wait(until) => _ = timeout_at(until.into(), wake.notified()).await,
            }
        }
    }

    fn queued(&self) -> usize {
        (0..LANES).map(|lane| self.lane(lane).len()).sum()
    }
}

impl Router {
    pub(crate) fn with_webhooks(mut self, webhooks: Option<Arc<Webhooks>>) -> Self {
        self.webhooks = webhooks;
        self
    }

    pub(crate) fn webhooks_queued(&self) -> usize {
        self.webhooks.as_ref().map_or(0, |hooks| hooks.queued())
    }

    pub(super) fn tell(&self, user: &UserId, what: What) {
        let is_wanted = self.config.node.webhook.events.contains(&what.kind());
        let Some(webhooks) = self.webhooks.as_deref().filter(|_| is_wanted) else {
            return;
        };
        let (now, ts_ms) = (self.clock.now(), self.clock.unix_ms());
        let number = xxh3_64(user.as_str().as_bytes()) % LANES as u64;
        let slot = &webhooks.lanes[usize::try_from(number).unwrap_or_default()];
        let mut lane = locked(&slot.lane);
        let event = Event {
            // Under the lane's lock, so that the numbers in a lane rise.
            number: webhooks.numbers.fetch_add(1, Ordering::Relaxed),
            ts_ms,
            user: user.clone(),
            what,
        };
        let pushed = lane.push(now, event);
        drop(lane);
        match pushed {
            Pushed::Queued => slot.wake.notify_one(),
            Pushed::Displaced(count) => {
                slot.wake.notify_one();
                self.webhook_dropped(webhooks, count, "too many events are queued");
            }
            Pushed::Like => {}
            Pushed::NoRoom => self.webhook_dropped(webhooks, 1, "too many events are queued"),
        }
    }

    /// Queues a `connected` event. The caller holds the lock of the user's shard, so `disconnected` comes later.
    pub(super) fn tell_connected(&self, session: &Session) {
        if !session.is_gone() {
            session.told.store(true, Ordering::Relaxed);
            self.tell(session.user(), What::Connected(session.id()));
        }
    }

    /// Queues a `disconnected` event, if there was a `connected` event. The session is no longer in its shard.
    pub(super) fn tell_disconnected(&self, session: &Session) {
        if session.told.load(Ordering::Relaxed) {
            self.tell(session.user(), What::Disconnected(session.id()));
        }
    }

    /// Wraps the waiter of some messages if their outcomes may cause events.
    pub(super) fn watched(&self, to: &StreamKey, messages: &[Message], waiter: Waiter) -> Waiter {
        let of_messages = [WebhookEvent::OfflineMessage, WebhookEvent::InboxFull];
        let mut wanted = self.config.node.webhook.events.iter();
        let may_tell = self.webhooks.is_some() && wanted.any(|event| of_messages.contains(event));
        if !may_tell || to.is_room() {
            return waiter;
        }
        Waiter::Watched(Box::new(Watched {
            waiter,
            to: to.clone(),
            messages: messages.to_vec(),
        }))
    }

    /// Records the outcome of a lane's current request. `why` is the reason for the log.
    pub fn webhook_settled(&self, webhooks: &Webhooks, lane: usize, verdict: Verdict, why: &str) {
        let settled = {
            let (mut lane, mut health) = (webhooks.lane(lane), locked(&webhooks.health));
            lane.settle(Instant::now(), verdict, &mut health, rand::random())
        };
        if settled.has_recovered {
            for slot in &webhooks.lanes {
                locked(&slot.lane).resume();
                slot.wake.notify_one();
            }
        }
        self.counters.webhook_sent.add_many(settled.sent as u64);
        let retried = u64::from(settled.again);
        self.counters.webhook_requests_retried.add_many(retried);
        if settled.dropped > 0 {
            self.webhook_dropped(webhooks, settled.dropped, why);
        } else if settled.again && locked(&webhooks.failures).allow().is_some() {
            tracing::warn!(node = %self.me, reason = why,
                "the webhook receiver did not accept a request; it is sent again");
        }
    }

    fn webhook_dropped(&self, webhooks: &Webhooks, count: usize, why: &str) {
        self.counters.webhook_dropped.add_many(count as u64);
        if locked(&webhooks.drops).allow().is_some() {
            let dropped = self.counters.webhook_dropped.get();
            tracing::warn!(node = %self.me, reason = why, dropped, "webhook events are dropped");
        }
    }

    /// Waits until the receiver has accepted all events, and drops the rest at `deadline`.
    pub async fn end_webhooks(&self, deadline: Instant) {
        let Some(webhooks) = &self.webhooks else {
            return;
        };
        for (number, slot) in webhooks.lanes.iter().enumerate() {
            webhooks.lane(number).hurry();
            slot.wake.notify_one();
        }
        wait_for(deadline, || webhooks.queued() == 0).await;
        let left: usize = (0..LANES).map(|lane| webhooks.lane(lane).give_up()).sum();
        if left > 0 {
            self.counters.webhook_dropped.add_many(left as u64);
            tracing::warn!(node = %self.me,
                "stopped before the webhook receiver accepted {left} events; they are lost");
        }
    }
}
