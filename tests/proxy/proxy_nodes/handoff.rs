//! How a key gets from one instance to the next, and where it stays until then.

use std::io::Write as _;
use std::thread;
use std::time::Instant;

use ringpost_testkit::client::is_timeout;
use ringpost_testkit::raw_ws::{ClientFrame, TEXT};
use ringpost_testkit::{Signal, TIMEOUT, holds_for, scaled, wait_until};
use serde_json::json;

use crate::proxies::{
    DELAY, DELAY_FLAG, Proxies, SECOND, assert_echoes, assert_took, holder, holds, ring,
};
use crate::wire::{CHUNKED, EVENT_STREAM, EVENTS, SWITCH, UPGRADE, Wire};

const QUICK: [&str; 3] = ["--rebalance=200ms", DELAY_FLAG, "--allow-keyless"];

/// Keys that n2 owns before n3 joins.
struct Keys {
    /// n3 will own these.
    moving: Vec<String>,
    staying: String,
}

/// Returns a ring of n1 and n2, in which no key is held.
fn before_n3_joins(flags: &[&str]) -> (Proxies, Keys) {
    let mut proxies = Proxies::reserve(3, flags).started();
    let staying = proxies.key_of(1);
    let mut moving: Vec<_> = proxies.keys_of(2).take(30).collect();
    proxies.cluster.drain(&[2], scaled(TIMEOUT));
    proxies.wait_ring(&[0, 1]);
    moving.retain(|key| holder(proxies.node(0), key) == "n2");
    (proxies, Keys { moving, staying })
}

/// Completes the app's side of a closing handshake, after the `rest` of its current frame. Returns
/// a time just before that side was over.
fn close(mut app: Wire, rest: &[u8]) -> Instant {
    app.send(rest);
    let closing = Instant::now();
    app.send(ClientFrame::close(1012, "").mask(None).encode());
    closing
}

/// Sends frames until the connection blocks. Returns what is left of the last one.
fn flood(app: &Wire, frame_bytes: usize) -> Vec<u8> {
    let frame = ClientFrame::binary(vec![0; frame_bytes])
        .mask(None)
        .encode();
    let (mut stream, mut written) = (app.0.get_ref(), 0);
    let set_timeout = |time| app.0.get_ref().set_write_timeout(Some(time));
    set_timeout(SECOND / 4).expect("a valid timeout");
    loop {
        match stream.write(&frame[written..]) {
            Ok(count) => written = (written + count) % frame.len(),
            Err(error) if is_timeout(&error) => break,
            Err(error) => panic!("the tunnel has broken: {error}"),
        }
    }
    set_timeout(scaled(TIMEOUT)).expect("a valid timeout");
    frame[written..].to_vec()
}

#[test]
fn rebalancing_waits_for_requests_and_its_delay_starts_when_the_app_is_done() {
    let (mut proxies, keys) = before_n3_joins(&QUICK);
    // Each case has its own key, and is either forwarded or local.
    let cases = [(0, true), (1, true), (0, false), (1, false)];
    let cases = cases
        .iter()
        .zip(&keys.moving)
        .map(|(&(entry, is_poll), key)| {
            let route = (entry, key.as_str(), 1);
            let poll = is_poll.then(|| proxies.manual(route, "GET", ""));
            (key, proxies.tunnel(route), poll)
        });
    let cases: Vec<_> = cases.collect();
    assert_eq!(cases.len(), 4);
    proxies.cluster.nodes[2].start();
    proxies.wait_ring(&[0, 1, 2]);

    let proxies = &proxies;
    thread::scope(|scope| {
        for (key, (mut client, mut app), poll) in cases {
            scope.spawn(move || {
                if let Some((mut poller, mut polled)) = poll {
                    holds_for(DELAY * 3 / 2, "a request keeps the key in place", || {
                        client.send(ClientFrame::text("a").encode());
                        app.frame(true).unwrap() == (TEXT, b"a".to_vec())
                    });
                    polled.send("HTTP/1.1 204 No Content\r\n\r\n");
                    assert_eq!(poller.response().status(), 204);
                }
                client.expect_close(false, 1001);
                drop(client);
                app.expect_close(true, 1012);
                let waiting = [0, 1, 2].map(|entry| proxies.request(entry, key));
                let is_waiting = || proxies.first_request(2, key).is_none();
                holds_for(DELAY * 3 / 2, "a WebSocket holds the key", is_waiting);
                let done = close(app, &[]);
                for mut client in waiting {
                    assert_eq!(client.response().body, "n3");
                }
                proxies.assert_handed_off(2, key, done);
            });
        }
    });
    let log = proxies.node(1).log_text();
    let summaries: Vec<_> = log
        .lines()
        .filter(|it| it.contains("moving keys"))
        .collect();
    assert!(
        matches!(summaries[..], [only] if only.ends_with("keys=4")),
        "{log}"
    );
}

#[test]
fn a_sleeping_client_does_not_prolong_the_pause() {
    let (mut proxies, keys) = before_n3_joins(&QUICK);
    // The app sends nothing, small frames, or frames that are larger than a tunnel's buffers.
    let floods = [None, Some(10_000), Some(1 << 20)];
    let cases = floods.iter().flat_map(|&bytes| [(0, bytes), (1, bytes)]);
    let cases = cases.zip(&keys.moving).map(|((entry, frame_bytes), key)| {
        let (client, app) = proxies.tunnel((entry, key, 1));
        let flooding = thread::spawn(move || {
            let rest = frame_bytes.map(|bytes| flood(&app, bytes));
            (app, rest.unwrap_or_default())
        });
        (key, client, flooding)
    });
    let cases: Vec<_> = cases.collect();
    let cases = cases.into_iter();
    let cases = cases.map(|(key, client, flooding)| (key, client, flooding.join().unwrap()));
    let cases: Vec<_> = cases.collect();
    assert_eq!(cases.len(), 6);
    proxies.cluster.nodes[2].start();
    proxies.wait_ring(&[0, 1, 2]);
    let deadline = Instant::now() + scaled(3 * SECOND);

    let proxies = &proxies;
    thread::scope(|scope| {
        for (key, sleeping, (mut app, rest)) in cases {
            scope.spawn(move || {
                app.expect_close(true, 1012);
                let mut waiting = proxies.request(0, key);
                let done = close(app, &rest);
                assert!(done < deadline, "the client held up the app");
                assert_eq!(waiting.response().body, "n3");
                proxies.assert_handed_off(2, key, done);
                drop(sleeping);
            });
        }
    });
}

#[test]
fn an_event_stream_ends_at_once_and_never_with_an_error_status() {
    let (mut proxies, keys) = before_n3_joins(&QUICK);
    let key = keys.moving[0].as_str();
    let routes = [(0, key, 1), (1, key, 1)];
    for route in routes {
        let (mut client, app) = proxies.manual(route, "GET", EVENTS);
        drop(app);
        client.expect_empty_event_stream();
    }
    let unanswered = routes.map(|route| proxies.manual(route, "GET", EVENTS));
    let streaming = routes.map(|route| proxies.event_stream(route));
    let mut witness = proxies.websocket(1, key, 1);

    proxies.cluster.nodes[2].start();
    assert_eq!(witness.read_close_frame().unwrap(), Some(1001));
    let released = Instant::now();
    for (mut client, mut app) in unanswered {
        client.expect_empty_event_stream();
        app.expect_end();
    }
    for (mut client, mut app) in streaming {
        assert_eq!(client.chunk().unwrap(), None);
        app.expect_end();
    }
    assert_eq!(proxies.request(0, key).response().body, "n3");
    let pause = released.elapsed();
    assert!(pause < DELAY + scaled(2 * SECOND), "{pause:?}");
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn a_rejected_key_expires_even_if_its_client_has_not_read_the_response() {
    let proxies = Proxies::reserve(1, &[DELAY_FLAG]).started();
    let (mut client, mut app) = proxies.manual((0, "unknown", 0), "GET", "");
    app.send(format!("HTTP/1.1 404 Not Found\r\n{CHUNKED}\r\n1\r\nx\r\n"));
    assert_eq!(client.head().unwrap().status(), 404);
    let node = &proxies.cluster.nodes[0];
    assert_eq!(holds(node), 1);
    drop(client);
    app.expect_end();
    wait_until(60 * SECOND + scaled(TIMEOUT), "the hold expires", || {
        holds(node) == 0
    });
}

#[test]
fn a_substitute_event_stream_is_readable_from_any_origin_and_reveals_nothing() {
    let mut proxies = Proxies::reserve(2, &[DELAY_FLAG]).started();
    let key = proxies.key_of(1);
    let headers = format!("{EVENTS}Origin: https://a.example\r\n");
    let open = |entry| proxies.manual((entry, &key, 1), "GET", &headers);
    let broken = [0, 1].map(|entry| open(entry).0);
    let [(forwarded, _app), (local, _other_app)] = [0, 1].map(open);
    proxies.cluster.signal(&[1], Signal::Terminate);
    for mut client in broken.into_iter().chain([forwarded, local]) {
        let response = client.response();
        let allowed = ["origin", "credentials"];
        let allowed = allowed.map(|it| response.header(&format!("access-control-allow-{it}")));
        assert_eq!(allowed, ["https://a.example", "true"]);
        assert_eq!((response.status(), &*response.body), (200, ""));
    }
}

#[test]
fn a_response_that_is_no_get_event_stream_has_five_seconds_and_never_ends_cleanly() {
    let mut proxies = Proxies::reserve(2, &[DELAY_FLAG]).started();
    let key = proxies.key_of(1);
    let post = |entry| proxies.manual((entry, &key, 1), "POST", EVENTS);
    for entry in [0, 1] {
        let (mut client, app) = post(entry);
        drop(app);
        assert_eq!(client.response().status(), 502);
    }
    // Without `Accept`, a response is an ordinary one, whatever its type.
    let get = |entry| proxies.manual((entry, &key, 1), "GET", "");
    let streaming = [post(0), post(1), get(0), get(1)].map(|(mut client, mut app)| {
        app.send(format!("{EVENT_STREAM}{CHUNKED}\r\n"));
        assert_eq!(client.head().unwrap().status(), 200);
        (client, app)
    });
    let late = [post(0), post(1), get(0), get(1)];
    let mut witness = proxies.websocket(1, &key, 1);

    let start = Instant::now();
    proxies.cluster.signal(&[1], Signal::Terminate);
    assert_eq!(witness.read_close_frame().unwrap(), Some(1001));
    for (mut client, mut app) in late {
        app.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate");
        assert_eq!(client.response().body, "late");
    }
    thread::scope(|scope| {
        for mut end in streaming.into_iter().flat_map(<[_; 2]>::from) {
            scope.spawn(move || {
                // A last chunk would hide the cut.
                end.expect_end();
                assert_took(start, 5);
            });
        }
    });
}

#[test]
fn without_rebalancing_keys_stay_and_the_admin_port_follows_them() {
    let (mut proxies, keys) = before_n3_joins(&["--rebalance=never", "--handoff-delay=0s"]);
    let [open, idle, pushed, unused, ..] = &keys.moving[..] else {
        panic!("too few keys move");
    };
    let counts = |proxies: &Proxies| proxies.cluster.running().map(holds).collect::<Vec<_>>();
    let push = |proxies: &Proxies, entry: usize, key: &str| {
        let target = format!("/v1/keys/{key}/");
        proxies.node(entry).get_admin(&target).text()
    };
    // Only `/locate` has been asked about the keys so far.
    assert_eq!(counts(&proxies), [0, 0]);
    let mut sockets = [0, 1].map(|entry| proxies.websocket(entry, open, 1));
    assert_eq!(proxies.request(0, idle).response().body, "n2");
    assert_eq!(push(&proxies, 0, pushed), "n2");
    assert_eq!(counts(&proxies), [0, 3]);

    proxies.cluster.nodes[2].start();
    proxies.wait_ring(&[0, 1, 2]);
    for entry in 0..3 {
        for (key, index) in [(open, 1), (idle, 1), (pushed, 1), (unused, 2)] {
            let node = proxies.node(index);
            let located = proxies
                .node(entry)
                .get_admin(&format!("/locate?user={key}"));
            let located = located.json();
            assert_eq!(
                json!([located["node"], located["local"]]),
                json!([node.id, entry == index])
            );
            let url = located["url"].as_str().unwrap();
            assert!(url.contains(&node.listen.to_string()), "{located}");
        }
    }
    assert_eq!(counts(&proxies), [0, 3, 0]);
    for entry in 0..3 {
        for (key, app) in [(open, "n2"), (idle, "n2"), (pushed, "n2"), (unused, "n3")] {
            assert_eq!(push(&proxies, entry, key), app);
            assert_eq!(proxies.request(entry, key).response().body, app);
        }
    }
    assert_eq!(counts(&proxies), [0, 3, 1]);
    assert_echoes(&mut proxies.websocket(2, open, 1));
    sockets.iter_mut().for_each(assert_echoes);
}

#[test]
fn a_released_key_is_closed_at_a_frame_boundary_and_reset_after_five_seconds() {
    let (mut proxies, keys) = before_n3_joins(&QUICK);
    let (key, staying) = (&keys.moving[0], keys.staying);

    // Each pair has a forwarded connection and a local one.
    let routes = [(0, key.as_str(), 1), (1, key.as_str(), 1)];
    // The payload looks like Close frames to a parser that has lost its place.
    let frame = ClientFrame::binary([0x88, 0].repeat(100));
    let (up, down) = (frame.encode(), frame.mask(None).encode());
    let in_mid_frame = |route| {
        let (mut client, mut app) = proxies.tunnel(route);
        client.send(&up[..50]);
        app.expect(&up[..50]);
        app.send(&down[..50]);
        client.expect(&down[..50]);
        (client, app)
    };
    let (finishing, stuck) = (routes.map(in_mid_frame), routes.map(in_mid_frame));
    let idle = routes.map(|(entry, key, app)| proxies.websocket(entry, key, app));
    let upgrading = routes.map(|route| proxies.manual(route, "GET", UPGRADE));
    let untouched = [(0, &*staying), (1, &*staying), (1, "")];
    let mut untouched = untouched.map(|(entry, key)| proxies.websocket(entry, key, 1));
    let (mut other_poll, mut other_app) = proxies.manual((0, &staying, 1), "GET", "");

    let start = Instant::now();
    proxies.cluster.nodes[2].start();
    proxies.wait_ring(&[0, 1, 2]);
    for mut socket in idle {
        assert_eq!(socket.read_close_frame().unwrap(), Some(1001));
    }
    let mut waiting = proxies.request(0, key);
    for (mut client, mut app) in finishing {
        client.send(&up[50..]);
        app.send(&down[50..]);
        app.expect(&up[50..]);
        app.expect_close(true, 1012);
        client.expect(&down[50..]);
        client.expect_close(false, 1001);
    }
    for (mut client, mut app) in upgrading {
        app.send(format!("{SWITCH}\r\n"));
        assert_eq!(client.response().status(), 101);
        client.expect_close(false, 1001);
        app.expect_close(true, 1012);
    }
    let resets: Vec<_> = thread::scope(|scope| {
        // A Close must not follow in the middle of a frame.
        let ends = stuck.into_iter().flat_map(<[_; 2]>::from);
        let readers = ends.map(|mut end| {
            scope.spawn(move || {
                let is_reset = end.expect_end();
                assert_took(start, 5);
                is_reset
            })
        });
        let readers: Vec<_> = readers.collect();
        readers.into_iter().map(|r| r.join().unwrap()).collect()
    });

    assert_eq!(proxies.apps[1].state().close_codes, [1012; 2]);
    untouched.iter_mut().for_each(assert_echoes);
    other_app.send("HTTP/1.1 204 No Content\r\n\r\n");
    assert_eq!(other_poll.response().status(), 204);
    assert_eq!(waiting.response().body, "n3");
    assert!(proxies.first_request(2, key).unwrap() > start + 5 * SECOND + DELAY);
    assert_echoes(&mut proxies.websocket(0, key, 2));
    assert_eq!(resets, [true; 4], "both ends of both WebSockets are reset");
}

#[test]
fn a_replacement_with_the_same_id_waits_until_the_handoff_is_over() {
    let mut proxies = Proxies::reserve(3, &[DELAY_FLAG]);
    let seeds = format!("{},{}", proxies.node(0).peer, proxies.node(1).peer);
    for node in &mut proxies.cluster.nodes {
        node.seeds.clone_from(&seeds);
    }
    proxies.cluster.start_in_order(&[0, 1]);
    proxies.wait_ring(&[0, 1]);
    let key = proxies.key_of(1);
    let (_client, mut app) = proxies.tunnel((0, &key, 1));
    proxies.cluster.signal(&[1], Signal::Terminate);
    app.expect_close(true, 1012);
    wait_until(scaled(TIMEOUT), "n1 sees n2 stopping", || {
        ring(proxies.node(0)) == ["n1"]
    });
    proxies.cluster.nodes[2].id = "n2".to_owned();
    proxies.cluster.nodes[2].start();
    let mut waiting = proxies.request(0, &key);
    wait_until(scaled(TIMEOUT), "the replacement is rejected", || {
        let readiness = proxies.node(2).check_ready();
        readiness.map_or_else(|reason| reason.contains("handing off"), |()| true)
    });
    let reason = proxies.node(2).check_ready().err().unwrap_or_default();
    assert!(!reason.contains("stop all nodes"), "{reason}");
    let done = close(app, &[]);
    let next = if waiting.response().body == "n1" {
        0
    } else {
        2
    };
    proxies.assert_handed_off(next, &key, done);
    proxies.node(2).wait_ready();
}

#[test]
fn a_restart_at_the_same_address_does_not_wait_for_a_departure_that_was_missed() {
    let mut proxies = Proxies::reserve(2, &[DELAY_FLAG]).started();
    let key = proxies.key_of(1);
    let (_client, mut app) = proxies.tunnel((0, &key, 1));
    proxies.cluster.signal(&[1], Signal::Terminate);
    app.expect_close(true, 1012);
    wait_until(scaled(TIMEOUT), "n1 sees n2 stopping", || {
        ring(proxies.node(0)) == ["n1"]
    });
    proxies.cluster.signal(&[1], Signal::Kill);
    proxies.cluster.nodes[1].start();
    wait_until(scaled(TIMEOUT), "the new process is ready", || {
        let reason = proxies.node(1).check_ready().err().unwrap_or_default();
        assert!(!reason.contains("handing off"), "{reason}");
        reason.is_empty()
    });
}
