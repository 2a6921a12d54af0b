//! Metrics of messages on each path through the cluster, and the nodes that count them.

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, PATIENCE, Signal, wait_until};
use serde_json::{Value, json};

use super::{is, scrape};

#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.expect("welcome");
    client
}

/// Sends a stored message and one with `qos` 0, and waits until both arrive.
#[track_caller]
fn send_both(sender: &mut Client, recipient: &mut Client, user: &str) {
    for (id, qos, expected) in [("kept", 1, "accepted"), ("unkept", 0, "sent")] {
        let id = format!("{id}-{user}");
        let message = json!({
            "type": "send", "id": id, "to": {"user": user}, "qos": qos, "body": "1234",
        });
        sender.send_json(&message);
        let receipt = sender.reply_to(&id, PATIENCE);
        assert_eq!(outcome(&receipt), expected, "{receipt}");
        let came: Value = recipient.expect("message");
        assert_eq!(came["id"], id);
    }
}

#[test]
// The values are counts, which are exact.
#[allow(clippy::float_cmp)]
fn deliveries_receipts_and_copies_are_counted_at_the_node_that_measures_them() {
    let cluster = Cluster::of(3, &[]);
    let users = [0, 1].map(|index| cluster.user_of(index, &format!("u{index}")));
    let guest_user = cluster.users_of(1, "guest", 1).remove(0);
    let sender_user = cluster.users_of(0, "sender", 1).remove(0);
    let mut sender = session_at(&cluster, 0, &sender_user);
    let mut home = session_at(&cluster, 0, &users[0]);
    let mut away = session_at(&cluster, 1, &users[1]);
    let mut guest = session_at(&cluster, 2, &guest_user);

    send_both(&mut sender, &mut home, &users[0]);
    send_both(&mut sender, &mut away, &users[1]);
    send_both(&mut sender, &mut guest, &guest_user);

    let count = |node: usize, name: &str, labels: &[(&str, &str)]| {
        let name = format!("ringpost_{name}_seconds_count");
        scrape(&cluster.nodes[node]).labelled(&name, labels)
    };
    let delivered = |node, path| count(node, "delivery", &[("path", path)]);
    // The owner counts a delivery to a guest when the guest's node confirms it.
    wait_until(
        PATIENCE,
        "the owner has counted both deliveries to the guest",
        || is(delivered(1, "guest"), 2),
    );
    let paths = [0, 1, 2].map(|node| ["local", "hop", "guest"].map(|path| delivered(node, path)));
    let expected = [[2.0, 4.0, 0.0], [0.0, 0.0, 2.0], [0.0, 0.0, 0.0]];
    assert_eq!(paths, expected, "deliveries by node and path");
    for (qos, told) in [("0", 3), ("1", 3)] {
        assert!(is(count(0, "receipt", &[("qos", qos)]), told), "{qos}");
        assert!(is(count(1, "receipt", &[("qos", qos)]), 0), "{qos}");
    }
    // The first node owns the recipient of one stored message, and the second node those of two. Other operations are
    // replicated and counted, too.
    assert!(count(0, "replication", &[]) >= 1.0);
    assert!(count(1, "replication", &[]) >= 2.0);

    let bytes = |node: usize, name: &str| {
        let name = format!("ringpost_{name}_bytes_total");
        scrape(&cluster.nodes[node]).value(&name)
    };
    // A body has 4 characters and 2 quotes.
    let bodies = |count: u32| count * 6;
    assert!(is(bytes(0, "received"), bodies(6)));
    assert!(is(bytes(0, "delivered"), bodies(2)));
    assert!(is(bytes(1, "delivered"), bodies(2)));
    assert!(is(bytes(2, "delivered"), bodies(2)));
    // A `qos` 0 message to another node may be counted after its receipt has arrived.
    wait_until(PATIENCE, "all forwarded bytes are counted", || {
        // The second node forwards one message with `qos` 0. Stored messages for guests do not count.
        is(bytes(0, "forwarded"), bodies(4)) && is(bytes(1, "forwarded"), bodies(1))
    });
}

#[test]
fn a_failed_message_counts_as_a_receipt_and_not_as_a_delivery() {
    let cluster = Cluster::of(1, &[]);
    let mut sender = session_at(&cluster, 0, "alice");
    let message = json!({"type": "send", "id": "m", "to": {"user": "nobody"}, "qos": 0, "body": 1});
    sender.send_json(&message);
    assert_eq!(outcome(&sender.reply_to("m", PATIENCE)), "offline");
    let metrics = scrape(&cluster.nodes[0]);
    let receipts = metrics.labelled("ringpost_receipt_seconds_count", &[("qos", "0")]);
    assert!(is(receipts, 1));
    let delivered = metrics.labelled("ringpost_delivery_seconds_count", &[("path", "local")]);
    assert!(is(delivered, 0));
}

#[test]
fn rejected_requests_are_counted_by_the_limit_that_they_exceed() {
    let limits = ["--max-presence-users", "2", "--max-rooms-per-session", "2"];
    let cluster = Cluster::of(1, &limits);
    let mut client = session_at(&cluster, 0, "ann");
    let mut ask = |id: &str, request: Value| {
        let mut request = request;
        request["id"] = json!(id);
        client.send_json(&request);
        let reply = client.reply_to(id, PATIENCE);
        outcome(&reply)
    };
    let rooms = ["a", "b", "c"].map(|room| json!({"room": room}));
    let many = json!({"type": "join", "rooms": rooms});
    assert_eq!(ask("many-rooms", many), "too_large");
    let many = json!({"type": "presence", "users": ["a", "b", "c"]});
    assert_eq!(ask("many-users", many), "too_large");
    for (room, expected) in [("a", "joined"), ("b", "joined"), ("c", "not_allowed")] {
        let join = json!({"type": "join", "room": room});
        assert_eq!(ask(room, join), expected);
    }
    let metrics = scrape(&cluster.nodes[0]);
    assert!(is(metrics.value("ringpost_requests_too_large_total"), 2));
    assert!(is(metrics.value("ringpost_rooms_over_limit_total"), 1));
}

#[test]
fn a_handshake_that_is_rejected_by_a_frame_counts_as_rejected() {
    let flags = ["--handshake-timeout", "3s", "--suspicion-timeout", "60s"];
    let mut cluster = Cluster::of(2, &flags);
    let user = cluster.user_of(1, "user");
    let rejected = |cluster: &Cluster| {
        let name = "ringpost_handshakes_refused_total";
        scrape(&cluster.nodes[0]).value(name)
    };
    let close_of = |url: &str| {
        let mut client = Client::connect(url).expect("the handshake succeeds");
        client.read_to_close(PATIENCE).1
    };
    let nobody = format!("ws://{}/ws?redirect=frame", cluster.nodes[0].listen);
    assert_eq!(close_of(&nobody), Some(4501));
    assert!(is(rejected(&cluster), 1));
    // The owner of this guest does not answer.
    cluster.nodes[1].signal(Signal::Stop);
    let guest = format!("{}&redirect=never", cluster.nodes[0].url(&user));
    assert_eq!(close_of(&guest), Some(1013));
    assert!(is(rejected(&cluster), 2));
    cluster.nodes[1].signal(Signal::Continue);
}

#[test]
fn the_metrics_of_a_node_that_has_joined_say_that_it_is_ready() {
    let cluster = Cluster::of(2, &[]);
    wait_until(PATIENCE, "both nodes are ready and linked", || {
        cluster.nodes.iter().all(|node| {
            let metrics = scrape(node);
            let value = |name: &str| metrics.value(&format!("ringpost_{name}"));
            is(value("ready"), 1)
                && is(value("members_alive"), 2)
                && is(value("links_connected"), 1)
                && is(value("streams_under_replicated"), 0)
        })
    });
}
