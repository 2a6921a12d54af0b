//! [`PostgresStore`], the archive in PostgreSQL.
//!
//! `migrations/2_archive.sql` has the tables, and the functions that apply a batch. Every call
//! except a purge takes one round trip.

mod backup;
mod batch;
mod messages;
mod partitions;
mod purge;
mod rooms;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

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
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::{Connection, DatabaseError};
use super::pool::Pool;
use super::schema::Database;
use crate::batch::Batch;
use crate::columns::{InvalidRow, from_bigint, to_bigint};
use crate::ownership::{Claim, Owner};
use crate::store::{Expected, LoadQuery, Side, Survey, Written};
use crate::{ArchiveError, ArchiveResult, ArchiveStore, READ_CONNECTIONS, READ_TIMEOUT};

/// One connection each for the feed, the purge and the ownership check.
const WRITE_CONNECTIONS: usize = 3;
/// Timeout for a batch, or for one step of a purge.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes the following queries read their pages in index order. The planner would otherwise sort
/// all rows of a user or room that its statistics consider small.
const AVOID_SORTS: &str = "SET LOCAL enable_sort = off";

type DatabaseResult<T> = Result<T, DatabaseError>;

/// An [`ArchiveStore`] in PostgreSQL.
pub struct PostgresStore {
    /// Readers have their own pool, so that they cannot hold up the feed.
    writers: Pool,
    readers: Pool,
    cluster: Mutex<Option<u64>>,
    database: Arc<Database>,
    /// What the last survey has seen.
    surveyed: Mutex<Vec<partitions::Bucket>>,
}

impl PostgresStore {
    /// Creates the store without connecting.
    pub fn new(database: Arc<Database>) -> Self {
        Self {
            writers: Pool::new(Arc::clone(&database), WRITE_CONNECTIONS, WRITE_TIMEOUT),
            readers: Pool::new(Arc::clone(&database), READ_CONNECTIONS, READ_TIMEOUT),
            cluster: Mutex::default(),
            database,
            surveyed: Mutex::default(),
        }
    }

    /// Returns the statement that checks the archive's owner and the sequences.
    fn precondition(&self, expected: Expected<'_>) -> String {
        let cluster = *locked(&self.cluster);
        let cluster = cluster.map_or("NULL".to_owned(), |id| format!("'{}'", id.cast_signed()));
        let mut statement = format!("SELECT ringpost_expect_owner({cluster})");
        for (PartitionId(partition), Sequence { generation, writes }) in expected {
            let (generation, writes) = (to_bigint(*generation), to_bigint(*writes));
            _ = write!(
                statement,
                ", ringpost_expect_sequence({partition}, {generation}, {writes})"
            );
        }
        statement
    }

    async fn read<T>(
        &self,
        expected: Expected<'_>,
        run: impl AsyncFnOnce(&Connection) -> DatabaseResult<T>,
    ) -> ArchiveResult<T> {
        Ok(with_connection(&self.readers, self.precondition(expected), run).await?)
    }

    /// Runs transactions on a writer's connection, without the lock that writers take.
    async fn unlocked<T>(
        &self,
        run: impl AsyncFnOnce(&Connection) -> DatabaseResult<T>,
    ) -> DatabaseResult<T> {
        with_connection(&self.writers, self.precondition(&[]), run).await
    }

    /// Runs transactions that each take the writers' lock first.
    async fn locked<T>(
        &self,
        run: impl AsyncFnOnce(&Connection) -> DatabaseResult<T>,
    ) -> ArchiveResult<T> {
        // All writers wait for this transaction, so it must not wait long for a locked row.
        let checks = self.precondition(&[]);
        let precondition = format!("SELECT ringpost_lock(); {checks}; SET LOCAL lock_timeout = 50");
        Ok(with_connection(&self.writers, precondition, run).await?)
    }
}

async fn with_connection<T>(
    pool: &Pool,
    precondition: String,
    run: impl AsyncFnOnce(&Connection) -> DatabaseResult<T>,
) -> DatabaseResult<T> {
    let connection = pool.get_if(precondition).await?;
    let result = run(&connection).await;
    // After any other error, a new connection may reach a better server or repair the schema.
    let is_about_data = |error: &DatabaseError| {
        error.is_mismatch()
            || error.is_row_locked()
            || error.is_missing_partition()
            || error.is_data_error()
    };
    if result.as_ref().err().is_none_or(is_about_data) {
        connection.release();
    }
    result
}

impl From<DatabaseError> for ArchiveError {
    fn from(error: DatabaseError) -> Self {
        if error.is_mismatch() {
            return Self::Mismatch;
        }
        Self::Unavailable {
            kind: error.kind(),
            reason: error.to_string(),
        }
    }
}

/// Reads a column that holds an offset, version, time or count.
fn number(row: &Row, column: &str) -> DatabaseResult<u64> {
    Ok(from_bigint(row.try_get(column)?)?)
}

/// Divides rows among `count` queries by their column `place`, which counts from 1.
fn by_place(rows: impl IntoIterator<Item = Row>, count: usize) -> DatabaseResult<Vec<Vec<Row>>> {
    let mut all = vec![Vec::new(); count];
    for row in rows {
        result_for(&mut all, &row)?.push(row);
    }
    Ok(all)
}

/// Returns the result that a row's `place` refers to.
fn result_for<'a, T>(all: &'a mut [T], row: &Row) -> DatabaseResult<&'a mut T> {
    let index = usize::try_from(row.try_get::<_, i64>("place")? - 1).ok();
    Ok(index
        .and_then(|index| all.get_mut(index))
        .ok_or(InvalidRow)?)
}

#[async_trait]
impl ArchiveStore for PostgresStore {
    fn file_id(&self) -> u64 {
        0
    }

    fn set_cluster(&self, id: u64) {
        *locked(&self.cluster) = Some(id);
    }

    async fn owner(&self) -> ArchiveResult<Option<Owner>> {
        // `abs` handles the server's clock being set back.
        let statement = "
            SELECT id, name, partitions, is_durable,
                (abs(extract(epoch FROM clock_timestamp() - claimed_at)) * 1000)::bigint AS age_ms
            FROM ringpost_cluster WHERE id IS NOT NULL";
        let owner = |row: &Row| -> DatabaseResult<Owner> {
            let claim = Claim {
                id: row.try_get::<_, i64>("id")?.cast_unsigned(),
                name: row.try_get("name")?,
                partitions: row.try_get::<_, i32>("partitions")?.cast_unsigned(),
                is_durable: row.try_get("is_durable")?,
            };
            let age = Duration::from_millis(number(row, "age_ms")?);
            Ok(Owner { claim, age })
        };
        match self.writers.query(statement, &[]).await {
            Ok(rows) => Ok(rows.first().map(owner).transpose()?),
            // A connection never touches the tables of a cluster with another name.
            Err(DatabaseError::OtherCluster { owner, .. }) => Ok(Some(Owner {
                claim: Claim {
                    id: 0,
                    name: owner,
                    partitions: 0,
                    is_durable: true,
                },
                age: Duration::ZERO,
            })),
            Err(error) => Err(error.into()),
        }
    }

    async fn claim(&self, previous: Option<u64>, claim: &Claim) -> ArchiveResult<bool> {
        // The name was stored along with the tables, and every transaction has checked it.
        let statement = "
            UPDATE ringpost_cluster SET id = $2, is_durable = $3, partitions = $4,
                claimed_at = clock_timestamp()
            FROM ringpost_expect_keys() WHERE id IS NOT DISTINCT FROM $1 OR id = $2 RETURNING 1";
        let (previous, id) = (previous.map(u64::cast_signed), claim.id.cast_signed());
        let rows = self
            .writers
            .query(
                statement,
                &[
                    (&previous, Type::INT8),
                    (&id, Type::INT8),
                    (&claim.is_durable, Type::BOOL),
                    (&claim.partitions.cast_signed(), Type::INT4),
                ],
            )
            .await?;
        Ok(!rows.is_empty())
    }

    async fn create_tables(&self) -> ArchiveResult<u64> {
        Ok(self.database.create_tables().await?)
    }

    async fn write(&self, batch: &Batch) -> ArchiveResult<Written> {
        let written = self.unlocked(async |connection| batch::write(connection, batch).await);
        written.await.map_err(|error| {
            if error.is_missing_partition() {
                ArchiveError::Blocked(format!(
                    "ringpost_messages has no partition for a message: {error}"
                ))
            } else if error.is_row_locked() {
                ArchiveError::Locked
            } else if error.is_data_error() {
                ArchiveError::Rejected(error.to_string())
            } else {
                error.into()
            }
        })
    }

    async fn fence(&self, partitions: Expected<'_>) -> ArchiveResult<Vec<Option<Fence>>> {
        self.locked(async |connection| partitions::fence(connection, partitions).await)
            .await
    }

    async fn survey(&self) -> ArchiveResult<Survey> {
        let mut buckets = locked(&self.surveyed).clone();
        let survey =
            async |connection: &Connection| partitions::survey(connection, &mut buckets).await;
        let survey = self.unlocked(survey).await?;
        *locked(&self.surveyed) = buckets;
        Ok(survey)
    }

    async fn set_behind(
        &self,
        partitions: &[(PartitionId, Option<Sequence>)],
    ) -> ArchiveResult<()> {
        self.locked(async |connection| partitions::set_behind(connection, partitions).await)
            .await
    }

    async fn accept_loss(&self) -> ArchiveResult<u64> {
        self.locked(partitions::accept_loss).await
    }

    async fn load(
        &self,
        expected: Expected<'_>,
        queries: &[LoadQuery],
    ) -> ArchiveResult<Vec<ArchiveResult<ArchivedRoom>>> {
        let rooms = self.read(expected, async |connection| {
            rooms::load(connection, queries).await
        });
        Ok(rooms.await?.into_iter().map(|room| Ok(room?)).collect())
    }

    async fn list(&self, expected: Expected<'_>, query: &ListQuery) -> ArchiveResult<ArchivedList> {
        self.read(expected, async |connection| {
            rooms::list(connection, query).await
        })
        .await
    }

    async fn rooms(&self, after: Option<&RoomName>, limit: usize) -> ArchiveResult<Vec<RoomName>> {
        self.read(&[], async |connection| {
            rooms::names(connection, after, limit).await
        })
        .await
    }

    async fn page(
        &self,
        expected: Expected<'_>,
        query: &PageQuery,
        side: Side,
    ) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
        self.read(expected, async |connection| {
            messages::page(connection, query, side).await
        })
        .await
    }

    async fn near(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        first: Offset,
        last: Offset,
    ) -> ArchiveResult<Vec<(Position, MessageRecord)>> {
        self.read(expected, async |connection| {
            messages::near(connection, stream, first, last).await
        })
        .await
    }

    async fn numbers(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
    ) -> ArchiveResult<Vec<Number>> {
        self.read(expected, async |connection| {
            messages::numbers(connection, stream).await
        })
        .await
    }

    async fn find(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        name: &MessageName,
    ) -> ArchiveResult<Option<MessageRecord>> {
        self.read(expected, async |connection| {
            messages::find(connection, stream, name).await
        })
        .await
    }

    async fn streams(
        &self,
        expected: Expected<'_>,
        after: Option<&StreamKey>,
        limit: usize,
    ) -> ArchiveResult<Vec<StreamKey>> {
        self.read(expected, async |connection| {
            backup::streams(connection, after, limit).await
        })
        .await
    }

    async fn estimate_messages(&self) -> ArchiveResult<u64> {
        self.read(&[], backup::estimate_messages).await
    }

    async fn fitting(&self, streams: &[StreamKey], bytes_max: usize) -> ArchiveResult<usize> {
        self.read(&[], async |connection| {
            backup::fitting(connection, streams, bytes_max).await
        })
        .await
    }

    async fn pages_after(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, SortKey)],
        count: usize,
        bytes_max: usize,
    ) -> ArchiveResult<Vec<(Vec<MessageRecord>, bool)>> {
        self.read(expected, async |connection| {
            messages::pages_after(connection, starts, count, bytes_max).await
        })
        .await
    }

    async fn last_through(
        &self,
        expected: Expected<'_>,
        ends: &[(StreamKey, Offset)],
    ) -> ArchiveResult<Vec<Vec<MessageRecord>>> {
        self.read(expected, async |connection| {
            messages::last_through(connection, ends).await
        })
        .await
    }

    async fn tombstones(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, Option<UserId>)],
        limit: usize,
    ) -> ArchiveResult<Vec<Vec<(Key, Version)>>> {
        self.read(expected, async |connection| {
            backup::tombstones(connection, starts, limit).await
        })
        .await
    }

    async fn recall(
        &self,
        expected: Expected<'_>,
        queries: &[RecallQuery],
    ) -> ArchiveResult<Vec<Recalled>> {
        self.read(expected, async |connection| {
            backup::recall(connection, queries).await
        })
        .await
    }

    async fn stale_rooms(
        &self,
        partitions: &[PartitionId],
        limit: usize,
    ) -> ArchiveResult<Vec<RoomName>> {
        let stale =
            self.unlocked(async |connection| rooms::stale(connection, partitions, limit).await);
        Ok(stale.await?)
    }

    async fn set_stale(&self, rooms: &[RoomName], is_stale: bool) -> ArchiveResult<()> {
        self.locked(async |connection| rooms::set_stale(connection, rooms, is_stale).await)
            .await
    }

    async fn purge(&self, oldest: Option<Version>) -> ArchiveResult<bool> {
        // This runs every few seconds, so it also maintains the pools. A reader's timeout may be
        // too short for a login, which would then be aborted every time.
        self.writers.close_old();
        self.readers.close_old();
        self.readers.open_one().await;

        let work = self.unlocked(async |connection| purge::find(connection, oldest).await);
        let work = work.await?;
        self.locked(async |connection| work.run(connection).await)
            .await
    }
}
