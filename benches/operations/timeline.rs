//! Receipts and refusals over the time of a scenario, as a plot.

use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringpost_testkit::Cluster;
use ringpost_testkit::plot::{self, Series};

use crate::ledger::Ledger;
use crate::metrics::Metrics;

const SECOND: Duration = Duration::from_secs(1);

/// Something that has happened a number of times at about one moment.
type Counted = (Instant, f64);

/// Reads a node's refusals each second. The clients cannot count them, because they repeat a refused message by themselves.
struct Watcher {
    /// Dropping this ends the thread.
    running: mpsc::Sender<()>,
    thread: JoinHandle<Vec<Counted>>,
}

impl Watcher {
    fn start(admin: SocketAddr) -> Self {
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let read = || Some(Metrics::at(admin)?.sum("ringpost_refusals_total"));
            let (mut rejections, mut last) = (Vec::new(), read().unwrap_or(0.0));
            let mut next = Instant::now() + SECOND;
            // Readings keep to the seconds of the plot, so that none of these gets two of them or none.
            while stopped.recv_timeout(next.saturating_duration_since(Instant::now()))
                == Err(RecvTimeoutError::Timeout)
            {
                if let Some(total) = read() {
                    // The counter of a node that was restarted begins again.
                    let new = if total < last { total } else { total - last };
                    rejections.push((next.checked_sub(SECOND / 2).unwrap_or(next), new));
                    last = total;
                }
                next += SECOND;
            }
            rejections
        });
        Self { running, thread }
    }

    fn finish(self) -> Vec<Counted> {
        drop(self.running);
        self.thread.join().expect("the watcher has not panicked")
    }
}

pub struct Timeline {
    pub start: Instant,
    watchers: Vec<Watcher>,
    grey: Vec<Range<Duration>>,
}

impl Timeline {
    pub fn start(cluster: &Cluster) -> Self {
        let nodes = cluster.nodes.iter();
        Self {
            start: Instant::now(),
            watchers: nodes.map(|node| Watcher::start(node.admin)).collect(),
            grey: Vec::new(),
        }
    }

    /// Shades the time from `since` until now, in which the cluster was disturbed. Returns that time.
    pub fn shade(&mut self, since: Instant) -> Range<Instant> {
        let now = Instant::now();
        self.grey.push(since - self.start..now - self.start);
        since..now
    }

    /// Writes the plot up to `end`, with the answers in all `ledgers`. The times of receipts are those of `observed`, which has the title of their panel.
    pub fn draw(self, end: Instant, ledgers: &[&Ledger], observed: (&str, &Ledger), file: &Path) {
        let start = self.start;
        let seconds =
            (0_u32..).map(|second| start + SECOND * second..start + SECOND * (second + 1));
        let seconds: Vec<_> = seconds.take_while(|second| second.end <= end).collect();
        let series = |name: &str, values: Vec<Option<f64>>| Series {
            name: name.to_owned(),
            points: seconds
                .iter()
                .map(|second| second.start - start + SECOND / 2)
                .zip(values)
                .collect(),
            has_dots: false,
        };
        let rate = |name: &str, events: &mut dyn Iterator<Item = Counted>| {
            let mut sums = vec![0.0; seconds.len()];
            for (at, count) in events.filter(|(at, _)| *at >= start) {
                if let Some(sum) = sums.get_mut(seconds.partition_point(|second| second.end <= at))
                {
                    *sum += count;
                }
            }
            series(name, sums.into_iter().map(Some).collect())
        };
        let answers: Vec<_> = ledgers.iter().flat_map(|ledger| ledger.answers()).collect();
        let answered = |is_good: bool| {
            let alike = answers.iter().filter(move |answer| answer.1 == is_good);
            alike.map(|(at, _)| (*at, 1.0))
        };
        let mut rejections = self.watchers.into_iter().flat_map(Watcher::finish);
        let (title, ledger) = observed;
        let summaries: Vec<_> = seconds
            .iter()
            .map(|second| ledger.summary(second))
            .collect();
        let times = |name, percent| {
            let times = summaries
                .iter()
                .map(|sends| Some(1000.0 * sends.percentile(percent)?.as_secs_f64()));
            series(name, times.collect())
        };
        let panels = [
            (
                "Receipts in a second",
                vec![
                    rate("accepted", &mut answered(true)),
                    rate("failed", &mut answered(false)),
                ],
            ),
            (
                "Refusals by the nodes in a second, also of requests that the clients then repeat",
                vec![rate("", &mut rejections)],
            ),
            (title, vec![times("50 %", 50), times("99 %", 99)]),
        ];
        let svg = plot::draw(&panels, &self.grey, end - start);
        fs::write(file, svg).expect("the plot can be written");
    }
}
