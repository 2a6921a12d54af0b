//! Requests and their replies, with reconnects and at the end of a client.

use super::*;

fn ids(written: &[(ConnectionId, String)], on: ConnectionId) -> Vec<&str> {
    let texts = written.iter().filter(|(connection, _)| *connection == on);
    texts.map(|(_, text)| text.as_str()).collect()
}

#[test]
fn requests_before_the_welcome_are_sent_after_it_in_order() {
    let mut script = Script::of(&["a:1"], |_| {});
    let connection = script.connects_to("a:1");
    for id in ["1", "2", "3"] {
        script.request(id, id == "2");
    }
    assert_eq!(script.outputs(), []);
    script.welcome(connection, "n1");
    assert_eq!(ids(&script.writes(), connection), ["1", "2", "3"]);
}

#[test]
fn after_a_reconnect_qos_1_messages_are_repeated_before_new_ones() {
    let (mut script, first) = Script::welcomed(|_| {});
    for id in ["1", "2", "3"] {
        script.request(id, true);
    }
    script.sent(first, "2");
    script.broken(first);
    script.request("4", true);
    script.outputs();
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome(second, "n1");
    script.request("5", true);
    assert_eq!(ids(&script.writes(), second), ["1", "3", "4", "5"]);
}

#[test]
fn after_a_reconnect_only_unsent_qos_0_messages_are_sent() {
    let (mut script, first) = Script::welcomed(|_| {});
    let written = script.request("1", false);
    script.outputs();
    script.broken(first);
    let outputs = script.outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Err(error @ SendError::Unknown(_)))]
            if *n == written && !error.is_definite()),
        "{outputs:?}"
    );
    script.request("2", false);
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome(second, "n1");
    assert_eq!(ids(&script.writes(), second), ["2"]);
}

#[test]
fn a_failed_request_is_not_repeated() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.request("1", true);
    script.outputs();
    script.failed(first, "1", "offline");
    let outputs = script.outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Err(error @ SendError::Failed(failure)))]
            if *n == number && failure.retry && error.is_definite()),
        "{outputs:?}"
    );
    script.broken(first);
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome(second, "n1");
    assert_eq!(script.writes(), []);
}

#[test]
fn a_failure_after_a_reconnect_is_definite_only_for_new_requests() {
    let (mut script, first) = Script::welcomed(|_| {});
    let repeated = script.request("1", true);
    script.broken(first);
    let new = script.request("2", true);
    let fleeting = script.request("3", false);
    let second = script.connects_again();
    script.welcome(second, "n1");
    script.outputs();
    for id in ["1", "2", "3"] {
        script.failed(second, id, "unreachable");
    }
    let outcomes = script.outcomes().into_iter();
    let definite = outcomes.map(|(number, outcome)| (number, outcome.unwrap_err().is_definite()));
    let expected = [(repeated, false), (new, true), (fleeting, true)];
    assert_eq!(definite.collect::<Vec<_>>(), expected);
}

#[test]
fn the_code_unknown_is_never_definite() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.request("1", true);
    script.failed(first, "1", "unknown");
    let (_, outcome) = script.outcomes().remove(0);
    let error = outcome.unwrap_err();
    assert!(!error.is_definite(), "{error:?}");
    assert!(error.to_string().ends_with("all the same"), "{error}");
}

#[test]
fn a_message_too_large_for_a_later_node_may_have_been_accepted_before() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.request("four!", true);
    script.broken(first);
    let new = script.request("five!", true);
    let second = script.connects_again();
    script.text(
        second,
        r#"{"type":"welcome","node":"n2","max_message_bytes":4}"#,
    );
    let error = |definite| SendError::TooLarge {
        bytes: 5,
        bytes_max: 4,
        definite,
    };
    let expected = [(number, Err(error(false))), (new, Err(error(true)))];
    assert_eq!(script.outcomes(), expected);
    assert!(!error(false).is_definite() && error(true).is_definite());
}

#[test]
fn the_id_of_a_pending_request_cannot_be_used_again() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.request("1", true);
    let again = script.try_request("1", RequestKind::Other);
    assert_eq!(again, Err(SendError::IdInUse));
    script.sent(first, "1");
    script.request("1", true);
}

#[test]
fn a_message_above_the_limit_of_the_node_is_not_sent() {
    let mut script = Script::of(&["a:1"], |_| {});
    let connection = script.connects_to("a:1");
    script.text(
        connection,
        r#"{"type":"welcome","node":"n1","max_message_bytes":4}"#,
    );
    let number = script.request("four!", true);
    let (bytes, bytes_max) = (5, 4);
    let error = SendError::TooLarge {
        bytes,
        bytes_max,
        definite: true,
    };
    assert_eq!(script.outputs(), [Output::Settle(number, Err(error))]);
    script.request("four", true);
    assert_eq!(script.writes().len(), 1);
}

#[test]
fn after_the_dedupe_window_a_message_is_repeated_and_a_change_is_not() {
    for (window_ms, is_repeated) in [(1, false), (600_000, true)] {
        let (mut script, first) = Script::welcomed(|_| {});
        script
            .try_request("message", RequestKind::AtLeastOnce)
            .unwrap();
        let change = script.try_request("change", RequestKind::Change).unwrap();
        script.broken(first);
        script.try_request("unsent", RequestKind::Change).unwrap();
        script.pass_to_deadline();
        let second = script.connects_to("a:1");
        script.pass(Duration::from_millis(1));
        let welcome = format!(r#"{{"type":"welcome","node":"n","dedupe_window_ms":{window_ms}}}"#);
        script.text(second, &welcome);
        let (failed, written): (Vec<_>, Vec<_>) = script
            .outputs()
            .into_iter()
            .partition(|output| matches!(output, Output::Settle(..)));
        assert_eq!(written.len(), 2 + usize::from(is_repeated), "{written:?}");
        let is_in_doubt = matches!(&failed[..], [Output::Settle(number, Err(error))] if *number == change && !error.is_definite());
        assert_eq!(is_in_doubt, !is_repeated, "{failed:?}");
    }
}

#[test]
fn the_end_fails_all_requests_and_tells_which_were_never_sent() {
    let (mut script, first) = Script::welcomed(|_| {});
    let written = script.request("1", true);
    script.broken(first);
    let waits = script.request("2", false);
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.input(second, Input::Ended(rejection(403)));
    assert_eq!(
        script.outputs(),
        [
            Output::Settle(written, Err(SendError::Unknown(rejection(403)))),
            Output::Settle(waits, Err(SendError::NotSent(rejection(403)))),
        ]
    );
    assert_eq!(script.events().last(), Some(&Event::Ended(rejection(403))));
    let after = script.try_request("3", RequestKind::Other);
    assert_eq!(after, Err(SendError::NotSent(rejection(403))));
}

#[test]
fn close_waits_for_receipts_and_rejects_new_requests() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.request("1", true);
    script.machine.close(script.now);
    script.message(first, "late", Some(1));
    script.outputs();
    let rejected = script.try_request("2", RequestKind::Other);
    assert_eq!(rejected, Err(SendError::NotSent(Error::ByProgram)));
    assert_eq!(script.end(), None);
    script.sent(first, "1");
    let outputs = script.outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(_, Ok(_)), Output::Close(c)] if *c == first),
        "{outputs:?}"
    );
    assert_eq!(script.end(), Some(&Error::ByProgram));
    assert!(script.messages().is_empty());
}

#[test]
fn close_does_not_wait_for_ever() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.request("1", true);
    script.outputs();
    script.machine.close(script.now);
    script.pass_to_deadline();
    let error = SendError::Unknown(Error::ByProgram);
    assert_eq!(
        script.outputs(),
        [Output::Settle(number, Err(error)), Output::Close(first)]
    );
}

#[test]
fn close_waits_for_receipts_even_after_a_reconnect() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.request("1", true);
    script.machine.close(script.now);
    script.broken(first);
    script.outputs();
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome(second, "n1");
    assert_eq!(ids(&script.writes(), second), ["1"]);
    script.sent(second, "1");
    assert_eq!(script.end(), Some(&Error::ByProgram));
}

#[test]
fn a_client_repeats_no_message_as_another_user() {
    for (user, position) in [
        ("~anon-a", ""),
        ("a", ""),
        ("a", r#","epoch":"e","offset":0"#),
    ] {
        let resume = Some(Position::new("e", 0));
        let mut script = Script::of(&["a:1"], |options| options.resume = resume);
        let first = script.connects_to("a:1");
        script.text(
            first,
            &format!(r#"{{"type":"welcome","node":"n","user":"{user}"{position}}}"#),
        );
        script.try_request("1", RequestKind::AtLeastOnce).unwrap();
        script.broken(first);
        let second = script.connects_again();
        script.text(second, r#"{"type":"welcome","node":"n","user":"b"}"#);
        let outputs = script.outputs();
        let is_unknown =
            |output: &Output| matches!(output, Output::Settle(_, Err(SendError::Unknown(_))));
        assert!(outputs.iter().any(is_unknown), "{outputs:?}");
        assert!(
            !outputs
                .iter()
                .any(|output| matches!(output, Output::Write(..)))
        );
        // Only an anonymous client goes on.
        assert_eq!(script.end().is_none(), user == "~anon-a");
    }
}

impl Script {
    /// Appends to a message. The text of the request is its id. An append with the id `end` ends the message.
    fn append(&mut self, id: &str, target: &str) -> u64 {
        let target = Box::new(OpenMessage {
            to: crate::Recipient::room("r"),
            id: target.to_owned(),
        });
        let is_last = id == "end";
        self.try_request(id, RequestKind::Append { target, is_last })
            .unwrap()
    }

    fn next_connection(&mut self, last: ConnectionId) -> ConnectionId {
        self.broken(last);
        let next = self.connects_again();
        self.welcome(next, "n1");
        next
    }
}

#[test]
fn appends_behind_a_failed_one_fail_on_a_later_connection() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.append("a1", "m");
    let written = script.append("a2", "m");
    script.failed(first, "a1", "inbox_full");
    let second = script.next_connection(first);
    let new = script.append("a3", "m");
    let failure = |(number, outcome)| match outcome {
        Err(SendError::Failed(failure)) => (number, failure.code, failure.retry, failure.definite),
        other => panic!("{other:?}"),
    };
    let failures: Vec<_> = script.outcomes().into_iter().map(failure).collect();
    let failed = |number, definite| (number, "inbox_full".to_owned(), true, definite);
    assert_eq!(failures, [failed(written, false), failed(new, true)]);

    script.append("b1", "other");
    // The first two are out of order.
    for id in ["a2", "end", "a1", "a2", "a3", "end"] {
        script.append(id, "m");
    }
    let writes = script.writes();
    assert_eq!(ids(&writes, second), ["b1", "a1", "a2", "a3", "end"]);
    script.sent(second, "a1");
    script.failed(second, "a2", "inbox_full");
    let third = script.next_connection(second);
    assert_eq!(ids(&script.writes(), third), ["b1"]);
}

#[test]
fn a_failed_append_holds_back_others_only_while_it_can_leave_a_hole() {
    let is_written = |code: &str, id: &str, meanwhile: fn(&mut Script, ConnectionId)| {
        let (mut script, first) = Script::welcomed(|_| {});
        script.append("a1", "m");
        script.failed(first, "a1", code);
        meanwhile(&mut script, first);
        let second = script.next_connection(first);
        script.append(id, "m");
        ids(&script.writes(), second) == [id]
    };
    assert!(!is_written("too_large", "a2", |_, _| {}));
    assert!(is_written("too_large", "end", |_, _| {}));
    assert!(is_written("closed", "a2", |_, _| {}));
    assert!(is_written("unknown", "a2", |script, _| {
        script.now += 3720 * SECOND;
    }));
    // The node has found that the first one was stored after all.
    assert!(is_written("unknown", "a3", |script, first| {
        script.append("a2", "m");
        script.sent(first, "a2");
    }));
}
