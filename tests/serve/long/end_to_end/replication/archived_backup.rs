//! Backups, restores, imports and exports of clusters that have an archive.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use ringpost::id::RoomName;
use ringpost_chat::features::import::Portion;
use ringpost_protocol::api::backup::{MEDIA_TYPE, RestoreRequest, RestoreStep};
use ringpost_protocol::wire::Wire as _;
use ringpost_testkit::backend::{add_members, message, older_page, send};
use ringpost_testkit::node::built_binary;
use ringpost_testkit::postgres::{wait_archive_state, wait_archived, with_archive};
use ringpost_testkit::{
    Client, Cluster, Node, Position, Signal, TIMEOUT, http, scaled, wait_until,
};
use serde_json::{Value, json};

use super::backup::{Finished, run};

/// A time in 2019, in ms since the Unix epoch.
const LONG_AGO: u64 = 1_550_000_000_000;

/// Gives the nodes a shared SQLite archive.
fn with_sqlite(cluster: Cluster, args: &[&str]) -> Cluster {
    let file = cluster.directory.join("archive.db").display().to_string();
    let cluster = cluster.with(&["--archive", "--sqlite-file", &file]);
    let cluster = cluster.with(args).started();
    wait_archive_state(&cluster, "ok");
    cluster
}

fn start(nodes: usize, args: &[&str]) -> Cluster {
    with_sqlite(Cluster::reserve(nodes), args)
}

fn ringpost(node: &Node, args: &[&str]) -> Finished {
    let mut command = Command::new(built_binary());
    command
        .args(args)
        .arg(format!("--node=http://{}", node.admin));
    if !args.contains(&"--timeout") {
        command.arg(format!("--timeout={}s", scaled(6 * TIMEOUT).as_secs()));
    }
    run(&mut command)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}

#[track_caller]
fn backup(cluster: &Cluster) -> PathBuf {
    let file = cluster.directory.join("backup");
    ringpost(&cluster.nodes[0], &["backup", "--to", text(&file)]).succeeded();
    file
}

fn restore(cluster: &Cluster, file: &Path) -> Finished {
    ringpost(&cluster.nodes[0], &["restore", "--from", text(file)])
}

fn import(cluster: &Cluster, lines: &str) -> Finished {
    import_with(cluster, lines, &[])
}

fn import_with(cluster: &Cluster, lines: &str, args: &[&str]) -> Finished {
    let file = cluster.directory.join("import.jsonl");
    fs::write(&file, lines).expect("the file can be written");
    ringpost(
        &cluster.nodes[0],
        &[&["import", text(&file)], args].concat(),
    )
}

/// Asserts that an import was refused for exactly these lines, for a reason that contains `needle`.
#[track_caller]
fn assert_rejected(imported: &Finished, numbers: &[u64], needle: &str) {
    assert_reported(imported, 1, numbers, needle);
}

/// Asserts that an import has succeeded without exactly these lines, because of their removal.
#[track_caller]
fn assert_skipped(imported: &Finished, numbers: &[u64]) {
    assert_reported(imported, 0, numbers, "erased or removed");
}

#[track_caller]
fn assert_reported(imported: &Finished, code: i32, numbers: &[u64], needle: &str) {
    let reports = imported
        .stderr
        .lines()
        .filter_map(|line| line.split_once(", line ")?.1.split_once(": "));
    let mut found: Vec<_> = reports
        .map(|(number, why)| (number.parse().ok(), why.contains(needle)))
        .collect();
    found.sort_unstable();
    let expected: Vec<_> = numbers.iter().map(|number| (Some(*number), true)).collect();
    assert_eq!(
        (imported.code, found),
        (Some(code), expected),
        "{imported:?}"
    );
}

#[track_caller]
fn export(cluster: &Cluster, args: &[&str]) -> String {
    let exported = ringpost(&cluster.nodes[0], &[&["export"], args].concat());
    exported.succeeded().stdout
}

fn json_lines(lines: &[Value]) -> String {
    lines.iter().fold(String::new(), |mut all, line| {
        writeln!(all, "{line}").expect("writing to a string cannot fail");
        all
    })
}

fn member_line(room: &str, user: &str) -> Value {
    json!({"type": "member", "room": room, "user": user})
}

fn message_line(room: &str, from: &str, id: &str, ts: u64) -> Value {
    json!({"type": "message", "room": room, "from": from, "id": id, "ts": ts, "body": id})
}

#[track_caller]
fn call(node: &Node, method: &str, target: &str, body: &Value) -> Value {
    let body = Some(body).filter(|body| !body.is_null());
    let body = body.map_or_default(Value::to_string);
    node.call_admin(method, &format!("/v1/{target}"), &body)
}

#[track_caller]
fn get(node: &Node, target: &str) -> Value {
    call(node, "GET", target, &Value::Null)
}

fn total(cluster: &Cluster, metric: &str) -> u64 {
    cluster.running().map(|node| node.metric(metric)).sum()
}

#[track_caller]
fn wait_passive(cluster: &Cluster) {
    wait_until(6 * TIMEOUT, "no conversation is active", || {
        total(cluster, "ringpost_conversations_active") == 0
    });
}

/// Returns these fields of each entry of a list.
fn table(list: &Value, fields: &[&str]) -> Value {
    let row = |entry: &Value| -> Value { fields.iter().map(|name| entry[name].clone()).collect() };
    list.as_array().expect("a list").iter().map(row).collect()
}

/// Returns all messages of `rooms/NAME` or `users/NAME`, oldest first.
fn history(node: &Node, stream: &str) -> Vec<Value> {
    let mut all = Vec::new();
    let mut before = Some(String::new());
    while let Some(query) = before {
        let page = get(node, &format!("{stream}/messages?limit=300{query}"));
        all.splice(..0, page["messages"].as_array().expect("a list").clone());
        before = older_page(&page);
    }
    all
}

fn ids(node: &Node, stream: &str) -> Value {
    let all = history(node, stream);
    all.iter().map(|message| message["id"].clone()).collect()
}

fn members(node: &Node, room: &str) -> Value {
    let page = get(node, &format!("rooms/{room}/members"));
    table(&page["members"], &["user"])
}

/// Returns a user's room list, without positions.
fn list(node: &Node, user: &str) -> Value {
    let mut rooms = get(node, &format!("users/{user}/rooms?limit=1000"))["rooms"].take();
    for room in rooms.as_array_mut().expect("a list") {
        room["last"] = room["last"]["id"].take();
    }
    let fields = ["room", "unread", "mentions", "permissions", "data", "last"];
    table(&rooms, &fields)
}

/// Returns a conversation's messages, and its members with the number of messages before their read
/// positions.
fn content(node: &Node, room: &str) -> Value {
    let messages = history(node, &format!("rooms/{room}"));
    let mut members = get(node, &format!("rooms/{room}/members"))["members"].take();
    for member in members.as_array_mut().expect("a list") {
        let read = Position::of(&member["read"]).offset;
        let is_read = |message: &&Value| Position::of(message).offset <= read;
        member["read"] = messages.iter().filter(is_read).count().into();
    }
    let fields = ["from", "id", "ts", "body", "state", "reactions", "mentions"];
    json!([
        table(&messages.into(), &fields),
        table(&members, &["user", "permissions", "data", "read"]),
    ])
}

fn say(node: &Node, room: &str, from: &str, ids: &[&str]) {
    let messages: Vec<_> = ids.iter().map(|id| message(from, room, id, id)).collect();
    send(node, &messages);
}

/// Sends a message or a change.
fn post(node: &Node, room: &str, from: &str, mut request: Value) {
    (request["from"], request["to"]) = (from.into(), json!({"room": room}));
    send(node, &[request]);
}

fn mark_read(node: &Node, room: &str, user: &str, id: &str) {
    let all = history(node, &format!("rooms/{room}"));
    let message = all.iter().find(|message| message["id"] == id);
    let Position { epoch, offset } = Position::of(message.expect("the message exists"));
    let request =
        json!({"type": "read", "id": "r", "room": room, "epoch": epoch, "offset": offset});
    let (mut client, _) = Client::welcomed(&format!("{}&redirect=never", node.url(user)));
    let receipt = client.request(&request);
    assert_eq!(receipt["status"], "accepted", "{receipt}");
}

fn open_ticket(node: &Node, room: &str) {
    add_members(node, room, &["ann".into(), "bob".into()]);
    let title = json!({"title": room});
    call(node, "PATCH", &format!("rooms/{room}/data"), &title);
    say(node, room, "ann", &["question"]);
    say(node, room, "bob", &["answer", "more"]);
}

/// The conversations that [`fill`] creates.
const ROOMS: [&str; 4] = ["ticket", "long", "changed", "empty"];

fn fill(node: &Node) {
    open_ticket(node, "ticket");
    let reader = json!({"permissions": "r", "data": {"role": "auditor"}});
    call(node, "PUT", "rooms/ticket/members/cy", &reader);

    // It spans several parts, and Bob's read position is before the messages that a load returns.
    add_members(node, "long", &["ann".into(), "bob".into()]);
    let long = (0..600).map(|n| message("bot", "long", &format!("m{n}"), &"x".repeat(300)));
    send(node, &long.collect::<Vec<_>>());
    // Rooms that were last active in the same millisecond are listed in no particular order, so
    // this one is created between two slow steps.
    call(node, "PUT", "rooms/empty/members/ann", &Value::Null);
    mark_read(node, "long", "bob", "m299");
    say(node, "long", "bob", &["own"]);

    open_ticket(node, "changed");
    for request in [
        json!({"type": "edit", "id": "e", "target": "answer", "body": "better"}),
        json!({"type": "delete", "id": "d", "target": "more"}),
        json!({"type": "react", "id": "r", "author": "ann", "target": "question", "name": "+"}),
        json!({"id": "ping", "body": {"a": [1]}, "mentions": ["ann"]}),
    ] {
        post(node, "changed", "bob", request);
    }
}

fn lists(node: &Node) -> Value {
    ["ann", "bob", "cy"].map(|user| list(node, user)).into()
}

fn contents(node: &Node) -> Value {
    ROOMS.map(|room| content(node, room)).into()
}

#[test]
fn a_backup_includes_passive_rooms_and_archived_history_and_activates_nothing() {
    let short = ["--passivate-after=300ms", "--room-age=1s"];
    let old = start(2, &short);
    let node = &old.nodes[0];
    fill(node);
    say(node, "lobby", "ann", &["a", "b"]);
    // Its first numbers are from before it was a conversation.
    say(node, "promoted", "bot", &["a", "b", "c"]);
    let inbox = |id| json!({"from": "shop", "to": {"user": "dee"}, "id": id, "body": 1});
    send(node, &["read", "unread"].map(inbox));
    let (mut dee, _) = Client::welcomed(&format!("{}&redirect=never", node.url("dee")));
    let received = dee.expect_messages(&["read", "unread"]);
    dee.ack(&received[0]);
    wait_until(3 * TIMEOUT, "the plain rooms have left memory", || {
        get(node, "users/dee")["inbox"]["waiting"] == 1
            && total(&old, "ringpost_conversations_active") == 0
            && total(&old, "ringpost_streams_owned") == 1
    });
    call(node, "PUT", "rooms/promoted/members/bob", &Value::Null);
    say(node, "promoted", "bot", &["d"]);
    let before = (contents(node), lists(node));
    wait_passive(&old);

    let activations = total(&old, "ringpost_activations_total");
    let file = backup(&old);
    let small = old.directory.join("small");
    let args = ["backup", "--without-archive", "--to", text(&small)];
    let saved = ringpost(node, &args).succeeded();
    assert!(saved.stdout.contains(": 2 messages, "), "{saved:?}");
    assert!(!saved.stdout.contains("tombstone"), "{saved:?}");
    assert_eq!(total(&old, "ringpost_activations_total"), activations);
    restore(&old, &file).failed_with("the cluster is not empty");

    // The restored rooms leave memory long before `--passivate-after`.
    let new = start(3, &[]);
    let node = &new.nodes[2];
    restore(&new, &file).succeeded();
    wait_passive(&new);
    assert_eq!(lists(node), before.1);
    assert_eq!(contents(node), before.0);
    assert_eq!(ids(node, "rooms/lobby"), json!(["a", "b"]));
    assert_eq!(ids(node, "rooms/promoted"), json!(["a", "b", "c", "d"]));
    assert_eq!(ids(node, "users/dee"), json!(["read", "unread"]));
    let (mut dee, _) = Client::welcomed(&format!("{}&redirect=never", node.url("dee")));
    dee.expect_messages(&["unread"]);
    dee.assert_quiet_and_alive();
    let retry = call(node, "POST", "send", &message("bob", "ticket", "more", ""));
    assert_eq!(retry["duplicate"], true, "{retry}");
}

#[test]
fn a_backup_has_every_earlier_message_although_rooms_come_and_go() {
    const COUNT: u64 = 24;
    let old = start(2, &["--passivate-after=250ms"]);
    let node = &old.nodes[1];
    for room in 0..COUNT {
        add_members(node, &format!("r{room}"), &["ann".into()]);
    }
    let (sent, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    let (before, file) = std::thread::scope(|scope| {
        scope.spawn(|| {
            // Each room is passivated before its next turn.
            for n in (0..).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                say(node, &format!("r{}", n % COUNT), "bot", &[&format!("m{n}")]);
                sent.store(n + 1, Ordering::SeqCst);
                std::thread::sleep(std::time::Duration::from_millis(30));
            }
        });
        let backed_up = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_until(6 * TIMEOUT, "rooms are being activated", || {
                total(&old, "ringpost_activations_total") > 2 * COUNT
            });
            (sent.load(Ordering::SeqCst), backup(&old))
        }));
        is_done.store(true, Ordering::SeqCst);
        backed_up.expect("the backup succeeds")
    });

    let new = start(1, &[]);
    restore(&new, &file).succeeded();
    for room in 0..COUNT {
        let found = ids(&new.nodes[0], &format!("rooms/r{room}"));
        let found = found.as_array().expect("a list");
        let all = (room..).step_by(24);
        let expected: Vec<_> = all
            .take(found.len())
            .map(|n| json!(format!("m{n}")))
            .collect();
        assert_eq!(*found, expected);
        assert!(room + COUNT * found.len() as u64 >= before, "r{room}");
        assert_eq!(
            members(&new.nodes[0], &format!("r{room}")),
            json!([["ann"]])
        );
    }
}

/// Removes something in each way from the tickets `a` to `c`.
fn remove_things(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    call(node, "DELETE", "rooms/a/members/ann", &Value::Null);
    // These push Ann's tombstone out of what an activation loads.
    let others: Vec<_> = (0..1000).map(|n| format!("u{n}")).collect();
    call(node, "PATCH", "rooms/a/members", &json!({"remove": others}));
    let delete = json!({"type": "delete", "id": "d", "target": "answer"});
    post(node, "a", "bob", delete);
    call(node, "DELETE", "rooms/b", &Value::Null);
    call(node, "DELETE", "users/eve", &Value::Null);
    wait_archived(cluster);
    wait_passive(cluster);
}

#[track_caller]
fn assert_removed(node: &Node) {
    let bodies = |room| table(&history(node, room).into(), &["body"]);
    assert_eq!(members(node, "a"), json!([["bob"]]));
    assert_eq!(bodies("rooms/a"), json!([["question"], [null], ["more"]]));
    assert_eq!(
        (members(node, "b"), bodies("rooms/b")),
        (json!([]), json!([]))
    );
    assert_eq!(members(node, "c"), json!([["ann"], ["bob"]]));
    assert_eq!(ids(node, "rooms/c"), json!(["question", "answer", "more"]));
    assert_eq!(list(node, "eve"), json!([]));
}

#[test]
fn tombstones_that_only_the_database_has_filter_restores_and_imports() {
    let mut cluster = start(1, &["--passivate-after=300ms"]);
    let node = &cluster.nodes[0];
    for room in ["a", "b", "c"] {
        open_ticket(node, room);
    }
    call(node, "PUT", "rooms/c/members/eve", &Value::Null);
    say(node, "c", "eve", &["secret"]);
    let (file, exported) = (backup(&cluster), export(&cluster, &[]));
    remove_things(&cluster);

    // The node has no disk, so a new cluster takes over the archive.
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    wait_archive_state(&cluster, "ok");
    let restored = restore(&cluster, &file).succeeded();
    assert!(
        restored.stdout.contains("skipped 4 messages"),
        "{restored:?}"
    );
    assert_removed(&cluster.nodes[0]);
    let imported = import_with(&cluster, &exported, &["--skip-rejected"]).succeeded();
    assert!(
        imported.stderr.contains("erased or removed"),
        "{imported:?}"
    );
    assert_removed(&cluster.nodes[0]);

    // A backup carries the tombstones to another database.
    let new = start(1, &[]);
    restore(&new, &backup(&cluster)).succeeded();
    wait_passive(&new);
    import_with(&new, &exported, &["--replace", "--skip-rejected"]).succeeded();
    assert_removed(&new.nodes[0]);
}

#[test]
fn an_import_and_a_restore_may_be_much_larger_than_memory() {
    const BUDGET: [&str; 4] = [
        "--max-node-inbox-bytes=2000000",
        "--max-inbox-bytes=200000",
        "--max-message-bytes=8000",
        "--max-open-message-bytes=8000",
    ];
    // In memory, each room would take about 4 KB that cannot be evicted.
    let title = "t".repeat(1000);
    let mut lines = Vec::new();
    for n in 0..1000 {
        let room = format!("t{n:04}");
        lines.push(json!({"type": "room", "room": room, "data": {"title": title}}));
        lines.push(member_line(&room, &format!("u{}", n % 50)));
        lines.last_mut().expect("a line")["added_ts"] = LONG_AGO.into();
        for id in ["a", "b"] {
            lines.push(message_line(&room, "ann", id, LONG_AGO + n));
            lines.last_mut().expect("a line")["body"] = title.as_str().into();
        }
    }
    let old = start(1, &BUDGET);
    import(&old, &json_lines(&lines)).succeeded();
    let new = start(1, &BUDGET);
    restore(&new, &backup(&old)).succeeded();
    wait_passive(&new);
    let exported = export(&new, &[]);
    let parse = |line| serde_json::from_str::<Value>(line).expect("valid JSON");
    assert!(exported.lines().skip(1).map(parse).eq(lines));
    assert_eq!(list(&new.nodes[0], "u7").as_array().map(Vec::len), Some(20));
}

#[test]
fn an_import_keeps_ids_times_order_and_read_positions_and_can_be_repeated() {
    let cluster = Cluster::reserve(2);
    let secret = cluster.directory.join("secret");
    fs::write(&secret, "0123456789abcdef0123456789abcdef").expect("the file can be written");
    // Nothing listens there, so a webhook event would stay in the feed.
    let webhook = [
        "--webhook-url=http://127.0.0.1:1/",
        "--webhook-events=message,member,read,unread",
        "--webhook-secret-file",
        text(&secret),
    ];
    let cluster = with_sqlite(cluster, &webhook);
    let node = &cluster.nodes[1];
    let reader =
        |user, read: u64| json!({"type": "member", "room": "t1", "user": user, "read": read});
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = ringpost_base::config::millis(now.expect("the clock is set"));
    let lines = json_lines(&[
        json!({"type": "room", "room": "t1", "data": {"title": "Late parcel"}}),
        member_line("t1", "ann"),
        reader("bob", LONG_AGO + 10),
        message_line("t1", "ann", "m1", LONG_AGO),
        message_line("t2", "bot", "recent", now),
        message_line("t1", "ann", "m2", LONG_AGO + 20),
        reader("cy", LONG_AGO + 20),
        message_line("t1", "bob", "same time", LONG_AGO + 20),
        message_line("t1", "ann", "earlier", LONG_AGO + 15),
        message_line("t1", "ann", "m2", LONG_AGO + 20),
        member_line("t2", "ann"),
    ]);
    for _ in 0..2 {
        let activations = total(&cluster, "ringpost_activations_total");
        let imported = import(&cluster, &lines).succeeded();
        assert!(imported.stderr.contains("100% imported"), "{imported:?}");
        assert_eq!(total(&cluster, "ringpost_activations_total"), activations);
        wait_archived(&cluster);
        wait_until(scaled(TIMEOUT), "all replicas have an empty feed", || {
            total(&cluster, "ringpost_feed_bytes") == 0
        });
        let counts = |user| {
            table(
                &get(node, &format!("users/{user}/rooms"))["rooms"],
                &["unread"],
            )
        };
        assert_eq!(list(node, "ann")[1][4], json!({"title": "Late parcel"}));
        assert_eq!(
            ["ann", "bob", "cy"].map(counts),
            [json!([[0], [0]]), json!([[2]]), json!([[2]])]
        );
        assert_eq!(
            table(&history(node, "rooms/t1").into(), &["id", "ts"]),
            json!([
                ["m1", LONG_AGO],
                ["m2", LONG_AGO + 20],
                ["same time", LONG_AGO + 20],
                ["earlier", LONG_AGO + 15],
            ])
        );
    }
    let retry = call(node, "POST", "send", &message("bot", "t2", "recent", ""));
    assert_eq!(retry["duplicate"], true, "{retry}");
    say(node, "t1", "bob", &["new"]);
    import(&cluster, &lines).succeeded();
    assert_eq!(list(node, "ann")[0][1], 1);
    assert_eq!(history(node, "rooms/t1").len(), 5);
}

#[test]
fn hidden_history_may_end_within_a_millisecond() {
    let mut lines = vec![
        json!({"type": "member", "room": "r", "user": "bob", "history": false,
        "added_ts": LONG_AGO, "added_after": 2, "read": 0}),
    ];
    lines.extend(["a", "b", "c"].map(|id| message_line("r", "ann", id, LONG_AGO)));
    let mut file = json_lines(&lines);
    for _ in 0..2 {
        let cluster = start(1, &[]);
        import(&cluster, &file).succeeded();
        let mut bob = Client::welcomed(&cluster.nodes[0].url("bob")).0;
        let page = bob.request(&json!({"type": "history", "id": "h", "stream": "room:r"}));
        assert_eq!(table(&page["messages"], &["id"]), json!([["c"]]));
        assert_eq!(list(&cluster.nodes[0], "bob")[0][1], 1, "unread");
        file = export(&cluster, &[]);
    }
}

#[test]
fn hiding_history_from_an_imported_member_marks_it_as_read() {
    let cluster = start(1, &[]);
    let node = &cluster.nodes[0];
    let bob = json!({"type": "member", "room": "r", "user": "bob", "read": 0});
    let lines = [bob, message_line("r", "ann", "old", LONG_AGO)];
    import(&cluster, &json_lines(&lines)).succeeded();
    say(node, "r", "ann", &["new"]);
    assert_eq!(list(node, "bob")[0][1], 2);
    call(
        node,
        "PUT",
        "rooms/r/members/bob",
        &json!({"history": false}),
    );
    assert_eq!(list(node, "bob")[0][1], 1);
}

#[test]
fn a_bad_line_is_reported_before_anything_is_imported() {
    let cluster = start(1, &[]);
    let fresh = message_line("fresh", "ann", "m", LONG_AGO);
    let failed = import(&cluster, &format!("{fresh}\n\n{{\"type\":\"room\"}}\nx"));
    for needle in ["line 3: missing field `room`", "line 4:", "nothing was"] {
        failed.failed_with(needle);
    }
    assert_eq!(ids(&cluster.nodes[0], "rooms/fresh"), json!([]));

    let plain = Cluster::of(1, &[]);
    import(&plain, &json_lines(&[fresh])).failed_with("--archive");
    ringpost(&plain.nodes[0], &["export"]).failed_with("--archive");
}

/// Returns a member's line, and `count` messages.
fn conversation(room: &str, user: &str, count: u64) -> Vec<Value> {
    let message = |n| message_line(room, "bot", &format!("m{n}"), LONG_AGO + n);
    let member = std::iter::once(member_line(room, user));
    member.chain((0..count).map(message)).collect()
}

#[test]
fn an_import_reports_the_lines_that_conflict_with_a_room() {
    let cluster = start(1, &[]);
    let node = &cluster.nodes[0];
    open_ticket(node, "live");
    say(node, "plain", "ann", &["a"]);
    import(&cluster, &export(&cluster, &[])).succeeded();
    let lines = ["live", "fresh", "plain"].map(|room| conversation(room, "eve", 1));
    assert_rejected(
        &import(&cluster, &json_lines(&lines.concat())),
        &[1, 2, 5, 6],
        "written to",
    );
    import_with(&cluster, &json_lines(&lines.concat()), &["--skip-rejected"]).succeeded();
    assert_eq!(
        table(&get(node, "users/eve/rooms")["rooms"], &["room"]),
        json!([["fresh"]])
    );

    // Neither the messages nor the members of another conversation are added.
    let other = [
        member_line("fresh", "cy"),
        message_line("fresh", "cy", "x", LONG_AGO + 1),
    ];
    assert_rejected(
        &import(&cluster, &json_lines(&other)),
        &[1, 2],
        "other messages",
    );

    // A line that has changed holds up the new ones. That the room is in memory does not.
    assert_eq!(ids(node, "rooms/fresh"), json!(["m0"]));
    let mut longer = conversation("fresh", "eve", 3);
    (longer[0]["permissions"], longer[1]["body"]) = ("r".into(), "changed".into());
    assert_rejected(&import(&cluster, &json_lines(&longer)), &[1, 2], "differs");
    assert_eq!(ids(node, "rooms/fresh"), json!(["m0"]));
    import(&cluster, &json_lines(&conversation("fresh", "eve", 3))).succeeded();
    assert_eq!(ids(node, "rooms/fresh"), json!(["m0", "m1", "m2"]));
    import(&cluster, &json_lines(&conversation("fresh", "eve", 2))).succeeded();

    say(node, "fresh", "eve", &["new"]);
    let longer = json_lines(&conversation("fresh", "eve", 4));
    assert_rejected(&import(&cluster, &longer), &[5], "written to");
    assert_eq!(ids(node, "rooms/fresh"), json!(["m0", "m1", "m2", "new"]));
}

#[test]
fn a_replacement_overwrites_unused_rooms_and_undoes_no_removal() {
    let cluster = start(2, &[]);
    let node = &cluster.nodes[1];
    let first = [
        vec![json!({"type": "room", "room": "a", "data": {"title": "wrong"}})],
        conversation("a", "ann", 3),
        vec![
            member_line("a", "cy"),
            member_line("a", "eve"),
            member_line("a", "gone"),
        ],
        conversation("b", "bob", 300),
    ];
    import(&cluster, &json_lines(&first.concat())).succeeded();
    call(node, "DELETE", "rooms/a/members/gone", &Value::Null);
    call(node, "DELETE", "users/eve", &Value::Null);
    // An activation does not load this message.
    post(
        node,
        "b",
        "bot",
        json!({"type": "delete", "id": "d", "target": "m0"}),
    );

    let second = json_lines(&[
        member_line("a", "eve"),
        member_line("a", "gone"),
        message_line("a", "eve", "secret", LONG_AGO),
        json!({"type": "member", "room": "a", "user": "ann", "read": 0}),
        message_line("a", "bot", "m1", LONG_AGO - 3_600_000),
    ]);
    for _ in 0..2 {
        let replaced = import_with(&cluster, &second, &["--replace"]);
        assert_skipped(&replaced, &[1, 2, 3]);
        assert_eq!(list(node, "ann"), json!([["a", 1, 0, "rw", {}, "m1"]]));
        assert_eq!(
            (list(node, "cy"), members(node, "a")),
            (json!([]), json!([["ann"]]))
        );
        let messages = table(&history(node, "rooms/a").into(), &["id", "ts"]);
        assert_eq!(messages, json!([["m1", LONG_AGO - 3_600_000]]));
    }
    let again = json_lines(&conversation("b", "bob", 1));
    assert_rejected(
        &import_with(&cluster, &again, &["--replace"]),
        &[1, 2],
        "written to",
    );
    let messages = history(node, "rooms/b");
    assert_eq!(
        (messages.len(), &messages[0]["state"]),
        (300, &json!("deleted"))
    );
}

#[track_caller]
fn assert_unreachable(node: &Node, room: &str) {
    let response = node.get_admin(&format!("/v1/rooms/{room}/members"));
    assert_eq!(
        response.status,
        503,
        "{}",
        String::from_utf8_lossy(&response.body)
    );
}

/// Imports the first lines of a room, as an import that is then interrupted does.
fn import_partly(node: &Node, room: &str, lines: &[Value]) {
    let step = RestoreStep::Import(vec![Portion {
        room: RoomName::new(room).expect("a valid name"),
        lines: json_lines(lines),
        digest: 0,
        is_last: false,
        replaces: false,
        pending: None,
    }]);
    let body = RestoreRequest { backup: 0, step }.encode_to_vec();
    let headers = [("Content-Type", MEDIA_TYPE)];
    let response = http::call(node.admin, ("POST", "/v1/restore"), &headers, &body);
    assert_eq!(response.expect("the node responds").status, 200);
}

#[track_caller]
fn wait_awaiting_import(node: &Node, rooms: &[&str]) {
    wait_until(
        scaled(TIMEOUT),
        "the archive's state names the rooms",
        || get(node, "cluster")["archive"]["awaiting_import"] == json!(rooms),
    );
}

#[cfg(feature = "postgres")]
#[test]
fn every_node_names_a_partly_imported_room_until_it_is_replaced() {
    let Some((cluster, _database)) = ringpost_testkit::postgres::with_archive(Cluster::reserve(2))
    else {
        return;
    };
    import(&cluster, &json_lines(&conversation("whole", "ann", 1))).succeeded();
    import_partly(&cluster.nodes[0], "half", &conversation("half", "ann", 3));
    for node in &cluster.nodes {
        wait_awaiting_import(node, &["half"]);
    }
    let empty = json_lines(&[json!({"type": "room", "room": "half"})]);
    import_with(&cluster, &empty, &["--replace"]).succeeded();
    wait_awaiting_import(&cluster.nodes[1], &[]);
    assert_eq!(ids(&cluster.nodes[1], "rooms/half"), json!([]));
}

#[test]
fn a_removal_before_an_import_holds_and_does_not_block_it() {
    let cluster = start(1, &[]);
    let node = &cluster.nodes[0];
    call(node, "DELETE", "rooms/r/members/gone", &Value::Null);
    let mut lines = conversation("r", "ann", 2);
    lines.push(member_line("r", "gone"));
    for args in [&[][..], &["--replace"]] {
        let imported = import_with(&cluster, &json_lines(&lines), args);
        assert_skipped(&imported, &[4]);
        assert_eq!(members(node, "r"), json!([["ann"]]));
        assert_eq!(ids(node, "rooms/r"), json!(["m0", "m1"]));
    }
}

#[test]
fn adding_an_imported_member_again_blocks_an_import_only_if_it_changes_something() {
    let cluster = start(1, &[]);
    let node = &cluster.nodes[0];
    let lines = |count| {
        let mut lines = conversation("r", "ann", count);
        lines[0]["read"] = LONG_AGO.into();
        lines.insert(1, member_line("r", "bob"));
        json_lines(&lines)
    };
    import(&cluster, &lines(2)).succeeded();
    for (count, args) in [(3, &[][..]), (4, &["--replace"])] {
        // The second request finds both users' room lists up to date, at different versions.
        for _ in 0..2 {
            add_members(node, "r", &["ann".into(), "bob".into()]);
        }
        call(
            node,
            "PUT",
            "rooms/r/members/ann",
            &json!({"permissions": "rw"}),
        );
        import_with(&cluster, &lines(count), args).succeeded();
        let unread = ["ann", "bob"].map(|user| list(node, user)[0][1].clone());
        assert_eq!(unread, [count - 1, 0]);
    }
    call(
        node,
        "PUT",
        "rooms/r/members/ann",
        &json!({"permissions": "r"}),
    );
    import_with(&cluster, &lines(4), &["--replace"]).failed_with("written to");
}

#[test]
fn an_import_applies_the_limits_of_message_bodies() {
    let cluster = start(1, &[]);
    let line = |body: Value| {
        let mut line = message_line("r", "ann", "m", LONG_AGO);
        line["body"] = body;
        json_lines(&[line])
    };
    let deep = (0..127).fold(json!(1), |inner, _| json!([inner]));
    import(&cluster, &line(deep)).failed_with("nested deeper");
    let long = "x".repeat(100_000);
    assert_rejected(
        &import(&cluster, &line(json!({"text": long}))),
        &[1],
        "larger",
    );
    // The endpoint writes nothing of a portion with such a line.
    let mut lines = conversation("r", "ann", 2);
    lines[1]["body"] = json!({"text": long});
    import_partly(&cluster.nodes[0], "r", &lines);
    assert_eq!(ids(&cluster.nodes[0], "rooms/r"), json!([]));

    // An open message can grow to this size.
    import(&cluster, &line(long.into())).succeeded();
    lines[1]["large"] = true.into();
    import_with(&cluster, &json_lines(&lines), &["--replace"]).succeeded();
    import(&start(1, &[]), &export(&cluster, &[])).succeeded();
}

/// Stops a cluster without data directories, one group of nodes after another, and starts it again.
fn assert_a_clean_stop_loses_nothing(groups: &[&[usize]]) {
    let mut cluster = start(groups.concat().len(), &[]);
    let rooms = cluster.all().into_iter();
    let rooms: Vec<_> = rooms.map(|index| cluster.user_of(index, "room")).collect();
    let node = &cluster.nodes[0];
    for room in &rooms {
        open_ticket(node, room);
    }
    for room in &rooms {
        mark_read(node, room, "ann", "answer");
        let react = json!({"type": "react", "id": "r", "target": "question", "author": "ann",
            "name": "+"});
        post(node, room, "bob", react);
    }
    let before: Vec<_> = rooms.iter().map(|room| content(node, room)).collect();
    for group in groups {
        cluster.drain(group, 6 * TIMEOUT);
    }
    let cluster = cluster.started();
    wait_archive_state(&cluster, "ok");
    let after = rooms.iter().map(|room| content(&cluster.nodes[0], room));
    assert_eq!(after.collect::<Vec<_>>(), before);
}

#[test]
fn a_clean_stop_of_one_node_keeps_read_positions_and_reactions() {
    assert_a_clean_stop_loses_nothing(&[&[0]]);
}

#[test]
fn a_clean_stop_of_all_nodes_at_once_keeps_read_positions_and_reactions() {
    assert_a_clean_stop_loses_nothing(&[&[0, 1, 2]]);
}

#[test]
fn a_clean_stop_of_all_nodes_in_turn_keeps_read_positions_and_reactions() {
    assert_a_clean_stop_loses_nothing(&[&[0], &[1], &[2]]);
}

#[test]
fn a_stopping_node_rejects_writes_and_waits_for_a_database_that_is_down() {
    let Some((mut cluster, postgres)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    open_ticket(&cluster.nodes[0], "r");
    wait_archived(&cluster);
    mark_read(&cluster.nodes[0], "r", "ann", "answer");
    let before = content(&cluster.nodes[0], "r");
    postgres.crash();
    let node = &mut cluster.nodes[0];
    node.signal(Signal::Terminate);
    node.wait_for_log("the archive does not have everything yet");
    let late = message("ann", "r", "late", "late").to_string();
    let response = http::call(node.admin, ("POST", "/v1/send"), &[], late.as_bytes());
    assert_eq!(response.expect("the node responds").status, 503);
    postgres.start();
    assert!(node.wait_exit(6 * TIMEOUT).success());

    let cluster = cluster.started();
    wait_archive_state(&cluster, "ok");
    assert_eq!(content(&cluster.nodes[0], "r"), before);
}

#[test]
fn a_room_is_unreachable_until_its_import_is_resumed_after_a_crash() {
    let mut cluster = start(1, &[]);
    // The room takes three blocks, and Ann's read position is in the second.
    let mut lines = conversation("big", "ann", 1200);
    lines[0]["read"] = (LONG_AGO + 699).into();
    for line in &mut lines[1..] {
        line["body"] = "x".repeat(2000).into();
    }
    lines[800]["mentions"] = json!(["ann"]);
    import_partly(&cluster.nodes[0], "big", &lines[..100]);

    // The node has no disk, so only the database knows of the import.
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    wait_archive_state(&cluster, "ok");
    let node = &cluster.nodes[0];
    assert_unreachable(node, "big");
    let shorter = import(&cluster, &json_lines(&lines[..50]));
    shorter.failed_with("an import of other lines is unfinished");
    wait_awaiting_import(node, &["big"]);
    for args in [&["archive", "--accept-loss"][..], &["archive"]] {
        let output = ringpost(node, args).succeeded().stdout;
        assert!(output.contains("unfinished in big;"), "{output}");
    }
    assert_unreachable(node, "big");

    import(&cluster, &json_lines(&lines)).succeeded();
    wait_awaiting_import(node, &[]);
    assert_eq!(
        list(node, "ann"),
        json!([["big", 500, 1, "rw", {}, "m1199"]])
    );
    let expected: Value = lines[1..].iter().map(|line| line["id"].clone()).collect();
    assert_eq!(ids(node, "rooms/big"), expected);
}

#[cfg(feature = "postgres")]
#[test]
fn an_import_survives_a_failed_write_a_failover_and_a_rollback() {
    let Some((mut cluster, database)) =
        ringpost_testkit::postgres::with_archive(Cluster::reserve(3))
    else {
        return;
    };
    let rooms = [1, 2].map(|index| cluster.user_of(index, "room"));
    let lines = |count| {
        json_lines(
            &rooms
                .each_ref()
                .map(|room| conversation(room, "ann", count))
                .concat(),
        )
    };
    import(&cluster, &lines(1)).succeeded();
    let mut session = database.session();
    session.run("ALTER TABLE ringpost_messages ADD CONSTRAINT fails CHECK (id <> 'm1')");
    import_with(&cluster, &lines(2), &["--timeout", "3s"]).failed_with("incomplete");

    // The reservation outlasts its owner.
    cluster.nodes[2].signal(Signal::Kill);
    cluster.wait_down("n3", 6 * TIMEOUT);
    assert_unreachable(&cluster.nodes[0], &rooms[1]);
    session.run("ALTER TABLE ringpost_messages DROP CONSTRAINT fails");
    import(&cluster, &lines(2)).succeeded();

    database.take_base_backup();
    import(&cluster, &lines(3)).succeeded();
    database.restore_base_backup();
    database.promote();
    database
        .session()
        .wait_for("SELECT count(*) FROM ringpost_messages", &["6"]);
    wait_archive_state(&cluster, "ok");
    for room in &rooms {
        assert_eq!(
            ids(&cluster.nodes[0], &format!("rooms/{room}")),
            json!(["m0", "m1", "m2"])
        );
    }
    import_with(&cluster, &lines(1), &["--replace"]).succeeded();
    database
        .session()
        .wait_for("SELECT count(*) FROM ringpost_messages", &["2"]);
}

#[test]
fn an_export_can_be_imported_and_selects_a_room_or_a_user() {
    let old = start(1, &["--passivate-after=300ms"]);
    fill(&old.nodes[0]);
    say(&old.nodes[0], "lobby", "ann", &["plain"]);
    let before = (lists(&old.nodes[0]), contents(&old.nodes[0]));
    let exported = export(&old, &[]);
    wait_passive(&old);
    assert_eq!(export(&old, &[]), exported);
    let ticket = export(&old, &["--room", "ticket"]);
    let (_, lines) = ticket.split_at(ticket.find('\n').expect("a line") + 1);
    assert!(lines.lines().count() == 7 && exported.ends_with(lines));
    let messages = |export: &str| -> Vec<String> {
        let lines = export
            .lines()
            .filter(|line| line.contains(r#""type":"message""#));
        lines.map(str::to_owned).collect()
    };
    for (user, all) in [("cy", &ticket), ("ann", &exported)] {
        assert_eq!(messages(&export(&old, &["--user", user])), messages(all));
    }

    let new = start(2, &[]);
    import(&new, &exported).succeeded();
    wait_passive(&new);
    assert_eq!(lists(&new.nodes[0]), before.0);
    assert_eq!(contents(&new.nodes[0]), before.1);
    assert_eq!(export(&new, &[]), exported);
}

#[cfg(feature = "postgres")]
#[test]
fn a_backup_moves_sqlite_to_postgres_and_fails_without_the_database() {
    let Some((new, database)) = ringpost_testkit::postgres::with_archive(Cluster::reserve(2))
    else {
        return;
    };
    let old = start(1, &[]);
    fill(&old.nodes[0]);
    let before = (lists(&old.nodes[0]), contents(&old.nodes[0]));
    restore(&new, &backup(&old)).succeeded();
    wait_passive(&new);
    assert_eq!((lists(&new.nodes[1]), contents(&new.nodes[1])), before);
    assert_eq!(export(&new, &[]), export(&old, &[]));
    let file = backup(&new);
    let intact = fs::read(&file).expect("the file exists");

    database.crash();
    let args = ["backup", "--timeout", "5s", "--to", text(&file)];
    ringpost(&new.nodes[0], &args).failed_with("the archive cannot be used");
    assert!(fs::read(&file).expect("the file exists") == intact);
    let args = [
        "backup",
        "--without-archive",
        "--replace",
        "--to",
        text(&file),
    ];
    ringpost(&new.nodes[0], &args).succeeded();
}

#[test]
fn an_import_skips_expired_messages_and_cannot_outrun_an_erasure() {
    let cluster = start(1, &["--archive-age=30d", "--passivate-after=300ms"]);
    let node = &cluster.nodes[0];
    let now = std::time::UNIX_EPOCH.elapsed().expect("the clock is set");
    let now_ms = ringpost_base::config::millis(now);
    let lines = json_lines(&[
        member_line("t", "ann"),
        message_line("t", "ann", "expired", LONG_AGO),
        message_line("t", "ann", "recent", now_ms - 1000),
        message_line("t", "eve", "future", now_ms + 50_000),
    ]);
    for _ in 0..2 {
        let output = import(&cluster, &lines).succeeded().stdout;
        assert!(
            output.contains("skipped 1 of those: older than"),
            "{output}"
        );
        assert_eq!(ids(node, "rooms/t"), json!(["recent", "future"]));
    }
    wait_passive(&cluster);
    call(node, "DELETE", "users/eve", &Value::Null);
    assert_eq!(ids(node, "rooms/t"), json!(["recent"]));
}
