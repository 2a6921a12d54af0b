//! The client's side of the WebSocket handshake.

use bytes::Bytes;
use fastwebsockets::handshake::generate_key;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap};
use hyper::http::response::Parts as Head;
use hyper::{Request, Response, StatusCode};
use ringpost_base::tls::Socket;
use ringpost_base::util::json::parse_value;
use ringpost_common::upgrade::{CLOSE_CODE_HEADER, SUBPROTOCOL_JSON, accept};

use super::address::Target;
use super::error::Error;
use super::http::{BODY_BYTES_MAX, exchange, not_http, read_body, rejected};

/// The outcome of a WebSocket handshake that was not rejected.
pub(super) enum Handshake {
    /// The server switched protocols. `buffered` contains any bytes read after its response.
    Upgraded { socket: Socket, buffered: Bytes },
    /// The server redirected the client.
    Redirected { url: String },
}

/// Performs the WebSocket handshake.
///
/// We use fastwebsockets to compute the key and the expected `Sec-WebSocket-Accept`, but not its
/// `handshake::client`. For any status other than 101, that function returns only the status code,
/// and we need the headers and body of redirects and rejections.
pub(super) async fn upgrade(
    target: &Target,
    path: &str,
    credentials: Option<&HeaderMap>,
) -> Result<Handshake, Error> {
    let key = generate_key();
    let mut request = Request::get(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL_JSON)
        .header(header::SEC_WEBSOCKET_KEY, &key);
    for (name, value) in credentials.into_iter().flatten() {
        request = request.header(name, value);
    }
    let (response, connection) = exchange(target, request, None, Bytes::new()).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let url = redirect_url(target, response).await?;
        return Ok(Handshake::Redirected { url });
    }
    if response.headers().get(header::SEC_WEBSOCKET_ACCEPT) != Some(&accept(&key)) {
        let reason = "is not a WebSocket server: Sec-WebSocket-Accept is wrong";
        return Err(Error::unexpected_response(target, reason));
    }
    let parts = connection.await.map_err(|error| not_http(target, &error))?;
    let parts = parts.map_err(|error| not_http(target, &error))?;
    Ok(Handshake::Upgraded {
        socket: parts.io.into_inner(),
        buffered: parts.read_buf,
    })
}

/// Extracts the URL from a redirect response. Any other response is an error.
async fn redirect_url(target: &Target, response: Response<Incoming>) -> Result<String, Error> {
    let (head, body) = response.into_parts();
    let body = read_body(target, body, BODY_BYTES_MAX).await?;
    let value = parse_value(&body).unwrap_or_default();
    let location = head
        .headers
        .get(header::LOCATION)
        .and_then(|url| url.to_str().ok());
    match value["url"].as_str().or(location) {
        Some(url) if head.status.is_redirection() => Ok(url.to_owned()),
        _ => Err(handshake_error(target, &head, &body)),
    }
}

/// Converts a failed handshake into an error.
///
/// A status that would stop the client counts as a rejection only if it has the close code header,
/// which shows that it came from a node rather than a gateway.
fn handshake_error(target: &Target, head: &Head, body: &[u8]) -> Error {
    let error = rejected(target, head, body);
    match &error {
        Error::Rejected { response, .. }
            if error.is_final() && !head.headers.contains_key(CLOSE_CODE_HEADER) =>
        {
            Error::unexpected_response(
                target,
                format!("responded with {response} (not from a Ringpost node)"),
            )
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_final_only_with_the_close_code_header() {
        let is_final = |response: hyper::http::response::Builder| {
            let (head, ()) = response.body(()).unwrap().into_parts();
            let body = br#"{"error":{"code":"not_allowed","message":"no"}}"#;
            handshake_error(&"a:1".parse().unwrap(), &head, body).is_final()
        };
        for status in [200, 302, 400, 401, 403, 404, 407, 426, 451, 500, 511] {
            assert!(!is_final(Response::builder().status(status)), "{status}");
        }
        for (status, code) in [(400, 4500), (401, 4501), (403, 4503)] {
            let response = Response::builder().status(status);
            assert!(is_final(response.header(CLOSE_CODE_HEADER, code)));
        }
    }
}
