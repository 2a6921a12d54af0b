use std::fmt::Write as _;

use proptest::prelude::*;
use ringpost_chat::{EpochId, Position};

use super::*;

/// Parses a query string and returns its `user` parameter.
fn parse_user(raw: &str) -> Option<String> {
    let query = Query::parse(raw).unwrap_or_else(|error| panic!("{raw}: {error}"));
    query.user.map(|user| user.as_str().to_owned())
}

#[test]
fn users_are_form_decoded() {
    for (raw, name) in [
        ("user=alice", Some("alice")),
        ("&&user=alice&", Some("alice")),
        ("user=Zo%C3%AB+%2B1%26", Some("Zoë +1&")),
        ("user=a=b", Some("a=b")),
        ("%75ser=alice", Some("alice")),
        ("user=%25zz", Some("%zz")),
        ("user=ë", Some("ë")),
        ("", None),
        ("User=alice", None),
        ("x=1&x=2&y", None),
    ] {
        assert_eq!(parse_user(raw).as_deref(), name, "{raw}");
    }
}

#[test]
fn all_known_parameters_are_parsed() {
    let raw = "user=a&redirect=never&hop=1&epoch=e_-9&offset=17&token=t&ticket=u";
    let query = Query {
        user: UserId::new("a").ok(),
        redirect: Some(RedirectMode::Never),
        hop: true,
        ticket: Some(Hidden::new("u")),
        token: Some(Hidden::new("t")),
        resume: Resume::Unknown,
    };
    assert_eq!(Query::parse(raw), Ok(query));
    // Only the presence of `hop` matters, not its value.
    assert!(Query::parse("hop").unwrap().hop);
    assert!(Query::parse("hop=0").unwrap().hop);
    assert!(!Query::parse("hops=1").unwrap().hop);
}

#[test]
fn invalid_queries_are_rejected() {
    let long = format!("user={}", "a".repeat(257));
    for raw in [
        // Duplicate parameters.
        "user=a&user=a",
        "user=a&%75ser=b",
        "token=a&token=a",
        "ticket=a&ticket=a",
        "hop=1&hop=1",
        "redirect=http&redirect=http",
        // Malformed percent escapes.
        "user=%",
        "user=%4",
        "user=%4x",
        "user=%+1",
        "x=%zz",
        "%=1",
        // Invalid UTF-8.
        "user=%ff",
        "x=%C3",
        "user=%C3+%AB",
        // Invalid values.
        "user=",
        "user",
        "user=%00",
        "user=a%0Ab",
        "redirect=",
        "redirect=HTTP",
        "redirect=http+",
        // Invalid positions. Offsets must be below 2^53.
        "epoch=&offset=1",
        "epoch=a.b&offset=1",
        "epoch=0&epoch=0&offset=1",
        "epoch=0&offset=",
        "epoch=0&offset=-1",
        "epoch=0&offset=+1",
        "epoch=0&offset=%2B1",
        "epoch=0&offset=9007199254740992",
        "epoch=0&offset=99999999999999999999999",
        &long,
    ] {
        let result = Query::parse(raw);
        assert!(result.is_err(), "{raw}: {result:?}");
    }
}

#[test]
fn a_position_needs_both_epoch_and_offset() {
    let at = |epoch, offset| Resume::After(Position { epoch, offset });
    let epoch = EpochId::numbered(3);
    let last = format!("offset=9007199254740991&epoch={epoch}");
    for (raw, resume) in [
        ("user=a", Resume::Unread),
        ("epoch=0&offset=0", at(EpochId::ZERO, 0)),
        ("epoch=%30&offset=007", at(EpochId::ZERO, 7)),
        (&last, at(epoch, OFFSET_END - 1)),
        ("epoch=another-clusters&offset=5", Resume::Unknown),
    ] {
        let query = Query::parse(raw).unwrap_or_else(|error| panic!("{raw}: {error}"));
        assert_eq!(query.resume, resume, "{raw}");
    }
    for raw in ["epoch=0", "user=a&offset=0&hop=1", "epoch=others"] {
        let message = Query::parse(raw).unwrap_err().message;
        let both = message.contains("`epoch`") && message.contains("`offset`");
        assert!(both, "{raw}: {message}");
    }
}

#[test]
fn errors_do_not_contain_the_token() {
    for raw in [
        "token=s3cret&token=s3cret",
        "token=s3cret%",
        "token=s3cret%ff",
        "epoch=s3cret.",
    ] {
        let rejection = Query::parse(raw).unwrap_err();
        assert_eq!(rejection.status, 400);
        assert!(!rejection.message.contains("s3cret"), "{rejection:?}");
    }
}

#[test]
fn redirect_query_preserves_client_parameters() {
    // A redirect removes `redirect`, `token` and `ticket`, and appends a single `hop=1`.
    for (raw, onward) in [
        ("user=alice", "user=alice&hop=1"),
        ("", "hop=1"),
        ("hop=1", "hop=1"),
        ("hop=1&user=a", "user=a&hop=1"),
        (
            "user=a&redirect=http&token=x&ticket=y&z=%2f+%2B",
            "user=a&z=%2f+%2B&hop=1",
        ),
        ("%74oken=x&tok%65n&Token=kept", "Token=kept&hop=1"),
        ("a==b&c&a=2", "a==b&c&a=2&hop=1"),
        ("user=ë#x y\r\n", "user=%C3%AB%23x%20y%0D%0A&hop=1"),
        ("offset=1&user=a&epoch=e", "offset=1&user=a&epoch=e&hop=1"),
    ] {
        assert_eq!(Query::onward(raw), onward, "{raw}");
    }
}

#[test]
fn mid_session_redirect_query_drops_the_position() {
    for (raw, onward) in [
        ("user=alice", "user=alice&hop=1"),
        ("offset=1&user=a&epoch=e", "user=a&hop=1"),
        (
            "%65poch=e&token=t&offse%74=1&Epoch=kept",
            "Epoch=kept&hop=1",
        ),
        ("user=ë&epoch=e&offset=1&z=+&hop", "user=%C3%AB&z=+&hop=1"),
    ] {
        assert_eq!(Query::onward_without_position(raw), onward, "{raw}");
    }
}

proptest! {
    #[test]
    fn arbitrary_queries_never_panic(raw in any::<String>()) {
        let _ = Query::parse(&raw);
        for onward in [Query::onward(&raw), Query::onward_without_position(&raw)] {
            prop_assert!(onward.bytes().all(|byte| byte.is_ascii_graphic()));
        }
    }

    #[test]
    fn redirect_query_is_equivalent_except_for_the_token(
        name in "\\PC{1,30}",
        position in proptest::option::of(("[A-Za-z0-9_-]{1,64}|[1-9a-f]-[1-9a-f]{16}", 0..OFFSET_END)),
        mode in proptest::option::of("http|frame|never"), token in proptest::option::of("[a-z]{1,9}"),
    ) {
        let mut raw = "other=%20&user=".to_owned();
        for byte in name.bytes() {
            write!(raw, "%{byte:02x}").unwrap();
        }
        let (epoch, offset) = position.clone().unzip();
        let offset = offset.map(|offset| offset.to_string());
        for (key, value) in [
            ("epoch", &epoch), ("redirect", &mode), ("token", &token), ("offset", &offset),
        ] {
            if let Some(value) = value {
                write!(raw, "&{key}={value}").unwrap();
            }
        }
        let original = Query::parse(&raw).unwrap();
        let onward = Query::onward(&raw);
        prop_assert_eq!(original.resume == Resume::Unread, position.is_none());
        let expected = Query { hop: true, redirect: None, token: None, ..original };
        prop_assert_eq!(expected.user.as_ref().map(UserId::as_str), Some(&*name));
        let without_position = Query { resume: Resume::Unread, ..expected.clone() };
        prop_assert_eq!(Query::parse(&onward), Ok(expected));
        prop_assert_eq!(Query::parse(&Query::onward_without_position(&raw)), Ok(without_position));
        prop_assert_eq!(Query::onward(&onward), onward);
    }

    #[test]
    fn an_invalid_escape_is_always_rejected(
        before in "[a-z=&+]{0,9}", broken in "%|%[0-9a-f]|%[g-z+&=].|%[0-9a-f][g-z&=+%]",
    ) {
        let raw = format!("{before}{broken}");
        prop_assert!(Query::parse(&raw).is_err(), "{}", raw);
    }
}
