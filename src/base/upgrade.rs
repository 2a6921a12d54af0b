//! What both ends of a handshake must agree on. The Rust client shares it with the node.

use hyper::Request;
use hyper::header::{HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION};

/// The subprotocol of JSON text messages, and the default.
pub const SUBPROTOCOL_JSON: &str = "ringpost.v1.json";

/// Marks an HTTP response as a node's own final rejection, and contains the equivalent close code.
/// The status alone proves nothing, because a gateway may send any status.
pub const CLOSE_CODE_HEADER: &str = "ringpost-close-code";

/// Returns the `Sec-WebSocket-Accept` for a key (RFC 6455, 4.2.2). fastwebsockets
/// computes it only as part of an upgrade, so this makes a dummy request.
///
/// The library's future for the upgraded socket is not used: it has a read buffer of 8 KiB, also while it is idle.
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
