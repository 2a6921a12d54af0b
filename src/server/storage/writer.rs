//! The task that drives the disk: it writes when that is due, reports what is written, and notices
//! a disk that fails.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::config::DiskSync;
use ringpost_base::util::lock::locked;
use ringpost_chat::{Journal, JournalRecord};
use ringpost_cluster::map::Coverage;
use ringpost_cluster::ring::PartitionId;
use tokio::sync::Notify;
use tokio::time::{Instant, Interval, MissedTickBehavior, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::disk::{Commit, Disk, Source};
use crate::router::Router;
use crate::runtime::supervisor::propagate_panic;

/// Time between two attempts to use a disk that has failed.
const RETRY: Duration = Duration::from_secs(5);
/// A write that takes longer counts as a failure until it is done.
pub(crate) const SLOW: Duration = Duration::from_secs(5);
/// While the disk has failed, whatever waits for it is released at this interval, and the node goes
/// on from memory. That does not apply if the node refuses messages.
const RELEASE: Duration = Duration::from_millis(50);
/// Longest time between two steps while nothing changes. They check the files, and begin the
/// compactions that are due.
const IDLE_STEP: Duration = Duration::from_secs(1);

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

/// Writes the changes of all copies until the node stops.
pub(crate) struct JournalWriter {
    pub(super) router: Arc<Router>,
    pub(super) journal: Arc<Journal>,
    /// Notified when something must be written at once.
    pub(super) urgent: Arc<Notify>,
    pub(super) disk: Arc<Mutex<Disk>>,
    /// How much of the last process's data the directory had at startup.
    pub coverage: Coverage,
    /// It may be an old copy, whose Raft log must not vote.
    pub may_be_old: bool,
    /// It had copies of partitions, whole or not.
    pub had_copies: bool,
}

impl JournalWriter {
    /// Ends after the last write, when the node has stopped.
    pub async fn run(self, stop: CancellationToken) {
        let config = &self.router.config.node;
        // Urgent changes are written at once. Ticks also begin the compactions that are due.
        let mut ticks = tokio::time::interval(match config.sync {
            DiskSync::Always => IDLE_STEP,
            DiskSync::Within(time) => time.min(config.compact_interval / 10),
        });
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !stop.is_cancelled() {
            match self.step().await {
                Ok(commit) if commit.has_more || commit.compacts => {}
                Ok(_) => tokio::select! {
                    () = self.urgent.notified() => {}
                    () = self.tick_with_work(&mut ticks) => {}
                    () = stop.cancelled() => {}
                },
                Err(error) => {
                    self.report(&error);
                    let _ = self.without_disk(timeout(RETRY, stop.cancelled())).await;
                }
            }
        }
        // The second attempt repairs what the first one has found, such as a deleted file.
        for _ in 0..2 {
            match self.finish().await {
                Ok(()) => return,
                Err(error) => self.report(&error),
            }
        }
    }

    /// Waits for a tick at which changes wait, or at which the files have not been checked for a
    /// while. Other ticks are skipped, because each step wakes a blocking thread, which costs more
    /// than the rest of an idle node's tick.
    async fn tick_with_work(&self, ticks: &mut Interval) {
        let pause = IDLE_STEP.min(self.router.config.node.compact_interval / 10);
        // The last tick that is not too late.
        let due = Instant::now() + pause.saturating_sub(ticks.period());
        loop {
            ticks.tick().await;
            let journal = &self.journal;
            if journal.count() > journal.written() || journal.has_failed() || Instant::now() >= due
            {
                return;
            }
        }
    }

    /// Logs and counts a failure of the disk.
    pub(super) fn report(&self, error: &io::Error) {
        self.journal.set_failed(true);
        tracing::error!(node = %self.router.me(), %error,
            rejects_messages = self.journal.rejects(), "the data directory cannot be written");
        self.router.counters().disk_errors.inc();
    }

    /// Writes some of what waits, and then does a step of a compaction.
    async fn step(&self) -> io::Result<Commit> {
        let commit = self.with_disk(Disk::commit).await?;
        match commit.written {
            Some(count) => self.confirm(count),
            None => self.release(),
        }
        if commit.compacts && self.with_disk(Disk::compact).await? {
            self.router.counters().disk_compactions.inc();
        }
        Ok(commit)
    }

    /// Writes the rest. A repair is finished first; another compaction is left to the next process.
    async fn finish(&self) -> io::Result<()> {
        // Close the journal first. Otherwise the copies, which are dropped as the process ends,
        // would record their own deletion.
        self.journal.close();
        loop {
            let commit = self.step().await?;
            if commit.written.is_some() && !commit.has_more && !self.journal.is_suspended() {
                return self.with_disk(Disk::close).await;
            }
        }
    }

    /// Continues with what has waited for the changes up to this count, which are on disk.
    fn confirm(&self, count: u64) {
        // The failure is over only when the disk also has the changes that were released without
        // it.
        let has_caught_up = count >= self.journal.written() && !self.journal.is_suspended();
        if self.journal.has_failed() && has_caught_up {
            self.journal.set_failed(false);
            tracing::info!(node = %self.router.me(), "the data directory works again, and has all messages");
        }
        self.set_written(count);
    }

    /// Lets a node that goes on from memory continue with what waits for its failed disk.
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

    /// Waits for `end` while the disk has failed, and meanwhile releases whatever waits for the
    /// disk.
    async fn without_disk<T>(&self, end: impl Future<Output = T>) -> T {
        let mut end = pin!(end);
        loop {
            if self.journal.is_behind() {
                // A disk that does not answer at all must not hold up senders for ever.
                self.journal.suspend();
            }
            self.release();
            tokio::select! {
                done = &mut end => return done,
                () = sleep(RELEASE) => {}
            }
        }
    }

    /// Uses the disk on a blocking thread. A call that takes longer than [`SLOW`] is reported as a
    /// failure, but is still awaited.
    async fn with_disk<T: Send + 'static>(
        &self,
        work: fn(&mut Disk, &Router) -> io::Result<T>,
    ) -> io::Result<T> {
        let (disk, router) = (Arc::clone(&self.disk), Arc::clone(&self.router));
        let mut done = tokio::task::spawn_blocking(move || {
            let mut disk = locked(&disk);
            work(&mut disk, &router).inspect_err(|_| disk.fail())
        });
        let done = if let Ok(done) = timeout(SLOW, &mut done).await {
            done
        } else {
            self.report(&io::Error::other(format!("no answer for {SLOW:?}")));
            self.without_disk(done).await
        };
        propagate_panic(done).map_err(io::Error::other)?
    }
}
