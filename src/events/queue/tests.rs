use proptest::prelude::*;

use super::*;
use crate::events::body;
use crate::id::{Generation, NodeId, SessionId};
use crate::store::Message;

const CONFIG: LaneConfig = LaneConfig {
    bytes_max: 1024 * 1024,
    retry_for: Duration::from_secs(600),
};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn event(number: u64, user: &UserId, what: What) -> Event {
    Event {
        number,
        ts_ms: number,
        user: user.clone(),
        what,
    }
}

fn connected(number: u64) -> Event {
    event(number, &user("bob"), What::Connected(SessionId(number)))
}

fn message(bytes: usize) -> Message {
    Message::new(&user("alice"), "m", &"1".repeat(bytes), 0, false)
}

/// Returns a lane with `count` events, numbered from 0.
fn filled(config: LaneConfig, now: Instant, count: u64) -> Lane {
    let mut lane = Lane::new(config);
    for number in 0..count {
        assert_eq!(lane.push(now, connected(number)), Pushed::Queued);
    }
    lane
}

/// Takes the next batch and returns the numbers of its events.
fn sent(lane: &mut Lane, now: Instant) -> Vec<u64> {
    match lane.next(now) {
        Next::Send(batch) => batch.iter().map(|event| event.number).collect(),
        Next::Wait(_) | Next::Nothing => Vec::new(),
    }
}

/// Settles the batch in flight, on a node whose other lanes are idle.
fn settle(lane: &mut Lane, now: Instant, verdict: Verdict, random: u32) -> Settled {
    lane.settle(now, verdict, &mut Health::default(), random)
}

const AGAIN: Verdict = Verdict::Again(Duration::ZERO);

#[test]
fn events_that_arrive_during_a_request_are_in_the_next_batch() {
    let now = Instant::now();
    let mut lane = filled(CONFIG, now, 2);
    assert_eq!(sent(&mut lane, now), [0, 1]);
    lane.push(now, connected(2));
    let settled = settle(&mut lane, now, Verdict::Taken, 0);
    assert_eq!(
        (settled.sent, settled.dropped, settled.again),
        (2, 0, false)
    );
    assert_eq!(sent(&mut lane, now), [2]);
    settle(&mut lane, now, Verdict::Taken, 0);
    assert_eq!(lane.next(now), Next::Nothing);
    assert_eq!(lane.len(), 0);
}

#[test]
fn without_a_connection_the_same_events_are_sent_again_with_growing_waits() {
    let mut now = Instant::now();
    let mut lane = filled(CONFIG, now, 3);
    let mut waits = Vec::new();
    for _ in 0..8 {
        assert_eq!(sent(&mut lane, now), [0, 1, 2]);
        assert!(settle(&mut lane, now, Verdict::Unreachable, u32::MAX).again);
        let Next::Wait(until) = lane.next(now) else {
            panic!("the lane does not wait");
        };
        waits.push((until - now).as_millis());
        now = until;
    }
    assert_eq!(waits, [500, 1000, 2000, 4000, 8000, 16000, 30000, 30000]);
    // The receiver works again.
    assert_eq!(sent(&mut lane, now).len(), 3);
    settle(&mut lane, now, Verdict::Taken, 0);
    lane.push(now, connected(3));
    assert_eq!(sent(&mut lane, now), [3]);
    settle(&mut lane, now, AGAIN, 0);
    assert_eq!(lane.next(now), Next::Wait(now + RETRY_MIN));
}

#[test]
fn a_receiver_can_set_the_wait_within_bounds() {
    assert_eq!(Verdict::of(204, None), Verdict::Taken);
    for status in [301, 307, 400, 401, 404, 410, 413] {
        assert_eq!(Verdict::of(status, Some("1")), Verdict::Refused, "{status}");
    }
    assert_eq!(Verdict::of(502, None), Verdict::Refused);
    for status in [408, 429, 503] {
        assert_eq!(Verdict::of(status, None), AGAIN, "{status}");
    }
    assert_eq!(Verdict::of(500, None), Verdict::Refused);
    assert_eq!(Verdict::of(500, Some("0")), AGAIN);
    let seconds = |text| Verdict::of(503, Some(text));
    assert_eq!(seconds("7"), Verdict::Again(Duration::from_secs(7)));
    assert_eq!(seconds("86400"), Verdict::Again(RETRY_MAX));
    assert_eq!(seconds("Fri, 31 Dec 1999 23:59:59 GMT"), AGAIN);
    let now = Instant::now();
    let mut lane = filled(CONFIG, now, 1);
    sent(&mut lane, now);
    settle(&mut lane, now, seconds("7"), 0);
    assert_eq!(lane.next(now), Next::Wait(now + Duration::from_secs(7)));
}

#[test]
fn a_failed_request_drops_only_events_that_are_too_old() {
    let start = Instant::now();
    let mut lane = filled(CONFIG, start, 2);
    lane.push(start + Duration::from_secs(1), connected(2));
    let later = start + CONFIG.retry_for;
    // Even old events are sent once.
    assert_eq!(sent(&mut lane, later), [0, 1, 2]);
    let settled = settle(&mut lane, later, Verdict::Unreachable, 0);
    assert_eq!((settled.sent, settled.dropped, settled.again), (0, 2, true));
    let later = later + Duration::from_secs(1);
    assert_eq!(sent(&mut lane, later), [2]);
    let settled = settle(&mut lane, later, Verdict::Unreachable, 0);
    assert_eq!((settled.dropped, settled.again), (1, false));
    assert_eq!(lane.len(), 0);
    assert_eq!(lane.bytes, 0);
}

#[test]
fn a_sender_who_fills_a_lane_loses_its_newest_events_to_other_senders() {
    let now = Instant::now();
    let config = LaneConfig {
        bytes_max: 3 * connected(0).size(),
        ..CONFIG
    };
    let mut lane = filled(config, now, 3);
    let of_ann = |number| event(number, &user("ann"), What::Connected(SessionId(number)));
    assert_eq!(lane.push(now, of_ann(3)), Pushed::Displaced(1));
    assert_eq!(lane.push(now, connected(4)), Pushed::NoRoom);
    assert_eq!(sent(&mut lane, now), [0, 1, 3]);
    assert_eq!(
        lane.push(now, of_ann(5)),
        Pushed::NoRoom,
        "all are in flight"
    );
}

#[test]
fn a_full_lane_drops_new_events_until_a_batch_is_settled() {
    let now = Instant::now();
    let size = connected(0).size();
    let config = LaneConfig {
        bytes_max: 3 * size,
        ..CONFIG
    };
    let mut lane = filled(config, now, 3);
    assert_eq!(lane.push(now, connected(3)), Pushed::NoRoom);
    assert_eq!(sent(&mut lane, now), [0, 1, 2]);
    assert_eq!(
        lane.push(now, connected(4)),
        Pushed::NoRoom,
        "the batch is in flight"
    );
    settle(&mut lane, now, Verdict::Taken, 0);
    assert_eq!(lane.push(now, connected(5)), Pushed::Queued);
    assert_eq!(sent(&mut lane, now), [5]);
}

#[test]
fn a_batch_is_bounded_in_events_and_bytes_but_takes_one_large_event() {
    let now = Instant::now();
    let mut lane = filled(CONFIG, now, 150);
    assert_eq!(sent(&mut lane, now).len(), BATCH_EVENTS);
    settle(&mut lane, now, Verdict::Taken, 0);
    assert_eq!(sent(&mut lane, now).len(), 50);
    settle(&mut lane, now, Verdict::Taken, 0);
    for (number, bytes) in [(0, BATCH_BYTES * 2), (1, BATCH_BYTES / 2), (2, 10)] {
        let what = What::OfflineMessage(Box::new(message(bytes)));
        lane.push(now, event(number, &user("bob"), what));
    }
    for expected in [&[0][..], &[1, 2]] {
        assert_eq!(sent(&mut lane, now), expected);
        settle(&mut lane, now, Verdict::Taken, 0);
    }
}

#[test]
fn a_full_inbox_is_reported_once_per_interval_for_each_user() {
    let mut now = Instant::now();
    let mut lane = Lane::new(CONFIG);
    let mut push = |now, name| {
        let what = What::InboxFull(Box::new(message(1)));
        lane.push(now, event(0, &user(name), what))
    };
    assert_eq!(push(now, "bob"), Pushed::Queued);
    assert_eq!(push(now, "bob"), Pushed::Like);
    assert_eq!(push(now, "carol"), Pushed::Queued);
    now += FULL_EVERY;
    assert_eq!(push(now, "bob"), Pushed::Queued);
    assert_eq!(push(now, "bob"), Pushed::Like);
    assert_eq!(lane.len(), 3);
}

#[test]
fn at_the_end_waiting_events_are_sent_at_once_and_the_rest_is_counted() {
    let now = Instant::now();
    let mut lane = filled(CONFIG, now, 2);
    sent(&mut lane, now);
    settle(&mut lane, now, Verdict::Again(RETRY_MAX), 0);
    assert!(matches!(lane.next(now), Next::Wait(_)));
    lane.hurry();
    assert_eq!(sent(&mut lane, now), [0]);
    assert_eq!(lane.give_up(), 2);
    // The answer comes too late to count.
    assert_eq!(
        settle(&mut lane, now, Verdict::Taken, 0),
        Settled::default()
    );
    assert_eq!(lane.len(), 0);
}

proptest! {
    #[test]
    fn events_of_a_user_stay_in_order_and_count_once_for_any_answers(
        steps in prop::collection::vec((0_u8..5, any::<u32>(), 0_u64..40), 1..300),
    ) {
        let config = LaneConfig { bytes_max: 20 * connected(0).size(), ..CONFIG };
        let (mut lane, mut health) = (Lane::new(config), Health::default());
        let mut now = Instant::now();
        let (mut pushed, mut gone) = (0, 0);
        for (step, random, seconds) in steps {
            now += Duration::from_secs(seconds);
            if step == 0 {
                for bits in (0..random % 5).map(|turn| random >> (4 * turn + 4)) {
                    let [from, to] = [bits & 3, bits >> 2 & 3].map(|it| user(&it.to_string()));
                    let what = What::OfflineMessage(Box::new(Message::new(&from, "m", "1", 0, false)));
                    match lane.push(now, event(pushed as u64, &to, what)) {
                        Pushed::Queued => pushed += 1,
                        Pushed::Displaced(count) => (pushed, gone) = (pushed + 1, gone + count),
                        Pushed::NoRoom => {}
                        Pushed::Like => panic!("unexpected duplicate"),
                    }
                }
            } else if let Next::Send(_) = lane.next(now) {
                let mut waiting = HashSet::new();
                for queued in &lane.events {
                    let overtakes = queued.is_in_flight && waiting.contains(&queued.event.user);
                    prop_assert!(!overtakes || lane.in_flight.unwrap().is_probe);
                    waiting.extend((!queued.is_in_flight).then_some(&queued.event.user));
                }
                let verdicts = [Verdict::Taken, Verdict::Refused, AGAIN, Verdict::Unreachable];
                let settled = lane.settle(now, verdicts[usize::from(step) - 1], &mut health, random);
                gone += settled.sent + settled.dropped;
            }
            prop_assert_eq!(lane.len(), pushed - gone);
            prop_assert!(lane.bytes <= config.bytes_max);
            prop_assert_eq!(lane.bytes, lane.senders.values().map(|it| it.bytes).sum::<usize>());
            prop_assert!(lane.events.iter().all(|it| it.failures.is_none() || lane.suspicion(it) > 0));
        }
    }
}

#[test]
fn a_body_lists_its_events_and_keeps_message_bodies_unchanged() {
    let from = UserId::new("alice").unwrap();
    let message = Box::new(Message::new(&from, "m1", r#"{"a" : 1.0}"#, 7, false));
    let event = |number, what| {
        let user = user("bob \"b\"");
        Arc::new(Event {
            ts_ms: 1_732_350_000_123,
            ..event(number, &user, what)
        })
    };
    let events = [
        event(1, What::Connected(SessionId(26))),
        event(2, What::OfflineMessage(message.clone())),
        event(3, What::InboxFull(message)),
    ];
    let node = NodeId::new("n1").unwrap();
    let text = String::from_utf8(body(&node, Generation(17), &events)).unwrap();
    let common = r#""ts":1732350000123,"node":"n1","user":"bob \"b\"""#;
    let message = r#""from":"alice","message_id":"m1""#;
    let first =
        format!(r#"{{"type":"connected","id":"n1-17-1",{common},"session":"000000000000001a"}}"#);
    let second = format!(
        r#"{{"type":"offline_message","id":"n1-17-2",{common},{message},"body":{{"a" : 1.0}}}}"#
    );
    let third = format!(r#"{{"type":"inbox_full","id":"n1-17-3",{common},{message}}}"#);
    assert_eq!(text, format!(r#"{{"events":[{first},{second},{third}]}}"#));
    assert_eq!(body(&node, Generation(17), &[]), br#"{"events":[]}"#);
}
