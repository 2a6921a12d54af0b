use std::fmt::Write as _;

use bytes::{BufMut as _, Bytes};
use foca::Codec as _;
use proptest::prelude::*;

use super::examples::{
    branch, config, delivery, envelope, inbox, message, number, position, replicas, replies,
    requests, rest, stream, user,
};
use super::{
    Batch, Fields, GossipCodec, Reader, Replies, Requests, WireError, Writer, decode, encode,
};
use crate::core::link::{Answer, Delivery, Envelope, Outcome, Registration, Reply, Request};
use crate::core::membership::{Identity, Record};
use crate::core::partition::{
    Branch, Config, Entry, Message, Number, Operation, Process, ReplicaMessage, Rest, StreamHash,
    StreamState,
};
use crate::core::ring::{Digest, PartitionId, Partitions};
use crate::core::view::{Member, MemberState};
use crate::id::{Generation, NodeId, StreamKey};

fn encoded(value: &impl Fields) -> Bytes {
    encode(value).into()
}

/// Changes a value, then encodes and decodes it.
fn changed<T: Fields>(mut value: T, change: fn(&mut T)) -> Result<T, WireError> {
    change(&mut value);
    decode(&encoded(&value))
}

fn all_requests() -> Vec<Request> {
    let named = requests().into_iter().map(|(_, request)| request);
    named.chain(replicas()).collect()
}

#[test]
fn requests_and_replies_survive_encoding() {
    let requests: Vec<_> = (1..).zip(all_requests()).collect();
    let sent = Requests::new(requests.clone()).encode_to_vec();
    let received = Requests::decode(&sent).unwrap();
    assert_eq!(received.items, requests);
    assert!(received.refused.is_empty(), "{:?}", received.refused);

    let replies: Vec<_> = replies().into_iter().map(|(_, reply)| reply).collect();
    let sent = Replies::new(replies.clone()).encode_to_vec();
    let received = Replies::decode(&sent).unwrap();
    assert_eq!((received.items, received.refused), (replies, Vec::new()));
}

/// The encoding may change only with `PROTOCOL_VERSION`, or by a new field that older nodes can ignore.
#[test]
fn the_encoding_of_all_messages_is_unchanged() {
    let requests = requests().into_iter();
    let requests = requests.map(|(name, request)| (name, encoded(&(300_u64, request))));
    let replies = replies().into_iter();
    let replies = replies.map(|(name, reply)| (name, encoded(&reply)));
    let lines = requests.chain(replies).map(|(name, bytes)| {
        let mut line = format!("{name}: ");
        for byte in bytes {
            write!(line, "{byte:02x}").unwrap();
        }
        line + "\n"
    });
    let found: String = lines.collect();
    assert!(found == include_str!("golden.txt"), "found:\n{found}");
}

/// Arbitrary fields: a number unless it is 0, and byte strings.
struct Parts<'a>(u64, &'a [&'a [u8]]);

impl Fields for Parts<'_> {
    fn write_fields(&self, to: &mut Writer<'_>) {
        if self.0 > 0 {
            to.number(self.0);
        }
        for text in self.1 {
            to.bytes(text);
        }
    }

    fn read_fields(_: &mut Reader<'_>) -> Result<Self, WireError> {
        Err(WireError("this type is only encoded"))
    }
}

#[test]
fn newer_fields_are_skipped_and_newer_requests_are_refused() {
    // Field 15 with one byte.
    let newer = [&encoded(&delivery())[..], b"\x7a\x01x"].concat();
    assert_eq!(decode(&newer), Ok(delivery()));

    let newer = Batch::new(vec![(7_u64, Parts(4711, &[]))]).encode_to_vec();
    let mut requests =
        Requests::new(vec![(8, Request::UnderReplicated(1, Digest(7)))]).encode_to_vec();
    requests.splice(0..0, newer);
    let received = Requests::decode(&requests).unwrap();
    assert_eq!(
        received.items,
        [(8, Request::UnderReplicated(1, Digest(7)))]
    );
    assert!(matches!(received.refused[..], [(7, _)]));
}

#[test]
fn a_malformed_or_too_long_batch_is_refused() {
    let batch = |count| Batch::new(vec![(7_u64, 8_u64); count]).encode_to_vec();
    assert!(Requests::decode(&batch(1024)).is_ok());
    assert!(Requests::decode(&batch(1025)).is_err());
    assert!(Requests::decode(&batch(1)[..3]).is_err());
    assert!(Requests::decode(&[&b"\x0a\x00"[..], &batch(1)].concat()).is_err());
}

#[test]
fn nested_messages_of_any_size_survive_encoding() {
    for size in (0..140).chain(16_370..16_390) {
        let value = (1_u64, (Box::<[u8]>::from(vec![7; size]), 2_u64));
        assert_eq!(decode(&encoded(&value)), Ok(value));
    }
}

/// Returns the message bodies in a request.
fn bodies(request: &Request) -> Vec<&[u8]> {
    match request {
        Request::Append(append) => {
            let messages = append.messages.iter();
            messages.map(|message| message.body().as_bytes()).collect()
        }
        Request::Deliver(delivery) => {
            let messages = delivery.messages.iter();
            messages
                .map(|(_, message)| message.body().as_bytes())
                .collect()
        }
        Request::Replica(_, message) => match &**message {
            ReplicaMessage::Append { operations, .. } => {
                let messages = operations.iter().filter_map(|operation| match operation {
                    Operation::Append { message, .. } => Some(message.body().as_bytes()),
                    _ => None,
                });
                messages.collect()
            }
            ReplicaMessage::Part(part) => {
                let entries = part.streams.iter().flat_map(|stream| &stream.entries);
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
fn stored_bodies_do_not_keep_the_received_buffer() {
    let lies_in = |body: &[u8], received: &Bytes| received.as_ptr_range().contains(&body.as_ptr());
    let mut checked = 0;
    for request in all_requests() {
        let received = encoded(&request);
        let request: Request = decode(&received).unwrap();
        for body in bodies(&request) {
            assert!(!lies_in(body, &received), "{request:?}");
            checked += 1;
        }
    }
    assert_eq!(checked, 11);

    let received = encoded(&envelope(1));
    let envelope: Envelope = decode(&received).unwrap();
    assert!(
        !lies_in(&envelope.frames, &received),
        "frames do not keep it either"
    );
}

#[test]
fn a_replicated_message_is_little_larger_than_the_message_itself() {
    let (from, id) = (
        user("user-000000000001"),
        "6f1e0c9a-5b1d-4a7e-9c3f-2d8b7a6e5f40",
    );
    let message = Message::new(&from, id, &"1".repeat(128), message().ts_ms, true);
    let stream = inbox("user-000000000002");
    let operation = Operation::Append {
        key: message.key(&stream),
        stream,
        message,
        earlier: Vec::new(),
    };
    let message = ReplicaMessage::Append {
        attempt: 1000,
        offset: 1_000_000,
        operations: vec![operation],
    };
    let bytes = encoded(&Request::Replica(PartitionId(1000), Box::new(message))).len();
    assert!(bytes < 270, "{bytes} bytes");
}

#[test]
fn invalid_requests_are_refused() {
    let with = |change: fn(&mut Envelope)| changed(envelope(1), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.frames = Bytes::new()).is_err());
    assert!(with(|it| it.frames = Bytes::from_static(b"{}")).is_err());

    let with = |change: fn(&mut Delivery)| changed(delivery(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.messages.reverse()).is_err());
    assert!(with(|it| it.messages[0].0 = 0).is_err());
    assert!(with(|it| it.position = position(19)).is_err());

    let with = |change: fn(&mut Registration)| changed(registration(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.since_ms = 1 << 53).is_err());
    assert!(with(|it| it.leaving_ms = u64::MAX).is_err());

    let remove = |partition| {
        let (number, known) = (number(7), Vec::new());
        let message = ReplicaMessage::Remove { number, known };
        let request = Request::Replica(PartitionId(partition), Box::new(message));
        decode::<Request>(&encoded(&request))
    };
    let count = Partitions::DEFAULT.count();
    assert!(remove(count - 1).is_ok());
    assert!(remove(count).is_err());
}

fn registration() -> Registration {
    let requests = requests().into_iter();
    let mut registrations = requests.filter_map(|(_, request)| match request {
        Request::Register(registration) => Some(registration),
        _ => None,
    });
    registrations.next().unwrap()
}

#[test]
fn invalid_names_are_refused() {
    let key = |name: &[u8]| decode::<StreamKey>(&encoded(&Parts(1, &[name])));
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
        let message = Message::joined(from, id, "1", 7, true);
        decode::<Message>(&encoded(&message))
    };
    assert!(message("alice", "m").is_ok() && message("alice", &"m".repeat(64)).is_ok());
    assert!(message("alice", "").is_err() && message("alice", &"m".repeat(65)).is_err());
    assert!(message("", "m").is_err() && message("alice\n", "m").is_err());
    let long = encoded(&Parts(0, &[b"alice", &vec![b'm'; 70_000], b"1"]));
    assert!(decode::<Message>(&long).is_err());
}

#[test]
fn invalid_copies_are_refused() {
    let with = |change: fn(&mut StreamState)| changed(stream(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.read = 1 << 53).is_err());
    assert!(
        with(|it| it.last = 19).is_err(),
        "`last` is below the last offset"
    );
    assert!(with(|it| it.entries.clear()).is_err());
    assert!(with(|it| it.entries.reverse()).is_err());
    assert!(with(|it| it.entries[0] = Entry::new(0, 7, message(), &[])).is_err());

    let with = |change: fn(&mut Rest)| changed(rest(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.horizon = 1 << 53).is_err());
    assert!(with(|it| it.ids[0].1 = 1 << 53).is_err());
    assert!(with(|it| it.floors[0].0 = StreamHash(u64::MAX)).is_ok());

    let with = |change: fn(&mut Config)| changed(config(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.number = Number::ZERO).is_err());
    assert!(with(|it| it.root = Number::ZERO).is_err());

    let with = |change: fn(&mut Branch)| changed(branch(), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.tail = 1 << 53).is_err());
    assert!(with(|it| it.history.0[1].first = 9).is_err());
    assert!(with(|it| it.history.0[1].last = 7).is_err());
    assert!(with(|it| it.history.0.reverse()).is_err());
}

#[test]
fn an_epoch_given_by_a_client_may_have_any_value() {
    let owner = Process {
        started_ms: u64::MAX,
        id: u32::MAX,
    };
    let number = Number { round: 0, owner };
    assert_eq!(decode(&encoded(&number)), Ok(number));
}

fn node(id: &str) -> Member {
    Member {
        id: NodeId::new(id).unwrap(),
        generation: Generation(1_732_350_000_123),
        revision: 7,
        peer: "127.0.0.1:7101".into(),
        url: "ws://127.0.0.1:7001".into(),
        weight: 3,
        replicas: 2,
        draining: true,
        leaving: false,
        state: MemberState::Alive,
    }
}

#[test]
fn gossip_packets_survive_encoding() {
    use foca::Message as Kind;
    let (probe_number, n3) = (200, Identity::new(node("n3")));
    let (target, origin) = (n3.clone(), n3);
    let kinds = [
        Kind::Ping(probe_number),
        Kind::Ack(probe_number),
        Kind::PingReq {
            target: target.clone(),
            probe_number,
        },
        Kind::IndirectPing {
            origin: origin.clone(),
            probe_number,
        },
        Kind::IndirectAck {
            target,
            probe_number,
        },
        Kind::ForwardedAck {
            origin,
            probe_number,
        },
        Kind::Announce,
        Kind::Feed,
        Kind::Gossip,
        Kind::Broadcast,
        Kind::TurnUndead,
    ];
    for message in kinds {
        let header = foca::Header {
            src: Identity::new(node("n1")),
            src_incarnation: 65_535,
            dst: Identity::new(node("n2")),
            message,
        };
        let mut packet = Vec::new();
        GossipCodec.encode_header(&header, &mut packet).unwrap();
        packet.extend_from_slice(b"rest");
        let mut rest = packet.as_slice();
        assert_eq!(GossipCodec.decode_header(&mut rest).unwrap(), header);
        assert_eq!(rest, b"rest", "exactly one item is read");
    }
}

#[test]
fn a_member_that_does_not_fit_leaves_the_buffer_unchanged() {
    let member = Record::new(Identity::new(node("n1")), 9, foca::State::Suspect);
    let mut whole = Vec::new();
    GossipCodec.encode_member(&member, &mut whole).unwrap();
    for room in 0..whole.len() {
        let mut buffer = Vec::new().limit(room);
        assert!(GossipCodec.encode_member(&member, &mut buffer).is_err());
        assert!(buffer.get_ref().is_empty());
    }
    let read = GossipCodec.decode_member(whole.as_slice()).unwrap();
    assert_eq!(read, member);
}

#[test]
fn invalid_members_are_refused() {
    let with = |change: fn(&mut Member)| changed(node("n1"), change);
    assert!(with(|_| {}).is_ok());
    assert!(with(|it| it.weight = 0).is_err());
    assert!(with(|it| it.weight = 65).is_err());
    assert!(with(|it| it.replicas = 0).is_err());
    assert!(with(|it| it.replicas = 6).is_err());
    assert!(with(|it| it.generation = Generation(1 << 53)).is_err());
    assert!(with(|it| it.url = "x".repeat(1025).into()).is_err());
    assert!(with(|it| it.url = "ws://n1\r\nSet-Cookie: a=b".into()).is_err());
    assert!(with(|it| it.peer = "n1:7101\u{1b}[2J".into()).is_err());
    assert!(GossipCodec.decode_header(&b"\xff\xff\xff\x7f"[..]).is_err());
}

proptest! {
    #[test]
    fn a_damaged_message_is_refused_or_decodes_to_a_valid_value(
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
        if let Ok(request) = decode::<Request>(&damage(&encoded(which.get(&all_requests())))) {
            prop_assert_eq!(decode(&encoded(&request)), Ok(request));
        }
        if let Ok(reply) = decode::<Reply>(&damage(&encoded(&which.get(&replies()).1))) {
            prop_assert_eq!(decode(&encoded(&reply)), Ok(reply));
        }
    }
}

#[test]
fn an_empty_reply_is_refused() {
    let reply = Reply {
        seq: 7,
        outcome: Outcome::Done,
        answer: Answer::None,
    };
    let bytes = encoded(&reply);
    assert_eq!(decode(&bytes), Ok(reply));
    assert!(decode::<Reply>(&bytes.slice(..2)).is_err());
}
