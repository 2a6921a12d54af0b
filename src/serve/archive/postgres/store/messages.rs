//! Reads `ringpost_messages`. The SQL fragments here refer to that table as `m`.

use std::borrow::Cow;

use ringpost_chat::{
    MessageKey, MessageName, MessageRecord, Number, Offset, PageQuery, Position, SortKey,
};
use ringpost_common::id::StreamKey;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{AVOID_SORTS, DatabaseResult, by_place, number};
use crate::columns::{self, MessageColumns, to_bigint};
use crate::postgres::connection::{Connection, Parameters};
use crate::store::{NEAR_ROWS, NUMBERS_MAX, RECEIPT_CANDIDATES, Side};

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

/// The SQL expressions that select a stream's messages on one side of a key.
struct Range<'a> {
    stream: &'a str,
    is_forward: bool,
    version: &'a str,
    offset: &'a str,
    visible_from: &'a str,
    limit: &'a str,
}

impl Range<'_> {
    fn order(&self) -> &'static str {
        if self.is_forward {
            "version, last_offset"
        } else {
            "version DESC, last_offset DESC"
        }
    }

    /// Returns the query for the messages, nearest first.
    fn select(&self, content: &str) -> String {
        let Self {
            stream,
            version,
            offset,
            visible_from,
            limit,
            ..
        } = self;
        let (beyond, order) = (if self.is_forward { ">" } else { "<" }, self.order());
        // The stream's own tombstone bounds the range, which skips a large room's unpurged rows.
        format!(
            "SELECT {COLUMNS}, {content} FROM ringpost_messages m
            WHERE stream = {stream} AND version {beyond}= {version}
                AND (version {beyond} {version} OR {OFFSET} {beyond} {offset}) AND {IS_KEPT}
                AND version >= greatest({visible_from}, (
                    SELECT version FROM ringpost_removals WHERE stream = {stream} AND sender = ''))
            ORDER BY {order} LIMIT {limit}"
        )
    }

    /// Returns the query for the rows of [`read_page`], which end with the one that reaches
    /// `bytes_max`.
    fn page(&self, bytes_max: &str) -> String {
        let (nearest, order) = (self.select(CONTENT), self.order());
        format!(
            "SELECT * FROM (
                SELECT *, sum(bytes) OVER (ORDER BY {order}) AS bytes_through
                FROM ({nearest}) AS nearest
            ) AS sized WHERE bytes_through - bytes < {bytes_max} ORDER BY {order}"
        )
    }
}

/// Returns a page's messages, and whether there may be more.
fn read_page(
    rows: &[Row],
    count: usize,
    bytes_max: i64,
) -> DatabaseResult<(Vec<MessageRecord>, bool)> {
    let records: Vec<_> = rows.iter().map(record).collect::<Result<_, _>>()?;
    let last = rows.last();
    let bytes: i64 = last.map_or(Ok(0), |row| row.try_get("bytes_through"))?;
    let may_have_more = records.len() > count || bytes >= bytes_max;
    Ok((records, may_have_more))
}

pub(super) async fn page(
    connection: &Connection,
    query: &PageQuery,
    side: Side,
) -> DatabaseResult<(Vec<MessageRecord>, bool)> {
    let (key, count) = match side {
        Side::Before(key) => (key, query.count),
        Side::After(key) => (Some(key), query.later_count()),
    };
    let range = Range {
        stream: "$1",
        is_forward: matches!(side, Side::After(_)),
        version: "$2",
        offset: "$3",
        visible_from: "$4",
        limit: "$5",
    };
    let statement = range.page("$6");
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
    read_page(&rows, count, bytes_max)
}

pub(super) async fn pages_after(
    connection: &Connection,
    starts: &[(StreamKey, SortKey)],
    count: usize,
    bytes_max: usize,
) -> DatabaseResult<Vec<(Vec<MessageRecord>, bool)>> {
    let range = Range {
        stream: "q.name",
        is_forward: true,
        version: "q.version",
        offset: "q.at",
        visible_from: "0",
        limit: "$4",
    };
    let statement = format!(
        "SELECT place, found.* FROM unnest($1, $2, $3) WITH ORDINALITY AS q (name, version, at, place),
            LATERAL ({} OFFSET 0) AS found",
        range.page("$5")
    );
    let names: Vec<_> = starts.iter().map(|(it, _)| it.full_name()).collect();
    let keys = starts
        .iter()
        .map(|(_, key)| (to_bigint(key.version.0), to_bigint(key.offset)));
    let (versions, offsets): (Vec<_>, Vec<_>) = keys.unzip();
    let bytes_max = to_bigint(bytes_max);
    let parameters: &Parameters<'_> = &[
        (&names, Type::TEXT_ARRAY),
        (&versions, Type::INT8_ARRAY),
        (&offsets, Type::INT8_ARRAY),
        (&to_bigint(count + 1), Type::INT8),
        (&bytes_max, Type::INT8),
    ];
    let [_, rows] = connection
        .snapshot([AVOID_SORTS, &statement], parameters)
        .await?;
    let pages = by_place(rows, starts.len())?;
    pages
        .iter()
        .map(|rows| read_page(rows, count, bytes_max))
        .collect()
}

pub(super) async fn last_through(
    connection: &Connection,
    ends: &[(StreamKey, Offset)],
) -> DatabaseResult<Vec<Vec<MessageRecord>>> {
    let range = Range {
        stream: "q.name",
        is_forward: false,
        version: "next.key[1]",
        offset: "next.key[2]",
        visible_from: "0",
        limit: "$3",
    };
    let (earlier, end) = (range.select(NO_CONTENT), i64::MAX);
    let statement = format!(
        "SELECT place, found.* FROM unnest($1, $2) WITH ORDINALITY AS q (name, through, place),
            LATERAL (
                SELECT coalesce(min(key), ARRAY[{end}, 0]) AS key FROM (
                    SELECT ARRAY[version, {OFFSET}] FROM ringpost_messages m
                    WHERE stream = q.name AND {OFFSET} > q.through
                    ORDER BY {OFFSET} LIMIT {NEAR_ROWS}) AS later (key)) AS next,
            LATERAL ({earlier}) AS found"
    );
    let ends_at = ends
        .iter()
        .map(|(stream, through)| (stream.full_name(), to_bigint(*through)));
    let (names, offsets): (Vec<_>, Vec<_>) = ends_at.unzip();
    let parameters: &Parameters<'_> = &[
        (&names, Type::TEXT_ARRAY),
        (&offsets, Type::INT8_ARRAY),
        (&to_bigint(RECEIPT_CANDIDATES), Type::INT8),
    ];
    let [_, rows] = connection
        .snapshot([AVOID_SORTS, &statement], parameters)
        .await?;
    let all = by_place(rows, ends.len())?;
    all.iter()
        .map(|rows| rows.iter().map(record).collect())
        .collect()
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
