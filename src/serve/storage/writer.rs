//! The task that drives the [`Disk`]. It schedules writes, reports which changes are durable, and
//! detects a failed or stalled disk.
//!
//! Every change to a replica is queued in the `Journal`, which counts them. The task repeats a
//! *step*:
//!
//! 1. Commit a batch of queued changes, on a blocking thread.
//! 2. *Confirm* the count up to which changes are durable, which resumes the operations that were
//!    waiting for them.
//! 3. Advance the running compaction, if there is one.
//!
//! Between steps, it sleeps until a change is urgent or a tick finds work.
//!
//! If a step fails, the task marks the disk as failed and retries periodically. In the meantime,
//! unless the node has to reject messages, it *releases* the waiting operations: it reports their
//! changes as written although they are only in memory. A repair writes them once the disk works
//! again.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_chat::{Journal, JournalRecord};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::DiskSync;
use ringpost_engine::router::Router;
use ringpost_map::Coverage;
use ringpost_net::runtime::supervisor::propagate_panic;
use tokio::sync::Notify;
use tokio::time::{Instant, Interval, MissedTickBehavior, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::disk::{Commit, Disk, Source};

/// Delay between attempts to use a failed disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A write that takes longer than this is treated as a disk failure until it completes.
pub const SLOW_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// While the disk is down, operations waiting for it are released at this interval, and the node
/// keeps serving from memory. This does not apply if the node is rejecting messages instead.
const RELEASE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time between steps on an idle node. Idle steps check for deleted files and start any
/// compaction that is due.
const IDLE_STEP_INTERVAL: Duration = Duration::from_secs(1);

impl Source for Router {
    fn clock(&self) -> u64 {
        self.wall_clock_at_zero()
    }

    fn now(&self) -> Duration {
        self.since_start()
    }

    fn checkpoint(&self, partition: PartitionId) -> Vec<JournalRecord> {
        self.checkpoint_of(partition)
    }
}

/// Writes all replica changes to disk until the node stops.
pub struct JournalWriter {
    pub(super) router: Arc<Router>,
    pub(super) journal: Arc<Journal>,
    /// Notified when a change must be written immediately.
    pub(super) urgent: Arc<Notify>,
    pub(super) disk: Arc<Mutex<Disk>>,
    /// How much of the previous process's data the directory contained at startup.
    pub coverage: Coverage,
    /// Whether the directory may be a stale copy, in which case its Raft log must not be used to
    /// vote.
    pub may_be_stale: bool,
    /// Whether the directory contained any replicas, complete or not.
    pub had_replicas: bool,
}

impl JournalWriter {
    /// Runs until `stop` is canceled, then writes the remaining changes and closes the files.
    pub async fn run(self, stop: CancellationToken) {
        let config = &self.router.config.node;
        // Urgent changes are written immediately. Ticks write the rest, and start any compaction
        // that is due.
        let mut ticks = tokio::time::interval(match config.sync {
            DiskSync::Always => IDLE_STEP_INTERVAL,
            DiskSync::Within(time) => time,
        });
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !stop.is_cancelled() {
            match self.step().await {
                Ok(commit) if commit.has_more || commit.is_compaction_running => {}
                Ok(_) => tokio::select! {
                    () = self.urgent.notified() => {}
                    () = self.wait_for_work(&mut ticks) => {}
                    () = stop.cancelled() => {}
                },
                Err(error) => {
                    self.report(&error);
                    let _ = self
                        .without_disk(timeout(RETRY_INTERVAL, stop.cancelled()))
                        .await;
                }
            }
        }
        // A second attempt repairs any problem that the first one uncovers, such as a deleted file.
        for _ in 0..2 {
            match self.finish().await {
                Ok(()) => return,
                Err(error) => self.report(&error),
            }
        }
    }

    /// Waits for a tick at which changes are pending or the files are due for a check.
    ///
    /// Other ticks are skipped because every step wakes a blocking thread, which costs more than
    /// the rest of an idle node's tick.
    async fn wait_for_work(&self, ticks: &mut Interval) {
        // Aim for the last tick that falls within the interval.
        let due = Instant::now() + IDLE_STEP_INTERVAL.saturating_sub(ticks.period());
        loop {
            ticks.tick().await;
            let journal = &self.journal;
            if journal.count() > journal.written() || journal.has_failed() || Instant::now() >= due
            {
                return;
            }
        }
    }

    /// Marks the disk as failed, and logs and counts the error.
    pub(super) fn report(&self, error: &io::Error) {
        self.journal.set_failed(true);
        tracing::error!(node = %self.router.me(), %error,
            rejects_messages = self.journal.rejects(), "the data directory cannot be written");
        self.router.counters().disk_errors.inc();
    }

    /// Commits a batch of pending changes, then runs one compaction step.
    async fn step(&self) -> io::Result<Commit> {
        let commit = self.with_disk(Disk::commit).await?;
        match commit.written {
            Some(count) => self.confirm(count),
            None => self.release(),
        }
        if commit.is_compaction_running && self.with_disk(Disk::compact).await? {
            self.router.counters().disk_compactions.inc();
        }
        Ok(commit)
    }

    /// Writes all remaining changes. A repair is completed first, but an ordinary compaction is
    /// left for the next process.
    async fn finish(&self) -> io::Result<()> {
        // Close the journal first. Otherwise, the replicas would record their own deletion when
        // they are dropped at exit.
        self.journal.close();
        loop {
            let commit = self.step().await?;
            if commit.written.is_some() && !commit.has_more && !self.journal.is_suspended() {
                return self.with_disk(Disk::close).await;
            }
        }
    }

    /// Reports that all changes up to `count` are durable, which resumes the operations waiting for
    /// them.
    fn confirm(&self, count: u64) {
        // The failure is over only once the disk also has the changes that were released while it
        // was down.
        let has_caught_up = count >= self.journal.written() && !self.journal.is_suspended();
        if self.journal.has_failed() && has_caught_up {
            self.journal.set_failed(false);
            tracing::info!(node = %self.router.me(), "the data directory has recovered and contains all messages");
        }
        self.set_written(count);
    }

    /// Releases the operations waiting for a failed disk, if the node is allowed to continue from
    /// memory.
    fn release(&self) {
        if self.journal.has_failed() && !self.journal.rejects() {
            self.set_written(self.journal.count());
        }
    }

    fn set_written(&self, count: u64) {
        if count > self.journal.written() {
            self.journal.set_written(count);
            self.router.changes_written();
        }
    }

    /// Awaits `end` while the disk is down, periodically releasing the operations that wait for the
    /// disk.
    async fn without_disk<T>(&self, end: impl Future<Output = T>) -> T {
        let mut end = pin!(end);
        loop {
            if self.journal.is_behind() {
                // A hung disk must not block senders forever.
                self.journal.suspend();
            }
            self.release();
            tokio::select! {
                done = &mut end => return done,
                () = sleep(RELEASE_INTERVAL) => {}
            }
        }
    }

    /// Runs `work` on a blocking thread. If it takes longer than [`SLOW_WRITE_TIMEOUT`], the disk
    /// is reported as failed, but the call is still awaited.
    async fn with_disk<T: Send + 'static>(
        &self,
        work: fn(&mut Disk, &Router) -> io::Result<T>,
    ) -> io::Result<T> {
        let disk = Arc::clone(&self.disk);
        let router = Arc::clone(&self.router);
        let mut done = tokio::task::spawn_blocking(move || {
            let mut disk = locked(&disk);
            work(&mut disk, &router).inspect_err(|_| disk.fail())
        });
        let done = if let Ok(done) = timeout(SLOW_WRITE_TIMEOUT, &mut done).await {
            done
        } else {
            self.report(&io::Error::other(format!(
                "the disk did not respond within {SLOW_WRITE_TIMEOUT:?}"
            )));
            self.without_disk(done).await
        };
        propagate_panic(done).map_err(io::Error::other)?
    }
}
