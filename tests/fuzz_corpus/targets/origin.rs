//! Fuzzes the matching of `Origin` headers against the allowlist.

use hyper::HeaderMap;
use hyper::header::{HeaderValue, ORIGIN};
use ringpost_protocol::websocket::handshake::{AllowedOrigin, origin};

/// The input is three lines: an allowlist entry, an `Origin` and a `Host`.
pub fn origin(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let mut lines = text.split('\n');
    let mut line = || lines.next().unwrap_or_default();
    let entry = line();
    let requested = line();
    let host = line();
    let Ok(value) = HeaderValue::from_str(requested) else {
        return;
    };
    let headers: HeaderMap = [(ORIGIN, value)].into_iter().collect();
    let _ = origin::allowed(&[], Some(host), ["wss://n2.example"], &headers);
    let Ok(listed) = entry.parse::<AllowedOrigin>() else {
        return;
    };
    assert!(!matches!(entry, "*" | "null"));
    if let Ok(echoed) = origin::allowed(&[listed], Some(host), [], &headers) {
        // Surrounding whitespace is not part of a header's value (RFC 9110, section 5.5).
        let requested = requested.trim_matches([' ', '\t']);
        assert_eq!(echoed.as_deref(), Some(requested));
        let entry = entry.to_ascii_lowercase();
        let requested = requested.to_ascii_lowercase();
        if let Some((scheme, domain)) = entry.split_once("://*.") {
            let (domain, _) = domain.split_once(':').unwrap_or((domain, ""));
            let requested = requested
                .strip_prefix(&format!("{scheme}://"))
                .expect("the same scheme");
            let (host, _) = requested.split_once(':').unwrap_or((requested, ""));
            let subdomain = host.strip_suffix(&format!(".{domain}"));
            assert!(
                subdomain.is_some_and(|labels| !labels.is_empty()),
                "{host} for {domain}"
            );
        }
    }
}
