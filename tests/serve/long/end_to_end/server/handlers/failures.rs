//! Session shutdown, slow handlers and handler panics.

use std::time::Duration;

use ringpost::error::{CloseCode, ErrorCode};
use ringpost::{Handler, Node, Session};
use ringpost_testkit::client::Event;
use ringpost_testkit::frames::{CLOSE, PING, TEXT};
use ringpost_testkit::raw_ws::RawWs;
use ringpost_testkit::{Client, TIMEOUT, scaled};
use serde_json::json;

use super::ring::Ring;
use super::script::{Script, room, text_message, user};

#[test]
fn panic_closes_only_its_own_session() {
    let (ring, _, calls) = Script::start(1);
    let mut alice = ring.client("alice");
    calls.expect(&["open alice"]);
    let mut bob = ring.client("bob");
    calls.expect(&["open bob"]);
    alice.send_json(&text_message(
        &json!({"user": "bob"}),
        "1",
        "panic on purpose",
    ));
    alice.send_json(&text_message(
        &json!({"user": "bob"}),
        "2",
        "never looked at",
    ));
    let (texts, code) = alice.read_to_close(TIMEOUT);
    assert_eq!((texts, code), (vec![], Some(1011)));
    calls.expect(&["Panicked alice", "close alice"]);
    assert_eq!(ring.metric(0, "handler_panics"), 1);
    // Other sessions are unaffected, and alice can reconnect.
    bob.assert_quiet_and_alive();
    let mut alice = ring.client("alice");
    alice.send_json(&text_message(&json!({"user": "bob"}), "3", "back again"));
    assert_eq!(bob.expect("message")["body"], "back again");
}

#[test]
fn panic_in_on_open_closes_the_session_with_1011() {
    let (ring, _, calls) = Script::start(1);
    let mut client = Client::connect_following(&format!("{}/ws?user=unlucky", ring.url(0)));
    assert_eq!(client.read_to_close(TIMEOUT).1, Some(1011));
    calls.expect(&["open unlucky", "Panicked unlucky", "close unlucky"]);
}

#[test]
fn slow_handler_delays_only_its_own_session() {
    let (ring, script, calls) = Script::start(1);
    let mut alice = ring.client("alice");
    calls.expect(&["open alice"]);
    let mut bob = ring.client("bob");
    calls.expect(&["open bob"]);
    alice.send_json(&text_message(&json!({"user": "bob"}), "1", "wait"));
    alice.send_json(&text_message(&json!({"user": "bob"}), "2", "later"));
    calls.expect(&["waits alice"]);
    // The node still serves bob, and still delivers his messages to alice.
    bob.send_json(&text_message(&json!({"user": "alice"}), "b1", "hello"));
    assert_eq!(bob.reply_to("b1", TIMEOUT)["status"], "accepted");
    assert_eq!(alice.expect("message")["body"], "hello");
    bob.assert_quiet_and_alive();
    script.gate.add_permits(1);
    let messages = [bob.expect("message"), bob.expect("message")];
    assert_eq!(messages.map(|m| m["id"].clone()), ["1", "2"]);
    for id in ["1", "2"] {
        assert_eq!(alice.reply_to(id, TIMEOUT)["status"], "accepted");
    }
}

#[test]
fn client_is_pinged_but_not_timed_out_while_its_handler_is_blocked() {
    struct Stuck;

    #[ringpost::async_trait]
    impl Handler for Stuck {
        async fn on_open(&self, _: &Session) {
            std::future::pending::<()>().await;
        }
    }

    let ring = Ring::of(1, async |mut config: ringpost::Config| {
        config.limits.heartbeat_interval = Duration::from_secs(1);
        config.limits.heartbeat_timeout = Duration::from_secs(1);
        Node::start_with(config, Stuck).await.unwrap()
    });
    let address = ring.url(0).strip_prefix("ws://").unwrap();
    let mut client = RawWs::connect(address, "/ws?user=alice").unwrap();
    client.read_frame().unwrap().expect("the welcome");
    // The client ignores every ping, and the third arrives after the first would have timed out.
    for _ in 0..3 {
        let frame = client.read_frame_within(TIMEOUT).unwrap().unwrap();
        assert_eq!(frame.opcode, PING);
    }
}

#[test]
fn on_close_waits_for_on_message_to_return() {
    let (ring, script, calls) = Script::start(1);
    let mut alice = ring.client("alice");
    alice.send_json(&text_message(&json!({"user": "bob"}), "1", "wait"));
    calls.expect(&["open alice", "waits alice"]);
    drop(alice);
    script.gate.add_permits(1);
    calls.expect(&["close alice"]);
}

#[test]
fn disconnected_user_is_offline_while_on_close_is_still_running() {
    let (ring, script, calls) = Script::start(1);
    let mut bob = ring.client("bob");
    bob.send_json(&json!({"type":"join","id":"j","room":"lobby"}));
    assert_eq!(bob.reply_to("j", TIMEOUT)["status"], "joined");
    let mut alice = ring.client("endless-alice");
    alice.send_json(&json!({"type":"join","id":"j","room":"lobby"}));
    assert_eq!(alice.reply_to("j", TIMEOUT)["status"], "joined");
    calls.expect(&["open bob", "open endless-alice"]);
    drop(alice);
    calls.expect(&["waits endless-alice"]);
    bob.send_json(&json!({"type":"presence","id":"p","users":["endless-alice"]}));
    let presence = bob.reply_to("p", TIMEOUT);
    assert_eq!(presence["online"]["endless-alice"], false, "{presence}");
    bob.send_json(&json!({"type":"presence","id":"q","room":"lobby"}));
    assert_eq!(bob.reply_to("q", TIMEOUT)["users"], json!(["bob"]));
    let to = json!({"user": "endless-alice"});
    bob.send_json(&json!({"type":"send","id":"m","to":to,"body":1,"qos":0}));
    assert_eq!(bob.reply_to("m", TIMEOUT)["error"]["code"], "offline");
    assert_eq!(ring.metric(0, "sessions_closed"), 1);
    script.gate.add_permits(1);
    calls.expect(&["close endless-alice"]);
    assert_eq!(ring.metric(0, "sessions_closed"), 1);
}

#[test]
fn on_error_is_called_for_protocol_errors_but_not_for_normal_closes() {
    let (ring, _, calls) = Script::start(1);
    let mut alice = ring.client("alice");
    alice.send_frame(true, TEXT, b"\xff");
    assert_eq!(alice.read_to_close(TIMEOUT).1, Some(1007));
    calls.expect(&["open alice", "Violation(InvalidUtf8) alice", "close alice"]);
    ring.client("bob").close();
    calls.expect(&["open bob", "close bob"]);
    let mut carol = ring.client("carol");
    carol.send_json(&text_message(&json!({"user": "bob"}), "1", "close 4999"));
    assert_eq!(carol.read_to_close(TIMEOUT).1, Some(4999));
    calls.expect(&["open carol", "close carol"]);
    let mut dave = ring.client("dave");
    for _ in 0..10 {
        dave.send_text("nonsense");
    }
    assert_eq!(dave.read_to_close(TIMEOUT).1, Some(4500));
    calls.expect(&["open dave", "NotTheProtocol dave", "close dave"]);
}

#[test]
fn client_initiated_close_is_never_an_error() {
    let (ring, _, calls) = Script::start(1);
    for code in [
        1002_u16, 1007, 1009, 1011, 1013, 4408, 4413, 4429, 4500, 1000,
    ] {
        let mut alice = ring.client("alice");
        alice.send_frame(true, CLOSE, &code.to_be_bytes());
        assert_eq!(alice.read_to_close(TIMEOUT).1, Some(code));
        calls.expect(&["open alice", "close alice"]);
    }
    assert_eq!(ring.metric(0, "slow_readers"), 0);
    assert_eq!(ring.metric(0, "handler_panics"), 0);
}

#[test]
fn application_can_close_a_session_once_and_only_with_a_valid_code() {
    let (ring, script, calls) = Script::start(1);
    let mut alice = ring.client("alice");
    calls.expect(&["open alice"]);
    let session = script.last.lock().unwrap().clone().unwrap();
    assert!(!session.close_with(1006, "no such code"));
    assert!(!session.close_with(5000, "no such code"));
    alice.assert_quiet_and_alive();
    assert!(session.is_open());
    assert!(session.close_with(4000, "the end"));
    assert!(!session.close(CloseCode::Normal, "a second one"));
    assert!(!session.is_open());
    let closed = alice.event(TIMEOUT);
    assert_eq!(closed, Some(Event::Close(Some(4000), "the end".to_owned())));
    assert!(!session.send(&user("host"), "too late"));
}

#[test]
fn client_that_stops_reading_is_closed_as_too_slow() {
    let (ring, script, calls) = Script::start(1);
    let _alice = ring.client("alice");
    calls.expect(&["open alice"]);
    let session = script.last.lock().unwrap().clone().unwrap();
    let body = "x".repeat(60_000);
    // Send enough to overflow the kernel's socket buffers.
    let queued = (0..10_000).take_while(|_| session.send(&user("host"), &*body));
    assert!(queued.count() < 10_000);
    // The node drops messages at first, and closes the session after the heartbeat timeout.
    ringpost_testkit::wait_until(3 * TIMEOUT, "the session is closed", || !session.is_open());
    calls.expect(&["TooSlow alice", "close alice"]);
    assert_eq!(ring.metric(0, "slow_readers"), 1);
    assert!(!session.send(&user("host"), "more"));
}

#[test]
fn closed_session_cannot_send_or_join() {
    let (ring, script, calls) = Script::start(1);
    drop(ring.client("alice"));
    calls.expect(&["open alice", "close alice"]);
    let session = script.last.lock().unwrap().clone().unwrap();
    assert!(!session.is_open());
    assert!(!session.send(&user("host"), "anybody there?"));
    let joined = ring.runtime.block_on(session.join(&room("lobby")));
    assert_eq!(joined, Err(ErrorCode::Unknown));
}

#[test]
fn drain_redirects_clients_or_closes_their_sessions() {
    let (ring, _, calls) = Script::start(1);
    let mut alice = ring.client("alice");
    calls.expect(&["open alice"]);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| alice.read_to_close(Duration::from_secs(40)).1);
        ring.drain();
        let code = client.join().unwrap();
        assert!(matches!(code, Some(1012 | 4307)), "{code:?}");
    });
    calls.expect(&["close alice"]);
}

#[test]
fn drain_closes_every_connection_on_a_node_without_a_handler() {
    let ring = Ring::of(1, async |mut config| {
        config.drain_timeout = Duration::ZERO;
        Node::start(config).await.unwrap()
    });
    let address = ring.url(0).strip_prefix("ws://").unwrap();
    let mut alice = RawWs::connect(address, "/ws?user=alice").unwrap();
    alice.read_frame().unwrap().expect("the welcome");
    ring.drain();
    // A session that was still running would wait two seconds for a reply to its Close frame.
    let timeout = scaled(Duration::from_millis(400));
    while alice.read_frame_within(timeout).unwrap().is_some() {}
}
