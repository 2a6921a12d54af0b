//! Runs all of a node's queues against failing receivers, in simulated time.
//!
//! The model, `Node`, drives the real queues in 10 ms steps, with at most one request in flight per
//! queue. The receiver is reduced to two behaviors, each a response and a latency: one for requests
//! that contain a *poison event* (an event that it cannot handle), and one for all other requests.
//!
//! Each test alternates between pushing events and running the clock while the receiver accepts,
//! rejects, is busy, times out or is unreachable. Every scenario runs with three seeds. The tests
//! check that:
//!
//! - Each user's events are accepted in order, and at most once.
//! - An outage loses no events, and causes only a bounded number of requests.
//! - Only poison events are dropped, and they do not block other events indefinitely.

use xxhash_rust::xxh3::xxh3_64;

use super::tests::Event;
use super::*;

const STEP: Duration = Duration::from_millis(10);
/// The body of a poison event, which the receiver cannot handle.
const BAD: &str = "0";
const GOOD: &str = "1";

/// A receiver's response and its latency.
type Behavior = (Response, Duration);
const ACCEPTED: Behavior = (Response::Accepted, STEP);
const REJECTED: Behavior = (Response::Rejected, STEP);
const BUSY: Behavior = (Response::Retry(Duration::ZERO), STEP);
const FAILED: Behavior = (Response::Failed, STEP);
const TIMEOUT: Behavior = (Response::Failed, Duration::from_secs(5));

struct Request {
    ends_at: Instant,
    response: Response,
    events: Vec<Arc<Event>>,
}

struct Node {
    now: Instant,
    seed: u64,
    queues: Vec<(EventQueue<Event>, Option<Request>)>,
    health: Health,
    pushed: u64,
    requests: usize,
    dropped: usize,
    accepted: Vec<Arc<Event>>,
}

impl Node {
    /// Returns one node per seed.
    fn each() -> impl Iterator<Item = Self> {
        let config = QueueConfig {
            bytes_max: 4 << 20,
            retry_for: Duration::from_secs(600),
            ..QueueConfig::DEFAULT
        };
        (0..3).map(move |seed| Self {
            now: Instant::now(),
            seed: seed << 32,
            queues: (0..QUEUES)
                .map(|_| (EventQueue::new(config), None))
                .collect(),
            health: Health::default(),
            pushed: 0,
            requests: 0,
            dropped: 0,
            accepted: Vec::new(),
        })
    }

    fn push(&mut self, from: &str, to: &str, body: &str) {
        let [from, user] = [from, to].map(|name| UserId::new(name).unwrap());
        let queue = usize::try_from(xxh3_64(to.as_bytes()) % QUEUES as u64).unwrap();
        self.pushed += 1;
        let event = Event {
            number: self.pushed,
            user,
            from,
            body: body.to_owned(),
        };
        assert_eq!(self.queues[queue].0.push(self.now, event), Pushed::Queued);
    }

    /// Runs for `seconds`. The receiver responds with `to_bad` if a request contains a bad event,
    /// and with `to_good` otherwise.
    fn run(&mut self, seconds: u64, to_good: Behavior, to_bad: Behavior) {
        let is_bad = |event: &Arc<Event>| event.body == BAD;
        let end = self.now + Duration::from_secs(seconds);
        // As in production, a waiting queue is polled again only when its time comes or it is
        // woken.
        let mut wake_at = [self.now; QUEUES];
        while self.now < end {
            self.now += STEP;
            for queue in 0..QUEUES {
                if self.settle(queue) {
                    wake_at = [self.now; QUEUES];
                }
                let wake_at = &mut wake_at[queue];
                let (queue, request) = &mut self.queues[queue];
                if request.is_some() || self.now < *wake_at {
                    continue;
                }
                let next = queue.next(self.now);
                if let Next::Wait(until) = next {
                    *wake_at = until;
                } else if let Next::Send(events) = next {
                    let (response, time) = if events.iter().any(is_bad) {
                        to_bad
                    } else {
                        to_good
                    };
                    self.requests += 1;
                    *request = Some(Request {
                        ends_at: self.now + time,
                        response,
                        events,
                    });
                }
            }
        }
    }

    /// Completes a queue's request if it is due. Returns whether all queues should be woken.
    fn settle(&mut self, queue: usize) -> bool {
        let (queue, request) = &mut self.queues[queue];
        let Some(request) = request.take_if(|request| request.ends_at <= self.now) else {
            return false;
        };
        self.seed += 1;
        let random = u32::try_from(xxh3_64(&self.seed.to_le_bytes()) >> 32).unwrap();
        let settled = queue.settle(self.now, request.response, &mut self.health, random);
        self.dropped += settled.dropped;
        if request.response == Response::Accepted {
            self.accepted.extend(request.events);
        }
        if settled.has_recovered {
            self.queues.iter_mut().for_each(|(queue, _)| queue.resume());
        }
        settled.has_recovered
    }

    /// Returns the number of accepted events, asserting that each user's events are in order.
    fn accepted_in_order(&self) -> usize {
        let mut last = Map::default();
        for event in &self.accepted {
            assert!(last.insert(&event.user, event.number) < Some(event.number));
        }
        self.accepted.len()
    }
}

#[test]
fn outage_loses_no_events_and_causes_few_requests() {
    let down = (Response::Unreachable, STEP);
    for (failure, seconds) in [
        (REJECTED, 2),
        (REJECTED, 40),
        (FAILED, 40),
        (BUSY, 40),
        (TIMEOUT, 40),
        (down, 40),
    ] {
        for mut node in Node::each() {
            node.push("shop", "first", GOOD);
            node.run(1, ACCEPTED, ACCEPTED);
            for _ in 0..seconds {
                (0..20).for_each(|n| node.push(&format!("s{}", n % 7), &format!("u{n}"), GOOD));
                node.run(1, failure, failure);
            }
            assert!(
                node.requests < 20 * QUEUES,
                "{failure:?}: {}",
                node.requests
            );
            node.requests = 0;
            node.run(35, ACCEPTED, ACCEPTED);
            assert_eq!(node.accepted_in_order() as u64, node.pushed, "{failure:?}");
            assert!(
                node.requests < 20 * QUEUES,
                "{failure:?}: {}",
                node.requests
            );
        }
    }
}

#[test]
fn a_poison_event_blocks_only_its_lane_and_is_dropped_only_if_rejected() {
    for (failure, seconds, outcome) in [
        (REJECTED, 2, (500, 1)),
        (FAILED, 2, (499, 0)),
        (TIMEOUT, 35, (499, 0)),
    ] {
        for mut node in Node::each() {
            for number in 0..500 {
                let body = if number == 200 { BAD } else { GOOD };
                node.push("shop", &format!("u{number}"), body);
            }
            node.push("shop", "u200", GOOD);
            node.run(seconds, ACCEPTED, failure);
            assert_eq!(
                (node.accepted_in_order(), node.dropped),
                (499, 0),
                "{failure:?}"
            );
            node.run(25 + 2 * seconds, ACCEPTED, failure);
            assert_eq!(
                (node.accepted_in_order(), node.dropped),
                outcome,
                "{failure:?}"
            );
        }
    }
}

#[test]
fn poison_flood_does_not_block_other_senders() {
    for (failure, seconds) in [(REJECTED, 3), (FAILED, 3), (BUSY, 3), (TIMEOUT, 20)] {
        for mut node in Node::each() {
            for second in 0..10 {
                for number in 0..20 {
                    (0..5)
                        .for_each(|n| node.push("mallory", &format!("a{second}{number}{n}"), BAD));
                    node.push("shop", &format!("u{number}"), GOOD);
                }
                node.run(1, ACCEPTED, failure);
            }
            node.run(seconds, ACCEPTED, failure);
            assert_eq!(node.accepted_in_order(), 200, "{failure:?}");
            assert!(
                node.requests < 100 * QUEUES,
                "{failure:?}: {}",
                node.requests
            );
        }
    }
}

#[test]
fn new_event_waits_for_one_backoff_however_many_poison_events_are_queued() {
    for mut node in Node::each() {
        (0..100).for_each(|number| node.push("mallory", &format!("a{number}"), BAD));
        node.run(60, ACCEPTED, REJECTED);
        assert_eq!(node.dropped, 0, "the receiver may be down");
        node.push("shop", "bob", GOOD);
        node.run(31, ACCEPTED, REJECTED);
        assert_eq!(node.accepted_in_order(), 1);
        for _ in 0..150 {
            node.push("shop", "bob", GOOD);
            node.run(1, ACCEPTED, REJECTED);
        }
        assert_eq!(node.dropped, 100);
    }
}

#[test]
fn a_poison_event_is_kept_until_the_receiver_accepts_another() {
    for mut node in Node::each() {
        node.push("mallory", "bob", BAD);
        node.push("shop", "bob", GOOD);
        node.run(120, ACCEPTED, REJECTED);
        assert_eq!((node.accepted_in_order(), node.dropped), (0, 0));
        node.push("shop", "carol", GOOD);
        node.run(45, ACCEPTED, REJECTED);
        assert_eq!((node.accepted_in_order(), node.dropped), (2, 1));
    }
}

#[test]
fn one_success_during_an_outage_costs_at_most_one_event() {
    for mut node in Node::each() {
        for user in 0..50 {
            node.push("shop", &format!("user{user}"), BAD);
        }
        node.run(240, ACCEPTED, REJECTED);
        node.push("shop", "carol", GOOD);
        node.run(240, ACCEPTED, REJECTED);
        assert_eq!((node.accepted_in_order(), node.dropped), (1, 1));
    }
}

#[test]
fn brief_failure_or_busy_receiver_drops_nothing() {
    for (failure, seconds) in [(REJECTED, 5), (FAILED, 300), (TIMEOUT, 300), (BUSY, 60)] {
        for mut node in Node::each() {
            node.push("shop", "bob", BAD);
            for _ in 0..seconds {
                node.push("shop", "carol", GOOD);
                node.run(1, ACCEPTED, failure);
            }
            node.run(31, ACCEPTED, ACCEPTED);
            assert_eq!(node.accepted_in_order() as u64, node.pushed, "{failure:?}");
        }
    }
}
