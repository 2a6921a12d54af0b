//! The inspection commands, run against a node that was not involved in the activity they report.

use std::process::{Command, Stdio};

use ringpost_testkit::node::{self, built_binary};
use ringpost_testkit::process::{first_line, lines};
use ringpost_testkit::{
    Client, Cluster, Handshake, KillOnDrop, Node, Signal, TIMEOUT, http, wait_until,
};
use serde_json::{Value, json};

/// A running `ringpost tail --json` process.
struct Tail {
    _process: KillOnDrop,
    lines: Box<dyn Iterator<Item = String>>,
    seen: Vec<Value>,
}

impl Tail {
    fn open(node: &Node, args: &[&str]) -> Self {
        let mut command = Command::new(built_binary());
        command
            .args(["tail", "--json", "--node", &node.admin.to_string()])
            .args(args);
        let started = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut process = KillOnDrop(started.expect("the binary starts"));
        let banner = first_line(process.0.stderr.take().expect("a pipe"));
        assert!(banner.contains("following"), "{banner}");
        Self {
            lines: Box::new(lines(process.0.stdout.take().expect("a pipe"))),
            _process: process,
            seen: Vec::new(),
        }
    }

    /// Waits for an event that contains `fields`. Events from different nodes can arrive in any
    /// order.
    #[track_caller]
    fn expect(&mut self, fields: &Value) {
        while !self
            .seen
            .iter()
            .any(|activity| has_fields(activity, fields))
        {
            let line = self.lines.next();
            let line = line.unwrap_or_else(|| panic!("no {fields} in {:#?}", self.seen));
            self.seen.push(serde_json::from_str(&line).expect("JSON"));
        }
    }
}

fn has_fields(object: &Value, fields: &Value) -> bool {
    let mut fields = fields.as_object().expect("fields").iter();
    fields.all(|(name, value)| object[name] == *value)
}

#[track_caller]
fn ringpost(node: &Node, args: &[&str]) -> String {
    let (output, succeeded) = node::run(&[args, &["--node", &node.admin.to_string()]].concat());
    assert!(succeeded, "{args:?}");
    output
}

#[track_caller]
fn assert_contains_all(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "no {word:?} in\n{text}");
    }
}

fn send(client: &mut Client, to: &Value, id: &str) -> Value {
    client.request(&json!({"type": "send", "id": id, "to": to, "body": "private"}))
}

#[test]
fn tail_traces_a_users_messages_end_to_end_and_reports_gaps() {
    let mut cluster = Cluster::of(3, &["--max-inbox-messages", "1"]);
    let alice = cluster.user_of(0, "alice");
    let bob = cluster.user_of(1, "bob");
    let mut tail = Tail::open(&cluster.nodes[2], &["--user", &bob]);
    let mut with_bodies = Tail::open(&cluster.nodes[2], &["--user", &alice, "--bodies"]);
    let (mut alice_client, _) = Client::welcomed(&cluster.nodes[0].url(&alice));
    let to = json!({"user": bob});
    send(&mut alice_client, &json!({"user": "carol"}), "other");
    for id in ["m1", "m2", "other"] {
        send(&mut alice_client, &to, id);
    }
    alice_client.deliver(&bob, "typing", "1");
    let (mut bob_client, welcome) = Client::welcomed(&cluster.nodes[1].url(&bob));
    let message = bob_client.expect("message");
    let epoch = message["epoch"].as_str().unwrap();
    let offset = &message["offset"];
    bob_client
        .send_json(&json!({"type": "ack", "stream": "inbox", "epoch": epoch, "offset": offset}));
    bob_client.close();
    let position = format!("{epoch}:{offset}");
    for fields in [
        json!({"event": "accepted", "node": "n1", "id": "m1", "from": alice, "to": to}),
        json!({"event": "rejected", "id": "m2", "code": "inbox_full"}),
        json!({"event": "rejected", "id": "other", "code": "id_reused"}),
        json!({"event": "sent", "id": "typing"}),
        json!({"event": "rejected", "id": "typing", "code": "offline"}),
        json!({"event": "connected", "node": "n2", "session": welcome["session"]}),
        json!({"event": "delivered", "node": "n2", "id": "m1", "position": position}),
        json!({"event": "acknowledged", "user": bob, "position": position}),
        json!({"event": "closed", "close_code": 1000}),
    ] {
        tail.expect(&fields);
    }
    let all = json!(tail.seen).to_string();
    assert!(!all.contains("private") && !all.contains("carol"), "{all}");
    with_bodies.expect(&json!({"event": "delivered", "user": bob, "body": "\"private\""}));
    assert_eq!(
        cluster.nodes[0].metric("ringpost_rejections_total{code=\"id_reused\"}"),
        1
    );

    cluster.nodes[0].signal(Signal::Kill);
    tail.expect(&json!({"event": "gap", "node": "n1"}));
    cluster.wait_down("n1", TIMEOUT);
    assert_contains_all(
        &ringpost(&cluster.nodes[2], &["user", &bob]),
        &["no response from n1"],
    );
}

#[test]
fn user_command_explains_why_a_message_was_not_delivered() {
    let cluster = Cluster::of(3, &["--max-inbox-messages", "1"]);
    let alice = cluster.user_of(0, "alice");
    let bob = cluster.user_of(1, "bob");
    let node = &cluster.nodes[2];
    node.call_admin("PUT", &format!("/v1/rooms/ticket/members/{bob}"), "{}");
    let handshake = Handshake::to(&cluster.nodes[1].url(&bob)).header("User-Agent", "Phone/7");
    let mut bob_client = handshake.connect_following();
    bob_client.request(&json!({"type": "join", "id": "j", "room": "lobby"}));
    assert_contains_all(
        &ringpost(node, &["user", &bob]),
        &["online", "127.", "Phone/7", "ringpost", "lobby", "ticket"],
    );

    node.call_admin("DELETE", &format!("/v1/users/{bob}/sessions"), "");
    bob_client.read_to_close(TIMEOUT);
    drop(bob_client);
    let (mut alice_client, _) = Client::welcomed(&cluster.nodes[0].url(&alice));
    for id in ["m1", "m2", "m3"] {
        send(&mut alice_client, &json!({"user": bob}), id);
    }
    let mut output = String::new();
    wait_until(TIMEOUT, "the close is shown", || {
        output = ringpost(node, &["user", &bob]);
        output.contains("offline") && output.contains("code=4510 - disconnected by a backend")
    });
    assert_contains_all(&output, &["1 waiting", "id=m3", "count=2 code=inbox_full"]);
    assert!(!ringpost(node, &["user", &bob, "--json"]).contains("private"));

    node.call_admin("DELETE", &format!("/v1/users/{bob}"), "");
    assert_contains_all(&ringpost(node, &["user", &bob]), &["disconnects: none"]);
}

#[test]
fn rooms_from_all_nodes_are_listed_once_busiest_first() {
    let mut cluster = Cluster::of(3, &[]);
    let rooms = [0, 1, 2].map(|index| cluster.user_of(index, "chat"));
    let node = &cluster.nodes[0];
    let mut tail = Tail::open(node, &["--room", &rooms[1]]);
    let (mut bob, _) = Client::welcomed(&node.url("bob"));
    for room in [&rooms[1], "empty"] {
        bob.request(&json!({"type": "join", "id": "j", "room": room}));
    }
    node.call_admin("PUT", "/v1/rooms/ticket/members/carol", "{}");
    for (room, count) in rooms.iter().zip([1, 3, 2]) {
        node.post_numbered(&json!({"room": room}), 0..count);
    }
    tail.expect(&json!({"event": "delivered", "user": "bob"}));
    let names = |list: &Value| -> Value {
        let rooms = list["rooms"].as_array().unwrap().iter();
        rooms.map(|room| room["room"].clone()).collect()
    };
    wait_until(TIMEOUT, "all rooms are listed", || {
        names(&node.get_admin("/v1/rooms").json())
            == json!([rooms[1], rooms[2], rooms[0], "empty", "ticket"])
    });
    let output = ringpost(node, &["rooms", "--prefix", "chat", "--limit", "2"]);
    assert_contains_all(&output, &[&rooms[1], "2 of 3 rooms"]);
    assert_contains_all(
        &ringpost(node, &["room", &rooms[1]]),
        &["n2", "3 stored, 3 in the last minute", "bob"],
    );
    assert_contains_all(&ringpost(node, &["room", "ticket"]), &["carol"]);

    cluster.nodes[1].signal(Signal::Kill);
    let list = cluster.nodes[0].get_admin("/v1/rooms").json();
    assert_eq!(list["missing"], json!(["n2"]), "{list}");
}

#[test]
fn config_hides_secrets_and_the_log_filter_changes_on_all_nodes_at_runtime() {
    let cluster = Cluster::reserve(2);
    let file = cluster.directory.join("signing");
    std::fs::write(&file, "hunter2+0123456789abcdef").unwrap();
    let url = "http://127.0.0.1:1/hunter2?key=hunter2";
    let file = file.to_str().unwrap();
    let cluster = cluster
        .with(&["--webhook-url", url, "--webhook-secret-file", file])
        .started();
    let [node, other] = [&cluster.nodes[0], &cluster.nodes[1]];
    let config = node.get_admin("/v1/config").json();
    assert!(!config.to_string().contains("hunter2"), "{config}");
    assert!(
        has_fields(&config["settings"], &json!({"id": "n1", "weight": 1})),
        "{config}"
    );
    assert!(
        has_fields(
            &config["others"]["n2"],
            &json!({"id": "n2", "weight": null})
        ),
        "{config}"
    );
    assert_contains_all(
        &ringpost(node, &["config"]),
        &["webhook_url", "http://127.0.0.1:1/…"],
    );

    let set = |filter| {
        let body = json!({"filter": filter}).to_string();
        http::call(node.admin, ("PUT", "/v1/log-filter"), &[], body.as_bytes())
            .unwrap()
            .status
    };
    let (mut alice, _) = Client::welcomed(&other.url(&cluster.user_of(1, "alice")));
    assert_eq!(
        [set("info"), set("ringpost=loud"), set("debgu")],
        [200, 400, 400]
    );
    alice.deliver("nobody", "unlogged", "1");
    assert_eq!(set("ringpost::rejections=debug"), 200);
    alice.deliver("nobody", "named-in-the-log", "1");
    assert!(!other.wait_for_log("named-in-the-log").contains("unlogged"));
    assert_eq!(set(""), 200);
    assert_eq!(node.get_admin("/v1/config").json(), config);
}
