//! Collects the metrics for one scrape and encodes them in the Prometheus text format (0.0.4).
//!
//! The `prometheus` crate is used only for encoding. Values live in our own atomics, because the
//! crate's histogram cannot record a batch of identical durations in one call.

use std::collections::HashMap;
use std::time::Duration;

use prometheus::TextEncoder;
use prometheus::proto::{self, LabelPair, Metric, MetricFamily, MetricType};

use super::histogram::{BOUNDS, Histogram};

/// The `Content-Type` for the output of [`Exposition::finish`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A label's name and value, such as `("qos", "1")`.
pub type Label = (&'static str, &'static str);

/// A snapshot of all metrics, which can be encoded for Prometheus or queried locally.
pub struct Exposition {
    families: Vec<MetricFamily>,
    /// The label value and sample of each counter and gauge series, keyed by metric name.
    ///
    /// These cannot be read back from `families`, because the getters become private if an
    /// embedding application enables the `prometheus` crate's `protobuf` feature.
    values: HashMap<String, Vec<(&'static str, f64)>>,
}

impl Default for Exposition {
    fn default() -> Self {
        Self::new()
    }
}

impl Exposition {
    /// Creates an exposition that contains only `ringpost_build_info`.
    pub fn new() -> Self {
        let mut info = gauge(1.0);
        info.set_label(labels(&[("version", env!("CARGO_PKG_VERSION"))]));
        let mut exposition = Self {
            families: Vec::new(),
            values: HashMap::new(),
        };
        let help = "Always 1. The `version` label identifies the running version of Ringpost.";
        exposition.add("ringpost_build_info", help, MetricType::GAUGE, vec![info]);
        exposition
    }

    /// Encodes the metrics in the Prometheus text format.
    pub fn finish(self) -> String {
        let text = TextEncoder::new().encode_to_string(&self.families);
        text.expect("every metric has a name and a series")
    }

    /// Adds a counter, appending `_total` to its name.
    pub fn counter(&mut self, name: &str, help: &str, sample: &impl Sample) {
        let Some(value) = sample.value() else { return };
        let series = vec![counter(&[], value)];
        let name = format!("{name}_total");
        self.record_value(&name, "", value);
        self.add(&name, help, MetricType::COUNTER, series);
    }

    /// Like [`Self::counter`], but adds one series per label. `series` must not be empty.
    pub fn counters(&mut self, name: &str, help: &str, series: impl Iterator<Item = (Label, u64)>) {
        let name = format!("{name}_total");
        let series = series.filter_map(|(label, count)| {
            let value = count.value()?;
            self.record_value(&name, label.1, value);
            Some(counter(&[label], value))
        });
        let series = series.collect();
        self.add(&name, help, MetricType::COUNTER, series);
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, sample: &impl Sample) {
        let Some(value) = sample.value() else { return };
        self.record_value(name, "", value);
        self.add(name, help, MetricType::GAUGE, vec![gauge(value)]);
    }

    /// Adds a gauge with one series per label. `series` must not be empty.
    pub fn gauges<'a>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = ((&'a str, &'a str), f64)>,
    ) {
        let series = series.into_iter().map(|(label, value)| {
            let mut metric = gauge(value);
            metric.set_label(labels(&[label]));
            metric
        });
        self.add(name, help, MetricType::GAUGE, series.collect());
    }

    /// Adds a histogram with one or more series, in seconds.
    pub fn histogram(&mut self, name: &str, help: &str, series: &[(&[Label], &Histogram)]) {
        let series = series.iter().map(|(label, durations)| {
            let mut metric = Metric::from_label(labels(label));
            metric.set_histogram(cumulative(durations));
            metric
        });
        self.add(name, help, MetricType::HISTOGRAM, series.collect());
    }

    /// Returns the sum of all series of a counter or gauge, or 0 if the metric is absent.
    pub fn value(&self, name: &str) -> f64 {
        self.values(name).map(|(_, value)| value).sum()
    }

    /// Iterates over the label value and sample of each series of a counter or gauge.
    pub fn values(&self, name: &str) -> impl Iterator<Item = (&'static str, f64)> {
        self.values.get(name).into_iter().flatten().copied()
    }

    /// Returns a histogram's non-cumulative bucket counts, either for the series with the given
    /// label value or summed across all series.
    pub fn buckets(&self, name: &str, label: Option<&str>) -> [f64; BOUNDS.len() + 1] {
        let mut counts = [0.0; BOUNDS.len() + 1];
        for (series_label, series) in self.series(name) {
            if label.is_some_and(|label| label != series_label) {
                continue;
            }
            let histogram = series.get_histogram();
            let totals = histogram
                .get_bucket()
                .iter()
                .map(proto::Bucket::cumulative_count);
            let totals = totals.chain([histogram.get_sample_count()]);
            let mut previous_total = 0;
            for (count, total) in counts.iter_mut().zip(totals) {
                *count += (total - previous_total).value().unwrap_or_default();
                previous_total = total;
            }
        }
        counts
    }

    /// Iterates over a metric's series, paired with the value of their first label.
    fn series(&self, name: &str) -> impl Iterator<Item = (&str, &Metric)> {
        let family = self.families.iter().find(|family| family.name() == name);
        let series = family.into_iter().flat_map(MetricFamily::get_metric);
        series.map(|metric| {
            (
                metric.get_label().first().map_or("", LabelPair::value),
                metric,
            )
        })
    }

    fn record_value(&mut self, name: &str, label: &'static str, value: f64) {
        let series = self.values.entry(name.to_owned()).or_default();
        series.push((label, value));
    }

    fn add(&mut self, name: &str, help: &str, kind: MetricType, series: Vec<Metric>) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        // Help texts come from doc comments, which start with a space.
        family.set_help(help.trim_start().to_owned());
        family.set_field_type(kind);
        family.set_metric(series);
        self.families.push(family);
    }
}

fn counter(label: &[Label], value: f64) -> Metric {
    let mut counter = proto::Counter::default();
    let mut metric = Metric::from_label(labels(label));
    counter.set_value(value);
    metric.set_counter(counter);
    metric
}

fn gauge(value: f64) -> Metric {
    let mut gauge = proto::Gauge::default();
    gauge.set_value(value);
    Metric::from_gauge(gauge)
}

fn labels(labels: &[(&str, &str)]) -> Vec<LabelPair> {
    let pair = |&(name, value): &(&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value.to_owned());
        pair
    };
    labels.iter().map(pair).collect()
}

/// Converts a histogram to the Prometheus representation, in which bucket counts are cumulative.
fn cumulative(histogram: &Histogram) -> proto::Histogram {
    let durations = histogram.get();
    let mut running_total = 0;
    let buckets = BOUNDS.iter().zip(&durations.buckets).map(|(bound, count)| {
        running_total += count;
        let mut bucket = proto::Bucket::default();
        bucket.set_upper_bound(*bound);
        bucket.set_cumulative_count(running_total);
        bucket
    });
    let mut histogram = proto::Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(durations.buckets.iter().sum());
    histogram.set_sample_sum(durations.sum.as_secs_f64());
    histogram
}

/// A type that can be exported as a metric's value.
pub trait Sample {
    /// Returns the sample value, or `None` to omit the metric.
    fn value(&self) -> Option<f64>;
}

impl Sample for u64 {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus stores floats")]
    fn value(&self) -> Option<f64> {
        Some(*self as f64)
    }
}

impl Sample for usize {
    fn value(&self) -> Option<f64> {
        (*self as u64).value()
    }
}

impl Sample for bool {
    fn value(&self) -> Option<f64> {
        Some(f64::from(*self))
    }
}

impl Sample for Duration {
    fn value(&self) -> Option<f64> {
        Some(self.as_secs_f64())
    }
}

impl<T: Sample> Sample for Option<T> {
    fn value(&self) -> Option<f64> {
        self.as_ref()?.value()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::shared::{ProcessReadings, SharedMetrics};

    fn assert_contains_lines(exposition: Exposition, lines: &[&str]) -> String {
        let text = exposition.finish();
        for line in lines {
            assert!(
                text.lines().any(|written| written == *line),
                "{line}\n{text}"
            );
        }
        text
    }

    #[test]
    fn a_histogram_is_cumulative_and_ends_with_the_total() {
        let durations = Histogram::default();
        durations.record(Duration::ZERO);
        durations.record_many(Duration::from_micros(50), 2);
        durations.record_many(Duration::from_secs(20), 4);
        let mut exposition = Exposition::new();
        exposition.histogram("a_seconds", "Help.", &[(&[("path", "local")], &durations)]);
        exposition.histogram("b_seconds", "Help.", &[(&[], &durations)]);
        let lines = [
            "# TYPE a_seconds histogram",
            "a_seconds_bucket{path=\"local\",le=\"0.000025\"} 1",
            "a_seconds_bucket{path=\"local\",le=\"0.0001\"} 3",
            "a_seconds_bucket{path=\"local\",le=\"15\"} 3",
            "a_seconds_bucket{path=\"local\",le=\"+Inf\"} 7",
            "a_seconds_sum{path=\"local\"} 80.0001",
            "a_seconds_count{path=\"local\"} 7",
            "b_seconds_bucket{le=\"+Inf\"} 7",
            "b_seconds_count 7",
        ];
        assert_contains_lines(exposition, &lines);
    }

    #[test]
    fn declarations_determine_name_help_and_type() {
        let counters = SharedMetrics::default();
        let mut exposition = Exposition::new();
        counters.connections.inc_by(12_345_678_901);
        counters.expose(&mut exposition);
        let process = ProcessReadings {
            start_time_seconds: Duration::from_millis(1_700_000_123_450),
            cpu_seconds: Some(Duration::from_secs(2)),
            ..ProcessReadings::default()
        };
        process.expose(&mut exposition);
        let lines = [
            "# HELP ringpost_connections_total Total number of client connections accepted.",
            "# TYPE ringpost_connections_total counter",
            "ringpost_connections_total 12345678901",
            "# TYPE process_start_time_seconds gauge",
            "process_start_time_seconds 1700000123.45",
            "process_cpu_seconds_total 2",
        ];
        let text = assert_contains_lines(exposition, &lines);
        assert!(
            !text.contains("process_open_fds"),
            "metrics without a value are omitted"
        );
    }
}
