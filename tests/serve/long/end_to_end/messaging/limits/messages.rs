//! Per-session message rate limits.

use std::collections::BTreeSet;
use std::time::Instant;

use ringpost_testkit::client::send_text;
use ringpost_testkit::{Client, Cluster, TIMEOUT, wait_until};
use serde_json::{Value, json};

const FLAGS: [&str; 4] = ["--message-rate", "1", "--message-burst", "20"];

fn receipt(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
fn messages_above_the_rate_are_rejected_and_not_delivered() {
    let cluster = Cluster::of(2, &["--message-rate", "10", "--message-burst", "20"]);
    let bob = cluster.user_of(1, "bob");
    let (mut bob_client, _) = Client::welcomed(&cluster.nodes[1].url(&bob));
    let alice = cluster.user_of(0, "alice");
    let (mut alice_client, _) = Client::welcomed(&cluster.nodes[0].url(&alice));
    let send = |id: usize| {
        json!({"type": "send", "id": format!("m{id}"), "to": {"user": bob}, "body": id}).to_string()
    };
    let start = Instant::now();
    for id in 0..40 {
        alice_client.send_text(&send(id));
    }
    let mut accepted = Vec::new();
    let mut rejected = 0;
    for _ in 0..40 {
        let receipt = alice_client.expect("receipt");
        let id = receipt["id"].as_str().unwrap().to_owned();
        if receipt["status"] == "accepted" {
            accepted.push(id);
        } else {
            assert_eq!(receipt["error"]["code"], "rate_limited", "{receipt}");
            assert_eq!(receipt["error"]["retry"], true, "{receipt}");
            rejected += 1;
        }
    }
    let tenths = usize::try_from(start.elapsed().as_millis()).unwrap() / 100;
    assert!((20..=21 + tenths).contains(&accepted.len()), "{accepted:?}");
    let node = &cluster.nodes[0];
    assert_eq!(node.metric("ringpost_rate_limited_total"), rejected);
    assert_eq!(node.metric("ringpost_sessions_over_rate_total"), 0);
    // Only the accepted messages are delivered, in order.
    for id in &accepted {
        assert_eq!(bob_client.expect("message")["id"], id.as_str());
    }
    bob_client.assert_quiet_and_alive();
    // Pings, acks and other sessions are unaffected.
    for _ in 0..50 {
        alice_client.assert_quiet_and_alive();
        alice_client.send_text(r#"{"type":"ack","stream":"inbox","epoch":"x","offset":1}"#);
    }
    let (mut second_session, _) = Client::welcomed(&cluster.nodes[0].url(&alice));
    assert_eq!(second_session.deliver(&bob, "another", "1"), "sent");
    bob_client.expect("message");
    // A rejected message's ID can be reused.
    wait_until(TIMEOUT, "alice can send again", || {
        alice_client.deliver(&bob, "m39", "39") == "sent"
    });
    assert_eq!(bob_client.expect("message")["id"], "m39");
}

#[test]
fn all_requests_except_acks_and_pings_count_toward_the_rate() {
    let cluster = Cluster::of(1, &FLAGS);
    let node = &cluster.nodes[0];
    for (message, kind) in [
        (r#"{"type":"join","id":"x","room":"r"}"#, "receipt"),
        (r#"{"type":"leave","id":"x","room":"r"}"#, "receipt"),
        (r#"{"type":"presence","id":"x","users":["a"]}"#, "receipt"),
        (r#"{"type":"no such type","id":"x"}"#, "receipt"),
        (r#"{"type":"send"}"#, "error"),
    ] {
        let (mut client, _) = Client::welcomed(&node.url("a"));
        for _ in 0..30 {
            client.send_text(message);
        }
        let replies: Vec<_> = (0..30).map(|_| client.recv_json(TIMEOUT)).collect();
        let last = &replies[29];
        assert_eq!(last["type"], kind, "{message}: {last}");
        let error = last.get("error").unwrap_or(last);
        assert_eq!(error["code"], "rate_limited", "{message}: {last}");
        if kind == "receipt" {
            assert_eq!(last["id"], "x", "{message}: {last}");
        }
        client.assert_quiet_and_alive();
    }
}

#[test]
fn replies_to_every_rejected_message_in_a_single_write() {
    let limits = ["--message-rate", "100", "--message-burst", "500"];
    let cluster = Cluster::of(
        1,
        &[&limits[..], &["--max-outbound-bytes", "80000"]].concat(),
    );
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("a"));
    let mut send_batch = |count: usize| {
        let ids: BTreeSet<_> = (0..count).map(|id| id.to_string()).collect();
        let texts: Vec<_> = ids.iter().map(|id| send_text("nobody", id, "1")).collect();
        client.send_texts(&texts);
        let receipts: Vec<_> = (0..count).map(|_| client.expect("receipt")).collect();
        let receipt_ids = receipts
            .iter()
            .map(|receipt| receipt["id"].as_str().unwrap().to_owned());
        assert_eq!(receipt_ids.collect::<BTreeSet<_>>(), ids);
        let is_rejected = |receipt: &&Value| receipt["error"]["code"] == "rate_limited";
        receipts.iter().filter(is_rejected).count()
    };
    send_batch(500);
    // The replies exceed the outbound queue, so the node has to pause between requests, even if it
    // accepts the first one.
    assert!(send_batch(900) > 0);
}

#[test]
fn rate_limited_message_resets_the_invalid_message_count() {
    let cluster = Cluster::of(1, &FLAGS);
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("a"));
    let valid = || send_text("nobody", "x", "1");
    client.send_texts(&vec![valid(); 25]);
    for _ in 0..25 {
        client.expect("receipt");
    }
    for text in [vec!["x".to_owned(); 9], vec![valid()], vec!["x".to_owned()]].concat() {
        client.send_text(&text);
        // Wait for the reply, so that the node reads each message separately.
        client.recv_json(TIMEOUT);
    }
    client.send_text(r#"{"type":"ping","id":"open?"}"#);
    let pong = client.find(TIMEOUT, |reply| reply["id"] == "open?");
    assert!(pong.is_some(), "the session was closed");
}

#[test]
fn client_far_above_the_rate_is_closed_with_4429() {
    let cluster = Cluster::of(1, &FLAGS);
    let node = &cluster.nodes[0];
    let (mut other, _) = Client::welcomed(&node.url("b"));
    let (mut client, _) = Client::welcomed(&node.url("a"));
    for id in 0..200 {
        let send = json!({"type": "send", "id": format!("m{id}"), "qos": 0, "to": {"user": "b"}, "body": 1});
        if client
            .try_send_frame(true, 1, send.to_string().as_bytes())
            .is_err()
        {
            break;
        }
    }
    let (texts, code) = client.read_to_close(TIMEOUT);
    assert_eq!(code, Some(4429), "{texts:?}");
    let failed = texts
        .iter()
        .filter(|text| receipt(text)["status"] == "failed");
    let failed = failed.count();
    assert!((39..60).contains(&failed), "{failed}: {texts:?}");
    let sent = texts.len() - failed;
    for _ in 0..sent {
        other.expect("message");
    }
    other.assert_quiet_and_alive();
    assert_eq!(node.metric("ringpost_sessions_over_rate_total"), 1);
    // The client can reconnect, and the new session starts with a full burst.
    let (mut client, _) = Client::welcomed(&node.url("a"));
    assert_eq!(client.deliver("b", "again", "1"), "sent");
    other.expect("message");
}
