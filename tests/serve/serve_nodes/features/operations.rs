//! Failover, the data directory, and the commands for operators.

use std::process::{Command, Stdio};

use ringpost_testkit::node::{built_binary, run};
use ringpost_testkit::process::lines;
use ringpost_testkit::{
    Cluster, KillOnDrop, Node, Signal, TIMEOUT, cluster_permit, http, scaled, wait_until,
};

use super::{session, write_file};

/// Runs a command against `node`, and returns its output.
#[track_caller]
pub(super) fn ringpost(node: &Node, args: &[&str]) -> String {
    let (output, has_succeeded) =
        run(&[args, &["--node", &format!("http://{}", node.admin)]].concat());
    assert!(has_succeeded, "{args:?}: {output}");
    output
}

#[test]
fn an_accepted_message_survives_the_crash_of_its_owner() {
    // While the failover completes, a redirect could otherwise arrive ahead of the message.
    let mut cluster = Cluster::of(3, &["--redirect=never"]);
    let bob = cluster.user_of(2, "bob");
    assert_eq!(
        session(&cluster.nodes[0], "ann").store_accepted(&bob, "m", "1"),
        2
    );
    cluster.nodes[2].signal(Signal::Kill);
    cluster.wait_settled(scaled(3 * TIMEOUT));
    session(&cluster.nodes[0], &bob).expect_messages(&["m"]);
    let status = ringpost(&cluster.nodes[0], &["status"]);
    assert!(
        status
            .lines()
            .any(|line| line.contains("n3") && line.contains("down")),
        "{status}"
    );
}

#[test]
fn a_message_survives_a_crash_on_disk_and_moves_to_another_cluster_in_a_backup() {
    let mut old = Cluster::reserve(1).with_disks("always").started();
    session(&old.nodes[0], "ann").store_accepted("bob", "m", "1");
    old.nodes[0].signal(Signal::Kill);
    old.nodes[0].start();
    old.nodes[0].wait_ready();
    let file = old.directory.join("backup").display().to_string();
    ringpost(&old.nodes[0], &["backup", "--to", &file]);

    let new = Cluster::of(1, &[]);
    ringpost(&new.nodes[0], &["restore", "--from", &file]);
    session(&new.nodes[0], "bob").expect_messages(&["m"]);
}

#[test]
fn an_imported_conversation_can_be_read_and_exported() {
    let cluster = Cluster::reserve(1)
        .with_disks("always")
        .with(&["--archive"])
        .started();
    let node = &cluster.nodes[0];
    let lines = r#"{"type":"member","room":"r","user":"ann"}
{"type":"message","room":"r","from":"ann","id":"m","ts":1550000000000,"body":"Where is it?"}
"#;
    ringpost(node, &["import", &write_file(&cluster, "in.jsonl", lines)]);
    let history = node.call_admin("GET", "/v1/rooms/r/messages", "");
    assert_eq!(history["messages"][0]["body"], "Where is it?", "{history}");
    let exported = ringpost(node, &["export"]);
    assert!(exported.contains(r#""body":"Where is it?""#), "{exported}");
}

/// The README's first command.
#[test]
fn the_demo_serves_its_page_from_three_nodes() {
    let _permit = cluster_permit();
    let demo = Command::new(built_binary())
        .args(["demo", "--listen", "127.0.0.1:0"])
        // A demo that is killed leaves its archive behind.
        .env("TMPDIR", env!("CARGO_TARGET_TMPDIR"))
        .stdout(Stdio::piped())
        .spawn();
    let mut demo = KillOnDrop(demo.unwrap());
    let address = |line: String| {
        line.strip_prefix("Open http://")?
            .split('/')
            .next()?
            .parse()
            .ok()
    };
    let page = lines(demo.0.stdout.take().unwrap())
        .find_map(address)
        .unwrap();
    assert!(http::get(page, "/").unwrap().text().contains("<html"));
    wait_until(scaled(3 * TIMEOUT), "the cluster has three members", || {
        let state = http::get(page, "/api/state").unwrap().json();
        state["cluster"]["members"].as_array().map(Vec::len) == Some(3)
    });
}
