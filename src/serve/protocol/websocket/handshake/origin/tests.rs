use hyper::header::HeaderValue;
use proptest::prelude::*;

use super::*;

/// Returns request headers with one `Origin` header per entry.
fn headers(origins: &[&str]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for origin in origins {
        headers.append(ORIGIN, HeaderValue::from_bytes(origin.as_bytes()).unwrap());
    }
    headers
}

/// Returns whether the allowlist `list` accepts `origin`. The request host and the only member are
/// both `elsewhere`, which must be ignored when an allowlist is configured.
fn allowed_by_list(list: &[&str], origin: &str) -> bool {
    let list: Vec<AllowedOrigin> = list.iter().map(|entry| entry.parse().unwrap()).collect();
    let result = allowed(
        &list,
        Some("elsewhere"),
        ["ws://elsewhere"],
        &headers(&[origin]),
    );
    if result.is_ok() {
        assert_eq!(result, Ok(Some(origin.to_owned())));
    }
    result.is_ok()
}

/// Returns whether `origin` is accepted without an allowlist, given the request's `Host` header and
/// the URLs of the cluster's `members`.
fn allowed_by_host(host: Option<&str>, members: &[&str], origin: &str) -> bool {
    allowed(&[], host, members.iter().copied(), &headers(&[origin])).is_ok()
}

#[test]
fn a_listed_origin_must_match_in_scheme_host_and_port() {
    let list = [
        "https://chat.example.com",
        "http://localhost:3000",
        "http://[::1]:80",
    ];
    // Case, default ports and IPv6 notation are normalized before the comparison.
    for (origin, expected) in [
        ("https://chat.example.com", true),
        ("https://chat.example.com:443", true),
        ("HTTPS://Chat.Example.com", true),
        ("http://localhost:3000", true),
        ("http://[::1]", true),
        ("http://[0:0::1]:80", true),
        ("http://chat.example.com", false),
        ("https://chat.example.com:8443", false),
        ("https://chat.example.com.evil.org", false),
        ("https://evil.org", false),
        ("https://example.com", false),
        ("http://localhost", false),
        ("https://localhost:3000", false),
        ("https://elsewhere", false),
    ] {
        assert_eq!(allowed_by_list(&list, origin), expected, "{origin}");
    }
}

#[test]
fn wildcard_matches_only_subdomains() {
    let list = ["https://*.Example.com", "http://*.localhost:3000"];
    for (origin, expected) in [
        ("https://a.example.com", true),
        ("https://a.b.example.com", true),
        ("https://A.EXAMPLE.COM:443", true),
        ("http://a.localhost:3000", true),
        ("https://example.com", false),
        ("https://.example.com", false),
        ("https://evilexample.com", false),
        ("https://example.com.evil.org", false),
        ("https://a.example.com.evil.org", false),
        ("https://a.example.com.", false),
        ("https://a.example.com:8443", false),
        ("http://a.example.com", false),
        ("wss://a.example.com", false),
        ("https://u@a.example.com", false),
        ("https://evil.org/.example.com", false),
        ("https://evil.org#.example.com", false),
        ("https://*.example.com", false),
        ("https://[::1].example.com", false),
        ("http://a.localhost", false),
        ("http://localhost:3000", false),
    ] {
        assert_eq!(allowed_by_list(&list, origin), expected, "{origin}");
    }
}

#[test]
fn a_wildcard_port_matches_any_port_of_the_same_host() {
    let list = ["http://localhost:*", "http://[::1]:*"];
    for origin in [
        "http://localhost",
        "http://localhost:5173",
        "http://[::1]:80",
    ] {
        assert!(allowed_by_list(&list, origin), "{origin}");
    }
    for origin in ["https://localhost:1", "http://localhost.example:1"] {
        assert!(!allowed_by_list(&list, origin), "{origin}");
    }
    assert!("http://localhost:1:*".parse::<AllowedOrigin>().is_err());
}

#[test]
fn trailing_dot_is_a_different_origin() {
    assert!(!allowed_by_list(
        &["https://example.com"],
        "https://example.com."
    ));
    assert!(allowed_by_list(
        &["https://example.com."],
        "https://example.com."
    ));
    assert!(!allowed_by_host(Some("n1"), &[], "http://n1."));
}

#[test]
fn default_allows_the_request_host_and_member_hosts() {
    let members = [
        "ws://N2.example.com:7002",
        "wss://n3.example.com/",
        "ws://[2001:db8::1]:7003",
    ];
    // Without an allowlist, only the host is compared. The scheme and port are ignored.
    for (host, origin, expected) in [
        (Some("n1:7001"), "http://n1", true),
        (Some("n1:7001"), "https://N1:9999", true),
        (Some("N1"), "http://n1:8080", true),
        (Some("[::1]:7001"), "http://[::1]:8080", true),
        (Some("127.0.0.1:7001"), "http://127.0.0.1:8080", true),
        (Some("n1"), "http://n2.example.com", true),
        (Some("n1"), "https://n3.example.com:1", true),
        (None, "http://[2001:DB8:0::1]", true),
        (Some("n1"), "http://n11", false),
        (Some("n1"), "http://example.com", false),
        (Some("127.0.0.1:7001"), "http://localhost:7001", false),
        (Some("not a host"), "http://n1", false),
        (None, "http://n1", false),
    ] {
        assert_eq!(
            allowed_by_host(host, &members, origin),
            expected,
            "{host:?} {origin}"
        );
    }
    assert!(!allowed_by_host(
        None,
        &["", "ws://", "nonsense/"],
        "http://n1"
    ));
}

#[test]
fn invalid_origins_are_rejected_with_and_without_a_list() {
    for origin in [
        "null",
        "",
        "n1",
        "//n1",
        "://n1",
        "http:n1",
        "http://",
        "http://n1/",
        "http://n1/path",
        "http://n1?x",
        "http://u@n1",
        "http://n1 http://n1",
        "http://n1, http://n1",
        "http://n1:+80",
        "http://n1:65536",
        "http://n1:80:80",
        "http://[::1",
        "http://::1",
        "http://[n1]",
        "http://[::1]x",
        "http://*",
        "http://n\u{e9}1",
    ] {
        assert!(!allowed_by_host(Some("n1"), &[], origin), "{origin}");
        assert!(!allowed_by_list(&["http://n1"], origin), "{origin}");
    }
    // Multiple `Origin` headers are rejected even if each would be allowed.
    let twice = headers(&["http://n1", "http://n1"]);
    let rejected = allowed(&[], Some("n1"), [], &twice).unwrap_err();
    assert_eq!(rejected.status, 403);
    assert!(rejected.message.contains("more than one"), "{rejected}");
}

#[test]
fn requests_without_an_origin_are_accepted() {
    let list = ["https://a".parse().unwrap()];
    for list in [&list[..], &[]] {
        assert_eq!(allowed(list, None, [], &HeaderMap::new()), Ok(None));
    }
}

#[test]
fn invalid_entries_are_rejected() {
    for text in [
        "example.com",
        "https://example.com/",
        "*",
        "https://*",
        "https://*:443",
        "https://*example.com",
        "https://a.*.example.com",
        "https://*.*.example.com",
        "https://*.",
        "https://*.example.com/",
        "https://*.com",
        "https://*.example.com.",
        "https://*..com",
        "https://*.0.0.1",
        "https://*.[::1]",
    ] {
        assert!(text.parse::<AllowedOrigin>().is_err(), "{text}");
    }
}

proptest! {
    #[test]
    fn wildcard_never_matches_outside_its_domain(
        domain in "[a-c]{1,2}\\.[a-c]{1,2}",
        before in "[a-c.]{0,4}",
        end in "(\\.[a-c]{1,2})?",
    ) {
        let list = [format!("https://*.{domain}")];
        let host = format!("{before}{domain}{end}");
        let origin = format!("https://{host}");
        if allowed_by_list(&[&*list[0]], &origin) {
            let subdomain = host.strip_suffix(&format!(".{domain}"));
            prop_assert!(subdomain.is_some_and(|labels| !labels.is_empty()), "{}", host);
        }
        let subdomain = format!("https://x.{domain}");
        prop_assert!(allowed_by_list(&[&*list[0]], &subdomain));
    }

    #[test]
    fn arbitrary_input_never_panics(
        origin in any::<String>(), host in any::<String>(), url in any::<String>(),
    ) {
        if let Ok(value) = HeaderValue::from_bytes(origin.as_bytes()) {
            let mut headers = HeaderMap::new();
            headers.append(ORIGIN, value);
            let _ = allowed(&[], Some(&host), [&*url], &headers);
        }
        let _ = host_and_port(&host);
        let _ = origin.parse::<AllowedOrigin>();
    }
}
