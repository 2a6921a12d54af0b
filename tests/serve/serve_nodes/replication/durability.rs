//! Storage is a choice, and what a node has accepted survives the death of its process.

use std::fs;
use std::process::Command;

use ringpost_testkit::node::built_binary;
use ringpost_testkit::{Client, Cluster, Position, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

#[test]
fn serve_starts_only_with_a_directory_or_none() {
    let directory = Cluster::reserve(0);
    let directory = &directory.directory;
    fs::write(directory.join("n1.toml"), "data_dir = \"none\"").expect("a writable directory");
    let serve = |flags: &str, variable: Option<&str>| {
        let mut command = Command::new(built_binary());
        command.current_dir(directory).env_clear();
        command.envs(variable.map(|value| ("RINGPOST_DATA_DIR", value)));
        command.args(["serve", "--id=n1", "--insecure-users"]);
        let output = command.args(flags.split_whitespace()).output();
        let output = output.expect("the binary starts");
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code(), error)
    };
    for flags in ["--check", ""] {
        let (code, error) = serve(flags, None);
        assert_eq!(code, Some(2), "{error}");
        for choice in ["`--data-dir DIR`", "`--data-dir none`"] {
            assert!(error.contains(choice), "{error}");
        }
    }
    // An unset shell variable must not select memory.
    assert_eq!(serve("--check --data-dir=", None).0, Some(2));
    assert_eq!(serve("--check", Some("")).0, Some(2));
    // The embedded archive needs a directory, which tells the two choices apart.
    for (flags, variable, has_directory) in [
        ("--data-dir data", None, true),
        ("--data-dir ./none", None, true),
        ("", Some("data"), true),
        ("--data-dir none", None, false),
        ("--data-dir None", Some("data"), false),
        ("", Some("none"), false),
        ("--config n1.toml", None, false),
    ] {
        let (code, error) = serve(&format!("--check {flags}"), variable);
        assert_eq!(code, Some(0), "{error}");
        let (code, error) = serve(&format!("--check --archive {flags}"), variable);
        assert_eq!(code == Some(0), has_directory, "{flags}: {error}");
    }
}

/// Writes to a conversation and an inbox, kills every node right after the last response, and
/// checks that a restart undoes nothing.
fn assert_kill_loses_nothing(nodes: usize, sync: &str) {
    let mut cluster = Cluster::reserve(nodes).with_disks(sync).started();
    let node = &cluster.nodes[0];
    let bob_id = cluster.user_of(0, "bob");
    let (mut bob, _) = Client::welcomed(&node.url(&bob_id));
    let send = |to: Value, mut message: Value| {
        (message["from"], message["to"]) = ("ann".into(), to);
        let receipt = node.call_admin("POST", "/v1/send", &message.to_string());
        assert_eq!(receipt["status"], "accepted", "{receipt}");
    };
    let inbox = || json!({"user": bob_id});
    let room = || json!({"room": "team"});
    send(inbox(), json!({"id": "seen", "body": 1}));
    let seen = bob.expect_messages(&["seen"]).remove(0);
    drop(bob);
    node.call_admin(
        "PATCH",
        "/v1/rooms/team/members",
        r#"{"add":["ann","muted"]}"#,
    );
    send(room(), json!({"id": "oops", "body": "my password"}));
    send(room(), json!({"id": "kept", "body": "hello"}));
    node.call_admin(
        "PUT",
        "/v1/rooms/team/members/muted",
        r#"{"permissions":"r"}"#,
    );
    send(
        room(),
        json!({"id": "undo", "type": "delete", "target": "oops"}),
    );
    send(inbox(), json!({"id": "missed", "body": 2}));

    let all = cluster.all();
    cluster.signal(&all, Signal::Kill);
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    let history = node.get_admin("/v1/rooms/team/messages").text();
    assert!(
        history.contains("hello") && !history.contains("my password"),
        "{history}"
    );
    let members = node.get_admin("/v1/rooms/team/members").json();
    assert_eq!(members["members"][1]["permissions"], "r", "{members}");
    let (mut bob, welcome) = Client::welcomed(&(node.url(&bob_id) + &Position::of(&seen).query()));
    assert_eq!(welcome["recovered"], true, "{welcome}");
    bob.expect_messages(&["missed"]);
}

#[test]
fn killing_a_single_node_loses_nothing() {
    assert_kill_loses_nothing(1, "auto");
}

#[test]
fn killing_a_single_node_loses_nothing_even_long_before_its_next_sync() {
    assert_kill_loses_nothing(1, "60s");
}

#[test]
fn killing_all_nodes_at_once_loses_nothing() {
    assert_kill_loses_nothing(3, "60s");
}

#[test]
fn a_node_with_a_full_disk_accepts_only_what_it_has_stored() {
    let mut cluster = Cluster::reserve(1)
        .with_disks("60s")
        .with(&["--request-timeout=2s"]);
    let limit = "trap '' XFSZ; ulimit -S -f 3000; exec \"$0\" \"$@\"";
    cluster.nodes[0].runner = ["bash", "-c", limit].map(str::to_owned).to_vec();
    let mut cluster = cluster.started();
    let node = &mut cluster.nodes[0];
    // All messages go to one room, so that no compaction can spread them over smaller files.
    node.call_admin("PUT", "/v1/rooms/team/members/ann", "");
    let message = |number: u64| {
        let (id, body) = (number.to_string(), "x".repeat(50_000));
        json!({"id": id, "from": "ann", "to": {"room": "team"}, "body": body}).to_string()
    };
    let mut accepted = 0;
    wait_until(6 * TIMEOUT, "the full disk rejects a message", || {
        let message = message(accepted);
        let response = http::call(node.admin, ("POST", "/v1/send"), &[], message.as_bytes());
        let is_accepted = response.expect("a response").status == 200;
        accepted += u64::from(is_accepted);
        // A message can also time out on a disk that is merely slow, and is then sent again.
        !is_accepted && node.metric("ringpost_disk_failed") == 1
    });
    assert!((1..65).contains(&accepted), "{accepted}");
    let page = node.call_admin("GET", "/v1/rooms/team/messages?limit=1", "");
    assert_eq!(page["messages"][0]["from"], "ann", "reads still work");

    node.signal(Signal::Kill);
    node.runner.clear();
    let cluster = cluster.started();
    let receipt = cluster.nodes[0].call_admin("POST", "/v1/send", &message(accepted - 1));
    assert_eq!(receipt["duplicate"], true, "{receipt}");
}
