//! Ordered event queues with batching, retries and poison message isolation.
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
//! [`EventQueue::probe`] is the only exception.
//!
//! # Poison messages
//!
//! A *poison* event is one that the receiver can never handle. Retrying it forever would block its
//! lane, but a failed request does not reveal whether the receiver is down or one event is at
//! fault. We find out as follows:
//!
//! 1. When a request fails, its events and their senders become *suspect*. We send them separately
//!    from all others, so a suspect event blocks only its own lane.
//! 2. We retry suspect events in small batches. An event that has failed twice is sent *alone*, in
//!    a request of its own.
//! 3. If it is rejected alone while the receiver is accepting other events, it gets a *strike*. A
//!    node's queues share one [`Health`], so a success in any of them counts.
//! 4. After `STRIKES_MAX` strikes, we drop the event and put its sender on *probation*, during
//!    which one strike is enough.
//!
//! During an outage nothing is accepted, so there are no strikes, and events are retried for
//! [`QueueConfig::retry_for`]. On a quiet node, however, a poison event looks just like an outage,
//! because no other event is being sent. We then send a later event from the same lane ahead of it,
//! as a *probe*.
//!
//! # Terms
//!
//! - *Sender:* the user who caused an event and controls its content.
//! - *Suspicion:* a per-sender count of failed requests. Events from a sender with none are
//!   *clean*.
//! - *Head:* the oldest queued event in a lane.

use std::collections::{HashSet, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::id::UserId;
use ringpost_base::util::backoff::Backoff;
use ringpost_base::util::map::Map;

/// Number of queues per node, which is also the maximum number of requests in flight.
pub const QUEUES: usize = 16;
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff after the first failure. It doubles with each further failure.
const RETRY_FIRST: Duration = Duration::from_millis(500);
/// Upper bound for both the backoff and the receiver's `Retry-After`.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// An event is dropped after this many *strikes*. A strike is a rejection of the event alone while
/// the receiver is accepting others. With 8, a receiver that randomly fails half of all requests
/// loses about one event in 500.
const STRIKES_MAX: u32 = 8;
/// Number of accepted events that ends a sender's probation. If this were small, a sender could
/// interleave good events with bad ones, and each bad one would block its lane for the full number
/// of strikes. Probation also ends when the sender has no queued events.
const PROBATION_EVENTS: usize = 100;
/// Delay before retrying an event after a strike. In total, these delays outlast a brief rollout to
/// some of the receiver's instances.
const STRIKE_PAUSE: Duration = Duration::from_secs(1);
/// A probe may overtake an event once it has been failing for this long, and has been rejected
/// alone this many times.
const PROBE_AFTER: (Duration, u32) = (Duration::from_secs(8), 3);
/// A probe must start within this time of the rejected request's start. If the receiver recovers in
/// between, the two events are reordered.
const PROBE_WITHIN: Duration = Duration::from_millis(500);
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
    /// Whether any request has failed since the last success.
    has_failed: bool,
    /// Whether a connection or an event's first attempt has failed since the last success, which
    /// suggests that the receiver may be down.
    is_in_doubt: bool,
}

impl Health {
    /// Returns whether the receiver accepted other events while the event with these `failures` was
    /// failing, and still appears to be up.
    fn accepts_others_than(&self, failures: &Failures) -> bool {
        // A success since the event's latest failure is enough. An earlier one, since its first
        // failure, counts only if nothing has suggested an outage in the meantime.
        self.accepted_at.is_some_and(|at| {
            at >= failures.last_at || at >= failures.first_at && !self.is_in_doubt
        })
    }
}

/// A queue that serves a subset of the lanes.
#[derive(Debug)]
pub struct EventQueue<E: Queueable> {
    config: QueueConfig,
    events: VecDeque<Queued<E>>,
    bytes: usize,
    /// Per-sender state for the queued events.
    senders: Map<UserId, SenderState>,
    in_flight: Option<InFlight>,
    /// Backoff for events that are not suspect. It grows only when such events fail.
    clean_pause: Pause,
    /// Backoff for suspect events. It grows with every failure.
    suspect_pause: Pause,
    /// No request may start before this time, as set by the receiver's `Retry-After`.
    not_before: Option<Instant>,
    /// The queue is not scanned for a batch before this time. This bounds the work when every event
    /// is backing off and many new ones arrive.
    search_at: Option<Instant>,
    /// Until this time after a failure, the least suspect events are sent first instead of the
    /// oldest.
    cautious_until: Option<Instant>,
    /// Maximum batch size for events that have failed once. It resets to 1 after a failure, and
    /// doubles with each successful retry.
    retry_batch_max: usize,
    /// The lane whose next request should be a probe, and the deadline for starting it.
    probe: Option<(E::Lane, Instant)>,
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
    fn failure_count(&self) -> u32 {
        self.failures.as_ref().map_or(0, |failures| failures.count)
    }

    fn rejections_alone(&self) -> u32 {
        self.failures
            .as_ref()
            .map_or(0, |failures| failures.rejections_alone)
    }
}

/// An event's failure history.
#[derive(Debug)]
struct Failures {
    first_at: Instant,
    /// When the event last failed alone. If it never has, when it first failed.
    last_at: Instant,
    /// The event is not retried before this time.
    retry_at: Instant,
    count: u32,
    rejections_alone: u32,
    /// See [`STRIKES_MAX`].
    strikes: u32,
}

#[derive(Debug, Default)]
struct SenderState {
    /// Total size of the sender's queued events.
    bytes: usize,
    /// Number of the sender's queued events that have failed.
    failed_events: usize,
    /// Number of failed requests that contained this sender's events. Zero means not suspect.
    suspicion: u32,
    /// Number of events that must be accepted before the sender is trusted again. Set when one of
    /// its events is dropped for too many strikes. During probation a single strike drops an event,
    /// so that a run of bad events cannot block their lane for long.
    probation: usize,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    started_at: Instant,
    events: usize,
    /// Whether the request contains no suspect events or senders.
    is_clean: bool,
    /// Whether the events have failed before.
    is_retry: bool,
    is_probe: bool,
}

/// An exponential backoff, and the pause that it last produced.
#[derive(Debug)]
struct Pause {
    backoff: Backoff,
    /// The start and end of the latest pause.
    span: Option<(Instant, Instant)>,
}

impl Pause {
    fn new(max: Duration) -> Self {
        Self {
            backoff: Backoff::spread(RETRY_MIN, RETRY_FIRST, max),
            span: None,
        }
    }

    fn start(&mut self, now: Instant, random: u32) -> Instant {
        let end = now + self.backoff.next(random);
        self.span = Some((now, end));
        end
    }

    /// Shortens the current pause to at most `length`, and resets the backoff.
    fn shorten(&mut self, length: Duration) {
        self.backoff.reset();
        self.span = self
            .span
            .map(|(start, end)| (start, end.min(start + length)));
    }

    fn end(&self) -> Option<Instant> {
        self.span.map(|(_, end)| end)
    }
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
    /// The receiver rejected the request, failed to process it, or did not respond. One of the
    /// events may be the cause.
    Rejected,
    /// The receiver asked for a retry after at least this delay. This never counts as a strike.
    Retry(Duration),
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
            // Redirects are not followed.
            _ => Self::Rejected,
        }
    }
}

/// The effect of a [`Response`] on a queue's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settled {
    pub sent: usize,
    pub dropped: usize,
    /// Whether some of the events will be retried.
    pub will_retry: bool,
    /// Whether this is the node's first success after a failure. If so, call `resume` on all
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
            clean_pause: Pause::new(config.pause_max),
            suspect_pause: Pause::new(config.pause_max),
            not_before: None,
            search_at: None,
            cautious_until: None,
            retry_batch_max: 1,
            probe: None,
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
        self.senders.entry(sender.clone()).or_default().bytes += bytes;
        self.events.push_back(Queued {
            at: now,
            event: Arc::new(event),
            sender,
            is_in_flight: false,
            failures: None,
        });
        pushed
    }

    /// Returns the queued events.
    pub fn events(&self) -> impl Iterator<Item = &E> {
        self.events.iter().map(|queued| &*queued.event)
    }

    /// Removes events that are blocked behind an event that has failed more than once. The caller
    /// must be able to queue them again later.
    pub fn shed_blocked(&mut self) {
        let mut blocked = HashSet::new();
        let mut indexes = Vec::new();
        for (index, queued) in self.events.iter().enumerate() {
            if blocked.contains(queued.event.lane()) {
                indexes.push(index);
            } else if queued.failure_count() > 1 {
                blocked.insert(queued.event.lane());
            }
        }
        indexes.reverse();
        self.remove(&indexes);
    }

    /// Returns `true` if any queued event has failed, and so may be blocking its lane.
    pub fn has_suspects(&self) -> bool {
        self.senders.values().any(|sender| sender.failed_events > 0)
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
        self.senders.get(sender).map_or(0, |state| state.bytes)
    }

    /// Frees `bytes` by dropping the newest events of the sender that is using the most space.
    /// Returns how many were dropped, or 0 if that would not free enough.
    ///
    /// `own_bytes` is what the new event's sender would be using with the event. A sender that is
    /// using less than this never loses events.
    fn displace(&mut self, bytes: usize, own_bytes: usize) -> usize {
        let heaviest = self.senders.iter().max_by_key(|(_, state)| state.bytes);
        let Some((heaviest, _)) = heaviest.filter(|(_, state)| state.bytes >= own_bytes) else {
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
        let probe = self.probe(now);
        let indexes = if let Some(index) = probe {
            vec![index]
        } else {
            match self.first_of_batch(now) {
                Ok(index) => self.batch_from(index),
                Err(until) => return Next::Wait(until),
            }
        };
        let first = &self.events[indexes[0]];
        self.in_flight = Some(InFlight {
            started_at: now,
            events: indexes.len(),
            is_clean: self.suspicion(first) == 0,
            is_retry: first.failures.is_some(),
            is_probe: probe.is_some(),
        });
        let send = |index: usize| {
            self.events[index].is_in_flight = true;
            Arc::clone(&self.events[index].event)
        };
        Next::Send(indexes.into_iter().map(send).collect())
    }

    /// Returns the suspicion level of an event's sender. It is nonzero if the event has failed.
    fn suspicion(&self, queued: &Queued<E>) -> u32 {
        let state = self.senders.get(&queued.sender);
        state.map_or(0, |state| state.suspicion)
    }

    /// Returns the index of the *probe*, if one is due.
    ///
    /// A probe is a later event that overtakes the head of its lane, which has just been rejected
    /// again. On a node with no other events, this is the only way to find out whether the receiver
    /// still accepts any. If it does, the head is almost always dropped, so the receiver observes
    /// no reordering.
    fn probe(&mut self, now: Instant) -> Option<usize> {
        let (lane, _) = self.probe.take().filter(|(_, until)| now < *until)?;
        let events = self.events.iter().enumerate();
        let later = events
            .filter(|(_, queued)| *queued.event.lane() == lane)
            .skip(1);
        // Prefer the very next event, which disturbs the order least. If it was also rejected, its
        // sender may have sent a run of bad events, so pick the least suspect one instead.
        let (next_index, next) = later.clone().next()?;
        if next.rejections_alone() == 0 {
            return Some(next_index);
        }
        let least =
            later.min_by_key(|(_, queued)| (self.suspicion(queued), queued.rejections_alone()));
        least.map(|(index, _)| index)
    }

    /// Returns the index of the next batch's first event, or the time to try again.
    fn first_of_batch(&mut self, now: Instant) -> Result<usize, Instant> {
        let clean_at = self.clean_pause.end();
        let suspect_at = self.suspect_pause.end();
        // Skip the scan if both backoffs are still running, or if `not_before` or `search_at` is in
        // the future. `None` means no wait, and sorts before any time.
        let earliest = clean_at
            .min(suspect_at)
            .max(self.not_before)
            .max(self.search_at);
        if let Some(at) = earliest.filter(|at| now < *at) {
            return Err(at);
        }
        // Normally we pick the oldest head that is ready. Shortly after a failure we are cautious,
        // and pick the ready head with the lowest `rank` (the least suspect) instead.
        let is_cautious = self.cautious_until.is_some_and(|until| now < until);
        let mut lanes = HashSet::new();
        let mut best = None;
        let mut soonest = now + RETRY_MAX;
        for (index, queued) in self.events.iter().enumerate() {
            // Only the head of a lane can start a batch.
            if !lanes.insert(queued.event.lane()) {
                continue;
            }
            let rank = (self.suspicion(queued), queued.failure_count());
            let ready_at = match rank {
                (0, _) => clean_at,
                _ => suspect_at.max(queued.failures.as_ref().map(|failures| failures.retry_at)),
            };
            if let Some(at) = ready_at.filter(|at| now < *at) {
                soonest = soonest.min(at);
            } else if !is_cautious || rank == (0, 0) {
                return Ok(index);
            } else if best.is_none_or(|(least, _)| rank < least) {
                best = Some((rank, index));
            }
        }
        // Nothing is ready. If the queue is long, avoid scanning it again right away.
        if best.is_none() && self.events.len() > self.config.batch_events_max {
            self.search_at = Some(now + RETRY_MIN);
        }
        best.map(|(_, index)| index).ok_or(soonest)
    }

    /// Returns the indexes of a batch: the event at `start`, plus later events that are equally
    /// suspect.
    fn batch_from(&self, start: usize) -> Vec<usize> {
        let first = &self.events[start];
        let failures = first.failure_count();
        // An event that has failed twice is sent alone, to find out whether it is the cause.
        let events_max = match failures {
            0 => self.config.batch_events_max,
            1 => self.retry_batch_max,
            _ => return vec![start],
        };
        // Keep senders apart if one is more suspect than these events' own failures explain, since
        // it probably has other events that fail. For example, one failed batch gives each event
        // one failure and each sender a suspicion of 1, so those senders can still share a batch.
        let may_mix = self.suspicion(first) <= failures;
        let is_alike = |queued: &Queued<E>| {
            queued.failure_count() == failures
                && (queued.sender == first.sender || may_mix && self.suspicion(queued) <= failures)
        };
        let mut indexes = Vec::new();
        let mut bytes = 0;
        let mut skipped = HashSet::new();
        for (index, queued) in self.events.iter().enumerate() {
            // Once an event is skipped, the rest of its lane must also be skipped to preserve
            // order.
            if index < start || skipped.contains(queued.event.lane()) || !is_alike(queued) {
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
        let Some(request) = self.in_flight.take() else {
            return Settled::default();
        };
        // Find the batch's events, and clear their in-flight flags.
        let mut indexes = Vec::with_capacity(request.events);
        let events = self.events.iter_mut().enumerate();
        for (index, queued) in events
            .filter(|(_, queued)| queued.is_in_flight)
            .take(request.events)
        {
            queued.is_in_flight = false;
            indexes.push(index);
        }
        indexes.reverse();
        if response == Response::Accepted {
            return self.accept(request, &indexes, health);
        }
        // The request failed. Unless we could not even connect, its events may be the cause.
        health.has_failed = true;
        health.is_in_doubt |= !request.is_retry || response == Response::Unreachable;
        let is_poison = if response == Response::Unreachable {
            false
        } else {
            self.mark_suspect(now, &indexes);
            indexes.len() == 1 && self.fail_alone(now, indexes[0], request, response, health)
        };
        self.pause(now, request, response, random);
        // Drop the expired events, which are at the front, and the poison event, if any. `remove`
        // needs the indexes in descending order.
        let is_expired =
            |queued: &&Queued<E>| now.saturating_duration_since(queued.at) >= self.config.retry_for;
        let expired = self.events.iter().take_while(is_expired).count();
        let will_retry = !is_poison && indexes.iter().any(|index| *index >= expired);
        indexes.retain(|index| is_poison && *index >= expired);
        indexes.extend((0..expired).rev());
        Settled {
            dropped: self.remove(&indexes),
            will_retry,
            ..Settled::default()
        }
    }

    /// Removes the events of a successful request.
    fn accept(&mut self, request: InFlight, indexes: &[usize], health: &mut Health) -> Settled {
        for index in indexes {
            if let Some(sender) = self.senders.get_mut(&self.events[*index].sender) {
                sender.suspicion = sender.suspicion.min(1);
                sender.probation = sender.probation.saturating_sub(1);
            }
        }
        if request.is_retry {
            self.retry_batch_max = (2 * self.retry_batch_max).min(self.config.batch_events_max);
        }
        self.resume();
        health.accepted_at = health.accepted_at.max(Some(request.started_at));
        health.is_in_doubt = false;
        Settled {
            sent: self.remove(indexes),
            has_recovered: std::mem::take(&mut health.has_failed),
            ..Settled::default()
        }
    }

    /// Records a failed request against its events and their senders.
    fn mark_suspect(&mut self, now: Instant, indexes: &[usize]) {
        self.retry_batch_max = 1;
        let mut senders = HashSet::new();
        for index in indexes {
            let queued = &mut self.events[*index];
            if let Some(sender) = self.senders.get_mut(&queued.sender) {
                if queued.failures.is_none() {
                    sender.failed_events += 1;
                }
                if senders.insert(queued.sender.clone()) {
                    sender.suspicion += 1;
                }
            }
            let failures = queued.failures.get_or_insert_with(|| {
                Box::new(Failures {
                    first_at: now,
                    last_at: now,
                    retry_at: now,
                    count: 0,
                    rejections_alone: 0,
                    strikes: 0,
                })
            });
            failures.count += 1;
        }
    }

    /// Records that an event failed in a request of its own. Returns whether to drop it.
    fn fail_alone(
        &mut self,
        now: Instant,
        index: usize,
        request: InFlight,
        response: Response,
        health: &Health,
    ) -> bool {
        let queued = &mut self.events[index];
        let sender = self.senders.get_mut(&queued.sender);
        let (Some(failures), Some(sender)) = (&mut queued.failures, sender) else {
            return false;
        };
        // Blame the event only if this was a retry, and the receiver is accepting other events.
        let accepts_others = request.is_retry && health.accepts_others_than(failures);
        failures.last_at = now;
        // A request to retry is not a strike. If the receiver is accepting other events, only this
        // one backs off.
        if response != Response::Rejected {
            if accepts_others {
                let pause = RETRY_MIN * 2_u32.pow(failures.count.min(16));
                failures.retry_at = now + pause.min(RETRY_MAX);
            }
            return false;
        }
        failures.rejections_alone += 1;
        if !accepts_others {
            // This could be an outage, so it is not a strike. If it has gone on for long enough,
            // schedule a probe to find out.
            let (time, rejections) = PROBE_AFTER;
            let is_stuck =
                now >= failures.first_at + time && failures.rejections_alone >= rejections;
            if is_stuck && !request.is_probe {
                self.probe = Some((
                    queued.event.lane().clone(),
                    request.started_at + PROBE_WITHIN,
                ));
            }
            return false;
        }
        // The receiver is up, so the queue's backoff does not need to grow.
        self.suspect_pause.shorten(RETRY_FIRST);
        failures.strikes += 1;
        failures.retry_at = now + STRIKE_PAUSE;
        // Drop the event if it is out of strikes or its sender is on probation. Either case starts
        // a new probation period.
        if failures.strikes >= STRIKES_MAX || sender.probation > 0 {
            sender.probation = PROBATION_EVENTS;
        }
        sender.probation > 0
    }

    /// Starts backing off after a failed request.
    fn pause(&mut self, now: Instant, request: InFlight, response: Response, random: u32) {
        if let Response::Retry(wait) = response {
            self.not_before = Some(now + wait);
        }
        // Suspect events are expected to fail, so their failures do not delay clean events. A
        // connection failure delays both kinds.
        if request.is_clean && !request.is_probe || response == Response::Unreachable {
            self.clean_pause.start(now, random);
        }
        let end = self.suspect_pause.start(now, random);
        // Prefer less suspect events for at least as long as this request took. That way, requests
        // that time out use at most half of the queue's time while other events are waiting.
        let elapsed = now.saturating_duration_since(request.started_at);
        self.cautious_until = Some(end + elapsed.max(RETRY_FIRST));
    }

    /// Removes the events at `indexes`, which must be in descending order. Returns how many there
    /// were.
    fn remove(&mut self, indexes: &[usize]) -> usize {
        for queued in indexes
            .iter()
            .filter_map(|index| self.events.remove(*index))
        {
            self.bytes -= queued.event.size();
            let Some(sender) = self.senders.get_mut(&queued.sender) else {
                continue;
            };
            sender.bytes -= queued.event.size();
            if queued.failures.is_some() {
                sender.failed_events -= 1;
            }
            if sender.bytes == 0 {
                self.senders.swap_remove(&queued.sender);
            } else if sender.failed_events == 0 && sender.probation == 0 {
                sender.suspicion = 0;
            }
        }
        indexes.len()
    }

    /// Shortens the backoff, because the receiver is accepting events again.
    pub fn resume(&mut self) {
        self.clean_pause.shorten(RETRY_FIRST);
        self.suspect_pause.shorten(RETRY_FIRST);
    }

    /// Cancels all backoff, so that the next batch can be sent immediately.
    pub fn cancel_backoff(&mut self) {
        self.clean_pause.shorten(Duration::ZERO);
        self.suspect_pause.shorten(Duration::ZERO);
        self.not_before = None;
        self.search_at = None;
        for failures in self
            .events
            .iter_mut()
            .filter_map(|queued| queued.failures.as_mut())
        {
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
