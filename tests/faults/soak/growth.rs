//! Compares the last third of a run with the second. In the first one the nodes fill up.
//!
//! Only bytes and counts are compared. Times vary with whatever else runs on the same cores.

use std::time::Duration;

use crate::NODES;
use crate::faults::{Fault, Kind, STEADY};
use crate::samples::Sample;

/// A figure of the last third may be this many times that of the second.
const GROWTH_MAX: f64 = 1.2;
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

/// Compares the highest memory, disk and number of marks, and the median bytes of the faults that end in a full repair.
pub fn compare(samples: &[Sample], faults: &[Fault], duration: Duration) -> Vec<Comparison> {
    type Figure = fn(&Sample) -> [Option<f64>; NODES];
    let thirds = [duration / 3..duration * 2 / 3, duration * 2 / 3..duration];
    let both = |[second, last]: [Option<f64>; 2]| Some([second?, last?]);
    let figures: [(&str, Figure); 3] = [
        ("highest resident memory, MiB", |sample| sample.memory),
        ("largest data directory, MiB", |sample| sample.disk),
        ("most marks of removal, thousands", |sample| sample.marks),
    ];
    let mut all = Vec::new();
    // Apart, so that the peaks of a node that starts do not hide the slow growth of the one that never does.
    for (nodes, is_steady) in [
        ("the node that is never restarted", true),
        ("the others", false),
    ] {
        for (name, figure) in figures {
            let highest = thirds.each_ref().map(|third| {
                let samples = samples.iter().filter(|sample| third.contains(&sample.at));
                let values = samples.flat_map(|sample| figure(sample).into_iter().enumerate());
                let values = values.filter(|(node, _)| (*node == STEADY) == is_steady);
                values.filter_map(|(_, value)| value).reduce(f64::max)
            });
            all.push(Comparison {
                name: format!("{nodes}: {name}"),
                values: both(highest),
                resolution: 0.0,
            });
        }
    }
    // The bytes of a fault are a difference from the usual traffic, which itself varies by about that of a second.
    let usual_mib = median(faults.iter().map(|fault| fault.usual_mib).collect());
    // A node that restarts at once fetches what it has missed, so its bytes measure only how long it took to start.
    for kind in [Kind::Kill, Kind::Split] {
        all.push(Comparison {
            name: format!("{}: MiB between nodes", kind.name()),
            values: both(thirds.each_ref().map(|third| {
                let alike = |fault: &&Fault| fault.kind == kind && third.contains(&fault.at);
                median(faults.iter().filter(alike).map(|fault| fault.mib).collect())
            })),
            resolution: usual_mib.unwrap_or(0.0),
        });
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

    /// Returns the figures that have grown in an hour in which the disk of the steady node and the bytes of splits follow these functions.
    fn grown(disk: fn(u32) -> f64, split_mib: fn(u32) -> f64) -> Vec<String> {
        let sample = |minute| Sample {
            at: MINUTE * minute,
            memory: [Some(100.0); NODES],
            disk: [Some(disk(minute)), None, Some(1000.0)],
            marks: [Some(10.0); NODES],
            ..Sample::default()
        };
        let fault = |(minute, kind)| Fault {
            kind,
            victim: 0,
            at: MINUTE * minute,
            away: MINUTE * minute,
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
        assert!(all.iter().all(|comparison| comparison.values.is_some()));
        let grown = all.into_iter().filter(Comparison::has_grown);
        grown.map(|comparison| comparison.name).collect()
    }

    #[test]
    fn steady_growth_is_found_and_growth_in_the_first_third_is_not() {
        let levels_off = |minute: u32| f64::from(minute.min(20));
        assert_eq!(grown(levels_off, levels_off), [""; 0]);
        assert_eq!(
            grown(f64::from, levels_off),
            ["the node that is never restarted: largest data directory, MiB"]
        );
        assert_eq!(grown(levels_off, f64::from), ["split: MiB between nodes"]);
    }
}
