use proptest::prelude::*;
use ringpost_common::id::UserId;
use serde_json::json;

use super::*;
use crate::auth::login::SessionClaims;

/// Matches a pattern as the user `alice`, with a fixed set of claims.
fn matches_for_alice(pattern: &str, name: &str) -> bool {
    let claims = json!({"team": "red*", "tenant": 42, "empty": "", "list": ["a"], "share": 0.5});
    let claims = claims.as_object().map(SessionClaims::new);
    let user = UserId::new("alice").unwrap();
    let subject = Subject::new(&user, claims.as_ref());
    matches(pattern, name, Some(&subject))
}

#[test]
fn stars_match_any_characters_and_placeholders_match_values() {
    for (pattern, name, is_match) in [
        ("lobby", "lobby", true),
        ("lobby", "lobby2", false),
        ("lobby", "lobb", false),
        ("*", "", true),
        ("ticket:*", "ticket:", true),
        ("ticket:*", "ticket:42", true),
        ("ticket:*", "tickets", false),
        ("*:log", "a:log:log", true),
        ("a*b*c", "a b c b c", true),
        ("a*b*c", "a b c b", false),
        ("*é*", "café au lait", true),
        ("dm:{user}:*", "dm:alice:bob", true),
        ("dm:{user}:*", "dm:bob:alice", false),
        ("{claim:tenant}/*", "42/lobby", true),
        ("{claim:tenant}/*", "421/lobby", false),
        ("{team}", "{team}", true),
    ] {
        assert_eq!(
            matches_for_alice(pattern, name),
            is_match,
            "{pattern} {name}"
        );
    }
}

#[test]
fn a_value_matches_literally_and_a_missing_one_matches_nothing() {
    assert!(matches_for_alice("{claim:team}", "red*"));
    assert!(!matches_for_alice("{claim:team}", "red1"));
    for claim in ["missing", "empty", "list", "share"] {
        let pattern = format!("*{{claim:{claim}}}*");
        for name in ["", "a", "0.5", "anything"] {
            assert!(!matches_for_alice(&pattern, name), "{pattern} {name}");
        }
    }
}

#[test]
fn without_a_session_placeholders_match_any_characters() {
    assert!(matches("dm:{user}:{claim:team}", "dm:a:b", None));
    assert!(!matches("dm:{user}:{claim:team}", "dm:a", None));
}

#[test]
fn rejects_misspelled_placeholders() {
    for valid in ["a b", "*", "a{user}b", "{claim:team}-*", "a}b"] {
        assert_eq!(check(valid), Ok(()), "{valid}");
    }
    for malformed in ["{usr}", "a{claim:}", "{user", "{claims:team}", "{{user}}"] {
        let reason = check(malformed).unwrap_err().to_string();
        assert!(reason.contains("{claim:NAME}"), "{malformed}: {reason}");
    }
}

/// A simple reference implementation without placeholders.
fn matches_naively(pattern: &str, name: &str) -> bool {
    match pattern.chars().next() {
        None => name.is_empty(),
        Some('*') => {
            let ends = name.char_indices().map(|(at, _)| at).chain([name.len()]);
            ends.into_iter()
                .any(|at| matches_naively(&pattern[1..], &name[at..]))
        }
        Some(first) => name
            .strip_prefix(first)
            .is_some_and(|rest| matches_naively(&pattern[first.len_utf8()..], rest)),
    }
}

#[test]
fn a_long_pattern_with_many_stars_is_matched_in_linear_time() {
    // Backtracking would take hours.
    let name = "a".repeat(1_000_000);
    for (pattern, is_match) in [
        ("*a".repeat(100_000), true),
        ("*a".repeat(100_000) + "b", false),
        ("*a".repeat(100_000) + "*b*", false),
        (format!("*{}b*", "a".repeat(500_000)), false),
        (format!("*{}*b", "a".repeat(500_000)), false),
    ] {
        assert_eq!(matches(&pattern, &name, None), is_match);
    }
}

proptest! {
    #[test]
    fn patterns_match_like_the_reference_implementation(pattern in "[ab*é]{0,8}", name in "[abé]{0,10}") {
        prop_assert_eq!(matches_for_alice(&pattern, &name), matches_naively(&pattern, &name));
    }

    #[test]
    fn the_user_placeholder_matches_only_the_user(user in "[ab*{}:]{1,6}", other in "[ab*{}:]{1,6}") {
        let user = UserId::new(&user).unwrap();
        let subject = Subject::new(&user, None);
        let name = format!("dm:{other}");
        prop_assert_eq!(matches("dm:{user}", &name, Some(&subject)), other == user.as_str());
    }

    #[test]
    fn any_pattern_and_name_can_be_matched(pattern in ".{0,12}", name in ".{0,12}") {
        let _ = matches_for_alice(&pattern, &name);
        prop_assert!(matches("*", &name, None));
    }
}
