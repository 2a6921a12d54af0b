//! The call with which backends send.

use axum::extract::{Request, State};
use ringpost_protocol::api::order::{Order, parse};
use ringpost_protocol::api::reply;
use ringpost_protocol::api::status::set_retry_after;

use super::extract::AdminState;
use super::schemas::{FailedReceipt, Receipts, SendBody, SendFailure};
use crate::admin::request::{check_content_type, trace_of};
use crate::admin::response::{Answer, encoded_json};

/// Sends a message, or a list of messages in their order
///
/// Any node takes messages for any user and brings them to the user's owner. A repeat, with the same `from`, `id` and recipient,
/// is recognised within the dedupe window, and that of a message also while it is in memory. It gets the old receipt with
/// `duplicate`, so a request without an answer may be sent again as it is, to any node.
/// What all backends send through one node in one user's name to one recipient arrives in the order
/// in which it came.
#[utoipa::path(
    post,
    path = "/v1/send",
    params((
        "traceparent" = Option<String>, Header, nullable = false,
        description = "The trace that the messages belong to (W3C Trace Context), for the log of the nodes. One that cannot be \
                       read is left out.",
    )),
    request_body(
        content = inline(SendBody),
        examples(("one" = (value = json!({
            "from": "shop", "to": {"user": "bob"}, "id": "order-1", "body": {"text": "it is on its way"}
        }))))
    ),
    responses(
        (status = 200, body = inline(Receipts),
            description = "One message: it was accepted (qos 1) or sent (qos 0). A list, or a message to `users`: it was \
                           understood; each message to each recipient has its own receipt."),
        (status = 400, body = inline(SendFailure), description = "`bad_request`: the body is not JSON, or the message is invalid"),
        (status = 404, body = FailedReceipt,
            description = "`offline` (qos 0): the user has no session; `not_found`: the target of a change is not stored, or is \
                           deleted"),
        (status = 408, description = "`bad_request`: the body did not come in time"),
        (status = 409, body = FailedReceipt, description = "`closed`: the target of an append or a cancel is not open"),
        (status = 413, body = inline(SendFailure), description = "`too_large`: the message, the list or the body"),
        (status = 415,
            description = "`bad_request`: wrong Content-Type. application/json, none, and that of a form are accepted, the last \
                           one not from pages"),
        (status = 429, body = FailedReceipt, description = "`rate_limited`: too many messages of backends have no receipt yet"),
        (status = 503, body = inline(SendFailure), description = "`unreachable`: the message was neither delivered nor stored"),
        (status = 504, body = inline(SendFailure), description = "`unknown`: no answer in time; repeat the same id"),
        (status = 507, body = FailedReceipt, description = "`inbox_full`: the recipient's inbox is full"),
    ),
)]
pub(super) async fn send(State(admin): AdminState, request: Request) -> Answer {
    check_content_type(request.headers())?;
    let trace = trace_of(request.headers());
    let body = admin.read_body(request.into_body()).await?;
    Ok(match parse(&body, admin.message_bytes_max)? {
        Order::One(item) => {
            let (id, receipt) = admin.send_one(item, trace).await;
            let body = reply::receipt(id.as_deref(), &receipt);
            let mut response = encoded_json(reply::status(&receipt), body);
            set_retry_after(&mut response, receipt.retry_after());
            response
        }
        Order::Many(items) => {
            encoded_json(200, reply::receipts(&admin.send_all(items, trace).await))
        }
    })
}
