//! Calls from clients to the backend.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};

use ringpost_testkit::client::{Client, outcome};
use ringpost_testkit::issuer::{Issuer, KeyFile};
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, Signal, cluster};
use serde_json::{Value, json};

use super::access::{backend, join, send_request, session, start_with_backend, with_backend};
use super::user_of;

const RULES: &str = "[[room]]\nname = '*'\njoin = 'anyone'\nsend = 'anyone'";

struct App {
    cluster: Cluster,
    issuer: Issuer,
    _keys: KeyFile,
}

impl App {
    fn start(backend: SocketAddr, args: &[&str]) -> Self {
        let issuer = Issuer::new("k");
        let keys = KeyFile::of(&[&issuer]);
        Self {
            cluster: with_backend(RULES, &keys, backend, args),
            issuer,
            _keys: keys,
        }
    }

    fn session(&self, user: &str) -> Client {
        session(
            &self.cluster,
            0,
            &self.issuer,
            user,
            &json!({"team": "red"}),
        )
    }
}

/// Responds with the call's argument, or never if that is `null`.
fn as_told(callback: &Value) -> String {
    let response = Some(&callback["body"]).filter(|body| !body.is_null());
    response.map_or_default(Value::to_string)
}

fn call(client: &mut Client, body: &Value) -> Value {
    send_request(client, json!({"type": "call", "method": "m", "body": body}))
}

fn code_and_retry(reply: &Value) -> Value {
    json!([reply["error"]["code"], reply["error"]["retry"]])
}

#[test]
fn the_client_receives_the_backends_result_or_error() {
    let (address, received) = backend(as_told);
    let app = App::start(address, &["--call-timeout", "2s"]);
    let mut alice = app.session("alice");
    for result in [json!({"of": 3}), Value::Null] {
        let reply = call(&mut alice, &json!({"result": result}));
        assert_eq!(
            (&reply["type"], &reply["body"]),
            (&json!("result"), &result)
        );
    }
    let coded = |code| json!({"error": {"code": code, "message": "not today"}});
    for (response, code) in [
        (json!({"error": "not today"}), "not_allowed"),
        (coded("out_of_stock"), "out_of_stock"),
        (coded("unreachable"), "unreachable"),
    ] {
        let expected = json!({"code": code, "message": "not today", "retry": false});
        assert_eq!(call(&mut alice, &response)["error"], expected);
    }
    // The outcome is unknown, because the backend may have executed the call.
    for response in [Value::Null, json!({})] {
        let reply = call(&mut alice, &response);
        assert_eq!(code_and_retry(&reply), json!(["unknown", false]));
    }
    let first = received.lock().expect("no thread has panicked")[0].clone();
    let fields = json!([first["action"], first["user"], first["claims"]["team"]]);
    assert_eq!(fields, json!(["call", "alice", "red"]));
}

#[test]
fn a_call_that_was_not_sent_may_be_retried() {
    let [nowhere, ..] = cluster::free_addresses([127, 0, 0, 1].into());
    let app = App::start(nowhere, &[]);
    let reply = call(&mut app.session("alice"), &json!(1));
    assert_eq!(code_and_retry(&reply), json!(["unreachable", true]));
}

#[test]
fn centrifugo_clients_call_the_same_methods() {
    let app = App::start(backend(as_told).0, &[]);
    let url = format!("ws://{}/connection/websocket", app.cluster.nodes[0].listen);
    let mut client = Client::connect(&url).expect("101");
    client.send_json(&json!({"id": 1, "connect": {"token": app.issuer.token("bob", 60)}}));
    client.recv_json(TIMEOUT);
    let mut rpc = |data: Value| {
        client.send_json(&json!({"id": 2, "rpc": {"method": "m", "data": data}}));
        client.recv_json(TIMEOUT)
    };
    assert_eq!(rpc(json!({"result": [1]}))["rpc"]["data"], json!([1]));
    for (response, number) in [
        (json!({}), 100),
        (json!({"error": {"code": "sold_out"}}), 103),
        (json!({"error": {"code": 109}}), 103),
        (json!({"error": {"code": 1409}}), 1409),
    ] {
        let error = &rpc(response)["error"];
        assert_eq!(
            json!([error["code"], error["temporary"]]),
            json!([number, null])
        );
    }
}

#[test]
fn slow_calls_run_concurrently_up_to_a_limit_and_delay_no_other_request() {
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write().expect("no thread has panicked");
    let waiting = Arc::clone(&gate);
    let arrived = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&arrived);
    let (address, _) = backend(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        drop(waiting.read());
        r#"{"result":1}"#.to_owned()
    });
    // The timeout for other callbacks does not apply.
    let app = App::start(address, &["--access-timeout", "1s"]);
    let mut alice = app.session("alice");
    for id in 0..16 {
        alice.send_json(&json!({"type": "call", "id": format!("c{id}"), "method": "m"}));
    }
    let count = || arrived.load(Ordering::Relaxed);
    wait_until(TIMEOUT, "the backend has all calls", || count() == 16);
    let surplus = call(&mut alice, &json!(1));
    assert_eq!(code_and_retry(&surplus), json!(["rate_limited", true]));
    let message = json!({"type": "send", "to": {"room": "r"}, "body": 1});
    assert_eq!(outcome(&send_request(&mut alice, message)), "accepted");
    assert!(alice.text(std::time::Duration::from_millis(1500)).is_none());
    drop(closed);
    for _ in 0..16 {
        alice.expect("result");
    }
    assert_eq!(call(&mut alice, &json!(1))["type"], "result");
    assert_eq!(count(), 17);
}

#[test]
fn a_backends_message_skips_the_calling_session_if_asked_to() {
    let (address, _) = backend(|callback| json!({"result": callback["session"]}).to_string());
    let app = App::start(address, &[]);
    let [mut caller, mut other_tab] = ["alice", "alice"].map(|user| app.session(user));
    join(&mut caller, "r");
    join(&mut other_tab, "r");
    let session = call(&mut caller, &json!(1))["body"].clone();
    for qos in [0, 1] {
        let ids = ["skipped", "echoed"].map(|id| format!("{id}{qos}"));
        for (id, echo) in ids.iter().zip([false, true]) {
            let message = json!({"from": "bot", "to": {"room": "r"}, "id": id, "body": 1,
                "qos": qos, "session": session, "echo": echo});
            app.cluster.nodes[0].call_admin("POST", "/v1/send", &message.to_string());
            assert_eq!(other_tab.expect("message")["id"], **id);
        }
        assert_eq!(caller.expect("message")["id"], ids[1]);
    }
}

#[test]
fn a_stopping_node_replies_to_pending_calls_before_it_closes_their_sessions() {
    for (nodes, mode) in [(3, "never"), (3, "auto"), (1, "auto")] {
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write().expect("no thread has panicked");
        let waiting = Arc::clone(&gate);
        let arrived = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&arrived);
        let (address, _) = backend(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            drop(waiting.read());
            r#"{"result":1}"#.to_owned()
        });
        let issuer = Issuer::new("k");
        let keys = KeyFile::of(&[&issuer]);
        let reserved = Cluster::reserve(nodes).with_rules(RULES);
        let mut cluster = start_with_backend(reserved, &keys, address, &["--redirect", mode]);
        let user = user_of(&cluster, &issuer, 0);
        let [mut caller, mut idle] = [(); 2].map(|()| {
            let token = issuer.token(&user, 600);
            Client::welcomed(&format!(
                "ws://{}/ws?token={token}",
                cluster.nodes[0].listen
            ))
            .0
        });
        caller.send_json(&json!({"type": "call", "id": "c", "method": "m"}));
        wait_until(TIMEOUT, "the backend has the call", || {
            arrived.load(Ordering::Relaxed) == 1
        });
        cluster.nodes[0].signal(Signal::Terminate);
        // Neither client follows its redirect, so the node now tries to close both sessions.
        idle.read_to_close(2 * TIMEOUT);
        if nodes == 1 {
            cluster.nodes[0].wait_for_log("clients are waiting for replies");
            let receipt = caller.request(&json!({"type": "call", "id": "late", "method": "m"}));
            assert_eq!(receipt["error"]["code"], "unreachable", "{receipt}");
        }
        drop(closed);
        let (texts, _) = caller.read_to_close(TIMEOUT);
        let has = |kind: &str| texts.iter().any(|text| text.contains(kind));
        assert!(has("result"), "{nodes} nodes, {mode}: {texts:?}");
        assert_eq!(has("redirect"), nodes > 1, "{texts:?}");
    }
}
