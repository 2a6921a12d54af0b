use std::fmt::Write as _;

use bytes::BufMut as _;
use foca::Codec as _;
use prost::Message as _;
use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::membership::{Exchange, HealthFeedback, Identity, Record};
use ringpost_cluster::ring::view::{Member, Metadata, Unstable};

use super::{GossipCodec, WireError, proto};

/// Changes the protobuf form of a value, as only another program could, and converts it back.
fn tampered<P: From<T>, T: TryFrom<P, Error = WireError>>(
    value: T,
    change: fn(&mut P),
) -> Result<T, WireError> {
    let mut proto = P::from(value);
    change(&mut proto);
    proto.try_into()
}

/// Detects encoding changes. Adding a line is compatible, but changing one requires a new
/// `PROTOCOL_VERSION`.
#[test]
fn encoding_matches_the_golden_file() {
    let headers = headers().into_iter().map(proto::GossipHeader::from);
    let headers = headers.map(|header| ("gossip", header.encode_to_vec()));
    let response = proto::MemberList::from(exchange_response());
    let others = [
        (
            "record",
            proto::MemberRecord::from(record()).encode_to_vec(),
        ),
        ("opinion", response.encode_to_vec()),
    ];
    let mut found = String::new();
    for (name, bytes) in headers.chain(others) {
        write!(found, "{name}: ").unwrap();
        for byte in bytes {
            write!(found, "{byte:02x}").unwrap();
        }
        found.push('\n');
    }
    assert!(found == include_str!("golden.txt"), "found:\n{found}");
}

#[test]
fn protocol_version_is_pinned() {
    assert_eq!(super::PROTOCOL_VERSION, 43);
}

fn node(id: &str) -> Member {
    let (id, generation) = (NodeId::new(id).unwrap(), Generation(1_732_350_000_123));
    Member {
        revision: 7,
        weight: 3,
        draining: true,
        metadata: Metadata {
            is_fit: false,
            stable_min: 2,
            data: [2, 3].into(),
        },
        ..Member::new(id, generation, "127.0.0.1:7101", "ws://127.0.0.1:7001")
    }
}

fn record() -> Record {
    Record::new(Identity::new(node("n1")), 9, foca::State::Suspect)
}

/// Returns the response of an unstable node in an exchange.
fn exchange_response() -> Exchange {
    let is_late = true;
    let outages = 3;
    let from = Member {
        unstable: Some(Unstable::Flapping),
        ..node("n1")
    };
    Exchange {
        from: Record::alive(Identity::new(from)),
        digest: 0,
        members: Vec::new(),
        feedback: HealthFeedback { is_late, outages },
    }
}

#[test]
fn instability_and_health_feedback_round_trip() {
    let read = Exchange::try_from(proto::MemberList::from(exchange_response())).unwrap();
    assert_eq!(
        (read.from, read.feedback),
        (exchange_response().from, exchange_response().feedback)
    );
}

/// Returns a header of every kind.
fn headers() -> Vec<foca::Header<Identity>> {
    use foca::Message as Kind;
    let probe_number = 200;
    let n3 = Identity::new(node("n3"));
    let target = n3.clone();
    let origin = n3;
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
    let header = |message| foca::Header {
        src: Identity::new(node("n1")),
        src_incarnation: 65_535,
        dst: Identity::new(node("n2")),
        message,
    };
    kinds.map(header).into()
}

#[test]
fn gossip_packets_round_trip() {
    for header in headers() {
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
    let member = record();
    let mut encoded_member = Vec::new();
    GossipCodec
        .encode_member(&member, &mut encoded_member)
        .unwrap();
    for capacity in 0..encoded_member.len() {
        let mut buffer = Vec::new().limit(capacity);
        assert!(GossipCodec.encode_member(&member, &mut buffer).is_err());
        assert!(buffer.get_ref().is_empty());
    }
    let read = GossipCodec
        .decode_member(encoded_member.as_slice())
        .unwrap();
    assert_eq!(read, member);
}

#[test]
fn invalid_members_are_rejected() {
    let with = |change: fn(&mut Member)| {
        let mut member = node("n1");
        change(&mut member);
        Identity::try_from(proto::Member::from(Identity::new(member)))
    };
    assert!(with(|_| {}).is_ok());
    assert!(with(|member| member.weight = 0).is_err());
    assert!(with(|member| member.weight = 65).is_err());
    assert!(with(|member| member.metadata.stable_min = 9).is_err());
    assert!(with(|member| member.metadata.data = [0; 256].into()).is_ok());
    assert!(with(|member| member.metadata.data = [0; 257].into()).is_err());
    assert!(with(|member| member.generation = Generation(1 << 53)).is_err());
    assert!(with(|member| member.url = "x".repeat(1025).into()).is_err());
    assert!(with(|member| member.url = "ws://n1\r\nSet-Cookie: a=b".into()).is_err());
    assert!(with(|member| member.peer = "n1:7101\u{1b}[2J".into()).is_err());
    let in_zone =
        with(|member| member.zone = ringpost_base::id::ZoneName::new("eu-1a").ok()).unwrap();
    assert_eq!(in_zone.zone.as_ref().unwrap().as_str(), "eu-1a");
    assert!(
        tampered(in_zone, |proto: &mut proto::Member| proto.zone =
            "eu\n1a".into())
        .is_err()
    );
    assert!(
        tampered(record(), |proto: &mut proto::MemberRecord| proto.liveness =
            0)
        .is_err()
    );
    assert!(
        tampered(record(), |proto: &mut proto::MemberRecord| proto
            .incarnation =
            1 << 16)
        .is_err()
    );
    assert!(GossipCodec.decode_header(&b"\xff\xff\xff\x7f"[..]).is_err());
}
