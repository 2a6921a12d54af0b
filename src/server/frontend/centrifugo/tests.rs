use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use ringpost_base::config::Config;
use ringpost_base::error::{CloseCode, ErrorCode, Rejection};
use ringpost_base::id::{NodeId, RoomName, SessionId, StreamKey, UserId};
use ringpost_chat::{EpochId, Position, Resume};
use ringpost_messaging::auth::login::{LoginHeaders, OptionError, Principal, SessionClaims};
use ringpost_protocol::api::sessions::Subscription;
use ringpost_protocol::client::presence::{
    ClientChanges, ClientEntry, Clients, JoinPresence, Profile,
};
use ringpost_protocol::client::{
    Abort, ClientProtocol as _, Close, Event, Input, JoinRoom, JoinedRoom, Outgoing, RawMessage,
    Receipt, Reply, Request, RequestLimits, Shared, StoredMessages, Subscribed, Welcome,
};
use ringpost_protocol::websocket::frame;
use serde_json::{Value, json};

use super::client::Client;
use super::connect::{ClaimError, Handshake, conversation_positions, only_connect, token_rooms};
use super::format::Format;
use super::proto::{self, Command, ConnectRequest, PublishRequest};
use crate::runtime::clock::{Clock, NodeClock, SystemClock};

const NOW_MS: u64 = 1_000_000;

#[derive(Debug)]
struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> std::time::Instant {
        SystemClock.now()
    }

    fn unix_ms(&self) -> u64 {
        NOW_MS
    }
}

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn room(name: &str) -> RoomName {
    RoomName::new(name).unwrap()
}

fn at(round: u32, offset: u64) -> Position {
    let epoch = EpochId::numbered(round + 1);
    Position { epoch, offset }
}

fn epoch(round: u32) -> String {
    at(round, 0).epoch.to_string()
}

fn alice(claims: &Value) -> Principal {
    Principal {
        is_of_backend: false,
        user: user("alice"),
        expires_at: None,
        claims: Some(Arc::new(SessionClaims::new(claims.as_object().unwrap()))),
    }
}

/// The id of every `connect` command here.
const CONNECT: u32 = 1;
/// The name of a library that cannot take a position from a push.
const OLD_LIBRARY: &str = "python";

/// A [`Client`], and the session's side of it.
///
/// The tests name a command by the id that the client has given it. This puts the id of its request into their replies.
struct TestClient {
    protocol: Client,
    format: Format,
    /// The ids of the requests without a reply, by the ids of their commands.
    request_ids: HashMap<u32, VecDeque<String>>,
}

impl TestClient {
    /// Returns alice after a `connect` command with these fields, whose token has these claims.
    fn new(format: Format, claims: &Value, connect: &Value, config: &Config) -> Self {
        let connect: ConnectRequest = serde_json::from_str(&connect.to_string()).unwrap();
        let handshake = Handshake::new(format, None, String::new(), LoginHeaders::default());
        let new = handshake.new_client(CONNECT, &connect, &alice(claims), None, config);
        let clock = NodeClock::start(Arc::new(StoppedClock));
        Self {
            protocol: Client::new(new.unwrap().0, clock, Arc::default()),
            format,
            request_ids: HashMap::new(),
        }
    }

    fn record(&mut self, command_id: u32, request_id: Option<&str>) {
        let ids = self.request_ids.entry(command_id).or_default();
        ids.extend(request_id.map(String::from));
    }

    fn take_own_request(&mut self) -> Option<Request<'static>> {
        let request = self.protocol.take_own_request()?;
        if let Request::JoinClaimed(join) = &request {
            self.record(CONNECT, Some(&join.id));
        }
        Some(request)
    }

    /// Returns the id of the oldest request for a command.
    fn request_id(&mut self, command_id: &str) -> String {
        let command_id = command_id.parse().unwrap();
        if command_id == CONNECT && !self.request_ids.contains_key(&CONNECT) {
            self.take_own_request();
        }
        let ids = self.request_ids.get_mut(&command_id);
        ids.and_then(VecDeque::pop_front).expect("no such command")
    }

    fn encode(
        &mut self,
        outgoing: impl Into<Outgoing>,
        out: &mut VecDeque<Bytes>,
    ) -> Result<(), Abort> {
        let mut outgoing = outgoing.into();
        if let Outgoing::Reply(reply) = &outgoing {
            let mut reply = Reply::clone(reply);
            let ids = match &mut reply {
                Reply::Receipts { ids, .. } => &mut ids[..],
                Reply::Failed { id, .. }
                | Reply::OverLimit { id, .. }
                | Reply::TokenExpired { id, .. }
                | Reply::JoinedAll { id, .. }
                | Reply::Clients { id, .. }
                | Reply::Renewed { id, .. } => std::slice::from_mut(id),
                other => panic!("{other:?}"),
            };
            for id in ids {
                *id = self.request_id(id).into();
            }
            outgoing = reply.into();
        }
        self.protocol.encode(&outgoing, out)
    }

    /// Runs the clock to the client's deadline. Returns whether it wants a ping then.
    fn reach_deadline(&mut self) -> bool {
        let deadline = self.protocol.deadline().unwrap();
        self.protocol.on_deadline(deadline)
    }
}

fn config() -> Config {
    Config::new(NodeId::new("n1").unwrap())
}

/// Returns alice with the library of this `name`, and a token with these claims.
fn client_named(name: &str, claims: &Value) -> TestClient {
    let connect = json!({"name": name});
    TestClient::new(Format::JsonWebSocket, claims, &connect, &config())
}

fn client(claims: &Value) -> TestClient {
    client_named("", claims)
}

fn client_with_format(format: Format) -> TestClient {
    TestClient::new(format, &json!({}), &json!({}), &config())
}

fn welcome() -> Event {
    Event::Welcome(Box::new(Welcome {
        user: user("alice"),
        session: SessionId(31),
        node: NodeId::new("n1").unwrap(),
        start: Some((at(1, 4), None)),
        heartbeat_ms: 25_000,
        message_bytes_max: 65_536,
        dedupe_window_ms: 600_000,
        expires_at: Some(NOW_MS + 60_000),
    }))
}

fn welcomed() -> TestClient {
    welcomed_as("")
}

/// Returns a connected client with the library of this `name`.
fn welcomed_as(name: &str) -> TestClient {
    let mut client = client_named(name, &json!({}));
    let connect = &heard(&mut client, welcome())[0]["connect"];
    assert_eq!(connect["client"], SessionId(31).to_string());
    assert_eq!(
        (&connect["ttl"], &connect["ping"]),
        (&json!(50), &json!(28))
    );
    client
}

/// Returns the buffers that the client gets.
fn buffers(client: &mut TestClient, outgoing: impl Into<Outgoing>) -> Vec<Bytes> {
    let mut out = VecDeque::new();
    client.encode(outgoing, &mut out).unwrap();
    out.into()
}

/// Parses the JSON in WebSocket frames or server-sent events.
fn replies(buffers: &[Bytes]) -> Vec<Value> {
    let mut texts = Vec::new();
    for buffer in buffers {
        if buffer.starts_with(b"data: ") {
            let lines = buffer.split(|byte| *byte == b'\n');
            texts.extend(lines.filter_map(|line| line.strip_prefix(b"data: ")));
        } else {
            texts.extend(frame::each(buffer).map(|frame| frame::parts(frame).1));
        }
    }
    let parse = |text| serde_json::from_slice(text).unwrap();
    texts.into_iter().map(parse).collect()
}

/// Returns the replies that the client gets.
fn heard(client: &mut TestClient, outgoing: impl Into<Outgoing>) -> Vec<Value> {
    replies(&buffers(client, outgoing))
}

/// Returns what the commands in one message mean.
fn inputs(client: &mut TestClient, commands: impl AsRef<[u8]>) -> Vec<Input<'static>> {
    let limits = RequestLimits {
        presence_users_max: 10,
        rooms_max: 10,
    };
    let first = RawMessage::Binary(Bytes::copy_from_slice(commands.as_ref()));
    let (mut next, mut inputs) = (Some(first), Vec::new());
    while let Some(message) = next {
        let command_id = match client.format.next_command(&mut message.payload().clone()) {
            Some(Ok(command)) => command.id,
            Some(Err(invalid)) => invalid.id,
            None => 0,
        };
        let decoded = client
            .protocol
            .decode(Box::leak(Box::new(message)), &limits);
        match &decoded.input {
            Input::Request(request) => client.record(command_id, request.id()),
            Input::Invalid(invalid) => client.record(command_id, invalid.id.as_deref()),
            _ => {}
        }
        inputs.push(decoded.input);
        next = decoded.rest;
    }
    inputs
}

/// Returns the only request in a message.
fn request(client: &mut TestClient, command: impl AsRef<[u8]>) -> Request<'static> {
    match <[_; 1]>::try_from(inputs(client, command)) {
        Ok([Input::Request(request)]) => request,
        other => panic!("{other:?}"),
    }
}

/// Returns the code with which the session answers an invalid command.
fn rejection(input: &Input<'_>) -> ErrorCode {
    match input {
        Input::Invalid(invalid) if invalid.id.is_some() => invalid.rejection.code,
        other => panic!("{other:?}"),
    }
}

/// Sends an invalid command, answers it as the session would, and returns the code of the error that the client gets.
fn error_of(client: &mut TestClient, command: &str) -> Value {
    let Input::Invalid(invalid) = inputs(client, command).remove(0) else {
        panic!("{command} is accepted");
    };
    let command_id = serde_json::from_str::<Value>(command).unwrap()["id"].take();
    let (id, rejection) = (command_id.to_string().into(), invalid.rejection);
    let mut reply = heard(client, Reply::Failed { id, rejection }).remove(0);
    assert_eq!(reply["id"], command_id);
    reply["error"]["code"].take()
}

/// Answers a ping, and returns the offset that this acknowledges.
fn pong(client: &mut TestClient) -> Option<u64> {
    match inputs(client, "{}")[..] {
        [Input::Alive { ack }] => ack.map(|at| at.offset),
        ref other => panic!("{other:?}"),
    }
}

fn joined(id: u32, rooms: &[(&str, Option<ErrorCode>)]) -> Reply {
    let rooms = rooms.iter().map(|(name, error)| JoinedRoom {
        room: room(name),
        outcome: error.map_or(Ok((at(1, 7), None)), |code| Err(Rejection::new(code, "x"))),
    });
    Reply::JoinedAll {
        id: id.to_string().into(),
        rooms: rooms.collect(),
        expires_at: None,
        token_data: None,
        missed: Vec::new(),
    }
}

/// Returns the reply to a join with a token that expires.
fn joined_with_token(id: u32, name: &str) -> Reply {
    let (room, outcome) = (room(name), Ok((at(1, 7), None)));
    Reply::JoinedAll {
        id: id.to_string().into(),
        rooms: vec![JoinedRoom { room, outcome }],
        expires_at: Some(NOW_MS + 60_000),
        token_data: None,
        missed: Vec::new(),
    }
}

fn failed(id: u32, code: ErrorCode, message: &'static str) -> Reply {
    Reply::Failed {
        id: id.to_string().into(),
        rejection: Rejection::new(code, message),
    }
}

fn room_error(name: &str, code: ErrorCode) -> Event {
    Event::RoomError {
        room: room(name),
        rejection: code.into(),
    }
}

fn subscribe(client: &mut TestClient, name: &str) {
    request(
        client,
        json!({"id": 2, "subscribe": {"channel": name}}).to_string(),
    );
    let result = &heard(client, joined(2, &[(name, None)]))[0]["subscribe"];
    assert_eq!(
        (&result["epoch"], &result["offset"]),
        (&json!(epoch(1)), &json!(7))
    );
}

/// Returns a stored message in a room, or in alice's inbox without a name.
fn message_with(name: &str, position: Position, body: &str) -> Outgoing {
    let stream = RoomName::new(name).map_or(StreamKey::Inbox(user("alice")), StreamKey::Room);
    let message = ringpost_chat::Message::new(&user("bob"), "m", body, 5, false);
    Outgoing::Stored(Shared::new(StoredMessages::one(&stream, position, message)))
}

fn message(name: &str, round: u32, offset: u64) -> Outgoing {
    message_with(name, at(round, offset), r#"{"n": 1.0}"#)
}

#[test]
fn a_publication_shows_what_its_message_carries() {
    let shown = |meta| {
        let message = ringpost_chat::Message::joined("bob", "m", meta, "[1,\n2]", 0, false);
        let messages = StoredMessages::one(&(&user("alice")).into(), at(1, 5), message);
        let replies = heard(&mut welcomed(), Outgoing::Stored(Shared::new(messages)));
        let mut publication = replies[0]["push"]["pub"].as_object().unwrap().clone();
        assert_eq!(publication.remove("data"), Some(json!([1, 2])));
        publication.remove("offset");
        Value::Object(publication)
    };
    let of_client = ringpost_chat::Meta {
        session: Some(SessionId(31)),
        session_info: r#"{"name":"Bob"}"#,
        room_info: "7",
        ..ringpost_chat::Meta::default()
    };
    let client = SessionId(31).to_string();
    let info =
        json!({"user": "bob", "client": client, "conn_info": {"name": "Bob"}, "chan_info": 7});
    assert_eq!(shown(of_client), json!({"info": info, "tags": {"id": "m"}}));
    let of_backend = |tags| ringpost_chat::Meta {
        tags,
        is_unsigned: true,
        ..ringpost_chat::Meta::default()
    };
    assert_eq!(shown(of_backend("")), json!({}));
    assert_eq!(
        shown(of_backend(r#"{"a":"b"}"#)),
        json!({"tags": {"a": "b"}})
    );
}

#[test]
fn a_message_to_many_clients_is_encoded_once_for_each_format() {
    let message = message("a", 1, 8);
    let formats = [
        Format::JsonWebSocket,
        Format::EventStream,
        Format::ProtobufStream,
    ];
    let [first, second] = [(); 2].map(|()| {
        formats.map(|format| {
            let mut client = client_with_format(format);
            buffers(&mut client, welcome());
            buffers(&mut client, subscribed_by_backend("a"));
            buffers(&mut client, message.clone()).remove(0)
        })
    });
    assert_eq!(
        first.each_ref().map(|bytes| bytes.as_ptr()),
        second.each_ref().map(|bytes| bytes.as_ptr())
    );
    let json = r#"{"push":{"channel":"a","pub":{"data":{"n": 1.0},"info":{"user":"bob","client":"bob"},"offset":8,"tags":{"id":"m"},"time":5}}}"#;
    assert_eq!(first[0], frame::text(json.as_bytes()));
    assert_eq!(first[1], format!("data: {json}\n\n"));
    let reply = proto::Reply::decode_length_delimited(first[2].clone()).unwrap();
    assert_eq!(reply.push.unwrap().r#pub.unwrap().data, r#"{"n": 1.0}"#);
}

#[test]
fn after_a_change_of_epoch_a_room_is_subscribed_again_from_the_known_position() {
    let mut client = welcomed();
    subscribe(&mut client, "a");
    let push = &heard(&mut client, message("a", 1, 8))[0]["push"];
    assert_eq!(
        (&push["channel"], &push["pub"]["offset"]),
        (&json!("a"), &json!(8))
    );
    let push = &heard(&mut client, message("a", 2, 9))[0]["push"];
    assert_eq!(push["unsubscribe"]["code"], 2500);
    // The client gets later messages once it has subscribed again.
    assert!(heard(&mut client, message("a", 2, 10)).is_empty());
    let again = json!({"id": 3, "subscribe": {"channel": "a", "recover": true, "epoch": epoch(1), "offset": 8}});
    let request = request(&mut client, again.to_string());
    let since = Some(Resume::After(at(1, 8)));
    assert!(
        matches!(&request, Request::Join(join) if join.rooms[0].since == since),
        "{request:?}"
    );
}

#[test]
fn a_client_in_server_channels_learns_its_position_in_a_new_epoch() {
    let mut client = client(&json!({"channels": ["news", "#alice"]}));
    let first = client.take_own_request();
    assert!(matches!(&first, Some(Request::JoinClaimed(join)) if join.rooms.len() == 1));
    // The answer to `connect` and all messages wait until the rooms are joined.
    assert!(heard(&mut client, welcome()).is_empty());
    assert!(heard(&mut client, message("", 1, 5)).is_empty() && client.protocol.holds_back());
    let replies = heard(
        &mut client,
        joined(
            CONNECT,
            &[("news", None), ("shut", Some(ErrorCode::NotAllowed))],
        ),
    );
    let subs = replies[0]["connect"]["subs"].as_object().unwrap();
    assert_eq!(subs.keys().collect::<Vec<_>>(), ["#alice", "news"]);
    assert_eq!(replies[1]["push"]["pub"]["offset"], 5);
    assert!(!client.protocol.holds_back());
    for (name, channel) in [("news", "news"), ("", "#alice")] {
        let replies = heard(&mut client, message(name, 2, 9));
        assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2500);
        let push = &replies[1]["push"];
        assert_eq!(push["channel"], channel);
        assert_eq!(
            (&push["subscribe"]["epoch"], &push["subscribe"]["offset"]),
            (&json!(epoch(2)), &json!(8))
        );
        assert_eq!(replies[2]["push"]["pub"]["data"], json!({"n": 1.0}));
    }
}

#[test]
fn no_channel_of_a_token_is_dropped_in_silence() {
    let rooms = |claims: Value| token_rooms(&alice(&claims), 2);
    let both = json!({"channels": ["a", "#alice", "b"], "subs": {"b": {}}});
    assert_eq!(rooms(both), Ok(vec![room("a"), room("b")]));
    assert_eq!(rooms(json!({"channels": null})), Ok(Vec::new()));
    for (claims, error, code) in [
        (json!({"channels": "news"}), ClaimError::Malformed, 3500),
        (json!({"channels": [42]}), ClaimError::Malformed, 3500),
        (
            json!({"subs": ["a"]}),
            ClaimError::Option(OptionError::Subs),
            3500,
        ),
        (
            json!({"b64info": "/w=="}),
            ClaimError::Option(OptionError::NotJson("b64info")),
            3500,
        ),
        (json!({"channels": [""]}), ClaimError::Name, 3500),
        (json!({"subs": {"a\n": {}}}), ClaimError::Name, 3500),
        (json!({"channels": ["#bob"]}), ClaimError::OtherInbox, 3500),
        (
            json!({"channels": ["a", "b", "c"]}),
            ClaimError::TooMany(2),
            3505,
        ),
    ] {
        assert_eq!((rooms(claims), error.code()), (Err(error), code));
    }
}

#[test]
fn connect_fails_temporarily_if_a_server_channel_does() {
    let code = ErrorCode::Unreachable;
    for reply in [
        joined(CONNECT, &[("a", Some(code))]),
        failed(CONNECT, code, "x"),
    ] {
        let mut client = client(&json!({"channels": ["a"]}));
        heard(&mut client, welcome());
        let mut out = VecDeque::new();
        let abort = client.encode(reply, &mut out).unwrap_err();
        assert_eq!(abort.code, CloseCode::TryLater);
        let failed = json!({"id": 1, "error": {"code": 100, "message": "x", "temporary": true}});
        assert_eq!(replies(out.make_contiguous()), [failed]);
        for outgoing in [message("", 1, 5), Outgoing::Ping] {
            let mut out = VecDeque::new();
            assert!(client.encode(outgoing, &mut out).is_err() && out.is_empty());
        }
    }
}

/// Returns the number of pings among some replies.
fn pings(replies: &[Value]) -> usize {
    replies.iter().filter(|reply| **reply == json!({})).count()
}

#[test]
fn a_message_in_the_inbox_is_acknowledged_within_a_second() {
    let mut client = welcomed();
    assert_eq!(client.protocol.deadline(), None);
    assert_eq!(pings(&heard(&mut client, message("", 1, 5))), 1);
    assert_eq!((pong(&mut client), pong(&mut client)), (Some(5), None));
    // The next message waits for the end of the pause.
    assert_eq!(pings(&heard(&mut client, message("", 1, 6))), 0);
    assert!(client.reach_deadline());
    assert_eq!(buffers(&mut client, Outgoing::Ping), [frame::text(b"{}")]);
    // No ping is sent while one has no answer, but the message is not forgotten.
    heard(&mut client, message("", 1, 7));
    assert!(!client.reach_deadline());
    assert_eq!(pong(&mut client), Some(6));
    assert!(client.reach_deadline());
    heard(&mut client, Outgoing::Ping);
    assert_eq!(pong(&mut client), Some(7));
    // Many messages do not wait.
    let replies = (8..108).flat_map(|offset| heard(&mut client, message("", 1, offset)));
    assert_eq!(pings(&replies.collect::<Vec<_>>()), 1);
}

#[test]
fn an_idle_client_has_no_deadline() {
    let mut client = welcomed();
    heard(&mut client, message("", 1, 5));
    assert!(!client.reach_deadline());
    assert_eq!(client.protocol.deadline(), None);
}

#[test]
fn a_late_answer_to_an_earlier_ping_acknowledges_nothing_new() {
    let mut client = welcomed();
    heard(&mut client, message("", 1, 5));
    heard(&mut client, Outgoing::Ping);
    assert_eq!(pong(&mut client), Some(5));
    heard(&mut client, message("", 1, 6));
    heard(&mut client, Outgoing::Ping);
    // This answers the second ping, which was sent before the message.
    assert_eq!(pong(&mut client), None);
    assert_eq!(pong(&mut client), Some(6));
}

/// Returns the event that a room, or alice's inbox without a name, has no message up to an offset.
fn quiet(name: &str, offset: u64, valid_ms: u64) -> Event {
    Event::Position {
        stream: RoomName::new(name).map_or(StreamKey::Inbox(user("alice")), StreamKey::Room),
        position: at(1, offset),
        valid_ms,
    }
}

#[test]
fn only_an_old_position_in_a_quiet_channel_is_replaced() {
    let mut client = welcomed();
    subscribe(&mut client, "a");
    for name in ["a", ""] {
        assert!(heard(&mut client, quiet(name, 20, 4000)).is_empty());
        // The message is as old as `NOW_MS`.
        heard(&mut client, message(name, 1, 21));
        assert!(heard(&mut client, quiet(name, 21, NOW_MS)).is_empty());
        assert!(heard(&mut client, quiet(name, 30, 5 * NOW_MS)).is_empty());
    }
    let replies = heard(&mut client, quiet("", 30, NOW_MS));
    assert_eq!(replies[1]["push"]["subscribe"]["offset"], 30);
    let replies = heard(&mut client, quiet("a", 30, NOW_MS));
    assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2500);
    let again = json!({"id": 3, "subscribe": {"channel": "a", "recover": true, "epoch": epoch(1), "offset": 21}});
    let Request::Join(join) = request(&mut client, again.to_string()) else {
        panic!("the subscription is refused");
    };
    assert_eq!(join.rooms[0].since, Some(Resume::After(at(1, 30))));
}

#[test]
fn a_subscription_that_needs_recovery_fails_after_a_gap_and_leaves_the_room() {
    let mut client = welcomed();
    let command = r#"{"id":2,"subscribe":{"channel":"a","recover":true,"epoch":"x","flag":3}}"#;
    request(&mut client, command);
    let mut reply = joined(2, &[("a", None)]);
    if let Reply::JoinedAll { rooms, .. } = &mut reply {
        rooms[0].outcome = Ok((at(1, 7), Some(false)));
    }
    assert_eq!(heard(&mut client, reply)[0]["error"]["code"], 112);
    assert!(client.protocol.has_own_request() && client.protocol.is_blank());
    let leave = client.take_own_request();
    assert!(matches!(leave, Some(Request::Leave { id, .. }) if id.is_empty()));
}

#[test]
fn the_only_channel_of_a_token_has_its_missed_messages_in_the_answer_to_connect() {
    let mut client = client(&json!({"channels": ["news"]}));
    heard(&mut client, welcome());
    let again = inputs(&mut client, r#"{"id":2,"subscribe":{"channel":"news"}}"#);
    assert_eq!(rejection(&again[0]), ErrorCode::BadRequest);
    let (mut reply, Outgoing::Stored(stored)) =
        (joined(CONNECT, &[("news", None)]), message("news", 1, 8))
    else {
        unreachable!();
    };
    if let Reply::JoinedAll { missed, .. } = &mut reply {
        missed.clone_from(&stored.messages);
    }
    let replies = heard(&mut client, reply);
    assert_eq!(
        replies[0]["connect"]["subs"]["news"]["publications"][0]["offset"],
        8
    );
    let again = heard(&mut client, failed(2, ErrorCode::BadRequest, "x"));
    assert_eq!(again[0]["error"]["code"], 105);
}

#[test]
fn connect_is_answered_if_the_user_is_in_too_many_rooms_for_those_of_the_token() {
    let mut client = client(&json!({"channels": ["news"]}));
    heard(&mut client, welcome());
    let (id, rejection) = (CONNECT.to_string().into(), ErrorCode::NotAllowed.into());
    let replies = heard(&mut client, Reply::OverLimit { id, rejection });
    assert!(replies[0]["connect"]["subs"]["news"].is_null() && !client.protocol.holds_back());
}

#[test]
fn a_library_that_takes_no_position_from_a_push_connects_again_and_confirms_nothing() {
    let mut client = welcomed_as(OLD_LIBRARY);
    let mut out = VecDeque::new();
    for outgoing in [message("", 2, 9), Outgoing::Ping] {
        let abort = client.encode(outgoing, &mut out).unwrap_err();
        assert_eq!(abort.code, CloseCode::Restart);
    }
    let replies = replies(out.make_contiguous());
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0]["push"]["disconnect"]["code"], 3010);
}

#[test]
fn the_session_leaves_a_room_if_the_client_may_not_subscribe_to_it_again() {
    let mut client = welcomed();
    subscribe(&mut client, "a");
    heard(&mut client, message("a", 2, 9));
    request(
        &mut client,
        r#"{"id":3,"subscribe":{"channel":"a","delta":"fossil"}}"#,
    );
    heard(
        &mut client,
        joined(3, &[("a", Some(ErrorCode::NotAllowed))]),
    );
    let leave = client.take_own_request().unwrap();
    assert!(matches!(leave, Request::Leave { .. }) && leave.is_free());
}

#[test]
fn what_is_not_supported_is_rejected_with_its_code() {
    let mut client = welcomed();
    let large = "x".repeat(3000);
    for (name, fields, code) in [
        ("subscribe", json!({"channel": "a", "type": 1}), 108),
        ("subscribe", json!({"channel": "a", "cursor": "c"}), 108),
        (
            "subscribe",
            json!({"channel": "a", "tf": {"key": "k", "cmp": "ex"}}),
            107,
        ),
        ("subscribe", json!({"channel": "a", "delta": "other"}), 107),
        ("subscribe", json!({"channel": "a", "data": large}), 106),
        ("subscribe", json!({"channel": "#alice"}), 105),
        ("subscribe", json!({"channel": "#bob"}), 103),
        ("unsubscribe", json!({"channel": "#alice"}), 103),
        (
            "publish",
            json!({"channel": "a", "data": 1, "type": 1, "key": "k"}),
            108,
        ),
        ("sub_refresh", json!({"channel": "a", "type": 1}), 108),
        ("sub_refresh", json!({"channel": "a", "token": "t"}), 103),
        (
            "history",
            json!({"channel": "a", "since": {"epoch": "x"}}),
            112,
        ),
        (
            "history",
            json!({"channel": "a", "since": {}, "reverse": true}),
            107,
        ),
    ] {
        let command = json!({"id": 5, name: fields}).to_string();
        assert_eq!(error_of(&mut client, &command), code, "{command}");
    }
    let send = inputs(&mut client, r#"{"send":{"data":1}}"#);
    assert!(matches!(&send[0], Input::Fatal(close) if close.code == Some(3508)));
}

#[test]
fn a_repeated_command_publishes_the_same_message() {
    let mut client = welcomed();
    let mut publish = |id| {
        let publish = json!({"id": id, "publish": {"channel": "a", "data": 1}});
        request(&mut client, publish.to_string())
            .id()
            .unwrap()
            .to_owned()
    };
    assert_eq!(publish(5), publish(5));
    assert_ne!(publish(5), publish(6));
    assert_ne!(publish(0), publish(0));
}

#[test]
fn published_data_must_be_one_json_value_within_the_limits() {
    let mut client = client_with_format(Format::ProtobufWebSocket);
    let publish = |data: &str| {
        let publish = PublishRequest {
            channel: "#bob".to_owned(),
            data: data.to_owned().into(),
            ..PublishRequest::default()
        };
        let command = Command {
            id: 5,
            publish: Some(publish),
            ..Command::default()
        };
        command.encode_length_delimited_to_vec()
    };
    let deep = "[".repeat(127) + &"]".repeat(127);
    for bad in ["", "hello", "1,\"to\":\"everyone\"", "1}", "\u{1}", &deep] {
        let inputs = inputs(&mut client, publish(bad));
        assert_eq!(rejection(&inputs[0]), ErrorCode::BadRequest, "{bad}");
    }
    let Request::Send(send) = request(&mut client, publish(" {\"a\": 1.0} ")) else {
        panic!("a valid publication is refused");
    };
    assert_eq!(
        (send.to, &*send.body),
        ((&user("bob")).into(), r#"{"a": 1.0}"#)
    );
}

#[test]
fn a_message_may_have_many_commands_until_an_invalid_one() {
    let mut client = welcomed();
    let commands = r#"{"id":1,"connect":{}} {"id":7,"ping":{}}
        {} {"id":8,"publish":{"channel":null}} {"id":9,"future":{}} {"id":10,"connect":{}} 5 x{}"#;
    let inputs = inputs(&mut client, commands);
    assert!(matches!(
        inputs[..3],
        [
            Input::Alive { ack: None },
            Input::Request(Request::Ping { .. }),
            Input::Alive { ack: None }
        ]
    ));
    assert_eq!(rejection(&inputs[3]), ErrorCode::BadRequest);
    assert_eq!(rejection(&inputs[4]), ErrorCode::Unsupported);
    assert_eq!(rejection(&inputs[5]), ErrorCode::BadRequest);
    assert!(
        matches!(&inputs[6..], [Input::Invalid(a), Input::Invalid(b)] if a.is_malformed && b.is_malformed)
    );
}

#[test]
fn a_rejected_subscription_leaves_no_state_and_a_second_one_is_rejected() {
    let mut client = welcomed();
    let first = request(
        &mut client,
        r#"{"id":2,"subscribe":{"channel":"a","token":"t"}}"#,
    );
    assert!(matches!(&first, Request::JoinWithToken { room: join, .. } if join.room == room("a")));
    let second = r#"{"id":3,"subscribe":{"channel":"a"}}"#;
    assert_eq!(error_of(&mut client, second), 105);
    assert_eq!(
        heard(&mut client, joined_with_token(2, "a"))[0]["subscribe"]["expires"],
        true
    );
    assert_eq!(error_of(&mut client, second), 105);
    let ended = heard(&mut client, room_error("a", ErrorCode::NotAllowed));
    assert_eq!(ended[0]["push"]["unsubscribe"]["code"], 2501);

    request(&mut client, r#"{"id":4,"subscribe":{"channel":"b"}}"#);
    assert_eq!(
        heard(&mut client, failed(4, ErrorCode::RateLimited, "x"))[0]["error"]["code"],
        111
    );
    for name in ["", "#bob", &"x".repeat(300)] {
        let command = json!({"id": 5, "subscribe": {"channel": name}});
        assert!(error_of(&mut client, &command.to_string()).is_number());
    }
    assert!(client.protocol.is_blank());
}

#[test]
fn a_reply_is_one_line_even_if_the_message_has_line_breaks() {
    let buffers = buffers(&mut welcomed(), message_with("", at(1, 5), "{\"n\":\r\n1}"));
    assert!(
        !frame::parts(&buffers[0])
            .1
            .iter()
            .any(|byte| b"\r\n".contains(byte))
    );
    assert_eq!(replies(&buffers)[0]["push"]["pub"]["data"], json!({"n": 1}));
}

#[test]
fn errors_have_the_codes_of_centrifugo_whatever_their_text_is() {
    let mut client = welcomed();
    let expired = "the token has expired";
    let rejection = Rejection::new(ErrorCode::NotAllowed, expired);
    let receipt = |code: ErrorCode| Reply::Receipts {
        ids: smallvec::smallvec!["6".into()],
        receipt: Receipt::from(code),
    };
    for (reply, number, temporary) in [
        (failed(6, ErrorCode::NotAllowed, expired), 103, false),
        (
            Reply::TokenExpired {
                id: "6".into(),
                rejection,
            },
            109,
            false,
        ),
        (receipt(ErrorCode::RateLimited), 111, true),
        (receipt(ErrorCode::Unreachable), 100, true),
    ] {
        request(
            &mut client,
            r#"{"id":6,"publish":{"channel":"a","data":1}}"#,
        );
        let reply = &heard(&mut client, reply)[0];
        assert_eq!(
            (&reply["id"], &reply["error"]["code"]),
            (&json!(6), &json!(number))
        );
        assert_eq!(reply["error"]["temporary"] == true, temporary);
    }
}

#[test]
fn a_client_with_an_expired_token_is_told_to_reconnect() {
    let close = Close::new(4501, "the token has expired");
    let expected = [frame::close(Some(3005), "connection expired")];
    assert_eq!(buffers(&mut welcomed(), close.clone()), expected);
    let error = Some(ErrorCode::NotAllowed);
    let rejected = buffers(&mut client(&json!({})), Close { error, ..close });
    assert_eq!(replies(&rejected[..1])[0]["error"]["code"], 109);
    assert_eq!(rejected[1..], expected);
}

#[test]
fn two_pending_subscriptions_need_different_ids() {
    let commands = r#"{"id":5,"subscribe":{"channel":"a","token":"t"}}
        {"id":5,"subscribe":{"channel":"b"}}"#;
    let inputs = inputs(&mut welcomed(), commands);
    assert!(matches!(
        inputs[0],
        Input::Request(Request::JoinWithToken { .. })
    ));
    assert_eq!(rejection(&inputs[1]), ErrorCode::BadRequest);
}

#[test]
fn a_client_subscribes_again_if_the_backend_has_not_confirmed_its_right() {
    let mut client = welcomed();
    subscribe(&mut client, "a");
    let push = &heard(&mut client, room_error("a", ErrorCode::Unreachable))[0]["push"];
    assert_eq!(push["unsubscribe"]["code"], 2500);
}

#[test]
fn after_dropped_events_a_client_subscribes_again_to_the_rooms_whose_members_it_follows() {
    let mut client = welcomed();
    subscribe(&mut client, "a");
    subscribe(&mut client, "b");
    heard(&mut client, join_of_alice(StreamKey::Room(room("b"))));
    let replies = heard(&mut client, Event::EventsDropped);
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0]["push"]["channel"], "b");
    assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2500);
}

fn join_of_alice(stream: StreamKey) -> Event {
    let entry = ClientEntry {
        user: user("alice"),
        session: SessionId(31),
        profile: Profile::default(),
    };
    Event::Clients(Shared::new(ClientChanges::one(stream, true, entry)))
}

/// Returns a client that has had a join in its inbox, in the token's room `news` and in `a`, but none in `b`.
fn follower(library: &str) -> TestClient {
    let mut client = client_named(library, &json!({"channels": ["news"]}));
    heard(&mut client, welcome());
    heard(&mut client, joined(CONNECT, &[("news", None)]));
    subscribe(&mut client, "a");
    subscribe(&mut client, "b");
    let rooms = ["news", "a"].map(|name| StreamKey::Room(room(name)));
    for stream in rooms.into_iter().chain([StreamKey::Inbox(user("alice"))]) {
        heard(&mut client, join_of_alice(stream));
    }
    client
}

/// Describes the pushes for an event: `-a` ends a subscription with the code 2500, and `+a@7` begins one at an offset.
fn resubscribed(client: &mut TestClient, event: Event) -> String {
    let pushes = heard(client, event).into_iter().map(|reply| {
        let (push, channel) = (&reply["push"], reply["push"]["channel"].as_str().unwrap());
        if push["unsubscribe"]["code"] == 2500 {
            format!("-{channel}")
        } else {
            format!("+{channel}@{}", push["subscribe"]["offset"])
        }
    });
    let mut pushes: Vec<_> = pushes.collect();
    pushes.sort();
    pushes.join(" ")
}

#[test]
fn after_dropped_events_server_side_followers_are_subscribed_again_at_their_positions() {
    assert_eq!(
        resubscribed(&mut follower(""), Event::EventsDropped),
        "+#alice@4 +news@7 -#alice -a -news"
    );
}

#[test]
fn a_gap_in_joins_and_leaves_renews_only_the_subscription_to_that_room() {
    let mut client = follower("");
    let pushes = ["a", "news", "other"].map(|name| {
        let gap = ClientChanges::gap(StreamKey::Room(room(name)));
        resubscribed(&mut client, Event::Clients(Shared::new(gap)))
    });
    assert_eq!(pushes, ["-a", "+news@7 -news", ""]);
}

#[test]
fn only_followers_subscribe_again_at_once_when_a_quiet_channel_has_a_new_owner() {
    let mut client = follower("");
    let mut pushes = |round| {
        ["a", "b", "news", ""].map(|name| {
            let event = Event::Position {
                stream: RoomName::new(name)
                    .map_or(StreamKey::Inbox(user("alice")), StreamKey::Room),
                position: at(round, 9),
                valid_ms: 4000,
            };
            resubscribed(&mut client, event)
        })
    };
    assert_eq!(pushes(1), [""; 4]);
    assert_eq!(pushes(2), ["-a", "", "+news@9 -news", "+#alice@9 -#alice"]);
    assert_eq!(pushes(2), [""; 4]);
}

#[test]
fn a_client_never_connects_again_only_for_lost_joins_and_leaves() {
    let mut client = follower(OLD_LIBRARY);
    assert_eq!(resubscribed(&mut client, Event::EventsDropped), "-a");
    for stream in [
        StreamKey::Room(room("news")),
        StreamKey::Inbox(user("alice")),
    ] {
        let gap = ClientChanges::gap(stream.clone());
        assert!(heard(&mut client, Event::Clients(Shared::new(gap))).is_empty());
        let new_owner = Event::Position {
            stream,
            position: at(2, 9),
            valid_ms: 4000,
        };
        assert!(heard(&mut client, new_owner).is_empty());
    }
}

#[test]
fn a_follower_that_has_not_asked_stays_one_when_it_subscribes_again() {
    let mut client = follower(OLD_LIBRARY);
    for _ in 0..2 {
        assert_eq!(resubscribed(&mut client, Event::EventsDropped), "-a");
        subscribe(&mut client, "a");
    }
    // An `unsubscribe` ends that.
    assert_eq!(resubscribed(&mut client, Event::EventsDropped), "-a");
    request(&mut client, r#"{"id":3,"unsubscribe":{"channel":"a"}}"#);
    subscribe(&mut client, "a");
    assert_eq!(resubscribed(&mut client, Event::EventsDropped), "");
}

/// Returns the reply to the command 3, which has renewed the token for the room `a`.
fn renewed() -> Reply {
    Reply::Renewed {
        id: "3".into(),
        room: Some(room("a")),
        expires_at: Some(NOW_MS + 60_000),
        has_other_channels: false,
    }
}

#[test]
fn the_expiry_of_a_token_belongs_only_to_its_own_subscription() {
    let code_of_loss = |client: &mut TestClient| {
        heard(client, room_error("a", ErrorCode::NotAllowed))[0]["push"]["unsubscribe"]["code"]
            .clone()
    };
    let mut client = welcomed();
    inputs(
        &mut client,
        r#"{"id":2,"subscribe":{"channel":"a","token":"t"}}
        {"id":3,"sub_refresh":{"channel":"a","token":"t"}}
        {"id":4,"unsubscribe":{"channel":"a"}}
        {"id":5,"subscribe":{"channel":"a"}}"#,
    );
    heard(&mut client, joined_with_token(2, "a"));
    heard(&mut client, renewed());
    let replies = heard(&mut client, joined(5, &[("a", None)]));
    assert_ne!(replies[0]["subscribe"]["expires"], true);
    assert_eq!(code_of_loss(&mut client), 2000);

    request(&mut client, r#"{"id":6,"subscribe":{"channel":"a"}}"#);
    heard(&mut client, joined(6, &[("a", None)]));
    request(
        &mut client,
        r#"{"id":3,"sub_refresh":{"channel":"a","token":"t"}}"#,
    );
    heard(&mut client, renewed());
    assert_eq!(code_of_loss(&mut client), 2501);
}

fn subscribed_by_backend(name: &str) -> Event {
    let terms = Arc::new(Subscription {
        room: room(name),
        since: None,
        expires_at: None,
        data: None,
        presence: JoinPresence::default(),
        is_recoverable: true,
        is_positioned: true,
    });
    let start = (at(1, 7), None);
    Event::Subscribed(Box::new(Subscribed {
        terms,
        start,
        is_conversation: false,
    }))
}

#[test]
fn a_client_never_connects_again_for_the_position_of_a_subscription_by_a_backend() {
    let mut client = welcomed_as(OLD_LIBRARY);
    heard(&mut client, subscribed_by_backend("a"));
    let later = Event::Position {
        stream: StreamKey::Room(room("a")),
        position: at(1, 9),
        valid_ms: 0,
    };
    assert!(heard(&mut client, later).is_empty());
    let replies = heard(&mut client, message("a", 2, 10));
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0]["push"]["pub"]["offset"], 10);
}

/// Returns a client whose command 2 waits for the room `a`, to which a backend has subscribed it meanwhile.
fn subscribed_twice() -> TestClient {
    subscribed_twice_with(&json!({"channel": "a"}))
}

/// Like [`subscribed_twice`], with these fields in the command.
fn subscribed_twice_with(fields: &Value) -> TestClient {
    let mut client = welcomed();
    request(
        &mut client,
        json!({"id": 2, "subscribe": fields}).to_string(),
    );
    assert!(heard(&mut client, subscribed_by_backend("a")).is_empty());
    assert!(heard(&mut client, message("a", 1, 8)).is_empty());
    client
}

#[test]
fn a_subscription_by_a_backend_begins_when_that_of_the_client_is_rejected() {
    let rejection = || joined(2, &[("a", Some(ErrorCode::NotAllowed))]);
    let mut client = subscribed_twice();
    let replies = heard(&mut client, rejection());
    assert_eq!(replies[0]["error"]["code"], 103);
    assert_eq!(replies[1]["push"]["subscribe"]["offset"], 7);
    assert_eq!(replies[2]["push"]["pub"]["offset"], 8);
    assert!(client.take_own_request().is_none(), "it stays in the room");

    let mut client = subscribed_twice();
    let (room, user) = (room("a"), user("alice"));
    heard(&mut client, Event::Unsubscribed { room, user });
    assert_eq!(heard(&mut client, rejection()).len(), 1);
}

#[test]
fn the_messages_for_a_deferred_subscription_come_once_when_that_of_the_client_succeeds() {
    // Each case has the outcome of the join, and the offsets in the answer and in the pushes after it.
    for (is_recovering, start, in_reply, answered, pushed) in [
        (false, (at(1, 8), None), None, 7, &[8][..]),
        (false, (at(1, 8), Some(true)), Some(9), 7, &[8, 9]),
        (true, (at(1, 8), Some(false)), None, 7, &[8]),
        (true, (at(1, 7), Some(true)), Some(8), 7, &[]),
    ] {
        let mut fields = from_offset(7);
        fields["recover"] = is_recovering.into();
        let mut client = subscribed_twice_with(&fields);
        let mut reply = joined(2, &[("a", None)]);
        if let Reply::JoinedAll { rooms, missed, .. } = &mut reply {
            rooms[0].outcome = Ok(start);
            if let Some(Outgoing::Stored(stored)) = in_reply.map(|offset| message("a", 1, offset)) {
                missed.clone_from(&stored.messages);
            }
        }
        let replies = heard(&mut client, reply);
        let result = &replies[0]["subscribe"];
        assert_eq!(result["offset"], answered);
        assert_eq!(result["publications"][0].is_object(), pushed.is_empty());
        let offsets = replies[1..]
            .iter()
            .map(|reply| reply["push"]["pub"]["offset"].as_u64().unwrap());
        assert_eq!(offsets.collect::<Vec<_>>(), pushed);
        assert_eq!(heard(&mut client, message("a", 1, 10)).len(), 1);
        heard(&mut client, room_error("a", ErrorCode::NotAllowed));
        assert!(client.protocol.is_blank());
    }
}

#[test]
fn a_client_connects_again_if_its_join_times_out_while_a_subscription_is_deferred() {
    let (mut client, mut out) = (subscribed_twice(), VecDeque::new());
    let late = joined(2, &[("a", Some(ErrorCode::Unreachable))]);
    assert!(client.encode(late, &mut out).is_err());
    let replies = replies(out.make_contiguous());
    assert_eq!(replies[1]["push"]["disconnect"]["code"], 3010);
    assert!(client.protocol.is_blank());
}

#[test]
fn the_messages_for_a_deferred_subscription_are_bounded() {
    let (mut client, mut out) = (subscribed_twice(), VecDeque::new());
    let mut messages = (9..100_000).map(|offset| message("a", 1, offset));
    assert!(messages.any(|message| client.encode(message, &mut out).is_err()));
    assert_eq!(
        replies(out.make_contiguous())[0]["push"]["disconnect"]["code"],
        3010
    );
    // Nothing is held any more, so the refusal of the client's own subscription begins no other.
    heard(&mut client, failed(2, ErrorCode::NotAllowed, "x"));
    assert!(client.protocol.is_blank());
}

fn new_conversation(name: &str) -> Event {
    let Event::Subscribed(mut subscribed) = subscribed_by_backend(name) else {
        unreachable!()
    };
    subscribed.is_conversation = true;
    Event::Subscribed(subscribed)
}

fn conversations(names: impl IntoIterator<Item = String>) -> Vec<JoinRoom> {
    let entry = |name: String| JoinRoom::conversation(room(&name), None);
    names.into_iter().map(entry).collect()
}

#[test]
fn conversations_are_joined_with_the_channels_of_the_token_and_each_only_once() {
    let mut client = client(&json!({"channels": ["both"]}));
    client
        .protocol
        .add_conversations(conversations(["both", "chat"].map(String::from)));
    let Some(Request::JoinClaimed(join)) = client.take_own_request() else {
        panic!("no join");
    };
    let rooms = join
        .rooms
        .iter()
        .map(|join| (join.room.as_str(), join.is_conversation));
    assert_eq!(rooms.collect::<Vec<_>>(), [("both", false), ("chat", true)]);
    assert!(!client.protocol.has_own_request() && heard(&mut client, welcome()).is_empty());
}

#[test]
fn only_as_many_conversations_are_recoverable_as_the_next_connect_command_can_name() {
    let mut config = config();
    config.limits.header_bytes_max = 600;
    let mut client = TestClient::new(Format::EventStream, &json!({}), &json!({}), &config);
    client
        .protocol
        .add_conversations(conversations(["a", "b", "c"].map(String::from)));
    heard(&mut client, welcome());
    let replies = heard(
        &mut client,
        joined(CONNECT, &[("a", None), ("b", None), ("c", None)]),
    );
    let is_recoverable = |name: &str| replies[0]["connect"]["subs"][name]["recoverable"] == true;
    assert_eq!(["a", "b", "c"].map(is_recoverable), [true, true, false]);
    let added = |client: &mut TestClient, name| {
        heard(client, new_conversation(name))[0]["push"]["subscribe"]["recoverable"] == true
    };
    assert!(!added(&mut client, "d"));
    heard(&mut client, room_error("a", ErrorCode::NotAllowed));
    assert!(added(&mut client, "e"));
    let moved = heard(&mut client, message("c", 2, 9));
    let subscribe = &moved[1]["push"]["subscribe"];
    assert!(subscribe["epoch"] == epoch(2) && subscribe["recoverable"].is_null());
}

#[test]
fn the_nodes_own_methods_are_requests_and_all_others_are_calls() {
    let mut client = welcomed();
    let rpc = |method: &str, data: Value| {
        json!({"id": 5, "rpc": {"method": method, "data": data}}).to_string()
    };
    let rooms = request(&mut client, rpc("ringpost.rooms", json!({"limit": 3})));
    let is_page = |selection| matches!(selection, ringpost_protocol::client::conversation::RoomSelection::Page(query) if query.limit == 3);
    let Request::Rooms { selection, .. } = rooms else {
        panic!("{rooms:?}")
    };
    assert!(is_page(selection));
    let read = json!({"room": "a", "epoch": epoch(1), "offset": 8});
    let read = request(&mut client, rpc("ringpost.read", read));
    assert!(matches!(read, Request::Read { position, .. } if position == Some(at(1, 8))));
    let wrong = inputs(&mut client, rpc("ringpost.read", json!(1)));
    assert_eq!(rejection(&wrong[0]), ErrorCode::BadRequest);
    assert!(matches!(
        request(&mut client, rpc("rooms", json!(1))),
        Request::Call(_)
    ));
}

#[test]
fn the_first_command_may_have_no_method_besides_connect() {
    let first = |command: Value| only_connect(serde_json::from_str(&command.to_string()).unwrap());
    assert_eq!(first(json!({"id": 7, "connect": {}})).unwrap().0, 7);
    assert!(first(json!({"id": 7})).is_none());
    for method in ["rpc", "publish", "subscribe", "refresh", "ping", "send"] {
        assert!(
            first(json!({"id": 7, "connect": {}, method: {}})).is_none(),
            "{method}"
        );
    }
}

#[test]
fn a_session_gets_no_more_positions_than_its_user_can_have_conversations() {
    let at = json!({"recover": true, "epoch": epoch(1), "offset": 1});
    let connect = json!({"subs": {"a": at, "b": at, "c": at}}).to_string();
    let connect = serde_json::from_str(&connect).unwrap();
    let count = |user, max| conversation_positions(&connect, &user, &[], max).len();
    assert_eq!([5, 2].map(|max| count(user("alice"), max)), [3, 2]);
    assert_eq!(count(UserId::anonymous(1, 2), 5), 0);
}

#[test]
fn a_conversation_that_the_client_has_named_in_vain_ends_before_it_begins() {
    for (name, expected) in [("go", [2, 1, 1]), ("js", [1, 1, 1])] {
        let connect = json!({"name": name, "subs": {"late": from_offset(1), "a": from_offset(1)}});
        let mut client = TestClient::new(Format::JsonWebSocket, &json!({}), &connect, &config());
        client
            .protocol
            .add_conversations(conversations(["a".into()]));
        heard(&mut client, welcome());
        heard(&mut client, joined(CONNECT, &[("a", None)]));
        end_pause(&mut client);
        heard(&mut client, room_error("a", ErrorCode::NotAllowed));
        let pushes = ["late", "a", "new"].map(|name| heard(&mut client, new_conversation(name)));
        assert_eq!(pushes.each_ref().map(Vec::len), expected);
        assert_eq!(
            pushes[0][0]["push"]["unsubscribe"]["code"] == 2500,
            name == "go"
        );
    }
}

/// Returns a client with the conversation `a` at the offset 8, whose command 2 takes that over.
fn taking_over(fields: &Value) -> (TestClient, Option<Resume>) {
    let mut client = welcomed();
    heard(&mut client, new_conversation("a"));
    heard(&mut client, message("a", 1, 8));
    let command = json!({"id": 2, "subscribe": fields}).to_string();
    let Request::Join(join) = request(&mut client, command) else {
        panic!("no join");
    };
    assert!(heard(&mut client, message("a", 1, 9)).is_empty());
    (client, join.rooms[0].since)
}

/// Returns the reply to a join of the room `a` that recovers after `offset`, with the messages up to 9.
fn recovered(id: u32, offset: u64) -> Reply {
    let mut reply = joined(id, &[("a", None)]);
    if let Reply::JoinedAll { rooms, missed, .. } = &mut reply {
        rooms[0].outcome = Ok((at(1, offset), Some(true)));
        for offset in offset + 1..=9 {
            if let Outgoing::Stored(stored) = message("a", 1, offset) {
                missed.extend(stored.messages.iter().cloned());
            }
        }
    }
    reply
}

fn from_offset(offset: u64) -> Value {
    json!({"channel": "a", "recover": true, "epoch": epoch(1), "offset": offset})
}

#[test]
fn a_subscription_takes_over_a_conversation_from_its_own_position_or_else_from_that_of_the_conversation()
 {
    let (mut client, since) = taking_over(&from_offset(7));
    assert_eq!(since, Some(Resume::After(at(1, 7))));
    let replies = heard(&mut client, recovered(2, 7));
    let result = &replies[0]["subscribe"];
    assert!(replies.len() == 1 && result["recovered"] == true);
    assert_eq!(result["publications"].as_array().unwrap().len(), 2);
    let again = r#"{"id":3,"subscribe":{"channel":"a"}}"#;
    assert_eq!(error_of(&mut client, again), 105);

    let (mut client, since) = taking_over(&json!({"channel": "a"}));
    assert_eq!(since, Some(Resume::After(at(1, 8))));
    let replies = heard(&mut client, recovered(2, 8));
    let result = &replies[0]["subscribe"];
    assert!(result["offset"] == 8 && result["recovered"].is_null());
    assert!(replies.len() == 2 && replies[1]["push"]["pub"]["offset"] == 9);
}

#[test]
fn a_conversation_goes_on_if_its_takeover_is_rejected() {
    let rejected = || failed(2, ErrorCode::NotAllowed, "x");
    let (mut client, _) = taking_over(&from_offset(7));
    let replies = heard(&mut client, rejected());
    assert!(replies.len() == 2 && replies[1]["push"]["pub"]["offset"] == 9);
    assert!(client.take_own_request().is_none(), "it stays in the room");

    let (mut client, _) = taking_over(&from_offset(7));
    let (room, user) = (room("a"), user("alice"));
    assert!(heard(&mut client, Event::Unsubscribed { room, user }).is_empty());
    assert_eq!(
        heard(&mut client, rejected())[2]["push"]["unsubscribe"]["code"],
        2000
    );
}

#[test]
fn a_takeover_needs_a_new_connection_only_if_it_is_rejected_after_too_many_messages() {
    let rejected = failed(2, ErrorCode::NotAllowed, "x");
    for (reply, goes_on) in [(recovered(2, 7), true), (rejected, false)] {
        let (mut client, _) = taking_over(&from_offset(7));
        for offset in 10..10_000 {
            assert!(heard(&mut client, message("a", 1, offset)).is_empty());
        }
        let result = client.encode(reply, &mut VecDeque::new());
        assert_eq!(result.is_ok(), goes_on);
    }
}

/// Lets the time of the pause after `connect` run out, and returns what the client gets then.
fn end_pause(client: &mut TestClient) -> Vec<Value> {
    assert!(client.reach_deadline());
    heard(client, Outgoing::Ping)
}

/// Returns a library that has just got the conversation `a`, in which it has missed the messages 8 and 9.
fn paused() -> TestClient {
    let mut client = client_named("js", &json!({}));
    client
        .protocol
        .add_conversations(conversations(["a".into()]));
    heard(&mut client, welcome());
    assert!(client.protocol.delays_requests());
    let replies = heard(&mut client, recovered(CONNECT, 7));
    assert!(!client.protocol.delays_requests());
    assert!(replies[0]["connect"]["subs"]["a"]["publications"].is_null());
    assert_eq!(replies[1..], [json!({})]);
    client
}

#[test]
fn a_library_gets_no_message_of_a_conversation_before_it_could_take_that_over() {
    let resume = |client: &mut TestClient| {
        pong(client);
        assert!(client.protocol.on_deadline(SystemClock.now()));
        heard(client, Outgoing::Ping)
    };
    let replies = resume(&mut paused());
    let offsets = replies
        .iter()
        .map(|reply| reply["push"]["pub"]["offset"].as_u64());
    assert_eq!(offsets.collect::<Vec<_>>(), [Some(8), Some(9), None]);

    let mut client = paused();
    request(
        &mut client,
        json!({"id": 2, "subscribe": from_offset(8)}).to_string(),
    );
    assert!(heard(&mut client, recovered(2, 8)).is_empty());
    let replies = resume(&mut client);
    assert_eq!(replies[0]["subscribe"]["publications"][0]["offset"], 9);
    let subscribe = json!({"epoch": epoch(1), "offset": 9, "positioned": true});
    let no_recovery = json!({"push": {"channel": "a", "subscribe": subscribe}});
    assert_eq!(replies[1..], [no_recovery, json!({})]);
}

#[test]
fn the_pause_after_connect_is_bounded_in_time_and_bytes() {
    let mut client = paused();
    assert_eq!(end_pause(&mut client).len(), 3);
    let mut client = paused();
    assert!((10..100_000).any(|offset| !buffers(&mut client, message("a", 1, offset)).is_empty()));
}

#[test]
fn the_removal_of_a_member_whose_subscription_has_outlasted_its_expiry_ends_no_connection() {
    let (mut client, room) = (paused(), RoomName::new("a").unwrap());
    end_pause(&mut client);
    request(
        &mut client,
        r#"{"id":3,"sub_refresh":{"channel":"a","token":"t"}}"#,
    );
    heard(&mut client, renewed());
    assert!(heard(&mut client, Event::KeptAsMember(room.clone())).is_empty());
    let rejection = ErrorCode::NotAllowed.into();
    let replies = heard(&mut client, Event::RoomError { room, rejection });
    assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2000);
}

#[test]
fn commands_with_the_same_id_get_their_own_replies_in_any_order() {
    let mut client = welcomed();
    let commands =
        r#"{"id":5,"presence":{"channel":"a"}} {"id":5,"presence_stats":{"channel":"a"}}"#;
    inputs(&mut client, commands);
    // The second command is answered first.
    client.request_ids.get_mut(&5).unwrap().swap(0, 1);
    for field in ["presence_stats", "presence"] {
        let (id, clients) = ("5".into(), Clients::default());
        let reply = &heard(&mut client, Reply::Clients { id, clients })[0];
        assert!(reply["id"] == 5 && reply[field].is_object(), "{reply}");
    }
    assert!(client.protocol.is_blank());
}

#[test]
fn each_repeat_of_a_publish_gets_a_reply() {
    let mut client = welcomed();
    for id in [5, 5, 6, 5] {
        let publish = json!({"id": id, "publish": {"channel": "a", "data": 1}});
        request(&mut client, publish.to_string());
    }
    let mut answered = |ids: &[&str]| {
        let ids = ids.iter().map(|id| (*id).into()).collect();
        let receipt = Receipt::Sent;
        heard(&mut client, Reply::Receipts { ids, receipt })
    };
    let published = |id| json!({"id": id, "publish": {}});
    assert_eq!(answered(&["5", "5", "6"]), [5, 5, 6].map(published));
    assert_eq!(answered(&["5"]), [published(5)]);
    assert!(client.protocol.is_blank());
}

#[test]
fn the_id_of_a_published_message_keeps_its_form() {
    let publish = request(
        &mut welcomed(),
        r#"{"id":57,"publish":{"channel":"a","data":1}}"#,
    );
    let random = publish.id().unwrap().strip_prefix("m57.").unwrap();
    assert_eq!(random.len(), 11);
}

#[test]
fn a_late_reply_to_an_abandoned_subscribe_does_not_settle_the_next_one() {
    let mut client = welcomed();
    let commands = r#"{"id":2,"subscribe":{"channel":"a"}} {"id":3,"unsubscribe":{"channel":"a"}}
        {"id":2,"subscribe":{"channel":"a"}}"#;
    inputs(&mut client, commands);
    heard(&mut client, joined(2, &[("a", Some(ErrorCode::Unknown))]));
    heard(&mut client, joined(2, &[("a", None)]));
    assert!(client.take_own_request().is_none(), "it stays in the room");
    assert_eq!(heard(&mut client, message("a", 1, 8)).len(), 1);
}

#[test]
fn a_newer_position_outlasts_a_subscription_by_a_backend_in_between() {
    let mut client = welcomed();
    subscribe(&mut client, "a");
    heard(&mut client, message("a", 1, 8));
    assert_eq!(resubscribed(&mut client, quiet("a", 30, NOW_MS)), "-a");
    heard(&mut client, subscribed_by_backend("a"));
    heard(&mut client, room_error("a", ErrorCode::NotAllowed));
    let again = json!({"id": 3, "subscribe": from_offset(8)}).to_string();
    let Request::Join(join) = request(&mut client, again) else {
        panic!("the subscription is refused");
    };
    assert_eq!(join.rooms[0].since, Some(Resume::After(at(1, 30))));
}

#[test]
fn an_idle_client_stays_small() {
    // A whole idle connection should take about 3 KiB.
    assert!(size_of::<Client>() <= 512, "{}", size_of::<Client>());
}
