//! Notices when the network threads stand still: in a deadlock, an endless loop, or a system call that does not return.
//!
//! Gossip and the admin address have other threads, so such a node would stay a healthy member that serves nobody.
//! While it is *stalled*, its probes fail and its gossip is silent, and the other nodes take over as after a crash. When
//! the threads move again, it returns as after a network partition.
//!
//! The watchdog counts its own samples, not time. So it does not react to a pause of the whole process. The router
//! notices that by the gap between two [beats](crate::router::Router::beat).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::metrics::counters::Counters;
use tokio::runtime::Handle;

use super::thread_activity::ThreadActivity;
use crate::runtime::tasks::Tasks;
use crate::service::Liveness;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_millis(500);
/// Number of samples in a row, 5 s, after which a blocked thread is a stall.
const STALLED_AFTER: u32 = 10;
/// Number of samples in a row, 30 s, after which a thread that runs or waits for a processor without progress is a stall.
/// It may be in an endless loop. The time is longer because on an overloaded machine one round of tasks can take seconds.
const LOOPING_AFTER: u32 = 60;

/// Starts to watch the runtime `network`, from the present runtime.
pub(crate) fn spawn(
    network: &Handle,
    activity: Arc<ThreadActivity>,
    node: NodeId,
    liveness: Arc<Liveness>,
    counters: Arc<Counters>,
    tasks: &Tasks,
) {
    let beats = Arc::new(AtomicU64::new(0));
    let (metrics, seen) = (network.metrics(), Arc::clone(&beats));
    let sample = move || Sample {
        beats: seen.load(Ordering::Relaxed),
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
                    tracing::error!(%node, "the network threads stand still: this node leaves its users to the others");
                }
                (true, false) => tracing::warn!(%node, "the network threads run again"),
                _ => {}
            }
        }
    });
    let _inside = network.enter();
    tasks.spawn_essential("heartbeat", async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            beats.fetch_add(1, Ordering::Relaxed);
        }
    });
}

/// The progress of a runtime so far.
#[derive(Debug, Clone, Default)]
struct Sample {
    /// Number of times that a timer has woken a task. Shows that the runtime polls timers and sockets.
    beats: u64,
    workers: Vec<Worker>,
}

/// The progress of one thread. Tokio updates it when the thread sleeps or wakes, and after every 61 tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Worker {
    busy: Duration,
    /// Number of times that the thread fell asleep or woke up. Odd while it sleeps.
    parks: u64,
}

/// Tells a runtime that stands still from one that is idle or overloaded.
#[derive(Debug)]
struct Detector {
    last: Sample,
    /// Number of samples in a row in which the runtime as a whole showed no progress.
    silent: u32,
    /// The same count for each thread that is awake. It is needed because one thread may hang in a link while the others go on.
    stuck: Vec<u32>,
    /// Number of samples in a row in which the threads without progress did not even try to run.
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

    /// Takes the next sample, and returns whether the runtime is stalled. Calls `count_active`, which is
    /// [`ThreadActivity::count_active`], only if progress is missing.
    fn observe(&mut self, now: Sample, count_active: impl FnOnce() -> Option<usize>) -> bool {
        let count = |samples: u32, is_still| {
            if is_still {
                samples.saturating_add(1)
            } else {
                0
            }
        };
        let (mut busy, mut moving) = (Duration::ZERO, 0);
        let workers = self.last.workers.iter().zip(&now.workers);
        for (stuck, (before, now)) in self.stuck.iter_mut().zip(workers) {
            *stuck = count(*stuck, before == now && now.parks.is_multiple_of(2));
            busy += now.busy.saturating_sub(before.busy);
            moving += usize::from(before != now);
        }
        // The runtime is silent only if it is also idle: under overload the heartbeat may
        // wait behind thousands of tasks that do run.
        self.silent = count(
            self.silent,
            now.beats == self.last.beats && busy < INTERVAL / 2,
        );
        self.last = now;
        let still = self.stuck.iter().copied().fold(self.silent, u32::max);
        // If no more threads are active than have made progress, then those without progress are blocked, not starved.
        let is_blocked = still > 0 && count_active().is_some_and(|active| active <= moving);
        self.blocked = count(self.blocked, is_blocked);
        // Once the runtime counts as stalled, only progress ends that, even if the threads begin to use the processor again.
        let is_certain = self.is_stalled || self.blocked >= STALLED_AFTER;
        self.is_stalled = still
            >= if is_certain {
                STALLED_AFTER
            } else {
                LOOPING_AFTER
            };
        self.is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of the sample that shows a stall, if two threads advance by `step` each time, and the operating
    /// system sees `active` of them run.
    fn stalled_at(active: Option<usize>, step: impl Fn(&mut Sample)) -> Option<u32> {
        let asleep = Worker {
            busy: Duration::ZERO,
            parks: 1,
        };
        let mut sample = Sample {
            beats: 0,
            workers: vec![asleep; 2],
        };
        let mut detector = Detector::new(sample.clone());
        (1..100).find(|_| {
            step(&mut sample);
            detector.observe(sample.clone(), || active)
        })
    }

    /// The first thread runs the heartbeat. The second wakes up once, and stays in a task.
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
    fn a_thread_that_is_blocked_in_a_task_or_on_the_sockets_is_a_stall() {
        assert_eq!(stalled_at(Some(1), one_hangs), Some(STALLED_AFTER + 1));
        // Other runtimes still wake a thread from time to time.
        let no_timers = |sample: &mut Sample| sample.workers[0].parks += 2;
        assert_eq!(stalled_at(Some(1), no_timers), Some(STALLED_AFTER));
    }

    #[test]
    fn a_thread_that_may_only_be_slow_gets_more_time() {
        for active in [Some(2), None] {
            assert_eq!(stalled_at(active, one_hangs), Some(LOOPING_AFTER + 1));
        }
    }
}
