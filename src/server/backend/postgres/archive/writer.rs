//! Writes the feed into the archive, and repairs the archive if the database has lost commits.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_base::id::StreamKey;
use ringpost_base::util::json;
use ringpost_chat::{Consumer, EventKind, FeedEvent, Key, Version};
use ringpost_cluster::ring::view::MemberState;
use ringpost_messaging::feed::{Health, QueueConfig, Response};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::count_monitor::{CountMonitor, WriterRow};
use super::rows::{Batch, GapRow};
use super::tables::{self, Survey};
use super::write_log::{Missing, WriteLog};
use super::{Archive, INCOMPLETE};
use crate::backend::postgres::connection::DatabaseError;
use crate::backend::postgres::process_name;
use crate::router::{FeedReader, TICK};
use crate::runtime::saved::Saved;
use crate::runtime::supervisor::propagate_panic;

/// A batch is one transaction.
const QUEUE: QueueConfig = QueueConfig {
    batch_events_max: 1000,
    batch_bytes_max: 2 * 1024 * 1024,
    pause_max: Duration::from_secs(2),
    ..QueueConfig::DEFAULT
};
/// Time that an event which must not be given up waits after the database has refused it.
const REJECTED_BACKOFF: Duration = Duration::from_millis(100);
/// Interval at which a node compares the counts of the writers with those that it has seen.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Writes the feed. `saved` holds the counts of the writers over a restart. Never returns.
pub(super) async fn run(archive: &Archive, saved: Option<Arc<dyn Saved>>) {
    let mut rows = Vec::new();
    if let Some(saved) = saved.clone()
        && let Ok(Some(content)) = propagate_panic(spawn_blocking(move || saved.load()).await)
    {
        rows = serde_json::from_slice(&content).unwrap_or_default();
    }
    let (seen, mut changes) = watch::channel(rows.clone());
    // Saving runs concurrently, because the writer must not wait for a disk.
    let save = async {
        while let Some(saved) = saved.clone()
            && changes.changed().await.is_ok()
        {
            let content = json::to_vec(&*changes.borrow_and_update());
            _ = propagate_panic(spawn_blocking(move || saved.save(&content)).await);
        }
    };
    let writer = Writer {
        archive,
        log: WriteLog::default(),
        monitor: CountMonitor::new(rows),
        seen,
        table: None,
        first_ms: None,
    };
    tokio::join!(writer.write_feed(), save);
}

struct Writer<'a> {
    archive: &'a Archive,
    log: WriteLog,
    monitor: CountMonitor,
    /// The rows of the monitor, for the disk.
    seen: watch::Sender<Vec<WriterRow>>,
    /// The object id that `ringpost_messages` had at the last survey.
    table: Option<u32>,
    /// When the oldest event of the first batch happened.
    first_ms: Option<u64>,
}

impl Writer<'_> {
    async fn write_feed(mut self) {
        let router = &self.archive.router;
        let mut reader = FeedReader::new(Arc::clone(router), Consumer::Archive, 0, 1, QUEUE);
        let mut health = Health::default();
        let mut next_survey = Instant::now();
        // Only a write ends an outage, because a read-only database still answers surveys. A refused row is no outage, because
        // other rows are still written.
        let mut is_in_outage = false;
        loop {
            if Instant::now() >= next_survey {
                if let Err(error) = self.survey_and_repair().await {
                    self.archive.report(&error);
                    is_in_outage = true;
                    sleep(SURVEY_INTERVAL).await;
                    continue;
                }
                next_survey = Instant::now() + SURVEY_INTERVAL;
            }
            let Ok(events) = timeout_at(next_survey, reader.batch()).await else {
                continue;
            };
            let next = Instant::now() + TICK;
            let response = match self.write(&events, &[], events.len() as u64).await {
                Ok(count) => {
                    self.log.add(router.unix_ms(), &events, count);
                    self.publish_count();
                    if std::mem::take(&mut is_in_outage) {
                        tracing::info!(node = %router.me(), "archive writes have resumed");
                    }
                    Response::Accepted
                }
                Err(error) => {
                    self.archive.report(&error);
                    response_to(&error, &events)
                }
            };
            if response == Response::Unreachable {
                is_in_outage = true;
                next_survey = Instant::now();
            }
            let sent = reader.settle(response, &mut health, rand::random()).sent;
            router.counters().archive_written.inc_by(sent as u64);
            // A transaction costs as much as dozens of rows, so a writer that has caught up lets some events gather.
            if reader.is_idle() && sent < QUEUE.batch_events_max {
                sleep_until(next).await;
            }
        }
    }

    /// Tells the readers what the archive has to have.
    fn publish_count(&self) {
        let count = if self.log.is_repairing() {
            INCOMPLETE
        } else {
            self.log.count()
        };
        self.archive.expected_count.store(count, Ordering::Release);
    }

    /// Commits events and gaps, unless the database has gone back. Adds `count` to this writer's count, and returns the sum.
    async fn write(
        &mut self,
        events: &[Arc<FeedEvent>],
        gaps: &[GapRow],
        count: u64,
    ) -> Result<u64, DatabaseError> {
        let Archive {
            router,
            writers,
            name,
            ..
        } = self.archive;
        let dedupe_ms = router.config.streams.ids_ms;
        let now_ms = router.unix_ms();
        let times = events.iter().map(|event| event.at.unix_ms());
        let last_ms = times
            .chain(gaps.iter().map(|gap| gap.first_ts))
            .min()
            .unwrap_or(now_ms);
        let progress = WriterRow {
            writer: name.clone(),
            events: count,
            first_ms: *self.first_ms.get_or_insert(last_ms),
            last_ms,
        };
        let condition = tables::expecting(name, self.log.count());
        let database = writers.get_if(condition).await?;
        let mut batch = Batch::new(events, gaps, dedupe_ms, Version(0));
        let mut written = tables::write(&database, &batch, dedupe_ms, &progress).await;
        // A partition for the future will come, but one that the operator has dropped will not.
        if let Err(error) = &written
            && error.is_missing_partition()
            && let Some(oldest) = tables::oldest_partition(&database).await?
            && oldest <= Version::at_ms(now_ms)
        {
            batch = Batch::new(events, gaps, dedupe_ms, oldest);
            if batch.too_old > 0 {
                self.archive.report(error);
                written = tables::write(&database, &batch, dedupe_ms, &progress).await;
            }
        }
        let count = written?;
        database.release();
        router.counters().feed_dropped.inc_by(batch.too_old);
        if events
            .iter()
            .any(|event| matches!(event.kind, EventKind::Removed { .. }))
        {
            self.archive.removed.notify_one();
        }
        Ok(count)
    }

    async fn survey_and_repair(&mut self) -> Result<(), DatabaseError> {
        let archive = self.archive;
        let router = &self.archive.router;
        let watched = self.monitor.rows().map(|row| row.writer.as_str());
        let watched = watched.chain([archive.name.as_str()]).collect();
        let survey = tables::survey(&archive.writers, watched).await?;
        let own = self.compare_own(&survey).await?;
        let is_live = |writer: &str| {
            let topology = router.topology();
            topology.view.members.iter().any(|member| {
                member.state != MemberState::Down
                    && process_name(&member.id, member.generation) == writer
            })
        };
        let now = router.clock().since_start();
        let unix_ms = router.unix_ms();
        let observed = self
            .monitor
            .observe(now, unix_ms, &survey.writers, &archive.name, is_live);
        if own.is_some() || observed.has_rolled_back {
            let events = own.map_or(0, |missing| missing.requeued);
            router.counters().archive_setbacks.inc();
            router.counters().postgres_errors.inc();
            tracing::warn!(node = %router.me(), events,
                "PostgreSQL was rolled back or the archive table was replaced; rewriting recently \
                 archived events");
            self.log.requeue(self.erasures());
        }
        for gap in observed.gaps {
            self.record_gap(gap);
        }
        self.publish_count();
        self.repair().await?;
        self.log.evict_old(router.unix_ms());
        // Only now, because a restart forgets the gaps that are not written yet.
        let rows: Vec<_> = self.monitor.rows().cloned().collect();
        if rows != *self.seen.borrow() {
            self.seen.send_replace(rows);
        }
        Ok(())
    }

    /// Queues what the database lacks of this process. Returns `None` if it lacks nothing.
    async fn compare_own(&mut self, survey: &Survey) -> Result<Option<Missing>, DatabaseError> {
        let Archive { writers, name, .. } = self.archive;
        let mut row = survey.writers.iter().find(|row| row.writer == *name);
        let written = self.log.count();
        let evicted_ms = self.log.evicted_ms();
        let is_complete = row.map_or(0, |row| row.events) >= written;
        let is_replaced = self.table.is_some_and(|table| table != survey.table);
        // A new table is mostly a copy, which may lack the last rows. Otherwise it has none of them.
        let is_copy =
            is_complete && is_replaced && tables::has_rows_until(writers, evicted_ms).await?;
        self.table = Some(survey.table);
        if is_complete && !is_replaced {
            return Ok(None);
        } else if is_complete && !is_copy {
            row = None;
        }
        let count = row.map_or(0, |row| row.events);
        let missing = if is_copy {
            self.log.requeue_all()
        } else {
            self.log.roll_back(count)
        };
        if missing.evicted > 0 {
            let first_ms = row.map(|row| row.last_ms).or(self.first_ms);
            self.record_gap(GapRow {
                id: format!("{name}:{count}-{written}"),
                stream: None,
                count: missing.evicted,
                first_ts: first_ms.unwrap_or_default().min(evicted_ms),
                last_ts: evicted_ms,
            });
        }
        Ok(Some(missing))
    }

    /// Returns the erasures of users that the cluster remembers. The node that has archived one may be gone with its log,
    /// and this node must not bring that user's messages back.
    fn erasures(&self) -> Vec<Arc<FeedEvent>> {
        let events = self
            .archive
            .router
            .removals
            .tombstones()
            .into_iter()
            .map(|tombstone| FeedEvent {
                stream: StreamKey::Inbox(tombstone.sender),
                at: tombstone.version,
                kind: EventKind::Removed {
                    key: Key::Sent,
                    version: tombstone.version,
                },
            });
        events.map(Arc::new).collect()
    }

    fn record_gap(&mut self, gap: GapRow) {
        let router = &self.archive.router;
        router.counters().feed_dropped.inc_by(gap.count);
        tracing::error!(node = %router.me(), id = %gap.id, events = gap.count,
            "the archive lost events that no node can rewrite; see ringpost_gaps for their times");
        self.log.add_gap(gap);
    }

    /// Writes all that the log has queued. The feed waits meanwhile.
    async fn repair(&mut self) -> Result<(), DatabaseError> {
        let router = &self.archive.router;
        let mut events_max = QUEUE.batch_events_max;
        while let Some(repair) = self.log.next_repair(events_max, QUEUE.batch_bytes_max) {
            let written = self.write(&repair.events, &repair.gaps, repair.count).await;
            match (written, repair.events.as_slice()) {
                (Ok(count), _) => {
                    self.log.repaired(router.unix_ms(), &repair, count);
                    events_max = QUEUE.batch_events_max.min(events_max * 2);
                }
                // The table may have a constraint that it did not have the first time. A refused delete or removal has to
                // wait, or the messages behind it would bring back the text.
                (Err(error), [event]) if error.is_data_error() && event.is_expendable() => {
                    self.archive.report(&error);
                    router.counters().feed_dropped.inc();
                    let gap = GapRow::in_place_of(event, router.config.streams.ids_ms);
                    self.log.drop_first(gap);
                }
                // The removals at the front must not wait for the partition of a message behind them.
                (Err(error), [_, _, ..])
                    if error.is_data_error() || error.is_missing_partition() =>
                {
                    events_max = repair.events.len() / 2;
                }
                (Err(error), _) => return Err(error),
            }
            self.publish_count();
        }
        Ok(())
    }
}

/// Returns what a failed batch means for its events.
fn response_to(error: &DatabaseError, events: &[Arc<FeedEvent>]) -> Response {
    if error.is_missing_partition() {
        // Only the streams with such rows wait, so removals go on.
        Response::Retry(REJECTED_BACKOFF)
    } else if !error.is_data_error() {
        Response::Unreachable
    } else if events.iter().all(|event| event.is_expendable()) {
        Response::Rejected
    } else {
        Response::Retry(REJECTED_BACKOFF)
    }
}
