//! Plots a scenario's throughput, rejections, CPU usage and latency over time.

use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringpost_testkit::ledger::{Outcome, SharedLedger};
use ringpost_testkit::plot::{self, Series};
use ringpost_testkit::{Cluster, Metrics};

use crate::summary::{HELD_BACK, Summary};

const SECOND: Duration = Duration::from_secs(1);

/// A number of events at roughly one instant.
type Counted = (Instant, f64);

/// The counters to sample. The benchmark cannot count rejections on the client side, because the
/// client library retries them internally.
const COUNTERS: [&str; 2] = ["ringpost_rejections_total", "process_cpu_seconds_total"];

/// Samples the increase of a node's [`COUNTERS`] once per second.
struct Watcher {
    /// Dropping this stops the thread.
    running: mpsc::Sender<()>,
    thread: JoinHandle<[Vec<Counted>; 2]>,
}

impl Watcher {
    fn start(admin: SocketAddr) -> Self {
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let read = || Metrics::scrape(admin).map(|all| COUNTERS.map(|name| all.sum(name)));
            let mut samples = [Vec::new(), Vec::new()];
            let mut last = read().unwrap_or_default();
            let mut next = Instant::now() + SECOND;
            // Align samples with the plot's one-second buckets, so that each bucket gets exactly
            // one.
            while stopped.recv_timeout(next.saturating_duration_since(Instant::now()))
                == Err(RecvTimeoutError::Timeout)
            {
                if let Some(totals) = read() {
                    for ((samples, total), last) in samples.iter_mut().zip(totals).zip(last) {
                        // Skip the sample in which a restart has reset the counter.
                        let new = (total - last).max(0.0);
                        samples.push((next.checked_sub(SECOND / 2).unwrap_or(next), new));
                    }
                    last = totals;
                }
                next += SECOND;
            }
            samples
        });
        Self { running, thread }
    }

    fn finish(self) -> [Vec<Counted>; 2] {
        drop(self.running);
        self.thread.join().expect("the watcher has not panicked")
    }
}

pub struct Timeline {
    pub start: Instant,
    watchers: Vec<Watcher>,
    shaded: Vec<Range<Duration>>,
}

impl Timeline {
    pub fn start(cluster: &Cluster) -> Self {
        let nodes = cluster.nodes.iter();
        Self {
            start: Instant::now(),
            watchers: nodes.map(|node| Watcher::start(node.admin)).collect(),
            shaded: Vec::new(),
        }
    }

    /// Shades the period from `since` until now as a disturbance, and returns it.
    pub fn shade(&mut self, since: Instant) -> Range<Instant> {
        let now = Instant::now();
        self.shaded.push(since - self.start..now - self.start);
        since..now
    }

    /// Writes the plot up to `end`. Throughput covers all `ledgers`, while the latency panel,
    /// labeled `title`, covers only the first.
    pub fn draw(self, end: Instant, ledgers: &[&SharedLedger], title: &str, file: &Path) {
        let start = self.start;
        let seconds =
            (0_u32..).map(|second| start + SECOND * second..start + SECOND * (second + 1));
        let seconds: Vec<_> = seconds.take_while(|second| second.end <= end).collect();
        let series = |name: &str, values: Vec<Option<f64>>| Series {
            name: name.to_owned(),
            points: seconds
                .iter()
                .map(|second| second.start - start + SECOND / 2)
                .zip(values)
                .collect(),
            has_dots: false,
        };
        let rate = |name: &str, events: Vec<Counted>| {
            let mut sums = vec![0.0; seconds.len()];
            for (at, count) in events.into_iter().filter(|(at, _)| *at >= start) {
                if let Some(sum) = sums.get_mut(seconds.partition_point(|second| second.end <= at))
                {
                    *sum += count;
                }
            }
            series(name, sums.into_iter().map(Some).collect())
        };
        let mut accepted = Vec::new();
        let mut failed = Vec::new();
        for ledger in ledgers {
            for entry in ledger.lock().entries() {
                match &entry.outcome {
                    Outcome::Accepted { at } => accepted.push((*at, 1.0)),
                    Outcome::Failed { at, reason, .. } if reason != HELD_BACK => {
                        failed.push((*at, 1.0));
                    }
                    Outcome::Failed { .. } | Outcome::Pending => {}
                }
            }
        }
        let mut rejections = Vec::new();
        let mut cpu = Vec::new();
        for (number, watcher) in (1..).zip(self.watchers) {
            let [rejected, cpu_seconds] = watcher.finish();
            rejections.extend(rejected);
            if !cpu_seconds.is_empty() {
                cpu.push(rate(&format!("node {number}"), cpu_seconds));
            }
        }
        let summaries: Vec<_> = seconds
            .iter()
            .map(|second| Summary::of(ledgers[0], second))
            .collect();
        let latency = |name, percent| {
            let latency = summaries
                .iter()
                .map(|sends| Some(1000.0 * sends.percentile(percent)?.as_secs_f64()));
            series(name, latency.collect())
        };
        let panels = [
            (
                "Receipts per second",
                vec![rate("accepted", accepted), rate("failed", failed)],
            ),
            (
                "Rejections per second, including requests that clients then retry",
                vec![rate("", rejections)],
            ),
            ("CPU usage, cores", cpu),
            (title, vec![latency("p50", 50), latency("p99", 99)]),
        ];
        let svg = plot::draw(&panels, &self.shaded, end - start);
        fs::write(file, svg).expect("the plot can be written");
    }
}
