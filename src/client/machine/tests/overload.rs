//! Backing off and retrying when a node reports overload.

use serde_json::{Value, json};

use super::*;

/// The delay that nodes request in these tests, followed by its maximum with jitter.
const RETRY_AFTER: Duration = Duration::from_secs(8);
const DELAY_MAX: Duration = Duration::from_secs(12);
const MILLISECOND: Duration = Duration::from_millis(1);

impl Script {
    /// Creates a client that has sent stored messages with the given IDs.
    fn sending(ids: &[&str]) -> (Self, ConnectionId) {
        let (mut script, connection) = Self::welcomed(|_| {});
        for id in ids {
            script
                .try_submit_request(id, RequestKind::AtLeastOnce)
                .unwrap();
        }
        assert_eq!(script.take_texts(), ids);
        (script, connection)
    }

    /// Rejects the request `id` as rate limited, with a delay of `RETRY_AFTER`.
    fn reject_as_overloaded(&mut self, connection: ConnectionId, id: &str) {
        let error = json!({"code": "rate_limited", "retry": true, "retry_after_ms": 8000});
        let receipt = json!({"type": "receipt", "id": id, "status": "failed", "error": error});
        self.receive_text(connection, &receipt.to_string());
    }

    /// Drains the outputs and returns the sent messages.
    fn take_texts(&mut self) -> Vec<String> {
        self.take_writes()
            .into_iter()
            .map(|(_, text)| text)
            .collect()
    }

    /// Drains the outputs and returns one field of each sent request.
    fn take_fields(&mut self, name: &str) -> Vec<String> {
        let field = |text: &String| {
            let request: Value = serde_json::from_str(text).unwrap();
            request[name].as_str().unwrap().to_owned()
        };
        self.take_texts().iter().map(field).collect()
    }

    /// Drains the outputs and returns the request failures.
    fn take_rejections(&mut self) -> Vec<Failure> {
        let failure = |(_, outcome)| match outcome {
            Err(SendError::Failed(failure)) => *failure,
            other => panic!("{other:?}"),
        };
        self.take_outcomes().into_iter().map(failure).collect()
    }

    /// Rejects a handshake with 503 and a `Retry-After` header.
    fn reject_handshake(&mut self, connection: ConnectionId) {
        let error = Error::Rejected {
            node: "a:1".parse().unwrap(),
            status: 503,
            response: String::new(),
            retry_after: Some(RETRY_AFTER),
        };
        self.input(connection, Input::Ended(error));
    }
}

#[test]
fn a_slow_call_does_not_fill_the_window() {
    let (mut script, connection) = Script::sending(&["a"]);
    script.reject_as_overloaded(connection, "a");
    script.advance(DELAY_MAX + MILLISECOND);
    assert_eq!(script.take_texts(), ["a"]);
    script.receive_sent_receipt(connection, "a");
    for id in ["b", "c"] {
        script.try_submit_request(id, RequestKind::Call).unwrap();
    }
    script.submit_request("d", true);
    assert_eq!(script.take_texts(), ["b", "c", "d"]);
}

#[test]
fn retries_rejected_sends_in_order_with_a_growing_window() {
    let (mut script, connection) = Script::sending(&["a", "b", "c"]);
    script.reject_as_overloaded(connection, "a");
    script
        .try_submit_request("d", RequestKind::AtLeastOnce)
        .unwrap();
    script.reject_as_overloaded(connection, "b");
    script.reject_as_overloaded(connection, "c");
    // Nothing is sent before the requested delay has elapsed.
    script.advance(RETRY_AFTER.saturating_sub(MILLISECOND));
    assert_eq!(script.take_outputs(), []);
    script.advance(DELAY_MAX.saturating_sub(RETRY_AFTER) + MILLISECOND);
    // Sending resumes with one request, and each success widens the window.
    assert_eq!(script.take_texts(), ["a"]);
    script.receive_sent_receipt(connection, "a");
    assert_eq!(script.take_texts(), ["b", "c"]);
    script.receive_sent_receipt(connection, "b");
    assert_eq!(script.take_texts(), ["d"]);
    script.receive_sent_receipt(connection, "c");
    assert!(matches!(script.take_outcomes()[..], [(3, Ok(_))]));
}

#[test]
fn further_rejections_do_not_redraw_the_jitter() {
    let now = Instant::now();
    let mut pace = Pace::default();
    // The last argument is the jitter, from 0 to 1. Here it extends the 8 s delay to 10 s.
    pace.pause(now, RETRY_AFTER, 0.5);
    // Later rejections extend the pause only if their unjittered delay ends later: 1 s + 8 s does
    // not, but 3 s + 8 s does.
    pace.pause(now + SECOND, RETRY_AFTER, 1.0);
    assert_eq!(pace.paused_until(), Some(now + 10 * SECOND));
    pace.pause(now + 3 * SECOND, RETRY_AFTER, 0.0);
    assert_eq!(pace.paused_until(), Some(now + 11 * SECOND));
}

#[test]
fn retry_waits_for_later_in_flight_sends_but_not_earlier_ones() {
    let (mut script, connection) = Script::sending(&["slow", "a", "b"]);
    script.reject_as_overloaded(connection, "a");
    script.advance(DELAY_MAX);
    assert_eq!(script.take_outputs(), []);
    script.reject_as_overloaded(connection, "b");
    script.advance(DELAY_MAX);
    assert_eq!(script.take_texts(), ["a"]);
}

#[test]
fn rejection_without_a_delay_fails_the_request_without_pausing() {
    let (mut script, connection) = Script::sending(&["a"]);
    script.receive_failed_receipt(connection, "a", "rate_limited");
    assert_eq!(script.take_rejections()[0].retry_after_ms, None);
    script.submit_request("b", true);
    assert_eq!(script.take_texts(), ["b"]);
}

#[test]
fn disabling_wait_out_overload_fails_the_request_without_pausing() {
    let (mut script, connection) = Script::welcomed(|options| options.wait_out_overload = false);
    script.submit_request("a", true);
    script.reject_as_overloaded(connection, "a");
    assert_eq!(script.take_rejections()[0].retry_after_ms, Some(8000));
    script.submit_request("b", true);
    assert_eq!(script.take_texts(), ["b"]);
}

#[test]
fn transient_messages_fail_and_acks_continue_during_a_pause() {
    let (mut script, connection) = Script::sending(&[]);
    script.submit_request("transient", false);
    script.reject_as_overloaded(connection, "transient");
    assert_eq!(script.take_rejections()[0].retry_after_ms, Some(8000));
    script.submit_request("a", true);
    script.receive_message(connection, "m", Some(1));
    script.take_events();
    script.advance(SECOND);
    assert_eq!(script.take_fields("type"), ["ack"]);
    script.advance(DELAY_MAX);
    assert_eq!(script.take_texts(), ["a"]);
}

#[test]
fn reconnect_resends_paused_requests_and_keeps_rejections_definite() {
    let (mut script, first) = Script::sending(&["a", "b"]);
    script.reject_as_overloaded(first, "a");
    script.submit_request("c", true);
    script.disconnect(first);
    let second = script.await_reconnect();
    script.welcome(second, "n1");
    assert_eq!(script.take_texts(), ["a", "b", "c"]);
    script.reject_as_overloaded(second, "b");
    script.reject_as_overloaded(second, "c");
    script.advance(DELAY_MAX);
    script.receive_failed_receipt(second, "a", "inbox_full");
    script.receive_failed_receipt(second, "b", "inbox_full");
    let failures = script.take_rejections();
    // The first attempt at `a` was rejected, whereas the first attempt at `b` had no receipt.
    assert_eq!((failures[0].definite, failures[1].definite), (true, false));
}

#[test]
fn closing_before_the_retry_returns_the_rejection() {
    let (mut script, connection) = Script::sending(&["a"]);
    script.reject_as_overloaded(connection, "a");
    script.machine.close(script.now);
    script.advance_to_deadline();
    assert_eq!(script.end(), Some(&Error::ClosedLocally));
    let failure = &script.take_rejections()[0];
    assert_eq!(
        (failure.retry_after_ms, failure.definite),
        (Some(8000), true)
    );
}

#[test]
fn join_is_not_retried_after_a_later_leave() {
    let (mut script, connection) = Script::sending(&[]);
    script.join("j1", "left", None);
    script.join("j2", "kept", None);
    script.leave("l", "left");
    script.reject_as_overloaded(connection, "j1");
    script.reject_as_overloaded(connection, "j2");
    assert_eq!(script.take_rejections().len(), 1);
    script.receive_text(connection, r#"{"type":"receipt","id":"l","status":"left"}"#);
    script.advance(DELAY_MAX);
    assert_eq!(script.take_fields("id"), ["j2"]);
}

#[test]
fn internal_requests_back_off_without_emitting_events() {
    let (mut script, first) = Script::welcomed(|options| options.catch_up = true);
    script.join("j", "lobby", None);
    script.confirm_join(first, "j", 4);
    script.disconnect(first);
    let second = script.await_reconnect();
    script.welcome(second, "n1");
    script.advance(Duration::ZERO);
    script.take_events();
    for id in script.take_fields("id") {
        script.reject_as_overloaded(second, &id);
    }
    script.leave("l", "other");
    script.advance(RETRY_AFTER.saturating_sub(MILLISECOND));
    assert_eq!(
        (script.take_outputs(), script.take_events()),
        (vec![], vec![])
    );
    script.advance(DELAY_MAX.saturating_sub(RETRY_AFTER) + MILLISECOND);
    assert_eq!(script.take_fields("type"), ["join", "leave", "rooms"]);
}

#[test]
fn retry_after_delays_only_the_node_that_sent_it() {
    let mut script = Script::new(&["a:1", "b:2"], |options| options.keep_trying = true);
    let started = script.now;
    let first = script.expect_attempt_at("a:1");
    script.reject_handshake(first);
    script.advance(Duration::ZERO);
    let second = script.expect_attempt_at("b:2");
    script.input(second, Input::Ended(connect_error()));
    script.advance_to_deadline();
    let third = script.expect_attempt_at("b:2");
    script.reject_handshake(third);
    while script.take_outputs().is_empty() {
        script.advance_to_deadline();
    }
    assert!((RETRY_AFTER..=DELAY_MAX + SECOND).contains(&(script.now - started)));
}

#[test]
fn redirect_to_an_overloaded_node_waits_for_its_retry_delay() {
    let mut script = Script::new(&["a:1"], |options| options.keep_trying = true);
    let started = script.now;
    let first = script.expect_attempt_at("a:1");
    script.receive_redirect(first, "ws://owner:2/ws?hop=1");
    let at_owner = script.expect_attempt_at("owner:2");
    script.receive_text(
        at_owner,
        r#"{"type":"error","code":"rate_limited","retry_after_ms":8000}"#,
    );
    script.receive_close(at_owner, 1013);
    let second = script.await_reconnect();
    script.receive_redirect(second, "ws://owner:2/ws?hop=1");
    assert_eq!(script.take_outputs(), []);
    let third = script.await_reconnect();
    assert!((RETRY_AFTER..=DELAY_MAX).contains(&(script.now - started)));
    script.receive_redirect(third, "ws://owner:2/ws?hop=1");
    script.expect_attempt_at("owner:2");
}
