//! Endpoints for room membership. Its first member makes a room a conversation.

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

use super::extract::{AdminState, AsUser, Query, RoomPath, UserPath};
use crate::Impersonation;
use crate::request::check_content_type;
use crate::response::{HandlerResult, json};

/// List members
///
/// Returns a page of a room's members and their read positions, sorted bytewise by user ID. A page
/// ends early once its member data reaches about 512 KB.
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}/members",
    operation_id = "getMembers",
    params(RoomPath, UserPageQuery, AsUser),
    responses(
        (status = 200, body = MemberList, description = "A page of members."),
        (status = 429,
            description = "`rate_limited`: the node is handling too many membership requests."),
        (status = 503, description = "`unreachable`: the owner did not respond in time."),
    ),
)]
pub(super) async fn get_members(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    Query(page): Query<UserPageQuery>,
    Query(as_user): Query<AsUser>,
) -> HandlerResult {
    let after = page.after()?;
    let limit = page.limit();
    let query = MembersQuery { after, limit };
    let requester = as_user.user()?.map(Impersonation::requester);
    let members = admin.service.members_for(requester, &room, query).await?;
    Ok(json(&MemberList::new(&room, &members)))
}

/// The result of a bulk membership update.
#[derive(Serialize, ToSchema)]
struct MemberCount<'a> {
    /// The room name.
    room: &'a str,
    /// The number of members after the update.
    count: u64,
}

/// Update members
///
/// Adds and removes up to 1,000 users in total, as `addMember` and `removeMember` do for one user.
/// If any part of the update is rejected, the whole request is rejected.
#[utoipa::path(
    patch,
    path = "/v1/rooms/{room}/members",
    operation_id = "updateMembers",
    params(RoomPath),
    request_body = MemberUpdate,
    responses(
        (status = 200, body = MemberCount,
            description = "The update is stored, and has been applied to open sessions."),
        (status = 413,
            description = "`too_large`: the request exceeds 1,000 users, 1 KiB of data, \
                           `--max-room-members` or `--max-rooms-per-user`. Nothing was changed."),
        (status = 415, description = "`bad_request`: the `Content-Type` is not JSON."),
        (status = 429,
            description = "`rate_limited`: the node is handling too many membership requests. \
                           Nothing was changed."),
        (status = 503,
            description = "`unreachable`: the owner was unreachable, or too few replicas \
                           responded in time. Removals may still have taken effect, so retry the \
                           request."),
        (status = 504,
            description = "`unknown`: the change may have been applied. Retry the request."),
        (status = 507, description = "`inbox_full`: a node has reached its memory limit."),
    ),
)]
pub(super) async fn update_members(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    request: Request,
) -> HandlerResult {
    check_content_type(request.headers())?;
    let update = parse_member_update(&admin.read_body(request.into_body()).await?)?;
    let count = admin.service.update_members(&room, update).await?;
    let room = room.as_str();
    Ok(json(&MemberCount { room, count }))
}

/// The result of adding or removing a member.
#[derive(Serialize, ToSchema)]
struct Membership<'a> {
    /// The room name.
    room: &'a str,
    /// The user ID.
    user: &'a str,
    /// Whether the user is now a member.
    member: bool,
}

/// Add a member
///
/// Adds a user to a room. By default, a new member has `rw` permissions and can read the room's
/// whole history. A new member has no unread messages. Anonymous clients cannot be members.
///
/// If the user is already a member, this updates the options that you specify, and leaves the other
/// options and the read position unchanged.
#[utoipa::path(
    put,
    path = "/v1/rooms/{room}/members/{user}",
    operation_id = "addMember",
    params(RoomPath, UserPath),
    request_body = Option<MemberOptions>,
    responses(
        (status = 200, body = Membership,
            description = "The membership is stored, and has been applied to open sessions."),
        (status = 413,
            description = "`too_large`: the request exceeds 1 KiB of data, `--max-room-members` \
                           or `--max-rooms-per-user`. Nothing was changed."),
        (status = 415, description = "`bad_request`: the `Content-Type` is not JSON."),
        (status = 429,
            description = "`rate_limited`: the node is handling too many membership requests. \
                           Nothing was changed."),
        (status = 503,
            description = "`unreachable`: the owner was unreachable, or too few replicas \
                           responded in time. Retry the request."),
        (status = 504,
            description = "`unknown`: the change may have been applied. Retry the request."),
        (status = 507, description = "`inbox_full`: a node has reached its memory limit."),
    ),
)]
pub(super) async fn add_member(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    UserPath(user): UserPath,
    request: Request,
) -> HandlerResult {
    let (head, body) = request.into_parts();
    let body = admin.read_body(body).await?;
    if !body.is_empty() {
        check_content_type(&head.headers)?;
    }
    let update = MemberUpdate::new(vec![user.clone()], Vec::new(), parse_member_options(&body)?)?;
    admin.service.update_members(&room, update).await?;
    Ok(json(&Membership {
        room: room.as_str(),
        user: user.as_str(),
        member: true,
    }))
}

/// Remove a member
///
/// Removes a user from a room. The user receives no messages that the room accepts after this
/// request returns. The request succeeds even if the user is not a member.
#[utoipa::path(
    delete,
    path = "/v1/rooms/{room}/members/{user}",
    operation_id = "removeMember",
    params(RoomPath, UserPath),
    responses(
        (status = 200, body = Membership,
            description = "The removal is stored on `--min-replicas` nodes."),
        (status = 429,
            description = "`rate_limited`: the node is handling too many membership requests. \
                           Nothing was changed."),
        (status = 503,
            description = "`unreachable`: the owner was unreachable, or too few replicas \
                           responded in time. The removal may still have taken effect, so retry \
                           the request."),
        (status = 507, description = "`inbox_full`: a node has reached its memory limit."),
    ),
)]
pub(super) async fn remove_member(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    UserPath(user): UserPath,
) -> HandlerResult {
    let update = MemberUpdate::new(Vec::new(), vec![user.clone()], MemberOptions::default())?;
    admin.service.update_members(&room, update).await?;
    Ok(json(&Membership {
        room: room.as_str(),
        user: user.as_str(),
        member: false,
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RoomPageQuery {
    /// A pagination cursor. Pass the `next` value from the previous page.
    #[param(pattern = "^[A-Za-z0-9_-]+$")]
    after: Option<String>,
    /// The maximum number of rooms to return.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000, default = 50)]
    limit: Option<Limit<1, ENTRIES_MAX>>,
}

/// List a user's rooms
///
/// Returns a page of the rooms that a user is a member of, with their unread counts and last
/// messages.
///
/// The most recently active room comes first. Rooms are ordered by `last.ts`, or by `added_ts` if
/// they have no `last`. A page ends early once its last messages and data reach about 512 KB.
#[utoipa::path(
    get,
    path = "/v1/users/{user}/rooms",
    operation_id = "getUserRooms",
    params(UserPath, RoomPageQuery, AsUser),
    responses(
        (status = 200, body = RoomList, description = "A page of rooms."),
        (status = 429,
            description = "`rate_limited`: the node is handling too many membership requests."),
        (status = 503, description = "`unreachable`: the owner did not respond in time."),
    ),
)]
pub(super) async fn get_user_rooms(
    State(admin): AdminState,
    UserPath(user): UserPath,
    Query(page): Query<RoomPageQuery>,
    Query(as_user): Query<AsUser>,
) -> HandlerResult {
    let mut query = RoomsQuery::default();
    if let Some(after) = &page.after {
        query.after = Some(RoomCursor::parse(after).ok_or_else(|| bad(NOT_A_CURSOR))?);
    }
    query.limit = page.limit.map_or(query.limit, Limit::get);
    let reader = as_user.user()?;
    if let Some(reader) = &reader {
        admin.impersonation.require_same(reader, &user)?;
    }
    let requester = reader.map(Impersonation::requester);
    let rooms = admin
        .service
        .conversations_for(requester, &user, query)
        .await?;
    Ok(json(&RoomList::from(&rooms)))
}
