//! Workflows that activate passive rooms for a session.
//!
//! A session does not know its user's passive rooms. It learns of one when the room is activated,
//! from the same announcement as for a new membership. These workflows therefore only choose rooms
//! and activate them. They give up at the request timeout, because any later activation has the
//! same effect.

use std::collections::BTreeSet;

use ringpost_chat::ListSelection;
use ringpost_chat::features::activation::ActivateRoom;
use ringpost_chat::features::passive_list::ListUserRooms;
use ringpost_chat::features::summary::{Summarize, Summary};
use ringpost_common::id::{RoomName, UserId};
use ringpost_protocol::client::conversation::RoomCursor;

use super::calls::{SHORT_TIMEOUT, deadline_within};
use super::workflow::{Round, Workflow};
use crate::subsystem::{Caller, Context};

/// Number of a user's most recent rooms that a workflow considers.
const RECENT_ROOMS: u32 = 100;

/// Activates those of `rooms` that are passive, and that `user` is a member of. `done` is called
/// once their members' sessions listen to them, or that has failed. A request is waiting for it, so
/// an outage is not retried.
pub fn activate(user: UserId, rooms: Vec<RoomName>, done: Caller<()>) -> Workflow {
    Workflow::new(move |ctx| Some(activation(ctx, &user, rooms, done).fail_fast()))
}

/// Activates a user's most recent rooms, and those of the `named` rooms that the user is a member
/// of. This is for a protocol without room lists, whose clients see only their subscriptions.
pub fn activate_recent(user: UserId, named: Vec<RoomName>, done: Caller<()>) -> Workflow {
    Workflow::new(move |ctx| {
        let named = (!named.is_empty()).then_some(ListSelection::Named(named));
        let lists = [first_page()].into_iter().chain(named);
        let lists = lists.map(|selection| ListUserRooms {
            user: user.clone(),
            selection,
            is_brief: true,
        });
        let lists: Vec<_> = lists.collect();
        let round = Round::all(lists, ctx.deadline(), move |ctx, lists| {
            let mut lists = lists.into_iter().map(Result::unwrap_or_default);
            let page = lists.next().unwrap_or_default();
            let named = lists.flat_map(|list| list.passive).map(|(room, _)| room);
            let mut rooms: BTreeSet<_> = named.collect();
            // Active rooms count toward the limit. Otherwise, each connection would activate the
            // next hundred.
            let is_contested = !page.passive.is_empty()
                && page.passive.len() + page.active.len() > RECENT_ROOMS as usize;
            let active = if is_contested {
                page.active
            } else {
                Vec::new()
            };
            let summarize = |room: &RoomName| Summarize {
                room: room.clone(),
                user: user.clone(),
                wants_last: false,
                wants_data: false,
            };
            let commands: Vec<_> = active.iter().map(summarize).collect();
            let deadline = deadline_within(ctx, SHORT_TIMEOUT);
            let round = Round::all(commands, deadline, move |ctx, summaries| {
                let active = active.into_iter().zip(summaries);
                let active = active.filter_map(|(room, summary)| Some((room, summary.ok()?)));
                rooms.extend(recent_passive(active, page.passive));
                Some(activation(ctx, &user, rooms, done))
            });
            Some(round.fail_fast())
        });
        Some(round.fail_fast())
    })
}

/// Selects a user's most recent passive rooms.
pub(super) fn first_page() -> ListSelection {
    ListSelection::Page {
        after: None,
        limit: RECENT_ROOMS,
    }
}

fn activation(
    ctx: &Context<'_>,
    user: &UserId,
    rooms: impl IntoIterator<Item = RoomName>,
    done: Caller<()>,
) -> Round {
    let commands = rooms.into_iter().map(|room| ActivateRoom {
        room,
        member: Some(user.clone()),
    });
    Round::all(commands, ctx.deadline(), |_, _| {
        done.respond(());
        None
    })
}

/// Returns the passive rooms that are among the [`RECENT_ROOMS`] most recent of all rooms.
fn recent_passive(
    active: impl Iterator<Item = (RoomName, Summary)>,
    passive: Vec<(RoomName, Summary)>,
) -> impl Iterator<Item = RoomName> {
    let cursor = |(room, summary): (RoomName, Summary)| {
        RoomCursor::new(room, summary.recency.unwrap_or(summary.since.into()))
    };
    let mut all: Vec<_> = active.map(|room| (cursor(room), false)).collect();
    all.extend(passive.into_iter().map(|room| (cursor(room), true)));
    all.sort_unstable();
    all.truncate(RECENT_ROOMS as usize);
    all.into_iter()
        .filter(|(_, is_passive)| *is_passive)
        .map(|(cursor, _)| cursor.room().clone())
}
