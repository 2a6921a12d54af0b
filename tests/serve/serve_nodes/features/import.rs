//! What `ringpost import` accepts, and that it writes nothing of a file that it refuses.

use std::fmt::Write as _;
use std::io::Write as _;
use std::process::{Command, Stdio};

use ringpost_testkit::backend::add_members;
use ringpost_testkit::node::built_binary;
use ringpost_testkit::postgres::wait_archive_state;
use ringpost_testkit::{Cluster, Node, Position};
use serde_json::{Value, json};

/// A time in 2019, in ms since the Unix epoch.
const LONG_AGO: u64 = 1_550_000_000_000;
const HOUR_MS: u64 = 3_600_000;

fn start(args: &[&str]) -> Cluster {
    let cluster = Cluster::reserve(1).with_disks("always");
    let cluster = cluster.with(&["--archive"]).with(args).started();
    wait_archive_state(&cluster, "ok");
    cluster
}

/// Imports from a pipe. Returns the standard output, or after a failure the standard error.
fn import(node: &Node, text: &str, args: &[&str]) -> Result<String, String> {
    let mut child = Command::new(built_binary())
        .args(["import", "-", &format!("--node=http://{}", node.admin)])
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The command may stop reading at an error.
    _ = child.stdin.take().unwrap().write_all(text.as_bytes());
    let output = child.wait_with_output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

fn file(lines: impl IntoIterator<Item = Value>) -> String {
    lines.into_iter().fold(String::new(), |mut all, line| {
        writeln!(all, "{line}").unwrap();
        all
    })
}

fn member(room: &str, user: &str) -> Value {
    json!({"type": "member", "room": room, "user": user})
}

fn message(room: &str, id: u64, after_ms: u64) -> Value {
    json!({"type": "message", "room": room, "from": "bot", "id": id.to_string(),
        "ts": LONG_AGO + after_ms, "body": "hello"})
}

fn with(mut line: Value, field: &str, value: impl Into<Value>) -> Value {
    line[field] = value.into();
    line
}

/// Returns messages that take more than one request.
fn filler(room: &str) -> impl Iterator<Item = Value> {
    (100..400).map(move |id| with(message(room, id, id), "body", "x".repeat(4000)))
}

fn get(node: &Node, path: &str, list: &str) -> Vec<Value> {
    let page = node.call_admin("GET", &format!("/v1/{path}/{list}"), "");
    page[list].as_array().unwrap().clone()
}

fn column(node: &Node, path: &str, list: &str, field: &str) -> Value {
    let entries = get(node, path, list).into_iter();
    entries.map(|entry| entry[field].clone()).collect()
}

fn ids(node: &Node, room: &str) -> Value {
    column(node, &format!("rooms/{room}"), "messages", "id")
}

fn unread(node: &Node, user: &str) -> Value {
    column(node, &format!("users/{user}"), "rooms", "unread")
}

/// Returns whether each member's read receipt covers the room's last message.
fn receipts(node: &Node, room: &str) -> Vec<bool> {
    let path = &format!("rooms/{room}");
    let last = Position::of(get(node, path, "messages").last().unwrap()).offset;
    let members = get(node, path, "members").into_iter();
    let has_read = |member: Value| Position::of(&member["read"]).offset >= last;
    members.map(has_read).collect()
}

#[test]
fn a_line_that_the_cluster_rejects_stops_the_import_before_it_writes() {
    let cluster = start(&["--max-room-members=2"]);
    let node = &cluster.nodes[0];
    let last = message("r", 999, 999);
    for (bad, needle) in [
        (
            with(last.clone(), "body", json!({"text": "x".repeat(70_000)})),
            "--max-message-bytes",
        ),
        (
            with(last.clone(), "body", "x".repeat(600_000)),
            "--max-open-message-bytes",
        ),
        (message("r", 100, 999), "--dedupe-window"),
        (message("r", 100, 100), "different version"),
        (message("r", 399, 399), "different version"),
        (
            with(member("r", "ann"), "permissions", "r"),
            "different version",
        ),
        (
            with(member("r", "cy"), "read", LONG_AGO + 399),
            "--max-room-members",
        ),
    ] {
        let first = [
            message("fine", 1, 0),
            member("r", "ann"),
            member("r", "bob"),
        ];
        let text = file(first.into_iter().chain(filler("r")).chain([bad]));
        let error = import(node, &text, &[]).unwrap_err();
        for needle in ["line 304: ", needle, "nothing was imported"] {
            assert!(error.contains(needle), "{needle}: {error}");
        }
        assert!(!error.contains("% imported"), "{error}");
        assert_eq!([ids(node, "fine"), ids(node, "r")], [json!([]), json!([])]);
    }
}

#[test]
fn a_conflicting_room_needs_an_option_that_skips_or_replaces_it() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    import(node, &file([message("old", 1, 0)]), &[]).unwrap();
    let lines = [message("new", 1, 0), message("old", 2, 0)];
    let text = file(lines.into_iter().chain(filler("old")));
    let error = import(node, &text, &[]).unwrap_err();
    assert!(
        error.contains("--skip-rejected") && error.contains("--replace"),
        "{error}"
    );
    assert_eq!(ids(node, "new"), json!([]));

    import(node, &text, &["--skip-rejected"]).unwrap();
    assert_eq!(
        [ids(node, "new"), ids(node, "old")],
        [json!(["1"]), json!(["1"])]
    );
    import(node, &text, &["--replace"]).unwrap();
    assert_eq!(
        get(node, "rooms/old", "messages").pop().unwrap()["id"],
        "399"
    );
}

#[test]
fn a_room_that_is_out_of_order_is_sorted_unless_it_was_exported_that_way() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let room = |name: &str, messages: [(u64, u64); 4]| {
        let reader = with(member(name, name), "read", LONG_AGO + HOUR_MS);
        let messages = messages.map(|(id, hours)| message(name, id, hours * HOUR_MS));
        file(messages.into_iter().chain([reader]))
    };
    let text = [
        room("newest", [(4, 3), (3, 2), (2, 2), (1, 1)]),
        room("shuffled", [(2, 2), (3, 2), (1, 1), (4, 3)]),
        file([json!({"type": "header", "version": 1})]),
        room("exported", [(1, 2), (2, 1), (3, 2), (4, 3)]),
    ];
    let output = import(node, &text.concat(), &[]).unwrap();
    assert!(output.contains("sorted 2 rooms by time"), "{output}");
    for room in ["newest", "shuffled", "exported"] {
        assert_eq!(ids(node, room), json!(["1", "2", "3", "4"]), "{room}");
    }
    for user in ["newest", "shuffled"] {
        assert_eq!(unread(node, user), json!([3]));
    }
}

#[test]
fn a_members_line_may_follow_more_messages_than_one_request_takes() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    // A member's own messages are not unread.
    let short = (0..100).map(|id| with(message("r", id, id), "from", "ann"));
    let ann = with(member("r", "ann"), "read", LONG_AGO + 2);
    // By the last request, those are too far back to be loaded with the room.
    let long = (100..1500).map(|id| with(message("r", id, id), "body", "x".repeat(4000)));
    import(node, &file(short.chain(long).chain([ann])), &[]).unwrap();
    assert_eq!(unread(node, "ann"), json!([1400]));
}

#[test]
fn a_table_that_pandas_wrote_on_windows_is_imported() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let lines = [
        r#"{"type":"header","version":1.0,"room":null,"user":null,"read":null,"history":null,"from":null,"id":null,"ts":null,"body":null}"#,
        r#"{"type":"member","version":null,"room":17.0,"user":42.0,"read":1550000000000.0,"history":1.0,"from":null,"id":null,"ts":null,"body":null}"#,
        r#"{"type":"message","version":null,"room":17.0,"user":null,"read":null,"history":null,"from":43.0,"id":1.0,"ts":1550000000000.0,"body":"a\/b"}"#,
        r#"{"type":"message","version":null,"room":17.0,"user":null,"read":null,"history":null,"from":43.0,"id":2.0,"ts":1550000060000.0,"body":null}"#,
    ];
    import(node, &format!("\u{feff}{}", lines.join("\r\n")), &[]).unwrap();
    assert_eq!(ids(node, "17"), json!(["1", "2"]));
    let field = |name| column(node, "rooms/17", "messages", name);
    assert_eq!(field("from"), json!(["43", "43"]));
    assert_eq!(field("body"), json!(["a/b", null]));
    assert_eq!(unread(node, "42"), json!([1]));
}

#[test]
fn an_export_of_0_5_keeps_its_permissions_read_receipts_and_large_responses() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    // Its escapes make this response longer than the limit, which counts UTF-8.
    let (escaped, response) = ("\\u00e9".repeat(100_000), "é".repeat(100_000));
    let text = format!(
        r#"{{"type":"room","room":"r"}}
{{"type":"member","room":"r","user":"ann","rights":"r","added_ts":1540000000000}}
{{"type":"member","room":"r","user":"bob","read":0,"added_ts":1540000000000}}
{{"type":"message","room":"r","from":"bot","id":"m","ts":1550000000000,"body":"{escaped}"}}
"#
    );
    import(node, &text, &[]).unwrap();
    let permissions = column(node, "rooms/r", "members", "permissions");
    assert_eq!(permissions, json!(["r", "rw"]));
    assert_eq!(receipts(node, "r"), [true, false]);
    let is_whole = column(node, "rooms/r", "messages", "body") == json!([response]);
    assert!(is_whole, "the response has changed");
}

#[test]
fn a_member_who_is_removed_and_added_back_does_not_block_an_import() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let text = |count| {
        let messages = (0..count).map(|id| message("r", id, id));
        file([member("r", "ann")].into_iter().chain(messages))
    };
    import(node, &text(1), &[]).unwrap();
    node.call_admin("DELETE", "/v1/rooms/r/members/ann", "");
    add_members(node, "r", &["ann".into()]);
    for (count, args) in [(2, &[][..]), (3, &[]), (4, &["--replace"])] {
        import(node, &text(count), args).unwrap();
        let expected: Value = (0..count).map(|id| id.to_string()).collect();
        assert_eq!(
            (ids(node, "r"), unread(node, "ann")),
            (expected, json!([0]))
        );
        assert_eq!(receipts(node, "r"), [false]);
    }

    // A replacement would drop a member that the file lacks, also after another import.
    add_members(node, "r", &["bob".into()]);
    import(node, &text(5), &[]).unwrap();
    let error = import(node, &text(5), &["--replace"]).unwrap_err();
    assert!(error.contains("written to"), "{error}");
    let members = column(node, "rooms/r", "members", "user");
    assert_eq!(members, json!(["ann", "bob"]));
}
