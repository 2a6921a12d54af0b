//! Endpoints that list, retrieve and erase rooms.

use axum::extract::State;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::StreamKey;
use ringpost_protocol::api::query::{Flag, Limit, UserPageQuery};
use ringpost_protocol::client::checked_room;
use ringpost_protocol::client::json::objects::Roster;
use ringpost_protocol::inspect::{Activity, RoomRange, RoomState, RoomSummary};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, IdempotencyHeader, Query, RoomPath};
use super::inspection::Missing;
use super::messages::Removed;
use crate::inspector::Survey;
use crate::response::{HandlerResult, json};
use crate::room_catalog::list_rooms_by_name;

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum RoomOrder {
    Busiest,
    Name,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ListQuery {
    /// Return only rooms whose names start with this prefix.
    #[param(max_length = 256, pattern = r"^[^\x00-\x1f\x7f-\x9f]*$")]
    prefix: Option<String>,
    /// `busiest`, the default, returns a single page of the rooms in memory. `name` pages through
    /// all rooms, including those that only the archive has, in the byte order of their names.
    #[param(inline)]
    order: Option<RoomOrder>,
    /// A pagination cursor for `order=name`. Pass the `next` value from the previous page.
    #[param(
        min_length = 1,
        max_length = 256,
        pattern = r"^[^\x00-\x1f\x7f-\x9f]*$"
    )]
    after: Option<String>,
    /// The maximum number of rooms to return.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000, default = 100)]
    limit: Option<Limit<1, 1000>>,
}

#[derive(Serialize, ToSchema)]
struct RoomPage {
    /// The rooms, in the requested order.
    #[schema(inline)]
    rooms: Vec<RoomSummary>,
    /// The total number of rooms that match the prefix. Absent with `order=name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<usize>,
    /// With `order=name`, the value of `after` for the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
    /// With `order=name`, set if rooms may be missing because a partition or the archive is
    /// unavailable. Request the same page again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    partial: bool,
    /// The nodes whose rooms are missing from the list.
    missing: Missing,
}

/// List rooms
///
/// Returns the cluster's busiest rooms, or a page of all rooms in name order. Each request scans
/// every stream in memory, so poll at most once per minute, and use large pages.
#[utoipa::path(
    get,
    path = "/v1/rooms",
    operation_id = "listRooms",
    params(ListQuery),
    responses(
        (status = 200, body = inline(RoomPage), description = "A page of rooms."),
    ),
)]
pub(super) async fn list_rooms(
    State(admin): AdminState,
    Query(query): Query<ListQuery>,
) -> HandlerResult {
    let prefix = query.prefix.unwrap_or_default();
    if !prefix.is_empty() {
        checked_room(&prefix)?;
    }
    let limit = u16::try_from(query.limit.map_or(100, Limit::get)).unwrap_or(u16::MAX);
    let after = query.after.as_deref().map(checked_room).transpose()?;
    if query.order == Some(RoomOrder::Name) {
        let range = RoomRange {
            prefix,
            after,
            before: None,
            limit,
        };
        let archive = admin.archive.as_deref();
        let page = list_rooms_by_name(&admin.router, &admin.inspector, archive, range).await;
        let last = page.rooms.last().filter(|_| page.more);
        return Ok(json(&RoomPage {
            next: last.map(|last| last.room.clone()),
            rooms: page.rooms,
            total: None,
            partial: page.is_partial,
            missing: Missing(page.missing),
        }));
    }
    if after.is_some() {
        let message = "`after` requires `order=name`";
        return Err(Rejection::new(ErrorCode::BadRequest, message).into());
    }
    let Survey { found, missing } = admin.inspector.rooms(&prefix, limit).await;
    Ok(json(&RoomPage {
        rooms: found.rooms,
        total: Some(found.total),
        next: None,
        partial: false,
        missing: Missing(missing),
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RoomQuery {
    /// Query all nodes, and include `owner`, `members`, `stored`, `per_minute`, `last_at`, `recent`
    /// and `missing` in the response.
    #[param(value_type = Option<bool>, default = false)]
    details: Option<Flag>,
}

/// A room and a page of the users who have joined it.
#[derive(Serialize, ToSchema)]
struct Room<'a> {
    #[serde(flatten)]
    #[schema(inline)]
    roster: Roster<'a>,
    #[serde(flatten)]
    #[schema(inline)]
    state: Option<RoomState>,
    /// Recent problems, oldest first: up to 25 session closes, 25 `offline` rejections and 25 other
    /// rejections. Only present with `details`.
    #[serde(skip_serializing_if = "Option::is_none")]
    recent: Option<Vec<Activity>>,
    /// The nodes that could not be queried. Only present with `details`.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<Missing>,
}

/// Retrieve a room
///
/// Returns the number of users who have joined a room on any node, and a page of their IDs.
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}",
    operation_id = "getRoom",
    params(RoomPath, UserPageQuery, RoomQuery),
    responses(
        (status = 200, body = Room, description = "The room, according to its owner."),
        (status = 503, description = "`unreachable`: the owner did not respond in time."),
    ),
)]
pub(super) async fn get_room(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    Query(page): Query<UserPageQuery>,
    Query(query): Query<RoomQuery>,
) -> HandlerResult {
    let page = admin
        .service
        .room(&room, page.after()?.as_ref(), page.limit())
        .await?;
    let mut reply = Room {
        roster: Roster::new(&room, &page),
        state: None,
        recent: None,
        missing: None,
    };
    if query.details == Some(Flag(true)) {
        let Survey { found, missing } =
            admin.inspector.subject(StreamKey::Room(room.clone())).await;
        reply.state = found.room.map(|summary| summary.state);
        reply.recent = Some(found.recent);
        reply.missing = Some(Missing(missing));
    }
    Ok(json(&reply))
}

/// Erase a room
///
/// Permanently removes a room's messages, data and members, and returns the number of messages
/// removed. Memberships end immediately, even for open sessions.
#[utoipa::path(
    delete,
    path = "/v1/rooms/{room}",
    operation_id = "eraseRoom",
    params(RoomPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed,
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
pub(super) async fn erase_room(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> HandlerResult {
    let count = admin.service.erase_room(&room, key.as_ref()).await?;
    Ok(json(&Removed::new(&StreamKey::Room(room), count)))
}
