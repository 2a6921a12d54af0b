//! Durability of message changes, data, preferences and reactions across restarts, failover and
//! backups.

use std::fs;
use std::path::Path;
use std::process::Command;

use ringpost_testkit::node::built_binary;
use ringpost_testkit::{Cluster, Node, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::chat::{
    add_members, entry, expect_accepted, messages, post, react, reply, with_defaults,
};
use super::membership::{ok, ok_no_body, pluck};
use super::sessions::{event, session_at};

#[track_caller]
fn send(node: &Node, mut message: Value) -> Value {
    (message["from"], message["to"]) = (json!("ann"), json!({"room": "r"}));
    node.call_admin("POST", "/v1/send", &message.to_string())
}

/// Returns the bodies and states of the room's messages, and bob's unread count.
fn content(node: &Node) -> Value {
    let page = node.call_admin("GET", "/v1/rooms/r/messages", "");
    let messages = page["messages"].as_array().expect("a list").iter();
    let messages: Vec<_> = messages
        .map(|message| json!([message["body"], message["state"]]))
        .collect();
    let mut list = Value::Null;
    wait_until(TIMEOUT, "bob's index has the room", || {
        list = node.call_admin("GET", "/v1/users/bob/rooms", "");
        list["rooms"][0]["room"] == "r"
    });
    json!([messages, list["unread"]])
}

/// Runs `ringpost backup` or `ringpost restore`, and returns its stdout.
fn run(node: &Node, command: &str, flag: &str, file: &Path) -> String {
    let url = format!("http://{}", node.admin);
    let mut program = Command::new(built_binary());
    let output = program
        .args([command, "--node", &url, flag])
        .arg(file)
        .output();
    let output = output.expect("the binary starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Stops a cluster and restores a backup from its directory into a new one. The old cluster must go
/// first: waiting for a second cluster permit while holding one could deadlock.
fn restored_in_new_cluster(old: Cluster, file: &Path) -> Cluster {
    let backup = fs::read(file).expect("the backup exists");
    drop(old);
    let new = Cluster::reserve(1).with(&["--cluster", "other"]).started();
    let file = new.directory.join("backup");
    fs::write(&file, backup).expect("the directory is writable");
    run(&new.nodes[0], "restore", "--from", &file);
    new
}

fn contains_text(directory: &Path, text: &str) -> bool {
    let files = fs::read_dir(directory).expect("the directory exists");
    let mut contents = files.flatten().flat_map(|file| fs::read(file.path()));
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[test]
fn changes_survive_crashes_and_a_backup_and_old_text_is_erased() {
    let mut old = Cluster::reserve(1).with_disks("always").started();
    let directory = old.directory.join("n1");
    let file = old.directory.join("backup");
    let contains_text = |text| contains_text(&directory, text);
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
    assert!(contains_text("secret"));
    send(
        node,
        json!({"type": "edit", "id": "e", "target": "1", "body": "final"}),
    );
    send(node, json!({"type": "delete", "id": "x", "target": "2"}));
    let with = |text| json!([[["final", "edited"], [null, "deleted"], [text, "open"]], 1]);
    // The first restart replays the changes from the journal; the second loads a checkpoint.
    for (before, id) in [("ab", "c"), ("abc", "d")] {
        node.signal(Signal::Kill);
        node.start();
        assert_eq!(content(node), with(before));
        assert_eq!(send(node, append("b", "b"))["duplicate"], true);
        send(node, append(id, id));
        node.call_admin("POST", "/v1/compact", "");
        assert!(!contains_text("secret") && contains_text("final"));
    }
    let saved = run(node, "backup", "--to", &file);
    assert!(
        saved.contains("3 messages, 2 memberships, 2 tombstones"),
        "{saved}"
    );
    let bytes = fs::read(&file).expect("the backup exists");
    assert!(!String::from_utf8_lossy(&bytes).contains("secret"));

    let new = restored_in_new_cluster(old, &file);
    let node = &new.nodes[0];
    assert_eq!(content(node), with("abcd"));
    send(node, append("f", "e"));
    assert_eq!(content(node), with("abcde"));
}

/// Populates the room with data, and with member data, preferences and reactions from bob and eve.
/// All of eve's text contains `private`. Returns a request from bob that a later request undid.
fn fill_room(node: &Node) -> Value {
    add_members(node, &["ann"]);
    ok(node, "PATCH", "rooms/r/data", &json!({"title": "Tea"}));
    post(
        node,
        "ann",
        json!({"id": "m", "body": 1, "mentions": ["bob"]}),
    );
    let undone = with_defaults(react("m", "undone", true));
    for (user, text) in [("bob", "public"), ("eve", "private")] {
        let member = format!("rooms/r/members/{user}");
        ok(node, "PUT", &member, &json!({"data": {"name": text}}));
        let mut session = session_at(node, user);
        for request in [
            json!({"type": "prefs", "alerts": "mentions", "data": {"draft": text}}),
            react("m", "👍", true),
            react("m", text, true),
            undone.clone(),
            react("m", "undone", false),
        ] {
            expect_accepted(&mut session, request);
        }
    }
    post(node, "ann", json!({"id": "named", "body": 1}));
    let edit = json!({"type": "edit", "target": "named", "body": 2, "mentions": ["bob"]});
    post(node, "ann", edit);
    post(node, "ann", json!({"id": "last", "body": 1}));
    post(
        node,
        "ann",
        json!({"id": "silent", "body": 1, "silent": true}),
    );
    undone
}

/// Asserts that the room has everything from [`fill_room`], with or without eve's data.
#[track_caller]
fn assert_filled(node: &Node, has_eve: bool) {
    wait_until(TIMEOUT, "bob's index has the room", || {
        ok_no_body(node, "GET", "users/bob/rooms")["rooms"][0]["room"] == "r"
    });
    let entry = entry(node, "bob");
    let fields = ["data", "prefs", "unread", "mentions", "total"].map(|field| &entry[field]);
    let prefs = json!({"alerts": "mentions", "data": {"draft": "public"}});
    assert_eq!(json!(fields), json!([{"title": "Tea"}, prefs, 2, 1, 1]));
    assert_eq!(entry["last"]["id"], "last");

    let by = |users: &[&str]| json!({"count": users.len(), "users": users});
    let mut reactions = json!({"👍": by(&["bob"]), "public": by(&["bob"])});
    let mut members = vec![json!({}), json!({"name": "public"})];
    if has_eve {
        (reactions["👍"], reactions["private"]) = (by(&["bob", "eve"]), by(&["eve"]));
        members.push(json!({"name": "private"}));
    }
    let page = ok_no_body(node, "GET", "rooms/r/members");
    assert_eq!(pluck(&page["members"], "data"), json!(members));
    let fields = ["reactions", "mentions", "silent"].map(|field| pluck(&messages(node), field));
    let expected = json!([
        [reactions, null, null, null],
        [["bob"], ["bob"], null, null],
        [null, null, null, true]
    ]);
    assert_eq!(json!(fields), expected);
}

#[test]
fn data_prefs_and_reactions_survive_crashes_and_a_backup_unless_their_user_is_erased() {
    let mut old = Cluster::reserve(1).with_disks("always").started();
    let directory = old.directory.join("n1");
    let file = old.directory.join("backup");
    let node = &mut old.nodes[0];
    let undone = fill_room(node);
    // The first restart replays the journal; the second loads a checkpoint.
    for _ in 0..2 {
        node.signal(Signal::Kill);
        node.start();
        assert_filled(node, true);
        let receipt = reply(&mut session_at(node, "bob"), undone.clone());
        assert_eq!(receipt["duplicate"], true);
        ok_no_body(node, "POST", "compact");
    }
    run(node, "backup", "--to", &file);

    assert!(contains_text(&directory, "private"));
    ok_no_body(node, "DELETE", "users/eve");
    ok_no_body(node, "POST", "compact");
    assert!(!contains_text(&directory, "private") && contains_text(&directory, "public"));
    node.signal(Signal::Kill);
    node.start();
    assert_filled(node, false);

    let new = restored_in_new_cluster(old, &file);
    let node = &new.nodes[0];
    assert_filled(node, true);
    ok_no_body(node, "DELETE", "users/eve");
    assert_filled(node, false);
}

#[test]
fn data_prefs_and_reactions_survive_failover() {
    let mut cluster = Cluster::of(3, &[]);
    // A room has the same owner as the user with the same name.
    let owner = cluster.owner("r");
    let other = (owner + 1) % 3;
    let undone = fill_room(&cluster.nodes[other]);
    let mut bob = session_at(&cluster.nodes[other], "bob");
    cluster.nodes[owner].signal(Signal::Kill);
    assert_eq!(reply(&mut bob, undone)["duplicate"], true);
    cluster.wait_settled(4 * TIMEOUT);
    assert_filled(&cluster.nodes[other], true);
}

#[test]
fn live_readers_see_an_erased_users_reactions_disappear() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    fill_room(node);
    let mut bob = session_at(node, "bob");
    ok_no_body(node, "DELETE", "users/eve");
    // Without followers the owner compacts the changes immediately, so they arrive as one event.
    let reactions = &event(&mut bob, "changed")["message"]["reactions"];
    assert_eq!(reactions["👍"]["count"], 1, "{reactions}");
    assert!(reactions.get("private").is_none(), "{reactions}");
}
