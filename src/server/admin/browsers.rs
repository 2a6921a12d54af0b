//! Keeps web pages from calling the admin address by way of their visitors' browsers.

use std::net::Ipv4Addr;

use hyper::header::ORIGIN;
use hyper::{Request, Version};
use ringpost_base::error::ErrorCode;
use ringpost_protocol::api::Fault;
use ringpost_protocol::websocket::handshake::origin::host_and_port;
use ringpost_protocol::websocket::handshake::single;

use super::permissions::OPEN_PATHS;

/// Refuses requests with an `Origin`: any web site can make a browser call loopback addresses, and even give them a
/// name of its own. Backends send no `Origin`.
pub(super) fn reject_browsers<B>(request: &Request<B>) -> Result<(), Fault> {
    // A GET for an image has no `Origin`. Its page cannot read the answer, but could take all tails.
    let site = single(request.headers(), "sec-fetch-site").filter(|_| request.method().is_safe());
    if request.headers().contains_key(ORIGIN) || matches!(site, Some("cross-site" | "same-site")) {
        let message = "this is for backends, not for pages: a request with an Origin, or of another site, is refused";
        return Err(Fault::new(ErrorCode::NotAllowed, message));
    }
    Ok(())
}

/// Refuses names other than `localhost` and addresses. A web site can point its own name at a loopback address, and a
/// browser then treats the node as part of that site (DNS rebinding). HTTP/2 passes: browsers speak it only with TLS.
pub(super) fn reject_foreign_hosts<B>(request: &Request<B>) -> Result<(), Fault> {
    if request.version() >= Version::HTTP_2
        || OPEN_PATHS.contains(&request.uri().path())
        // Some old programs send no Host; browsers always do.
        || !request.headers().contains_key("host")
        || single(request.headers(), "host").is_some_and(is_local)
    {
        return Ok(());
    }
    let message = "on a loopback address and without --api-keys-file a node answers only when it is \
                   asked for as localhost or by address";
    Err(Fault::new(ErrorCode::NotAllowed, message))
}

fn is_local(host: &str) -> bool {
    let (name, _) = host_and_port(host).unwrap_or_default();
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
    fn a_node_on_loopback_accepts_only_ip_addresses_and_localhost_as_host() {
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
