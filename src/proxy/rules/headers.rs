//! Rewrites the head of a request or response for its next hop (RFC 9110, section 7.6).
//!
//! The app trusts `Ringpost-Key` and the forwarding headers, so a client must have no way to set
//! them: not under another spelling, not in a trailer, and not in a second request that the app
//! finds where we saw a body.

use std::borrow::Cow;
use std::io::Write as _;
use std::net::IpAddr;

use bytes::Bytes;
use hyper::header::{
    ACCEPT, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderName, HeaderValue, ORIGIN,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::{request, response};
use hyper::{HeaderMap, Method, StatusCode, Uri, Version};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// The key by which a request was routed, percent-encoded.
pub const KEY: HeaderName = HeaderName::from_static("ringpost-key");
/// Everything but the unreserved characters of RFC 3986, so that any URL decoder can read a key.
const KEY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub const CLOSE: HeaderValue = HeaderValue::from_static("close");
/// The media type of server-sent events.
pub const EVENT_STREAM: &str = "text/event-stream";

/// Returns whether a header applies to one connection only. Without `Trailer`, hyper sends no
/// trailers. It answers `Expect` itself.
///
/// A request loses no others, even if `Connection` lists them. A client could otherwise remove what
/// a load balancer has added, such as the user that it has authenticated.
fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "expect"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// The other end of the connection on which a request arrived.
#[derive(Debug, Clone, Copy)]
pub struct Sender {
    pub ip: IpAddr,
    /// Whether it is in `--trusted-proxies`.
    pub is_trusted: bool,
    pub has_tls: bool,
    /// Whether both ends have loopback addresses. A service mesh's sidecar passes on remote requests
    /// from a loopback address, but to the pod's own.
    pub is_on_loopback: bool,
}

/// Prepares a request for the app. If it still has an `Upgrade` header afterward, it is a WebSocket
/// handshake. Returns the reason if the request cannot be forwarded.
pub fn prepare_request(head: &mut request::Parts, sender: Sender) -> Result<(), &'static str> {
    let headers = &mut head.headers;
    let encodings: Vec<_> = headers.get_all(TRANSFER_ENCODING).iter().collect();
    let is_chunked = match encodings[..] {
        [] => false,
        [only] if only.as_bytes().eq_ignore_ascii_case(b"chunked") => true,
        _ => return Err("the only supported transfer encoding is chunked"),
    };
    let length = headers.get(CONTENT_LENGTH);
    let has_body = is_chunked || length.is_some_and(|length| length != "0");
    // RFC 6455 requires HTTP/1.1, but by default, nginx passes a handshake on as HTTP/1.0.
    let is_handshake = head.method == Method::GET
        && !has_body
        && has_token(headers, &CONNECTION, "upgrade")
        && wants_websocket(headers);
    let host = host(&head.uri, head.version, headers)?;
    if head.method == Method::CONNECT {
        return Err("CONNECT is not supported");
    }

    remove_if(headers, |name| {
        is_hop_by_hop(name) || is_reserved(name, sender.is_trusted)
    });
    headers.insert(HOST, host);
    add_forwarding(headers, sender);
    if is_chunked {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    if is_handshake {
        add_upgrade(headers);
    }
    head.version = Version::HTTP_11;
    head.uri = origin_form(&head.uri);
    Ok(())
}

/// Returns whether a connection ends with this request or response, before it has been prepared.
pub fn is_last_message(version: Version, headers: &HeaderMap) -> bool {
    has_token(headers, &CONNECTION, "close")
        || version != Version::HTTP_11 && !has_token(headers, &CONNECTION, "keep-alive")
}

/// Returns the value of [`KEY`] for a key.
pub fn encode_key(key: &[u8]) -> HeaderValue {
    let encoded = Cow::from(percent_encode(key, KEY_ESCAPES));
    HeaderValue::from_str(&encoded).expect("it is visible ASCII")
}

pub fn to_bytes(value: &HeaderValue) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

/// Returns the address from which a prepared request arrived at its entry node.
pub fn last_forwarder(headers: &HeaderMap) -> Option<IpAddr> {
    let last = tokens(headers, &FORWARDED_FOR).last()?;
    std::str::from_utf8(last).ok()?.parse().ok()
}

/// Prepares a response for the client. Returns the reason if it cannot be forwarded.
pub fn prepare_response(
    head: &mut response::Parts,
    is_handshake: bool,
) -> Result<(), &'static str> {
    let headers = &mut head.headers;
    let is_switch = head.status == StatusCode::SWITCHING_PROTOCOLS;
    if is_switch && !(is_handshake && has_token(headers, &UPGRADE, "websocket")) {
        return Err("it switched to a protocol that was not offered");
    }
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let connection: Vec<_> = headers.get_all(CONNECTION).iter().cloned().collect();
    remove_if(headers, |name| {
        let mut listed = connection.iter().flat_map(items);
        is_hop_by_hop(name) || listed.any(|item| item.eq_ignore_ascii_case(name.as_ref()))
    });
    if is_switch {
        add_upgrade(headers);
    }
    head.version = Version::HTTP_11;
    Ok(())
}

/// Returns whether a request asks for a WebSocket. Java's client offers `h2c` with every request.
pub fn wants_websocket(headers: &HeaderMap) -> bool {
    has_token(headers, &UPGRADE, "websocket")
}

/// Returns whether a request is for server-sent events, as from a browser's `EventSource`.
pub fn wants_event_stream(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::GET && tokens(headers, &ACCEPT).any(is_event_stream)
}

/// A request that may be from a browser's `EventSource`, which gives up after any error status.
#[derive(Debug)]
pub struct EventSource {
    /// Set if the page has another origin.
    pub origin: Option<HeaderValue>,
}

impl EventSource {
    pub fn of(method: &Method, headers: &HeaderMap) -> Option<Self> {
        wants_event_stream(method, headers).then(|| Self {
            origin: headers.get(ORIGIN).cloned(),
        })
    }
}

/// Returns whether a response consists of server-sent events.
pub fn has_event_stream(head: &response::Parts) -> bool {
    tokens(&head.headers, &CONTENT_TYPE).any(is_event_stream)
}

fn is_event_stream(media_type: &[u8]) -> bool {
    let essence = media_type.split(|byte| *byte == b';').next();
    let essence = essence.unwrap_or_default().trim_ascii();
    essence.eq_ignore_ascii_case(EVENT_STREAM.as_bytes())
}

/// Returns the host that a request is for (RFC 9112, section 3.2).
fn host(uri: &Uri, version: Version, headers: &HeaderMap) -> Result<HeaderValue, &'static str> {
    const INVALID: &str = "a request must have exactly one Host header";
    let mut lines = headers.get_all(HOST).iter();
    match (uri.authority(), lines.next(), lines.next()) {
        (Some(authority), _, None) => authority.as_str().parse().map_err(|_| INVALID),
        (None, Some(host), None) => Ok(host.clone()),
        // The health checks of some load balancers omit it.
        (None, None, _) if version == Version::HTTP_10 => Ok(HeaderValue::from_static("localhost")),
        _ => Err(INVALID),
    }
}

/// Strips the scheme and the host from a request target.
fn origin_form(uri: &Uri) -> Uri {
    match (uri.authority(), uri.query()) {
        (None, _) => uri.clone(),
        (Some(_), None) => uri.path().parse().unwrap_or_default(),
        (Some(_), Some(query)) => format!("{}?{query}", uri.path())
            .parse()
            .unwrap_or_default(),
    }
}

/// Returns the comma-separated items on all lines of a header.
fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    headers.get_all(name).iter().flat_map(items)
}

fn items(line: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    let items = line.as_bytes().split(|byte| *byte == b',');
    items.map(<[u8]>::trim_ascii)
}

fn has_token(headers: &HeaderMap, name: &HeaderName, wanted: &str) -> bool {
    tokens(headers, name).any(|token| token.eq_ignore_ascii_case(wanted.as_bytes()))
}

fn remove_if(headers: &mut HeaderMap, is_unwanted: impl Fn(&HeaderName) -> bool) {
    let unwanted = headers.keys().filter(|name| is_unwanted(name));
    for name in unwanted.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Returns whether a header is our own, or a forwarding header that no trusted proxy vouches for.
fn is_reserved(name: &HeaderName, is_trusted: bool) -> bool {
    let name = name.as_str();
    if !name.starts_with(['f', 'x']) {
        return name.starts_with("ringpost");
    }
    // Servers in the CGI tradition turn all punctuation in a name into underscores. A trusted proxy
    // replaces only the standard spelling, so it vouches for no other.
    let standard = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let is_forwarding =
        standard.starts_with("x-forwarded-") || ["forwarded", "x-real-ip"].contains(&&*standard);
    is_forwarding && !(is_trusted && name == standard)
}

fn add_forwarding(headers: &mut HeaderMap, sender: Sender) {
    let mut chain = Vec::with_capacity(64);
    for address in tokens(headers, &FORWARDED_FOR) {
        chain.extend([address, b", "].into_iter().flatten());
    }
    write!(chain, "{}", sender.ip.to_canonical()).expect("a vector takes any bytes");
    let chain = HeaderValue::from_bytes(&chain);
    headers.insert(FORWARDED_FOR, chain.expect("its parts are header values"));
    let scheme = HeaderValue::from_static(if sender.has_tls { "https" } else { "http" });
    headers.entry(FORWARDED_PROTO).or_insert(scheme);
}

fn add_upgrade(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

#[cfg(test)]
mod tests {
    use hyper::{Request, Response};

    use super::*;

    const HANDSHAKE: [&str; 2] = ["connection: keep-alive, upgrade", "upgrade: h2c, WebSocket"];

    /// Prepares a request with `Host: a` from 10.0.0.1, and returns its target and sorted headers.
    fn prepare(line: &str, headers: &[&str], is_trusted: bool) -> Result<String, &'static str> {
        let (method, target) = line.split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(target)
            .header(HOST, "a");
        for (name, value) in headers.iter().filter_map(|line| line.split_once(": ")) {
            request = request.header(name, value);
        }
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        let sender = Sender {
            ip: "::ffff:10.0.0.1".parse().unwrap(),
            is_trusted,
            has_tls: false,
            is_on_loopback: false,
        };
        prepare_request(&mut head, sender)?;
        let line =
            |(name, value): (_, &HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
        let mut lines: Vec<_> = head.headers.iter().map(line).collect();
        lines.sort();
        Ok(format!("{}|{}", head.uri, lines.join("|")))
    }

    #[test]
    fn a_client_cannot_set_or_remove_what_the_app_trusts() {
        let forged = [
            "Ringpost-Key: a",
            "ringpost_key: a",
            "x-forwarded-for: 1.1.1.1",
            "x_forwarded_proto: https",
            "forwarded: for=1.1.1.1",
            "x-real-ip: 1.1.1.1",
            "trailer: ringpost-key",
            "connection: host, x-forwarded-for, x-user",
            "x-user: 1",
        ];
        let expected = "/|host: a|x-forwarded-for: 10.0.0.1|x-forwarded-proto: http|x-user: 1";
        assert_eq!(prepare("GET /", &forged, false).unwrap(), expected);
    }

    #[test]
    fn a_trusted_proxy_keeps_only_its_forwarding_headers() {
        let headers = [
            "ringpost-key: a",
            "x-forwarded-for: 1.1.1.1",
            "x-forwarded-for: 2.2.2.2",
            "x_forwarded_for: 3.3.3.3",
            "x-forwarded-proto: https",
        ];
        let expected =
            "/|host: a|x-forwarded-for: 1.1.1.1, 2.2.2.2, 10.0.0.1|x-forwarded-proto: https";
        assert_eq!(prepare("GET /", &headers, true).unwrap(), expected);
    }

    #[test]
    fn only_a_bodiless_get_can_upgrade_and_only_to_websocket() {
        let upgrades = |line, headers: &[&str]| {
            prepare(line, headers, false)
                .unwrap()
                .contains("|upgrade: websocket|")
        };
        assert!(upgrades("GET /", &HANDSHAKE));
        assert!(!upgrades("POST /", &HANDSHAKE));
        assert!(!upgrades(
            "GET /",
            &[HANDSHAKE[0], HANDSHAKE[1], "content-length: 1"]
        ));
        assert!(!upgrades("GET /", &[HANDSHAKE[0], "upgrade: h2c"]));
    }

    #[test]
    fn a_request_that_the_app_could_read_differently_is_rejected() {
        assert!(prepare("POST /", &["transfer-encoding: identity, chunked"], false).is_err());
        assert!(prepare("GET /", &["host: b"], false).is_err());
        assert!(prepare("CONNECT b:80", &[], false).is_err());
        let absolute = prepare("GET http://b?c", &[], false).unwrap();
        assert!(absolute.starts_with("/?c|host: b|"), "{absolute}");
    }

    #[test]
    fn a_connection_of_http_1_0_stays_open_only_if_it_asks_to() {
        let is_last = |version, value| {
            let headers = HeaderMap::from_iter([(CONNECTION, HeaderValue::from_static(value))]);
            is_last_message(version, &headers)
        };
        assert!(is_last(Version::HTTP_10, "te") && is_last(Version::HTTP_11, "Close"));
        assert!(!is_last(Version::HTTP_10, "Keep-Alive") && !is_last(Version::HTTP_11, "te"));
    }

    #[test]
    fn an_app_can_switch_protocols_only_after_a_handshake() {
        let switches = |protocol, is_handshake| {
            let response = Response::builder().status(101).header(UPGRADE, protocol);
            prepare_response(&mut response.body(()).unwrap().into_parts().0, is_handshake).is_ok()
        };
        assert!(switches("WebSocket", true));
        assert!(!switches("websocket", false) && !switches("h2c", true));
    }
}
