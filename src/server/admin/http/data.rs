//! The calls about the data of a room, and about the settings of a member.

use axum::extract::{Request, State};
use ringpost_protocol::client::json::conversations::{parse_data, parse_prefs_patch};
use ringpost_protocol::client::json::objects::{CheckedJson, PrefsFields};
use ringpost_protocol::client::json::schemas::Data;
use serde::Serialize;
use utoipa::ToSchema;

use super::extract::{AdminState, IdempotencyHeader, RoomPath, UserPath};
use super::schemas;
use crate::admin::request::check_content_type;
use crate::admin::response::{Answer, json};

#[derive(Serialize, ToSchema)]
struct RoomData<'a> {
    room: &'a str,
    #[schema(value_type = Data)]
    data: CheckedJson<'a>,
}

/// Returns the data of a room
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}/data",
    operation_id = "getRoomData",
    params(RoomPath),
    responses(
        (status = 200, body = RoomData, description = "The data"),
        (status = 404, description = "`not_found`: the room has no members"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members"),
        (status = 503, description = "`unreachable`: the owner did not answer in time"),
    ),
)]
pub(super) async fn get_room_data(State(admin): AdminState, RoomPath(room): RoomPath) -> Answer {
    let data = admin.service.room_data(&room).await?;
    let (room, data) = (room.as_str(), CheckedJson(data.as_str()));
    Ok(json(&RoomData { room, data }))
}

/// Changes the data of a room, such as its title
///
/// Each key of the body replaces the old one, and `null` removes it. The members get the event `room`.
#[utoipa::path(
    patch,
    path = "/v1/rooms/{room}/data",
    operation_id = "patchRoomData",
    params(RoomPath, IdempotencyHeader),
    request_body = Data,
    responses(
        (status = 200, body = RoomData, description = "The change is stored. The answer has all the data"),
        (status = 404, description = "`not_found`: the room has no members"),
        (status = 413, description = "`too_large`: the data would have more than 8 KiB; nothing has changed"),
        (status = 415, description = "`bad_request`: the body is not JSON by its Content-Type"),
        (status = 429, description = "`rate_limited`: the node has too much work; repeat the call"),
        (status = 503, description = "`unreachable`: the owner or enough copies did not answer in time; repeat the call"),
        (status = 504, description = "`unknown`: the change may have happened; repeat the call"),
        (status = 507, description = "`inbox_full`: a node has no memory left"),
    ),
)]
pub(super) async fn patch_room_data(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    IdempotencyHeader(key): IdempotencyHeader,
    request: Request,
) -> Answer {
    check_content_type(request.headers())?;
    let patch = parse_data(&admin.read_body(request.into_body()).await?)?;
    let data = admin
        .service
        .patch_room_data(&room, &patch, key.as_ref())
        .await?;
    let (room, data) = (room.as_str(), CheckedJson(data.as_str()));
    Ok(json(&RoomData { room, data }))
}

#[derive(Serialize, ToSchema)]
struct MemberPrefs<'a> {
    room: &'a str,
    user: &'a str,
    #[schema(inline)]
    #[serde(flatten)]
    prefs: PrefsFields<'a>,
}

/// Changes the own settings of a member
///
/// The sessions of the user get the event `prefs`. An empty object changes nothing, and returns the settings.
#[utoipa::path(
    patch,
    path = "/v1/rooms/{room}/members/{user}/prefs",
    operation_id = "patchPrefs",
    params(RoomPath, UserPath, IdempotencyHeader),
    request_body = schemas::PrefsPatch,
    responses(
        (status = 200, body = MemberPrefs, description = "The change is stored. The answer has all the settings"),
        (status = 404, description = "`not_found`: the user is no member of the room"),
        (status = 413, description = "`too_large`: the data would have more than 1 KiB; nothing has changed"),
        (status = 415, description = "`bad_request`: the body is not JSON by its Content-Type"),
        (status = 429, description = "`rate_limited`: the node has too much work; repeat the call"),
        (status = 503, description = "`unreachable`: the owner or enough copies did not answer in time; repeat the call"),
        (status = 504, description = "`unknown`: the change may have happened; repeat the call"),
        (status = 507, description = "`inbox_full`: a node has no memory left"),
    ),
)]
pub(super) async fn patch_prefs(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
    request: Request,
) -> Answer {
    check_content_type(request.headers())?;
    let patch = parse_prefs_patch(&admin.read_body(request.into_body()).await?)?;
    let prefs = admin
        .service
        .patch_prefs(&room, &user, &patch, key.as_ref())
        .await?;
    let (room, user, prefs) = (room.as_str(), user.as_str(), (&prefs).into());
    Ok(json(&MemberPrefs { room, user, prefs }))
}
