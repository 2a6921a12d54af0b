//! Event streams, which a node relays without hyper.

use std::io::Read as _;

use serde_json::json;

use crate::proxies::{JSON_LOG, Proxies, assert_logged};
use crate::wire::{CHUNKED, EVENT_STREAM, EVENTS, Wire};

/// Reads chunks until they have this text, however a node has divided it.
#[track_caller]
fn expect_text(client: &mut Wire, expected: &str) {
    let mut text = String::new();
    while text.len() < expected.len() {
        text += &client.chunk().expect("a chunk").expect("more data");
    }
    assert_eq!(text, expected);
}

#[test]
fn an_event_stream_passes_in_any_framing_and_ends_as_the_app_ends_it() {
    let proxies = Proxies::reserve(2, &[JSON_LOG]).started();
    let key = proxies.key_of(1);
    for entry in [0, 1] {
        let route = (entry, key.as_str(), 1);
        let open = |response: &str| {
            let (mut client, mut app) = proxies.manual(route, "GET", EVENTS);
            app.send(response);
            assert_eq!(client.head().unwrap().status(), 200);
            (client, app)
        };

        // The head shares its packet with a hint, a whole chunk and half of the next.
        let hint = "HTTP/1.1 103 Early Hints\r\n\r\n";
        let (mut client, mut app) = open(&format!(
            "{hint}{EVENT_STREAM}{CHUNKED}\r\n1\r\na\r\n2;x\r\nb"
        ));
        expect_text(&mut client, "ab");
        let large = "d".repeat(100_000);
        app.send(format!(
            "c\r\n{:x}\r\n{large}\r\n0\r\nTrailer: a\r\n\r\n",
            large.len()
        ));
        expect_text(&mut client, &format!("c{large}"));
        assert_eq!(client.chunk().unwrap(), None);
        client.expect(b"\r\n");
        assert!(!client.expect_end(), "it was reset");

        let (mut client, app) = open(&format!("{EVENT_STREAM}\r\nuntil the close"));
        expect_text(&mut client, "until the close");
        drop(app);
        assert_eq!(client.chunk().unwrap(), None);

        let (mut client, _app) = open(&format!("{EVENT_STREAM}Content-Length: 2\r\n\r\nok"));
        client.expect(b"ok");

        let (mut client, mut text) = (proxies.connect(entry), String::new());
        client.send(format!("GET /manual?room={key} HTTP/1.0\r\n{EVENTS}\r\n"));
        let (_, mut app) = proxies.apps[1].accept();
        app.send(format!("{EVENT_STREAM}{CHUNKED}\r\n3\r\nold\r\n0\r\n\r\n"));
        assert_eq!(client.head().unwrap().status(), 200);
        client.0.read_to_string(&mut text).unwrap();
        assert_eq!(text, "old");

        let (client, mut app) = proxies.event_stream(route);
        drop(client);
        app.expect_end();

        for last_words in ["", "HTTP/1.1 200 OK\r\n"] {
            let (mut client, mut app) = proxies.event_stream(route);
            app.send(last_words);
            drop(app);
            assert!(client.expect_end(), "a clean close would hide the failure");
        }
        let fields = json!({"path": "/manual", "key": key, "target_node": "n2"});
        assert_logged(proxies.node(entry), &fields, "the response broke off");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn an_idle_event_stream_holds_no_buffers() {
    const STREAMS: usize = 300;
    /// Less than one of hyper's buffers more than it takes.
    const KIB_MAX: usize = 9;
    let proxies = Proxies::reserve(2, &[]).started();
    let key = proxies.key_of(1);
    let open = |count| Vec::from_iter((0..count).map(|_| proxies.event_stream((0, &key, 1))));
    let resident = || [0, 1].map(|index| proxies.node(index).resident_kib());
    let _warm = open(STREAMS / 3);
    let before = resident();
    let _streams = open(STREAMS);
    for (before, after) in before.into_iter().zip(resident()) {
        let kib = after.saturating_sub(before) / STREAMS;
        assert!(kib <= KIB_MAX, "{kib} KiB each");
    }
}
