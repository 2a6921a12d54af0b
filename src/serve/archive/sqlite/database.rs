//! [`Database`], one connection to the archive.

#![allow(
    clippy::missing_errors_doc,
    reason = "`ArchiveStore` documents the methods"
)]

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use ringpost_chat::features::archive_sync::Fence;
use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{
    ArchivedList, ArchivedRoom, Key, ListQuery, MessageName, MessageRecord, Millis, Number, Offset,
    PageQuery, Position, Sequence, SortKey, Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use rusqlite::backup::Backup;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, TransactionBehavior};

use super::sql::{Sql, number};
use super::{backup, lists, messages, partitions, purge, rooms};
use crate::batch::Batch;
use crate::columns::to_bigint;
use crate::ownership::{Claim, Owner};
use crate::store::{ArchiveError, ArchiveResult, Expected, LoadQuery, Side, Survey, Written};

/// Marks a file as an archive. It is "ring" in ASCII.
const APPLICATION_ID: i32 = 0x7269_6e67;
/// The version of the tables. A node rejects a file with a later one, so it increases only with a
/// change that the previous release would misread.
const SCHEMA_VERSION: i32 = 2;
/// The changes since `schema.sql` was first released, which run in order whenever a file is opened.
/// Each is atomic, and takes no lock if the file already has it.
const UPGRADES: [&str; 1] = [include_str!("upgrades/1_importing_index.sql")];
/// How long a connection waits for another process to release the file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long truncating the write-ahead log waits for readers. It blocks all writers meanwhile.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(100);
/// Interval between attempts to enable the write-ahead log.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Exceeds the number of distinct statements, so that none is ever prepared twice.
const CACHED_STATEMENTS: usize = 128;

/// A connection to an archive in SQLite.
///
/// Its methods block, and mirror those of [`ArchiveStore`](crate::ArchiveStore). It reads
/// no clock and generates no random numbers, so a simulation can run it deterministically.
#[derive(Debug)]
pub struct Database {
    connection: Connection,
    file_id: u64,
    cluster: Option<u64>,
    /// Whether the write-ahead log may contain text that has since been deleted.
    has_erased: bool,
}

fn unusable(reason: impl Into<String>) -> ArchiveError {
    ArchiveError::Unavailable {
        kind: "unusable".into(),
        reason: reason.into(),
    }
}

impl Database {
    /// Opens a file. If it is new, it gets the tables and `file_id`, and if it is old, it is
    /// upgraded.
    pub fn open(path: &Path, file_id: u64) -> ArchiveResult<Self> {
        create_private(path).map_err(|error| unusable(format!("cannot create it: {error}")))?;
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        // This comes first, so that another application's database is left as it is.
        let database = Self::new(connection, file_id)?;
        database.enable_log()?;
        Ok(database)
    }

    /// Creates an empty archive that no other connection can see.
    pub fn in_memory(file_id: u64) -> ArchiveResult<Self> {
        Self::new(Connection::open_in_memory()?, file_id)
    }

    fn new(mut connection: Connection, file_id: u64) -> ArchiveResult<Self> {
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        // Otherwise, SQLite plans a statement again whenever it has new parameters.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        // A room leaves memory once it is archived, so a commit must survive a power loss.
        connection.execute_batch(
            "PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA secure_delete = ON;
             PRAGMA foreign_keys = ON; PRAGMA temp_store = MEMORY;",
        )?;
        let query = "SELECT application_id, user_version, (SELECT count(*) FROM sqlite_schema)
                        FROM pragma_application_id, pragma_user_version";
        let identify = |connection: &Connection| -> rusqlite::Result<(i32, i32, i64)> {
            connection.query_row(query, [], |row| row.try_into())
        };
        if identify(&connection)? == (0, 0, 0) {
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            // Another process may have been faster.
            if identify(&tx)? == (0, 0, 0) {
                tx.execute_batch(include_str!("schema.sql"))?;
                tx.pragma_update(None, "application_id", APPLICATION_ID)?;
                tx.pragma_update(None, "user_version", SCHEMA_VERSION)?;
                let insert = "INSERT INTO archive (file_id) VALUES (?1)";
                tx.execute(insert, [file_id.cast_signed()])?;
            }
            tx.commit()?;
        }
        match identify(&connection)? {
            (APPLICATION_ID, SCHEMA_VERSION, _) => {}
            (APPLICATION_ID, ..) => return Err(unusable("another version of Ringpost wrote it")),
            _ => return Err(unusable("it is another application's database")),
        }
        for upgrade in UPGRADES {
            connection.execute_batch(upgrade)?;
        }
        let file_id: i64 =
            connection.query_row("SELECT file_id FROM archive", [], |row| row.get(0))?;
        Ok(Self {
            connection,
            file_id: file_id.cast_unsigned(),
            cluster: None,
            // An earlier process may have crashed before it truncated the log.
            has_erased: true,
        })
    }

    /// Switches to the write-ahead log, with which readers and the writer do not block each other.
    fn enable_log(&self) -> ArchiveResult<()> {
        // SQLite does not wait for the lock that this needs.
        let mut waited = Duration::ZERO;
        loop {
            match self.connection.pragma_update(None, "journal_mode", "WAL") {
                Err(error)
                    if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
                        && waited < BUSY_TIMEOUT =>
                {
                    std::thread::sleep(RETRY_INTERVAL);
                    waited += RETRY_INTERVAL;
                }
                result => return Ok(result?),
            }
        }
    }

    /// Returns an independent copy in memory.
    pub fn snapshot(&self) -> ArchiveResult<Self> {
        let mut connection = Connection::open_in_memory()?;
        Backup::new(&self.connection, &mut connection)?.step(-1)?;
        let mut copy = Self::new(connection, self.file_id)?;
        copy.cluster = self.cluster;
        Ok(copy)
    }

    /// Replaces all data with that of a [snapshot](Self::snapshot).
    pub fn restore(&mut self, snapshot: &Self) -> ArchiveResult<()> {
        Backup::new(&snapshot.connection, &mut self.connection)?.step(-1)?;
        Ok(())
    }

    pub fn file_id(&self) -> u64 {
        self.file_id
    }

    /// Sets the cluster on whose behalf the following calls are made.
    pub fn set_cluster(&mut self, id: Option<u64>) {
        self.cluster = id;
    }

    /// Runs `work` in a transaction, which is rolled back if it fails.
    fn transaction<T>(
        &self,
        begin: &str,
        work: impl FnOnce(Sql<'_>) -> ArchiveResult<T>,
    ) -> ArchiveResult<T> {
        let sql = Sql(&self.connection);
        let result = sql.run(begin, []).and_then(|_| {
            let owner = "SELECT 1 FROM archive WHERE cluster_id IS ?1";
            if !sql.exists(owner, [self.cluster.map(u64::cast_signed)])? {
                return Err(unusable("the archive does not belong to this cluster"));
            }
            let value = work(sql)?;
            sql.run("COMMIT", [])?;
            Ok(value)
        });
        if !self.connection.is_autocommit() {
            sql.run("ROLLBACK", [])?;
        }
        result
    }

    pub(super) fn reading<T>(
        &self,
        expected: Expected<'_>,
        read: impl FnOnce(Sql<'_>) -> ArchiveResult<T>,
    ) -> ArchiveResult<T> {
        self.transaction("BEGIN", |sql| {
            partitions::check(sql, expected)?;
            read(sql)
        })
    }

    pub(super) fn writing<T>(
        &self,
        write: impl FnOnce(Sql<'_>) -> ArchiveResult<T>,
    ) -> ArchiveResult<T> {
        // A transaction that has begun as a read could not wait for the write lock.
        self.transaction("BEGIN IMMEDIATE", write)
    }

    /// `now_ms` is the time in ms since the Unix epoch.
    pub fn owner(&self, now_ms: Millis) -> ArchiveResult<Option<Owner>> {
        let query = "SELECT cluster_id, cluster_name, is_durable, claimed_ms, partitions
                     FROM archive WHERE cluster_id IS NOT NULL";
        Sql(&self.connection).first(query, [], |row| {
            Ok(Owner {
                claim: Claim {
                    id: row.get::<_, i64>(0)?.cast_unsigned(),
                    name: row.get(1)?,
                    partitions: row.get(4)?,
                    is_durable: row.get(2)?,
                },
                age: Duration::from_millis(now_ms.saturating_sub(number(row, 3)?)),
            })
        })
    }

    /// `now_ms` is the time in ms since the Unix epoch.
    pub fn claim(
        &mut self,
        previous: Option<u64>,
        claim: &Claim,
        now_ms: Millis,
    ) -> ArchiveResult<bool> {
        let changed = Sql(&self.connection).run(
            "UPDATE archive SET cluster_id = ?2, cluster_name = ?3, is_durable = ?4,
                claimed_ms = ?5, partitions = ?6
             WHERE cluster_id IS ?1 OR cluster_id = ?2",
            (
                previous.map(u64::cast_signed),
                claim.id.cast_signed(),
                &claim.name,
                claim.is_durable,
                to_bigint(now_ms),
                claim.partitions,
            ),
        )?;
        Ok(changed > 0)
    }

    pub fn write(&mut self, batch: &Batch) -> ArchiveResult<Written> {
        // Nearly any write can replace private data, such as a member's name or a message's text.
        self.has_erased = true;
        self.writing(|sql| apply(sql, batch))
    }

    pub fn fence(&mut self, known: Expected<'_>) -> ArchiveResult<Vec<Option<Fence>>> {
        self.writing(|sql| {
            let fence = |&(partition, known)| partitions::fence(sql, partition, known);
            known.iter().map(fence).collect()
        })
    }

    pub fn survey(&self) -> ArchiveResult<Survey> {
        self.reading(&[], partitions::survey)
    }

    pub fn set_behind(&mut self, flags: &[(PartitionId, Option<Sequence>)]) -> ArchiveResult<()> {
        self.writing(|sql| {
            let set = |&(partition, expected)| partitions::set_behind(sql, partition, expected);
            flags.iter().try_for_each(set)
        })
    }

    pub fn accept_loss(&mut self) -> ArchiveResult<u64> {
        self.writing(partitions::accept_loss)
    }

    pub fn load(
        &self,
        expected: Expected<'_>,
        queries: &[LoadQuery],
    ) -> ArchiveResult<Vec<ArchiveResult<ArchivedRoom>>> {
        self.reading(expected, |sql| {
            Ok(queries
                .iter()
                .map(|query| rooms::load(sql, query))
                .collect())
        })
    }

    pub fn list(&self, expected: Expected<'_>, query: &ListQuery) -> ArchiveResult<ArchivedList> {
        self.reading(expected, |sql| lists::list(sql, query))
    }

    pub fn rooms(&self, after: Option<&RoomName>, limit: usize) -> ArchiveResult<Vec<RoomName>> {
        self.reading(&[], |sql| rooms::names(sql, after, limit))
    }

    pub fn page(
        &self,
        expected: Expected<'_>,
        query: &PageQuery,
        side: Side,
    ) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
        self.reading(expected, |sql| messages::page(sql, query, side))
    }

    pub fn near(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        first: Offset,
        last: Offset,
    ) -> ArchiveResult<Vec<(Position, MessageRecord)>> {
        self.reading(expected, |sql| messages::near(sql, stream, first, last))
    }

    pub fn numbers(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
    ) -> ArchiveResult<Vec<Number>> {
        self.reading(expected, |sql| messages::numbers(sql, stream))
    }

    pub fn find(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        name: &MessageName,
    ) -> ArchiveResult<Option<MessageRecord>> {
        self.reading(expected, |sql| messages::find(sql, stream, name))
    }

    pub fn streams(
        &self,
        expected: Expected<'_>,
        after: Option<&StreamKey>,
        limit: usize,
    ) -> ArchiveResult<Vec<StreamKey>> {
        self.reading(expected, |sql| backup::streams(sql, after, limit))
    }

    pub fn estimate_messages(&self) -> ArchiveResult<u64> {
        self.reading(&[], backup::estimate_messages)
    }

    pub fn fitting(&self, streams: &[StreamKey], bytes_max: usize) -> ArchiveResult<usize> {
        self.reading(&[], |sql| backup::fitting(sql, streams, bytes_max))
    }

    pub fn pages_after(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, SortKey)],
        count: usize,
        bytes_max: usize,
    ) -> ArchiveResult<Vec<(Vec<MessageRecord>, bool)>> {
        self.reading(expected, |sql| {
            starts
                .iter()
                .map(|(stream, key)| messages::page_after(sql, stream, *key, count, bytes_max))
                .collect()
        })
    }

    pub fn last_through(
        &self,
        expected: Expected<'_>,
        ends: &[(StreamKey, Offset)],
    ) -> ArchiveResult<Vec<Vec<MessageRecord>>> {
        self.reading(expected, |sql| {
            ends.iter()
                .map(|(stream, through)| messages::last_through(sql, stream, *through))
                .collect()
        })
    }

    pub fn tombstones(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, Option<UserId>)],
        limit: usize,
    ) -> ArchiveResult<Vec<Vec<(Key, Version)>>> {
        self.reading(expected, |sql| {
            starts
                .iter()
                .map(|(stream, after)| backup::tombstones(sql, stream, after.as_ref(), limit))
                .collect()
        })
    }

    pub fn recall(
        &self,
        expected: Expected<'_>,
        queries: &[RecallQuery],
    ) -> ArchiveResult<Vec<Recalled>> {
        self.reading(expected, |sql| {
            queries
                .iter()
                .map(|query| backup::recall(sql, query))
                .collect()
        })
    }

    pub fn stale_rooms(
        &self,
        partitions: &[PartitionId],
        limit: usize,
    ) -> ArchiveResult<Vec<RoomName>> {
        self.reading(&[], |sql| rooms::stale(sql, partitions, limit))
    }

    pub fn set_stale(&mut self, names: &[RoomName], is_stale: bool) -> ArchiveResult<()> {
        self.writing(|sql| {
            let set = |room: &RoomName| rooms::set_stale(sql, room.as_str(), is_stale);
            names.iter().try_for_each(set)
        })
    }

    pub fn purge(&mut self, oldest: Option<Version>) -> ArchiveResult<bool> {
        let has_worked = self.writing(|sql| purge::step(sql, oldest))?;
        self.has_erased |= has_worked;
        if self.has_erased && !has_worked {
            self.has_erased = !self.truncate_log()?;
        }
        Ok(has_worked)
    }

    /// Empties the write-ahead log, because `secure_delete` overwrites deleted text only in the
    /// main file. Returns `false` if a reader was in the way.
    fn truncate_log(&self) -> ArchiveResult<bool> {
        let connection = &self.connection;
        connection.busy_timeout(CHECKPOINT_TIMEOUT)?;
        let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
        let was_blocked = connection.query_row(checkpoint, [], |row| row.get::<_, bool>(0));
        connection.busy_timeout(BUSY_TIMEOUT)?;
        Ok(!was_blocked?)
    }
}

/// Applies a batch within a transaction.
pub(super) fn apply(sql: Sql<'_>, batch: &Batch) -> ArchiveResult<Written> {
    let advance = |advance| partitions::advance(sql, advance, batch.is_exact);
    let sequences = batch.partitions.iter().map(advance);
    let sequences = sequences.collect::<ArchiveResult<_>>()?;
    for room in &batch.discarded {
        rooms::discard(sql, room)?;
    }
    for removal in &batch.removals {
        messages::remove(sql, removal)?;
    }
    for (user, version) in &batch.erased_users {
        rooms::erase_user(sql, user, *version)?;
    }
    for message in &batch.messages {
        messages::write(sql, message, batch.dedupe_ms)?;
    }
    for row in &batch.rows {
        rooms::write_row(sql, row)?;
    }
    for save in &batch.saves {
        rooms::save(sql, save)?;
    }
    for (room, offset) in &batch.touched {
        rooms::touch(sql, room, *offset)?;
    }
    for gap in &batch.gaps {
        messages::add_gap(sql, gap)?;
    }
    Ok(Written {
        sequences,
        too_old: 0,
    })
}

/// Creates a file that only this user can read, unless it exists. SQLite gives its other files the
/// same mode.
fn create_private(path: &Path) -> io::Result<()> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    // An existing file must not be opened here. Closing it would release the POSIX locks of all of
    // this process's connections.
    match options.write(true).create_new(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.map(drop),
    }
}
