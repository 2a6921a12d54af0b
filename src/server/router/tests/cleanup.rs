//! A node forgets users and rooms that are gone. Otherwise each tick would take longer.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost_base::util::lock::locked;
use ringpost_protocol::client::{Join, JoinRoom, Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::link::Request;

use super::{ask_as, found, later, session, starting_with};
use crate::router::Router;

/// Prefix of all names in these tests.
const MARK: &str = "gone-";

/// Counts these names in the debug output of the node's whole state, so that no list is missed.
fn mentions(router: &Router) -> usize {
    format!("{router:?}").matches(MARK).count()
}

fn name(kind: &str, number: usize) -> String {
    format!("{MARK}{kind}-{number}")
}

/// Simulates a visit: a user joins ten rooms, subscribes to them and to a friend, and sends to the friend and to a
/// room. The friend acks the message, and both leave.
fn visit(router: &Router, number: usize) {
    let user = UserId::new(&name("user", number)).unwrap();
    let friend = UserId::new(&name("friend", number)).unwrap();
    let rooms = (0..10).map(|n| RoomName::new(&name("room", 10 * number + n)).unwrap());
    let rooms: Vec<RoomName> = rooms.collect();
    let visitor = session(router, &user);
    let join = Join {
        id: "join".into(),
        rooms: rooms
            .iter()
            .cloned()
            .map(|room| JoinRoom::new(room, None))
            .collect(),
        single: false,
        expires_at: None,
        token_data: None,
    };
    let mut joining = router
        .begin_join(&visitor, join, false)
        .expect("the session may join");
    while router.join_next(&mut joining) {}
    let watched: Vec<_> = rooms
        .iter()
        .cloned()
        .map(StreamKey::Room)
        .chain([StreamKey::from(&friend)])
        .collect();
    router.watch(&visitor, &watched, true).unwrap();
    let reader = session(router, &friend);
    for to in [StreamKey::from(&friend), StreamKey::Room(rooms[0].clone())] {
        router.send(
            &visitor,
            &SendRequest {
                id: format!("{to:?}").into(),
                to: Recipient::Stream(to),
                body: "1".into(),
                qos: Qos::AtLeastOnce,
                notify: false,
                echo: true,
                meta: SendMeta::default(),
            },
        );
    }
    let inbox = StreamKey::from(&friend);
    let last = router.with_shard(&inbox, |shard, ctx| {
        let served = shard.streams.served(ctx, &inbox).unwrap();
        served.position(served.committed)
    });
    router.ack(&reader, last);
    router.close(&reader);
    router.close(&visitor);
}

#[test]
fn a_node_forgets_all_users_and_rooms_that_are_gone() {
    let (router, clock) = starting_with(1 << 20);
    found(&router);
    later(&router, &clock, Duration::from_millis(250));
    for number in 0..20 {
        visit(&router, number);
    }
    assert!(mentions(&router) > 0);
    let wait = |time| {
        *locked(&clock.1) += time;
        (0..10).for_each(|_| router.tick());
    };
    // After a few seconds the users count as offline. Only their messages are left.
    wait(Duration::from_secs(10));
    for shard in router.shards.each() {
        assert_eq!(
            (shard.subscribers.guest_count(), shard.sending.pending()),
            (0, 0)
        );
        let rooms = format!("{:?}{:?}", shard.rooms, shard.presence);
        assert!(!rooms.contains(MARK), "{rooms}");
    }
    // Messages are stored for an hour.
    wait(Duration::from_secs(3600));
    let closes = format!("{:?}", router.observer).matches(MARK).count();
    // Each part of the router that has the observer prints it.
    let printed = closes * Arc::strong_count(&router.observer);
    assert_eq!(mentions(&router), printed, "{router:?}");
    // Operators find the closes for a day.
    wait(Duration::from_secs(23 * 3600));
    assert_eq!(mentions(&router), 0, "{router:?}");
}

#[test]
fn subscriptions_of_a_peer_are_forgotten_when_it_reconnects() {
    let (router, clock) = starting_with(1 << 20);
    found(&router);
    later(&router, &clock, Duration::from_millis(250));
    let (peer, friend) = (NodeId::new("n2").unwrap(), UserId::new(MARK).unwrap());
    let (outcome, _) = ask_as(
        &router,
        "n2",
        Request::Watch {
            key: StreamKey::from(&friend),
            ends: false,
        },
    )
    .unwrap();
    assert_eq!((outcome, mentions(&router)), (Outcome::Done, 1));
    router.peer_opened(&peer);
    assert_eq!(mentions(&router), 0);
}
