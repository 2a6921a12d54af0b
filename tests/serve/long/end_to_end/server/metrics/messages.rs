//! Message metrics for each delivery path, and which node records them.

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::{is, scrape};

#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.expect("welcome");
    client
}

/// Sends one stored and one transient message to `user`, and waits for both to arrive.
#[track_caller]
fn send_both(sender: &mut Client, recipient: &mut Client, user: &str) {
    for (id, qos, expected) in [("kept", 1, "accepted"), ("unkept", 0, "sent")] {
        let id = format!("{id}-{user}");
        let message = json!({
            "type": "send", "id": id, "to": {"user": user}, "qos": qos, "body": "1234",
        });
        sender.send_json(&message);
        let receipt = sender.reply_to(&id, TIMEOUT);
        assert_eq!(outcome(&receipt), expected, "{receipt}");
        let delivered: Value = recipient.expect("message");
        assert_eq!(delivered["id"], id);
    }
}

#[test]
// The values are counts, so they compare exactly.
#[allow(clippy::float_cmp)]
fn deliveries_receipts_and_replication_are_recorded_on_the_right_node() {
    let cluster = Cluster::of(3, &[]);
    let users = [0, 1].map(|index| cluster.user_of(index, &format!("u{index}")));
    let guest_user = cluster.users_of(1, "guest", 1).remove(0);
    let sender_user = cluster.users_of(0, "sender", 1).remove(0);
    let mut sender = session_at(&cluster, 0, &sender_user);
    let mut local = session_at(&cluster, 0, &users[0]);
    let mut remote = session_at(&cluster, 1, &users[1]);
    let mut guest = session_at(&cluster, 2, &guest_user);

    send_both(&mut sender, &mut local, &users[0]);
    send_both(&mut sender, &mut remote, &users[1]);
    send_both(&mut sender, &mut guest, &guest_user);

    let count = |node: usize, name: &str, labels: &[(&str, &str)]| {
        let name = format!("ringpost_{name}_seconds_count");
        scrape(&cluster.nodes[node]).labeled(&name, labels)
    };
    let delivered = |node, path| count(node, "delivery", &[("path", path)]);
    // The owner records a delivery to a guest once the guest's node confirms it.
    wait_until(
        TIMEOUT,
        "the owner has counted both deliveries to the guest",
        || is(delivered(1, "guest"), 2),
    );
    let paths = [0, 1, 2].map(|node| ["local", "hop", "guest"].map(|path| delivered(node, path)));
    let expected = [[2.0, 4.0, 0.0], [0.0, 0.0, 2.0], [0.0, 0.0, 0.0]];
    assert_eq!(paths, expected, "deliveries by node and path");
    for (qos, expected_count) in [("0", 3), ("1", 3)] {
        assert!(
            is(count(0, "receipt", &[("qos", qos)]), expected_count),
            "{qos}"
        );
        assert!(is(count(1, "receipt", &[("qos", qos)]), 0), "{qos}");
    }
    // The first node owns the recipient of one stored message, and the second node owns the other
    // two. These are lower bounds, because other operations are also replicated.
    assert!(count(0, "replication", &[]) >= 1.0);
    assert!(count(1, "replication", &[]) >= 2.0);

    let bytes = |node: usize, name: &str| {
        let name = format!("ringpost_{name}_bytes_total");
        scrape(&cluster.nodes[node]).value(&name)
    };
    // Each body is 4 characters plus 2 quotes.
    let bodies = |count: u32| count * 6;
    assert!(is(bytes(0, "received"), bodies(6)));
    assert!(is(bytes(0, "delivered"), bodies(2)));
    assert!(is(bytes(1, "delivered"), bodies(2)));
    assert!(is(bytes(2, "delivered"), bodies(2)));
    // A transient message to another node may be counted after its receipt arrives.
    wait_until(TIMEOUT, "all forwarded bytes are counted", || {
        // The second node forwards one transient message. Stored messages for guests are not
        // counted as forwarded.
        is(bytes(0, "forwarded"), bodies(4)) && is(bytes(1, "forwarded"), bodies(1))
    });
}

#[test]
fn failed_message_counts_as_a_receipt_but_not_a_delivery() {
    let cluster = Cluster::of(1, &[]);
    let mut sender = session_at(&cluster, 0, "alice");
    let message = json!({"type": "send", "id": "m", "to": {"user": "nobody"}, "qos": 0, "body": 1});
    sender.send_json(&message);
    assert_eq!(outcome(&sender.reply_to("m", TIMEOUT)), "offline");
    let metrics = scrape(&cluster.nodes[0]);
    let receipts = metrics.labeled("ringpost_receipt_seconds_count", &[("qos", "0")]);
    assert!(is(receipts, 1));
    let delivered = metrics.labeled("ringpost_delivery_seconds_count", &[("path", "local")]);
    assert!(is(delivered, 0));
}

#[test]
fn rejected_requests_are_counted_by_the_limit_that_they_exceed() {
    let limits = ["--max-presence-users", "2", "--max-rooms-per-session", "2"];
    let cluster = Cluster::of(1, &limits);
    let mut client = session_at(&cluster, 0, "ann");
    let mut send = |id: &str, request: Value| {
        let mut request = request;
        request["id"] = json!(id);
        client.send_json(&request);
        let reply = client.reply_to(id, TIMEOUT);
        outcome(&reply)
    };
    let rooms = ["a", "b", "c"].map(|room| json!({"room": room}));
    let many = json!({"type": "join", "rooms": rooms});
    assert_eq!(send("many-rooms", many), "too_large");
    let many = json!({"type": "presence", "users": ["a", "b", "c"]});
    assert_eq!(send("many-users", many), "too_large");
    for (room, expected) in [("a", "joined"), ("b", "joined"), ("c", "not_allowed")] {
        let join = json!({"type": "join", "room": room});
        assert_eq!(send(room, join), expected);
    }
    let metrics = scrape(&cluster.nodes[0]);
    assert!(is(metrics.value("ringpost_requests_too_large_total"), 2));
    assert!(is(metrics.value("ringpost_rooms_over_limit_total"), 1));
}

#[test]
fn handshake_rejected_by_a_close_frame_is_counted() {
    let flags = ["--handshake-timeout", "3s", "--suspicion-timeout", "60s"];
    let mut cluster = Cluster::of(2, &flags);
    let user = cluster.user_of(1, "user");
    let rejected = |cluster: &Cluster| {
        let name = "ringpost_handshakes_rejected_total";
        scrape(&cluster.nodes[0]).value(name)
    };
    let close_code = |url: &str| {
        let mut client = Client::connect(url).expect("the handshake succeeds");
        client.read_to_close(TIMEOUT).1
    };
    let nobody = format!("ws://{}/ws?redirect=frame", cluster.nodes[0].listen);
    assert_eq!(close_code(&nobody), Some(4501));
    assert!(is(rejected(&cluster), 1));
    // Pause the guest's owner, so that the login times out.
    cluster.nodes[1].signal(Signal::Stop);
    let guest = format!("{}&redirect=never", cluster.nodes[0].url(&user));
    assert_eq!(close_code(&guest), Some(1013));
    assert!(is(rejected(&cluster), 2));
    cluster.nodes[1].signal(Signal::Continue);
}

#[test]
fn metrics_report_a_joined_node_as_ready() {
    let cluster = Cluster::of(2, &[]);
    wait_until(TIMEOUT, "both nodes are ready and linked", || {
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
