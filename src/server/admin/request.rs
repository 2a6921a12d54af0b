//! Reads the body and the common headers of a request, for Ringpost's API and Centrifugo's alike.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::header::{CONTENT_TYPE, HeaderMap};
use ringpost_base::error::ErrorCode;
use ringpost_base::util::trace::TraceContext;
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::websocket::handshake::single;

/// Maximum time for the whole body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the body of a request. Fails with 413 above `bytes_max`, and with 408 after [`BODY_TIMEOUT`].
pub(super) async fn read_body_up_to(body: Body, bytes_max: usize) -> Result<Bytes, Fault> {
    let body = Limited::new(body, bytes_max).collect();
    match tokio::time::timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let message = format!("a request may have {bytes_max} bytes");
            Err(Fault::new(ErrorCode::TooLarge, message))
        }
        Ok(Err(_)) => Err(bad("the body is incomplete")),
        Err(_) => {
            let message = "the body did not come in time";
            Err(Fault::with_status(408, ErrorCode::BadRequest, message))
        }
    }
}

/// Returns the header `traceparent`, if there is exactly one and it is valid.
pub(super) fn trace_of(headers: &HeaderMap) -> Option<TraceContext> {
    TraceContext::parse(single(headers, "traceparent")?)
}

/// Refuses a request whose body may not be JSON, with 415.
pub(super) fn check_content_type(headers: &HeaderMap) -> Result<(), Fault> {
    if !is_json(headers) {
        let message = "the body must be JSON, with the Content-Type application/json";
        return Err(Fault::with_status(415, ErrorCode::BadRequest, message));
    }
    Ok(())
}

/// Returns true if the body may be JSON. Programs that name no type, or always the type of forms, are accepted. Browsers
/// must name JSON: other sites can send forms without asking.
fn is_json(headers: &HeaderMap) -> bool {
    let Some(kind) = headers.get(CONTENT_TYPE) else {
        return true;
    };
    let kind = kind.to_str().unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is = |name: &str| kind.eq_ignore_ascii_case(name);
    let is_of_page = headers.contains_key("sec-fetch-site");
    is("application/json") || is("application/x-www-form-urlencoded") && !is_of_page
}
