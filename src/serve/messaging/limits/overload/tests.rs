use std::collections::VecDeque;

use super::*;
use crate::limits::work;

const TOLERANCE: Tolerance = Tolerance {
    target: Duration::from_millis(400),
    limit_min: 64,
};
const STEP: Duration = Duration::from_millis(10);
/// Messages that the stage finishes per step, which is 3,000 per second.
const CAPACITY: usize = 30;
const GREEDY_SENDERS: usize = 300;
const QUIET: usize = GREEDY_SENDERS;

/// A simulated FIFO stage and its senders.
struct Stage {
    now: Duration,
    backlog: Arc<MessageBacklog>,
    waiting: VecDeque<(Duration, InFlight)>,
    typical: TypicalSender,
    senders: Vec<RecentWork>,
    /// Until when each sender is rejected. This models a session that does not retry its rejected
    /// message.
    rejected_until: Vec<Duration>,
    next_sender: usize,
    stats: Stats,
}

#[derive(Debug, Default)]
struct Stats {
    finished: usize,
    rejected: usize,
    quiet_rejected: usize,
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
            stats: Stats::default(),
        }
    }

    fn offer(&mut self, sender: usize) {
        let recent_work = self.senders[sender].add(work::MESSAGE_US, self.now);
        if self.now < self.rejected_until[sender] {
            self.stats.rejected += 1;
        } else if self
            .backlog
            .has_capacity(self.typical.limit_factor(recent_work))
        {
            let in_flight = Arc::clone(&self.backlog).enter(1, self.now);
            self.waiting.push_back((self.now, in_flight));
        } else {
            let spread = u32::try_from(self.stats.rejected * 37 % 100).unwrap();
            self.rejected_until[sender] = self.now + (100 + spread) * STEP;
            self.stats.rejected += 1;
            self.stats.quiet_rejected += usize::from(sender == QUIET);
        }
    }

    /// Runs the simulation. In each step, the greedy senders offer `offered` messages and the stage
    /// finishes up to `capacity`. The quiet sender offers two messages per second.
    fn run(&mut self, steps: usize, offered: usize, capacity: usize) -> Stats {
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
                self.stats.finished += 1;
                self.stats.longest_wait = self.stats.longest_wait.max(waited);
            }
            self.backlog.adjust(TOLERANCE, self.now);
        }
        std::mem::take(&mut self.stats)
    }
}

#[test]
fn keeps_throughput_high_and_latency_low_at_triple_load() {
    let mut stage = Stage::new();
    stage.run(100, CAPACITY / 2, CAPACITY);
    let onset = stage.run(400, 3 * CAPACITY, CAPACITY);
    assert!(onset.longest_wait < Duration::from_secs(2), "{onset:?}");
    let stats = stage.run(6000, 3 * CAPACITY, CAPACITY);
    assert!(stats.finished > 5900 * CAPACITY, "{stats:?}");
    assert!(stats.longest_wait < 2 * TOLERANCE.target, "{stats:?}");
}

#[test]
fn a_quiet_sender_is_not_rejected_while_greedy_ones_are() {
    let mut stage = Stage::new();
    stage.run(200, 3 * CAPACITY, CAPACITY);
    let stats = stage.run(6000, 3 * CAPACITY, CAPACITY);
    assert!(stats.rejected > 6000 * CAPACITY, "{stats:?}");
    assert_eq!(stats.quiet_rejected, 0);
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
fn rejects_nothing_after_a_pause_or_burst_that_drains() {
    let mut stage = Stage::new();
    let offered = CAPACITY / 2;
    let mut rejected = 0;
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
fn lifts_the_limit_even_if_the_stage_stalls() {
    let mut stage = Stage::new();
    stage.run(500, 3 * CAPACITY, CAPACITY);
    stage.run(300, CAPACITY / 2, 0);
    assert!(!stage.backlog.is_limited());
}

#[test]
fn a_few_slow_messages_do_not_count_as_overload() {
    let backlog = Arc::<MessageBacklog>::default();
    let mut now = Duration::ZERO;
    let _waiting = Arc::clone(&backlog).enter(TOLERANCE.limit_min - 1, now);
    for _ in 0..100 {
        now += INTERVAL;
        backlog.record(5, Duration::from_secs(1));
        backlog.adjust(TOLERANCE, now);
    }
    assert!(!backlog.is_limited());
}
