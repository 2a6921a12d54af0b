//! Builds workflows from client requests. A workflow counts against the session's limit on
//! outstanding pages, which bounds their number.

use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::Position;
use ringpost_chat::features::members::{MemberPage, MembersQuery};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::client::conversation::{Conversations, RoomSelection, RoomsQuery};
use ringpost_protocol::client::{Receipt, Reply, RequestId};

use super::calls::{Done, Requester};
use super::lists::RecentOrders;
use super::workflow::Workflow;
use super::{calls, lists};
use crate::limits::work;
use crate::subsystem::{Caller, OpenRequest, SessionHandle, Subscriptions};

/// Largest room, in members, for which a client may ask which members are online.
const PRESENCE_MEMBERS_MAX: u32 = 100;

/// Reserves CPU budget for [`rooms`], and returns the delay until the request may run. A session
/// makes no other reservation while it waits, so the delay is bounded by the user's session count.
///
/// `active_max` is the most active rooms that a user can have. Only those cost a request to their
/// owner, but a session also keeps listening to its rooms after their passivation.
pub fn book_rooms(
    session: &impl SessionHandle,
    selection: &RoomSelection,
    active_max: usize,
    orders: &RecentOrders,
) -> Duration {
    let estimate = estimate_list(session, selection, active_max, orders);
    let wait = session.book(estimate, Duration::MAX);
    wait.unwrap_or_default()
}

/// Builds the workflow that lists a client's rooms. See [`book_rooms`] for `active_max`.
pub fn rooms<S: SessionHandle>(
    session: &Arc<S>,
    id: &str,
    selection: RoomSelection,
    has_tags: bool,
    active_max: usize,
    orders: &RecentOrders,
) -> Workflow {
    let estimate = estimate_list(&**session, &selection, active_max, orders);
    let request = OpenRequest::begin(session, id, estimate);
    let respond = move |page: Result<Conversations, Rejection>| {
        let mut page = match page {
            Ok(page) => page,
            Err(rejection) => return request.fail(rejection),
        };
        for conversation in &mut page.rooms {
            let start = request.session.member_start(&conversation.room);
            conversation.start = start.or(conversation.start);
            conversation.tag.take_if(|_| !has_tags);
        }
        let id = request.id.clone();
        request.respond(Reply::Rooms { id, page });
    };
    let listener = Arc::clone(session);
    lists::list_for_listener(
        session.user().clone(),
        selection,
        Some(requester(&**session)),
        orders,
        Box::new(move |room| listener.member_start(room).is_some()),
        Caller::new(respond),
    )
}

/// Builds the workflow that lists a room's members for a client.
pub fn members<S: SessionHandle>(
    session: &Arc<S>,
    id: &str,
    room: RoomName,
    query: MembersQuery,
) -> Workflow {
    let estimate = work::read_cost(query.limit as usize, 0);
    let queried = room.clone();
    let done = respond(session, id, estimate, |id, page| Reply::Members {
        id,
        room,
        page,
    });
    calls::list_members(queried, query, Some(requester(&**session)), done)
}

/// Builds the workflow that looks up the members whose presence a client has requested. It is rejected
/// in the same cases as [`members`].
pub fn members_for_presence(
    session: &impl SessionHandle,
    room: RoomName,
    done: impl FnOnce(Result<Vec<UserId>, Rejection>) + Send + Sync + 'static,
) -> Workflow {
    let query = MembersQuery {
        after: None,
        limit: PRESENCE_MEMBERS_MAX,
    };
    let users = |page: MemberPage| {
        if page.more {
            let message = format!("the room has more than {PRESENCE_MEMBERS_MAX} members");
            return Err(Rejection::new(ErrorCode::TooLarge, message));
        }
        Ok(page.members.into_iter().map(|member| member.user).collect())
    };
    let respond = move |page: Result<MemberPage, Rejection>| done(page.and_then(users));
    calls::list_members(room, query, Some(requester(session)), Caller::new(respond))
}

/// Builds the workflow that moves a client's read position in a room. The receipt is sent once the
/// position is committed.
pub fn mark_read<S: SessionHandle>(
    session: &Arc<S>,
    id: &str,
    room: RoomName,
    position: Option<Position>,
) -> Workflow {
    let request = OpenRequest::begin(session, id, 0);
    let stream = StreamKey::Room(room.clone());
    let respond = move |replicas: Result<u8, Rejection>| match replicas {
        Ok(replicas) => {
            request.session.record_ack(&stream, position);
            let ids = [request.id.clone()].into();
            let receipt = Receipt::Accepted {
                replicas,
                duplicate: false,
            };
            request.session.send_reply(Reply::Receipts { ids, receipt });
            request.end();
        }
        Err(rejection) => request.fail(rejection),
    };
    calls::mark_read(room, position, requester(&**session), Caller::new(respond))
}

/// Opens the client request `id`, and returns the callback that completes it with an error or with
/// what `reply` builds from the result.
///
/// `estimate_us` is the expected CPU time. It is reserved from the user's budget until the actual
/// time has been measured, and can be 0 for a cheap request.
pub fn respond<S: SessionHandle, T>(
    session: &Arc<S>,
    id: &str,
    estimate_us: u32,
    reply: impl FnOnce(RequestId, T) -> Reply + Send + Sync + 'static,
) -> Done<T> {
    let request = OpenRequest::begin(session, id, estimate_us);
    Caller::new(move |result| match result {
        Ok(value) => {
            let reply = reply(request.id.clone(), value);
            request.respond(reply);
        }
        Err(rejection) => request.fail(rejection),
    })
}

fn requester(session: &impl SessionHandle) -> Requester {
    Requester {
        user: session.user().clone(),
        claims: session.claims(),
        session: Some(session.id()),
    }
}

/// Estimates the cost of a room list from the number of rooms involved.
fn estimate_list(
    session: &impl SessionHandle,
    selection: &RoomSelection,
    active_max: usize,
    orders: &RecentOrders,
) -> u32 {
    let active = active_max.min(session.subscriptions(Subscriptions::member_room_count));
    work::room_list_cost(match selection {
        RoomSelection::Page(RoomsQuery {
            after: Some(after), ..
        }) if orders.has(session.user(), session.id(), after) => active.min(selection.limit()),
        RoomSelection::Page(_) | RoomSelection::Changed { .. } => active,
        RoomSelection::Named(rooms) => rooms.len(),
    })
}
