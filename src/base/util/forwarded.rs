//! Determines a client's address from `X-Forwarded-For` when it connects through trusted proxies.

use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use ipnet::IpNet;

use super::networks::is_in;

/// Returns the client's address for a request received from the socket address `from`.
///
/// Each proxy appends its caller's address to `X-Forwarded-For`, so the client is the rightmost
/// entry that is not a trusted proxy. Anything to the left of that entry could be forged. The port
/// is 0 if the entry does not include one.
pub fn client(proxies: &[IpNet], from: SocketAddr, headers: &HeaderMap) -> SocketAddr {
    let mut client = from;
    // Walk the entries from right to left, for as long as a trusted proxy vouches for the next one.
    let entries = headers
        .get_all("x-forwarded-for")
        .iter()
        .rev()
        .flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .filter(|entry| !entry.is_empty());
    for entry in entries {
        if !is_in(proxies, client.ip()) {
            break;
        }
        // Stop if the proxy wrote something other than an address, such as "unknown".
        let Some(caller) = parse_address(entry) else {
            break;
        };
        client = caller;
    }
    client
}

/// Parses an IP address with an optional port. Brackets around a bare IPv6 address are optional.
fn parse_address(entry: &[u8]) -> Option<SocketAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    match bare.unwrap_or(text).parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, 0)),
        Err(_) => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;
    use proptest::prelude::*;

    use super::*;

    fn proxies() -> Vec<IpNet> {
        ["10.0.0.0/8", "fd00::/8"]
            .map(|network| network.parse().unwrap())
            .to_vec()
    }

    /// Returns the client address for a connection from `from` with these `X-Forwarded-For` lines.
    fn resolve(from: &str, lines: &[&str]) -> String {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append("x-forwarded-for", HeaderValue::from_str(line).unwrap());
        }
        let from = SocketAddr::new(from.parse().unwrap(), 9);
        client(&proxies(), from, &headers).to_string()
    }

    #[test]
    fn the_rightmost_address_that_is_not_a_proxy_is_the_client() {
        for (from, lines, client) in [
            ("10.0.0.1", &["192.0.2.1"][..], "192.0.2.1:0"),
            ("10.0.0.1", &["198.51.100.9, 192.0.2.1"], "192.0.2.1:0"),
            ("10.0.0.1", &["192.0.2.1, 10.0.0.2,10.0.0.3"], "192.0.2.1:0"),
            (
                "10.0.0.1",
                &["198.51.100.9", "192.0.2.1", "10.0.0.2"],
                "192.0.2.1:0",
            ),
            (
                "::ffff:10.0.0.1",
                &["192.0.2.1, ::ffff:10.0.0.2"],
                "192.0.2.1:0",
            ),
            ("fd00::1", &["2001:db8::1"], "[2001:db8::1]:0"),
            // Every address is a trusted proxy.
            ("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3:0"),
        ] {
            assert_eq!(resolve(from, lines), client, "{lines:?}");
        }
    }

    #[test]
    fn ignores_headers_from_untrusted_addresses() {
        assert_eq!(resolve("192.0.2.1", &["198.51.100.9"]), "192.0.2.1:9");
        assert_eq!(resolve("192.0.2.1", &["10.0.0.1"]), "192.0.2.1:9");
        let mut headers = HeaderMap::new();
        headers.insert("x-forwarded-for", HeaderValue::from_static("198.51.100.9"));
        let from = "192.0.2.1:9".parse().unwrap();
        assert_eq!(client(&[], from, &headers), from);
    }

    #[test]
    fn addresses_may_have_brackets_and_ports() {
        for (entry, client) in [
            ("192.0.2.1:4711", "192.0.2.1:4711"),
            ("[2001:db8::1]", "[2001:db8::1]:0"),
            ("[2001:db8::1]:4711", "[2001:db8::1]:4711"),
            (" 192.0.2.1 ,, ", "192.0.2.1:0"),
        ] {
            assert_eq!(resolve("10.0.0.1", &[entry]), client, "{entry}");
        }
    }

    #[test]
    fn stops_at_an_entry_that_is_not_an_address() {
        for entry in [
            "",
            "unknown",
            "_hidden",
            "192.0.2.1:x",
            "[192.0.2.1",
            "1.2.3",
        ] {
            assert_eq!(resolve("10.0.0.1", &[entry]), "10.0.0.1:9", "{entry}");
            let chain = format!("192.0.2.1, {entry}, 10.0.0.2");
            let expected = if entry.is_empty() {
                "192.0.2.1:0"
            } else {
                "10.0.0.2:0"
            };
            assert_eq!(resolve("10.0.0.1", &[&chain]), expected, "{entry}");
        }
    }

    proptest! {
        #[test]
        fn clients_cannot_spoof_their_address(
            forged in proptest::collection::vec("[0-9a-f:.,\\[\\] x]{0,40}", 0..4),
            client in any::<u32>().prop_map(|bits| IpAddr::from(bits.to_be_bytes())),
            proxy_count in 0_u8..4,
        ) {
            prop_assume!(!is_in(&proxies(), client));
            // The first proxy appends the client's address, and each later proxy appends that of
            // its predecessor.
            let mut lines: Vec<String> = forged;
            let proxies = (0..proxy_count).map(|proxy| format!("10.0.0.{proxy}"));
            let chain: Vec<_> = std::iter::once(client.to_string()).chain(proxies).collect();
            lines.push(chain.join(", "));
            let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
            let expected = SocketAddr::new(client, 0).to_string();
            prop_assert_eq!(resolve("10.0.0.9", &lines), expected);
        }

        #[test]
        fn addresses_round_trip(bits in any::<u128>(), port in any::<u16>()) {
            let ip = IpAddr::from(bits.to_be_bytes());
            let with_port = SocketAddr::new(ip, port);
            prop_assert_eq!(parse_address(with_port.to_string().as_bytes()), Some(with_port));
            prop_assert_eq!(parse_address(ip.to_string().as_bytes()), Some(SocketAddr::new(ip, 0)));
        }
    }
}
