//! The few functions of Prometheus that a node needs to evaluate alerts on its own metrics.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use crate::metrics::exposition::Exposition;
use crate::metrics::histogram::BOUNDS;

const MINUTE: Duration = Duration::from_secs(60);

/// Earlier values of the counters that the rules ask for.
#[derive(Debug, Default)]
pub(super) struct Past {
    /// Time since the start. The wall clock might jump.
    pub now: Duration,
    /// By series and window: each change within the window with its time, after the last one before the window.
    pub changes: HashMap<(String, u32), VecDeque<(Duration, f64)>>,
}

impl Past {
    /// Remembers a counter's value, and returns its increase within the last `minutes`.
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

/// What a condition can ask about the metrics.
pub(super) struct Query<'a> {
    pub metrics: &'a Exposition,
    pub past: &'a mut Past,
}

impl Query<'_> {
    /// Returns the current value of a metric.
    pub fn value(&self, name: &str) -> f64 {
        self.metrics.value(name)
    }

    /// Returns the increase of a counter within the last `minutes`.
    pub fn increase(&mut self, name: &str, minutes: u32) -> f64 {
        let value = self.value(name);
        self.past.increase(name.to_owned(), value, minutes)
    }

    /// Returns the increase per second over the last five minutes.
    pub fn rate(&mut self, name: &str) -> f64 {
        self.increase(name, 5) / (5 * MINUTE).as_secs_f64()
    }

    /// Like [`Self::rate`], for each bucket of a histogram.
    pub fn bucket_rates(&mut self, name: &str, label: Option<&str>) -> Vec<f64> {
        let counts = self.metrics.buckets(name, label).into_iter().enumerate();
        let rates = counts.map(|(index, count)| {
            let series = format!("{name} {label:?} {index}");
            self.past.increase(series, count, 5) / (5 * MINUTE).as_secs_f64()
        });
        rates.collect()
    }

    /// Returns the highest bound that more than 1 % of the durations of the last five minutes exceed, in seconds.
    pub fn slowest_percent(&mut self, name: &str, label: Option<&str>) -> f64 {
        let rates = self.bucket_rates(name, label);
        let from = |index: usize| rates[index..].iter().sum::<f64>();
        let index = (0..BOUNDS.len()).rfind(|index| from(index + 1) > 0.01 * from(0));
        index.map_or(0.0, |index| BOUNDS[index])
    }
}
