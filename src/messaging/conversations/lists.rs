//! Assembles one page of a user's room list from the responses of the rooms' owners.
//!
//! A list takes three rounds:
//!
//! 1. Read the user's room index.
//! 2. Fetch a summary of every room, without its last message or data.
//! 3. Fetch those fields for the rooms on the requested page only.
//!
//! The bytes transferred for a page are therefore independent of what the other rooms contain.

use ringpost_base::id::{RoomName, UserId};
use ringpost_protocol::client::conversation::{
    Conversations, LIST_BYTES, RoomCursor, RoomSelection,
};
use ringpost_protocol::link::conversations::{RoomSummary, Step, StepOutput, StepResult};

/// A room selected for the page, as of the second round.
#[derive(Debug)]
pub struct Chosen {
    cursor: RoomCursor,
    /// See [`RoomSummary::alerting`].
    unread: u64,
    /// Combined size of the room's last message and data.
    bytes: usize,
    shows_last: bool,
}

impl Chosen {
    /// Returns this room's step for the third round.
    pub fn summary(&self, user: &UserId) -> Step {
        Step::Summary {
            room: self.cursor.room().clone(),
            user: user.clone(),
            wants_last: self.shows_last,
            wants_data: true,
        }
    }
}

/// Returns a room's step for the second round.
pub fn summary(room: &RoomName, user: &UserId) -> Step {
    Step::Summary {
        room: room.clone(),
        user: user.clone(),
        wants_last: false,
        wants_data: false,
    }
}

/// Extracts the summary from a step's result. If the owner did not respond, adds the room to
/// `unavailable`.
fn summary_in(
    result: StepResult,
    room: &RoomName,
    unavailable: &mut Vec<RoomName>,
) -> Option<RoomSummary> {
    match result {
        Ok(StepOutput::Summary(summary)) => return Some(*summary),
        // The index is only a hint, so it may list rooms that the user is not in.
        Ok(StepOutput::NotMember) => {}
        _ => unavailable.push(room.clone()),
    }
    None
}

/// Selects a page's rooms based on the summaries of all rooms. Returns the page, which does not yet
/// include the selected rooms or their unread counts, and the selection.
pub fn choose(
    summaries: impl Iterator<Item = (RoomName, StepResult)>,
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
        let cursor = summary.cursor(room, shows_last);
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
pub fn fill(
    mut page: Conversations,
    summaries: impl Iterator<Item = (Chosen, StepResult)>,
) -> Conversations {
    let mut rooms = Vec::new();
    for (chosen, result) in summaries {
        let room = chosen.cursor.room();
        if let Some(summary) = summary_in(result, room, &mut page.unavailable) {
            page.unread = page.unread.saturating_add(summary.alerting());
            let cursor = summary.cursor(room.clone(), chosen.shows_last);
            rooms.push((cursor, summary.into_conversation(room.clone())));
        }
    }
    rooms.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    page.rooms = rooms.into_iter().map(|(_, room)| room).collect();
    page.unavailable.sort_unstable();
    page
}

#[cfg(test)]
mod tests {
    use ringpost_base::error::Outcome;
    use ringpost_chat::{Data, Permissions, Position, Prefs, Version};
    use ringpost_protocol::client::conversation::{Recency, RoomsQuery};

    use super::*;

    /// When the user was added to each room.
    const ADDED_MS: u64 = 5;

    fn found(ts_ms: u64, last_bytes: u32) -> StepOutput {
        StepOutput::Summary(Box::new(RoomSummary {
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
        }))
    }

    /// Returns the room names on each page. Asserts that every page counts `unread` messages, and
    /// reports the room `down` as unavailable.
    fn pages(rooms: &[(&str, StepResult)], limit: u32, unread: u64) -> Vec<String> {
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
            ("left", Ok(StepOutput::NotMember)),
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
