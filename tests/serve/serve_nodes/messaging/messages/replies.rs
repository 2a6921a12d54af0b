//! Replies to client requests, and close codes for invalid ones.

use ringpost_testkit::client::{outcome, send_text};
use ringpost_testkit::frames::{BINARY, CONTINUATION, PING, TEXT};
use ringpost_testkit::raw_ws::{ClientFrame, RawWs};
use ringpost_testkit::{Client, Cluster, Event, TIMEOUT};
use serde_json::{Value, json};

use super::RECEIPT_TIMEOUT;

#[test]
fn rejected_requests_get_one_reply_with_their_id_and_an_error_code() {
    let cluster = Cluster::of(2, &[]);
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    let to = json!({"user": "alice"});
    let local = cluster.user_of(0, "off");
    let remote = cluster.user_of(1, "off");
    let cases = [
        (
            json!({"type":"send","to":{"user":local},"qos":0,"body":1}),
            "offline",
        ),
        (
            json!({"type":"send","to":{"user":remote},"qos":0,"body":1}),
            "offline",
        ),
        (
            json!({"type":"send","to":to,"qos":0,"notify":true,"body":1}),
            "bad_request",
        ),
        (
            json!({"type":"send","to":"everyone","body":1}),
            "not_allowed",
        ),
        (
            json!({"type":"send","to":"everyone","qos":1,"body":1}),
            "bad_request",
        ),
        (json!({"type":"join","room":""}), "bad_request"),
        (json!({"type":"leave"}), "bad_request"),
        (json!({"type":"auth","token":"x"}), "unsupported"),
        (json!({"type":"send","qos":0,"body":1}), "bad_request"),
        (json!({"type":"send","to":to,"qos":0}), "bad_request"),
        (
            json!({"type":"send","to":to,"qos":2,"body":1}),
            "bad_request",
        ),
        (
            json!({"type":"send","to":to,"qos":"0","body":1}),
            "bad_request",
        ),
        (
            json!({"type":"send","to":{"user":""},"qos":0,"body":1}),
            "bad_request",
        ),
        (
            json!({"type":"send","to":{"user":"a\n"},"qos":0,"body":1}),
            "bad_request",
        ),
        (
            json!({"type":"send","to":{"user":7},"qos":0,"body":1}),
            "bad_request",
        ),
        (
            json!({"type":"send","to":"somebody","qos":0,"body":1}),
            "bad_request",
        ),
        (json!({"type":"presence"}), "bad_request"),
        (json!({"type":"presence","users":["a",1]}), "bad_request"),
    ];
    for (number, (mut request, code)) in cases.into_iter().enumerate() {
        let id = format!("r{number}");
        request["id"] = json!(id);
        client.send_json(&request);
        let reply = client.reply_to(&id, RECEIPT_TIMEOUT);
        assert_eq!(outcome(&reply), code, "{request}: {reply}");
        let retry = code == "offline";
        assert_eq!(reply["error"]["retry"], retry, "{request}: {reply}");
        client.assert_quiet_and_alive();
    }
    let without_id = json!({"type":"send","to":to,"qos":0,"body":1});
    let long = "i".repeat(65);
    for id in [json!(null), json!(7), json!(""), json!(long)] {
        let mut request = without_id.clone();
        request["id"] = id;
        client.send_json(&request);
        let error = client.expect("error");
        assert_eq!(error["code"], "bad_request", "{request}: {error}");
        assert_eq!(error["retry"], false, "{request}: {error}");
        assert!(error["message"].is_string(), "{request}: {error}");
    }
    let ack = |offset| json!({"type":"ack","stream":"inbox","epoch":"0","offset":offset});
    client.send_json(&ack(json!("1")));
    assert_eq!(client.expect("error")["code"], "bad_request");
    client.send_json(&ack(json!(1)));
    client.assert_quiet_and_alive();
    let mut request = without_id;
    request["id"] = json!("i".repeat(64));
    request["color"] = json!("unknown fields are ignored");
    client.send_json(&request);
    client.expect("message");
    assert_eq!(outcome(&client.expect("receipt")), "sent");
}

#[test]
fn unknown_type_gets_an_error_without_closing_the_connection() {
    let cluster = Cluster::of(1, &[]);
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    for _ in 0..20 {
        client.send_text(r#"{"type":"dance"}"#);
        let error = client.expect("error");
        assert!(
            error["code"].is_string() && error["message"].is_string(),
            "{error}"
        );
        client.send_text(r#"{"type":"dance","id":"d1"}"#);
        let reply = client.recv_json(TIMEOUT);
        assert_eq!(reply["id"], "d1", "{reply}");
    }
    client.assert_quiet_and_alive();
}

#[test]
fn replies_to_ping_with_pong() {
    let cluster = Cluster::of(1, &[]);
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    client.send_text(r#"{"type":"ping","id":"x"}"#);
    assert_eq!(
        client.text(TIMEOUT).as_deref(),
        Some(r#"{"type":"pong","id":"x"}"#)
    );
    client.send_text(r#" { "type" : "ping" } "#);
    assert_eq!(client.text(TIMEOUT).as_deref(), Some(r#"{"type":"pong"}"#));
    client.send_frame(true, PING, b"protocol");
    assert_eq!(
        client.event(TIMEOUT),
        Some(Event::Pong(b"protocol".to_vec()))
    );
}

#[test]
fn ten_invalid_messages_in_a_row_close_the_connection_with_4500() {
    let cluster = Cluster::of(1, &[]);
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    let invalid = [
        (TEXT, "not JSON"),
        (TEXT, "[1]"),
        (TEXT, "{\"type\":"),
        (BINARY, "{}"),
    ];
    let mut invalid = invalid.iter().cycle();
    // Nine invalid messages followed by a valid one leave the connection open.
    for _ in 0..3 {
        for (opcode, payload) in invalid.by_ref().take(9) {
            client.send_frame(true, *opcode, payload.as_bytes());
            client.expect("error");
        }
        client.assert_quiet_and_alive();
    }
    for (opcode, payload) in invalid.take(10) {
        client.send_frame(true, *opcode, payload.as_bytes());
    }
    let (texts, code) = client.read_to_close(TIMEOUT);
    assert_eq!(code, Some(4500), "{texts:?}");
    assert!((9..=10).contains(&texts.len()), "{texts:?}");
}

/// Builds a `send` request that is exactly `bytes` long.
fn send_of_size(bytes: usize, user: &str) -> String {
    let empty = send_text(user, "big", "\"\"").len();
    send_text(user, "big", &format!("\"{}\"", "x".repeat(bytes - empty)))
}

fn send_fragmented(client: &mut Client, text: &str, count: usize) {
    let fragments: Vec<_> = text.as_bytes().chunks(text.len().div_ceil(count)).collect();
    for (index, fragment) in fragments.iter().enumerate() {
        let opcode = if index == 0 { TEXT } else { CONTINUATION };
        // The server may have closed the connection after an earlier fragment.
        let _ = client.try_send_frame(index + 1 == fragments.len(), opcode, fragment);
    }
}

#[test]
fn message_one_byte_over_the_limit_closes_the_connection_with_1009() {
    let cluster = Cluster::of(2, &[]);
    let alice = cluster.user_of(0, "alice");
    let bob = cluster.user_of(1, "bob");
    let (mut bob_client, welcome) = Client::welcomed(&cluster.nodes[1].url(&bob));
    let limit = welcome["max_message_bytes"]
        .as_u64()
        .expect("the limit is a number");
    let limit = usize::try_from(limit).expect("the limit fits in `usize`");
    let at_limit = send_of_size(limit, &bob);
    let over_limit = send_of_size(limit + 1, &bob);
    for fragments in [1, 3] {
        let mut alice_client = Client::welcomed(&cluster.nodes[0].url(&alice)).0;
        send_fragmented(&mut alice_client, &at_limit, fragments);
        assert_eq!(outcome(&alice_client.expect("receipt")), "sent");
        let message = bob_client.expect("message");
        assert!(
            message["body"]
                .as_str()
                .is_some_and(|b| b.len() > limit - 200)
        );
        send_fragmented(&mut alice_client, &over_limit, fragments);
        let (texts, code) = alice_client.read_to_close(TIMEOUT);
        assert_eq!((texts.len(), code), (0, Some(1009)), "{texts:?}");
    }
    bob_client.assert_quiet_and_alive();
}

#[test]
fn qos_0_send_without_an_id_is_delivered_without_a_receipt() {
    let cluster = Cluster::of(2, &[]);
    let (mut alice, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    for node in 0..2 {
        let bob = cluster.user_of(node, "bob");
        let away = cluster.user_of(node, "away");
        let (mut bob_client, _) = Client::welcomed(&cluster.nodes[node].url(&bob));
        for body in 1..3 {
            alice.send_json(&json!({"type":"send","to":{"user":bob},"qos":0,"body":body}));
            let message = bob_client.expect("message");
            assert_eq!(
                (&message["body"], &message["from"]),
                (&json!(body), &json!("alice"))
            );
            assert!(!message["id"].as_str().unwrap().is_empty());
        }
        alice.send_json(&json!({"type":"send","to":{"user":away},"qos":0,"body":1}));
        alice.send_json(&json!({"type":"send","to":"everyone","qos":0,"body":1}));
        alice.assert_quiet_and_alive();
    }
    for invalid in [
        json!({"type":"send","to":{"user":"bob"},"body":1}),
        json!({"type":"send","to":{"user":"bob"},"qos":0}),
        json!({"type":"send","id":"","to":{"user":"bob"},"qos":0,"body":1}),
    ] {
        alice.send_json(&invalid);
        assert_eq!(alice.expect("error")["code"], "bad_request", "{invalid}");
    }
}

#[test]
fn large_message_does_not_overtake_a_small_one_in_the_same_read() {
    let cluster = Cluster::of(1, &[]);
    let address = cluster.nodes[0].listen.to_string();
    let mut client = RawWs::connect(&address, "/ws?user=alice").expect("the handshake succeeds");
    for (small, large) in [(0, 0), (0, 1), (1, 1)] {
        let send = |(name, qos, bytes): (&str, u8, usize)| {
            let id = format!("{name}{small}{large}");
            let body = "x".repeat(bytes);
            let send = json!({"type":"send","id":id,"to":{"user":"alice"},"qos":qos,"body":body});
            ClientFrame::text(send.to_string()).encode()
        };
        let packet = [("a", small, 1), ("b", large, 1000), ("c", large, 1)].map(send);
        client.send_raw(&packet.concat()).expect("frames sent");
        let mut names = String::new();
        while names.len() < packet.len() {
            let frame = client
                .read_frame()
                .expect("a frame")
                .expect("the connection is open");
            let reply: Value = serde_json::from_slice(&frame.payload).unwrap_or_default();
            if reply["type"] == "message" {
                names.push_str(&reply["id"].as_str().expect("an id")[..1]);
            }
        }
        assert_eq!(names, "abc", "qos {small}, then {large}");
    }
}

#[test]
fn message_sent_right_before_the_close_still_gets_a_receipt() {
    let cluster = Cluster::of(1, &[]);
    let address = cluster.nodes[0].listen.to_string();
    let send = json!({"type":"send","id":"m","to":{"user":"alice"},"qos":0,"body":1}).to_string();
    // The node closes the connection after ten invalid messages.
    for (end, count) in [
        (ClientFrame::close(1000, ""), 1),
        (ClientFrame::text("invalid"), 10),
    ] {
        let client = RawWs::connect(&address, "/ws?user=alice");
        let mut client = client.expect("the handshake succeeds");
        let packet = [
            ClientFrame::text(&send).encode(),
            end.encode().repeat(count),
        ]
        .concat();
        client.send_raw(&packet).expect("frames sent");
        let mut kinds = Vec::new();
        while let Some(frame) = client.read_frame().expect("a frame")
            && frame.opcode == TEXT
        {
            let reply: Value = serde_json::from_slice(&frame.payload).expect("JSON");
            kinds.push(reply["type"].as_str().expect("a type").to_owned());
        }
        kinds.retain(|kind| kind != "error");
        assert_eq!(kinds, ["welcome", "message", "receipt"]);
    }
}
