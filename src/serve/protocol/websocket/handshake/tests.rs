use base64::Engine as _;
use hyper::Request;
use hyper::header::HeaderValue;
use proptest::prelude::*;

use super::*;

const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";

/// Returns the headers of a valid handshake, minus those in `without` and plus those in `with`.
fn handshake_headers(without: &[&str], with: &[(&str, &str)]) -> HeaderMap {
    let valid = [
        ("host", "server.example.com"),
        ("upgrade", "websocket"),
        ("connection", "Upgrade"),
        ("sec-websocket-key", KEY),
        ("sec-websocket-version", "13"),
    ];
    let mut headers = HeaderMap::new();
    let kept = valid.iter().filter(|(name, _)| !without.contains(name));
    for (name, value) in kept.chain(with) {
        let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
        headers.append(name, HeaderValue::from_str(value).unwrap());
    }
    headers
}

fn head(method: Method, version: Version, headers: HeaderMap) -> Parts {
    let (mut head, ()) = Request::new(()).into_parts();
    (head.method, head.version, head.headers) = (method, version, headers);
    head
}

/// Validates a `GET` handshake after removing the headers in `without` and adding those in `with`.
fn check_handshake(without: &[&str], with: &[(&str, &str)]) -> Result<Upgrade, HandshakeError> {
    let headers = handshake_headers(without, with);
    check_upgrade(
        &head(Method::GET, Version::HTTP_11, headers),
        &[SUBPROTOCOL_JSON],
    )
}

#[test]
fn accepts_the_rfc_example() {
    let upgrade = check_handshake(&[], &[]).unwrap();
    // `KEY` and this accept value are the example from RFC 6455, section 1.3.
    assert_eq!(upgrade.accept(), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    assert_eq!(upgrade.subprotocol, None);
}

#[test]
fn header_tokens_are_found_in_any_case_and_on_any_line() {
    for (name, values) in [
        ("upgrade", &["WebSocket"][..]),
        ("upgrade", &["h2c, websocket"]),
        ("upgrade", &["h2c", " WEBSOCKET "]),
        ("connection", &["keep-alive, Upgrade"]),
        ("connection", &["keep-alive", "upgrade,,"]),
        ("content-length", &["0"]),
        ("host", &["[::1]:80"]),
        ("host", &["my_host:"]),
        // A 16-byte key whose unused trailing bits are not zero.
        ("sec-websocket-key", &["AAAAAAAAAAAAAAAAAAAAAB=="]),
    ] {
        let with: Vec<_> = values.iter().map(|value| (name, *value)).collect();
        let upgrade = check_handshake(&[name], &with);
        assert!(upgrade.is_ok(), "{name} {values:?}: {upgrade:?}");
    }
}

#[test]
fn each_handshake_error_has_its_status() {
    // Each case replaces one header of a valid handshake, with one header line per value.
    for (status, name, values) in [
        (400, "host", &[][..]),
        (400, "host", &["a", "a"]),
        (400, "host", &["a, a"]),
        (400, "host", &[""]),
        (400, "host", &["a/b"]),
        (400, "host", &["u@a"]),
        (400, "content-length", &["1"]),
        (400, "content-length", &["0", "5"]),
        (400, "content-length", &["x"]),
        (400, "transfer-encoding", &["chunked"]),
        (400, "transfer-encoding", &["identity"]),
        (426, "upgrade", &[]),
        (426, "upgrade", &["h2c"]),
        (426, "upgrade", &["websockets"]),
        (426, "upgrade", &["web socket"]),
        (426, "connection", &[]),
        (426, "connection", &["keep-alive"]),
        (426, "sec-websocket-version", &[]),
        (426, "sec-websocket-version", &["8"]),
        (426, "sec-websocket-version", &["13, 8"]),
        (426, "sec-websocket-version", &["13", "13"]),
        (400, "sec-websocket-key", &[]),
        (400, "sec-websocket-key", &[KEY, KEY]),
        (400, "sec-websocket-key", &[""]),
        (400, "sec-websocket-key", &["dGhlIHNhbXBsZSBub25jZQ"]),
        (400, "sec-websocket-key", &["dGhlIHNhbXBsZSBub25j"]),
        (400, "sec-websocket-key", &["dGhlIHNhbXBsZSBub25jZSE="]),
        (400, "sec-websocket-key", &["dGhlIHNhbXBsZSBub25jZ!=="]),
    ] {
        let with: Vec<_> = values.iter().map(|value| (name, *value)).collect();
        let rejection = check_handshake(&[name], &with).unwrap_err();
        assert_eq!(rejection.status, status, "{name} {values:?}");
        // Only a 426 response advertises the supported protocol and version.
        let has_header = |field: &(&str, &str)| error_headers(rejection.status).contains(field);
        assert_eq!(has_header(&("sec-websocket-version", "13")), status == 426);
        assert_eq!(has_header(&("upgrade", "websocket")), status == 426);
    }
}

#[test]
fn other_methods_and_http_1_0_are_rejected() {
    for method in ["POST", "HEAD", "get", "OPTIONS"] {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let other = head(method, Version::HTTP_11, handshake_headers(&[], &[]));
        let rejection = check_upgrade(&other, &[SUBPROTOCOL_JSON]).unwrap_err();
        assert_eq!(rejection.status, 405);
        assert_eq!(error_headers(rejection.status), [("allow", "GET")]);
    }
    let old = head(Method::GET, Version::HTTP_10, handshake_headers(&[], &[]));
    assert_eq!(
        check_upgrade(&old, &[SUBPROTOCOL_JSON]).unwrap_err().status,
        400
    );
}

#[test]
fn only_the_json_subprotocol_is_selected() {
    let json = Some(SUBPROTOCOL_JSON);
    for (offered, selected) in [
        (&["ringpost.v1.json"][..], json),
        (&["chat, ringpost.v1.json"], json),
        (&["ringpost.bearer.secret", "ringpost.v1.json"], json),
        (&["chat", "ringpost.v2.json, ringpost.v1.json"], json),
        (&["Ringpost.V1.Json"], None),
        (&["ringpost.v1.proto"], None),
        (&["ringpost.bearer.secret"], None),
        (&[""], None),
    ] {
        let with: Vec<_> = offered
            .iter()
            .map(|o| ("sec-websocket-protocol", *o))
            .collect();
        let upgrade = check_handshake(&[], &with).unwrap();
        assert_eq!(upgrade.subprotocol, selected, "{offered:?}");
    }
}

proptest! {
    #[test]
    fn arbitrary_headers_never_panic(
        values in prop::collection::vec(
            (0..8_usize, prop::collection::vec(any::<u8>(), 0..30)), 0..12,
        ),
        valid in any::<bool>(),
    ) {
        let names = [
            HOST, UPGRADE, CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION,
            SEC_WEBSOCKET_PROTOCOL, CONTENT_LENGTH, TRANSFER_ENCODING,
        ];
        let mut headers = if valid { handshake_headers(&[], &[]) } else { HeaderMap::new() };
        for (name, value) in values {
            if let Ok(value) = HeaderValue::from_bytes(&value) {
                headers.append(names[name].clone(), value);
            }
        }
        let head = head(Method::GET, Version::HTTP_11, headers);
        if let Err(rejection) = check_upgrade(&head, &[SUBPROTOCOL_JSON]) {
            prop_assert!([400, 405, 426].contains(&rejection.status));
        }
    }

    #[test]
    fn only_keys_of_16_bytes_are_valid(key in prop::collection::vec(any::<u8>(), 0..40)) {
        let text = base64::engine::general_purpose::STANDARD.encode(&key);
        prop_assert_eq!(is_key(&text), key.len() == 16);
    }
}

fn header_map(fields: &[(&'static str, &str)]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        headers.append(*name, HeaderValue::from_str(value).unwrap());
    }
    headers
}

#[test]
fn token_precedence_is_header_then_subprotocol_then_query() {
    let in_query = Hidden::new("query");
    let bearer = ("authorization", "Bearer header");
    let offered = ("sec-websocket-protocol", "a, ringpost.bearer.sub.pro.tocol");
    for (fields, found) in [
        (&[bearer, offered][..], "header"),
        (&[offered], "sub.pro.tocol"),
        (&[], "query"),
    ] {
        assert_eq!(token(&header_map(fields), Some(&in_query)), Ok(Some(found)));
    }
    assert_eq!(token(&HeaderMap::new(), None), Ok(None));
}

#[test]
fn other_schemes_are_ignored_and_two_tokens_are_rejected() {
    let basic = ("authorization", "Basic abc");
    let found = header_map(&[basic, ("authorization", "bEaReR x")]);
    assert_eq!(token(&found, None), Ok(Some("x")));
    for fields in [
        [("authorization", "Bearer a"), ("authorization", "Bearer b")],
        [
            ("sec-websocket-protocol", "ringpost.bearer.a"),
            ("sec-websocket-protocol", "ringpost.bearer.b"),
        ],
    ] {
        assert!(token(&header_map(&fields), None).is_err());
    }
}

/// Negotiates compression for the given `Sec-WebSocket-Extensions` lines. Returns the window bits
/// and the response's parameters after the fixed prefix.
fn negotiate(lines: &[&'static str]) -> Option<(u8, String)> {
    let mut headers = HeaderMap::new();
    for line in lines {
        headers.append(SEC_WEBSOCKET_EXTENSIONS, HeaderValue::from_static(line));
    }
    let (deflate, response) = negotiate_compression(&headers)?;
    let rest = response
        .strip_prefix("permessage-deflate; server_no_context_takeover; client_no_context_takeover");
    Some((deflate.window_bits, rest.expect(&response).to_owned()))
}

#[test]
fn the_first_valid_compression_offer_is_accepted() {
    // Unless the client limits the server's window, the maximum of 15 bits is used.
    let default_window = Some((15, String::new()));
    let small_window = Some((9, "; server_max_window_bits=9".to_owned()));
    for (offer, expected) in [
        ("permessage-deflate", &default_window),
        (
            "permessage-deflate; client_max_window_bits",
            &default_window,
        ),
        (
            "permessage-deflate;client_no_context_takeover;client_max_window_bits=8",
            &default_window,
        ),
        (
            "permessage-deflate; server_max_window_bits=9",
            &small_window,
        ),
        (
            "permessage-deflate; server_max_window_bits = \"9\"",
            &small_window,
        ),
        (
            "x-webkit-deflate-frame, permessage-deflate",
            &default_window,
        ),
        (
            "permessage-deflate; server_max_window_bits=16, permessage-deflate",
            &default_window,
        ),
        ("permessage-bzip2", &None),
        ("permessage-deflate; server_max_window_bits", &None),
        ("permessage-deflate; server_max_window_bits=7", &None),
        ("permessage-deflate; server_max_window_bits=09", &None),
        ("permessage-deflate; client_max_window_bits=x", &None),
        ("permessage-deflate; server_no_context_takeover=1", &None),
        (
            "permessage-deflate; server_no_context_takeover; server_no_context_takeover",
            &None,
        ),
        ("permessage-deflate; unknown", &None),
    ] {
        assert_eq!(negotiate(&[offer]), *expected, "{offer}");
    }
    assert_eq!(negotiate(&[]), None);
    assert_eq!(
        negotiate(&["permessage-bzip2", "permessage-deflate"]),
        default_window
    );
}
