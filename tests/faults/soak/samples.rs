//! Measures the memory, the disk and the marks of each node, and the rate of messages, at regular intervals.
//! Prints the progress, and each broken promise as soon as a ledger has it.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, http};

use crate::NODES;
use crate::ledger::{Findings, SharedLedger};

const INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples between two lines about the progress.
const PROGRESS_SAMPLES: usize = 15;

/// Converts a count for a figure.
#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
pub fn real(count: usize) -> f64 {
    count as f64
}

/// Converts bytes to MiB.
#[expect(clippy::cast_precision_loss, reason = "sizes are far below 2^53")]
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// The state of the cluster at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// Time since the start of the load.
    pub at: Duration,
    /// Resident memory of each node that answers, in MiB.
    pub memory: [Option<f64>; NODES],
    /// Space that each data directory takes, in MiB.
    pub disk: [Option<f64>; NODES],
    /// Thousands of marks of removal on each node that answers. Most are those of members, of their entries in the users'
    /// indexes, and of deleted messages.
    pub marks: [Option<f64>; NODES],
    /// Messages that were accepted in a second, since the last sample.
    pub rate: f64,
    /// Age of the oldest event that waits for the webhook, and for the archive, in seconds.
    pub lag: [f64; 2],
    /// True if a node has evicted history by now.
    pub is_full: bool,
}

/// Takes the samples of a run.
pub struct Sampler {
    nodes: Vec<(SocketAddr, PathBuf)>,
    ledger: SharedLedger,
    began: Instant,
}

impl Sampler {
    /// Creates a sampler for a load that begins at `began`.
    pub fn new(cluster: &Cluster, ledger: &SharedLedger, began: Instant) -> Self {
        let nodes = cluster.nodes.iter();
        let nodes = nodes.map(|node| (node.admin, cluster.directory.join(&node.id)));
        Self {
            nodes: nodes.collect(),
            ledger: ledger.clone(),
            began,
        }
    }

    /// Adds samples until the run is over. Also lets the ledger judge overdue messages.
    pub fn run(&self, is_over: &AtomicBool, samples: &mut Vec<Sample>) {
        let (mut last, mut printed) = (Sample::default(), Findings::default());
        loop {
            thread::sleep(INTERVAL);
            if is_over.load(Ordering::Relaxed) {
                return;
            }
            let mut sample = Sample {
                lag: [0.0; 2],
                ..last
            };
            for (index, (admin, directory)) in self.nodes.iter().enumerate() {
                let text = http::get(*admin, "/metrics").map(|answer| answer.text());
                let value = |name: &str| {
                    let mut lines = text.as_ref().ok()?.lines();
                    lines.find_map(|line| Some(line.strip_prefix(name)?.trim()))
                };
                let metric = |name: &str| value(name)?.parse::<u64>().ok();
                let lags = [
                    "ringpost_feed_lag_seconds ",
                    "ringpost_archive_lag_seconds ",
                ];
                for (highest, name) in sample.lag.iter_mut().zip(lags) {
                    let lag = value(name).and_then(|text| text.parse().ok());
                    *highest = highest.max(lag.unwrap_or(0.0));
                }
                sample.memory[index] = metric("process_resident_memory_bytes ").map(mib);
                sample.disk[index] = Some(mib(space_of(directory)));
                let marks =
                    metric("ringpost_removal_marks ").and_then(|count| count.try_into().ok());
                sample.marks[index] = marks.map(|count| real(count) / 1000.0);
                sample.is_full |= metric("ringpost_history_evicted_total ") > Some(0);
            }
            let mut ledger = self.ledger.lock();
            sample.at = self.began.elapsed();
            let took = sample.at.saturating_sub(last.at).as_secs_f64();
            sample.rate = real(ledger.findings.accepted - printed.accepted) / took;
            last = sample;
            ledger.is_full = sample.is_full;
            ledger.close_overdue(Instant::now());
            let findings = ledger.findings.clone();
            drop(ledger);
            samples.push(sample);
            if samples.len().is_multiple_of(PROGRESS_SAMPLES) {
                print_progress(&sample, &findings);
            }
            print_new_violations(sample.at, &printed, &findings);
            printed = findings;
        }
    }
}

fn print_progress(sample: &Sample, findings: &Findings) {
    let (minute, rate) = (sample.at.as_secs_f64() / 60.0, sample.rate);
    let [memory, disk] =
        [sample.memory, sample.disk].map(|nodes| nodes.map(Option::unwrap_or_default));
    let (accepted, [webhook, archive]) = (findings.accepted, sample.lag);
    println!(
        "minute {minute:.1}: {accepted} accepted, now {rate:.0} a second; memory {memory:.0?} MiB, disk {disk:.0?} MiB; \
         the webhook lags {webhook:.1} s, the archive {archive:.1} s"
    );
}

fn print_new_violations(at: Duration, before: &Findings, now: &Findings) {
    let minute = at.as_secs_f64() / 60.0;
    for ((name, now), (_, before)) in now.violations().into_iter().zip(before.violations()) {
        if now.count > before.count {
            println!("minute {minute:.2}: FAILED: {name}: {} so far", now.count);
            for example in &now.examples[before.examples.len()..] {
                println!("  - {example}");
            }
        }
    }
}

/// Returns the bytes of the blocks of all files below a directory. Files may vanish meanwhile.
fn space_of(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => space_of(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}
