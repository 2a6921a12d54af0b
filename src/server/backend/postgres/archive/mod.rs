//! The archive: writes the feed into the table `ringpost_messages`, and reads what the streams no longer have.
//!
//! Each node does both for the partitions that it owns. `store` decides what a page has and what a change does.

mod count_monitor;
mod permits;
mod rows;
mod tables;
mod write_log;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringpost_base::error::Outcome;
use ringpost_base::id::{StreamKey, UserId};
use ringpost_chat::features::events;
use ringpost_chat::{ArchivePage, Coverage, MessageName, MessageRecord, Offset};
use ringpost_messaging::delivery::pages::{ReadHistory, archive_answer};
use ringpost_messaging::limits::work;
use ringpost_messaging::subsystem::Response;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use self::permits::{PermitError, Permits};
use self::tables::Side;
use super::connection::DatabaseError;
use super::failures::FailureReporter;
use super::pool::{Pool, PooledConnection};
use super::process_name;
use super::schema::Database;
use crate::router::{ArchiveRequest, Router};
use crate::runtime::saved::Saved;

/// Maximum number of sessions for pages and lookups.
const READ_SESSIONS: usize = 4;
/// Maximum number of requests that are under way, or wait for a session.
const REQUESTS_MAX: usize = 1024;
/// Maximum time for a batch, or for a part of a removal.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a page or a lookup waits for its permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of events that a lookup searches before it knows that the database is there. A feed is long only while that is away.
const RECENT_EVENTS: usize = 10_000;
/// Maximum time for a page or a lookup after it has its permit.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a node looks for removals that another one has left unfinished.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// An expected count that no database reaches, so that all reads fail.
const INCOMPLETE: u64 = u64::MAX;

/// Why a page or a lookup has no result. A repeat may succeed.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error("this node no longer serves the stream")]
    NotServed(Outcome),
    #[error("the user has too many requests in flight")]
    TooMany,
    #[error("the user's earlier requests took too long")]
    UserBacklog,
}

impl From<Outcome> for ReadError {
    fn from(outcome: Outcome) -> Self {
        Self::NotServed(outcome)
    }
}

/// A node's use of the archive.
pub(crate) struct Archive {
    router: Arc<Router>,
    /// The name of this process in `ringpost_writers`.
    name: String,
    /// The count of this process's events below which the archive is not read: a page would lack messages, or show deleted
    /// ones. [`INCOMPLETE`] while the node writes events again.
    expected_count: AtomicU64,
    /// One session for the feed and one for removals, which readers cannot take.
    writers: Pool,
    readers: Pool,
    /// Requests wait here and not in the pool. Otherwise one could get a session just before its time ends, and would then have
    /// to close that session.
    read_permits: Permits,
    /// Notified when a removal was written.
    removed: Notify,
    failures: FailureReporter,
}

impl Archive {
    /// Creates the archive without a connection.
    pub fn new(database: Arc<Database>, router: Arc<Router>) -> Self {
        Self {
            name: process_name(router.me(), router.generation()),
            expected_count: AtomicU64::new(0),
            failures: FailureReporter::new(&router),
            router,
            writers: Pool::new(Arc::clone(&database), 2, WRITE_TIMEOUT),
            readers: Pool::new(database, READ_SESSIONS, READ_TIMEOUT),
            read_permits: Permits::new(READ_SESSIONS),
            removed: Notify::new(),
        }
    }

    /// Writes the feed, deletes removed rows, and answers requests. `saved` is a file in the data directory. Never returns.
    pub async fn run(
        self,
        requests: mpsc::Receiver<ArchiveRequest>,
        saved: Option<Arc<dyn Saved>>,
    ) {
        tokio::join!(
            writer::run(&self, saved),
            self.purge_loop(),
            self.serve_requests(requests)
        );
    }

    fn report(&self, reason: &DatabaseError) {
        let message = if reason.is_missing_partition() {
            "ringpost_messages has no partition for a message; waiting for one, unless the \
             message is older than all partitions"
        } else if reason.is_data_error() {
            "PostgreSQL rejected an archive row; the message will be dropped if this persists"
        } else {
            "PostgreSQL cannot be used for the archive; messages are still delivered, and will be \
             archived later"
        };
        self.failures.report(message, reason);
    }

    /// Waits for a connection that reads only an archive which has all that this node has written.
    async fn reader(&self) -> Result<PooledConnection, DatabaseError> {
        let count = self.expected_count.load(Ordering::Acquire);
        self.readers
            .get_if(tables::expecting(&self.name, count))
            .await
    }

    /// Each round also shows whether the database can be written.
    async fn purge_loop(&self) {
        loop {
            // A login may take longer than a page has, and would then be broken off each time.
            self.readers.close_old();
            self.readers.open_one().await;
            if let Err(error) = self.purge().await {
                self.report(&error);
            }
            self.writers.close_old();
            _ = timeout(PURGE_INTERVAL, self.removed.notified()).await;
        }
    }

    async fn purge(&self) -> Result<(), DatabaseError> {
        let database = self.writers.get().await?;
        while tables::purge(&database).await? {}
        tables::delete_old_tombstones(&database, self.router.sender_tombstones_ms()).await?;
        tables::delete_old_writers(&database).await?;
        database.release();
        Ok(())
    }

    async fn serve_requests(&self, mut requests: mpsc::Receiver<ArchiveRequest>) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(request) = requests.recv(), if in_flight.len() < REQUESTS_MAX => in_flight.push(self.handle_request(request)),
                Some(()) = in_flight.next() => {}
                else => return,
            }
        }
    }

    async fn handle_request(&self, request: ArchiveRequest) {
        match request {
            ArchiveRequest::Page {
                mut page,
                coverage,
                user,
                reply_to,
            } => {
                let without_archive = archive_answer(&page, coverage);
                let account = reply_to.account().cloned().unwrap_or_default();
                account.add(Duration::from_micros(work::ARCHIVE_US.into()));
                let read = {
                    let read =
                        std::pin::pin!(self.with_limits(user.as_ref(), self.complete(&mut page)));
                    self.router.clock().charge_polls(&account, read).await
                };
                let response = match read {
                    Ok(()) => archive_answer(&page, Coverage::Complete),
                    Err(ReadError::Database(_) | ReadError::TooMany | ReadError::UserBacklog) => {
                        without_archive
                    }
                    Err(ReadError::NotServed(outcome)) => Err(outcome),
                };
                self.router
                    .resume(reply_to, Response::of::<ReadHistory>(response));
            }
            ArchiveRequest::Lookup(lookup) => {
                let found = self.find(&lookup.stream, &lookup.target);
                let target = match self.with_limits(lookup.user.as_ref(), found).await {
                    Ok(found) => found.ok_or(Outcome::NotFound),
                    Err(ReadError::Database(_) | ReadError::UserBacklog) => {
                        Err(Outcome::Unreachable)
                    }
                    Err(ReadError::NotServed(_) | ReadError::TooMany) => Err(Outcome::Busy),
                };
                self.router
                    .complete_lookup(&lookup.stream, lookup.change, target);
            }
        }
    }

    /// Runs a read with a permit of its user and within its limits of time, and reports a failure of the database.
    async fn with_limits<T>(
        &self,
        user: Option<&UserId>,
        read: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        let timed_out = || Err(DatabaseError::Timeout.into());
        let result = match self.read_permits.acquire(user, PERMIT_TIMEOUT).await {
            Ok(_permit) => timeout(READ_TIMEOUT, read)
                .await
                .unwrap_or_else(|_| timed_out()),
            Err(PermitError::TimedOut) => timed_out(),
            Err(PermitError::TooMany) => Err(ReadError::TooMany),
            Err(PermitError::UserBacklog) => Err(ReadError::UserBacklog),
        };
        // A user who sends too many requests must not be able to raise the alert about the database.
        if let Err(ReadError::TooMany | ReadError::UserBacklog) = &result {
            self.router.counters().archive_over_share.inc();
        }
        if let Err(ReadError::Database(error)) = &result {
            self.router.counters().archive_unanswered.inc();
            self.report(error);
        }
        result
    }

    async fn complete(&self, page: &mut ArchivePage) -> Result<(), ReadError> {
        if let Some(name) = page.unresolved_target() {
            let Some(target) = self.find(&page.query.stream, name).await? else {
                return Ok(());
            };
            page.set_target(&target);
        }
        // First, so that a long feed is not searched while the database is away.
        let database = self.reader().await?;
        let router = &self.router;
        let stream = page.query.stream.clone();
        if page.search_offset().is_some() {
            router.read_served(&stream, |served, _| page.search_feed(served))?;
        }
        // Nearly always the position is that of a message.
        for reach in [0, Offset::MAX] {
            if let Some(first) = page.search_offset() {
                let last = first.saturating_add(reach);
                for (at, record) in tables::near(&database, &stream, first, last).await? {
                    page.offer(at, &record);
                }
            }
        }
        router.read_served(&stream, |served, sent| {
            page.read_stream(served);
            page.read_feed(served, sent);
        })?;
        while let Some(key) = page.rows_after() {
            let (rows, more) = tables::page(&database, &page.query, Side::After(key)).await?;
            if router.read_served(&stream, |served, sent| {
                page.read_later_rows(served, sent, &rows, more)
            })? {
                break;
            }
        }
        loop {
            let side = Side::Before(page.rows_before());
            let (rows, more) = tables::page(&database, &page.query, side).await?;
            if router.read_served(&stream, |served, sent| {
                page.read_rows(served, sent, &rows, more)
            })? {
                database.release();
                return Ok(());
            }
        }
    }

    /// Returns the last message with this name that the feed or the archive has.
    async fn find(
        &self,
        stream: &StreamKey,
        target: &MessageName,
    ) -> Result<Option<MessageRecord>, ReadError> {
        let in_feed = |events_max| {
            self.router.read_served(stream, |served, _| {
                // An amendment follows all earlier operations, so it has to build on those that are not committed, too.
                let mut records =
                    events::unarchived(served.replica, stream, Offset::MAX).take(events_max);
                records
                    .find(|record| target.matches(&record.message))
                    .cloned()
            })
        };
        if let Some(recent) = in_feed(RECENT_EVENTS)? {
            return Ok(Some(recent));
        }
        let database = self.reader().await?;
        let found = match in_feed(usize::MAX)? {
            None => tables::find(&database, stream, target).await?,
            found => found,
        };
        database.release();
        Ok(found)
    }
}
