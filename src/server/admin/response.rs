//! Builds the responses of the admin address. None may be cached.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use ringpost_base::error::ErrorCode;
use ringpost_protocol::api::{Fault, reply};
use ringpost_protocol::websocket::handshake::{headers_of, set_headers};
use serde::Serialize;

/// What a handler returns.
pub(super) type Answer = Result<Response, Fault>;

/// Returns a response with the status 200 and a value in JSON. The bodies of messages in it are copied byte for byte.
pub(super) fn json(value: &impl Serialize) -> Response {
    encoded_json(200, reply::encoded(value))
}

/// Returns a response with a body that is JSON already.
pub(super) fn encoded_json(status: u16, body: impl Into<Bytes>) -> Response {
    let mut response = respond(status, "application/json", body.into());
    set_headers(&mut response, headers_of(status));
    response
}

/// Returns a response with plain text.
pub(super) fn text(status: u16, text: impl Into<Bytes>) -> Response {
    respond(status, "text/plain; charset=utf-8", text.into())
}

/// Returns a response with any body.
pub(super) fn respond(status: u16, content_type: &'static str, body: impl Into<Body>) -> Response {
    Response::builder()
        .status(status)
        .header(CONTENT_TYPE, content_type)
        .header(CACHE_CONTROL, "no-store")
        .body(body.into())
        .expect("the status and the fields are valid")
}

/// Returns a 405 for `path`, which takes only the methods in `allow`.
pub(super) fn wrong_method(path: &str, allow: &str) -> Response {
    let fault = Fault::with_status(405, ErrorCode::BadRequest, format!("{path} takes {allow}"));
    let mut response = fault.into_response();
    set_headers(&mut response, &[("allow", allow)]);
    response
}
