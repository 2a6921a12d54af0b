//! Lists the members of a room and the rooms of a user, for backends and clients, on the node that was asked.
//!
//! A list of rooms takes three rounds: the user's index, a summary of each room without its last message, and the
//! summaries of one page with their last messages. So a page costs the same bytes whatever the other rooms hold.

use std::time::Duration;

use crate::error::{ErrorCode, Refusal};
use crate::id::{RoomName, UserId};
use crate::link::conversations::{RoomSummary, Step, StepAnswer, StepResult};
use crate::protocol::conversation::{
    Conversations, LAST_MESSAGES_BYTES, MemberPage, MembersQuery, RoomCursor, RoomsQuery,
};
use crate::router::Router;

/// Time after which a list names a room as unavailable although its partition is not known to wait for absent nodes. It outlasts
/// a failover, because the users of a dead node ask for their lists just then.
const SUMMARY_TIME: Duration = Duration::from_secs(5);

/// A page of rooms, and the work that it took.
pub(super) struct Listed {
    pub page: Conversations,
    /// Number of rooms whose owners were asked.
    pub asked: usize,
}

/// A room of the page, as the second round has found it.
#[derive(Debug)]
struct Chosen {
    place: RoomCursor,
    unread: u64,
    last_bytes: usize,
    shows_last: bool,
}

impl Router {
    /// Gives `done` a page of the members of a room, for a backend.
    pub fn list_members(
        &self,
        room: RoomName,
        query: MembersQuery,
        done: impl FnOnce(Result<MemberPage, Refusal>) + Send + 'static,
    ) {
        self.find_members(room, None, query, |_, page| done(page));
        self.run_jobs();
    }

    /// Gives `done` a page of the rooms of a user, for a backend.
    pub fn list_rooms(
        &self,
        user: UserId,
        query: RoomsQuery,
        done: impl FnOnce(Result<Conversations, Refusal>) + Send + 'static,
    ) {
        let done = |_: &Self, listed: Result<Listed, _>| done(listed.map(|it| it.page));
        self.find_conversations(user, query, |_, _| true, done);
        self.run_jobs();
    }

    /// Asks the owner of a room for a page of its members. An `asker` who is none of them is refused.
    pub(super) fn find_members(
        &self,
        room: RoomName,
        asker: Option<UserId>,
        query: MembersQuery,
        done: impl FnOnce(&Self, Result<MemberPage, Refusal>) + Send + 'static,
    ) {
        let step = Step::Members { room, asker, query };
        self.begin_step(step, self.round_deadline(), |router, result| {
            let page = match result {
                Ok(StepAnswer::Members(page)) => Ok(page),
                Ok(StepAnswer::NotMember) => Err(router.not_a_member()),
                _ => Err(Refusal::new(
                    ErrorCode::Unreachable,
                    "the room's node did not answer",
                )),
            };
            done(router, page);
        });
    }

    /// Counts and returns the refusal of a request that only a member may make.
    pub(super) fn not_a_member(&self) -> Refusal {
        self.counters.not_allowed.add();
        Refusal::new(ErrorCode::NotAllowed, "you are not a member of this room")
    }

    /// Finds a page of the rooms of a user. `shows_last` says for a room whether the asker may see its last message.
    pub(super) fn find_conversations(
        &self,
        user: UserId,
        query: RoomsQuery,
        shows_last: impl Fn(&Self, &RoomName) -> bool + Send + 'static,
        done: impl FnOnce(&Self, Result<Listed, Refusal>) + Send + 'static,
    ) {
        let index = Step::Rooms(user.clone());
        self.begin_step(index, self.round_deadline(), move |router, result| {
            let Ok(StepAnswer::Rooms(rooms)) = result else {
                let refusal =
                    Refusal::new(ErrorCode::Unreachable, "the user's node did not answer");
                return done(router, Err(refusal));
            };
            let steps = rooms.iter().map(|room| summary(room, &user, false));
            router.begin_round(
                steps.collect(),
                router.deadline_within(SUMMARY_TIME),
                move |router, results| {
                    let asked = rooms.len();
                    let summaries = rooms.into_iter().zip(results);
                    let (page, chosen) = choose(summaries, &query, |room| shows_last(router, room));
                    let steps = chosen
                        .iter()
                        .map(|it| summary(it.place.room(), &user, it.shows_last));
                    router.begin_round(
                        steps.collect(),
                        router.deadline_within(SUMMARY_TIME),
                        move |router, results| {
                            let page = fill(page, chosen.into_iter().zip(results));
                            (router.counters.rooms_unavailable)
                                .add_many(page.unavailable.len() as u64);
                            done(router, Ok(Listed { page, asked }));
                        },
                    );
                },
            );
        });
    }
}

fn summary(room: &RoomName, user: &UserId, wants_last: bool) -> Step {
    Step::Summary {
        room: room.clone(),
        user: user.clone(),
        wants_last,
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
fn choose(
    summaries: impl Iterator<Item = (RoomName, StepResult)>,
    query: &RoomsQuery,
    shows_last: impl Fn(&RoomName) -> bool,
) -> (Conversations, Vec<Chosen>) {
    let (mut page, mut chosen) = (Conversations::default(), Vec::new());
    for (room, result) in summaries {
        let Some(summary) = summary_in(result, &room, &mut page.unavailable) else {
            continue;
        };
        let shows_last = shows_last(&room);
        let place = RoomCursor::new(room, summary.recency.filter(|_| shows_last));
        if query.after.as_ref().is_some_and(|after| place <= *after) {
            page.unread = page.unread.saturating_add(summary.unread);
            continue;
        }
        chosen.push(Chosen {
            place,
            unread: summary.unread,
            last_bytes: if shows_last {
                summary.last_bytes as usize
            } else {
                0
            },
            shows_last,
        });
    }
    chosen.sort_unstable_by(|one, other| one.place.cmp(&other.place));
    let mut bytes = 0;
    let fitting = chosen.iter().take(query.limit as usize).take_while(|it| {
        let fits = bytes < LAST_MESSAGES_BYTES;
        bytes += it.last_bytes;
        fits
    });
    let later = chosen.split_off(fitting.count());
    page.unread = later
        .iter()
        .fold(page.unread, |sum, it| sum.saturating_add(it.unread));
    page.next = chosen
        .last()
        .filter(|_| !later.is_empty())
        .map(|it| it.place.clone());
    (page, chosen)
}

/// Adds the chosen rooms to a page, as they are now: a count and a last message must be true for the same position.
fn fill(
    mut page: Conversations,
    summaries: impl Iterator<Item = (Chosen, StepResult)>,
) -> Conversations {
    let mut rooms = Vec::new();
    for (chosen, result) in summaries {
        let room = chosen.place.room();
        if let Some(summary) = summary_in(result, room, &mut page.unavailable) {
            page.unread = page.unread.saturating_add(summary.unread);
            let recency = summary.recency.filter(|_| chosen.shows_last);
            let place = RoomCursor::new(room.clone(), recency);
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
    use super::*;
    use crate::error::Outcome;
    use crate::protocol::conversation::Recency;
    use crate::store::{Position, Rights};

    fn found(ts_ms: u64, last_bytes: u32) -> StepAnswer {
        StepAnswer::Summary(Box::new(RoomSummary {
            rights: Rights::ReadWrite,
            unread: 1,
            read: Position::START,
            top: Position::START,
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
            let (page, chosen) = choose(all.clone(), &query, |room| room.as_str() != "hidden");
            let again = chosen.into_iter().map(|it| {
                let (_, result) = all
                    .clone()
                    .find(|(room, _)| room == it.place.room())
                    .unwrap();
                (it, result)
            });
            let page = fill(page, again);
            assert_eq!((page.unread, page.unavailable.len()), (unread, 1));
            let names: Vec<_> = page.rooms.iter().map(|it| it.room.as_str()).collect();
            pages.push(names.join(" "));
            query.after = page.next;
            if query.after.is_none() {
                return pages;
            }
        }
    }

    #[test]
    fn pages_have_each_room_once_and_the_newest_first() {
        let rooms = [
            ("empty", Ok(found(0, 0))),
            ("old", Ok(found(1, 9))),
            ("left", Ok(StepAnswer::NotMember)),
            ("hidden", Ok(found(9, 9))),
            ("new", Ok(found(2, 9))),
        ];
        assert_eq!(pages(&rooms, 2, 4), ["new old", "empty hidden"]);
    }

    #[test]
    fn a_page_ends_when_its_last_messages_are_too_large() {
        let rooms = [("a", 3), ("b", 2), ("c", 1)].map(|(name, ts)| (name, Ok(found(ts, 300_000))));
        assert_eq!(pages(&rooms, 50, 3), ["a b", "c"]);
    }
}
