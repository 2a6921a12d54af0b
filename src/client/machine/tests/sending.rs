//! Requests and replies, including their behavior across reconnects and shutdown.

use super::*;

/// Returns the IDs of the requests written to the connection `on`.
fn ids(written: &[(ConnectionId, String)], on: ConnectionId) -> Vec<&str> {
    let texts = written.iter().filter(|(connection, _)| *connection == on);
    texts.map(|(_, text)| text.as_str()).collect()
}

#[test]
fn queues_requests_in_order_until_the_welcome() {
    let mut script = Script::new(&["a:1"], |_| {});
    let connection = script.expect_attempt_at("a:1");
    for id in ["1", "2", "3"] {
        script.submit_request(id, id == "2");
    }
    assert_eq!(script.take_outputs(), []);
    script.welcome(connection, "n1");
    assert_eq!(ids(&script.take_writes(), connection), ["1", "2", "3"]);
}

#[test]
fn retries_stored_messages_before_new_ones() {
    let (mut script, first) = Script::welcomed(|_| {});
    for id in ["1", "2", "3"] {
        script.submit_request(id, true);
    }
    script.receive_sent_receipt(first, "2");
    script.disconnect(first);
    script.submit_request("4", true);
    script.take_outputs();
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.welcome(second, "n1");
    script.submit_request("5", true);
    // Request 2 is not resent, because its receipt arrived before the disconnect.
    assert_eq!(ids(&script.take_writes(), second), ["1", "3", "4", "5"]);
}

#[test]
fn sends_only_unsent_transient_messages_after_a_reconnect() {
    let (mut script, first) = Script::welcomed(|_| {});
    let written = script.submit_request("1", false);
    script.take_outputs();
    script.disconnect(first);
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Err(error @ SendError::Unknown(_)))]
            if *n == written && !error.is_definite()),
        "{outputs:?}"
    );
    script.submit_request("2", false);
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.welcome(second, "n1");
    assert_eq!(ids(&script.take_writes(), second), ["2"]);
}

#[test]
fn does_not_retry_a_failed_request() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.submit_request("1", true);
    script.take_outputs();
    script.receive_failed_receipt(first, "1", "offline");
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Err(error @ SendError::Failed(failure)))]
            if *n == number && failure.retry && error.is_definite()),
        "{outputs:?}"
    );
    script.disconnect(first);
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.welcome(second, "n1");
    assert_eq!(script.take_writes(), []);
}

#[test]
fn failure_of_a_retry_is_not_definite() {
    let (mut script, first) = Script::welcomed(|_| {});
    let retried = script.submit_request("1", true);
    script.disconnect(first);
    let new = script.submit_request("2", true);
    let transient = script.submit_request("3", false);
    let second = script.await_reconnect();
    script.welcome(second, "n1");
    script.take_outputs();
    for id in ["1", "2", "3"] {
        script.receive_failed_receipt(second, id, "unreachable");
    }
    let definite = script
        .take_outcomes()
        .into_iter()
        .map(|(number, outcome)| (number, outcome.unwrap_err().is_definite()));
    // Only request 1 was sent twice, and its first attempt may have succeeded.
    let expected = [(retried, false), (new, true), (transient, true)];
    assert_eq!(definite.collect::<Vec<_>>(), expected);
}

#[test]
fn unknown_failures_are_never_definite() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.submit_request("1", true);
    script.receive_failed_receipt(first, "1", "unknown");
    let (_, outcome) = script.take_outcomes().remove(0);
    let error = outcome.unwrap_err();
    assert!(!error.is_definite(), "{error:?}");
    assert!(
        error.to_string().ends_with("may still have been delivered"),
        "{error}"
    );
}

#[test]
fn too_large_on_a_retry_is_not_definite() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.submit_request("four!", true);
    script.disconnect(first);
    let new = script.submit_request("five!", true);
    let second = script.await_reconnect();
    script.receive_text(
        second,
        r#"{"type":"welcome","node":"n2","max_message_bytes":4}"#,
    );
    let error = |definite| SendError::TooLarge {
        bytes: 5,
        bytes_max: 4,
        definite,
    };
    let expected = [(number, Err(error(false))), (new, Err(error(true)))];
    assert_eq!(script.take_outcomes(), expected);
    assert!(!error(false).is_definite() && error(true).is_definite());
}

#[test]
fn rejects_the_id_of_a_pending_request() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.submit_request("1", true);
    let again = script.try_submit_request("1", RequestKind::Other);
    assert_eq!(again, Err(SendError::IdInUse));
    script.receive_sent_receipt(first, "1");
    script.submit_request("1", true);
}

#[test]
fn does_not_send_oversized_messages() {
    let mut script = Script::new(&["a:1"], |_| {});
    let connection = script.expect_attempt_at("a:1");
    script.receive_text(
        connection,
        r#"{"type":"welcome","node":"n1","max_message_bytes":4}"#,
    );
    // The ID is also the request's text, so this request is one byte over the limit.
    let number = script.submit_request("four!", true);
    let bytes = 5;
    let bytes_max = 4;
    let error = SendError::TooLarge {
        bytes,
        bytes_max,
        definite: true,
    };
    assert_eq!(script.take_outputs(), [Output::Settle(number, Err(error))]);
    script.submit_request("four", true);
    assert_eq!(script.take_writes().len(), 1);
}

#[test]
fn retries_messages_but_not_changes_after_the_dedupe_window() {
    for (window_ms, is_retried) in [(1, false), (600_000, true)] {
        let (mut script, first) = Script::welcomed(|_| {});
        script
            .try_submit_request("message", RequestKind::AtLeastOnce)
            .unwrap();
        let change = script
            .try_submit_request("change", RequestKind::Change)
            .unwrap();
        script.disconnect(first);
        script
            .try_submit_request("unsent", RequestKind::Change)
            .unwrap();
        script.advance_to_deadline();
        let second = script.expect_attempt_at("a:1");
        script.advance(Duration::from_millis(1));
        let welcome = format!(r#"{{"type":"welcome","node":"n","dedupe_window_ms":{window_ms}}}"#);
        script.receive_text(second, &welcome);
        let (failed, written): (Vec<_>, Vec<_>) = script
            .take_outputs()
            .into_iter()
            .partition(|output| matches!(output, Output::Settle(..)));
        // `message` and `unsent` are always written. `change` is resent only while the node can
        // still deduplicate it.
        assert_eq!(written.len(), 2 + usize::from(is_retried), "{written:?}");
        let is_in_doubt = matches!(&failed[..], [Output::Settle(number, Err(error))] if *number == change && !error.is_definite());
        assert_eq!(is_in_doubt, !is_retried, "{failed:?}");
    }
}

#[test]
fn fatal_error_distinguishes_sent_from_unsent_requests() {
    let (mut script, first) = Script::welcomed(|_| {});
    let written = script.submit_request("1", true);
    script.disconnect(first);
    let unsent = script.submit_request("2", false);
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.input(second, Input::Ended(rejection(403)));
    assert_eq!(
        script.take_outputs(),
        [
            Output::Settle(written, Err(SendError::Unknown(rejection(403)))),
            Output::Settle(unsent, Err(SendError::NotSent(rejection(403)))),
        ]
    );
    assert_eq!(
        script.take_events().last(),
        Some(&Event::Ended(rejection(403)))
    );
    let after = script.try_submit_request("3", RequestKind::Other);
    assert_eq!(after, Err(SendError::NotSent(rejection(403))));
}

#[test]
fn close_waits_for_receipts_and_rejects_new_requests() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.submit_request("1", true);
    script.machine.close(script.now);
    script.receive_message(first, "late", Some(1));
    script.take_outputs();
    let rejected = script.try_submit_request("2", RequestKind::Other);
    assert_eq!(rejected, Err(SendError::NotSent(Error::ClosedLocally)));
    assert_eq!(script.end(), None);
    script.receive_sent_receipt(first, "1");
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(_, Ok(_)), Output::Close(c)] if *c == first),
        "{outputs:?}"
    );
    assert_eq!(script.end(), Some(&Error::ClosedLocally));
    assert!(script.take_message_ids().is_empty());
}

#[test]
fn close_times_out() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.submit_request("1", true);
    script.take_outputs();
    script.machine.close(script.now);
    script.advance_to_deadline();
    let error = SendError::Unknown(Error::ClosedLocally);
    assert_eq!(
        script.take_outputs(),
        [Output::Settle(number, Err(error)), Output::Close(first)]
    );
}

#[test]
fn close_waits_for_receipts_even_after_a_reconnect() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.submit_request("1", true);
    script.machine.close(script.now);
    script.disconnect(first);
    script.take_outputs();
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.welcome(second, "n1");
    assert_eq!(ids(&script.take_writes(), second), ["1"]);
    script.receive_sent_receipt(second, "1");
    assert_eq!(script.end(), Some(&Error::ClosedLocally));
}

#[test]
fn never_retries_a_message_as_another_user() {
    for (user, position) in [
        ("~anon-a", ""),
        ("a", ""),
        ("a", r#","epoch":"e","offset":0"#),
    ] {
        let resume = Some(Position::new("e", 0));
        let mut script = Script::new(&["a:1"], |options| options.resume = resume);
        let first = script.expect_attempt_at("a:1");
        script.receive_text(
            first,
            &format!(r#"{{"type":"welcome","node":"n","user":"{user}"{position}}}"#),
        );
        script
            .try_submit_request("1", RequestKind::AtLeastOnce)
            .unwrap();
        script.disconnect(first);
        let second = script.await_reconnect();
        script.receive_text(second, r#"{"type":"welcome","node":"n","user":"b"}"#);
        let outputs = script.take_outputs();
        let is_unknown =
            |output: &Output| matches!(output, Output::Settle(_, Err(SendError::Unknown(_))));
        assert!(outputs.iter().any(is_unknown), "{outputs:?}");
        assert!(
            !outputs
                .iter()
                .any(|output| matches!(output, Output::Write(..)))
        );
        // Only an anonymous client keeps running.
        assert_eq!(script.end().is_none(), user == "~anon-a");
    }
}

impl Script {
    /// Submits an append that uses its ID as its text. The ID `end` closes the message.
    fn append(&mut self, id: &str, target: &str) -> u64 {
        let target = Box::new(OpenMessage {
            to: crate::Recipient::room("r"),
            id: target.to_owned(),
        });
        let is_last = id == "end";
        self.try_submit_request(id, RequestKind::Append { target, is_last })
            .unwrap()
    }

    /// Drops the connection `last` and returns its welcomed replacement.
    fn next_connection(&mut self, last: ConnectionId) -> ConnectionId {
        self.disconnect(last);
        let next = self.await_reconnect();
        self.welcome(next, "n1");
        next
    }
}

#[test]
fn failed_append_blocks_later_ones_across_reconnects() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.append("a1", "m");
    let written = script.append("a2", "m");
    script.receive_failed_receipt(first, "a1", "inbox_full");
    let second = script.next_connection(first);
    let new = script.append("a3", "m");
    let failure = |(number, outcome)| match outcome {
        Err(SendError::Failed(failure)) => (number, failure.code, failure.retry, failure.definite),
        other => panic!("{other:?}"),
    };
    let failures: Vec<_> = script.take_outcomes().into_iter().map(failure).collect();
    let failed = |number, definite| (number, "inbox_full".to_owned(), true, definite);
    assert_eq!(failures, [failed(written, false), failed(new, true)]);

    script.append("b1", "other");
    // The first two are out of order, and must fail.
    for id in ["a2", "end", "a1", "a2", "a3", "end"] {
        script.append(id, "m");
    }
    let writes = script.take_writes();
    assert_eq!(ids(&writes, second), ["b1", "a1", "a2", "a3", "end"]);
    script.receive_sent_receipt(second, "a1");
    script.receive_failed_receipt(second, "a2", "inbox_full");
    let third = script.next_connection(second);
    assert_eq!(ids(&script.take_writes(), third), ["b1"]);
}

#[test]
fn failed_append_blocks_others_only_while_a_hole_is_possible() {
    let is_written = |code: &str, id: &str, meanwhile: fn(&mut Script, ConnectionId)| {
        let (mut script, first) = Script::welcomed(|_| {});
        script.append("a1", "m");
        script.receive_failed_receipt(first, "a1", code);
        meanwhile(&mut script, first);
        let second = script.next_connection(first);
        script.append(id, "m");
        ids(&script.take_writes(), second) == [id]
    };
    assert!(!is_written("too_large", "a2", |_, _| {}));
    assert!(is_written("too_large", "end", |_, _| {}));
    assert!(is_written("closed", "a2", |_, _| {}));
    // The hole expires after `HOLE_LIFETIME`, which is 3720 s.
    assert!(is_written("unknown", "a2", |script, _| {
        script.now += 3720 * SECOND;
    }));
    // The node accepts a later append, which shows that the first was stored after all.
    assert!(is_written("unknown", "a3", |script, first| {
        script.append("a2", "m");
        script.receive_sent_receipt(first, "a2");
    }));
}
