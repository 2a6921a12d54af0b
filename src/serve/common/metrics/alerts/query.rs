//! The subset of Prometheus query functions that a node needs to evaluate alert rules locally.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use ringpost_base::metrics::exposition::Exposition;
use ringpost_base::metrics::histogram::BOUNDS;

const MINUTE: Duration = Duration::from_secs(60);

/// Past values of the counters that alert rules have queried.
#[derive(Debug, Default)]
pub(super) struct CounterHistory {
    /// The time elapsed since startup. The wall clock is not used because it can jump.
    pub now: Duration,
    /// The timestamped changes of each series, keyed by series and window length in minutes. The
    /// first entry is the baseline: the last change before the window.
    pub changes: HashMap<(String, u32), VecDeque<(Duration, f64)>>,
}

impl CounterHistory {
    /// Records a counter's current value, and returns its increase over the last `minutes`.
    fn increase(&mut self, series: String, value: f64, minutes: u32) -> f64 {
        let changes = self.changes.entry((series, minutes));
        let changes = changes.or_insert_with(|| [(Duration::ZERO, 0.0)].into());
        if changes.back().is_some_and(|(_, last)| *last < value) {
            changes.push_back((self.now, value));
        }
        let start = self.now.saturating_sub(minutes * MINUTE);
        while changes.get(1).is_some_and(|(at, _)| *at <= start) {
            changes.pop_front();
        }
        value - changes[0].1
    }
}

/// The interface through which alert conditions read metrics.
pub(super) struct Query<'a> {
    pub metrics: &'a Exposition,
    pub history: &'a mut CounterHistory,
}

impl Query<'_> {
    /// Returns the current value of a metric.
    pub fn value(&self, name: &str) -> f64 {
        self.metrics.value(name)
    }

    /// Returns a counter's increase over the last `minutes`.
    pub fn increase(&mut self, name: &str, minutes: u32) -> f64 {
        let value = self.value(name);
        self.history.increase(name.to_owned(), value, minutes)
    }

    /// Returns a counter's per-second rate over the last five minutes.
    pub fn rate(&mut self, name: &str) -> f64 {
        self.increase(name, 5) / (5 * MINUTE).as_secs_f64()
    }

    /// Like [`Self::rate`], but for each bucket of a histogram.
    pub fn bucket_rates(&mut self, name: &str, label: Option<&str>) -> Vec<f64> {
        let counts = self.metrics.buckets(name, label).into_iter().enumerate();
        let rates = counts.map(|(index, count)| {
            let series = format!("{name} {label:?} {index}");
            self.history.increase(series, count, 5) / (5 * MINUTE).as_secs_f64()
        });
        rates.collect()
    }

    /// Returns a lower bound on a histogram's 99th percentile over the last five minutes, in
    /// seconds. This is the highest bucket bound that more than 1% of the observations exceed.
    pub fn p99(&mut self, name: &str, label: Option<&str>) -> f64 {
        let rates = self.bucket_rates(name, label);
        let rate_from = |index: usize| rates[index..].iter().sum::<f64>();
        let index = (0..BOUNDS.len()).rfind(|index| rate_from(index + 1) > 0.01 * rate_from(0));
        index.map_or(0.0, |index| BOUNDS[index])
    }
}
