//! Initial connections, redirects and reconnects.

use super::*;

#[test]
fn initial_url_contains_the_user_and_position() {
    let mut script = Script::new(&["a:1"], |options| {
        options.user = Some("Zoë&co".to_owned());
        options.resume = Some(Position::new("e-1", 17));
    });
    let (_, _, path, is_configured) = script.expect_attempt();
    assert_eq!(
        path,
        "/ws?user=Zo%C3%AB%26co&redirect=http&epoch=e-1&offset=17"
    );
    assert!(is_configured);
}

#[test]
fn disabling_redirects_sends_redirect_never() {
    let mut script = Script::new(&["a:1"], |options| options.follow_redirects = false);
    assert_eq!(script.expect_attempt().2, "/ws?user=alice&redirect=never");
}

#[test]
fn follows_http_and_in_band_redirects_without_the_token() {
    let mut script = Script::new(&["a:1"], |_| {});
    let first = script.expect_attempt_at("a:1");
    script.receive_redirect(first, "//b:2/ws?user=alice&hop=1");
    let (second, target, path, is_configured) = script.expect_attempt();
    assert_eq!((target.as_str(), is_configured), ("b:2", false));
    assert_eq!(path, "/ws?user=alice&hop=1");
    let redirect = r#"{"type":"redirect","url":"ws://c:3/ws?ticket=t","reason":"not_owner"}"#;
    script.receive_text(second, redirect);
    assert!(script.outputs.contains(&Output::Close(second)));
    let third = script.expect_attempt_at("c:3");
    script.receive_close(second, 4307);
    script.welcome(third, "n3");
    assert_eq!(script.machine.stats.redirects, 2);
    let events = script.take_events();
    assert!(
        matches!(&events[..], [Event::Redirected { to, .. }, Event::Redirected { .. },
            Event::Connected { node, .. }] if to == "b:2" && node == "n3"),
        "{events:?}"
    );
}

#[test]
fn follows_at_most_five_consecutive_redirects() {
    let mut script = Script::new(&["a:1"], |_| {});
    // The sixth redirect exceeds the limit.
    for _ in 0..=5 {
        let connection = script.expect_attempt().0;
        script.receive_redirect(connection, "/ws?x");
    }
    assert_eq!(script.take_outputs(), []);
    let end = script.end().unwrap().to_string();
    assert_eq!(end, "a:1 redirected more than 5 times");
}

#[test]
fn initial_connect_tries_each_node_once() {
    let mut script = Script::new(&["a:1", "b:2"], |_| {});
    let first = script.expect_attempt_at("a:1");
    script.input(first, Input::Ended(connect_error()));
    script.advance(Duration::ZERO);
    let second = script.expect_attempt_at("b:2");
    assert_eq!(script.end(), None);
    script.input(second, Input::Ended(connect_error()));
    assert_eq!(script.end(), Some(&connect_error()));
    assert_eq!(script.take_events(), [Event::Ended(connect_error())]);
}

#[test]
fn initial_connect_retries_gateway_errors_for_five_seconds() {
    for status in [502, 503, 504] {
        let mut script = Script::new(&["a:1"], |_| {});
        let start = script.now;
        let first = script.expect_attempt_at("a:1");
        script.input(first, Input::Ended(rejection(status)));
        script.advance_to_deadline();
        let mut next = script.expect_attempt_at("a:1");
        while script.now < start + 5 * SECOND {
            script.input(next, Input::Ended(rejection(status)));
            script.advance_to_deadline();
            next = script.expect_attempt_at("a:1");
        }
        assert_eq!(script.end(), None);
        script.input(next, Input::Ended(rejection(status)));
        assert_eq!(script.end(), Some(&rejection(status)));
    }
}

#[test]
fn keep_trying_backs_off_after_each_round() {
    let mut script = Script::new(&["a:1", "b:2"], |options| options.keep_trying = true);
    let mut longest = Duration::ZERO;
    for _ in 0..10 {
        for node in ["a:1", "b:2"] {
            let connection = script.expect_attempt_at(node);
            script.input(connection, Input::Ended(connect_error()));
            if node == "a:1" {
                script.advance(Duration::ZERO);
            }
        }
        let wait = script.machine.next_deadline().unwrap() - script.now;
        assert!(wait <= 30 * SECOND);
        longest = longest.max(wait);
        script.advance_to_deadline();
    }
    // Individual waits are jittered, so check only that the longest has grown.
    assert!(longest > 5 * SECOND, "{longest:?}");
}

#[test]
fn node_restarts_do_not_increase_the_backoff() {
    let (mut script, mut connection) = Script::welcomed(|_| {});
    for _ in 0..10 {
        script.receive_close(connection, 1012);
        let wait = script.machine.next_deadline().unwrap() - script.now;
        assert!(wait <= SECOND, "{wait:?}");
        script.advance_to_deadline();
        connection = script.expect_attempt_at("a:1");
        script.welcome_at(connection, "e", 0);
    }
}

#[test]
fn a_node_that_restarts_or_is_cut_off_is_tried_last() {
    for (code, next) in [(1012, "b:1"), (1013, "b:1"), (1006, "a:1")] {
        let mut script = Script::new(&["a:1", "b:1"], |_| {});
        let connection = script.expect_attempt_at("a:1");
        script.welcome(connection, "n1");
        script.receive_close(connection, code);
        script.advance_to_deadline();
        script.expect_attempt_at(next);
    }
}

#[test]
fn flapping_increases_the_backoff_until_a_connection_is_stable() {
    let (mut script, mut connection) = Script::welcomed(|_| {});
    let mut longest = Duration::ZERO;
    for _ in 0..10 {
        script.receive_close(connection, 1009);
        longest = longest.max(script.machine.next_deadline().unwrap() - script.now);
        script.advance_to_deadline();
        connection = script.expect_attempt_at("a:1");
        script.welcome_at(connection, "e", 0);
    }
    assert!(longest > 5 * SECOND, "{longest:?}");
    // A connection that lasts for `STABLE_AFTER` resets the backoff.
    script.advance(10 * SECOND);
    script.receive_close(connection, 1000);
    assert!(script.machine.next_deadline().unwrap() - script.now <= SECOND);
}

#[test]
fn a_connection_without_a_welcome_times_out() {
    let mut script = Script::new(&["a:1"], |_| {});
    let first = script.expect_attempt_at("a:1");
    script.advance_to_deadline();
    assert_eq!(script.take_outputs(), [Output::Close(first)]);
    let end = script.end().unwrap();
    assert!(matches!(end, Error::Timeout { .. }), "{end}");
}

#[test]
fn close_code_determines_whether_to_reconnect() {
    for (code, should_reconnect) in [
        (1000, true),
        (1001, true),
        (1002, true),
        (1005, true),
        (1006, true),
        (1008, true),
        (1009, true),
        (1011, true),
        (1012, true),
        (1013, true),
        (4307, true),
        (4408, true),
        (4499, true),
        (4500, false),
        (4511, false),
    ] {
        let (mut script, connection) = Script::welcomed(|_| {});
        script.take_events();
        script.receive_close(connection, code);
        let events = script.take_events();
        if should_reconnect {
            assert!(
                matches!(&events[..], [Event::Disconnected { .. }]),
                "{code}: {events:?}"
            );
            script.advance_to_deadline();
            script.expect_attempt_at("a:1");
        } else {
            assert!(
                matches!(&events[..], [Event::Ended(Error::Closed { code: c, .. })] if *c == code),
                "{code}: {events:?}"
            );
            assert_eq!(script.machine.next_deadline(), None);
        }
    }
}

#[test]
fn reconnects_through_the_configured_nodes() {
    let mut script = Script::new(&["a:1"], |_| {});
    let first = script.expect_attempt_at("a:1");
    script.receive_redirect(first, "//b:2/ws?hop=1");
    let second = script.expect_attempt_at("b:2");
    script.welcome_at(second, "e", 3);
    script.receive_message(second, "1", Some(4));
    script.disconnect(second);
    script.advance_to_deadline();
    let (_, target, path, is_configured) = script.expect_attempt();
    assert_eq!((target.as_str(), is_configured), ("a:1", true));
    assert_eq!(path, "/ws?user=alice&redirect=http&epoch=e&offset=4");
}

#[test]
fn only_a_permanent_rejection_stops_the_client() {
    for (status, should_reconnect) in [(401, false), (404, true), (429, true), (503, true)] {
        let (mut script, connection) = Script::welcomed(|_| {});
        script.disconnect(connection);
        script.advance_to_deadline();
        let next = script.expect_attempt_at("a:1");
        script.input(next, Input::Ended(rejection(status)));
        assert_eq!(script.end().is_none(), should_reconnect, "{status}");
    }
}

#[test]
fn rejected_ticket_falls_back_to_the_configured_nodes() {
    let (mut script, connection) = Script::welcomed(|_| {});
    script.disconnect(connection);
    script.advance_to_deadline();
    let next = script.expect_attempt_at("a:1");
    script.receive_redirect(next, "//b:2/ws?ticket=spent");
    let next = script.expect_attempt_at("b:2");
    script.input(next, Input::Ended(rejection(401)));
    assert_eq!(script.end(), None);
    script.advance_to_deadline();
    script.expect_attempt_at("a:1");
}

#[test]
fn waits_for_the_close_frame_after_a_handshake_error() {
    let mut script = Script::new(&["a:1"], |options| options.keep_trying = true);
    let first = script.expect_attempt_at("a:1");
    script.receive_text(
        first,
        r#"{"type":"error","code":"not_allowed","message":"no"}"#,
    );
    assert_eq!(script.take_outputs(), []);
    script.receive_close(first, 4503);
    let end = script.end().unwrap().to_string();
    assert_eq!(end, "a:1 closed the connection with 4503");
}

#[test]
fn drops_and_counts_duplicates_after_a_reconnect() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.receive_message(first, "1", Some(1));
    script.receive_message(first, "2", Some(2));
    script.disconnect(first);
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    // The new epoch replays messages 1 and 2, which the client recognizes by their IDs.
    script.welcome_at(second, "f", 0);
    script.receive_message(second, "1", Some(1));
    script.receive_message(second, "2", Some(2));
    script.receive_message(second, "3", Some(3));
    assert_eq!(script.take_message_ids(), ["1", "2", "3"]);
    let stats = script.machine.stats;
    assert_eq!((stats.duplicates_dropped, stats.reconnects), (2, 1));
}

#[test]
fn does_not_add_the_position_to_a_redirect_url_twice() {
    let mut script = Script::new(&["a:1"], |options| {
        options.resume = Some(Position::new("e", 5));
    });
    let first = script.expect_attempt_at("a:1");
    script.receive_redirect(first, "//b:2/ws?epoch=e&offset=5&hop=1");
    assert_eq!(script.expect_attempt().2, "/ws?epoch=e&offset=5&hop=1");
}

#[test]
fn bad_redirect_error_omits_the_ticket() {
    let mut script = Script::new(&["a:1"], |_| {});
    let first = script.expect_attempt_at("a:1");
    script.receive_redirect(first, "ftp://b/ws?ticket=secret");
    let end = script.end().unwrap().to_string();
    assert!(end.contains("ftp://b/ws") && !end.contains("secret"));
}

#[test]
fn tries_another_node_first_after_a_ping_timeout() {
    let mut script = Script::new(&["a:1", "b:2"], |_| {});
    let first = script.expect_attempt_at("a:1");
    script.welcome(first, "n1");
    // The client pings after 30 s of silence, and the ping times out 10 s later.
    script.advance(30 * SECOND);
    script.advance(10 * SECOND);
    assert_eq!(script.take_outputs().last(), Some(&Output::Close(first)));
    script.advance_to_deadline();
    script.expect_attempt_at("b:2");
}
