//! Ordered event queues with batching and retries.
//!
//! An [`EventQueue`] performs no I/O. Its caller drives it:
//!
//! 1. `push` adds an event.
//! 2. `next` returns a batch, which the caller sends to the receiver (such as a webhook) in one
//!    request.
//! 3. `settle` applies the receiver's response. Accepted events leave the queue. After a failure
//!    they stay, and `next` returns them again after a backoff.
//!
//! # Ordering
//!
//! A *lane* is a set of events that must stay in order, such as those of one user or one stream.
//! All of a lane's events go to the same queue, and each queue has at most one batch in flight, so
//! they arrive in order. A batch can span many lanes, so a burst of a thousand connections takes
//! only a few requests.
//!
//! *Invariant:* an event is sent only after every earlier event in its lane has left the queue.
//!
//! # Failures
//!
//! A failed request does not reveal whether the receiver is down or one event is at fault. So the
//! queue backs off, and bisects: it resends the events in two halves, until a failing event is
//! alone and blocks only its own lane. If that event keeps failing while the receiver accepts
//! others, the queue gives up on it: within seconds if it is [rejected](Response::Rejected), after
//! a day otherwise, and never if it is [essential](Queueable::is_essential). A node's queues share
//! one [`Health`], so a success in any of them counts. During an outage nothing is accepted, and
//! only the limits in [`QueueConfig`] drop events.
//!
//! One user could spoil every batch with a flood of bad events. While requests fail, the sender
//! with the largest backlog therefore goes last, in batches of its own.

use std::collections::{HashSet, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::util::backoff::Backoff;
use ringpost_base::util::map::Map;
use ringpost_common::id::UserId;

/// Number of queues per node, which is also the maximum number of requests in flight.
pub const QUEUES: usize = 16;
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff after the first failure. It doubles with each further failure.
const RETRY_FIRST: Duration = Duration::from_millis(500);
/// Upper bound for both the backoff and the receiver's `Retry-After`.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// An event is dropped after this many [rejections](Response::Rejected) of it alone, while the
/// receiver is accepting others.
const REJECTIONS_MAX: u32 = 8;
/// The delay between those attempts. Each later attempt waits one more such delay, so that an event
/// that keeps timing out leaves time for the others.
const REJECTION_PAUSE: Duration = Duration::from_secs(1);
/// Like [`REJECTIONS_MAX`], but also counts [failures](Response::Failed). The pauses add up to a
/// day. Unlike a deadline, a count does not run out during an outage.
const FAULTS_MAX: u32 = 425;
/// A [blocked](Response::Blocked) event waits one more such delay each time, up to this many, so
/// that many of them leave time for the others.
const BLOCKED_PAUSES_MAX: u32 = 10;
/// Minimum interval between [throttled](Queueable::is_throttled) events in one lane.
const THROTTLE_TIME: Duration = Duration::from_secs(10);
/// Rough cap on the number of lanes tracked for throttling. Lanes beyond it are not throttled.
const THROTTLED_MAX: usize = 1024;

/// An event that can be placed in an [`EventQueue`].
pub trait Queueable {
    /// Identifies a lane. Events with equal keys stay in order.
    type Lane: Debug + Clone + Eq + Hash;

    /// Returns the event's lane.
    fn lane(&self) -> &Self::Lane;

    /// Returns the user who caused the event and controls its content.
    fn sender(&self) -> UserId;

    /// Returns the event's estimated size, in bytes.
    fn size(&self) -> usize;

    /// Returns `true` to limit events like this one to one per lane every [`THROTTLE_TIME`]. This
    /// suits events whose cause senders tend to retry.
    fn is_throttled(&self) -> bool {
        false
    }

    /// Returns `true` if the event must be retried however often it fails.
    fn is_essential(&self) -> bool {
        false
    }
}

/// Limits for an [`EventQueue`].
#[derive(Debug, Clone, Copy)]
pub struct QueueConfig {
    /// Maximum total size of queued events, in bytes. A full queue drops the newest events of the
    /// sender that is using the most space.
    pub bytes_max: usize,
    /// Events older than this are dropped the next time a request fails.
    pub retry_for: Duration,
    /// Maximum number of events per request.
    pub batch_events_max: usize,
    /// Maximum total size of the events in a request, in bytes. A single event may exceed it.
    pub batch_bytes_max: usize,
    /// Maximum backoff after failures.
    pub pause_max: Duration,
}

impl QueueConfig {
    /// Batch sizes suitable for a webhook, and no limits that would drop events.
    pub const DEFAULT: Self = Self {
        bytes_max: usize::MAX,
        retry_for: Duration::MAX,
        batch_events_max: 100,
        batch_bytes_max: 256 * 1024,
        pause_max: RETRY_MAX,
    };
}

/// The receiver's health, shared by all of a node's queues.
#[derive(Debug, Default)]
pub struct Health {
    /// The latest start time of any request that the receiver accepted.
    accepted_at: Option<Instant>,
    /// Whether a connection or an event's first attempt has failed since the last success, or an
    /// event was given up, which suggests that the receiver is down.
    is_in_doubt: bool,
}

impl Health {
    /// Returns whether the receiver has accepted a request since an event first failed, and still
    /// appears to be up.
    fn accepts_others(&self, failures: &Failures) -> bool {
        let since = if self.is_in_doubt {
            failures.last_at
        } else {
            failures.first_at
        };
        self.accepted_at >= Some(since)
    }
}

/// A queue that serves a subset of the lanes.
#[derive(Debug)]
pub struct EventQueue<E: Queueable> {
    config: QueueConfig,
    events: VecDeque<Queued<E>>,
    bytes: usize,
    /// The total size of each sender's events.
    senders: Map<UserId, usize>,
    /// When the request in flight started.
    in_flight: Option<Instant>,
    backoff: Backoff,
    /// When the last request ended, if it failed.
    failed_at: Option<Instant>,
    /// The end of the backoff.
    paused_until: Option<Instant>,
    /// No request may start before this time, as set by the receiver's `Retry-After`.
    not_before: Option<Instant>,
    /// The time of each lane's last throttled event.
    throttled: Map<E::Lane, Instant>,
}

#[derive(Debug)]
struct Queued<E> {
    at: Instant,
    event: Arc<E>,
    sender: UserId,
    is_in_flight: bool,
    failures: Option<Box<Failures>>,
}

impl<E> Queued<E> {
    /// Returns the largest batch that the event may be sent in.
    fn batch_max(&self) -> usize {
        self.failures.as_ref().map_or(usize::MAX, |it| it.batch_max)
    }

    fn ready_at(&self) -> Instant {
        self.failures.as_ref().map_or(self.at, |it| it.retry_at)
    }
}

/// An event's failure history.
#[derive(Debug, Clone, Copy)]
struct Failures {
    first_at: Instant,
    last_at: Instant,
    /// The event is not retried before this time.
    retry_at: Instant,
    /// Half the size of the batch in which the event last failed, rounded up.
    batch_max: usize,
    /// How often the event has failed in a batch of its own.
    alone: u32,
    /// See [`REJECTIONS_MAX`].
    rejections: u32,
    /// See [`FAULTS_MAX`].
    faults: u32,
}

/// The result of [`EventQueue::push`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushed {
    Queued,
    /// Queued after dropping this many of another sender's events to make room.
    Displaced(usize),
    /// Dropped by throttling, as a duplicate of a recent event.
    Duplicate,
    /// Dropped because the queue is full.
    Full,
}

/// What the queue's caller should do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next<E> {
    /// Send these events, then call `settle`.
    Send(Vec<Arc<E>>),
    /// Call `next` again at this time.
    Wait(Instant),
    Nothing,
}

/// The receiver's response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    Accepted,
    /// The receiver objects to the content of the request, so a retry is unlikely to help.
    Rejected,
    /// The receiver failed to process the request, or did not respond. One of the events may be the
    /// cause.
    Failed,
    /// The receiver asked for a retry after at least this delay. This never drops an event.
    Retry(Duration),
    /// One of the events has to wait for something, which took the receiver a while to find out.
    /// The others are retried at once. This never drops an event.
    Blocked,
    /// The connection failed, so the events are not the cause.
    Unreachable,
}

impl Response {
    /// Classifies an HTTP status code. `retry_after` is the value of the `Retry-After` header, in
    /// seconds.
    pub fn from_status(status: u16, retry_after: Option<&str>) -> Self {
        let seconds = retry_after.and_then(|text| text.trim().parse().ok());
        let wait = seconds.map(|seconds| Duration::from_secs(seconds).min(RETRY_MAX));
        match (status, wait) {
            (200..300, _) => Self::Accepted,
            // 502 is deliberately missing, because a proxy returns it when an event crashes the
            // worker behind it.
            (408 | 429 | 503, _) | (500.., Some(_)) => Self::Retry(wait.unwrap_or_default()),
            (400 | 422, _) => Self::Rejected,
            // Redirects are not followed. Like 401, 404 and 413, they come from a receiver whose
            // configuration can be fixed.
            _ => Self::Failed,
        }
    }

    /// Returns whether the response counts against an event that was sent alone.
    fn is_fault(self) -> bool {
        matches!(self, Self::Rejected | Self::Failed)
    }
}

/// The effect of a [`Response`] on a queue's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settled {
    pub sent: usize,
    pub dropped: usize,
    /// Whether some of the events will be retried.
    pub will_retry: bool,
    /// Whether the receiver appeared to be down until this success. If so, call `resume` on all
    /// queues.
    pub has_recovered: bool,
}

impl<E: Queueable> EventQueue<E> {
    /// Creates an empty queue.
    pub fn new(config: QueueConfig) -> Self {
        Self {
            config,
            events: VecDeque::new(),
            bytes: 0,
            senders: Map::default(),
            in_flight: None,
            backoff: Backoff::spread(RETRY_MIN, RETRY_FIRST, config.pause_max),
            failed_at: None,
            paused_until: None,
            not_before: None,
            throttled: Map::default(),
        }
    }

    /// Returns the number of queued events, including those in flight.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Returns `true` if no event is queued or in flight.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the total size of the queued events in bytes, including those in flight.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues an event. If the queue is full, the sender using the most space loses events.
    pub fn push(&mut self, now: Instant, event: E) -> Pushed {
        if event.is_throttled() && self.is_too_soon(now, event.lane()) {
            return Pushed::Duplicate;
        }
        let bytes = event.size();
        let sender = event.sender();
        let excess = (self.bytes + bytes).saturating_sub(self.config.bytes_max);
        let pushed = match excess {
            0 => Pushed::Queued,
            _ => match self.displace(excess, self.bytes_of(&sender) + bytes) {
                0 => return Pushed::Full,
                count => Pushed::Displaced(count),
            },
        };
        self.bytes += bytes;
        *self.senders.entry(sender.clone()).or_default() += bytes;
        self.events.push_back(Queued {
            at: now,
            event: Arc::new(event),
            sender,
            is_in_flight: false,
            failures: None,
        });
        pushed
    }

    /// Returns the queued events, each with whether it has failed.
    pub fn events(&self) -> impl Iterator<Item = (&E, bool)> {
        let events = self.events.iter();
        events.map(|queued| (&*queued.event, queued.failures.is_some()))
    }

    /// Cancels the batch in flight, which must not have been sent, and removes the events that
    /// match `predicate`.
    pub fn withdraw(&mut self, predicate: impl Fn(&E) -> bool) {
        self.in_flight = None;
        self.events
            .iter_mut()
            .for_each(|queued| queued.is_in_flight = false);
        let indexes = (0..self.events.len()).rev();
        let indexes = indexes.filter(|index| predicate(&self.events[*index].event));
        self.remove(&indexes.collect::<Vec<_>>());
    }

    fn bytes_of(&self, sender: &UserId) -> usize {
        self.senders.get(sender).copied().unwrap_or(0)
    }

    /// Returns the sender whose events take the most space.
    fn heaviest(&self) -> Option<&UserId> {
        Some(self.senders.iter().max_by_key(|(_, bytes)| **bytes)?.0)
    }

    /// Frees `bytes` by dropping the newest events of the sender that is using the most space.
    /// Returns how many were dropped, or 0 if that would not free enough.
    ///
    /// `own_bytes` is what the new event's sender would be using with the event. A sender that is
    /// using less than this never loses events.
    fn displace(&mut self, bytes: usize, own_bytes: usize) -> usize {
        let Some(heaviest) = self.heaviest().filter(|it| self.bytes_of(it) >= own_bytes) else {
            return 0;
        };
        let mut indexes = Vec::new();
        let mut freed = 0;
        for (index, queued) in self.events.iter().enumerate().rev() {
            if freed >= bytes {
                break;
            }
            if queued.sender == *heaviest && !queued.is_in_flight {
                freed += queued.event.size();
                indexes.push(index);
            }
        }
        if freed < bytes {
            return 0;
        }
        self.remove(&indexes)
    }

    /// Returns whether the lane has had a throttled event within [`THROTTLE_TIME`]. If not, records
    /// one now.
    fn is_too_soon(&mut self, now: Instant, lane: &E::Lane) -> bool {
        let recent = |at: &Instant| now < *at + THROTTLE_TIME;
        if self.throttled.get(lane).is_some_and(recent) {
            return true;
        }
        if self.throttled.len() >= THROTTLED_MAX {
            self.throttled.retain(|_, at| recent(at));
        }
        if self.throttled.len() < THROTTLED_MAX {
            self.throttled.insert(lane.clone(), now);
        }
        false
    }

    /// Returns the next batch to send.
    ///
    /// # Panics
    /// Panics if a batch is already in flight.
    pub fn next(&mut self, now: Instant) -> Next<E> {
        assert!(self.in_flight.is_none(), "only one batch may be in flight");
        if self.events.is_empty() {
            return Next::Nothing;
        }
        if let Some(until) = self
            .paused_until
            .max(self.not_before)
            .filter(|at| now < *at)
        {
            return Next::Wait(until);
        }
        let start = self.first_of_batch(now);
        if now < self.events[start].ready_at() {
            return Next::Wait(self.events[start].ready_at());
        }
        self.in_flight = Some(now);
        let indexes = self.batch_from(start, now);
        let send = |index: usize| {
            self.events[index].is_in_flight = true;
            Arc::clone(&self.events[index].event)
        };
        Next::Send(indexes.into_iter().map(send).collect())
    }

    /// Returns the index of the event that has been ready for longest, among the oldest of each
    /// lane. If none is ready, returns the one that will be first.
    ///
    /// After a failure, the events that are least likely to fail go first. Otherwise, many bad
    /// events would keep the receiver from ever showing that it is up.
    fn first_of_batch(&self, now: Instant) -> usize {
        if self.failed_at.is_none() && self.events[0].failures.is_none() {
            return 0;
        }
        let mut lanes = HashSet::new();
        let events = self.events.iter().enumerate();
        let heads = events.filter(|(_, queued)| lanes.insert(queued.event.lane()));
        let first = heads.min_by_key(|(_, queued)| {
            let alone = queued.failures.as_ref().map_or(0, |it| it.alone);
            let caution = self
                .failed_at
                .map(|_| (alone, self.bytes_of(&queued.sender)));
            (queued.ready_at().max(now), caution, queued.ready_at())
        });
        first.map_or(0, |(index, _)| index)
    }

    /// Returns the indexes of a batch: the event at `start`, plus later events that are equally far
    /// into a bisection.
    fn batch_from(&self, start: usize, now: Instant) -> Vec<usize> {
        let first = &self.events[start];
        let batch_max = first.batch_max();
        let is_failing = self.failed_at.is_some() || first.failures.is_some();
        let heaviest = is_failing.then(|| self.heaviest()).flatten();
        let is_heaviest = |queued: &Queued<E>| heaviest == Some(&queued.sender);
        let events_max = batch_max.min(self.config.batch_events_max);
        let mut indexes = Vec::new();
        let mut bytes = 0;
        let mut skipped = HashSet::new();
        for (index, queued) in self.events.iter().enumerate() {
            // Once an event is skipped, the rest of its lane must also be skipped to preserve
            // order.
            let is_alike = queued.batch_max() == batch_max
                && queued.ready_at() <= now
                && is_heaviest(queued) == is_heaviest(first);
            if index < start || !is_alike || skipped.contains(queued.event.lane()) {
                skipped.insert(queued.event.lane());
                continue;
            }
            bytes += queued.event.size();
            // The first event is sent regardless of its size.
            if indexes.len() == events_max || index > start && bytes > self.config.batch_bytes_max {
                break;
            }
            indexes.push(index);
        }
        indexes
    }

    /// Applies the response to the batch in flight. `random` must be uniformly distributed over
    /// `u32`.
    pub fn settle(
        &mut self,
        now: Instant,
        response: Response,
        health: &mut Health,
        random: u32,
    ) -> Settled {
        let Some(started_at) = self.in_flight.take() else {
            return Settled::default();
        };
        // `remove` needs the indexes in descending order.
        let mut indexes: Vec<_> = (0..self.events.len()).rev().collect();
        indexes.retain(|index| std::mem::take(&mut self.events[*index].is_in_flight));
        if response == Response::Accepted {
            self.backoff.reset();
            self.failed_at = None;
            health.accepted_at = health.accepted_at.max(Some(started_at));
            return Settled {
                sent: self.remove(&indexes),
                has_recovered: std::mem::take(&mut health.is_in_doubt),
                ..Settled::default()
            };
        }
        let is_hopeless = self.bisect(now, &indexes, response, health);
        if response != Response::Blocked {
            self.back_off(now, response, health, random);
        }
        // Drop the expired events, which are at the front, and the hopeless one.
        let is_expired =
            |queued: &&Queued<E>| now.saturating_duration_since(queued.at) >= self.config.retry_for;
        let expired = self.events.iter().take_while(is_expired).count();
        let will_retry = !is_hopeless && indexes.iter().any(|index| *index >= expired);
        indexes.retain(|index| is_hopeless && *index >= expired);
        indexes.extend((0..expired).rev());
        Settled {
            dropped: self.remove(&indexes),
            will_retry,
            ..Settled::default()
        }
    }

    /// Records that the events at `indexes` have failed together. Returns whether it was a single
    /// event that should be dropped.
    fn bisect(
        &mut self,
        now: Instant,
        indexes: &[usize],
        response: Response,
        health: &mut Health,
    ) -> bool {
        // If we could not even connect, the events are not the cause.
        if response == Response::Unreachable {
            health.is_in_doubt = true;
            return false;
        }
        let mut is_hopeless = false;
        for index in indexes {
            let queued = &mut self.events[*index];
            let before = queued.failures.as_deref().copied();
            let is_at_fault =
                indexes.len() == 1 && before.is_some_and(|it| health.accepts_others(&it));
            let rejections = before.map_or(0, |it| it.rejections)
                + u32::from(is_at_fault && response == Response::Rejected);
            let faults =
                before.map_or(0, |it| it.faults) + u32::from(is_at_fault && response.is_fault());
            is_hopeless = (rejections >= REJECTIONS_MAX || faults >= FAULTS_MAX)
                && !queued.event.is_essential();
            health.is_in_doubt |= before.is_none();
            let alone = before.map_or(0, |it| it.alone) + u32::from(indexes.len() == 1);
            let pauses = match response {
                Response::Blocked => alone.min(BLOCKED_PAUSES_MAX),
                _ if is_at_fault => faults.saturating_sub(REJECTIONS_MAX).clamp(1, FAULTS_MAX),
                _ => 0,
            };
            queued.failures = Some(Box::new(Failures {
                first_at: before.map_or(now, |it| it.first_at),
                last_at: now,
                retry_at: now + REJECTION_PAUSE * pauses,
                batch_max: indexes.len().div_ceil(2),
                alone,
                rejections,
                faults,
            }));
            if is_at_fault {
                self.backoff.reset();
            }
        }
        // One success is evidence against one event. Otherwise, a receiver that accepts a single
        // request in the middle of an outage would lose its whole backlog.
        health.is_in_doubt |= is_hopeless;
        is_hopeless
    }

    /// Pauses the queue after a failure, unless these events may be at fault and the receiver has
    /// accepted others since this queue's previous failure.
    fn back_off(&mut self, now: Instant, response: Response, health: &Health, random: u32) {
        if let Response::Retry(wait) = response {
            self.not_before = Some(now + wait);
        }
        let is_up = health.accepted_at > self.failed_at.replace(now);
        if is_up {
            self.backoff.reset();
        }
        if !is_up || !response.is_fault() {
            self.paused_until = Some(now + self.backoff.next(random));
        }
    }

    /// Removes the events at `indexes`, which must be in descending order. Returns how many there
    /// were.
    fn remove(&mut self, indexes: &[usize]) -> usize {
        for queued in indexes
            .iter()
            .filter_map(|index| self.events.remove(*index))
        {
            self.bytes -= queued.event.size();
            self.senders[&queued.sender] -= queued.event.size();
            if self.senders[&queued.sender] == 0 {
                self.senders.swap_remove(&queued.sender);
            }
        }
        indexes.len()
    }

    /// Ends the backoff, because the receiver is accepting events again.
    pub fn resume(&mut self) {
        self.paused_until = None;
    }

    /// Cancels all delays, so that the next batch can be sent immediately.
    pub fn cancel_backoff(&mut self) {
        (self.paused_until, self.not_before) = (None, None);
        let events = self.events.iter_mut();
        for failures in events.filter_map(|queued| queued.failures.as_mut()) {
            failures.retry_at = failures.last_at;
        }
    }

    /// Drops all events, and returns how many there were.
    pub fn drop_all(&mut self) -> usize {
        std::mem::replace(self, Self::new(self.config)).len()
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod simulation;
