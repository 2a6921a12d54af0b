//! First connections, redirects and reconnects.

use super::*;

#[test]
fn the_first_connection_has_the_user_and_position_in_its_url() {
    let mut script = Script::of(&["a:1"], |options| {
        options.user = Some("Zoë&co".to_owned());
        options.resume = Some(Position::new("e-1", 17));
    });
    let (_, _, path, given) = script.connects();
    assert_eq!(
        path,
        "/ws?user=Zo%C3%AB%26co&redirect=http&epoch=e-1&offset=17"
    );
    assert!(given);
}

#[test]
fn a_client_that_follows_no_redirects_tells_the_node() {
    let mut script = Script::of(&["a:1"], |options| options.follow_redirects = false);
    assert_eq!(script.connects().2, "/ws?user=alice&redirect=never");
}

#[test]
fn redirects_by_status_and_by_message_are_followed_without_the_token() {
    let mut script = Script::of(&["a:1"], |_| {});
    let first = script.connects_to("a:1");
    script.redirected(first, "//b:2/ws?user=alice&hop=1");
    let (second, target, path, given) = script.connects();
    assert_eq!((target.as_str(), given), ("b:2", false));
    assert_eq!(path, "/ws?user=alice&hop=1");
    let redirect = r#"{"type":"redirect","url":"ws://c:3/ws?ticket=t","reason":"not_owner"}"#;
    script.text(second, redirect);
    assert!(script.outputs.contains(&Output::Close(second)));
    let third = script.connects_to("c:3");
    script.closed(second, 4307);
    script.welcome(third, "n3");
    assert_eq!(script.machine.stats.redirects, 2);
    let events = script.events();
    assert!(
        matches!(&events[..], [Event::Redirected { to, .. }, Event::Redirected { .. },
            Event::Connected { node, .. }] if to == "b:2" && node == "n3"),
        "{events:?}"
    );
}

#[test]
fn five_redirects_in_a_row_are_followed_but_not_a_sixth() {
    let mut script = Script::of(&["a:1"], |_| {});
    for _ in 0..=5 {
        let connection = script.connects().0;
        script.redirected(connection, "/ws?x");
    }
    assert_eq!(script.outputs(), []);
    let end = script.end().unwrap().to_string();
    assert_eq!(end, "a:1 redirected more than 5 times");
}

#[test]
fn a_new_client_tries_every_node_once() {
    let mut script = Script::of(&["a:1", "b:2"], |_| {});
    let first = script.connects_to("a:1");
    script.input(first, Input::Ended(connect_error()));
    script.pass(Duration::ZERO);
    let second = script.connects_to("b:2");
    assert_eq!(script.end(), None);
    script.input(second, Input::Ended(connect_error()));
    assert_eq!(script.end(), Some(&connect_error()));
    assert_eq!(script.events(), [Event::Ended(connect_error())]);
}

#[test]
fn a_new_client_retries_for_5_s_while_a_load_balancer_has_no_node() {
    for status in [502, 503, 504] {
        let mut script = Script::of(&["a:1"], |_| {});
        let start = script.now;
        let first = script.connects_to("a:1");
        script.input(first, Input::Ended(rejection(status)));
        script.pass_to_deadline();
        let mut next = script.connects_to("a:1");
        while script.now < start + 5 * SECOND {
            script.input(next, Input::Ended(rejection(status)));
            script.pass_to_deadline();
            next = script.connects_to("a:1");
        }
        assert_eq!(script.end(), None);
        script.input(next, Input::Ended(rejection(status)));
        assert_eq!(script.end(), Some(&rejection(status)));
    }
}

#[test]
fn a_client_that_keeps_trying_waits_longer_after_each_round() {
    let mut script = Script::of(&["a:1", "b:2"], |options| options.keep_trying = true);
    let mut longest = Duration::ZERO;
    for _ in 0..10 {
        for node in ["a:1", "b:2"] {
            let connection = script.connects_to(node);
            script.input(connection, Input::Ended(connect_error()));
            if node == "a:1" {
                script.pass(Duration::ZERO);
            }
        }
        let wait = script.machine.next_deadline().unwrap() - script.now;
        assert!(wait <= 30 * SECOND);
        longest = longest.max(wait);
        script.pass_to_deadline();
    }
    assert!(longest > 5 * SECOND, "{longest:?}");
}

#[test]
fn node_restarts_do_not_increase_the_wait() {
    let (mut script, mut connection) = Script::welcomed(|_| {});
    for _ in 0..10 {
        script.closed(connection, 1012);
        let wait = script.machine.next_deadline().unwrap() - script.now;
        assert!(wait <= SECOND, "{wait:?}");
        script.pass_to_deadline();
        connection = script.connects_to("a:1");
        script.welcome_at(connection, "e", 0);
    }
}

#[test]
fn a_gateway_that_closes_each_connection_increases_the_wait_until_one_lasts() {
    let (mut script, mut connection) = Script::welcomed(|_| {});
    let mut longest = Duration::ZERO;
    for _ in 0..10 {
        script.closed(connection, 1009);
        longest = longest.max(script.machine.next_deadline().unwrap() - script.now);
        script.pass_to_deadline();
        connection = script.connects_to("a:1");
        script.welcome_at(connection, "e", 0);
    }
    assert!(longest > 5 * SECOND, "{longest:?}");
    script.pass(10 * SECOND);
    script.closed(connection, 1000);
    assert!(script.machine.next_deadline().unwrap() - script.now <= SECOND);
}

#[test]
fn a_connection_without_a_welcome_times_out() {
    let mut script = Script::of(&["a:1"], |_| {});
    let first = script.connects_to("a:1");
    script.pass_to_deadline();
    assert_eq!(script.outputs(), [Output::Close(first)]);
    let end = script.end().unwrap();
    assert!(matches!(end, Error::Timeout { .. }), "{end}");
}

#[test]
fn the_close_code_decides_whether_the_client_reconnects() {
    for (code, again) in [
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
        script.events();
        script.closed(connection, code);
        let events = script.events();
        if again {
            assert!(
                matches!(&events[..], [Event::Disconnected { .. }]),
                "{code}: {events:?}"
            );
            script.pass_to_deadline();
            script.connects_to("a:1");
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
fn after_a_lost_connection_the_client_resumes_through_its_own_nodes() {
    let mut script = Script::of(&["a:1"], |_| {});
    let first = script.connects_to("a:1");
    script.redirected(first, "//b:2/ws?hop=1");
    let second = script.connects_to("b:2");
    script.welcome_at(second, "e", 3);
    script.message(second, "1", Some(4));
    script.broken(second);
    script.pass_to_deadline();
    let (_, target, path, given) = script.connects();
    assert_eq!((target.as_str(), given), ("a:1", true));
    assert_eq!(path, "/ws?user=alice&redirect=http&epoch=e&offset=4");
}

#[test]
fn only_a_permanent_rejection_ends_the_client() {
    for (status, again) in [(401, false), (404, true), (429, true), (503, true)] {
        let (mut script, connection) = Script::welcomed(|_| {});
        script.broken(connection);
        script.pass_to_deadline();
        let next = script.connects_to("a:1");
        script.input(next, Input::Ended(rejection(status)));
        assert_eq!(script.end().is_none(), again, "{status}");
    }
}

#[test]
fn a_client_with_a_rejected_ticket_returns_to_its_own_nodes() {
    let (mut script, connection) = Script::welcomed(|_| {});
    script.broken(connection);
    script.pass_to_deadline();
    let next = script.connects_to("a:1");
    script.redirected(next, "//b:2/ws?ticket=spent");
    let next = script.connects_to("b:2");
    script.input(next, Input::Ended(rejection(401)));
    assert_eq!(script.end(), None);
    script.pass_to_deadline();
    script.connects_to("a:1");
}

#[test]
fn if_an_error_replaces_the_welcome_the_close_frame_ends_the_client() {
    let mut script = Script::of(&["a:1"], |options| options.keep_trying = true);
    let first = script.connects_to("a:1");
    script.text(
        first,
        r#"{"type":"error","code":"not_allowed","message":"no"}"#,
    );
    assert_eq!(script.outputs(), []);
    script.closed(first, 4503);
    let end = script.end().unwrap().to_string();
    assert_eq!(end, "a:1 closed the connection with 4503");
}

#[test]
fn repeats_after_a_reconnect_are_dropped_and_counted() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.message(first, "1", Some(1));
    script.message(first, "2", Some(2));
    script.broken(first);
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome_at(second, "f", 0);
    script.message(second, "1", Some(1));
    script.message(second, "2", Some(2));
    script.message(second, "3", Some(3));
    assert_eq!(script.messages(), ["1", "2", "3"]);
    let stats = script.machine.stats;
    assert_eq!((stats.repeats_dropped, stats.reconnects), (2, 1));
}

#[test]
fn the_url_of_a_redirect_gets_no_second_position() {
    let mut script = Script::of(&["a:1"], |options| {
        options.resume = Some(Position::new("e", 5));
    });
    let first = script.connects_to("a:1");
    script.redirected(first, "//b:2/ws?epoch=e&offset=5&hop=1");
    assert_eq!(script.connects().2, "/ws?epoch=e&offset=5&hop=1");
}

#[test]
fn the_error_for_a_bad_redirect_does_not_contain_the_ticket() {
    let mut script = Script::of(&["a:1"], |_| {});
    let first = script.connects_to("a:1");
    script.redirected(first, "ftp://b/ws?ticket=secret");
    let end = script.end().unwrap().to_string();
    assert!(end.contains("ftp://b/ws") && !end.contains("secret"));
}

#[test]
fn after_a_silent_node_the_client_begins_with_another() {
    let mut script = Script::of(&["a:1", "b:2"], |_| {});
    let first = script.connects_to("a:1");
    script.welcome(first, "n1");
    script.pass(30 * SECOND);
    script.pass(10 * SECOND);
    assert_eq!(script.outputs().last(), Some(&Output::Close(first)));
    script.pass_to_deadline();
    script.connects_to("b:2");
}
