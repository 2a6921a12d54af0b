//! API key authentication, key scopes and key rotation.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use ringpost_testkit::node::{self, built_binary};
use ringpost_testkit::process::lines;
use ringpost_testkit::{Cluster, KillOnDrop, Node, Response, TIMEOUT, http, wait_until};
use serde_json::json;

use super::message;

const KEY: &str = "first-key-0123456789abcdef";
const OTHER_KEY: &str = "other-key-0123456789abcdef";

/// Starts a node that requires one of these keys. Also returns the path of the key file.
fn node_with(keys: &str) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::reserve(1);
    let file = cluster.directory.join("keys");
    fs::write(&file, keys).expect("the directory is writable");
    let args = ["--api-keys-file".to_owned(), file.display().to_string()];
    cluster.nodes[0].args.extend(args);
    cluster.start_in_order(&[0]);
    wait_until(TIMEOUT, "the node is ready", || {
        cluster.nodes[0].get_admin("/readyz").status == 200
    });
    (cluster, file)
}

/// Replaces the file atomically, so that the node never reads a partial write.
fn replace(file: &Path, keys: &str) {
    let new = file.with_extension("new");
    fs::write(&new, keys).expect("the directory is writable");
    fs::rename(&new, file).expect("the file can be replaced");
}

fn call_with_auth(node: &Node, call: (&str, &str), authorization: &[&str], body: &str) -> Response {
    let mut headers = vec![("Content-Type", "application/json")];
    headers.extend(authorization.iter().map(|value| ("Authorization", *value)));
    http::call(node.admin, call, &headers, body.as_bytes()).expect("a response")
}

fn bearer(key: &str) -> String {
    format!("Bearer {key}")
}

/// Reads a counter from `/metrics`, authenticating with [`KEY`].
fn counter(node: &Node, name: &str) -> u64 {
    let metrics = call_with_auth(node, ("GET", "/metrics"), &[&bearer(KEY)], "").text();
    let line = format!("ringpost_{name}_total ");
    let value = metrics.lines().find_map(|text| text.strip_prefix(&line));
    value.expect("a counter").parse().expect("a number")
}

#[test]
fn all_endpoints_require_a_key_except_health_and_the_dashboard_page() {
    let (cluster, _) = node_with(&format!("{KEY}\n{OTHER_KEY}\n"));
    let node = &cluster.nodes[0];
    let send = message("shop", "bob", "o1", &json!(1)).to_string();
    let calls = [
        ("POST", "/v1/send"),
        ("GET", "/v1/users/bob"),
        ("DELETE", "/v1/users/bob/sessions"),
        ("GET", "/v1/rooms/lobby"),
        ("GET", "/v1/rooms/lobby/data"),
        ("PATCH", "/v1/rooms/lobby/data"),
        ("PATCH", "/v1/rooms/lobby/members/bob/prefs"),
        ("GET", "/v1/cluster"),
        ("GET", "/metrics"),
        ("GET", "/healthz/../metrics"),
    ];
    let wrong = bearer("wrong-key-0123456789abcdef");
    let good = bearer(KEY);
    let basic = format!("Basic {KEY}");
    let mut rejected = 0;
    for call in calls {
        for keys in [
            &[][..],
            &[wrong.as_str()],
            &[basic.as_str()],
            &[&good, &good],
            &[KEY],
        ] {
            let response = call_with_auth(node, call, keys, &send);
            assert_eq!(response.status, 401, "{call:?} {keys:?}");
            assert_eq!(response.header("www-authenticate"), Some("Bearer"));
            assert_eq!(response.header("cache-control"), Some("no-store"));
            assert_eq!(response.json()["error"]["code"], "not_allowed");
            assert!(!response.text().contains(KEY), "{response:?}");
            rejected += 1;
        }
        for key in [KEY, OTHER_KEY] {
            let response = call_with_auth(node, call, &[&bearer(key)], &send);
            assert_ne!(response.status, 401, "{call:?}");
        }
    }
    for open in ["/healthz", "/readyz", "/"] {
        assert_eq!(
            call_with_auth(node, ("GET", open), &[], "").status,
            200,
            "{open}"
        );
        assert_eq!(
            call_with_auth(node, ("GET", open), &[&wrong], "").status,
            200,
            "{open}"
        );
    }
    assert_eq!(counter(node, "api_unauthorized"), rejected);
    assert!(!node.log_text().contains(KEY));
}

#[test]
fn keys_are_rotated_without_a_restart() {
    let (cluster, file) = node_with(KEY);
    let node = &cluster.nodes[0];
    let status =
        |key: &str| call_with_auth(node, ("GET", "/v1/cluster"), &[&bearer(key)], "").status;
    assert_eq!((status(KEY), status(OTHER_KEY)), (200, 401));
    replace(&file, &format!("{KEY}\n{OTHER_KEY}\n"));
    wait_until(TIMEOUT, "both keys are accepted", || {
        (status(KEY), status(OTHER_KEY)) == (200, 200)
    });
    replace(&file, "short");
    wait_until(
        TIMEOUT,
        "the node has rejected the file with a short key",
        || counter(node, "key_reload_errors") == 1,
    );
    assert_eq!((status(KEY), status(OTHER_KEY)), (200, 200));
    replace(&file, OTHER_KEY);
    wait_until(TIMEOUT, "the old key is rejected", || {
        (status(KEY), status(OTHER_KEY)) == (401, 200)
    });
}

#[test]
fn the_status_command_needs_a_key_and_names_the_missing_flag() {
    let (cluster, file) = node_with(KEY);
    let url = format!("http://{}", cluster.nodes[0].admin);
    let file = file.display().to_string();
    let (stdout, good) = node::run(&["status", "--node", &url, "--api-key-file", &file]);
    assert!(good && stdout.contains("n1"), "{stdout}");
    let output = Command::new(built_binary())
        .args(["status", "--node", &url])
        .output();
    let output = output.expect("the binary starts");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("--api-key-file"), "{stderr}");
}

#[test]
fn scoped_keys_allow_only_reads_or_only_metrics() {
    let (cluster, _) = node_with(&format!("{KEY} read-only\n{OTHER_KEY} metrics\n"));
    let node = &cluster.nodes[0];
    for (call, expected) in [
        (("GET", "/metrics"), [200, 200]),
        (("GET", "/v1/users/bob"), [200, 403]),
        (("GET", "/v1/cluster"), [200, 403]),
        (("GET", "/v1/rooms/lobby/data"), [404, 403]),
        (("PATCH", "/v1/rooms/lobby/data"), [403, 403]),
        (("PATCH", "/v1/rooms/lobby/members/bob/prefs"), [403, 403]),
        (("POST", "/api/info"), [200, 403]),
        (("POST", "/v1/send"), [403, 403]),
        (("DELETE", "/v1/users/bob"), [403, 403]),
        (("PUT", "/v1/log-filter"), [403, 403]),
        (("POST", "/api/history_remove"), [403, 403]),
        (("POST", "/api/batch"), [403, 403]),
        (("POST", "/api"), [403, 403]),
    ] {
        let body = if call.1 == "/api/info" { "{}" } else { "" };
        let statuses =
            [KEY, OTHER_KEY].map(|key| call_with_auth(node, call, &[&bearer(key)], body).status);
        assert_eq!(statuses, expected, "{call:?}");
    }
}

#[test]
fn a_tail_ends_when_its_key_is_removed() {
    let (cluster, file) = node_with(&format!("{KEY} read-only\n"));
    let mut command = Command::new(built_binary());
    command.args([
        "tail",
        "--user",
        "bob",
        "--node",
        &cluster.nodes[0].admin.to_string(),
    ]);
    command
        .arg("--api-key-file")
        .arg(&file)
        .stderr(Stdio::piped());
    let mut tail = KillOnDrop(command.spawn().unwrap());
    let mut stderr = lines(tail.0.stderr.take().unwrap());
    assert!(stderr.next().unwrap().contains("following"));
    replace(&file, OTHER_KEY);
    assert!(stderr.next().unwrap().contains("the tail has ended"));
}
