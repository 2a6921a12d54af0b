//! Moderation callbacks: with `check = "backend"`, the backend reviews client messages before they
//! are accepted.

use std::thread;
use std::time::Duration;

use ringpost_testkit::issuer::{Issuer, KeyFile};
use ringpost_testkit::{Client, Cluster, TIMEOUT};
use serde_json::{Value, json};

use super::access::{Callbacks, assert_rejected, backend, send_request, session, with_backend};

const RULES: &str = r#"
[[room]]
name = "{user}ed" # its options apply to `checked`, but it grants alice nothing there
[[room]]
name = "checked*"
check = "backend"
[[room]]
name = "typing"
check = "backend"
check_transient = false
[[user]]
name = "child"
check = "backend"
[[user]]
name = "teen"
check = "backend"
check_transient = false
"#;

/// A node, its moderation backend, and a session for a member of the room `checked`.
struct Moderated {
    cluster: Cluster,
    alice: Client,
    received: Callbacks,
    _keys: KeyFile,
}

impl Moderated {
    fn start() -> Self {
        let (address, received) = backend(|callback| match callback["body"].as_str() {
            Some("spam") => json!({"allow": false, "reason": "no spam"}).to_string(),
            Some("rude") => json!({"allow": true, "body": "***"}).to_string(),
            Some("huge") => json!({"allow": true, "body": "x".repeat(70_000)}).to_string(),
            Some("odd") => "yes".to_owned(),
            Some("silence") => String::new(),
            body => {
                if body == Some("slow") {
                    thread::sleep(Duration::from_millis(100));
                }
                json!({"allow": true}).to_string()
            }
        });
        let issuer = Issuer::new("k");
        let keys = KeyFile::of(&[&issuer]);
        let cluster = with_backend(RULES, &keys, address, &["--clients-may-broadcast"]);
        cluster.nodes[0].call_admin("PUT", "/v1/rooms/checked/members/alice", "{}");
        let claims = json!({"rooms": {"free": "w", "typing": "w"}, "users": {"*": "w"}});
        let alice = session(&cluster, 0, &issuer, "alice", &claims);
        Self {
            cluster,
            alice,
            received,
            _keys: keys,
        }
    }

    /// Sends a request and returns the reply. `fields` override the default, a `send` to the room
    /// `checked`.
    fn request(&mut self, fields: &Value) -> Value {
        send_request(&mut self.alice, request(fields))
    }

    /// Returns the message bodies stored in the room `checked`.
    fn stored(&self) -> Vec<Value> {
        let page = self.cluster.nodes[0]
            .get_admin("/v1/rooms/checked/messages")
            .json();
        let messages = page["messages"].as_array().expect("a list");
        messages
            .iter()
            .map(|message| message["body"].clone())
            .collect()
    }

    fn callbacks(&self) -> Vec<Value> {
        self.received
            .lock()
            .expect("no thread has panicked")
            .clone()
    }
}

fn request(fields: &Value) -> Value {
    let mut request = json!({"type": "send", "to": {"room": "checked"}});
    for (name, value) in fields.as_object().expect("an object") {
        request[name] = value.clone();
    }
    request
}

#[test]
fn backend_can_allow_reject_or_replace_messages_and_edits() {
    let mut chat = Moderated::start();
    let first = chat.request(&json!({"body": "hello"}))["id"].clone();
    assert_rejected(&chat.request(&json!({"body": "spam"})), "no spam");
    assert_eq!(chat.request(&json!({"body": "rude"}))["status"], "accepted");
    assert_eq!(
        chat.request(&json!({"body": "huge"}))["error"]["code"],
        "too_large"
    );
    let edit = |body| json!({"type": "edit", "target": first, "body": body});
    assert_rejected(&chat.request(&edit("spam")), "no spam");
    assert_eq!(chat.stored(), ["hello", "***"]);
    chat.request(&edit("rude"));
    assert_eq!(chat.stored(), ["***", "***"]);
    assert_rejected(
        &chat.request(&json!({"to": {"user": "child"}, "body": "spam"})),
        "no spam",
    );

    let mut callbacks = chat.callbacks();
    assert_eq!(callbacks[0]["claims"].take()["sub"], "alice");
    let expected = json!({"action": "check", "user": "alice", "to": {"room": "checked"}, "id": first, "body": "hello", "claims": null});
    assert_eq!(callbacks[0], expected);
    assert_eq!(callbacks[4]["target"], first);
    assert_eq!(callbacks[6]["to"], json!({"user": "child"}));
    let node = &chat.cluster.nodes[0];
    assert_eq!(node.metric("ringpost_moderation_rejected_total"), 3);
    assert_eq!(node.metric("ringpost_moderation_replaced_total"), 2);
}

#[test]
fn failed_callback_is_retryable_and_other_messages_keep_their_order() {
    let mut chat = Moderated::start();
    let bodies = ["slow", "quick", "silence", "odd", "last"];
    chat.alice
        .send_texts(&bodies.map(|text| request(&json!({"id": text, "body": text})).to_string()));
    for id in ["silence", "odd"] {
        let error = &chat.alice.reply_to(id, TIMEOUT)["error"];
        assert!(
            error["code"] == "unreachable" && error["retry"] == true,
            "{error}"
        );
    }
    chat.alice.reply_to("last", TIMEOUT);
    assert_eq!(chat.stored(), ["slow", "quick", "last"]);
}

#[test]
fn transient_messages_are_moderated_unless_the_rule_exempts_them() {
    let mut chat = Moderated::start();
    for to in [
        json!({"room": "checked"}),
        json!({"user": "child"}),
        json!("everyone"),
    ] {
        let reply = chat.request(&json!({"to": to, "body": "spam", "qos": 0}));
        assert_rejected(&reply, "no spam");
        let callback = chat.callbacks().pop().expect("a callback");
        assert_eq!((&callback["to"], &callback["qos"]), (&to, &json!(0)));
    }
    // Messages without an ID get no receipt, so check what a subscriber receives instead.
    chat.alice.send_texts(
        &["spam", "rude"].map(|body| request(&json!({"body": body, "qos": 0})).to_string()),
    );
    let message = chat.alice.find(TIMEOUT, |frame| frame["type"] == "message");
    assert_eq!(message.expect("a message")["body"], "***");

    for to in [json!({"room": "typing"}), json!({"user": "teen"})] {
        let before = chat.callbacks().len();
        chat.request(&json!({"to": to, "body": "spam", "qos": 0}));
        assert_eq!(chat.callbacks().len(), before, "{to}");
        assert_rejected(&chat.request(&json!({"to": to, "body": "spam"})), "no spam");
    }
}

#[test]
fn appends_cannot_bypass_moderation() {
    let mut chat = Moderated::start();
    assert_rejected(
        &chat.request(&json!({"body": "", "open": true})),
        "cannot be streamed",
    );
    let open = request(&json!({"from": "alice", "id": "m", "body": "sp", "open": true}));
    chat.cluster.nodes[0].call_admin("POST", "/v1/send", &open.to_string());
    let append = json!({"type": "append", "target": "m", "text": "am"});
    assert_rejected(&chat.request(&append), "cannot be streamed");
    assert_eq!(chat.stored(), ["sp"]);
}

#[test]
fn only_authorized_client_text_for_moderated_streams_is_checked() {
    let mut chat = Moderated::start();
    let open = request(&json!({"from": "alice", "id": "m", "body": "spam", "open": true}));
    chat.cluster.nodes[0].call_admin("POST", "/v1/send", &open.to_string());
    for (fields, status) in [
        (json!({"type": "cancel", "target": "m"}), "accepted"),
        (json!({"type": "delete", "target": "m"}), "accepted"),
        (
            json!({"body": "spam", "qos": 0, "to": {"room": "typing"}}),
            "sent",
        ),
        (json!({"body": "spam", "to": {"room": "free"}}), "accepted"),
        (json!({"body": "spam", "to": {"user": "bob"}}), "accepted"),
        (
            json!({"body": "hello", "to": {"room": "checked-2"}}),
            "failed",
        ),
    ] {
        assert_eq!(chat.request(&fields)["status"], status, "{fields}");
    }
    assert_eq!(chat.callbacks(), [] as [Value; 0]);
}

#[test]
fn reaction_names_are_moderated_when_added_but_not_when_removed() {
    let mut chat = Moderated::start();
    let message = json!({"from": "bob", "to": {"room": "checked"}, "id": "m", "body": 1});
    chat.cluster.nodes[0].call_admin("POST", "/v1/send", &message.to_string());
    let react =
        |name, on| json!({"type": "react", "author": "bob", "target": "m", "name": name, "on": on});
    assert_rejected(&chat.request(&react("spam", true)), "no spam");
    assert_eq!(chat.request(&react("huge", true))["status"], "failed");
    for (name, on) in [("rude", true), ("nice", true), ("nice", false)] {
        assert_eq!(chat.request(&react(name, on))["status"], "accepted");
    }
    let page = chat.cluster.nodes[0].call_admin("GET", "/v1/rooms/checked/messages", "");
    let expected = json!({"***": {"count": 1, "users": ["alice"]}});
    assert_eq!(page["messages"][0]["reactions"], expected);

    let fields = |callback: &Value| {
        json!(["action", "user", "author", "target", "reaction"].map(|field| &callback[field]))
    };
    let actual: Vec<_> = chat.callbacks().iter().map(fields).collect();
    let expected =
        ["spam", "huge", "rude", "nice"].map(|name| json!(["check", "alice", "bob", "m", name]));
    assert_eq!(actual, expected);
}
