//! The HTTP responses of the client address.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{Either, Full};
use hyper::{Response, StatusCode};
use ringpost_base::upgrade::CLOSE_CODE_HEADER;
use ringpost_protocol::websocket::handshake::{self, HandshakeError, set_headers};

/// The header of a response in plain text.
pub(super) const TEXT: (&str, &str) = ("content-type", "text/plain; charset=utf-8");
/// The header of a response in JSON.
pub(super) const JSON: (&str, &str) = ("content-type", "application/json");

/// The body of a response: complete, or sent in pieces.
pub(super) type Body = Either<Full<Bytes>, UnsyncBoxBody<Bytes, Infallible>>;
/// The response to a request, or why it is refused.
pub(super) type HttpResult = Result<Response<Body>, HandshakeError>;

/// Returns the response to a refused request.
pub(super) fn rejected(rejection: HandshakeError) -> Response<Body> {
    // After a bad handshake the connection is not read any further.
    let (status, close) = (rejection.status, [TEXT, ("connection", "close")]);
    let headers = [&close, handshake::headers_of(status)].concat();
    let final_code = rejection.final_close_code();
    let mut response = response(status, &headers, rejection.message + "\n");
    if let Some(code) = final_code {
        let headers = response.headers_mut();
        headers.insert(CLOSE_CODE_HEADER, code.number().into());
    }
    response
}

/// Tells a browser which requests a page of another origin may send.
pub(super) fn preflight(methods: &str, headers: &str) -> Response<Body> {
    let headers = [
        ("access-control-allow-methods", methods),
        ("access-control-allow-headers", headers),
        ("access-control-max-age", "600"),
    ];
    response(204, &headers, Bytes::new())
}

/// Returns a response that no cache may store.
pub(super) fn response(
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
