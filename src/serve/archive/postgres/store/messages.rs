//! Reads `ringpost_messages`. The SQL fragments here refer to that table as `m`.

use std::borrow::Cow;

use ringpost_chat::{MessageKey, MessageName, MessageRecord, Number, Offset, PageQuery, Position};
use ringpost_common::id::StreamKey;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{DatabaseResult, number};
use crate::columns::{self, MessageColumns, to_bigint};
use crate::postgres::connection::Connection;
use crate::store::{NUMBERS_MAX, Side};

/// The columns that [`record`] needs besides [`CONTENT`].
pub(super) const COLUMNS: &str = r#"
    m.sender, m.id, m.state, m.meta, m.version, m.revision, m.number, m.is_caught_up,
    m.is_from_backend, (extract(epoch FROM m.ts) * 1000)::bigint AS ts_ms,
    coalesce(m.moved_epoch, m.epoch) AS last_epoch,
    coalesce(m.moved_offset, m."offset") AS last_offset"#;
/// The columns that may be large, and their size. Reactions count with all their users, because the
/// node has to read those.
pub(super) const CONTENT: &str = "
    m.body, m.reactions, m.reactors::text AS reactors,
    ringpost_erased_reactors(m.stream, m.reactors) AS erased_reactors,
    octet_length(m.body) + coalesce(octet_length(m.reactions), 0) AS bytes";
/// Replaces [`CONTENT`] if only a message's name and position matter.
pub(super) const NO_CONTENT: &str = "
    'null' AS body, NULL::text AS reactions, NULL::text AS reactors,
    NULL::text[] AS erased_reactors";
/// A message's current offset, as it is indexed.
pub(super) const OFFSET: &str = r#"coalesce(m.moved_offset, m."offset")"#;
/// The condition that no removal covers a message.
pub(super) const IS_KEPT: &str =
    "m.version > (SELECT * FROM ringpost_removed_through(m.stream, m.sender))";

/// Number of rows among which [`near`] looks for a position. Offsets repeat only if the cluster has
/// lost all of its data.
const NEAR_ROWS: usize = 100;

/// Returns the column `key`, as the text of a `uuid`.
pub(super) fn key_column(key: MessageKey) -> String {
    format!("{:032x}", u128::from_be_bytes(key.0))
}

/// Reads [`COLUMNS`] and [`CONTENT`].
pub(super) fn record(row: &Row) -> DatabaseResult<MessageRecord> {
    let text = |column| {
        row.try_get::<_, Option<&str>>(column)
            .map(|text| text.map(Cow::from))
    };
    let columns = MessageColumns {
        sender: row.try_get("sender")?,
        id: row.try_get::<_, &str>("id")?.into(),
        ts_ms: row.try_get("ts_ms")?,
        epoch: row.try_get::<_, &str>("last_epoch")?.into(),
        offset: row.try_get("last_offset")?,
        version: row.try_get("version")?,
        number: row.try_get("number")?,
        is_caught_up: row.try_get("is_caught_up")?,
        revision: row.try_get("revision")?,
        body: row.try_get("body")?,
        state: row.try_get("state")?,
        meta: text("meta")?,
        is_from_backend: row.try_get("is_from_backend")?,
        reactions: text("reactions")?,
        reactors: text("reactors")?,
    };
    let mut record = columns.record()?;
    if let Some(erased) = row.try_get::<_, Option<Vec<&str>>>("erased_reactors")? {
        let reactions = &record.reactions;
        record.reactions = reactions.without(|reaction| erased.contains(&reaction.user.as_str()));
    }
    Ok(record)
}

pub(super) async fn near(
    connection: &Connection,
    stream: &StreamKey,
    first: Offset,
    last: Offset,
) -> DatabaseResult<Vec<(Position, MessageRecord)>> {
    let by = |epoch: &str, offset: &str, condition: &str| {
        format!(
            "(SELECT {COLUMNS}, {NO_CONTENT}, {epoch} AS at_epoch, {offset} AS at_offset
            FROM ringpost_messages m WHERE stream = $1 AND {offset} BETWEEN $2 AND $3 AND {condition}
            ORDER BY {offset} LIMIT {NEAR_ROWS})"
        )
    };
    let statement = [
        by("epoch", r#""offset""#, "moved_offset IS NOT NULL"),
        by("coalesce(moved_epoch, epoch)", OFFSET, "true"),
    ]
    .join(" UNION ALL ");
    let rows = connection
        .query(
            &statement,
            &[
                (&stream.full_name(), Type::TEXT),
                (&to_bigint(first), Type::INT8),
                (&to_bigint(last), Type::INT8),
            ],
        )
        .await?;
    let read = |row: &Row| {
        let at = columns::position(row.try_get("at_epoch")?, row.try_get("at_offset")?)?;
        Ok((at, record(row)?))
    };
    rows.iter().map(read).collect()
}

pub(super) async fn page(
    connection: &Connection,
    query: &PageQuery,
    side: Side,
) -> DatabaseResult<(Vec<MessageRecord>, bool)> {
    let (key, count, beyond, order) = match side {
        Side::Before(key) => (key, query.count, "<", "version DESC, last_offset DESC"),
        Side::After(key) => (Some(key), query.later_count(), ">", "version, last_offset"),
    };
    // The stream's own tombstone bounds the range, which skips a large room's unpurged rows.
    let statement = format!(
        "SELECT * FROM (
            SELECT *, sum(bytes) OVER (ORDER BY {order}) AS bytes_through FROM (
                SELECT {COLUMNS}, {CONTENT} FROM ringpost_messages m
                WHERE stream = $1 AND version {beyond}= $2
                    AND (version {beyond} $2 OR {OFFSET} {beyond} $3) AND {IS_KEPT}
                    AND version >= greatest($4, (
                        SELECT version FROM ringpost_removals WHERE stream = $1 AND sender = ''))
                ORDER BY {order} LIMIT $5) AS nearest
        ) AS sized WHERE bytes_through - bytes < $6 ORDER BY {order}"
    );
    let (version, offset) = key.map_or((i64::MAX, 0), |key| {
        (to_bigint(key.version.0), to_bigint(key.offset))
    });
    let bytes_max = to_bigint(query.bytes_max);
    let rows = connection
        .query(
            &statement,
            &[
                (&query.stream.full_name(), Type::TEXT),
                (&version, Type::INT8),
                (&offset, Type::INT8),
                (&to_bigint(query.visible_from.0), Type::INT8),
                (&to_bigint(count + 1), Type::INT8),
                (&bytes_max, Type::INT8),
            ],
        )
        .await?;
    let records: Vec<_> = rows.iter().map(record).collect::<Result<_, _>>()?;
    let last = rows.last();
    let bytes: i64 = last.map_or(Ok(0), |row| row.try_get("bytes_through"))?;
    let may_have_more = records.len() > count || bytes >= bytes_max;
    Ok((records, may_have_more))
}

pub(super) async fn numbers(
    connection: &Connection,
    stream: &StreamKey,
) -> DatabaseResult<Vec<Number>> {
    let counted = format!(
        "SELECT number FROM ringpost_messages m
        WHERE stream = $1 AND number > 0 AND state IS DISTINCT FROM 'deleted' ORDER BY {OFFSET}"
    );
    let statement = format!("({counted} DESC LIMIT {NUMBERS_MAX}) UNION ALL ({counted} LIMIT 1)");
    let rows = connection
        .query(&statement, &[(&stream.full_name(), Type::TEXT)])
        .await?;
    rows.iter().map(|row| number(row, "number")).collect()
}

pub(super) async fn find(
    connection: &Connection,
    stream: &StreamKey,
    name: &MessageName,
) -> DatabaseResult<Option<MessageRecord>> {
    let statement = format!(
        "SELECT {COLUMNS}, {CONTENT} FROM ringpost_messages m
        WHERE sender = $1 AND key = $2::uuid AND {IS_KEPT} ORDER BY first_version DESC LIMIT 1"
    );
    let key = key_column(MessageKey::new(stream, name.sender(), name.id()));
    let rows = connection
        .query(
            &statement,
            &[(&name.sender(), Type::TEXT), (&key, Type::TEXT)],
        )
        .await?;
    rows.first().map(record).transpose()
}
