//! What an operator learns from the log and from the command line.

use std::process::{Command, Stdio};
use std::time::Instant;

use ringpost_testkit::node::{binary, run};
use ringpost_testkit::{Node, Signal, http, repository_root};
use serde_json::{Value, json};

use crate::files::write;
use crate::proxies::{API_KEY, Case, JSON_LOG, Proxies, SECOND, assert_logged, log_lines};

const JSON: (&str, &str) = ("Content-Type", "application/json");
/// Has several keys, so it gets 400.
const INVALID: &str = "?room=1&room=2&token=secret";

/// The other cases run while the first waits 10 s for its 503.
#[test]
fn locate_on_the_client_port_points_to_the_admin_port() {
    let proxies = Proxies::reserve(1, &[]).started();
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringpost"));
    let node = format!("--node={}", proxies.node(0).listen);
    let output = command.args(["locate", "missing", &node]).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        error.contains("On a proxy node, locate needs the admin"),
        "{error}"
    );
}

#[test]
fn a_node_explains_every_error() {
    let cases: [(usize, Case); 6] = [
        (2, a_503_names_the_app_that_is_gone),
        (2, a_client_that_gives_up_leaves_a_trace),
        (2, a_flood_of_400s_hides_no_502),
        (2, the_admin_port_logs_its_errors),
        (2, the_log_filter_changes_on_all_nodes_or_on_one),
        (2, a_command_for_serve_says_that_this_is_a_proxy_node),
    ];
    Proxies::run_together(&[JSON_LOG], &cases);
}

/// Returns the fields of the warning about a `GET` request from this process.
fn warning(proxies: &Proxies, status: u16, path: &str, key: &str, target: &str) -> Value {
    let client = proxies.connect(0).0.get_ref().local_addr();
    let client = client.expect("it is connected").ip();
    json!({"level": "WARN", "status": status, "method": "GET", "path": path, "key": key,
           "client": client, "target_node": target})
}

fn a_503_names_the_app_that_is_gone(proxies: Proxies) {
    let mut proxies = proxies.started();
    let keys = [0, 1].map(|index| proxies.key_of(index));
    proxies.apps[0].stop();
    proxies.apps[1].stop();
    let clients = keys.each_ref().map(|key| proxies.request(0, key));
    for ((mut client, key), app) in clients.into_iter().zip(&keys).zip(&proxies.apps) {
        let response = client.response();
        assert_eq!(response.status(), 503);
        let address = app.address.to_string();
        assert!(!response.body.contains(&address), "{response:?}");
        let fields = warning(&proxies, 503, "/", key, &app.name);
        assert_logged(
            proxies.node(0),
            &fields,
            &format!("its app at {address}: Connection refused"),
        );
    }
    assert_eq!(
        proxies.node(0).metric("ringpost_proxy_unavailable_total"),
        2
    );
}

fn a_client_that_gives_up_leaves_a_trace(proxies: Proxies) {
    let proxies = proxies.started();
    let (n1, key) = (proxies.node(0), proxies.key_of(1));
    let (hasty, mut app) = proxies.manual((0, &key, 1), "DELETE", "");
    drop(hasty);
    app.expect_end();
    let (mut patient, _app) = proxies.manual((0, &key, 1), "GET", "");
    let socket = patient.0.get_ref();
    socket
        .set_read_timeout(Some(2 * SECOND + SECOND / 10))
        .expect("the socket is open");
    assert!(patient.head().is_err());
    drop(patient);
    let fields = warning(&proxies, 499, "/manual", &key, "n2");
    assert_logged(n1, &fields, "for its app to respond");
    assert_eq!(n1.metric("ringpost_proxy_request_seconds_count"), 2);
}

fn a_flood_of_400s_hides_no_502(proxies: Proxies) {
    let mut proxies = proxies.started();
    let keys = [0, 1].map(|index| proxies.key_of(index));
    let (start, mut client) = (Instant::now(), proxies.connect(0));
    for _ in 0..100 {
        assert_eq!(client.get(&format!("/flood{INVALID}"), "").status(), 400);
    }
    // The node beside the app reports its failure, whichever node the request arrived at.
    for (node, key) in proxies.cluster.running().zip(&keys) {
        let response = client.get(&format!("/crash?token=secret&room={key}"), "");
        assert_eq!(response.status(), 502);
        let fields = warning(&proxies, 502, "/crash", key, &node.id);
        assert_logged(node, &fields, "to its app failed: connection closed");
        assert_eq!(node.metric("ringpost_proxy_failed_total"), 1);
    }
    let (mut client, _app) = proxies.manual((0, &keys[1], 1), "GET", "");
    proxies.cluster.signal(&[1], Signal::Kill);
    assert_eq!(client.response().status(), 502);
    let (n1, fields) = (
        proxies.node(0),
        warning(&proxies, 502, "/manual", &keys[1], "n2"),
    );
    assert_logged(n1, &fields, "the connection to it failed");

    let fields = json!({"status": 400, "path": "/flood", "key": null, "client": fields["client"]});
    assert_logged(n1, &fields, "several keys");
    let lines = log_lines(n1).into_iter();
    let floods = lines.filter(|it| it["status"] == 400 && it["level"] == "WARN");
    assert!(floods.count() as u64 <= 1 + start.elapsed().as_secs() / 10);
    for node in &proxies.cluster.nodes {
        assert!(!node.log_text().contains("=secret"), "a query was logged");
    }
}

fn the_admin_port_logs_its_errors(mut proxies: Proxies) {
    proxies.flag_file(0, "--api-keys-file", API_KEY);
    let proxies = proxies.started();
    let (node, bearer) = (proxies.node(0), format!("Bearer {API_KEY}"));
    let key = ("Authorization", &*bearer);
    let crash = format!("/v1/keys/{}/crash", proxies.key_of(0));
    for (status, path, headers, bytes, cause) in [
        (401, "/v1/all/a", &[][..], 0, "API key"),
        (403, "/v1/all/a", &[key, ("Origin", "null")], 0, "browsers"),
        (404, "/v1/users/a", &[key], 0, "proxy node"),
        (413, "/v1/log-filter", &[key, JSON], 5000, "4096 bytes"),
        (415, "/v1/log-filter", &[key], 0, "Content-Type"),
        (502, &crash, &[key], 0, "to its app failed"),
    ] {
        let response = http::call(node.admin, ("PUT", path), headers, &vec![b' '; bytes]);
        assert_eq!(response.expect("a response").status, status);
        let fields = json!({"level": "WARN", "status": status, "method": "PUT", "path": path});
        assert_logged(node, &fields, cause);
    }
    // hyper responds to this by itself.
    let response = http::exchange(node.admin, b"not HTTP\r\n\r\n");
    assert_eq!(response.expect("a response").status, 400);
    assert_logged(
        node,
        &json!({"status": 400, "path": null}),
        "not valid HTTP",
    );
}

fn the_log_filter_changes_on_all_nodes_or_on_one(proxies: Proxies) {
    const DEBUG: &str = "info,ringpost_proxy=debug";
    let proxies = proxies.started();
    let (n1, n2) = (proxies.node(0), proxies.node(1));
    let put = |query: &str, filter: &str| {
        let (target, body) = (format!("/v1/log-filter{query}"), json!({"filter": filter}));
        let response = http::call(
            n1.admin,
            ("PUT", &target),
            &[JSON],
            body.to_string().as_bytes(),
        );
        response.expect("a response")
    };
    let changed = |query, filter| {
        let result = put(query, filter).json();
        assert_eq!(result["missing"], json!([]));
        let nodes = result["nodes"].as_object().expect("an object");
        nodes.keys().cloned().collect::<Vec<_>>()
    };
    // The second of two errors is throttled, which makes it a debug line.
    let fail_twice = |node: &Node, path: &str| {
        let statuses = [(); 2].map(|()| node.get(&format!("{path}{INVALID}")).status);
        assert_eq!(statuses, [400; 2]);
        json!({"level": "DEBUG", "path": path})
    };
    assert_eq!(
        [put("", "a=b=c").status, put("?node=n9", DEBUG).status],
        [400; 2]
    );

    assert_eq!(changed("", "info"), ["n1", "n2"]);
    assert_eq!(changed("?node=n2", DEBUG), ["n2"]);
    fail_twice(n1, "/one");
    assert_logged(n2, &fail_twice(n2, "/one"), "several keys");
    assert_eq!(changed("", DEBUG), ["n1", "n2"]);
    assert_logged(n1, &fail_twice(n1, "/all"), "several keys");
    let is_stray = |line: &Value| line["level"] == "DEBUG" && line.to_string().contains("/one");
    assert!(!log_lines(n1).iter().any(is_stray));
}

fn a_command_for_serve_says_that_this_is_a_proxy_node(proxies: Proxies) {
    /// These work with a proxy node, or call no admin port.
    const OTHERS: &str =
        "serve proxy dev demo locate status health remove access bench completions man help";
    let proxies = proxies.started();
    let directory = &proxies.cluster.directory;
    let backup = repository_root().join("tests/data/0.4.0/backup");
    let from = format!("--from={}", backup.display());
    write(&directory.join("input"), "");
    let help = run(&["--help"]).0;
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let commands = lines.map_while(|line| line.split_whitespace().next());
    let commands: Vec<_> = commands
        .filter(|name| !OTHERS.split(' ').any(|it| it == *name))
        .collect();
    assert!(commands.contains(&"bootstrap"), "{help}");
    for name in commands {
        let args: &[_] = match name {
            "user" | "room" => &["n2"],
            "tail" => &["--user=a"],
            "backup" => &["--to=output"],
            "restore" => &[from.as_str()],
            "import" => &["input"],
            "send" => &["--from=a", "--to=b", "hi"],
            _ => &[],
        };
        let mut command = Command::new(binary());
        command
            .env_clear()
            .current_dir(directory)
            .stdin(Stdio::null());
        command
            .arg(name)
            .args(args)
            .arg(format!("--node=http://{}", proxies.node(0).admin));
        let output = command.output().expect("ringpost starts");
        let error = String::from_utf8_lossy(&output.stderr);
        // `restore` and `import` check their file before they call the node.
        let mut lines = error.lines().filter(|line| !line.contains("% "));
        let first = lines.next().unwrap_or_default();
        let is_clear = first.contains("is a proxy node, and this command needs `ringpost serve`");
        assert!(
            is_clear && output.stdout.is_empty() && !output.status.success(),
            "{name}: {output:?}"
        );
    }
}
