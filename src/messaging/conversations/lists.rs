//! Assembles one page of a user's room list from the responses of the rooms' owners.
//!
//! A list takes three rounds:
//!
//! 1. Read the user's room index.
//! 2. Fetch a summary of every room, without its last message or data.
//! 3. Fetch those fields for the rooms on the requested page only.
//!
//! The bytes transferred for a page are therefore independent of what the other rooms contain.

use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::features::members::LIST_BYTES;
use ringpost_chat::features::room_index::ListIndex;
use ringpost_chat::features::summary::{Summarize, Summary};
use ringpost_protocol::client::StoredMessage;
use ringpost_protocol::client::conversation::{
    Conversation, Conversations, RoomCursor, RoomSelection,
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
        if let RoomSelection::Named(rooms) = &list.selection {
            let rooms = rooms.clone();
            return Some(list.summarize(ctx, rooms));
        }
        let command = ListIndex {
            user: list.user.clone(),
            after: None,
            limit: usize::MAX,
        };
        let round = Round::one(command, ctx.deadline(), |ctx, index| match index {
            Ok(index) => Some(list.summarize(ctx, index.rooms)),
            Err(_) => complete(
                list.done,
                Err(unreachable_error("the user's node did not respond")),
            ),
        });
        Some(round.fail_fast())
    })
}

struct RoomList {
    user: UserId,
    selection: RoomSelection,
    requester: Option<Requester>,
    done: Done<Conversations>,
}

impl RoomList {
    /// Returns the second round, which fetches the counts and sort keys of these rooms.
    fn summarize(self, ctx: &Context<'_>, rooms: Vec<RoomName>) -> Round {
        let summarize = |room: &RoomName| Summarize {
            room: room.clone(),
            user: self.user.clone(),
            wants_last: false,
            wants_data: false,
        };
        let commands: Vec<_> = rooms.iter().map(summarize).collect();
        let round = Round::all(
            commands,
            deadline_within(ctx, SUMMARY_TIMEOUT),
            |ctx, summaries| {
                let summaries = rooms.into_iter().zip(summaries);
                let (page, chosen) = choose(summaries, &self.selection, |room| {
                    self.shows_last(ctx, room)
                });
                Some(self.fill(ctx, page, chosen))
            },
        );
        round.fail_fast()
    }

    /// Returns the third round, which fetches the rooms on the page in full.
    fn fill(self, ctx: &Context<'_>, page: Conversations, chosen: Vec<Chosen>) -> Round {
        let summarize = |chosen: &Chosen| Summarize {
            room: chosen.cursor.room().clone(),
            user: self.user.clone(),
            wants_last: chosen.shows_last,
            wants_data: true,
        };
        let commands: Vec<_> = chosen.iter().map(summarize).collect();
        let round = Round::all(
            commands,
            deadline_within(ctx, SUMMARY_TIMEOUT),
            |ctx, summaries| {
                let page = fill(page, chosen.into_iter().zip(summaries));
                ctx.counters
                    .rooms_unavailable
                    .inc_by(page.unavailable.len() as u64);
                complete(self.done, Ok(page))
            },
        );
        round.fail_fast()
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

/// Selects a page's rooms based on the summaries of all rooms. Returns the page, which does not yet
/// include the selected rooms or their unread counts, and the selection.
fn choose(
    summaries: impl Iterator<Item = (RoomName, Result<Summary, Outcome>)>,
    selection: &RoomSelection,
    shows_last: impl Fn(&RoomName) -> bool,
) -> (Conversations, Vec<Chosen>) {
    let (after, limit) = match selection {
        RoomSelection::Page(query) => (query.after.as_ref(), query.limit as usize),
        RoomSelection::Named(rooms) => (None, rooms.len()),
    };
    // Collect the rooms that sort after the cursor. Rooms on earlier pages contribute only to the
    // unread total.
    let mut page = Conversations::default();
    let mut chosen = Vec::new();
    for (room, result) in summaries {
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
        });
    }
    // Keep the first `limit` rooms, stopping after the one that reaches the byte limit.
    chosen.sort_unstable_by(|a, b| a.cursor.cmp(&b.cursor));
    let mut bytes = 0;
    let fitting = chosen.iter().take(limit).take_while(|entry| {
        let fits = bytes < LIST_BYTES;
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
    page.next = chosen
        .last()
        .filter(|_| !later.is_empty())
        .map(|entry| entry.cursor.clone());
    (page, chosen)
}

/// Adds the chosen rooms to a page. Only their latest summaries are used, so that each unread count
/// and last message refer to the same position.
fn fill(
    mut page: Conversations,
    summaries: impl Iterator<Item = (Chosen, Result<Summary, Outcome>)>,
) -> Conversations {
    let mut rooms = Vec::new();
    for (chosen, result) in summaries {
        let room = chosen.cursor.room();
        if let Some(summary) = summary_in(result, room, &mut page.unavailable) {
            page.unread = page.unread.saturating_add(summary.alerting());
            let cursor = cursor(&summary, room.clone(), chosen.shows_last);
            rooms.push((cursor, conversation(room.clone(), summary)));
        }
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
    use ringpost_base::error::Outcome;
    use ringpost_chat::{Data, Permissions, Position, Prefs, Version};
    use ringpost_protocol::client::conversation::{Recency, RoomsQuery};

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

    /// Returns the room names on each page. Asserts that every page counts `unread` messages, and
    /// reports the room `down` as unavailable.
    fn pages(rooms: &[(&str, Result<Summary, Outcome>)], limit: u32, unread: u64) -> Vec<String> {
        let mut query = RoomsQuery { after: None, limit };
        let mut pages = Vec::new();
        let down = ("down", Err(Outcome::Unknown));
        let all = rooms.iter().chain([&down]);
        let all = all.map(|(name, result)| (RoomName::new(name).unwrap(), result.clone()));
        loop {
            let (page, chosen) = choose(all.clone(), &query.clone().into(), |room| {
                room.as_str() != "hidden"
            });
            let again = chosen.into_iter().map(|entry| {
                let (_, result) = all
                    .clone()
                    .find(|(room, _)| room == entry.cursor.room())
                    .unwrap();
                (entry, result)
            });
            let page = fill(page, again);
            assert_eq!((page.unread, page.unavailable.len()), (unread, 1));
            let names: Vec<_> = page.rooms.iter().map(|entry| entry.room.as_str()).collect();
            pages.push(names.join(" "));
            query.after = page.next;
            if query.after.is_none() {
                return pages;
            }
        }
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
        let summaries = rooms.clone().map(|room| (room, Ok(found(1, 300_000))));
        let selection = RoomSelection::Named(rooms.to_vec());
        let (page, chosen) = choose(summaries.into_iter(), &selection, |_| true);
        assert_eq!((chosen.len(), page.next, page.unread), (2, None, 0));
        assert_eq!(page.unavailable, rooms[2..]);
    }
}
