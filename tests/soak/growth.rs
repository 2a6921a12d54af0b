//! Compares the last third of a run with the second. In the first one the nodes fill up.

use std::time::Duration;

use crate::NODES;
use crate::faults::{Fault, Kind};
use crate::samples::Sample;

/// A figure of the last third may be this many times that of the second.
const GROWTH_MAX: f64 = 1.2;
/// Nodes report missing copies about once a second, so shorter times of a fault cannot be told apart.
const RESOLUTION_S: f64 = 1.0;
/// Number of faults of one kind that each third needs for a comparison. Single ones vary too much.
const FAULTS_MIN: usize = 2;

/// One figure in both thirds.
#[derive(Debug)]
pub struct Comparison {
    pub name: String,
    /// `None` if a third has too few measurements.
    pub values: Option<[f64; 2]>,
    /// Lower values of the second third count as this one.
    resolution: f64,
}

impl Comparison {
    /// Returns true if the figure has grown by more than is allowed.
    pub fn has_grown(&self) -> bool {
        let has_grown = |[second, last]: [f64; 2]| last > GROWTH_MAX * second.max(self.resolution);
        self.values.is_some_and(has_grown)
    }
}

/// Compares the highest memory, disk and number of marks of any node, and the median cost of each kind of fault.
pub fn compare(samples: &[Sample], faults: &[Fault], duration: Duration) -> Vec<Comparison> {
    let thirds = [duration / 3..duration * 2 / 3, duration * 2 / 3..duration];
    let both = |[second, last]: [Option<f64>; 2]| Some([second?, last?]);
    let highest = |name: &str, of: fn(&Sample) -> [Option<f64>; NODES]| Comparison {
        name: name.to_owned(),
        values: both(thirds.each_ref().map(|third| {
            let samples = samples.iter().filter(|sample| third.contains(&sample.at));
            samples.flat_map(of).flatten().reduce(f64::max)
        })),
        resolution: 0.0,
    };
    let mut all = vec![
        highest("highest resident memory of a node, MiB", |it| it.memory),
        highest("largest data directory, MiB", |it| it.disk),
        highest("most marks of removal on a node, thousands", |it| it.marks),
    ];
    // The bytes of a fault are a difference from the usual traffic, which itself varies by about that of a second.
    let usual_mib = median(faults.iter().map(|fault| fault.usual_mib).collect());
    for kind in Kind::ALL {
        let typical = |name: &str, resolution, of: fn(&Fault) -> f64| Comparison {
            name: format!("{}: {name}", kind.name()),
            values: both(thirds.each_ref().map(|third| {
                let alike = |it: &&Fault| it.kind == kind && third.contains(&it.at);
                median(faults.iter().filter(alike).map(of).collect())
            })),
            resolution,
        };
        all.extend([
            typical("failover, s", RESOLUTION_S, |it| it.failover.as_secs_f64()),
            typical("recovery, s", RESOLUTION_S, |it| it.recovery.as_secs_f64()),
            typical("MiB between nodes", usual_mib.unwrap_or(0.0), |it| it.mib),
        ]);
    }
    all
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

    /// Returns the figures that have grown in an hour in which the disk and the bytes of splits follow these functions.
    fn grown(disk: fn(u32) -> f64, split_mib: fn(u32) -> f64) -> Vec<String> {
        let sample = |minute| Sample {
            at: MINUTE * minute,
            memory: [Some(100.0); NODES],
            disk: [None, Some(disk(minute)), Some(1.0)],
            marks: [Some(10.0); NODES],
            ..Sample::default()
        };
        let fault = |(minute, kind)| Fault {
            kind,
            victim: 0,
            at: MINUTE * minute,
            failover: Duration::from_secs(3),
            recovery: Duration::from_secs(5),
            mib: if kind == Kind::Split {
                split_mib(minute)
            } else {
                900.0
            },
            usual_mib: 5.0,
        };
        let samples: Vec<_> = (0..60).map(sample).collect();
        let faults = (0..60).step_by(2).zip(Kind::ALL.into_iter().cycle());
        let all = compare(
            &samples,
            &faults.map(fault).collect::<Vec<_>>(),
            60 * MINUTE,
        );
        assert!(all.iter().all(|it| it.values.is_some()));
        let grown = all.into_iter().filter(Comparison::has_grown);
        grown.map(|it| it.name).collect()
    }

    #[test]
    fn steady_growth_is_found_and_growth_in_the_first_third_is_not() {
        let levels_off = |minute: u32| f64::from(minute.min(20));
        assert_eq!(grown(levels_off, levels_off), [""; 0]);
        assert_eq!(
            grown(f64::from, levels_off),
            ["largest data directory, MiB"]
        );
        assert_eq!(grown(levels_off, f64::from), ["split: MiB between nodes"]);
    }
}
