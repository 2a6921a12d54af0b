//! Samples the nodes' memory during long phases, prints their progress, and plots the samples.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::plot::{Series, draw};
use ringpost_testkit::{Cluster, Metrics, tmp_dir};

pub const MIB: f64 = 1024.0 * 1024.0;
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples per progress line.
const PROGRESS_SAMPLES: usize = 15;

/// One node's gauges.
#[derive(Clone, Copy)]
pub struct Usage {
    /// What the node charges against its budget.
    pub charged_bytes: f64,
    pub resident_bytes: f64,
    pub active: f64,
    pub passive: f64,
}

/// Selects one gauge.
pub type Gauge = fn(&Usage) -> f64;

#[derive(Clone)]
pub struct Sample {
    at: Duration,
    nodes: Vec<Usage>,
}

impl Sample {
    pub fn sum(&self, gauge: Gauge) -> f64 {
        self.nodes.iter().map(gauge).sum()
    }

    pub fn max(&self, gauge: Gauge) -> f64 {
        self.nodes.iter().map(gauge).fold(0.0, f64::max)
    }
}

/// The samples of one cluster.
pub struct Timeline<'a> {
    cluster: &'a Cluster,
    started_at: Instant,
    pub samples: Vec<Sample>,
}

impl<'a> Timeline<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            started_at: Instant::now(),
            samples: Vec::new(),
        }
    }

    /// Records and returns a sample, unless a node does not respond.
    pub fn sample(&mut self) -> Option<Sample> {
        let nodes = self.cluster.running().map(|node| {
            let metrics = Metrics::scrape(node.admin)?;
            Some(Usage {
                charged_bytes: metrics.sum("ringpost_inbox_bytes"),
                resident_bytes: metrics.sum("process_resident_memory_bytes"),
                active: metrics.sum("ringpost_conversations_active"),
                passive: metrics.sum("ringpost_conversations_passive"),
            })
        });
        let sample = Sample {
            at: self.started_at.elapsed(),
            nodes: nodes.collect::<Option<_>>()?,
        };
        self.samples.push(sample.clone());
        Some(sample)
    }

    /// Takes samples while `work` runs.
    pub fn record<T>(&mut self, work: impl FnOnce() -> T) -> T {
        thread::scope(|scope| {
            // Dropping the sender stops the sampler, even if `work` panics.
            let (_running, stopped) = mpsc::channel::<()>();
            scope.spawn(move || {
                while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Some(sample) = self.sample()
                        && self.samples.len().is_multiple_of(PROGRESS_SAMPLES)
                    {
                        print_progress(&sample);
                    }
                }
            });
            work()
        })
    }

    /// Returns the highest value that any node has had.
    pub fn peak(&self, gauge: Gauge) -> f64 {
        let peaks = self.samples.iter().map(|sample| sample.max(gauge));
        peaks.fold(0.0, f64::max)
    }

    /// Writes `NAME.svg` and `NAME.csv`.
    pub fn save(&self, name: &str) {
        let gauges: [(&str, Gauge); 4] = [
            ("Charged to the budget (MiB)", |n| n.charged_bytes / MIB),
            ("Resident memory (MiB)", |n| n.resident_bytes / MIB),
            ("Active conversations", |n| n.active),
            ("Passive conversations", |n| n.passive),
        ];
        let panels = gauges.map(|(title, gauge)| (title, self.series(gauge)));
        let svg = draw(&panels, &[], self.started_at.elapsed());
        let mut csv = vec!["seconds,node,charged_bytes,resident_bytes,active,passive\n".to_owned()];
        for sample in &self.samples {
            let seconds = sample.at.as_secs_f64();
            for (node, usage) in self.cluster.nodes.iter().zip(&sample.nodes) {
                csv.push(format!(
                    "{seconds:.1},{},{},{},{},{}\n",
                    node.id, usage.charged_bytes, usage.resident_bytes, usage.active, usage.passive
                ));
            }
        }
        let directory = tmp_dir().join("history");
        fs::create_dir_all(&directory).expect("the directory can be created");
        for (extension, text) in [("svg", svg), ("csv", csv.concat())] {
            let path = directory.join(name).with_extension(extension);
            fs::write(&path, text).expect("the file can be written");
            println!("  wrote {}", path.display());
        }
    }

    fn series(&self, gauge: Gauge) -> Vec<Series> {
        let nodes = self.cluster.nodes.iter().enumerate();
        let series = nodes.map(|(index, node)| {
            let point = |sample: &Sample| (sample.at, sample.nodes.get(index).map(gauge));
            Series {
                name: node.id.clone(),
                points: self.samples.iter().map(point).collect(),
                has_dots: false,
            }
        });
        series.collect()
    }
}

fn print_progress(sample: &Sample) {
    println!(
        "  {} s: {} passive, {} active; per node at most {:.0} MiB charged, {:.0} MiB resident",
        sample.at.as_secs(),
        sample.sum(|node| node.passive),
        sample.sum(|node| node.active),
        sample.max(|node| node.charged_bytes) / MIB,
        sample.max(|node| node.resident_bytes) / MIB,
    );
}
