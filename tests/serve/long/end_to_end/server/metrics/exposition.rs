//! A strict parser for the Prometheus text exposition format.

use std::collections::{BTreeMap, BTreeSet};

/// The result of one scrape.
#[derive(Debug, Default)]
pub struct Exposition {
    pub families: BTreeMap<String, Family>,
    /// Sample values, keyed by metric name and raw label string.
    samples: BTreeMap<(String, String), f64>,
}

#[derive(Debug)]
pub struct Family {
    pub kind: String,
    pub help: String,
}

impl Exposition {
    /// Parses a scrape.
    ///
    /// # Panics
    /// Panics if Prometheus would reject `text`, or if it violates a convention of the format.
    #[track_caller]
    pub fn parse(text: &str) -> Self {
        assert!(text.ends_with('\n'), "the last line has no line break");
        let mut all = Self::default();
        let mut current: Option<(String, String)> = None;
        for line in text.lines() {
            if let Some(line) = line.strip_prefix("# HELP ") {
                let (name, help) = line.split_once(' ').expect("HELP has a text");
                current = Some((name.to_owned(), help.to_owned()));
            } else if let Some(line) = line.strip_prefix("# TYPE ") {
                let (name, kind) = line.split_once(' ').expect("TYPE has a type");
                let (named, help) = current.clone().expect("HELP before TYPE");
                assert_eq!(named, name);
                let kind = kind.to_owned();
                let before = all.families.insert(named, Family { kind, help });
                assert!(before.is_none(), "{name} is declared twice");
            } else {
                let (series, value) = line.rsplit_once(' ').expect("a sample has a value");
                let (name, labels) = match series.split_once('{') {
                    Some((name, labels)) => {
                        (name, labels.strip_suffix('}').expect("labels end with }"))
                    }
                    None => (series, ""),
                };
                let family = &current.as_ref().expect("HELP before samples").0;
                let suffix = name
                    .strip_prefix(&**family)
                    .expect("a sample belongs to the last family");
                let is_histogram = all.families[family].kind == "histogram";
                let is_valid = match suffix {
                    "" => !is_histogram,
                    "_bucket" | "_sum" | "_count" => is_histogram,
                    _ => false,
                };
                assert!(is_valid, "{line}");
                let value = value.parse().expect("a value is a number");
                let series = (name.to_owned(), labels.to_owned());
                let before = all.samples.insert(series, value);
                assert!(before.is_none(), "duplicate sample: {line}");
            }
        }
        all.check_histograms();
        all
    }

    /// Returns the names of all samples.
    pub fn names(&self) -> BTreeSet<&str> {
        self.samples.keys().map(|(name, _)| &**name).collect()
    }

    /// Returns the value of an unlabeled sample.
    #[track_caller]
    pub fn value(&self, name: &str) -> f64 {
        self.labeled(name, &[])
    }

    /// Returns the value of the sample with `labels`, which must be in exposition order.
    #[track_caller]
    pub fn labeled(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{value}\""))
            .collect();
        let series = (name.to_owned(), labels.join(","));
        let value = self.samples.get(&series);
        *value.unwrap_or_else(|| panic!("no {series:?} in {:?}", self.samples))
    }

    /// Asserts that every histogram is consistent: bucket counts are cumulative, the `+Inf` bucket
    /// equals the total count, and the sum is plausible for the buckets.
    fn check_histograms(&self) {
        let histograms = self.families.iter().filter(|(_, f)| f.kind == "histogram");
        for (name, _) in histograms {
            let mut series: BTreeMap<&str, Vec<(f64, f64)>> = BTreeMap::new();
            let bucket = format!("{name}_bucket");
            for ((_, labels), count) in self.samples.iter().filter(|((n, _), _)| *n == bucket) {
                let (other_labels, bound) =
                    labels.rsplit_once("le=\"").expect("a bucket has a bound");
                let bound = bound.trim_end_matches('"');
                let bound = bound
                    .replace("+Inf", "inf")
                    .parse()
                    .expect("a bound is a number");
                let other_labels = other_labels.trim_end_matches(',');
                series
                    .entry(other_labels)
                    .or_default()
                    .push((bound, *count));
            }
            assert!(!series.is_empty(), "{name}");
            for (other_labels, mut buckets) in series {
                buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
                assert!(
                    buckets.is_sorted_by(|a, b| a.1 <= b.1),
                    "{name} {other_labels}"
                );
                let last = *buckets.last().expect("a histogram has buckets");
                assert!(last.0.is_infinite(), "{name} {other_labels}");
                let sample =
                    |suffix| self.samples[&(format!("{name}{suffix}"), other_labels.to_owned())];
                assert!(
                    (last.1 - sample("_count")).abs() < 1e-9,
                    "{name} {other_labels}"
                );
                let sum = sample("_sum");
                // If every observation falls in a finite bucket, the largest finite bound caps the
                // sum.
                let finite = buckets.iter().rev().find(|(bound, _)| bound.is_finite());
                let largest = finite.expect("a histogram has a finite bound");
                let is_plausible = (last.1 - largest.1).abs() > 1e-9 || sum <= largest.0 * last.1;
                assert!(sum >= 0.0 && is_plausible, "{name} {other_labels}: {sum}");
            }
        }
    }
}
