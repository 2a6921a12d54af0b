//! Draws a run as SVG: five panels over the same time, in which the faults are grey.

use std::time::Duration;

use ringpost_testkit::plot::{self, Series};

use crate::NODES;
use crate::faults::{Fault, Kind};
use crate::samples::Sample;

/// Returns the plot of a run that was to last for `duration`.
pub fn draw(samples: &[Sample], faults: &[Fault], duration: Duration) -> String {
    let of_nodes = |of: fn(&Sample) -> [Option<f64>; NODES]| {
        let series = (0..NODES).map(|node| Series {
            name: format!("n{}", node + 1),
            points: samples
                .iter()
                .map(|sample| (sample.at, of(sample)[node]))
                .collect(),
            has_dots: false,
        });
        series.collect::<Vec<_>>()
    };
    let of_faults = |of: fn(&Fault) -> f64| {
        Vec::from(Kind::ALL.map(|kind| {
            let alike = faults.iter().filter(|fault| fault.kind == kind);
            Series {
                name: kind.name().to_owned(),
                points: alike.map(|fault| (fault.at, Some(of(fault)))).collect(),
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
        ("Messages accepted in a second", vec![rate]),
        ("Resident memory, MiB", of_nodes(|sample| sample.memory)),
        ("Data directory, MiB", of_nodes(|sample| sample.disk)),
        ("Time away, s", of_faults(|fault| fault.away.as_secs_f64())),
        (
            "MiB between nodes for a fault",
            of_faults(|fault| fault.mib),
        ),
    ];
    let time_of = |fault: &Fault| fault.at..fault.at + fault.away + fault.recovery;
    let grey: Vec<_> = faults.iter().map(time_of).collect();
    plot::draw(&panels, &grey, duration)
}
