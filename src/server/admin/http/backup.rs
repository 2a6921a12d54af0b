//! The calls of `ringpost backup` and `ringpost restore`, whose bodies are protobuf.

use axum::extract::{Request, State};
use hyper::header::CONTENT_TYPE;
use ringpost_protocol::api::backup::{BLOCK_BYTES_MAX, MEDIA_TYPE, RestoreRequest};
use ringpost_protocol::api::bad;
use ringpost_protocol::websocket::handshake::single;
use ringpost_protocol::wire::Wire as _;
use serde::Deserialize;
use utoipa::IntoParams;

use super::extract::{AdminState, Query};
use super::schemas::Protobuf;
use crate::admin::request::read_body_up_to;
use crate::admin::response::{Answer, respond};

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct BackupQuery {
    /// The `next` of the page before.
    #[param(pattern = "^[A-Za-z0-9_-]+$")]
    after: Option<String>,
}

/// A page of all that the cluster stores, as `ringpost backup` asks for it
///
/// The messages are declared in proto/ringpost/backup/v1/backup.proto.
#[utoipa::path(
    get,
    path = "/v1/backup",
    params(BackupQuery),
    responses(
        (status = 200, body = inline(Protobuf), content_type = MEDIA_TYPE, description = "A `BackupPage` of about 1 MiB"),
        (status = 503,
            description = "`unreachable`: this node starts, drains or is not healthy, or an owner has not answered. The call may \
                           be repeated"),
    ),
)]
pub(super) async fn backup(State(admin): AdminState, Query(query): Query<BackupQuery>) -> Answer {
    let page = admin.backups.page(query.after.as_deref()).await?;
    Ok(respond(200, MEDIA_TYPE, page.encode_to_vec()))
}

/// One step of `ringpost restore`
///
/// The messages are declared in proto/ringpost/backup/v1/backup.proto. Each step may be repeated.
#[utoipa::path(
    post,
    path = "/v1/restore",
    request_body(content = inline(Protobuf), content_type = MEDIA_TYPE, description = "A `RestoreRequest`"),
    responses(
        (status = 200, body = inline(Protobuf), content_type = MEDIA_TYPE,
            description = "A `RestoreReply`. The step is on the disks of `--min-copies` nodes."),
        (status = 400, description = "`bad_request`: another Content-Type, or an invalid body"),
        (status = 409, description = "`not_allowed`: the cluster is not empty, or the step is out of order"),
        (status = 413, description = "`too_large`: the body has more than 64 MiB"),
        (status = 503, description = "`unreachable`: this node is not ready, or an owner has not answered. The call may be repeated"),
        (status = 507, description = "`inbox_full`: a node has no memory for a part of the block"),
    ),
)]
pub(super) async fn restore(State(admin): AdminState, request: Request) -> Answer {
    if single(request.headers(), CONTENT_TYPE) != Some(MEDIA_TYPE) {
        return Err(bad(format!("the Content-Type must be {MEDIA_TYPE}")));
    }
    let step =
        RestoreRequest::decode(&read_body_up_to(request.into_body(), BLOCK_BYTES_MAX).await?);
    let step = step.map_err(|error| bad(format!("the body has {error}")))?;
    let reply = admin.backups.restore(step).await?;
    Ok(respond(200, MEDIA_TYPE, reply.encode_to_vec()))
}
