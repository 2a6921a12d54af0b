//! The encoding and validation of RPC payloads.

use std::collections::BTreeSet;

use ringpost_chat::features::room_data::ReadRoomData;
use ringpost_chat::features::room_index::IndexPage;
use ringpost_chat::{
    Bookmark, COMMANDS, Consumer, Data, FeedTrim, Key, Message, MessageName, Meta,
    ROOM_DATA_BYTES_MAX, Section, StreamHistory, TableKey,
};
use ringpost_cluster::ring::{PartitionId, Partitions};
use ringpost_common::id::RoomName;
use ringpost_common::rpc::{Call, Decoder, Payload, Portable, RpcType};
use serde_json::{Value, json};

use crate::api::sessions::{CustomClose, NamePattern, SPARED_MAX, Selection, SessionAction};
use crate::client::Messages;
use crate::client::presence::{Profile, ProfileFields};
use crate::link::catalog::RPCS;
use crate::link::commands::{BATCH_COMMANDS_MAX, RunCommands};
use crate::link::{Encoded, ReadClock, ReplyBody, Request, SAVED_STREAMS_MAX, SaveStreams};
use crate::wire::examples::{
    cursor, history, message_change, position, replies, requests, saved_stream,
};

/// Returns every RPC and command, except for those of the messaging crate, which tests its own.
fn rpcs() -> impl Iterator<Item = RpcType> {
    let commands = COMMANDS.iter().map(|command| command.rpc);
    RPCS.iter().copied().chain(commands)
}

fn encoded(payload: &Payload) -> Payload {
    Payload::from_bytes(&payload.to_bytes())
}

/// Returns whether a peer would accept `value`.
pub(super) fn is_accepted<T: Portable>(value: T) -> bool {
    encoded(&Payload::new(value)).decode::<T>().is_ok()
}

/// Returns whether a peer would accept `value` as a `T`.
fn is_accepted_as<T: Portable>(value: Value) -> bool {
    encoded(&Payload::new(value)).decode::<T>().is_ok()
}

/// Asserts that there is an example of the decoder's type, and that all of them round-trip.
fn assert_examples_round_trip(name: &str, examples: &[Payload], decode: Decoder) {
    let matching: Vec<_> = examples
        .iter()
        .filter_map(|example| decode(example).ok())
        .collect();
    assert!(!matching.is_empty(), "{name} lacks an example");
    for example in matching {
        // Payloads compare by encoding, which would miss a field that is never written.
        let received = decode(&encoded(&example)).unwrap();
        assert_eq!(format!("{received:?}"), format!("{example:?}"));
    }
}

#[test]
fn rpc_names_are_distinct() {
    let names: BTreeSet<_> = rpcs().map(|rpc| rpc.name).collect();
    assert_eq!(names.len(), rpcs().count());
}

#[test]
fn every_rpc_has_example_requests_and_replies_that_round_trip() {
    let mut calls = Vec::new();
    for (_, request) in requests() {
        if let Request::Call(call) = request {
            assert!(rpcs().any(|rpc| rpc.name == call.name), "{call:?}");
            calls.push(call.request);
        }
    }
    let replies = replies()
        .into_iter()
        .filter_map(|(_, reply)| match reply.body {
            ReplyBody::Call(payload) => Some(payload),
            _ => None,
        });
    let replies: Vec<_> = replies.collect();
    for rpc in rpcs() {
        assert_examples_round_trip(rpc.name, &calls, rpc.decode_request);
        assert_examples_round_trip(rpc.name, &replies, rpc.decode_reply);
    }
    assert_examples_round_trip("a stream's history", &replies, |payload| {
        payload.decode::<StreamHistory>().map(Payload::new)
    });
    assert_examples_round_trip("an archive page", &replies, |payload| {
        payload.decode::<Messages>().map(Payload::new)
    });
}

#[test]
fn invalid_command_batches_are_rejected() {
    let room = RoomName::new("lobby").unwrap();
    let command = Call::new(ReadRoomData { room });
    let batch = |call: &Call, count, not_after_ms| {
        is_accepted(RunCommands {
            commands: vec![call.clone(); count],
            not_after_ms,
        })
    };
    assert!(batch(&command, BATCH_COMMANDS_MAX, (1 << 53) - 1));
    assert!(!batch(&command, BATCH_COMMANDS_MAX + 1, 0));
    assert!(!batch(&command, 1, 1 << 53));
    assert!(!batch(&Call::new(ReadClock), 1, 0), "it has no stream");
}

#[test]
fn only_archived_streams_are_saved_together() {
    let save = |place, count| is_accepted(SaveStreams(vec![Encoded(cursor(place)); count]));
    let archived = Bookmark::Archived(saved_stream().stream, Section::Rows(None));
    assert!(save(archived.clone(), SAVED_STREAMS_MAX));
    assert!(!save(archived, SAVED_STREAMS_MAX + 1) && !save(Bookmark::Start, 1));
}

#[test]
fn invalid_messages_are_rejected() {
    let with = |field: &str, value| {
        let mut message = json!({"sender": "ann", "id": "m", "body": "1", "ts_ms": 7});
        message[field] = value;
        is_accepted_as::<Message>(message)
    };
    assert!(with("id", json!("m".repeat(64))));
    assert!(!with("id", json!("m".repeat(65))) && !with("id", json!("")));
    assert!(!with("sender", json!("")) && !with("sender", json!("ann\n")));
    assert!(!with("ts_ms", json!(1_u64 << 53)));
    assert!(with("meta", json!({"timeout": 1, "mentions": "bob"})));
    assert!(!with("meta", json!({"timeout": 0})));
    assert!(!with("meta", json!({"mentions": "bob\n\ncy"})));
    assert!(!with(
        "meta",
        json!({"tags": "x".repeat(Meta::TEXT_BYTES_MAX + 1)})
    ));

    let change = |field: &str, value| {
        let mut change = serde_json::to_value(message_change().change()).unwrap();
        change[field] = value;
        with("meta", json!({"change": change}))
    };
    assert!(change("count", json!(1)));
    assert!(!change("count", json!(1 << 21)));
    assert!(!change("author", json!("a\nb")));
    assert!(!change("target", json!("")));
    assert!(!change("offset", json!(1_u64 << 53)));
}

#[test]
fn invalid_stored_values_are_rejected() {
    let data = |bytes: usize| json!(format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes - 8)));
    assert!(is_accepted_as::<Data>(data(ROOM_DATA_BYTES_MAX)));
    assert!(!is_accepted_as::<Data>(data(ROOM_DATA_BYTES_MAX + 1)));
    assert!(is_accepted(Data::default()) && !is_accepted_as::<Data>(json!("[]")));
    assert!(!is_accepted(MessageName::new("ann", "")));
    let key = |table| Key::Table(TableKey::new(table, ""));
    assert!(is_accepted(key("t")) && !is_accepted(key("")));

    let count = Partitions::MAX.count();
    assert!(is_accepted(PartitionId(count - 1)) && !is_accepted(PartitionId(count)));
    let trim = |offsets| FeedTrim {
        partition: PartitionId(1),
        consumer: Consumer::Webhook,
        through: position(20),
        offsets,
    };
    assert!(is_accepted(trim(vec![1, 2])));
    assert!(!is_accepted(trim(vec![2, 1])) && !is_accepted(trim(vec![1 << 53])));
}

#[test]
fn inconsistent_pages_are_rejected() {
    let with = |change: fn(&mut StreamHistory)| {
        let mut page = history();
        change(&mut page);
        is_accepted(page)
    };
    assert!(with(|_| {}));
    assert!(!with(|page| page.messages.reverse()));
    assert!(!with(|page| page.messages[0].0 = 0));
    assert!(!with(|page| page.upto = position(19)));

    let empty = |more| IndexPage {
        rooms: Vec::new(),
        more,
    };
    assert!(is_accepted(empty(false)) && !is_accepted(empty(true)));
}

#[test]
fn invalid_session_values_are_rejected() {
    let spared = |count| is_accepted_as::<Selection>(json!({"spared": vec![1; count]}));
    assert!(spared(SPARED_MAX) && !spared(SPARED_MAX + 1));

    let close = |code, bytes| CustomClose {
        code,
        other_code: 3503,
        reason: "x".repeat(bytes).into(),
    };
    assert!(is_accepted(close(4510, 123)));
    assert!(!is_accepted(close(4510, 124)) && !is_accepted(close(1, 0)));

    let renew = |expires_at, info: &str| SessionAction::Renew {
        expires_at: Some(expires_at),
        info: Some(info.into()),
    };
    assert!(is_accepted(renew(1, "{}")));
    assert!(!is_accepted(renew(1 << 53, "{}")) && !is_accepted(renew(1, "{")));
    let long = format!("\"{}\"", "x".repeat(Meta::TEXT_BYTES_MAX));
    assert!(!is_accepted(renew(1, &long)));

    assert!(!is_accepted_as::<NamePattern>(json!("{a,b}")));
    assert!(!is_accepted(Profile::from(ProfileFields {
        session_info: Some("".into()),
        ..ProfileFields::default()
    })));
}
