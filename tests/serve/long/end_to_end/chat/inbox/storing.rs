//! Which messages are stored, on how many replicas, and that their bodies are preserved exactly.

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, Position, Signal, TIMEOUT, wait_until};
use serde_json::Value;

use super::session_at;

#[test]
fn a_message_is_stored_unless_its_qos_is_0() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = Client::welcomed(&cluster.nodes[0].url("alice")).0;
    let mut devices = [0, 1].map(|index| session_at(&cluster, index, &bob, "").0);
    alice.send_stored(&bob, "kept", "[1, 2]");
    let receipt = alice.text(TIMEOUT).expect("a receipt arrives");
    let expected = r#"{"type":"receipt","id":"kept","status":"accepted","replicas":2}"#;
    assert_eq!(receipt, expected);
    let mut seen = Vec::new();
    for device in &mut devices {
        let text = device.text(TIMEOUT).expect("a message arrives");
        let message: Value = serde_json::from_str(&text).expect("valid JSON");
        let Position { epoch, offset } = Position::of(&message);
        assert!((1..=64).contains(&epoch.len()), "{text}");
        let start = format!(
            r#"{{"type":"message","stream":"inbox","epoch":"{epoch}","offset":{offset},"id":"kept","from":"alice","to":{{"user":"{bob}"}},"body":[1, 2],"ts":"#
        );
        assert!(text.starts_with(&start), "{text}");
        assert!(offset >= 1, "{text}");
        seen.push(text);
    }
    assert_eq!(seen[0], seen[1], "the devices got different texts");

    assert_eq!(alice.deliver(&bob, "passing", "3"), "sent");
    for device in &mut devices {
        let message = device.expect("message");
        assert_eq!(message["id"], "passing");
        assert_eq!(
            (&message["epoch"], &message["offset"]),
            (&Value::Null, &Value::Null)
        );
    }
    drop(devices);
    let (mut later, _) = session_at(&cluster, 0, &bob, "");
    later.expect_messages(&["kept"]);
    later.assert_quiet_and_alive();
}

#[test]
fn messages_for_an_offline_user_are_kept_until_acked() {
    let cluster = Cluster::of(3, &[]);
    for (index, at) in [(0, 1), (1, 1), (2, 0)] {
        let bob = cluster.user_of(index, "bob");
        let mut alice = session_at(&cluster, 1, "alice", "").0;
        for id in ["m1", "m2", "m3"] {
            assert_eq!(alice.store_accepted(&bob, id, "1"), 2);
        }
        let (mut first, welcome) = session_at(&cluster, at, &bob, "");
        assert_eq!(welcome.get("recovered"), None, "{welcome}");
        let messages = first.expect_messages(&["m1", "m2", "m3"]);
        first.assert_quiet_and_alive();
        let offsets = messages.iter().map(|m| Position::of(m).offset);
        assert!(offsets.is_sorted_by(|a, b| a < b), "{messages:?}");
        first.ack(&messages[1]);
        // The pong proves that this node has read the ack, but not that the owner has it yet.
        first.assert_quiet_and_alive();
        first.close();
        wait_until(TIMEOUT, "the ack has reached the owner", || {
            let (_, welcome) = session_at(&cluster, at, &bob, "");
            Position::of(&welcome).offset == Position::of(&messages[1]).offset
        });
        let (mut second, welcome) = session_at(&cluster, at, &bob, "");
        assert_eq!(welcome.get("recovered"), None, "{welcome}");
        second.expect_messages(&["m3"]);
        second.assert_quiet_and_alive();
    }
}

#[test]
fn a_receipt_reports_the_replica_count() {
    let mut cluster =
        Cluster::reserve(3)
            .with_seeds(2)
            .with(&["--replicas", "3", "--min-replicas", "2"]);
    cluster.start_in_order(&[0, 1]);
    cluster.wait_settled(3 * TIMEOUT);
    let (mut alice, _) = session_at(&cluster, 0, "alice", "");
    assert_eq!(alice.store_accepted("bob", "m1", "1"), 2);
    cluster.start_in_order(&[2]);
    cluster.wait_settled(3 * TIMEOUT);
    assert_eq!(alice.store_accepted("bob", "m2", "1"), 3);
    cluster.nodes[2].signal(Signal::Kill);
    cluster.wait_settled(3 * TIMEOUT);
    assert_eq!(alice.store_accepted("bob", "m3", "1"), 2);
    let (mut bob, _) = session_at(&cluster, 1, "bob", "");
    bob.expect_messages(&["m1", "m2", "m3"]);
}

#[test]
fn an_in_flight_message_is_not_accepted_if_too_few_nodes_remain() {
    let flags = ["--replicas=3", "--min-replicas=3", "--request-timeout=6s"];
    let mut cluster = Cluster::of(3, &flags);
    let bob = cluster.user_of(0, "bob");
    let (mut alice, _) = session_at(&cluster, 0, "alice", "");
    assert_eq!(alice.store_accepted(&bob, "m1", "1"), 3);
    // The follower is paused: its connections stay open, but it acknowledges nothing.
    cluster.nodes[1].signal(Signal::Stop);
    alice.send_stored(&bob, "m2", "1");
    cluster.wait_down("n2", TIMEOUT);
    let (mut bob_session, _) = session_at(&cluster, 0, &bob, "");
    bob_session.expect_messages(&["m1", "m2"]);
    let receipt = alice.reply_to("m2", TIMEOUT);
    assert_eq!(outcome(&receipt), "unknown", "{receipt}");
    let rejected = alice.store(&bob, "m3", "1");
    assert_eq!(outcome(&rejected), "unreachable", "{rejected}");
    assert_eq!(rejected["error"]["retry"], true, "{rejected}");
    cluster.nodes[1].signal(Signal::Continue);
    cluster.wait_settled(3 * TIMEOUT);
    let again = alice.store(&bob, "m2", "1");
    assert_eq!(again["replicas"], 3, "{again}");
    bob_session.assert_quiet_and_alive();
}

#[test]
fn a_draining_node_keeps_its_replicas_until_its_clients_have_moved() {
    let mut cluster = Cluster::of(2, &["--drain-timeout", "60s"]);
    let bob = cluster.user_of(0, "bob");
    let carol = cluster.user_of(1, "carol");
    let (mut alice, _) = session_at(&cluster, 0, "alice", "");
    assert_eq!(alice.store_accepted(&bob, "m1", "1"), 2);
    // Carol's client ignores the redirect and stays until the node closes the connection.
    let (mut carol_session, _) = Client::welcomed(&cluster.nodes[1].url(&carol));
    cluster.nodes[1].signal(Signal::Terminate);
    carol_session.expect("redirect");
    wait_until(TIMEOUT, "every partition is fully replicated", || {
        let view = cluster.nodes[0].view().expect("the node responds");
        let members = view.0["members"].as_array().expect("`members` is an array");
        members.iter().all(|member| member["under_replicated"] == 0)
    });
    assert_eq!(alice.store_accepted(&bob, "m2", "1"), 2);
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    cluster.nodes[1].wait_exit(3 * TIMEOUT);
    let (mut bob_session, _) = session_at(&cluster, 0, &bob, "");
    bob_session.expect_messages(&["m1", "m2"]);
}

#[test]
fn one_of_two_nodes_stores_nothing_alone_and_backfills_the_restarted_peer() {
    let mut cluster = Cluster::of(2, &["--request-timeout", "5s"]);
    let bob = cluster.user_of(1, "bob");
    let (mut alice, _) = session_at(&cluster, 0, "alice", "");
    assert_eq!(alice.store_accepted(&bob, "m1", "1"), 2);
    cluster.nodes[1].signal(Signal::Kill);
    cluster.nodes[0].wait_cut_off();
    let (mut alice, _) = session_at(&cluster, 0, "alice", "");
    assert_eq!(outcome(&alice.store(&bob, "alone", "1")), "unreachable");
    cluster.nodes[1].start();
    cluster.wait_settled(3 * TIMEOUT);
    assert_eq!(alice.store_accepted(&bob, "m2", "1"), 2);
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    cluster.wait_settled(3 * TIMEOUT);
    let (mut bob_session, _) = session_at(&cluster, 1, &bob, "");
    bob_session.expect_messages(&["m1", "m2"]);
}

#[test]
fn bodies_are_preserved_byte_for_byte_across_replicas_and_failover() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let deep = "[".repeat(100) + &"]".repeat(100);
    let bodies = [
        "null",
        "-0.0",
        "1e400",
        "123456789012345678901234567890.10",
        "{ \"a\" : 1.0 ,\t\"b\":[ ],\n\"a\" : 2 }",
        r#""\u0041\/\ud83e\udd80\"\\\n""#,
        r#""\ud800""#,
        "\"🦀 \u{2028} \u{7f}\"",
        r#"{"body":"\"body\":1","type":"x"}"#,
        &deep,
    ];
    for (number, body) in bodies.iter().enumerate() {
        alice.store_accepted(&bob, &number.to_string(), body);
    }
    let read_all = |cluster: &Cluster, index: usize| {
        let (mut client, _) = session_at(cluster, index, &bob, "");
        for body in bodies {
            let text = client.text(TIMEOUT).expect("a message arrives");
            let expected = format!("\"body\":{body},\"ts\":");
            assert!(text.contains(&expected), "{body} was changed: {text}");
        }
    };
    read_all(&cluster, 1);
    read_all(&cluster, 2);
    cluster.nodes[1].signal(Signal::Kill);
    cluster.wait_down("n2", TIMEOUT);
    read_all(&cluster, 0);
    read_all(&cluster, 2);
}
