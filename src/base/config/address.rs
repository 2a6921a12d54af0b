//! Checks addresses that are text: `host:port` and URLs. Errors say what is wrong and what would do.

use std::net::{IpAddr, Ipv6Addr};

use hyper::Uri;
use hyper::http::uri::Authority;

/// Why an address is refused. The message says what would do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[doc(hidden)]
pub enum AddressError {
    #[error("{0}; it must be host:port, such as 10.0.0.1:7101, [::1]:7101 or n1.example:7101")]
    NotHostAndPort(&'static str),
    #[error(
        "{reason}; it must have a host, as {scheme}://n1.example:7001 and {scheme}s://n1.example"
    )]
    NotUrl {
        reason: String,
        scheme: &'static str,
    },
    #[error("it may not have a query")]
    HasQuery,
    #[error("it may not end in a slash, since /ws is appended to it")]
    EndsInSlash,
    #[error(
        "it must be https://, or http:// on loopback: anybody on the way could replace the keys"
    )]
    NotHttps,
}

/// Returns the host of a `host:port` that other machines can dial, without the brackets of an IPv6 address.
pub fn dialable(text: &str) -> Result<&str, AddressError> {
    let reason = match host_and_port(text) {
        Ok((host, Some(_))) => return Ok(host),
        Ok((_, None)) => "the port is missing",
        Err(reason) => reason,
    };
    Err(AddressError::NotHostAndPort(reason))
}

/// Recognises hosts that are surely this machine: loopback addresses and `localhost`. Names are not resolved.
pub(super) fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

/// Checks the URL that clients are sent to: `ws` or `wss`, a host, perhaps a port and a path that `/ws` is appended to.
pub fn client_url(text: &str) -> Result<(), AddressError> {
    if text.contains('?') {
        return Err(AddressError::HasQuery);
    }
    if text.ends_with('/') && !text.ends_with("://") {
        return Err(AddressError::EndsInSlash);
    }
    url(text, "ws")
}

/// Checks a URL with this scheme, or with an `s` behind it for TLS. The error says what would do.
pub(super) fn url(text: &str, scheme: &'static str) -> Result<(), AddressError> {
    let rest = text.strip_prefix(scheme).unwrap_or_default();
    let reason = match text.parse::<Uri>() {
        _ if !rest.starts_with("://") && !rest.starts_with("s://") => {
            format!("the scheme must be {scheme} or {scheme}s")
        }
        _ if text.contains('#') => "it may not have a fragment".to_owned(),
        Err(error) => format!("it is not a URL ({error})"),
        Ok(url) => match host_and_port(url.authority().map_or("", Authority::as_str)) {
            Ok(_) => return Ok(()),
            Err(reason) => reason.to_owned(),
        },
    };
    Err(AddressError::NotUrl { reason, scheme })
}

/// Checks a URL from which keys are fetched, and returns its host.
pub fn key_url(text: &str) -> Result<&str, AddressError> {
    url(text, "http")?;
    let (scheme, authority, _) = split(without_query(text));
    let host = host_and_port(authority).map_or("", |(host, _)| host);
    (scheme == "https" || is_loopback(host))
        .then_some(host)
        .ok_or(AddressError::NotHttps)
}

/// Returns a URL without its query, which may have a secret.
pub fn without_query(url: &str) -> &str {
    url.split_once('?').map_or(url, |(url, _)| url)
}

/// Splits a URL for clients into its scheme, `host[:port]`, and a path that does not end in a slash.
fn split(client_url: &str) -> (&str, &str, &str) {
    let (scheme, rest) = client_url.split_once("://").unwrap_or(("ws", client_url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    (scheme, authority, path.trim_end_matches('/'))
}

/// Returns the `host:port/path` of a URL for clients, the same for all spellings of one URL.
pub fn place_of(client_url: &str) -> String {
    let (scheme, authority, path) = split(client_url);
    let (host, port) = host_and_port(authority).unwrap_or((authority, None));
    let port = port.unwrap_or(if scheme == "wss" { 443 } else { 80 });
    let host = match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    };
    format!("{host}:{port}{path}")
}

/// The path of a URL for clients, such as `/n1`; empty if it has none.
pub fn path_of(client_url: &str) -> &str {
    split(client_url).2
}

/// Returns the `host[:port]` of a URL.
pub fn authority_of(url: &str) -> &str {
    split(without_query(url)).1
}

/// Says if the host of a URL is surely this machine.
pub fn is_local_url(url: &str) -> bool {
    host_and_port(authority_of(url)).is_ok_and(|(host, _)| is_loopback(host))
}

/// Says if a client with this `Host` has used this URL. Never true for URLs with a path: nodes may share their host.
pub fn is_reached_by(client_url: &str, host: &str) -> bool {
    let (scheme, ..) = split(client_url);
    place_of(client_url) == place_of(&format!("{scheme}://{host}"))
}

/// Splits `host` or `host:port`, which others must be able to reach. The host loses the brackets of an IPv6 address.
fn host_and_port(authority: &str) -> Result<(&str, Option<u16>), &'static str> {
    if authority.contains('@') {
        return Err("it may not have a user or a password");
    }
    let (host, port) = match authority.rsplit_once(':') {
        // Behind the last colon there may be the end of an IPv6 address.
        Some((host, port)) if !port.ends_with(']') => {
            let number = port.parse::<u16>().ok();
            let number = number.filter(|number| *number > 0 && !port.starts_with('+'));
            (host, Some(number.ok_or("the port must be 1 to 65535")?))
        }
        _ => (authority, None),
    };
    let inner = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let of_name = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    let is_host = match inner {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
        None => host.chars().all(of_name),
    };
    let host = inner.unwrap_or(host);
    let ip = host.parse::<IpAddr>();
    if host.is_empty() {
        Err("the host is missing")
    } else if !is_host {
        Err("the host is not a name or an address")
    } else if ip.is_ok_and(|ip| ip.to_canonical().is_unspecified()) {
        Err("nobody can reach a wildcard address")
    } else {
        Ok((host, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_address_needs_a_host_and_a_port_that_others_can_reach() {
        for (text, host) in [
            ("127.0.0.1:7101", "127.0.0.1"),
            ("[::1]:7101", "::1"),
            ("ringpost-0.ringpost.svc:1", "ringpost-0.ringpost.svc"),
            ("my_host:65535", "my_host"),
        ] {
            assert_eq!(dialable(text), Ok(host), "{text}");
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
            assert!(dialable(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_client_url_has_a_ws_scheme_a_host_and_no_query() {
        for text in [
            "ws://a",
            "wss://a.example:1/n1",
            "ws://[::1]:7001",
            "ws://127.0.0.1:7001",
        ] {
            assert_eq!(client_url(text), Ok(()), "{text}");
        }
        for (text, words) in [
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
            assert!(reason.contains(words), "{text}: {reason}");
        }
    }

    #[test]
    fn a_webhook_url_has_a_scheme_and_a_host_and_no_credentials() {
        for url in [
            "https://hooks.example/",
            "https://10.0.0.1:8443/a?b=c",
            "http://127.0.0.1:8000",
            "http://hooks.example/a/b?c=d",
            "http://[::1]:8000/",
        ] {
            assert_eq!(super::url(url, "http"), Ok(()));
        }
        for (url, words) in [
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
            assert!(reason.contains(words), "{url}: {reason}");
        }
    }

    #[test]
    fn different_spellings_of_a_url_lead_to_the_same_place() {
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
                assert_eq!(place_of(url), place_of(same[0]), "{url}");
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
        for (at, url) in different.iter().enumerate() {
            for other in &different[at + 1..] {
                assert_ne!(place_of(url), place_of(other), "{url} {other}");
            }
        }
    }

    #[test]
    fn the_host_header_shows_which_url_a_client_has_used() {
        for (url, host, same) in [
            ("wss://chat.example", "Chat.example", true),
            ("wss://chat.example", "chat.example:443", true),
            ("ws://chat.example:7001/", "chat.example:7001", true),
            ("ws://chat.example:7001", "chat.example", false),
            ("wss://n1.chat.example", "chat.example", false),
            ("wss://chat.example/n1", "chat.example", false),
        ] {
            assert_eq!(is_reached_by(url, host), same, "{url} {host}");
        }
    }

    #[test]
    fn only_loopback_addresses_and_localhost_count_as_this_machine() {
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
