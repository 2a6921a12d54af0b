//! A node forgets users and rooms that are gone. Otherwise each tick would take longer.

use std::time::Duration;

use super::tests::{later, session, starting_with};
use super::*;
use crate::id::{RoomName, UserId};
use crate::link::Outcome;
use crate::protocol::{Join, JoinRoom, Qos, Recipient, Send};
use crate::util::lock::locked;

/// Prefix of all names in these tests.
const MARK: &str = "gone-";

/// Counts these names in the debug output of the node's whole state, so that no list is missed.
fn mentions(dispatch: &Dispatch) -> usize {
    format!("{dispatch:?}").matches(MARK).count()
}

fn name(kind: &str, number: usize) -> String {
    format!("{MARK}{kind}-{number}")
}

/// Simulates a visit: a user joins ten rooms, subscribes to them and to a friend, and sends to the friend and to a
/// room. The friend acks the message, and both leave.
fn visit(dispatch: &Dispatch, number: usize) {
    let user = UserId::new(&name("user", number)).unwrap();
    let friend = UserId::new(&name("friend", number)).unwrap();
    let rooms = (0..10).map(|n| RoomName::new(&name("room", 10 * number + n)).unwrap());
    let rooms: Vec<RoomName> = rooms.collect();
    let visitor = session(dispatch, &user);
    let join = Join {
        id: "join".into(),
        rooms: (rooms.iter().cloned())
            .map(|room| JoinRoom::new(room, None))
            .collect(),
        single: false,
    };
    let mut joining = dispatch
        .begin_join(&visitor, join)
        .expect("the session may join");
    while dispatch.join_next(&mut joining) {}
    let watched: Vec<_> = (rooms.iter().cloned().map(StreamKey::Room))
        .chain([StreamKey::from(&friend)])
        .collect();
    dispatch.watch(&visitor, &watched, true).unwrap();
    let reader = session(dispatch, &friend);
    for to in [StreamKey::from(&friend), StreamKey::Room(rooms[0].clone())] {
        dispatch.send(
            &visitor,
            &Send {
                id: format!("{to:?}").into(),
                to: Recipient::Stream(to),
                body: "1",
                qos: Qos::AtLeastOnce,
                notify: false,
                echo: true,
            },
        );
    }
    let inbox = StreamKey::from(&friend);
    let last = dispatch.with_shard(&inbox, |shard, ctx, _| {
        let served = shard.streams.served(ctx, &inbox).unwrap();
        served.position(served.committed)
    });
    dispatch.ack(&reader, last);
    dispatch.close(&reader);
    dispatch.close(&visitor);
}

#[test]
fn a_node_forgets_all_users_and_rooms_that_are_gone() {
    let (dispatch, clock) = starting_with(1 << 20);
    dispatch.join();
    later(&dispatch, &clock, Duration::from_millis(250));
    for number in 0..20 {
        visit(&dispatch, number);
    }
    assert!(mentions(&dispatch) > 0);
    let wait = |time| {
        *locked(&clock.1) += time;
        (0..10).for_each(|_| dispatch.tick());
    };
    // After a few seconds the users count as offline. Only their messages are left.
    wait(Duration::from_secs(10));
    for shard in &dispatch.shards {
        let shard = locked(shard);
        assert_eq!((shard.directory.guests, shard.lanes.len()), (0, 0));
        assert!(shard.rosters.all().next().is_none() && shard.watches.is_empty());
        let rooms = format!("{:?}{:?}", shard.rooms, shard.watches);
        assert!(!rooms.contains(MARK), "{rooms}");
    }
    // Messages are stored for an hour.
    wait(Duration::from_secs(3600));
    assert_eq!(mentions(&dispatch), 0, "{dispatch:?}");
}

#[test]
fn subscriptions_of_a_peer_are_forgotten_when_it_reconnects() {
    let (dispatch, clock) = starting_with(1 << 20);
    dispatch.join();
    later(&dispatch, &clock, Duration::from_millis(250));
    let (peer, friend) = (NodeId::new("n2").unwrap(), UserId::new(MARK).unwrap());
    let (outcome, _) = dispatch.take_watch(&peer, &StreamKey::from(&friend), false);
    assert_eq!((outcome, mentions(&dispatch)), (Outcome::Done, 1));
    dispatch.peer_opened(&peer);
    assert_eq!(mentions(&dispatch), 0);
}
