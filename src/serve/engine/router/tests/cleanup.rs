//! A node must drop all state for departed users and rooms, or its ticks would keep getting slower.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::client::{Join, JoinRoom, Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::link::{Request, Watch};

use super::{request_from, run_for, standalone_node};
use crate::router::Router;
use crate::router::testing::{bootstrap, session};

/// Prefix of every name in these tests.
const PREFIX: &str = "gone-";

/// Counts the test's names in the router's debug output, which covers every collection.
fn count_mentions(router: &Router) -> usize {
    format!("{router:?}").matches(PREFIX).count()
}

/// Returns a name such as `gone-user-3`, which `count_mentions` will find.
fn prefixed_name(kind: &str, number: usize) -> String {
    format!("{PREFIX}{kind}-{number}")
}

/// Simulates a visit. A user joins ten rooms, watches their presence and a friend's, and sends to
/// the friend and to one room. The friend acks the message, and both disconnect.
/// `number` makes the user, friend and room names unique to this visit.
fn simulate_visit(router: &Router, number: usize) {
    let user = UserId::new(&prefixed_name("user", number)).unwrap();
    let friend = UserId::new(&prefixed_name("friend", number)).unwrap();
    let rooms = (0..10).map(|n| RoomName::new(&prefixed_name("room", 10 * number + n)).unwrap());
    let rooms: Vec<RoomName> = rooms.collect();
    let visitor = session(router, &user);
    // Join all ten rooms in one request.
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
    // Subscribe to the presence of every room and of the friend.
    let watched: Vec<_> = rooms
        .iter()
        .cloned()
        .map(StreamKey::Room)
        .chain([StreamKey::from(&friend)])
        .collect();
    router.watch(&visitor, &watched, true).unwrap();
    // The friend connects. Send one stored message to their inbox and one to the first room.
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
    // The friend acks everything that has been committed to the inbox.
    let inbox = StreamKey::from(&friend);
    let last_position = router.with_shard(&inbox, |shard, ctx| {
        let served = shard.streams.served(ctx, &inbox).unwrap();
        served.position(served.committed)
    });
    router.ack(&reader, last_position);
    router.close(&reader);
    router.close(&visitor);
}

#[test]
fn drops_all_state_for_departed_users_and_rooms() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    for number in 0..20 {
        simulate_visit(&router, number);
    }
    // Check that the names appear at all, or the assertions below would pass vacuously.
    assert!(count_mentions(&router) > 0);
    let advance_and_tick = |time| {
        clock.advance(time);
        (0..10).for_each(|_| router.tick());
    };
    // After a few seconds the users are offline, and only their messages remain.
    advance_and_tick(Duration::from_secs(10));
    for shard in router.shards.each() {
        assert_eq!(
            (shard.subscribers.guest_count(), shard.sending.pending()),
            (0, 0)
        );
        let rooms = format!("{:?}{:?}", shard.rooms, shard.presence);
        assert!(!rooms.contains(PREFIX), "{rooms}");
    }
    // Messages are retained for an hour.
    advance_and_tick(Duration::from_secs(3600));
    let observer_mentions = format!("{:?}", router.observer).matches(PREFIX).count();
    // Every component that holds the observer prints it.
    let expected_mentions = observer_mentions * Arc::strong_count(&router.observer);
    assert_eq!(count_mentions(&router), expected_mentions, "{router:?}");
    // Session closes are retained for a day.
    // One hour has already passed, so 23 more complete the day.
    advance_and_tick(Duration::from_hours(23));
    assert_eq!(count_mentions(&router), 0, "{router:?}");
}

#[test]
fn drops_subscriptions_of_a_peer_that_reconnects() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    let peer = NodeId::new("n2").unwrap();
    let friend = UserId::new(PREFIX).unwrap();
    // The peer subscribes to a user's presence. That subscription is the only mention of the user.
    let (outcome, _) = request_from(
        &router,
        "n2",
        Request::call(Watch {
            key: StreamKey::from(&friend),
            ends: false,
        }),
    )
    .unwrap();
    assert_eq!((outcome, count_mentions(&router)), (Outcome::Done, 1));
    // A new connection from the peer discards the subscriptions made over the previous one.
    router.peer_opened(&peer);
    assert_eq!(count_mentions(&router), 0);
}
