//! Raft's log storage and state machine. Both are backed by an in-memory [`RaftLog`], whose changes
//! are written through to disk if the node has one.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex};

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder};
use ringpost_base::util::lock::locked;
use ringpost_common::metrics::counters::Counters;
use ringpost_map::bootstrap::{AcceptorState, MapSnapshot};
use ringpost_map::{MapChange, PartitionMap};
use tokio::sync::watch;

use super::disk::{Disk, Job, Write};
use super::log::{self, RaftLog, Saved, to_file};
use super::raft_types::{
    Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, Types, Vote, map_snapshot,
    raft_snapshot, snapshot_meta,
};

/// The storage of one Raft instance. Clones share the same state.
#[derive(Debug, Clone)]
pub(super) struct Store(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// `None` once the store is closed.
    log: Mutex<Option<RaftLog>>,
    /// Never changes while Raft is running.
    acceptor: AcceptorState,
    disk: Option<Disk>,
    applied: watch::Sender<MapSnapshot>,
    counters: Arc<Counters>,
}

impl Store {
    /// Creates a store. If there is a `disk`, it must already contain `acceptor` and `log`.
    pub fn new(
        acceptor: AcceptorState,
        log: RaftLog,
        disk: Option<Disk>,
        counters: Arc<Counters>,
    ) -> Self {
        Self(Arc::new(Shared {
            applied: watch::Sender::new(log.applied.clone()),
            log: Mutex::new(Some(log)),
            acceptor,
            disk,
            counters,
        }))
    }

    /// Returns the channel that publishes the state after the last applied entry.
    pub fn applied(&self) -> &watch::Sender<MapSnapshot> {
        &self.0.applied
    }

    /// Closes the store and returns its log. Raft tasks that outlive the shutdown can then modify
    /// neither the log nor the disk.
    pub fn close(&self) -> Option<RaftLog> {
        locked(&self.0.log).take()
    }

    /// Calls `act` with the in-memory log. Fails if the store is closed.
    pub fn with<T>(&self, act: impl FnOnce(&mut RaftLog) -> T) -> io::Result<T> {
        let mut log = locked(&self.0.log);
        let log = log
            .as_mut()
            .ok_or_else(|| io::Error::other("the log is closed"))?;
        Ok(act(log))
    }

    /// Modifies the log and, under the same lock, queues the write that `describe` returns. Several
    /// Raft tasks make changes, and this ensures that they reach the disk in the order they were
    /// made in memory.
    async fn change(
        &self,
        change: impl FnOnce(&mut RaftLog),
        describe: impl FnOnce(&RaftLog) -> Write,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> io::Result<()> {
        let Some(disk) = &self.0.disk else {
            self.with(change)?;
            done(Ok(()));
            return Ok(());
        };
        let permit = disk.reserve().await?;
        self.with(|log| {
            change(log);
            let write = describe(log);
            let done = Box::new(done);
            permit.send(Job { write, done });
        })
    }

    /// Like [`Self::change`], but waits until the write is synced.
    async fn change_durably(
        &self,
        change: impl FnOnce(&mut RaftLog),
        describe: impl FnOnce(&RaftLog) -> Write,
    ) -> io::Result<()> {
        let (sender, written) = tokio::sync::oneshot::channel();
        self.change(change, describe, |result| drop(sender.send(result)))
            .await?;
        written.await.map_err(io::Error::other)?
    }

    /// Replaces the snapshot and rewrites the file from it, which keeps the file small.
    async fn change_snapshot(&self, change: impl FnOnce(&mut RaftLog)) -> io::Result<()> {
        let describe = |log: &RaftLog| Write::Replace(to_file(&self.0.acceptor, Some(log)));
        self.change_durably(change, describe).await
    }

    fn publish(&self) -> io::Result<()> {
        let applied = self.with(|log| log.applied.clone())?;
        self.0.applied.send_replace(applied);
        Ok(())
    }
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let is_in_range = |entry: &&Entry| range.contains(&entry.log_id.index);
        self.with(|log| log.entries.iter().filter(is_in_range).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.with(|log| Some(log.vote.clone()))
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.with(|log| {
            let last = log.entries.back().map_or(&log.purged, |last| &last.log_id);
            LogState {
                last_purged_log_id: Some(log.purged.clone()),
                last_log_id: Some(last.clone()),
            }
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let describe = |_: &RaftLog| Write::Append(vec![Saved::Vote(vote.clone()).into()]);
        self.change_durably(|log| log.vote = vote.clone(), describe)
            .await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let record = |entry: &Entry| Saved::Entry(entry.clone()).into();
        self.change(
            |log| log.entries.extend(entries.iter().cloned()),
            |_| Write::Append(entries.iter().map(record).collect()),
            |written| callback.io_completed(written),
        )
        .await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let index = last.map_or(0, |last| last.index + 1);
        let describe = |_: &RaftLog| Write::Append(vec![Saved::Truncate(index).into()]);
        self.change_durably(|log| log.truncate(index), describe)
            .await
    }

    /// Purges in memory only. The file was already rewritten with the snapshot, so it contains no
    /// earlier entries.
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.with(|log| {
            log.entries.retain(|entry| entry.log_id.index > last.index);
            log.purged = last;
        })
    }
}

/// Captures the state at the time Raft requested a snapshot.
pub(super) struct SnapshotBuilder {
    store: Store,
    state: MapSnapshot,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Arc<PartitionMap>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let keep = |log: &mut RaftLog| {
            // The leader may have installed a newer snapshot in the meantime.
            if self.state.head.position > log.snapshot.head.position {
                log.snapshot = self.state.clone();
            }
        };
        self.store.change_snapshot(keep).await?;
        Ok(raft_snapshot(&self.state))
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotData = Arc<PartitionMap>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.with(|log| snapshot_meta(&log.applied.head))?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let changes: Vec<_> = self.with(|log| {
            let changes = entries
                .iter()
                .map(|(entry, _)| log::apply(&mut log.applied, entry))
                .collect();
            if let Some(disk) = &self.0.disk {
                disk.try_write(Write::Append(vec![log.committed_record()]));
            }
            changes
        })?;
        let count = changes.iter().flatten().count();
        self.0.counters.map_changes.inc_by(count as u64);
        for change in changes.iter().flatten() {
            if let MapChange::Entries(summary) = change {
                let counters = &self.0.counters;
                counters
                    .partition_elections
                    .inc_by(summary.elections() as u64);
                counters.partition_losses.inc_by(summary.losses as u64);
            }
        }
        // Publish before responding to the writers, so that the coordinator's next decision sees
        // the result of its previous one.
        self.publish()?;
        for ((_, responder), change) in entries.into_iter().zip(changes) {
            if let Some(responder) = responder {
                responder.send(change);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let store = self.clone();
        let state = self.0.applied.borrow().clone();
        SnapshotBuilder { store, state }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        map: Arc<PartitionMap>,
    ) -> io::Result<()> {
        let snapshot = map_snapshot(meta, map).ok_or(io::ErrorKind::InvalidData)?;
        let install =
            |log: &mut RaftLog| (log.applied, log.snapshot) = (snapshot.clone(), snapshot);
        self.change_snapshot(install).await?;
        self.publish()
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.with(|log| Some(raft_snapshot(&log.snapshot)))
    }
}
