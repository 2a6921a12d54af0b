//! Startup, moving keys, health checks and shutdown.

use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::raw_ws::ClientFrame;
use ringpost_testkit::{Signal, TIMEOUT, holds_for, http, scaled, wait_until};
use serde_json::json;

use crate::files::{secret, set_secrets};
use crate::proxies::{Proxies, assert_echoes, owner, ring};
use crate::wire::{CHUNKED, SWITCH, UPGRADE};

const SECOND: Duration = Duration::from_secs(1);

/// Asserts that a timer, started at or after `start`, has just expired. A health check can make it
/// up to a second early.
#[track_caller]
fn assert_took(start: Instant, seconds: u32) {
    let (elapsed, expected) = (start.elapsed(), seconds * SECOND);
    let is_on_time = elapsed + SECOND >= expected && elapsed < expected + scaled(4 * SECOND);
    assert!(is_on_time, "took {elapsed:?} instead of {expected:?}");
}

#[test]
fn a_moved_key_is_closed_at_a_frame_boundary_and_reset_after_five_seconds() {
    let mut proxies = Proxies::reserve(3, &[]).started();
    let staying = proxies.key_of(1);
    let mut keys: Vec<_> = proxies.keys_of(2).take(30).collect();
    proxies.cluster.drain(&[2], scaled(TIMEOUT));
    proxies.wait_ring(&[0, 1]);
    keys.retain(|key| owner(proxies.node(0), key) == "n2");
    let key = keys.remove(0);

    // The key will move back from n2 to n3. Each pair has a forwarded connection and a local one.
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
    let polling = routes.map(|route| proxies.manual(route, "GET", ""));
    let events = routes.map(|route| {
        let (mut client, mut app) = proxies.manual(route, "GET", "");
        app.send(format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n{CHUNKED}\r\n"
        ));
        assert_eq!(client.head().unwrap().status(), 200);
        (client, app)
    });
    let untouched = [(0, &*staying), (1, &*staying), (1, "")];
    let mut untouched = untouched.map(|(entry, key)| proxies.websocket(entry, key, 1));
    let (mut other_poll, mut other_app) = proxies.manual((0, &staying, 1), "GET", "");

    let start = Instant::now();
    proxies.cluster.nodes[2].start();
    proxies.wait_ring(&[0, 1, 2]);
    for mut socket in idle {
        assert_eq!(socket.read_close_frame().unwrap(), Some(1012));
    }
    for (mut client, mut app) in finishing {
        client.send(&up[50..]);
        app.send(&down[50..]);
        app.expect(&up[50..]);
        app.expect_close(true, 1012);
        client.expect(&down[50..]);
        client.expect_close(false, 1012);
    }
    for (mut client, mut app) in upgrading {
        app.send(format!("{SWITCH}\r\n"));
        assert_eq!(client.response().status(), 101);
        client.expect_close(false, 1012);
        app.expect_close(true, 1012);
    }
    for (mut client, mut app) in polling {
        app.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate");
        assert_eq!(client.response().body, "late");
    }
    let resets: Vec<_> = thread::scope(|scope| {
        // Neither a Close in the middle of a frame, nor a last chunk that would hide the cut.
        let ends = stuck.into_iter().chain(events).flat_map(<[_; 2]>::from);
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
    assert_echoes(&mut proxies.websocket(0, &key, 2));
    assert_eq!(
        resets[..4],
        [true; 4],
        "both ends of both WebSockets are reset"
    );
}

#[test]
fn a_node_leaves_the_ring_while_its_app_fails_and_keeps_forwarding() {
    let proxies = Proxies::reserve(2, &["--health-path=/health"]).started();
    let (n2, key) = (proxies.node(1), proxies.key_of(1));
    let mut moving = proxies.websocket(0, &key, 1);
    let mut staying = proxies.websocket(1, &proxies.key_of(0), 0);
    let start = Instant::now();
    proxies.apps[1].state().is_failing = true;
    assert_eq!(moving.read_close_frame().unwrap(), Some(1012));
    assert_took(start, 5);
    proxies.wait_ring(&[0]);
    assert_eq!(n2.metric("ringpost_proxy_in_ring"), 0);
    assert_eq!(n2.get("/no-key").text(), "n1");
    assert_eq!(
        n2.call_admin("POST", "/v1/all/", ""),
        json!({"nodes": {"n1": 200}})
    );

    let mut moving = proxies.websocket(1, &key, 0);
    let start = Instant::now();
    proxies.apps[1].state().is_failing = false;
    assert_eq!(moving.read_close_frame().unwrap(), Some(1012));
    assert_took(start, 10);
    proxies.wait_ring(&[0, 1]);
    assert_echoes(&mut proxies.websocket(0, &key, 1));
    assert_echoes(&mut staying);
}

#[test]
fn connections_stay_open_when_all_apps_fail_at_once() {
    let proxies = Proxies::reserve(3, &["--health-path=/health"]).started();
    let routes = [(0, 0), (0, 1), (1, 1), (1, 2), (2, 2), (2, 0)];
    let mut sockets =
        routes.map(|(entry, app)| proxies.websocket(entry, &proxies.key_of(app), app));
    for app in &proxies.apps {
        app.state().is_failing = true;
    }
    wait_until(scaled(TIMEOUT), "every node sees every app as down", || {
        let mut views = proxies.cluster.running().map(|node| node.view().unwrap());
        views.all(|view| view.members().all(|member| member["app"] == "down"))
    });
    sockets.iter_mut().for_each(assert_echoes);
}

#[test]
fn the_older_of_two_nodes_with_one_id_exits() {
    let mut proxies = Proxies::reserve(2, &[]);
    let nodes = &mut proxies.cluster.nodes;
    nodes[1].id = nodes[0].id.clone();
    nodes[0].start();
    nodes[1].start();
    assert_eq!(nodes[0].wait_exit(scaled(TIMEOUT)).code(), Some(1));
}

#[test]
fn nodes_with_different_key_sources_join_with_a_warning() {
    let mut proxies = Proxies::reserve(2, &[]);
    proxies.flag(1, "--key=cookie:room");
    let proxies = proxies.started();
    wait_until(scaled(TIMEOUT), "n1 warns", || {
        proxies.node(0).log_text().contains("different --key")
    });
}

#[test]
fn sigterm_leaves_the_ring_and_then_closes_all_connections() {
    let mut proxies = Proxies::reserve(2, &[]).started();
    let (of_n1, of_n2) = (proxies.key_of(0), proxies.key_of(1));
    let routes = [
        (0, &*of_n2, 1),
        (1, &*of_n2, 1),
        (1, &*of_n1, 0),
        (1, "", 1),
    ];
    let tunnels = routes.map(|route| proxies.tunnel(route));
    let (mut polling, mut app) = proxies.manual(routes[0], "GET", "");
    let mut staying = proxies.websocket(0, &of_n1, 0);
    proxies.cluster.signal(&[1], Signal::Terminate);
    for (mut client, mut app) in tunnels {
        client.expect_close(false, 1012);
        app.expect_close(true, 1012);
    }
    assert_echoes(&mut proxies.websocket(0, &of_n2, 0));
    assert!(!proxies.node(1).is_ready());
    wait_until(scaled(SECOND), "the client port is closed", || {
        TcpStream::connect(proxies.node(1).listen).is_err()
    });
    app.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate");
    assert_eq!(polling.response().body, "late");
    assert!(
        proxies.cluster.nodes[1]
            .wait_exit(scaled(7 * SECOND))
            .success()
    );
    assert_echoes(&mut staying);
}

#[test]
fn a_node_waits_ten_seconds_for_a_silent_seed_or_an_app_but_never_ignores_a_rejection() {
    let [
        no_app,
        serve,
        wrong_secret,
        joins_serve,
        serve_joins,
        waiting,
    ] = [0, 1, 2, 3, 4, 5];
    let mut proxies = Proxies::reserve(6, &[]);
    proxies.apps[no_app].stop();
    let silent = TcpListener::bind((proxies.cluster.ip, 0)).unwrap();
    let mut seeds = [no_app, serve, no_app, serve, no_app]
        .map(|s| proxies.node(s).peer)
        .to_vec();
    seeds.push(silent.local_addr().unwrap());
    let mut start = Instant::now();
    for (index, seed) in seeds.iter().enumerate() {
        let node = &mut proxies.cluster.nodes[index];
        node.seeds = seed.to_string();
        if [serve, serve_joins].contains(&index) {
            node.args.clear();
        }
        let name = if index == wrong_secret {
            "theirs"
        } else {
            "ours"
        };
        set_secrets(&mut proxies.cluster, index, &[secret(name)]);
        start = proxies.cluster.nodes[index].start();
    }

    // A rejection still counts after its seed has gone.
    wait_until(scaled(TIMEOUT), "the serve node rejects the proxy", || {
        let readiness = proxies.node(joins_serve).check_ready();
        readiness.is_err_and(|reason| reason.contains("serve"))
    });
    proxies.cluster.signal(&[serve], Signal::Kill);

    thread::scope(|scope| {
        let mut client = proxies.connect(no_app);
        scope.spawn(move || {
            assert_eq!(client.get("/?room=a", "").status(), 503);
            assert_took(start, 10);
        });
        assert!(ring(proxies.node(waiting)).is_empty());
        proxies.node(waiting).wait_ready();
        assert_took(start, 10);
    });
    assert_eq!(proxies.node(waiting).get("/?room=a").text(), "n6");
    assert_eq!(
        http::get(proxies.node(no_app).admin, "/v1/all/")
            .unwrap()
            .status,
        503
    );
    for (index, word) in [
        (no_app, "app"),
        (wrong_secret, "secret"),
        (joins_serve, "serve"),
    ] {
        let node = proxies.node(index);
        holds_for(SECOND / 4, "the node is not ready", || !node.is_ready());
        let reason = node.check_ready().unwrap_err();
        assert!(reason.contains(word) && ring(node).is_empty(), "{reason}");
    }
    for node in proxies.cluster.running() {
        let view = node.view().unwrap();
        assert!(
            view.members().all(|member| member["id"] == node.id),
            "{view:?}"
        );
    }
    let view = proxies.node(serve_joins).view().unwrap();
    assert!(
        view.0["failed_seeds"].to_string().contains("proxy"),
        "{view:?}"
    );
}
