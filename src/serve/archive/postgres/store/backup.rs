//! The queries of backups, restores and imports.

use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{Key, MessageKey, Version};
use ringpost_common::id::{StreamKey, UserId};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::messages::{self, COLUMNS, CONTENT, IS_KEPT};
use super::{AVOID_SORTS, DatabaseResult, number, result_for};
use crate::columns::{self, decode_row, to_bigint};
use crate::postgres::connection::{Connection, Parameters};
use crate::store::ITEM_BYTES;

/// Up to this many messages are counted, because statistics may not cover a new table yet.
const COUNTED_MAX: usize = 100_000;

pub(super) async fn streams(
    connection: &Connection,
    after: Option<&StreamKey>,
    limit: usize,
) -> DatabaseResult<Vec<StreamKey>> {
    let sources = [
        ("", "stream", "ringpost_messages", "true", "$1"),
        ("", "stream", "ringpost_removals", "true", "$1"),
        ("inbox:", "sender", "ringpost_removals", "stream = ''", "$2"),
        ("inbox:", "member", "ringpost_erased_users", "true", "$2"),
        ("room:", "room", "ringpost_rows", "true", "$3"),
        ("room:", "room", "ringpost_members", "true", "$3"),
    ];
    // `DISTINCT` would read all rows of each stream, while this skips to the next one.
    let sources = sources.map(|(prefix, column, table, condition, after)| {
        let next = format!("SELECT min({column}) FROM {table} WHERE {condition} AND {column} >");
        format!(
            "(WITH RECURSIVE names (name) AS (
                {next} {after} UNION ALL SELECT ({next} name) FROM names WHERE name IS NOT NULL)
            SELECT '{prefix}' || name AS name FROM names WHERE name IS NOT NULL LIMIT $4)"
        )
    });
    let statement = format!("{} ORDER BY name LIMIT $4", sources.join(" UNION "));
    let (full_name, user, room) = columns::names_after(after);
    let parameters: &Parameters<'_> = &[
        (&full_name, Type::TEXT),
        (&user, Type::TEXT),
        (&room, Type::TEXT),
        (&to_bigint(limit), Type::INT8),
    ];
    let rows = connection.query(&statement, parameters).await?;
    let stream = |row: &Row| Ok(columns::stream_key(row.try_get("name")?)?);
    rows.iter().map(stream).collect()
}

pub(super) async fn estimate_messages(connection: &Connection) -> DatabaseResult<u64> {
    let statement = format!(
        "SELECT greatest(count(*), CASE WHEN count(*) = {COUNTED_MAX} THEN (
            SELECT sum(reltuples::bigint) FROM pg_class WHERE relkind = 'r' AND oid IN (
                SELECT 'ringpost_messages'::regclass
                UNION ALL SELECT relid FROM pg_partition_tree('ringpost_messages'))) END
        )::bigint AS messages
        FROM (SELECT FROM ringpost_messages LIMIT {COUNTED_MAX}) AS counted"
    );
    let rows = connection.query(&statement, &[]).await?;
    number(rows.first().ok_or(columns::InvalidRow)?, "messages")
}

pub(super) async fn fitting(
    connection: &Connection,
    streams: &[StreamKey],
    bytes_max: usize,
) -> DatabaseResult<usize> {
    // Each order is that of an index, which keeps the planner from scanning the table.
    let [messages, members, rows] = [
        "octet_length(body) + coalesce(octet_length(meta), 0) + coalesce(octet_length(reactions), 0)
            FROM ringpost_messages WHERE stream = $1[taken + 1] ORDER BY version",
        "coalesce(octet_length(encoded), 0)
            FROM ringpost_members WHERE room = $2[taken + 1] ORDER BY member",
        "octet_length(encoded) FROM ringpost_rows WHERE room = $2[taken + 1] ORDER BY key",
    ]
    .map(|sizes| {
        format!(
            "(SELECT coalesce(sum({ITEM_BYTES} + size), 0)
            FROM (SELECT {sizes} LIMIT $3 / {ITEM_BYTES} + 1) AS items (size))"
        )
    });
    let statement = format!(
        "WITH RECURSIVE totals (taken, bytes) AS (
            SELECT 0, 0::bigint UNION ALL
            SELECT taken + 1, bytes + {ITEM_BYTES} + {messages} + {members} + {rows} FROM totals
            WHERE taken < cardinality($1) AND bytes < $3)
        SELECT max(taken)::bigint AS taken FROM totals"
    );
    let names: Vec<_> = streams.iter().map(StreamKey::full_name).collect();
    let rooms: Vec<_> = streams
        .iter()
        .map(|it| columns::room_or_user(it).0)
        .collect();
    let parameters: &Parameters<'_> = &[
        (&names, Type::TEXT_ARRAY),
        (&rooms, Type::TEXT_ARRAY),
        (&to_bigint(bytes_max), Type::INT8),
    ];
    let [_, rows] = connection
        .snapshot([AVOID_SORTS, &statement], parameters)
        .await?;
    let taken = number(rows.first().ok_or(columns::InvalidRow)?, "taken")?;
    Ok(usize::try_from(taken).map_err(|_| columns::InvalidRow)?)
}

/// Reads a tombstone's [kind](columns::tombstone_key), user and version.
fn tombstone(row: &Row) -> DatabaseResult<(Key, Version)> {
    let key = columns::tombstone_key(row.try_get("kind")?, row.try_get("name")?)?;
    Ok((key, Version(number(row, "version")?)))
}

/// Reads a tombstone in `ringpost_rows`.
fn removed_row(row: &Row) -> DatabaseResult<(Key, Version)> {
    let row = decode_row(row.try_get("encoded")?)?;
    Ok((row.key, row.state.version))
}

pub(super) async fn tombstones(
    connection: &Connection,
    starts: &[(StreamKey, Option<UserId>)],
    limit: usize,
) -> DatabaseResult<Vec<Vec<(Key, Version)>>> {
    let [removals, rows, members] = [
        "SELECT * FROM (
            SELECT 'messages' AS kind, sender AS name, version FROM ringpost_removals
            WHERE stream = s.stream
            UNION ALL SELECT 'sent', '', version FROM ringpost_removals
            WHERE stream = '' AND sender = s.inbox
            UNION ALL SELECT 'rooms', '', version FROM ringpost_erased_users WHERE member = s.inbox
        ) AS removals WHERE s.after = ''",
        "SELECT encoded FROM ringpost_rows WHERE room = s.room AND is_tombstone AND s.after = ''",
        "SELECT 'member' AS kind, member AS name, version FROM ringpost_members
        WHERE room = s.room AND member > s.after AND encoded IS NULL ORDER BY member LIMIT $5",
    ]
    .map(|query| {
        format!(
            "SELECT place, found.*
            FROM unnest($1, $2, $3, $4) WITH ORDINALITY AS s (stream, room, inbox, after, place),
                LATERAL ({query} OFFSET 0) AS found"
        )
    });
    let streams = starts.iter().map(|(stream, _)| stream);
    let names: Vec<_> = streams.clone().map(StreamKey::full_name).collect();
    let (rooms, inboxes): (Vec<_>, Vec<_>) = streams.map(columns::room_or_user).unzip();
    let users = starts.iter().map(|(_, after)| after.as_ref());
    let users: Vec<_> = users
        .map(|after| after.map_or("", UserId::as_str))
        .collect();
    let parameters: &Parameters<'_> = &[
        (&names, Type::TEXT_ARRAY),
        (&rooms, Type::TEXT_ARRAY),
        (&inboxes, Type::TEXT_ARRAY),
        (&users, Type::TEXT_ARRAY),
        (&to_bigint(limit), Type::INT8),
    ];
    let [_, removals, rows, members] = connection
        .snapshot([AVOID_SORTS, &removals, &rows, &members], parameters)
        .await?;
    let mut all = vec![Vec::new(); starts.len()];
    let found = removals.iter().map(|row| (row, tombstone(row)));
    let found = found.chain(rows.iter().map(|row| (row, removed_row(row))));
    for (row, tombstone) in found.chain(members.iter().map(|row| (row, tombstone(row)))) {
        result_for(&mut all, row)?.push(tombstone?);
    }
    Ok(all)
}

/// The columns of the three tables that [`recall`] passes to its statements. `place` is the
/// position of a row's query, counting from 1.
#[derive(Default)]
struct RecallColumns<'a> {
    streams: Vec<String>,
    rooms: Vec<Option<&'a str>>,
    inboxes: Vec<Option<&'a str>>,
    versions: Vec<i64>,
    user_places: Vec<i64>,
    users: Vec<&'a str>,
    message_places: Vec<i64>,
    senders: Vec<&'a str>,
    keys: Vec<String>,
}

impl<'a> RecallColumns<'a> {
    fn new(queries: &'a [RecallQuery]) -> Self {
        let mut all = Self::default();
        for (place, query) in (1..).zip(queries) {
            let (room, inbox) = columns::room_or_user(&query.stream);
            all.streams.push(query.stream.full_name());
            all.rooms.push(room);
            all.inboxes.push(inbox);
            all.versions.push(to_bigint(query.changed_after.0));
            for user in &query.users {
                all.user_places.push(place);
                all.users.push(user.as_str());
            }
            for name in &query.messages {
                let key = MessageKey::new(&query.stream, name.sender(), name.id());
                all.message_places.push(place);
                all.senders.push(name.sender());
                all.keys.push(messages::key_column(key));
            }
        }
        all
    }
}

/// Each lookup is a lateral subquery with `OFFSET 0` or a limit. That keeps the planner from
/// scanning the tables, whose statistics lag during an import.
pub(super) async fn recall(
    connection: &Connection,
    queries: &[RecallQuery],
) -> DatabaseResult<Vec<Recalled>> {
    const STREAMS: &str =
        "unnest($1, $2, $3, $9) WITH ORDINALITY AS s (stream, room, inbox, changed_after, place)";
    let removals = format!(
        "SELECT place, found.* FROM {STREAMS}, LATERAL (
            SELECT 'messages' AS kind, sender AS name, version FROM ringpost_removals
            WHERE stream = s.stream AND sender = ''
            UNION ALL SELECT 'rooms', '', version FROM ringpost_erased_users WHERE member = s.inbox
            OFFSET 0) AS found
        UNION ALL
        SELECT place, found.* FROM {STREAMS} JOIN unnest($4, $5) AS u (place, name) USING (place),
        LATERAL (
            SELECT 'messages', sender, version FROM ringpost_removals
            WHERE stream = ANY (ARRAY[s.stream, '']) AND sender = u.name
            UNION ALL SELECT 'member', member, version FROM ringpost_erased_users
            WHERE member = u.name
            UNION ALL SELECT 'member', member, version FROM ringpost_members
            WHERE room = s.room AND member = u.name AND encoded IS NULL
            OFFSET 0) AS found"
    );
    let rows = format!(
        "SELECT place, found.* FROM {STREAMS}, LATERAL (
            SELECT encoded FROM ringpost_rows WHERE room = s.room AND is_tombstone
            OFFSET 0) AS found"
    );
    let any = format!(
        "SELECT place FROM {STREAMS}, LATERAL (
            SELECT 1 FROM ringpost_messages m WHERE m.stream = s.stream AND {IS_KEPT}
                AND greatest(version, revision) > s.changed_after
            ORDER BY version DESC LIMIT 1) AS found"
    );
    let named = format!(
        "SELECT place, found.* FROM unnest($6, $7, $8) AS names (place, sender, key), LATERAL (
            SELECT {COLUMNS}, {CONTENT} FROM ringpost_messages m
            WHERE m.sender = names.sender AND m.key = names.key::uuid AND {IS_KEPT}
            OFFSET 0) AS found"
    );
    let given = RecallColumns::new(queries);
    let parameters: &Parameters<'_> = &[
        (&given.streams, Type::TEXT_ARRAY),
        (&given.rooms, Type::TEXT_ARRAY),
        (&given.inboxes, Type::TEXT_ARRAY),
        (&given.user_places, Type::INT8_ARRAY),
        (&given.users, Type::TEXT_ARRAY),
        (&given.message_places, Type::INT8_ARRAY),
        (&given.senders, Type::TEXT_ARRAY),
        (&given.keys, Type::TEXT_ARRAY),
        (&given.versions, Type::INT8_ARRAY),
    ];
    let [removals, rows, any, named] = connection
        .snapshot([&removals, &rows, &any, &named], parameters)
        .await?;

    let mut all = vec![Recalled::default(); queries.len()];
    for row in &any {
        result_for(&mut all, row)?.has_changes = true;
    }
    for row in &named {
        result_for(&mut all, row)?
            .messages
            .push(messages::record(row)?);
    }
    let tombstones = removals.iter().map(|row| (row, tombstone(row)));
    for (row, tombstone) in tombstones.chain(rows.iter().map(|row| (row, removed_row(row)))) {
        let (key, version) = tombstone?;
        result_for(&mut all, row)?.add_tombstone(key, version);
    }
    Ok(all)
}
