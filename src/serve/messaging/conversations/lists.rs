//! Assembles one page of a user's room list from the responses of the rooms' owners, and from the
//! archive.
//!
//! A list takes three rounds:
//!
//! 1. Ask the user's owner for the names of the active rooms, and for one page of passive rooms.
//! 2. Fetch a summary of every active room, without its last message or data.
//! 3. Fetch those fields for the active rooms on the requested page only.
//!
//! The bytes transferred for a page are therefore independent of what the other rooms contain. No
//! command is sent to a passive room, because that would activate it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringpost_chat::features::members::LIST_BYTES;
use ringpost_chat::features::passive_list::{ListUserRooms, UserRooms};
use ringpost_chat::features::summary::{Summarize, Summary};
use ringpost_chat::{ListKey, ListSelection};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, UserId};
use ringpost_protocol::client::StoredMessage;
use ringpost_protocol::client::conversation::{
    Conversation, Conversations, ENTRIES_MAX, RoomCursor, RoomSelection, RoomsQuery,
};

use super::calls::{Done, Requester, complete, deadline_within, unreachable_error};
use super::workflow::{Round, Workflow};
use crate::auth::access::Action;
use crate::subsystem::Context;

/// Timeout after which a room list reports a room as unavailable, even though its partition is not
/// known to be. It is longer than a failover, because that is exactly when a dead node's users
/// request their lists.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists a user's rooms. A client sees a room's last message only if the access rules allow it. For
/// a backend, `requester` is `None`.
pub fn list_rooms(
    user: UserId,
    selection: RoomSelection,
    requester: Option<Requester>,
    done: Done<Conversations>,
) -> Workflow {
    let list = RoomList {
        user,
        selection,
        requester,
        done,
    };
    Workflow::new(move |ctx| {
        Some(match list.selection.clone() {
            RoomSelection::Named(rooms) if !ctx.has_archive() => {
                list.summarize(ctx, Found::named(rooms))
            }
            RoomSelection::Named(rooms) => list.find(ctx, ListSelection::Named(rooms)),
            RoomSelection::Page(query) if ctx.has_archive() && list.may_hide_last(ctx) => {
                list.scan(ctx, query, None, Found::default())
            }
            RoomSelection::Page(RoomsQuery { after, limit }) => {
                let after = after.map(ListKey::from);
                list.find(ctx, ListSelection::Page { after, limit })
            }
        })
    })
}

struct RoomList {
    user: UserId,
    selection: RoomSelection,
    requester: Option<Requester>,
    done: Done<Conversations>,
}

/// The result of the first round.
#[derive(Debug, Default)]
struct Found {
    /// The rooms whose owners must be asked.
    active: BTreeSet<RoomName>,
    /// The passive rooms that may be on the page.
    passive: BTreeMap<RoomName, Summary>,
    /// If set, there are other passive rooms after this cursor, so the page must not go past it.
    end: Option<RoomCursor>,
    /// The page, with what is known of the rooms that are in neither `active` nor `passive`.
    page: Conversations,
}

impl Found {
    fn named(rooms: Vec<RoomName>) -> Self {
        Self {
            active: rooms.into_iter().collect(),
            ..Self::default()
        }
    }

    fn new(rooms: UserRooms, selection: &RoomSelection) -> Self {
        let mut found = Self::named(rooms.active);
        found.passive.extend(rooms.passive);
        found.page.is_partial = rooms.is_partial;
        match selection {
            RoomSelection::Page(_) => {
                let returned = found.passive.values().map(Summary::alerting);
                found.page.unread = returned.fold(rooms.passive_unread, u64::saturating_sub);
                found.end = rooms.end.map(RoomCursor::from);
            }
            // The archive's size limit has cut off some of the remaining rooms.
            RoomSelection::Named(named) if rooms.end.is_some() => {
                let is_missing = |room: &&RoomName| {
                    !found.active.contains(*room) && !found.passive.contains_key(*room)
                };
                found.page.unavailable = named.iter().filter(is_missing).cloned().collect();
            }
            RoomSelection::Named(_) => {}
        }
        found
    }

    /// Adds a page of a scan. Of the passive rooms, this keeps only those that `query` can select,
    /// and one more to show that another page follows.
    fn add(
        &mut self,
        rooms: UserRooms,
        query: &RoomsQuery,
        shows_last: impl Fn(&RoomName) -> bool,
    ) {
        self.active.extend(rooms.active);
        self.passive.extend(rooms.passive);
        self.page.is_partial |= rooms.is_partial;
        let passive = std::mem::take(&mut self.passive).into_iter();
        let mut sorted: Vec<_> = passive
            .filter(|(room, _)| !self.active.contains(room))
            .map(|(room, summary)| (cursor(&summary, room.clone(), shows_last(&room)), summary))
            .collect();
        sorted.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        for (cursor, summary) in sorted {
            if Some(&cursor) > query.after.as_ref() && self.passive.len() <= query.limit as usize {
                self.passive.insert(cursor.room().clone(), summary);
            } else {
                self.page.unread = self.page.unread.saturating_add(summary.alerting());
            }
        }
    }
}

impl RoomList {
    /// Returns the first round, which finds the user's rooms.
    fn find(self, ctx: &Context<'_>, selection: ListSelection) -> Round {
        self.ask_user_owner(ctx, selection, |list, ctx, rooms| {
            let found = Found::new(rooms, &list.selection);
            list.summarize(ctx, found)
        })
    }

    /// Replaces the first round with a scan of all passive rooms, starting after `after`.
    ///
    /// The archive sorts rooms by their last message. A room whose last message is hidden sorts by
    /// the start of the membership instead, so it may belong on any page.
    fn scan(
        self,
        ctx: &Context<'_>,
        query: RoomsQuery,
        after: Option<ListKey>,
        mut found: Found,
    ) -> Round {
        let limit = ENTRIES_MAX;
        let selection = ListSelection::Page { after, limit };
        self.ask_user_owner(ctx, selection, move |list, ctx, mut rooms| {
            let end = rooms.end.take();
            found.add(rooms, &query, |room| list.shows_last(ctx, room));
            match end {
                Some(end) => list.scan(ctx, query, Some(end), found),
                None => list.summarize(ctx, found),
            }
        })
    }

    fn ask_user_owner(
        self,
        ctx: &Context<'_>,
        selection: ListSelection,
        then: impl FnOnce(Self, &Context<'_>, UserRooms) -> Round + Send + Sync + 'static,
    ) -> Round {
        let command = ListUserRooms {
            user: self.user.clone(),
            selection,
        };
        let round = Round::one(command, ctx.deadline(), |ctx, rooms| {
            match (rooms, &self.selection) {
                (Ok(rooms), _) => Some(then(self, ctx, rooms)),
                (Err(_), RoomSelection::Named(rooms)) => {
                    let found = Found::named(rooms.clone());
                    Some(self.summarize(ctx, found))
                }
                (Err(_), RoomSelection::Page(_)) => complete(
                    self.done,
                    Err(unreachable_error("the user's node did not respond")),
                ),
            }
        });
        round.fail_fast()
    }

    /// Returns the second round, which fetches the counts and sort keys of the active rooms.
    fn summarize(self, ctx: &Context<'_>, found: Found) -> Round {
        let summarize = |room: &RoomName| Summarize {
            room: room.clone(),
            user: self.user.clone(),
            wants_last: false,
            wants_data: false,
        };
        let commands: Vec<_> = found.active.iter().map(summarize).collect();
        let round = Round::all(
            commands,
            deadline_within(ctx, SUMMARY_TIMEOUT),
            |ctx, summaries| {
                let (page, chosen) = choose(found, summaries, &self.selection, |room| {
                    self.shows_last(ctx, room)
                });
                Some(self.fill(ctx, page, chosen))
            },
        );
        round.fail_fast()
    }

    /// Returns the third round, which fetches the active rooms on the page in full.
    fn fill(self, ctx: &Context<'_>, page: Conversations, chosen: Vec<Chosen>) -> Round {
        let summarize = |chosen: &Chosen| Summarize {
            room: chosen.cursor.room().clone(),
            user: self.user.clone(),
            wants_last: chosen.shows_last,
            wants_data: true,
        };
        let active = chosen.iter().filter(|chosen| chosen.passive.is_none());
        let commands: Vec<_> = active.map(summarize).collect();
        let round = Round::all(
            commands,
            deadline_within(ctx, SUMMARY_TIMEOUT),
            move |ctx, summaries| {
                let page = fill(page, chosen, summaries, self.requester.is_some());
                ctx.counters
                    .rooms_unavailable
                    .inc_by(page.unavailable.len() as u64);
                complete(self.done, Ok(page))
            },
        );
        round.fail_fast()
    }

    /// Returns `false` if [`Self::shows_last`] is true of every room.
    fn may_hide_last(&self, ctx: &Context<'_>) -> bool {
        self.requester.is_some() && ctx.access.load().may_hide_history(&self.user)
    }

    fn shows_last(&self, ctx: &Context<'_>, room: &RoomName) -> bool {
        let actions = [
            Action::Join(room),
            Action::History {
                room,
                is_subscriber: true,
            },
        ];
        self.requester
            .as_ref()
            .is_none_or(|requester| requester.blanket_denial(ctx, &actions).is_none())
    }
}

/// A room selected for the page, as of the second round.
#[derive(Debug)]
struct Chosen {
    cursor: RoomCursor,
    /// See [`Summary::alerting`].
    unread: u64,
    /// Combined size of the room's last message and data.
    bytes: usize,
    shows_last: bool,
    /// The complete summary, if the room is passive.
    passive: Option<Box<Summary>>,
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

/// Selects a page's rooms, given the `summaries` of the active ones. Returns the page, which does
/// not yet include the selected rooms or their unread counts, and the selection.
fn choose(
    found: Found,
    summaries: Vec<Result<Summary, Outcome>>,
    selection: &RoomSelection,
    shows_last: impl Fn(&RoomName) -> bool,
) -> (Conversations, Vec<Chosen>) {
    let (after, limit) = match selection {
        RoomSelection::Page(query) => (query.after.as_ref(), query.limit as usize),
        RoomSelection::Named(rooms) => (None, rooms.len()),
    };
    // Collect the rooms that sort after the cursor. Rooms on earlier pages contribute only to the
    // unread total.
    let Found {
        active,
        passive,
        end,
        mut page,
    } = found;
    let active = active.into_iter().zip(summaries);
    let active = active.map(|(room, result)| (room, result, false));
    let passive = passive.into_iter();
    let passive = passive.map(|(room, summary)| (room, Ok(summary), true));
    let mut chosen = Vec::new();
    for (room, result, is_passive) in active.chain(passive) {
        let Some(summary) = summary_in(result, &room, &mut page.unavailable) else {
            continue;
        };
        let shows_last = shows_last(&room);
        let cursor = cursor(&summary, room, shows_last);
        if after.is_some_and(|after| cursor <= *after) {
            page.unread = page.unread.saturating_add(summary.alerting());
            continue;
        }
        let last_bytes = if shows_last { summary.last_bytes } else { 0 };
        chosen.push(Chosen {
            cursor,
            unread: summary.alerting(),
            bytes: summary.data_bytes as usize + last_bytes as usize,
            shows_last,
            passive: is_passive.then(|| Box::new(summary)),
        });
    }
    // Keep the first `limit` rooms, stopping after the one that reaches the byte limit.
    chosen.sort_unstable_by(|a, b| a.cursor.cmp(&b.cursor));
    let mut bytes = 0;
    let fitting = chosen.iter().take(limit).take_while(|entry| {
        let fits = bytes < LIST_BYTES && end.as_ref().is_none_or(|end| entry.cursor <= *end);
        bytes += entry.bytes;
        fits
    });
    let later = chosen.split_off(fitting.count());
    if let RoomSelection::Named(_) = selection {
        // A selection by name has no next page, so the client requests the unavailable rooms again.
        let rooms = later.iter().map(|entry| entry.cursor.room().clone());
        page.unavailable.extend(rooms);
        return (page, chosen);
    }
    // Rooms on later pages also count toward the total. If there are any, set the next cursor.
    page.unread = later
        .iter()
        .fold(page.unread, |sum, entry| sum.saturating_add(entry.unread));
    if !later.is_empty() || end.is_some() {
        page.next = chosen.last().map(|entry| entry.cursor.clone()).or(end);
    }
    (page, chosen)
}

/// Adds the chosen rooms to a page, given the `summaries` of the active ones. Only their latest
/// summaries are used, so that each unread count and last message refer to the same position.
fn fill(
    mut page: Conversations,
    chosen: Vec<Chosen>,
    summaries: Vec<Result<Summary, Outcome>>,
    is_for_client: bool,
) -> Conversations {
    let mut summaries = summaries.into_iter();
    let mut rooms = Vec::new();
    for chosen in chosen {
        let room = chosen.cursor.room();
        let is_passive = chosen.passive.is_some();
        let result = match chosen.passive {
            Some(summary) => Ok(*summary),
            None => summaries.next().expect("each active room has a result"),
        };
        let Some(mut summary) = summary_in(result, room, &mut page.unavailable) else {
            continue;
        };
        summary.last.take_if(|_| !chosen.shows_last);
        page.unread = page.unread.saturating_add(summary.alerting());
        let cursor = cursor(&summary, room.clone(), chosen.shows_last);
        let mut conversation = conversation(room.clone(), summary);
        // Anything after `top` requires an activation, which makes the session listen to the room.
        conversation.start = (is_passive && is_for_client).then_some(conversation.top);
        rooms.push((cursor, conversation));
    }
    rooms.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    page.rooms = rooms.into_iter().map(|(_, room)| room).collect();
    page.unavailable.sort_unstable();
    page
}

/// Returns a room's place in the list. A hidden last message must not reveal its time.
fn cursor(summary: &Summary, room: RoomName, shows_last: bool) -> RoomCursor {
    let last = summary.recency.filter(|_| shows_last);
    RoomCursor::new(room, last.unwrap_or(summary.since.into()))
}

fn conversation(room: RoomName, summary: Summary) -> Conversation {
    Conversation {
        room,
        permissions: summary.permissions,
        unread: summary.unread,
        mentions: summary.mentions,
        data: summary.data,
        prefs: summary.prefs,
        read: summary.read,
        top: summary.top,
        start: None,
        added_ts_ms: summary.since.unix_ms(),
        last: summary
            .last
            .map(|(position, message)| StoredMessage { position, message }),
    }
}

#[cfg(test)]
mod tests {
    use ringpost_chat::{Data, Permissions, Position, Prefs, Version};
    use ringpost_common::error::Outcome;
    use ringpost_protocol::client::conversation::Recency;

    use super::*;

    /// When the user was added to each room.
    const ADDED_MS: u64 = 5;

    fn found(ts_ms: u64, last_bytes: u32) -> Summary {
        Summary {
            permissions: Permissions::ReadWrite,
            unread: 1,
            mentions: 0,
            data: Data::default(),
            prefs: Prefs::default(),
            data_bytes: 0,
            read: Position::START,
            top: Position::START,
            since: Version::at_ms(ADDED_MS),
            recency: (ts_ms > 0).then(|| Recency {
                ts_ms,
                ..Recency::default()
            }),
            last_bytes,
            last: None,
        }
    }

    type Named<'a> = (&'a str, Result<Summary, Outcome>);

    fn name(room: &str) -> RoomName {
        RoomName::new(room).unwrap()
    }

    fn shows_last(room: &RoomName) -> bool {
        !room.as_str().starts_with("hidden")
    }

    /// Returns what the user's owner replies. The rooms whose names contain `passive` are passive.
    fn user_rooms(rooms: &[Named<'_>], after: Option<&RoomCursor>, limit: u32) -> UserRooms {
        let mut reply = UserRooms::default();
        let mut passive = Vec::new();
        for (room, result) in rooms {
            match result {
                Ok(summary) if room.contains("passive") => {
                    reply.passive_unread += summary.alerting();
                    passive.push((cursor(summary, name(room), true), summary.clone()));
                }
                _ => reply.active.push(name(room)),
            }
        }
        passive.retain(|(cursor, _)| Some(cursor) > after);
        passive.sort_by(|a, b| a.0.cmp(&b.0));
        if passive.len() > limit as usize {
            passive.truncate(limit as usize);
            reply.end = passive.last().map(|(cursor, _)| cursor.clone().into());
        }
        let named = |(cursor, summary): (RoomCursor, _)| (cursor.room().clone(), summary);
        reply.passive = passive.into_iter().map(named).collect();
        reply
    }

    /// Runs the second and third round.
    fn page_of(rooms: &[Named<'_>], found: Found, selection: &RoomSelection) -> Conversations {
        let ask_owner = |room: &RoomName| {
            assert!(!room.as_str().contains("passive"), "{room} was activated");
            let result = rooms.iter().find(|(name, _)| *name == room.as_str());
            result.unwrap().1.clone()
        };
        let summaries = found.active.iter().map(ask_owner).collect();
        let (page, chosen) = choose(found, summaries, selection, shows_last);
        let active = chosen.iter().filter(|entry| entry.passive.is_none());
        let summaries = active.map(|entry| ask_owner(entry.cursor.room())).collect();
        fill(page, chosen, summaries, true)
    }

    /// Returns the room names on each page. Asserts that every page counts `unread` messages, and
    /// reports the room `down` as unavailable.
    fn pages_from(
        rooms: &[Named<'_>],
        limit: u32,
        unread: u64,
        find: impl Fn(&[Named<'_>], &RoomsQuery) -> Found,
    ) -> Vec<String> {
        let mut query = RoomsQuery { after: None, limit };
        let mut pages = Vec::new();
        let rooms = [rooms, &[("down", Err(Outcome::Unknown))]].concat();
        loop {
            let page = page_of(&rooms, find(&rooms, &query), &query.clone().into());
            assert_eq!((page.unread, page.unavailable.len()), (unread, 1));
            for room in &page.rooms {
                let is_passive = room.room.as_str().contains("passive");
                assert_eq!(room.start, is_passive.then_some(room.top));
            }
            let names: Vec<_> = page.rooms.iter().map(|entry| entry.room.as_str()).collect();
            pages.push(names.join(" "));
            query.after = page.next;
            if query.after.is_none() {
                return pages;
            }
        }
    }

    /// Like [`pages_from`], with an archive that returns at most `rows_max` rooms at a time.
    fn pages_of(rooms: &[Named<'_>], limit: u32, rows_max: u32, unread: u64) -> Vec<String> {
        pages_from(rooms, limit, unread, |rooms, query| {
            let reply = user_rooms(rooms, query.after.as_ref(), query.limit.min(rows_max));
            Found::new(reply, &query.clone().into())
        })
    }

    fn pages(rooms: &[Named<'_>], limit: u32, unread: u64) -> Vec<String> {
        pages_of(rooms, limit, limit, unread)
    }

    #[test]
    fn pages_interleave_active_and_passive_rooms() {
        let rooms = ["a", "passive-b", "passive-c", "passive-d", "e", "passive-f"];
        let times = (10..20).rev();
        let rooms = rooms.into_iter().zip(times);
        let rooms: Vec<_> = rooms.map(|(name, ts)| (name, Ok(found(ts, 9)))).collect();
        let expected = ["a passive-b", "passive-c passive-d", "e passive-f"];
        assert_eq!(pages(&rooms, 2, 6), expected);
        // A page ends where the archive's result does, or `e` would overtake `passive-d`.
        let expected = ["a passive-b passive-c", "passive-d e passive-f"];
        assert_eq!(pages_of(&rooms, 50, 2, 6), expected);
    }

    #[test]
    fn scan_sorts_a_hidden_passive_room_by_its_membership() {
        let rooms = [
            ("hidden-passive", Ok(found(9, 9))),
            ("passive-new", Ok(found(8, 9))),
            ("active", Ok(found(7, 9))),
            ("passive-old", Ok(found(1, 9))),
        ];
        let scan = |rooms: &[Named<'_>], query: &RoomsQuery| {
            let mut found = Found::default();
            let mut after = None;
            loop {
                let reply = user_rooms(rooms, after.as_ref(), 1);
                after = reply.end.clone().map(RoomCursor::from);
                found.add(reply, query, shows_last);
                if after.is_none() {
                    return found;
                }
            }
        };
        let expected = ["passive-new", "active", "hidden-passive", "passive-old"];
        assert_eq!(pages_from(&rooms, 1, 4, scan), expected);
    }

    #[test]
    fn named_rooms_that_the_archive_cut_off_are_reported_as_unavailable() {
        let rooms = [("passive-a", 9), ("passive-b", 8)].map(|(name, ts)| (name, Ok(found(ts, 9))));
        let selection = RoomSelection::Named(vec![name("passive-a"), name("passive-b")]);
        let found = Found::new(user_rooms(&rooms, None, 1), &selection);
        let page = page_of(&rooms, found, &selection);
        assert_eq!((page.rooms.len(), page.next, page.unread), (1, None, 1));
        assert_eq!(page.unavailable, [name("passive-b")]);
    }

    #[test]
    fn list_without_the_archive_is_partial() {
        let rooms = [("a", Ok(found(9, 9)))];
        let reply = UserRooms {
            is_partial: true,
            ..user_rooms(&rooms, None, 50)
        };
        let selection = RoomsQuery::default().into();
        let page = page_of(&rooms, Found::new(reply, &selection), &selection);
        assert_eq!((page.rooms.len(), page.is_partial), (1, true));
    }

    #[test]
    fn rooms_sort_by_last_visible_message_or_membership_start() {
        let rooms = [
            ("empty", Ok(found(0, 0))),
            ("old", Ok(found(1, 9))),
            ("left", Err(Outcome::NoMember)),
            ("hidden", Ok(found(9, 9))),
            ("new", Ok(found(7, 9))),
        ];
        assert_eq!(pages(&rooms, 2, 4), ["new empty", "hidden old"]);
    }

    #[test]
    fn page_is_truncated_at_byte_limit() {
        let rooms = [("a", 3), ("b", 2), ("c", 1)].map(|(name, ts)| (name, Ok(found(ts, 300_000))));
        assert_eq!(pages(&rooms, 50, 3), ["a b", "c"]);
    }

    #[test]
    fn named_rooms_that_do_not_fit_are_reported_as_unavailable() {
        let rooms = ["a", "b", "c"].map(|name| RoomName::new(name).unwrap());
        let summaries = vec![Ok(found(1, 300_000)); 3];
        let selection = RoomSelection::Named(rooms.to_vec());
        let (page, chosen) = choose(Found::named(rooms.to_vec()), summaries, &selection, |_| {
            true
        });
        assert_eq!((chosen.len(), page.next, page.unread), (2, None, 0));
        assert_eq!(page.unavailable, rooms[2..]);
    }
}
