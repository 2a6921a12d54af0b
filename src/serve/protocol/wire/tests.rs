mod calls;
mod map;

use std::fmt::Write as _;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message as _;
use ringpost_chat::features::room_data::RoomData;
use ringpost_chat::{
    Chunk, Count, Data, Entry, EpochId, JournalRecord, Key, Message, MessageKey, Meta, Operation,
    ReplicaChange, ReplicaMessage, SendCondition, SnapshotMeta, StreamHash, StreamState, Value,
    Version, Versioned, table,
};
use ringpost_cluster::ring::{Digest, PartitionId, Partitions};
use ringpost_common::error::Outcome;
use ringpost_common::id::{SessionId, StreamKey};
use ringpost_replication::{Follow, ReplicaExtent};

use super::examples::map::{map_records, partition_map};
use super::examples::{
    changes, data, delivery, envelope, extent, follow, inbox, message, meta, position, replicas,
    replies, requests, saved_stream, stream, token, user,
};
use super::{Replies, Requests, Wire, WireError, proto};
use crate::api::backup::Block;
use crate::client::presence::{ClientChanges, Profile};
use crate::link::{
    Append, ClientReport, Contents, Delivery, Envelope, Online, PresenceState, Registration, Reply,
    ReplyBody, Request, UnderReplicated,
};

fn encoded(value: &(impl Wire<Proto: prost::Message> + Clone)) -> Bytes {
    value.clone().encode_to_vec().into()
}

/// Decodes as tonic does: the `bytes` fields are slices of the received buffer.
fn decode<T: Wire<Proto: prost::Message + Default>>(received: &Bytes) -> Result<T, WireError> {
    T::from_proto(T::Proto::decode(received.clone())?)
}

/// Changes a value, then converts it to protobuf and back.
fn changed<T: Wire>(mut value: T, change: fn(&mut T)) -> Result<T, WireError> {
    change(&mut value);
    T::from_proto(value.into_proto())
}

/// Changes the protobuf form of a value, as only another program could, and converts it back.
fn tampered<T: Wire>(value: T, change: impl FnOnce(&mut T::Proto)) -> Result<T, WireError> {
    let mut proto = value.into_proto();
    change(&mut proto);
    T::from_proto(proto)
}

fn all_requests() -> Vec<Request> {
    let named = requests().into_iter().map(|(_, request)| request);
    named.chain(replicas()).collect()
}

#[test]
fn requests_and_replies_round_trip() {
    let requests: Vec<_> = (1..).zip(all_requests()).collect();
    let sent = Requests::new(requests.clone()).encode_to_vec();
    let received = Requests::decode(&sent).unwrap();
    assert_eq!(received.items, requests);
    assert!(received.rejected.is_empty(), "{:?}", received.rejected);

    let replies: Vec<_> = replies().into_iter().map(|(_, reply)| reply).collect();
    let sent = Replies::new(replies.clone()).encode_to_vec();
    let received = Replies::decode(&sent).unwrap();
    assert_eq!((received.items, received.rejected), (replies, Vec::new()));
}

#[test]
fn journal_records_round_trip() {
    assert_eq!(
        JournalRecord::decode(&changes().encode_to_vec()),
        Ok(changes())
    );
}

#[test]
fn message_meta_round_trips_through_journal_and_backup() {
    let meta = Meta {
        session: Some(SessionId(7)),
        session_info: "\"Zoë\"",
        room_info: "[1]",
        tags: r#"{"a":"b"}"#,
        is_unsigned: true,
        ..Meta::default()
    };
    let message = Message::joined("alice", "m1", meta, "1", 300, false);
    assert_eq!(message.meta_and_body(), (meta, "1"));
    let mut journal = changes();
    let mut state = stream();
    state.entries[0].message = message.clone();
    let append = Operation::Append {
        reactions: ringpost_chat::Reactions::default(),
        stream: inbox("bob"),
        key: MessageKey([1; 16]),
        message: message.clone(),
        version: Version(301),
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    };
    for (_, change) in &mut journal.all {
        match change {
            ReplicaChange::Apply { operation, .. } => *operation = append.clone(),
            ReplicaChange::Part { chunk, .. } => chunk.streams = vec![state.clone()],
            _ => {}
        }
    }
    assert_eq!(JournalRecord::decode(&encoded(&journal)), Ok(journal));
    let mut saved = saved_stream();
    saved.messages[0].message = message;
    let block = Block(vec![saved]);
    assert_eq!(decode(&encoded(&block)), Ok(block));
}

#[test]
fn empty_client_changes_are_valid_only_as_a_gap() {
    let gap = ClientChanges::gap(inbox("bob"));
    assert_eq!(decode(&encoded(&gap)), Ok(gap.clone()));
    assert!(tampered(gap, |proto| proto.is_gap = false).is_err());
}

#[test]
fn client_reports_round_trip() {
    let report = ClientReport {
        session: SessionId(7),
        state: PresenceState::Present,
        profile: Some(Profile::default()),
        infos_follow: true,
    };
    assert_eq!(decode(&encoded(&report)), Ok(report));
}

/// Detects encoding changes. Adding a line is compatible, but changing one requires a new
/// `PROTOCOL_VERSION` or, if the journal is affected, a new disk format.
#[test]
fn encoding_matches_the_golden_file() {
    let replication = replicas()
        .into_iter()
        .map(|request| ("replication", request));
    let requests = requests().into_iter().chain(replication);
    let requests = requests.map(|(name, request)| (name, encoded(&(300_u64, request))));
    let replies = replies()
        .into_iter()
        .map(|(name, reply)| (name, encoded(&reply)));
    let others = [
        ("journal", encoded(&changes())),
        (
            "partition map",
            ringpost_common::rpc::encode(&partition_map()).into(),
        ),
    ];
    let records = map_records()
        .into_iter()
        .map(|record| ("map record", ringpost_common::rpc::encode(&record).into()));
    let lines = requests
        .chain(replies)
        .chain(others)
        .chain(records)
        .map(|(name, bytes)| {
            let mut line = format!("{name}: ");
            for byte in bytes {
                write!(line, "{byte:02x}").unwrap();
            }
            line + "\n"
        });
    let found: String = lines.collect();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/wire/golden.txt");
    if std::env::var_os("RINGPOST_TEST_WRITE").is_some() {
        std::fs::write(path, &found).unwrap();
    }
    let is_same = found == std::fs::read_to_string(path).unwrap();
    assert!(
        is_same,
        "if the change is intended, run this with RINGPOST_TEST_WRITE=1"
    );
}

#[test]
fn skips_unknown_fields_and_rejects_unknown_requests_individually() {
    // Field 15 with one byte.
    let unknown = [&encoded(&delivery())[..], b"\x7a\x01x"].concat();
    assert_eq!(Delivery::decode(&unknown), Ok(delivery()));

    // A batch with one request, which has the number 7 and an empty field 100.
    let unknown = b"\x0a\x05\x08\x07\xa2\x06\x00";
    let known = (
        8,
        Request::call(UnderReplicated {
            streams: 1,
            ring: Digest(7),
        }),
    );
    let requests = Requests::new(vec![known.clone()]).encode_to_vec();
    let received = Requests::decode(&[&unknown[..], &requests].concat()).unwrap();
    assert_eq!(received.items, [known]);
    assert_eq!(received.rejected, [(7, WireError::UnknownKind("request"))]);
}

#[test]
fn rejects_malformed_and_oversized_batches() {
    let request = (
        7,
        Request::call(UnderReplicated {
            streams: 1,
            ring: Digest(7),
        }),
    );
    let batch = |count| Requests::new(vec![request.clone(); count]).encode_to_vec();
    assert!(Requests::decode(&batch(1024)).is_ok());
    assert!(Requests::decode(&batch(1025)).is_err());
    assert!(Requests::decode(&batch(1)[..3]).is_err());
    assert!(Requests::decode(&[&b"\x08\x00"[..], &batch(1)].concat()).is_err());
}

#[test]
fn rejects_oversized_lists() {
    let online = |count| calls::is_accepted(Online(vec![false; count]));
    assert!(online(1 << 24));
    assert!(!online((1 << 24) + 1));
}

#[test]
fn encoding_does_not_copy_the_message_body() {
    let message = message();
    let body = message.clone().into_proto().body;
    assert_eq!(body.as_ptr(), message.body().as_ptr());
}

/// Returns the message bodies in a request.
fn bodies(request: &Request) -> Vec<&[u8]> {
    match request {
        Request::Append(append) => append
            .messages
            .iter()
            .map(|message| message.body().as_bytes())
            .collect(),
        Request::Deliver(delivery) => delivery
            .messages
            .iter()
            .map(|(_, message)| message.body().as_bytes())
            .collect(),
        Request::Replica(_, message) => match &**message {
            ReplicaMessage::Append { operations, .. } => {
                let messages = operations.iter().filter_map(|operation| match operation {
                    Operation::Append { message, .. } => Some(message.body().as_bytes()),
                    _ => None,
                });
                messages.collect()
            }
            ReplicaMessage::Snapshot(Some(chunk)) => {
                let entries = chunk
                    .content
                    .streams
                    .iter()
                    .flat_map(|stream| &stream.entries);
                entries
                    .map(|entry| entry.message.body().as_bytes())
                    .collect()
            }
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

#[test]
fn stored_bodies_do_not_retain_the_receive_buffer() {
    let lies_in = |body: &[u8], received: &Bytes| received.as_ptr_range().contains(&body.as_ptr());
    let mut checked = 0;
    for request in all_requests() {
        let received = encoded(&(1, request));
        let (_, request): (u64, Request) = decode(&received).unwrap();
        for body in bodies(&request) {
            assert!(!lies_in(body, &received), "{request:?}");
            checked += 1;
        }
    }
    assert_eq!(checked, 20);

    let received = encoded(&envelope());
    let envelope: Envelope = decode(&received).unwrap();
    assert!(
        matches!(&envelope.payload, Contents::Messages(messages) if !lies_in(messages.text().as_bytes(), &received)),
        "transient messages must not retain the buffer either"
    );
}

#[test]
fn replication_overhead_per_message_is_small() {
    let from = user("user-000000000001");
    let id = "6f1e0c9a-5b1d-4a7e-9c3f-2d8b7a6e5f40";
    let message = Message::new(&from, id, &"1".repeat(128), message().ts_ms, true);
    let stream = inbox("user-000000000002");
    let operation = Operation::Append {
        reactions: ringpost_chat::Reactions::default(),
        key: message.key(&stream),
        stream,
        message,
        version: super::examples::VERSION,
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    };
    let message = ReplicaMessage::Append {
        attempt: 1000,
        before: 1_000_000,
        committed: 1_000_000,
        operations: vec![operation],
    };
    let bytes = encoded(&(0, Request::Replica(PartitionId(1000), Box::new(message)))).len();
    assert!(bytes < 280, "{bytes} bytes");
}

#[test]
fn invalid_requests_are_rejected() {
    let with = |change: fn(&mut proto::TransientMessages)| {
        tampered(envelope(), |proto| match &mut proto.payload {
            Some(proto::envelope::Payload::Messages(messages)) => change(messages),
            other => panic!("{other:?}"),
        })
    };
    assert!(with(|_| {}).is_ok());
    assert!(with(|messages| messages.items.clear()).is_err());
    assert!(with(|messages| messages.items = vec![messages.items[0].clone(); 1024]).is_ok());
    assert!(with(|messages| messages.items = vec![messages.items[0].clone(); 1025]).is_err());
    assert!(with(|messages| messages.items[1].body = Bytes::new()).is_err());
    assert!(with(|messages| messages.sender.clear()).is_err());
    assert!(with(|messages| messages.items[1].id = Bytes::new()).is_err());
    assert!(with(|messages| messages.items[1].body = Bytes::from_static(b"\xff")).is_err());

    assert!(tampered(envelope(), |proto| proto.payload = None).is_err());
    assert!(tampered(envelope(), |proto| proto.hops = 256).is_err());
    assert!(tampered(envelope(), |proto| proto.to = None).is_err());

    let append = Append {
        to: inbox("bob"),
        messages: vec![message()],
        previous: None,
        failed: Vec::new(),
        condition: SendCondition::Always,
        trace: None,
    };
    assert!(changed(append.clone(), |_| {}).is_ok());
    assert!(changed(append.clone(), |append| append.messages.clear()).is_err());
    assert!(tampered(append, |proto| proto.traceparent = Some("00-1".into())).is_err());

    let with = |change: fn(&mut Delivery)| changed(delivery(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|delivery| delivery.messages.reverse()).is_err());
    assert!(with(|delivery| delivery.messages[0].0 = 0).is_err());
    assert!(with(|delivery| delivery.position = position(19)).is_err());

    let with = |change: fn(&mut Registration)| changed(registration(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|registration| registration.since_ms = 1 << 53).is_err());
    assert!(with(|registration| registration.leaving_ms = u64::MAX).is_err());

    let remove = |partition| {
        let message = ReplicaMessage::Drop(token());
        let request = Request::Replica(PartitionId(partition), Box::new(message));
        changed(request, |_| {})
    };
    let count = Partitions::MAX.count();
    assert!(remove(count - 1).is_ok());
    assert!(remove(count).is_err());
}

fn registration() -> Registration {
    let mut registrations = requests()
        .into_iter()
        .filter_map(|(_, request)| match request {
            Request::Register(registration) => Some(registration),
            _ => None,
        });
    registrations.next().unwrap()
}

#[test]
fn invalid_names_are_rejected() {
    let key = |name: &[u8]| {
        let kind = Some(proto::stream_key::Kind::Inbox(Bytes::copy_from_slice(name)));
        StreamKey::from_proto(proto::StreamKey { kind })
    };
    assert_eq!(key(b"bob"), Ok(inbox("bob")));
    for wrong in [
        &b""[..],
        b"eve\n",
        b"\xff",
        "e\u{85}".as_bytes(),
        &[b'a'; 257],
    ] {
        assert!(key(wrong).is_err(), "{wrong:?}");
    }
    let message = |from: &str, id: &str| {
        let message = Message::joined(from, id, ringpost_chat::Meta::default(), "1", 7, true);
        decode::<Message>(&encoded(&message))
    };
    assert!(message("alice", "m").is_ok() && message("alice", &"m".repeat(64)).is_ok());
    assert!(message("alice", "").is_err() && message("alice", &"m".repeat(65)).is_err());
    assert!(message("alice\n", "m").is_err());
    let valid = self::message;
    assert!(tampered(valid(), |proto| proto.sender = Bytes::new()).is_err());
    assert!(tampered(valid(), |proto| proto.id = vec![b'm'; 70_000].into()).is_err());
    assert!(tampered(valid(), |proto| proto.body = Bytes::from_static(b"\xff")).is_err());
}

#[test]
fn invalid_replica_data_is_rejected() {
    let with = |change: fn(&mut StreamState)| changed(stream(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|state| state.read = 1 << 53).is_err());
    assert!(
        with(|state| state.last = 19).is_err(),
        "`last` is below the last offset"
    );
    assert!(with(|state| state.entries.clear()).is_ok());
    assert!(with(|state| state.after = 18).is_err());
    assert!(with(|state| state.through = 19).is_err());
    assert!(with(|state| (state.entries, state.after) = (Vec::new(), 23)).is_err());
    assert!(
        changed(
            ringpost_replication::SnapshotChunk::<Chunk>::default(),
            |chunk| {
                chunk.content.ids = vec![(message().key(&stream().key), 1 << 53)];
            }
        )
        .is_err()
    );
    assert!(with(|state| state.entries.reverse()).is_err());
    assert!(with(|state| state.unchanged = vec![19, 19]).is_err());
    assert!(with(|state| state.unchanged = vec![20]).is_err());
    assert!(with(|state| state.unchanged = vec![23]).is_err());
    assert!(
        with(
            |state| state.entries[0] = Entry::new(0, 7, message(), super::examples::VERSION, false)
        )
        .is_err()
    );

    let with = |change: fn(&mut SnapshotMeta)| changed(meta(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|meta| meta.default_low_watermark = 1 << 53).is_err());
    assert!(with(|meta| meta.low_watermarks[0].0 = StreamHash(u64::MAX)).is_ok());

    let with = |change: fn(&mut Follow<Operation>)| changed(follow(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|follow| follow.token.epoch.number += 1).is_err());
    assert!(with(|follow| follow.history.0.clear()).is_err());
    assert!(with(|follow| follow.history.0[0].first = 2).is_err());
    assert!(with(|follow| follow.start = follow.history.end() + 1).is_err());
    assert!(tampered(follow(), |follow| follow.if_behind = 0).is_err());

    let with = |change: fn(&mut ReplicaExtent)| changed(extent(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|extent| extent.tail = 1 << 53).is_err());
    assert!(with(|extent| extent.history.0[1].first = 9).is_err());
    assert!(with(|extent| extent.history.0[1].last = 7).is_err());
    assert!(with(|extent| extent.history.0.reverse()).is_err());
    assert!(with(|extent| extent.history.0[0].id = EpochId::ZERO).is_err());
}

#[test]
fn invalid_table_rows_are_rejected() {
    let key = |text: String| {
        let kind = Some(proto::key::Kind::Table(text));
        Key::from_proto(proto::Key { kind })
    };
    let with = |table, name| key(format!("{}\n{}", "t".repeat(table), "n".repeat(name)));
    assert!(with(1, 0).is_ok() && with(64, 1024).is_ok());
    assert!(with(0, 1).is_err() && with(65, 1).is_err() && with(1, 1025).is_err());
    assert!(key("table".into()).is_err());

    let row = |bytes| {
        let version = Version(7);
        let value = Value::Encoded(vec![0; bytes].into());
        changed(Versioned { version, value }, |_| {})
    };
    assert!(row(table::VALUE_BYTES_LIMIT).is_ok());
    assert!(row(table::VALUE_BYTES_LIMIT + 1).is_err());
}

#[test]
fn room_data_from_an_old_backup_decodes_to_a_table_row() {
    // Field 45, which is empty.
    let key = Key::decode(b"\xea\x02\x00");
    assert_eq!(key, Ok(table::key_of::<RoomData>(&())));

    // The version 7, and the data in field 44.
    let row = |json: &str| {
        let length = u8::try_from(json.len()).unwrap();
        let bytes = [&[0x08, 7, 0xe2, 0x02, length], json.as_bytes()].concat();
        let state = Versioned::decode(&bytes).ok()?;
        assert_eq!(state.version, Version(7));
        table::decode::<RoomData>(&state.value)
    };
    assert_eq!(row(data().as_str()), Some(data()));
    assert_eq!(row(""), Some(Data::default()));
    assert_eq!(row("[]"), None);
}

#[test]
fn accepts_any_client_supplied_epoch() {
    let epoch = EpochId {
        generation: u32::MAX,
        number: 0,
        started_us: u64::MAX,
    };
    assert_eq!(decode(&encoded(&epoch)), Ok(epoch));
}

proptest! {
    #[test]
    fn corrupted_messages_are_rejected_or_decode_to_valid_values(
        which in any::<prop::sample::Index>(), at in any::<prop::sample::Index>(),
        byte in any::<u8>(), cut in any::<bool>(),
    ) {
        let damage = |bytes: &Bytes| {
            let mut bytes = bytes.to_vec();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            if cut {
                bytes.truncate(at + 1);
            }
            Bytes::from(bytes)
        };
        // A decoded value must survive another encoding.
        let request = (7, which.get(&all_requests()).clone());
        if let Ok(request) = decode::<(u64, Request)>(&damage(&encoded(&request))) {
            prop_assert_eq!(decode(&encoded(&request)), Ok(request));
        }
        if let Ok(reply) = decode::<Reply>(&damage(&encoded(&which.get(&replies()).1))) {
            prop_assert_eq!(decode(&encoded(&reply)), Ok(reply));
        }
    }
}

#[test]
fn an_empty_reply_is_rejected() {
    let reply = Reply {
        cpu_us: 0,
        seq: 7,
        outcome: Outcome::Done,
        body: ReplyBody::None,
    };
    let bytes = encoded(&reply);
    assert_eq!(decode(&bytes), Ok(reply));
    assert!(decode::<Reply>(&bytes.slice(..2)).is_err());
}

#[test]
fn rejects_replies_with_an_unknown_body() {
    // The number 7, the outcome `Done`, and an empty field 100.
    let unknown = Reply::decode(b"\x08\x07\x10\x01\xa2\x06\x00");
    assert_eq!(unknown, Err(WireError::UnknownKind("reply body")));
}
