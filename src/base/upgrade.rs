//! WebSocket handshake constants and helpers, shared by the server and the Rust client.

use hyper::Request;
use hyper::header::{HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION};

/// The default subprotocol, which uses JSON text messages.
pub const SUBPROTOCOL_JSON: &str = "ringpost.v1.json";

/// The response header that marks a handshake rejection as final. Its value is the equivalent close
/// code.
///
/// Clients cannot rely on the HTTP status alone, because it may have come from a gateway.
pub const CLOSE_CODE_HEADER: &str = "ringpost-close-code";

/// Computes the `Sec-WebSocket-Accept` value for `key` (RFC 6455, section 4.2.2).
///
/// fastwebsockets only computes it as part of an upgrade, so this builds a dummy request. We avoid
/// the library's real upgrade path because it keeps an 8 KiB read buffer even for idle connections.
pub fn accept(key: &str) -> HeaderValue {
    let request = Request::builder()
        .header(SEC_WEBSOCKET_VERSION, "13")
        .header(SEC_WEBSOCKET_KEY, key)
        .body(())
        .expect("a key is base64");
    let upgraded = fastwebsockets::upgrade::upgrade(request);
    let (response, _socket) = upgraded.expect("the request has a key and the version");
    response.headers()[SEC_WEBSOCKET_ACCEPT].clone()
}
