//! Fuzzes the membership state machine with arbitrary messages from peers.

use std::time::Duration;

use bytes::Bytes;
use foca::Codec as _;
use prost::Message as _;
use ringpost::config::GossipConfig;
use ringpost::id::{Generation, NodeId};
use ringpost_cluster::membership::{Exchange, Identity, Input, Membership, Output};
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_map::advertised::Storage;
use ringpost_net::wire::{GossipCodec, proto};

/// The size of the smallest member record: a one-letter ID, a generation and a weight.
const RECORD_BYTES_MIN: usize = 7;

/// The input is a sequence of steps, each consisting of a kind byte, a big-endian 16-bit length and
/// that many bytes of data.
///
/// Peers must be able to decode everything that the node sends. The node must never lose its own
/// record, and the number of other records must be bounded by the input size.
pub fn membership(data: &[u8]) {
    let identity = identity("n1");
    let config = GossipConfig::default();
    let mut membership = Membership::new(
        identity,
        "ringpost",
        vec!["seed:7101".into()],
        config,
        GossipCodec,
        1,
    );
    let mut now = Duration::ZERO;
    let mut received_bytes = 0;
    let mut rest = data;
    while let [kind, high, low, after @ ..] = rest {
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(after.len());
        let (bytes, next) = after.split_at(length);
        rest = next;
        received_bytes += length;
        step(&mut membership, &mut now, *kind, bytes);
        drain_outputs(&mut membership);
        let view = membership.view();
        assert!(view.me().is_some());
        assert!(view.members.len() <= 1 + received_bytes / RECORD_BYTES_MIN);
        assert_eq!(membership.identity().id.as_str(), "n1");
    }
}

fn step(membership: &mut Membership<GossipCodec>, now: &mut Duration, kind: u8, bytes: &[u8]) {
    match kind % 8 {
        0..=2 => membership.handle(*now, Input::Packet(Bytes::copy_from_slice(bytes))),
        3 => {
            let request = proto::MemberList::decode(bytes).ok();
            if let Some(Ok(request)) = request.map(Exchange::try_from) {
                let response = membership.handle_exchange(*now, request);
                let response = Exchange::try_from(proto::MemberList::from(response));
                response.expect("peers must be able to decode this");
            }
        }
        4 => {
            let response = proto::MemberList::decode(bytes).ok();
            if let Some(Ok(response)) = response.map(Exchange::try_from) {
                membership.handle(*now, Input::ExchangeResponse(response));
            }
        }
        5 | 6 => {
            if let Some(at) = membership.next_deadline() {
                *now = at.max(*now);
                membership.on_timeout(*now);
            }
        }
        _ if kind > 250 => membership.handle(*now, Input::Leave),
        _ => {
            let is_leaving = kind.is_multiple_of(2);
            membership.handle(
                *now,
                Input::Drain {
                    is_leaving,
                    restarts: kind.is_multiple_of(3),
                },
            );
        }
    }
}

fn drain_outputs(membership: &mut Membership<GossipCodec>) {
    while let Some(output) = membership.poll_output() {
        match output {
            Output::Send(_, packet) => {
                let mut rest = &*packet;
                GossipCodec
                    .decode_header(&mut rest)
                    .expect("peers must be able to decode this");
            }
            Output::Exchange(_, exchange) => {
                let exchange = Exchange::try_from(proto::MemberList::from(exchange));
                exchange.expect("peers must be able to decode this");
            }
            Output::ViewChanged(_) | Output::Replaced { .. } => {}
        }
    }
}

fn identity(id: &str) -> Identity {
    Identity::new(Member {
        id: NodeId::new(id).expect("valid ID"),
        generation: Generation(1_732_350_000_123),
        revision: 0,
        peer: "127.0.0.1:7101".into(),
        url: "ws://127.0.0.1:7001".into(),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: MemberState::Alive,
    })
}
