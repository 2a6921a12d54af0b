//! The endpoints behind `ringpost backup`, `restore`, `export` and `import`.
//! Their bodies are protobuf.

use axum::extract::{Request, State};
use hyper::header::CONTENT_TYPE;
use ringpost_chat::Content;
use ringpost_common::id::{RoomName, UserId};
use ringpost_messaging::auth::access::{Access, Action, Decision, Subject};
use ringpost_messaging::auth::login::SessionClaims;
use ringpost_protocol::api::backup::{BLOCK_BYTES_MAX, Hidden, MEDIA_TYPE, RestoreRequest};
use ringpost_protocol::api::bad;
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::client::json::schemas::Name;
use ringpost_protocol::client::{checked_room, checked_user};
use ringpost_protocol::websocket::handshake::single;
use ringpost_protocol::wire::Wire as _;
use serde::Deserialize;
use utoipa::IntoParams;

use super::extract::{AdminState, Query};
use super::schemas::Protobuf;
use crate::backup::Selection;
use crate::request::read_body_up_to;
use crate::response::{HandlerResult, respond};

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct BackupQuery {
    /// A pagination cursor. Pass the `next` value from the previous page.
    #[param(pattern = "^[A-Za-z0-9_-]+$")]
    after: Option<String>,
    /// Include the archive, if the cluster has one.
    #[param(value_type = Option<bool>, default = true)]
    archive: Option<Flag>,
    /// Read only the conversations, each with its members before its messages. This needs an
    /// archive, and the result is not a backup.
    #[param(value_type = Option<bool>, default = false)]
    export: Option<Flag>,
    /// Export only this room. Requires `export`.
    #[param(value_type = Option<Name>)]
    room: Option<String>,
    /// Also report what the access rules hide of the room from this member. Requires `room`.
    #[param(value_type = Option<Name>)]
    user: Option<String>,
}

/// Read a backup page
///
/// Returns one page of a backup of everything the cluster stores. `ringpost backup` and
/// `ringpost export` call this endpoint until they have read every page. Pass the same parameters
/// for each page, except for `after`.
///
/// The protobuf messages are defined in `proto/ringpost/backup/v1/backup.proto`.
#[utoipa::path(
    get,
    path = "/v1/backup",
    params(BackupQuery),
    responses(
        (status = 200, body = inline(Protobuf), content_type = MEDIA_TYPE,
            description = "A `BackupPage` message of about 1 MiB."),
        (status = 503,
            description = "`unreachable`: this node is starting, draining or unhealthy, an owner \
                           did not respond, or the archive is unavailable. Retry the request."),
    ),
)]
pub(super) async fn backup(
    State(admin): AdminState,
    Query(query): Query<BackupQuery>,
) -> HandlerResult {
    let content = match (query.export, query.archive, &query.room) {
        (Some(Flag(true)), Some(Flag(false)), _) => return Err(bad("`export` needs the archive")),
        (Some(Flag(true)), ..) => Content::Conversations,
        (.., Some(_)) => return Err(bad("`room` requires `export`")),
        (_, Some(Flag(false)), _) => Content::Memory,
        _ => Content::All,
    };
    let room = query.room.as_deref().map(checked_room).transpose()?;
    let user = query.user.as_deref().map(checked_user).transpose()?;
    let hidden = match (&user, &room) {
        (Some(user), Some(room)) => Some(hidden(&admin.router.config.access.load(), user, room)),
        (Some(_), None) => return Err(bad("`user` requires `room`")),
        (None, _) => None,
    };
    let selection = Selection { content, room };
    let after = query.after.as_deref();
    let mut page = admin.backups.page(&selection, after).await?;
    page.hidden = hidden;
    Ok(respond(200, MEDIA_TYPE, page.encode_to_vec()))
}

/// Returns what the rules hide from a member, for whom only `nobody` counts. The user's token is
/// unknown, so a rule that depends on a claim applies if it could match.
fn hidden(access: &Access, user: &UserId, room: &RoomName) -> Hidden {
    let claims = SessionClaims::partial(user);
    let subject = Subject::new(user, Some(&claims));
    let is_denied = |action| {
        let decisions = access.decisions(&subject, action);
        decisions.iter().any(Decision::is_for_nobody)
    };
    let is_subscriber = true;
    Hidden {
        room: is_denied(Action::Join(room)),
        history: is_denied(Action::History {
            room,
            is_subscriber,
        }),
        members: is_denied(Action::RoomPresence {
            room,
            is_subscriber,
        }),
    }
}

/// Run a restore step
///
/// Runs one step of restoring a backup into an empty cluster, or of importing conversations.
/// `ringpost restore` and `ringpost import` call this endpoint. Every step is safe to retry.
///
/// The protobuf messages are defined in `proto/ringpost/backup/v1/backup.proto`.
#[utoipa::path(
    post,
    path = "/v1/restore",
    request_body(content = inline(Protobuf), content_type = MEDIA_TYPE,
        description = "A `RestoreRequest` message."),
    responses(
        (status = 200, body = inline(Protobuf), content_type = MEDIA_TYPE,
            description = "A `RestoreReply` message. The step is on disk on `--min-replicas` nodes, \
                           or for an import, in the archive."),
        (status = 400,
            description = "`bad_request`: the `Content-Type` is wrong, the body cannot be decoded, \
                           or an import has no archive."),
        (status = 409,
            description = "`not_allowed`: the cluster is not empty or would drop messages, or the \
                           step is out of order."),
        (status = 413, description = "`too_large`: the body exceeds 64 MiB."),
        (status = 503,
            description = "`unreachable`: this node is not ready, an owner did not respond, or the \
                           archive is unavailable. Retry the request."),
        (status = 507,
            description = "`inbox_full`: a node does not have enough memory for part of the \
                           block."),
    ),
)]
pub(super) async fn restore(State(admin): AdminState, request: Request) -> HandlerResult {
    if single(request.headers(), CONTENT_TYPE) != Some(MEDIA_TYPE) {
        return Err(bad(format!("the Content-Type must be {MEDIA_TYPE}")));
    }
    let body = read_body_up_to(request.into_body(), BLOCK_BYTES_MAX).await?;
    let step =
        RestoreRequest::decode(&body).map_err(|error| bad(format!("the body has {error}")))?;
    let reply = admin.backups.restore(step).await?;
    Ok(respond(200, MEDIA_TYPE, reply.encode_to_vec()))
}
