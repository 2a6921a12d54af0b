//! The state that the archive's tasks share.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_chat::features::import::Term;
use ringpost_chat::{ArchivedRoom, Key, Sequence};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_engine::router::{ArchivePort, Router};
use ringpost_net::runtime::log_throttle::LogThrottle;
use tokio::sync::{Notify, oneshot};

use super::batch::Logged;
use super::ownership::Ownership;
use super::store::{ArchiveError, ArchiveResult, ArchiveStore, LoadQuery};

/// A transaction that the writer commits on behalf of an import.
#[derive(Default)]
pub(super) struct ImportWrite {
    /// Each room, with its partition and the term that this must still be in.
    pub terms: Vec<(RoomName, PartitionId, Term)>,
    pub events: Vec<Logged>,
    /// See [`Batch::discarded`](super::batch::Batch::discarded).
    pub discarded: Vec<RoomName>,
    /// See [`Batch::is_exact`](super::batch::Batch::is_exact).
    pub is_exact: bool,
}

pub(super) struct Shared {
    pub port: ArchivePort,
    pub store: Arc<dyn ArchiveStore>,
    pub ownership: Ownership,
    /// One of this node's latest writes. Every read checks it, which detects most rollbacks before
    /// the next survey does, even if they affect only other partitions.
    pub last_write: Mutex<Option<(PartitionId, Sequence)>>,
    /// The partitions of all nodes that the database has lost writes of, as of the last survey.
    pub behind: Mutex<BTreeSet<PartitionId>>,
    /// See [`Survey::importing`](super::store::Survey::importing).
    pub awaiting_import: Mutex<Vec<RoomName>>,
    /// The unsynced partitions that requests are waiting for.
    pub wanted_partitions: Mutex<BTreeSet<PartitionId>>,
    /// Notified when there is a wanted partition or an import's write.
    pub sync_wanted: Notify,
    /// Held for the duration of an import.
    pub importing: tokio::sync::Mutex<()>,
    pub import_write: Mutex<Option<(ImportWrite, oneshot::Sender<ArchiveResult<()>>)>>,
    /// Notified after each batch and each sync.
    pub progress: Notify,
    /// Notified when there may be something to purge.
    pub removed: Notify,
    pub has_stale_rooms: Notify,
    /// Notified after each successful survey.
    pub surveyed: Notify,
    /// Whether the last batch has failed, and is still waiting.
    pub is_write_failing: AtomicBool,
    is_available: AtomicBool,
    /// One throttle per kind of failure, so that a broken connection does not hide the reason why
    /// reconnecting fails.
    throttles: Mutex<HashMap<String, LogThrottle>>,
}

impl Shared {
    pub fn new(router: Arc<Router>, store: Arc<dyn ArchiveStore>) -> Self {
        Self {
            port: ArchivePort(router),
            store,
            ownership: Ownership::default(),
            last_write: Mutex::default(),
            behind: Mutex::default(),
            awaiting_import: Mutex::default(),
            wanted_partitions: Mutex::default(),
            sync_wanted: Notify::new(),
            importing: tokio::sync::Mutex::default(),
            import_write: Mutex::default(),
            progress: Notify::new(),
            removed: Notify::new(),
            has_stale_rooms: Notify::new(),
            surveyed: Notify::new(),
            is_write_failing: AtomicBool::new(false),
            is_available: AtomicBool::new(true),
            throttles: Mutex::default(),
        }
    }

    pub fn router(&self) -> &Arc<Router> {
        &self.port.0
    }

    pub fn partition_of(&self, name: &str) -> PartitionId {
        self.router().topology().view.partition(name)
    }

    /// Returns the sequences that a read on behalf of these streams requires.
    pub fn expected<'a>(
        &self,
        streams: impl IntoIterator<Item = &'a StreamKey>,
    ) -> Vec<(PartitionId, Sequence)> {
        let partitions = streams.into_iter().map(|it| self.partition_of(it.as_str()));
        let own = partitions
            .collect::<BTreeSet<_>>()
            .into_iter()
            .filter_map(|partition| {
                self.port.read(partition, |view| {
                    Some((partition, view.replica.sync_state().sequence))
                })
            });
        // The lock must be released before those of the shards are taken.
        let last_write = *locked(&self.last_write);
        own.chain(last_write).collect()
    }

    /// Reads passive rooms, and returns one result for each query.
    pub async fn load(
        &self,
        queries: &[LoadQuery],
    ) -> ArchiveResult<Vec<ArchiveResult<ArchivedRoom>>> {
        let stream = |query: &LoadQuery| StreamKey::Room(query.room.clone());
        let expected = self.expected(&queries.iter().map(stream).collect::<Vec<_>>());
        let rooms = self.store.load(&expected, queries).await?;
        // The erasure of a member is archived by that user's partition, not by the room's.
        let behind = locked(&self.behind);
        let may_be_erased = |key: &Key| match key {
            Key::Member(user) => behind.contains(&self.partition_of(user.as_str())),
            _ => false,
        };
        let check = |room: ArchivedRoom| {
            if !behind.is_empty() && room.rows.iter().any(|row| may_be_erased(&row.key)) {
                return Err(ArchiveError::Mismatch);
            }
            Ok(room)
        };
        Ok(rooms.into_iter().map(|room| check(room?)).collect())
    }

    /// Returns `false` if the writer's last survey or sync failed, or the archive is another
    /// cluster's.
    pub fn is_available(&self) -> bool {
        self.is_available.load(Ordering::Relaxed)
    }

    pub fn set_available(&self, is_available: bool) {
        self.is_available.store(is_available, Ordering::Relaxed);
    }

    /// Counts and logs a failure.
    pub fn report(&self, error: &ArchiveError) {
        let (kind, message) = match error {
            ArchiveError::Unavailable { kind, .. } => (
                kind.as_str(),
                "the database cannot be used for the archive; active conversations keep working, and will be archived later",
            ),
            ArchiveError::Rejected(_) => (
                "rejected",
                "the database rejected an archive row; if this persists, it blocks its conversation, and any other message is dropped",
            ),
            ArchiveError::Blocked(_) | ArchiveError::Locked => (
                "blocked",
                "an archive row cannot be written yet; its stream waits",
            ),
            ArchiveError::Missing(_) => (
                "missing",
                "a passive conversation is unreachable until the database has been restored, or an operator runs `ringpost archive --accept-loss`",
            ),
            ArchiveError::Importing(_) => (
                "importing",
                "a conversation is unreachable until its import is complete; if that was interrupted, run `ringpost import` again",
            ),
            ArchiveError::Mismatch => (
                "mismatch",
                "the archive cannot be used until it has been repaired",
            ),
        };
        let router = self.router();
        router.counters().postgres_errors.inc();
        if let Some(times) = locked(&self.throttles)
            .entry(kind.to_owned())
            .or_default()
            .allow()
        {
            tracing::warn!(node = %router.me(), reason = %error, times, "{message}");
        }
    }
}
