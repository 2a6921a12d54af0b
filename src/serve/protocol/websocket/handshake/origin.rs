//! Checks the `Origin` header that browsers send, which determines the web apps that may connect.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use hyper::HeaderMap;
use hyper::header::ORIGIN;
use ringpost_base::util::headers::single;

use super::request::HandshakeError;

/// The error for text that is not a valid origin. Its message describes the syntax of an
/// `--allowed-origins` entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "it must be scheme://host or scheme://host:port, such as https://chat.example, or \
     https://*.chat.example for its subdomains"
)]
pub struct InvalidOrigin;

/// A normalized origin: lowercase, without the default port, and with IPv6 addresses in RFC 5952
/// form.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Origin {
    scheme: String,
    host: String,
    /// `None` for the scheme's default port.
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

/// An entry in `--allowed-origins`. This is either an exact origin, or a wildcard such as
/// `https://*.example.com` that matches subdomains at any depth. The port can also be `*`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AllowedOrigin {
    /// The origin, without any `*.` prefix or `:*` suffix.
    origin: Origin,
    subdomains: bool,
    any_port: bool,
}

impl AllowedOrigin {
    /// Returns whether the entry covers a normalized host name, on any scheme and port.
    pub fn matches_host(&self, host: &str) -> bool {
        if !self.subdomains {
            return self.origin.host == host;
        }
        let prefix = host.strip_suffix(&*self.origin.host);
        let labels = prefix.and_then(|prefix| prefix.strip_suffix('.'));
        labels.is_some_and(|labels| !labels.is_empty())
    }

    fn matches(&self, origin: &Origin) -> bool {
        self.matches_host(&origin.host)
            && self.origin.scheme == origin.scheme
            && (self.any_port || self.origin.port == origin.port)
    }
}

impl FromStr for AllowedOrigin {
    type Err = InvalidOrigin;

    /// Rejects wildcards on a top-level domain or an IP address, because they would match sites
    /// with unrelated owners.
    fn from_str(text: &str) -> Result<Self, InvalidOrigin> {
        let subdomains = text.contains("://*.");
        let any_port = text.ends_with(":*");
        // The colon stays, so that an entry with two ports is invalid.
        let text = &text[..text.len() - usize::from(any_port)];
        let origin: Origin = text.replacen("://*.", "://", 1).parse()?;
        let host = &*origin.host;
        let (prefix, last_label) = host.rsplit_once('.').unwrap_or(("", host));
        let is_address =
            host.starts_with('[') || last_label.bytes().all(|byte| byte.is_ascii_digit());
        let is_domain = !is_address && prefix.split('.').all(|label| !label.is_empty());
        if subdomains && !is_domain && host != "localhost" {
            return Err(InvalidOrigin);
        }
        Ok(Self {
            origin,
            subdomains,
            any_port,
        })
    }
}

/// Checks a request's `Origin` header and returns it unchanged. A request without one is allowed,
/// because it does not come from a web app.
///
/// The origin must match an entry in `origins`. If that list is empty, the origin's host must
/// instead match the request's `Host` or a node's advertised URL, on any port.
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
    let origin: Origin = text.parse().map_err(|_| {
        reject("the Origin is null or malformed: open the page from a web server, not from a file")
    })?;
    let is_allowed = if origins.is_empty() {
        let member_hosts = member_urls
            .into_iter()
            .filter_map(|url| url.split('/').nth(2));
        host.into_iter()
            .chain(member_hosts)
            .filter_map(host_and_port)
            .any(|(host, _)| host == origin.host)
    } else {
        origins.iter().any(|entry| entry.matches(&origin))
    };
    if !is_allowed {
        return Err(reject(
            "this Origin is not allowed to connect: add it to --allowed-origins",
        ));
    }
    Ok(Some(text.to_owned()))
}

/// Returns `true` if another site triggered a request that has no `Origin`, for example through an
/// image or iframe. Such requests still carry the visitor's cookies.
pub fn is_cross_site_without_origin(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site");
    !headers.contains_key(ORIGIN)
        && site.is_some_and(|site| site != "same-origin" && site != "none")
}

/// Splits `host`, `host:port` or `[v6]:port`, and normalizes the host. As in RFC 3986, the port may
/// be empty.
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
