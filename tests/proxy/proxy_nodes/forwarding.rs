//! Keys, streaming, backpressure and retries.

use std::io::{Read as _, Write as _};
use std::time::Duration;
use std::{fs, thread};

use ringpost_testkit::client::is_timeout;
use ringpost_testkit::raw_ws::{ClientFrame, LengthForm};
use ringpost_testkit::{Signal, TIMEOUT, scaled, wait_until};
use tokio::net::TcpSocket;

use crate::proxies::{Proxies, assert_echoes, holder};
use crate::wire::{CHUNKED, SWITCH, UPGRADE, Wire};

const ENDLESS: &str = "Content-Length: 1000000000\r\n";

#[test]
fn each_request_on_a_connection_is_routed_by_its_first_key() {
    let proxies =
        Proxies::reserve(3, &["--key=header:X-Room,cookie:room", "--key=path:2"]).started();
    let mut client = proxies.connect(0);
    let mut app_of = |target: &str, headers: &str| client.get(target, headers).body;
    for n in 0..12 {
        let expected = holder(proxies.node(1), &format!("a%20b%2B%2F%C3%A9{n}"));
        let escaped = format!("%61%20b+%2f%c3%a9{n}");
        let apps = [
            app_of(&format!("/?aroom=1&room=a+b%2B/%C3%A9{n}"), ""),
            app_of("/", &format!("x-rOOm: a b+/é{n}\r\n")),
            app_of(
                "/",
                &format!("Cookie: aroom=1\r\nCookie: a=1; room={escaped}; z=2\r\n"),
            ),
            app_of(&format!("/rooms/{escaped}/x?y"), ""),
        ];
        assert_eq!(apps, [expected.as_str(); 4], "key {n}");
        let not_utf8 = app_of(&format!("/?room=%FF{n}"), "");
        assert_eq!(app_of(&format!("/rooms/%ff{n}"), ""), not_utf8);
        // However a key was spelled, the app gets it in one encoding.
        let requests = proxies.requests();
        let count = |key: String| {
            requests
                .iter()
                .filter(|it| it.header("ringpost-key") == key)
                .count()
        };
        assert_eq!(
            [format!("a%20b%2B%2F%C3%A9{n}"), format!("%FF{n}")].map(count),
            [4, 2]
        );
    }

    let (a, b) = (proxies.key_of(1), proxies.key_of(2));
    for (target, headers, expected) in [
        (format!("/x/{b}?room={a}"), format!("X-Room: {b}\r\n"), "n2"),
        (
            format!("/x/{b}?room="),
            format!("X-Room:\r\nCookie: room={a}\r\n"),
            "n2",
        ),
        (
            format!("/?room={a}&room={a}"),
            "X-Room: 1\r\nX-Room: 2\r\n".into(),
            "n2",
        ),
        // The app must stay reachable in order to repair a repeated cookie.
        ("/".into(), format!("Cookie: room={a}; room={b}\r\n"), "n2"),
        (
            "/".into(),
            format!("Cookie: room={b}\r\nCookie: room={a}\r\n"),
            "n3",
        ),
        (format!("/?%72oom={b}"), String::new(), "n3"),
        ("/x/?room=".into(), "Cookie: room=\r\n".into(), "n1"),
    ] {
        assert_eq!(app_of(&target, &headers), expected, "{target} {headers}");
    }

    let seen = proxies.requests().len();
    for (target, headers) in [
        ("/?room=1&room=2", ""),
        ("/?room=1&%72oom=2", ""),
        ("/", "X-Room: 1\r\nx-room: 2\r\n"),
    ] {
        let response = proxies.connect(0).get(target, headers);
        assert_eq!(response.status(), 400, "{target} {headers}");
    }
    assert_eq!(proxies.requests().len(), seen);
}

#[test]
fn http_and_websockets_pass_unchanged_through_one_node_or_two() {
    let proxies = Proxies::reserve(2, &[]).started();
    let key = proxies.key_of(1);
    for entry in [0, 1] {
        let route = (entry, key.as_str(), 1);

        // Each part arrives before the next one is sent, in both directions at once.
        let (mut client, mut app) = proxies.manual(route, "POST", CHUNKED);
        app.send(format!(
            "HTTP/1.1 201 Created\r\n{CHUNKED}Set-Cookie: a\r\nSet-Cookie: b\r\n\r\n"
        ));
        let head = client.head().unwrap();
        assert_eq!((head.status(), &*head.header("set-cookie")), (201, "a, b"));
        for (chunk, expected) in [("1\r\na\r\n", Some("a")), ("0\r\n\r\n", None)] {
            client.send(chunk);
            assert_eq!(app.chunk().unwrap().as_deref(), expected);
            app.send(chunk);
            assert_eq!(client.chunk().unwrap().as_deref(), expected);
        }

        // The app rejects an upload that is under way, and the client keeps sending.
        let (mut client, mut app) = proxies.manual(route, "PUT", ENDLESS);
        let mut upload = client.0.get_ref().try_clone().unwrap();
        thread::spawn(move || (0..256).try_for_each(|_| upload.write_all(&[0; 16_384])));
        app.expect(&[0; 10_000]);
        app.send("HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno");
        let response = client.response();
        assert_eq!((response.status(), &*response.body), (413, "no"));

        let (mut client, mut app) = proxies.manual(route, "HEAD", "");
        app.send("HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n");
        assert_eq!(client.head().unwrap().header("content-length"), "7");
        let target = format!("/a%2Fb/../c?room={key}&q=%2B+");
        assert_eq!(client.get(&target, "").body, "n2");
        assert_eq!(proxies.apps[1].last_request().target(), target);

        // HTTP/1.0 has neither `Host` nor chunks.
        let (mut client, mut text) = (proxies.connect(entry), String::new());
        client.send(format!("GET /manual?room={key} HTTP/1.0\r\n\r\n"));
        let (_, mut app) = proxies.apps[1].accept();
        app.send(format!(
            "HTTP/1.1 200 OK\r\nConnection: close\r\n{CHUNKED}\r\n3\r\nold\r\n0\r\n\r\n"
        ));
        assert_eq!(client.head().unwrap().status(), 200);
        client.0.read_to_string(&mut text).unwrap();
        assert_eq!(text, "old");

        // The app's first frame, a compressed one, shares a packet with its 101.
        let offer =
            "Sec-WebSocket-Protocol: chat\r\nSec-WebSocket-Extensions: permessage-deflate\r\n";
        let (mut client, mut app) = proxies.manual(route, "GET", &format!("{UPGRADE}{offer}"));
        let frame = ClientFrame::binary(vec![7; 66_000]).rsv(4);
        let greeting = frame.clone().mask(None).encode();
        app.send([format!("{SWITCH}{offer}\r\n").as_bytes(), &greeting].concat());
        for head in [proxies.apps[1].last_request(), client.response()] {
            assert_eq!(head.header("sec-websocket-protocol"), "chat");
            assert_eq!(
                head.header("sec-websocket-extensions"),
                "permessage-deflate"
            );
        }
        client.expect(&greeting);
        client.send(frame.encode());
        app.expect(&frame.encode());
        client.send(ClientFrame::close(4001, "").encode());
        app.expect_close(true, 4001);
        app.send(ClientFrame::close(4002, "").mask(None).encode());
        client.expect_close(false, 4002);
    }
}

#[test]
fn a_slow_client_gets_all_of_a_response_that_ends_its_upload() {
    let proxies = Proxies::reserve(2, &[]).started();
    let key = proxies.key_of(1);
    for (entry, length) in [(0, 300_000), (1, 300_000), (1, 500_000)] {
        let (mut client, mut app) = proxies.manual((entry, &key, 1), "PUT", ENDLESS);
        let head = format!("HTTP/1.1 413 Too Large\r\nContent-Length: {length}\r\n\r\n");
        let responding = thread::spawn(move || app.send(head + &"x".repeat(length)));
        assert_eq!(client.head().unwrap().status(), 413);
        let mut received = 0;
        while received < length {
            // Keeps the nodes' write buffers full until the end.
            thread::sleep(Duration::from_millis(2));
            let read = client.0.read(&mut [0; 8192]).unwrap();
            assert!(read > 0, "the body ended after {received} bytes");
            received += read;
        }
        responding.join().unwrap();
    }
}

#[test]
fn an_abandoned_request_ends_at_the_app_even_if_more_bytes_follow_it() {
    let proxies = Proxies::reserve(2, &[]).started();
    let key = proxies.key_of(1);
    let apps = [(0, ""), (0, "X"), (1, "X")].map(|(entry, extra)| {
        let mut client = proxies.connect(entry);
        client.send(format!(
            "GET /manual?room={key} HTTP/1.1\r\nHost: a\r\n\r\n{extra}"
        ));
        proxies.apps[1].accept().1
    });
    for mut app in apps {
        app.expect_end();
    }
}

#[test]
fn a_request_is_retried_only_until_an_app_may_have_seen_it() {
    let mut proxies = Proxies::reserve(2, &[]).started();
    let key = proxies.key_of(1);
    for (entry, method, headers) in [
        (0, "GET", ""),
        (1, "GET", ""),
        (0, "POST", ""),
        (0, "GET", UPGRADE),
    ] {
        let (mut client, app) = proxies.manual((entry, &key, 1), method, headers);
        drop(app);
        assert_eq!(client.response().status(), 502);
    }
    assert_eq!(proxies.requests().len(), 4);

    proxies.apps[1].stop();
    let mut client = proxies.connect(0);
    client.request(&format!("POST /?room={key}"), "Content-Length: 4\r\n");
    client.send("body");
    wait_until(scaled(TIMEOUT), "n2 notices that its app is gone", || {
        proxies.node(1).view().unwrap().member("n2").unwrap()["app"] != "passing"
    });
    proxies.apps[1].start();
    assert_eq!(client.response().body, "n2");
    assert_eq!(proxies.apps[1].last_request().body, "body");

    let (mut client, _app) = proxies.manual((0, &key, 1), "GET", "");
    proxies.cluster.signal(&[1], Signal::Kill);
    assert_eq!(client.response().status(), 502);
    assert_eq!(proxies.requests().len(), 6);
}

#[test]
fn stalled_connections_buffer_little_and_block_nobody() {
    /// Linux lets a single send buffer grow to this size, and the path has two of the nodes'.
    const BYTES_MAX: usize = 4 << 20;
    let proxies = Proxies::reserve(2, &[]).started();
    let key = proxies.key_of(1);
    let route = (0, key.as_str(), 1);
    let (uploader, _app) = proxies.manual(route, "PUT", ENDLESS);
    let mut stalled = Vec::new();
    for _ in 0..10 {
        let (client, mut app) = proxies.tunnel(route);
        let endless = ClientFrame::binary("").length(LengthForm::Bits64(1 << 30));
        app.send(endless.mask(None).encode());
        stalled.push((app, client));
        let (client, mut app) = proxies.manual(route, "GET", "");
        app.send(format!("HTTP/1.1 200 OK\r\n{ENDLESS}\r\n"));
        stalled.push((app, client));
    }
    thread::scope(|scope| {
        for (sender, _) in &stalled {
            scope.spawn(|| fill(sender, BYTES_MAX));
        }
        fill(&uploader, BYTES_MAX + receive_buffer_max());
    });
    assert_echoes(&mut proxies.websocket(0, &key, 1));
    assert_eq!(
        proxies.connect(0).get(&format!("/?room={key}"), "").body,
        "n2"
    );
}

/// Returns how far the kernel grows a socket's receive buffer. A node allows that only for clients,
/// whose uploads would otherwise be slow over a long distance.
fn receive_buffer_max() -> usize {
    let sizes = fs::read_to_string("/proc/sys/net/ipv4/tcp_rmem").unwrap_or_default();
    let max = sizes
        .split_whitespace()
        .last()
        .and_then(|it| it.parse().ok());
    max.unwrap_or(8 << 20)
}

/// Writes until the connection blocks.
fn fill(sender: &Wire, bytes_max: usize) {
    let mut stream = sender.0.get_ref();
    let socket = TcpSocket::from_std_stream(stream.try_clone().expect("a free descriptor"));
    socket.set_send_buffer_size(65_536).expect("a valid size");
    let timeout = Some(Duration::from_millis(500));
    stream.set_write_timeout(timeout).expect("a valid timeout");
    let error = (0..bytes_max / 16_384).find_map(|_| stream.write_all(&[0; 16_384]).err());
    let error = error.expect("the nodes stop reading");
    assert!(is_timeout(&error), "{error}");
}
