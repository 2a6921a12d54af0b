//! Builds the responses of the admin address. None may be cached.

use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use serde::Serialize;

use crate::base::error::ErrorCode;
use crate::protocol::api::{Fault, reply};
use crate::protocol::websocket::handshake::{headers_of, set_headers};

/// What a handler returns.
pub(super) type Answer = Result<Response, Fault>;

impl IntoResponse for Fault {
    fn into_response(self) -> Response {
        let mut response = encoded_json(self.status, reply::error(&self));
        set_retry_after(&mut response, self.retry_after);
        response
    }
}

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

/// Replaces the usual `Retry-After` of a refusal, which is one second, with the time that the node has named.
pub(super) fn set_retry_after(response: &mut Response, wait: Option<Duration>) {
    if let Some(wait) = wait {
        let seconds = wait.as_nanos().div_ceil(1_000_000_000).to_string();
        set_headers(response, &[("retry-after", &seconds)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_with_a_waiting_time_has_it_in_whole_seconds_as_retry_after() {
        let mut fault = Fault::from(ErrorCode::RateLimited);
        assert_eq!(fault.clone().into_response().headers()["retry-after"], "1");
        fault.retry_after = Some(Duration::from_millis(2001));
        assert_eq!(fault.clone().into_response().headers()["retry-after"], "3");
        let body = reply::error(&fault);
        assert!(body.ends_with(br#""retry":true,"retry_after_ms":2001}}"#));
    }
}
