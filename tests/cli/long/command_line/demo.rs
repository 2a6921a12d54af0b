//! Tests for `ringpost demo`: its web server, node controls and shutdown.
#![cfg(unix)]
// Using `write!` would only add `unwrap` calls, as writing to a `String` cannot fail.
#![allow(clippy::format_push_string)]

use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::time::Duration;

use ringpost_testkit::http::{exchange, get};
use ringpost_testkit::process::lines;
use ringpost_testkit::{
    ClusterPermit, KillOnDrop, Response, TIMEOUT, cluster_permit, scaled, wait_until,
};
use serde_json::{Value, json};

/// Time allowed for the cluster to detect a killed or stopped node.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

fn command(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringpost"));
    command
        .args(line.split_whitespace())
        .env_remove("RUST_LOG")
        // A demo that is killed leaves its archive behind.
        .env("TMPDIR", env!("CARGO_TARGET_TMPDIR"))
        .stdin(Stdio::null());
    command
}

/// A running `ringpost demo` process. Killed on drop.
struct Demo {
    process: KillOnDrop,
    page: SocketAddr,
    banner: String,
    _permit: ClusterPermit,
}

impl Demo {
    fn start(nodes: u8) -> Self {
        let cluster_permit = cluster_permit();
        let child = command(&format!("demo --nodes {nodes} --listen 127.0.0.1:0"))
            .stdout(Stdio::piped())
            .spawn();
        let mut process = KillOnDrop(child.expect("the command starts"));
        let mut lines = lines(process.0.stdout.take().expect("a pipe"));
        let mut banner = String::new();
        let page = loop {
            let line = lines.next().expect("the URL of the page");
            banner += &format!("{line}\n");
            let url = line.split_once("http://").map(|(_, rest)| rest);
            let Some(rest) = url.filter(|_| line.starts_with("Open ")) else {
                continue;
            };
            let address = rest.split('/').next().unwrap_or_default();
            break address.parse().expect("an address");
        };
        Self {
            process,
            page,
            banner,
            _permit: cluster_permit,
        }
    }

    fn nodes(&self) -> Vec<Value> {
        let state = get(self.page, "/api/state").expect("a response").json();
        state["nodes"].as_array().expect("a list").clone()
    }

    /// Returns the cluster's view of a node: its state, whether it is draining, and its ring share.
    fn member_view(&self, id: &str) -> Option<(String, bool, f64)> {
        let state = get(self.page, "/api/state").ok()?.json();
        let members = state["cluster"]["members"].as_array()?;
        let member = members.iter().find(|member| member["id"] == id)?;
        let state = member["state"].as_str()?.to_owned();
        Some((
            state,
            member["draining"].as_bool()?,
            member["share"].as_f64()?,
        ))
    }

    fn is_on_the_ring(&self, id: &str) -> bool {
        self.member_view(id)
            .is_some_and(|(state, draining, share)| state == "alive" && !draining && share > 0.0)
    }

    fn wait_for_all(&self, nodes: u8) {
        wait_until(TIMEOUT, "all nodes share the ring", || {
            (1..=nodes).all(|number| self.is_on_the_ring(&format!("n{number}")))
        });
    }

    fn post(&self, path: &str, headers: &[(&str, &str)]) -> Response {
        let mut request =
            format!("POST {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: 2\r\n");
        for (name, value) in headers {
            request += &format!("{name}: {value}\r\n");
        }
        exchange(self.page, format!("{request}\r\n{{}}").as_bytes()).expect("a response")
    }

    /// Starts, stops or kills a node, using the same request as the UI.
    fn control(&self, id: &str, action: &str) -> Response {
        self.post_from_ui(&format!("/api/nodes/{id}/{action}"))
    }

    /// Adds a node, using the same request as the UI.
    fn add(&self) -> Response {
        self.post_from_ui("/api/nodes")
    }

    fn post_from_ui(&self, path: &str) -> Response {
        let host = self.page.to_string();
        let origin = format!("http://{host}");
        let headers = [("Host", host.as_str()), ("Origin", origin.as_str())];
        self.post(path, &headers)
    }

    fn state(&self, id: &str) -> String {
        let nodes = self.nodes();
        let node = nodes
            .iter()
            .find(|node| node["id"] == id)
            .expect("the node");
        node["state"].as_str().expect("a state").to_owned()
    }
}

#[test]
fn serves_a_ui_that_can_only_connect_to_the_nodes() {
    let demo = Demo::start(2);
    let nodes = demo.nodes();
    assert_eq!(nodes.len(), 2);
    for node in &nodes {
        let url = node["url"].as_str().unwrap();
        assert!(demo.banner.contains(url), "{}", demo.banner);
    }
    let state = get(demo.page, "/api/state").unwrap().json();
    let addresses = state["addresses"].as_array().unwrap();
    assert_eq!(addresses.len(), 8, "one for each possible node");
    for (path, kind) in [
        ("/", "text/html"),
        ("/style.css", "text/css"),
        ("/demo.js", "text/javascript"),
        ("/cluster.js", "text/javascript"),
        ("/pane.js", "text/javascript"),
        ("/ringpost/index.js", "text/javascript"),
        ("/favicon.svg", "image/svg+xml"),
        ("/api/state", "application/json"),
        ("/nothing", "text/plain"),
    ] {
        let response = get(demo.page, path).unwrap();
        assert_eq!(
            response.status,
            if path == "/nothing" { 404 } else { 200 },
            "{path}"
        );
        assert!(
            response.header("content-type").unwrap().starts_with(kind),
            "{response:?}"
        );
        assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
        assert_eq!(response.header("cache-control"), Some("no-store"));
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.contains("default-src 'self'"), "{policy}");
        let connect = policy.split("connect-src ").nth(1).unwrap();
        for url in addresses.iter().map(|url| url.as_str().unwrap()) {
            assert!(
                connect.split([' ', ';']).any(|source| source == url),
                "{policy}"
            );
        }
        assert!(
            !policy.contains('*') && !policy.contains("unsafe"),
            "{policy}"
        );
    }
    let page = get(demo.page, "/").unwrap().text();
    assert!(!page.contains("http://") && !page.contains("https://") && !page.contains("style="));
}

#[test]
fn the_cluster_detects_stopped_killed_and_restarted_nodes() {
    let demo = Demo::start(3);
    demo.wait_for_all(3);
    let response = demo.control("n1", "start");
    assert_eq!(response.status, 409, "n1 is already running: {response:?}");

    let response = demo.control("n2", "stop");
    assert_eq!(response.status, 200, "{response:?}");
    wait_until(DETECTION_TIMEOUT, "n2 has left the ring", || {
        !demo.is_on_the_ring("n2")
    });
    wait_until(TIMEOUT, "n2 has stopped", || demo.state("n2") == "stopped");
    assert_eq!(demo.control("n2", "stop").status, 409);

    // With n1 gone, the demo has to fetch the cluster state from another node.
    assert_eq!(demo.control("n1", "kill").status, 200);
    assert_eq!(demo.state("n1"), "stopped");
    wait_until(DETECTION_TIMEOUT, "n1 has left the ring", || {
        demo.member_view("n1")
            .is_some_and(|(state, _, _)| state == "down")
    });

    for id in ["n1", "n2"] {
        let response = demo.control(id, "start");
        assert_eq!(response.status, 200, "{response:?}");
    }
    demo.wait_for_all(3);
}

#[test]
fn recovers_quickly_once_most_nodes_are_running_again() {
    let demo = Demo::start(3);
    // Shorter than the 15 s that a cluster would wait for leases to expire without the demo's help.
    let wait_until_served = |absent: &[&str]| {
        wait_until(
            scaled(Duration::from_secs(10)),
            "all partitions are served",
            || {
                let state = get(demo.page, "/api/state").unwrap().json();
                let (cluster, partitions) = (&state["cluster"], &state["cluster"]["partitions"]);
                let is_replicated =
                    partitions["unavailable"] == 0 && partitions["copying"] == json!({});
                is_replicated && cluster["quorum"] == true && cluster["absent"] == json!(absent)
            },
        );
    };
    let control = |action: &str, ids: &[&str]| {
        for id in ids {
            assert_eq!(demo.control(id, action).status, 200, "{action} {id}");
        }
    };
    demo.wait_for_all(3);
    wait_until(TIMEOUT, "all nodes are voters", || {
        let state = get(demo.page, "/api/state").unwrap().json();
        state["cluster"]["voters"] == json!(["n1", "n2", "n3"])
    });
    wait_until_served(&[]);
    // An ordinary failover, in which the node remains a member.
    control("kill", &["n1"]);
    wait_until_served(&["n1"]);
    control("kill", &["n2"]);
    control("start", &["n1"]);
    wait_until_served(&[]);
    control("kill", &["n1", "n3"]);
    control("start", &["n2", "n3"]);
    wait_until_served(&[]);
}

#[test]
fn an_added_node_joins_and_seeds_later_nodes() {
    let demo = Demo::start(1);
    demo.wait_for_all(1);
    let response = demo.add();
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(demo.nodes()[1]["id"], "n2");
    demo.wait_for_all(2);
    // Only n2 knows about n3, so n1 has to discover it through n2.
    assert_eq!(demo.control("n1", "kill").status, 200);
    assert_eq!(demo.add().status, 200);
    assert_eq!(demo.control("n1", "start").status, 200);
    demo.wait_for_all(3);
}

#[test]
fn conversations_survive_the_loss_of_all_nodes() {
    let demo = Demo::start(1);
    let admin = demo.nodes()[0]["admin"].as_str().unwrap().to_owned();
    let admin: SocketAddr = admin.strip_prefix("http://").unwrap().parse().unwrap();
    let wait_for_the_desk = || {
        wait_until(TIMEOUT, "bob's unread total is three", || {
            let list = get(admin, "/v1/users/bob/rooms").map(|response| response.json());
            list.is_ok_and(|list| list["unread"] == 3 && list["rooms"][4]["last"].is_object())
        });
    };
    wait_for_the_desk();
    wait_until(TIMEOUT, "the last step has been archived", || {
        let list = get(admin, "/v1/rooms/ticket:44/messages").unwrap().json();
        let metrics = get(admin, "/metrics").unwrap().text();
        list["messages"][1]["reactions"].is_object()
            && metrics.contains("\nringpost_archive_lag_seconds 0\n")
    });
    assert_eq!(demo.control("n1", "kill").status, 200);
    assert_eq!(demo.control("n1", "start").status, 200);
    wait_for_the_desk();
}

#[test]
fn a_ninth_node_is_rejected() {
    let demo = Demo::start(8);
    let response = demo.add();
    assert_eq!(response.status, 409, "{response:?}");
    assert!(
        response.text().contains("limited to 8 nodes"),
        "{response:?}"
    );
    assert_eq!(demo.nodes().len(), 8);
}

#[test]
fn the_drawn_ring_matches_the_real_ring() {
    let demo = Demo::start(3);
    demo.wait_for_all(3);
    let state = get(demo.page, "/api/state?key=alice&key=bob");
    let state = state.unwrap().json();
    let ring = &state["ring"];
    let cluster = &state["cluster"];
    assert_eq!(ring["digest"], cluster["digest"]);
    let nodes = &ring["nodes"];
    let parts = ring["parts"].as_array().unwrap();
    for member in cluster["members"].as_array().unwrap() {
        let drawn = parts
            .iter()
            .filter(|part| nodes[part_index(part)] == member["id"])
            .count();
        let drawn = f64::from(u32::try_from(drawn).unwrap()) / 720.0;
        let share = member["share"].as_f64().unwrap();
        assert!((drawn - share).abs() < 0.05, "{member}: {drawn}");
    }
    let first = demo.nodes()[0]["url"].as_str().unwrap().to_owned();
    let first: SocketAddr = first.strip_prefix("ws://").unwrap().parse().unwrap();
    for user in ["alice", "bob"] {
        let target = format!("/locate?user={user}");
        // The first node may discover the others later than they discover it.
        wait_until(scaled(TIMEOUT), "n1 knows the owner", || {
            get(first, &target).is_ok_and(|response| {
                response.status == 200 && response.json()["node"] == ring["places"][user]["owner"]
            })
        });
    }
}

fn part_index(part: &Value) -> usize {
    let number = part.as_u64().expect("a number");
    usize::try_from(number).expect("an index")
}

#[test]
fn nodes_accept_both_ui_origins() {
    let demo = Demo::start(1);
    let node = demo.nodes()[0]["url"].as_str().unwrap().to_owned();
    let at: SocketAddr = node.strip_prefix("ws://").unwrap().parse().unwrap();
    let port = demo.page.port();
    let connect = |origin: &str| {
        let request = format!(
            "GET /ws?user=alice HTTP/1.1\r\nHost: {at}\r\nOrigin: {origin}\r\nConnection: Upgrade\r\n\
             Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        );
        exchange(at, request.as_bytes()).unwrap().status
    };
    for name in ["127.0.0.1", "localhost"] {
        assert_eq!(connect(&format!("http://{name}:{port}")), 101, "{name}");
    }
    assert_eq!(connect("http://evil.example"), 403);
    assert_eq!(connect(&format!("http://127.0.0.1:{}", port ^ 1)), 403);
}

#[test]
fn other_sites_cannot_control_the_nodes() {
    let demo = Demo::start(1);
    let host = demo.page.to_string();
    let own = format!("http://{host}");
    let rejected: &[&[(&str, &str)]] = &[
        &[("Host", &host), ("Origin", "http://evil.example")],
        &[("Host", &host), ("Origin", "null")],
        &[("Host", &host)],
        // DNS rebinding: an attacker's host name that resolves to this address.
        &[("Host", "evil.example"), ("Origin", "http://evil.example")],
        &[("Host", "evil.example"), ("Origin", &own)],
    ];
    for headers in rejected {
        for path in ["/api/nodes/n1/kill", "/api/nodes"] {
            let response = demo.post(path, headers);
            assert_eq!(response.status, 403, "{path} {headers:?}: {response:?}");
        }
    }
    assert_eq!(demo.nodes().len(), 1);
    let request = "GET /api/nodes HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n";
    assert_eq!(exchange(demo.page, request.as_bytes()).unwrap().status, 403);
    assert_eq!(get(demo.page, "/api/nodes/n1/kill").unwrap().status, 404);
    assert_eq!(demo.control("n9", "kill").status, 404);
    assert_eq!(demo.control("n1", "burn").status, 404);
    assert_eq!(demo.state("n1"), "running");
}

#[test]
fn exits_with_code_0_on_a_signal() {
    for signal in ["-TERM", "-INT"] {
        let mut demo = Demo::start(3);
        let id = demo.process.0.id().to_string();
        let sent = Command::new("kill").args([signal, &id]).status().unwrap();
        assert!(sent.success());
        let mut code = None;
        wait_until(3 * TIMEOUT, "the demo has exited", || {
            code = demo
                .process
                .0
                .try_wait()
                .unwrap()
                .map(|status| status.code());
            code.is_some()
        });
        assert_eq!(code, Some(Some(0)), "{signal}");
    }
}

#[test]
fn an_unusable_address_is_reported() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().map(|at| (taken, at)).unwrap();
    for (listen, words) in [
        (taken.1.to_string(), "pick a free port"),
        ("0.0.0.0:0".to_owned(), "loopback"),
    ] {
        let mut child = command(&format!("demo --listen {listen}"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut out = String::new();
        let mut error = String::new();
        child
            .stdout
            .take()
            .unwrap()
            .read_to_string(&mut out)
            .unwrap();
        child
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut error)
            .unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(1), "{error}");
        assert_eq!(out, "");
        assert!(error.contains(&listen) && error.contains(words), "{error}");
    }
}
