//! Makes a page of the rooms of a user from the answers of their owners.
//!
//! A list takes three rounds: the user's index, a summary of each room without its last message and its data, and the summaries of
//! one page with these. So a page costs the same bytes whatever the other rooms hold.

use ringpost_base::id::{RoomName, UserId};
use ringpost_protocol::client::conversation::{
    Conversations, LIST_BYTES, RoomCursor, RoomSelection,
};
use ringpost_protocol::link::conversations::{RoomSummary, Step, StepAnswer, StepResult};

/// A room of the page, as the second round has found it.
#[derive(Debug)]
pub struct Chosen {
    place: RoomCursor,
    /// See [`RoomSummary::alerting`].
    unread: u64,
    /// The size of its last message and its data.
    bytes: usize,
    shows_last: bool,
}

impl Chosen {
    /// Returns the step of the third round.
    pub fn summary(&self, user: &UserId) -> Step {
        Step::Summary {
            room: self.place.room().clone(),
            user: user.clone(),
            wants_last: self.shows_last,
            wants_data: true,
        }
    }
}

/// Returns the step of the second round.
pub fn summary(room: &RoomName, user: &UserId) -> Step {
    Step::Summary {
        room: room.clone(),
        user: user.clone(),
        wants_last: false,
        wants_data: false,
    }
}

/// Returns the summary in a result. A room whose owner has not answered is added to `unavailable`.
fn summary_in(
    result: StepResult,
    room: &RoomName,
    unavailable: &mut Vec<RoomName>,
) -> Option<RoomSummary> {
    match result {
        Ok(StepAnswer::Summary(summary)) => return Some(*summary),
        // The index is only a hint.
        Ok(StepAnswer::NotMember) => {}
        _ => unavailable.push(room.clone()),
    }
    None
}

/// Chooses the rooms of a page from the summaries of all. Returns them, and the page without them and their counts.
pub fn choose(
    summaries: impl Iterator<Item = (RoomName, StepResult)>,
    selection: &RoomSelection,
    shows_last: impl Fn(&RoomName) -> bool,
) -> (Conversations, Vec<Chosen>) {
    let (after, limit) = match selection {
        RoomSelection::Page(query) => (query.after.as_ref(), query.limit as usize),
        RoomSelection::Named(rooms) => (None, rooms.len()),
    };
    let (mut page, mut chosen) = (Conversations::default(), Vec::new());
    for (room, result) in summaries {
        let Some(summary) = summary_in(result, &room, &mut page.unavailable) else {
            continue;
        };
        let shows_last = shows_last(&room);
        let place = summary.cursor(room, shows_last);
        if after.is_some_and(|after| place <= *after) {
            page.unread = page.unread.saturating_add(summary.alerting());
            continue;
        }
        chosen.push(Chosen {
            place,
            unread: summary.alerting(),
            bytes: summary.data_bytes as usize
                + usize::from(shows_last) * summary.last_bytes as usize,
            shows_last,
        });
    }
    chosen.sort_unstable_by(|one, other| one.place.cmp(&other.place));
    let mut bytes = 0;
    let fitting = chosen.iter().take(limit).take_while(|entry| {
        let fits = bytes < LIST_BYTES;
        bytes += entry.bytes;
        fits
    });
    let later = chosen.split_off(fitting.count());
    if let RoomSelection::Named(_) = selection {
        // Such a reply has no next page. The client requests unavailable rooms again.
        let rooms = later.iter().map(|entry| entry.place.room().clone());
        page.unavailable.extend(rooms);
        return (page, chosen);
    }
    page.unread = later
        .iter()
        .fold(page.unread, |sum, entry| sum.saturating_add(entry.unread));
    page.next = chosen
        .last()
        .filter(|_| !later.is_empty())
        .map(|entry| entry.place.clone());
    (page, chosen)
}

/// Adds the chosen rooms to a page, as they are now: a count and a last message must be true for the same position.
pub fn fill(
    mut page: Conversations,
    summaries: impl Iterator<Item = (Chosen, StepResult)>,
) -> Conversations {
    let mut rooms = Vec::new();
    for (chosen, result) in summaries {
        let room = chosen.place.room();
        if let Some(summary) = summary_in(result, room, &mut page.unavailable) {
            page.unread = page.unread.saturating_add(summary.alerting());
            let place = summary.cursor(room.clone(), chosen.shows_last);
            rooms.push((place, summary.into_conversation(room.clone())));
        }
    }
    rooms.sort_unstable_by(|one, other| one.0.cmp(&other.0));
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

    fn found(ts_ms: u64, last_bytes: u32) -> StepAnswer {
        StepAnswer::Summary(Box::new(RoomSummary {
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

    /// Returns the names on each page. Every page must count `unread` messages, and name the room `down`.
    fn pages(rooms: &[(&str, StepResult)], limit: u32, unread: u64) -> Vec<String> {
        let (mut query, mut pages) = (RoomsQuery { after: None, limit }, Vec::new());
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
                    .find(|(room, _)| room == entry.place.room())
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
    fn rooms_sort_by_their_last_visible_message_or_else_by_when_the_user_was_added() {
        let rooms = [
            ("empty", Ok(found(0, 0))),
            ("old", Ok(found(1, 9))),
            ("left", Ok(StepAnswer::NotMember)),
            ("hidden", Ok(found(9, 9))),
            ("new", Ok(found(7, 9))),
        ];
        assert_eq!(pages(&rooms, 2, 4), ["new empty", "hidden old"]);
    }

    #[test]
    fn a_page_ends_when_its_last_messages_are_too_large() {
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
