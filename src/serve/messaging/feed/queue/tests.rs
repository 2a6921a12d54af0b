use proptest::prelude::*;

use super::*;

const CONFIG: QueueConfig = QueueConfig {
    bytes_max: 1024 * 1024,
    retry_for: Duration::from_secs(600),
    ..QueueConfig::DEFAULT
};
/// The body that marks a test event as throttled.
const FULL: &str = "full";
/// The body that marks a test event as essential.
const REMOVAL: &str = "removal";

#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    pub number: u64,
    pub user: UserId,
    pub from: UserId,
    pub body: String,
}

impl Queueable for Event {
    type Lane = UserId;

    fn lane(&self) -> &UserId {
        &self.user
    }

    fn sender(&self) -> UserId {
        self.from.clone()
    }

    fn size(&self) -> usize {
        256 + self.body.len()
    }

    fn is_throttled(&self) -> bool {
        self.body == FULL
    }

    fn is_essential(&self) -> bool {
        self.body == REMOVAL
    }
}

/// Returns an event from sender `from` in the lane of user `to`. `number` identifies it in
/// assertions.
fn event(number: u64, from: &str, to: &str, body: &str) -> Event {
    let [from, user] = [from, to].map(|name| UserId::new(name).unwrap());
    Event {
        number,
        user,
        from,
        body: body.to_owned(),
    }
}

/// Returns an empty event whose sender and lane are both `bob`.
fn bob_event(number: u64) -> Event {
    event(number, "bob", "bob", "")
}

/// Returns a queue with `count` events, numbered from 0.
fn queue_with_events(config: QueueConfig, now: Instant, count: u64) -> EventQueue<Event> {
    let mut queue = EventQueue::new(config);
    for number in 0..count {
        assert_eq!(queue.push(now, bob_event(number)), Pushed::Queued);
    }
    queue
}

/// Takes the next batch, and returns its event numbers.
fn take_batch(queue: &mut EventQueue<Event>, now: Instant) -> Vec<u64> {
    match queue.next(now) {
        Next::Send(batch) => batch.iter().map(|event| event.number).collect(),
        Next::Wait(_) | Next::Nothing => Vec::new(),
    }
}

/// Settles the batch in flight, as if the node's other queues were idle.
fn settle(queue: &mut EventQueue<Event>, now: Instant, response: Response, random: u32) -> Settled {
    queue.settle(now, response, &mut Health::default(), random)
}

const RETRY: Response = Response::Retry(Duration::ZERO);

#[test]
fn events_queued_during_request_go_in_next_batch() {
    let now = Instant::now();
    let mut queue = queue_with_events(CONFIG, now, 2);
    assert_eq!(take_batch(&mut queue, now), [0, 1]);
    queue.push(now, bob_event(2));
    let settled = settle(&mut queue, now, Response::Accepted, 0);
    assert_eq!(
        (settled.sent, settled.dropped, settled.will_retry),
        (2, 0, false)
    );
    assert_eq!(take_batch(&mut queue, now), [2]);
    settle(&mut queue, now, Response::Accepted, 0);
    assert_eq!(queue.next(now), Next::Nothing);
    assert_eq!(queue.len(), 0);
}

#[test]
fn unreachable_receiver_is_retried_with_exponential_backoff() {
    let mut now = Instant::now();
    let mut queue = queue_with_events(CONFIG, now, 3);
    let mut waits = Vec::new();
    for _ in 0..8 {
        assert_eq!(take_batch(&mut queue, now), [0, 1, 2]);
        // `u32::MAX` selects the longest jittered delay.
        assert!(settle(&mut queue, now, Response::Unreachable, u32::MAX).will_retry);
        let Next::Wait(until) = queue.next(now) else {
            panic!("expected the queue to back off");
        };
        waits.push((until - now).as_millis());
        now = until;
    }
    // The delay starts at `RETRY_FIRST` and doubles until it reaches `RETRY_MAX`.
    assert_eq!(waits, [500, 1000, 2000, 4000, 8000, 16000, 30000, 30000]);
    // The receiver recovers.
    assert_eq!(take_batch(&mut queue, now).len(), 3);
    settle(&mut queue, now, Response::Accepted, 0);
    queue.push(now, bob_event(3));
    assert_eq!(take_batch(&mut queue, now), [3]);
    // A random value of 0 selects the shortest delay.
    settle(&mut queue, now, RETRY, 0);
    assert_eq!(queue.next(now), Next::Wait(now + RETRY_MIN));
}

#[test]
fn a_rejected_batch_is_bisected() {
    let mut now = Instant::now();
    let mut queue = queue_with_events(CONFIG, now, 8);
    let mut batches = Vec::new();
    for _ in 0..6 {
        let batch = take_batch(&mut queue, now);
        let is_bad = batch.contains(&5);
        let response = if is_bad {
            Response::Rejected
        } else {
            Response::Accepted
        };
        settle(&mut queue, now, response, 0);
        batches.push(batch.iter().map(u64::to_string).collect::<String>());
        now += RETRY_MAX;
    }
    assert_eq!(batches, ["01234567", "0123", "4567", "45", "4", "5"]);
}

/// Fails every attempt of an event while the receiver accepts others, for up to a week. Returns the
/// time after which the queue drops it.
fn time_until_dropped(body: &str, response: Response) -> Option<Duration> {
    let start = Instant::now();
    let mut queue = EventQueue::new(QueueConfig::DEFAULT);
    queue.push(start, event(0, "bob", "bob", body));
    let mut now = start;
    while now - start < Duration::from_hours(7 * 24) {
        if let Next::Wait(until) = queue.next(now) {
            now = until;
            continue;
        }
        let mut health = Health {
            accepted_at: Some(now),
            is_in_doubt: false,
        };
        if queue.settle(now, response, &mut health, 0).dropped > 0 {
            return Some(now - start);
        }
    }
    None
}

#[test]
fn a_rejected_event_is_dropped_after_seconds_and_a_failing_one_after_a_day() {
    let seconds = |response| time_until_dropped("", response).unwrap().as_secs();
    assert_eq!(seconds(Response::Rejected), 7);
    assert_eq!(seconds(Response::Failed) / 3600, 24);
}

#[test]
fn an_essential_event_is_never_dropped() {
    for response in [Response::Rejected, Response::Failed] {
        assert_eq!(time_until_dropped(REMOVAL, response), None, "{response:?}");
    }
}

#[test]
fn honors_retry_after_within_bounds() {
    assert_eq!(Response::from_status(204, None), Response::Accepted);
    for status in [400, 422] {
        assert_eq!(
            Response::from_status(status, Some("1")),
            Response::Rejected,
            "{status}"
        );
    }
    for status in [301, 307, 401, 404, 410, 413] {
        assert_eq!(
            Response::from_status(status, Some("1")),
            Response::Failed,
            "{status}"
        );
    }
    assert_eq!(Response::from_status(502, None), Response::Failed);
    for status in [408, 429, 503] {
        assert_eq!(Response::from_status(status, None), RETRY, "{status}");
    }
    // A 500 counts as a request to retry only if it includes `Retry-After`.
    assert_eq!(Response::from_status(500, None), Response::Failed);
    assert_eq!(Response::from_status(500, Some("0")), RETRY);
    let seconds = |text| Response::from_status(503, Some(text));
    assert_eq!(seconds("7"), Response::Retry(Duration::from_secs(7)));
    // Long delays are capped, and the HTTP date form is ignored.
    assert_eq!(seconds("86400"), Response::Retry(RETRY_MAX));
    assert_eq!(seconds("Fri, 31 Dec 1999 23:59:59 GMT"), RETRY);
    let now = Instant::now();
    let mut queue = queue_with_events(CONFIG, now, 1);
    take_batch(&mut queue, now);
    settle(&mut queue, now, seconds("7"), 0);
    assert_eq!(queue.next(now), Next::Wait(now + Duration::from_secs(7)));
}

#[test]
fn failed_request_drops_only_expired_events() {
    let start = Instant::now();
    let mut queue = queue_with_events(CONFIG, start, 2);
    // Event 2 is one second younger than events 0 and 1, so it survives the first failure.
    queue.push(start + Duration::from_secs(1), bob_event(2));
    let expires_at = start + CONFIG.retry_for;
    // Even expired events get one attempt.
    assert_eq!(take_batch(&mut queue, expires_at), [0, 1, 2]);
    let settled = settle(&mut queue, expires_at, Response::Unreachable, 0);
    assert_eq!(
        (settled.sent, settled.dropped, settled.will_retry),
        (0, 2, true)
    );
    // Event 2 has now expired too, so the next failure drops it.
    let expires_at = expires_at + Duration::from_secs(1);
    assert_eq!(take_batch(&mut queue, expires_at), [2]);
    let settled = settle(&mut queue, expires_at, Response::Unreachable, 0);
    assert_eq!((settled.dropped, settled.will_retry), (1, false));
    assert_eq!(queue.len(), 0);
    assert_eq!(queue.bytes, 0);
}

#[test]
fn full_queue_drops_newest_events_of_heaviest_sender() {
    let now = Instant::now();
    let config = QueueConfig {
        bytes_max: 3 * bob_event(0).size(),
        ..CONFIG
    };
    let mut queue = queue_with_events(config, now, 3);
    let ann_event = |number| event(number, "ann", "ann", "");
    // Bob fills the queue, so Ann's event displaces his newest (2). He cannot displace hers.
    assert_eq!(queue.push(now, ann_event(3)), Pushed::Displaced(1));
    assert_eq!(queue.push(now, bob_event(4)), Pushed::Full);
    assert_eq!(take_batch(&mut queue, now), [0, 1, 3]);
    assert_eq!(
        queue.push(now, ann_event(5)),
        Pushed::Full,
        "all are in flight"
    );
}

#[test]
fn heaviest_sender_loses_events_even_after_it_stops() {
    let now = Instant::now();
    let bytes_max = 20 * bob_event(0).size();
    let mut queue = EventQueue::new(QueueConfig {
        bytes_max,
        ..CONFIG
    });
    // Two senders flood the 20 slots. Then 16 other users each displace one of their events.
    for from in ["eve", "mallory"] {
        (0..20).for_each(|number| _ = queue.push(now, event(number, from, from, "")));
    }
    for from in (0..16).map(|number| format!("u{number}")) {
        assert_eq!(
            queue.push(now, event(0, &from, &from, "")),
            Pushed::Displaced(1)
        );
    }
    let left = ["eve", "mallory"].map(|from| {
        queue
            .events()
            .filter(|(event, _)| event.from.as_str() == from)
            .count()
    });
    // The remaining 20 - 16 = 4 slots are split evenly between the two heavy senders.
    assert_eq!(left, [2, 2]);
}

#[test]
fn full_queue_drops_new_events_until_batch_is_settled() {
    let now = Instant::now();
    let size = bob_event(0).size();
    let config = QueueConfig {
        bytes_max: 3 * size,
        ..CONFIG
    };
    let mut queue = queue_with_events(config, now, 3);
    assert_eq!(queue.push(now, bob_event(3)), Pushed::Full);
    assert_eq!(take_batch(&mut queue, now), [0, 1, 2]);
    assert_eq!(
        queue.push(now, bob_event(4)),
        Pushed::Full,
        "the batch is in flight"
    );
    settle(&mut queue, now, Response::Accepted, 0);
    assert_eq!(queue.push(now, bob_event(5)), Pushed::Queued);
    assert_eq!(take_batch(&mut queue, now), [5]);
}

#[test]
fn batch_is_bounded_but_allows_one_oversized_event() {
    let now = Instant::now();
    // 150 events make one full batch and a remainder of 50.
    let mut queue = queue_with_events(CONFIG, now, 150);
    assert_eq!(take_batch(&mut queue, now).len(), CONFIG.batch_events_max);
    settle(&mut queue, now, Response::Accepted, 0);
    assert_eq!(take_batch(&mut queue, now).len(), 50);
    settle(&mut queue, now, Response::Accepted, 0);
    for (number, bytes) in [
        (0, CONFIG.batch_bytes_max * 2),
        (1, CONFIG.batch_bytes_max / 2),
        (2, 10),
    ] {
        queue.push(now, event(number, "alice", "bob", &"1".repeat(bytes)));
    }
    // Event 0 exceeds the byte limit and is sent alone. Events 1 and 2 fit in one batch.
    for expected in [&[0][..], &[1, 2]] {
        assert_eq!(take_batch(&mut queue, now), expected);
        settle(&mut queue, now, Response::Accepted, 0);
    }
}

#[test]
fn throttles_full_inbox_events_per_user() {
    let mut now = Instant::now();
    let mut queue = EventQueue::new(CONFIG);
    let mut push = |now, name| queue.push(now, event(0, "alice", name, FULL));
    assert_eq!(push(now, "bob"), Pushed::Queued);
    assert_eq!(push(now, "bob"), Pushed::Duplicate);
    assert_eq!(push(now, "carol"), Pushed::Queued);
    now += THROTTLE_TIME;
    assert_eq!(push(now, "bob"), Pushed::Queued);
    assert_eq!(push(now, "bob"), Pushed::Duplicate);
    assert_eq!(queue.len(), 3);
}

#[test]
fn shutdown_skips_backoff_and_counts_dropped_events() {
    let now = Instant::now();
    let mut queue = queue_with_events(CONFIG, now, 2);
    take_batch(&mut queue, now);
    settle(&mut queue, now, Response::Retry(RETRY_MAX), 0);
    assert!(matches!(queue.next(now), Next::Wait(_)));
    // After a failure, the batch is halved. Both events still count as dropped.
    queue.cancel_backoff();
    assert_eq!(take_batch(&mut queue, now), [0]);
    assert_eq!(queue.drop_all(), 2);
    // A response that arrives afterward is ignored.
    assert_eq!(
        settle(&mut queue, now, Response::Accepted, 0),
        Settled::default()
    );
    assert_eq!(queue.len(), 0);
}

proptest! {
    #[test]
    fn lanes_stay_ordered_and_events_count_once_for_any_responses(
        steps in prop::collection::vec((0_u8..6, any::<u32>(), 0_u64..40), 1..300),
    ) {
        let config = QueueConfig { bytes_max: 20 * bob_event(0).size(), ..CONFIG };
        let mut queue = EventQueue::new(config);
        let mut health = Health::default();
        let mut now = Instant::now();
        let mut pushed = 0;
        let mut removed = 0;
        for (step, random, seconds) in steps {
            now += Duration::from_secs(seconds);
            // Step 0 pushes up to four events between random users. Steps 1-5 send a batch and
            // settle it with one of the five responses.
            if step == 0 {
                for bits in (0..random % 5).map(|turn| random >> (4 * turn + 4)) {
                    let [from, to] = [bits & 3, bits >> 2 & 3].map(|user| user.to_string());
                    match queue.push(now, event(pushed as u64, &from, &to, "1")) {
                        Pushed::Queued => pushed += 1,
                        Pushed::Displaced(count) => (pushed, removed) = (pushed + 1, removed + count),
                        Pushed::Full => {}
                        Pushed::Duplicate => panic!("unexpected duplicate"),
                    }
                }
            } else if let Next::Send(_) = queue.next(now) {
                let mut waiting = HashSet::new();
                for queued in &queue.events {
                    let overtakes = queued.is_in_flight && waiting.contains(&queued.event.user);
                    prop_assert!(!overtakes);
                    waiting.extend((!queued.is_in_flight).then_some(&queued.event.user));
                }
                let verdicts = [Response::Accepted, Response::Rejected, Response::Failed, RETRY, Response::Unreachable];
                let settled = queue.settle(now, verdicts[usize::from(step) - 1], &mut health, random);
                removed += settled.sent + settled.dropped;
            }
            prop_assert_eq!(queue.len(), pushed - removed);
            prop_assert!(queue.bytes <= config.bytes_max);
            prop_assert_eq!(queue.bytes, queue.senders.values().sum::<usize>());
        }
    }
}
