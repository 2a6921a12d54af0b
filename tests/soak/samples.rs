//! Measures the memory, the disk and the marks of each node, and the rate of messages, at regular intervals.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::NODES;
use crate::ledger::SharedLedger;
use crate::support::{Cluster, http};

const INTERVAL: Duration = Duration::from_secs(2);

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

    /// Takes samples until the run is over, and returns them. Also lets the ledger judge overdue messages.
    pub fn run(&self, is_over: &AtomicBool) -> Vec<Sample> {
        let (mut samples, mut last, mut accepted) = (Vec::new(), Sample::default(), 0);
        loop {
            thread::sleep(INTERVAL);
            if is_over.load(Ordering::Relaxed) {
                return samples;
            }
            let mut sample = last;
            for (index, (admin, directory)) in self.nodes.iter().enumerate() {
                let text = http::get(*admin, "/metrics").map(|answer| answer.text());
                let metric = |name: &str| {
                    let mut lines = text.as_ref().ok()?.lines();
                    lines.find_map(|it| it.strip_prefix(name)?.trim().parse::<u64>().ok())
                };
                sample.memory[index] = metric("process_resident_memory_bytes ").map(mib);
                sample.disk[index] = Some(mib(space_of(directory)));
                let marks = metric("ringpost_removal_marks ").and_then(|it| it.try_into().ok());
                sample.marks[index] = marks.map(|count| real(count) / 1000.0);
                sample.is_full |= metric("ringpost_history_evicted_total ") > Some(0);
            }
            let mut ledger = self.ledger.lock();
            sample.at = self.began.elapsed();
            let took = sample.at.saturating_sub(last.at).as_secs_f64();
            sample.rate = real(ledger.findings.accepted - accepted) / took;
            (last, accepted) = (sample, ledger.findings.accepted);
            ledger.is_full = sample.is_full;
            ledger.close_overdue(Instant::now());
            samples.push(sample);
        }
    }
}

/// Returns the bytes of the blocks of all files below a directory. Files may vanish meanwhile.
fn space_of(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(it) if it.is_dir() => space_of(&entry.path()),
        Ok(it) => it.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}
