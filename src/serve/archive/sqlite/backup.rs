//! The queries of backups, restores and imports.

use std::collections::BTreeSet;

use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{Key, Version};
use ringpost_common::id::{StreamKey, UserId};
use rusqlite::Row;

use super::messages;
use super::sql::{Sql, number, text};
use crate::columns::{self, decode_row, to_bigint};
use crate::store::{ArchiveResult, ITEM_BYTES};

pub(super) fn streams(
    sql: Sql<'_>,
    after: Option<&StreamKey>,
    limit: usize,
) -> ArchiveResult<Vec<StreamKey>> {
    let (full_name, user, room) = columns::names_after(after);
    let mut names = BTreeSet::new();
    for (prefix, column, table, condition, after) in [
        ("", "stream", "messages", "TRUE", Some(full_name.as_str())),
        ("", "stream", "removals", "TRUE", Some(full_name.as_str())),
        ("inbox:", "sender", "removals", "stream = ''", user),
        ("inbox:", "user", "erased_users", "TRUE", user),
        ("room:", "room", "room_rows", "TRUE", Some(room)),
        ("room:", "room", "members", "TRUE", Some(room)),
    ] {
        // `DISTINCT` would read all rows of each stream, while this skips to the next one.
        let next = format!("SELECT min({column}) FROM {table} WHERE {condition} AND {column} >");
        let query = format!(
            "WITH RECURSIVE names (name) AS (
                 {next} ?1 UNION ALL
                 SELECT ({next} name) FROM names WHERE name IS NOT NULL LIMIT ?2)
             SELECT name FROM names WHERE name IS NOT NULL"
        );
        let name = |row: &Row<'_>| Ok([prefix, text(row, 0)?].concat());
        names.extend(sql.all(&query, (after, to_bigint(limit)), name)?);
    }
    let first = names.iter().take(limit);
    first.map(|name| Ok(columns::stream_key(name)?)).collect()
}

pub(super) fn estimate_messages(sql: Sql<'_>) -> ArchiveResult<u64> {
    let query = "SELECT coalesce(
                     (SELECT max(serial) FROM messages) - (SELECT min(serial) FROM messages) + 1, 0)";
    let count = sql.first(query, [], |row| number(row, 0))?;
    Ok(count.unwrap_or(0))
}

pub(super) fn fitting(
    sql: Sql<'_>,
    streams: &[StreamKey],
    bytes_max: usize,
) -> ArchiveResult<usize> {
    let sizes = "
        SELECT 0
        UNION ALL SELECT octet_length(body) + coalesce(octet_length(meta), 0)
            + coalesce(octet_length(reactions), 0) FROM messages WHERE stream = ?1
        UNION ALL SELECT coalesce(length(encoded), 0) FROM members WHERE room = ?2
        UNION ALL SELECT length(encoded) FROM room_rows WHERE room = ?2";
    let mut left = bytes_max as u64;
    for (count, stream) in (1..).zip(streams) {
        let (room, _) = columns::room_or_user(stream);
        sql.each(sizes, (stream.full_name(), room), |row| {
            left = left.saturating_sub(ITEM_BYTES as u64 + number(row, 0)?);
            Ok(left > 0)
        })?;
        if left == 0 {
            return Ok(count);
        }
    }
    Ok(streams.len())
}

/// Reads a tombstone's [kind](columns::tombstone_key), user and version.
fn tombstone(row: &Row<'_>) -> ArchiveResult<(Key, Version)> {
    let key = columns::tombstone_key(text(row, 0)?, text(row, 1)?)?;
    Ok((key, Version(number(row, 2)?)))
}

/// Returns the tombstones among a room's rows, except for its memberships.
fn removed_rows(sql: Sql<'_>, room: Option<&str>) -> ArchiveResult<Vec<(Key, Version)>> {
    let query = "SELECT encoded FROM room_rows WHERE room = ?1 AND is_tombstone";
    sql.all(query, [room], |row| {
        let row = decode_row(row.get_ref(0)?.as_blob()?)?;
        Ok((row.key, row.state.version))
    })
}

pub(super) fn tombstones(
    sql: Sql<'_>,
    stream: &StreamKey,
    after: Option<&UserId>,
    limit: usize,
) -> ArchiveResult<Vec<(Key, Version)>> {
    let (room, user) = columns::room_or_user(stream);
    let mut all = Vec::new();
    if after.is_none() {
        all = sql.all(
            "SELECT 'messages', sender, version FROM removals WHERE stream = ?1
             UNION ALL SELECT 'sent', '', version FROM removals WHERE stream = '' AND sender = ?2
             UNION ALL SELECT 'rooms', '', version FROM erased_users WHERE user = ?2",
            (stream.full_name(), user),
            tombstone,
        )?;
        all.extend(removed_rows(sql, room)?);
    }
    all.extend(sql.all(
        "SELECT 'member', user, version FROM members
         WHERE room = ?1 AND user > ?2 AND +is_tombstone ORDER BY user LIMIT ?3",
        (room, after.map_or("", UserId::as_str), to_bigint(limit)),
        tombstone,
    )?);
    Ok(all)
}

pub(super) fn recall(sql: Sql<'_>, query: &RecallQuery) -> ArchiveResult<Recalled> {
    let stream = query.stream.full_name();
    let (room, inbox) = columns::room_or_user(&query.stream);
    let mut tombstones = removed_rows(sql, room)?;
    tombstones.extend(sql.all(
        "SELECT 'messages', '', version FROM removals WHERE stream = ?1 AND sender = ''
         UNION ALL SELECT 'rooms', '', version FROM erased_users WHERE user = ?2",
        (&stream, inbox),
        tombstone,
    )?);
    for user in &query.users {
        tombstones.extend(sql.all(
            "SELECT 'messages', sender, version FROM removals
                 WHERE stream IN (?1, '') AND sender = ?3
             UNION ALL SELECT 'member', user, version FROM erased_users WHERE user = ?3
             UNION ALL SELECT 'member', user, version FROM members
                 WHERE room = ?2 AND user = ?3 AND is_tombstone",
            (&stream, room, user.as_str()),
            tombstone,
        )?);
    }

    let changed = "SELECT 1 FROM kept_messages WHERE stream = ?1 AND max(version, revision) > ?2";
    let mut recalled = Recalled {
        has_changes: sql.exists(changed, (&stream, to_bigint(query.changed_after.0)))?,
        ..Recalled::default()
    };
    for (key, version) in tombstones {
        recalled.add_tombstone(key, version);
    }
    for name in &query.messages {
        recalled
            .messages
            .extend(messages::named(sql, &stream, name)?);
    }
    Ok(recalled)
}
