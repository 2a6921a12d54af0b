//! Detects unbounded growth by comparing the last third of a run with the middle third. The first
//! third is warm-up, during which the nodes fill their budgets.
//!
//! Only bytes and counts are compared. Timings depend on whatever else shares the cores.

use std::time::Duration;

use crate::NODES;
use crate::faults::{Fault, Kind, STEADY};
use crate::samples::{Sample, to_f64};

/// Maximum ratio between a measurement in the last third and in the middle third.
const GROWTH_MAX: f64 = 1.2;
/// Minimum number of faults of one kind in each third. A single fault is too noisy to compare.
const FAULTS_MIN: usize = 2;

/// One measurement in the middle and last thirds.
#[derive(Debug)]
pub struct Comparison {
    pub name: String,
    /// `None` if either third has too few data points.
    pub values: Option<[f64; 2]>,
    /// The noise floor: a lower value in the middle third is rounded up to this.
    noise_floor: f64,
}

impl Comparison {
    /// Returns whether the measurement has grown by more than [`GROWTH_MAX`].
    pub fn has_grown(&self) -> bool {
        let has_grown = |[middle, last]: [f64; 2]| last > GROWTH_MAX * middle.max(self.noise_floor);
        self.values.is_some_and(has_grown)
    }
}

/// Compares peak memory, mean and peak disk usage, peak tombstone count, and the median traffic of
/// the faults that cause a full repair.
pub fn compare(samples: &[Sample], faults: &[Fault], duration: Duration) -> Vec<Comparison> {
    type Measurement = fn(&Sample) -> [Option<f64>; NODES];
    type Statistic = fn(&[f64]) -> Option<f64>;
    let thirds = [duration / 3..duration * 2 / 3, duration * 2 / 3..duration];
    let both = |[middle, last]: [Option<f64>; 2]| Some([middle?, last?]);
    let across = |nodes: &[usize], name, statistic: Statistic, measurement: Measurement| {
        let values = thirds.each_ref().map(|third| {
            let samples = samples.iter().filter(|sample| third.contains(&sample.at));
            let values = samples.flat_map(|sample| {
                let values = measurement(sample);
                nodes.iter().filter_map(move |&node| values[node])
            });
            statistic(&values.collect::<Vec<_>>())
        });
        Comparison {
            name,
            values: both(values),
            noise_floor: 0.0,
        }
    };
    let measurements: [(&str, Statistic, Measurement); 3] = [
        ("peak resident memory, MiB", peak, |sample| sample.memory),
        ("mean disk usage, MiB", mean, |sample| sample.disk),
        ("peak tombstones, thousands", peak, |sample| {
            sample.tombstones
        }),
    ];
    let every_node: Vec<_> = (0..NODES).collect();
    let others: Vec<_> = (0..NODES).filter(|&node| node != STEADY).collect();
    let mut all = Vec::new();
    // Compare the steady node separately, so that the others' startup peaks cannot hide its slow
    // growth.
    for (group, nodes) in [("steady node", &[STEADY][..]), ("other nodes", &others)] {
        for (name, statistic, measurement) in measurements {
            let name = format!("{group}: {name}");
            all.push(across(nodes, name, statistic, measurement));
        }
    }
    // Disk usage is a sawtooth that peaks highest when a repair precedes a compaction. A single
    // node can go a whole third without that happening, so its peaks are not comparable.
    let name = "all nodes: peak disk usage, MiB".to_owned();
    all.push(across(&every_node, name, peak, |sample| sample.disk));
    // Repair traffic is measured against the baseline, so its error is about one second of baseline
    // traffic.
    let baseline_mib = median(faults.iter().map(|fault| fault.baseline_mib).collect());
    // Restarts are left out. A restarted node fetches only what it missed, so its traffic merely
    // reflects its downtime.
    for kind in [Kind::Kill, Kind::Partition] {
        all.push(Comparison {
            name: format!("{}: MiB between nodes", kind.name()),
            values: both(thirds.each_ref().map(|third| {
                let matches = |fault: &&Fault| fault.kind == kind && third.contains(&fault.at);
                median(
                    faults
                        .iter()
                        .filter(matches)
                        .map(|fault| fault.mib)
                        .collect(),
                )
            })),
            noise_floor: baseline_mib.unwrap_or(0.0),
        });
    }
    all
}

/// Returns the first disk usage, in MiB, that exceeds what docs/operations/backup.md tells
/// operators to plan for.
pub fn disk_overrun(samples: &[Sample]) -> Option<f64> {
    samples.iter().find_map(|sample| {
        let limit = 3.0 * sample.budget? + 64.0;
        sample.disk.into_iter().flatten().find(|mib| *mib > limit)
    })
}

fn peak(values: &[f64]) -> Option<f64> {
    values.iter().copied().reduce(f64::max)
}

fn mean(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / to_f64(values.len()))
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let count = values.len();
    (count >= FAULTS_MIN).then(|| values[(count - 1) / 2].midpoint(values[count / 2]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Simulates an hour in which the steady node's disk usage and the partition traffic follow the
    /// given functions of the minute. Returns the measurements that have grown.
    fn grown(disk: fn(u32) -> f64, partition_mib: fn(u32) -> f64) -> Vec<String> {
        let sample = |minute| Sample {
            at: MINUTE * minute,
            memory: [Some(100.0); NODES],
            disk: [Some(disk(minute)), None, Some(1000.0)],
            tombstones: [Some(10.0); NODES],
            ..Sample::default()
        };
        let fault = |(minute, kind)| Fault {
            kind,
            victim: 0,
            at: MINUTE * minute,
            downtime: MINUTE * minute,
            recovery: Duration::from_secs(5),
            mib: if kind == Kind::Partition {
                partition_mib(minute)
            } else {
                900.0
            },
            baseline_mib: 5.0,
        };
        let samples: Vec<_> = (0..60).map(sample).collect();
        let faults = (0..60).step_by(2).zip(Kind::ALL.into_iter().cycle());
        let all = compare(
            &samples,
            &faults.map(fault).collect::<Vec<_>>(),
            60 * MINUTE,
        );
        assert!(all.iter().all(|comparison| comparison.values.is_some()));
        let grown = all.into_iter().filter(Comparison::has_grown);
        grown.map(|comparison| comparison.name).collect()
    }

    #[test]
    fn detects_steady_growth_but_ignores_warm_up() {
        let levels_off = |minute: u32| f64::from(minute.min(20));
        assert_eq!(grown(levels_off, levels_off), [""; 0]);
        assert_eq!(
            grown(f64::from, levels_off),
            ["steady node: mean disk usage, MiB"]
        );
        assert_eq!(
            grown(levels_off, f64::from),
            ["partition: MiB between nodes"]
        );
    }

    #[test]
    fn a_disk_peak_counts_as_growth_if_it_exceeds_the_earlier_peaks_of_all_nodes() {
        let usual_peak = |minute| if minute == 50 { 1000.0 } else { 300.0 };
        assert_eq!(grown(usual_peak, |_| 1.0), [""; 0]);
        let higher_peak = |minute| if minute == 50 { 1300.0 } else { 300.0 };
        assert_eq!(
            grown(higher_peak, |_| 1.0),
            ["all nodes: peak disk usage, MiB"]
        );
    }

    #[test]
    fn disk_usage_must_stay_within_the_documented_bound() {
        let sample = |mib| Sample {
            budget: Some(100.0),
            disk: [None, Some(mib), Some(1.0)],
            ..Sample::default()
        };
        assert_eq!(disk_overrun(&[sample(364.0)]), None);
        assert_eq!(disk_overrun(&[sample(1.0), sample(365.0)]), Some(365.0));
    }
}
