//! Validation and normalization of `host:port` addresses and URLs.
//!
//! A *client URL* is the `ws://` or `wss://` base URL that a node advertises to clients. Nothing in
//! this module resolves host names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hyper::Uri;
use hyper::http::uri::Authority;

/// An invalid address or URL. The message explains how to fix it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[doc(hidden)]
pub enum AddressError {
    #[error("{0}; it must be host:port, such as 10.0.0.1:7101, [::1]:7101 or n1.example:7101")]
    NotHostAndPort(&'static str),
    #[error(
        "{reason}; it must have a host, as in {scheme}://n1.example:7001 or {scheme}s://n1.example"
    )]
    NotUrl {
        reason: String,
        scheme: &'static str,
    },
    #[error("it must not have a query")]
    HasQuery,
    #[error("it must not end in a slash, since /ws is appended to it")]
    EndsInSlash,
    #[error(
        "it must be https://, or http:// on loopback; otherwise keys could be replaced in transit"
    )]
    NotHttps,
}

/// Validates a `host:port` for other machines to dial, and returns the host without IPv6 brackets.
///
/// # Errors
///
/// Returns an error if the host or port is missing or invalid.
pub fn dialable_host(text: &str) -> Result<&str, AddressError> {
    let reason = match host_and_port(text) {
        Ok((host, Some(_))) => return Ok(host),
        Ok((_, None)) => "the port is missing",
        Err(reason) => reason,
    };
    Err(AddressError::NotHostAndPort(reason))
}

/// Removes the brackets around an IPv4 address. A template such as `[$(POD_IP)]:7101` then works
/// for both families.
pub(super) fn without_ipv4_brackets(text: &str) -> String {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) if host.parse::<Ipv4Addr>().is_ok() => format!("{host}{port}"),
        _ => text.to_owned(),
    }
}

/// Returns `true` if `host` is a loopback address or `localhost`.
pub(super) fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

/// Validates a client URL: `ws` or `wss`, a host, and an optional port and path. It must be
/// possible to append `/ws` to it.
///
/// # Errors
///
/// Returns an error if the URL is malformed, has a query, or ends in a slash.
pub fn client_url(text: &str) -> Result<(), AddressError> {
    if text.contains('?') {
        return Err(AddressError::HasQuery);
    }
    if text.ends_with('/') && !text.ends_with("://") {
        return Err(AddressError::EndsInSlash);
    }
    url(text, "ws")
}

/// Validates a URL whose scheme must be `scheme` or its TLS variant, such as `http` or `https`.
///
/// # Errors
///
/// Returns an error if the URL is malformed.
pub fn url(text: &str, scheme: &'static str) -> Result<(), AddressError> {
    let rest = text.strip_prefix(scheme).unwrap_or_default();
    let reason = match text.parse::<Uri>() {
        _ if !rest.starts_with("://") && !rest.starts_with("s://") => {
            format!("the scheme must be {scheme} or {scheme}s")
        }
        _ if text.contains('#') => "it must not have a fragment".to_owned(),
        Err(error) => format!("it is not a URL ({error})"),
        Ok(url) => match host_and_port(url.authority().map_or("", Authority::as_str)) {
            Ok(_) => return Ok(()),
            Err(reason) => reason.to_owned(),
        },
    };
    Err(AddressError::NotUrl { reason, scheme })
}

/// Validates a URL that token keys are fetched from, and returns its host.
///
/// # Errors
///
/// Returns an error if the URL is malformed, or uses plain HTTP with a non-loopback host.
pub fn key_url(text: &str) -> Result<&str, AddressError> {
    url(text, "http")?;
    let (scheme, authority, _) = split(without_query(text));
    let host = host_and_port(authority).map_or("", |(host, _)| host);
    if scheme == "https" || is_loopback(host) {
        Ok(host)
    } else {
        Err(AddressError::NotHttps)
    }
}

/// Strips the query string, which may contain a secret.
pub fn without_query(url: &str) -> &str {
    url.split_once('?').map_or(url, |(url, _)| url)
}

/// Splits a URL into its scheme, authority (`host[:port]`) and path, without a trailing slash.
fn split(client_url: &str) -> (&str, &str, &str) {
    let (scheme, rest) = client_url.split_once("://").unwrap_or(("ws", client_url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    (scheme, authority, path.trim_end_matches('/'))
}

/// Normalizes a client URL to `host:port/path`, so that equivalent spellings compare equal.
pub fn canonical_url(client_url: &str) -> String {
    let (scheme, authority, path) = split(client_url);
    let (host, port) = host_and_port(authority).unwrap_or((authority, None));
    let port = port.unwrap_or(if scheme == "wss" { 443 } else { 80 });
    let host = match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    };
    format!("{host}:{port}{path}")
}

/// Returns the path of a client URL, such as `/n1`, or an empty string if it has none.
pub fn path_of(client_url: &str) -> &str {
    split(client_url).2
}

/// Returns the `host[:port]` part of a URL.
pub fn authority_of(url: &str) -> &str {
    split(without_query(url)).1
}

/// Returns `true` if the URL's host is a loopback address or `localhost`.
pub fn is_local_url(url: &str) -> bool {
    host_and_port(authority_of(url)).is_ok_and(|(host, _)| is_loopback(host))
}

/// Returns `true` if a request with the given `Host` header was addressed to `client_url`.
///
/// This is always `false` for a URL with a path, because several nodes may share its host.
pub fn matches_host_header(client_url: &str, host: &str) -> bool {
    let (scheme, ..) = split(client_url);
    canonical_url(client_url) == canonical_url(&format!("{scheme}://{host}"))
}

/// Parses `host` or `host:port`, and strips IPv6 brackets from the host. Rejects wildcard addresses
/// and port 0, which cannot be dialed.
fn host_and_port(authority: &str) -> Result<(&str, Option<u16>), &'static str> {
    if authority.contains('@') {
        return Err("it must not have a user or a password");
    }
    let (host, port) = match authority.rsplit_once(':') {
        // In a bracketed IPv6 address without a port, the last colon is part of the address.
        Some((host, port)) if !port.ends_with(']') => {
            let number = port.parse::<u16>().ok();
            let number = number.filter(|number| *number > 0 && !port.starts_with('+'));
            (host, Some(number.ok_or("the port must be 1 to 65535")?))
        }
        _ => (authority, None),
    };
    let bracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let is_name_char = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    let is_valid_host = match bracketed {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
        None => host.chars().all(is_name_char),
    };
    let host = bracketed.unwrap_or(host);
    let ip = host.parse::<IpAddr>();
    if host.is_empty() {
        Err("the host is missing")
    } else if !is_valid_host {
        Err("the host is not a name or an address")
    } else if ip.is_ok_and(|ip| ip.to_canonical().is_unspecified()) {
        Err("a wildcard address cannot be dialed")
    } else {
        Ok((host, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ipv4_address_loses_its_brackets() {
        assert_eq!(without_ipv4_brackets("[10.0.0.1]:7101"), "10.0.0.1:7101");
        assert_eq!(without_ipv4_brackets("[fd00::1]:7101"), "[fd00::1]:7101");
    }

    #[test]
    fn peer_address_needs_a_dialable_host_and_port() {
        for (text, host) in [
            ("127.0.0.1:7101", "127.0.0.1"),
            ("[::1]:7101", "::1"),
            ("ringpost-0.ringpost.svc:1", "ringpost-0.ringpost.svc"),
            ("my_host:65535", "my_host"),
        ] {
            assert_eq!(dialable_host(text), Ok(host), "{text}");
        }
        for text in [
            "",
            "host",
            ":7101",
            "host:",
            "host:0",
            "host:65536",
            "host:+1",
            "::1:7101",
            "[::1]",
            "[x]:1",
            "http://host:1",
            "a b:1",
            "u@h:1",
            "0.0.0.0:1",
            "[::]:1",
            "h/x:1",
        ] {
            assert!(dialable_host(text).is_err(), "{text}");
        }
    }

    #[test]
    fn client_url_needs_a_ws_scheme_a_host_and_no_query() {
        for text in [
            "ws://a",
            "wss://a.example:1/n1",
            "ws://[::1]:7001",
            "ws://127.0.0.1:7001",
        ] {
            assert_eq!(client_url(text), Ok(()), "{text}");
        }
        for (text, expected) in [
            ("http://a", "scheme"),
            ("a:7001", "scheme"),
            ("ws://", "must have a host"),
            ("ws://:7001", "host is missing"),
            ("ws://a?x=1", "query"),
            ("ws://a#x", "fragment"),
            ("ws://u:p@a", "user"),
            ("ws://a/", "slash"),
            ("ws://a:0", "port"),
            ("ws://a:", "port"),
            ("ws://0.0.0.0:7001", "wildcard"),
            ("ws://[::]:7001", "wildcard"),
            ("ws://a b", "not a URL"),
            ("ws://a/b c", "not a URL"),
        ] {
            let reason = client_url(text).unwrap_err().to_string();
            assert!(reason.contains(expected), "{text}: {reason}");
        }
    }

    #[test]
    fn webhook_url_needs_a_scheme_a_host_and_no_credentials() {
        for url in [
            "https://hooks.example/",
            "https://10.0.0.1:8443/a?b=c",
            "http://127.0.0.1:8000",
            "http://hooks.example/a/b?c=d",
            "http://[::1]:8000/",
        ] {
            assert_eq!(super::url(url, "http"), Ok(()));
        }
        for (url, expected) in [
            ("https://", "not a URL"),
            ("hooks.example", "scheme must be http"),
            ("ws://hooks.example", "scheme must be http"),
            ("http://", "not a URL"),
            ("http://:80/", "host"),
            ("http://a:b@hooks.example/", "password"),
            ("http://hooks.example:0/", "port"),
            ("http://hooks.example/#top", "fragment"),
            ("http://0.0.0.0:80/", "wildcard"),
        ] {
            let reason = super::url(url, "http").expect_err(url).to_string();
            assert!(reason.contains(expected), "{url}: {reason}");
        }
    }

    #[test]
    fn equivalent_urls_normalize_identically() {
        for same in [
            &[
                "wss://chat.example",
                "wss://Chat.Example.:443",
                "wss://chat.example:0443",
            ][..],
            &[
                "ws://10.0.0.1",
                "ws://10.0.0.1:80",
                "ws://[::ffff:10.0.0.1]",
            ],
            &["ws://[::1]:7001/a", "ws://[0:0::1]:7001/a"],
        ] {
            for url in same {
                assert_eq!(canonical_url(url), canonical_url(same[0]), "{url}");
            }
        }
        let different = [
            "wss://chat.example",
            "ws://chat.example",
            "wss://chat.example:7001",
            "wss://chat.example/n1",
            "wss://chat.example/N1",
            "wss://n1.chat.example",
        ];
        for (index, url) in different.iter().enumerate() {
            for other in &different[index + 1..] {
                assert_ne!(canonical_url(url), canonical_url(other), "{url} {other}");
            }
        }
    }

    #[test]
    fn host_header_identifies_the_url_a_client_used() {
        for (url, host, same) in [
            ("wss://chat.example", "Chat.example", true),
            ("wss://chat.example", "chat.example:443", true),
            ("ws://chat.example:7001/", "chat.example:7001", true),
            ("ws://chat.example:7001", "chat.example", false),
            ("wss://n1.chat.example", "chat.example", false),
            ("wss://chat.example/n1", "chat.example", false),
        ] {
            assert_eq!(matches_host_header(url, host), same, "{url} {host}");
        }
    }

    #[test]
    fn recognizes_loopback_hosts() {
        for host in [
            "127.0.0.1",
            "127.9.9.9",
            "::1",
            "::ffff:127.0.0.1",
            "LOCALHOST",
        ] {
            assert!(is_loopback(host), "{host}");
        }
        for host in ["10.0.0.1", "localhost.example", "fe80::1"] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
