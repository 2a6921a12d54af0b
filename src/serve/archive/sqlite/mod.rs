//! The archive in an embedded SQLite database. Nodes on one machine can share the file.
//!
//! [`Database`] is a synchronous connection, whose statements are grouped by topic in the other
//! modules. [`SqliteStore`] runs it on blocking threads.

mod backup;
mod database;
mod lists;
mod messages;
mod partitions;
mod purge;
mod rooms;
mod sql;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use ringpost_base::util::lock::locked;
use ringpost_chat::features::archive_sync::Fence;
use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{
    ArchivedList, ArchivedRoom, Key, ListQuery, MessageName, MessageRecord, Number, Offset,
    PageQuery, Position, Sequence, SortKey, Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_net::runtime::clock::{Clock as _, SystemClock};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

pub use self::database::Database;
use super::batch::Batch;
use super::ownership::{Claim, Owner};
use super::reader::READ_CONNECTIONS;
use super::store::{
    ACCOUNT, ArchiveError, ArchiveResult, ArchiveStore, Expected, LoadQuery, Side, Survey, Written,
};

/// An [`ArchiveStore`] in a SQLite file.
#[derive(Debug)]
pub struct SqliteStore {
    path: PathBuf,
    /// What [`inode`] returned when the file was opened.
    inode: Option<u64>,
    file_id: u64,
    cluster: Mutex<Option<u64>>,
    /// SQLite allows one writer at a time, and this queue is fairer than its lock.
    writer: Pool,
    readers: Pool,
}

/// Connections that callers wait for in turn.
#[derive(Debug)]
struct Pool {
    idle: Arc<Mutex<Vec<Database>>>,
    /// One permit per idle connection.
    permits: Arc<Semaphore>,
}

impl Pool {
    fn new(connections: Vec<Database>) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(connections.len())),
            idle: Arc::new(connections.into()),
        }
    }
}

impl SqliteStore {
    /// Opens or creates a database. This blocks.
    ///
    /// # Errors
    ///
    /// Fails if the file is not writable, or is not an archive.
    pub fn open(path: &Path) -> ArchiveResult<Self> {
        let open = || Database::open(path, rand::random_range(1..=u64::MAX));
        let writer = open()?;
        let readers = (0..READ_CONNECTIONS).map(|_| open());
        Ok(Self {
            path: path.to_owned(),
            inode: inode(path),
            file_id: writer.file_id(),
            cluster: Mutex::default(),
            readers: Pool::new(readers.collect::<ArchiveResult<_>>()?),
            writer: Pool::new(vec![writer]),
        })
    }

    /// Runs `work` on the writer's connection, unless the file has been deleted or replaced. SQLite
    /// would keep using the old one, and everything written to it would vanish at the next restart.
    async fn run_in_place<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Database) -> ArchiveResult<T> + Send + 'static,
    ) -> ArchiveResult<T> {
        let path = self.path.clone();
        let expected = self.inode;
        self.run(&self.writer, move |db| {
            if inode(&path) != expected {
                return Err(ArchiveError::Unavailable {
                    kind: "moved".into(),
                    reason: format!(
                        "{} was deleted, moved or replaced while in use; put it back",
                        path.display()
                    ),
                });
            }
            work(db)
        })
        .await
    }

    /// Runs `work` on a blocking thread. Once it has started, it completes even if the caller has
    /// stopped waiting.
    async fn run<T: Send + 'static>(
        &self,
        pool: &Pool,
        work: impl FnOnce(&mut Database) -> ArchiveResult<T> + Send + 'static,
    ) -> ArchiveResult<T> {
        let permit = Arc::clone(&pool.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let idle = Arc::clone(&pool.idle);
        let cluster = *locked(&self.cluster);
        let account = ACCOUNT.try_with(Clone::clone).unwrap_or_default();
        let task = spawn_blocking(move || {
            let database = locked(&idle).pop();
            let mut database = database.expect("a permit reserves a connection");
            database.set_cluster(cluster);
            let before = SystemClock.thread_cpu_time();
            let result = work(&mut database);
            account.add(SystemClock.thread_cpu_time().saturating_sub(before));
            locked(&idle).push(database);
            drop(permit);
            result
        });
        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and is about to drop the caller too. An error would be
            // logged as a database outage.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

/// Returns a file's inode number, or `None` if it does not exist. Other platforms do not let an
/// open file be deleted.
fn inode(path: &Path) -> Option<u64> {
    let metadata = std::fs::metadata(path).ok();
    #[cfg(unix)]
    return metadata.as_ref().map(std::os::unix::fs::MetadataExt::ino);
    #[cfg(not(unix))]
    return metadata.map(|_| 0);
}

#[async_trait]
impl ArchiveStore for SqliteStore {
    fn file_id(&self) -> u64 {
        self.file_id
    }

    fn set_cluster(&self, id: u64) {
        *locked(&self.cluster) = Some(id);
    }

    async fn owner(&self) -> ArchiveResult<Option<Owner>> {
        self.run(&self.readers, |db| db.owner(SystemClock.unix_ms()))
            .await
    }

    async fn claim(&self, previous: Option<u64>, claim: &Claim) -> ArchiveResult<bool> {
        let claim = claim.clone();
        let store = move |db: &mut Database| db.claim(previous, &claim, SystemClock.unix_ms());
        self.run(&self.writer, store).await
    }

    async fn write(&self, batch: &Batch) -> ArchiveResult<Written> {
        let batch = batch.clone();
        self.run_in_place(move |db| db.write(&batch)).await
    }

    async fn fence(&self, partitions: Expected<'_>) -> ArchiveResult<Vec<Option<Fence>>> {
        let known = partitions.to_vec();
        self.run(&self.writer, move |db| db.fence(&known)).await
    }

    async fn survey(&self) -> ArchiveResult<Survey> {
        // A busy read pool must not delay the writer's task.
        self.run_in_place(|db| db.survey()).await
    }

    async fn set_behind(
        &self,
        partitions: &[(PartitionId, Option<Sequence>)],
    ) -> ArchiveResult<()> {
        let flags = partitions.to_vec();
        self.run(&self.writer, move |db| db.set_behind(&flags))
            .await
    }

    async fn accept_loss(&self) -> ArchiveResult<u64> {
        self.run(&self.writer, Database::accept_loss).await
    }

    async fn load(
        &self,
        expected: Expected<'_>,
        queries: &[LoadQuery],
    ) -> ArchiveResult<Vec<ArchiveResult<ArchivedRoom>>> {
        let (expected, queries) = (expected.to_vec(), queries.to_vec());
        self.run(&self.readers, move |db| db.load(&expected, &queries))
            .await
    }

    async fn list(&self, expected: Expected<'_>, query: &ListQuery) -> ArchiveResult<ArchivedList> {
        let (expected, query) = (expected.to_vec(), query.clone());
        self.run(&self.readers, move |db| db.list(&expected, &query))
            .await
    }

    async fn rooms(&self, after: Option<&RoomName>, limit: usize) -> ArchiveResult<Vec<RoomName>> {
        let after = after.cloned();
        self.run(&self.readers, move |db| db.rooms(after.as_ref(), limit))
            .await
    }

    async fn page(
        &self,
        expected: Expected<'_>,
        query: &PageQuery,
        side: Side,
    ) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
        let (expected, query) = (expected.to_vec(), query.clone());
        self.run(&self.readers, move |db| db.page(&expected, &query, side))
            .await
    }

    async fn near(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        first: Offset,
        last: Offset,
    ) -> ArchiveResult<Vec<(Position, MessageRecord)>> {
        let (expected, stream) = (expected.to_vec(), stream.clone());
        let near = move |db: &mut Database| db.near(&expected, &stream, first, last);
        self.run(&self.readers, near).await
    }

    async fn numbers(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
    ) -> ArchiveResult<Vec<Number>> {
        let (expected, stream) = (expected.to_vec(), stream.clone());
        self.run(&self.readers, move |db| db.numbers(&expected, &stream))
            .await
    }

    async fn find(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        name: &MessageName,
    ) -> ArchiveResult<Option<MessageRecord>> {
        let (expected, stream, name) = (expected.to_vec(), stream.clone(), name.clone());
        self.run(&self.readers, move |db| db.find(&expected, &stream, &name))
            .await
    }

    async fn streams(
        &self,
        expected: Expected<'_>,
        after: Option<&StreamKey>,
        limit: usize,
    ) -> ArchiveResult<Vec<StreamKey>> {
        let (expected, after) = (expected.to_vec(), after.cloned());
        let read = move |db: &mut Database| db.streams(&expected, after.as_ref(), limit);
        self.run(&self.readers, read).await
    }

    async fn estimate_messages(&self) -> ArchiveResult<u64> {
        self.run(&self.readers, |db| db.estimate_messages()).await
    }

    async fn fitting(&self, streams: &[StreamKey], bytes_max: usize) -> ArchiveResult<usize> {
        let streams = streams.to_vec();
        self.run(&self.readers, move |db| db.fitting(&streams, bytes_max))
            .await
    }

    async fn pages_after(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, SortKey)],
        count: usize,
        bytes_max: usize,
    ) -> ArchiveResult<Vec<(Vec<MessageRecord>, bool)>> {
        let (expected, starts) = (expected.to_vec(), starts.to_vec());
        let read = move |db: &mut Database| db.pages_after(&expected, &starts, count, bytes_max);
        self.run(&self.readers, read).await
    }

    async fn last_through(
        &self,
        expected: Expected<'_>,
        ends: &[(StreamKey, Offset)],
    ) -> ArchiveResult<Vec<Vec<MessageRecord>>> {
        let (expected, ends) = (expected.to_vec(), ends.to_vec());
        self.run(&self.readers, move |db| db.last_through(&expected, &ends))
            .await
    }

    async fn tombstones(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, Option<UserId>)],
        limit: usize,
    ) -> ArchiveResult<Vec<Vec<(Key, Version)>>> {
        let (expected, starts) = (expected.to_vec(), starts.to_vec());
        let read = move |db: &mut Database| db.tombstones(&expected, &starts, limit);
        self.run(&self.readers, read).await
    }

    async fn recall(
        &self,
        expected: Expected<'_>,
        queries: &[RecallQuery],
    ) -> ArchiveResult<Vec<Recalled>> {
        let (expected, queries) = (expected.to_vec(), queries.to_vec());
        self.run(&self.readers, move |db| db.recall(&expected, &queries))
            .await
    }

    async fn stale_rooms(
        &self,
        partitions: &[PartitionId],
        limit: usize,
    ) -> ArchiveResult<Vec<RoomName>> {
        let partitions = partitions.to_vec();
        self.run(&self.readers, move |db| db.stale_rooms(&partitions, limit))
            .await
    }

    async fn set_stale(&self, rooms: &[RoomName], is_stale: bool) -> ArchiveResult<()> {
        let rooms = rooms.to_vec();
        self.run(&self.writer, move |db| db.set_stale(&rooms, is_stale))
            .await
    }

    async fn purge(&self, oldest: Option<Version>) -> ArchiveResult<bool> {
        self.run(&self.writer, move |db| db.purge(oldest)).await
    }
}

#[cfg(test)]
pub(super) mod tests;
