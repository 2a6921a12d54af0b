//! Changed messages on disk and in a backup.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::node::BINARY;
use crate::support::{Cluster, Node, PATIENCE, Signal, wait_until};

#[track_caller]
fn send(node: &Node, mut message: Value) -> Value {
    (message["from"], message["to"]) = (json!("ann"), json!({"room": "r"}));
    node.call_admin("POST", "/v1/send", &message.to_string())
}

/// Returns the bodies and states of the room's messages, and how many of them bob has not read.
fn content(node: &Node) -> Value {
    let page = node.call_admin("GET", "/v1/rooms/r/messages", "");
    let messages = page["messages"].as_array().expect("a list").iter();
    let messages: Vec<_> = messages
        .map(|message| json!([message["body"], message["state"]]))
        .collect();
    let mut list = Value::Null;
    wait_until(PATIENCE, "bob's index has the room", || {
        list = node.call_admin("GET", "/v1/users/bob/rooms", "");
        list["rooms"][0]["room"] == "r"
    });
    json!([messages, list["unread"]])
}

/// Runs `ringpost backup` or `ringpost restore`, and returns what it prints.
fn run(node: &Node, [command, flag]: [&str; 2], file: &std::path::Path) -> String {
    let url = format!("http://{}", node.admin);
    let mut program = Command::new(BINARY);
    let output = program
        .args([command, "--node", &url, flag])
        .arg(file)
        .output();
    let output = output.expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn changes_survive_crashes_and_a_backup_and_old_texts_leave_the_files() {
    let mut old = Cluster::reserve(1).with_disks("always").started();
    let (directory, file) = (old.directory.join("n1"), old.directory.join("backup"));
    let has_text = |text: &str| {
        let files = fs::read_dir(&directory).expect("the directory exists");
        let mut contents = files.flatten().flat_map(|file| fs::read(file.path()));
        contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
    };
    let node = &mut old.nodes[0];
    node.call_admin(
        "PATCH",
        "/v1/rooms/r/members",
        r#"{"add":["bob","cy"],"remove":["al"]}"#,
    );
    let append = |id, text| json!({"type": "append", "id": id, "target": "3", "text": text});
    for message in [
        json!({"id": "1", "body": "secret draft"}),
        json!({"id": "2", "body": "secret", "open": true}),
        json!({"type": "append", "id": "s", "target": "2", "text": " secret"}),
        json!({"id": "3", "body": "a", "open": true}),
        append("b", "b"),
    ] {
        send(node, message);
    }
    assert!(has_text("secret"));
    send(
        node,
        json!({"type": "edit", "id": "e", "target": "1", "body": "final"}),
    );
    send(node, json!({"type": "delete", "id": "x", "target": "2"}));
    let with = |text| json!([[["final", "edited"], [null, "deleted"], [text, "open"]], 1]);
    // The first start reads the changes from the journal, and the second one has their result in a checkpoint.
    for (before, id) in [("ab", "c"), ("abc", "d")] {
        node.signal(Signal::Kill);
        node.start();
        assert_eq!(content(node), with(before));
        assert_eq!(send(node, append("b", "b"))["duplicate"], true);
        send(node, append(id, id));
        node.call_admin("POST", "/v1/compact", "");
        assert!(!has_text("secret") && has_text("final"));
    }
    let saved = run(node, ["backup", "--to"], &file);
    assert!(
        saved.contains("3 messages, 2 memberships, 2 marks of removal"),
        "{saved}"
    );
    let bytes = fs::read(&file).expect("the backup is there");
    assert!(!String::from_utf8_lossy(&bytes).contains("secret"));

    let new = Cluster::reserve(1).with(&["--cluster", "other"]).started();
    let node = &new.nodes[0];
    run(node, ["restore", "--from"], &file);
    assert_eq!(content(node), with("abcd"));
    send(node, append("f", "e"));
    assert_eq!(content(node), with("abcde"));
}
