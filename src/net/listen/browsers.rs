//! Protects loopback ports against requests that a website triggers in a visitor's browser.

use std::net::{IpAddr, Ipv4Addr};

use hyper::header::ORIGIN;
use hyper::http::uri::Authority;
use hyper::{Request, Version};
use ringpost_base::util::headers::single;

/// The health probes. They reveal nothing about the cluster, so they need no API key.
pub const OPEN_PATHS: [&str; 2] = ["/healthz", "/readyz"];

/// Rejects requests that come from a browser.
///
/// Any website can make a browser send requests to a loopback address. Browsers identify such
/// requests with `Origin` or `Sec-Fetch-Site`, while backends send neither header.
pub fn reject_browsers<B>(request: &Request<B>) -> Result<(), &'static str> {
    // A GET from an `<img>` tag carries no `Origin`. The page cannot read the response, but it
    // could still use up all the tail slots.
    let site = single(request.headers(), "sec-fetch-site").filter(|_| request.method().is_safe());
    if request.headers().contains_key(ORIGIN) || matches!(site, Some("cross-site" | "same-site")) {
        let message = "this API is for backends: requests from browsers, which have an Origin or \
                       come from another site, are not allowed";
        return Err(message);
    }
    Ok(())
}

/// Rejects any `Host` other than `localhost` or an IP address, to prevent DNS rebinding.
///
/// A website can point its own domain at a loopback address, after which the browser treats the
/// node as part of that site. HTTP/2 is exempt because browsers only use it over TLS.
pub fn reject_foreign_hosts<B>(request: &Request<B>) -> Result<(), &'static str> {
    if request.version() >= Version::HTTP_2
        || OPEN_PATHS.contains(&request.uri().path())
        // Some old clients omit `Host`, but browsers never do.
        || !request.headers().contains_key("host")
        || single(request.headers(), "host").is_some_and(is_plainly_local)
    {
        return Ok(());
    }
    let message = "on a loopback address without --api-keys-file, the Host header must be \
                   localhost or an IP address such as 127.0.0.1, and not 0.0.0.0, [::] or an \
                   IPv4-mapped address";
    Err(message)
}

/// Like [`is_local`], but false for an unspecified or IPv4-mapped address.
///
/// Those can lead to loopback, but browsers do not treat them as such. They then omit
/// `Sec-Fetch-Site`, so that a GET from any website would pass [`reject_browsers`].
fn is_plainly_local(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|_| !host.ends_with(']'));
    let name = name.map_or(host, |(name, _port)| name);
    match name.trim_matches(['[', ']', '.']).parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified() && ip == ip.to_canonical(),
        Err(_) => is_local(host),
    }
}

/// Returns whether a `Host` header is `localhost` or an IP address, which no website can own.
pub fn is_local(host: &str) -> bool {
    let Ok(host) = host.parse::<Authority>() else {
        return false;
    };
    let name = host.host().to_ascii_lowercase();
    let name = name.trim_end_matches('.');
    name.starts_with('[')
        || name.parse::<Ipv4Addr>().is_ok()
        || name == "localhost"
        || name.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use hyper::header::HOST;

    use super::*;

    fn is_accepted(version: Version, path: &str, hosts: &[&str]) -> bool {
        let mut request = Request::get(path).version(version);
        for host in hosts {
            request = request.header(HOST, *host);
        }
        reject_foreign_hosts(&request.body(()).unwrap()).is_ok()
    }

    #[test]
    fn the_error_says_which_ip_addresses_are_rejected() {
        let request = Request::get("/").header(HOST, "0.0.0.0").body(());
        let error = reject_foreign_hosts(&request.unwrap()).unwrap_err();
        assert!(error.contains("not 0.0.0.0"), "{error}");
    }

    #[test]
    fn accepts_only_ip_addresses_and_localhost_as_host() {
        for host in [
            "127.0.0.1:7201",
            "127.0.0.1",
            "[::1]:7201",
            "localhost:7201",
            "LOCALHOST",
            "n1.localhost:7201",
            "10.0.0.7:80",
        ] {
            assert!(is_accepted(Version::HTTP_11, "/", &[host]), "{host}");
        }
        for host in [
            "evil.example:7201",
            "localhost.evil",
            "",
            "127.0.0.1.evil:80",
            "0.0.0.0:7201",
            "[::]:7201",
            "[::ffff:7f00:1]:7201",
            "[::ffff:0.0.0.0]",
        ] {
            assert!(
                !is_accepted(Version::HTTP_11, "/v1/cluster", &[host]),
                "{host}"
            );
            assert!(is_accepted(Version::HTTP_11, "/healthz", &[host]), "{host}");
            assert!(
                is_accepted(Version::HTTP_2, "/v1/cluster", &[host]),
                "{host}"
            );
        }
        assert!(!is_accepted(
            Version::HTTP_11,
            "/",
            &["localhost", "localhost"]
        ));
        assert!(is_accepted(Version::HTTP_10, "/metrics", &[]));
    }
}
