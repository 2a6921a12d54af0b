//! All queues of a node against receivers that fail, in simulated time.

use xxhash_rust::xxh3::xxh3_64;

use super::tests::Event;
use super::*;

const STEP: Duration = Duration::from_millis(10);
/// The body of an event that the receiver cannot handle.
const BAD: &str = "0";
const GOOD: &str = "1";

/// The answer of a receiver, and the time that it takes.
type Answer = (Response, Duration);
const TAKEN: Answer = (Response::Taken, STEP);
const REJECTED: Answer = (Response::Rejected, STEP);
const BUSY: Answer = (Response::Again(Duration::ZERO), STEP);
const TIMEOUT: Answer = (Response::Rejected, Duration::from_secs(5));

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
    taken: Vec<Arc<Event>>,
}

impl Node {
    /// Returns a node for each of some seeds.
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
            taken: Vec::new(),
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

    /// Runs for some seconds. The receiver answers `to_good` unless a request has a bad event.
    fn run(&mut self, seconds: u64, to_good: Answer, to_bad: Answer) {
        let is_bad = |event: &Arc<Event>| event.body == BAD;
        let end = self.now + Duration::from_secs(seconds);
        // As in a node, a queue that waits is asked again only at its time, or when it is woken.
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

    /// Ends the request of a queue if its time is over. Returns whether all queues are woken.
    fn settle(&mut self, queue: usize) -> bool {
        let (queue, request) = &mut self.queues[queue];
        let Some(request) = request.take_if(|request| request.ends_at <= self.now) else {
            return false;
        };
        self.seed += 1;
        let random = u32::try_from(xxh3_64(&self.seed.to_le_bytes()) >> 32).unwrap();
        let settled = queue.settle(self.now, request.response, &mut self.health, random);
        self.dropped += settled.dropped;
        if request.response == Response::Taken {
            self.taken.extend(request.events);
        }
        if settled.has_recovered {
            self.queues.iter_mut().for_each(|(queue, _)| queue.resume());
        }
        settled.has_recovered
    }

    /// Returns the number of accepted events. Asserts that those of each user are in order.
    fn taken_in_order(&self) -> usize {
        let mut last = Map::default();
        for event in &self.taken {
            assert!(last.insert(&event.user, event.number) < Some(event.number));
        }
        self.taken.len()
    }
}

#[test]
fn an_outage_loses_no_event_and_causes_few_requests() {
    let down = (Response::Unreachable, STEP);
    for (failure, seconds) in [
        (REJECTED, 2),
        (REJECTED, 40),
        (BUSY, 40),
        (TIMEOUT, 40),
        (down, 40),
    ] {
        for mut node in Node::each() {
            node.push("shop", "first", GOOD);
            node.run(1, TAKEN, TAKEN);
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
            node.run(35, TAKEN, TAKEN);
            assert_eq!(node.taken_in_order() as u64, node.pushed, "{failure:?}");
            assert!(
                node.requests < 20 * QUEUES,
                "{failure:?}: {}",
                node.requests
            );
        }
    }
}

#[test]
fn one_bad_event_among_those_of_its_sender_is_the_only_loss() {
    for (failure, seconds) in [(REJECTED, 2), (TIMEOUT, 25)] {
        for mut node in Node::each() {
            for number in 0..500 {
                let body = if number == 200 { BAD } else { GOOD };
                node.push("shop", &format!("u{number}"), body);
            }
            node.push("shop", "u200", GOOD);
            node.run(seconds, TAKEN, failure);
            assert_eq!(
                (node.taken_in_order(), node.dropped),
                (499, 0),
                "{failure:?}"
            );
            node.run(25 + 2 * seconds, TAKEN, failure);
            assert_eq!(
                (node.taken_in_order(), node.dropped),
                (500, 1),
                "{failure:?}"
            );
        }
    }
}

#[test]
fn a_flood_of_bad_events_does_not_stop_those_of_other_senders() {
    for (failure, seconds) in [(REJECTED, 3), (BUSY, 3), (TIMEOUT, 20)] {
        for mut node in Node::each() {
            for second in 0..10 {
                for number in 0..20 {
                    (0..5)
                        .for_each(|n| node.push("mallory", &format!("a{second}{number}{n}"), BAD));
                    node.push("shop", &format!("u{number}"), GOOD);
                }
                node.run(1, TAKEN, failure);
            }
            node.run(seconds, TAKEN, failure);
            assert_eq!(node.taken_in_order(), 200, "{failure:?}");
            assert!(
                node.requests < 100 * QUEUES,
                "{failure:?}: {}",
                node.requests
            );
        }
    }
}

#[test]
fn a_new_event_does_not_wait_for_the_long_pause_of_a_bad_one() {
    for mut node in Node::each() {
        (0..100).for_each(|number| node.push("mallory", &format!("a{number}"), BAD));
        node.run(60, TAKEN, REJECTED);
        assert_eq!(node.dropped, 0, "the receiver may be down");
        node.push("shop", "bob", GOOD);
        node.run(1, TAKEN, REJECTED);
        assert_eq!(node.taken_in_order(), 1);
        node.run(40, TAKEN, REJECTED);
        assert_eq!(node.dropped, 100);
    }
}

#[test]
fn bad_events_do_not_hold_up_their_user_for_long_on_a_node_without_other_events() {
    for (bad, seconds) in [(1, 35), (20, 90)] {
        for mut node in Node::each() {
            (0..bad).for_each(|_| node.push("mallory", "bob", BAD));
            (0..3).for_each(|_| node.push("shop", "bob", GOOD));
            node.run(seconds, TAKEN, REJECTED);
            assert_eq!((node.taken_in_order(), node.dropped), (3, bad));
        }
    }
}

#[test]
fn an_event_is_not_given_up_for_a_short_failure_or_for_a_busy_receiver() {
    for (failure, seconds) in [(REJECTED, 5), (BUSY, 60)] {
        for mut node in Node::each() {
            node.push("shop", "bob", BAD);
            for _ in 0..seconds {
                node.push("shop", "carol", GOOD);
                node.run(1, TAKEN, failure);
            }
            node.run(31, TAKEN, TAKEN);
            assert_eq!(node.taken_in_order() as u64, node.pushed, "{failure:?}");
        }
    }
}

#[test]
fn good_events_between_bad_ones_do_not_buy_their_sender_more_strikes() {
    for mut node in Node::each() {
        for body in [BAD, GOOD].repeat(30) {
            node.push("mallory", "bob", body);
        }
        node.push("shop", "bob", GOOD);
        for _ in 0..90 {
            node.push("shop", "carol", GOOD);
            node.run(1, TAKEN, REJECTED);
        }
        assert_eq!((node.taken_in_order(), node.dropped), (121, 30));
    }
}
