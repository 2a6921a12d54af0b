//! Connections to the app: when they are reused, where they lead, and how many there can be.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use std::{env, fs, process, thread};

use ringpost_testkit::client::is_timeout;
use ringpost_testkit::raw_ws::RawWs;
use ringpost_testkit::{TIMEOUT, http, scaled, wait_until};
use serde_json::json;

use crate::proxies::{
    Case, JSON_LOG, Proxies, SECOND, assert_echoes, assert_logged, assert_took, wait_for_status,
};
use crate::wire::{EVENTS, OK, UPGRADE, Wire};

/// The other cases run while the first waits 5 s for its keys to be released.
#[test]
fn connections_are_reused_only_when_that_is_safe_and_never_run_out() {
    let cases: [(usize, Case); 9] = [
        (2, the_app_can_listen_on_a_unix_socket),
        (2, many_requests_need_few_connections),
        (2, an_unclean_exchange_is_the_last_on_its_connection),
        (2, a_connection_serves_only_one_client),
        (1, hundreds_of_clients_each_keep_their_connection),
        (2, a_connection_is_kept_as_long_as_the_app_announces),
        (2, stalled_uploads_leave_room_for_probes_and_deliveries),
        (
            2,
            either_side_may_close_an_idle_connection_and_no_request_is_repeated,
        ),
        (2, a_full_node_rejects_streams_at_once_and_still_delivers),
    ];
    Proxies::run_together(&[JSON_LOG], &cases);
}

#[test]
fn reuse_stops_when_the_app_shows_that_it_is_unsafe() {
    const SURPLUS: &str = "after the end of a response";
    let proxies = Proxies::reserve(4, &[]).started();
    let is_suspended = |node: usize| {
        let mut client = proxies.connect(node);
        assert_eq!([(); 2].map(|()| client.get("/", "").status()), [200; 2]);
        proxies.apps[node].last_request().header("connection") == "close"
    };
    let mut clients = Vec::new();
    let mut respond = |node: usize, response: &str| {
        let (mut client, mut app) = proxies.manual((node, "", node), "GET", "");
        app.send(response);
        assert_eq!(client.response().body, "ok");
        // The connection to the app would end with the client's.
        clients.push(client);
        app
    };
    drop(respond(0, OK));
    respond(1, &OK.repeat(2)).expect_end();
    respond(2, OK).send(OK);
    drop(respond(3, &OK.replace("OK", "OK\r\nConnection: close")));
    for (node, cause) in [(0, "it closed one"), (1, SURPLUS), (2, SURPLUS)] {
        proxies.node(node).wait_for_log(cause);
        assert!(is_suspended(node));
    }
    wait_until(scaled(2 * TIMEOUT), "a single close is forgiven", || {
        assert!(!is_suspended(3));
        is_suspended(0);
        let requests = &proxies.apps[0].state().requests;
        matches!(&requests[..], [.., a, b] if a.connection == b.connection)
    });
    assert!(is_suspended(1) && is_suspended(2));
}

#[test]
#[cfg(target_os = "linux")]
fn a_server_without_tcp_nodelay_does_not_wait_for_a_delayed_ack() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut proxies = Proxies::reserve(2, &[]);
    proxies.set_upstream(0, &listener.local_addr().expect("it is bound").to_string());
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut app = Wire(io::BufReader::new(stream));
            thread::spawn(move || {
                while app.head().is_ok() {
                    app.send(OK.trim_end_matches("ok"));
                    app.send("ok");
                }
            });
        }
    });
    let proxies = proxies.started();
    let mut client = proxies.connect(0);
    let times = (0..21).map(|_| {
        let start = Instant::now();
        assert_eq!(client.get("/", "").body, "ok");
        start.elapsed()
    });
    let mut times: Vec<_> = times.collect();
    times.sort();
    // The kernel's delay is at least 40 ms, however fast the machine is.
    assert!(times[times.len() / 4].as_millis() < 38, "{times:?}");
}

/// Passes a TCP or Unix connection on to `address`.
pub fn relay(incoming: impl Into<OwnedFd>, address: SocketAddr) -> io::Result<()> {
    // Reading, writing and shutting down are the same calls for both kinds of socket.
    let (near, far) = (
        TcpStream::from(incoming.into()),
        TcpStream::connect(address)?,
    );
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    for (mut from, mut to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                to.write_all(&buffer[..count])?;
            }
            to.shutdown(Shutdown::Write)
        });
    }
    Ok(())
}

/// Posts to the app of a key through a node's admin port. Returns the response's body.
#[track_caller]
pub fn deliver(proxies: &Proxies, entry: usize, key: &str) -> String {
    let target = format!("/v1/keys/{key}/");
    let response = http::call(proxies.node(entry).admin, ("POST", &target), &[], b"body");
    response.expect("a response").text()
}

fn the_app_can_listen_on_a_unix_socket(mut proxies: Proxies) {
    // A path in the build directory could be too long for a socket.
    let path = env::temp_dir().join(format!("ringpost-test-{}.sock", process::id()));
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path).expect("the directory is writable");
    let app = proxies.apps[1].address;
    thread::spawn(move || listener.incoming().try_for_each(|it| relay(it?, app)));
    proxies.set_upstream(1, &format!("unix:{}", path.display()));
    proxies.flag(1, "--health-path=/health");
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let sockets = [0, 1].map(|entry| {
        assert_eq!(proxies.request(entry, &key).response().body, "n2");
        assert_eq!(deliver(&proxies, entry, &key), "n2");
        let mut socket = proxies.websocket(entry, &key, 1);
        assert_echoes(&mut socket);
        socket
    });
    proxies.apps[1].state().is_failing = true;
    wait_for_status(proxies.node(0), "/health returned 500");

    let start = Instant::now();
    fs::remove_file(&path).expect("the socket exists");
    for mut socket in sockets {
        assert_eq!(socket.read_close_frame().expect("no error"), Some(1001));
        assert_took(start, 5);
    }
    proxies.node(1).wait_for_log("the app refuses connections");
}

fn many_requests_need_few_connections(mut proxies: Proxies) {
    const REQUESTS: usize = 40;
    /// One is enough, unless a request arrives before the previous one's connection is back in the
    /// pool, or a busy machine lets that expire.
    const CONNECTIONS_MAX: usize = 5;
    let listener = TcpListener::bind((proxies.cluster.ip, 0)).expect("a free port");
    let advertised = listener.local_addr().expect("it is bound");
    let (peer, calls) = (proxies.node(1).peer, Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&calls);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            counter.fetch_add(1, Relaxed);
            let _ = relay(stream, peer);
        }
    });
    proxies.flag(1, &format!("--advertise-peer={advertised}"));
    proxies.cluster = proxies.cluster.with_seeds(1);
    proxies.cluster.nodes[0].seeds.clear();
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let check = |what: String, request: &mut dyn FnMut() -> String| {
        proxies.apps[1].state().requests.clear();
        let calls_before = calls.load(Relaxed);
        for _ in 0..REQUESTS {
            assert_eq!(request(), "n2", "{what}");
        }
        let to_app: BTreeSet<_> = proxies.requests().iter().map(|it| it.connection).collect();
        let counts = [to_app.len(), calls.load(Relaxed) - calls_before];
        assert!(
            counts.iter().all(|it| *it <= CONNECTIONS_MAX),
            "{what}: {counts:?} to app and peer"
        );
    };
    for entry in [0, 1] {
        let (mut client, target) = (proxies.connect(entry), format!("/?room={key}"));
        check(format!("GET at {entry}"), &mut || {
            client.get(&target, "").body
        });
        check(format!("/v1/keys at {entry}"), &mut || {
            deliver(&proxies, entry, &key)
        });
        check(format!("POST at {entry}"), &mut || {
            client.post(&target, "").body
        });
    }
    assert!(calls.load(Relaxed) > 0, "n1 calls the advertised address");
}

fn an_unclean_exchange_is_the_last_on_its_connection(proxies: Proxies) {
    /// What the client and the app do once the head of the response has arrived.
    type Ending = fn(&mut Wire, &mut Wire);
    const BODY: &str = "Content-Length: 4\r\n\r\nbody";
    const PARTIAL: &str = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok";
    let nothing: Ending = |_, _| {};
    let cases: [(&str, &str, &str, &str, Ending); 9] = [
        (
            "early",
            "POST",
            "Content-Length: 4\r\n\r\nbo",
            OK,
            |client, _| drop(client.0.get_mut().write_all(b"dy")),
        ),
        ("rejected", "POST", BODY, &OK.replace("200", "404"), nothing),
        ("failed", "GET", "\r\n", &OK.replace("200", "500"), nothing),
        ("GET with a body", "GET", BODY, OK, nothing),
        ("HEAD", "HEAD", "\r\n", OK.trim_end_matches("ok"), nothing),
        (
            "304 with a length",
            "GET",
            "\r\n",
            "HTTP/1.1 304 Same\r\nContent-Length: 2\r\n\r\n",
            nothing,
        ),
        ("NTLM", "GET", "Authorization: NTLM a\r\n\r\n", OK, nothing),
        ("truncated", "GET", "\r\n", PARTIAL, |_, app| {
            shut_down(app, Shutdown::Write);
        }),
        ("abandoned", "GET", "\r\n", PARTIAL, |client, _| {
            shut_down(client, Shutdown::Both);
        }),
    ];
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    for entry in [0, 1] {
        for (case, method, rest, response, ending) in cases {
            println!("{case} at {entry}");
            // Callers of the admin port count as one client, so only the exchange can prevent
            // reuse.
            let mut client = Wire::connect(proxies.node(entry).admin);
            client.send(format!(
                "{method} /v1/keys/{key}/manual HTTP/1.1\r\nHost: localhost\r\n{rest}"
            ));
            let (_, mut app) = proxies.apps[1].accept();
            app.send(response);
            let head = client.head().expect("a response");
            assert_eq!(head.status().to_string(), response[9..12]);
            assert_eq!(head.header("connection") == "close", case == "early");
            ending(&mut client, &mut app);
            assert_eq!(deliver(&proxies, entry, &key), "n2", "{case}");
            let mut unread = String::new();
            let result = app.0.read_to_string(&mut unread);
            assert!(
                !result.is_err_and(|it| is_timeout(&it)),
                "{case}: still open"
            );
            assert!("body".starts_with(&unread), "{case}: {unread}");
        }
        let fields = json!({"status": null, "method": "GET", "key": key, "target_node": "n2"});
        assert_logged(proxies.node(entry), &fields, "the response broke off");
    }
}

fn shut_down(wire: &Wire, how: Shutdown) {
    wire.0.get_ref().shutdown(how).expect("it is connected");
}

fn a_connection_serves_only_one_client(mut proxies: Proxies) {
    proxies.cluster = proxies.cluster.with(&["--trusted-proxies=127.0.0.0/8"]);
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let target = format!("/?room={key}");
    let mut wires = [0, 0, 1, 1].map(|entry| proxies.connect(entry));
    for _ in 0..2 {
        for (number, wire) in wires.iter_mut().enumerate() {
            // Two clients share each of a load balancer's connections.
            for ip in ["203.0.113.1", "203.0.113.2"] {
                let headers = format!("Client: {number} {ip}\r\nX-Forwarded-For: {ip}\r\n");
                assert_eq!(wire.get(&target, &headers).body, "n2");
                assert_eq!(wire.post(&target, &headers).body, "n2");
            }
            assert_eq!(deliver(&proxies, number % 2, &key), "n2");
        }
    }
    let (requests, mut clients) = (proxies.requests(), BTreeMap::new());
    for request in &requests {
        let client = request.header("client");
        let first = clients.entry(request.connection).or_insert(client.clone());
        assert_eq!(*first, client);
    }
    assert!(
        clients.len() < requests.len() * 2 / 3,
        "each reuses its own"
    );
}

fn hundreds_of_clients_each_keep_their_connection(proxies: Proxies) {
    let proxies = proxies.started();
    let response = OK.replace("OK", "OK\r\nKeep-Alive: timeout=600");
    let open = |_| proxies.manual((0, "", 0), "GET", "");
    let exchanges = (0..300).map(open).map(|(mut client, mut app)| {
        app.send(&response);
        assert_eq!(client.response().body, "ok");
        (client, app)
    });
    for (mut client, mut app) in exchanges.collect::<Vec<_>>() {
        client.request("GET /again", "");
        assert_eq!(app.head().expect("it is reused").target(), "/again");
    }
}

fn a_connection_is_kept_as_long_as_the_app_announces(proxies: Proxies) {
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let announcing =
        |seconds: u32| OK.replace("OK", &format!("OK\r\nKeep-Alive: timeout={seconds}"));
    let (mut client, mut app) = proxies.manual((0, &key, 1), "GET", "");
    let start = Instant::now();
    app.send(announcing(3));
    assert_eq!(client.response().body, "ok");
    app.expect_end();
    let idle = start.elapsed();
    assert!((2 * SECOND..scaled(3 * SECOND)).contains(&idle), "{idle:?}");

    let (mut client, mut app) = proxies.manual((1, &key, 1), "GET", "");
    app.send(announcing(600));
    assert_eq!(client.response().body, "ok");
    drop(client);
    app.expect_end();
}

fn stalled_uploads_leave_room_for_probes_and_deliveries(mut proxies: Proxies) {
    /// The reserve must have room for the 64 connections that a peer opens at once.
    const FILES: usize = 1024;
    let limited = format!(r#"ulimit -n {FILES}; exec "$0" "$@""#);
    proxies.cluster.nodes[1].runner = ["sh", "-c", &limited].map(str::to_owned).into();
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let head = format!("POST /?room={key} HTTP/1.1\r\nHost: app\r\nContent-Length: 9\r\n\r\nx");
    for entry in [0, 1] {
        let stalled = (0..FILES * 3 / 4).map(|_| {
            let mut client = proxies.connect(entry);
            // A full node may already have closed it.
            let _ = client.0.get_mut().write_all(head.as_bytes());
            client
        });
        let stalled: Vec<_> = stalled.collect();
        assert_logged(
            proxies.node(entry),
            &json!({"status": 503}),
            "the open file limit",
        );
        assert!(proxies.node(1).is_ready());
        assert_eq!(deliver(&proxies, 1, &key), "n2");
        assert_eq!(proxies.node(1).metric("ringpost_accept_errors_total"), 0);
        drop(stalled);
        wait_until(scaled(TIMEOUT), "there is room again", || {
            RawWs::connect(
                &proxies.node(1).listen.to_string(),
                &format!("/?room={key}"),
            )
            .is_ok()
        });
    }
}

fn either_side_may_close_an_idle_connection_and_no_request_is_repeated(proxies: Proxies) {
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let (target, crash) = (format!("/?room={key}"), format!("/crash?room={key}"));
    for entry in [0, 1] {
        let (mut client, mut app) = proxies.manual((entry, &key, 1), "GET", "");
        let start = Instant::now();
        app.send(OK);
        assert_eq!(client.response().body, "ok");
        app.expect_end();
        // gunicorn would close it after 2 s.
        let idle = start.elapsed();
        assert!((SECOND..scaled(2 * SECOND)).contains(&idle), "{idle:?}");
    }

    // Many clients repeat a request that fails on a reused connection, at least if it is a GET.
    for entry in [0, 1] {
        for send in [Wire::get, Wire::post] {
            wait_until(
                scaled(TIMEOUT),
                "a request fails on a reused connection",
                || {
                    proxies.apps[1].state().requests.clear();
                    let mut client = proxies.connect(entry);
                    let statuses = [&target, &crash].map(|it| send(&mut client, it, "").status());
                    let seen = proxies.requests();
                    assert_eq!((statuses, seen.len()), ([200, 502], 2));
                    seen[0].connection == seen[1].connection
                },
            );
        }
    }

    // This comes last, because it suspends reuse.
    for entry in [0, 1].repeat(10) {
        let (mut client, mut app) = proxies.manual((entry, &key, 1), "GET", "");
        app.send(OK);
        assert_eq!(client.response().body, "ok");
        shut_down(&app, Shutdown::Both);
        assert_eq!(proxies.connect(entry).post(&target, "").body, "n2");
    }
}

fn a_full_node_rejects_streams_at_once_and_still_delivers(mut proxies: Proxies) {
    const FILES: usize = 320;
    let limited = format!(r#"ulimit -n {FILES}; exec "$0" "$@""#);
    proxies.cluster.nodes[1].runner = ["sh", "-c", &limited].map(str::to_owned).into();
    let proxies = proxies.started();
    let key = proxies.key_of(1);
    let target = format!("/?room={key}");
    let address = proxies.node(1).listen.to_string();
    let streams = (0..FILES).map_while(|_| RawWs::connect(&address, &target).ok());
    let mut sockets: Vec<_> = streams.collect();
    // Each takes two descriptors, and a quarter of them is kept for requests.
    let count = sockets.len();
    assert!((FILES / 4..=FILES * 3 / 8).contains(&count), "{count}");
    // These keep the node full, even if another connection closes.
    let idle = [(); 4].map(|()| {
        let mut client = proxies.connect(1);
        assert_eq!(client.get(&target, "").body, "n2");
        client
    });
    for entry in [0, 1] {
        let start = Instant::now();
        let mut rejected = proxies.connect(entry);
        let response = rejected.get(&target, UPGRADE);
        assert_eq!(
            (response.status(), &*response.header("connection")),
            (503, "close")
        );
        drop(rejected);
        let mut events = proxies.connect(entry);
        events.request(&format!("GET {target}"), EVENTS);
        events.expect_empty_event_stream();
        assert!(start.elapsed() < scaled(2 * SECOND), "they waited for room");
        let fields = json!({"status": 503, "key": key, "target_node": "n2"});
        assert_logged(proxies.node(entry), &fields, "n2 is full: ");
        wait_for_status(proxies.node(entry), "full      n2 rejects new WebSockets");

        assert_eq!(deliver(&proxies, entry, &key), "n2");
        assert_eq!(proxies.request(entry, &key).response().body, "n2");
    }
    let elsewhere = format!("/?room={}", proxies.key_of(0));
    assert_eq!(proxies.connect(1).get(&elsewhere, UPGRADE).status(), 503);
    assert_logged(
        proxies.node(1),
        &json!({"target_node": "n1"}),
        "n2 is full: ",
    );
    let crowd: Vec<_> = (0..FILES / 3).map(|_| proxies.connect(1)).collect();
    let mut crowd = crowd.into_iter().rev();
    let start = Instant::now();
    crowd.next().expect("the last one").expect_end();
    assert!(start.elapsed() < scaled(2 * SECOND), "it was not refused");
    assert_eq!(deliver(&proxies, 1, &key), "n2");
    assert!(proxies.node(1).is_ready());
    drop(crowd);
    let files = r#"ringpost_proxy_utilization{resource="files"}"#;
    assert!(proxies.node(1).metric_f64(files) >= 1.0);
    proxies.wait_ring(&[0, 1]);
    sockets.iter_mut().for_each(assert_echoes);
    drop((idle, sockets));
    wait_until(scaled(TIMEOUT), "there is room for a WebSocket", || {
        proxies.connect(0).get(&target, UPGRADE).status() == 101
    });
}
