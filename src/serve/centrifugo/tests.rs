//! Tests for the translation between Centrifugo's client protocol and Ringpost sessions.
//!
//! There is no network and no real session: each test plays both sides of a [`Client`].
//! [`request`] and [`inputs`] feed it commands from the SDK. [`deliver`] feeds it a
//! reply or event from the session, and returns the JSON that the SDK would receive. A Centrifugo
//! *channel* is a room, or a user's inbox if its name is `#user`. A ping and a pong are both the
//! empty object `{}`, and a pong acknowledges the inbox messages sent before its ping.
//!
//! The assertions use Centrifugo's numeric codes. The most common are:
//!
//! - Errors: 100 internal, 103 permission denied, 105 already subscribed, 106 limit exceeded, 107
//!   bad request, 108 not available, 109 token expired, 111 too many requests, and 112
//!   unrecoverable position.
//! - Unsubscribe pushes: 2000 ends the subscription, and 2500 makes the SDK resubscribe.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use ringpost_base::id::NodeId;
use ringpost_chat::{EpochId, Position, Resume};
use ringpost_common::config::Config;
use ringpost_common::error::{CloseCode, ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_engine::clock::NodeClock;
use ringpost_messaging::auth::login::{LoginHeaders, OptionError, Principal, SessionClaims};
use ringpost_net::runtime::clock::{Clock, SystemClock};
use ringpost_protocol::api::sessions::Subscription;
use ringpost_protocol::client::centrifugo::proto::{self, Command, ConnectRequest, PublishRequest};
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

/// Returns the position at `offset` in epoch number `round + 1`.
fn at(round: u32, offset: u64) -> Position {
    let epoch = EpochId::numbered(round + 1);
    Position { epoch, offset }
}

/// Returns the epoch of `at(round, _)` as it appears on the wire.
fn epoch(round: u32) -> String {
    at(round, 0).epoch.to_string()
}

fn alice(claims: &Value) -> Principal {
    Principal {
        is_from_backend: false,
        user: user("alice"),
        expires_at: None,
        claims: Some(Arc::new(SessionClaims::new(claims.as_object().unwrap()))),
    }
}

/// The ID of every `connect` command in these tests.
const CONNECT: u32 = 1;
/// The name of an SDK that does not handle the `subscribe` push.
const OLD_SDK: &str = "python";

/// A [`Client`] together with a fake session.
///
/// Tests refer to commands by their client-assigned IDs. This wrapper replaces those with the
/// matching request IDs in the session's replies.
struct TestClient {
    protocol: Client,
    format: Format,
    /// Outstanding request IDs, keyed by command ID.
    request_ids: HashMap<u32, VecDeque<String>>,
}

impl TestClient {
    /// Creates a client for alice from the given token `claims` and `connect` fields.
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

    /// Removes and returns the oldest outstanding request ID for a command.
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

    /// Advances to the client's deadline, and returns whether it requests a ping.
    fn reach_deadline(&mut self) -> bool {
        let deadline = self.protocol.deadline().unwrap();
        self.protocol.on_deadline(deadline)
    }
}

fn config() -> Config {
    Config::new(NodeId::new("n1").unwrap())
}

/// Creates a client for alice that uses the SDK `name` and a token with `claims`.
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

/// Returns the session's first event. The inbox starts at `at(1, 4)`, so its next offset is 5.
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

fn connected_client() -> TestClient {
    connected_client_named("")
}

/// Returns a connected client that uses the SDK `name`.
fn connected_client_named(name: &str) -> TestClient {
    let mut client = client_named(name, &json!({}));
    let connect = &deliver(&mut client, welcome())[0]["connect"];
    assert_eq!(connect["client"], SessionId(31).to_string());
    assert_eq!(
        (&connect["ttl"], &connect["ping"]),
        (&json!(50), &json!(28))
    );
    client
}

/// Encodes `outgoing`, and returns the raw buffers sent to the client.
fn deliver_raw(client: &mut TestClient, outgoing: impl Into<Outgoing>) -> Vec<Bytes> {
    let mut out = VecDeque::new();
    client.encode(outgoing, &mut out).unwrap();
    out.into()
}

/// Parses the JSON in WebSocket frames or server-sent events.
fn parse_replies(buffers: &[Bytes]) -> Vec<Value> {
    let mut texts = Vec::new();
    for buffer in buffers {
        if buffer.starts_with(b"data: ") {
            let lines = buffer.split(|byte| *byte == b'\n');
            texts.extend(lines.filter_map(|line| line.strip_prefix(b"data: ")));
        } else {
            texts.extend(frame::split(buffer).map(|frame| frame::parts(frame).1));
        }
    }
    let parse = |text| serde_json::from_slice(text).unwrap();
    texts.into_iter().map(parse).collect()
}

/// Encodes `outgoing`, and returns the replies that the client receives.
fn deliver(client: &mut TestClient, outgoing: impl Into<Outgoing>) -> Vec<Value> {
    parse_replies(&deliver_raw(client, outgoing))
}

/// Decodes all commands in one message into session inputs.
fn inputs(client: &mut TestClient, commands: impl AsRef<[u8]>) -> Vec<Input<'static>> {
    let limits = RequestLimits {
        presence_users_max: 10,
        rooms_max: 10,
    };
    let first = RawMessage::Binary(Bytes::copy_from_slice(commands.as_ref()));
    let mut next = Some(first);
    let mut inputs = Vec::new();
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

/// Decodes a message that must contain exactly one valid request.
fn request(client: &mut TestClient, command: impl AsRef<[u8]>) -> Request<'static> {
    match <[_; 1]>::try_from(inputs(client, command)) {
        Ok([Input::Request(request)]) => request,
        other => panic!("{other:?}"),
    }
}

/// Returns the error code with which the session would reject an invalid command.
fn rejection(input: &Input<'_>) -> ErrorCode {
    match input {
        Input::Invalid(invalid) if invalid.id.is_some() => invalid.rejection.code,
        other => panic!("{other:?}"),
    }
}

/// Sends an invalid command, rejects it as the session would, and returns the error code that the
/// client receives.
fn error_code(client: &mut TestClient, command: &str) -> Value {
    let Input::Invalid(invalid) = inputs(client, command).remove(0) else {
        panic!("{command} was accepted");
    };
    let command_id = serde_json::from_str::<Value>(command).unwrap()["id"].take();
    let id = command_id.to_string().into();
    let rejection = invalid.rejection;
    let mut reply = deliver(client, Reply::Failed { id, rejection }).remove(0);
    assert_eq!(reply["id"], command_id);
    reply["error"]["code"].take()
}

/// Sends a pong, and returns the offset that it acknowledges.
fn send_pong(client: &mut TestClient) -> Option<u64> {
    match inputs(client, "{}")[..] {
        [Input::Alive { ack }] => ack.map(|at| at.offset),
        ref other => panic!("{other:?}"),
    }
}

/// Returns the session's reply to join command `id`. Each room either fails with the given error or
/// is joined at `at(1, 7)`.
fn join_reply(id: u32, rooms: &[(&str, Option<ErrorCode>)]) -> Reply {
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

/// Returns the reply to a join that used an expiring token.
fn joined_with_token(id: u32, name: &str) -> Reply {
    let room = room(name);
    let outcome = Ok((at(1, 7), None));
    Reply::JoinedAll {
        id: id.to_string().into(),
        rooms: vec![JoinedRoom { room, outcome }],
        expires_at: Some(NOW_MS + 60_000),
        token_data: None,
        missed: Vec::new(),
    }
}

/// Returns the session's rejection of command `id`.
fn failure_reply(id: u32, code: ErrorCode, message: &'static str) -> Reply {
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

/// Subscribes to the room `name` and completes the join at `at(1, 7)`, so its next offset is 8.
fn subscribe(client: &mut TestClient, name: &str) {
    request(
        client,
        json!({"id": 2, "subscribe": {"channel": name}}).to_string(),
    );
    let result = &deliver(client, join_reply(2, &[(name, None)]))[0]["subscribe"];
    assert_eq!(
        (&result["epoch"], &result["offset"]),
        (&json!(epoch(1)), &json!(7))
    );
}

/// Returns a stored message in the room `name`, or in alice's inbox if `name` is empty.
fn message_with(name: &str, position: Position, body: &str) -> Outgoing {
    let stream = RoomName::new(name).map_or(StreamKey::Inbox(user("alice")), StreamKey::Room);
    let message = ringpost_chat::Message::new(&user("bob"), "m", body, 5, false);
    Outgoing::Stored(Shared::new(StoredMessages::one(&stream, position, message)))
}

/// Returns a message at `at(round, offset)` in the room `name`, or in the inbox if `name` is empty.
fn message(name: &str, round: u32, offset: u64) -> Outgoing {
    message_with(name, at(round, offset), r#"{"n": 1.0}"#)
}

#[test]
fn publication_includes_the_message_metadata() {
    let publication_for = |meta| {
        let message = ringpost_chat::Message::joined("bob", "m", meta, "[1,\n2]", 0, false);
        let messages = StoredMessages::one(&(&user("alice")).into(), at(1, 5), message);
        let replies = deliver(
            &mut connected_client(),
            Outgoing::Stored(Shared::new(messages)),
        );
        let mut publication = replies[0]["push"]["pub"].as_object().unwrap().clone();
        assert_eq!(publication.remove("data"), Some(json!([1, 2])));
        publication.remove("offset");
        Value::Object(publication)
    };
    let client_meta = ringpost_chat::Meta {
        session: Some(SessionId(31)),
        session_info: r#"{"name":"Bob"}"#,
        room_info: "7",
        ..ringpost_chat::Meta::default()
    };
    let client = SessionId(31).to_string();
    let info =
        json!({"user": "bob", "client": client, "conn_info": {"name": "Bob"}, "chan_info": 7});
    assert_eq!(
        publication_for(client_meta),
        json!({"info": info, "tags": {"id": "m"}})
    );
    let backend_meta = |tags| ringpost_chat::Meta {
        tags,
        is_unsigned: true,
        ..ringpost_chat::Meta::default()
    };
    assert_eq!(publication_for(backend_meta("")), json!({}));
    assert_eq!(
        publication_for(backend_meta(r#"{"a":"b"}"#)),
        json!({"tags": {"a": "b"}})
    );
}

#[test]
fn shared_message_is_encoded_once_per_format() {
    let message = message("a", 1, 8);
    let formats = [
        Format::JsonWebSocket,
        Format::EventStream,
        Format::ProtobufStream,
    ];
    // Two clients per format receive the same message. Equal pointers prove that they share a
    // buffer.
    let [first, second] = [(); 2].map(|()| {
        formats.map(|format| {
            let mut client = client_with_format(format);
            deliver_raw(&mut client, welcome());
            deliver_raw(&mut client, subscribed_by_backend("a"));
            deliver_raw(&mut client, message.clone()).remove(0)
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
fn epoch_change_resubscribes_from_the_last_position() {
    let mut client = connected_client();
    subscribe(&mut client, "a");
    let push = &deliver(&mut client, message("a", 1, 8))[0]["push"];
    assert_eq!(
        (&push["channel"], &push["pub"]["offset"]),
        (&json!("a"), &json!(8))
    );
    // A message from a new epoch is not delivered. The client is told to resubscribe instead.
    let push = &deliver(&mut client, message("a", 2, 9))[0]["push"];
    assert_eq!(push["unsubscribe"]["code"], 2500);
    // Later messages are withheld until the client resubscribes.
    assert!(deliver(&mut client, message("a", 2, 10)).is_empty());
    let again = json!({"id": 3, "subscribe": {"channel": "a", "recover": true, "epoch": epoch(1), "offset": 8}});
    let request = request(&mut client, again.to_string());
    let since = Some(Resume::After(at(1, 8)));
    assert!(
        matches!(&request, Request::Join(join) if join.rooms[0].since == since),
        "{request:?}"
    );
}

#[test]
fn epoch_change_repositions_server_side_subscriptions() {
    let mut client = client(&json!({"channels": ["news", "#alice"]}));
    let first = client.take_own_request();
    assert!(matches!(&first, Some(Request::JoinClaimed(join)) if join.rooms.len() == 1));
    // The `connect` reply and all messages are held until the rooms are joined.
    assert!(deliver(&mut client, welcome()).is_empty());
    assert!(deliver(&mut client, message("", 1, 5)).is_empty() && client.protocol.holds_back());
    let replies = deliver(
        &mut client,
        join_reply(
            CONNECT,
            &[("news", None), ("shut", Some(ErrorCode::NotAllowed))],
        ),
    );
    let subs = replies[0]["connect"]["subs"].as_object().unwrap();
    assert_eq!(subs.keys().collect::<Vec<_>>(), ["#alice", "news"]);
    assert_eq!(replies[1]["push"]["pub"]["offset"], 5);
    assert!(!client.protocol.holds_back());
    // After an epoch change, the server unsubscribes the client, subscribes it again just before
    // the new message (offset 8), and then delivers the message.
    for (name, channel) in [("news", "news"), ("", "#alice")] {
        let replies = deliver(&mut client, message(name, 2, 9));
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
fn invalid_token_channels_are_never_silently_ignored() {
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
        join_reply(CONNECT, &[("a", Some(code))]),
        failure_reply(CONNECT, code, "x"),
    ] {
        let mut client = client(&json!({"channels": ["a"]}));
        deliver(&mut client, welcome());
        let mut out = VecDeque::new();
        let abort = client.encode(reply, &mut out).unwrap_err();
        assert_eq!(abort.code, CloseCode::TryLater);
        let failed = json!({"id": 1, "error": {"code": 100, "message": "x", "temporary": true}});
        assert_eq!(parse_replies(out.make_contiguous()), [failed]);
        for outgoing in [message("", 1, 5), Outgoing::Ping] {
            let mut out = VecDeque::new();
            assert!(client.encode(outgoing, &mut out).is_err() && out.is_empty());
        }
    }
}

/// Counts the pings in `replies`.
fn count_pings(replies: &[Value]) -> usize {
    replies.iter().filter(|reply| **reply == json!({})).count()
}

#[test]
fn inbox_messages_are_acknowledged_within_a_second() {
    let mut client = connected_client();
    assert_eq!(client.protocol.deadline(), None);
    assert_eq!(count_pings(&deliver(&mut client, message("", 1, 5))), 1);
    // The first pong acknowledges offset 5. The second has no matching ping.
    assert_eq!(
        (send_pong(&mut client), send_pong(&mut client)),
        (Some(5), None)
    );
    // The next ping waits until the interval has elapsed.
    assert_eq!(count_pings(&deliver(&mut client, message("", 1, 6))), 0);
    assert!(client.reach_deadline());
    assert_eq!(
        deliver_raw(&mut client, Outgoing::Ping),
        [frame::text(b"{}")]
    );
    // No ping is sent while one is outstanding, but the message is still acknowledged later.
    deliver(&mut client, message("", 1, 7));
    assert!(!client.reach_deadline());
    assert_eq!(send_pong(&mut client), Some(6));
    assert!(client.reach_deadline());
    deliver(&mut client, Outgoing::Ping);
    assert_eq!(send_pong(&mut client), Some(7));
    // A burst of messages triggers a ping early.
    let replies = (8..108).flat_map(|offset| deliver(&mut client, message("", 1, offset)));
    assert_eq!(count_pings(&replies.collect::<Vec<_>>()), 1);
}

#[test]
fn idle_client_has_no_deadline() {
    let mut client = connected_client();
    deliver(&mut client, message("", 1, 5));
    assert!(!client.reach_deadline());
    assert_eq!(client.protocol.deadline(), None);
}

#[test]
fn late_pong_does_not_acknowledge_newer_messages() {
    let mut client = connected_client();
    deliver(&mut client, message("", 1, 5));
    deliver(&mut client, Outgoing::Ping);
    assert_eq!(send_pong(&mut client), Some(5));
    deliver(&mut client, message("", 1, 6));
    deliver(&mut client, Outgoing::Ping);
    // This pong is for the second ping, which was sent before the message.
    assert_eq!(send_pong(&mut client), None);
    assert_eq!(send_pong(&mut client), Some(6));
}

/// Returns a position event for a channel that has been quiet up to `offset`. An empty `name` means
/// alice's inbox.
fn quiet_position(name: &str, offset: u64, valid_ms: u64) -> Event {
    Event::Position {
        stream: RoomName::new(name).map_or(StreamKey::Inbox(user("alice")), StreamKey::Room),
        position: at(1, offset),
        valid_ms,
    }
}

#[test]
fn only_an_old_position_in_a_quiet_channel_is_replaced() {
    let mut client = connected_client();
    subscribe(&mut client, "a");
    for name in ["a", ""] {
        assert!(deliver(&mut client, quiet_position(name, 20, 4000)).is_empty());
        // The message's age is about `NOW_MS`.
        deliver(&mut client, message(name, 1, 21));
        assert!(deliver(&mut client, quiet_position(name, 21, NOW_MS)).is_empty());
        assert!(deliver(&mut client, quiet_position(name, 30, 5 * NOW_MS)).is_empty());
    }
    let replies = deliver(&mut client, quiet_position("", 30, NOW_MS));
    assert_eq!(replies[1]["push"]["subscribe"]["offset"], 30);
    let replies = deliver(&mut client, quiet_position("a", 30, NOW_MS));
    assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2500);
    let again = json!({"id": 3, "subscribe": {"channel": "a", "recover": true, "epoch": epoch(1), "offset": 21}});
    let Request::Join(join) = request(&mut client, again.to_string()) else {
        panic!("the subscription was rejected");
    };
    assert_eq!(join.rooms[0].since, Some(Resume::After(at(1, 30))));
}

#[test]
fn required_recovery_fails_after_a_gap_and_leaves_the_room() {
    let mut client = connected_client();
    let command = r#"{"id":2,"subscribe":{"channel":"a","recover":true,"epoch":"x","flag":3}}"#;
    request(&mut client, command);
    let mut reply = join_reply(2, &[("a", None)]);
    if let Reply::JoinedAll { rooms, .. } = &mut reply {
        rooms[0].outcome = Ok((at(1, 7), Some(false)));
    }
    assert_eq!(deliver(&mut client, reply)[0]["error"]["code"], 112);
    assert!(client.protocol.has_own_request() && client.protocol.is_blank());
    let leave = client.take_own_request();
    assert!(matches!(leave, Some(Request::Leave { id, .. }) if id.is_empty()));
}

#[test]
fn connect_reply_includes_missed_messages_for_a_single_channel() {
    let mut client = client(&json!({"channels": ["news"]}));
    deliver(&mut client, welcome());
    let again = inputs(&mut client, r#"{"id":2,"subscribe":{"channel":"news"}}"#);
    assert_eq!(rejection(&again[0]), ErrorCode::BadRequest);
    let (mut reply, Outgoing::Stored(stored)) = (
        join_reply(CONNECT, &[("news", None)]),
        message("news", 1, 8),
    ) else {
        unreachable!();
    };
    if let Reply::JoinedAll { missed, .. } = &mut reply {
        missed.clone_from(&stored.messages);
    }
    let replies = deliver(&mut client, reply);
    assert_eq!(
        replies[0]["connect"]["subs"]["news"]["publications"][0]["offset"],
        8
    );
    let again = deliver(&mut client, failure_reply(2, ErrorCode::BadRequest, "x"));
    assert_eq!(again[0]["error"]["code"], 105);
}

#[test]
fn connect_succeeds_if_token_channels_exceed_the_users_room_limit() {
    let mut client = client(&json!({"channels": ["news"]}));
    deliver(&mut client, welcome());
    let id = CONNECT.to_string().into();
    let rejection = ErrorCode::NotAllowed.into();
    let replies = deliver(&mut client, Reply::OverLimit { id, rejection });
    assert!(replies[0]["connect"]["subs"]["news"].is_null() && !client.protocol.holds_back());
}

#[test]
fn sdk_without_subscribe_push_reconnects_without_acknowledging() {
    let mut client = connected_client_named(OLD_SDK);
    let mut out = VecDeque::new();
    for outgoing in [message("", 2, 9), Outgoing::Ping] {
        let abort = client.encode(outgoing, &mut out).unwrap_err();
        assert_eq!(abort.code, CloseCode::Restart);
    }
    let replies = parse_replies(out.make_contiguous());
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0]["push"]["disconnect"]["code"], 3010);
}

#[test]
fn session_leaves_the_room_if_resubscribing_is_rejected() {
    let mut client = connected_client();
    subscribe(&mut client, "a");
    deliver(&mut client, message("a", 2, 9));
    request(
        &mut client,
        r#"{"id":3,"subscribe":{"channel":"a","delta":"fossil"}}"#,
    );
    deliver(
        &mut client,
        join_reply(3, &[("a", Some(ErrorCode::NotAllowed))]),
    );
    let leave = client.take_own_request().unwrap();
    assert!(matches!(leave, Request::Leave { .. }) && leave.is_rate_exempt());
}

#[test]
fn rejects_unsupported_commands_with_the_right_code() {
    let mut client = connected_client();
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
        assert_eq!(error_code(&mut client, &command), code, "{command}");
    }
    let send = inputs(&mut client, r#"{"send":{"data":1}}"#);
    assert!(matches!(&send[0], Input::Fatal(close) if close.code == Some(3508)));
}

#[test]
fn retried_publish_reuses_the_message_id() {
    let mut client = connected_client();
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
        panic!("a valid publication was rejected");
    };
    assert_eq!(
        (send.to, &*send.body),
        ((&user("bob")).into(), r#"{"a": 1.0}"#)
    );
}

#[test]
fn decodes_batched_commands_up_to_malformed_json() {
    let mut client = connected_client();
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
fn rejects_duplicate_subscriptions_and_keeps_no_state_after_errors() {
    let mut client = connected_client();
    let first = request(
        &mut client,
        r#"{"id":2,"subscribe":{"channel":"a","token":"t"}}"#,
    );
    assert!(matches!(&first, Request::JoinWithToken { room: join, .. } if join.room == room("a")));
    let second = r#"{"id":3,"subscribe":{"channel":"a"}}"#;
    assert_eq!(error_code(&mut client, second), 105);
    assert_eq!(
        deliver(&mut client, joined_with_token(2, "a"))[0]["subscribe"]["expires"],
        true
    );
    assert_eq!(error_code(&mut client, second), 105);
    let ended = deliver(&mut client, room_error("a", ErrorCode::NotAllowed));
    assert_eq!(ended[0]["push"]["unsubscribe"]["code"], 2501);

    request(&mut client, r#"{"id":4,"subscribe":{"channel":"b"}}"#);
    assert_eq!(
        deliver(&mut client, failure_reply(4, ErrorCode::RateLimited, "x"))[0]["error"]["code"],
        111
    );
    for name in ["", "#bob", &"x".repeat(300)] {
        let command = json!({"id": 5, "subscribe": {"channel": name}});
        assert!(error_code(&mut client, &command.to_string()).is_number());
    }
    assert!(client.protocol.is_blank());
}

#[test]
fn replies_never_contain_line_breaks() {
    let buffers = deliver_raw(
        &mut connected_client(),
        message_with("", at(1, 5), "{\"n\":\r\n1}"),
    );
    assert!(
        !frame::parts(&buffers[0])
            .1
            .iter()
            .any(|byte| b"\r\n".contains(byte))
    );
    assert_eq!(
        parse_replies(&buffers)[0]["push"]["pub"]["data"],
        json!({"n": 1})
    );
}

#[test]
fn error_codes_do_not_depend_on_the_message_text() {
    let mut client = connected_client();
    let expired = "the token has expired";
    let rejection = Rejection::new(ErrorCode::NotAllowed, expired);
    let receipt = |code: ErrorCode| Reply::Receipts {
        ids: ["6".into()].into(),
        receipt: Receipt::from(code),
    };
    for (reply, number, temporary) in [
        (failure_reply(6, ErrorCode::NotAllowed, expired), 103, false),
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
        let reply = &deliver(&mut client, reply)[0];
        assert_eq!(
            (&reply["id"], &reply["error"]["code"]),
            (&json!(6), &json!(number))
        );
        assert_eq!(reply["error"]["temporary"] == true, temporary);
    }
}

#[test]
fn expired_token_makes_the_client_reconnect() {
    let close = Close::new(4501, "the token has expired");
    let expected = [frame::close(Some(3005), "connection expired")];
    assert_eq!(
        deliver_raw(&mut connected_client(), close.clone()),
        expected
    );
    let error = Some(ErrorCode::NotAllowed);
    let rejected = deliver_raw(&mut client(&json!({})), Close { error, ..close });
    assert_eq!(parse_replies(&rejected[..1])[0]["error"]["code"], 109);
    assert_eq!(rejected[1..], expected);
}

#[test]
fn two_pending_subscriptions_need_different_ids() {
    let commands = r#"{"id":5,"subscribe":{"channel":"a","token":"t"}}
        {"id":5,"subscribe":{"channel":"b"}}"#;
    let inputs = inputs(&mut connected_client(), commands);
    assert!(matches!(
        inputs[0],
        Input::Request(Request::JoinWithToken { .. })
    ));
    assert_eq!(rejection(&inputs[1]), ErrorCode::BadRequest);
}

#[test]
fn resubscribes_if_the_backend_does_not_reconfirm_access() {
    let mut client = connected_client();
    subscribe(&mut client, "a");
    let push = &deliver(&mut client, room_error("a", ErrorCode::Unreachable))[0]["push"];
    assert_eq!(push["unsubscribe"]["code"], 2500);
}

#[test]
fn dropped_events_renew_subscriptions_that_follow_joins() {
    let mut client = connected_client();
    subscribe(&mut client, "a");
    subscribe(&mut client, "b");
    deliver(&mut client, alice_joined(StreamKey::Room(room("b"))));
    let replies = deliver(&mut client, Event::EventsDropped);
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0]["push"]["channel"], "b");
    assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2500);
}

fn alice_joined(stream: StreamKey) -> Event {
    let entry = ClientEntry {
        user: user("alice"),
        session: SessionId(31),
        profile: Profile::default(),
    };
    Event::Clients(Shared::new(ClientChanges::one(stream, true, entry)))
}

/// Returns a client that has received a join in its inbox, in the token's room `news` and in `a`,
/// but not in `b`.
fn client_following_joins(sdk: &str) -> TestClient {
    let mut client = client_named(sdk, &json!({"channels": ["news"]}));
    deliver(&mut client, welcome());
    deliver(&mut client, join_reply(CONNECT, &[("news", None)]));
    subscribe(&mut client, "a");
    subscribe(&mut client, "b");
    let rooms = ["news", "a"].map(|name| StreamKey::Room(room(name)));
    for stream in rooms.into_iter().chain([StreamKey::Inbox(user("alice"))]) {
        deliver(&mut client, alice_joined(stream));
    }
    client
}

/// Summarizes the pushes that `event` causes: `-a` is an unsubscribe with code 2500, and `+a@7` is
/// a subscribe at offset 7.
fn resubscribed(client: &mut TestClient, event: Event) -> String {
    let pushes = deliver(client, event).into_iter().map(|reply| {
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
fn dropped_events_renew_server_side_subscriptions_in_place() {
    assert_eq!(
        resubscribed(&mut client_following_joins(""), Event::EventsDropped),
        "+#alice@4 +news@7 -#alice -a -news"
    );
}

#[test]
fn presence_gap_renews_only_the_affected_subscription() {
    let mut client = client_following_joins("");
    let pushes = ["a", "news", "other"].map(|name| {
        let gap = ClientChanges::gap(StreamKey::Room(room(name)));
        resubscribed(&mut client, Event::Clients(Shared::new(gap)))
    });
    assert_eq!(pushes, ["-a", "+news@7 -news", ""]);
}

#[test]
fn new_owner_of_a_quiet_channel_renews_only_followers() {
    let mut client = client_following_joins("");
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
fn lost_joins_and_leaves_never_force_a_reconnect() {
    let mut client = client_following_joins(OLD_SDK);
    assert_eq!(resubscribed(&mut client, Event::EventsDropped), "-a");
    for stream in [
        StreamKey::Room(room("news")),
        StreamKey::Inbox(user("alice")),
    ] {
        let gap = ClientChanges::gap(stream.clone());
        assert!(deliver(&mut client, Event::Clients(Shared::new(gap))).is_empty());
        let new_owner = Event::Position {
            stream,
            position: at(2, 9),
            valid_ms: 4000,
        };
        assert!(deliver(&mut client, new_owner).is_empty());
    }
}

#[test]
fn implicit_follower_keeps_following_after_resubscribing() {
    let mut client = client_following_joins(OLD_SDK);
    for _ in 0..2 {
        assert_eq!(resubscribed(&mut client, Event::EventsDropped), "-a");
        subscribe(&mut client, "a");
    }
    // An explicit `unsubscribe` clears the flag.
    assert_eq!(resubscribed(&mut client, Event::EventsDropped), "-a");
    request(&mut client, r#"{"id":3,"unsubscribe":{"channel":"a"}}"#);
    subscribe(&mut client, "a");
    assert_eq!(resubscribed(&mut client, Event::EventsDropped), "");
}

/// Returns the reply to command 3, which refreshed the token for room `a`.
fn renewed() -> Reply {
    Reply::Renewed {
        id: "3".into(),
        room: Some(room("a")),
        expires_at: Some(NOW_MS + 60_000),
        channels_changed: false,
    }
}

#[test]
fn token_expiry_applies_only_to_its_own_subscription() {
    let code_after_losing_room = |client: &mut TestClient| {
        deliver(client, room_error("a", ErrorCode::NotAllowed))[0]["push"]["unsubscribe"]["code"]
            .clone()
    };
    let mut client = connected_client();
    inputs(
        &mut client,
        r#"{"id":2,"subscribe":{"channel":"a","token":"t"}}
        {"id":3,"sub_refresh":{"channel":"a","token":"t"}}
        {"id":4,"unsubscribe":{"channel":"a"}}
        {"id":5,"subscribe":{"channel":"a"}}"#,
    );
    deliver(&mut client, joined_with_token(2, "a"));
    deliver(&mut client, renewed());
    let replies = deliver(&mut client, join_reply(5, &[("a", None)]));
    assert_ne!(replies[0]["subscribe"]["expires"], true);
    assert_eq!(code_after_losing_room(&mut client), 2000);

    request(&mut client, r#"{"id":6,"subscribe":{"channel":"a"}}"#);
    deliver(&mut client, join_reply(6, &[("a", None)]));
    request(
        &mut client,
        r#"{"id":3,"sub_refresh":{"channel":"a","token":"t"}}"#,
    );
    deliver(&mut client, renewed());
    assert_eq!(code_after_losing_room(&mut client), 2501);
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
fn repositioning_a_backend_subscription_never_forces_a_reconnect() {
    let mut client = connected_client_named(OLD_SDK);
    deliver(&mut client, subscribed_by_backend("a"));
    let later = Event::Position {
        stream: StreamKey::Room(room("a")),
        position: at(1, 9),
        valid_ms: 0,
    };
    assert!(deliver(&mut client, later).is_empty());
    let replies = deliver(&mut client, message("a", 2, 10));
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0]["push"]["pub"]["offset"], 10);
}

/// Returns a client that a backend subscribed to room `a` while its own `subscribe` (command 2) was
/// still pending.
fn subscribed_twice() -> TestClient {
    subscribed_twice_with(&json!({"channel": "a"}))
}

/// Like [`subscribed_twice`], but with the given `subscribe` fields.
fn subscribed_twice_with(fields: &Value) -> TestClient {
    let mut client = connected_client();
    request(
        &mut client,
        json!({"id": 2, "subscribe": fields}).to_string(),
    );
    assert!(deliver(&mut client, subscribed_by_backend("a")).is_empty());
    assert!(deliver(&mut client, message("a", 1, 8)).is_empty());
    client
}

#[test]
fn backend_subscription_starts_if_the_clients_own_is_rejected() {
    let rejection = || join_reply(2, &[("a", Some(ErrorCode::NotAllowed))]);
    let mut client = subscribed_twice();
    let replies = deliver(&mut client, rejection());
    assert_eq!(replies[0]["error"]["code"], 103);
    assert_eq!(replies[1]["push"]["subscribe"]["offset"], 7);
    assert_eq!(replies[2]["push"]["pub"]["offset"], 8);
    assert!(
        client.take_own_request().is_none(),
        "the session must stay in the room"
    );

    let mut client = subscribed_twice();
    let room = room("a");
    let user = user("alice");
    deliver(&mut client, Event::Unsubscribed { room, user });
    assert_eq!(deliver(&mut client, rejection()).len(), 1);
}

#[test]
fn deferred_messages_arrive_once_if_the_clients_join_succeeds() {
    // Each case specifies the join's outcome, and the offsets expected in the reply and in the
    // pushes that follow it.
    for (is_recovering, start, in_reply, reply_offset, pushed) in [
        (false, (at(1, 8), None), None, 7, &[8][..]),
        (false, (at(1, 8), Some(true)), Some(9), 7, &[8, 9]),
        (true, (at(1, 8), Some(false)), None, 7, &[8]),
        (true, (at(1, 7), Some(true)), Some(8), 7, &[]),
    ] {
        let mut fields = from_offset(7);
        fields["recover"] = is_recovering.into();
        let mut client = subscribed_twice_with(&fields);
        let mut reply = join_reply(2, &[("a", None)]);
        if let Reply::JoinedAll { rooms, missed, .. } = &mut reply {
            rooms[0].outcome = Ok(start);
            if let Some(Outgoing::Stored(stored)) = in_reply.map(|offset| message("a", 1, offset)) {
                missed.clone_from(&stored.messages);
            }
        }
        let replies = deliver(&mut client, reply);
        let result = &replies[0]["subscribe"];
        assert_eq!(result["offset"], reply_offset);
        assert_eq!(result["publications"][0].is_object(), pushed.is_empty());
        let offsets = replies[1..]
            .iter()
            .map(|reply| reply["push"]["pub"]["offset"].as_u64().unwrap());
        assert_eq!(offsets.collect::<Vec<_>>(), pushed);
        assert_eq!(deliver(&mut client, message("a", 1, 10)).len(), 1);
        deliver(&mut client, room_error("a", ErrorCode::NotAllowed));
        assert!(client.protocol.is_blank());
    }
}

#[test]
fn reconnects_if_a_join_times_out_with_a_deferred_subscription() {
    let mut client = subscribed_twice();
    let mut out = VecDeque::new();
    let late = join_reply(2, &[("a", Some(ErrorCode::Unreachable))]);
    assert!(client.encode(late, &mut out).is_err());
    let replies = parse_replies(out.make_contiguous());
    assert_eq!(replies[1]["push"]["disconnect"]["code"], 3010);
    assert!(client.protocol.is_blank());
}

#[test]
fn deferred_messages_are_bounded() {
    let mut client = subscribed_twice();
    let mut out = VecDeque::new();
    let mut messages = (9..100_000).map(|offset| message("a", 1, offset));
    assert!(messages.any(|message| client.encode(message, &mut out).is_err()));
    assert_eq!(
        parse_replies(out.make_contiguous())[0]["push"]["disconnect"]["code"],
        3010
    );
    // The deferred subscription was dropped, so there is nothing to fall back to when the client's
    // own is rejected.
    deliver(&mut client, failure_reply(2, ErrorCode::NotAllowed, "x"));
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
fn conversations_and_token_channels_share_one_deduplicated_join() {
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
    assert!(!client.protocol.has_own_request() && deliver(&mut client, welcome()).is_empty());
}

#[test]
fn recoverable_conversations_are_limited_by_the_position_budget() {
    let mut config = config();
    config.connections.header_bytes_max = 600;
    let mut client = TestClient::new(Format::EventStream, &json!({}), &json!({}), &config);
    client
        .protocol
        .add_conversations(conversations(["a", "b", "c"].map(String::from)));
    deliver(&mut client, welcome());
    let replies = deliver(
        &mut client,
        join_reply(CONNECT, &[("a", None), ("b", None), ("c", None)]),
    );
    let is_recoverable = |name: &str| replies[0]["connect"]["subs"][name]["recoverable"] == true;
    assert_eq!(["a", "b", "c"].map(is_recoverable), [true, true, false]);
    let added = |client: &mut TestClient, name| {
        deliver(client, new_conversation(name))[0]["push"]["subscribe"]["recoverable"] == true
    };
    assert!(!added(&mut client, "d"));
    deliver(&mut client, room_error("a", ErrorCode::NotAllowed));
    assert!(added(&mut client, "e"));
    let moved = deliver(&mut client, message("c", 2, 9));
    let subscribe = &moved[1]["push"]["subscribe"];
    assert!(subscribe["epoch"] == epoch(2) && subscribe["recoverable"].is_null());
}

#[test]
fn built_in_rpcs_become_requests_and_others_become_calls() {
    let mut client = connected_client();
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
fn first_command_must_contain_only_connect() {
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
fn positions_are_capped_at_the_users_conversation_limit() {
    let at = json!({"recover": true, "epoch": epoch(1), "offset": 1});
    let connect = json!({"subs": {"a": at, "b": at, "c": at}}).to_string();
    let connect = serde_json::from_str(&connect).unwrap();
    let count = |user, max| conversation_positions(&connect, &user, &[], max).len();
    assert_eq!([5, 2].map(|max| count(user("alice"), max)), [3, 2]);
    assert_eq!(count(UserId::anonymous(1, 2), 5), 0);
}

#[test]
fn stale_conversation_is_unsubscribed_before_it_is_subscribed() {
    for (name, expected) in [("go", [2, 1, 1]), ("js", [1, 1, 1])] {
        let connect = json!({"name": name, "subs": {"late": from_offset(1), "a": from_offset(1)}});
        let mut client = TestClient::new(Format::JsonWebSocket, &json!({}), &connect, &config());
        client
            .protocol
            .add_conversations(conversations(["a".into()]));
        deliver(&mut client, welcome());
        deliver(&mut client, join_reply(CONNECT, &[("a", None)]));
        end_pause(&mut client);
        deliver(&mut client, room_error("a", ErrorCode::NotAllowed));
        let pushes = ["late", "a", "new"].map(|name| deliver(&mut client, new_conversation(name)));
        assert_eq!(pushes.each_ref().map(Vec::len), expected);
        assert_eq!(
            pushes[0][0]["push"]["unsubscribe"]["code"] == 2500,
            name == "go"
        );
    }
}

/// Returns a client at offset 8 in conversation `a`, with a takeover (command 2) pending.
fn taking_over(fields: &Value) -> (TestClient, Option<Resume>) {
    let mut client = connected_client();
    deliver(&mut client, new_conversation("a"));
    deliver(&mut client, message("a", 1, 8));
    let command = json!({"id": 2, "subscribe": fields}).to_string();
    let Request::Join(join) = request(&mut client, command) else {
        panic!("no join");
    };
    assert!(deliver(&mut client, message("a", 1, 9)).is_empty());
    (client, join.rooms[0].since)
}

/// Returns the reply to a join of room `a` that recovers the messages after `offset`, up to 9.
fn recovered(id: u32, offset: u64) -> Reply {
    let mut reply = join_reply(id, &[("a", None)]);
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
fn takeover_starts_from_the_clients_or_the_conversations_position() {
    let (mut client, since) = taking_over(&from_offset(7));
    assert_eq!(since, Some(Resume::After(at(1, 7))));
    let replies = deliver(&mut client, recovered(2, 7));
    let result = &replies[0]["subscribe"];
    assert!(replies.len() == 1 && result["recovered"] == true);
    assert_eq!(result["publications"].as_array().unwrap().len(), 2);
    let again = r#"{"id":3,"subscribe":{"channel":"a"}}"#;
    assert_eq!(error_code(&mut client, again), 105);

    let (mut client, since) = taking_over(&json!({"channel": "a"}));
    assert_eq!(since, Some(Resume::After(at(1, 8))));
    let replies = deliver(&mut client, recovered(2, 8));
    let result = &replies[0]["subscribe"];
    assert!(result["offset"] == 8 && result["recovered"].is_null());
    assert!(replies.len() == 2 && replies[1]["push"]["pub"]["offset"] == 9);
}

#[test]
fn conversation_resumes_if_its_takeover_is_rejected() {
    let rejected = || failure_reply(2, ErrorCode::NotAllowed, "x");
    let (mut client, _) = taking_over(&from_offset(7));
    let replies = deliver(&mut client, rejected());
    assert!(replies.len() == 2 && replies[1]["push"]["pub"]["offset"] == 9);
    assert!(
        client.take_own_request().is_none(),
        "the session must stay in the room"
    );

    let (mut client, _) = taking_over(&from_offset(7));
    let room = room("a");
    let user = user("alice");
    assert!(deliver(&mut client, Event::Unsubscribed { room, user }).is_empty());
    assert_eq!(
        deliver(&mut client, rejected())[2]["push"]["unsubscribe"]["code"],
        2000
    );
}

#[test]
fn takeover_reconnects_only_if_rejected_after_an_overflow() {
    let rejected = failure_reply(2, ErrorCode::NotAllowed, "x");
    for (reply, continues) in [(recovered(2, 7), true), (rejected, false)] {
        let (mut client, _) = taking_over(&from_offset(7));
        for offset in 10..10_000 {
            assert!(deliver(&mut client, message("a", 1, offset)).is_empty());
        }
        let result = client.encode(reply, &mut VecDeque::new());
        assert_eq!(result.is_ok(), continues);
    }
}

/// Lets the pause after `connect` expire, and returns what the client then receives.
fn end_pause(client: &mut TestClient) -> Vec<Value> {
    assert!(client.reach_deadline());
    deliver(client, Outgoing::Ping)
}

/// Returns a paused SDK client that has just joined conversation `a`, where it missed messages 8
/// and 9.
fn paused() -> TestClient {
    let mut client = client_named("js", &json!({}));
    client
        .protocol
        .add_conversations(conversations(["a".into()]));
    deliver(&mut client, welcome());
    assert!(client.protocol.delays_requests());
    let replies = deliver(&mut client, recovered(CONNECT, 7));
    assert!(!client.protocol.delays_requests());
    assert!(replies[0]["connect"]["subs"]["a"]["publications"].is_null());
    assert_eq!(replies[1..], [json!({})]);
    client
}

#[test]
fn conversation_messages_are_held_until_the_sdk_can_take_over() {
    let resume = |client: &mut TestClient| {
        send_pong(client);
        assert!(client.protocol.on_deadline(SystemClock.now()));
        deliver(client, Outgoing::Ping)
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
    assert!(deliver(&mut client, recovered(2, 8)).is_empty());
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
    assert!(
        (10..100_000).any(|offset| !deliver_raw(&mut client, message("a", 1, offset)).is_empty())
    );
}

#[test]
fn removing_a_member_after_subscription_expiry_does_not_disconnect() {
    let mut client = paused();
    let room = RoomName::new("a").unwrap();
    end_pause(&mut client);
    request(
        &mut client,
        r#"{"id":3,"sub_refresh":{"channel":"a","token":"t"}}"#,
    );
    deliver(&mut client, renewed());
    assert!(deliver(&mut client, Event::KeptAsMember(room.clone())).is_empty());
    let rejection = ErrorCode::NotAllowed.into();
    let replies = deliver(&mut client, Event::RoomError { room, rejection });
    assert_eq!(replies[0]["push"]["unsubscribe"]["code"], 2000);
}

#[test]
fn commands_with_the_same_id_get_their_own_replies_in_any_order() {
    let mut client = connected_client();
    let commands =
        r#"{"id":5,"presence":{"channel":"a"}} {"id":5,"presence_stats":{"channel":"a"}}"#;
    inputs(&mut client, commands);
    // Reply to the second command first.
    client.request_ids.get_mut(&5).unwrap().swap(0, 1);
    for field in ["presence_stats", "presence"] {
        let id = "5".into();
        let clients = Clients::default();
        let reply = &deliver(&mut client, Reply::Clients { id, clients })[0];
        assert!(reply["id"] == 5 && reply[field].is_object(), "{reply}");
    }
    assert!(client.protocol.is_blank());
}

#[test]
fn every_publish_retry_gets_a_reply() {
    let mut client = connected_client();
    for id in [5, 5, 6, 5] {
        let publish = json!({"id": id, "publish": {"channel": "a", "data": 1}});
        request(&mut client, publish.to_string());
    }
    let mut reply_to = |ids: &[&str]| {
        let ids = ids.iter().map(|id| (*id).into()).collect();
        let receipt = Receipt::Sent;
        deliver(&mut client, Reply::Receipts { ids, receipt })
    };
    let published = |id| json!({"id": id, "publish": {}});
    assert_eq!(reply_to(&["5", "5", "6"]), [5, 5, 6].map(published));
    assert_eq!(reply_to(&["5"]), [published(5)]);
    assert!(client.protocol.is_blank());
}

#[test]
fn published_message_id_format_is_stable() {
    let publish = request(
        &mut connected_client(),
        r#"{"id":57,"publish":{"channel":"a","data":1}}"#,
    );
    let random = publish.id().unwrap().strip_prefix("m57.").unwrap();
    assert_eq!(random.len(), 11);
}

#[test]
fn late_reply_to_an_abandoned_subscribe_does_not_affect_the_next() {
    let mut client = connected_client();
    let commands = r#"{"id":2,"subscribe":{"channel":"a"}} {"id":3,"unsubscribe":{"channel":"a"}}
        {"id":2,"subscribe":{"channel":"a"}}"#;
    inputs(&mut client, commands);
    deliver(
        &mut client,
        join_reply(2, &[("a", Some(ErrorCode::Unknown))]),
    );
    deliver(&mut client, join_reply(2, &[("a", None)]));
    assert!(
        client.take_own_request().is_none(),
        "the session must stay in the room"
    );
    assert_eq!(deliver(&mut client, message("a", 1, 8)).len(), 1);
}

#[test]
fn refreshed_position_survives_an_intervening_backend_subscription() {
    let mut client = connected_client();
    subscribe(&mut client, "a");
    deliver(&mut client, message("a", 1, 8));
    assert_eq!(
        resubscribed(&mut client, quiet_position("a", 30, NOW_MS)),
        "-a"
    );
    deliver(&mut client, subscribed_by_backend("a"));
    deliver(&mut client, room_error("a", ErrorCode::NotAllowed));
    let again = json!({"id": 3, "subscribe": from_offset(8)}).to_string();
    let Request::Join(join) = request(&mut client, again) else {
        panic!("the subscription was rejected");
    };
    assert_eq!(join.rooms[0].since, Some(Resume::After(at(1, 30))));
}

#[test]
fn idle_client_stays_small() {
    // The target for an entire idle connection is about 3 KiB.
    assert!(size_of::<Client>() <= 512, "{}", size_of::<Client>());
}
