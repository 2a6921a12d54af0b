//! Moving to another node. The old connection stays in use until the new one is ready.

use super::*;

const REDIRECT: &str =
    r#"{"type":"redirect","url":"ws://b:2/ws?user=alice&hop=1","reason":"moved","after_ms":350}"#;

/// Creates a client that is partway through a move. Returns it with its old and new connections.
fn client_mid_move() -> (Script, ConnectionId, ConnectionId) {
    let (mut script, old) = Script::welcomed(|_| {});
    script.receive_message(old, "m5", Some(5));
    script.receive_text(old, REDIRECT);
    script.take_message_ids();
    script.take_outputs();
    // The redirect asks for a delay of 350 ms, so the move must not start yet.
    script.advance(Duration::from_millis(349));
    assert!(
        !script
            .outputs
            .iter()
            .any(|o| matches!(o, Output::Connect { .. }))
    );
    // The new connection must resume after this message, which arrives during the delay.
    script.receive_message(old, "m6", Some(6));
    script.advance(Duration::from_millis(1));
    let (new, target, path, _) = script.expect_attempt();
    assert_eq!(target, "b:2");
    assert_eq!(path, "/ws?user=alice&hop=1&epoch=e&offset=6");
    (script, old, new)
}

#[test]
fn uses_the_old_connection_until_the_new_one_is_welcomed() {
    let (mut script, old, new) = client_mid_move();
    script.submit_request("r1", false);
    script.receive_message(old, "m7", Some(7));
    assert_eq!(script.take_writes(), [(old, "r1".to_owned())]);
    script.welcome_at(new, "e", 6);
    script.take_outputs();
    script.submit_request("r2", false);
    assert_eq!(script.take_writes(), [(new, "r2".to_owned())]);
    // Stored messages are redelivered on the new connection, but transient ones arrive only on the
    // old one.
    script.receive_message(old, "m8", Some(8));
    script.receive_message(old, "q1", None);
    script.receive_message(new, "m7", Some(7));
    script.receive_message(new, "m8", Some(8));
    script.receive_message(new, "m9", Some(9));
    assert_eq!(script.take_message_ids(), ["m6", "m7", "q1", "m8", "m9"]);
    assert_eq!(
        script.machine.inbox.consumed.as_ref(),
        Some(&Position::new("e", 9))
    );
    assert_eq!(script.machine.stats.moves, 1);
}

#[test]
fn old_connection_lingers_for_a_transient_receipt() {
    let (mut script, old, new) = client_mid_move();
    let number = script.submit_request("r1", false);
    script.welcome(new, "n2");
    script.advance(2 * SECOND);
    script.take_outputs();
    script.receive_sent_receipt(old, "r1");
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Ok(_))] if *n == number),
        "{outputs:?}"
    );
    script.advance_to_deadline();
    assert_eq!(script.take_outputs(), [Output::Close(old)]);
}

#[test]
fn outcome_is_unknown_if_the_receipt_misses_the_linger_deadline() {
    let (mut script, old, new) = client_mid_move();
    let number = script.submit_request("r1", false);
    script.welcome(new, "n2");
    script.take_outputs();
    // The old connection lingers for at most `LINGER_MAX`.
    script.advance(25 * SECOND);
    script.input(new, Input::Activity);
    script.advance(10 * SECOND);
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Err(SendError::Unknown(_))), Output::Close(c)]
            if *c == old && *n == number),
        "{outputs:?}"
    );
}

#[test]
fn first_receipt_completes_a_retried_message() {
    let (mut script, old, new) = client_mid_move();
    let number = script.submit_request("r1", true);
    script.take_outputs();
    script.welcome(new, "n2");
    let written = script.take_writes();
    assert!(written.contains(&(new, "r1".to_owned())), "{written:?}");
    script.receive_sent_receipt(old, "r1");
    script.receive_sent_receipt(new, "r1");
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Ok(_))] if *n == number),
        "{outputs:?}"
    );
}

#[test]
fn failure_on_the_old_connection_does_not_complete_a_retried_request() {
    let (mut script, old, new) = client_mid_move();
    let accepted = script.submit_request("r1", true);
    let failed = script.submit_request("r2", true);
    let transient = script.submit_request("r3", false);
    script.welcome(new, "n2");
    script.take_outputs();
    for id in ["r1", "r2", "r3"] {
        script.receive_failed_receipt(old, id, "unreachable");
    }
    // Only `r3` fails. The other two were resent and await receipts on the new connection.
    let outcomes = script.take_outcomes();
    assert!(
        matches!(&outcomes[..], [(n, Err(error))] if *n == transient && error.is_definite()),
        "{outcomes:?}"
    );
    // The failure of `r2` is not definite, because it was sent twice.
    script.receive_sent_receipt(new, "r1");
    script.receive_failed_receipt(new, "r2", "rate_limited");
    let outcomes = script.take_outcomes();
    assert!(
        matches!(&outcomes[..], [(n, Ok(_)), (m, Err(error))]
            if *n == accepted && *m == failed && !error.is_definite()),
        "{outcomes:?}"
    );
}

#[test]
fn late_failure_does_not_complete_a_request_awaiting_a_connection() {
    let (mut script, old, new) = client_mid_move();
    let number = script.submit_request("r1", true);
    script.welcome(new, "n2");
    script.disconnect(new);
    let waiting = script.submit_request("r2", true);
    script.take_outputs();
    for id in ["r1", "r2"] {
        script.receive_failed_receipt(old, id, "unreachable");
    }
    assert_eq!(script.take_outputs(), []);
    let third = script.await_reconnect();
    script.welcome(third, "n1");
    script.receive_sent_receipt(third, "r1");
    script.receive_sent_receipt(third, "r2");
    let settled = script
        .take_outcomes()
        .into_iter()
        .map(|(number, outcome)| (number, outcome.is_ok()));
    assert_eq!(
        settled.collect::<Vec<_>>(),
        [(number, true), (waiting, true)]
    );
}

#[test]
fn query_rejected_on_the_old_connection_succeeds_on_the_new_one() {
    let (mut script, old, new) = client_mid_move();
    let number = script.submit_request("p", true);
    script.welcome(new, "n2");
    script.receive_failed_receipt(old, "p", "rate_limited");
    script.take_outputs();
    script.receive_text(new, r#"{"type":"presence","id":"p","online":{"bob":true}}"#);
    let outcomes = script.take_outcomes();
    assert!(
        matches!(&outcomes[..], [(n, Ok(reply))] if *n == number && reply.online.is_some()),
        "{outcomes:?}"
    );
}

#[test]
fn moves_immediately_if_the_node_closes_early() {
    let (mut script, old) = Script::welcomed(|_| {});
    script.receive_text(old, REDIRECT);
    script.receive_close(old, 4307);
    script.expect_attempt_at("b:2");
}

#[test]
fn failed_move_keeps_the_connection_and_tries_the_configured_nodes() {
    let (mut script, old, new) = client_mid_move();
    script.input(new, Input::Ended(rejection(401)));
    script.advance(Duration::ZERO);
    let next = script.expect_attempt_at("a:1");
    script.input(next, Input::Ended(connect_error()));
    assert_eq!(script.end(), None);
    script.submit_request("r1", false);
    assert_eq!(script.take_writes(), [(old, "r1".to_owned())]);
    script.advance_to_deadline();
    script.expect_attempt_at("a:1");
}

#[test]
fn being_replaced_by_its_own_new_session_does_not_stop_the_client() {
    let (mut script, old, new) = client_mid_move();
    // Close code 4511 (replaced) would be fatal outside a move.
    script.receive_close(old, 4511);
    assert_eq!(script.end(), None);
    script.welcome(new, "n2");
    script.submit_request("r1", false);
    assert_eq!(script.take_writes().last(), Some(&(new, "r1".to_owned())));
}

#[test]
fn losing_the_old_connection_does_not_interrupt_a_move() {
    let (mut script, old, new) = client_mid_move();
    script.disconnect(old);
    assert_eq!(script.take_outputs(), []);
    script.welcome(new, "n2");
    script.receive_message(new, "m7", Some(7));
    assert_eq!(script.take_message_ids(), ["m6", "m7"]);
}

const RECONNECT: &str = r#"{"type":"redirect","reason":"drain","after_ms":0}"#;

#[test]
fn calls_survive_consecutive_redirects_without_a_url() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.try_submit_request("c1", RequestKind::Call).unwrap();
    let mut current = first;
    for id in ["c2", "c3"] {
        script.receive_text(current, RECONNECT);
        script.take_outputs();
        script.try_submit_request(id, RequestKind::Call).unwrap();
        assert_eq!(script.take_writes(), []);
        script.advance(Duration::ZERO);
        current = script.expect_attempt_at("a:1");
        script.welcome(current, "n2");
        assert_eq!(script.take_writes(), [(current, id.to_owned())]);
    }
    script.advance(Duration::from_secs(20));
    script.receive_text(first, r#"{"type":"result","id":"c1","body":1}"#);
    let outcomes = script.take_outcomes();
    assert!(matches!(&outcomes[..], [(_, Ok(_))]), "{outcomes:?}");
}

#[test]
fn a_call_that_cannot_be_sent_fails_and_is_never_sent() {
    let (mut script, old) = Script::welcomed(|_| {});
    script.disconnect(old);
    script.try_submit_request("c", RequestKind::Call).unwrap();
    script.advance(Duration::from_secs(30));
    let outcomes = script.take_outcomes();
    assert!(
        matches!(&outcomes[..], [(_, Err(SendError::NotSent(_)))]),
        "{outcomes:?}"
    );
    assert!(script.machine.requests.is_empty() && script.machine.send_queue.is_empty());
}
