//! Reads conversations: whole rooms for their activation, a user's room list, and room names.

use ringpost_chat::{
    ArchivedList, ArchivedRoom, Key, ListKey, ListQuery, ListSelection, ListedRoom, Row, Version,
    Versioned,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use tokio_postgres::types::Type;

use super::messages::{self, COLUMNS, CONTENT, IS_KEPT, OFFSET};
use super::{AVOID_SORTS, DatabaseResult, number};
use crate::columns::{InvalidRow, ROOM_DATA_KEY, decode_row, to_bigint};
use crate::postgres::connection::{Connection, Parameters};
use crate::store::{
    LIST_BYTES_MAX, LOAD_BYTES_MAX, LOAD_MESSAGES_MAX, LOAD_TOMBSTONES_MAX, LoadQuery, UNLISTED_MAX,
};

pub(super) fn room_name(name: &str) -> Result<RoomName, InvalidRow> {
    RoomName::new(name).map_err(|_| InvalidRow)
}

fn user_id(name: &str) -> Result<UserId, InvalidRow> {
    UserId::new(name).map_err(|_| InvalidRow)
}

fn room_names(rows: &[tokio_postgres::Row]) -> DatabaseResult<Vec<RoomName>> {
    let name = |row: &tokio_postgres::Row| Ok(room_name(row.try_get("room")?)?);
    rows.iter().map(name).collect()
}

pub(super) async fn load(
    connection: &Connection,
    queries: &[LoadQuery],
) -> DatabaseResult<Vec<DatabaseResult<ArchivedRoom>>> {
    // `OFFSET 0` keeps the planner from turning the lookups into a join.
    let for_each_room = |query: &str| {
        format!(
            "SELECT place, found.* FROM unnest($1, $2) WITH ORDINALITY AS q (name, asker, place),
                LATERAL ({query} OFFSET 0) AS found"
        )
    };
    let room = "SELECT is_conversation, checkpoint FROM ringpost_rooms WHERE room = q.name";
    let encoded = "
        SELECT encoded, NULL AS member, NULL::bigint AS erased FROM ringpost_rows WHERE room = q.name
        UNION ALL
        SELECT encoded, member, (
            SELECT version FROM ringpost_erased_users e
            WHERE e.member = m.member AND e.version >= m.version)
        FROM ringpost_members m WHERE room = q.name AND encoded IS NOT NULL";
    let tombstones = format!(
        r#"(SELECT member AS name, true AS is_member, version, "offset" FROM ringpost_members
            WHERE room = q.name AND encoded IS NULL
            ORDER BY version DESC LIMIT {LOAD_TOMBSTONES_MAX})
        UNION ALL SELECT sender, false, version, 0 FROM ringpost_removals
        WHERE stream = 'room:' || q.name"#
    );
    let window = format!(
        "SELECT {COLUMNS}, {CONTENT} FROM ringpost_messages m
        WHERE stream = 'room:' || q.name AND {IS_KEPT}
            AND {OFFSET} >= coalesce((SELECT window_start FROM ringpost_rooms WHERE room = q.name), 0)
            AND (asker IS NULL OR (SELECT encoded IS NOT NULL FROM ringpost_members
                                   WHERE room = q.name AND member = asker))"
    );
    // One extra row shows whether the limit has left any out.
    let newest = format!(
        "SELECT * FROM (
            SELECT *, count(*) OVER () AS found,
                sum(bytes) OVER (ORDER BY last_offset DESC ROWS UNBOUNDED PRECEDING) AS bytes_through
            FROM ({window} ORDER BY last_offset DESC LIMIT {LOAD_MESSAGES_MAX} + 1) AS newest
        ) AS sized WHERE bytes_through - bytes < {LOAD_BYTES_MAX}
        ORDER BY last_offset DESC LIMIT {LOAD_MESSAGES_MAX}"
    );
    let numbered = format!("{window} AND number > 0 ORDER BY last_offset DESC LIMIT 1");
    let [room, encoded, tombstones, newest, numbered] =
        [room, encoded, &tombstones, &newest, &numbered].map(for_each_room);
    let names: Vec<_> = queries.iter().map(|query| query.room.as_str()).collect();
    let askers = queries.iter().map(|query| query.member.as_ref());
    let askers: Vec<_> = askers.map(|user| user.map(UserId::as_str)).collect();
    let [room, encoded, tombstones, _, newest, numbered] = connection
        .snapshot(
            [
                &room,
                &encoded,
                &tombstones,
                AVOID_SORTS,
                &newest,
                &numbered,
            ],
            &[(&names, Type::TEXT_ARRAY), (&askers, Type::TEXT_ARRAY)],
        )
        .await?;

    let mut by_room: Vec<[Vec<_>; 5]> = queries.iter().map(|_| Default::default()).collect();
    let results = [room, encoded, tombstones, newest, numbered];
    for (index, rows) in results.into_iter().enumerate() {
        for row in rows {
            let place = usize::try_from(number(&row, "place")?).map_err(|_| InvalidRow)?;
            by_room[place - 1][index].push(row);
        }
    }
    let rooms = queries.iter().zip(&by_room);
    Ok(rooms
        .map(|(query, rows)| archived_room(&query.room, rows))
        .collect())
}

/// Reads the rows that each of [`load`]'s statements has returned for a room.
fn archived_room(
    name: &RoomName,
    [room, encoded, tombstones, newest, numbered]: &[Vec<tokio_postgres::Row>; 5],
) -> DatabaseResult<ArchivedRoom> {
    let stream = StreamKey::Room(name.clone());
    let mut archived = ArchivedRoom::default();
    if let Some(room) = room.first() {
        archived.is_conversation = Some(room.try_get("is_conversation")?);
        archived.checkpoint = room.try_get("checkpoint")?;
    }
    if encoded.is_empty() {
        archived.checkpoint = None;
        return Ok(archived);
    }
    let found = newest.first().map_or(Ok(0), |row| number(row, "found"))?;
    archived.is_truncated = found > newest.len() as u64;
    for row in encoded {
        archived.rows.push(decode_row(row.try_get("encoded")?)?);
        if row.try_get::<_, Option<i64>>("erased")?.is_some() {
            let version = Version(number(row, "erased")?);
            archived
                .erased_users
                .push((user_id(row.try_get("member")?)?, version));
        }
    }
    for row in tombstones {
        archived.rows.push(tombstone(&stream, row)?);
    }
    for row in newest {
        archived.messages.push(messages::record(row)?);
    }
    if archived.messages.iter().all(|it| it.count.number == 0) {
        let last = numbered.first().map(messages::record).transpose()?;
        archived.messages.extend(last);
    }
    Ok(archived)
}

/// Reads a removed membership, or a removal of messages.
fn tombstone(stream: &StreamKey, row: &tokio_postgres::Row) -> DatabaseResult<Row> {
    let key = match (row.try_get("is_member")?, row.try_get("name")?) {
        (true, member) => Key::Member(user_id(member)?),
        (false, "") => Key::Messages,
        (false, sender) => Key::MessagesFrom(user_id(sender)?),
    };
    Ok(Row {
        stream: stream.clone(),
        key,
        state: Versioned::removed(Version(number(row, "version")?)),
        offset: number(row, "offset")?,
    })
}

pub(super) async fn list(
    connection: &Connection,
    query: &ListQuery,
) -> DatabaseResult<ArchivedList> {
    let (named, after, limit) = match &query.selection {
        ListSelection::Page { after, limit } => (None, after.as_ref(), (*limit as usize).max(1)),
        ListSelection::Named(rooms) => (Some(rooms), None, rooms.len()),
    };
    // The server plans with the values, so the conditions on absent parameters disappear.
    let memberships = "
        FROM ringpost_members WHERE member = $1
            AND version > greatest($2, (SELECT version FROM ringpost_erased_users WHERE member = $1))
            AND room NOT IN (SELECT unnest($3)) AND ($4 IS NULL OR room = ANY ($4))";
    let unlisted = format!(
        "SELECT room {memberships} AND summary IS NULL AND permissions IS NOT NULL
            AND NOT is_erased LIMIT {UNLISTED_MAX}"
    );
    let unread = format!(
        "SELECT coalesce(sum(alerting), 0)::bigint AS unread {memberships} AND alerting > 0"
    );
    // One extra row shows whether more follow.
    let order = "-recency_ms, -recency_version, room";
    let page = format!(
        "SELECT * FROM (
            SELECT room, recency_ms, recency_version, alerting, summary, last.*,
                (SELECT encoded FROM ringpost_rows r
                    WHERE NOT $10 AND r.room = listed.room AND key = $9 AND NOT is_tombstone)
                    AS data,
                count(*) OVER () AS found,
                coalesce(sum(bytes) OVER (
                    ORDER BY {order} ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING), 0)
                    AS bytes_before
            FROM (
                SELECT * {memberships} AND summary IS NOT NULL
                    AND ($5 IS NULL OR ({order}) > (-$5, -$6, $7))
                ORDER BY {order} LIMIT $8 + 1) AS listed
            LEFT JOIN LATERAL (
                SELECT {COLUMNS}, {CONTENT} FROM ringpost_messages m
                WHERE NOT $10 AND stream = 'room:' || listed.room
                    AND {OFFSET} = listed.last_offset AND {IS_KEPT}
                -- The sum keeps the planner from scanning the room's messages by version.
                ORDER BY m.version + 0 DESC LIMIT 1) AS last ON true
        ) AS sized WHERE bytes_before < {LIST_BYTES_MAX} ORDER BY {order} LIMIT $8"
    );
    let active: Vec<_> = query.active.iter().map(RoomName::as_str).collect();
    let named: Option<Vec<_>> = named.map(|rooms| rooms.iter().map(RoomName::as_str).collect());
    let after_ms = after.map(|key| to_bigint(key.recency_ms));
    let after_version = after.map(|key| to_bigint(key.recency_version.0));
    let parameters: &Parameters<'_> = &[
        (&query.user.as_str(), Type::TEXT),
        (&to_bigint(query.erased.0), Type::INT8),
        (&active, Type::TEXT_ARRAY),
        (&named, Type::TEXT_ARRAY),
        (&after_ms, Type::INT8),
        (&after_version, Type::INT8),
        (&after.map(|key| key.room.as_str()), Type::TEXT),
        (&to_bigint(limit), Type::INT8),
        (&ROOM_DATA_KEY, Type::TEXT),
        (&query.is_brief, Type::BOOL),
    ];
    // Named rooms are best found by their primary keys, and then sorted.
    let hint = if named.is_some() {
        "SELECT"
    } else {
        AVOID_SORTS
    };
    let [unlisted, unread, _, page] = connection
        .snapshot([&unlisted, &unread, hint, &page], parameters)
        .await?;

    let found = page.first().map_or(Ok(0), |row| number(row, "found"))?;
    let mut unlisted = room_names(&unlisted)?;
    unlisted.sort_unstable();
    Ok(ArchivedList {
        unlisted,
        rooms: page.iter().map(listed_room).collect::<Result<_, _>>()?,
        has_more: found > page.len() as u64,
        unread: number(unread.first().ok_or(InvalidRow)?, "unread")?,
    })
}

fn listed_room(row: &tokio_postgres::Row) -> DatabaseResult<ListedRoom> {
    let data: Option<&[u8]> = row.try_get("data")?;
    let sender: Option<&str> = row.try_get("sender")?;
    Ok(ListedRoom {
        key: ListKey {
            recency_ms: number(row, "recency_ms")?,
            recency_version: Version(number(row, "recency_version")?),
            room: room_name(row.try_get("room")?)?,
        },
        alerting: number(row, "alerting")?,
        summary: row.try_get("summary")?,
        data: data.map(decode_row).transpose()?,
        last: sender.map(|_| messages::record(row)).transpose()?,
    })
}

pub(super) async fn names(
    connection: &Connection,
    after: Option<&RoomName>,
    limit: usize,
) -> DatabaseResult<Vec<RoomName>> {
    let statement = "SELECT room FROM ringpost_rooms WHERE room > $1 AND is_conversation ORDER BY room LIMIT $2";
    let parameters: &Parameters<'_> = &[
        (&after.map_or("", RoomName::as_str), Type::TEXT),
        (&to_bigint(limit), Type::INT8),
    ];
    room_names(&connection.query(statement, parameters).await?)
}

pub(super) async fn stale(
    connection: &Connection,
    partitions: &[PartitionId],
    limit: usize,
) -> DatabaseResult<Vec<RoomName>> {
    let statement = "
        SELECT room FROM ringpost_rooms
        WHERE partition = ANY ($1) AND is_conversation AND is_stale LIMIT $2";
    let partitions: Vec<_> = partitions.iter().map(|id| i32::from(id.0)).collect();
    let parameters: &Parameters<'_> = &[
        (&partitions, Type::INT4_ARRAY),
        (&to_bigint(limit), Type::INT8),
    ];
    room_names(&connection.query(statement, parameters).await?)
}

pub(super) async fn set_stale(
    connection: &Connection,
    rooms: &[RoomName],
    is_stale: bool,
) -> DatabaseResult<()> {
    let statement =
        "UPDATE ringpost_rooms SET is_stale = $2 WHERE room = ANY ($1) AND is_stale <> $2";
    let rooms: Vec<_> = rooms.iter().map(RoomName::as_str).collect();
    let parameters: &Parameters<'_> = &[(&rooms, Type::TEXT_ARRAY), (&is_stale, Type::BOOL)];
    connection.query(statement, parameters).await.map(drop)
}
