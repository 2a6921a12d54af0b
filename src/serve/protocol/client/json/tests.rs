use std::borrow::Cow;
use std::time::Duration;

use proptest::prelude::*;
use ringpost_base::id::NodeId;
use ringpost_base::util::hidden::Hidden;
use ringpost_chat::{EpochId, OFFSET_END, Position, Resume};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use serde_json::Value;
use serde_json::value::RawValue;

use super::*;
use crate::client::room::RosterPage;
use crate::client::*;
use crate::websocket::frame;

fn read(text: &str) -> Result<Request<'_>, InvalidRequest> {
    let limits = RequestLimits {
        presence_users_max: 3,
        rooms_max: 3,
    };
    parse(text, &limits)
}

fn inbox(user: &str) -> Recipient {
    Recipient::Stream(StreamKey::Inbox(UserId::new(user).unwrap()))
}

fn room(name: &str) -> RoomName {
    RoomName::new(name).unwrap()
}

fn rejected_with_id(text: &str) -> (String, ErrorCode) {
    match read(text) {
        Err(InvalidRequest {
            id: Some(id),
            rejection,
            ..
        }) => (id, rejection.code),
        other => panic!("{text}: {other:?}"),
    }
}

fn rejected_without_id(text: &str) -> ErrorCode {
    match read(text) {
        Err(InvalidRequest {
            id: None,
            rejection,
            is_malformed: false,
        }) => rejection.code,
        other => panic!("{text}: {other:?}"),
    }
}

fn body(text: &str) -> Cow<'_, str> {
    match read(text) {
        Ok(Request::Send(send)) => send.body,
        other => panic!("{text}: {other:?}"),
    }
}

#[test]
fn rejects_changes_with_missing_or_invalid_fields() {
    let limits = RequestLimits {
        presence_users_max: 1,
        rooms_max: 1,
    };
    for (fields, invalid) in [
        (r#""type":"send","body":1,"open":true"#, "`open`"),
        (r#""type":"send","body":"","open":true,"qos":0"#, "qos 1"),
        (r#""type":"edit","target":"m""#, "`body`"),
        (r#""type":"edit","body":1"#, "`target`"),
        (r#""type":"delete","target":"""#, "`target`"),
        (r#""type":"delete","target":"m","qos":0"#, "qos 1"),
        (r#""type":"delete","target":"m","notify":true"#, "`notify`"),
        (r#""type":"append","target":"m""#, "`text`"),
        (r#""type":"append","target":"m","text":1"#, "`text`"),
        (
            r#""type":"append","target":"m","text":"","done":1"#,
            "`done`",
        ),
        (r#""type":"cancel","target":"m","author":7"#, "`author`"),
    ] {
        let text = format!(r#"{{"id":"1","to":{{"user":"b"}},{fields}}}"#);
        let rejection = super::parse::parse(&text, &limits).unwrap_err().rejection;
        assert_eq!(rejection.code, ErrorCode::BadRequest, "{text}");
        assert!(rejection.message.contains(invalid), "{text}: {rejection:?}");
    }
}

#[test]
fn parses_a_send_without_altering_its_body() {
    let text = r#" {"type":"send","id":"m1","to":{"user":"bob"},"body": { "a" : [1.0, 1e400] } } "#;
    let Ok(Request::Send(send)) = read(text) else {
        panic!("{:?}", read(text));
    };
    assert_eq!(send.id, "m1");
    assert_eq!(send.to, inbox("bob"));
    assert_eq!(send.body, r#"{ "a" : [1.0, 1e400] }"#);
    assert_eq!((send.qos, send.notify), (Qos::AtLeastOnce, false));
    assert!(matches!(send.id, Cow::Borrowed(_)));
}

#[test]
fn only_backends_can_set_the_sender() {
    let text = r#"{"from":"sh\u006fp","to":{"user":"bob"},"id":"m1","body":1,"notify":true}"#;
    let (from, send) = parse_backend_message(text).message.unwrap();
    assert_eq!((from.as_str(), send.to), ("shop", inbox("bob")));
    assert!(send.notify);
    let text = r#"{"type":"send","from":1,"x":2,"x":3,"to":{"user":"bob"},"id":"m1","body":1}"#;
    assert!(matches!(read(text), Ok(Request::Send(_))));
    let text = r#"{"from":"a","from":"b","to":{"user":"bob"},"id":"m1","body":1}"#;
    let duplicate = parse_backend_message(text).message.unwrap_err();
    assert_eq!(
        (duplicate.id.as_deref(), duplicate.rejection.code),
        (Some("m1"), ErrorCode::BadRequest)
    );
}

#[test]
fn standalone_body_must_be_one_value_of_bounded_depth() {
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    assert_eq!(check_body(" { \"a\" : 1e400 } "), Ok("{ \"a\" : 1e400 }"));
    assert!(check_body(&nested(BODY_DEPTH_MAX)).is_ok());
    assert!(check_body(&nested(BODY_DEPTH_MAX + 1)).is_err());
    for invalid in ["", "{", "1 2", "nul", "'x'"] {
        assert!(check_body(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn field_order_escapes_and_unknown_fields_do_not_matter() {
    let text = r#"{"x":[{}],"body":null,"to":{"user":"b\u006fb","y":1},"x":2,"qos":0,
        "notify":false,"\u0069d":"m\n1","y":7,"type":"s\u0065nd"}"#;
    let Ok(Request::Send(send)) = read(text) else {
        panic!("{:?}", read(text));
    };
    assert_eq!(send.id, "m\n1");
    assert_eq!(send.to, inbox("bob"));
    assert_eq!(send.body, "null");
    assert_eq!((send.qos, send.notify), (Qos::AtMostOnce, false));
}

#[test]
fn messages_without_a_string_type_are_malformed() {
    for text in [
        "",
        " ",
        "hello",
        "[]",
        "null",
        "\"send\"",
        "{",
        "{}",
        r#"{"type":1}"#,
        r#"{"type":null,"id":"a"}"#,
        r#"{"type":"ping"} x"#,
        r#"{"type":"ping"}{}"#,
        r#"{"type":"ping",}"#,
        r"{'type':'ping'}",
        r#"["type","ping"]"#,
        "{\"type\":\"ping\",\"x\":\"\n\"}",
        "\u{feff}{\"type\":\"ping\"}",
        r#"{"type":"send","id":"a","to":{"user":"b"},"body":nul}"#,
        r#"{"type":"send","id":"a","to":{"user":"b"},"body":01}"#,
    ] {
        let rejection = read(text);
        assert!(
            matches!(&rejection, Err(rejection) if rejection.is_malformed),
            "{text}: {rejection:?}"
        );
    }
}

/// Asserts that each request is rejected with `code`, and that the error carries the request's ID.
fn assert_all_rejected(kind: &str, code: ErrorCode, fields: &[&str]) {
    for fields in fields {
        let text = format!(r#"{{"type":"{kind}","id":"a",{fields}}}"#);
        assert_eq!(rejected_with_id(&text), ("a".to_owned(), code), "{text}");
    }
}

#[test]
fn an_invalid_send_is_rejected_with_its_id() {
    let fields = [
        r#""to":{"user":"b"}"#,
        r#""body":1"#,
        r#""to":null,"body":1"#,
        r#""to":"bob","body":1"#,
        r#""to":["bob"],"body":1"#,
        r#""to":{},"body":1"#,
        r#""to":{"user":7},"body":1"#,
        r#""to":{"user":null},"body":1"#,
        r#""to":{"user":""},"body":1"#,
        r#""to":{"user":"b\n"},"body":1"#,
        r#""to":{"room":7},"body":1"#,
        r#""to":{"user":"b","room":"c"},"body":1"#,
        r#""to":{"user":"b","room":null},"body":1"#,
        r#""to":{"user":"b","user":"b"},"body":1"#,
        r#""to":{"user":"b"},"body":1,"body":1"#,
        r#""to":{"user":"b"},"to":{"user":"b"},"body":1"#,
        r#""to":{"user":"b"},"body":1,"type":"send""#,
        r#""to":{"user":"b"},"body":1,"qos":2"#,
        r#""to":{"user":"b"},"body":1,"qos":"0""#,
        r#""to":{"user":"b"},"body":1,"qos":null"#,
        r#""to":{"user":"b"},"body":1,"notify":1"#,
        r#""to":{"user":"b"},"body":1,"notify":null"#,
        r#""to":{"user":"b"},"body":1,"notify":true,"qos":0"#,
    ];
    assert_all_rejected("send", ErrorCode::BadRequest, &fields);
}

#[test]
fn an_invalid_presence_request_is_rejected_with_its_id() {
    let fields = [
        r#""x":1"#,
        r#""users":"bob""#,
        r#""users":["bob",1]"#,
        r#""users":[""]"#,
        r#""users":null"#,
        r#""users":[],"room":"x""#,
        r#""room":1"#,
        r#""users":[],"subscribe":"yes""#,
    ];
    assert_all_rejected("presence", ErrorCode::BadRequest, &fields);
    let too_many = [r#""users":["a","b","c","d"]"#];
    assert_all_rejected("presence", ErrorCode::TooLarge, &too_many);
}

#[test]
fn parses_auth_requests() {
    let token = Hidden::new("a.b");
    let id = "i".into();
    assert_eq!(
        read(r#"{"type":"auth","id":"i","token":"a\u002eb"}"#),
        Ok(Request::Auth { id, token })
    );
    let fields = [r#""room":"x""#, r#""token":null"#, r#""token":["x"]"#];
    assert_all_rejected("auth", ErrorCode::BadRequest, &fields);
}

#[test]
fn an_unknown_type_is_rejected_with_its_id() {
    for kind in ["", "Send", "dance"] {
        assert_all_rejected(kind, ErrorCode::BadRequest, &[r#""room":"x""#]);
    }
}

#[test]
fn errors_omit_an_invalid_id() {
    use ErrorCode::BadRequest;
    let long = format!(r#"{{"type":"ping","id":"{}"}}"#, "i".repeat(65));
    for (text, code) in [
        (r#"{"type":"send","to":{"user":"b"},"body":1}"#, BadRequest),
        (
            r#"{"type":"send","id":"","to":{"user":"b"},"body":1}"#,
            BadRequest,
        ),
        (
            r#"{"type":"send","id":1,"to":{"user":"b"},"body":1}"#,
            BadRequest,
        ),
        (
            r#"{"type":"send","id":null,"to":{"user":"b"},"body":1}"#,
            BadRequest,
        ),
        (
            r#"{"type":"send","id":"\ud800","to":{"user":"b"},"body":1}"#,
            BadRequest,
        ),
        (
            r#"{"type":"send","id":"a","id":"b","to":{"user":"b"},"body":1}"#,
            BadRequest,
        ),
        (
            r#"{"type":"ping","body":1,"body":1,"id":"a","id":"b"}"#,
            BadRequest,
        ),
        (r#"{"type":"presence","users":[]}"#, BadRequest),
        (r#"{"type":"ping","id":1}"#, BadRequest),
        (r#"{"type":"ping","id":null}"#, BadRequest),
        (r#"{"type":"dance"}"#, BadRequest),
        (
            r#"{"type":"ack","stream":"inbox","epoch":"e.","offset":17}"#,
            BadRequest,
        ),
        (
            r#"{"type":"ack","stream":"room:x","epoch":"e","offset":17}"#,
            BadRequest,
        ),
        (r#"{"type":"join","room":"x"}"#, BadRequest),
        (r#"{"type":"auth","token":"x"}"#, BadRequest),
        (&long, BadRequest),
    ] {
        assert_eq!(rejected_without_id(text), code, "{text}");
    }
}

#[test]
fn qos_defaults_to_1_and_only_qos_1_allows_notify() {
    for (fields, qos, notify) in [
        ("", Qos::AtLeastOnce, false),
        (r#","qos":1"#, Qos::AtLeastOnce, false),
        (r#","qos":0"#, Qos::AtMostOnce, false),
        (r#","qos":0,"notify":false"#, Qos::AtMostOnce, false),
        (r#","notify":true"#, Qos::AtLeastOnce, true),
        (r#","notify":true,"qos":1"#, Qos::AtLeastOnce, true),
    ] {
        let text = format!(r#"{{"type":"send","id":"a","to":{{"user":"b"}},"body":1{fields}}}"#);
        let Ok(Request::Send(send)) = read(&text) else {
            panic!("{text}: {:?}", read(&text));
        };
        assert_eq!((send.qos, send.notify), (qos, notify), "{text}");
    }
    let text = r#"{"type":"send","id":"a","to":{"user":"b"},"body":1,"qos":0,"notify":true}"#;
    let Err(InvalidRequest { rejection, .. }) = read(text) else {
        panic!("{:?}", read(text));
    };
    assert_eq!(rejection.message, "`notify` needs qos 1");
}

fn ack(epoch: &str, offset: &str) -> String {
    format!(r#"{{"type":"ack","stream":"inbox","epoch":"{epoch}","offset":{offset}}}"#)
}

#[test]
fn acks_with_a_foreign_epoch_have_no_position() {
    let last = OFFSET_END - 1;
    let root = |offset| Position {
        epoch: EpochId::ZERO,
        offset,
    };
    for (epoch, offset, position) in [
        ("0", 0, Some(root(0))),
        (r"\u0030", last, Some(root(last))),
        ("of-another_cluster", 17, None),
    ] {
        let text = ack(epoch, &offset.to_string());
        assert_eq!(read(&text), Ok(Request::Ack { position }), "{text}");
    }
    let reordered = r#"{"offset":1,"id":"a","epoch":"0","type":"ack","stream":"inb\u006fx"}"#;
    let position = Some(root(1));
    assert_eq!(read(reordered), Ok(Request::Ack { position }));
}

#[test]
fn an_invalid_ack_is_rejected() {
    let fields = [
        r#""room":"x""#,
        r#""epoch":"0","offset":1"#,
        r#""stream":null,"epoch":"0","offset":1"#,
        r#""stream":"Inbox","epoch":"0","offset":1"#,
        r#""stream":"everyone","epoch":"0","offset":1"#,
        r#""stream":"inbox","offset":1"#,
        r#""stream":"inbox","epoch":0,"offset":1"#,
        r#""stream":"inbox","epoch":"","offset":1"#,
        r#""stream":"inbox","epoch":"a.b","offset":1"#,
        r#""stream":"inbox","epoch":"0""#,
        r#""stream":"inbox","epoch":"0","offset":null"#,
        r#""stream":"inbox","epoch":"0","offset":"1""#,
        r#""stream":"inbox","epoch":"0","offset":-1"#,
        r#""stream":"inbox","epoch":"0","offset":1.5"#,
        r#""stream":"inbox","epoch":"0","offset":9007199254740992"#,
        r#""stream":"inbox","epoch":"0","offset":99999999999999999999999"#,
        r#""stream":"inbox","epoch":"0","offset":1,"offset":1"#,
    ];
    assert_all_rejected("ack", ErrorCode::BadRequest, &fields);
    let long = "e".repeat(65);
    assert_eq!(rejected_without_id(&ack(&long, "1")), ErrorCode::BadRequest);
    assert_eq!(
        rejected_without_id(&ack("0", "true")),
        ErrorCode::BadRequest
    );
}

#[test]
fn id_length_is_measured_in_unescaped_bytes() {
    let ping = |id: &str| format!(r#"{{"type":"ping","id":"{id}"}}"#);
    assert!(read(&ping(&"é".repeat(32))).is_ok());
    assert!(read(&ping(&r"\u0061".repeat(64))).is_ok());
    assert!(read(&ping(&r"\u0061".repeat(65))).is_err());
    assert!(read(&ping(&format!("{}a", "é".repeat(32)))).is_err());
}

#[test]
fn pings_and_presence_requests_for_users_are_parsed() {
    assert_eq!(read(r#"{"type":"ping"}"#), Ok(Request::Ping { id: None }));
    assert_eq!(
        read(r#"{"type":"ping","id":"x","body":{}}"#),
        Ok(Request::Ping {
            id: Some("x".into())
        })
    );
    let text = r#"{"type":"presence","id":"p","users":["b","a","b"],"subscribe":false}"#;
    let users = ["b", "a", "b"].map(|user| UserId::new(user).unwrap());
    assert_eq!(
        read(text),
        Ok(Request::Presence {
            id: "p".into(),
            users: users.to_vec(),
            subscribe: Some(false),
        })
    );
}

#[test]
fn depth_limit_matches_what_serde_json_can_parse() {
    let nested = |depth: usize| {
        let body = format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        format!(r#"{{"type":"send","id":"a","to":{{"user":"b"}},"body":{body}}}"#)
    };
    let deepest = nested(BODY_DEPTH_MAX);
    let message = format!(r#"{{"body":{}}}"#, body(&deepest));
    assert!(serde_json::from_str::<serde_json::Value>(&message).is_ok());
    let message = format!("[{message}]");
    assert!(serde_json::from_str::<serde_json::Value>(&message).is_err());
    let too_deep = nested(BODY_DEPTH_MAX + 1);
    assert_eq!(
        rejected_with_id(&too_deep),
        ("a".to_owned(), ErrorCode::BadRequest)
    );
    assert_eq!(
        rejected_with_id(&nested(1_000_000)).1,
        ErrorCode::BadRequest
    );
}

#[test]
fn deep_nesting_outside_the_body_uses_no_stack() {
    let deep = format!("{}{}", "[".repeat(1_000_000), "]".repeat(1_000_000));
    let ping = format!(r#"{{"type":"ping","x":{deep}}}"#);
    assert!(read(&ping).is_ok());
    for field in [
        "type", "id", "to", "qos", "users", "room", "stream", "offset",
    ] {
        for kind in ["send", "presence", "ack"] {
            let text = format!(r#"{{"{field}":{deep},"type":"{kind}","id":"a"}}"#);
            assert!(read(&text).is_err(), "{kind} {field}");
        }
    }
    let to = format!(r#"{{"type":"send","id":"a","to":{{"x":{deep},"user":"b"}},"body":1}}"#);
    assert!(read(&to).is_ok());
    assert!(read(&"[".repeat(1_000_000)).is_err());
    assert!(read(&"{\"type\":".repeat(1_000_000)).is_err());
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in ".{0,200}") {
        let _ = read(&text);
    }

    #[test]
    fn almost_valid_text_never_panics(
        pieces in prop::collection::vec(prop::sample::select(vec![
            "{", "}", "[", "]", ",", ":", "\"type\"", "\"id\"", "\"to\"", "\"body\"", "\"send\"",
            "\"ping\"", "\"user\"", "\"everyone\"", "null", "1", "\"", "\\", "\\u", " ",
            "\"ack\"", "\"stream\"", "\"inbox\"", "\"epoch\"", "\"offset\"",
        ]), 0..40)
    ) {
        let _ = read(&pieces.concat());
    }

    #[test]
    fn request_id_survives_an_invalid_value_in_any_field(
        field in prop::sample::select(vec![
            "to", "body", "qos", "notify", "users", "room", "subscribe", "stream", "epoch", "offset",
            "rooms", "since", "echo", "after",
        ]),
        value in prop::sample::select(vec!["null", "1", "[]", "{}", "\"x\"", "true", "[[\"\"]]"]),
        kind in prop::sample::select(vec!["send", "presence", "join", "ack", "auth", "nonsense"]),
    ) {
        let text = format!(r#"{{"type":"{kind}","{field}":{value},"id":"the id"}}"#);
        match read(&text) {
            Ok(Request::Presence { id, .. } | Request::RoomPresence { id, .. }) => {
                prop_assert_eq!(id, "the id");
            }
            Ok(Request::Join(join)) => prop_assert_eq!(join.id, "the id"),
            Err(rejection) => prop_assert_eq!(rejection.id.as_deref(), Some("the id")),
            other => prop_assert!(false, "{}: {:?}", text, other),
        }
    }

    #[test]
    fn ack_positions_round_trip(
        generation in 1_u32.., number in 1_u32.., started_us in any::<u64>(), offset in 0..OFFSET_END,
    ) {
        let epoch = EpochId { generation, number, started_us };
        let text = ack(&epoch.to_string(), &offset.to_string());
        let position = Some(Position { epoch, offset });
        prop_assert_eq!(read(&text), Ok(Request::Ack { position }));
    }
}

#[test]
fn parses_sends_to_a_room_or_everyone() {
    for (fields, to, qos, echo) in [
        (
            r#""to":{"room":"lobby"}"#,
            Recipient::Stream(StreamKey::Room(room("lobby"))),
            Qos::AtLeastOnce,
            true,
        ),
        (
            r#""to":{"room":"lobby"},"qos":0,"echo":false"#,
            Recipient::Stream(StreamKey::Room(room("lobby"))),
            Qos::AtMostOnce,
            false,
        ),
        (
            r#""to":"everyone""#,
            Recipient::Everyone,
            Qos::AtMostOnce,
            true,
        ),
    ] {
        let text = format!(r#"{{"type":"send","id":"a","body":1,{fields}}}"#);
        let Ok(Request::Send(send)) = read(&text) else {
            panic!("{text}: {:?}", read(&text));
        };
        assert_eq!((send.to, send.qos, send.echo), (to, qos, echo), "{text}");
    }
    let fields = [
        r#""to":"everyone","body":1,"qos":1"#,
        r#""to":{"room":"b"},"body":1,"notify":true"#,
        r#""to":{"room":"b"},"body":1,"echo":0"#,
        r#""to":{"room":""},"body":1"#,
    ];
    assert_all_rejected("send", ErrorCode::BadRequest, &fields);
}

#[test]
fn parses_join_and_leave() {
    let at = |offset| {
        Some(Resume::After(Position {
            epoch: EpochId::ZERO,
            offset,
        }))
    };
    let join = |name, since| JoinRoom::new(room(name), since);
    for (fields, rooms, single) in [
        (r#""room":"a""#, vec![join("a", None)], true),
        (
            r#""room":"a","since":{"offset":4,"epoch":"0","x":1}"#,
            vec![join("a", at(4))],
            true,
        ),
        (
            r#""rooms":[{"room":"a"},{"room":"b","since":{"epoch":"0","offset":1}}]"#,
            vec![join("a", None), join("b", at(1))],
            false,
        ),
        (
            r#""rooms":[{"room":"a","since":{"epoch":"theirs","offset":1}}]"#,
            vec![join("a", Some(Resume::Unknown))],
            false,
        ),
    ] {
        let text = format!(r#"{{"type":"join","id":"j",{fields}}}"#);
        let id = "j".into();
        let expected = Request::Join(Join {
            id,
            rooms,
            single,
            expires_at: None,
            token_data: None,
        });
        assert_eq!(read(&text), Ok(expected), "{text}");
    }
    let leave = r#"{"type":"leave","id":"l","room":"a"}"#;
    let id = "l".into();
    let room = room("a");
    assert_eq!(read(leave), Ok(Request::Leave { id, room }));
    assert_all_rejected("leave", ErrorCode::BadRequest, &[r#""x":1"#]);
}

#[test]
fn an_invalid_join_is_rejected_with_its_id() {
    let fields = [
        r#""x":1"#,
        r#""room":7"#,
        r#""room":"""#,
        r#""room":"a","since":null"#,
        r#""room":"a","since":["0",1]"#,
        r#""room":"a","since":{"epoch":"0"}"#,
        r#""room":"a","since":{"epoch":"0","offset":-1}"#,
        r#""room":"a","rooms":[]"#,
        r#""rooms":[{"room":"a"}],"since":{"epoch":"0","offset":1}"#,
        r#""rooms":[]"#,
        r#""rooms":["a"]"#,
        r#""rooms":[["a"]]"#,
        r#""rooms":[{"room":"a"},{"room":"a"}]"#,
        r#""rooms":[{"since":{"epoch":"0","offset":1}}]"#,
    ];
    assert_all_rejected("join", ErrorCode::BadRequest, &fields);
    let too_many = [r#""rooms":[{"room":"a"},{"room":"b"},{"room":"c"},{"room":"d"}]"#];
    assert_all_rejected("join", ErrorCode::TooLarge, &too_many);
}

#[test]
fn parses_paginated_room_presence() {
    let text = r#"{"type":"presence","id":"p","room":"a","after":"bob"}"#;
    let expected = Request::RoomPresence {
        id: "p".into(),
        room: room("a"),
        after: Some(UserId::new("bob").unwrap()),
        subscribe: None,
    };
    assert_eq!(read(text), Ok(expected));
    let fields = [r#""room":"a","after":1"#, r#""room":"a","after":"""#];
    assert_all_rejected("presence", ErrorCode::BadRequest, &fields);
}

#[test]
fn parses_history_before_or_after_a_position() {
    let page = |text: &str| match read(text) {
        Ok(Request::History { room, page, .. }) => (room.map(|room| room.to_string()), page),
        other => panic!("{text}: {other:?}"),
    };
    let latest = Page::default();
    assert_eq!(
        page(r#"{"type":"history","id":"h","stream":"inbox"}"#),
        (None, latest)
    );
    let (room, since) = page(
        r#"{"type":"history","id":"h","stream":"room:a:b","since":{"epoch":"0","offset":0},"limit":7}"#,
    );
    assert_eq!(
        (room.as_deref(), since.limit, since.is_latest),
        (Some("a:b"), 7, false)
    );
    assert_eq!(since.at, Some(Position::START));
    for (fields, reason) in [
        ("", "`stream`"),
        (r#","stream":"everyone""#, "`stream`"),
        (r#","stream":"room:""#, "room"),
        (r#","stream":"inbox","limit":1001"#, "`limit`"),
        (r#","stream":"inbox","before":7"#, "a position"),
        (
            r#","stream":"inbox","before":{"epoch":"0","offset":1},"since":{"epoch":"0","offset":1}"#,
            "excludes",
        ),
    ] {
        let rejection = read(&format!(r#"{{"type":"history","id":"h"{fields}}}"#)).unwrap_err();
        assert!(
            rejection.rejection.message.contains(reason),
            "{fields}: {rejection:?}"
        );
        assert_eq!(rejection.id.as_deref(), Some("h"));
    }
}

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

/// Encodes `outgoing` and returns the frame payloads, one per line.
fn text(outgoing: impl Into<Outgoing>) -> String {
    let frames = encode(&outgoing.into());
    let texts = frame::split(&frames).map(|bytes| String::from_utf8_lossy(frame::parts(bytes).1));
    texts.collect::<Vec<_>>().join("\n")
}

fn value(outgoing: impl Into<Outgoing>) -> Value {
    serde_json::from_str(&text(outgoing)).unwrap()
}

fn receipts(ids: &[&str], receipt: Receipt) -> Reply {
    let ids = ids.iter().copied().map(Into::into).collect();
    Reply::Receipts { ids, receipt }
}

fn accepted(replicas: u8, duplicate: bool) -> Receipt {
    Receipt::Accepted {
        replicas,
        duplicate,
    }
}

fn transient(to: Recipient, messages: &[(&str, &str)]) -> Outgoing {
    let mut batch = TransientMessages::new(user("alice"), to, 1_732_350_000_123);
    for (id, body) in messages {
        batch.push(id, body);
    }
    Outgoing::Transient(Shared::new(batch))
}

/// A position of typical length. `POSITION` in an expected string expands to its fields.
const AT: Position = Position {
    epoch: EpochId {
        generation: 1,
        number: 10,
        started_us: 1_732_350_000_123_456,
    },
    offset: 12,
};

fn stored() -> ringpost_chat::Message {
    ringpost_chat::Message::new(&user("alice"), "m1", "1", 1_732_350_000_123, false)
}

/// Asserts that each item has the expected encoding, and that its estimated size is close to its
/// actual size.
fn assert_texts<T: Into<Outgoing>>(cases: impl IntoIterator<Item = (T, &'static str)>) {
    let position_fields = format!(r#""epoch":"{}","offset":12"#, AT.epoch);
    for (outgoing, expected) in cases {
        let outgoing = outgoing.into();
        let estimate = outgoing.size();
        let size = encode(&outgoing).len();
        assert_eq!(
            text(outgoing),
            expected.replace("POSITION", &position_fields)
        );
        assert!(
            estimate.abs_diff(size) <= 48.max(size / 4),
            "{estimate} for {size} bytes: {expected}"
        );
    }
}

#[test]
fn encodes_messages_in_the_documented_format() {
    let in_room = StoredMessages::one(&StreamKey::Room(room("a\"b")), AT, stored());
    assert_texts([
        (
            transient(inbox("b\"o\\b"), &[("m1", "{ \"a\":1.0 }")]),
            r#"{"type":"message","stream":"inbox","id":"m1","from":"alice","to":{"user":"b\"o\\b"},"body":{ "a":1.0 },"ts":1732350000123}"#,
        ),
        (
            transient(Recipient::Everyone, &[("m1", "1"), ("m\n", "[]")]),
            r#"{"type":"message","stream":"everyone","id":"m1","from":"alice","to":"everyone","body":1,"ts":1732350000123}
{"type":"message","stream":"everyone","id":"m\n","from":"alice","to":"everyone","body":[],"ts":1732350000123}"#,
        ),
        (
            Outgoing::Stored(Shared::new(in_room)),
            r#"{"type":"message","stream":"room:a\"b",POSITION,"id":"m1","from":"alice","to":{"room":"a\"b"},"body":1,"ts":1732350000123}"#,
        ),
    ]);
}

#[test]
fn encodes_receipts_in_the_documented_format() {
    let id = || RequestId::new("m\n1");
    let rejection = |code| Rejection::new(code, "no");
    let rooms = vec![
        JoinedRoom {
            room: room("a"),
            outcome: Ok((AT, Some(false))),
        },
        JoinedRoom {
            room: room("b"),
            outcome: Err(rejection(ErrorCode::NotAllowed)),
        },
    ];
    assert_texts([
        (
            receipts(&["m1", "a\"b"], Receipt::Sent),
            r#"{"type":"receipt","id":"m1","status":"sent"}
{"type":"receipt","id":"a\"b","status":"sent"}"#,
        ),
        (
            receipts(&["m1"], accepted(2, false)),
            r#"{"type":"receipt","id":"m1","status":"accepted","replicas":2}"#,
        ),
        (
            receipts(&["m1"], accepted(1, true)),
            r#"{"type":"receipt","id":"m1","status":"accepted","replicas":1,"duplicate":true}"#,
        ),
        (
            receipts(&["m1"], ErrorCode::Offline.into()),
            r#"{"type":"receipt","id":"m1","status":"failed","error":{"code":"offline","message":"the user has no session","retry":true}}"#,
        ),
        (
            Reply::Failed {
                id: id(),
                rejection: rejection(ErrorCode::Unknown),
            },
            r#"{"type":"receipt","id":"m\n1","status":"failed","error":{"code":"unknown","message":"no","retry":true}}"#,
        ),
        (
            Reply::CallFailed {
                id: id(),
                error: rejection(ErrorCode::Unknown).into(),
            },
            r#"{"type":"receipt","id":"m\n1","status":"failed","error":{"code":"unknown","message":"no","retry":false}}"#,
        ),
        (
            Reply::Joined {
                id: id(),
                start: (AT, None),
            },
            r#"{"type":"receipt","id":"m\n1","status":"joined",POSITION}"#,
        ),
        (
            Reply::JoinedAll {
                id: id(),
                rooms,
                expires_at: None,
                token_data: None,
                missed: Vec::new(),
            },
            r#"{"type":"receipt","id":"m\n1","status":"joined","rooms":[{"room":"a",POSITION,"recovered":false},{"room":"b","error":{"code":"not_allowed","message":"no","retry":false}}]}"#,
        ),
        (
            Reply::Left { id: id() },
            r#"{"type":"receipt","id":"m\n1","status":"left"}"#,
        ),
        (
            Reply::Renewed {
                id: id(),
                room: None,
                expires_at: Some(5),
                channels_changed: true,
            },
            r#"{"type":"receipt","id":"m\n1","status":"accepted"}"#,
        ),
    ]);
}

#[test]
fn encodes_other_replies_in_the_documented_format() {
    let id = || RequestId::new("p1");
    let alice = user("alice");
    let bob = user("b\"o\\b");
    let roster = RosterPage {
        count: 7,
        users: vec![alice.clone()],
        more: true,
    };
    let page = Messages {
        messages: vec![StoredMessage {
            position: AT,
            message: stored(),
        }],
        position: AT,
        top: AT,
        recovered: Some(true),
        more: false,
        newer: false,
        truncated: false,
    };
    assert_texts([
        (
            Reply::History {
                id: id(),
                stream: StreamKey::from(&alice),
                page,
            },
            r#"{"type":"history","id":"p1",POSITION,"recovered":true,"messages":[{"type":"message","stream":"inbox",POSITION,"id":"m1","from":"alice","to":{"user":"alice"},"body":1,"ts":1732350000123}],"more":false,"top":{POSITION}}"#,
        ),
        (
            Reply::Presence {
                id: id(),
                online: vec![(bob.clone(), true), (alice, false), (bob, false)],
            },
            r#"{"type":"presence","id":"p1","online":{"alice":false,"b\"o\\b":true}}"#,
        ),
        (
            Reply::Presence {
                id: id(),
                online: Vec::new(),
            },
            r#"{"type":"presence","id":"p1","online":{}}"#,
        ),
        (
            Reply::RoomPresence {
                id: id(),
                room: room("a"),
                page: roster,
            },
            r#"{"type":"presence","id":"p1","room":"a","count":7,"users":["alice"],"next":"alice"}"#,
        ),
        (
            Reply::Result {
                id: id(),
                body: "[ 1.0 ]".into(),
            },
            r#"{"type":"result","id":"p1","body":[ 1.0 ]}"#,
        ),
        (Reply::Pong { id: None }, r#"{"type":"pong"}"#),
        (
            Reply::Pong { id: Some(id()) },
            r#"{"type":"pong","id":"p1"}"#,
        ),
    ]);
}

#[test]
fn welcome_lists_the_position_after_the_node() {
    let welcome = |start| {
        Event::Welcome(Box::new(Welcome {
            user: user("alice"),
            session: SessionId(31),
            node: NodeId::new("n2").unwrap(),
            start,
            heartbeat_ms: 25_000,
            message_bytes_max: 65_536,
            dedupe_window_ms: 600_000,
            expires_at: None,
        }))
    };
    let without = r#"{"type":"welcome","user":"alice","session":"000000000000001f","node":"n2","heartbeat_ms":25000,"max_message_bytes":65536,"dedupe_window_ms":600000}"#;
    assert_eq!(text(welcome(None)), without);
    for (recovered, extra_field) in [
        (None, ""),
        (Some(true), r#","recovered":true"#),
        (Some(false), r#","recovered":false"#),
    ] {
        let fields = format!(r#""n2","epoch":"{}","offset":12{extra_field}"#, AT.epoch);
        assert_eq!(
            text(welcome(Some((AT, recovered)))),
            without.replace(r#""n2""#, &fields)
        );
    }
}

#[test]
fn encodes_events_in_the_documented_format() {
    let bob = || user("bob");
    let lobby = || room("a\"b");
    let rejection = |code| Rejection::new(code, "no");
    assert_texts([
        (
            Event::Member {
                room: lobby(),
                user: bob(),
                joined: true,
            },
            r#"{"type":"joined","room":"a\"b","user":"bob"}"#,
        ),
        (
            Event::Member {
                room: lobby(),
                user: bob(),
                joined: false,
            },
            r#"{"type":"left","room":"a\"b","user":"bob"}"#,
        ),
        (
            Event::UserChanged {
                user: bob(),
                online: true,
            },
            r#"{"type":"presence_change","user":"bob","online":true}"#,
        ),
        (
            Event::RoomChanged {
                room: lobby(),
                count: 2,
                who: Some((bob(), false)),
            },
            r#"{"type":"presence_change","room":"a\"b","count":2,"joined":[],"left":["bob"]}"#,
        ),
        (
            Event::Delivered {
                id: "m1".into(),
                user: bob(),
            },
            r#"{"type":"delivered","id":"m1","user":"bob"}"#,
        ),
        (
            Event::TokenExpiring { in_ms: 60_000 },
            r#"{"type":"token_expiring","in_ms":60000}"#,
        ),
        (
            Event::Redirect {
                url: Some("ws://h:1/ws?user=a&hop=1".into()),
                reason: Reason::NotOwner,
                after_ms: None,
            },
            r#"{"type":"redirect","url":"ws://h:1/ws?user=a&hop=1","reason":"not_owner"}"#,
        ),
        (
            Event::Redirect {
                url: Some("wss://h/ws".into()),
                reason: Reason::Drain,
                after_ms: Some(350),
            },
            r#"{"type":"redirect","url":"wss://h/ws","reason":"drain","after_ms":350}"#,
        ),
        (
            Event::Error(rejection(ErrorCode::BadRequest)),
            r#"{"type":"error","code":"bad_request","message":"no","retry":false}"#,
        ),
        (
            Event::RoomError {
                room: lobby(),
                rejection: rejection(ErrorCode::Unknown),
            },
            r#"{"type":"error","code":"unknown","message":"no","retry":true,"room":"a\"b"}"#,
        ),
        (
            Event::PresenceError {
                key: StreamKey::Inbox(bob()),
                rejection: rejection(ErrorCode::NotAllowed),
            },
            r#"{"type":"error","code":"not_allowed","message":"no","retry":false,"presence":{"user":"bob"}}"#,
        ),
    ]);
}

#[test]
fn retry_delay_is_rounded_up_to_milliseconds() {
    let wait = Duration::from_micros(249_001);
    let rejection = Rejection::new(ErrorCode::RateLimited, "busy").with_retry_after(wait);
    let fields = r#""code":"rate_limited","message":"busy","retry":true,"retry_after_ms":250"#;
    let receipt =
        format!(r#"{{"type":"receipt","id":"m","status":"failed","error":{{{fields}}}}}"#);
    let request_reply = Reply::Failed {
        id: "m".into(),
        rejection: rejection.clone(),
    };
    let message_reply = Reply::Receipts {
        ids: ["m".into()].into(),
        receipt: rejection.clone().into(),
    };
    for reply in [request_reply, message_reply] {
        assert_eq!(encode(&reply.into()), frame::text(receipt.as_bytes()));
    }
    let error = format!(r#"{{"type":"error",{fields}}}"#);
    assert_eq!(
        encode(&Event::Error(rejection).into()),
        frame::text(error.as_bytes())
    );
}

#[test]
fn close_with_an_error_sends_the_error_first() {
    let close = Close::new(4509, "full");
    assert_eq!(
        encode(&close.clone().into()),
        frame::close(Some(4509), "full")
    );
    let error = br#"{"type":"error","code":"not_allowed","message":"full","retry":false}"#;
    let expected = [frame::text(error), close.frame()].concat();
    let error = Some(ErrorCode::NotAllowed);
    assert_eq!(encode(&Close { error, ..close }.into()), expected);
}

#[test]
fn invalid_requests_keep_their_id() {
    for (request, id) in [
        ("x", None),
        (r#"{"type":"x"}"#, None),
        (r#"{"type":"join","id":"j"}"#, Some("j")),
    ] {
        let invalid = read(request).unwrap_err();
        assert_eq!(
            (invalid.id.as_deref(), invalid.rejection.code),
            (id, ErrorCode::BadRequest)
        );
    }
}

/// Generates JSON with unusual whitespace and escapes, and numbers too large for any numeric type.
fn odd_json() -> impl Strategy<Value = String> {
    let space = "[ \t\r\n]{0,2}";
    let string = prop::collection::vec(
        prop_oneof![
            "[^\"\\\\\u{0}-\u{1f}]{1,4}",
            r#"\\["\\/bfnrt]"#,
            r"\\u[0-9a-fA-F]{4}"
        ],
        0..4,
    )
    .prop_map(|pieces| format!("\"{}\"", pieces.concat()));
    let leaf = prop_oneof![
        Just("null".to_owned()),
        Just("true".to_owned()),
        r"-?(0|[1-9][0-9]{0,40})(\.[0-9]{1,30})?([eE][+-]?[0-9]{1,5})?",
        string.clone(),
    ];
    leaf.prop_recursive(5, 40, 4, move |inner| {
        let spaced = (space, inner, space).prop_map(|(a, json, b)| format!("{a}{json}{b}"));
        let member = (space, string.clone(), space, spaced.clone())
            .prop_map(|(a, name, b, json)| format!("{a}{name}{b}:{json}"));
        prop_oneof![
            prop::collection::vec(spaced, 1..4).prop_map(|items| format!("[{}]", items.join(","))),
            prop::collection::vec(member, 1..4)
                .prop_map(|items| format!("{{{}}}", items.join(","))),
        ]
    })
}

proptest! {
    #[test]
    fn a_body_is_delivered_byte_for_byte(body in odd_json(), pad in "[ \t\r\n]{0,3}") {
        #[derive(serde::Deserialize)]
        struct Read<'a> {
            #[serde(borrow)]
            body: &'a RawValue,
        }
        let request = format!(
            r#"{{"type":"send","body":{pad}{body}{pad},"id":"m","to":{{"user":"b"}}}}"#
        );
        let Ok(Request::Send(send)) = read(&request) else {
            return Err(TestCaseError::fail(request));
        };
        prop_assert_eq!(&*send.body, &body);
        let out = text(transient(send.to, &[(&send.id, &send.body)]));
        let read: Read<'_> = serde_json::from_str(&out).unwrap();
        prop_assert_eq!(read.body.get(), &body);
    }

    #[test]
    fn escapes_arbitrary_text_in_every_field(
        id in "\\PC{1,20}|.{1,20}", name in "\\PC{1,20}", message in any::<String>(),
    ) {
        let reply = value(Reply::Failed { id: (&id).into(), rejection: Rejection::new(ErrorCode::Unknown, message.clone()) });
        prop_assert_eq!(reply["id"].as_str(), Some(&*id));
        prop_assert_eq!(reply["error"]["message"].as_str(), Some(&*message));
        if let Ok(user) = UserId::new(&name) {
            let reply = value(Reply::Presence { id: (&id).into(), online: vec![(user, true)] });
            prop_assert_eq!(&reply["online"][&name], &Value::Bool(true));
        }
        let reply = value(receipts(&[&id], accepted(2, true)));
        prop_assert_eq!(reply["id"].as_str(), Some(&*id));
        let reply = value(Reply::Pong { id: Some((&id).into()) });
        prop_assert_eq!(reply["id"].as_str(), Some(&*id));
    }
}

#[test]
fn every_parser_rejects_numbers_over_1000_digits() {
    let send =
        |body: &str| format!(r#"{{"type":"send","id":"a","to":{{"user":"b"}},"body":{body}}}"#);
    for (digits, is_valid) in [(1000, true), (1001, false)] {
        let body = "1".repeat(digits);
        let call = format!(r#"{{"type":"call","id":"a","method":"m","body":{body}}}"#);
        let from_backend = format!(r#"{{"id":"a","from":"a","to":{{"user":"b"}},"body":{body}}}"#);
        assert_eq!(read(&send(&body)).is_ok(), is_valid);
        assert_eq!(read(&call).is_ok(), is_valid);
        assert_eq!(
            parse_backend_message(&from_backend).message.is_ok(),
            is_valid
        );
        assert_eq!(check_body(&body).is_ok(), is_valid);
    }
}

#[test]
fn call_method_is_validated_before_the_id() {
    let call = format!(r#"{{"type":"call","method":"{}"}}"#, "m".repeat(65));
    let rejected = read(&call).unwrap_err();
    assert!(
        format!("{rejected:?}").contains("`method` must be"),
        "{rejected:?}"
    );
}
