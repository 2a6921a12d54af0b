//! Writes the feed to the database, syncs partitions, and repairs a database that was rolled back.
//!
//! One task does all of this in turn, so none of the steps can race with another on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_chat::features::archive_sync;
use ringpost_chat::features::import::Term;
use ringpost_chat::{Consumer, FeedEvent, Sequence};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_engine::router::{FeedReader, TICK};
use ringpost_messaging::feed::{Health, QueueConfig, Response};
use ringpost_net::runtime::random;
use tokio::time::{Instant, sleep, sleep_until};

use super::batch::{Advance, Batch, Logged};
use super::shared::{ImportWrite, Shared};
use super::store::{ArchiveError, ArchiveResult, Survey};
use super::write_log::{Link, WriteLog};

const QUEUE: QueueConfig = QueueConfig {
    batch_events_max: 1000,
    batch_bytes_max: 2 * 1024 * 1024,
    pause_max: Duration::from_secs(2),
    ..QueueConfig::DEFAULT
};
/// A transaction costs as much as dozens of rows, so a writer that has caught up lets events
/// accumulate for this long.
const LINGER: Duration = Duration::from_millis(250);
/// Delay before an event that the database has rejected is retried.
const REJECTED_BACKOFF: Duration = Duration::from_millis(100);
/// Interval at which a node compares the database's sequences with its own.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// A fence covers at most one in this many of the cluster's partitions. With a million
/// conversations, it returns 64,000 names.
const FENCE_FRACTION: usize = 16;

/// Runs the writer. Never returns.
pub(super) async fn run(shared: &Shared) {
    let mut writer = Writer {
        shared,
        reader: FeedReader::new(Arc::clone(shared.router()), Consumer::Archive, 0, 1, QUEUE),
        health: Health::default(),
        log: WriteLog::default(),
        messages_table: None,
        behind: BTreeSet::new(),
        lacking: BTreeMap::new(),
        is_draining: false,
        is_in_outage: false,
        next_survey: Instant::now(),
        next_write: Instant::now(),
    };
    loop {
        shared.ownership.acquired().await;
        if let Err(error) = writer.step().await {
            shared.report(&error);
            shared.set_available(false);
            writer.is_in_outage = true;
            sleep(SURVEY_INTERVAL / 2).await;
            writer.next_survey = Instant::now();
        }
    }
}

struct Writer<'a> {
    shared: &'a Shared,
    reader: FeedReader,
    health: Health,
    log: WriteLog,
    /// See [`Survey::messages_table`].
    messages_table: Option<u64>,
    /// The partitions of this node that the last survey found to be behind.
    behind: BTreeSet<PartitionId>,
    /// The partitions that still lacked writes after the last survey, each with its sequence.
    lacking: BTreeMap<PartitionId, Sequence>,
    /// Whether the last step wrote a batch, and left more to write.
    is_draining: bool,
    /// Only a write ends an outage, because a read-only database still responds to surveys.
    is_in_outage: bool,
    next_survey: Instant,
    /// Until this time, only urgent events are written.
    next_write: Instant,
}

impl Writer<'_> {
    async fn step(&mut self) -> ArchiveResult<()> {
        if Instant::now() >= self.next_survey {
            self.survey().await?;
            self.next_survey = Instant::now() + SURVEY_INTERVAL;
            self.shared.surveyed.notify_waiters();
            // The failed events may have moved to another owner.
            self.shared
                .is_write_failing
                .fetch_and(!self.reader.is_idle(), Ordering::Relaxed);
        }
        let has_more_to_sync = self.sync().await?;
        self.shared.set_available(true);
        self.is_draining = false;
        let import = locked(&self.shared.import_write).take();
        if let Some((write, result)) = import {
            _ = result.send(self.write_import(&write).await);
        }

        let until = if has_more_to_sync {
            Instant::now() + TICK / 10
        } else {
            self.next_survey
        };
        let batch = async {
            self.shared.port.linger(self.next_write.into_std()).await;
            self.reader.batch().await
        };
        let events = tokio::select! {
            biased;
            events = batch => events,
            () = self.shared.port.opened() => return Ok(()),
            () = self.shared.sync_wanted.notified() => return Ok(()),
            () = sleep_until(until) => return Ok(()),
        };
        let started = Instant::now();
        let sent = self.write(events).await;
        self.is_draining = sent > 0 && !self.reader.is_idle();
        let has_caught_up = self.reader.is_idle() && sent < QUEUE.batch_events_max;
        self.next_write = if has_caught_up && !has_more_to_sync {
            started + LINGER
        } else {
            started
        };
        Ok(())
    }

    fn batch(&self, partitions: Vec<Advance>, events: &[Logged]) -> Batch {
        Batch::new(
            partitions,
            events,
            self.shared.router().config.streams.ids_ms,
        )
    }

    /// Writes the reader's batch and settles it. Returns the number of events written.
    async fn write(&mut self, events: Vec<Arc<FeedEvent>>) -> usize {
        let router = self.shared.router();
        let view = Arc::clone(&router.topology().view);
        let logged = |(event, offset): (Arc<FeedEvent>, _)| Logged {
            partition: view.partition(event.stream.as_str()),
            offset,
            event,
        };
        let events: Vec<_> = events
            .into_iter()
            .zip(self.reader.offsets())
            .map(logged)
            .collect();

        let committed = self.commit(&events, &ImportWrite::default()).await;
        let is_failing = committed
            .as_ref()
            .is_err_and(|error| !matches!(error, ArchiveError::Mismatch | ArchiveError::Locked));
        self.shared
            .is_write_failing
            .store(is_failing, Ordering::Relaxed);
        let sequences = match committed {
            Ok(sequences) => sequences,
            Err(error) => {
                let response = response_to(&error);
                if response == Response::Unreachable {
                    self.next_survey = Instant::now();
                }
                if error != ArchiveError::Mismatch {
                    self.shared.report(&error);
                    self.is_in_outage |= response == Response::Unreachable;
                }
                self.reader
                    .settle(response, &mut self.health, random::within(0..=u32::MAX));
                return 0;
            }
        };
        if std::mem::take(&mut self.is_in_outage) {
            tracing::info!(node = %router.me(), "archive writes have resumed");
        }
        let settled = self
            .reader
            .accept_with(&mut self.health, |tx, stream, offsets| {
                archive_sync::acknowledge(
                    tx,
                    stream,
                    offsets,
                    sequences[&view.partition(stream.as_str())],
                );
            });
        router
            .counters()
            .archive_written
            .inc_by(settled.sent as u64);
        self.shared.progress.notify_waiters();
        settled.sent
    }

    /// Commits an import's transaction, and has its partitions record their new sequences.
    async fn write_import(&mut self, write: &ImportWrite) -> ArchiveResult<()> {
        let port = &self.shared.port;
        let mut terms = write.terms.iter();
        if terms.any(|(_, partition, term)| port.read(*partition, Term::of) != Some(*term)) {
            return Err(ArchiveError::Mismatch);
        }
        let sequences = self.commit(&write.events, write).await?;
        for (room, partition, _) in &write.terms {
            let stream = StreamKey::Room(room.clone());
            port.write(*partition, |tx| {
                archive_sync::acknowledge(tx, &stream, Vec::new(), sequences[partition]);
            });
        }
        Ok(())
    }

    /// Commits events, and returns the new sequence of each of their partitions.
    async fn commit(
        &mut self,
        events: &[Logged],
        import: &ImportWrite,
    ) -> ArchiveResult<BTreeMap<PartitionId, Sequence>> {
        let mut by_partition = BTreeMap::<_, Vec<Logged>>::new();
        by_partition.extend(
            import
                .terms
                .iter()
                .map(|(_, partition, _)| (*partition, Vec::new())),
        );
        for logged in events {
            by_partition
                .entry(logged.partition)
                .or_default()
                .push(logged.clone());
        }
        let advance = |(&partition, events): (&PartitionId, &Vec<Logged>)| {
            let (from, fencing_token) = self
                .shared
                .port
                .read(partition, |view| {
                    Some((
                        archive_sync::expected(view)?,
                        archive_sync::fencing_token(view),
                    ))
                })
                .ok_or(ArchiveError::Mismatch)?;
            let last_offset = events.iter().map(|logged| logged.offset).max().unwrap_or(0);
            Ok(Advance {
                partition,
                from,
                to: None,
                fencing_token,
                last_offset,
            })
        };
        let advances = by_partition
            .iter()
            .map(advance)
            .collect::<ArchiveResult<_>>()?;
        let batch = Batch {
            discarded: import.discarded.clone(),
            is_exact: import.is_exact,
            ..self.batch(advances, events)
        };
        let written = self.shared.store.write(&batch).await?;

        let router = self.shared.router();
        router.counters().feed_dropped.inc_by(written.too_old);
        if !batch.removals.is_empty() || !batch.erased_users.is_empty() {
            self.shared.removed.notify_one();
        }
        let view = Arc::clone(&router.topology().view);
        let mut sequences = BTreeMap::new();
        for ((advance, to), events) in batch
            .partitions
            .iter()
            .zip(written.sequences)
            .zip(by_partition.into_values())
        {
            let is_own = |room: &&RoomName| view.partition(room.as_str()) == advance.partition;
            let link = Link {
                discarded: batch.discarded.iter().filter(is_own).cloned().collect(),
                partition: advance.partition,
                from: advance.from,
                to,
                fencing_token: advance.fencing_token,
                events,
            };
            self.log.add(router.unix_ms(), link);
            sequences.insert(advance.partition, to);
        }
        *locked(&self.shared.last_write) = sequences
            .first_key_value()
            .map(|(partition, sequence)| (*partition, *sequence));
        Ok(sequences)
    }

    /// Syncs some of the partitions that need it. Returns whether others are waiting.
    async fn sync(&mut self) -> ArchiveResult<bool> {
        let port = &self.shared.port;
        let wanted = std::mem::take(&mut *locked(&self.shared.wanted_partitions));
        let mut unsynced = port.unsynced();
        unsynced.retain(|partition| !self.behind.contains(partition));
        let has_more = !unsynced.is_empty();
        unsynced.sort_by_key(|partition| !wanted.contains(partition));

        // A sync may add all of a partition's data to the feed. Unless a request is waiting for it,
        // it lets a long feed drain first. It must not wait for a feed that cannot drain, because
        // those events may be waiting for this very sync.
        let router = self.shared.router();
        let has_space = |partition: &PartitionId| {
            wanted.contains(partition)
                || !self.is_draining
                || port.budget().feed_usage().bytes <= router.config.streams.feed.bytes_max / 4
        };
        let ticket = |partition| Some((partition, port.read(partition, archive_sync::begin)?));
        let tickets: Vec<_> = unsynced
            .into_iter()
            .filter(has_space)
            .filter_map(ticket)
            .take(router.config.node.partitions as usize / FENCE_FRACTION)
            .collect();
        if tickets.is_empty() {
            return Ok(false);
        }

        let found = Found::new(&self.shared.store.survey().await?);
        let (tickets, behind): (Vec<_>, Vec<_>) = tickets
            .into_iter()
            .partition(|(partition, ticket)| found.of(*partition) >= ticket.known);
        if !behind.is_empty() {
            self.behind
                .extend(behind.into_iter().map(|(partition, _)| partition));
            self.next_survey = Instant::now();
        }
        let current: Vec<_> = tickets
            .iter()
            .map(|(partition, _)| (*partition, found.of(*partition)))
            .collect();
        let fences = self.shared.store.fence(&current).await?;
        let mut unloaded = Vec::new();
        for ((partition, ticket), fence) in tickets.into_iter().zip(fences) {
            // An earlier owner has written since the survey, so the next step tries again.
            let Some(fence) = fence else { continue };
            let link = Link {
                partition,
                from: fence.previous,
                to: fence.sequence,
                fencing_token: 0,
                discarded: Vec::new(),
                events: Vec::new(),
            };
            self.log.add(router.unix_ms(), link);
            unloaded.extend(
                port.write(partition, |tx| archive_sync::finish(tx, ticket, &fence))
                    .unwrap_or_default(),
            );
        }
        self.shared.progress.notify_waiters();
        if !unloaded.is_empty() {
            self.shared.store.set_stale(&unloaded, true).await?;
        }
        Ok(has_more)
    }

    /// Compares the database with this node's partitions and its log, and repairs what it can.
    async fn survey(&mut self) -> ArchiveResult<()> {
        let Shared { port, store, .. } = self.shared;
        let router = self.shared.router();
        // Read our side first. Otherwise, a partition could arrive from another owner with a
        // sequence that the database reached only after the survey.
        let mut expected = Vec::new();
        let mut tokens = BTreeMap::new();
        port.read_all(|partition, view| {
            tokens.insert(partition, archive_sync::fencing_token(view));
            expected.push((
                partition,
                view.replica.sync_state().sequence,
                view.is_archive_behind(),
            ));
        });
        let survey = store.survey().await?;
        let mut found = Found::new(&survey);
        for status in &survey.partitions {
            let own = tokens.get(&status.partition);
            if own.is_some_and(|own| *own < status.fencing_token) {
                port.write(status.partition, |tx| {
                    archive_sync::compare_tokens(tx, status.fencing_token);
                });
            }
        }

        let is_replaced = self
            .messages_table
            .is_some_and(|table| table != survey.messages_table);
        let known = expected
            .iter()
            .map(|(partition, sequence, _)| (*partition, *sequence));
        let known: Vec<_> = known.chain(self.log.written()).collect();
        let lacking = found.below(&known);
        // An earlier rollback may never be repaired, and must not hide this one.
        let is_rolled_back = lacking.iter().any(|(partition, sequence)| {
            self.lacking
                .get(partition)
                .is_none_or(|before| sequence < before)
        });
        if is_replaced || is_rolled_back {
            router.counters().archive_rollbacks.inc();
            tracing::warn!(node = %router.me(),
                "the database was rolled back or its table of messages was replaced; rewriting recently archived events");
            let events = if is_replaced {
                self.log.all_events()
            } else {
                self.log.lost_removals(|partition| found.of(partition))
            };
            for events in events.chunks(QUEUE.batch_events_max) {
                store.write(&self.batch(Vec::new(), events)).await?;
            }
            self.shared.removed.notify_one();
        }
        self.messages_table = Some(survey.messages_table);
        self.lacking = lacking;
        if !self.lacking.is_empty() {
            self.rewrite(&mut found).await?;
            self.lacking = found.below(&known);
        }
        self.log.expire(router.unix_ms());

        let mut flags = Vec::new();
        let mut behind = BTreeSet::new();
        for &(partition, sequence, was_behind) in &expected {
            let actual = found.of(partition);
            let is_behind = actual < sequence;
            if is_behind != was_behind || actual.generation > sequence.generation {
                port.write(partition, |tx| archive_sync::compare(tx, sequence, actual));
            }
            if is_behind != found.flagged.contains(&partition) {
                flags.push((partition, is_behind.then_some(sequence)));
            }
            behind.extend(is_behind.then_some(partition));
        }
        if !behind.is_subset(&self.behind) {
            tracing::error!(node = %router.me(), partitions = behind.len(),
                "the database lacks writes that this node cannot repeat; the archived data of these partitions is unavailable until another node rewrites them, the right database returns, or an operator runs `ringpost archive --accept-loss`");
        }
        self.behind = behind;
        if !flags.is_empty() {
            store.set_behind(&flags).await?;
        }

        let cleared = |partition: &PartitionId| flags.contains(&(*partition, None));
        let flagged = found
            .flagged
            .iter()
            .copied()
            .filter(|partition| !cleared(partition));
        *locked(&self.shared.behind) = flagged.chain(self.behind.iter().copied()).collect();
        // From here on, the flags keep readers away from whatever is missing.
        locked(&self.shared.last_write)
            .take_if(|(partition, sequence)| found.of(*partition) < *sequence);
        *locked(&self.shared.awaiting_import) = survey.importing;
        if survey.has_stale_rooms {
            self.shared.has_stale_rooms.notify_one();
        }
        Ok(())
    }

    /// Rewrites the transactions that the database has lost, as far as this node has them.
    async fn rewrite(&mut self, found: &mut Found) -> ArchiveResult<()> {
        while let Some(rewrite) = self
            .log
            .next_rewrite(|partition| found.of(partition), QUEUE.batch_events_max)
        {
            let batch = Batch {
                is_exact: !rewrite.discarded.is_empty(),
                discarded: rewrite.discarded,
                ..self.batch(rewrite.partitions, &rewrite.events)
            };
            match self.shared.store.write(&batch).await {
                Ok(written) => found.sequences.extend(
                    batch
                        .partitions
                        .iter()
                        .map(|advance| advance.partition)
                        .zip(written.sequences),
                ),
                Err(error @ ArchiveError::Unavailable { .. }) => return Err(error),
                // The affected partitions stay behind until the next survey tries again.
                Err(error) => {
                    self.shared.report(&error);
                    break;
                }
            }
        }
        Ok(())
    }
}

/// The database's partitions, according to a survey.
struct Found {
    sequences: BTreeMap<PartitionId, Sequence>,
    flagged: BTreeSet<PartitionId>,
}

impl Found {
    fn new(survey: &Survey) -> Self {
        let all = survey.partitions.iter();
        Self {
            sequences: all
                .clone()
                .map(|status| (status.partition, status.sequence))
                .collect(),
            flagged: all
                .filter(|status| status.is_behind)
                .map(|status| status.partition)
                .collect(),
        }
    }

    fn of(&self, partition: PartitionId) -> Sequence {
        self.sequences.get(&partition).copied().unwrap_or_default()
    }

    /// Returns the partitions that are below a `known` sequence, each with the one that it has.
    fn below(&self, known: &[(PartitionId, Sequence)]) -> BTreeMap<PartitionId, Sequence> {
        let below = known
            .iter()
            .filter(|(partition, sequence)| self.of(*partition) < *sequence);
        below
            .map(|(partition, _)| (*partition, self.of(*partition)))
            .collect()
    }
}

/// Returns what a failed batch means for its events, none of which is ever dropped.
fn response_to(error: &ArchiveError) -> Response {
    match error {
        ArchiveError::Unavailable { .. }
        | ArchiveError::Mismatch
        | ArchiveError::Missing(_)
        | ArchiveError::Importing(_) => Response::Unreachable,
        // The queue isolates the failing event, so that only its stream waits.
        ArchiveError::Locked => Response::Blocked,
        ArchiveError::Rejected(_) | ArchiveError::Blocked(_) => Response::Retry(REJECTED_BACKOFF),
    }
}
