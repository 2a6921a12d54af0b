//! Detects when the network threads stall, whether in a deadlock, an infinite loop or a system call
//! that never returns.
//!
//! A heartbeat task on the network runtime increments a counter. Twice per second, the watchdog
//! samples that counter and Tokio's per-worker metrics, and counts the consecutive samples without
//! progress. It reports a stall after 5 s if the threads are *blocked* (not even waiting for a
//! CPU), and otherwise after 30 s, because they may only be overloaded.
//!
//! Gossip and the admin listener run on other threads, so without this check a stalled node would
//! remain a healthy member while serving no one. Instead, it fails its health probes and stops
//! gossiping, and the other nodes take over as if it had crashed. Once the threads make progress
//! again, the node rejoins as it would after a network partition.
//!
//! The watchdog counts samples rather than elapsed time, so it does not fire when the whole process
//! is paused. The router's pause detector handles that case.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_common::metrics::counters::Counters;
use ringpost_engine::service::Liveness;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_net::runtime::thread_activity::ThreadActivity;
use tokio::runtime::Handle;

/// Sampling interval.
const INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive samples without progress (5 s) after which a blocked thread counts as stalled.
const STALLED_AFTER: u32 = 10;
/// Consecutive samples without progress (30 s) after which a runnable thread counts as stalled,
/// since it may be in an infinite loop. This limit is higher because a single round of tasks can
/// take seconds on an overloaded machine.
const LOOPING_AFTER: u32 = 60;

/// Spawns a task on the current runtime that monitors the `network` runtime.
pub(crate) fn spawn(
    network: &Handle,
    activity: Arc<ThreadActivity>,
    node: NodeId,
    liveness: Arc<Liveness>,
    counters: Arc<Counters>,
    tasks: &Tasks,
) {
    let beats = Arc::new(AtomicU64::new(0));
    let metrics = network.metrics();
    let sampled_beats = Arc::clone(&beats);
    let sample = move || Sample {
        beats: sampled_beats.load(Ordering::Relaxed),
        workers: (0..metrics.num_workers())
            .map(|worker| Worker {
                busy: metrics.worker_total_busy_duration(worker),
                parks: metrics.worker_park_unpark_count(worker),
            })
            .collect(),
    };
    tasks.spawn_essential("watchdog", async move {
        let mut detector = Detector::new(sample());
        loop {
            tokio::time::sleep(INTERVAL).await;
            let is_stalled = detector.observe(sample(), || activity.count_active());
            match (liveness.set_stalled(is_stalled), is_stalled) {
                (false, true) => {
                    counters.network_stalls.inc();
                    tracing::error!(%node,
                        "the network threads are stalled: other nodes will take over");
                }
                (true, false) => tracing::warn!(%node, "the network threads have resumed"),
                _ => {}
            }
        }
    });
    let _guard = network.enter();
    tasks.spawn_essential("heartbeat", async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            beats.fetch_add(1, Ordering::Relaxed);
        }
    });
}

/// A snapshot of a runtime's progress counters.
#[derive(Debug, Clone, Default)]
struct Sample {
    /// Number of times the heartbeat task has run. If this advances, the runtime is polling its
    /// timers and sockets.
    beats: u64,
    workers: Vec<Worker>,
}

/// One worker thread's progress counters. Tokio updates them when the thread parks or unparks, and
/// after every 61 tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Worker {
    busy: Duration,
    /// Number of times the thread has parked or unparked. Odd while it is parked.
    parks: u64,
}

/// Distinguishes a stalled runtime from one that is merely idle or overloaded.
#[derive(Debug)]
struct Detector {
    last: Sample,
    /// Consecutive samples in which the runtime as a whole made no progress.
    silent: u32,
    /// For each worker, consecutive samples in which it was awake but made no progress. This
    /// catches one thread hanging in a link's task while the others keep running.
    stuck: Vec<u32>,
    /// Consecutive samples in which the threads that made no progress were not runnable either.
    blocked: u32,
    is_stalled: bool,
}

impl Detector {
    fn new(first: Sample) -> Self {
        Self {
            silent: 0,
            stuck: vec![0; first.workers.len()],
            blocked: 0,
            is_stalled: false,
            last: first,
        }
    }

    /// Records a sample, and returns whether the runtime is stalled. `count_active` stands for
    /// [`ThreadActivity::count_active`], and is called only if some progress is missing.
    fn observe(&mut self, now: Sample, count_active: impl FnOnce() -> Option<usize>) -> bool {
        // Extends a run of consecutive samples, or resets it.
        let streak = |samples: u32, continues| {
            if continues {
                samples.saturating_add(1)
            } else {
                0
            }
        };
        // A worker is stuck if it is awake (an even `parks`) and its counters have not moved.
        let mut busy = Duration::ZERO;
        let mut progressing = 0;
        let workers = self.last.workers.iter().zip(&now.workers);
        for (stuck, (before, now)) in self.stuck.iter_mut().zip(workers) {
            *stuck = streak(*stuck, before == now && now.parks.is_multiple_of(2));
            busy += now.busy.saturating_sub(before.busy);
            if before != now {
                progressing += 1;
            }
        }
        // A missed heartbeat counts only if the runtime is also mostly idle. Under overload, the
        // heartbeat can be queued behind thousands of tasks that are making progress.
        self.silent = streak(
            self.silent,
            now.beats == self.last.beats && busy < INTERVAL / 2,
        );
        self.last = now;
        let longest_streak = self.stuck.iter().copied().fold(self.silent, u32::max);
        // A thread is active if it is running or waiting for a CPU. If no more threads are active
        // than made progress, then the others are blocked rather than starved of CPU.
        let is_blocked =
            longest_streak > 0 && count_active().is_some_and(|active| active <= progressing);
        self.blocked = streak(self.blocked, is_blocked);
        // Only progress clears a stall. It is not enough for the threads to start using CPU again.
        let is_certain = self.is_stalled || self.blocked >= STALLED_AFTER;
        let threshold = if is_certain {
            STALLED_AFTER
        } else {
            LOOPING_AFTER
        };
        self.is_stalled = longest_streak >= threshold;
        self.is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a two-thread runtime that advances by `step` per sample while the OS reports
    /// `active` running threads. Returns the number of the first sample that detects a stall.
    fn stalled_at(active: Option<usize>, step: impl Fn(&mut Sample)) -> Option<u32> {
        let parked = Worker {
            busy: Duration::ZERO,
            parks: 1,
        };
        let mut sample = Sample {
            beats: 0,
            workers: vec![parked; 2],
        };
        let mut detector = Detector::new(sample.clone());
        (1..100).find(|_| {
            step(&mut sample);
            detector.observe(sample.clone(), || active)
        })
    }

    /// The first thread runs the heartbeat, while the second wakes up once and hangs in a task.
    fn one_hangs(sample: &mut Sample) {
        sample.beats += 1;
        sample.workers[0].parks += 2;
        sample.workers[1].parks = 2;
    }

    #[test]
    fn idle_and_overloaded_threads_are_not_stalled() {
        assert_eq!(stalled_at(Some(0), |sample| sample.beats += 1), None);
        let overloaded = |sample: &mut Sample| {
            sample.workers[0].parks = 2;
            sample.workers[0].busy += INTERVAL;
        };
        assert_eq!(stalled_at(Some(1), overloaded), None);
    }

    #[test]
    fn detects_a_thread_blocked_in_a_task_or_the_io_driver() {
        assert_eq!(stalled_at(Some(1), one_hangs), Some(STALLED_AFTER + 1));
        // Timers never fire, but other runtimes still wake a thread occasionally.
        let no_timers = |sample: &mut Sample| sample.workers[0].parks += 2;
        assert_eq!(stalled_at(Some(1), no_timers), Some(STALLED_AFTER));
    }

    #[test]
    fn allows_more_time_for_a_thread_that_may_just_be_slow() {
        for active in [Some(2), None] {
            assert_eq!(stalled_at(active, one_hangs), Some(LOOPING_AFTER + 1));
        }
    }
}
