//! A node must drop all state for departed users and rooms, or its ticks would keep getting slower.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost_protocol::client::{Join, JoinRoom, Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::link::Request;

use super::{bootstrap, request_from, run_for, session, standalone_node};
use crate::router::Router;

/// Prefix of every name in these tests.
const PREFIX: &str = "gone-";

/// Counts the test's names in the router's debug output, which covers every collection.
fn mentions(router: &Router) -> usize {
    format!("{router:?}").matches(PREFIX).count()
}

fn name(kind: &str, number: usize) -> String {
    format!("{PREFIX}{kind}-{number}")
}

/// Simulates a visit. A user joins ten rooms, watches their presence and a friend's, and sends to
/// the friend and to one room. The friend acks the message, and both disconnect.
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
fn drops_all_state_for_departed_users_and_rooms() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    for number in 0..20 {
        visit(&router, number);
    }
    assert!(mentions(&router) > 0);
    let wait = |time| {
        clock.advance(time);
        (0..10).for_each(|_| router.tick());
    };
    // After a few seconds the users are offline, and only their messages remain.
    wait(Duration::from_secs(10));
    for shard in router.shards.each() {
        assert_eq!(
            (shard.subscribers.guest_count(), shard.sending.pending()),
            (0, 0)
        );
        let rooms = format!("{:?}{:?}", shard.rooms, shard.presence);
        assert!(!rooms.contains(PREFIX), "{rooms}");
    }
    // Messages are retained for an hour.
    wait(Duration::from_secs(3600));
    let closes = format!("{:?}", router.observer).matches(PREFIX).count();
    // Every component that holds the observer prints it.
    let printed = closes * Arc::strong_count(&router.observer);
    assert_eq!(mentions(&router), printed, "{router:?}");
    // Session closes are retained for a day.
    wait(Duration::from_secs(23 * 3600));
    assert_eq!(mentions(&router), 0, "{router:?}");
}

#[test]
fn drops_subscriptions_of_a_peer_that_reconnects() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    let peer = NodeId::new("n2").unwrap();
    let friend = UserId::new(PREFIX).unwrap();
    let (outcome, _) = request_from(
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
