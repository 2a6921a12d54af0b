//! Fuzzes the WebSocket handshake and redirects.

use std::net::SocketAddr;

use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, Uri, Version};
use ringpost_base::util::forwarded;
use ringpost_protocol::client::query::Query;
use ringpost_protocol::client::redirect;
use ringpost_protocol::websocket::handshake::{SUBPROTOCOL_JSON, check_upgrade, host, origin};

const ADVERTISED: &str = "wss://n2.example:7002/base";

/// The input is an HTTP request head. Redirects must point to a cluster member, and response
/// headers must be valid.
pub fn handshake(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let mut lines = text.split('\n').map(|line| line.trim_end_matches('\r'));
    let mut words = lines.next().unwrap_or_default().splitn(3, ' ');
    let method = words.next().unwrap_or_default();
    let target = words.next().unwrap_or("/");
    let version = words.next();
    let headers: HeaderMap = lines.filter_map(field).collect();
    let (_, query) = target.split_once('?').unwrap_or_default();
    check_query(query, &headers);
    // Hyper only passes on requests whose target it can parse.
    if let Ok(uri) = target.parse::<Uri>() {
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = method.parse().unwrap_or_default();
        head.version = match version {
            Some("HTTP/1.1") => Version::HTTP_11,
            _ => Version::HTTP_10,
        };
        head.uri = uri;
        head.headers = headers;
        check_head(&head);
        check_query(head.uri.query().unwrap_or_default(), &head.headers);
    }
}

fn field(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
    Some((name, HeaderValue::from_bytes(value.trim().as_bytes()).ok()?))
}

fn check_head(head: &Parts) {
    let host = host(&head.headers);
    match check_upgrade(head, &[SUBPROTOCOL_JSON]) {
        Ok(upgrade) => {
            assert!(
                head.method == Method::GET && head.version == Version::HTTP_11 && host.is_some()
            );
            assert_eq!(upgrade.accept().len(), 28);
        }
        Err(rejection) => {
            assert!(matches!(rejection.status, 400 | 405 | 426));
            assert!(
                rejection
                    .message
                    .bytes()
                    .all(|byte| byte.is_ascii_graphic() || byte == b' ')
            );
        }
    }
    let proxy = SocketAddr::from(([10, 0, 0, 1], 1));
    assert_eq!(forwarded::client(&[], proxy, &head.headers), proxy);
    let client = forwarded::client(&[proxy.ip().into()], proxy, &head.headers);
    assert!(client == proxy || head.headers.contains_key("x-forwarded-for"));
    let list = ["https://*.example.com".parse().expect("a valid entry")];
    for origins in [&list[..], &[]] {
        if let Ok(Some(echoed)) = origin::allowed(origins, host, [ADVERTISED], &head.headers) {
            assert!(echoed.bytes().all(|byte| byte.is_ascii_graphic()));
            assert_ne!(echoed, "null");
        }
    }
}

fn check_query(raw: &str, headers: &HeaderMap) {
    let parsed = Query::parse(raw);
    for onward in [Query::onward(raw), Query::onward_without_position(raw)] {
        assert_eq!(
            Query::onward(&onward),
            onward,
            "a second redirect changes the query"
        );
        let url = redirect::target_url(ADVERTISED, &onward);
        let uri: Uri = url.parse().expect("a URL");
        assert_eq!(
            uri.authority().map(hyper::http::uri::Authority::as_str),
            Some("n2.example:7002")
        );
        assert_eq!(uri.path(), "/base/ws");
        let location = redirect::location(&url);
        assert!(HeaderValue::from_str(location).is_ok());
        assert!(location.contains("//n2.example:7002/base/ws?"));
    }
    match parsed {
        Ok(query) => {
            let _ = redirect::mode(query.redirect, headers);
            let onward = Query::parse(&Query::onward(raw)).expect("the owner accepts the query");
            assert_eq!((&onward.user, &onward.resume), (&query.user, &query.resume));
            assert!(onward.hop && onward.redirect.is_none());
        }
        Err(error) => assert!(
            error.message.len() < 100 && !error.message.contains(char::is_control),
            "{error}"
        ),
    }
}
