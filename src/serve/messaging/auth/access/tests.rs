use std::time::Instant;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

const RULES: &str = r#"
[[room]]
name = "lobby"
join = "anyone"
send = "members"
messages = 500
age = "30d"

[[room]]
name = "audit:*"
join = "nobody"
send = "backend"
announce = false

[[room]]
name = "team:{claim:team}"
join = "anyone"
send = "anyone"

[[user]]
name = "support-*"
send = "anyone"
"#;

/// Creates an access policy from the contents of a TOML rules file.
fn access(rules: &str) -> Access {
    Access {
        rules: Rules::parse(rules).unwrap(),
        ..Access::default()
    }
}

fn room(name: &str) -> RoomName {
    RoomName::new(name).unwrap()
}

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

/// Returns the verdict and reason for `alice` with the given claims.
fn decide(access: &Access, claims: &Value, action: Action<'_>) -> (AccessVerdict, String) {
    let claims = claims.as_object().map(SessionClaims::new);
    let user = user("alice");
    let subject = Subject::new(&user, claims.as_ref());
    let decision = access.decide(&subject, action);
    (decision.verdict, decision.to_string())
}

/// Asserts that `action` by `alice` with `claims` yields `verdict`, and that the explanation
/// contains `reason`.
#[track_caller]
fn assert_decision(
    access: &Access,
    claims: &Value,
    action: Action<'_>,
    verdict: AccessVerdict,
    reason: &str,
) {
    let decided = decide(access, claims, action);
    assert_eq!(decided.0, verdict, "{}", decided.1);
    assert!(decided.1.contains(reason), "{}", decided.1);
}

#[test]
fn a_read_only_member_can_send_only_with_a_token_permission() {
    let access = Access::default();
    let alice = user("alice");
    let room = room("news");
    for (claims, reason) in [
        (json!({}), "the user is a read-only member"),
        (json!({"rooms": {"news": "w"}}), "the token has a match"),
    ] {
        let claims = claims.as_object().map(SessionClaims::new);
        let subject = Subject::new(&alice, claims.as_ref());
        let reader = subject.with_membership(Some(ringpost_chat::Permissions::Read));
        let action = Action::SendToRoom {
            room: &room,
            is_subscriber: true,
        };
        let decision = access.decide(&reader, action).to_string();
        assert!(decision.contains(reason), "{decision}");
    }
}

#[test]
fn the_token_decides_when_there_are_no_rules() {
    let access = Access::default();
    let claims = json!({
        "rooms": {"ticket:42": "rw", "news:*": "r", "drop": "w", "odd": "read", "older": ["r"]},
        "users": {"support-*": "w"},
    });
    // `odd` and `older` have malformed permissions, which grant nothing. Each rejection suggests
    // the claim or flag that would allow the action.
    let ticket = room("ticket:42");
    let news = room("news:1");
    let drop = room("drop");
    let to = |room, is_subscriber| Action::SendToRoom {
        room,
        is_subscriber,
    };
    let support = user("support-1");
    let bob = user("bob");
    for (action, verdict, reason) in [
        (Action::Join(&ticket), AccessVerdict::Allowed, "has a match"),
        (to(&ticket, false), AccessVerdict::Allowed, "has a match"),
        (
            Action::RoomPresence {
                room: &news,
                is_subscriber: false,
            },
            AccessVerdict::Allowed,
            "has a match",
        ),
        (
            to(&news, true),
            AccessVerdict::Rejected,
            r#""rooms":{"news:1":"w"}"#,
        ),
        (
            Action::Join(&drop),
            AccessVerdict::Rejected,
            r#""rooms":{"drop":"r"}"#,
        ),
        (to(&drop, false), AccessVerdict::Allowed, "has a match"),
        (
            Action::Join(&room("odd")),
            AccessVerdict::Rejected,
            r#"{"odd":"r"}"#,
        ),
        (
            Action::Join(&room("older")),
            AccessVerdict::Rejected,
            r#"{"older":"r"}"#,
        ),
        (
            Action::SendToUser(&support),
            AccessVerdict::Allowed,
            "has a match",
        ),
        (
            Action::UserPresence(&support),
            AccessVerdict::Rejected,
            r#""users":{"support-1":"r"}"#,
        ),
        (
            Action::SendToUser(&bob),
            AccessVerdict::Rejected,
            r#""users":{"bob":"w"}"#,
        ),
        (
            Action::SendToEveryone,
            AccessVerdict::Rejected,
            "--clients-may-broadcast",
        ),
    ] {
        assert_decision(&access, &claims, action, verdict, reason);
    }
}

#[test]
fn the_first_matching_rule_decides_and_its_rejection_is_final() {
    let access = access(RULES);
    // This token grants everything, but cannot override a rule's rejection.
    let all = json!({"rooms": {"*": "rw"}, "users": {"*": "rw"}, "team": "red"});
    let lobby = room("lobby");
    let audit = room("audit:1");
    let red = room("team:red");
    let blue = room("team:blue");
    let to = |room, is_subscriber| Action::SendToRoom {
        room,
        is_subscriber,
    };
    for (claims, action, verdict, reason) in [
        (
            &json!({}),
            Action::Join(&lobby),
            AccessVerdict::Allowed,
            r#"rule "lobby" has join = "anyone""#,
        ),
        (
            &all,
            to(&lobby, false),
            AccessVerdict::Rejected,
            "join it first",
        ),
        (
            &json!({}),
            to(&lobby, true),
            AccessVerdict::Allowed,
            r#"send = "members""#,
        ),
        (
            &all,
            Action::Join(&audit),
            AccessVerdict::Rejected,
            r#"rule "audit:*" has join = "nobody""#,
        ),
        (
            &all,
            to(&audit, true),
            AccessVerdict::AskBackend,
            r#"send = "backend""#,
        ),
        (
            &json!({"team": "red"}),
            to(&red, false),
            AccessVerdict::Allowed,
            r#"send = "anyone""#,
        ),
        (
            &json!({"team": "red"}),
            to(&blue, false),
            AccessVerdict::Rejected,
            "the token needs",
        ),
        (
            &json!({}),
            Action::SendToUser(&user("support-1")),
            AccessVerdict::Allowed,
            "anyone",
        ),
        (
            &json!({}),
            Action::UserPresence(&user("support-1")),
            AccessVerdict::Rejected,
            "the token needs",
        ),
    ] {
        assert_decision(&access, claims, action, verdict, reason);
    }
}

#[test]
fn a_rejection_does_not_suggest_a_claim_that_would_match_other_names() {
    // Copied into a token, these names would be interpreted as patterns.
    for name in ["*", "ticket:*", "{user}"] {
        let room = room(name);
        let user = user(name);
        for (action, claim) in [
            (Action::Join(&room), r#"needs "rooms":{…:"r"}"#),
            (Action::SendToUser(&user), r#"needs "users":{…:"w"}"#),
        ] {
            let (verdict, reason) = decide(&Access::default(), &json!({}), action);
            assert_eq!(verdict, AccessVerdict::Rejected);
            assert!(reason.contains(claim), "{reason}");
            assert!(!reason.contains(&format!("{{{name:?}:")), "{reason}");
        }
    }
}

#[test]
fn a_rejection_names_a_malformed_claim() {
    let room = room("ticket:42");
    for (rooms, is_malformed) in [
        (json!(["ticket:42"]), true),
        (json!("*"), true),
        (json!({"ticket:42": "read"}), true),
        (json!({"ticket:42": "RW"}), true),
        (json!({"ticket:43": "rw"}), false),
    ] {
        let claims = json!({"rooms": rooms});
        let (_, reason) = decide(&Access::default(), &claims, Action::Join(&room));
        let named = reason.contains(r#"its claim "rooms" is malformed"#);
        assert_eq!(named, is_malformed, "{claims}: {reason}");
    }
}

#[test]
fn insecure_users_may_do_everything_except_send_to_everyone() {
    let mut access = Access {
        is_open: true,
        ..access(RULES)
    };
    let nobody = json!(null);
    let audit = room("audit:1");
    let join = Action::Join(&audit);
    assert_decision(
        &access,
        &nobody,
        join,
        AccessVerdict::Allowed,
        "--insecure-users",
    );
    let everyone = Action::SendToEveryone;
    assert_decision(
        &access,
        &nobody,
        everyone,
        AccessVerdict::Rejected,
        "--clients-may-broadcast",
    );
    access.clients_may_broadcast = true;
    assert_decision(
        &access,
        &nobody,
        everyone,
        AccessVerdict::Allowed,
        "--clients-may-broadcast",
    );
}

#[test]
fn parses_the_claims_lazily_and_at_most_once() {
    // Parsing claims this large takes milliseconds.
    let claims = json!({"more": vec![0; 1_000_000], "team": "red"});
    let rules = |start: &str, count: u32| -> String {
        let rule = |at| format!("[[room]]\nname = \"{start}{{claim:team}}-{at}\"\n");
        (0..count).map(rule).collect()
    };
    let room = room("red-lobby");
    let time_with = |rules: String| {
        let access = access(&rules);
        let started = Instant::now();
        assert_decision(
            &access,
            &claims,
            Action::Join(&room),
            AccessVerdict::Rejected,
            "the token needs",
        );
        started.elapsed()
    };
    // Parsing once per rule would take about 10,000 times the baseline. A factor of 1,000 leaves a
    // margin for timing noise.
    let one_parse = time_with(rules("", 1));
    for start in ["", "another "] {
        let time = time_with(rules(start, 10_000));
        assert!(time < 1000 * one_parse, "{start:?}: {time:?}");
    }
}

#[test]
fn warns_about_shadowed_options() {
    let rules = |first: &str, second: &str| {
        let text = format!("[[room]]\nname = {first:?}\n[[room]]\nname = {second:?}\nmessages = 5");
        access(&text).rules.warnings(false)
    };
    for (first, second) in [
        ("{claim:tenant}/*", "ticket/*"),
        ("a*", "ab"),
        ("{user}", "a*"),
        ("chat:*", "$chat:*"),
    ] {
        let warnings = rules(first, second);
        assert_eq!(warnings.len(), 1, "{first} {second}");
        assert!(warnings[0].contains(&format!("{second:?}")), "{warnings:?}");
    }
    for (first, second) in [("ticket/*", "{claim:tenant}/*"), ("a", "a*"), ("a*b", "a*")] {
        assert_eq!(rules(first, second), [""; 0], "{first} {second}");
    }
    assert_eq!(access(RULES).rules.warnings(false), [""; 0]);
}

#[test]
fn warns_if_anonymous_clients_can_do_nothing() {
    let warnings = |source: &str| {
        let text = format!("[[room]]\nname = '*'\nhistory = {source:?}");
        access(&text).rules.warnings(true)
    };
    assert_eq!(warnings("anyone"), [NOTHING_PUBLIC]);
    assert_eq!(warnings("public"), [""; 0]);
}

#[test]
fn room_options_come_from_the_first_matching_rule() {
    let rules = access(RULES).rules;
    let lobby = rules.options_of("lobby").unwrap();
    assert_eq!((lobby.messages, lobby.bytes), (Some(500), None));
    // The rule specifies 30 days, or 720 hours.
    assert_eq!(lobby.age.map(|age| age.as_secs()), Some(720 * 3600));
    assert_eq!(rules.options_of("audit:1").unwrap().announce, Some(false));
    assert!(rules.options_of("team:any").is_some());
    assert_eq!(rules.options_of("other"), None);
}

#[test]
fn parse_errors_identify_the_line_or_rule() {
    assert_eq!(Rules::parse(""), Ok(Rules::default()));
    for (text, expected) in [
        (
            "[[room]]\nname = \"a\"\njoin = \"all\"",
            "line 3: unknown variant `all`",
        ),
        (
            "[[room]]\nname = \"a\"\njion = \"token\"",
            "line 3: unknown field `jion`",
        ),
        ("[[rooms]]\nname = \"a\"", "unknown field `rooms`"),
        ("[[room]]\njoin = \"token\"", "missing field `name`"),
        (
            "\n[[room]]\nname = \"{usr}\"",
            "line 3: \"{usr}\" is not a placeholder",
        ),
        (
            "[[room]]\nname = \"a\"\njoin = \"members\"",
            "\"a\": join cannot",
        ),
        (
            "[[user]]\nname = \"a\"\nsend = \"members\"",
            "\"a\": \"members\"",
        ),
        ("[[room]]\nname = \"a\"\nage = \"1000h\"", "30d"),
        (
            "[[room]]\nname = \"a\"\nage = \"soon\"",
            "line 3: it must be a duration",
        ),
        (
            "[[room]]\nname = \"a\"\nbytes = 99999999",
            "at most 16777216",
        ),
        (
            "[[room]]\nname = \"a\"\ncheck_transient = true",
            "needs check",
        ),
        (
            "[[user]]\nname = \"a\"\ncheck_transient = false",
            "needs check",
        ),
        ("room", "line 1"),
        ("[[room]]\nname = 'staff:* '", "line 2: \"staff:* \" is"),
        ("[[user]]\nname = ' bot-*'", "stray space"),
        ("[[room]]\nname = 'team:{claim: team}'", "stray space"),
        ("[[room]]\nname = ''", "is empty"),
        ("namespaces = ['chat', ' news']", "\" news\" is not"),
    ] {
        let reason = Rules::parse(text).unwrap_err().to_string();
        assert!(reason.contains(expected), "{text}: {reason}");
    }
}

/// Generates patterns from a small alphabet, so that matches are common.
fn names() -> impl Strategy<Value = String> {
    "[ab*]{1,3}"
}

fn rooms_claim(entries: &[(String, String)]) -> Value {
    let entries = entries
        .iter()
        .cloned()
        .map(|(name, permissions)| (name, permissions.into()));
    json!({"rooms": entries.collect::<serde_json::Map<_, _>>()})
}

proptest! {
    #[test]
    fn permissions_of_several_patterns_add_up(
        entries in prop::collection::vec((names(), "r|w|rw"), 0..5),
        name in "[ab]{1,3}",
        is_join: bool,
    ) {
        let name = room(&name);
        let action = if is_join {
            Action::Join(&name)
        } else {
            Action::SendToRoom { room: &name, is_subscriber: false }
        };
        let access = Access::default();
        let is_allowed = |claims: &Value| decide(&access, claims, action).0 == AccessVerdict::Allowed;
        let mut by_name = entries;
        by_name.sort();
        by_name.dedup_by(|a, b| a.0 == b.0);
        let by_one = by_name.iter().any(|entry| is_allowed(&rooms_claim(std::slice::from_ref(entry))));
        prop_assert_eq!(is_allowed(&rooms_claim(&by_name)), by_one);
    }

    #[test]
    fn a_token_with_the_suggested_claim_is_allowed(name in "[^\\p{C}{}*]{1,20}", is_room: bool) {
        let room = room(&name);
        let user = user(&name);
        let action = if is_room { Action::Join(&room) } else { Action::SendToUser(&user) };
        let access = Access::default();
        let (verdict, reason) = decide(&access, &json!({}), action);
        prop_assert_eq!(verdict, AccessVerdict::Rejected);
        let grant = action.grant().unwrap();
        prop_assert!(reason.ends_with(&grant.to_string()));
        let claims = serde_json::from_str(&format!("{{{grant}}}")).unwrap();
        prop_assert_eq!(decide(&access, &claims, action).0, AccessVerdict::Allowed);
    }

    #[test]
    fn rules_after_the_first_match_have_no_effect(
        rules in prop::collection::vec((names(), "anyone|token|backend|nobody"), 1..6),
        name in "[ab]{1,3}",
    ) {
        let text = |rules: &[(String, String)]| -> String {
            let rule = |(name, join): &(String, String)| format!("[[room]]\nname = {name:?}\njoin = {join:?}\n");
            rules.iter().map(rule).collect()
        };
        let all = access(&text(&rules));
        let name = room(&name);
        let verdict = |access: &Access| decide(access, &json!({}), Action::Join(&name)).0;
        let first = rules.iter().position(|rule| pattern::matches(&rule.0, name.as_str(), None));
        let alone = first.map_or_else(Access::default, |at| access(&text(&rules[at..=at])));
        prop_assert_eq!(verdict(&all), verdict(&alone));
    }
}

const OPEN_RULES: &str = r#"
namespaces = ["chat"]

[[room]]
name = "users*"
join = "anyone"
history = "members"
presence = "nobody"
send = "members"

[[room]]
name = "*asked*"
join = "backend"

[[room]]
name = "archive"
history = "backend"

[[room]]
name = "*"
join = "public"
send = "public"
"#;

/// Returns the verdicts for join, history, presence and send, as one letter each: `y` (allowed),
/// `n` (rejected) or `b` (ask the backend).
fn verdicts(access: &Access, subject: &Subject<'_>, name: &str, is_subscriber: bool) -> String {
    let room = &room(name);
    let actions = [
        Action::Join(room),
        Action::History {
            room,
            is_subscriber,
        },
        Action::RoomPresence {
            room,
            is_subscriber,
        },
        Action::SendToRoom {
            room,
            is_subscriber,
        },
    ];
    let letters = actions.map(|action| match access.decide(subject, action).verdict {
        AccessVerdict::Allowed => 'y',
        AccessVerdict::Rejected => 'n',
        AccessVerdict::AskBackend => 'b',
    });
    letters.iter().collect()
}

#[test]
fn open_rules_do_not_override_private_or_user_limited_names() {
    let access = access(OPEN_RULES);
    let alice = user("alice");
    let claims = SessionClaims::new(
        json!({"rooms": {"$mine": "r", "$asked:mine": "r", "x#eve": "w"}})
            .as_object()
            .unwrap(),
    );
    // A `$` prefix makes a room private, and a `#` suffix limits it to the listed users. The
    // letters are the verdicts for join, history, presence and send.
    let subject = Subject::new(&alice, Some(&claims));
    for (name, is_subscriber, expected) in [
        ("$secret", false, "nnnn"),
        ("$secret", true, "nyyy"),
        ("$x#alice", false, "nnnn"),
        ("$mine", false, "yyyn"),
        ("$asked", false, "nnnn"),
        ("$asked:mine", false, "yyyn"),
        ("asked#bob", false, "nnnn"),
        ("asked#bob,alice", false, "bbbn"),
        ("$archive", false, "nnnn"),
        ("$archive", true, "nbnn"),
        ("chat:$x", false, "yyyy"),
        ("x#bob,alice", false, "yyyy"),
        ("x#alice#bob", false, "nnnn"),
        ("x#alice2,malice", false, "nnnn"),
        ("users#bob", false, "nnnn"),
        ("x#", false, "nnnn"),
        ("x#eve", false, "nnny"),
        ("#general", false, "yyyy"),
    ] {
        assert_eq!(
            verdicts(&access, &subject, name, is_subscriber),
            expected,
            "{name}"
        );
    }
    // A subscription token does grant access to a private room.
    let secret = room("$secret");
    let with_token = access.decide_on(Basis::SubscriptionToken, &subject, Action::Join(&secret));
    assert_eq!(with_token.verdict, AccessVerdict::Allowed);
}

#[test]
fn history_and_presence_default_to_join() {
    let access = access(OPEN_RULES);
    let alice = user("alice");
    let subject = Subject::new(&alice, None);
    assert_eq!(verdicts(&access, &subject, "users", false), "ynnn");
    assert_eq!(verdicts(&access, &subject, "users", true), "yyny");
    // The callback is for `join` if the rule inherits `history`, and for `history` if it sets it.
    for (name, callback_action) in [("asked", "join"), ("archive", "history")] {
        let room = &room(name);
        let is_subscriber = false;
        let decision = access.decide(
            &subject,
            Action::History {
                room,
                is_subscriber,
            },
        );
        assert_eq!(
            (decision.verdict, decision.action.kind()),
            (AccessVerdict::AskBackend, callback_action)
        );
    }
}

#[test]
fn an_anonymous_client_may_do_only_what_is_public() {
    let anonymous = UserId::anonymous(1, 2);
    let claims = SessionClaims::new(
        json!({"rooms": {"*": "rw"}, "channels": ["$x"]})
            .as_object()
            .unwrap(),
    );
    let subject = Subject::new(&anonymous, Some(&claims));
    let private = room("$x");
    // Neither wildcard claims nor `--insecure-users` grant an anonymous client anything extra.
    for is_open in [false, true] {
        let access = Access {
            is_open,
            clients_may_broadcast: true,
            ..access(OPEN_RULES)
        };
        assert_eq!(verdicts(&access, &subject, "news", false), "yyyy");
        for (name, is_subscriber) in [
            ("users", true),
            ("asked", true),
            ("archive", true),
            ("$x", false),
        ] {
            assert_eq!(
                verdicts(&access, &subject, name, is_subscriber),
                "nnnn",
                "{name}"
            );
        }
        let on = |basis, action| access.decide_on(basis, &subject, action).verdict;
        assert_eq!(
            on(Basis::Request, Action::SendToEveryone),
            AccessVerdict::Rejected
        );
        assert_eq!(
            on(Basis::ChannelClaim, Action::Join(&private)),
            AccessVerdict::Rejected
        );
        assert_eq!(
            on(Basis::SubscriptionToken, Action::Join(&private)),
            AccessVerdict::Allowed
        );
    }
}

#[test]
fn channels_in_unlisted_namespaces_are_unknown() {
    let access = access(OPEN_RULES);
    for known in [
        "chat:1",
        "$chat:1",
        "chat:a:b",
        "plain",
        ":x",
        "#auth0:alice",
    ] {
        assert!(access.knows_channel(known), "{known}");
    }
    assert!(!access.knows_channel("chta:1") && !access.knows_channel("$news:1"));
    assert!(Access::default().knows_channel("news:1"));
    assert!(Rules::parse(r#"namespaces = ["chat:"]"#).is_err());
}

#[test]
fn rule_patterns_match_private_rooms_but_token_patterns_do_not() {
    let access = access(
        "[[room]]\nname = 'chat:*'\njoin = 'anyone'\nsend = 'members'\nmessages = 7\n\
         [[user]]\nname = 'bob'\nsend = 'anyone'",
    );
    let claims = json!({"rooms": {"chat:*": "rw"}});
    let alice = user("alice");
    let session_claims = claims.as_object().map(SessionClaims::new);
    let subject = Subject::new(&alice, session_claims.as_ref());
    assert_eq!(verdicts(&access, &subject, "$chat:1", false), "nnnn");
    assert_eq!(verdicts(&access, &subject, "$chat:1", true), "nyyy");
    assert_eq!(
        access.rules.options_of("$chat:1").unwrap().messages,
        Some(7)
    );
    assert_eq!(access.rules.options_of("$$chat:1"), None);
    let to_other = decide(&access, &claims, Action::SendToUser(&user("$bob")));
    assert_eq!(to_other.0, AccessVerdict::Rejected);
}

#[test]
fn only_an_explicit_key_disables_history_or_presence() {
    let access = access(
        "[[room]]\nname = 'closed'\njoin = 'nobody'\nsend = 'nobody'\n\
         [[room]]\nname = 'off'\nhistory = 'nobody'\npresence = 'nobody'\n\
         [[room]]\nname = 'club'\nhistory = 'members'\npresence = 'token'",
    );
    let alice = user("alice");
    let subject = Subject::new(&alice, None);
    for name in ["closed", "off", "club", "other"] {
        let room = &room(name);
        let is_subscriber = false;
        let is_off = |action| access.decide(&subject, action).is_turned_off();
        assert_eq!(
            is_off(Action::History {
                room,
                is_subscriber
            }),
            name == "off"
        );
        assert_eq!(
            is_off(Action::RoomPresence {
                room,
                is_subscriber
            }),
            name == "off"
        );
        assert!(
            !is_off(Action::Join(room))
                && !is_off(Action::SendToRoom {
                    room,
                    is_subscriber
                })
        );
    }
}

#[test]
fn partial_claims_are_moderated_if_any_value_would_be() {
    let rules = "[[room]]\nname = '{claim:a}-*'\ncheck = 'none'\n\
                 [[room]]\nname = '*-{claim:b}'\ncheck = 'backend'";
    let access = access(rules);
    let alice = user("alice");
    let claims = SessionClaims::partial(&alice);
    let is_moderated = |claims, name| {
        let to = Recipient::from(&room(name));
        let subject = Subject::new(&alice, claims);
        access.rules.is_moderated(&subject, &to, Qos::AtLeastOnce)
    };
    assert!(is_moderated(Some(&claims), "x-y"));
    assert!(!is_moderated(Some(&claims), "x") && !is_moderated(None, "x-y"));
}

#[test]
fn a_broader_rule_must_not_open_the_rooms_of_other_users() {
    let rule = |name: &str, keys: &str| format!("[[room]]\nname = '{name}'\n{keys}\n");
    let open = "join = 'anyone'";
    for own in ["home:{user}", "home:{claim:team}"] {
        for keys in [open, "send = 'anyone'", "history = 'public'"] {
            let text = rule(own, open) + &rule("*", keys);
            let reason = Rules::parse(&text).unwrap_err().to_string();
            assert!(reason.contains(r#"name = "home:*""#), "{text}: {reason}");
        }
    }
    for (own, own_keys, later, later_keys) in [
        ("home:{user}", open, "*", "join = 'backend'"),
        ("home:{user}", open, "home:lobby", open),
        ("home:{user}", "send = 'anyone'", "home:*", open),
        ("home:{user}", "join = 'nobody'", "*", open),
        ("home#{user}", open, "*", open),
        ("$home:{user}", open, "*", open),
    ] {
        let text = rule(own, own_keys) + &rule(later, later_keys);
        assert!(Rules::parse(&text).is_ok(), "{text}");
    }
    // The rule that the error suggests keeps the others out.
    let text = [
        rule("home:{user}", open),
        rule("home:*", ""),
        rule("*", open),
    ]
    .concat();
    let access = access(&text);
    let alice = user("alice");
    let subject = Subject::new(&alice, None);
    for (name, expected) in [("home:alice", "yyyn"), ("home:bob", "nnnn"), ("x", "yyyn")] {
        assert_eq!(verdicts(&access, &subject, name, false), expected, "{name}");
    }
}

#[test]
fn only_an_explicit_exemption_turns_off_the_moderation_of_a_later_rule() {
    let alice = user("alice");
    let subject = Subject::new(&alice, None);
    for kind in ["room", "user"] {
        let text = format!(
            "[[{kind}]]\nname = 'vip'\nsend = 'anyone'\n\
             [[{kind}]]\nname = 'own:{{user}}'\ncheck = 'none'\n\
             [[{kind}]]\nname = '*'\ncheck = 'backend'"
        );
        let rules = access(&text).rules;
        for (name, expected) in [("vip", true), ("own:alice", false), ("own:bob", true)] {
            let to = Recipient::Stream(match kind {
                "room" => StreamKey::Room(room(name)),
                _ => StreamKey::Inbox(user(name)),
            });
            let is_moderated = rules.is_moderated(&subject, &to, Qos::AtLeastOnce);
            assert_eq!(is_moderated, expected, "{kind} {name}");
        }
    }
    let exempt = access("[[room]]\nname = '*'\ncheck = 'none'");
    assert!(!exempt.rules.needs_backend());
}
