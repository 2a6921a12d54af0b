//! Dispatch of RPCs from peers.

use std::time::Duration;

use ringpost_chat::{Bookmark, Content, Cursor};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_common::rpc::{Call, Payload};
use ringpost_protocol::link::catalog::RPCS;
use ringpost_protocol::link::{ReadClock, ReplyBody, Request};

use super::{request_from, run_for, standalone_node};
use crate::router::testing::bootstrap;

#[test]
fn an_unknown_or_undecodable_call_fails_without_affecting_later_ones() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    let inbox = StreamKey::from(&UserId::new("bob").unwrap());
    for name in RPCS.iter().map(|rpc| rpc.name).chain(["added_later"]) {
        for stream in [None, Some(inbox.clone())] {
            let call = Call {
                name: name.into(),
                stream,
                // MessagePack never uses this byte.
                request: Payload::from_bytes(&[0xc1]),
            };
            let response = request_from(&router, "n2", Request::Call(call));
            assert_eq!(
                response,
                Some((Outcome::Unreachable, ReplyBody::None)),
                "{name}"
            );
        }
    }
    let (outcome, _) = request_from(&router, "n2", Request::call(ReadClock)).unwrap();
    assert_eq!(outcome, Outcome::Done);
}

#[test]
fn a_request_for_a_partition_that_the_cluster_lacks_fails() {
    let (router, _) = standalone_node(1 << 20);
    bootstrap(&router);
    let cursor = Cursor {
        backup: 1,
        content: Content::Memory,
        partition: PartitionId(router.topology().view.partitions.count()),
        place: Bookmark::Start,
    };
    let response = request_from(&router, "n2", Request::Save(cursor));
    assert_eq!(response, Some((Outcome::Unreachable, ReplyBody::None)));
}
