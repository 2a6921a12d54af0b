//! `POST /v1/send`, the endpoint that backends use to send messages.

use axum::extract::{Request, State};
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::api::reply;
use ringpost_protocol::api::status::set_retry_after;
use ringpost_protocol::api::submission::{Submission, parse};
use ringpost_protocol::client::json::receipts::{AnyReceipt, FailedReceipt};
use serde::Deserialize;
use utoipa::IntoParams;

use super::extract::{AdminState, Query};
use super::schemas::{Receipts, SendBody, SendFailure};
use crate::request::{check_content_type, trace_context};
use crate::response::{HandlerResult, encoded_json};

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct SendQuery {
    /// Keep an array in order for each recipient, across senders and retries: if a message must be
    /// retried, the later ones to its recipient fail too. Resend the failed messages in order.
    #[param(value_type = Option<bool>, default = false)]
    ordered: Option<Flag>,
}

/// Send messages
///
/// Sends a message, or an array of up to 1,000 messages in order. You can also use this endpoint to
/// edit, delete, append to, cancel or react to an existing message. Any node accepts messages for
/// any recipient. The request body is limited to 4 MiB, and each message to `--max-message-bytes`.
///
/// If you get no response, resend the same request to any node. A stored message with the same
/// `from`, `id` and recipient is deduplicated within `--dedupe-window` or while the original is in
/// memory, and a change is deduplicated within that window. A duplicate returns the original
/// receipt with `duplicate` set.
///
/// Messages with the same `from` and recipient that are sent through the same node arrive in the
/// order in which that node received them.
#[utoipa::path(
    post,
    path = "/v1/send",
    params(SendQuery, (
        "traceparent" = Option<String>, Header, nullable = false,
        description = "A W3C Trace Context header, which nodes log along with the messages. An \
                       invalid value is ignored.",
    )),
    request_body(
        content = inline(SendBody),
        examples(("one" = (value = json!({
            "from": "shop",
            "to": {"user": "bob"},
            "id": "order-1",
            "body": {"text": "Your order has shipped"}
        }))))
    ),
    responses(
        (status = 200, body = inline(Receipts),
            description = "For a single message, its receipt. For an array or a message to \
                           `users`, one receipt per message and recipient, any of which may \
                           report a failure."),
        (status = 400, body = inline(SendFailure),
            description = "`bad_request`: the body is not JSON, or the message is invalid."),
        (status = 403, body = inline(SendFailure),
            description = "`not_allowed`: the user may not send this message with `as_user`, or \
                           the API key may not send."),
        (status = 404, body = FailedReceipt,
            description = "`offline`: the recipient of a `qos` 0 message has no session. \
                           `not_found`: the target of a change is not stored or has been deleted."),
        (status = 408, description = "`bad_request`: the body did not arrive in time."),
        (status = 409, body = FailedReceipt,
            description = "`closed`: the target of an append or cancel is not open. The error \
                           includes the target's `state`, unless it is complete."),
        (status = 413, body = inline(SendFailure),
            description = "`too_large`: the message, the array or the body exceeds its limit."),
        (status = 415, description = "`bad_request`: the `Content-Type` is not JSON."),
        (status = 429, body = FailedReceipt,
            description = "`rate_limited`: the node is overloaded, too many backend messages are \
                           awaiting receipts, or the user of `as_user` sends too fast."),
        (status = 503, body = inline(SendFailure),
            description = "`unreachable`: the message was neither delivered nor stored."),
        (status = 504, body = inline(SendFailure),
            description = "`unknown`: the outcome was not confirmed in time. Retry with the same \
                           `id`."),
        (status = 507, body = FailedReceipt,
            description = "`inbox_full`: the recipient's inbox is full."),
    ),
)]
pub(super) async fn send(
    State(admin): AdminState,
    Query(query): Query<SendQuery>,
    request: Request,
) -> HandlerResult {
    check_content_type(request.headers())?;
    let trace = trace_context(request.headers());
    let body = admin.read_body(request.into_body()).await?;
    Ok(match parse(&body, admin.message_bytes_max)? {
        Submission::One(item) => {
            let (id, receipt) = admin
                .send_all(vec![item], false, trace)
                .await
                .swap_remove(0);
            let body = reply::encoded(&AnyReceipt::new(id.as_deref(), &receipt));
            let mut response = encoded_json(reply::status(&receipt), body);
            set_retry_after(&mut response, receipt.retry_after());
            response
        }
        Submission::Many(items) => {
            let is_ordered = query.ordered == Some(Flag(true));
            let receipts = admin.send_all(items, is_ordered, trace).await;
            encoded_json(200, reply::receipts(&receipts))
        }
    })
}
