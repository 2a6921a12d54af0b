//! Request body and header helpers shared by Ringpost's API and the Centrifugo API.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::header::{CONTENT_TYPE, HeaderMap};
use ringpost_common::error::ErrorCode;
use ringpost_common::util::trace::TraceContext;
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::websocket::handshake::single;

/// Time limit for receiving an entire request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a request body. Fails with 413 if it exceeds `bytes_max`, or with 408 after
/// [`BODY_TIMEOUT`].
pub(super) async fn read_body_up_to(body: Body, bytes_max: usize) -> Result<Bytes, Fault> {
    let body = Limited::new(body, bytes_max).collect();
    match tokio::time::timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let message = format!("the request body exceeds {bytes_max} bytes");
            Err(Fault::new(ErrorCode::TooLarge, message))
        }
        Ok(Err(_)) => Err(bad("the body is incomplete")),
        Err(_) => {
            let message = "timed out reading the request body";
            Err(Fault::with_status(408, ErrorCode::BadRequest, message))
        }
    }
}

/// Parses the `traceparent` header. Returns `None` if it is missing, duplicated or invalid.
pub(super) fn trace_context(headers: &HeaderMap) -> Option<TraceContext> {
    TraceContext::parse(single(headers, "traceparent")?)
}

/// Fails with 415 unless the content type is acceptable for a JSON body.
pub(super) fn check_content_type(headers: &HeaderMap) -> Result<(), Fault> {
    if !is_json(headers) {
        let message = "the body must be JSON, with the Content-Type application/json";
        return Err(Fault::with_status(415, ErrorCode::BadRequest, message));
    }
    Ok(())
}

/// Returns `true` if the body should be treated as JSON.
///
/// A missing content type is accepted, and so is the form type that `curl -d` sends by default. The
/// form type is not accepted from browsers, because any site can submit a form without a CORS
/// preflight.
fn is_json(headers: &HeaderMap) -> bool {
    let Some(media_type) = headers.get(CONTENT_TYPE) else {
        return true;
    };
    let media_type = media_type.to_str().unwrap_or_default();
    let media_type = media_type.split(';').next().unwrap_or_default().trim();
    let is = |name: &str| media_type.eq_ignore_ascii_case(name);
    let is_from_browser = headers.contains_key("sec-fetch-site");
    is("application/json") || is("application/x-www-form-urlencoded") && !is_from_browser
}
