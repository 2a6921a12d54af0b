//! Backups, restores and exports neither lose nor reveal anything unless they are asked to.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use ringpost_testkit::backend::{add_members, message, older_page, send};
use ringpost_testkit::issuer::{Issuer, KeyFile};
use ringpost_testkit::node::built_binary;
use ringpost_testkit::{Cluster, Node, Position, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::operations::ringpost;
use super::{session, write_file};

fn command(node: &Node, args: &[&str]) -> Command {
    let mut command = Command::new(built_binary());
    command
        .args(args)
        .arg(format!("--node=http://{}", node.admin));
    command
}

/// Runs a command that must fail with an error that contains each of `needles`.
#[track_caller]
fn refused(node: &Node, args: &[&str], needles: &[&str]) {
    let output = command(node, args).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    let is_explained = needles.iter().all(|needle| error.contains(needle));
    assert!(!output.status.success() && is_explained, "{output:?}");
}

fn with_archive(args: &[&str]) -> Cluster {
    let cluster = Cluster::reserve(1).with_disks("100ms");
    cluster.with(&["--archive"]).with(args).started()
}

fn backup_of(cluster: &Cluster) -> String {
    let file = cluster.directory.join("backup").display().to_string();
    ringpost(&cluster.nodes[0], &["backup", "--to", &file]);
    file
}

/// Returns an export's lines after the header.
fn export(node: &Node, args: &[&str]) -> Vec<Value> {
    let output = command(node, &["export"]).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let mut lines = text.lines();
    assert_eq!(lines.next(), Some(r#"{"type":"header","version":1}"#));
    let parse = |line| serde_json::from_str(line).unwrap();
    lines.map(parse).collect()
}

fn notify(node: &Node, user: &str) {
    let request = json!({"from": "shop", "to": {"user": user}, "id": "m", "body": 1});
    send(node, &[request]);
}

/// Sends the messages with these numbers to the room `r`.
fn say(node: &Node, numbers: std::ops::Range<usize>, body: &str) {
    let all = numbers.map(|number| message("bot", "r", &format!("m{number}"), body));
    send(node, &all.collect::<Vec<_>>());
}

fn post(node: &Node, mut request: Value) {
    (request["from"], request["to"]) = ("bot".into(), json!({"room": "r"}));
    send(node, &[request]);
}

fn history(node: &Node) -> Vec<Value> {
    let mut all = Vec::new();
    let mut before = Some(String::new());
    while let Some(query) = before {
        let page = node.call_admin("GET", &format!("/v1/rooms/r/messages?limit=500{query}"), "");
        all.splice(..0, page["messages"].as_array().unwrap().clone());
        before = older_page(&page);
    }
    all
}

fn mark(node: &Node, user: &str, id: &str) {
    let path = format!("/v1/rooms/r/messages?limit=1&around_from=bot&around_id={id}");
    let page = node.call_admin("GET", &path, "");
    let Position { epoch, offset } = Position::of(&page["messages"][0]);
    let request = json!({"type": "read", "id": "r", "room": "r", "epoch": epoch, "offset": offset});
    let receipt = session(node, user).request(&request);
    assert_eq!(receipt["status"], "accepted", "{receipt}");
}

/// Returns the ID of the last message that each member's receipts cover.
fn receipts(node: &Node) -> Value {
    let all = history(node);
    let page = node.call_admin("GET", "/v1/rooms/r/members", "");
    let receipt = |member: &Value| {
        let read = Position::of(&member["read"]).offset;
        let last = all.iter().rfind(|it| Position::of(it).offset <= read);
        let user = member["user"].as_str().unwrap().to_owned();
        (user, last.map_or_default(|it| it["id"].clone()))
    };
    let members = page["members"].as_array().unwrap();
    members.iter().map(receipt).collect()
}

#[track_caller]
fn wait_counts(node: &Node, user: &str, unread: u64, mentions: u64) {
    wait_until(TIMEOUT, &format!("{user} has {unread} unread"), || {
        let list = node.call_admin("GET", &format!("/v1/users/{user}/rooms"), "");
        list["rooms"][0]["unread"] == unread && list["rooms"][0]["mentions"] == mentions
    });
}

#[test]
fn a_backup_replaces_only_its_own_clusters_or_the_one_that_it_was_restored_from() {
    let old = Cluster::of(1, &[]);
    notify(&old.nodes[0], "ann");
    backup_of(&old);
    let file = backup_of(&old);
    let good = fs::read(&file).unwrap();
    let backup = ["backup", "--to", &file];

    let other = Cluster::of(1, &[]);
    notify(&other.nodes[0], "bob");
    refused(&other.nodes[0], &backup, &["another cluster", "--replace"]);
    assert!(fs::read(&file).unwrap() == good);
    let copy = write_file(&other, "copy", "");
    fs::write(&copy, &good).unwrap();
    ringpost(&other.nodes[0], &["backup", "--to", &copy, "--replace"]);
    assert!(fs::read(&copy).unwrap() != good);
    drop(other);

    let restored = Cluster::of(1, &[]);
    ringpost(&restored.nodes[0], &["restore", "--from", &file]);
    for _ in 0..2 {
        let output = ringpost(&restored.nodes[0], &backup);
        assert!(output.contains(": 1 message, "), "{output}");
    }
    let rooms = restored.nodes[0].call_admin("GET", "/v1/rooms", "");
    assert_eq!(rooms["rooms"], json!([]));
    refused(&old.nodes[0], &backup, &["another cluster"]);
}

#[test]
fn a_cluster_that_is_younger_than_a_backup_without_a_cluster_id_does_not_replace_it() {
    let cluster = Cluster::of(1, &[]);
    notify(&cluster.nodes[0], "ann");
    let file = write_file(&cluster, "backup", "");
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/0.4.0/backup");
    fs::write(&file, fs::read(fixture).unwrap()).unwrap();
    let backup = ["backup", "--to", &file];
    refused(&cluster.nodes[0], &backup, &["another cluster"]);
}

#[test]
fn a_backup_with_the_archive_is_neither_replaced_by_one_without_nor_restored_without() {
    let old = with_archive(&[]);
    notify(&old.nodes[0], "ann");
    let file = backup_of(&old);
    let smaller = ["backup", "--without-archive", "--to", &file];
    refused(&old.nodes[0], &smaller, &["the archive", "--replace"]);
    let new = Cluster::of(1, &[]);
    let restore = ["restore", "--from", &file];
    refused(&new.nodes[0], &restore, &["--archive", "--accept-loss"]);
}

#[test]
fn a_restore_that_would_drop_messages_changes_nothing_and_names_the_setting() {
    let old = Cluster::of(1, &[]);
    notify(&old.nodes[0], "ann");
    add_members(&old.nodes[0], "r", &["bob".into()]);
    say(&old.nodes[0], 0..20, &"x".repeat(10_000));
    let file = backup_of(&old);
    let restore = ["restore", "--from", &file];
    let saved_at = std::time::Instant::now();

    let archive = ["--archive", "--archive-age=1s"];
    for (args, setting) in [
        (&["--max-conversation-messages=10"][..], "-messages"),
        (&["--max-conversation-bytes=100000"], "-bytes"),
        (&["--inbox-age=1s"], "--inbox-age"),
        (&["--conversation-age=1s"], "--conversation-age"),
        (&archive, "--archive-age"),
    ] {
        let new = Cluster::reserve(1).with_disks("100ms").with(args).started();
        let node = &new.nodes[0];
        wait_until(TIMEOUT, "the messages are old enough", || {
            !setting.ends_with("-age") || saved_at.elapsed().as_secs() >= 1
        });
        refused(node, &restore, &[setting, "--accept-loss"]);
        let empty = ringpost(node, &["backup", "--to", &write_file(&new, "empty", "")]);
        assert!(empty.contains(": 0 messages, "), "{empty}");
        ringpost(node, &[&restore[..], &["--accept-loss"]].concat());
    }
}

#[test]
fn a_restore_stops_if_a_conversation_does_not_fit_in_memory() {
    let old = Cluster::of(1, &[]);
    add_members(&old.nodes[0], "r", &["bob".into()]);
    for first in (0..400).step_by(50) {
        say(&old.nodes[0], first..first + 50, &"x".repeat(10_000));
    }
    let file = backup_of(&old);
    let new = Cluster::of(1, &["--max-node-inbox-bytes=3000000"]);
    let restore = ["restore", "--from", &file];
    refused(&new.nodes[0], &restore, &["--max-node-inbox-bytes"]);
}

/// Fills the room `r` with `count` messages and some more, and gives each member another kind of
/// receipt. Returns the receipts.
fn mark_in_every_way(node: &Node, count: usize) -> Value {
    let add = |users: &[&str]| {
        let users: Vec<_> = users.iter().map(|user| (*user).to_owned()).collect();
        add_members(node, "r", &users);
    };
    add(&["behind", "silent", "streamed"]);
    say(node, 0..20, "early");
    post(node, json!({"id": "notice", "body": 1, "silent": true}));
    say(node, 20..count, &"x".repeat(300));
    post(node, json!({"id": "before", "body": 1}));
    add(&["nothing", "partial", "partial-silent"]);
    let open = json!({"id": "answer", "body": "a", "open": true, "mentions": ["streamed"]});
    post(node, open);
    post(node, json!({"id": "aside", "body": 1}));
    mark(node, "streamed", "aside");
    let end = json!({"type": "append", "id": "e", "target": "answer", "text": "b", "done": true});
    post(node, end);
    // Its position is that of the ending, after the last message.
    add(&["last"]);
    let marks = [
        ("behind", "m7"),
        ("last", "aside"),
        ("partial", "m3"),
        ("partial-silent", "notice"),
        ("silent", "notice"),
    ];
    let mut expected = json!({"nothing": null, "streamed": "aside"});
    for (user, id) in marks {
        mark(node, user, id);
        expected[user] = id.into();
    }
    assert_eq!(receipts(node), expected);
    expected
}

#[test]
fn a_backup_keeps_every_read_receipt() {
    let old = Cluster::of(1, &[]);
    let expected = mark_in_every_way(&old.nodes[0], 30);
    let new = Cluster::of(1, &[]);
    let node = &new.nodes[0];
    ringpost(node, &["restore", "--from", &backup_of(&old)]);
    assert_eq!(receipts(node), expected);
    wait_counts(node, "partial", 2, 0);
    wait_counts(node, "streamed", 1, 1);
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn a_backup_and_an_export_keep_the_receipts_of_messages_that_have_left_memory() {
    let short = ["--passivate-after=200ms", "--max-conversation-messages=100"];
    let old = with_archive(&short);
    let mut expected = mark_in_every_way(&old.nodes[0], 900);
    // Together, these take more than one part.
    for number in 100..170 {
        let (user, id) = (format!("u{number}"), format!("m{number}"));
        add_members(&old.nodes[0], "r", std::slice::from_ref(&user));
        mark(&old.nodes[0], &user, &id);
        expected[user] = id.into();
    }
    wait_until(3 * TIMEOUT, "the room is passive", || {
        old.nodes[0].metric("ringpost_conversations_active") == 0
    });
    let backup = backup_of(&old);
    let lines = export(&old.nodes[0], &[]);
    let text: Vec<_> = lines.iter().map(Value::to_string).collect();
    let exported = write_file(&old, "export.jsonl", &text.join("\n"));

    for command in [&["restore", "--from", &backup][..], &["import", &exported]] {
        let new = with_archive(&short);
        ringpost(&new.nodes[0], command);
        assert_eq!(receipts(&new.nodes[0]), expected, "{command:?}");
        wait_counts(&new.nodes[0], "partial", 2, 0);
        wait_counts(&new.nodes[0], "behind", 895, 0);
    }
}

#[test]
fn an_export_for_a_user_has_only_what_the_user_can_see() {
    let cluster = with_archive(&[]);
    let node = &cluster.nodes[0];
    add_members(node, "r", &["ann".into()]);
    say(node, 0..2, "secret history");
    node.call_admin("PUT", "/v1/rooms/r/members/bob", r#"{"history":false}"#);
    add_members(node, "r", &["cy".into()]);
    mark(node, "cy", "m0");
    say(node, 2..5, "visible");
    say(node, 5..6, "secret draft");
    post(node, json!({"type": "delete", "id": "d", "target": "m5"}));
    add_members(node, "r", &["dee".into(), "eve".into()]);
    say(node, 6..7, "visible");
    mark(node, "dee", "m3");
    for (user, note) in [("ann", "secret note"), ("bob", "own note")] {
        let prefs = json!({"alerts": "none", "data": {"note": note}}).to_string();
        node.call_admin(
            "PATCH",
            &format!("/v1/rooms/r/members/{user}/prefs"),
            &prefs,
        );
    }
    add_members(node, "secret-left", &["ann".into(), "bob".into()]);
    node.call_admin("DELETE", "/v1/rooms/secret-left/members/bob", "");

    let lines = export(node, &["--user", "bob"]);
    let text = json!(lines).to_string();
    assert!(!text.contains("secret") && !text.contains("m0"), "{text}");
    let ids: Vec<_> = lines.iter().filter_map(|it| it["id"].as_str()).collect();
    assert_eq!(ids, ["m2", "m3", "m4", "m5", "m6"]);
    let find = |field: &str, value: &str| lines.iter().find(|it| it[field] == value).unwrap();
    assert_eq!(find("user", "bob")["prefs"]["data"]["note"], "own note");
    let member = |user| json!({"type": "member", "room": "r", "user": user});
    assert_eq!(*find("user", "eve"), member("eve"));
    for (user, read) in [("ann", json!(0)), ("dee", find("id", "m3")["ts"].clone())] {
        let mut expected = member(user);
        expected["read"] = read;
        assert_eq!(*find("user", user), expected);
    }
}

#[test]
fn an_export_for_a_user_obeys_the_access_rules() {
    let keys = KeyFile::of(&[&Issuer::new("k")]);
    let rules = "[[room]]\nname = \"closed\"\njoin = \"nobody\"\n\
                 [[room]]\nname = \"live\"\nhistory = \"nobody\"\n\
                 [[room]]\nname = \"private\"\npresence = \"nobody\"\n";
    let cluster = Cluster::reserve(1).with_disks("100ms");
    let cluster = cluster.with(&["--archive", "--jwt-keys", keys.name()]);
    let cluster = cluster.with_rules(rules).started();
    let node = &cluster.nodes[0];
    for room in ["closed", "live", "private"] {
        add_members(node, room, &["ann".into(), "bob".into()]);
        send(node, &[message("bot", room, "m", "text")]);
    }
    let lines = export(node, &["--user", "bob"]);
    let summary = |line: &Value| json!([line["room"], line["type"], line["user"]]);
    let expected = json!([
        ["live", "room", null],
        ["live", "member", "ann"],
        ["live", "member", "bob"],
        ["private", "room", null],
        ["private", "member", "bob"],
        ["private", "message", null],
    ]);
    assert_eq!(lines.iter().map(summary).collect::<Value>(), expected);
}

#[test]
fn only_its_owner_can_read_an_export() {
    let cluster = with_archive(&[]);
    let path = write_file(&cluster, "export.jsonl", "");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    let mut export = command(&cluster.nodes[0], &["export"]);
    let output = export
        .stdout(File::create(&path).unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let mode = fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn exporting_a_room_that_does_not_exist_fails() {
    let cluster = with_archive(&[]);
    let node = &cluster.nodes[0];
    assert!(export(node, &[]).is_empty());
    refused(node, &["export", "--room=nope"], &["there is no room nope"]);
}

#[test]
fn a_key_that_serde_json_reserves_survives_an_export_and_an_import() {
    const ODD: &str = r#"{"a":{"$serde_json::private::RawValue":"1"}}"#;
    let odd = ringpost_base::util::json::parse_value(ODD.as_bytes()).unwrap();
    let exported = |node: &Node| {
        let output = command(node, &["export"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let (source, target) = (with_archive(&[]), with_archive(&[]));
    let node = &source.nodes[0];
    add_members(node, "r", &["ann".into()]);
    post(node, json!({"id": "m", "body": odd}));
    node.call_admin("PATCH", "/v1/rooms/r/data", ODD);
    let text = exported(node);
    assert_eq!(text.matches(ODD).count(), 2, "{text}");

    let file = write_file(&target, "export.jsonl", &text);
    ringpost(&target.nodes[0], &["import", &file]);
    assert_eq!(exported(&target.nodes[0]).matches(ODD).count(), 2);
}
