//! The statements on rooms, their rows and their members.

use std::collections::BTreeSet;

use ringpost_chat::{ArchivedRoom, Key, Offset, Row, Version, Versioned};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use rusqlite::params;

use super::messages;
use super::sql::{Sql, number, room_name, text, user_id};
use crate::batch::{RowWrite, Save};
use crate::columns::{MEMBERS_KEY, RowColumns, decode_row, to_bigint};
use crate::store::{ArchiveResult, LOAD_TOMBSTONES_MAX, LoadQuery};

pub(super) fn erase_user(sql: Sql<'_>, user: &UserId, version: Version) -> ArchiveResult<()> {
    sql.run(
        "INSERT INTO erased_users (user, version) VALUES (?1, ?2)
         ON CONFLICT DO UPDATE SET version = ?2, is_purged = FALSE WHERE version < ?2",
        (user.as_str(), to_bigint(version.0)),
    )?;
    Ok(())
}

pub(super) fn discard(sql: Sql<'_>, room: &RoomName) -> ArchiveResult<()> {
    for statement in [
        "DELETE FROM messages WHERE stream = 'room:' || ?1",
        "DELETE FROM members WHERE room = ?1 AND NOT is_tombstone",
        "DELETE FROM room_rows WHERE room = ?1 AND NOT is_tombstone",
    ] {
        sql.run(statement, [room.as_str()])?;
    }
    Ok(())
}

pub(super) fn write_row(sql: Sql<'_>, write: &RowWrite) -> ArchiveResult<()> {
    let room = write.room.as_str();
    let columns = RowColumns::new(&write.row);
    if let Some(user) = columns.member {
        return write_member(sql, room, user, &columns);
    }
    let changed = sql.run(
        "INSERT INTO room_rows VALUES (?1, ?2, ?3, ?4, ?5, ?6)
         ON CONFLICT DO UPDATE SET version = ?3, is_tombstone = ?4, offset = ?5, encoded = ?6
         WHERE (version, is_tombstone, offset) < (?3, ?4, ?5)",
        params![
            room,
            columns.key,
            columns.version,
            columns.is_tombstone,
            columns.offset,
            columns.encoded,
        ],
    )?;
    match (&write.row.key, columns.is_tombstone) {
        _ if changed == 0 => 0,
        (Key::Tally, false) => sql.run(
            "INSERT INTO rooms (room, partition_id) VALUES (?1, ?2)
             ON CONFLICT DO UPDATE SET partition_id = ?2 WHERE partition_id IS NOT ?2",
            (room, write.partition.0),
        )?,
        (Key::Tally, true) => sql.run(
            "UPDATE rooms SET partition_id = NULL, is_stale = FALSE WHERE room = ?1",
            [room],
        )?,
        (Key::Members, true) => sql.run(
            "UPDATE members SET is_tombstone = TRUE, summary = NULL, encoded = NULL
             WHERE room = ?1 AND NOT is_tombstone AND version <= ?2",
            (room, columns.version),
        )?,
        _ => 0,
    };
    Ok(())
}

fn write_member(
    sql: Sql<'_>,
    room: &str,
    user: &UserId,
    columns: &RowColumns<'_>,
) -> ArchiveResult<()> {
    // A membership may arrive after the tombstone that covers it.
    let covering =
        "SELECT 1 FROM room_rows WHERE room = ?1 AND key = ?2 AND is_tombstone AND version >= ?3";
    let is_tombstone =
        columns.is_tombstone || sql.exists(covering, (room, MEMBERS_KEY, columns.version))?;
    sql.run(
        "INSERT INTO members (room, user, version, is_tombstone, offset, encoded)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6)
         ON CONFLICT DO UPDATE SET version = ?3, is_tombstone = ?4, offset = ?5, encoded = ?6,
             is_erased = FALSE, summary = iif(?4, NULL, summary)
         WHERE (version, is_tombstone, offset) < (?3, ?4, ?5)",
        params![
            room,
            user.as_str(),
            columns.version,
            is_tombstone,
            columns.offset,
            (!is_tombstone).then_some(&columns.encoded),
        ],
    )?;
    Ok(())
}

pub(super) fn save(sql: Sql<'_>, save: &Save) -> ArchiveResult<()> {
    let Save { image, .. } = save;
    let room = save.room.as_str();
    let offset = to_bigint(save.offset);
    let is_current = sql.first(
        "INSERT INTO rooms (room, saved_offset) VALUES (?1, ?2)
         ON CONFLICT DO UPDATE SET saved_offset = ?2 WHERE saved_offset < ?2
         RETURNING changed_offset <= saved_offset",
        (room, offset),
        |row| Ok(row.get::<_, bool>(0)?),
    )?;
    let Some(is_current) = is_current else {
        return Ok(());
    };

    let listed: BTreeSet<_> = image.list_rows.iter().map(|row| &row.user).collect();
    let earlier = "SELECT user FROM members INDEXED BY live_members
                   WHERE room = ?1 AND NOT is_tombstone AND offset < ?2";
    for user in sql.all(earlier, (room, offset), |row| user_id(row, 0))? {
        if !listed.contains(&user) {
            sql.run(
                "UPDATE members SET is_tombstone = TRUE, summary = NULL, encoded = NULL
                 WHERE room = ?1 AND user = ?2",
                [room, user.as_str()],
            )?;
        }
    }
    if !is_current {
        return Ok(());
    }

    sql.run(
        "UPDATE rooms SET window_start = ?2, checkpoint = ?3 WHERE room = ?1",
        (room, to_bigint(image.window_start), &image.checkpoint),
    )?;
    for row in &image.list_rows {
        let user = row.user.as_str();
        sql.run(
            "UPDATE members SET recency_ms = ?3, recency_version = ?4, alerting = ?5,
                 last_offset = ?6, summary = ?7, is_erased = FALSE
             WHERE room = ?1 AND user = ?2 AND NOT is_tombstone",
            params![
                room,
                user,
                to_bigint(row.recency_ms),
                to_bigint(row.recency_version.0),
                to_bigint(row.alerting),
                to_bigint(row.last_offset),
                row.summary,
            ],
        )?;
        // The image may predate an erasure that the purge has already completed.
        sql.run(
            "UPDATE erased_users SET is_purged = FALSE WHERE user = ?2 AND version >= (
                 SELECT version FROM members WHERE room = ?1 AND user = ?2 AND NOT is_tombstone)",
            [room, user],
        )?;
    }
    Ok(())
}

/// Records a change to a room, which invalidates an earlier save.
pub(super) fn touch(sql: Sql<'_>, room: &RoomName, offset: Offset) -> ArchiveResult<()> {
    let room = room.as_str();
    let params = (room, to_bigint(offset));
    let invalidated = sql.run(
        "UPDATE rooms SET window_start = NULL, checkpoint = NULL
         WHERE room = ?1 AND window_start IS NOT NULL AND saved_offset < ?2",
        params,
    )?;
    if invalidated > 0 {
        unlist(sql, room)?;
    }
    sql.run(
        "INSERT INTO rooms (room, changed_offset) VALUES (?1, ?2)
         ON CONFLICT DO UPDATE SET changed_offset = ?2 WHERE changed_offset < ?2",
        params,
    )?;
    Ok(())
}

/// Deletes a room's list rows.
pub(super) fn unlist(sql: Sql<'_>, room: &str) -> ArchiveResult<()> {
    sql.run(
        "UPDATE members INDEXED BY live_members SET summary = NULL
         WHERE room = ?1 AND NOT is_tombstone AND summary IS NOT NULL",
        [room],
    )?;
    Ok(())
}

pub(super) fn set_stale(sql: Sql<'_>, room: &str, is_stale: bool) -> ArchiveResult<()> {
    sql.run(
        "UPDATE rooms SET is_stale = ?2 WHERE room = ?1 AND partition_id IS NOT NULL",
        (room, is_stale),
    )?;
    Ok(())
}

pub(super) fn stale(
    sql: Sql<'_>,
    partitions: &[PartitionId],
    limit: usize,
) -> ArchiveResult<Vec<RoomName>> {
    let query = "SELECT room FROM rooms INDEXED BY stale_rooms
                 WHERE partition_id = ?1 AND is_stale LIMIT ?2";
    let mut rooms = Vec::new();
    for partition in partitions {
        let wanted = limit - rooms.len();
        if wanted == 0 {
            break;
        }
        let params = (partition.0, to_bigint(wanted));
        rooms.extend(sql.all(query, params, |row| room_name(row, 0))?);
    }
    Ok(rooms)
}

pub(super) fn names(
    sql: Sql<'_>,
    after: Option<&RoomName>,
    limit: usize,
) -> ArchiveResult<Vec<RoomName>> {
    sql.all(
        "SELECT room FROM rooms WHERE room > ?1 AND +partition_id IS NOT NULL
         ORDER BY room LIMIT ?2",
        (after.map_or("", RoomName::as_str), to_bigint(limit)),
        |row| room_name(row, 0),
    )
}

pub(super) fn load(
    sql: Sql<'_>,
    LoadQuery { room, member }: &LoadQuery,
) -> ArchiveResult<ArchivedRoom> {
    let stream = StreamKey::Room(room.clone());
    let full_name = stream.full_name();
    let name = [room.as_str()];
    let decode = |row: &rusqlite::Row<'_>| Ok(decode_row(row.get_ref(0)?.as_blob()?)?);
    let tombstone = |key, row: &rusqlite::Row<'_>| {
        Ok(Row {
            stream: stream.clone(),
            key,
            state: Versioned::removed(Version(number(row, 1)?)),
            offset: number(row, 2)?,
        })
    };

    let mut rows = sql.all(
        "SELECT encoded FROM room_rows WHERE room = ?1",
        name,
        decode,
    )?;
    let live = "SELECT encoded FROM members INDEXED BY live_members
                WHERE room = ?1 AND NOT is_tombstone";
    rows.extend(sql.all(live, name, decode)?);
    let known = "SELECT partition_id IS NOT NULL FROM rooms WHERE room = ?1";
    let is_conversation = sql.first(known, name, |row| Ok(row.get(0)?))?;
    if rows.is_empty() {
        return Ok(ArchivedRoom {
            is_conversation,
            ..ArchivedRoom::default()
        });
    }
    rows.extend(sql.all(
        "SELECT user, version, offset FROM members WHERE room = ?1 AND is_tombstone
         ORDER BY version DESC LIMIT ?2",
        (room.as_str(), to_bigint(LOAD_TOMBSTONES_MAX)),
        |row| tombstone(Key::Member(user_id(row, 0)?), row),
    )?);
    let removals = "SELECT sender, version, 0 FROM removals WHERE stream = ?1";
    rows.extend(sql.all(removals, [&full_name], |row| {
        let key = match text(row, 0)? {
            "" => Key::Messages,
            _ => Key::MessagesFrom(user_id(row, 0)?),
        };
        tombstone(key, row)
    })?);

    let erased_users = sql.all(
        "SELECT user, erased.version
         FROM members INDEXED BY live_members CROSS JOIN erased_users AS erased USING (user)
         WHERE room = ?1 AND NOT is_tombstone AND erased.version >= members.version",
        name,
        |row| Ok((user_id(row, 0)?, Version(number(row, 1)?))),
    )?;
    let saved = sql.first(
        "SELECT window_start, checkpoint FROM rooms WHERE room = ?1 AND window_start IS NOT NULL",
        name,
        |row| Ok((number(row, 0)?, row.get::<_, Vec<u8>>(1)?)),
    )?;
    let (window_start, checkpoint) = saved.unzip();
    let mut archived = ArchivedRoom {
        is_conversation,
        rows,
        erased_users,
        checkpoint,
        ..ArchivedRoom::default()
    };
    if member.as_ref().is_none_or(|user| archived.has_member(user)) {
        (archived.messages, archived.is_truncated) =
            messages::window(sql, &full_name, window_start.unwrap_or(0))?;
    }
    Ok(archived)
}
