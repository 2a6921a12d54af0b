//! The check of the `Origin` that browsers send: which pages may connect.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use hyper::HeaderMap;
use hyper::header::ORIGIN;

use super::request::{HandshakeError, single};

/// A text that is not an origin. The message explains the form of an entry of `--allowed-origins`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "it must be scheme://host or scheme://host:port, such as https://chat.example, or \
     https://*.chat.example for what is below it"
)]
pub struct InvalidOrigin;

/// A normalized origin: lower case, no default port, and IPv6 addresses as in RFC 5952.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Origin {
    scheme: String,
    host: String,
    /// `None` stands for the default of the scheme.
    port: Option<u16>,
}

impl FromStr for Origin {
    type Err = InvalidOrigin;

    fn from_str(text: &str) -> Result<Self, InvalidOrigin> {
        let (scheme, authority) = text.split_once("://").ok_or(InvalidOrigin)?;
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
        if scheme.is_empty() || !scheme.bytes().all(allowed) {
            return Err(InvalidOrigin);
        }
        let scheme = scheme.to_ascii_lowercase();
        let (host, port) = host_and_port(authority).ok_or(InvalidOrigin)?;
        let is_default = [("http", Some(80)), ("https", Some(443))].contains(&(&*scheme, port));
        let port = port.filter(|_| !is_default);
        Ok(Self { scheme, host, port })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.host)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

/// An entry of `--allowed-origins`: an origin, or `https://*.example.com` for all subdomains at any depth.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AllowedOrigin {
    /// The origin without `*.`.
    origin: Origin,
    subdomains: bool,
}

impl AllowedOrigin {
    fn matches(&self, origin: &Origin) -> bool {
        if !self.subdomains {
            return self.origin == *origin;
        }
        let below = origin
            .host
            .strip_suffix(&*self.origin.host)
            .and_then(|labels| labels.strip_suffix('.'));
        self.origin.scheme == origin.scheme
            && self.origin.port == origin.port
            && below.is_some_and(|labels| !labels.is_empty())
    }
}

impl FromStr for AllowedOrigin {
    type Err = InvalidOrigin;

    /// Refuses a wildcard below a top-level domain or an address, because many owners have pages there.
    fn from_str(text: &str) -> Result<Self, InvalidOrigin> {
        let subdomains = text.contains("://*.");
        let origin: Origin = text.replacen("://*.", "://", 1).parse()?;
        let host = &*origin.host;
        let (below, top) = host.rsplit_once('.').unwrap_or(("", host));
        let is_address = host.starts_with('[') || top.bytes().all(|byte| byte.is_ascii_digit());
        let is_domain = !is_address && below.split('.').all(|label| !label.is_empty());
        if subdomains && !is_domain && host != "localhost" {
            return Err(InvalidOrigin);
        }
        Ok(Self { origin, subdomains })
    }
}

/// Checks the `Origin` of a request, and returns it unchanged. Requests without one do not come from a page.
///
/// An entry of `origins` must match. Without entries, the host must be that of the request's `Host` or of a member's
/// advertised URL; the port does not matter.
pub fn allowed<'a>(
    origins: &[AllowedOrigin],
    host: Option<&str>,
    member_urls: impl IntoIterator<Item = &'a str>,
    headers: &HeaderMap,
) -> Result<Option<String>, HandshakeError> {
    if !headers.contains_key(ORIGIN) {
        return Ok(None);
    }
    let reject = |message| HandshakeError::new(403, message);
    let text = single(headers, ORIGIN).ok_or_else(|| reject("there is more than one Origin"))?;
    let wrong = "the Origin is null or malformed: open the page from a web server, not from a file";
    let origin: Origin = text.parse().map_err(|_| reject(wrong))?;
    let may = if origins.is_empty() {
        let urls = member_urls.into_iter();
        let of_members = urls.filter_map(|url| url.split('/').nth(2));
        let mut known = host.into_iter().chain(of_members).filter_map(host_and_port);
        known.any(|(host, _)| host == origin.host)
    } else {
        origins.iter().any(|entry| entry.matches(&origin))
    };
    if !may {
        let wrong = "pages of this Origin may not connect: add it to --allowed-origins";
        return Err(reject(wrong));
    }
    Ok(Some(text.to_owned()))
}

/// Returns whether a page of another origin has caused a request that has no `Origin`,
/// as an image or a frame does. Such a request still carries the visitor's cookies.
pub fn is_cross_site_without_origin(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site");
    !headers.contains_key(ORIGIN)
        && site.is_some_and(|site| site != "same-origin" && site != "none")
}

/// Splits `host`, `host:port` or `[v6]:port`, and normalizes the host. The port may be empty, as in RFC 3986.
pub fn host_and_port(authority: &str) -> Option<(String, Option<u16>)> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, port),
        _ => (authority, ""),
    };
    let port = match port {
        "" => None,
        port => Some(port.parse().ok().filter(|_| !port.starts_with('+'))?),
    };
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let host = match host.strip_prefix('[') {
        Some(address) => format!("[{}]", address.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?),
        None if !host.is_empty() && host.bytes().all(allowed) => host.to_ascii_lowercase(),
        None => return None,
    };
    Some((host, port))
}

#[cfg(test)]
mod tests;
