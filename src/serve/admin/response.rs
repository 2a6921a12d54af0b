//! Response builders for the admin port. Every response is marked as uncacheable.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use ringpost_common::error::ErrorCode;
use ringpost_protocol::api::{Fault, reply};
use ringpost_protocol::websocket::handshake::{error_headers, set_headers};
use serde::Serialize;

/// The return type of request handlers.
pub(super) type HandlerResult = Result<Response, Fault>;

/// Builds a 200 response from a JSON value. Any message bodies in it are copied verbatim.
pub(super) fn json(value: &impl Serialize) -> Response {
    encoded_json(200, reply::encoded(value))
}

/// Builds a response from already encoded JSON.
pub(super) fn encoded_json(status: u16, body: impl Into<Bytes>) -> Response {
    let mut response = respond(status, "application/json", body.into());
    set_headers(&mut response, error_headers(status));
    response
}

/// Builds a plain text response.
pub(super) fn text(status: u16, text: impl Into<Bytes>) -> Response {
    respond(status, "text/plain; charset=utf-8", text.into())
}

/// Builds a response with the given content type.
pub(super) fn respond(status: u16, content_type: &'static str, body: impl Into<Body>) -> Response {
    Response::builder()
        .status(status)
        .header(CONTENT_TYPE, content_type)
        .header(CACHE_CONTROL, "no-store")
        .body(body.into())
        .expect("the status and headers are valid")
}

/// Builds a 405 response for `path`, which supports only the methods in `allow`.
pub(super) fn wrong_method(path: &str, allow: &str) -> Response {
    let fault = Fault::with_status(405, ErrorCode::BadRequest, format!("{path} takes {allow}"));
    let mut response = fault.into_response();
    set_headers(&mut response, &[("allow", allow)]);
    response
}
