//! Fan-out to large rooms.

use std::time::Duration;

use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::client::{Join, JoinRoom, Qos, Recipient, SendMeta, SendRequest};

use super::{run_for, standalone_node};
use crate::router::testing::{bootstrap, session};

const LISTENERS: u64 = 500;
/// The most listeners that one fan-out turn may deliver to.
const TURN_MAX: u64 = 100;

#[test]
fn large_rooms_fan_out_in_small_turns() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    let room = RoomName::new("lobby").unwrap();
    let join = |number| {
        let listener = session(&router, &UserId::new(&format!("u{number}")).unwrap());
        let join = Join {
            id: "j".into(),
            rooms: vec![JoinRoom::new(room.clone(), None)],
            single: true,
            expires_at: None,
            token_data: None,
        };
        let mut joining = router
            .begin_join(&listener, join, false)
            .expect("the session may join");
        while router.join_next(&mut joining) {}
        listener
    };
    let listeners: Vec<_> = (0..LISTENERS).map(join).collect();
    let delivered = || router.counters().messages_out.get();
    for (id, qos) in [("m1", Qos::AtLeastOnce), ("m2", Qos::AtMostOnce)] {
        let before = delivered();
        let send = SendRequest {
            id: id.into(),
            to: Recipient::Stream(StreamKey::Room(room.clone())),
            body: "1".into(),
            qos,
            notify: false,
            echo: true,
            meta: SendMeta::default(),
        };
        router.send(&listeners[0], &send);
        // Run one turn at a time, and check how many deliveries each one adds.
        let mut delivered_so_far = before;
        loop {
            let new = delivered() - delivered_so_far;
            assert!(new <= TURN_MAX, "{new} listeners in one turn");
            delivered_so_far += new;
            if !router.fan_out_next() {
                break;
            }
        }
        assert_eq!(delivered_so_far - before, LISTENERS);
    }
}
