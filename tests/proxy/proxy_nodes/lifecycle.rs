//! Health checks, conflicting settings and shutdown.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::Instant;

use ringpost_testkit::{Signal, TIMEOUT, holds_for, scaled, wait_until};
use serde_json::json;

use crate::proxies::{
    DELAY, DELAY_FLAG, Proxies, SECOND, assert_echoes, assert_took, holds, ring, wait_for_status,
};
use crate::wire::{EVENTS, OK, SWITCH, UPGRADE, Wire};

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn health_decides_who_gets_new_keys_and_only_a_refusing_app_loses_its_own() {
    let [recovering, failing, refusing, unused] = [0, 1, 2, 3];
    let mut proxies = Proxies::reserve(4, &["--health-path=/health", DELAY_FLAG]).started();
    let keys = [recovering, failing, refusing].map(|app| proxies.key_of(app));
    let new_key = proxies.keys_of(failing).nth(1).unwrap();
    let open = |app: usize| [app, unused].map(|entry| proxies.websocket(entry, &keys[app], app));
    let mut staying: Vec<_> = [recovering, failing].into_iter().flat_map(open).collect();
    let released = open(refusing);

    let start = Instant::now();
    for app in [recovering, failing, unused] {
        proxies.apps[app].state().is_failing = true;
    }
    proxies.apps[refusing].refuse();
    for mut socket in released {
        assert_eq!(socket.read_close_frame().unwrap(), Some(1001));
        assert_took(start, 5);
    }
    wait_until(scaled(TIMEOUT), "every node sees every app as down", || {
        let mut views = proxies.cluster.running().map(|node| node.view().unwrap());
        views.all(|view| view.members().all(|member| member["app"] == "down"))
    });
    assert_took(start, 5);
    // With no better app to go to, all nodes stay in the ring, and ready.
    proxies.wait_ring(&[recovering, failing, refusing, unused]);
    staying.iter_mut().for_each(assert_echoes);

    let start = Instant::now();
    proxies.apps[recovering].state().is_failing = false;
    proxies.wait_ring(&[recovering]);
    assert_took(start, 10);
    let n2 = proxies.node(failing);
    assert_eq!(n2.metric("ringpost_proxy_in_ring"), 0);
    wait_for_status(
        proxies.node(recovering),
        "n2 is not in the ring: its app is down",
    );
    wait_for_status(
        proxies.node(recovering),
        "n2's app failed its check: /health returned 500",
    );
    let log = proxies.node(refusing).log_text();
    assert_eq!(log.matches("moving all keys away").count(), 1, "{log}");
    assert_eq!(n2.get("/no-key").text(), "n1");
    for (key, app) in [
        (&keys[failing], failing),
        (&new_key, recovering),
        (&keys[refusing], recovering),
    ] {
        assert_echoes(&mut proxies.websocket(failing, key, app));
    }
    // Outside the ring, only a node with holds can have anyone to deliver to.
    assert_eq!([refusing, unused].map(|it| holds(proxies.node(it))), [0, 0]);
    for node in proxies.cluster.running() {
        let statuses = node.call_admin("POST", "/v1/all/", "");
        assert_eq!(statuses, json!({"nodes": {"n1": 200, "n2": 200}}));
    }
    staying.iter_mut().for_each(assert_echoes);
}

#[test]
fn a_duplicate_id_harms_neither_node() {
    let mut proxies = Proxies::reserve(2, &[]);
    proxies.cluster.nodes[0].start();
    proxies.wait_ring(&[0]);
    let mut early = proxies.websocket(0, "early", 0);
    proxies.cluster.nodes[1].id = "n1".to_owned();
    proxies.cluster.nodes[1].start();
    let nodes = [proxies.node(0), proxies.node(1)];
    wait_until(scaled(2 * TIMEOUT), "both nodes are in one ring", || {
        let rings = nodes.map(ring);
        nodes.iter().all(|node| node.is_ready()) && rings[0].len() == 2 && rings[0] == rings[1]
    });

    let app_of = |key: &str| {
        let apps = nodes.map(|node| node.get(&format!("/?room={key}")).text());
        assert_eq!(apps[0], apps[1], "{key} is on two apps");
        apps[0].clone()
    };
    let apps: BTreeSet<_> = (0..40).map(|key| app_of(&key.to_string())).collect();
    assert_eq!(Vec::from_iter(apps), ["n1", "n2"]);
    assert_eq!(app_of("early"), "n1");
    assert_echoes(&mut early);
    proxies.cluster.drain(&[1], scaled(2 * TIMEOUT));
    proxies.wait_ring(&[0]);
    assert_echoes(&mut early);
}

#[test]
fn nodes_with_different_key_sources_join_with_a_warning() {
    let mut proxies = Proxies::reserve(2, &[]);
    proxies.flag(1, "--key=cookie:room");
    let proxies = proxies.started();
    wait_until(scaled(TIMEOUT), "n1 warns", || {
        proxies.node(0).log_text().contains("different --key")
    });
    wait_for_status(
        proxies.node(0),
        "n2 has --key query:room,cookie:room, but n1 has query:room",
    );
}

#[test]
fn sigterm_leaves_the_ring_then_releases_all_keys_and_then_leaves_the_cluster() {
    let mut proxies = Proxies::reserve(2, &[DELAY_FLAG, "--allow-keyless"]).started();
    let (of_n1, of_n2) = (proxies.key_of(0), proxies.key_of(1));
    let new_key = proxies.keys_of(1).nth(1).unwrap();
    let routes = [
        (0, &*of_n2, 1),
        (1, &*of_n2, 1),
        (1, &*of_n1, 0),
        (1, "", 1),
    ];
    let tunnels = routes.map(|route| proxies.tunnel(route));
    let streaming = routes.map(|route| proxies.event_stream(route));
    let unanswered = routes.map(|route| proxies.manual(route, "GET", EVENTS));
    let (mut polling, mut app) = proxies.manual(routes[0], "GET", "");
    let mut staying = proxies.websocket(0, &of_n1, 0);
    let (mut upgrading, mut upgraded) = proxies.manual(routes[2], "GET", UPGRADE);

    proxies.cluster.signal(&[1], Signal::Terminate);
    for (mut client, mut app) in tunnels {
        client.expect_close(false, 1001);
        app.expect_close(true, 1012);
    }
    for (mut client, _app) in streaming {
        assert_eq!(client.chunk().unwrap(), None);
    }
    for (mut client, _app) in unanswered {
        client.expect_empty_event_stream();
    }
    let mut waiting = proxies.request(0, &of_n2);
    assert_echoes(&mut proxies.websocket(0, &new_key, 0));
    let reason = proxies.node(1).check_ready().unwrap_err();
    assert!(reason.contains("stopping"), "{reason}");
    wait_until(scaled(SECOND), "the client port is closed", || {
        TcpStream::connect(proxies.node(1).listen).is_err()
    });
    // Some clients reject a 101 with `Connection: close`.
    upgraded.send(format!("{SWITCH}\r\n"));
    let switch = upgrading.response();
    assert_eq!(
        (
            switch.status(),
            &*switch.header("connection").to_lowercase()
        ),
        (101, "upgrade")
    );
    upgrading.expect_close(false, 1001);
    drop((upgrading, upgraded));
    wait_for_status(proxies.node(0), "n2 is not in the ring: it is stopping");
    holds_for(DELAY, "n2 is a member, but not in the ring", || {
        let view = proxies.node(0).view().unwrap();
        view.state("n2") != "down" && !view.on_ring("n2")
    });

    let done = Instant::now();
    app.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate");
    assert_eq!(polling.response().body, "late");
    assert_eq!(waiting.response().body, "n1");
    proxies.assert_handed_off(0, &of_n2, done);
    let status = proxies.cluster.nodes[1].wait_exit(scaled(3 * SECOND));
    assert!(status.success(), "{status}");
    proxies.node(0).wait_for_log("n2 has left the cluster");
    assert_echoes(&mut staying);
}

#[test]
fn a_stopping_node_completes_deliveries_that_wait_for_its_own_handoff() {
    // The longer delay exceeds the 5 s that a response gets.
    for delay in [DELAY_FLAG, "--handoff-delay=7s"] {
        let mut proxies = Proxies::reserve(2, &[delay]).started();
        let key = proxies.key_of(1);
        let mut socket = proxies.websocket(0, &key, 1);
        proxies.cluster.signal(&[1], Signal::Terminate);
        assert_eq!(socket.read_close_frame().unwrap(), Some(1001));
        drop(socket);
        wait_until(scaled(TIMEOUT), "the WebSocket is gone", || {
            proxies.node(1).metric("ringpost_proxy_websockets") == 0
        });
        let mut sender = Wire::connect(proxies.node(1).admin);
        sender.send(format!(
            "POST /v1/keys/{key}/manual HTTP/1.1\r\nHost: localhost\r\n\r\n"
        ));
        let (_, mut recipient) = proxies.apps[0].accept();
        holds_for(SECOND, "n2 waits for the response", || {
            TcpStream::connect(proxies.node(1).admin).is_ok()
        });
        recipient.send(OK);
        assert_eq!(sender.response().body, "ok");
        let status = proxies.cluster.nodes[1].wait_exit(scaled(SECOND));
        assert!(status.success(), "{status}");
    }
}
