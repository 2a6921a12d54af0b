//! The queues in which events wait for the receiver, and the retries after a failure.
//!
//! Events wait in [`EventQueue`]s. A shell sends them in batches and reports the result. A *lane* is a user or a stream. All
//! its events are in one queue, and a queue has one batch in flight, so they arrive in order. A batch has events of many
//! lanes: a thousand connects at once become a few requests.
//!
//! A failed request does not tell whether the receiver is down or cannot handle one event. So the queue suspects the
//! events of the request and their senders, and keeps them apart from all others. A suspect event holds up only its
//! own lane. It is given up before [`QueueConfig::retry_for`] only if it keeps failing alone while the receiver takes
//! other events, which the queues of a node record in one [`Health`].
//!
//! *Invariant:* an event is sent after all earlier ones of its lane have left. [`EventQueue::probe`] is the only exception.

use std::collections::{HashSet, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::id::UserId;
use crate::util::backoff::Backoff;
use crate::util::map::Map;

/// Queues of a node, which is also the maximum of requests in flight.
pub const QUEUES: usize = 16;
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Longest pause after the first failure. It doubles with each further failure.
const RETRY_FIRST: Duration = Duration::from_millis(500);
/// Longest pause after any failure, and the longest `Retry-After` that is respected.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// An event is given up after this many strikes: refusals of it alone, while the receiver takes other events. A receiver
/// that fails on half of all requests at random loses one event in 500.
const STRIKES_MAX: u32 = 8;
/// Accepted events that end a sender's probation. With fewer, a sender could put a good event between two bad ones, and have
/// each bad one hold up its lane for all strikes. The probation also ends when the sender has no events in the queue.
const PROBATION_EVENTS: usize = 100;
/// Pause of an event after a strike. All strikes together outlast a short deploy of some of the receiver's instances.
const STRIKE_PAUSE: Duration = Duration::from_secs(1);
/// Time and number of refusals alone after which an event may be overtaken by a probe.
const PROBE_AFTER: (Duration, u32) = (Duration::from_secs(8), 3);
/// A probe starts at most this long after the start of the refused request. If the receiver recovers in between, the
/// two events change their order.
const PROBE_WITHIN: Duration = Duration::from_millis(500);
/// Minimum time between two [throttled](Queueable::is_throttled) events of one lane.
const THROTTLE_TIME: Duration = Duration::from_secs(10);
/// Lanes with such events that are remembered. Beyond this number every event is queued. A guess.
const THROTTLED_MAX: usize = 1024;

/// What a queue has to know about an event.
pub trait Queueable {
    /// Names the events that keep their order.
    type Lane: Debug + Clone + Eq + Hash;

    /// Returns the lane of the event.
    fn lane(&self) -> &Self::Lane;

    /// Returns the user who has caused the event, and has chosen its content.
    fn sender(&self) -> UserId;

    /// Returns the estimated size of the event, in bytes.
    fn size(&self) -> usize;

    /// Returns true if one such event in a while is enough for its lane, because senders repeat its cause.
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
    /// Requests of the size for a webhook, and no limit that drops an event.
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
    /// Since the last success a connection has failed, or an event that had never failed: the receiver may be down.
    is_in_doubt: bool,
}

impl Health {
    /// Returns whether the receiver has taken other events while this one failed, and seems to do so still.
    fn takes_others_than(&self, failures: &Failures) -> bool {
        (self.accepted_at).is_some_and(|at| {
            at >= failures.last_at || at >= failures.first_at && !self.is_in_doubt
        })
    }
}

/// The queue of some lanes.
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
    /// The queue is not searched before this time, which bounds the work when events wait and many new ones arrive.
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
        self.failures.as_ref().map_or(0, |it| it.count)
    }

    fn refusals_alone(&self) -> u32 {
        self.failures.as_ref().map_or(0, |it| it.refusals_alone)
    }
}

/// The failed requests that an event was in.
#[derive(Debug)]
struct Failures {
    first_at: Instant,
    /// The last failure alone, or the first failure.
    last_at: Instant,
    /// The event is not sent again before this time.
    retry_at: Instant,
    count: u32,
    refusals_alone: u32,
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
    /// Events that have to be accepted before the sender is trusted again, after one was given up. Until then one strike
    /// is enough for the next, so that a series of bad events does not hold up their lane for long.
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

    /// Cuts the pause to at most `length`. The next one is short again.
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

/// What a queue wants its shell to do.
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
    Refused,
    /// The receiver asks for a retry, after this time at the earliest. No event is given up early for that.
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
            // Not 502: a proxy answers so when an event has crashed the worker behind it.
            (408 | 429 | 503, _) | (500.., Some(_)) => Self::Again(wait.unwrap_or_default()),
            // Redirects are not followed.
            _ => Self::Refused,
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
        self.events.iter().map(|it| &*it.event)
    }

    /// Removes the events that wait behind one which has failed more than once. For a caller that can queue them again.
    pub fn shed_blocked(&mut self) {
        let (mut blocked, mut places) = (HashSet::new(), Vec::new());
        for (place, queued) in self.events.iter().enumerate() {
            if blocked.contains(queued.event.lane()) {
                places.push(place);
            } else if queued.failure_count() > 1 {
                blocked.insert(queued.event.lane());
            }
        }
        places.reverse();
        self.remove(&places);
    }

    /// Returns true if some events have failed, and may hold up their lanes.
    pub fn has_suspects(&self) -> bool {
        self.senders.values().any(|it| it.failed_events > 0)
    }

    /// Takes back the batch in flight, which was not sent, and removes all events of these lanes.
    pub fn withdraw(&mut self, lanes: &HashSet<E::Lane>) {
        self.in_flight = None;
        self.events
            .iter_mut()
            .for_each(|it| it.is_in_flight = false);
        let places = (0..self.events.len()).rev();
        let places = places.filter(|it| lanes.contains(self.events[*it].event.lane()));
        self.remove(&places.collect::<Vec<_>>());
    }

    fn bytes_of(&self, sender: &UserId) -> usize {
        self.senders.get(sender).map_or(0, |state| state.bytes)
    }

    /// Drops the newest events of the heaviest sender, if that frees `bytes`. Returns their number. The sender of the new event
    /// would have `own_bytes` with it, and displaces nobody who has less.
    fn displace(&mut self, bytes: usize, own_bytes: usize) -> usize {
        let heaviest = self.senders.iter().max_by_key(|(_, state)| state.bytes);
        let Some((heaviest, _)) = heaviest.filter(|(_, state)| state.bytes >= own_bytes) else {
            return 0;
        };
        let (mut places, mut freed) = (Vec::new(), 0);
        for (place, queued) in self.events.iter().enumerate().rev() {
            if freed >= bytes {
                break;
            }
            if queued.sender == *heaviest && !queued.is_in_flight {
                freed += queued.event.size();
                places.push(place);
            }
        }
        if freed < bytes {
            return 0;
        }
        self.remove(&places)
    }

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
        let places = match probe.map_or_else(|| self.first_of_batch(now), Ok) {
            Ok(place) if probe.is_some() => vec![place],
            Ok(place) => self.batch_from(place),
            Err(until) => return Next::Wait(until),
        };
        let first = &self.events[places[0]];
        self.in_flight = Some(InFlight {
            started_at: now,
            events: places.len(),
            is_clean: self.suspicion(first) == 0,
            is_retry: first.failures.is_some(),
            is_probe: probe.is_some(),
        });
        let send = |place: usize| {
            self.events[place].is_in_flight = true;
            Arc::clone(&self.events[place].event)
        };
        Next::Send(places.into_iter().map(send).collect())
    }

    /// Returns the suspicion against the sender of an event. It is not 0 for an event that has failed.
    fn suspicion(&self, queued: &Queued<E>) -> u32 {
        let state = self.senders.get(&queued.sender);
        state.map_or(0, |state| state.suspicion)
    }

    /// Returns the place of the event that overtakes its lane's first one, which has just been refused once more. On a
    /// node without other events, only this shows whether the receiver takes others. If so, the first event is nearly
    /// always given up, and the receiver sees no change of order.
    fn probe(&mut self, now: Instant) -> Option<usize> {
        let (lane, _) = self.probe.take().filter(|(_, until)| now < *until)?;
        let events = self.events.iter().enumerate();
        let later = events.filter(|(_, it)| *it.event.lane() == lane).skip(1);
        // The very next event keeps the order. If that fails as well, its sender may have sent a whole series.
        let (next_place, next) = later.clone().next()?;
        if next.refusals_alone() == 0 {
            return Some(next_place);
        }
        let least = later.min_by_key(|(_, it)| (self.suspicion(it), it.refusals_alone()));
        least.map(|(place, _)| place)
    }

    /// Returns the place of the first event of the next batch, or the time at which there may be one.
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
        for (place, queued) in self.events.iter().enumerate() {
            if !lanes.insert(queued.event.lane()) {
                continue;
            }
            let rank = (self.suspicion(queued), queued.failure_count());
            let ready_at = match rank {
                (0, _) => clean_at,
                _ => suspect_at.max(queued.failures.as_ref().map(|it| it.retry_at)),
            };
            if let Some(at) = ready_at.filter(|at| now < *at) {
                soonest = soonest.min(at);
            } else if !is_cautious || rank == (0, 0) {
                return Ok(place);
            } else if best.is_none_or(|(least, _)| rank < least) {
                best = Some((rank, place));
            }
        }
        if best.is_none() && self.events.len() > self.config.batch_events_max {
            self.search_at = Some(now + RETRY_MIN);
        }
        best.map(|(_, place)| place).ok_or(soonest)
    }

    /// Returns the places of a batch: an event, and later ones that are just as suspect.
    fn batch_from(&self, start: usize) -> Vec<usize> {
        let first = &self.events[start];
        let failures = first.failure_count();
        let most = match failures {
            0 => self.config.batch_events_max,
            1 => self.retry_batch_max,
            _ => return vec![start],
        };
        // One failure puts a suspicion of 1 on all senders of a batch. A sender with more stays apart from others.
        let may_mix = self.suspicion(first) <= failures;
        let is_alike = |it: &Queued<E>| {
            it.failure_count() == failures
                && (it.sender == first.sender || may_mix && self.suspicion(it) <= failures)
        };
        let (mut places, mut bytes, mut skipped) = (Vec::new(), 0, HashSet::new());
        for (place, queued) in self.events.iter().enumerate() {
            if place < start || skipped.contains(queued.event.lane()) || !is_alike(queued) {
                skipped.insert(queued.event.lane());
                continue;
            }
            bytes += queued.event.size();
            // The first event is sent whatever its size.
            if places.len() == most || place > start && bytes > self.config.batch_bytes_max {
                break;
            }
            places.push(place);
        }
        places
    }

    /// Applies the response on the batch in flight. `random` is uniform over all `u32`.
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
        let mut places = Vec::with_capacity(request.events);
        let events = self.events.iter_mut().enumerate();
        for (place, queued) in events
            .filter(|(_, it)| it.is_in_flight)
            .take(request.events)
        {
            queued.is_in_flight = false;
            places.push(place);
        }
        places.reverse();
        if response == Response::Taken {
            return self.accept(request, &places, health);
        }
        health.has_failed = true;
        health.is_in_doubt |= !request.is_retry || response == Response::Unreachable;
        let is_given_up = response != Response::Unreachable && {
            self.suspect(now, &places);
            places.len() == 1 && self.fail_alone(now, places[0], request, response, health)
        };
        self.pause(now, request, response, random);
        let is_old =
            |it: &&Queued<E>| now.saturating_duration_since(it.at) >= self.config.retry_for;
        let old = self.events.iter().take_while(is_old).count();
        let again = !is_given_up && places.iter().any(|place| *place >= old);
        places.retain(|place| is_given_up && *place >= old);
        places.extend((0..old).rev());
        Settled {
            dropped: self.remove(&places),
            again,
            ..Settled::default()
        }
    }

    /// Removes the events of a successful request.
    fn accept(&mut self, request: InFlight, places: &[usize], health: &mut Health) -> Settled {
        for place in places {
            if let Some(sender) = self.senders.get_mut(&self.events[*place].sender) {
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
            sent: self.remove(places),
            has_recovered: std::mem::take(&mut health.has_failed),
            ..Settled::default()
        }
    }

    /// Records a failed request against its events and their senders.
    fn suspect(&mut self, now: Instant, places: &[usize]) {
        self.retry_batch_max = 1;
        let mut senders = HashSet::new();
        for place in places {
            let queued = &mut self.events[*place];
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
                    refusals_alone: 0,
                    strikes: 0,
                })
            });
            failures.count += 1;
        }
    }

    /// Records that an event has failed alone. Returns whether it is given up.
    fn fail_alone(
        &mut self,
        now: Instant,
        place: usize,
        request: InFlight,
        response: Response,
        health: &Health,
    ) -> bool {
        let queued = &mut self.events[place];
        let sender = self.senders.get_mut(&queued.sender);
        let (Some(failures), Some(sender)) = (&mut queued.failures, sender) else {
            return false;
        };
        let takes_others = request.is_retry && health.takes_others_than(failures);
        failures.last_at = now;
        if response != Response::Refused {
            if takes_others {
                let pause = RETRY_MIN * 2_u32.pow(failures.count.min(16));
                failures.retry_at = now + pause.min(RETRY_MAX);
            }
            return false;
        }
        failures.refusals_alone += 1;
        if !takes_others {
            let (time, refusals) = PROBE_AFTER;
            let is_stuck = now >= failures.first_at + time && failures.refusals_alone >= refusals;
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
        // So requests that run into the timeout take at most half of the queue's time while other events wait.
        let took = now.saturating_duration_since(request.started_at);
        self.cautious_until = Some(end + took.max(RETRY_FIRST));
    }

    /// Removes the events at these places, which must descend, and returns their number.
    fn remove(&mut self, places: &[usize]) -> usize {
        for queued in places.iter().filter_map(|place| self.events.remove(*place)) {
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
        places.len()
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
        for failures in self.events.iter_mut().filter_map(|it| it.failures.as_mut()) {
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
