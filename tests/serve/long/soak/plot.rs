//! Plots a run as five panels on a shared time axis, with the faults shaded.

use std::time::Duration;

use ringpost_testkit::plot::{self, Series};

use crate::NODES;
use crate::faults::{Fault, Kind};
use crate::samples::Sample;

/// Returns the SVG for a run of the given duration.
pub fn draw(samples: &[Sample], faults: &[Fault], duration: Duration) -> String {
    let per_node = |value: fn(&Sample) -> [Option<f64>; NODES]| {
        let series = (0..NODES).map(|node| Series {
            name: format!("n{}", node + 1),
            points: samples
                .iter()
                .map(|sample| (sample.at, value(sample)[node]))
                .collect(),
            has_dots: false,
        });
        series.collect::<Vec<_>>()
    };
    let per_fault_kind = |value: fn(&Fault) -> f64| {
        Vec::from(Kind::ALL.map(|kind| {
            let matching = faults.iter().filter(|fault| fault.kind == kind);
            Series {
                name: kind.name().to_owned(),
                points: matching
                    .map(|fault| (fault.at, Some(value(fault))))
                    .collect(),
                has_dots: true,
            }
        }))
    };
    let rate = Series {
        name: String::new(),
        points: samples
            .iter()
            .map(|sample| (sample.at, Some(sample.rate)))
            .collect(),
        has_dots: false,
    };
    let panels = [
        ("Messages accepted per second", vec![rate]),
        ("Resident memory, MiB", per_node(|sample| sample.memory)),
        ("Data directory, MiB", per_node(|sample| sample.disk)),
        (
            "Downtime, s",
            per_fault_kind(|fault| fault.downtime.as_secs_f64()),
        ),
        (
            "Repair traffic per fault, MiB",
            per_fault_kind(|fault| fault.mib),
        ),
    ];
    let span = |fault: &Fault| fault.at..fault.at + fault.downtime + fault.recovery;
    let shaded: Vec<_> = faults.iter().map(span).collect();
    plot::draw(&panels, &shaded, duration)
}
