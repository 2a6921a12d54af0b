//! Helpers for building HTTP responses on the client port.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{Either, Full};
use hyper::{Response, StatusCode};
use ringpost_common::upgrade::CLOSE_CODE_HEADER;
use ringpost_protocol::websocket::handshake::{self, HandshakeError, set_headers};

/// The `Content-Type` header for plain text.
pub(super) const TEXT: (&str, &str) = ("content-type", "text/plain; charset=utf-8");
/// The `Content-Type` header for JSON.
pub(super) const JSON: (&str, &str) = ("content-type", "application/json");

/// A response body, either buffered or streamed.
pub(super) type Body = Either<Full<Bytes>, UnsyncBoxBody<Bytes, Infallible>>;
/// A response, or the reason for rejecting the request.
pub type HttpResult = Result<Response<Body>, HandshakeError>;

/// Builds the error response for a rejected request.
pub(super) fn rejected(rejection: HandshakeError) -> Response<Body> {
    // Close the connection, since nothing more is read after a failed handshake.
    let close = [TEXT, ("connection", "close")];
    let status = rejection.status;
    let headers = [&close, handshake::error_headers(status)].concat();
    let final_code = rejection.final_close_code();
    let mut response = response(status, &headers, rejection.message + "\n");
    if let Some(code) = final_code {
        let headers = response.headers_mut();
        headers.insert(CLOSE_CODE_HEADER, code.number().into());
    }
    response
}

/// Builds a CORS preflight response that allows the given methods and headers.
pub(super) fn preflight(methods: &str, headers: &str) -> Response<Body> {
    let headers = [
        ("access-control-allow-methods", methods),
        ("access-control-allow-headers", headers),
        ("access-control-max-age", "600"),
    ];
    response(204, &headers, Bytes::new())
}

/// Builds a response with `Cache-Control: no-store`.
pub fn response(
    status: u16,
    headers: &[(&'static str, &str)],
    body: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Either::Left(Full::new(body.into())));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
    set_headers(&mut response, &[("cache-control", "no-store")]);
    set_headers(&mut response, headers);
    response
}
