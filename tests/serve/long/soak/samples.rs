//! Periodically samples each node's memory, disk usage and tombstones, and the message rate. Also
//! prints progress, and new violations as they appear.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::ledger::{Findings, SharedLedger};
use ringpost_testkit::{Cluster, Metrics};

use crate::NODES;

const INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples per progress line.
const PROGRESS_SAMPLES: usize = 15;
/// Archive lag, in seconds, from which every sample is printed. Removals wait for the archive.
const SLOW_ARCHIVE: f64 = 2.0;

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
pub fn to_f64(count: usize) -> f64 {
    count as f64
}

/// Converts bytes to MiB.
#[expect(clippy::cast_precision_loss, reason = "sizes are far below 2^53")]
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// The state of the cluster at one point in time.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// Time since the start of the load.
    pub at: Duration,
    /// Resident memory in MiB, for each node that responds.
    pub memory: [Option<f64>; NODES],
    /// Disk usage of each data directory, in MiB.
    pub disk: [Option<f64>; NODES],
    /// The nodes' `--max-node-inbox-bytes` in MiB, once one of them has responded.
    pub budget: Option<f64>,
    /// Tombstones in thousands, for each node that responds. Most belong to removed members, their
    /// room list entries, and deleted messages.
    pub tombstones: [Option<f64>; NODES],
    /// Messages accepted per second since the previous sample.
    pub rate: f64,
    /// Age in seconds of the oldest event queued for the webhook and for the archive.
    pub lag: [f64; 2],
    /// Whether any node has evicted history yet.
    pub is_full: bool,
}

/// Collects the samples of a run.
pub struct Sampler {
    nodes: Vec<(SocketAddr, PathBuf)>,
    ledger: SharedLedger,
    started_at: Instant,
}

impl Sampler {
    /// Creates a sampler whose timestamps are relative to `started_at`.
    pub fn new(cluster: &Cluster, ledger: SharedLedger, started_at: Instant) -> Self {
        let nodes = (0..NODES).map(|index| (cluster.nodes[index].admin, cluster.data_dir(index)));
        Self {
            nodes: nodes.collect(),
            ledger,
            started_at,
        }
    }

    /// Appends samples until the run stops. Also has the ledger close overdue messages.
    pub fn run(&self, is_stopped: &AtomicBool, samples: &mut Vec<Sample>) {
        let mut last = Sample::default();
        let mut printed = Findings::default();
        loop {
            thread::sleep(INTERVAL);
            if is_stopped.load(Ordering::Relaxed) {
                return;
            }
            let mut sample = Sample {
                lag: [0.0; 2],
                ..last
            };
            for (index, (admin, directory)) in self.nodes.iter().enumerate() {
                let metrics = Metrics::scrape(*admin).unwrap_or_default();
                let lags = ["ringpost_feed_lag_seconds", "ringpost_archive_lag_seconds"];
                for (highest, name) in sample.lag.iter_mut().zip(lags) {
                    *highest = highest.max(metrics.get(name).unwrap_or(0.0));
                }
                sample.memory[index] = metrics.get("process_resident_memory_bytes").map(mib);
                sample.disk[index] = Some(mib(disk_usage(directory)));
                let budget = metrics.get("ringpost_inbox_limit_bytes").map(mib);
                sample.budget = sample.budget.or(budget);
                sample.tombstones[index] =
                    metrics.get("ringpost_tombstones").map(|n: f64| n / 1000.0);
                sample.is_full |= metrics.get::<u64>("ringpost_history_evicted_total") > Some(0);
            }
            {
                let mut ledger = self.ledger.lock();
                ledger.has_evicted = sample.is_full;
                ledger.close_overdue(Instant::now());
            }
            let findings = self.ledger.lock().findings.clone();
            sample.at = self.started_at.elapsed();
            let elapsed = sample.at.saturating_sub(last.at).as_secs_f64();
            sample.rate = to_f64(findings.accepted - printed.accepted) / elapsed;
            last = sample;
            samples.push(sample);
            let [_, archive_lag] = sample.lag;
            if samples.len().is_multiple_of(PROGRESS_SAMPLES) || archive_lag >= SLOW_ARCHIVE {
                print_progress(&sample, &findings);
            }
            print_new_violations(sample.at, &printed, &findings);
            printed = findings;
        }
    }
}

fn print_progress(sample: &Sample, findings: &Findings) {
    let minute = sample.at.as_secs_f64() / 60.0;
    let rate = sample.rate;
    let [memory, disk] =
        [sample.memory, sample.disk].map(|nodes| nodes.map(Option::unwrap_or_default));
    let (accepted, [webhook, archive]) = (findings.accepted, sample.lag);
    println!(
        "minute {minute:.1}: {accepted} accepted, {rate:.0}/s; memory {memory:.0?} MiB, \
         disk {disk:.0?} MiB; webhook lag {webhook:.1} s, archive lag {archive:.1} s"
    );
}

fn print_new_violations(at: Duration, before: &Findings, now: &Findings) {
    let minute = at.as_secs_f64() / 60.0;
    for (kind, cases) in &now.violations.0 {
        let printed = before.violations.count(kind);
        if cases.count > printed {
            println!("minute {minute:.2}: FAILED: {kind}: {} so far", cases.count);
            for example in cases.examples.iter().skip(printed) {
                println!("  - {example}");
            }
        }
    }
}

/// Returns the bytes allocated to all files under a directory, tolerating concurrent deletions.
fn disk_usage(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}
