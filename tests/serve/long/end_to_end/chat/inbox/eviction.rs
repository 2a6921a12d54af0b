//! Eviction under memory pressure. History is evicted, but unread messages are only dropped if a
//! rule allows it.

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::{Position, RECEIPT_TIMEOUT};
use ringpost_testkit::{Client, Cluster, Node, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::{send_all, session_at};

const BUDGET: u64 = 4 << 20;
const SMALL: [&str; 2] = ["--max-node-inbox-bytes", "4194304"];
const BODY_BYTES: usize = 20_000;

/// Builds a large message for the HTTP API.
fn large(to: &Value, id: &str) -> Value {
    json!({"from":"shop","to":to,"id":id,"body":"x".repeat(BODY_BYTES)})
}

/// Returns the IDs of all stored messages in an inbox or room, oldest first.
fn stored(client: &mut Client, stream: &str) -> Vec<String> {
    let mut ids = Vec::new();
    let mut before = None::<Position>;
    loop {
        let mut request = json!({"type":"history","id":"h","stream":stream,"limit":100});
        if let Some(Position { epoch, offset }) = before {
            request["before"] = json!({"epoch":epoch,"offset":offset});
        }
        client.send_json(&request);
        let page = client.reply_to("h", RECEIPT_TIMEOUT);
        let messages = page["messages"].as_array().expect("a page has messages");
        ids.splice(0..0, messages.iter().map(id_of));
        if page["more"] != true {
            return ids;
        }
        before = messages.first().map(Position::of);
    }
}

fn id_of(message: &Value) -> String {
    let id = message["id"].as_str();
    id.expect("a message has an ID").to_owned()
}

fn wait_within_budget(node: &Node) {
    wait_until(TIMEOUT, "the node is within its budget", || {
        node.metric("ringpost_inbox_bytes") <= BUDGET
    });
}

#[test]
fn acked_messages_are_evicted_and_unread_ones_are_kept() {
    let cluster = Cluster::of(3, &SMALL);
    let waiting = [0, 1, 2].map(|index| cluster.user_of(index, "away"));
    for user in &waiting {
        send_all(&cluster.nodes[0], [large(&json!({"user":user}), user)]);
    }
    let users: Vec<String> = (0..30).map(|number| format!("reader{number}")).collect();
    let open = |user: &String| session_at(&cluster, 0, user, "");
    let (mut readers, welcomes): (Vec<_>, Vec<_>) = users.iter().map(open).unzip();
    // Each node receives three times its budget, while every inbox stays within its own limits.
    for round in 0..32 {
        let message = |user: &String| large(&json!({"user":user}), &format!("{round}-{user}"));
        send_all(&cluster.nodes[1], users.iter().map(message));
        for reader in &mut readers {
            let message = reader.expect("message");
            reader.ack(&message);
        }
    }
    for node in &cluster.nodes {
        wait_within_budget(node);
        assert!(node.metric("ringpost_history_evicted_total") > 0);
        assert!(node.metric("ringpost_pinned_bytes") < BUDGET / 4);
    }
    for (reader, user) in readers.iter_mut().zip(&users) {
        let ids = stored(reader, "inbox");
        assert!((2..32).contains(&ids.len()), "{ids:?}");
        let newest = (32 - ids.len()..32).map(|round| format!("{round}-{user}"));
        assert_eq!(ids, newest.collect::<Vec<_>>());
    }
    let start = Position::of(&welcomes[0]).query();
    let (_, welcome) = session_at(&cluster, 0, &users[0], &start);
    assert_eq!(welcome["recovered"], false);
    for user in &waiting {
        session_at(&cluster, 0, user, "").0.expect_messages(&[user]);
    }
}

#[test]
fn a_full_follower_makes_the_owner_evict() {
    let mut cluster = Cluster::reserve(2);
    cluster.nodes[1].args.extend(SMALL.map(String::from));
    let cluster = cluster.started();
    let rooms = cluster.users_of(0, "room", 20);
    for round in 0..20 {
        let message = |room: &String| large(&json!({"room":room}), &format!("{round}-{room}"));
        send_all(&cluster.nodes[0], rooms.iter().map(message));
    }
    wait_within_budget(&cluster.nodes[1]);
    let (mut alice, _) = session_at(&cluster, 1, "alice", "");
    alice.store_accepted(&cluster.user_of(1, "bob"), "m", "1");
    let ids = stored(&mut alice, &format!("room:{}", rooms[0]));
    assert_eq!(ids.last(), Some(&format!("19-{}", rooms[0])));
}

#[test]
fn idle_rooms_are_evicted_after_their_owner_leaves() {
    let mut cluster = Cluster::of(2, &SMALL);
    let fill = |node: &Node, rooms: &[String]| {
        for room in rooms {
            let message = |number| large(&json!({"room":room}), &format!("{room}-{number}"));
            send_all(node, (0..10).map(message));
        }
    };
    let old = cluster.users_of(1, "old", 15);
    let new = cluster.users_of(0, "new", 30);
    fill(&cluster.nodes[0], &old);
    cluster.nodes[1].signal(ringpost_testkit::node::Signal::Terminate);
    cluster.nodes[1].wait_exit(RECEIPT_TIMEOUT);
    cluster.wait_settled(RECEIPT_TIMEOUT);
    fill(&cluster.nodes[0], &new);
    let (mut alice, _) = session_at(&cluster, 0, "alice", "");
    for room in &old {
        assert_eq!(stored(&mut alice, &format!("room:{room}")), [""; 0]);
    }
}

#[test]
fn a_sender_over_quota_evicts_only_their_own_history() {
    let cluster = Cluster::of(2, &SMALL);
    let bob = cluster.user_of(1, "bob");
    let (mut reader, _) = session_at(&cluster, 1, &bob, "");
    let mut deliver = |sender: &mut Client, id: &str, body: &str| {
        sender.store_accepted(&bob, id, body);
        let message = reader.expect("message");
        reader.ack(&message);
    };
    deliver(&mut session_at(&cluster, 0, "alice", "").0, "first", "1");
    let (mut eve, _) = session_at(&cluster, 0, "eve", "");
    let body = format!("\"{}\"", "x".repeat(BODY_BYTES));
    // More than twice eve's quota, but less than the inbox limit.
    for number in 0..48 {
        deliver(&mut eve, &number.to_string(), &body);
    }
    let mut ids = Vec::new();
    wait_until(TIMEOUT, "eve is within her quota", || {
        ids = stored(&mut reader, "inbox");
        ids.len() <= 21
    });
    assert_eq!(ids[0], "first");
    assert_eq!(ids.last().map(String::as_str), Some("47"));
}

#[test]
fn a_rule_lets_a_full_inbox_drop_its_oldest_messages() {
    let rules = "[[user]]\nname = \"sensor*\"\nwhen_full = \"drop-oldest\"\n";
    let cluster = Cluster::reserve(2).with(&["--max-inbox-messages", "40"]);
    let cluster = cluster.with_rules(rules).started();
    let sensor = cluster.user_of(1, "sensor");
    let start = Position::of(&session_at(&cluster, 1, &sensor, "").1).query();
    let (mut alice, _) = session_at(&cluster, 0, "alice", "");
    alice.store_accepted(&sensor, "first", "1");
    let (mut eve, _) = session_at(&cluster, 0, "eve", "");
    let ids: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    for id in &ids {
        eve.send_stored(&sensor, id, "1");
    }
    for id in &ids {
        assert_eq!(outcome(&eve.reply_to(id, RECEIPT_TIMEOUT)), "accepted");
    }
    assert_eq!(cluster.nodes[1].metric("ringpost_unread_dropped_total"), 80);
    // Eve's quota is 20 messages, and only her own were dropped.
    let (mut reader, welcome) = session_at(&cluster, 1, &sensor, &start);
    assert_eq!(welcome["recovered"], false);
    reader.expect_messages(&["first"]);
    reader.expect_messages(&ids[80..].iter().map(String::as_str).collect::<Vec<_>>());
    let outcomes = (0..21).map(|number| outcome(&eve.store("other", &format!("o{number}"), "1")));
    assert_eq!(outcomes.last().as_deref(), Some("inbox_full"));
}
