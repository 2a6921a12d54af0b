//! The queues in which events wait for the receiver, and the retries after a failure.
//!
//! Events wait in [`EventQueue`]s. The caller, which has the I/O, sends them in batches and reports
//! each result. A *lane* is the set of events that must keep their order: those of one user or one
//! stream. All events of a lane are in one queue, and a queue has one batch in flight, so they arrive
//! in order. A batch has events of many lanes, so a thousand connects at once become a few requests.
//!
//! A failed request does not tell whether the receiver is down or cannot handle one particular event (a poison message). So
//! the queue marks the events of the request and their senders as *suspect*, and sends them apart from all others. A suspect
//! event holds up only its own lane. It is dropped before [`QueueConfig::retry_for`] only if it keeps failing *alone*, in a
//! request of its own, while the receiver takes other events. The queues of a node share one [`Health`] to know that.
//!
//! *Invariant:* an event is sent only after all earlier events of its lane have
//! left the queue. [`EventQueue::probe`] is the only exception.

use std::collections::{HashSet, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::id::UserId;
use ringpost_base::util::backoff::Backoff;
use ringpost_base::util::map::Map;

/// Number of queues of a node, and so the maximum number of requests in flight.
pub const QUEUES: usize = 16;
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Longest pause after the first failure. It doubles with each further failure.
const RETRY_FIRST: Duration = Duration::from_millis(500);
/// Longest pause after any failure, and the longest `Retry-After` that is respected.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// An event is dropped after this many *strikes*. A strike is a refusal of the event alone while the receiver
/// takes other events. With 8, a receiver that fails half of all requests at random loses one event in 500.
const STRIKES_MAX: u32 = 8;
/// Number of accepted events that end a sender's probation. With a small number, a sender
/// could put good events between its bad ones, and each bad one would hold up its lane
/// for all strikes. The probation also ends when the sender has no events in the queue.
const PROBATION_EVENTS: usize = 100;
/// Pause of an event after a strike. All these pauses together outlast a short deployment of some of the receiver's instances.
const STRIKE_PAUSE: Duration = Duration::from_secs(1);
/// A probe may overtake an event that has failed for this long, and has been refused alone this often.
const PROBE_AFTER: (Duration, u32) = (Duration::from_secs(8), 3);
/// A probe starts at most this long after the start of the refused request. If the receiver recovers in between, the
/// two events change their order.
const PROBE_WITHIN: Duration = Duration::from_millis(500);
/// Minimum time between two [throttled](Queueable::is_throttled) events of one lane.
const THROTTLE_TIME: Duration = Duration::from_secs(10);
/// Maximum number of lanes whose last throttled event is remembered. Further lanes are not throttled. An estimate.
const THROTTLED_MAX: usize = 1024;

/// What a queue has to know about an event.
pub trait Queueable {
    /// The key of a lane. Events with the same key keep their order.
    type Lane: Debug + Clone + Eq + Hash;

    /// Returns the lane of the event.
    fn lane(&self) -> &Self::Lane;

    /// Returns the user who has caused the event, and has chosen its content.
    fn sender(&self) -> UserId;

    /// Returns the estimated size of the event, in bytes.
    fn size(&self) -> usize;

    /// Returns true if one such event in each [`THROTTLE_TIME`] is enough for its lane, because senders tend to repeat its cause.
    fn is_throttled(&self) -> bool {
        false
    }
}

/// The limits of a queue.
#[derive(Debug, Clone, Copy)]
pub struct QueueConfig {
    /// Maximum size of the queued events, in bytes. A full queue drops the newest events of the sender who has most.
    pub bytes_max: usize,
    /// An event older than this is dropped when the next request fails.
    pub retry_for: Duration,
    /// Maximum number of events in one request.
    pub batch_events_max: usize,
    /// Maximum size of the events in one request, in bytes. A single event may exceed it.
    pub batch_bytes_max: usize,
    /// Longest pause of the queue after failures.
    pub pause_max: Duration,
}

impl QueueConfig {
    /// Batches of a size that suits a webhook, and no limit that drops an event.
    pub const DEFAULT: Self = Self {
        bytes_max: usize::MAX,
        retry_for: Duration::MAX,
        batch_events_max: 100,
        batch_bytes_max: 256 * 1024,
        pause_max: RETRY_MAX,
    };
}

/// What the queues of a node know about the receiver.
#[derive(Debug, Default)]
pub struct Health {
    /// The latest start of a request that the receiver has accepted.
    accepted_at: Option<Instant>,
    /// A request has failed since the last success.
    has_failed: bool,
    /// Since the last success, a connection or the first attempt of an event has failed. So the receiver may be down.
    is_in_doubt: bool,
}

impl Health {
    /// Returns whether the receiver has accepted other events while the event with
    /// these `failures` was failing, and still seems to be up.
    fn takes_others_than(&self, failures: &Failures) -> bool {
        self.accepted_at.is_some_and(|at| {
            at >= failures.last_at || at >= failures.first_at && !self.is_in_doubt
        })
    }
}

/// The queue for a subset of all lanes.
#[derive(Debug)]
pub struct EventQueue<E: Queueable> {
    config: QueueConfig,
    events: VecDeque<Queued<E>>,
    bytes: usize,
    /// The senders of the queued events.
    senders: Map<UserId, SenderState>,
    in_flight: Option<InFlight>,
    /// Delays events that are not suspect. It grows only when such events fail.
    clean_pause: Pause,
    /// Delays suspect events. It grows with every failure.
    suspect_pause: Pause,
    /// No request starts before this time: the receiver's `Retry-After`.
    not_before: Option<Instant>,
    /// The queue is not searched for a batch before this time. That bounds the work
    /// when all events are paused and many new ones arrive.
    search_at: Option<Instant>,
    /// Until this time after a failure, the least suspect events go first. Otherwise the oldest do.
    cautious_until: Option<Instant>,
    /// Maximum size of a batch of events that have failed once: 1 after a failure, doubled by each success.
    retry_batch_max: usize,
    /// The lane whose next request is a probe, and the latest time for it.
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

/// The failed requests that an event was in.
#[derive(Debug)]
struct Failures {
    first_at: Instant,
    /// The time of the event's last failure alone. Until there is one, the time of its first failure.
    last_at: Instant,
    /// The event is not sent again before this time.
    retry_at: Instant,
    count: u32,
    rejections_alone: u32,
    /// See [`STRIKES_MAX`].
    strikes: u32,
}

#[derive(Debug, Default)]
struct SenderState {
    /// Size of the sender's queued events.
    bytes: usize,
    /// Number of those that have failed.
    failed_events: usize,
    /// Failed requests with events of this sender. 0: the sender is not suspect.
    suspicion: u32,
    /// Set when one of the sender's events is dropped for its strikes: the number of events
    /// that have to be accepted before the sender is trusted again. Until then one strike
    /// drops an event, so that a series of bad events does not hold up their lane for long.
    probation: usize,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    started_at: Instant,
    events: usize,
    /// No event and no sender in the request is suspect.
    is_clean: bool,
    /// The events have failed before.
    is_retry: bool,
    is_probe: bool,
}

/// A pause after failures, which grows with each.
#[derive(Debug)]
struct Pause {
    backoff: Backoff,
    /// The start and the end of the latest pause.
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
    fn cut(&mut self, length: Duration) {
        self.backoff.reset();
        self.span = self
            .span
            .map(|(start, end)| (start, end.min(start + length)));
    }

    fn end(&self) -> Option<Instant> {
        self.span.map(|(_, end)| end)
    }
}

/// What a queue has done with a new event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushed {
    Queued,
    /// Queued in a full queue, which has dropped this many events of another sender.
    Displaced(usize),
    /// Dropped, because it repeats a recent event.
    Duplicate,
    /// Dropped, because the queue is full.
    Full,
}

/// What a queue wants its caller to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next<E> {
    /// Send these events, then call `settle`.
    Send(Vec<Arc<E>>),
    /// Call `next` again at this time.
    Wait(Instant),
    Nothing,
}

/// The receiver's answer to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    Taken,
    /// The receiver has refused the request, has failed on it, or has not answered. An event may be the cause.
    Rejected,
    /// The receiver asks for a retry, after this time at the earliest. This never counts as a strike.
    Again(Duration),
    /// There is no connection, so no event is the cause.
    Unreachable,
}

impl Response {
    /// Classifies an HTTP status. `retry_after` is the header field, in seconds.
    pub fn of(status: u16, retry_after: Option<&str>) -> Self {
        let seconds = retry_after.and_then(|text| text.trim().parse().ok());
        let wait = seconds.map(|seconds| Duration::from_secs(seconds).min(RETRY_MAX));
        match (status, wait) {
            (200..300, _) => Self::Taken,
            // 502 is not in this list, because a proxy answers 502 when an event has crashed the worker behind it.
            (408 | 429 | 503, _) | (500.., Some(_)) => Self::Again(wait.unwrap_or_default()),
            // Redirects are not followed.
            _ => Self::Rejected,
        }
    }
}

/// The effect of a [`Response`] on the events of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settled {
    pub sent: usize,
    pub dropped: usize,
    /// Some events will be sent again.
    pub again: bool,
    /// This is the node's first success after a failure. Call `resume` on all queues.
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

    /// Number of queued events, including those in flight.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Size of the queued events, including those in flight, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues an event. A full queue makes space at the cost of the sender who has most.
    pub fn push(&mut self, now: Instant, event: E) -> Pushed {
        if event.is_throttled() && self.is_too_soon(now, event.lane()) {
            return Pushed::Duplicate;
        }
        let (bytes, sender) = (event.size(), event.sender());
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

    /// Removes the events that wait in their lane behind an event that has failed more
    /// than once. Only for a caller that can queue them again later.
    pub fn shed_blocked(&mut self) {
        let (mut blocked, mut indexes) = (HashSet::new(), Vec::new());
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

    /// Returns true if some events have failed, and may hold up their lanes.
    pub fn has_suspects(&self) -> bool {
        self.senders.values().any(|sender| sender.failed_events > 0)
    }

    /// Takes back the batch in flight, which was not sent, and removes the events for which `goes` is true.
    pub fn withdraw(&mut self, goes: impl Fn(&E) -> bool) {
        self.in_flight = None;
        self.events
            .iter_mut()
            .for_each(|queued| queued.is_in_flight = false);
        let indexes = (0..self.events.len()).rev();
        let indexes = indexes.filter(|index| goes(&self.events[*index].event));
        self.remove(&indexes.collect::<Vec<_>>());
    }

    fn bytes_of(&self, sender: &UserId) -> usize {
        self.senders.get(sender).map_or(0, |state| state.bytes)
    }

    /// Drops the newest events of the sender with most bytes, if that frees `bytes`, and returns their number.
    /// `own_bytes` is what the sender of the new event would have with it. A sender who has less than that loses nothing.
    fn displace(&mut self, bytes: usize, own_bytes: usize) -> usize {
        let heaviest = self.senders.iter().max_by_key(|(_, state)| state.bytes);
        let Some((heaviest, _)) = heaviest.filter(|(_, state)| state.bytes >= own_bytes) else {
            return 0;
        };
        let (mut indexes, mut freed) = (Vec::new(), 0);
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

    /// Returns whether the lane has had a throttled event within [`THROTTLE_TIME`]. If not, records this one.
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

    /// Returns the next batch to send. Panics if a batch is in flight.
    pub fn next(&mut self, now: Instant) -> Next<E> {
        assert!(
            self.in_flight.is_none(),
            "one batch at a time keeps the order"
        );
        if self.events.is_empty() {
            return Next::Nothing;
        }
        let probe = self.probe(now);
        let indexes = match probe.map_or_else(|| self.first_of_batch(now), Ok) {
            Ok(index) if probe.is_some() => vec![index],
            Ok(index) => self.batch_from(index),
            Err(until) => return Next::Wait(until),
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

    /// Returns the suspicion against the sender of an event. It is not 0 for an event that has failed.
    fn suspicion(&self, queued: &Queued<E>) -> u32 {
        let state = self.senders.get(&queued.sender);
        state.map_or(0, |state| state.suspicion)
    }

    /// Returns the index of the *probe*, if one is due: a later event that overtakes the first event of its lane,
    /// which was just refused again. On a node without other events, only a probe can show whether the receiver still
    /// takes events. If it does, the first event is nearly always dropped, so the receiver sees no change of order.
    fn probe(&mut self, now: Instant) -> Option<usize> {
        let (lane, _) = self.probe.take().filter(|(_, until)| now < *until)?;
        let events = self.events.iter().enumerate();
        let later = events
            .filter(|(_, queued)| *queued.event.lane() == lane)
            .skip(1);
        // Prefer the very next event, which disturbs the order least. If that was refused too,
        // its sender may have sent a series of bad events, so take the least suspect one.
        let (next_index, next) = later.clone().next()?;
        if next.rejections_alone() == 0 {
            return Some(next_index);
        }
        let least =
            later.min_by_key(|(_, queued)| (self.suspicion(queued), queued.rejections_alone()));
        least.map(|(index, _)| index)
    }

    /// Returns the index of the first event of the next batch, or the time at which to look again.
    fn first_of_batch(&mut self, now: Instant) -> Result<usize, Instant> {
        let (clean_at, suspect_at) = (self.clean_pause.end(), self.suspect_pause.end());
        let earliest = clean_at
            .min(suspect_at)
            .max(self.not_before)
            .max(self.search_at);
        if let Some(at) = earliest.filter(|at| now < *at) {
            return Err(at);
        }
        let is_cautious = self.cautious_until.is_some_and(|until| now < until);
        let (mut lanes, mut best, mut soonest) = (HashSet::new(), None, now + RETRY_MAX);
        for (index, queued) in self.events.iter().enumerate() {
            // Only the first event of each lane can begin a batch.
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
        if best.is_none() && self.events.len() > self.config.batch_events_max {
            self.search_at = Some(now + RETRY_MIN);
        }
        best.map(|(_, index)| index).ok_or(soonest)
    }

    /// Returns the indexes of a batch: the event at `start`, and later ones that are equally suspect.
    fn batch_from(&self, start: usize) -> Vec<usize> {
        let first = &self.events[start];
        let failures = first.failure_count();
        // An event that has failed twice is sent alone, which shows whether it is the cause.
        let most = match failures {
            0 => self.config.batch_events_max,
            1 => self.retry_batch_max,
            _ => return vec![start],
        };
        // One failed batch gives each of its senders a suspicion of 1. A sender whose
        // suspicion is higher than the failures of these events is not mixed with others.
        let may_mix = self.suspicion(first) <= failures;
        let is_alike = |queued: &Queued<E>| {
            queued.failure_count() == failures
                && (queued.sender == first.sender || may_mix && self.suspicion(queued) <= failures)
        };
        let (mut indexes, mut bytes, mut skipped) = (Vec::new(), 0, HashSet::new());
        for (index, queued) in self.events.iter().enumerate() {
            // Once an event is skipped, the rest of its lane must be skipped too, to keep the order.
            if index < start || skipped.contains(queued.event.lane()) || !is_alike(queued) {
                skipped.insert(queued.event.lane());
                continue;
            }
            bytes += queued.event.size();
            // The first event is sent whatever its size.
            if indexes.len() == most || index > start && bytes > self.config.batch_bytes_max {
                break;
            }
            indexes.push(index);
        }
        indexes
    }

    /// Applies the response to the batch in flight. `random` is uniform over all `u32`.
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
        if response == Response::Taken {
            return self.accept(request, &indexes, health);
        }
        health.has_failed = true;
        health.is_in_doubt |= !request.is_retry || response == Response::Unreachable;
        let is_given_up = response != Response::Unreachable && {
            self.suspect(now, &indexes);
            indexes.len() == 1 && self.fail_alone(now, indexes[0], request, response, health)
        };
        self.pause(now, request, response, random);
        // Drop the expired events, which are at the front, and the event that was given up. `remove` needs descending indexes.
        let is_old =
            |queued: &&Queued<E>| now.saturating_duration_since(queued.at) >= self.config.retry_for;
        let old = self.events.iter().take_while(is_old).count();
        let again = !is_given_up && indexes.iter().any(|index| *index >= old);
        indexes.retain(|index| is_given_up && *index >= old);
        indexes.extend((0..old).rev());
        Settled {
            dropped: self.remove(&indexes),
            again,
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
    fn suspect(&mut self, now: Instant, indexes: &[usize]) {
        self.retry_batch_max = 1;
        let mut senders = HashSet::new();
        for index in indexes {
            let queued = &mut self.events[*index];
            if let Some(sender) = self.senders.get_mut(&queued.sender) {
                sender.failed_events += usize::from(queued.failures.is_none());
                sender.suspicion += u32::from(senders.insert(queued.sender.clone()));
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

    /// Records that an event has failed in a request of its own. Returns whether to drop it.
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
        let takes_others = request.is_retry && health.takes_others_than(failures);
        failures.last_at = now;
        // The receiver has asked for a retry, which is no strike. If it takes other events, only this event backs off.
        if response != Response::Rejected {
            if takes_others {
                let pause = RETRY_MIN * 2_u32.pow(failures.count.min(16));
                failures.retry_at = now + pause.min(RETRY_MAX);
            }
            return false;
        }
        failures.rejections_alone += 1;
        if !takes_others {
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
        // The receiver is up, so the pause of the queue need not grow.
        self.suspect_pause.cut(RETRY_FIRST);
        failures.strikes += 1;
        failures.retry_at = now + STRIKE_PAUSE;
        if failures.strikes >= STRIKES_MAX || sender.probation > 0 {
            sender.probation = PROBATION_EVENTS;
        }
        sender.probation > 0
    }

    /// Starts the pauses after a failed request.
    fn pause(&mut self, now: Instant, request: InFlight, response: Response, random: u32) {
        if let Response::Again(wait) = response {
            self.not_before = Some(now + wait);
        }
        if request.is_clean && !request.is_probe || response == Response::Unreachable {
            self.clean_pause.start(now, random);
        }
        let end = self.suspect_pause.start(now, random);
        // Prefer less suspect events for at least as long as this request took. So requests that
        // run into the timeout take at most half of the queue's time while other events wait.
        let took = now.saturating_duration_since(request.started_at);
        self.cautious_until = Some(end + took.max(RETRY_FIRST));
    }

    /// Removes the events at these indexes, which must be in descending order, and returns their number.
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
            sender.failed_events -= usize::from(queued.failures.is_some());
            if sender.bytes == 0 {
                self.senders.swap_remove(&queued.sender);
            } else if sender.failed_events == 0 && sender.probation == 0 {
                sender.suspicion = 0;
            }
        }
        indexes.len()
    }

    /// Shortens the pauses after failures, because the receiver takes events.
    pub fn resume(&mut self) {
        self.clean_pause.cut(RETRY_FIRST);
        self.suspect_pause.cut(RETRY_FIRST);
    }

    /// Ends all pauses after failures: the next batch may be sent at once.
    pub fn hurry(&mut self) {
        self.clean_pause.cut(Duration::ZERO);
        self.suspect_pause.cut(Duration::ZERO);
        (self.not_before, self.search_at) = (None, None);
        for failures in self
            .events
            .iter_mut()
            .filter_map(|queued| queued.failures.as_mut())
        {
            failures.retry_at = failures.last_at;
        }
    }

    /// Drops all events and returns their number.
    pub fn give_up(&mut self) -> usize {
        std::mem::replace(self, Self::new(self.config)).len()
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod simulation;
