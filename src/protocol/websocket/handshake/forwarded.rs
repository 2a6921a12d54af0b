//! The client address of a request that has come through proxies.

use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use ipnet::IpNet;
use ringpost_base::util::networks::is_in;

/// Returns the client's address for a request on a connection from `from`. Each proxy appends the address
/// of its caller to `X-Forwarded-For`, so the client is the rightmost address that is not a trusted
/// proxy. Everything to the left of it may be forged by the client. The port is 0 if the header has none.
pub fn client(proxies: &[IpNet], from: SocketAddr, headers: &HeaderMap) -> SocketAddr {
    let mut client = from;
    let lines = headers.get_all("x-forwarded-for").iter().rev();
    let entries = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    let entries = entries.map(<[u8]>::trim_ascii);
    for entry in entries.filter(|entry| !entry.is_empty()) {
        if !is_in(proxies, client.ip()) {
            break;
        }
        // The proxy has written no address, such as "unknown".
        let Some(before) = address(entry) else { break };
        client = before;
    }
    client
}

/// Parses an IP address with or without a port, and IPv6 with or without brackets.
fn address(entry: &[u8]) -> Option<SocketAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let ip = bare.unwrap_or(text).parse::<IpAddr>();
    let address = ip.map(|ip| SocketAddr::new(ip, 0));
    address.or_else(|_| text.parse()).ok()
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

    /// Returns the client's address for a connection from `from` with these `X-Forwarded-For` lines.
    fn seen(from: &str, lines: &[&str]) -> String {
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
            // All addresses are trusted proxies.
            ("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3:0"),
        ] {
            assert_eq!(seen(from, lines), client, "{lines:?}");
        }
    }

    #[test]
    fn headers_of_untrusted_addresses_are_ignored() {
        assert_eq!(seen("192.0.2.1", &["198.51.100.9"]), "192.0.2.1:9");
        assert_eq!(seen("192.0.2.1", &["10.0.0.1"]), "192.0.2.1:9");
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
            assert_eq!(seen("10.0.0.1", &[entry]), client, "{entry}");
        }
    }

    #[test]
    fn an_entry_without_an_address_ends_the_search_at_the_last_proxy() {
        for entry in [
            "",
            "unknown",
            "_hidden",
            "192.0.2.1:x",
            "[192.0.2.1",
            "1.2.3",
        ] {
            assert_eq!(seen("10.0.0.1", &[entry]), "10.0.0.1:9", "{entry}");
            let chain = format!("192.0.2.1, {entry}, 10.0.0.2");
            let known = if entry.is_empty() {
                "192.0.2.1:0"
            } else {
                "10.0.0.2:0"
            };
            assert_eq!(seen("10.0.0.1", &[&chain]), known, "{entry}");
        }
    }

    proptest! {
        #[test]
        fn a_client_cannot_choose_its_address(
            invented in proptest::collection::vec("[0-9a-f:.,\\[\\] x]{0,40}", 0..4),
            client in any::<u32>().prop_map(|bits| IpAddr::from(bits.to_be_bytes())),
            behind in 0_u8..4,
        ) {
            prop_assume!(!is_in(&proxies(), client));
            // The first proxy appends the client's address. Each further proxy appends the previous one's.
            let mut lines: Vec<String> = invented;
            let proxies = (0..behind).map(|proxy| format!("10.0.0.{proxy}"));
            let chain: Vec<_> = std::iter::once(client.to_string()).chain(proxies).collect();
            lines.push(chain.join(", "));
            let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
            let expected = SocketAddr::new(client, 0).to_string();
            prop_assert_eq!(seen("10.0.0.9", &lines), expected);
        }

        #[test]
        fn an_address_survives_formatting_and_parsing(bits in any::<u128>(), port in any::<u16>()) {
            let ip = IpAddr::from(bits.to_be_bytes());
            let with_port = SocketAddr::new(ip, port);
            prop_assert_eq!(address(with_port.to_string().as_bytes()), Some(with_port));
            prop_assert_eq!(address(ip.to_string().as_bytes()), Some(SocketAddr::new(ip, 0)));
        }
    }
}
