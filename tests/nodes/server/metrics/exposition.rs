//! A strict parser for the text format of Prometheus.

use std::collections::{BTreeMap, BTreeSet};

/// The metrics of one scrape.
#[derive(Debug, Default)]
pub struct Exposition {
    pub families: BTreeMap<String, Family>,
    /// Values by name and labels. The labels are as in the text.
    samples: BTreeMap<(String, String), f64>,
}

#[derive(Debug)]
pub struct Family {
    pub kind: String,
    pub help: String,
}

impl Exposition {
    /// # Panics
    /// If Prometheus would refuse the text, or the text breaks a convention.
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
                let fits = match suffix {
                    "" => !is_histogram,
                    "_bucket" | "_sum" | "_count" => is_histogram,
                    _ => false,
                };
                assert!(fits, "{line}");
                let value = value.parse().expect("a value is a number");
                let series = (name.to_owned(), labels.to_owned());
                let before = all.samples.insert(series, value);
                assert!(before.is_none(), "repeated sample: {line}");
            }
        }
        all.check_histograms();
        all
    }

    /// Returns the names of all samples.
    pub fn names(&self) -> BTreeSet<&str> {
        self.samples.keys().map(|(name, _)| &**name).collect()
    }

    /// Returns the sample without labels.
    #[track_caller]
    pub fn value(&self, name: &str) -> f64 {
        self.labelled(name, &[])
    }

    /// Returns the sample with these labels, which must be in the order of the text.
    #[track_caller]
    pub fn labelled(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{value}\""))
            .collect();
        let series = (name.to_owned(), labels.join(","));
        let value = self.samples.get(&series);
        *value.unwrap_or_else(|| panic!("no {series:?} in {:?}", self.samples))
    }

    /// Asserts for each histogram that counts grow with their bounds, that the last bucket has no bound and the total
    /// count, and that the sum fits the buckets.
    fn check_histograms(&self) {
        let histograms = self.families.iter().filter(|(_, f)| f.kind == "histogram");
        for (name, _) in histograms {
            let mut series: BTreeMap<&str, Vec<(f64, f64)>> = BTreeMap::new();
            let bucket = format!("{name}_bucket");
            for ((_, labels), count) in self.samples.iter().filter(|((n, _), _)| *n == bucket) {
                let (own, bound) = labels.rsplit_once("le=\"").expect("a bucket has a bound");
                let bound = bound.trim_end_matches('"');
                let bound = bound
                    .replace("+Inf", "inf")
                    .parse()
                    .expect("a bound is a number");
                let own = own.trim_end_matches(',');
                series.entry(own).or_default().push((bound, *count));
            }
            assert!(!series.is_empty(), "{name}");
            for (own, mut buckets) in series {
                buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
                assert!(buckets.is_sorted_by(|a, b| a.1 <= b.1), "{name} {own}");
                let last = *buckets.last().expect("a histogram has buckets");
                assert!(last.0.is_infinite(), "{name} {own}");
                let of = |suffix| self.samples[&(format!("{name}{suffix}"), own.to_owned())];
                assert!((last.1 - of("_count")).abs() < 1e-9, "{name} {own}");
                let sum = of("_sum");
                // If all values are below the largest finite bound, the sum has a maximum.
                let finite = buckets.iter().rev().find(|(bound, _)| bound.is_finite());
                let most = finite.expect("a histogram has a finite bound");
                let within = (last.1 - most.1).abs() > 1e-9 || sum <= most.0 * last.1;
                assert!(sum >= 0.0 && within, "{name} {own}: {sum}");
            }
        }
    }
}
