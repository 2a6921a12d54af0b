//! Sorts a user's rooms, and cuts them into pages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringpost_chat::features::members::LIST_BYTES;
use ringpost_chat::features::passive_list::UserRooms;
use ringpost_chat::features::summary::Summary;
use ringpost_common::error::Outcome;
use ringpost_common::id::RoomName;
use ringpost_protocol::client::StoredMessage;
use ringpost_protocol::client::conversation::{Conversation, Conversations, RoomCursor};

use super::tags::tag;

/// What the user's owner has found.
#[derive(Debug, Default)]
pub struct Found {
    /// The rooms whose owners must be asked.
    pub active: BTreeSet<RoomName>,
    pub passive: BTreeMap<RoomName, Summary>,
    /// If set, there are other passive rooms after this cursor.
    pub end: Option<RoomCursor>,
    /// What is known of the rooms that are in neither `active` nor `passive`.
    pub rest: Conversations,
}

impl Found {
    pub fn active(rooms: Vec<RoomName>) -> Self {
        Self {
            active: rooms.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Creates the result for some of the passive rooms. The others still count as unread.
    pub fn part(rooms: UserRooms) -> Self {
        let returned = rooms.passive.iter().map(|(_, summary)| summary.alerting());
        let mut found = Self::default();
        found.rest.unread = returned.fold(rooms.passive_unread, u64::saturating_sub);
        found.add(rooms);
        found
    }

    /// Adds a reply. A room that any reply has called active stays so.
    pub fn add(&mut self, rooms: UserRooms) {
        for room in rooms.active {
            self.passive.remove(&room);
            self.active.insert(room);
        }
        let passive = rooms.passive.into_iter();
        let passive = passive.filter(|(room, _)| !self.active.contains(room));
        self.passive.extend(passive);
        self.end = rooms.end.map(RoomCursor::from);
        self.rest.is_partial |= rooms.is_partial;
    }

    pub fn has(&self, room: &RoomName) -> bool {
        self.active.contains(room) || self.passive.contains_key(room)
    }
}

/// A room's place in the list, without its content.
#[derive(Debug)]
pub struct Ranked {
    pub cursor: RoomCursor,
    pub tag: u64,
    /// See [`Summary::alerting`].
    unread: u64,
    /// Combined size of the room's last message and data.
    bytes: usize,
}

/// The rooms after a cursor, most recent first.
#[derive(Debug)]
pub struct Order {
    pub rooms: VecDeque<Ranked>,
    /// If set, `rooms` stops at this cursor, and more rooms follow.
    end: Option<RoomCursor>,
    /// What every page reports. Its `unread` covers all rooms.
    pub totals: Conversations,
}

impl Order {
    /// Sorts the rooms, given the `summaries` of the active ones.
    pub fn new(
        found: &Found,
        summaries: Vec<Result<Summary, Outcome>>,
        after: Option<&RoomCursor>,
        shows_last: impl Fn(&RoomName) -> bool,
    ) -> Self {
        let mut totals = found.rest.clone();
        let mut rooms = Vec::new();
        let mut rank = |room: &RoomName, summary: &Summary| {
            let (unread, shows_last) = (summary.alerting(), shows_last(room));
            totals.unread = totals.unread.saturating_add(unread);
            let cursor = cursor(summary, room.clone(), shows_last);
            if Some(&cursor) > after && found.end.as_ref().is_none_or(|end| cursor <= *end) {
                let last_bytes = if shows_last { summary.last_bytes } else { 0 };
                rooms.push(Ranked {
                    cursor,
                    tag: tag(room, summary, shows_last),
                    unread,
                    bytes: summary.data_bytes as usize + last_bytes as usize,
                });
            }
        };
        for (room, result) in found.active.iter().zip(summaries) {
            if let Some(summary) = summary_in(result, room, &mut totals.unavailable) {
                rank(room, &summary);
            }
        }
        for (room, summary) in &found.passive {
            rank(room, summary);
        }
        rooms.sort_unstable_by(|a, b| a.cursor.cmp(&b.cursor));
        Self {
            rooms: rooms.into(),
            end: found.end.clone(),
            totals,
        }
    }

    /// Returns whether the rooms suffice for a page of this size, or are the last of the list.
    pub fn covers(&self, limit: usize) -> bool {
        self.rooms.len() >= limit || self.end.is_none()
    }

    /// Removes the first `limit` rooms, stopping after the one that reaches the byte limit. Returns
    /// their names, and their page, which includes neither them nor their unread counts yet.
    pub fn take(&mut self, limit: usize) -> (Conversations, Vec<RoomName>) {
        let mut page = self.totals.clone();
        let (mut chosen, mut bytes, mut last) = (Vec::new(), 0, None);
        while chosen.len() < limit
            && bytes < LIST_BYTES
            && let Some(room) = self.rooms.pop_front()
        {
            bytes += room.bytes;
            page.unread = page.unread.saturating_sub(room.unread);
            chosen.push(room.cursor.room().clone());
            last = Some(room.cursor);
        }
        if !self.rooms.is_empty() || self.end.is_some() {
            page.next = last.or_else(|| self.end.clone());
        }
        (page, chosen)
    }

    /// Like [`Self::take`], for a selection by name. That has no next page, so the rooms that do not
    /// fit are reported as unavailable, and the client requests them again.
    pub fn take_all(mut self) -> (Conversations, Vec<RoomName>) {
        let (mut page, chosen) = self.take(usize::MAX);
        (page.unread, page.next) = (0, None);
        let later = self.rooms.iter().map(|later| later.cursor.room().clone());
        page.unavailable.extend(later);
        (page, chosen)
    }
}

/// A room's complete summary, as it goes on a page.
pub struct Content {
    pub room: RoomName,
    pub summary: Result<Summary, Outcome>,
    pub is_passive: bool,
    pub shows_last: bool,
}

/// Adds rooms to the page that follows `after`. Only these latest summaries are used, so that each
/// unread count and last message refer to the same position.
pub fn fill(
    mut page: Conversations,
    contents: impl IntoIterator<Item = Content>,
    after: Option<&RoomCursor>,
    is_for_client: bool,
) -> Conversations {
    let mut rooms = Vec::new();
    for content in contents {
        let Content {
            room, shows_last, ..
        } = content;
        let Some(mut summary) = summary_in(content.summary, &room, &mut page.unavailable) else {
            continue;
        };
        summary.last.take_if(|_| !shows_last);
        page.unread = page.unread.saturating_add(summary.alerting());
        let cursor = cursor(&summary, room.clone(), shows_last);
        // The room has moved to an earlier page since it was sorted.
        if Some(&cursor) <= after {
            continue;
        }
        let conversation = Conversation {
            tag: is_for_client.then(|| tag(&room, &summary, shows_last)),
            // Anything after `top` requires an activation, which makes the session listen.
            start: (content.is_passive && is_for_client).then_some(summary.top),
            room,
            permissions: summary.permissions,
            unread: summary.unread,
            mentions: summary.mentions,
            data: summary.data,
            prefs: summary.prefs,
            read: summary.read,
            top: summary.top,
            added_ts_ms: summary.since.unix_ms(),
            last: summary
                .last
                .map(|(position, message)| StoredMessage { position, message }),
        };
        rooms.push((cursor, conversation));
    }
    rooms.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    page.rooms = rooms.into_iter().map(|(_, room)| room).collect();
    page.unavailable.sort_unstable();
    page
}

/// Extracts the summary from a command's result. If the owner did not respond, adds the room to
/// `unavailable`.
fn summary_in(
    result: Result<Summary, Outcome>,
    room: &RoomName,
    unavailable: &mut Vec<RoomName>,
) -> Option<Summary> {
    match result {
        Ok(summary) => return Some(summary),
        // The index is only a hint, so it may list rooms that the user is not in.
        Err(Outcome::NoMember) => {}
        Err(_) => unavailable.push(room.clone()),
    }
    None
}

/// Returns a room's place in the list. A hidden last message must not reveal its time.
pub fn cursor(summary: &Summary, room: RoomName, shows_last: bool) -> RoomCursor {
    let last = summary.recency.filter(|_| shows_last);
    RoomCursor::new(room, last.unwrap_or(summary.since.into()))
}
