//! Validation of the WebSocket opening handshake, and negotiation of subprotocols and compression.

pub mod origin;
mod request;

use std::time::Duration;

use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, HOST, HeaderName, HeaderValue,
    SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, Version};
use ringpost_base::util::hidden::Hidden;

use super::frame::Deflate;

pub use self::origin::AllowedOrigin;
pub use self::request::HandshakeError;
pub use ringpost_base::util::headers::single;
pub use ringpost_common::upgrade::SUBPROTOCOL_JSON;

const DEFLATE: &str = "permessage-deflate";

/// The prefix of a subprotocol name that carries a bearer token.
const BEARER_SUBPROTOCOL: &str = "ringpost.bearer.";

/// A valid handshake, reduced to what is needed to build the response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upgrade {
    /// The client's `Sec-WebSocket-Key`.
    key: String,
    /// The selected `Sec-WebSocket-Protocol`, if the client offered a supported one.
    pub subprotocol: Option<&'static str>,
}

impl Upgrade {
    /// Computes `Sec-WebSocket-Accept`. This is done on demand because redirects and rejections do
    /// not need it.
    pub fn accept(&self) -> HeaderValue {
        ringpost_common::upgrade::accept(&self.key)
    }
}

/// The delay that [`error_headers`] puts in `Retry-After`.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Returns the headers that accompany an error response with this status.
pub fn error_headers(status: u16) -> &'static [(&'static str, &'static str)] {
    match status {
        401 => &[("www-authenticate", "Bearer")],
        405 => &[("allow", "GET")],
        426 => &[
            ("connection", "upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
        ],
        429 | 503 => &[("retry-after", "1")],
        _ => &[],
    }
}

/// Sets headers on a response, skipping any whose value is not a valid header value.
pub fn set_headers<B>(response: &mut Response<B>, headers: &[(&'static str, &str)]) {
    for (name, value) in headers {
        if let Ok(value) = HeaderValue::from_str(value) {
            response.headers_mut().insert(*name, value);
        }
    }
}

/// Validates a handshake (RFC 6455, section 4.2.1), and selects the first offered subprotocol that
/// is in `supported`.
pub fn check_upgrade(head: &Parts, supported: &[&'static str]) -> Result<Upgrade, HandshakeError> {
    let headers = &head.headers;
    let has_token =
        |field, token| tokens(headers, field).any(|element| element.eq_ignore_ascii_case(token));
    let has_body = headers.contains_key(TRANSFER_ENCODING)
        || headers
            .get_all(CONTENT_LENGTH)
            .iter()
            .any(|length| length != "0");
    let key = single(headers, SEC_WEBSOCKET_KEY).filter(|key| is_key(key));
    let (status, message) = if head.method != Method::GET {
        (405, "a WebSocket handshake must use GET")
    } else if head.version != Version::HTTP_11 {
        (400, "a WebSocket handshake needs HTTP/1.1")
    } else if host(headers).is_none() {
        (400, "the request needs exactly one valid Host")
    } else if has_body {
        (400, "a WebSocket handshake must not have a body")
    } else if !has_token(&UPGRADE, "websocket") || !has_token(&CONNECTION, "upgrade") {
        let message = if key.is_some() {
            "the handshake lacks Upgrade or Connection: a proxy removed them, or the client did \
             when it followed a redirect (in Java, do not set followRedirects)"
        } else {
            "this address is for WebSocket clients: connect with ws:// or wss://"
        };
        (426, message)
    } else if single(headers, SEC_WEBSOCKET_VERSION) != Some("13") {
        (426, "Sec-WebSocket-Version must be 13")
    } else if let Some(key) = key {
        let mut offered = tokens(headers, &SEC_WEBSOCKET_PROTOCOL);
        let find_supported = |name| {
            supported
                .iter()
                .copied()
                .find(|candidate| *candidate == name)
        };
        return Ok(Upgrade {
            key: key.to_owned(),
            subprotocol: offered.find_map(find_supported),
        });
    } else {
        let message = "the request needs one Sec-WebSocket-Key, 16 bytes in base64";
        (400, message)
    };
    Err(HandshakeError::new(status, message))
}

/// Extracts the client's token. The `Authorization` header takes precedence over a subprotocol,
/// which takes precedence over `in_query`. Fails if the chosen source has more than one token.
pub fn token<'a>(
    headers: &'a HeaderMap,
    in_query: Option<&'a Hidden>,
) -> Result<Option<&'a str>, &'static str> {
    let authorization = headers.get_all(AUTHORIZATION).iter().filter_map(|value| {
        // Ignore other schemes, which are usually meant for a proxy.
        let (scheme, token) = value.to_str().ok()?.trim().split_once(' ')?;
        scheme
            .eq_ignore_ascii_case("bearer")
            .then(|| token.trim_start())
    });
    let offered = tokens(headers, &SEC_WEBSOCKET_PROTOCOL);
    let subprotocols = offered.filter_map(|name| name.strip_prefix(BEARER_SUBPROTOCOL));
    let mut found: Vec<_> = authorization.collect();
    if found.is_empty() {
        found.extend(subprotocols);
    }
    match found[..] {
        [] => Ok(in_query.map(Hidden::reveal)),
        [token] => Ok(Some(token)),
        _ => Err("there is more than one token"),
    }
}

/// Accepts the client's first valid permessage-deflate offer (RFC 7692, section 7.1). Returns the
/// negotiated parameters and the `Sec-WebSocket-Extensions` value for the response.
pub fn negotiate_compression(headers: &HeaderMap) -> Option<(Deflate, String)> {
    tokens(headers, &SEC_WEBSOCKET_EXTENSIONS).find_map(accept_deflate)
}

fn accept_deflate(offer: &str) -> Option<(Deflate, String)> {
    let mut parts = offer.split(';').map(str::trim);
    if parts.next() != Some(DEFLATE) {
        return None;
    }
    let mut seen = Vec::new();
    let mut window = None;
    for part in parts {
        let (name, value) = match part.split_once('=') {
            Some((name, value)) => (name.trim_end(), Some(value.trim_start().trim_matches('"'))),
            None => (part, None),
        };
        // A repeated, unknown or invalid parameter disqualifies the offer. The value is `None` if
        // it is absent, and `Some(None)` if it is not a valid window size.
        match (name, value.map(window_bits)) {
            _ if seen.contains(&name) => return None,
            // Our inflater handles any window size, so the client's does not have to be negotiated.
            ("server_no_context_takeover" | "client_no_context_takeover", None)
            | ("client_max_window_bits", None | Some(Some(_))) => {}
            ("server_max_window_bits", Some(Some(bits))) => window = Some(bits),
            _ => return None,
        }
        seen.push(name);
    }
    let size = window.map_or_default(|bits| format!("; server_max_window_bits={bits}"));
    let response =
        format!("{DEFLATE}; server_no_context_takeover; client_no_context_takeover{size}");
    let window_bits = window.unwrap_or(Deflate::WINDOW_BITS_MAX);
    Some((Deflate { window_bits }, response))
}

/// Parses the value of a `max_window_bits` parameter.
fn window_bits(value: &str) -> Option<u8> {
    let bits = value.parse().ok()?;
    let is_valid = (8..=Deflate::WINDOW_BITS_MAX).contains(&bits) && !value.starts_with(['0', '+']);
    is_valid.then_some(bits)
}

/// Returns `true` if `text` is 16 bytes encoded in base64. The unused bits of the last character
/// are not checked, because some clients generate random letters.
fn is_key(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    text.strip_suffix("==")
        .is_some_and(|digits| digits.len() == 22 && digits.bytes().all(allowed))
}

/// Returns the `Host` header, if there is exactly one and it is valid.
pub fn host(headers: &HeaderMap) -> Option<&str> {
    single(headers, HOST).filter(|host| origin::host_and_port(host).is_some())
}

/// Iterates over the comma-separated elements in every line of a header. Lines that contain
/// non-ASCII characters are ignored.
fn tokens<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> {
    headers
        .get_all(name)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(',').map(str::trim))
}

#[cfg(test)]
mod tests;
