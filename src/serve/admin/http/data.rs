//! Endpoints for room data and member preferences.

use axum::extract::{Request, State};
use ringpost_chat::{Data, PrefsPatch};
use ringpost_protocol::client::json::conversations::{parse_data, parse_prefs_patch};
use ringpost_protocol::client::json::objects::{CheckedJson, PrefsFields};
use serde::Serialize;
use utoipa::ToSchema;

use super::extract::{AdminState, IdempotencyHeader, RoomPath, UserPath};
use crate::request::check_content_type;
use crate::response::{HandlerResult, json};

/// A room's data.
#[derive(Serialize, ToSchema)]
struct RoomData<'a> {
    /// The room name.
    room: &'a str,
    /// The JSON object attached to the room.
    #[schema(value_type = Data)]
    data: CheckedJson<'a>,
}

/// Retrieve room data
///
/// Returns the JSON object that is attached to a room. The room must have at least one member.
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}/data",
    operation_id = "getRoomData",
    params(RoomPath),
    responses(
        (status = 200, body = RoomData, description = "The room's data."),
        (status = 404, description = "`not_found`: the room is not a conversation."),
        (status = 429,
            description = "`rate_limited`: the node is handling too many membership requests."),
        (status = 503, description = "`unreachable`: the owner did not respond in time."),
    ),
)]
pub(super) async fn get_room_data(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
) -> HandlerResult {
    let data = admin.service.room_data(&room).await?;
    let room = room.as_str();
    let data = CheckedJson(data.as_str());
    Ok(json(&RoomData { room, data }))
}

/// Update room data
///
/// Updates the JSON object that is attached to a room, for example to set its title. Each key in
/// the body replaces the existing value, and `null` removes the key. Nested objects are not merged.
/// The result is limited to 8 KiB, and the room must have at least one member. Members receive a
/// `room` event.
///
/// Use the same `Idempotency-Key` when you retry, or the retry may undo a later update.
#[utoipa::path(
    patch,
    path = "/v1/rooms/{room}/data",
    operation_id = "patchRoomData",
    params(RoomPath, IdempotencyHeader),
    request_body = Data,
    responses(
        (status = 200, body = RoomData, description = "The room's complete data after the update."),
        (status = 404, description = "`not_found`: the room is not a conversation."),
        (status = 413,
            description = "`too_large`: the data would exceed 8 KiB. Nothing was changed."),
        (status = 415, description = "`bad_request`: the `Content-Type` is not JSON."),
        (status = 429, description = "`rate_limited`: the node is overloaded. Retry the request."),
        (status = 503,
            description = "`unreachable`: the owner was unreachable, or too few replicas \
                           responded in time. Retry the request."),
        (status = 504,
            description = "`unknown`: the change may have been applied. Retry the request."),
        (status = 507, description = "`inbox_full`: a node has reached its memory limit."),
    ),
)]
pub(super) async fn patch_room_data(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    IdempotencyHeader(key): IdempotencyHeader,
    request: Request,
) -> HandlerResult {
    check_content_type(request.headers())?;
    let patch = parse_data(&admin.read_body(request.into_body()).await?)?;
    let data = admin
        .service
        .patch_room_data(&room, &patch, key.as_ref())
        .await?;
    let room = room.as_str();
    let data = CheckedJson(data.as_str());
    Ok(json(&RoomData { room, data }))
}

/// A member's private settings for a room.
#[derive(Serialize, ToSchema)]
struct MemberPrefs<'a> {
    /// The room name.
    room: &'a str,
    /// The user ID.
    user: &'a str,
    #[schema(inline)]
    #[serde(flatten)]
    prefs: PrefsFields<'a>,
}

/// Update member preferences
///
/// Updates a member's private settings for a room. The user's sessions receive a `prefs` event. To
/// read the preferences without changing them, send an empty object.
///
/// Use the same `Idempotency-Key` when you retry, or the retry may undo a later update.
#[utoipa::path(
    patch,
    path = "/v1/rooms/{room}/members/{user}/prefs",
    operation_id = "patchPrefs",
    params(RoomPath, UserPath, IdempotencyHeader),
    request_body = PrefsPatch,
    responses(
        (status = 200, body = MemberPrefs,
            description = "The member's complete preferences after the update."),
        (status = 404, description = "`not_found`: the user is not a member of the room."),
        (status = 413,
            description = "`too_large`: the data would exceed 1 KiB. Nothing was changed."),
        (status = 415, description = "`bad_request`: the `Content-Type` is not JSON."),
        (status = 429, description = "`rate_limited`: the node is overloaded. Retry the request."),
        (status = 503,
            description = "`unreachable`: the owner was unreachable, or too few replicas \
                           responded in time. Retry the request."),
        (status = 504,
            description = "`unknown`: the change may have been applied. Retry the request."),
        (status = 507, description = "`inbox_full`: a node has reached its memory limit."),
    ),
)]
pub(super) async fn patch_prefs(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
    request: Request,
) -> HandlerResult {
    check_content_type(request.headers())?;
    let patch = parse_prefs_patch(&admin.read_body(request.into_body()).await?)?;
    let prefs = admin
        .service
        .patch_prefs(&room, &user, &patch, key.as_ref())
        .await?;
    let room = room.as_str();
    let user = user.as_str();
    let prefs = (&prefs).into();
    Ok(json(&MemberPrefs { room, user, prefs }))
}
