//! Handler verdicts (pass, reject and rewrite) and the `Session` API.

use ringpost_testkit::{Client, Handshake, TIMEOUT};
use serde_json::json;

use super::script::{Script, text_message};

/// Returns the body of the next message from the user `host`.
#[track_caller]
fn next_host_message(client: &mut Client) -> String {
    let message = client.find(TIMEOUT, |m| m["type"] == "message" && m["from"] == "host");
    let message = message.expect("a message from the host");
    assert_eq!(message["stream"], "inbox");
    assert!(
        message["offset"].is_null(),
        "expected a transient message: {message}"
    );
    message["body"].as_str().unwrap().to_owned()
}

#[track_caller]
fn run_command(client: &mut Client, id: &str, command: &str) -> String {
    client.send_json(&text_message(&json!({"user": "host"}), id, command));
    let receipt = client.reply_to(id, TIMEOUT);
    assert_eq!(receipt["status"], "sent", "{receipt}");
    next_host_message(client)
}

#[test]
fn passed_message_arrives_unchanged() {
    let (ring, ..) = Script::start(3);
    let mut alice = ring.client("alice");
    let mut bob = ring.client("bob");
    alice.send_text(r#"{"type":"send","id":"1","to":{"user":"bob"},"body":{"a": 1.0 }}"#);
    assert_eq!(alice.reply_to("1", TIMEOUT)["status"], "accepted");
    let text = bob.text(TIMEOUT).unwrap();
    assert!(text.contains(r#""body":{"a": 1.0 }"#), "{text}");
}

#[test]
fn rejected_message_fails_with_the_handlers_error_code() {
    let (ring, ..) = Script::start(1);
    let mut alice = ring.client("alice");
    let mut bob = ring.client("bob");
    alice.send_json(&text_message(&json!({"user": "bob"}), "1", "reject"));
    let error = &alice.reply_to("1", TIMEOUT)["error"];
    let expected = json!({"code": "not_allowed", "message": "not that", "retry": false});
    assert_eq!(error, &expected);
    alice.send_json(&text_message(&json!({"user": "bob"}), "2", "limit"));
    let error = &alice.reply_to("2", TIMEOUT)["error"];
    assert_eq!(
        (&error["code"], &error["retry"]),
        (&json!("rate_limited"), &json!(true))
    );
    // The rejected message's ID can be reused.
    alice.send_json(&text_message(&json!({"user": "bob"}), "1", "hello"));
    assert_eq!(alice.reply_to("1", TIMEOUT)["status"], "accepted");
    assert_eq!(bob.expect("message")["body"], "hello");
}

#[test]
fn handler_responds_to_client_calls() {
    let (ring, ..) = Script::start(1);
    let mut alice = ring.client("alice");
    let mut call = |method: &str| {
        alice.send_json(&json!({"type": "call", "id": method, "method": method, "body": 7}));
        alice.reply_to(method, TIMEOUT)
    };
    let result = json!({"type": "result", "id": "greet", "body": "alice 7"});
    assert_eq!(call("greet"), result);
    assert_eq!(call("reject")["error"]["message"], "not that");
    assert_eq!(call("other")["error"]["code"], "unsupported");
}

#[test]
fn rewritten_message_keeps_its_id_and_goes_to_the_new_recipient() {
    let (ring, ..) = Script::start(3);
    let [from, to] = [ring.user_of(0, "from"), ring.user_of(1, "to")];
    let other = ring.user_of(2, "other");
    let mut clients = [&from, &to, &other].map(|user| ring.client(user));
    let [sender, receiver, bystander] = &mut clients;
    sender.send_json(&text_message(
        &json!({"user": other}),
        "1",
        &format!("to {to}"),
    ));
    let receipt = sender.reply_to("1", TIMEOUT);
    assert_eq!(
        (&receipt["status"], &receipt["replicas"]),
        (&json!("accepted"), &json!(2))
    );
    let message = receiver.expect("message");
    assert_eq!(
        (&message["body"], &message["id"]),
        (&json!("for you"), &json!("1"))
    );
    assert_eq!(message["from"], json!(from));
    bystander.assert_quiet_and_alive();
}

#[test]
fn message_rewritten_over_the_size_limit_fails() {
    let (ring, ..) = Script::start(1);
    let mut alice = ring.client("alice");
    let mut bob = ring.client("bob");
    // Including its quotes, the first body is one byte over the limit, and the second is exactly at
    // it.
    for (id, length) in [("1", 65_535), ("2", 65_534)] {
        alice.send_json(&text_message(
            &json!({"user": "bob"}),
            id,
            &format!("long {length}"),
        ));
    }
    let error = &alice.reply_to("1", TIMEOUT)["error"];
    assert_eq!(
        (&error["code"], &error["retry"]),
        (&json!("too_large"), &json!(false))
    );
    assert_eq!(alice.reply_to("2", TIMEOUT)["status"], "accepted");
    assert_eq!(bob.expect("message")["id"], "2");
}

#[test]
fn handler_can_broadcast_even_though_clients_cannot() {
    let (ring, ..) = Script::start(3);
    let mut all: Vec<_> = (0..3)
        .map(|node| ring.client(&ring.user_of(node, "u")))
        .collect();
    all[0].send_json(&json!({"type": "send", "id": "1", "to": "everyone", "body": "hello"}));
    assert_eq!(
        all[0].reply_to("1", TIMEOUT)["error"]["code"],
        "not_allowed"
    );
    all[0].send_json(&text_message(&json!({"user": "nobody"}), "2", "all"));
    assert_eq!(all[0].reply_to("2", TIMEOUT)["status"], "sent");
    for client in &mut all {
        let message = client.find(TIMEOUT, |m| m["type"] == "message").unwrap();
        assert_eq!(
            (&message["stream"], &message["id"]),
            (&json!("everyone"), &json!("2"))
        );
    }
}

#[test]
fn handler_reply_reaches_only_its_own_session() {
    let (ring, ..) = Script::start(1);
    let mut phone = ring.client("alice");
    let mut laptop = ring.client("alice");
    assert_eq!(run_command(&mut phone, "1", "count"), "1");
    laptop.assert_quiet_and_alive();
}

#[test]
fn each_session_has_its_own_state() {
    let (ring, ..) = Script::start(1);
    let mut phone = ring.client("alice");
    let mut laptop = ring.client("alice");
    for expected in 1..=3 {
        assert_eq!(
            run_command(&mut phone, &expected.to_string(), "count"),
            expected.to_string()
        );
    }
    assert_eq!(run_command(&mut laptop, "l1", "count"), "1");
    let address = run_command(&mut phone, "w", "where");
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    assert_eq!(run_command(&mut phone, "c", "claims"), "None");
}

#[test]
fn session_reports_the_client_address_from_a_trusted_proxy() {
    let (ring, ..) = Script::start(1);
    let proxied = Handshake::to(&format!("{}/ws?user=alice", ring.url(0)));
    let proxied = proxied.header("X-Forwarded-For", "10.9.9.9, 192.0.2.1:4711");
    let mut alice = proxied.connect().unwrap();
    alice.expect("welcome");
    assert_eq!(run_command(&mut alice, "w", "where"), "192.0.2.1:4711");
}

#[test]
fn handler_can_join_and_leave_rooms_for_a_session() {
    let (ring, ..) = Script::start(3);
    let [alice, bob] = [ring.user_of(0, "alice"), ring.user_of(1, "bob")];
    let mut alice = ring.client(&alice);
    let mut bob = ring.client(&bob);
    assert_eq!(run_command(&mut alice, "1", "join lobby"), "Ok(())");
    bob.send_json(&text_message(&json!({"room": "lobby"}), "m1", "hello"));
    assert_eq!(bob.reply_to("m1", TIMEOUT)["status"], "accepted");
    let message = alice
        .find(TIMEOUT, |m| m["stream"] == "room:lobby")
        .unwrap();
    assert_eq!(message["body"], "hello");
    assert_eq!(run_command(&mut alice, "2", "leave lobby"), "true");
    assert_eq!(run_command(&mut alice, "3", "leave lobby"), "false");
    bob.send_json(&text_message(&json!({"room": "lobby"}), "m2", "anybody?"));
    assert_eq!(bob.reply_to("m2", TIMEOUT)["status"], "accepted");
    alice.assert_quiet_and_alive();
}

#[test]
fn client_cannot_join_a_room_that_the_handler_rejects() {
    let (ring, ..) = Script::start(1);
    let mut alice = ring.client("alice");
    let mut boss = ring.client("boss");
    let join = json!({"type": "join", "id": "1", "room": "staff"});
    alice.send_json(&join);
    let error = &alice.reply_to("1", TIMEOUT)["error"];
    assert_eq!(
        (&error["code"], &error["message"]),
        (&json!("not_allowed"), &json!("for staff"))
    );
    boss.send_json(&join);
    assert_eq!(boss.reply_to("1", TIMEOUT)["status"], "joined");
    // A batch join admits the client to the allowed rooms only.
    let rooms = json!([{"room": "staff"}, {"room": "lobby"}]);
    alice.send_json(&json!({"type": "join", "id": "2", "rooms": rooms}));
    let receipt = alice.reply_to("2", TIMEOUT);
    assert_eq!(
        receipt["rooms"][0]["error"]["code"], "not_allowed",
        "{receipt}"
    );
    assert!(receipt["rooms"][1]["offset"].is_u64(), "{receipt}");
    alice.send_json(&json!({"type": "join", "id": "3", "rooms": [{"room": "staff"}]}));
    let receipt = alice.reply_to("3", TIMEOUT);
    assert_eq!(receipt["status"], "joined", "{receipt}");
    assert_eq!(receipt["rooms"].as_array().map(Vec::len), Some(1));
    assert_eq!(
        receipt["rooms"][0]["error"]["code"], "not_allowed",
        "a batch reports each room's outcome, even if all are rejected: {receipt}"
    );
    for (id, room) in [("s", "staff"), ("l", "lobby")] {
        boss.send_json(&text_message(&json!({"room": room}), id, "hello"));
        assert_eq!(boss.reply_to(id, TIMEOUT)["status"], "accepted");
    }
    let message = alice.find(TIMEOUT, |m| m["type"] == "message").unwrap();
    assert_eq!(message["stream"], "room:lobby");
}
