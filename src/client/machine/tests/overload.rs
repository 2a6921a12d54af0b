//! What the client does when a node says that it is overloaded.

use serde_json::{Value, json};

use super::*;

/// The time that nodes name in these tests, and the longest wait that it may become.
const NAMED: Duration = Duration::from_secs(8);
const LONGEST: Duration = Duration::from_secs(12);
const INSTANT: Duration = Duration::from_millis(1);

impl Script {
    /// Creates a client that has written these stored messages.
    fn sending(ids: &[&str]) -> (Self, ConnectionId) {
        let (mut script, connection) = Self::welcomed(|_| {});
        for id in ids {
            script.try_request(id, RequestKind::AtLeastOnce).unwrap();
        }
        assert_eq!(script.texts(), ids);
        (script, connection)
    }

    fn overloaded(&mut self, connection: ConnectionId, id: &str) {
        let error = json!({"code": "rate_limited", "retry": true, "retry_after_ms": 8000});
        let receipt = json!({"type": "receipt", "id": id, "status": "failed", "error": error});
        self.text(connection, &receipt.to_string());
    }

    /// Takes the written texts. Drops other outputs.
    fn texts(&mut self) -> Vec<String> {
        self.writes().into_iter().map(|(_, text)| text).collect()
    }

    /// Takes a field of each written request. Drops other outputs.
    fn fields(&mut self, name: &str) -> Vec<String> {
        let field = |text: &String| {
            let request: Value = serde_json::from_str(text).unwrap();
            request[name].as_str().unwrap().to_owned()
        };
        self.texts().iter().map(field).collect()
    }

    /// Takes the failures of requests. Drops other outputs.
    fn rejections(&mut self) -> Vec<Failure> {
        let failure = |(_, outcome)| match outcome {
            Err(SendError::Failed(failure)) => *failure,
            other => panic!("{other:?}"),
        };
        self.outcomes().into_iter().map(failure).collect()
    }

    /// Refuses a handshake with 503 and `Retry-After`.
    fn turned_away(&mut self, connection: ConnectionId) {
        let error = Error::Rejected {
            node: "a:1".parse().unwrap(),
            status: 503,
            answer: String::new(),
            retry_after: Some(NAMED),
        };
        self.input(connection, Input::Ended(error));
    }
}

#[test]
fn rejected_sends_are_repeated_after_the_wait_in_their_order_and_in_a_growing_window() {
    let (mut script, connection) = Script::sending(&["a", "b", "c"]);
    script.overloaded(connection, "a");
    script.try_request("d", RequestKind::AtLeastOnce).unwrap();
    script.overloaded(connection, "b");
    script.overloaded(connection, "c");
    script.pass(NAMED.saturating_sub(INSTANT));
    assert_eq!(script.outputs(), []);
    script.pass(LONGEST.saturating_sub(NAMED) + INSTANT);
    assert_eq!(script.texts(), ["a"]);
    script.sent(connection, "a");
    assert_eq!(script.texts(), ["b", "c"]);
    script.sent(connection, "b");
    assert_eq!(script.texts(), ["d"]);
    script.sent(connection, "c");
    assert!(matches!(script.outcomes()[..], [(3, Ok(_))]));
}

#[test]
fn the_wait_is_random_and_further_rejections_do_not_draw_it_again() {
    let now = Instant::now();
    let mut pace = Pace::default();
    pace.pause(now, NAMED, 0.5);
    pace.pause(now + SECOND, NAMED, 1.0);
    assert_eq!(pace.paused_until(), Some(now + 10 * SECOND));
    pace.pause(now + 3 * SECOND, NAMED, 0.0);
    assert_eq!(pace.paused_until(), Some(now + 11 * SECOND));
}

#[test]
fn a_repeat_waits_for_later_sends_that_may_yet_be_rejected_and_not_for_earlier_ones() {
    let (mut script, connection) = Script::sending(&["slow", "a", "b"]);
    script.overloaded(connection, "a");
    script.pass(LONGEST);
    assert_eq!(script.outputs(), []);
    script.overloaded(connection, "b");
    script.pass(LONGEST);
    assert_eq!(script.texts(), ["a"]);
}

#[test]
fn a_rejection_without_a_time_goes_to_the_program_and_holds_nothing_back() {
    let (mut script, connection) = Script::sending(&["a"]);
    script.failed(connection, "a", "rate_limited");
    assert_eq!(script.rejections()[0].retry_after_ms, None);
    script.request("b", true);
    assert_eq!(script.texts(), ["b"]);
}

#[test]
fn a_client_that_does_not_repeat_reports_the_rejection_and_holds_nothing_back() {
    let (mut script, connection) = Script::welcomed(|options| options.wait_out_overload = false);
    script.request("a", true);
    script.overloaded(connection, "a");
    assert_eq!(script.rejections()[0].retry_after_ms, Some(8000));
    script.request("b", true);
    assert_eq!(script.texts(), ["b"]);
}

#[test]
fn a_transient_message_fails_and_acks_are_written_during_the_wait() {
    let (mut script, connection) = Script::sending(&[]);
    script.request("transient", false);
    script.overloaded(connection, "transient");
    assert_eq!(script.rejections()[0].retry_after_ms, Some(8000));
    script.request("a", true);
    script.message(connection, "m", Some(1));
    script.events();
    script.pass(SECOND);
    assert_eq!(script.fields("type"), ["ack"]);
    script.pass(LONGEST);
    assert_eq!(script.texts(), ["a"]);
}

#[test]
fn a_new_connection_gets_all_waiting_requests_and_a_rejected_attempt_leaves_no_doubt() {
    let (mut script, first) = Script::sending(&["a", "b"]);
    script.overloaded(first, "a");
    script.request("c", true);
    script.broken(first);
    let second = script.connects_again();
    script.welcome(second, "n1");
    assert_eq!(script.texts(), ["a", "b", "c"]);
    script.overloaded(second, "b");
    script.overloaded(second, "c");
    script.pass(LONGEST);
    script.failed(second, "a", "inbox_full");
    script.failed(second, "b", "inbox_full");
    let failures = script.rejections();
    assert_eq!((failures[0].definite, failures[1].definite), (true, false));
}

#[test]
fn the_program_gets_the_rejection_if_the_client_is_closed_before_the_repeat() {
    let (mut script, connection) = Script::sending(&["a"]);
    script.overloaded(connection, "a");
    script.machine.close(script.now);
    script.pass_to_deadline();
    assert_eq!(script.end(), Some(&Error::ByProgram));
    let failure = &script.rejections()[0];
    assert_eq!(
        (failure.retry_after_ms, failure.definite),
        (Some(8000), true)
    );
}

#[test]
fn a_join_is_not_repeated_behind_the_leave_that_has_ended_it() {
    let (mut script, connection) = Script::sending(&[]);
    script.join("j1", "left", None);
    script.join("j2", "kept", None);
    script.leave("l", "left");
    script.overloaded(connection, "j1");
    script.overloaded(connection, "j2");
    assert_eq!(script.rejections().len(), 1);
    script.text(connection, r#"{"type":"receipt","id":"l","status":"left"}"#);
    script.pass(LONGEST);
    assert_eq!(script.fields("id"), ["j2"]);
}

#[test]
fn the_requests_of_the_client_itself_wait_too_and_the_program_hears_nothing_of_it() {
    let (mut script, first) = Script::welcomed(|options| options.catch_up = true);
    script.join("j", "lobby", None);
    script.joined(first, "j", 4);
    script.broken(first);
    let second = script.connects_again();
    script.welcome(second, "n1");
    script.pass(Duration::ZERO);
    script.events();
    for id in script.fields("id") {
        script.overloaded(second, &id);
    }
    script.leave("l", "other");
    script.pass(NAMED.saturating_sub(INSTANT));
    assert_eq!((script.outputs(), script.events()), (vec![], vec![]));
    script.pass(LONGEST.saturating_sub(NAMED) + INSTANT);
    assert_eq!(script.fields("type"), ["join", "leave", "rooms"]);
}

#[test]
fn after_a_rejected_handshake_other_nodes_are_asked_at_once_and_that_one_after_its_time() {
    let mut script = Script::of(&["a:1", "b:2"], |options| options.keep_trying = true);
    let (started, first) = (script.now, script.connects_to("a:1"));
    script.turned_away(first);
    script.pass(Duration::ZERO);
    let second = script.connects_to("b:2");
    script.input(second, Input::Ended(connect_error()));
    script.pass_to_deadline();
    let third = script.connects_to("b:2");
    script.turned_away(third);
    while script.outputs().is_empty() {
        script.pass_to_deadline();
    }
    assert!((NAMED..=LONGEST + SECOND).contains(&(script.now - started)));
}

#[test]
fn a_redirect_to_a_node_that_has_named_a_time_is_not_followed_before_it() {
    let mut script = Script::of(&["a:1"], |options| options.keep_trying = true);
    let (started, first) = (script.now, script.connects_to("a:1"));
    script.redirected(first, "ws://owner:2/ws?hop=1");
    let at_owner = script.connects_to("owner:2");
    script.text(
        at_owner,
        r#"{"type":"error","code":"rate_limited","retry_after_ms":8000}"#,
    );
    script.closed(at_owner, 1013);
    let second = script.connects_again();
    script.redirected(second, "ws://owner:2/ws?hop=1");
    assert_eq!(script.outputs(), []);
    let third = script.connects_again();
    assert!((NAMED..=LONGEST).contains(&(script.now - started)));
    script.redirected(third, "ws://owner:2/ws?hop=1");
    script.connects_to("owner:2");
}
