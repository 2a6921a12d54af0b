//! Draws a run as SVG: five panels over the same time, in which the faults are grey.

use std::time::Duration;

use crate::NODES;
use crate::faults::{Fault, Kind};
use crate::samples::Sample;

/// The area of a panel's curves, and the distance between two panels, in pixels.
const LEFT: f64 = 60.0;
const WIDTH: f64 = 820.0;
const HEIGHT: f64 = 110.0;
const PITCH: f64 = 160.0;
/// Colours that people with a colour deficiency can tell apart (Okabe and Ito).
const COLOURS: [&str; 3] = ["#0072b2", "#d55e00", "#009e73"];

/// Values over time. `None` interrupts the curve.
struct Series {
    name: String,
    points: Vec<(Duration, Option<f64>)>,
    /// Each value is drawn as a dot, too.
    has_dots: bool,
}

/// Returns the plot of a run that was to last for `duration`.
pub fn draw(samples: &[Sample], faults: &[Fault], duration: Duration) -> String {
    let of_nodes = |of: fn(&Sample) -> [Option<f64>; NODES]| {
        let series = (0..NODES).map(|node| Series {
            name: format!("n{}", node + 1),
            points: samples.iter().map(|it| (it.at, of(it)[node])).collect(),
            has_dots: false,
        });
        series.collect::<Vec<_>>()
    };
    let of_faults = |of: fn(&Fault) -> f64| {
        Vec::from(Kind::ALL.map(|kind| {
            let alike = faults.iter().filter(|fault| fault.kind == kind);
            Series {
                name: kind.name().to_owned(),
                points: alike.map(|it| (it.at, Some(of(it)))).collect(),
                has_dots: true,
            }
        }))
    };
    let rate = Series {
        name: String::new(),
        points: samples.iter().map(|it| (it.at, Some(it.rate))).collect(),
        has_dots: false,
    };
    let panels = [
        ("Messages accepted in a second", vec![rate]),
        ("Resident memory, MiB", of_nodes(|it| it.memory)),
        ("Data directory, MiB", of_nodes(|it| it.disk)),
        ("Time away, s", of_faults(|fault| fault.away.as_secs_f64())),
        ("MiB between nodes for a fault", of_faults(|it| it.mib)),
    ];
    let mut svg = vec![
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 920 810" font-family="sans-serif" font-size="12">"#.to_owned(),
        r#"<rect width="920" height="810" fill="white"/>"#.to_owned(),
    ];
    for (place, (title, series)) in (0..).zip(panels) {
        let top = 30.0 + PITCH * f64::from(place);
        svg.push(format!(r#"<g transform="translate({LEFT} {top})">"#));
        svg.push(format!(r#"<text y="-8" font-weight="bold">{title}</text>"#));
        svg.extend(panel(&series, faults, duration));
        svg.push("</g>".to_owned());
    }
    svg.push("</svg>\n".to_owned());
    svg.join("\n")
}

/// Returns the elements of one panel, whose origin is its upper left corner.
fn panel(all: &[Series], faults: &[Fault], duration: Duration) -> Vec<String> {
    let values = all.iter().flat_map(|it| &it.points).filter_map(|it| it.1);
    let highest = values.fold(1.0, f64::max);
    let unit = 10f64.powf(highest.log10().floor()) / 2.5;
    let top = (highest / unit).ceil() * unit;
    let x = |at: Duration| WIDTH * at.div_duration_f64(duration);
    let y = |value: f64| HEIGHT * (1.0 - value / top);
    let mut svg = Vec::new();
    for fault in faults {
        let (left, width) = (x(fault.at), x(fault.away + fault.recovery));
        svg.push(format!(
            r##"<rect x="{left:.1}" width="{width:.1}" height="{HEIGHT}" fill="#eee"/>"##
        ));
    }
    for value in [0.0, top / 2.0, top] {
        let (y, digits) = (y(value), usize::from(top < 10.0));
        svg.push(format!(r##"<path d="M0 {y}h{WIDTH}" stroke="#bbb"/>"##));
        svg.push(format!(
            r#"<text x="-6" y="{y}" dy="4" text-anchor="end">{value:.digits$}</text>"#
        ));
    }
    for at in (0..=3).map(|third| duration * third / 3) {
        let (x, minutes) = (x(at), (at.as_secs_f64() / 6.0).round() / 10.0);
        svg.push(format!(r##"<path d="M{x:.1} 0v{HEIGHT}" stroke="#bbb"/>"##));
        svg.push(format!(
            r#"<text x="{x:.1}" y="{HEIGHT}" dy="15" text-anchor="middle">{minutes} min</text>"#
        ));
    }
    for ((series, colour), place) in all.iter().zip(COLOURS).zip(0..) {
        let (name, left) = (&series.name, WIDTH - 170.0 + 60.0 * f64::from(place));
        svg.push(format!(
            r#"<text x="{left}" y="-8" fill="{colour}">{name}</text>"#
        ));
        for run in series.points.split(|(_, value)| value.is_none()) {
            let points = run
                .iter()
                .filter_map(|(at, value)| Some((x(*at), y((*value)?))));
            let curve: Vec<_> = points
                .clone()
                .map(|(x, y)| format!("{x:.1},{y:.1}"))
                .collect();
            if !curve.is_empty() {
                let curve = curve.join(" ");
                svg.push(format!(
                    r#"<polyline points="{curve}" fill="none" stroke="{colour}"/>"#
                ));
            }
            for (x, y) in points.filter(|_| series.has_dots) {
                svg.push(format!(
                    r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{colour}"/>"#
                ));
            }
        }
    }
    svg
}
