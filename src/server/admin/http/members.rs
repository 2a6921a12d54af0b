//! The calls about the members of rooms, which make a room a conversation.

use axum::extract::{Request, State};
use ringpost_protocol::api::bad;
use ringpost_protocol::api::query::{Limit, UserPageQuery};
use ringpost_protocol::client::conversation::{
    ENTRIES_MAX, MemberOptions, MemberUpdate, MembersQuery, NOT_A_CURSOR, RoomCursor, RoomsQuery,
};
use ringpost_protocol::client::json::conversations::{
    MemberList, RoomList, parse_member_options, parse_member_update,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, Query, RoomPath, UserPath};
use super::schemas;
use crate::admin::request::check_content_type;
use crate::admin::response::{Answer, json};

/// Returns the members of a room, with their read positions
///
/// They are sorted by the bytes of their ids. A page also ends when their data has about 512 KB.
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}/members",
    operation_id = "getMembers",
    params(RoomPath, UserPageQuery),
    responses(
        (status = 200, body = MemberList, description = "A page of the members"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members; nothing has changed"),
        (status = 503, description = "`unreachable`: the owner did not answer in time"),
    ),
)]
pub(super) async fn get_members(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    Query(page): Query<UserPageQuery>,
) -> Answer {
    let (after, limit) = (page.after()?, page.limit());
    let page = admin.service.members(&room, MembersQuery { after, limit });
    Ok(json(&MemberList::new(&room, &page.await?)))
}

#[derive(Serialize, ToSchema)]
struct MemberCount<'a> {
    room: &'a str,
    /// Number of members after the change.
    count: u64,
}

/// Adds and removes up to 1,000 members
///
/// The call is refused as a whole or not at all. Each user is treated as by `addMember` or `removeMember`.
#[utoipa::path(
    patch,
    path = "/v1/rooms/{room}/members",
    operation_id = "updateMembers",
    params(RoomPath),
    request_body = schemas::MemberUpdate,
    responses(
        (status = 200, body = MemberCount, description = "The change is stored, and open sessions have it"),
        (status = 413,
            description = "`too_large`: more than 1,000 users, over 1 KiB of data, or over --max-room-members or --max-rooms-per-user; nothing has \
                           changed"),
        (status = 415, description = "`bad_request`: the body is not JSON by its Content-Type"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members; nothing has changed"),
        (status = 503,
            description = "`unreachable`: an owner or enough copies did not answer in time. A removal may have happened all the \
                           same; repeat the call"),
        (status = 504, description = "`unknown`: the change may have happened; repeat the call"),
        (status = 507, description = "`inbox_full`: a node has no memory left"),
    ),
)]
pub(super) async fn update_members(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    request: Request,
) -> Answer {
    check_content_type(request.headers())?;
    let update = parse_member_update(&admin.read_body(request.into_body()).await?)?;
    let count = admin.service.update_members(&room, update).await?;
    let room = room.as_str();
    Ok(json(&MemberCount { room, count }))
}

#[derive(Serialize, ToSchema)]
struct Membership<'a> {
    room: &'a str,
    user: &'a str,
    member: bool,
}

/// Adds a member to a room
///
/// A user who is a member already gets these options, and keeps the read position.
#[utoipa::path(
    put,
    path = "/v1/rooms/{room}/members/{user}",
    operation_id = "addMember",
    params(RoomPath, UserPath),
    request_body = Option<schemas::MemberOptions>,
    responses(
        (status = 200, body = Membership, description = "The membership is stored, and open sessions have it"),
        (status = 413, description = "`too_large`: over 1 KiB of data, --max-room-members or --max-rooms-per-user; nothing has changed"),
        (status = 415, description = "`bad_request`: the body is not JSON by its Content-Type"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members; nothing has changed"),
        (status = 503, description = "`unreachable`: an owner or enough copies did not answer in time; repeat the call"),
        (status = 504, description = "`unknown`: the change may have happened; repeat the call"),
        (status = 507, description = "`inbox_full`: a node has no memory left"),
    ),
)]
pub(super) async fn add_member(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    UserPath(user): UserPath,
    request: Request,
) -> Answer {
    let (head, body) = request.into_parts();
    let body = admin.read_body(body).await?;
    if !body.is_empty() {
        check_content_type(&head.headers)?;
    }
    let update = MemberUpdate::new(vec![user.clone()], Vec::new(), parse_member_options(&body)?)?;
    admin.service.update_members(&room, update).await?;
    let (room, user, member) = (room.as_str(), user.as_str(), true);
    Ok(json(&Membership { room, user, member }))
}

/// Removes a member from a room
///
/// No message that is accepted after the answer reaches the user. The user need not be a member.
#[utoipa::path(
    delete,
    path = "/v1/rooms/{room}/members/{user}",
    operation_id = "removeMember",
    params(RoomPath, UserPath),
    responses(
        (status = 200, body = Membership, description = "The removal is stored on --min-copies nodes"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members; nothing has changed"),
        (status = 503,
            description = "`unreachable`: an owner or enough copies did not answer in time. A removal may have happened all the \
                           same; repeat the call"),
        (status = 507, description = "`inbox_full`: a node has no memory left"),
    ),
)]
pub(super) async fn remove_member(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    UserPath(user): UserPath,
) -> Answer {
    let update = MemberUpdate::new(Vec::new(), vec![user.clone()], MemberOptions::default())?;
    admin.service.update_members(&room, update).await?;
    let (room, user, member) = (room.as_str(), user.as_str(), false);
    Ok(json(&Membership { room, user, member }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RoomPageQuery {
    /// The `next` of the previous page.
    #[param(pattern = "^[A-Za-z0-9_-]+$")]
    after: Option<String>,
    /// Return at most this many rooms.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000, default = 50)]
    limit: Option<Limit<1, ENTRIES_MAX>>,
}

/// Returns the rooms of which a user is a member, the most recent first
///
/// Rooms are ordered by `last.ts`, or by `added_ts` if they have no `last`.
/// A page also ends when its last messages and its data have about 512 KB.
#[utoipa::path(
    get,
    path = "/v1/users/{user}/rooms",
    operation_id = "getUserRooms",
    params(UserPath, RoomPageQuery),
    responses(
        (status = 200, body = RoomList, description = "A page of the rooms"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members; nothing has changed"),
        (status = 503, description = "`unreachable`: the owner did not answer in time"),
    ),
)]
pub(super) async fn get_user_rooms(
    State(admin): AdminState,
    UserPath(user): UserPath,
    Query(page): Query<RoomPageQuery>,
) -> Answer {
    let mut query = RoomsQuery::default();
    if let Some(after) = &page.after {
        query.after = Some(RoomCursor::parse(after).ok_or_else(|| bad(NOT_A_CURSOR))?);
    }
    query.limit = page.limit.map_or(query.limit, Limit::get);
    let rooms = admin.service.conversations(&user, query).await?;
    Ok(json(&RoomList::from(&rooms)))
}
