use std::collections::VecDeque;

use super::*;
use crate::limits::work;

const TOLERANCE: Tolerance = Tolerance {
    target: Duration::from_millis(400),
    limit_min: 64,
};
const STEP: Duration = Duration::from_millis(10);
/// Messages that the place finishes in a step: 3,000 a second.
const CAPACITY: usize = 30;
const GREEDY_SENDERS: usize = 300;
const QUIET: usize = GREEDY_SENDERS;

/// A place that finishes its messages in order, with its senders.
struct Stage {
    now: Duration,
    backlog: Arc<MessageBacklog>,
    waiting: VecDeque<(Duration, InFlight)>,
    typical: TypicalSender,
    senders: Vec<RecentWork>,
    /// The time until which each sender is refused, as a session is that does not repeat a refused message.
    rejected_until: Vec<Duration>,
    next_sender: usize,
    seen: Seen,
}

#[derive(Debug, Default)]
struct Seen {
    finished: usize,
    rejected: usize,
    rejected_of_quiet: usize,
    longest_wait: Duration,
}

impl Stage {
    fn new() -> Self {
        Self {
            now: Duration::from_secs(1000),
            backlog: Arc::default(),
            waiting: VecDeque::new(),
            typical: TypicalSender::default(),
            senders: vec![RecentWork::default(); QUIET + 1],
            rejected_until: vec![Duration::ZERO; QUIET + 1],
            next_sender: 0,
            seen: Seen::default(),
        }
    }

    fn offer(&mut self, sender: usize) {
        let recent_work = self.senders[sender].add(work::MESSAGE_US, self.now);
        if self.now < self.rejected_until[sender] {
            self.seen.rejected += 1;
        } else if self.backlog.has_room(self.typical.share_of(recent_work)) {
            let in_flight = Arc::clone(&self.backlog).enter(1, self.now);
            self.waiting.push_back((self.now, in_flight));
        } else {
            let spread = u32::try_from(self.seen.rejected * 37 % 100).unwrap();
            self.rejected_until[sender] = self.now + (100 + spread) * STEP;
            self.seen.rejected += 1;
            self.seen.rejected_of_quiet += usize::from(sender == QUIET);
        }
    }

    /// In each step, the greedy senders offer so many messages, and the place finishes up to `capacity`. The quiet sender
    /// offers two a second.
    fn run(&mut self, steps: usize, offered: usize, capacity: usize) -> Seen {
        for step in 0..steps {
            self.now += STEP;
            for _ in 0..offered {
                self.next_sender = (self.next_sender + 1) % GREEDY_SENDERS;
                self.offer(self.next_sender);
            }
            if step % 50 == 0 {
                self.offer(QUIET);
            }
            for (since, _) in self.waiting.drain(..capacity.min(self.waiting.len())) {
                let waited = self.now.saturating_sub(since);
                self.backlog.record(1, waited);
                self.seen.finished += 1;
                self.seen.longest_wait = self.seen.longest_wait.max(waited);
            }
            self.backlog.adjust(TOLERANCE, self.now);
        }
        std::mem::take(&mut self.seen)
    }
}

#[test]
fn three_times_the_capacity_leaves_the_place_busy_and_its_wait_short() {
    let mut stage = Stage::new();
    stage.run(100, CAPACITY / 2, CAPACITY);
    let onset = stage.run(400, 3 * CAPACITY, CAPACITY);
    assert!(onset.longest_wait < Duration::from_secs(2), "{onset:?}");
    let seen = stage.run(6000, 3 * CAPACITY, CAPACITY);
    assert!(seen.finished > 5900 * CAPACITY, "{seen:?}");
    assert!(seen.longest_wait < 2 * TOLERANCE.target, "{seen:?}");
}

#[test]
fn a_quiet_sender_is_not_rejected_while_greedy_ones_are() {
    let mut stage = Stage::new();
    stage.run(200, 3 * CAPACITY, CAPACITY);
    let seen = stage.run(6000, 3 * CAPACITY, CAPACITY);
    assert!(seen.rejected > 6000 * CAPACITY, "{seen:?}");
    assert_eq!(seen.rejected_of_quiet, 0);
}

#[test]
fn the_limit_ends_within_four_seconds_of_the_overload() {
    let mut stage = Stage::new();
    stage.run(500, 3 * CAPACITY, CAPACITY);
    assert!(stage.backlog.is_limited());
    stage.run(400, CAPACITY / 2, CAPACITY);
    assert!(!stage.backlog.is_limited());
}

#[test]
fn nothing_is_rejected_after_a_pause_or_a_burst_that_the_place_works_off() {
    let mut stage = Stage::new();
    let (offered, mut rejected) = (CAPACITY / 2, 0);
    for (steps, offered, capacity) in [
        (100, offered, CAPACITY),
        (300, offered, 0),
        (600, offered, CAPACITY),
        (1, 200 * CAPACITY, CAPACITY),
        (600, offered, CAPACITY),
    ] {
        rejected += stage.run(steps, offered, capacity).rejected;
    }
    assert_eq!(rejected, 0);
}

#[test]
fn a_limit_ends_although_the_place_stands_still() {
    let mut stage = Stage::new();
    stage.run(500, 3 * CAPACITY, CAPACITY);
    stage.run(300, CAPACITY / 2, 0);
    assert!(!stage.backlog.is_limited());
}

#[test]
fn few_slow_messages_are_no_overload() {
    let (backlog, mut now) = (Arc::<MessageBacklog>::default(), Duration::ZERO);
    let _waiting = Arc::clone(&backlog).enter(TOLERANCE.limit_min - 1, now);
    for _ in 0..100 {
        now += INTERVAL;
        backlog.record(5, Duration::from_secs(1));
        backlog.adjust(TOLERANCE, now);
    }
    assert!(!backlog.is_limited());
}
