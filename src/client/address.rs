//! Node addresses, parsed from user input or from redirect URLs.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use hyper::http::uri::Authority;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ringpost_base::tls::RootCertificates;

/// The address of a node.
///
/// Parse one from `host:port`, `ws://host:port` or `http://host:port`. For TLS, use `wss://` or
/// `https://`. With a scheme, the port is optional and defaults to 80, or 443 for TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub(super) authority: Authority,
    pub(super) tls: bool,
    /// Used to verify the node's certificate if `tls` is set.
    pub(super) roots: RootCertificates,
}

/// The error returned when a [`Target`] fails to parse.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub struct InvalidTarget(String);

const VALID_FORMATS: &str =
    "host:port, optionally prefixed with ws:// or http:// (wss:// or https:// for TLS)";

impl Target {
    /// Resolves a redirect URL into a node and a path, including the query string.
    ///
    /// URLs that start with `//` or `/` are resolved relative to this node. Returns `None` if the
    /// URL is invalid or would downgrade from TLS to plaintext.
    #[cfg(feature = "websocket")]
    pub(super) fn resolve(&self, url: &str) -> Option<(Self, String)> {
        let scheme = if self.tls { "wss:" } else { "ws:" };
        let uri: hyper::Uri = match url.strip_prefix('/') {
            Some(rest) if rest.starts_with('/') => format!("{scheme}{url}").parse(),
            Some(_) => return Some((self.clone(), url.to_owned())),
            None => url.parse(),
        }
        .ok()?;
        let node = format!("{}://{}", uri.scheme_str()?, uri.authority()?);
        let target = node
            .parse::<Self>()
            .ok()?
            .with_root_certificates(&self.roots);
        let path = uri.path_and_query()?.to_string();
        (target.tls || !self.tls).then_some((target, path))
    }

    /// Sets the root certificates used to verify the node's TLS certificate.
    #[must_use]
    pub fn with_root_certificates(mut self, roots: &RootCertificates) -> Self {
        self.roots.clone_from(roots);
        self
    }

    /// Returns the host name or IP address, without the brackets around an IPv6 address.
    pub(super) fn host(&self) -> &str {
        self.authority.host().trim_matches(['[', ']'])
    }

    /// Returns the port, falling back to the scheme's default.
    pub(super) fn port(&self) -> u16 {
        let default = if self.tls { 443 } else { 80 };
        self.authority.port_u16().unwrap_or(default)
    }

    /// Returns `true` if the host is a loopback address or `localhost`.
    pub fn is_loopback(&self) -> bool {
        let address = self.host().parse::<IpAddr>();
        address.map_or(self.host() == "localhost", |address| address.is_loopback())
    }
}

impl FromStr for Target {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        let invalid = || InvalidTarget(VALID_FORMATS.to_owned());
        let (scheme, rest) = text.split_at(text.find("://").map_or(0, |at| at + 3));
        let tls = match scheme {
            "http://" | "ws://" => false,
            "https://" | "wss://" => true,
            // Without a scheme, require a port rather than guess port 80.
            "" if text.contains(':') => false,
            _ => return Err(invalid()),
        };
        let (node, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let authority: Authority = node.parse().map_err(|_| invalid())?;
        // `Authority` accepts "host:0" and "host:abc", so validate the port here.
        let has_port = authority.port_u16().is_some_and(|port| port > 0);
        let is_well_formed = has_port || node == authority.host();
        if !is_well_formed || node.contains('@') || authority.host().is_empty() {
            return Err(invalid());
        }
        if !matches!(path, "" | "/" | "/ws") {
            // The path was probably copied from the advertised URL of a node behind a proxy. The
            // client does not need it.
            let expected = format!("{scheme}{node}, without a path (any node will do)");
            return Err(InvalidTarget(expected));
        }
        Ok(Self {
            authority,
            tls,
            roots: RootCertificates::system(),
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match (self.tls, self.authority.port()) {
            (true, _) => "wss://",
            (false, Some(_)) => "",
            // A bare host name would not parse, so include the scheme.
            (false, None) => "ws://",
        };
        write!(f, "{scheme}{}", self.authority)
    }
}

/// Percent-encodes a value for use in a query string.
pub fn percent_encode(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls_and_bare_addresses() {
        for text in [
            "http://127.0.0.1:7001",
            "ws://127.0.0.1:7001/ws",
            "127.0.0.1:7001",
            "127.0.0.1:7001/",
        ] {
            let target: Target = text.parse().unwrap();
            assert_eq!(
                (target.host(), target.port()),
                ("127.0.0.1", 7001),
                "{text}"
            );
        }
        let target: Target = "http://[::1]".parse().unwrap();
        assert_eq!((target.host(), target.port()), ("::1", 80));
        for text in [
            "", "ftp://a", "http://", "a:x", "a:", "a:70000", "u@a", "a/b", "a", "7001",
        ] {
            let rejected = text.parse::<Target>().unwrap_err();
            assert!(rejected.to_string().contains("host:port"), "{text}");
        }
        for (text, without) in [
            ("wss://chat.example/n1", "wss://chat.example"),
            ("wss://chat.example/n1/ws", "wss://chat.example"),
            ("ws://a:7001/ws?user=b", "ws://a:7001"),
            ("a:7001/b", "a:7001"),
        ] {
            let rejected = text.parse::<Target>().unwrap_err().to_string();
            let advice = format!("expected {without}, without a path");
            assert!(rejected.starts_with(&advice), "{text}: {rejected}");
        }
    }

    #[test]
    fn scheme_determines_tls_and_default_port() {
        for (text, port, displayed) in [
            ("https://a", 443, "wss://a"),
            ("wss://a:7001/ws", 7001, "wss://a:7001"),
            ("ws://a:7001/ws", 7001, "a:7001"),
            ("http://a", 80, "ws://a"),
        ] {
            let target: Target = text.parse().unwrap();
            assert_eq!(target.port(), port, "{text}");
            assert_eq!(target.to_string(), displayed, "{text}");
            assert_eq!(target.to_string().parse(), Ok(target), "{text}");
        }
    }

    #[test]
    fn redirects_cannot_downgrade_from_tls() {
        let plain: Target = "a:1".parse().unwrap();
        let (secure, _) = plain.resolve("wss://b/ws").unwrap();
        assert_eq!((secure.port(), secure.tls), (443, true));
        for url in ["//c:2/ws", "/ws", "wss://c:2/ws", "https://c:2/ws"] {
            assert!(secure.resolve(url).unwrap().0.tls, "{url}");
        }
        for url in ["ws://c:2/ws", "http://c:2/ws"] {
            assert_eq!(secure.resolve(url), None, "{url}");
        }
    }

    #[test]
    fn resolves_absolute_and_relative_redirects() {
        let here: Target = "a:1".parse().unwrap();
        for (url, authority, path) in [
            ("ws://b:2/ws?user=x&hop=1", "b:2", "/ws?user=x&hop=1"),
            ("http://b:2", "b:2", "/"),
            ("//b:2/ws?x", "b:2", "/ws?x"),
            ("/ws?x", "a:1", "/ws?x"),
        ] {
            let (target, rest) = here.resolve(url).unwrap();
            assert_eq!(
                (target.authority.as_str(), rest.as_str()),
                (authority, path),
                "{url}"
            );
        }
        for url in ["ftp://b/ws", "b:2/ws", "javascript:1", "ws://", ""] {
            assert!(here.resolve(url).is_none(), "{url}");
        }
    }

    #[test]
    fn only_loopback_addresses_and_localhost_are_loopback() {
        for (text, expected) in [
            ("127.0.0.1:1", true),
            ("127.9.8.7:1", true),
            ("[::1]:1", true),
            ("localhost:1", true),
            ("10.0.0.1:1", false),
            ("0.0.0.0:1", false),
            ("localhost.example:1", false),
        ] {
            let target: Target = text.parse().unwrap();
            assert_eq!(target.is_loopback(), expected, "{text}");
        }
    }

    #[test]
    fn percent_encodes_utf8() {
        assert_eq!(percent_encode("Zoë +1&b=~"), "Zo%C3%AB%20%2B1%26b%3D~");
    }
}
