//! What both ends of a handshake must agree on. The Rust client shares it with the node.

use hyper::header::{SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION};
use hyper::{HeaderMap, Request};

/// The subprotocol of JSON text messages, and the default.
pub const SUBPROTOCOL_JSON: &str = "ringpost.v1.json";

/// Returns the header fields with which fastwebsockets accepts a handshake that has this key (RFC 6455, 4.2.2).
///
/// The library's future for the upgraded socket is not used: it has a read buffer of 8 KiB, also while it is idle.
pub(crate) fn upgrade_headers(key: &str) -> HeaderMap {
    let request = Request::builder()
        .header(SEC_WEBSOCKET_VERSION, "13")
        .header(SEC_WEBSOCKET_KEY, key)
        .body(())
        .expect("a key is base64");
    let upgraded = fastwebsockets::upgrade::upgrade(request);
    let (response, _socket) = upgraded.expect("the request has a key and the version");
    response.into_parts().0.headers
}
