//! The statements on the tables of the archive.

use ringpost_base::id::StreamKey;
use ringpost_chat::{
    MessageKey, MessageName, MessageRecord, Millis, Offset, PageQuery, Position, SortKey, Version,
};
use tokio_postgres::types::{ToSql, Type};

use super::count_monitor::{WRITERS_MAX, WriterRow};
use super::rows::{
    Batch, COLUMNS, CONTENT, NO_CONTENT, key_column, read_number, read_position, read_record,
};
use crate::backend::postgres::connection::{Connection, DatabaseError, literal};
use crate::backend::postgres::pool::Pool;

/// The condition that no mark covers the row `m`.
const IS_KEPT: &str = "m.version > ALL (SELECT r.version FROM ringpost_removals r
    WHERE r.stream = ANY (ARRAY[m.stream, '']) AND r.sender = ANY (ARRAY[m.sender, '']))";

/// Number of rows that one statement deletes, so that a large room stays below the timeout.
const PURGE_ROWS: i64 = 2000;
/// Number of rows that lose a user's reactions in one statement. A row may have thousands of reactions, and is written anew.
const UNREACT_ROWS: i64 = 100;
/// Number of marks that a node takes at once.
const PURGE_TOMBSTONES: i64 = 100;
/// Number of rows among which the one after a position is sought. Most have another history only after losses of all data.
const NEAR_ROWS: i64 = 100;
/// Number of rows that `ringpost_writers` keeps. Far more than a node watches, so that it misses none of those.
const WRITER_ROWS: usize = 8 * WRITERS_MAX;

fn bigint(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Returns a statement that fails unless the database has so many events of a writer.
pub(super) fn expecting(writer: &str, count: u64) -> String {
    format!(
        "SELECT ringpost_expect({}, {})",
        literal(writer),
        bigint(count)
    )
}

/// Applies a batch in one transaction, and adds the events of `progress` to the row of its writer. Returns their sum.
pub(super) async fn write(
    database: &Connection,
    batch: &Batch,
    dedupe_ms: Millis,
    progress: &WriterRow,
) -> Result<u64, DatabaseError> {
    let window_us = bigint(Version::at_ms(dedupe_ms).0.max(1));
    let statement = "
        INSERT INTO ringpost_writers AS known (writer, events, first_ms, last_ms)
        SELECT $5, $6, $7, $8 FROM ringpost_archive($1::json, $2::json, $3::json, $4)
        ON CONFLICT (writer) DO UPDATE SET events = known.events + $6, last_ms = $8, written_at = now() RETURNING events";
    let parameters: [(&(dyn ToSql + Sync), _); 8] = [
        (&batch.messages, Type::TEXT),
        (&batch.removals, Type::TEXT),
        (&batch.gaps, Type::TEXT),
        (&window_us, Type::INT8),
        (&progress.writer, Type::TEXT),
        (&bigint(progress.events), Type::INT8),
        (&bigint(progress.first_ms), Type::INT8),
        (&bigint(progress.last_ms), Type::INT8),
    ];
    let rows = database.query(statement, &parameters).await?;
    read_number(rows.first().ok_or(DatabaseError::InvalidRow)?, "events")
}

/// What shows whether the database has gone back.
pub(super) struct Survey {
    /// The object id of `ringpost_messages`.
    pub table: u32,
    /// The last written first.
    pub writers: Vec<WriterRow>,
}

/// Reads the rows of these writers, and of those that have written last.
pub(super) async fn survey(database: &Pool, watched: Vec<&str>) -> Result<Survey, DatabaseError> {
    let statement = format!(
        "SELECT 'ringpost_messages'::regclass::oid AS messages, writer, events, first_ms, last_ms FROM (SELECT) one
        LEFT JOIN (SELECT *, row_number() OVER (ORDER BY written_at DESC) AS place FROM ringpost_writers) writers
        ON place <= {WRITERS_MAX} OR writer = ANY ($1) ORDER BY place"
    );
    let rows = database
        .query(&statement, &[(&watched, Type::TEXT_ARRAY)])
        .await?;
    let mut writers = Vec::new();
    for row in &rows {
        if let Some(writer) = row.try_get("writer")? {
            writers.push(WriterRow {
                writer,
                events: read_number(row, "events")?,
                first_ms: read_number(row, "first_ms")?,
                last_ms: read_number(row, "last_ms")?,
            });
        }
    }
    let table = rows
        .first()
        .ok_or(DatabaseError::InvalidRow)?
        .try_get("messages")?;
    Ok(Survey { table, writers })
}

/// Returns true if the archive has a message from this millisecond or an earlier one.
pub(super) async fn has_rows_until(
    database: &Pool,
    unix_ms: Millis,
) -> Result<bool, DatabaseError> {
    if unix_ms == 0 {
        // The search would read the whole table in vain.
        return Ok(false);
    }
    let statement = "SELECT FROM ringpost_messages WHERE first_version < $1 LIMIT 1";
    let end = bigint(Version::at_ms(unix_ms + 1).0);
    let rows = database.query(statement, &[(&end, Type::INT8)]).await?;
    Ok(!rows.is_empty())
}

/// Returns the version with which the oldest partition of `ringpost_messages` begins. `None` if no version is too old for it.
pub(super) async fn oldest_partition(
    database: &Connection,
) -> Result<Option<Version>, DatabaseError> {
    let statement = "
        SELECT substring(pg_get_expr(relpartbound, oid) FROM 'FROM [(]''?([0-9]+)')::bigint AS first
        FROM pg_inherits JOIN pg_class ON oid = inhrelid
        WHERE inhparent = 'ringpost_messages'::regclass AND pg_get_partkeydef(inhparent) = 'RANGE (first_version)'
        ORDER BY first NULLS FIRST LIMIT 1";
    let rows = database.query(statement, &[]).await?;
    let first: Option<i64> = rows.first().map_or(Ok(None), |row| row.try_get(0))?;
    Ok(first.map(|first| Version(first.unsigned_abs())))
}

/// Deletes some rows of removed messages, or takes some removed reactions out of their rows. Returns false if there was nothing to do.
pub(super) async fn purge(database: &Connection) -> Result<bool, DatabaseError> {
    // In a random order, so that a mark which fails does not hold up the same others each time.
    let open = format!(
        "SELECT stream, sender, version FROM ringpost_removals WHERE done_at IS NULL ORDER BY random() LIMIT {PURGE_TOMBSTONES}"
    );
    let tombstones = database.query(&open, &[]).await?;
    let mut made_progress = false;
    for tombstone in &tombstones {
        let (stream, sender): (&str, &str) = (tombstone.try_get(0)?, tombstone.try_get(1)?);
        let version: i64 = tombstone.try_get(2)?;
        // The server plans with the values, so it picks the index. Rows that others have locked are left for the next time.
        let covered = "FROM ringpost_messages WHERE ($1 = '' OR stream = $1) AND ($2 = '' OR sender = $2) AND version <= $3";
        // A reaction is never older than its message, so a mark for all senders leaves none of those that it covers.
        let reacted =
            "FROM ringpost_messages WHERE $2 <> '' AND reactors ? $2 AND ($1 = '' OR stream = $1)
            AND (reactors -> $2) <= to_jsonb($3)";
        // By the primary key: a `ctid` names a row in each partition.
        let delete = format!(
            "DELETE FROM ringpost_messages WHERE (sender, key, first_version) IN (
                SELECT sender, key, first_version {covered} LIMIT {PURGE_ROWS} FOR UPDATE SKIP LOCKED) RETURNING 1"
        );
        let unreact = format!(
            "WITH changed AS (UPDATE ringpost_messages
                SET reactions = ringpost_without(reactions, ARRAY[$2]), reactors = nullif(reactors - $2, '{{}}')
                WHERE (sender, key, first_version) IN (
                    SELECT sender, key, first_version {reacted} LIMIT {UNREACT_ROWS} FOR UPDATE SKIP LOCKED) RETURNING 1),
            done AS (UPDATE ringpost_removals SET done_at = now() WHERE (stream, sender, version) = ($1, $2, $3)
                AND NOT EXISTS (SELECT {covered}) AND NOT EXISTS (SELECT {reacted}) RETURNING 1)
            SELECT FROM changed UNION ALL SELECT FROM done LIMIT 1"
        );
        let parameters: [(&(dyn ToSql + Sync), _); 3] = [
            (&stream, Type::TEXT),
            (&sender, Type::TEXT),
            (&version, Type::INT8),
        ];
        // The messages go first, so that they do not wait for a slow search of reactions.
        made_progress |= !database.query(&delete, &parameters).await?.is_empty()
            || !database.query(&unreact, &parameters).await?.is_empty();
    }
    Ok(made_progress)
}

/// Deletes the marks whose rows have been gone for this long.
pub(super) async fn delete_old_tombstones(
    database: &Connection,
    age_ms: Millis,
) -> Result<(), DatabaseError> {
    let statement = "DELETE FROM ringpost_removals WHERE done_at < now() - $1 * interval '1 ms'";
    database
        .query(statement, &[(&bigint(age_ms), Type::INT8)])
        .await
        .map(drop)
}

/// Deletes the rows of the writers that have been silent for longest, if there are too many.
pub(super) async fn delete_old_writers(database: &Connection) -> Result<(), DatabaseError> {
    let statement = format!(
        "DELETE FROM ringpost_writers WHERE writer IN (SELECT writer FROM ringpost_writers ORDER BY written_at DESC OFFSET {WRITER_ROWS})"
    );
    database.query(&statement, &[]).await.map(drop)
}

/// Returns the rows that have or had the first offsets in a range, each with that position, and without their content.
pub(super) async fn near(
    database: &Connection,
    stream: &StreamKey,
    first: Offset,
    last: Offset,
) -> Result<Vec<(Position, MessageRecord)>, DatabaseError> {
    let by = |epoch: &str, offset: &str| {
        format!(
            "(SELECT {COLUMNS}, {NO_CONTENT}, {epoch} AS at_epoch, {offset} AS at_offset FROM ringpost_messages
            WHERE stream = $1 AND {offset} BETWEEN $2 AND $3 ORDER BY {offset} LIMIT {NEAR_ROWS})"
        )
    };
    let statement = [
        by("epoch", r#""offset""#),
        by("moved_epoch", "moved_offset"),
    ]
    .join(" UNION ALL ");
    let stream = stream.full_name();
    let first = bigint(first);
    let last = bigint(last);
    let rows = database
        .query(
            &statement,
            &[
                (&stream, Type::TEXT),
                (&first, Type::INT8),
                (&last, Type::INT8),
            ],
        )
        .await?;
    let read = |row| {
        Ok((
            read_position(row, "at_epoch", "at_offset")?,
            read_record(row)?,
        ))
    };
    rows.iter().map(read).collect()
}

/// The place next to which rows are read.
#[derive(Clone, Copy)]
pub(super) enum Side {
    /// `None` for the newest rows.
    Before(Option<SortKey>),
    After(SortKey),
}

/// Returns the rows next to a place, the nearest first, and whether there may be more. They are enough for a page.
pub(super) async fn page(
    database: &Connection,
    query: &PageQuery,
    side: Side,
) -> Result<(Vec<MessageRecord>, bool), DatabaseError> {
    let (key, count, beyond, order) = match side {
        Side::Before(key) => (key, query.count, "<", "version DESC, last_offset DESC"),
        Side::After(key) => (Some(key), query.count / 2, ">", "version, last_offset"),
    };
    // The mark of the whole stream bounds the range, so the rows of a large room that wait to be deleted are not read.
    // Reactions count with all their users, because the node has to read those.
    let statement = format!(
        r#"SELECT * FROM (
            SELECT *, sum(bytes) OVER (ORDER BY {order}) AS bytes_through
            FROM (SELECT {COLUMNS}, {CONTENT}, octet_length(body) + coalesce(octet_length(reactions), 0) AS bytes
                FROM ringpost_messages m
                WHERE stream = $1 AND version {beyond}= $2 AND (version {beyond} $2 OR coalesce(moved_offset, "offset") {beyond} $3) AND {IS_KEPT}
                AND version >= greatest($4, (SELECT version FROM ringpost_removals WHERE stream = $1 AND sender = ''))
                ORDER BY {order} LIMIT $5) AS nearest
        ) AS sized WHERE bytes_through - bytes < $6 ORDER BY {order}"#
    );
    let (version, offset) = key.map_or((i64::MAX, 0), |key| {
        (bigint(key.version.0), bigint(key.offset))
    });
    let parameters: [(&(dyn ToSql + Sync), _); 6] = [
        (&query.stream.full_name(), Type::TEXT),
        (&version, Type::INT8),
        (&offset, Type::INT8),
        (&bigint(query.visible_from.0), Type::INT8),
        (&bigint(count + 1), Type::INT8),
        (&bigint(query.bytes_max), Type::INT8),
    ];
    let rows = database.query(&statement, &parameters).await?;
    let records = rows
        .iter()
        .map(read_record)
        .collect::<Result<Vec<_>, _>>()?;
    let bytes: i64 = rows
        .last()
        .map_or(Ok(0), |row| row.try_get("bytes_through"))?;
    let may_have_more = records.len() > count || bytes >= bigint(query.bytes_max);
    Ok((records, may_have_more))
}

/// Returns the last message with this name.
pub(super) async fn find(
    database: &Connection,
    stream: &StreamKey,
    name: &MessageName,
) -> Result<Option<MessageRecord>, DatabaseError> {
    let statement = format!(
        "SELECT {COLUMNS}, {CONTENT} FROM ringpost_messages m
        WHERE sender = $1 AND key = $2::uuid AND {IS_KEPT} ORDER BY first_version DESC LIMIT 1"
    );
    let key = key_column(MessageKey::new(stream, name.sender(), name.id()));
    let rows = database
        .query(
            &statement,
            &[(&name.sender(), Type::TEXT), (&key, Type::TEXT)],
        )
        .await?;
    rows.first().map(read_record).transpose()
}
