//! The two tasks that write the data directory. They report which changes are durable, and detect
//! a failed or stalled disk.
//!
//! Every change to a replica is queued in the `Journal`, which counts them. An operation is
//! confirmed only once its changes have been written or synced.
//!
//! - [`JournalWriter::append`] writes the queued changes whenever an operation waits for that. All
//!   changes that arrive during one write share the next.
//! - [`JournalWriter::run`] drives the [`Disk`]. It repeats a *step*, which syncs the journal and
//!   advances any compaction. Between steps, it sleeps until a sync is urgent or a tick finds work.
//!
//! Both do their I/O on blocking threads, so a disk that hangs stalls nothing else. If it fails,
//! the node rejects writes, and `run` retries until a repair has written all replicas again.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_chat::JournalRecord;
use ringpost_cluster::ring::PartitionId;
use ringpost_engine::router::{JournalHandle, Router};
use ringpost_map::Coverage;
use ringpost_net::runtime::supervisor::propagate_panic;
use ringpost_replication::Durability;
use tokio::time::{Instant, Interval, MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;

use super::disk::{Commit, Disk, Source};
use super::tail::Tail;

/// Delay between attempts to use a failed disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A write that takes longer than this is treated as a disk failure until it completes.
pub const SLOW_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// While the disk hangs, the size of the backlog is checked at this interval.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(50);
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
#[derive(Clone)]
pub struct JournalWriter {
    pub(super) router: Arc<Router>,
    pub(super) handle: JournalHandle,
    pub(super) tail: Arc<Tail>,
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
    /// Hands changes to the kernel, and resumes the operations that wait for that. Never returns.
    ///
    /// Spawn this on the runtime that makes the changes. It then runs after the tasks that are
    /// already due, so their changes share a write, and their acknowledgments share a packet.
    pub async fn append(self) {
        loop {
            self.handle.urgent[Durability::Written].notified().await;
            let written =
                self.blocking(|writer| writer.tail.write(writer.router.wall_clock_at_zero()));
            if let Err(error) = written.await {
                self.report(&error);
                self.handle.journal.request(Durability::Synced);
            }
            self.router.changes_written();
            // The write may have left work for either task.
            self.handle.wake_writer();
        }
    }

    /// Syncs and compacts until `stop` is canceled, then writes the remaining changes and closes
    /// the files.
    pub async fn run(self, stop: CancellationToken) {
        // Urgent changes are synced immediately. Ticks sync the rest, and start any compaction that
        // is due.
        let mut ticks = tokio::time::interval(self.handle.journal.sync.interval());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !stop.is_cancelled() {
            match self.step().await {
                Ok(commit) if commit.has_more || commit.is_compaction_running => {}
                Ok(_) => tokio::select! {
                    () = self.handle.urgent[Durability::Synced].notified() => {}
                    () = self.wait_for_work(&mut ticks) => {}
                    () = stop.cancelled() => {}
                },
                Err(error) => {
                    self.report(&error);
                    let _ = timeout(RETRY_INTERVAL, stop.cancelled()).await;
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
            let journal = &self.handle.journal;
            if !journal.is_all(Durability::Synced) || journal.has_failed() || Instant::now() >= due
            {
                return;
            }
        }
    }

    /// Marks the disk as failed, and logs and counts the error.
    pub(super) fn report(&self, error: &io::Error) {
        self.handle.journal.set_failed(true);
        tracing::error!(node = %self.router.me(), %error,
            "the data directory cannot be written; this node stores nothing until it recovers");
        self.router.counters().disk_errors.inc();
    }

    /// Commits a batch of pending changes, then runs one compaction step.
    async fn step(&self) -> io::Result<Commit> {
        let commit = self.with_disk(Disk::commit).await?;
        self.handle.wake_writer();
        if let Some(count) = commit.synced {
            self.confirm(count);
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
        self.handle.journal.close();
        loop {
            let commit = self.step().await?;
            if commit.synced.is_some() && !commit.has_more && !self.handle.journal.is_suspended() {
                return self.with_disk(Disk::close).await;
            }
        }
    }

    /// Reports that all changes up to `count` are synced, which resumes the operations waiting for
    /// them.
    fn confirm(&self, count: u64) {
        if self.handle.journal.has_failed() && !self.handle.journal.is_suspended() {
            self.handle.journal.set_failed(false);
            tracing::info!(node = %self.router.me(), "the data directory has recovered and contains all messages");
        }
        // Even without new changes, an owner may have started to wait for those synced earlier.
        self.handle.journal.set_reached(Durability::Synced, count);
        self.router.changes_written();
    }

    /// Calls `work` with the disk on a blocking thread.
    async fn with_disk<T: Send + 'static>(
        &self,
        work: fn(&mut Disk, &Router) -> io::Result<T>,
    ) -> io::Result<T> {
        self.blocking(move |writer| {
            let mut disk = locked(&writer.disk);
            work(&mut disk, &writer.router).inspect_err(|_| disk.fail())
        })
        .await
    }

    /// Runs `work` on a blocking thread. If it takes longer than [`SLOW_WRITE_TIMEOUT`], the disk
    /// is reported as failed, but the call is still awaited.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        // The clone keeps the directory locked, even if the node is dropped during the call.
        let writer = self.clone();
        let mut call = tokio::task::spawn_blocking(move || work(&writer));
        let mut done = timeout(SLOW_WRITE_TIMEOUT, &mut call).await;
        if done.is_err() {
            self.report(&io::Error::other(format!(
                "the disk did not respond within {SLOW_WRITE_TIMEOUT:?}"
            )));
        }
        loop {
            if let Ok(done) = done {
                return propagate_panic(done).map_err(io::Error::other)?;
            }
            if self.handle.journal.is_behind() {
                // A hung disk must not fill the memory with changes.
                self.handle.journal.suspend();
            }
            done = timeout(BACKLOG_INTERVAL, &mut call).await;
        }
    }
}
