//! The endpoints behind `ringpost backup` and `ringpost restore`. Their bodies are protobuf.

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
use crate::admin::response::{HandlerResult, respond};

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct BackupQuery {
    /// A pagination cursor. Pass the `next` value from the previous page.
    #[param(pattern = "^[A-Za-z0-9_-]+$")]
    after: Option<String>,
}

/// Read a backup page
///
/// Returns one page of a backup of everything the cluster stores. `ringpost backup` calls this
/// endpoint until it has read every page.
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
            description = "`unreachable`: this node is starting, draining or unhealthy, or an \
                           owner did not respond. Retry the request."),
    ),
)]
pub(super) async fn backup(
    State(admin): AdminState,
    Query(query): Query<BackupQuery>,
) -> HandlerResult {
    let page = admin.backups.page(query.after.as_deref()).await?;
    Ok(respond(200, MEDIA_TYPE, page.encode_to_vec()))
}

/// Run a restore step
///
/// Runs one step of restoring a backup into an empty cluster. `ringpost restore` calls this
/// endpoint. Every step is safe to retry.
///
/// The protobuf messages are defined in `proto/ringpost/backup/v1/backup.proto`.
#[utoipa::path(
    post,
    path = "/v1/restore",
    request_body(content = inline(Protobuf), content_type = MEDIA_TYPE,
        description = "A `RestoreRequest` message."),
    responses(
        (status = 200, body = inline(Protobuf), content_type = MEDIA_TYPE,
            description = "A `RestoreReply` message. The step is on disk on `--min-copies` nodes."),
        (status = 400,
            description = "`bad_request`: the `Content-Type` is wrong, or the body cannot be \
                           decoded."),
        (status = 409,
            description = "`not_allowed`: the cluster is not empty, or the step is out of order."),
        (status = 413, description = "`too_large`: the body exceeds 64 MiB."),
        (status = 503,
            description = "`unreachable`: this node is not ready, or an owner did not respond. \
                           Retry the request."),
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
