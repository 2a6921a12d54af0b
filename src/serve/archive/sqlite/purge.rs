//! Deletes removed and expired data, a small transaction at a time.

use std::collections::BTreeSet;

use ringpost_chat::Version;
use rusqlite::Params;

use super::sql::{Sql, text};
use super::{messages, rooms};
use crate::columns::to_bigint;
use crate::store::ArchiveResult;

/// Maximum number of messages that one step deletes. Other writes wait for the step.
const MESSAGES_MAX: usize = 500;
/// Maximum number of messages that one step removes reactions from, and of rooms that it finds an
/// erased member in. Each of them can have thousands of users.
const REWRITES_MAX: usize = 50;
/// Maximum number of tombstones that one step finds to be complete.
const TOMBSTONES_MAX: usize = 100;

/// Does one step of each kind of cleanup. Returns `false` if there was nothing to do.
pub(super) fn step(sql: Sql<'_>, oldest: Option<Version>) -> ArchiveResult<bool> {
    let has_removals = purge_removals(sql)?;
    let has_erasures = purge_erased_users(sql)?;
    let expired = match oldest {
        Some(oldest) => delete_messages(sql, "version < ?1", [to_bigint(oldest.0)])?,
        None => 0,
    };
    Ok(has_removals || has_erasures || expired > 0)
}

fn purge_removals(sql: Sql<'_>) -> ArchiveResult<bool> {
    let pending: Vec<(String, String, i64)> = sql.all(
        "SELECT stream, sender, version FROM removals INDEXED BY removals_to_purge
         WHERE NOT is_purged LIMIT ?1",
        [to_bigint(TOMBSTONES_MAX)],
        |row| Ok(row.try_into()?),
    )?;
    let mut changed = 0;
    for (stream, sender, version) in &pending {
        // Each case has its own statement, so that it uses the right index.
        let scope = |sender_column| match (stream.is_empty(), sender.is_empty()) {
            (false, false) => format!("{sender_column} = ?2 AND stream = ?1 AND +version <= ?3"),
            (true, false) => format!("{sender_column} = ?2 AND +version <= ?3"),
            (false, true) => "stream = ?1 AND version <= ?3".to_owned(),
            (true, true) => "version <= ?3".to_owned(),
        };
        let params = (stream, sender, version);
        let deleted = delete_messages(sql, &scope("sender"), params)?;
        // A reaction is never older than its message, so a removal for all senders leaves none.
        let mut reacted = Vec::new();
        if !sender.is_empty() {
            let scope = scope("user");
            let query = format!("SELECT message FROM reactors WHERE {scope} LIMIT {REWRITES_MAX}");
            reacted = sql.all(&query, params, |row| Ok(row.get(0)?))?;
        }
        for serial in &reacted {
            messages::purge_reactions(sql, *serial)?;
            let query = "SELECT stream FROM messages WHERE serial = ?1";
            invalidate_streams(sql, &sql.all(query, [serial], |row| Ok(row.get(0)?))?)?;
        }
        changed += deleted + reacted.len() * (MESSAGES_MAX / REWRITES_MAX);
        if changed >= MESSAGES_MAX {
            break;
        }
        sql.run(
            "UPDATE removals SET is_purged = TRUE WHERE stream = ?1 AND sender = ?2",
            [stream, sender],
        )?;
    }
    Ok(!pending.is_empty())
}

/// Deletes some of the messages that meet a condition, and returns their number.
fn delete_messages(sql: Sql<'_>, condition: &str, params: impl Params) -> ArchiveResult<usize> {
    let statement = format!(
        "DELETE FROM messages
         WHERE serial IN (SELECT serial FROM messages WHERE {condition} LIMIT {MESSAGES_MAX})
         RETURNING stream"
    );
    let deleted: Vec<String> = sql.all(&statement, params, |row| Ok(row.get(0)?))?;
    invalidate_streams(sql, &deleted)?;
    Ok(deleted.len())
}

/// Invalidates the rooms among these streams.
fn invalidate_streams(sql: Sql<'_>, streams: &[String]) -> ArchiveResult<()> {
    let rooms = streams.iter().filter_map(|name| name.strip_prefix("room:"));
    for room in rooms.collect::<BTreeSet<_>>() {
        invalidate(sql, room)?;
    }
    Ok(())
}

fn purge_erased_users(sql: Sql<'_>) -> ArchiveResult<bool> {
    let pending: Vec<(String, i64)> = sql.all(
        "SELECT user, version FROM erased_users WHERE NOT is_purged LIMIT ?1",
        [to_bigint(TOMBSTONES_MAX)],
        |row| Ok(row.try_into()?),
    )?;
    let mut changed = 0;
    for (user, version) in &pending {
        let affected = sql.all(
            "SELECT room FROM members INDEXED BY listed_members
             WHERE user = ?1 AND summary IS NOT NULL AND version <= ?2
             UNION ALL
             SELECT room FROM members INDEXED BY unlisted_members
             WHERE user = ?1 AND summary IS NULL AND NOT is_tombstone AND NOT is_erased
                 AND version <= ?2
             LIMIT ?3",
            (user, version, to_bigint(REWRITES_MAX)),
            |row| Ok(text(row, 0)?.to_owned()),
        )?;
        for room in &affected {
            invalidate(sql, room)?;
            sql.run(
                "UPDATE members SET is_erased = TRUE WHERE room = ?1 AND user = ?2",
                [room, user],
            )?;
        }
        changed += affected.len();
        if changed >= REWRITES_MAX {
            break;
        }
        sql.run(
            "UPDATE erased_users SET is_purged = TRUE WHERE user = ?1",
            [user],
        )?;
    }
    Ok(!pending.is_empty())
}

/// Has a room activated again, because its checkpoint, counts or list rows may be outdated.
fn invalidate(sql: Sql<'_>, room: &str) -> ArchiveResult<()> {
    rooms::set_stale(sql, room, true)?;
    rooms::unlist(sql, room)
}
