//! Watches the counts of the archive's other writers. No database and no clock.
//!
//! Each writer has a count of its events in the database, which falls if the database loses commits. The writer then writes
//! them again from its `WriteLog`. But that log is in memory, and a node often dies together with the database. So each node
//! remembers the counts of all writers, also over a restart. If a count falls and its writer does not restore it, the other
//! nodes record a gap.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_chat::Millis;
use serde::{Deserialize, Serialize};

use super::rows::GapRow;

/// Number of writers that are watched: those that have written last.
pub(super) const WRITERS_MAX: usize = 128;
/// Time without progress after which a writer that is no live member is given up. A node that starts needs it to meet the others.
const DEAD_WRITER_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a live one. Its connection may hang in the old server for a while.
const LIVE_WRITER_TIMEOUT: Duration = Duration::from_secs(60);

/// A row of `ringpost_writers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WriterRow {
    pub writer: String,
    pub events: u64,
    /// When the oldest event of its first batch happened.
    pub first_ms: Millis,
    /// The same for its last batch.
    pub last_ms: Millis,
}

/// A writer whose count is lower than it was.
#[derive(Debug, Clone, Copy)]
struct Behind {
    /// Its count, and since when it has that.
    events: u64,
    since: Duration,
    /// The wall clock when the count was first seen to be too low.
    noticed_ms: Millis,
}

/// The result of [`CountMonitor::observe`].
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The count of a writer has just fallen.
    pub has_rolled_back: bool,
    /// What nobody will write again.
    pub gaps: Vec<GapRow>,
}

/// What a node has seen of the writers.
#[derive(Debug, Default)]
pub(super) struct CountMonitor {
    /// The rows with the highest counts, by writer.
    seen: BTreeMap<String, WriterRow>,
    behind: BTreeMap<String, Behind>,
}

impl CountMonitor {
    /// Goes on from the [`Self::rows`] of an earlier process.
    pub fn new(rows: Vec<WriterRow>) -> Self {
        let by_writer = rows.into_iter().map(|row| (row.writer.clone(), row));
        Self {
            seen: by_writer.collect(),
            behind: BTreeMap::new(),
        }
    }

    /// Returns the rows as they have to be at least.
    pub fn rows(&self) -> impl Iterator<Item = &WriterRow> {
        self.seen.values()
    }

    /// Takes the present rows, the last written first. They include those of [`Self::rows`] that the database has. `own` is not
    /// judged, because it has its own log. `now` is the time since the start of the node.
    pub fn observe(
        &mut self,
        now: Duration,
        unix_ms: Millis,
        rows: &[WriterRow],
        own: &str,
        is_live: impl Fn(&str) -> bool,
    ) -> Observed {
        let latest = rows.iter().take(WRITERS_MAX).cloned().collect();
        let earlier = std::mem::replace(self, Self::new(latest));
        let mut observed = Observed::default();
        for (writer, seen) in earlier.seen {
            let found = rows.iter().find(|row| row.writer == writer);
            let events = found.map_or(0, |row| row.events);
            if events >= seen.events {
                continue;
            }
            let known = earlier.behind.get(&writer);
            observed.has_rolled_back |= known.is_none() && writer != own;
            let behind = Behind {
                events,
                since: known
                    .filter(|known| known.events == events)
                    .map_or(now, |old| old.since),
                noticed_ms: known.map_or(unix_ms, |known| known.noticed_ms),
            };
            let timeout = if is_live(&writer) {
                LIVE_WRITER_TIMEOUT
            } else {
                DEAD_WRITER_TIMEOUT
            };
            if writer == own || now < behind.since + timeout {
                self.behind.insert(writer.clone(), behind);
                self.seen.insert(writer, seen);
                continue;
            }
            observed.gaps.push(GapRow {
                // The same for all nodes, so that there is one row.
                id: format!("{writer}:{events}"),
                stream: None,
                count: seen.events - events,
                first_ts: found.map_or(seen.first_ms, |row| row.last_ms),
                last_ts: behind.noticed_ms,
            });
        }
        observed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(writer: &str, events: u64) -> WriterRow {
        WriterRow {
            writer: writer.to_owned(),
            events,
            first_ms: 1,
            last_ms: events,
        }
    }

    /// Returns whether the database has just gone back, and the counts of the gaps.
    fn observe(monitor: &mut CountMonitor, seconds: u64, rows: &[WriterRow]) -> (bool, Vec<u64>) {
        let now = Duration::from_secs(seconds);
        let observed = monitor.observe(now, seconds * 1000, rows, "own", |writer| writer == "live");
        let counts = observed.gaps.iter().map(|gap| gap.count);
        (observed.has_rolled_back, counts.collect())
    }

    #[test]
    fn records_one_gap_for_a_dead_writers_lost_events() {
        let mut monitor =
            CountMonitor::new(vec![row("dead", 30), row("rowless", 4), row("own", 9)]);
        let rows = [row("dead", 10)];
        assert_eq!(observe(&mut monitor, 0, &rows), (true, vec![]));
        assert_eq!(observe(&mut monitor, 5, &rows), (false, vec![20, 4]));
        assert_eq!(observe(&mut monitor, 500, &rows), (false, vec![]));
    }

    #[test]
    fn waits_for_a_live_writer_while_it_makes_progress() {
        let mut monitor = CountMonitor::new(vec![row("live", 30)]);
        for (seconds, events) in [(0, 10), (50, 10), (55, 20), (110, 20), (112, 30), (500, 30)] {
            let observed = observe(&mut monitor, seconds, &[row("live", events)]);
            assert_eq!(observed, (seconds == 0, vec![]), "{seconds}");
        }
        observe(&mut monitor, 600, &[row("live", 25)]);
        assert_eq!(observe(&mut monitor, 660, &[row("live", 25)]).1, [5]);
    }

    #[test]
    fn only_the_latest_writers_are_watched() {
        let rows: Vec<_> = (0..1000).map(|name| row(&name.to_string(), 1)).collect();
        let mut monitor = CountMonitor::default();
        observe(&mut monitor, 0, &rows);
        assert_eq!(monitor.rows().count(), WRITERS_MAX);
    }
}
