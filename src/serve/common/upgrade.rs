//! WebSocket handshake constants and helpers, shared by the server and the Rust client.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use sha1::{Digest as _, Sha1};

/// The default subprotocol, which uses JSON text messages.
pub const SUBPROTOCOL_JSON: &str = "ringpost.v1.json";

/// The response header that marks a handshake rejection as final. Its value is the equivalent close
/// code.
///
/// Clients cannot rely on the HTTP status alone, because it may have come from a gateway.
pub const CLOSE_CODE_HEADER: &str = "ringpost-close-code";

/// Computes the `Sec-WebSocket-Accept` value for `key` (RFC 6455, section 4.2.2).
pub fn accept(key: &str) -> HeaderValue {
    const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let hash = Sha1::new().chain_update(key).chain_update(GUID).finalize();
    HeaderValue::try_from(STANDARD.encode(hash)).expect("base64 is valid in a header")
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_accept_value_matches_the_example_in_the_rfc() {
        let accept = super::accept("dGhlIHNhbXBsZSBub25jZQ==");
        assert_eq!(accept, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
