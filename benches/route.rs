//! Microbenchmarks for a node's per-message work, without sockets: finding the owner, parsing the
//! request, encoding the recipient's frame, and encoding and decoding messages between nodes.

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use criterion::{Criterion, criterion_group, criterion_main};
use ringpost::id::{Generation, NodeId, StreamKey, UserId};
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_map::advertised::Storage;
use ringpost_protocol::client::{Outgoing, RequestLimits, Shared, TransientMessages, json};
use ringpost_protocol::link::{Contents, Envelope, Request};
use ringpost_protocol::websocket::frame::{Decoder, FrameLimits};
use ringpost_protocol::wire::{Requests, Wire as _};

const NODES: usize = 100;
const LIMITS: RequestLimits = RequestLimits {
    presence_users_max: 256,
    rooms_max: 1000,
};
const REQUEST: &str = r#"{"type":"send","id":"0d7f9a62-5b0e-4f0a-9d50-8f1f6a2f5d11","to":{"user":"user-123456"},"body":{"text":"hello there, this is a message of usual size","n":42},"qos":0}"#;

fn view() -> View {
    let members = (0..NODES).map(|n| Member {
        revision: 0,
        id: NodeId::new(&format!("node-{n}")).expect("a valid ID"),
        generation: Generation(1),
        peer: Arc::from("127.0.0.1:7101"),
        url: Arc::from("ws://127.0.0.1:7001"),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: MemberState::Alive,
    });
    let me = NodeId::new("node-0").expect("a valid ID");
    View::new(
        me,
        Seed::for_cluster("bench"),
        Partitions::DEFAULT,
        members.collect(),
    )
}

fn message() -> Shared<TransientMessages> {
    let [from, to] =
        ["user-654321", "user-123456"].map(|name| UserId::new(name).expect("a valid ID"));
    let mut message = TransientMessages::new(from, (&to).into(), 1_732_350_000_123);
    let body = r#"{"text":"hello there, this is a message of usual size"}"#;
    message.push("0d7f9a62-5b0e-4f0a-9d50-8f1f6a2f5d11", body);
    Shared::new(message)
}

fn envelope() -> Envelope {
    let to = StreamKey::Inbox(UserId::new("user-123456").expect("a valid ID"));
    Envelope::new(to, Contents::Messages(message()))
}

fn owner_lookup(c: &mut Criterion) {
    let view = view();
    let users: Vec<String> = (0..1024).map(|n| format!("user-{n:011}")).collect();
    let mut next = users.iter().cycle();
    c.bench_function("owner of a user, 100 nodes", |b| {
        b.iter(|| view.owner(black_box(next.next().expect("a cycle"))));
    });
}

fn client_side(c: &mut Criterion) {
    c.bench_function("parse a send", |b| {
        b.iter(|| json::parse(black_box(REQUEST), &LIMITS).is_ok());
    });
    let limits = FrameLimits {
        message_bytes_max: 65_536,
        fragments_max: 1024,
    };
    let mut frame = vec![0x81, 0x80 | 0x7e];
    frame.extend_from_slice(&u16::try_from(REQUEST.len()).expect("short").to_be_bytes());
    frame.extend_from_slice(&[0; 4]);
    frame.extend_from_slice(REQUEST.as_bytes());
    c.bench_function("decode the frame of a send", |b| {
        b.iter(|| {
            let events = Decoder::new(false).decode(&limits, black_box(&mut frame));
            events.len()
        });
    });
    c.bench_function("encode the frame for the recipient", |b| {
        // The message is not shared, so its encoding is not cached between iterations.
        let outgoing = Outgoing::Transient(message());
        b.iter(|| json::encode(black_box(&outgoing)));
    });
}

fn between_nodes(c: &mut Criterion) {
    let request = Request::Envelope(envelope());
    c.bench_function("encode an envelope", |b| {
        b.iter(|| Requests::new(vec![(7, black_box(request.clone()))]).encode_to_vec());
    });
    let wire = Bytes::from(Requests::new(vec![(7, request)]).encode_to_vec());
    c.bench_function("decode an envelope", |b| {
        b.iter(|| {
            let batch = Requests::decode(black_box(&wire)).expect("a valid batch");
            batch.items.len()
        });
    });
}

criterion_group!(benches, owner_lookup, client_side, between_nodes);
criterion_main!(benches);
