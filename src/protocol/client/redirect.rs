//! Redirects of clients to the node that owns their user.
//!
//! *Invariant:* no client is redirected to an address that it has named itself. `Host` is compared, never copied.

use hyper::HeaderMap;
use hyper::header::ORIGIN;
use ringpost_base::config::RedirectLocation;
use ringpost_base::id::{NodeId, UserId};
use ringpost_base::util::json::to_vec;
use serde::Serialize;

/// The answer to a client whose user another node owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RedirectMode {
    /// Status 307.
    Http,
    /// Status 101, a `redirect` message and a Close. Errors have the same form.
    Frame,
    /// No redirect: this node serves the client and never tells it to move.
    Never,
}

/// The mode for a client. Browsers do not follow HTTP redirects of a handshake.
pub fn mode(asked: Option<RedirectMode>, headers: &HeaderMap) -> RedirectMode {
    asked.unwrap_or(if is_browser(headers) {
        RedirectMode::Frame
    } else {
        RedirectMode::Http
    })
}

/// Returns whether the handshake comes from a browser. Browsers hide the status of a handshake from scripts.
pub fn is_browser(headers: &HeaderMap) -> bool {
    let mut modes = headers.get_all("sec-fetch-mode").iter();
    headers.contains_key(ORIGIN)
        || modes.any(|mode| mode.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The URL for a client, from a member's advertised URL and the query of [`super::query::Query::onward`].
pub fn target_url(advertised_url: &str, onward_query: &str) -> String {
    format!("{}/ws?{onward_query}", advertised_url.trim_end_matches('/'))
}

/// Returns the `Location` of a redirect to a `ws` or `wss` URL, in the configured form.
pub fn location(url: &str, form: RedirectLocation) -> String {
    let relative = url.strip_prefix("ws:").or_else(|| url.strip_prefix("wss:"));
    let relative = relative.filter(|_| form == RedirectLocation::SchemeRelative);
    relative.unwrap_or(url).to_owned()
}

/// The JSON body of an HTTP redirect.
pub fn redirect_body(node: &NodeId, url: &str) -> Vec<u8> {
    #[derive(Serialize)]
    struct Redirect<'a> {
        node: &'a str,
        url: &'a str,
    }
    let node = node.as_str();
    to_vec(&Redirect { node, url })
}

/// The JSON body of an answer of `/locate`, which clients may use for 30 seconds. Without a `url` the client connects to
/// the address that it has asked. `digest` is the fingerprint of the ring.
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
    fn the_parameter_overrides_the_default_for_the_client() {
        let plain = HeaderMap::new();
        let mut browser = HeaderMap::new();
        browser.insert(ORIGIN, HeaderValue::from_static("null"));
        let mut fetch = HeaderMap::new();
        fetch.insert("sec-fetch-mode", HeaderValue::from_static("websocket"));
        let mut page = HeaderMap::new();
        page.insert("sec-fetch-mode", HeaderValue::from_static("navigate"));
        for (headers, by_itself) in [
            (&plain, RedirectMode::Http),
            (&page, RedirectMode::Http),
            (&browser, RedirectMode::Frame),
            (&fetch, RedirectMode::Frame),
        ] {
            assert_eq!(mode(None, headers), by_itself);
            for asked in [RedirectMode::Http, RedirectMode::Frame, RedirectMode::Never] {
                assert_eq!(mode(Some(asked), headers), asked);
            }
        }
    }

    #[test]
    fn redirects_use_the_url_of_the_member_with_path_and_query() {
        let url = target_url("ws://n2:7002", "user=a%2Fb&hop=1");
        assert_eq!(url, "ws://n2:7002/ws?user=a%2Fb&hop=1");
        assert_eq!(target_url("wss://n2/", "hop=1"), "wss://n2/ws?hop=1");
        assert_eq!(
            target_url("wss://h/base/", "hop=1"),
            "wss://h/base/ws?hop=1"
        );
    }

    #[test]
    fn locations_have_no_scheme_by_default() {
        use RedirectLocation::{Absolute, SchemeRelative};
        assert_eq!(location("ws://h:1/ws?a", SchemeRelative), "//h:1/ws?a");
        assert_eq!(location("wss://h/ws?a", SchemeRelative), "//h/ws?a");
        assert_eq!(location("wss://h/ws?a", Absolute), "wss://h/ws?a");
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
        fn a_location_is_the_url_or_its_tail(url in any::<String>()) {
            prop_assert!(url.ends_with(&location(&url, RedirectLocation::SchemeRelative)));
            prop_assert_eq!(location(&url, RedirectLocation::Absolute), url);
        }
    }
}
