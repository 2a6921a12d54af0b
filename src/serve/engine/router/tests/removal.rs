//! Removal of stored messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ringpost_chat::{SenderTombstone, Version};
use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_messaging::subsystem::{Caller, Response};
use ringpost_net::runtime::clock::{Clock, SystemClock};
use ringpost_protocol::api::user::Removal;
use ringpost_protocol::client::{Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::link::{Remove, RemoveMessages, Removed, ReplyBody, Request};
use tokio::sync::oneshot;

use super::{request_from, request_self, standalone_node};
use crate::clock::NodeClock;
use crate::router::Router;
use crate::router::removal::RemovalPart;
use crate::router::replies::ReplyTo;
use crate::router::testing::{bootstrap, session};
use crate::service::BackendService;

/// A clock that advances by one millisecond each time it is read.
#[derive(Debug)]
struct SteppingClock(Instant, AtomicU64);

impl Clock for SteppingClock {
    fn now(&self) -> Instant {
        self.0 + Duration::from_millis(self.1.fetch_add(1, Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        1_732_350_000_000
    }
}

const INBOXES: u64 = 100;

/// Stores one sender's message in each of [`INBOXES`] inboxes and runs the first step of their
/// removal. Returns the node, the tombstone, and the number of messages removed so far.
fn start_removal() -> (Router, SenderTombstone, u64) {
    let (mut router, _) = standalone_node(1 << 20);
    bootstrap(&router);
    let spammer = UserId::new("spammer").unwrap();
    let sender = session(&router, &spammer);
    for number in 0..INBOXES {
        let to = StreamKey::Inbox(UserId::new(&format!("u{number}")).unwrap());
        let send = SendRequest {
            id: number.to_string().into(),
            to: Recipient::Stream(to),
            body: "1".into(),
            qos: Qos::AtLeastOnce,
            notify: false,
            echo: true,
            meta: SendMeta::default(),
        };
        router.send(&sender, &send);
    }
    router.removals.clock = NodeClock::start(Arc::new(SteppingClock(
        SystemClock.now(),
        AtomicU64::new(0),
    )));
    let version = Version::at_ms(router.unix_ms() + 1);
    let mark = SenderTombstone {
        sender: spammer,
        version,
        remaining_ms: router.sender_tombstones_ms(),
    };
    let search = Remove::Search {
        mark: mark.clone(),
        from: 0,
        spares_newer: false,
    };
    let first = request_self(
        &router,
        Request::call(RemoveMessages {
            remove: search,
            not_after_ms: u64::MAX,
        }),
    )
    .try_recv();
    let first = first
        .ok()
        .and_then(|(_, body)| body.decode::<RemoveMessages>());
    let Some(Removed {
        outcome: Outcome::Done,
        messages,
        next,
        ..
    }) = first
    else {
        panic!("the first step failed");
    };
    // The stepping clock cut the step short, so part of the search remains.
    assert!(messages < INBOXES && next > 0);
    (router, mark, messages)
}

#[tokio::test]
async fn the_messages_of_one_sender_are_removed_in_small_steps() {
    let (router, mark, removed) = start_removal();
    let removal = Removal::SentBy(mark.sender);
    let service = BackendService::new(Arc::new(router));
    // The first call removes the remaining messages, and a second finds nothing.
    assert_eq!(service.remove(&removal, None).await, Ok(INBOXES - removed));
    assert_eq!(service.remove(&removal, None).await, Ok(0));
}

#[test]
fn node_finishes_an_abandoned_search() {
    let (router, ..) = start_removal();
    router.tick();
    assert_ne!(router.stats().stream_counts().held, 0);
    // Every read advances this clock.
    let deadline = router.removals.clock.now() + Duration::from_secs(6);
    while router.removals.clock.now() < deadline {}
    router.tick();
    assert_eq!(router.stats().stream_counts().held, 0);
}

#[test]
fn node_finishes_an_open_search_when_a_peer_sends_its_tombstone() {
    let (router, mark, _) = start_removal();
    request_from(&router, "n2", Request::SenderTombstones(vec![mark]));
    assert_eq!(router.stats().stream_counts().held, 0);
}

#[test]
fn a_removal_with_an_unfinished_part_fails() {
    let (reply_to, mut receiver) = oneshot::channel();
    let first = RemovalPart::first(ReplyTo::Caller(Caller::new(
        |Response { outcome, body }| {
            reply_to.send((outcome, body)).unwrap();
        },
    )));
    // Two parts remove 3 and 5 messages, but the second is dropped without settling. The response
    // reports the total and the highest version, with an unknown outcome.
    first.another(3, Version(2)).settle(Outcome::Done);
    drop(first.another(5, Version(1)));
    first.settle(Outcome::Done);
    let removed = Removed {
        outcome: Outcome::Unknown,
        messages: 8,
        next: 0,
        version: Version(2),
    };
    let body = ReplyBody::of::<RemoveMessages>(removed);
    assert_eq!(receiver.try_recv(), Ok((Outcome::Done, body)));
}
