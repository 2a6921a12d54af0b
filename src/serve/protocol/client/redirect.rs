//! Redirects that send a client to the node that owns its user.
//!
//! *Invariant:* a client is never redirected to an address that it supplied itself. The `Host`
//! header is only compared, never copied into a response.

use hyper::HeaderMap;
use hyper::header::ORIGIN;
use ringpost_base::id::NodeId;
use ringpost_base::util::json::to_vec;
use ringpost_common::id::UserId;
use serde::Serialize;

/// How to respond to a client whose user is owned by another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RedirectMode {
    /// Respond with HTTP 307.
    Http,
    /// Accept the upgrade, send a `redirect` message, and close. Errors are reported the same way.
    Frame,
    /// Serve the client on this node, and never redirect it.
    Never,
}

/// Returns the redirect mode for a client. Browsers default to [`RedirectMode::Frame`], because
/// they do not follow HTTP redirects during a WebSocket handshake.
pub fn mode(requested: Option<RedirectMode>, headers: &HeaderMap) -> RedirectMode {
    requested.unwrap_or(if is_browser(headers) {
        RedirectMode::Frame
    } else {
        RedirectMode::Http
    })
}

/// Returns `true` if the handshake comes from a browser. Browsers hide the handshake's HTTP status
/// from scripts.
pub fn is_browser(headers: &HeaderMap) -> bool {
    let mut modes = headers.get_all("sec-fetch-mode").iter();
    headers.contains_key(ORIGIN)
        || modes.any(|mode| mode.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Builds a redirect URL from a node's advertised URL and the result of
/// [`Query::onward`](super::query::Query::onward).
pub fn target_url(advertised_url: &str, onward_query: &str) -> String {
    format!("{}/ws?{onward_query}", advertised_url.trim_end_matches('/'))
}

/// Formats a `ws` or `wss` URL as a `Location` header value. It has no scheme, so it works whether
/// the client expects `ws://` or `http://`.
pub fn location(url: &str) -> &str {
    let relative = url.strip_prefix("ws:").or_else(|| url.strip_prefix("wss:"));
    relative.unwrap_or(url)
}

/// Returns the JSON body of an HTTP redirect.
pub fn redirect_body(node: &NodeId, url: &str) -> Vec<u8> {
    #[derive(Serialize)]
    struct Redirect<'a> {
        node: &'a str,
        url: &'a str,
    }
    let node = node.as_str();
    to_vec(&Redirect { node, url })
}

/// Returns the JSON body of a `/locate` response, which clients may cache for 30 seconds.
///
/// If `url` is `None`, the client connects to the address that it queried. `digest` is the ring's
/// fingerprint.
pub fn locate_body(user: &UserId, node: &NodeId, url: Option<&str>, digest: &str) -> Vec<u8> {
    #[derive(Serialize)]
    struct Located<'a> {
        user: &'a str,
        node: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        url: Option<&'a str>,
        ttl_ms: u64,
        digest: &'a str,
    }
    to_vec(&Located {
        user: user.as_str(),
        node: node.as_str(),
        url,
        ttl_ms: 30_000,
        digest,
    })
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn query_parameter_overrides_the_default_mode() {
        let plain = HeaderMap::new();
        let mut browser = HeaderMap::new();
        browser.insert(ORIGIN, HeaderValue::from_static("null"));
        let mut fetch = HeaderMap::new();
        fetch.insert("sec-fetch-mode", HeaderValue::from_static("websocket"));
        let mut navigation = HeaderMap::new();
        navigation.insert("sec-fetch-mode", HeaderValue::from_static("navigate"));
        for (headers, default_mode) in [
            (&plain, RedirectMode::Http),
            (&navigation, RedirectMode::Http),
            (&browser, RedirectMode::Frame),
            (&fetch, RedirectMode::Frame),
        ] {
            assert_eq!(mode(None, headers), default_mode);
            for requested in [RedirectMode::Http, RedirectMode::Frame, RedirectMode::Never] {
                assert_eq!(mode(Some(requested), headers), requested);
            }
        }
    }

    #[test]
    fn target_url_extends_the_advertised_url() {
        let url = target_url("ws://n2:7002", "user=a%2Fb&hop=1");
        assert_eq!(url, "ws://n2:7002/ws?user=a%2Fb&hop=1");
        assert_eq!(target_url("wss://n2/", "hop=1"), "wss://n2/ws?hop=1");
        assert_eq!(
            target_url("wss://h/base/", "hop=1"),
            "wss://h/base/ws?hop=1"
        );
    }

    #[test]
    fn locations_have_no_scheme() {
        assert_eq!(location("ws://h:1/ws?a"), "//h:1/ws?a");
        assert_eq!(location("wss://h/ws?a"), "//h/ws?a");
    }

    #[test]
    fn bodies_have_the_documented_form() {
        let node = NodeId::new("n2").unwrap();
        let user = UserId::new("a\"b").unwrap();
        assert_eq!(
            redirect_body(&node, "ws://h/ws?x"),
            br#"{"node":"n2","url":"ws://h/ws?x"}"#
        );
        assert_eq!(
            locate_body(&user, &node, Some("ws://h/ws?x"), "00ff"),
            br#"{"user":"a\"b","node":"n2","url":"ws://h/ws?x","ttl_ms":30000,"digest":"00ff"}"#
        );
        assert_eq!(
            locate_body(&user, &node, None, "00ff"),
            br#"{"user":"a\"b","node":"n2","ttl_ms":30000,"digest":"00ff"}"#
        );
    }

    proptest! {
        #[test]
        fn location_is_a_suffix_of_the_url(url in any::<String>()) {
            prop_assert!(url.ends_with(location(&url)));
        }
    }
}
