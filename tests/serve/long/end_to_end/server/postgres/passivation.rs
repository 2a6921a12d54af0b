//! Passive conversations in PostgreSQL: behind a pooler, across a failover, and as the only copy.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use ringpost_testkit::node::run;
use ringpost_testkit::postgres::{
    Postgres, wait_archive_state, wait_archived, with_archive, with_url,
};
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, http, wait_until, within};
use serde_json::{Value, json};

use super::connect;

/// Enough rooms for every node to own some.
const ROOMS: u64 = 8;
const EAGER: &str = "--passivate-after=300ms";

/// Creates a conversation in which `bob` has `count` unread messages from `ann`.
fn create(node: &Node, room: &str, count: u64) {
    for (user, options) in [("ann", "{}"), ("bob", r#"{"permissions":"r"}"#)] {
        node.call_admin("PUT", &format!("/v1/rooms/{room}/members/{user}"), options);
    }
    let title = json!({"title": format!("Title of {room}")});
    node.call_admin(
        "PATCH",
        &format!("/v1/rooms/{room}/data"),
        &title.to_string(),
    );
    node.post_numbered(&json!({"room": room}), 0..count);
}

fn create_all(node: &Node) {
    for number in 0..ROOMS {
        create(node, &format!("t{number}"), number + 1);
    }
}

#[track_caller]
fn wait_passive(cluster: &Cluster) {
    wait_until(6 * TIMEOUT, "all conversations are passive", || {
        let mut nodes = cluster.running();
        nodes.all(|node| node.metric("ringpost_conversations_active") == 0)
    });
}

/// Returns what a backend can see of `bob`'s conversations, or `None` while any is unavailable.
fn observe(node: &Node) -> Option<Value> {
    let get = |target: &str| {
        let response = node.get_admin(target);
        (response.status == 200).then(|| response.json())
    };
    let is_complete = |list: &Value| {
        list["partial"] != true && list["unavailable"].as_array().is_none_or(Vec::is_empty)
    };
    let list = get("/v1/users/bob/rooms").filter(is_complete)?;
    let mut rooms = Vec::new();
    for listed in list["rooms"].as_array()? {
        let name = listed["room"].as_str()?;
        rooms.push(json!({
            "room": name,
            "unread": listed["unread"],
            "data": listed["data"],
            "last": listed["last"]["body"],
            "members": get(&format!("/v1/rooms/{name}/members"))?["members"],
            "messages": get(&format!("/v1/rooms/{name}/messages"))?["messages"],
        }));
    }
    let mut all = rooms.into();
    remove_epochs(&mut all);
    Some(all)
}

/// Offsets survive the loss of a cluster, but the new one has its own epochs.
fn remove_epochs(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_epochs),
        Value::Object(fields) => {
            fields.remove("epoch");
            fields.values_mut().for_each(remove_epochs);
        }
        _ => {}
    }
}

/// Returns the first complete result of [`observe`].
#[track_caller]
fn wait_observed(node: &Node) -> Value {
    let mut found = None;
    within(6 * TIMEOUT, || {
        found = observe(node);
        found.is_some()
    });
    found.expect("the conversations are available")
}

/// Returns the result of [`observe`], after checking that it is not vacuous.
#[track_caller]
fn baseline(node: &Node, rooms: u64) -> Value {
    let all = wait_observed(node);
    assert_eq!(all.as_array().map(Vec::len), rooms.try_into().ok(), "{all}");
    for room in all.as_array().expect("a list") {
        let count = room["messages"].as_array().map(Vec::len);
        assert_eq!(room["unread"], json!(count), "{room}");
        assert!(room["data"]["title"].is_string(), "{room}");
        assert!(room["members"].to_string().contains("bob"), "{room}");
    }
    all
}

#[track_caller]
fn wait_equal(node: &Node, expected: &Value) {
    let mut found = None;
    within(6 * TIMEOUT, || {
        found = observe(node);
        found.as_ref() == Some(expected)
    });
    assert_eq!(found.as_ref(), Some(expected));
}

#[test]
fn conversations_are_passivated_and_activated_through_a_pooler() {
    let cluster = Cluster::reserve(2).with(&["--archive", EAGER]);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.start();
    let Some((_pooler, url)) = database.pooler() else {
        return;
    };
    let cluster = with_url(cluster, &format!("{url}?sslmode=disable")).started();
    wait_archive_state(&cluster, "ok");
    let node = &cluster.nodes[0];
    create_all(node);
    let before = baseline(node, ROOMS);
    wait_passive(&cluster);
    assert_eq!(wait_observed(&cluster.nodes[1]), before);

    let mut sql = database.session();
    let members = "SELECT member, permissions FROM ringpost_members WHERE room = 't1' ORDER BY 1";
    assert_eq!(sql.run(members), ["ann|rw", "bob|r"]);
    let title = "SELECT data::json ->> 'title' FROM ringpost_rooms WHERE room = 't1'";
    assert_eq!(sql.run(title), ["Title of t1"]);

    let mut bob = connect(&cluster, "bob");
    wait_passive(&cluster);
    node.post_numbered(&json!({"room": "t1"}), 50..51);
    bob.expect_messages(&["50"]);
    for node in &cluster.nodes {
        assert_eq!(node.metric("ringpost_postgres_errors_total"), 0);
    }
}

#[test]
fn passive_conversations_and_removals_survive_a_failover_to_a_lagging_standby() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(3).with(&[EAGER])) else {
        return;
    };
    let node = &cluster.nodes[0];
    create_all(node);
    node.call_admin("PUT", "/v1/rooms/t0/members/eve", "{}");
    wait_passive(&cluster);
    database.take_base_backup();

    node.call_admin("DELETE", "/v1/rooms/t0/members/eve", "");
    node.post_numbered(&json!({"room": "t1"}), 10..13);
    create(node, "new", 2);
    let before = baseline(node, ROOMS + 1);
    wait_passive(&cluster);
    database.restore_base_backup();
    assert_eq!(node.get_admin("/v1/rooms/t0/members").status, 503);

    database.promote();
    wait_until(6 * TIMEOUT, "the room is available", || {
        let members = node.get_admin("/v1/rooms/t0/members");
        assert!(!members.text().contains("\"eve\""), "{}", members.text());
        members.status == 200
    });
    wait_equal(node, &before);
}

#[test]
fn a_new_cluster_serves_every_conversation_after_all_nodes_and_disks_are_lost() {
    // Rooms stay active unless a member has more than four, so both kinds are lost.
    let cluster = Cluster::reserve(3).with_disks("auto");
    let Some((mut cluster, database)) = with_archive(cluster.with(&["--max-rooms-per-user=4"]))
    else {
        return;
    };
    create_all(&cluster.nodes[0]);
    // Reading a room would cancel a passivation that has only been requested.
    let mut sql = database.session();
    sql.wait_for("SELECT count(checkpoint) > 0 FROM ringpost_rooms", &["t"]);
    let before = baseline(&cluster.nodes[0], ROOMS);
    // Those reads may have displaced all other rooms, and only a change deletes a checkpoint.
    wait_until(6 * TIMEOUT, "only some rooms have a checkpoint", || {
        for title in ["Changed", "Title of t7"] {
            let patch = json!({"title": title}).to_string();
            cluster.nodes[0].call_admin("PATCH", "/v1/rooms/t7/data", &patch);
        }
        wait_archived(&cluster);
        sql.run("SELECT count(DISTINCT checkpoint IS NULL) FROM ringpost_rooms") == ["2"]
    });
    cluster.signal(&cluster.all(), Signal::Kill);
    for index in cluster.all() {
        fs::remove_dir_all(cluster.data_dir(index)).expect("the directory exists");
    }

    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    wait_archive_state(&cluster, "other_cluster");
    assert_eq!(node.get_admin("/v1/rooms/t0/members").status, 503);
    let url = format!("http://{}", node.admin);
    assert!(run(&["bootstrap", "--from-archive", "--node", &url]).1);
    for node in &cluster.nodes {
        wait_equal(node, &before);
    }
    node.post_numbered(&json!({"room": "t0"}), 1..2);
    let list = node.call_admin("GET", "/v1/users/bob/rooms", "");
    let first = &list["rooms"][0];
    assert_eq!(json!([first["room"], first["unread"]]), json!(["t0", 2]));
}

#[test]
fn erasing_a_user_takes_effect_during_an_outage_but_succeeds_only_afterward() {
    let cluster = Cluster::reserve(2).with(&["--request-timeout=3s"]);
    let Some((cluster, database)) = with_archive(cluster) else {
        return;
    };
    let node = &cluster.nodes[0];
    create(node, "t0", 2);
    wait_archived(&cluster);
    let room = |part: &str| node.get_admin(&format!("/v1/rooms/t0/{part}")).text();
    let list = || node.get_admin("/v1/users/bob/rooms").json();
    assert!(room("members").contains("\"ann\""));
    assert_eq!(list()["rooms"][0]["unread"], 2);

    database.crash();
    let erase = || {
        let response = http::call(node.admin, ("DELETE", "/v1/users/ann"), &[], b"");
        response.expect("the node responds").status
    };
    assert_eq!(erase(), 503);
    let members = room("members");
    assert!(
        members.contains("\"bob\"") && !members.contains("\"ann\""),
        "{members}"
    );
    assert_eq!(list()["rooms"][0]["unread"], 0);

    database.start();
    wait_until(6 * TIMEOUT, "the erasure succeeds", || erase() == 200);
    assert!(!room("messages").contains("\"ann\""));
}

#[test]
fn a_centrifugo_login_retries_a_failed_activation_and_recovers_the_missed_message() {
    let cluster = Cluster::reserve(1).with(&[EAGER, "--request-timeout=60s"]);
    let Some((cluster, database)) = with_archive(cluster) else {
        return;
    };
    let node = &cluster.nodes[0];
    create(node, "t0", 1);
    let mut position = Value::Null;
    wait_until(TIMEOUT, "the room is listed", || {
        position = node.get_admin("/v1/users/bob/rooms").json()["rooms"][0]["top"].take();
        position.is_object()
    });
    position["recover"] = true.into();
    let missed = json!({"from": "ann", "to": {"room": "t0"}, "id": "m", "body": "missed"});
    node.call_admin("POST", "/v1/send", &missed.to_string());
    let mut sql = database.session();
    sql.wait_for("SELECT count(checkpoint) FROM ringpost_rooms", &["1"]);
    wait_passive(&cluster);

    // Activations read this table, but lists do not.
    sql.run("BEGIN; LOCK TABLE ringpost_rooms");
    let url = format!("ws://{}/connection/websocket?user=bob", node.listen);
    let mut bob = Client::connect(&url).expect("the handshake succeeds");
    bob.send_json(&json!({"id": 1, "connect": {"subs": {"t0": position}}}));
    let reply = bob.text(3 * TIMEOUT).expect("a reply");
    assert!(!reply.contains("\"t0\""), "{reply}");
    wait_until(3 * TIMEOUT, "the activation has failed", || {
        node.metric("ringpost_activations_failed_total") > 0
    });
    sql.run("COMMIT");

    let mut pushes = String::new();
    while !pushes.contains("missed") {
        let text = bob.text(3 * TIMEOUT);
        pushes += &text.unwrap_or_else(|| panic!("the room was not recovered: {pushes}"));
    }
    assert!(pushes.contains("\"subscribe\""), "{pushes}");
}

#[test]
fn a_session_gets_the_messages_it_missed_even_if_its_lookup_fails_at_first() {
    // The client does not answer pings until the end.
    let cluster = Cluster::reserve(3).with(&[EAGER, "--heartbeat-interval=10m"]);
    let Some((mut cluster, database)) = with_archive(cluster) else {
        return;
    };
    create(&cluster.nodes[0], "t0", 1);
    wait_passive(&cluster);
    let mut bob = connect(&cluster, "bob");
    let paused = cluster.owner("bob");
    cluster.nodes[paused].signal(Signal::Stop);
    cluster.wait_down(&cluster.nodes[paused].id.clone(), 3 * TIMEOUT);

    // The room is activated and passivated again while the session's node is paused.
    let others = [1, 2].map(|step| &cluster.nodes[(paused + step) % 3]);
    let missed = json!({"from": "ann", "to": {"room": "t0"}, "id": "m", "body": "missed"});
    wait_until(6 * TIMEOUT, "the message is accepted", || {
        let body = missed.to_string();
        let response = http::call(others[0].admin, ("POST", "/v1/send"), &[], body.as_bytes());
        response.is_ok_and(|response| response.status == 200)
    });
    let mut sql = database.session();
    sql.wait_for("SELECT count(*) FROM ringpost_messages", &["2"]);
    sql.wait_for("SELECT count(checkpoint) FROM ringpost_rooms", &["1"]);
    wait_until(6 * TIMEOUT, "the room is passive", || {
        let is_passive = |node: &&Node| node.metric("ringpost_conversations_active") == 0;
        others.iter().all(is_passive)
    });

    sql.run("BEGIN; LOCK TABLE ringpost_members");
    cluster.nodes[paused].signal(Signal::Continue);
    // Each change of owner starts a new lookup, so only later failures show that it is retried.
    cluster.wait_settled(6 * TIMEOUT);
    let failures = || cluster.nodes[paused].metric("ringpost_archive_reads_failed_total");
    let before = failures();
    wait_until(6 * TIMEOUT, "the lookup has failed twice", || {
        failures() >= before + 2
    });
    sql.run("COMMIT");
    let message = bob.find(6 * TIMEOUT, |message| message["body"] == "missed");
    assert!(message.is_some(), "the message was not delivered");
}

fn members_status(node: &Node, room: &str) -> u16 {
    node.get_admin(&format!("/v1/rooms/{room}/members")).status
}

#[test]
fn a_dump_and_restore_under_load_lose_nothing() {
    let cluster = Cluster::reserve(3).with(&[EAGER, "--request-timeout=4s"]);
    let Some((cluster, database)) = with_archive(cluster) else {
        return;
    };
    let node = &cluster.nodes[0];
    create_all(node);
    let before = baseline(node, ROOMS);
    wait_passive(&cluster);

    let sent = AtomicU64::new(0);
    let send_more = || {
        let target = sent.load(Ordering::Relaxed) + 20;
        wait_until(6 * TIMEOUT, "messages are accepted", || {
            sent.load(Ordering::Relaxed) >= target
        });
    };
    let mut sql = database.session();
    let restore = |section: &str| {
        database.run(&format!(
            "pg_restore --exit-on-error --section={section} -d {} dump",
            database.url()
        ));
    };
    let upgrade = || {
        send_more();
        database.run(&format!(
            "pg_dump --format=custom --file=dump {}",
            database.url()
        ));
        send_more();
        sql.run(
            "SET client_min_messages = error; DROP SCHEMA public CASCADE; CREATE SCHEMA public",
        );
        for node in &cluster.nodes {
            node.wait_for_log("it lacks this cluster's tables");
        }
        for section in ["pre-data", "data"] {
            restore(section);
            send_more();
            assert_eq!(members_status(node, "t0"), 503, "after {section}");
            wait_archive_state(&cluster, "unavailable");
        }
        restore("post-data");
    };
    thread::scope(|scope| {
        let upgrade = scope.spawn(upgrade);
        while !upgrade.is_finished() {
            let number = sent.load(Ordering::Relaxed);
            node.post_numbered(
                &json!({"room": format!("busy{}", number % 10)}),
                number..number + 1,
            );
            sent.fetch_add(1, Ordering::Relaxed);
        }
    });

    let busy = "SELECT count(*) FROM ringpost_messages WHERE stream LIKE 'room:busy%'";
    sql.wait_for(busy, &[&sent.into_inner().to_string()]);
    assert_eq!(wait_observed(node), before);
    wait_archive_state(&cluster, "ok");
}

#[test]
fn a_missing_conversation_is_unreachable_until_it_returns_or_is_given_up() {
    let cluster = Cluster::reserve(2).with(&[EAGER, "--request-timeout=4s"]);
    let Some((cluster, database)) = with_archive(cluster) else {
        return;
    };
    let node = &cluster.nodes[0];
    create_all(node);
    wait_passive(&cluster);
    let mut sql = database.session();
    sql.run(
        "CREATE TEMP TABLE kept AS SELECT * FROM ringpost_rows WHERE room = 't0';
        DELETE FROM ringpost_rows WHERE room IN ('t0', 't1', 't2');
        DELETE FROM ringpost_rooms WHERE room IN ('t1', 't2');
        DELETE FROM ringpost_members WHERE room IN ('t1', 't2') OR (room, member) = ('t3', 'ann')",
    );
    thread::scope(|scope| {
        for room in ["t0", "t1", "t3"] {
            scope.spawn(move || assert_eq!(members_status(node, room), 503, "{room}"));
        }
    });
    sql.run("INSERT INTO ringpost_rows TABLE kept");

    let url = format!("http://{}", node.admin);
    let (output, is_ok) = run(&["archive", "--accept-loss", "--node", &url]);
    let is_listed = output.contains("gave up 3 conversations")
        && output.ends_with("\ngave up   t1\ngave up   t3\n");
    assert!(is_ok && is_listed, "{output}");
    let counts = ["t0", "t1", "t2", "t3"].map(|room| {
        let page = node.call_admin("GET", &format!("/v1/rooms/{room}/members"), "");
        page["members"].as_array().map(Vec::len)
    });
    assert_eq!(counts, [2, 0, 0, 1].map(Some));

    wait_passive(&cluster);
    sql.run("DROP TABLE ringpost_members");
    wait_archive_state(&cluster, "unavailable");
    let (output, is_ok) = run(&["archive", "--accept-loss", "--node", &url]);
    assert!(is_ok && output.contains("\ncreated   1 "), "{output}");
    wait_until(TIMEOUT, "a room is usable", || {
        members_status(node, "t5") == 200
    });
}

#[test]
fn a_locked_row_delays_only_its_room_and_writers_share_their_lock() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    let node = &cluster.nodes[0];
    create_all(node);
    wait_archived(&cluster);
    let (mut sql, mut other) = (database.session(), database.session());
    other.run("BEGIN; SELECT ringpost_lock(true); SELECT FROM ringpost_rooms WHERE room = 't0' FOR UPDATE");
    let renamed = "SELECT count(*) FROM ringpost_rooms WHERE data LIKE '%new%'";
    for number in 0..ROOMS {
        node.call_admin(
            "PATCH",
            &format!("/v1/rooms/t{number}/data"),
            r#"{"title":"new"}"#,
        );
    }
    sql.wait_for(renamed, &[&(ROOMS - 1).to_string()]);
    node.wait_for_log("another session has locked a row");
    other.run("COMMIT");
    sql.wait_for(renamed, &[&ROOMS.to_string()]);
}
