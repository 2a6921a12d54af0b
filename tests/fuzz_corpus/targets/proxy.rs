//! Fuzzes what `ringpost proxy` parses itself: a request's head, its key, and frame boundaries.

use hyper::header::{HOST, HeaderName, HeaderValue};
use hyper::{HeaderMap, Request};
use ringpost_proxy::rules::frames::Frames;
use ringpost_proxy::rules::headers::{Sender, prepare_request};
use ringpost_proxy::rules::key;

/// The input is a request target, followed by one `name:value` header per line.
pub fn proxy_request(data: &[u8]) {
    let mut lines = data.split(|byte| *byte == b'\n');
    let Ok(request) = Request::get(lines.next().unwrap_or_default()).body(()) else {
        return;
    };
    let header = |line: &[u8]| {
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
        let value = HeaderValue::from_bytes(value[1..].trim_ascii()).ok()?;
        Some((HeaderName::from_bytes(name).ok()?, value))
    };
    let (mut head, ()) = request.into_parts();
    head.headers = lines.filter_map(header).collect::<HeaderMap>();
    let sender = Sender {
        ip: [192, 0, 2, 1].into(),
        is_trusted: false,
        has_tls: false,
        is_on_loopback: false,
    };
    if prepare_request(&mut head, sender).is_err() {
        return;
    }

    // This is how a CGI server would see the headers.
    let values = |prefix: &str| -> Vec<_> {
        let variable = |name: &HeaderName| name.as_str().replace(['-', '.'], "_");
        let headers = head.headers.iter();
        let matching = headers.filter(|(name, _)| variable(name).starts_with(prefix));
        matching.map(|(_, value)| value.as_bytes()).collect()
    };
    assert!(values("ringpost").is_empty());
    assert_eq!(values("x_forwarded_for"), [b"192.0.2.1"]);
    assert_eq!(values("x_forwarded_proto"), [b"http"]);
    assert_eq!(head.headers.get_all(HOST).iter().count(), 1);
    assert!(head.uri.authority().is_none());

    let sources = ["query:k", "header:k", "cookie:k", "path:2"];
    let sources = sources.map(|source| source.parse().expect("a valid source"));
    if let Ok(Some(key)) = key::find(&sources, &head.uri, &head.headers) {
        assert!(!key.is_empty() && key.len() < data.len());
    }
}

/// The input is a stream of frames, in which every way of reading must find the same boundaries.
pub fn proxy_frames(data: &[u8]) {
    let (mut by_byte, mut by_safe_read) = (Frames::default(), Frames::default());
    let mut rest = data;
    while !rest.is_empty() {
        let (read, unread) = rest.split_at(by_safe_read.safe_read_len().min(rest.len()));
        for (index, byte) in read.iter().enumerate() {
            assert!(index == 0 || !by_byte.is_at_boundary());
            by_byte.advance(&[*byte]);
        }
        by_safe_read.advance(read);
        assert_eq!(by_safe_read, by_byte);
        rest = unread;
    }
    let mut at_once = Frames::default();
    at_once.advance(data);
    assert_eq!(at_once, by_byte);
}
