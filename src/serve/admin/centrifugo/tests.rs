//! Tests for parsing and validating commands of the Centrifugo-compatible server API.
//!
//! The expected errors are Centrifugo's numeric codes, mainly 106 (limit exceeded), 107 (bad
//! request) and 108 (a feature that Ringpost does not support). [`ApiError`] lists them all.

use ringpost_common::id::{RoomName, SessionId};
use ringpost_protocol::api::sessions::{Selection, SessionAction, Subscription};
use ringpost_protocol::client::{Qos, SendRequest};
use serde_json::{Value, json};

use super::error::ApiError;
use super::requests::{Batch, Command, LegacyCommand};
use super::*;

const NOW_MS: u64 = 1_000_000;

fn error_code<T>(result: Result<T, ApiError>) -> Option<u32> {
    result.err().map(|error| error.code)
}

/// Parses the parameters of a `publish` command, with a size limit of 20 bytes.
fn parse_publish(json: &str) -> Result<SendRequest<'_>, ApiError> {
    match Command::parse("publish", json.as_bytes()) {
        Ok(Command::Publish(params)) => params.message(20),
        other => panic!("{other:?}"),
    }
}

/// Parses the parameters of a `subscribe` command for the room `r`.
fn parse_subscribe(params: &Value) -> Result<Subscription, ApiError> {
    match Command::parse("subscribe", params.to_string().as_bytes()) {
        Ok(Command::Subscribe(_, params)) => {
            params.subscription(RoomName::new("r").unwrap(), NOW_MS, 20)
        }
        other => panic!("{other:?}"),
    }
}

/// Parses the parameters of a `refresh` command, and returns the sessions that it targets.
fn parse_selection(params: &Value) -> Result<Option<Selection>, ApiError> {
    match Command::parse("refresh", params.to_string().as_bytes()) {
        Ok(Command::Refresh(target, _)) => target.selection(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn passes_data_through_verbatim_and_prefers_base64() {
    for (json, body) in [
        (
            r#"{"data": {"a": 1.0} ,"tags":null,"delta":true,"version":0}"#,
            r#"{"a": 1.0}"#,
        ),
        (r#"{"data":null}"#, "null"),
        // `WzJd` is `[2]` in Base64.
        (r#"{"data":1,"b64data":"WzJd"}"#, "[2]"),
        (r#"{"data":1,"b64data":""}"#, "1"),
    ] {
        assert_eq!(parse_publish(json).unwrap().body, body);
    }
    assert_eq!(
        parse_publish(r#"{"data":1,"skip_history":true}"#)
            .unwrap()
            .qos,
        Qos::AtMostOnce
    );
}

#[test]
fn rejects_invalid_and_unsupported_publications() {
    for (json, expected) in [
        ("{}", 107),
        (r#"{"b64data":"!"}"#, 107),
        // Valid Base64, but the content (the byte 0xff, then `a`) is not JSON.
        (r#"{"b64data":"/w=="}"#, 108),
        (r#"{"b64data":"YQ=="}"#, 108),
        (r#"{"data":1,"version":1}"#, 108),
        (r#"{"data":1,"version_epoch":"e"}"#, 108),
        // 21 bytes including the quotes, one over the limit.
        (r#"{"data":"1234567890123456789"}"#, 106),
    ] {
        assert_eq!(error_code(parse_publish(json)), Some(expected), "{json}");
    }
}

#[test]
fn derives_the_message_id_from_the_idempotency_key() {
    let id = |key: &str| {
        let json = json!({"data": 1, "idempotency_key": key}).to_string();
        parse_publish(&json).unwrap().id.into_owned()
    };
    let long = "k".repeat(1000);
    assert_eq!(id("order-1"), "order-1");
    assert_eq!(id(&long), id(&long));
    assert!(id(&long).len() <= 64 && id(&long) != id(&long[1..]));
    assert_ne!(id(""), id(""));
    let transient =
        parse_publish(r#"{"data":1,"skip_history":true,"idempotency_key":"k"}"#).unwrap();
    assert_eq!((&*transient.id, transient.qos), ("k", Qos::AtMostOnce));
}

#[test]
fn an_invalid_session_id_selects_no_sessions() {
    let one = SessionId(0xab).to_string();
    let other = SessionId(1).to_string();
    for params in [
        json!({"user": "bob", "client": "client"}),
        json!({"user": "bob", "session": "ab"}),
        json!({"user": "bob", "client": one, "session": other}),
    ] {
        assert_eq!(parse_selection(&params), Ok(None), "{params}");
    }
    let both = parse_selection(&json!({"user": "bob", "client": one, "session": one}));
    assert_eq!(both.unwrap().unwrap().only, Some(SessionId(0xab)));
    assert_eq!(
        parse_selection(&json!({"user": "", "client": ""})),
        Ok(Some(Selection::of(None)))
    );
    assert_eq!(
        error_code(parse_selection(&json!({"all_users": true}))),
        Some(108)
    );
    assert_eq!(
        error_code(parse_selection(&json!({"user": "bob", "label_filter": {}}))),
        Some(108)
    );
}

#[test]
fn translates_close_codes_for_both_protocols() {
    let close = |params: Value| match Command::parse("disconnect", params.to_string().as_bytes()) {
        Ok(Command::Disconnect(_, params)) => params
            .close()
            .map(|close| (close.code, close.other_code, String::from(close.reason))),
        other => panic!("{other:?}"),
    };
    let with = |code: u32| close(json!({"disconnect": {"code": code, "reason": "r"}}));
    assert_eq!(
        close(json!({})),
        Ok((4510, 3503, "force disconnect".into()))
    );
    assert_eq!(with(3011), Ok((1013, 3011, "r".into())));
    assert_eq!(with(4501), Ok((4501, 4501, "r".into())));
    for invalid in [1000, 2999, 5000, 65_536 + 4000] {
        assert_eq!(error_code(with(invalid)), Some(107), "{invalid}");
    }
    assert_eq!(
        error_code(close(json!({"disconnect": {"reason": "r".repeat(124)}}))),
        Some(107)
    );
}

#[test]
fn an_expiry_in_the_past_closes_the_connection() {
    let action = |params: Value| match Command::parse("refresh", params.to_string().as_bytes()) {
        Ok(Command::Refresh(_, params)) => params.action(NOW_MS).unwrap(),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        action(json!({"expired": true, "expire_at": 2000})),
        SessionAction::Expire
    );
    assert_eq!(action(json!({"expire_at": 1000})), SessionAction::Expire);
    assert!(matches!(
        action(json!({})),
        SessionAction::Renew {
            expires_at: None,
            ..
        }
    ));
    let end = |at: i64| parse_subscribe(&json!({"expire_at": at})).map(|sub| sub.expires_at);
    assert_eq!(end(2000), Ok(Some(2_000_000)));
    assert_eq!(end(i64::MAX), Ok(Some((1 << 53) - 1)));
    assert_eq!(error_code(end(1)), Some(107));
}

#[test]
fn a_type_error_rejects_the_whole_body() {
    for json in [
        "",
        "7",
        r#"["a"]"#,
        r#"{"channel":7}"#,
        r#"{"tags":{"a":1}}"#,
        "{} x",
    ] {
        assert!(
            Command::parse("publish", json.as_bytes()).is_err(),
            "{json}"
        );
    }
    let many = format!(r#"{{"commands":[{}{{}}]}}"#, "{},".repeat(10_000));
    for json in [
        r#"{"commands":[{"info":{}},{"history":{"limit":"1"}}]}"#,
        r#"{"commands":[{"info":{},"channels":{}}]}"#,
        &many,
    ] {
        assert!(Batch::parse(json.as_bytes()).is_err());
    }
}

#[test]
fn an_unsupported_method_fails_only_its_own_command() {
    let json = br#"{"commands":[null,{},{"block_user":{}},{"rpc":{}},{"map_publish":{}},{"info":{},"publish":null}]}"#;
    let codes =
        Batch::parse(json)
            .unwrap()
            .commands
            .into_iter()
            .map(|(_, command)| match command {
                Command::Rejected(error) => error.code,
                _ => 0,
            });
    assert_eq!(codes.collect::<Vec<_>>(), [107, 104, 104, 104, 108, 0]);
}

#[test]
fn legacy_methods_are_case_insensitive_or_numeric() {
    let json = b"{\"id\":3,\"method\":\"INFO\"}\n{\"method\":11,\"params\":{}}\n{\"params\":{}}\n{\"method\":13}\n";
    let all = LegacyCommand::parse_all(json).unwrap();
    assert_eq!(all[0].id, 3);
    let all: Vec<_> = all.into_iter().map(|legacy| legacy.command).collect();
    assert!(
        matches!(
            all[..],
            [
                Command::Info,
                Command::Subscribe(..),
                Command::Publish(_),
                Command::Rejected(_)
            ]
        ),
        "{all:?}"
    );
    assert!(LegacyCommand::parse_all(b" ").is_err());
}

#[test]
fn accepts_centrifugo_style_keys_only_on_centrifugo_paths() {
    let keys = |path: &str| {
        let request = Request::post(path)
            .header("X-API-Key", "a")
            .header("Authorization", "ApiKey b");
        presented_keys(&request.body(()).unwrap()).join(" ")
    };
    assert_eq!(keys("/api/info?x=1&api_key=c%2B"), "a b c+");
    assert_eq!(keys("/api"), "a b");
    assert_eq!(keys("/apis?api_key=c"), "");
    assert_eq!(keys("/v1/send?api_key=c"), "");
}
