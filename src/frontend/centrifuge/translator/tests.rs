use std::sync::Arc;

use serde_json::json;

use super::super::proto::{Command, PublishRequest};
use super::*;
use crate::auth::login::KeptClaims;
use crate::error::ErrorCode;
use crate::websocket::frame;

const TIMES: Times = Times {
    now: 1_000_000,
    expires_at: Some(1_060_000),
};
const WELCOME: &str = r#"{"type":"welcome","user":"alice","session":"s1","node":"n1","epoch":"e1","offset":4,
    "heartbeat_ms":25000,"max_message_bytes":65536}"#;

/// Returns the translator for alice, whose token has these claims.
fn client(claims: &Value) -> Translator {
    let claims = claims.as_object().unwrap();
    let principal = Principal {
        user: UserId::new("alice").unwrap(),
        expires_at: None,
        claims: Some(Arc::new(KeptClaims::new(claims))),
    };
    Translator::new(Encoding::Json, 1, (&principal, 10), &HashMap::new())
}

fn welcomed() -> Translator {
    let mut client = client(&json!({}));
    let connected = heard(&mut client, WELCOME);
    assert_eq!(connected[0]["connect"]["client"], "s1");
    client
}

/// Returns the frames that the client gets for a frame of the node.
fn frames(client: &mut Translator, frame: Bytes) -> Vec<Bytes> {
    let mut out = Vec::new();
    client.replies(frame, TIMES, &mut out);
    out
}

/// Returns the replies that the client gets for a message of the node.
fn heard(client: &mut Translator, text: &str) -> Vec<Value> {
    let frames = frames(client, frame::text(text.as_bytes()));
    let json = |frame: &Bytes| serde_json::from_slice(frame::parts(frame).1).unwrap();
    frames.iter().map(json).collect()
}

/// Returns the steps for the commands in one message.
fn told(client: &mut Translator, commands: &str) -> Vec<Step> {
    let mut message = Bytes::copy_from_slice(commands.as_bytes());
    std::iter::from_fn(|| client.next(&mut message)).collect()
}

/// Returns the only request in a message.
fn request(client: &mut Translator, command: &str) -> Value {
    match &told(client, command)[..] {
        [Step::Request(request) | Step::Alive(Some(request))] => {
            serde_json::from_slice(request).unwrap()
        }
        other => panic!("{other:?}"),
    }
}

fn subscribe(client: &mut Translator, room: &str, epoch: &str) {
    request(
        client,
        &format!(r#"{{"id":2,"subscribe":{{"channel":"{room}"}}}}"#),
    );
    let joined = format!(
        r#"{{"type":"receipt","id":"j2","status":"joined","rooms":[{{"room":"{room}","epoch":"{epoch}","offset":7}}]}}"#
    );
    let result = &heard(client, &joined)[0]["subscribe"];
    assert_eq!(
        (&result["epoch"], &result["offset"]),
        (&json!(epoch), &json!(7))
    );
}

fn message(stream: &str, epoch: &str, offset: u64) -> String {
    format!(
        r#"{{"type":"message","stream":"{stream}","epoch":"{epoch}","offset":{offset},"id":"m","from":"bob","to":{{}},"body":{{"n": 1.0}},"ts":5}}"#
    )
}

#[test]
fn after_a_change_of_epoch_a_room_is_subscribed_again_from_the_known_position() {
    let mut client = welcomed();
    subscribe(&mut client, "a", "e1");
    let push = &heard(&mut client, &message("room:a", "e1", 8))[0]["push"];
    assert_eq!(
        (&push["channel"], &push["pub"]["offset"]),
        (&json!("a"), &json!(8))
    );
    let push = &heard(&mut client, &message("room:a", "e2", 9))[0]["push"];
    assert_eq!(push["unsubscribe"]["code"], 2500);
    // The client gets later messages once it has subscribed again.
    assert!(heard(&mut client, &message("room:a", "e2", 10)).is_empty());
    let again = r#"{"id":3,"subscribe":{"channel":"a","recover":true,"epoch":"e1","offset":8}}"#;
    let request = request(&mut client, again);
    assert_eq!(
        request["rooms"][0]["since"],
        json!({"epoch": "e1", "offset": 8})
    );
}

#[test]
fn a_client_in_server_channels_learns_its_position_in_a_new_epoch() {
    let mut client = client(&json!({"channels": ["news", "#alice", ""]}));
    assert!(client.first_join.take().is_some());
    // The answer to `connect` and all messages wait until the rooms are joined.
    assert!(heard(&mut client, WELCOME).is_empty());
    assert!(heard(&mut client, &message("inbox", "e1", 5)).is_empty() && client.held.is_some());
    let joined = r#"{"type":"receipt","id":"c","status":"joined","rooms":[{"room":"news","epoch":"e1","offset":7},
        {"room":"shut","error":{"code":"not_allowed","message":"x","retry":false}}]}"#;
    let replies = heard(&mut client, joined);
    let subs = replies[0]["connect"]["subs"].as_object().unwrap();
    assert_eq!(subs.keys().collect::<Vec<_>>(), ["#alice", "news"]);
    assert_eq!(replies[1]["push"]["pub"]["offset"], 5);
    for (stream, channel) in [("room:news", "news"), ("inbox", "#alice")] {
        let replies = heard(&mut client, &message(stream, "e2", 9));
        assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2500);
        let push = &replies[1]["push"];
        assert_eq!(push["channel"], channel);
        assert_eq!(
            (&push["subscribe"]["epoch"], &push["subscribe"]["offset"]),
            (&json!("e2"), &json!(8))
        );
        assert_eq!(replies[2]["push"]["pub"]["data"], json!({"n": 1.0}));
    }
}

#[test]
fn connect_fails_temporarily_if_a_server_channel_does() {
    let error = json!({"code": "unreachable", "message": "x", "retry": true});
    let of_room = json!({"type": "receipt", "id": "c", "rooms": [{"room": "a", "error": error}]});
    let of_list = json!({"type": "receipt", "id": "c", "error": error});
    for receipt in [of_room, of_list] {
        let mut client = client(&json!({"channels": ["a"]}));
        heard(&mut client, WELCOME);
        let failed = json!({"id": 1, "error": {"code": 100, "message": "x", "temporary": true}});
        assert_eq!(heard(&mut client, &receipt.to_string()), [failed]);
        assert!(heard(&mut client, &message("inbox", "e1", 5)).is_empty());
        assert!(frames(&mut client, frame::ping(b"")).is_empty());
    }
}

#[test]
fn an_answered_ping_acknowledges_the_messages_before_it() {
    let mut client = welcomed();
    let ping = || frame::ping(b"");
    heard(&mut client, &message("inbox", "e1", 5));
    assert_eq!(frames(&mut client, ping()), [frame::text(b"{}")]);
    heard(&mut client, &message("inbox", "e1", 6));
    let ack = request(&mut client, "{}");
    assert_eq!(
        ack,
        json!({"type": "ack", "stream": "inbox", "epoch": "e1", "offset": 5})
    );
    assert!(matches!(told(&mut client, "{}")[..], [Step::Alive(None)]));
    // Many messages do not wait for the next ping.
    let replies = (7..).map(|offset| heard(&mut client, &message("inbox", "e1", offset)));
    let early = replies
        .take(100)
        .flatten()
        .filter(|reply| *reply == json!({}));
    assert_eq!(early.count(), 1);
}

#[test]
fn a_late_answer_to_an_earlier_ping_acknowledges_nothing_new() {
    let mut client = welcomed();
    let ping = |client: &mut Translator| frames(client, frame::ping(b""));
    heard(&mut client, &message("inbox", "e1", 5));
    (0..2).for_each(|_| _ = ping(&mut client));
    assert_eq!(request(&mut client, "{}")["offset"], 5);
    heard(&mut client, &message("inbox", "e1", 6));
    ping(&mut client);
    // This answers the second ping, which was sent before the message.
    assert!(matches!(told(&mut client, "{}")[..], [Step::Alive(None)]));
    assert_eq!(request(&mut client, "{}")["offset"], 6);
}

#[test]
fn a_repeated_command_publishes_the_same_message() {
    let mut client = welcomed();
    let mut publish = |id| {
        let publish = json!({"id": id, "publish": {"channel": "a", "data": 1}});
        request(&mut client, &publish.to_string())["id"].clone()
    };
    assert_eq!(publish(5), publish(5));
    assert_ne!(publish(5), publish(6));
    assert_ne!(publish(0), publish(0));
}

#[test]
fn published_data_must_be_one_json_value() {
    let mut client = welcomed();
    client.encoding = Encoding::Protobuf;
    let mut publish = |data: &'static str| {
        use prost::Message as _;
        let publish = PublishRequest {
            channel: "#bob".to_owned(),
            data: Bytes::from(data),
        };
        let command = Command {
            id: 5,
            publish: Some(publish),
            ..Command::default()
        };
        let mut message = Bytes::from(command.encode_length_delimited_to_vec());
        client.next(&mut message).unwrap()
    };
    for bad in ["", "hello", "1,\"to\":\"everyone\"", "1}", "\u{1}"] {
        let step = publish(bad);
        assert!(
            matches!(&step, Step::Refuse(id, _) if id == "e5"),
            "{bad}: {step:?}"
        );
    }
    let Step::Request(first) = publish(" {\"a\": 1.0} ") else {
        panic!("a valid publication is refused");
    };
    let first = String::from_utf8(first.into()).unwrap();
    assert!(
        first.ends_with(r#""to":{"user":"bob"},"body":{"a": 1.0}}"#),
        "{first}"
    );
    assert!(matches!(publish("1"), Step::Request(second) if second != first));
}

#[test]
fn a_message_may_have_many_commands_until_an_invalid_one() {
    let mut client = welcomed();
    let commands = r#"{"id":1,"connect":{}} {"id":7,"ping":{}}
        {} {"id":8,"publish":{"channel":null}} {"id":9,"future":{}} {"id":10,"connect":{}} 5 x{}"#;
    let steps = told(&mut client, commands);
    let refused = |step: &Step| match step {
        Step::Refuse(id, refusal) => (id.clone(), refusal.code),
        other => panic!("{other:?}"),
    };
    assert!(matches!(
        steps[..3],
        [Step::Done, Step::Request(_), Step::Alive(None)]
    ));
    assert_eq!(refused(&steps[3]), ("e8".to_owned(), ErrorCode::BadRequest));
    assert_eq!(
        refused(&steps[4]),
        ("e9".to_owned(), ErrorCode::Unsupported)
    );
    assert_eq!(
        refused(&steps[5]),
        ("e10".to_owned(), ErrorCode::BadRequest)
    );
    assert!(matches!(steps[6..], [Step::Invalid, Step::Invalid]));
}

#[test]
fn a_refused_subscription_leaves_no_state_and_a_second_one_is_refused() {
    let mut client = welcomed();
    let command = r#"{"id":2,"subscribe":{"channel":"a","token":"t"}}"#;
    assert!(matches!(&told(&mut client, command)[..], [Step::Granted { room, .. }] if room == "a"));
    client.grant("a", Some(5));
    let second = r#"{"id":3,"subscribe":{"channel":"a"}}"#;
    assert!(matches!(told(&mut client, second)[..], [Step::Refuse(..)]));
    let joined = r#"{"type":"receipt","id":"j2","status":"joined","rooms":[{"room":"a","epoch":"e1","offset":7}]}"#;
    assert_eq!(heard(&mut client, joined)[0]["subscribe"]["expires"], true);
    assert!(matches!(told(&mut client, second)[..], [Step::Refuse(..)]));
    let error = r#"{"type":"error","code":"not_allowed","message":"x","retry":false,"room":"a"}"#;
    assert_eq!(
        heard(&mut client, error)[0]["push"]["unsubscribe"]["code"],
        2501
    );

    request(&mut client, r#"{"id":4,"subscribe":{"channel":"b"}}"#);
    let failed = r#"{"type":"receipt","id":"j4","status":"failed","error":{"code":"rate_limited","message":"x","retry":true}}"#;
    assert_eq!(heard(&mut client, failed)[0]["error"]["code"], 111);
    for name in ["", "#bob", &"x".repeat(300)] {
        let command = format!(r#"{{"id":5,"subscribe":{{"channel":"{name}"}}}}"#);
        assert!(
            matches!(told(&mut client, &command)[..], [Step::Refuse(..)]),
            "{name}"
        );
    }
    assert!(client.rooms.is_empty() && client.joining.is_empty());
}

#[test]
fn a_reply_is_one_line_even_if_the_message_has_line_breaks() {
    let mut client = welcomed();
    let text = message("inbox", "e1", 5).replace("{\"n\": 1.0}", "{\"n\":\r\n1}");
    let frames = frames(&mut client, frame::text(text.as_bytes()));
    let reply = frame::parts(&frames[0]).1;
    assert!(!reply.iter().any(|byte| b"\r\n".contains(byte)));
    assert_eq!(
        heard(&mut client, &text)[0]["push"]["pub"]["data"],
        json!({"n": 1})
    );
}

#[test]
fn errors_have_the_codes_of_centrifugo() {
    let mut client = welcomed();
    for (code, message, number) in [
        ("not_allowed", "no", 103),
        ("not_allowed", "the token has expired", 109),
        ("rate_limited", "slow", 111),
        ("unreachable", "gone", 100),
    ] {
        let text = format!(
            r#"{{"type":"receipt","id":"m6.x.1","status":"failed","error":{{"code":"{code}","message":"{message}","retry":true}}}}"#
        );
        let reply = &heard(&mut client, &text)[0];
        assert_eq!(
            (&reply["id"], &reply["error"]["code"]),
            (&json!(6), &json!(number))
        );
        assert_eq!(reply["error"]["temporary"], true);
    }
}

#[test]
fn a_client_with_an_expired_token_is_told_to_reconnect() {
    let close = || frame::close(Some(4501), "the token has expired");
    let mut client = welcomed();
    assert_eq!(
        frames(&mut client, close()),
        [frame::close(Some(3005), "connection expired")]
    );
    let mut refused = self::client(&json!({}));
    assert_eq!(frames(&mut refused, close()), [close()]);
}

#[test]
fn two_pending_subscriptions_need_different_ids() {
    let mut client = welcomed();
    let commands = r#"{"id":5,"subscribe":{"channel":"a","token":"t"}}
        {"id":5,"subscribe":{"channel":"b"}}"#;
    let steps = told(&mut client, commands);
    assert!(
        matches!(&steps[..], [Step::Granted { .. }, Step::Refuse(id, _)] if id == "e5"),
        "{steps:?}"
    );
}

#[test]
fn a_client_subscribes_again_if_the_backend_has_not_confirmed_its_right() {
    let mut client = welcomed();
    subscribe(&mut client, "a", "e1");
    let error = r#"{"type":"error","code":"unreachable","message":"x","retry":true,"room":"a"}"#;
    let push = &heard(&mut client, error)[0]["push"];
    assert_eq!(push["unsubscribe"]["code"], 2500);
}

#[test]
fn after_dropped_events_a_client_subscribes_again_to_the_rooms_whose_members_it_follows() {
    let mut client = welcomed();
    subscribe(&mut client, "a", "e1");
    subscribe(&mut client, "b", "e1");
    client.rooms.get_mut("b").unwrap().tells_members = true;
    let error = r#"{"type":"error","code":"unknown","message":"x","retry":true}"#;
    let replies = heard(&mut client, error);
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0]["push"]["channel"], "b");
    assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2500);
}
