//! Assembles one page of a user's room list from the responses of the rooms' owners, and from the
//! archive.
//!
//! The first page takes three rounds:
//!
//! 1. Ask the user's owner for the names of the active rooms, and for one page of passive rooms.
//! 2. Fetch a summary of every active room, without its last message or data, and sort the rooms.
//! 3. Fetch those fields for the active rooms on the requested page only.
//!
//! The bytes transferred for a page are therefore independent of what the other rooms contain. No
//! command is sent to a passive room, because that would activate it.
//!
//! A later page continues with the [order](recent) that an earlier one has left, and asks only about
//! its own rooms. Without one, it starts with a *survey*, whose first round returns thousands of
//! passive rooms without their content. A [comparison](tags) surveys all of them.

mod order;
mod recent;
mod tags;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use ringpost_chat::features::passive_list::{ListUserRooms, UserRooms};
use ringpost_chat::features::summary::Summarize;
use ringpost_chat::{ListKey, ListSelection};
use ringpost_common::id::{RoomName, UserId};
use ringpost_protocol::client::conversation::{
    Conversations, RoomCursor, RoomSelection, RoomsQuery,
};

use self::order::{Content, Found, Order};
use self::recent::NextPage;
pub use self::recent::RecentOrders;
use super::calls::{Done, Requester, complete, deadline_within, unreachable_error};
use super::workflow::{Round, Workflow};
use crate::auth::access::Action;
use crate::subsystem::Context;

/// Timeout after which a room list reports a room as unavailable, even though its partition is not
/// known to be. It is longer than a failover, because that is exactly when a dead node's users
/// request their lists.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of passive rooms per query of a survey. They take about 1 MB.
const SURVEYED_ROOMS: u32 = 4000;

/// Lists a user's rooms. A client sees a room's last message only if the access rules allow it. For
/// a backend, `requester` is `None`.
pub fn list_rooms(
    user: UserId,
    selection: RoomSelection,
    requester: Option<Requester>,
    orders: &RecentOrders,
    done: Done<Conversations>,
) -> Workflow {
    list_for_listener(user, selection, requester, orders, Box::new(|_| true), done)
}

/// Returns whether the requesting session receives an active room's messages.
type IsListening = Box<dyn Fn(&RoomName) -> bool + Send + Sync>;

/// Like [`list_rooms`], for a session.
pub(super) fn list_for_listener(
    user: UserId,
    selection: RoomSelection,
    requester: Option<Requester>,
    orders: &RecentOrders,
    is_listening: IsListening,
    done: Done<Conversations>,
) -> Workflow {
    let list = RoomList {
        user,
        selection,
        requester,
        orders: orders.clone(),
        is_listening,
        done,
    };
    Workflow::new(|ctx| Some(list.start(ctx)))
}

struct RoomList {
    user: UserId,
    selection: RoomSelection,
    requester: Option<Requester>,
    orders: RecentOrders,
    is_listening: IsListening,
    done: Done<Conversations>,
}

/// How much the first round has read about the passive rooms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detail {
    /// Everything that a page shows.
    Content,
    /// Only what it takes to sort and compare them.
    Survey,
}

impl RoomList {
    fn start(self, ctx: &Context<'_>) -> Round {
        let RoomsQuery { after, limit } = match &self.selection {
            RoomSelection::Named(rooms) => {
                let rooms = rooms.clone();
                return self.find_named(ctx, rooms);
            }
            RoomSelection::Changed { .. } => return self.survey_all(ctx, None, Found::default()),
            RoomSelection::Page(query) => query.clone(),
        };
        let recent = after.clone().and_then(|after| self.next_page(ctx, after));
        let recent = recent.and_then(|page| self.orders.take(&page, ctx.now));
        if let Some((order, sorted_at)) = recent.filter(|(order, _)| order.covers(limit as usize)) {
            return self.take_page(ctx, order, sorted_at, None);
        }
        // The archive sorts rooms by their last message. A room whose last message is hidden sorts
        // by the start of the membership instead, so it may belong on any page.
        if self.may_hide_last(ctx) {
            return self.survey_all(ctx, None, Found::default());
        }
        let (detail, limit) = match after {
            None => (Detail::Content, limit),
            Some(_) => (Detail::Survey, SURVEYED_ROOMS),
        };
        let after = after.map(ListKey::from);
        let selection = ListSelection::Page { after, limit };
        self.ask_user_owner(ctx, selection, detail, move |list, ctx, rooms| {
            list.summarize(ctx, Found::part(rooms), detail)
        })
    }

    /// Returns the first round for a selection by name.
    fn find_named(self, ctx: &Context<'_>, mut named: Vec<RoomName>) -> Round {
        if !ctx.has_archive() {
            return self.summarize(ctx, Found::active(named), Detail::Content);
        }
        let selection = ListSelection::Named(named.clone());
        self.ask_user_owner(ctx, selection, Detail::Content, |list, ctx, rooms| {
            let mut found = Found::default();
            found.add(rooms);
            // The archive's size limit has cut off some of the remaining rooms.
            if found.end.take().is_some() {
                named.retain(|room| !found.has(room));
                found.rest.unavailable = named;
            }
            list.summarize(ctx, found, Detail::Content)
        })
    }

    /// Repeats the first round until it has found all passive rooms after `after`.
    fn survey_all(self, ctx: &Context<'_>, after: Option<ListKey>, mut found: Found) -> Round {
        let limit = SURVEYED_ROOMS;
        let selection = ListSelection::Page { after, limit };
        self.ask_user_owner(ctx, selection, Detail::Survey, |list, ctx, rooms| {
            found.add(rooms);
            match found.end.take() {
                Some(end) => list.survey_all(ctx, Some(end.into()), found),
                None => list.summarize(ctx, found, Detail::Survey),
            }
        })
    }

    fn ask_user_owner(
        self,
        ctx: &Context<'_>,
        selection: ListSelection,
        detail: Detail,
        then: impl FnOnce(Self, &Context<'_>, UserRooms) -> Round + Send + Sync + 'static,
    ) -> Round {
        let command = ListUserRooms {
            user: self.user.clone(),
            selection,
            is_brief: detail == Detail::Survey,
        };
        let round = Round::one(command, ctx.deadline(), |ctx, rooms| {
            match (rooms, &self.selection) {
                (Ok(rooms), _) => Some(then(self, ctx, rooms)),
                (Err(_), RoomSelection::Named(rooms)) => {
                    let found = Found::active(rooms.clone());
                    Some(self.summarize(ctx, found, Detail::Content))
                }
                (Err(_), _) => complete(
                    self.done,
                    Err(unreachable_error("the user's node did not respond")),
                ),
            }
        });
        round.fail_fast()
    }

    /// Returns the second round, which fetches the counts and sort keys of the active rooms.
    fn summarize(self, ctx: &Context<'_>, found: Found, detail: Detail) -> Round {
        let summarize = |room: &RoomName| Summarize {
            room: room.clone(),
            user: self.user.clone(),
            wants_last: false,
            wants_data: false,
        };
        let commands: Vec<_> = found.active.iter().map(summarize).collect();
        // A message that falls between a summary and a later subscription would be in neither.
        let mut unconfirmed = BTreeSet::new();
        if let RoomSelection::Changed { .. } = self.selection {
            let rooms = found.active.iter();
            unconfirmed.extend(rooms.filter(|room| !(self.is_listening)(room)).cloned());
        }
        let sorted_at = ctx.now;
        let deadline = deadline_within(ctx, SUMMARY_TIMEOUT);
        let round = Round::all(commands, deadline, move |ctx, summaries| {
            // The tag from an owner that runs 0.6 does not cover the room's data.
            for (room, summary) in found.active.iter().zip(&summaries) {
                if summary.as_ref().is_ok_and(|it| it.data_digest == 0) {
                    unconfirmed.insert(room.clone());
                }
            }
            let shows_last = |room: &RoomName| self.shows_last(ctx, room);
            let order = Order::new(&found, summaries, self.after(), shows_last);
            match &self.selection {
                RoomSelection::Named(_) => {
                    let (page, chosen) = order.take_all();
                    return Some(self.fill(ctx, page, chosen, found));
                }
                RoomSelection::Changed { sums, .. } => {
                    if let Some(reply) = compare(&order, sums, &unconfirmed) {
                        return complete(self.done, Ok(reply));
                    }
                }
                RoomSelection::Page(_) => {}
            }
            let found = (detail == Detail::Content).then_some(found);
            Some(self.take_page(ctx, order, sorted_at, found))
        });
        round.fail_fast()
    }

    /// Takes a page from an order, and keeps the rest for the next page. `found` is set if it has
    /// the content of the passive rooms.
    fn take_page(
        self,
        ctx: &Context<'_>,
        mut order: Order,
        sorted_at: Duration,
        found: Option<Found>,
    ) -> Round {
        let (page, chosen) = order.take(self.selection.limit());
        if let Some(next) = page.next.clone().and_then(|it| self.next_page(ctx, it)) {
            self.orders.put(next, order, sorted_at, ctx.now);
        }
        match found {
            Some(found) => self.fill(ctx, page, chosen, found),
            None if ctx.has_archive() => self.locate(ctx, page, chosen, Found::default()),
            None => self.fill(ctx, page, chosen.clone(), Found::active(chosen)),
        }
    }

    /// Finds out which of the chosen rooms are active now, and reads the others. The archive's size
    /// limit can make that take several rounds.
    fn locate(
        self,
        ctx: &Context<'_>,
        mut page: Conversations,
        chosen: Vec<RoomName>,
        mut found: Found,
    ) -> Round {
        let missing = chosen.iter().filter(|room| !found.has(room));
        let selection = ListSelection::Named(missing.cloned().collect());
        self.ask_user_owner(ctx, selection, Detail::Content, |list, ctx, rooms| {
            found.add(rooms);
            if found.end.is_some() {
                return list.locate(ctx, page, chosen, found);
            }
            page.is_partial |= found.rest.is_partial;
            list.fill(ctx, page, chosen, found)
        })
    }

    /// Returns the third round, which fetches the active rooms on the page in full. A chosen room
    /// that has not been found is one that the user has left.
    fn fill(
        self,
        ctx: &Context<'_>,
        page: Conversations,
        chosen: Vec<RoomName>,
        mut found: Found,
    ) -> Round {
        let (active, others): (Vec<_>, Vec<_>) = chosen
            .into_iter()
            .partition(|room| found.active.contains(room));
        let summarize = |room: &RoomName| Summarize {
            room: room.clone(),
            user: self.user.clone(),
            wants_last: true,
            wants_data: true,
        };
        let commands: Vec<_> = active.iter().map(summarize).collect();
        let deadline = deadline_within(ctx, SUMMARY_TIMEOUT);
        let round = Round::all(commands, deadline, move |ctx, summaries| {
            let content = |room: RoomName, summary, is_passive| Content {
                shows_last: self.shows_last(ctx, &room),
                room,
                summary,
                is_passive,
            };
            let active = active.into_iter().zip(summaries);
            let active = active.map(|(room, summary)| content(room, summary, false));
            let passive = others
                .iter()
                .filter_map(|it| found.passive.remove_entry(it));
            let passive = passive.map(|(room, summary)| content(room, Ok(summary), true));
            let is_for_client = self.requester.is_some();
            let page = order::fill(page, active.chain(passive), self.after(), is_for_client);
            ctx.counters
                .rooms_unavailable
                .inc_by(page.unavailable.len() as u64);
            complete(self.done, Ok(page))
        });
        round.fail_fast()
    }

    fn after(&self) -> Option<&RoomCursor> {
        match &self.selection {
            RoomSelection::Page(query) => query.after.as_ref(),
            RoomSelection::Named(_) | RoomSelection::Changed { .. } => None,
        }
    }

    /// Returns the key of the order that continues this list, or `None` if the order depends on the
    /// claims of a requester without a session, and so cannot be shared.
    fn next_page(&self, ctx: &Context<'_>, after: RoomCursor) -> Option<NextPage> {
        let session = self.requester.as_ref().and_then(|it| it.session);
        (session.is_some() || !self.may_hide_last(ctx)).then(|| NextPage {
            user: self.user.clone(),
            session,
            after,
        })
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

/// Returns the reply to a comparison, or `None` if the client has to read the pages instead. The
/// `unconfirmed` rooms are reported as unavailable, so that it requests them by name.
fn compare(order: &Order, sums: &[u64], unconfirmed: &BTreeSet<RoomName>) -> Option<Conversations> {
    if order.totals.is_partial {
        return None;
    }
    let rooms = order.rooms.iter().map(|it| (it.cursor.room(), it.tag));
    let is_unconfirmed = |(room, _): &(&RoomName, u64)| unconfirmed.contains(*room);
    let mut reply = order.totals.clone();
    let confirmed = rooms.clone().filter(|room| !is_unconfirmed(room));
    reply.difference = Some(tags::compare(confirmed, sums)?);
    let unconfirmed = rooms.filter(is_unconfirmed).map(|(room, _)| room.clone());
    reply.unavailable.extend(unconfirmed);
    reply.unavailable.sort_unstable();
    Some(reply)
}
