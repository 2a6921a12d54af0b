//! The calls that list, look up and erase rooms.

use axum::extract::State;
use ringpost_base::id::StreamKey;
use ringpost_protocol::api::query::{Flag, Limit, UserPageQuery};
use ringpost_protocol::api::room_name;
use ringpost_protocol::client::json::objects::Roster;
use ringpost_protocol::inspect::{Activity, RoomState, RoomSummary};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, IdempotencyHeader, Query, RoomPath};
use super::inspection::Missing;
use super::messages::Removed;
use crate::admin::response::{Answer, json};
use crate::service::Survey;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RankingQuery {
    /// The beginning of their names.
    #[param(max_length = 256, pattern = r"^[^\x00-\x1f\x7f-\x9f]*$")]
    prefix: Option<String>,
    /// Return at most this many rooms.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000, default = 100)]
    limit: Option<Limit<1, 1000>>,
}

#[derive(Serialize, ToSchema)]
struct Ranking {
    #[schema(inline)]
    rooms: Vec<RoomSummary>,
    /// The number of all rooms with this prefix.
    total: usize,
    missing: Missing,
}

/// Lists the rooms of the cluster, the busiest first
#[utoipa::path(
    get,
    path = "/v1/rooms",
    operation_id = "listRooms",
    params(RankingQuery),
    responses((status = 200, body = inline(Ranking), description = "The rooms")),
)]
pub(super) async fn list_rooms(
    State(admin): AdminState,
    Query(query): Query<RankingQuery>,
) -> Answer {
    let prefix = query.prefix.unwrap_or_default();
    if !prefix.is_empty() {
        room_name(&prefix)?;
    }
    let limit = u16::try_from(query.limit.map_or(100, Limit::get)).unwrap_or(u16::MAX);
    let Survey { found, missing } = admin.inspector.rooms(&prefix, limit).await;
    Ok(json(&Ranking {
        rooms: found.rooms,
        total: found.total,
        missing: Missing(missing),
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RoomQuery {
    /// Ask all nodes, and add `owner`, `members`, `stored`, `per_minute`, `last_at`, `recent` and `missing`.
    #[param(value_type = Option<bool>, default = false)]
    details: Option<Flag>,
}

#[derive(Serialize, ToSchema)]
struct Room<'a> {
    #[serde(flatten)]
    #[schema(inline)]
    roster: Roster<'a>,
    #[serde(flatten)]
    #[schema(inline)]
    state: Option<RoomState>,
    /// With `details`: the last 25 closes, 25 refusals with `offline` and 25 other refusals, the oldest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    recent: Option<Vec<Activity>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<Missing>,
}

/// Returns the users in a room, on all nodes
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}",
    operation_id = "getRoom",
    params(RoomPath, UserPageQuery, RoomQuery),
    responses(
        (status = 200, body = Room, description = "The users who have joined the room, as its owner knows them"),
        (status = 503, description = "`unreachable`: the room's owner did not answer in time"),
    ),
)]
pub(super) async fn get_room(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    Query(page): Query<UserPageQuery>,
    Query(query): Query<RoomQuery>,
) -> Answer {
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

/// Erases the messages and the members of a room
///
/// The memberships end at once, also for open sessions.
#[utoipa::path(
    delete,
    path = "/v1/rooms/{room}",
    operation_id = "eraseRoom",
    params(RoomPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed, description = "The removal is stored on --min-copies nodes"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members; nothing has changed"),
        (status = 503,
            description = "`unreachable`: an owner or enough copies did not answer in time. A removal may have happened all the \
                           same; repeat the call"),
        (status = 507, description = "`inbox_full`: a node has no memory left"),
    ),
)]
pub(super) async fn erase_room(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> Answer {
    let count = admin.service.erase_room(&room, key.as_ref()).await?;
    Ok(json(&Removed::new(&StreamKey::Room(room), count)))
}
