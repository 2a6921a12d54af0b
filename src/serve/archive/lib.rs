//! The archive: a database that holds all stored messages and whole conversations.
//!
//! Each node uses it for the partitions that it owns. [`ringpost_chat::features`] makes the
//! decisions, and this crate performs the I/O for them:
//!
//! - `writer` writes the event feed, syncs partitions, and repairs a rolled-back database.
//! - `reader` serves history pages and room lists, and activates passive rooms.
//! - `saver` reads streams for backups and exports, on behalf of the reader.
//! - `importer` imports rooms, through the writer.
//! - [`ownership`] decides which cluster may use the database.
//! - [`ArchiveStore`] is the interface to the database. [`sqlite`] and `postgres`
//!   implement it, and `conformance` tests both.
//!
//! `docs/internals/passivation.md` describes the protocol.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod batch;
pub mod columns;
#[cfg(test)]
pub(crate) mod conformance;
mod importer;
pub mod ownership;
mod permits;
#[cfg(feature = "postgres")]
pub mod postgres;
mod reader;
mod saver;
mod shared;
pub mod sqlite;
pub mod store;
mod write_log;
mod writer;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use ringpost_base::util::lock::locked;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_engine::router::{ArchiveRequest, Router};
use tokio::sync::mpsc;
use tokio::time::timeout;

use self::ownership::Standing;
use self::reader::Reader;
pub use self::reader::{READ_CONNECTIONS, READ_TIMEOUT};
use self::shared::Shared;
pub use self::store::{ArchiveError, ArchiveResult, ArchiveStore};

/// Interval at which a node looks for purges that another one has left unfinished.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of stale rooms to fetch at a time.
const STALE_ROOMS: usize = 256;

/// A node's use of the archive.
pub struct Archive {
    shared: Shared,
}

impl std::fmt::Debug for Archive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Archive").finish_non_exhaustive()
    }
}

impl Archive {
    /// Creates the archive without connecting.
    pub fn new(router: Arc<Router>, store: Arc<dyn ArchiveStore>) -> Self {
        Self {
            shared: Shared::new(router, store),
        }
    }

    pub fn store(&self) -> &dyn ArchiveStore {
        &*self.shared.store
    }

    /// Returns the number of partitions in the cluster that the database has lost writes of.
    pub fn partitions_behind(&self) -> usize {
        locked(&self.shared.behind).len()
    }

    /// Returns the rooms whose import was unfinished at the last [survey](store::Survey::importing).
    pub fn awaiting_import(&self) -> Vec<RoomName> {
        locked(&self.shared.awaiting_import).clone()
    }

    /// Returns who owned the archive when this node last checked.
    pub fn standing(&self) -> Standing {
        self.shared.ownership.standing()
    }

    /// Returns whether the database responded when this node last used it.
    pub fn is_available(&self) -> bool {
        self.shared.is_available()
    }

    /// Returns whether the database has rejected or failed this node's last write.
    pub fn is_write_failing(&self) -> bool {
        self.shared.is_write_failing.load(Ordering::Relaxed)
    }

    /// Makes this node's cluster the archive's owner, unless the current one has another name or
    /// partition count. Returns `None` if this node has no quorum.
    ///
    /// # Errors
    ///
    /// Fails if the database is unavailable.
    pub async fn take_over(&self) -> ArchiveResult<Option<Standing>> {
        self.shared.ownership.check(&self.shared, true).await
    }

    /// See [`ArchiveStore::streams`].
    ///
    /// # Errors
    ///
    /// Fails if the database is unavailable, or lacks this node's last write.
    pub async fn streams(
        &self,
        after: Option<&StreamKey>,
        limit: usize,
    ) -> ArchiveResult<Vec<StreamKey>> {
        let expected = Vec::from_iter(*locked(&self.shared.last_write));
        self.shared.store.streams(&expected, after, limit).await
    }

    /// Runs the archive's tasks. `requests` is from [`Router::with_archive`]. Never returns.
    pub async fn run(&self, requests: mpsc::Receiver<ArchiveRequest>) {
        let reader = Reader::new(&self.shared);
        tokio::join!(
            self.shared.ownership.run(&self.shared),
            writer::run(&self.shared),
            reader.serve(requests),
            self.purge(),
            self.reload(&reader)
        );
    }

    /// Deletes removed and expired messages.
    async fn purge(&self) {
        let router = self.shared.router();
        loop {
            self.shared.ownership.acquired().await;
            let oldest = router.config.streams.oldest_version(router.unix_ms());
            match self.shared.store.purge(oldest).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => self.shared.report(&error),
            }
            _ = timeout(PURGE_INTERVAL, self.shared.removed.notified()).await;
        }
    }

    /// Refreshes this node's stale rooms. Passivating them again then corrects their list rows.
    async fn reload(&self, reader: &Reader<'_>) {
        loop {
            self.shared.has_stale_rooms.notified().await;
            loop {
                match self.reload_some(reader).await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => break self.shared.report(&error),
                }
            }
        }
    }

    /// Returns whether it has made progress.
    async fn reload_some(&self, reader: &Reader<'_>) -> ArchiveResult<bool> {
        let Shared { port, store, .. } = &self.shared;
        // Leave memory to the rooms that are in use.
        if port.budget().pressure() >= 100 {
            return Ok(false);
        }
        let mut partitions = Vec::new();
        port.read_all(|partition, view| {
            partitions.extend((view.is_synced() && !view.is_archive_behind()).then_some(partition));
        });
        let stale = store.stale_rooms(&partitions, STALE_ROOMS).await?;

        let (refreshed, _) = refresh_all(reader, stale).await;
        if refreshed.is_empty() {
            return Ok(false);
        }
        store.set_stale(&refreshed, false).await?;
        // A purge may have marked a room again just before that cleared the mark.
        let (confirmed, failed) = refresh_all(reader, refreshed).await;
        if !failed.is_empty() {
            store.set_stale(&failed, true).await?;
        }
        Ok(!confirmed.is_empty())
    }
}

/// Returns the rooms that were [refreshed](Reader::refresh), and those that were not.
async fn refresh_all(reader: &Reader<'_>, rooms: Vec<RoomName>) -> (Vec<RoomName>, Vec<RoomName>) {
    let mut results = futures_util::stream::iter(rooms)
        .map(|room| async move { (reader.refresh(&room).await, room) })
        // Use at most half of the connections.
        .buffered(READ_CONNECTIONS / 2);
    let (mut refreshed, mut failed) = (Vec::new(), Vec::new());
    while let Some((is_done, room)) = results.next().await {
        if is_done { &mut refreshed } else { &mut failed }.push(room);
    }
    (refreshed, failed)
}
