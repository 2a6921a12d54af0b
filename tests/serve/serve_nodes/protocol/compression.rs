//! WebSocket compression (`permessage-deflate`, RFC 7692) between a node and its clients.

use ringpost_testkit::raw_ws::{CLOSE, ClientFrame, RawWs, TEXT};
use ringpost_testkit::{Cluster, Node};
use serde_json::{Value, json};
use zlib_rs::{Deflate, DeflateFlush, Inflate, InflateFlush};

const AUTO: [&str; 2] = ["--compression", "auto"];
const EXTENSION: &str = "Sec-WebSocket-Extensions";
/// RSV1, the bit that marks a compressed message.
const COMPRESSED: u8 = 4;
/// Senders strip these bytes from the end of a compressed message (RFC 7692, section 7.2.1).
const TAIL: &[u8] = &[0, 0, 0xff, 0xff];

fn connect(node: &Node, path: &str, offer: &str) -> RawWs {
    let client = RawWs::connect_with(&node.listen.to_string(), path, &[(EXTENSION, offer)]);
    client.expect("the handshake succeeds")
}

fn compressed(text: &str) -> ClientFrame {
    let mut deflate = Deflate::new(6, false, 15);
    let mut bytes = vec![0; text.len() + 100];
    let flushed = deflate.compress(text.as_bytes(), &mut bytes, DeflateFlush::SyncFlush);
    flushed.expect("a large enough buffer");
    bytes.truncate(usize::try_from(deflate.total_out()).expect("a short text"));
    let payload = bytes.strip_suffix(TAIL).expect("a flushed block");
    ClientFrame::text(payload).rsv(COMPRESSED)
}

/// Reads the next message. Also returns whether it was compressed.
fn next(client: &mut RawWs) -> (Value, bool) {
    let frame = client.read_frame().expect("a frame").expect("a frame");
    assert_eq!(frame.opcode, TEXT, "{frame:?}");
    let mut text = frame.payload.clone();
    let is_compressed = frame.rsv == COMPRESSED;
    if is_compressed {
        // The server uses no context takeover, so each message needs a new decompressor.
        let mut inflate = Inflate::new(false, 15);
        let input = [&frame.payload, TAIL].concat();
        text = vec![0; 100_000];
        let inflated = inflate.decompress(&input, &mut text, InflateFlush::SyncFlush);
        inflated.expect("complete data");
        text.truncate(usize::try_from(inflate.total_out()).expect("a short text"));
    }
    let value = serde_json::from_slice(&text).expect("valid JSON");
    (value, is_compressed)
}

fn next_of_type(client: &mut RawWs, kind: &str) -> (Value, bool) {
    loop {
        let (value, is_compressed) = next(client);
        if value["type"] == kind {
            return (value, is_compressed);
        }
    }
}

#[test]
fn large_messages_are_compressed_for_clients_that_support_it() {
    let cluster = Cluster::of(1, &AUTO);
    let node = &cluster.nodes[0];
    let offers = [
        ("permessage-deflate; client_max_window_bits", true),
        ("permessage-deflate; server_max_window_bits=15", true),
        // The large message does not fit in a 2^10-byte window.
        ("permessage-deflate; server_max_window_bits=10", false),
        ("permessage-deflate; unknown=1", false),
    ];
    let mut members = offers.map(|(offer, _)| {
        let mut member = connect(node, "/ws?user=u", offer);
        next_of_type(&mut member, "welcome");
        let join = json!({"type": "join", "id": "j", "room": "lobby"}).to_string();
        member.send(&ClientFrame::text(&join)).expect("frame sent");
        next_of_type(&mut member, "receipt");
        member
    });
    let accepted = members
        .each_ref()
        .map(|member| member.response_header(&EXTENSION.to_lowercase()));
    assert!(accepted[0].is_some_and(|header| header.contains("server_no_context_takeover")));
    assert_eq!(accepted[3], None);
    let body = "a line that repeats itself. ".repeat(200);
    for (id, body) in [("large", &*body), ("small", "hello")] {
        let to = json!({"room": "lobby"});
        let send = json!({"type": "send", "id": id, "to": to, "body": body, "qos": 0});
        members[0]
            .send(&compressed(&send.to_string()))
            .expect("frame sent");
        for (member, (offer, reads_large)) in members.iter_mut().zip(offers) {
            let (message, is_compressed) = next_of_type(member, "message");
            assert_eq!(message["body"], body, "{offer}");
            assert_eq!(is_compressed, reads_large && id == "large", "{offer} {id}");
        }
    }
}

#[test]
fn a_client_can_receive_more_compressed_data_than_its_queue_holds() {
    let cluster = Cluster::of(1, &AUTO);
    let mut client = connect(&cluster.nodes[0], "/ws?user=u", "permessage-deflate");
    next_of_type(&mut client, "welcome");
    // In total, these messages exceed the session's queue limit.
    for number in 0..40 {
        let body = format!("{number} ").repeat(15_000);
        let to = json!({"user": "u"});
        let send = json!({"type": "send", "id": "m", "to": to, "body": body, "qos": 0});
        client
            .send(&compressed(&send.to_string()))
            .expect("frame sent");
        let (message, is_compressed) = next_of_type(&mut client, "message");
        assert!(is_compressed && message["body"] == body, "{number}");
    }
}

#[test]
fn centrifugo_clients_get_large_messages_compressed() {
    let cluster = Cluster::of(1, &AUTO);
    let path = "/connection/websocket?user=u";
    let mut client = connect(&cluster.nodes[0], path, "permessage-deflate");
    let body = "a line that repeats itself. ".repeat(200);
    for (id, command) in [
        (1, json!({"connect": {}})),
        (2, json!({"subscribe": {"channel": "lobby"}})),
        (3, json!({"publish": {"channel": "lobby", "data": body}})),
    ] {
        let mut command = command;
        command["id"] = id.into();
        client
            .send(&compressed(&command.to_string()))
            .expect("frame sent");
    }
    let (push, is_compressed) = loop {
        let (reply, is_compressed) = next(&mut client);
        if let Some(publication) = reply["push"].get("pub") {
            break (publication.clone(), is_compressed);
        }
    };
    assert_eq!(push["data"], body);
    assert!(is_compressed);
}

#[test]
fn an_invalid_or_oversized_compressed_message_closes_the_connection() {
    let cluster = Cluster::of(1, &AUTO);
    let node = &cluster.nodes[0];
    // A decompression bomb, with a ratio of about 1,000:1.
    let bomb = compressed(&"0".repeat(60_000_000));
    assert!(bomb.payload.len() < 65536);
    let corrupt = ClientFrame::text([0xff; 9]).rsv(COMPRESSED);
    let not_text = ClientFrame::text(b"\x00\x01\x00\xfe\xff\xff").rsv(COMPRESSED);
    let in_the_middle = ClientFrame::continuation("").rsv(COMPRESSED);
    let fragmented = [
        ClientFrame::text("").more().encode(),
        in_the_middle.encode(),
    ]
    .concat();
    for (bytes, code) in [
        (bomb.encode(), 1009),
        (corrupt.encode(), 1002),
        (not_text.encode(), 1007),
        (fragmented, 1002),
        (ClientFrame::ping("").rsv(COMPRESSED).encode(), 1002),
    ] {
        let mut client = connect(node, "/ws?user=u", "permessage-deflate");
        next_of_type(&mut client, "welcome");
        // The first violation closes the connection, so the metric does not count the second one.
        client
            .send_raw(&[&bytes[..], &bytes].concat())
            .expect("frame sent");
        let close = client.read_frame().expect("a frame").expect("a frame");
        assert_eq!((close.opcode, close.close_code()), (CLOSE, Some(code)));
    }
    assert_eq!(node.metric("ringpost_protocol_errors_total"), 5);
}

#[test]
fn messages_sent_in_one_packet_arrive_one_by_one() {
    let cluster = Cluster::of(2, &AUTO);
    let [user, sender] = [1, 0].map(|index| cluster.user_of(index, "u"));
    let at = |index: usize, path: &str, offer| connect(&cluster.nodes[index], path, offer);
    let session = format!("/ws?user={user}");
    let mut readers = ["", "permessage-deflate"].map(|offer| {
        let mut reader = at(1, &session, offer);
        next_of_type(&mut reader, "welcome");
        reader
    });
    let mut other = at(1, &format!("/connection/websocket?user={user}"), "");
    let hello = json!({"id": 1, "connect": {}}).to_string();
    other.send(&ClientFrame::text(&hello)).expect("frame sent");
    next(&mut other);
    let mut sender = at(0, &format!("/ws?user={sender}"), "");
    next_of_type(&mut sender, "welcome");
    let body = |number: usize| format!("{number} ").repeat(1 + number % 3 * 500);
    let packet = (0..20).map(|number| {
        let to = json!({"user": user});
        let send = json!({"type": "send", "to": to, "body": body(number), "qos": 0});
        ClientFrame::text(send.to_string()).encode()
    });
    let packet = packet.collect::<Vec<_>>().concat();
    sender.send_raw(&packet).expect("frames sent");
    for number in 0..20 {
        for (reader, compresses) in readers.iter_mut().zip([false, true]) {
            let (message, is_compressed) = next_of_type(reader, "message");
            assert_eq!(message["body"], body(number));
            assert_eq!(is_compressed, compresses && number % 3 > 0, "{number}");
        }
        let (reply, _) = next(&mut other);
        assert_eq!(reply["push"]["pub"]["data"], body(number), "{reply}");
    }
}
