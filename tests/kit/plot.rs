//! Renders time series as an SVG with vertically stacked panels.

use std::ops::Range;
use std::time::Duration;

/// Panel geometry in pixels: left margin, plot area, and vertical distance between panels.
const LEFT: f64 = 60.0;
const WIDTH: f64 = 820.0;
const HEIGHT: f64 = 110.0;
const PITCH: f64 = 160.0;
/// The colorblind-safe Okabe-Ito palette.
const COLORS: [&str; 3] = ["#0072b2", "#d55e00", "#009e73"];
/// Longer runs label the time axis in minutes.
const SECONDS_AXIS_MAX: Duration = Duration::from_secs(300);

/// A time series. A `None` value leaves a gap in the line.
pub struct Series {
    pub name: String,
    pub points: Vec<(Duration, Option<f64>)>,
    /// Whether to mark each value with a dot.
    pub has_dots: bool,
}

/// Renders panels that each consist of a title and up to three series, with the `shaded` time
/// ranges highlighted.
pub fn draw(
    panels: &[(&str, Vec<Series>)],
    shaded: &[Range<Duration>],
    duration: Duration,
) -> String {
    let height = panels.iter().fold(10.0, |height, _| height + PITCH);
    let mut svg = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 920 {height}" font-family="sans-serif" font-size="12">"#
        ),
        format!(r#"<rect width="920" height="{height}" fill="white"/>"#),
    ];
    for (index, (title, series)) in (0..).zip(panels) {
        let top = 30.0 + PITCH * f64::from(index);
        svg.push(format!(r#"<g transform="translate({LEFT} {top})">"#));
        svg.push(format!(r#"<text y="-8" font-weight="bold">{title}</text>"#));
        svg.extend(panel(series, shaded, duration));
        svg.push("</g>".to_owned());
    }
    svg.push("</svg>\n".to_owned());
    svg.join("\n")
}

/// Returns the SVG elements of one panel, relative to its top left corner.
fn panel(all: &[Series], shaded: &[Range<Duration>], duration: Duration) -> Vec<String> {
    let values = all
        .iter()
        .flat_map(|series| &series.points)
        .filter_map(|point| point.1);
    let highest = values.fold(1.0, f64::max);
    let unit = 10f64.powf(highest.log10().floor()) / 2.5;
    let top = (highest / unit).ceil() * unit;
    let x = |at: Duration| WIDTH * at.div_duration_f64(duration);
    let y = |value: f64| HEIGHT * (1.0 - value / top);
    let mut svg = Vec::new();
    for time in shaded {
        let left = x(time.start);
        let width = x(time.end) - x(time.start);
        svg.push(format!(
            r##"<rect x="{left:.1}" width="{width:.1}" height="{HEIGHT}" fill="#eee"/>"##
        ));
    }
    for value in [0.0, top / 2.0, top] {
        let y = y(value);
        let digits = usize::from(top < 10.0); // One decimal for small values.
        svg.push(format!(r##"<path d="M0 {y}h{WIDTH}" stroke="#bbb"/>"##));
        svg.push(format!(
            r#"<text x="-6" y="{y}" dy="4" text-anchor="end">{value:.digits$}</text>"#
        ));
    }
    for at in (0..=3).map(|third| duration * third / 3) {
        let label = if duration < SECONDS_AXIS_MAX {
            format!("{:.0} s", at.as_secs_f64())
        } else {
            format!("{} min", (at.as_secs_f64() / 6.0).round() / 10.0)
        };
        let x = x(at);
        svg.push(format!(r##"<path d="M{x:.1} 0v{HEIGHT}" stroke="#bbb"/>"##));
        svg.push(format!(
            r#"<text x="{x:.1}" y="{HEIGHT}" dy="15" text-anchor="middle">{label}</text>"#
        ));
    }
    for ((series, color), index) in all.iter().zip(COLORS).zip(0..) {
        let name = &series.name;
        let left = WIDTH - 260.0 + 90.0 * f64::from(index);
        svg.push(format!(
            r#"<text x="{left}" y="-8" fill="{color}">{name}</text>"#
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
                    r#"<polyline points="{curve}" fill="none" stroke="{color}"/>"#
                ));
            }
            for (x, y) in points.filter(|_| series.has_dots) {
                svg.push(format!(
                    r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{color}"/>"#
                ));
            }
        }
    }
    svg
}
