//! Forged headers, request smuggling, TLS and limits.

use std::io::{BufReader, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;

use ringpost_testkit::raw_ws::{ClientFrame, TEXT};
use ringpost_testkit::{TIMEOUT, http, scaled, wait_until};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;

use crate::files::{Ca, secret, secret_file, set_certificate, set_secrets, write};
use crate::proxies::{JSON_LOG, Proxies, assert_echoes, assert_logged, ring};
use crate::wire::{CHUNKED, OK, SWITCH, UPGRADE, Wire};

/// CGI and its descendants read an underscore in a header name as a hyphen.
const FORGED: &str = "Ringpost-Key: forged\r\nringpost_key: forged\r\nRINGPOSTKEY: forged\r\n\
    X-Forwarded-For: forged\r\nX_Forwarded_For: forged\r\nX-Forwarded-Proto: forged\r\n\
    X-Forwarded-Host: forged\r\nForwarded: for=forged\r\nX-Real-IP: forged\r\n";

#[test]
fn a_client_cannot_forge_headers_or_smuggle_a_request() {
    let mut proxies = Proxies::reserve(3, &[]);
    proxies.flag(2, "--trusted-proxies=127.0.0.0/8");
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let target = format!("/?room={key}");
    let address = proxies.connect(0).0.get_ref().local_addr().unwrap().ip();
    for entry in [0, 1] {
        let route = (entry, key.as_str(), 1);
        let hop_by_hop =
            "Connection: X-Forwarded-For, X-Forwarded-Proto, Host, Ringpost-Key, X-User\r\n";
        for extra in ["", hop_by_hop, UPGRADE] {
            proxies
                .connect(entry)
                .get(&target, &format!("{FORGED}{extra}X-User: alice\r\n"));
            let seen = proxies.apps[1].last_request();
            let names = ["host", "x-forwarded-for", "x-forwarded-proto", "x-user"];
            let values = names.map(|name| seen.header(name));
            assert_eq!(
                values,
                ["app.example", &address.to_string(), "http", "alice"],
                "{extra}"
            );
        }

        let mut client = proxies.connect(entry);
        let trailers = "Trailer: Ringpost-Key, X-Forwarded-For\r\nTE: trailers\r\n";
        client.request(&format!("POST {target}"), &format!("{CHUNKED}{trailers}"));
        client.send(format!("1\r\na\r\n0\r\n{FORGED}\r\n"));
        assert_eq!(client.response().body, "n2");

        // None of these exchanges may open a tunnel.
        let h2c = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n";
        let to_h2c = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n";
        for (headers, reply, status) in [
            (UPGRADE, "HTTP/1.1 401 Log In\r\nContent-Length: 0\r\n", 401),
            (h2c, to_h2c, 502),
            (&UPGRADE.replace("websocket", "websocket, h2c"), to_h2c, 502),
            ("", SWITCH, 502),
        ] {
            let (mut client, mut app) = proxies.manual(route, "GET", headers);
            client.request(&format!("GET {target}"), FORGED);
            app.send(format!("{reply}\r\n"));
            assert_eq!(client.response().status(), status, "{headers}");
            app.expect_end();
            // The node may serve the second request or close the connection.
            let _ = client.head();
        }
    }

    let reported = "X-Forwarded-For: 203.0.113.7\r\nX-Forwarded-Proto: https\r\n";
    proxies
        .connect(2)
        .get(&target, &format!("{reported}Ringpost-Key: forged\r\n"));
    let seen = proxies.apps[1].last_request();
    assert!(
        seen.header("x-forwarded-for").starts_with("203.0.113.7"),
        "{seen:?}"
    );
    assert_eq!(seen.header("x-forwarded-proto"), "https");

    assert_eq!(proxies.connect(0).get("/keyless", FORGED).body, "n1");
    for request in proxies.requests() {
        let headers = request.headers.iter();
        assert!(
            headers.clone().all(|it| !it.1.contains("forged")),
            "{request:?}"
        );
        let ours = headers.filter(|it| it.0.starts_with("ringpost"));
        let expected = ("ringpost-key".to_owned(), key.clone());
        let expected = request.target().contains("room=").then_some(&expected);
        assert!(ours.eq(expected), "{request:?}");
    }
}

#[test]
fn the_cluster_secret_is_rotated_node_by_node_without_losing_a_member() {
    let [old, new] = ["old", "new"].map(secret);
    let mut proxies = Proxies::reserve(2, &[]);
    for index in 0..2 {
        set_secrets(&mut proxies.cluster, index, std::slice::from_ref(&old));
    }
    let proxies = proxies.started();
    let target = format!("/?room={}", proxies.key_of(1));
    let steps = [[&*old, &*new], [&*new, &*old], [&*new, "# retired"]];
    for (reloads, lines) in (1..).zip(steps) {
        for index in 0..2 {
            let text = format!(
                "# The first secret of node {index} is in use.\n{}",
                lines.join("\n")
            );
            write(&secret_file(&proxies.cluster, index), &text);
            wait_until(TIMEOUT, "the node has reloaded the secrets", || {
                proxies.node(index).metric("ringpost_key_reloads_total") == reloads
            });
            wait_until(TIMEOUT, "a request is forwarded", || {
                proxies.connect(0).get(&target, "").body == "n2"
            });
        }
    }
    proxies.wait_ring(&[0, 1]);
    for node in proxies.cluster.running() {
        assert_eq!(node.metric("ringpost_peer_tls_errors_total"), 0);
    }
}

#[test]
fn removing_a_secret_ends_forwarded_websockets_and_admits_no_resumed_session() {
    let [old, new] = ["old", "new"].map(secret);
    let mut proxies = Proxies::reserve(2, &[]);
    set_secrets(&mut proxies.cluster, 0, &[old.clone(), new.clone()]);
    set_secrets(&mut proxies.cluster, 1, &[new.clone(), old]);
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    // Each takes a connection, and leaves n1 with a ticket for the next.
    let tunnels = [(); 4].map(|()| proxies.tunnel((0, &key, 1)));
    write(&secret_file(&proxies.cluster, 1), &new);
    for (mut client, mut app) in tunnels {
        app.expect_end();
        client.expect_end();
    }
    let seen = proxies.requests().len();
    let response = proxies.connect(0).get(&format!("/?room={key}"), UPGRADE);
    assert_eq!((response.status(), proxies.requests().len()), (503, seen));
}

#[test]
fn the_client_admin_and_peer_ports_use_tls() {
    let mut proxies = Proxies::reserve(2, &[]);
    let ca = Ca::new("nodes");
    let issued = rcgen::generate_simple_self_signed([proxies.cluster.ip.to_string()]).unwrap();
    for (index, flag) in ["--tls", "--admin-tls"].into_iter().enumerate() {
        set_certificate(&mut proxies.cluster, index, &ca, &ca);
        proxies.flag_file(0, &format!("{flag}-cert"), &issued.cert.pem());
        proxies.flag_file(
            0,
            &format!("{flag}-key"),
            &issued.signing_key.serialize_pem(),
        );
    }
    let mut roots = RootCertStore::empty();
    roots.add(issued.cert.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(ringpost_base::tls::crypto_provider());
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(config.with_root_certificates(roots).with_no_client_auth());
    let connect = |address: SocketAddr| {
        let tls = ClientConnection::new(Arc::clone(&config), address.ip().into()).unwrap();
        let stream = Wire::connect(address).0.into_inner();
        Wire(BufReader::new(StreamOwned::new(tls, stream)))
    };
    proxies.cluster.start_in_order(&[0, 1]);
    let (n1, n2) = (proxies.node(0), proxies.node(1));
    wait_until(scaled(TIMEOUT), "both nodes are in both rings", || {
        let metrics = connect(n1.admin).get("/metrics", "").body;
        metrics.contains("\nringpost_proxy_ring_members 2\n") && ring(n2).len() == 2
    });

    let key = proxies.key_of(1);
    let target = format!("/?room={key}");
    for address in [n1.listen, n2.peer] {
        assert!(!http::get(address, &target).is_ok_and(|response| response.status == 200));
    }
    assert!(proxies.requests().is_empty());
    assert_eq!(
        connect(n1.admin).get(&format!("/v1/keys/{key}/"), "").body,
        "n2"
    );
    let mut client = connect(n1.listen);
    assert_eq!(client.get(&target, UPGRADE).header("app"), "n2");
    assert_eq!(
        proxies.apps[1].last_request().header("x-forwarded-proto"),
        "https"
    );
    client.send(ClientFrame::text("hi").encode());
    assert_eq!(client.frame(false).unwrap(), (TEXT, b"hi".to_vec()));
}

#[test]
fn connections_headers_and_handshakes_are_bounded() {
    let flags = [
        "--exempt-networks=192.0.2.0/24",
        "--allow-keyless",
        JSON_LOG,
    ];
    let mut proxies = Proxies::reserve(3, &flags);
    proxies.flag(0, "--max-connections=2");
    proxies.flag(1, "--max-connections-per-address=2");
    proxies.flag(2, "--max-header-bytes=8192");
    proxies.flag(2, "--handshake-timeout=1s");
    let proxies = proxies.started();
    for (entry, status, flag) in [(0, 503, "--max-connections)"), (1, 429, "-per-address")] {
        let get = || http::get(proxies.node(entry).listen, "/").unwrap().status;
        let sockets = [(); 2].map(|()| proxies.websocket(entry, "", entry));
        assert_eq!(get(), status);
        let fields = json!({"status": status, "method": "GET", "path": "/"});
        assert_logged(proxies.node(entry), &fields, flag);
        drop(sockets);
        wait_until(scaled(TIMEOUT), "a slot is free again", || get() == 200);
    }

    // The headers that the entry node adds must not push a request over the owner's limit.
    let target = format!("/?room={}", proxies.key_of(0));
    for (size, status) in [(8100, 200), (8200, 431)] {
        let response = proxies
            .connect(2)
            .get(&target, &format!("A: {}\r\n", "a".repeat(size)));
        assert_eq!(response.status(), status);
    }

    assert_logged(
        proxies.node(2),
        &json!({"status": 431}),
        "--max-header-bytes",
    );

    let mut established = proxies.websocket(2, "", 2);
    let (mut polling, mut app) = proxies.manual((2, "", 2), "GET", "");
    let (mut silent, mut slow) = (proxies.connect(2), proxies.connect(2));
    slow.send("GET / HTTP/1.1\r\nA: ");
    wait_until(scaled(TIMEOUT / 2), "the slow client is cut off", || {
        slow.0.get_mut().write_all(b"a").is_err()
    });
    if !silent.head().is_ok_and(|head| head.status() == 408) {
        silent.expect_end();
    }
    assert_echoes(&mut established);
    app.send("HTTP/1.1 204 No Content\r\n\r\n");
    assert_eq!(polling.response().status(), 204);
}

#[test]
fn behind_a_trusted_proxy_limits_apply_to_each_client_and_connections_may_idle() {
    let [counting, pacing, distrusting] = [0, 1, 2];
    let flags = ["--handshake-timeout=1s", "--allow-keyless", JSON_LOG];
    let mut proxies = Proxies::reserve(3, &flags);
    proxies.flag(counting, "--max-connections-per-address=2");
    proxies.flag(pacing, "--handshake-rate=1");
    proxies.flag(pacing, "--handshake-burst=2");
    for index in [counting, pacing] {
        proxies.flag(index, "--trusted-proxies=127.0.0.0/8");
    }
    let proxies = proxies.started();
    let [alice, bob] = [1, 2].map(|n| format!("X-Forwarded-For: 203.0.113.{n}\r\n"));
    let upgrade = |entry, client: &str| {
        let mut socket = proxies.connect(entry);
        let status = socket.get("/", &format!("{client}{UPGRADE}")).status();
        (status == 101).then_some(socket).ok_or(status)
    };
    let rejection = json!({"status": 429, "client": "203.0.113.1"});

    // A request counts only until its response, however long the shared connection lasts.
    let (mut unused, mut shared) = (proxies.connect(counting), proxies.connect(counting));
    for client in [&alice, &bob].repeat(5) {
        assert_eq!(shared.get("/", client).status(), 200);
    }
    let mut silent = proxies.connect(distrusting);

    let socket = upgrade(counting, &alice).unwrap();
    let (mut polling, mut app) = proxies.manual((counting, "", counting), "GET", &alice);
    assert_eq!(upgrade(counting, &alice).err(), Some(429));
    assert_eq!(proxies.connect(counting).get("/", &alice).status(), 429);
    assert_logged(proxies.node(counting), &rejection, "-per-address");
    assert!(upgrade(counting, &bob).is_ok());
    app.send(OK.replace("OK", "OK\r\nConnection: close"));
    assert_eq!(polling.response().status(), 200);
    drop(socket);
    let mut sockets = Vec::new();
    wait_until(scaled(TIMEOUT), "both slots are free again", || {
        sockets.extend(upgrade(counting, &alice));
        sockets.len() == 2
    });

    assert_eq!(
        (0..50).find_map(|_| upgrade(pacing, &alice).err()),
        Some(429)
    );
    assert!(upgrade(pacing, &bob).is_ok());
    assert_eq!(proxies.connect(pacing).get("/", &alice).status(), 200);
    assert_logged(proxies.node(pacing), &rejection, "--handshake-rate");
    wait_until(scaled(TIMEOUT), "the rate allows another handshake", || {
        upgrade(pacing, &alice).is_ok()
    });

    // The timeout has closed a younger connection, from an address that is not trusted.
    silent.expect_end();
    for connection in [&mut unused, &mut shared] {
        assert_eq!(connection.get("/", &bob).status(), 200);
    }

    // nginx passes a handshake on as HTTP/1.0 by default.
    for app in [counting, pacing] {
        let (key, mut client) = (proxies.key_of(app), proxies.connect(counting));
        client.send(format!(
            "GET /?room={key} HTTP/1.0\r\nHost: a\r\n{UPGRADE}\r\n"
        ));
        let switch = client.response();
        assert_eq!(
            (
                switch.status(),
                &*switch.header("connection").to_lowercase()
            ),
            (101, "upgrade")
        );
        client.send(ClientFrame::text("hi").encode());
        assert_eq!(client.frame(false).unwrap(), (TEXT, b"hi".to_vec()));
    }
}
