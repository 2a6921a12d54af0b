//! The statements on messages, their reactions and their removals.

use std::borrow::Cow;
use std::collections::BTreeSet;

use ringpost_chat::{
    MessageName, MessageRecord, Millis, Number, Offset, PageQuery, Position, Reactions, SortKey,
    Version,
};
use ringpost_common::id::{StreamKey, UserId};
use rusqlite::{Row, params};

use super::sql::{Sql, number, text};
use crate::batch::{GapRow, MessageWrite, Removal};
use crate::columns::{self, MessageColumns, to_bigint};
use crate::store::{
    ArchiveResult, LOAD_BYTES_MAX, LOAD_MESSAGES_MAX, NEAR_ROWS, NUMBERS_MAX, RECEIPT_CANDIDATES,
    Side,
};

/// The columns that [`read`] expects, followed by [`CONTENT`].
const HEAD: &str = "sender, id, ts_ms, epoch, offset, version, number, is_caught_up, revision, \
                    state, is_from_backend, meta";
const CONTENT: &str = "body, reactions, reactors";
/// Replaces [`CONTENT`] if only a message's name and position matter.
const NO_CONTENT: &str = "'null', NULL, NULL";

/// Reads a message, and the size of its body and reactions in bytes.
fn read(row: &Row<'_>) -> ArchiveResult<(MessageRecord, usize)> {
    let optional = |index| ArchiveResult::Ok(row.get_ref(index)?.as_str_or_null()?);
    let columns = MessageColumns {
        sender: text(row, 0)?,
        id: text(row, 1)?.into(),
        ts_ms: row.get(2)?,
        epoch: text(row, 3)?.into(),
        offset: row.get(4)?,
        version: row.get(5)?,
        number: row.get(6)?,
        is_caught_up: row.get(7)?,
        revision: row.get(8)?,
        state: optional(9)?,
        is_from_backend: row.get(10)?,
        meta: optional(11)?.map(Cow::from),
        body: text(row, 12)?,
        reactions: optional(13)?.map(Cow::from),
        reactors: optional(14)?.map(Cow::from),
    };
    let bytes = columns.body.len() + columns.reactions.as_deref().map_or(0, str::len);
    Ok((columns.record()?, bytes))
}

/// Returns the highest version of a sender's messages in a stream that has been removed.
fn removed_through(sql: Sql<'_>, stream: &str, sender: &str) -> ArchiveResult<Option<Version>> {
    let query = "SELECT max(version) FROM removals WHERE stream IN (?1, '') AND sender IN (?2, '')";
    let version = sql.first(query, [stream, sender], |row| {
        Ok(row.get::<_, Option<i64>>(0)?)
    })?;
    let version = version.flatten().map(columns::from_bigint).transpose()?;
    Ok(version.map(Version))
}

/// Returns the reactions of the users who have none that a removal covers.
fn kept_reactions(sql: Sql<'_>, stream: &str, all: &Reactions) -> ArchiveResult<Reactions> {
    let mut removed = BTreeSet::new();
    for reaction in all.iter() {
        if removed_through(sql, stream, reaction.user.as_str())? >= Some(reaction.stamp.version) {
            removed.insert(reaction.user);
        }
    }
    if removed.is_empty() {
        return Ok(all.clone());
    }
    let kept = all.iter().filter(|one| !removed.contains(one.user));
    Ok(kept.collect())
}

// ---- Writes -------------------------------------------------------------------------------------

pub(super) fn remove(sql: Sql<'_>, removal: &Removal) -> ArchiveResult<()> {
    let stream = removal.stream.as_ref().map(StreamKey::full_name);
    sql.run(
        "INSERT INTO removals (stream, sender, version) VALUES (?1, ?2, ?3)
         ON CONFLICT DO UPDATE SET version = ?3, is_purged = FALSE WHERE version < ?3",
        (
            stream.unwrap_or_default(),
            removal.sender.as_ref().map_or("", UserId::as_str),
            to_bigint(removal.version.0),
        ),
    )?;
    Ok(())
}

pub(super) fn add_gap(sql: Sql<'_>, gap: &GapRow) -> ArchiveResult<()> {
    let [count, first_ts, last_ts] = [gap.count, gap.first_ts, gap.last_ts].map(to_bigint);
    sql.run(
        "INSERT INTO gaps VALUES (?1, ?2, ?3, ?4, ?5) ON CONFLICT DO NOTHING",
        (&gap.id, &gap.stream, count, first_ts, last_ts),
    )?;
    Ok(())
}

/// A stored message that has the same stream, sender and ID as the one being written.
struct Namesake {
    serial: i64,
    version: Version,
    revision: Version,
    is_deleted: bool,
}

pub(super) fn write(sql: Sql<'_>, write: &MessageWrite, dedupe_ms: Millis) -> ArchiveResult<()> {
    let stream = write.stream.full_name();
    let removed = removed_through(sql, &stream, write.record.message.from())?;
    if removed >= Some(write.record.version) {
        return Ok(());
    }
    let record = MessageRecord {
        reactions: kept_reactions(sql, &stream, &write.record.reactions)?,
        ..write.record.clone()
    };
    let columns = MessageColumns::new(&record);
    let name = [columns.sender, &stream, &columns.id];

    let query = "SELECT serial, version, revision, state IS 'deleted' FROM messages
                 WHERE sender = ?1 AND stream = ?2 AND id = ?3";
    let mut namesakes = sql.all(query, name, |row| {
        Ok(Namesake {
            serial: row.get(0)?,
            version: Version(number(row, 1)?),
            revision: Version(number(row, 2)?),
            is_deleted: row.get(3)?,
        })
    })?;
    // A removed row that awaits the purge must not lend its text to a new message.
    namesakes.retain(|known| Some(known.version) > removed);
    let same = namesakes
        .iter()
        .filter(|known| known.version.is_within(dedupe_ms, record.version))
        .min_by_key(|known| known.version.0.abs_diff(record.version.0));

    let is_deleted = record.message.is_deleted();
    match same {
        None => insert(sql, &stream, &columns)?,
        Some(known) => {
            update_position(sql, known.serial, &columns)?;
            if (is_deleted, record.revision) >= (known.is_deleted, known.revision) {
                update_content(sql, known.serial, &columns)?;
            }
        }
    }
    if !namesakes.is_empty() && (is_deleted || namesakes.iter().any(|known| known.is_deleted)) {
        delete_earlier_namesakes(sql, name)?;
    }
    Ok(())
}

fn insert(sql: Sql<'_>, stream: &str, columns: &MessageColumns<'_>) -> ArchiveResult<()> {
    sql.run(
        "INSERT INTO messages (stream, sender, id, first_version, version, epoch, offset, number,
             is_caught_up, ts_ms, revision, state, is_from_backend, meta, reactors, reactions, body)
         VALUES (?1, ?2, ?3, ?4, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16)",
        params![
            stream,
            columns.sender,
            columns.id,
            columns.version,
            columns.epoch,
            columns.offset,
            columns.number,
            columns.is_caught_up,
            columns.ts_ms,
            columns.revision,
            columns.state,
            columns.is_from_backend,
            columns.meta,
            columns.reactors,
            columns.reactions,
            columns.body,
        ],
    )?;
    if columns.reactors.is_some() {
        index_reactors(sql, sql.0.last_insert_rowid())?;
    }
    Ok(())
}

fn update_position(sql: Sql<'_>, serial: i64, columns: &MessageColumns<'_>) -> ArchiveResult<()> {
    sql.run(
        "UPDATE messages SET version = ?2, epoch = ?3, offset = ?4, number = ?5,
             is_caught_up = coalesce(?6, is_caught_up),
             first_epoch = coalesce(first_epoch, iif((epoch, offset) = (?3, ?4), NULL, epoch)),
             first_offset = coalesce(first_offset, iif((epoch, offset) = (?3, ?4), NULL, offset))
         WHERE serial = ?1
             AND (version, epoch, offset, number, is_caught_up)
                 IS NOT (?2, ?3, ?4, ?5, coalesce(?6, is_caught_up))",
        params![
            serial,
            columns.version,
            columns.epoch,
            columns.offset,
            columns.number,
            columns.is_caught_up,
        ],
    )?;
    Ok(())
}

fn update_content(sql: Sql<'_>, serial: i64, columns: &MessageColumns<'_>) -> ArchiveResult<()> {
    sql.run(
        "UPDATE messages SET ts_ms = ?2, revision = ?3, state = ?4, is_from_backend = ?5, meta = ?6,
             reactors = ?7, reactions = ?8, body = ?9
         WHERE serial = ?1",
        params![
            serial,
            columns.ts_ms,
            columns.revision,
            columns.state,
            columns.is_from_backend,
            columns.meta,
            columns.reactors,
            columns.reactions,
            columns.body,
        ],
    )?;
    index_reactors(sql, serial)
}

/// Deletes the messages that precede a deleted one with the same name, as a partition does.
fn delete_earlier_namesakes(sql: Sql<'_>, name: [&str; 3]) -> ArchiveResult<()> {
    let deleted = sql.all(
        "UPDATE messages
         SET state = 'deleted', body = 'null', meta = NULL, reactions = NULL, reactors = NULL
         WHERE sender = ?1 AND stream = ?2 AND id = ?3 AND state IS NOT 'deleted'
             AND first_version < (
                 SELECT max(first_version) FROM messages
                 WHERE sender = ?1 AND stream = ?2 AND id = ?3 AND state = 'deleted')
         RETURNING serial",
        name,
        |row| Ok(row.get(0)?),
    )?;
    deleted
        .into_iter()
        .try_for_each(|serial| index_reactors(sql, serial))
}

/// Makes the `reactors` table match a message's column. It writes only the rows that differ, because
/// each is on another page of the index by user.
fn index_reactors(sql: Sql<'_>, serial: i64) -> ArchiveResult<()> {
    sql.run(
        "DELETE FROM reactors WHERE message = ?1 AND user NOT IN (
             SELECT key FROM json_each((SELECT reactors FROM messages WHERE serial = ?1)))",
        [serial],
    )?;
    sql.run(
        "INSERT INTO reactors (message, user, stream, version)
         SELECT serial, reactor.key, stream, reactor.value
         FROM messages, json_each(messages.reactors) AS reactor WHERE serial = ?1
         ON CONFLICT DO UPDATE SET version = excluded.version WHERE version <> excluded.version",
        [serial],
    )?;
    Ok(())
}

/// Deletes a message's reactions that removals cover.
pub(super) fn purge_reactions(sql: Sql<'_>, serial: i64) -> ArchiveResult<()> {
    let query = "SELECT stream, coalesce(reactions, ''), coalesce(reactors, '') FROM messages
                 WHERE serial = ?1";
    let kept = sql.first(query, [serial], |row| {
        let all = columns::read_reactions(text(row, 1)?, text(row, 2)?);
        kept_reactions(sql, text(row, 0)?, &all)
    })?;
    let (reactions, reactors) = columns::write_reactions(&kept.unwrap_or_default()).unzip();
    sql.run(
        "UPDATE messages SET reactions = ?2, reactors = ?3 WHERE serial = ?1",
        (serial, reactions, reactors),
    )?;
    index_reactors(sql, serial)
}

// ---- Reads --------------------------------------------------------------------------------------

/// Messages from one stream that no removal covers.
#[derive(Default)]
struct Selected {
    records: Vec<MessageRecord>,
    bytes: usize,
}

/// Reads the messages of a stream that `clause` selects, until their size has reached `bytes_max`.
/// `numbers` are the parameters from `?2` on.
fn select(
    sql: Sql<'_>,
    stream: &str,
    clause: &str,
    numbers: &[i64],
    bytes_max: usize,
) -> ArchiveResult<Selected> {
    let query = format!("SELECT {HEAD}, {CONTENT} FROM kept_messages WHERE stream = ?1 {clause}");
    let mut params: Vec<&dyn rusqlite::ToSql> = vec![&stream];
    params.extend(numbers.iter().map(|number| number as &dyn rusqlite::ToSql));
    let mut selected = Selected::default();
    sql.each(&query, params.as_slice(), |row| {
        let (mut record, bytes) = read(row)?;
        record.reactions = kept_reactions(sql, stream, &record.reactions)?;
        selected.records.push(record);
        selected.bytes += bytes;
        Ok(selected.bytes < bytes_max)
    })?;
    Ok(selected)
}

/// Returns the messages that an activation loads, and whether a limit has kept out older ones.
pub(super) fn window(
    sql: Sql<'_>,
    stream: &str,
    start: Offset,
) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
    let start = to_bigint(start);
    let newest = "AND offset >= ?2 ORDER BY offset DESC LIMIT ?3";
    let limits = [start, to_bigint(LOAD_MESSAGES_MAX)];
    let Selected { mut records, .. } = select(sql, stream, newest, &limits, LOAD_BYTES_MAX)?;
    let Some(oldest) = records.last().map(|last| to_bigint(last.position.offset)) else {
        return Ok((records, false));
    };
    let older = "SELECT 1 FROM kept_messages WHERE stream = ?1 AND offset >= ?2 AND offset < ?3";
    let is_truncated = sql.exists(older, (stream, start, oldest))?;
    if is_truncated && records.iter().all(|record| record.count.number == 0) {
        let numbered =
            "AND offset >= ?2 AND offset < ?3 AND number > 0 ORDER BY offset DESC LIMIT 1";
        records.extend(select(sql, stream, numbered, &[start, oldest], usize::MAX)?.records);
    }
    Ok((records, is_truncated))
}

/// Returns the message at an offset, and its size in bytes.
pub(super) fn at(
    sql: Sql<'_>,
    stream: &str,
    offset: Offset,
) -> ArchiveResult<(Option<MessageRecord>, usize)> {
    // Offsets can recur if a cluster has lost its data. The unary plus keeps SQLite from scanning
    // the index by version.
    let clause = "AND offset = ?2 ORDER BY +version DESC LIMIT 1";
    let mut selected = select(sql, stream, clause, &[to_bigint(offset)], usize::MAX)?;
    Ok((selected.records.pop(), selected.bytes))
}

pub(super) fn page(
    sql: Sql<'_>,
    query: &PageQuery,
    side: Side,
) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
    let count = match side {
        Side::Before(_) => query.count,
        Side::After(_) => query.later_count(),
    };
    nearest(
        sql,
        &query.stream,
        side,
        query.visible_from,
        count,
        query.bytes_max,
    )
}

pub(super) fn page_after(
    sql: Sql<'_>,
    stream: &StreamKey,
    key: SortKey,
    count: usize,
    bytes_max: usize,
) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
    nearest(
        sql,
        stream,
        Side::After(key),
        Version::default(),
        count,
        bytes_max,
    )
}

/// Returns up to `count + 1` messages on one side of a key, and whether there may be more.
fn nearest(
    sql: Sql<'_>,
    stream: &StreamKey,
    side: Side,
    visible_from: Version,
    count: usize,
    bytes_max: usize,
) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
    let stream = stream.full_name();
    let (clause, numbers) = range(sql, &stream, side, visible_from, count + 1)?;
    let Selected { records, bytes } = select(sql, &stream, clause, &numbers, bytes_max)?;
    let may_have_more = records.len() > count || bytes >= bytes_max;
    Ok((records, may_have_more))
}

/// Returns the clause that selects `limit` messages on one side of a key, and its parameters from
/// `?2` on.
fn range(
    sql: Sql<'_>,
    stream: &str,
    side: Side,
    visible_from: Version,
    limit: usize,
) -> ArchiveResult<(&'static str, [i64; 4])> {
    // Bounding the range skips the rows of an erased room that await the purge.
    let erased = removed_through(sql, stream, "")?.unwrap_or_default();
    let lowest = visible_from.max(erased);
    let (clause, key) = match side {
        Side::Before(key) => (
            "AND (version, offset) < (?2, ?3) AND version >= ?4
             ORDER BY version DESC, offset DESC LIMIT ?5",
            key.unwrap_or(SortKey {
                version: Version(u64::MAX),
                offset: 0,
            }),
        ),
        Side::After(key) => (
            "AND (version, offset) > (?2, ?3) AND +version >= ?4 ORDER BY version, offset LIMIT ?5",
            key,
        ),
    };
    let numbers = [key.version.0, key.offset, lowest.0, limit as u64];
    Ok((clause, numbers.map(to_bigint)))
}

pub(super) fn last_through(
    sql: Sql<'_>,
    stream: &StreamKey,
    through: Offset,
) -> ArchiveResult<Vec<MessageRecord>> {
    let stream = stream.full_name();
    let later = "SELECT version, offset FROM messages WHERE stream = ?1 AND offset > ?2
                 ORDER BY offset LIMIT ?3";
    let params = (&stream, to_bigint(through), to_bigint(NEAR_ROWS));
    let later = sql.all(later, params, |row| {
        let (version, offset) = (Version(number(row, 0)?), number(row, 1)?);
        Ok(SortKey { version, offset })
    })?;
    let side = Side::Before(later.into_iter().min());
    let (clause, [version, offset, lowest, limit]) =
        range(sql, &stream, side, Version::default(), RECEIPT_CANDIDATES)?;
    let query =
        format!("SELECT {HEAD}, {NO_CONTENT} FROM kept_messages WHERE stream = ?1 {clause}");
    sql.all(&query, (&stream, version, offset, lowest, limit), |row| {
        Ok(read(row)?.0)
    })
}

pub(super) fn near(
    sql: Sql<'_>,
    stream: &StreamKey,
    first: Offset,
    last: Offset,
) -> ArchiveResult<Vec<(Position, MessageRecord)>> {
    let mut found = Vec::new();
    for (epoch, offset) in [("epoch", "offset"), ("first_epoch", "first_offset")] {
        let query = format!(
            "SELECT {HEAD}, {NO_CONTENT}, {epoch}, {offset} FROM messages
             WHERE stream = ?1 AND {offset} BETWEEN ?2 AND ?3 ORDER BY {offset} LIMIT {NEAR_ROWS}"
        );
        let params = (stream.full_name(), to_bigint(first), to_bigint(last));
        found.extend(sql.all(&query, params, |row| {
            let position = columns::position(text(row, 15)?, row.get(16)?)?;
            Ok((position, read(row)?.0))
        })?);
    }
    Ok(found)
}

pub(super) fn numbers(sql: Sql<'_>, stream: &StreamKey) -> ArchiveResult<Vec<Number>> {
    let counted = "SELECT number FROM messages
                   WHERE stream = ?1 AND number > 0 AND state IS NOT 'deleted' ORDER BY offset";
    let query = format!(
        "SELECT * FROM ({counted} DESC LIMIT {NUMBERS_MAX})
         UNION ALL SELECT * FROM ({counted} LIMIT 1)"
    );
    sql.all(&query, [stream.full_name()], |row| number(row, 0))
}

/// Returns all messages with a name.
pub(super) fn named(
    sql: Sql<'_>,
    stream: &str,
    name: &MessageName,
) -> ArchiveResult<Vec<MessageRecord>> {
    let query = format!(
        "SELECT {HEAD}, {CONTENT} FROM kept_messages WHERE sender = ?1 AND stream = ?2 AND id = ?3"
    );
    let params = [name.sender(), stream, &columns::escaped(name.id())];
    sql.all(&query, params, |row| Ok(read(row)?.0))
}

pub(super) fn find(
    sql: Sql<'_>,
    stream: &StreamKey,
    name: &MessageName,
) -> ArchiveResult<Option<MessageRecord>> {
    let stream = stream.full_name();
    let query = format!(
        "SELECT {HEAD}, {CONTENT} FROM kept_messages WHERE sender = ?1 AND stream = ?2 AND id = ?3
         ORDER BY first_version DESC LIMIT 1"
    );
    let params = [name.sender(), &stream, &columns::escaped(name.id())];
    sql.first(&query, params, |row| {
        let (mut record, _) = read(row)?;
        record.reactions = kept_reactions(sql, &stream, &record.reactions)?;
        Ok(record)
    })
}
