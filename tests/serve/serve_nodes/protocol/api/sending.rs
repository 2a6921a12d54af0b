//! Sending to users via the HTTP API, and the resulting receipts.

use ringpost_testkit::{Cluster, Node, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use super::{call, look_up, message, send, session_at};

#[test]
fn every_node_accepts_messages_for_any_user() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let bob = cluster.user_of(owner, "bob");
        let mut home = session_at(&cluster, owner, &bob).0;
        let mut guest = session_at(&cluster, (owner + 1) % 3, &bob).0;
        for (index, node) in cluster.nodes.iter().enumerate() {
            let stored = format!("kept-{owner}-{index}");
            let (status, receipt) = send(node, &message("shop", &bob, &stored, &json!([1, "é"])));
            let accepted = json!({"type":"receipt","id":stored,"status":"accepted","replicas":2});
            assert_eq!((status, receipt), (200, accepted));
            let transient = format!("unkept-{owner}-{index}");
            let mut transient_message = message("shop", &bob, &transient, &json!(index));
            transient_message["qos"] = json!(0);
            let sent = json!({"type":"receipt","id":transient,"status":"sent"});
            assert_eq!(send(node, &transient_message), (200, sent));
            for session in [&mut home, &mut guest] {
                let first = session.find(TIMEOUT, |m| m["id"] == stored.as_str());
                let first = first.expect("the stored message");
                assert_eq!(first["from"], "shop", "{first}");
                assert_eq!(first["body"], json!([1, "é"]), "{first}");
                assert!(first["offset"].is_u64(), "{first}");
                let second = session.find(TIMEOUT, |m| m["id"] == transient.as_str());
                let second = second.expect("the transient message");
                assert_eq!(second["body"], index, "{second}");
            }
        }
    }
}

#[test]
fn a_body_arrives_byte_for_byte() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut session = session_at(&cluster, 1, &bob).0;
    let body = r#"{ "a" : 1e400, "\u0061":[ -0.0 ] }"#;
    let text = format!(r#"{{"body": {body} ,"id":"1","to":{{"user":"{bob}"}},"from":"shop"}}"#);
    let response = call(&cluster.nodes[0], "POST", "/v1/send", &text);
    assert_eq!(response.status, 200, "{response:?}");
    let text = session.text(TIMEOUT).expect("a message");
    assert!(text.contains(&format!("\"body\":{body},")), "{text}");
}

#[test]
fn an_offline_user_gets_only_stored_messages() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(2, "bob");
    let (status, receipt) = send(&cluster.nodes[0], &message("shop", &bob, "o1", &json!(1)));
    assert_eq!((status, &receipt["status"]), (200, &json!("accepted")));
    let mut session = session_at(&cluster, 1, &bob).0;
    session.expect_messages(&["o1"]);

    let carol = cluster.user_of(2, "carol");
    let mut transient_message = message("shop", &carol, "o2", &json!(1));
    transient_message["qos"] = json!(0);
    for node in &cluster.nodes {
        let (status, receipt) = send(node, &transient_message);
        assert_eq!((status, &receipt["status"]), (404, &json!("failed")));
        assert_eq!(receipt["error"]["code"], "offline", "{receipt}");
        assert_eq!(receipt["error"]["retry"], true, "{receipt}");
    }
}

#[test]
fn a_retry_is_deduplicated_by_id_on_any_node() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut session = session_at(&cluster, 1, &bob).0;
    let payload = message("shop", &bob, "o1", &json!("paid"));
    let (_, first) = send(&cluster.nodes[0], &payload);
    assert_eq!(first.get("duplicate"), None, "{first}");
    for node in &cluster.nodes {
        let (status, again) = send(node, &payload);
        assert_eq!(
            (status, &again["duplicate"]),
            (200, &json!(true)),
            "{again}"
        );
    }
    // IDs are scoped to the sender, so `bank` can reuse this one. The same ID from a client of
    // `shop` is a duplicate of the backend's message.
    let (_, other) = send(&cluster.nodes[0], &message("bank", &bob, "o1", &json!(1)));
    assert_eq!(other.get("duplicate"), None, "{other}");
    let mut shop = session_at(&cluster, 2, "shop").0;
    assert_eq!(shop.store(&bob, "o1", "1")["duplicate"], true);
    session.expect_messages(&["o1", "o1"]);
    session.assert_quiet_and_alive();
}

#[test]
fn deduplication_is_per_recipient() {
    let cluster = Cluster::of(3, &[]);
    // With this many users, some share a partition.
    let mut users: Vec<_> = (0..998).map(|number| format!("u{number}")).collect();
    users.extend([0, 1].map(|index| cluster.user_of(index, "bob")));
    let mut sessions = [998, 999].map(|at| (session_at(&cluster, 2, &users[at]).0, &users[at]));
    let duplicates = |node: usize, request: Value| -> Vec<bool> {
        let (status, receipts) = send(&cluster.nodes[node], &request);
        assert_eq!(status, 200, "{receipts}");
        let receipts = receipts.as_array().expect("a list").iter();
        receipts
            .inspect(|receipt| assert_eq!(receipt["status"], "accepted", "{receipt}"))
            .map(|receipt| receipt["duplicate"] == true)
            .collect()
    };
    let to = |to: Value| json!({"from": "shop", "to": to, "id": "o1", "body": 1});
    assert_eq!(duplicates(0, to(json!({"users": users}))), [false; 1000]);
    let singles = users.iter().map(|user| to(json!({"user": user})));
    assert_eq!(duplicates(1, singles.collect()), [true; 1000]);
    let mixed = [
        json!({"users": ["u1", "new", "new"]}),
        json!({"room": "u1"}),
    ];
    assert_eq!(
        duplicates(0, json!(mixed.map(to))),
        [true, false, true, false]
    );
    for (session, user) in &mut sessions {
        assert_eq!(session.expect("message")["to"], json!({"user": user}));
        session.assert_quiet_and_alive();
    }
}

#[test]
fn a_batch_preserves_message_and_receipt_order() {
    let cluster = Cluster::of(3, &[]);
    let users = [0, 1, 2].map(|index| cluster.user_of(index, "u"));
    let mut sessions = [0, 1, 2].map(|index| session_at(&cluster, index, &users[index]).0);
    let mut list: Vec<Value> = (0..300)
        .map(|n| message("shop", &users[n % 3], &format!("m{n}"), &json!(n)))
        .collect();
    list[30] = json!({"from": "shop", "to": {"room": ""}, "id": "room", "body": 1});
    list[31] = json!(7);
    let (status, receipts) = send(&cluster.nodes[0], &Value::Array(list));
    assert_eq!(status, 200);
    let receipts = receipts.as_array().expect("a list");
    assert_eq!(receipts.len(), 300);
    for (number, receipt) in receipts.iter().enumerate() {
        match number {
            30 => assert_eq!(
                (&receipt["id"], &receipt["error"]["code"]),
                (&json!("room"), &json!("bad_request"))
            ),
            31 => assert_eq!(
                (receipt.get("id"), &receipt["error"]["code"]),
                (None, &json!("bad_request"))
            ),
            _ => {
                assert_eq!(receipt["id"], format!("m{number}"), "{receipt}");
                assert_eq!(receipt["status"], "accepted", "{receipt}");
            }
        }
    }
    for number in (0..300).filter(|number| ![30, 31].contains(number)) {
        let next = sessions[number % 3].expect("message");
        assert_eq!(next["body"], number, "{next}");
    }
    let none = send(&cluster.nodes[0], &json!([]));
    assert_eq!(none, (200, json!([])));
}

/// Sends an ordered batch, and returns each message's error code or status.
pub(super) fn send_ordered(node: &Node, list: &[Value]) -> Vec<String> {
    let body = json!(list).to_string();
    let receipts = call(node, "POST", "/v1/send?ordered=true", &body).json();
    let outcome = |receipt: &Value| {
        let code = receipt["error"]["code"].as_str();
        code.or(receipt["status"].as_str()).unwrap().to_owned()
    };
    receipts.as_array().unwrap().iter().map(outcome).collect()
}

#[test]
fn nothing_overtakes_a_retryable_failure_in_an_ordered_batch() {
    let cluster = Cluster::of(2, &["--max-inbox-bytes", "100000"]);
    let bob = cluster.user_of(1, "bob");
    // The second large message does not fit, but the small ones after it would.
    let large = json!("x".repeat(60_000));
    let mut list: Vec<_> = (0..8)
        .map(|n| message(["shop", "desk"][n % 2], &bob, &n.to_string(), &json!(n)))
        .collect();
    list[0]["body"] = large.clone();
    list[1] =
        json!({"type": "delete", "from": "shop", "to": {"user": bob}, "id": "1", "target": "?"});
    list[3]["body"] = large;
    list[5]["to"] = json!({"user": "carol"});
    list[6]["qos"] = json!(0);
    let (ok, full) = ("accepted", "inbox_full");
    let expected = [ok, "not_found", ok, full, full, ok, full, full];
    for node in &cluster.nodes {
        assert_eq!(send_ordered(node, &list), expected);
    }

    let mut session = session_at(&cluster, 1, &bob).0;
    session.expect("message");
    let newest = session.expect("message");
    assert_eq!(newest["id"], "2");
    session.ack(&newest);
    wait_until(TIMEOUT, "the inbox is empty", || {
        look_up(&cluster.nodes[1], &bob)["inbox"]["waiting"] == 0
    });
    assert_eq!(
        send_ordered(&cluster.nodes[0], &list[3..]),
        [ok, ok, ok, "sent", ok]
    );
    for id in ["3", "4"] {
        assert_eq!(session.expect("message")["id"], id);
    }
}

#[test]
fn an_offline_user_or_a_users_rate_holds_back_nothing_in_an_ordered_batch() {
    let cluster = Cluster::of(1, &["--message-rate", "1", "--message-burst", "2"]);
    let part = |id: &str| json!({"type": "append", "target": "open", "id": id, "text": id});
    let mut list = [
        json!({"id": "open", "body": "", "open": true}),
        part("a"),
        part("b"),
        json!({"id": "transient", "body": 1, "qos": 0}),
        json!({"id": "last", "body": 1}),
    ];
    for (index, message) in list.iter_mut().enumerate() {
        message["from"] = json!("ann");
        message["to"] = json!({"user": "ann"});
        message["as_user"] = json!(index < 3);
    }
    let expected = [
        "accepted",
        "accepted",
        "rate_limited",
        "offline",
        "accepted",
    ];
    assert_eq!(send_ordered(&cluster.nodes[0], &list), expected);
}

#[test]
fn the_senders_sessions_get_the_delivery_notice() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut shop = session_at(&cluster, 0, "shop").0;
    let mut payload = message("shop", &bob, "o1", &json!(1));
    payload["notify"] = json!(true);
    assert_eq!(send(&cluster.nodes[0], &payload).0, 200);
    let mut session = session_at(&cluster, 1, &bob).0;
    let received = session.expect("message");
    session.ack(&received);
    assert_eq!(shop.expect("delivered")["id"], "o1");
}

#[test]
fn a_full_inbox_gets_507() {
    let cluster = Cluster::of(2, &["--max-inbox-messages", "2"]);
    let bob = cluster.user_of(1, "bob");
    let node = &cluster.nodes[0];
    for id in ["1", "2"] {
        assert_eq!(send(node, &message("shop", &bob, id, &json!(1))).0, 200);
    }
    let (status, receipt) = send(node, &message("shop", &bob, "3", &json!(1)));
    assert_eq!(
        (status, &receipt["error"]["code"]),
        (507, &json!("inbox_full"))
    );
}

#[test]
fn a_message_that_cannot_be_stored_in_time_gets_503_or_504() {
    let timeouts = ["--request-timeout", "1s"];
    let alone = Cluster::of(1, &[&timeouts[..], &["--min-replicas", "2"]].concat());
    let response = call(
        &alone.nodes[0],
        "POST",
        "/v1/send",
        &message("shop", "bob", "o1", &json!(1)).to_string(),
    );
    assert_eq!(response.status, 503, "{response:?}");
    assert_eq!(response.header("retry-after"), Some("1"), "{response:?}");
    assert_eq!(response.json()["error"]["code"], "unreachable");
    drop(alone);

    // The long suspicion timeout keeps the paused node in the cluster.
    let flags = [&timeouts[..], &["--suspicion-timeout", "20s"]].concat();
    let mut cluster = Cluster::of(2, &flags);
    let bob = cluster.user_of(1, "bob");
    cluster.nodes[1].signal(Signal::Stop);
    let payload = message("shop", &bob, "o1", &json!(1));
    let (status, receipt) = send(&cluster.nodes[0], &payload);
    cluster.nodes[1].signal(Signal::Continue);
    assert_eq!(
        (status, &receipt["error"]["code"]),
        (504, &json!("unknown"))
    );
    cluster.wait_settled(3 * TIMEOUT);
    // The first retries may time out, because the node has only just resumed.
    wait_until(TIMEOUT, "a retry is accepted", || {
        send(&cluster.nodes[0], &payload).0 == 200
    });
}

#[test]
fn the_owner_logs_the_traceparent_of_a_message() {
    let mut cluster = Cluster::reserve(2);
    cluster.nodes[1].runner = ["env", "RUST_LOG=ringpost=debug"].map(str::to_owned).into();
    let cluster = cluster.started();
    let bob = cluster.user_of(1, "bob");
    let _session = session_at(&cluster, 1, &bob).0;
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let headers = [("traceparent", parent)];
    for (id, qos) in [("unkept", 0), ("kept", 1)] {
        let mut message = message("shop", &bob, id, &json!(1));
        message["qos"] = json!(qos);
        let admin = cluster.nodes[0].admin;
        let body = message.to_string();
        let response = http::call(admin, ("POST", "/v1/send"), &headers, body.as_bytes());
        assert_eq!(response.expect("a response").status, 200);
        wait_until(TIMEOUT, "the traceparent is logged", || {
            let log = cluster.nodes[1].log_text();
            log.lines()
                .any(|line| line.contains(parent) && line.contains(&format!("\"{id}\"")))
        });
    }
}
