//! Passivation and activation, with the archive in SQLite.

use std::fs;
use std::time::{Duration, Instant};

use ringpost_testkit::answers::{self, Database};
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, holds_for, scaled, wait_until};
use serde_json::{Value, json};

const ARCHIVE: [&str; 3] = ["--archive", "--passivate-after", "300ms"];

fn start_with_archive() -> Cluster {
    let cluster = Cluster::reserve(1).with_disks("always");
    cluster.with(&ARCHIVE).started()
}

#[track_caller]
fn call(node: &Node, method: &str, target: &str, body: &Value) -> Value {
    node.call_admin(method, &format!("/v1/{target}"), &body.to_string())
}

#[track_caller]
fn get(node: &Node, target: &str) -> Value {
    node.call_admin("GET", &format!("/v1/{target}"), "")
}

#[track_caller]
fn delete(node: &Node, target: &str) {
    node.call_admin("DELETE", &format!("/v1/{target}"), "");
}

/// Sends a message or a change, and returns its receipt.
#[track_caller]
fn post(node: &Node, room: &str, from: &str, mut request: Value) -> Value {
    request["from"] = from.into();
    request["to"] = json!({"room": room});
    let receipt = call(node, "POST", "send", &request);
    assert_eq!(receipt["status"], "accepted", "{receipt}");
    receipt
}

#[track_caller]
fn say(node: &Node, room: &str, from: &str, text: &str) -> Value {
    post(node, room, from, json!({"id": text, "body": text}))
}

/// Creates a conversation between ann and bob, with a title and three messages.
fn open_ticket(node: &Node, room: &str) {
    let patch = |part, body| call(node, "PATCH", &format!("rooms/{room}/{part}"), &body);
    patch("members", json!({"add": ["ann", "bob"]}));
    patch("data", json!({"title": room}));
    say(node, room, "ann", "question");
    say(node, room, "bob", "answer");
    say(node, room, "bob", "more");
}

fn total(cluster: &Cluster, metric: &str) -> u64 {
    cluster.running().map(|node| node.metric(metric)).sum()
}

#[track_caller]
fn wait_passive(cluster: &Cluster) {
    wait_until(scaled(TIMEOUT), "no conversation is active", || {
        total(cluster, "ringpost_conversations_active") == 0
    });
}

/// Returns one field of each entry of a list.
fn pluck(list: &Value, field: &str) -> Value {
    let entries = list.as_array().expect("a list").iter();
    entries.map(|entry| entry[field].clone()).collect()
}

/// Removes what a client must expect to change. Positions are given in the newest epoch, and `top`
/// follows the other streams of the partition.
fn stable(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            fields.retain(|name, _| name != "epoch" && name != "top");
            fields
                .values_mut()
                .for_each(|one| *one = stable(one.take()));
        }
        Value::Array(all) => all.iter_mut().for_each(|one| *one = stable(one.take())),
        _ => {}
    }
    value
}

/// Returns the room lists of ann and bob.
fn lists(node: &Node) -> Value {
    let list = |user| stable(get(node, &format!("users/{user}/rooms")));
    json!([list("ann"), list("bob")])
}

/// Returns a room's messages, members and data. This activates it.
fn content(node: &Node, room: &str) -> Value {
    let part = |name| stable(get(node, &format!("rooms/{room}/{name}")));
    json!([part("messages"), part("members"), part("data")])
}

fn bodies(node: &Node, room: &str) -> Value {
    let page = get(node, &format!("rooms/{room}/messages"));
    pluck(&page["messages"], "body")
}

fn members(node: &Node, room: &str) -> Value {
    let page = get(node, &format!("rooms/{room}/members"));
    pluck(&page["members"], "user")
}

fn connect(node: &Node, user: &str) -> Client {
    Client::welcomed(&node.url(user)).0
}

/// Returns the next message with this ID.
#[track_caller]
fn receive(client: &mut Client, id: &str) -> Value {
    let is_wanted = |frame: &Value| frame["type"] == "message" && frame["id"] == id;
    let message = client.find(scaled(TIMEOUT), is_wanted);
    message.unwrap_or_else(|| panic!("{id} did not arrive"))
}

#[test]
fn clients_see_no_difference_and_lists_activate_nothing() {
    let cluster = start_with_archive();
    let node = &cluster.nodes[0];
    for room in ["a", "b"] {
        open_ticket(node, room);
    }
    let edit = json!({"type": "edit", "id": "e", "target": "answer", "body": "edited"});
    post(node, "a", "bob", edit);
    let react = json!({"type": "react", "id": "r", "author": "bob", "target": "more", "name": "+"});
    post(node, "a", "ann", react);
    let before = (content(node, "a"), lists(node));
    assert_eq!(before.1[0]["unread"], 4);

    // A room leaves the indexes shortly after its passivation. Until then, a list activates it,
    // so each attempt waits longer than the last.
    let (mut activations, mut backoff) = (0, Duration::from_millis(50));
    wait_until(scaled(TIMEOUT), "the lists activate nothing", || {
        activations = node.metric("ringpost_activations_total");
        wait_passive(&cluster);
        backoff *= 2;
        holds_for(backoff, "the rooms stay passive", || {
            node.metric("ringpost_conversations_active") == 0
        });
        assert_eq!(lists(node), before.1);
        node.metric("ringpost_activations_total") == activations
    });
    assert_eq!(node.metric("ringpost_conversations_passive"), 2);
    let list = connect(node, "ann").request(&json!({"type": "rooms", "id": "q"}));
    assert_eq!(pluck(&list["rooms"], "room"), json!(["b", "a"]));
    assert_eq!(node.metric("ringpost_activations_total"), activations);

    assert_eq!((content(node, "a"), lists(node)), before);
    assert!(node.metric("ringpost_activations_total") > activations);
    wait_passive(&cluster);
    assert_eq!(say(node, "a", "bob", "more")["duplicate"], true);
    say(node, "a", "bob", "later");
    let expected = json!(["question", "edited", "more", "later"]);
    assert_eq!(bodies(node, "a"), expected);
    assert_eq!(lists(node)[0]["unread"], 5);
    assert_eq!(node.metric("ringpost_postgres_errors_total"), 0);
}

#[test]
fn online_members_receive_the_write_that_activates_their_room() {
    let cluster = start_with_archive();
    let node = &cluster.nodes[0];
    let mut ann = connect(node, "ann");
    open_ticket(node, "r");
    receive(&mut ann, "more");
    wait_passive(&cluster);
    let mut bob = connect(node, "bob");
    say(node, "r", "shop", "stored");
    receive(&mut ann, "stored");
    let last = receive(&mut bob, "stored");

    // A transient message waits only a second for new sessions to listen.
    let prompt = (0..20).find_map(|attempt| {
        wait_passive(&cluster);
        let late = connect(node, "bob");
        let (id, start) = (format!("typing{attempt}"), Instant::now());
        ann.send_json(&json!({"type": "send", "id": id, "to": {"room": "r"}, "qos": 0, "body": 1}));
        receive(&mut bob, &id);
        (start.elapsed() < Duration::from_secs(1)).then_some((late, id))
    });
    let (mut late, id) = prompt.expect("an activation takes less than a second");
    receive(&mut late, &id);

    wait_passive(&cluster);
    let since = json!({"epoch": last["epoch"], "offset": last["offset"]});
    let joined = late.request(&json!({"type": "join", "id": "j", "room": "r", "since": since}));
    assert_eq!(joined["recovered"], true, "{joined}");
}

#[test]
fn a_stranger_gets_the_same_answers_from_a_passive_room_without_activating_it() {
    let cluster = start_with_archive();
    let node = &cluster.nodes[0];
    open_ticket(node, "t");
    let last = get(node, "rooms/t/messages")["top"].take();
    let requests = [
        json!({"type": "members"}),
        json!({"type": "read", "epoch": last["epoch"], "offset": last["offset"]}),
        json!({"type": "prefs", "alerts": "none"}),
    ];
    let errors = |user: &str| {
        let mut client = connect(node, user);
        requests.clone().map(|mut request| {
            (request["id"], request["room"]) = (request["type"].clone(), "t".into());
            client.request(&request)["error"]["code"].clone()
        })
    };
    wait_passive(&cluster);
    let activations = total(&cluster, "ringpost_activations_total");
    let while_passive = errors("eve");
    let mut eve = connect(node, "eve");
    let prefs = |id| json!({"type": "prefs", "room": "t", "id": id, "alerts": "none"}).to_string();
    eve.send_texts(&["1", "2"].map(prefs));
    eve.reply_to("2", scaled(TIMEOUT));
    assert!(
        while_passive.iter().all(Value::is_string),
        "{while_passive:?}"
    );
    assert_eq!(total(&cluster, "ringpost_activations_total"), activations);

    assert_eq!(errors("bob"), [Value::Null, Value::Null, Value::Null]);
    assert_eq!(errors("eve"), while_passive);
}

#[test]
fn removals_reach_passive_rooms_and_are_never_undone() {
    let cluster = start_with_archive();
    let node = &cluster.nodes[0];
    for room in ["left", "erased", "spammed"] {
        open_ticket(node, room);
    }
    call(node, "PUT", "rooms/spammed/members/eve", &json!({}));
    say(node, "spammed", "eve", "cheap watches");
    wait_passive(&cluster);
    for target in ["rooms/left/members/bob", "rooms/erased", "users/eve"] {
        delete(node, target);
    }

    for _ in ["at once", "after the next passivation"] {
        assert_eq!(members(node, "left"), json!(["ann"]));
        assert_eq!(members(node, "erased"), json!([]));
        assert_eq!(bodies(node, "erased"), json!([]));
        assert_eq!(members(node, "spammed"), json!(["ann", "bob"]));
        let expected = json!(["question", "answer", "more"]);
        assert_eq!(bodies(node, "spammed"), expected);
        wait_passive(&cluster);
        let lists = lists(node);
        assert_eq!(lists[0]["unread"], 4, "{lists}");
        assert_eq!(pluck(&lists[1]["rooms"], "room"), json!(["spammed"]));
        assert_eq!(get(node, "users/eve/rooms")["rooms"], json!([]));
    }
    wait_until(scaled(TIMEOUT), "the database has lost the text", || {
        ["archive.sqlite", "archive.sqlite-wal"].iter().all(|name| {
            let bytes = fs::read(cluster.data_dir(0).join(name)).expect("the file exists");
            memchr::memmem::find(&bytes, b"cheap watches").is_none()
        })
    });
}

#[test]
fn a_late_archive_is_backfilled_and_survives_restarts() {
    let mut cluster = Cluster::reserve(1).with_disks("always").started();
    open_ticket(&cluster.nodes[0], "r");
    let state = |node: &Node| (lists(node), content(node, "r"));
    let mut before = state(&cluster.nodes[0]);
    cluster.drain(&[0], scaled(TIMEOUT));
    let mut cluster = cluster.with(&ARCHIVE).started();

    for signal in [Signal::Terminate, Signal::Kill] {
        wait_until(scaled(TIMEOUT), "the room has been passivated", || {
            cluster.nodes[0].metric("ringpost_passivations_total") > 0
        });
        wait_passive(&cluster);
        let node = &mut cluster.nodes[0];
        assert_eq!(state(node), before);
        if signal == Signal::Kill {
            // The archive may not have this one yet.
            say(node, "r", "bob", "last words");
            before = state(node);
            node.signal(signal);
        } else {
            wait_passive(&cluster);
            cluster.drain(&[0], scaled(TIMEOUT));
        }
        cluster = cluster.started();
        assert_eq!(state(&cluster.nodes[0]), before);
    }
}

#[test]
fn nodes_that_share_a_file_serve_each_others_passive_rooms() {
    let cluster = Cluster::reserve(3).with(&ARCHIVE);
    let file = cluster
        .directory
        .join("shared.sqlite")
        .display()
        .to_string();
    let mut cluster = cluster.with(&["--sqlite-file", &file]).started();
    // A room has the same owner as the user with the same name.
    let [lost, kept] = [2, 1].map(|owner| cluster.user_of(owner, "ticket"));
    let node = &cluster.nodes[0];
    for room in [&lost, &kept] {
        open_ticket(node, room);
    }
    let before = (lists(node), content(node, &lost));
    wait_passive(&cluster);

    cluster.nodes[2].signal(Signal::Kill);
    cluster.wait_down("n3", scaled(TIMEOUT));
    cluster.wait_settled(scaled(3 * TIMEOUT));
    let node = &cluster.nodes[0];
    let mut ann = connect(node, "ann");
    assert_eq!((lists(node), content(node, &lost)), before);
    wait_passive(&cluster);
    for room in [&lost, &kept] {
        say(node, room, "bob", room);
        receive(&mut ann, room);
    }
}

#[test]
fn editing_a_message_that_only_the_archive_has_does_not_keep_its_room_active() {
    let cluster = start_with_archive();
    let node = &cluster.nodes[0];
    open_ticket(node, "a");
    // An activation loads only the last 256 messages.
    node.post_numbered(&json!({"room": "a"}), 0..260);
    let mut ann = connect(node, "ann");
    wait_passive(&cluster);
    let edit = json!({"type": "edit", "id": "e", "target": "answer", "body": "edited"});
    post(node, "a", "bob", edit);
    let is_edit = |frame: &Value| frame["message"]["state"] == "edited";
    assert!(ann.find(scaled(TIMEOUT), is_edit).is_some());

    wait_passive(&cluster);
    let page = get(
        node,
        "rooms/a/messages?around_id=answer&around_from=bob&limit=1",
    );
    assert_eq!(pluck(&page["messages"], "body"), json!(["edited"]));
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn a_short_history_has_one_answer_wherever_its_data_is() {
    answers::check(Database::Sqlite, 1, 2);
}
