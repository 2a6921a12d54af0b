//! Tests for `ringpost access`, and for validation of the `--access` rules file.

use super::configuration::TomlFile;
use super::{output, ringpost};

const RULES: &str = r#"
[[room]]
name = "lobby"
join = "anyone"
send = "members"

[[room]]
name = "vip:*"
join = "backend"
send = "members"

[[room]]
name = "scores"
join = "public"
history = "nobody"

[[user]]
name = "support-*"
send = "anyone"
"#;

#[test]
fn prints_the_decision_and_its_reason() {
    let rules = TomlFile::new("access", RULES);
    let claims = r#"{"sub":"alice","rooms":{"ticket:*":"r"}}"#;
    for (line, code, words) in [
        ("join ticket:42", 0, r#""rooms":{"ticket:42":"r"}"#),
        ("presence ticket:42", 0, "see who is in"),
        ("history ticket:42", 0, r#""rooms":{"ticket:42":"r"}"#),
        ("history scores", 1, r#"history = "nobody""#),
        ("send ticket:42", 1, r#"needs "rooms":{"ticket:42":"w"}"#),
        ("send lobby", 0, r#"send = "members", after joining"#),
        ("join vip:1", 1, "the backend decides"),
        ("send vip:1", 1, "the backend decides whether to join"),
        ("send --to support-1", 0, r#"rule "support-*""#),
        (
            "presence --to support-1",
            1,
            r#"needs "users":{"support-1":"r"}"#,
        ),
    ] {
        let mut command = ringpost("access --claims");
        command.args([claims, "--rules"]).arg(&rules.0);
        let (exit, text, error) = output(command.args(line.split(' ')));
        assert_eq!((exit, &*error), (code, ""), "{line}: {text}");
        assert!(text.contains(words), "{line}: {text}");
    }
}

#[test]
fn checks_anonymous_clients() {
    let rules = TomlFile::new("access-anonymous", RULES);
    for (room, code, words) in [
        ("scores", 0, r#"join = "public""#),
        ("lobby", 1, "an anonymous client may only do"),
        ("$scores", 1, "needs a subscription token"),
    ] {
        let mut command = ringpost("access --anonymous --rules");
        let (exit, text, error) = output(command.arg(&rules.0).args(["join", room]));
        assert_eq!((exit, &*error), (code, ""), "{room}: {text}");
        assert!(text.contains(words), "{room}: {text}");
    }
}

#[test]
fn rejects_invalid_arguments() {
    let broken = TomlFile::new("access-broken", "[[room]]\nnam = \"a\"");
    let broken = broken.0.to_str().unwrap();
    for (words, reason) in [
        (vec!["--claims", "x", "join", "a"], "JSON object"),
        (vec!["--claims", "{}", "join", "a"], "\"sub\""),
        (
            vec!["--claims", r#"{"sub":"a"}"#, "join", "--to", "b"],
            "only rooms",
        ),
        (
            vec!["--claims", r#"{"sub":"a"}"#, "--rules", broken, "join", "a"],
            "line 2",
        ),
        (vec!["--claims", r#"{"sub":"a"}"#, "join"], "ROOM"),
    ] {
        let (code, _, error) = output(ringpost("access").args(&words));
        assert_eq!(code, 2, "{words:?}");
        assert!(error.contains(reason), "{words:?}: {error}");
    }
}

#[test]
fn a_node_checks_its_rules_at_startup() {
    let check = |rules: &str| {
        let file = TomlFile::new("access-checked", rules);
        output(
            ringpost("serve --check --id n1 --data-dir none --insecure-users --access")
                .arg(&file.0),
        )
    };
    let (code, text, _) = check("[[room]]\nname = \"a\"");
    assert_eq!(code, 0);
    assert!(text.contains("access = "), "{text}");
    let shadowed = "[[room]]\nname = \"{user}/*\"\n[[room]]\nname = \"a/*\"\nbytes = 9";
    let (code, _, warnings) = check(shadowed);
    assert_eq!(code, 0);
    assert!(
        warnings.contains("the options of the rule \"a/*\""),
        "{warnings}"
    );
    for (rules, words) in [
        ("[[room]]\nname = \"{usr}\"", "line 2"),
        ("[[room]]\nname = \"a\"\njoin = \"backend\"", "--access-url"),
    ] {
        let (code, _, error) = check(rules);
        assert_eq!(code, 2, "{rules}");
        assert!(
            error.contains("--access = ") && error.contains(words),
            "{error}"
        );
    }
}
