//! The queries for a user's room list.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

use ringpost_chat::{ArchivedList, ListKey, ListQuery, ListSelection, ListedRoom, Offset, Version};
use ringpost_common::id::{RoomName, StreamKey};
use rusqlite::Row;

use super::messages;
use super::sql::{Sql, number, room_name, text};
use crate::columns::{ROOM_DATA_KEY, decode_row, to_bigint};
use crate::store::{ArchiveResult, LIST_BYTES_MAX, UNLISTED_MAX};

// In these queries, `?1` is the user, and memberships up to the version `?2` are excluded.
pub(super) const UNREAD: &str = "
    SELECT room, alerting FROM members INDEXED BY unread_members
    WHERE user = ?1 AND version > ?2 AND summary IS NOT NULL AND alerting > 0";
pub(super) const UNLISTED: &str = "
    SELECT room FROM members INDEXED BY unlisted_members
    WHERE user = ?1 AND version > ?2 AND summary IS NULL AND NOT is_tombstone AND NOT is_erased";
pub(super) const PAGE: &str = "
    SELECT room, recency_ms, recency_version, alerting, last_offset, summary
    FROM members INDEXED BY listed_members
    WHERE user = ?1 AND version > ?2 AND summary IS NOT NULL
        AND (recency_ms, recency_version) <= (?3, ?4)
        AND (recency_ms < ?3 OR recency_version < ?4 OR room > ?5)
    ORDER BY recency_ms DESC, recency_version DESC, room";
const NAMED: &str = "
    SELECT room, recency_ms, recency_version, alerting, last_offset, summary, summary IS NOT NULL
    FROM members WHERE user = ?1 AND version > ?2 AND room = ?3 AND NOT is_tombstone";

/// Reads a room without its content, and the offset of its last message.
fn read_list_row(row: &Row<'_>) -> ArchiveResult<(ListedRoom, Offset)> {
    let room = ListedRoom {
        key: ListKey {
            room: room_name(row, 0)?,
            recency_ms: number(row, 1)?,
            recency_version: Version(number(row, 2)?),
        },
        alerting: number(row, 3)?,
        summary: row.get(5)?,
        data: None,
        last: None,
    };
    Ok((room, number(row, 4)?))
}

/// The memberships that a query covers.
struct Scope<'a> {
    sql: Sql<'a>,
    user: &'a str,
    /// Memberships up to this version are excluded.
    erased: i64,
    active: HashSet<&'a str>,
}

pub(super) fn list(sql: Sql<'_>, query: &ListQuery) -> ArchiveResult<ArchivedList> {
    let user = query.user.as_str();
    let erasure = "SELECT version FROM erased_users WHERE user = ?1";
    let erased = sql.first(erasure, [user], |row| number(row, 0))?;
    let scope = Scope {
        sql,
        user,
        erased: to_bigint(query.erased.0.max(erased.unwrap_or(0))),
        active: query.active.iter().map(RoomName::as_str).collect(),
    };
    let mut list = ArchivedList::default();
    let (selected, limit) = match &query.selection {
        ListSelection::Page { after, limit } => {
            let limit = (*limit as usize).max(1);
            scope.summarize(&mut list)?;
            (scope.page(after.as_ref(), limit + 1)?, limit)
        }
        ListSelection::Named(rooms) => (scope.named(rooms, &mut list)?, rooms.len()),
    };

    let mut bytes = 0;
    for (mut room, last_offset) in selected {
        if list.rooms.len() == limit || bytes >= LIST_BYTES_MAX {
            list.has_more = true;
            break;
        }
        if query.is_brief {
            list.rooms.push(room);
            continue;
        }
        room.data = sql.first(
            "SELECT encoded FROM room_rows WHERE room = ?1 AND key = ?2 AND NOT is_tombstone",
            [room.key.room.as_str(), ROOM_DATA_KEY],
            |row| Ok(decode_row(row.get_ref(0)?.as_blob()?)?),
        )?;
        if last_offset > 0 {
            let stream = StreamKey::Room(room.key.room.clone()).full_name();
            let (message, size) = messages::at(sql, &stream, last_offset)?;
            room.last = message;
            bytes += size;
        }
        list.rooms.push(room);
    }
    Ok(list)
}

impl Scope<'_> {
    /// Returns whether the room in a row's first column is missing from the user's index.
    fn is_passive(&self, row: &Row<'_>) -> ArchiveResult<bool> {
        Ok(!self.active.contains(text(row, 0)?))
    }

    /// Adds the parts of the result that cover all of the user's rooms.
    fn summarize(&self, list: &mut ArchivedList) -> ArchiveResult<()> {
        let params = (self.user, self.erased);
        self.sql.each(UNREAD, params, |row| {
            if self.is_passive(row)? {
                list.unread = list.unread.saturating_add(number(row, 1)?);
            }
            Ok(true)
        })?;
        self.sql.each(UNLISTED, params, |row| {
            if self.is_passive(row)? {
                list.unlisted.push(room_name(row, 0)?);
            }
            Ok(list.unlisted.len() < UNLISTED_MAX)
        })
    }

    /// Returns the first `count` list rows after a key.
    fn page(
        &self,
        after: Option<&ListKey>,
        count: usize,
    ) -> ArchiveResult<Vec<(ListedRoom, Offset)>> {
        let (ms, version, room) = after.map_or((u64::MAX, 0, ""), |key| {
            (key.recency_ms, key.recency_version.0, key.room.as_str())
        });
        let (ms, version) = (to_bigint(ms), to_bigint(version));
        let params = (self.user, self.erased, ms, version, room);
        let mut rows = Vec::new();
        self.sql.each(PAGE, params, |row| {
            if self.is_passive(row)? {
                rows.push(read_list_row(row)?);
            }
            Ok(rows.len() < count)
        })?;
        Ok(rows)
    }

    /// Returns the list rows of these rooms in list order, and adds the other parts of the result.
    fn named(
        &self,
        rooms: &[RoomName],
        list: &mut ArchivedList,
    ) -> ArchiveResult<Vec<(ListedRoom, Offset)>> {
        let passive = |room: &&RoomName| !self.active.contains(room.as_str());
        let mut rows = Vec::new();
        for room in rooms.iter().filter(passive).collect::<BTreeSet<_>>() {
            let params = (self.user, self.erased, room.as_str());
            let found = self.sql.first(NAMED, params, |row| {
                let is_listed: bool = row.get(6)?;
                is_listed.then(|| read_list_row(row)).transpose()
            })?;
            match found {
                Some(Some(row)) => {
                    list.unread = list.unread.saturating_add(row.0.alerting);
                    rows.push(row);
                }
                Some(None) => list.unlisted.push(room.clone()),
                None => {}
            }
        }
        // The sort is stable, so ties stay ordered by name.
        rows.sort_by_key(|(room, _)| Reverse((room.key.recency_ms, room.key.recency_version)));
        Ok(rows)
    }
}
