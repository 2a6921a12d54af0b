//! Sessions, rooms and lists while their partitions are unavailable, here because the node has lost
//! its quorum.

use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::{Position, Resume, SendCondition};
use ringpost_common::error::{CloseCode, ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_map::MapState;
use ringpost_messaging::auth::login::Principal;
use ringpost_messaging::conversations::lists;
use ringpost_messaging::subsystem::{Caller, SessionHandle as _};
use ringpost_protocol::client::conversation::RoomsQuery;
use ringpost_protocol::client::{Join, JoinRoom, Qos, Recipient};
use serde_json::Value;
use tokio::sync::oneshot;

use super::counting::message;
use super::slow_readers::read;
use super::{map_of, publish, run_for, standalone_node};
use crate::router::testing::{ManualClock, bootstrap, session};
use crate::router::{Recovery, Router, Session, SessionConfig};

const SECOND: Duration = Duration::from_secs(1);

/// A standalone node whose quorum can be taken away and restored.
struct Node {
    router: Router,
    clock: Arc<ManualClock>,
}

impl Node {
    fn new() -> Self {
        let (router, clock) = standalone_node(1 << 20);
        bootstrap(&router);
        run_for(&router, &clock, SECOND);
        Self { router, clock }
    }

    fn run(&self, time: Duration) {
        run_for(&self.router, &self.clock, time);
    }

    /// Expires the node's lease, and runs until the node considers itself cut off.
    fn lose_quorum(&self) {
        let map_state = self.router.topology().map_state.clone();
        self.router.apply_map_state(MapState {
            lease_until: Duration::ZERO,
            ..map_state
        });
        self.run(4 * SECOND);
        assert!(self.router.cluster.is_cut_off());
    }

    /// Republishes the partition map, which renews the lease, and runs for 4 s.
    fn regain_quorum(&self) {
        publish(map_of(&self.router), &[&self.router]);
        self.run(4 * SECOND);
    }

    fn session(&self, name: &str) -> Arc<Session> {
        session(&self.router, &user(name))
    }

    /// Joins `session` to `rooms` in one request, resuming from `since` if it is set.
    fn join(&self, session: &Arc<Session>, rooms: &[&RoomName], since: Option<Resume>) {
        let to_join = |room: &&RoomName| JoinRoom::new((*room).clone(), since);
        let join = Join {
            id: "j".into(),
            rooms: rooms.iter().map(to_join).collect(),
            single: rooms.len() == 1,
            expires_at: None,
            token_data: None,
        };
        let mut joining = self.router.begin_join(session, join, false).unwrap();
        while self.router.join_next(&mut joining) {}
    }

    /// Returns the nonce of a session's latest registration.
    fn nonce(&self, session: &Session) -> u64 {
        let shard = self.router.lock(session.inbox());
        shard.inboxes.registration(session).unwrap()
    }
}

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn to_bob() -> Recipient {
    Recipient::Stream(StreamKey::Inbox(user("bob")))
}

/// Drains a session's outbox and returns one field from each frame.
/// `pointer` is a JSON pointer. Frames that lack the field yield `null`.
fn drain_field(session: &Session, pointer: &str) -> Vec<Value> {
    let field = |frame: &Value| frame.pointer(pointer).cloned().unwrap_or_default();
    read(session).iter().map(field).collect()
}

#[test]
fn without_a_quorum_sessions_are_closed_unless_their_user_has_just_come_back() {
    let node = Node::new();
    let is_turned_away =
        |session: &Session| session.outbox().close_code() == Some(CloseCode::TryLater.number());
    let alice = node.session("alice");
    node.lose_quorum();
    assert!(!is_turned_away(&alice));
    node.run(7 * SECOND);
    assert!(is_turned_away(&alice));
    // Alice has found no better node. Bob has not tried one yet.
    let [alice, bob] = ["alice", "bob"].map(|user| node.session(user));
    node.run(8 * SECOND);
    assert!(!is_turned_away(&alice) && is_turned_away(&bob));
    // By now, Bob has probably been elsewhere.
    node.run(31 * SECOND);
    let bob = node.session("bob");
    node.run(8 * SECOND);
    assert!(!is_turned_away(&alice) && is_turned_away(&bob));
    node.run(260 * SECOND);
    assert!(is_turned_away(&alice));
}

#[test]
fn unavailable_inbox_delivers_transient_messages_now_and_stored_ones_later() {
    let node = Node::new();
    let stored = message("stored", to_bob(), Qos::AtLeastOnce);
    node.router.send(&node.session("alice"), &stored);
    node.lose_quorum();
    let bob = node.session("bob");
    // The welcome has no epoch, because the inbox is unavailable.
    assert_eq!(drain_field(&bob, "/epoch"), [Value::Null]);
    let transient = message("transient", to_bob(), Qos::AtMostOnce);
    node.router.send(&node.session("carol"), &transient);
    // An unchanged nonce shows that the session does not register again while it waits.
    let nonce = node.nonce(&bob);
    node.run(5 * SECOND);
    assert_eq!(node.nonce(&bob), nonce);
    assert_eq!(drain_field(&bob, "/id"), ["transient"]);
    node.regain_quorum();
    assert_eq!(drain_field(&bob, "/id"), ["stored"]);
}

#[test]
fn session_with_an_unknown_position_must_reconnect_after_an_outage() {
    for recovery in [Recovery::Partial, Recovery::AllOrNothing] {
        let node = Node::new();
        node.lose_quorum();
        let bob = node.router.open(SessionConfig {
            principal: Principal::without_token(user("bob")),
            onward: Box::default(),
            sees_clients: false,
            needs_subscriptions: false,
            resume: Resume::Unknown,
            may_move: false,
            room_positions: Vec::new(),
            recovery,
        });
        assert_eq!(drain_field(&bob, "/recovered"), [Value::Null]);
        node.regain_quorum();
        assert_eq!(bob.outbox().close_code(), Some(CloseCode::Restart.number()));
    }
}

#[test]
fn replays_lists_and_member_sends_fail_fast_while_unavailable() {
    let node = Node::new();
    node.lose_quorum();
    let bob = node.session("bob");
    let room = RoomName::new("lobby").unwrap();
    assert_eq!(drain_field(&bob, "/type"), ["welcome"]);

    node.join(&bob, &[&room], Some(Resume::After(Position::START)));
    let mut send = message("m", Recipient::from(&room), Qos::AtMostOnce);
    send.meta.condition = SendCondition::Writer;
    node.router.send(&bob, &send);
    let (reply_sender, mut listed) = oneshot::channel();
    let caller = Caller::new(|page: Result<_, Rejection>| {
        _ = reply_sender.send(page.err().map(|rejection| rejection.code));
    });
    node.router.run_workflow(
        lists::list_rooms(
            user("bob"),
            RoomsQuery::default().into(),
            None,
            node.router.room_orders(),
            caller,
        ),
        None,
    );
    node.router.tick();
    // Both the join and the send fail after a single tick, without the clock advancing.
    assert_eq!(drain_field(&bob, "/error/code"), ["unreachable"; 2]);
    assert_eq!(listed.try_recv(), Ok(Some(ErrorCode::Unreachable)));
}

#[test]
fn subscriber_to_an_unavailable_room_receives_transient_messages_then_a_gap() {
    let node = Node::new();
    node.lose_quorum();
    let bob = node.session("bob");
    let room = RoomName::new("lobby").unwrap();
    assert_eq!(drain_field(&bob, "/type"), ["welcome"]);
    node.join(&bob, &[&room], None);
    node.run(SECOND);
    assert_eq!(drain_field(&bob, "/status"), ["joined"]);

    let send = |id, qos| {
        let message = message(id, Recipient::from(&room), qos);
        node.router.send(&node.session("carol"), &message);
        node.run(SECOND);
    };
    send("transient", Qos::AtMostOnce);
    assert_eq!(drain_field(&bob, "/id"), ["transient"]);
    node.regain_quorum();
    assert_eq!(drain_field(&bob, "/code"), ["unknown"]);
    send("stored", Qos::AtLeastOnce);
    assert_eq!(drain_field(&bob, "/id"), ["stored"]);
}

#[test]
fn unavailable_room_stays_joined_if_other_rooms_take_until_the_deadline() {
    let node = Node::new();
    // Only a user who has been turned away before may stay that long.
    node.session("bob");
    node.lose_quorum();
    node.run(7 * SECOND);
    let bob = node.session("bob");
    let rooms = ["a", "b"].map(|name| RoomName::new(name).unwrap());
    node.join(&bob, &rooms.each_ref(), None);
    node.router.tick();
    node.clock
        .advance(node.router.config.node.limits.request_timeout);
    node.run(SECOND);
    assert_eq!(drain_field(&bob, "/rooms/1/epoch").pop(), Some("0".into()));
    let reports = node.router.stats().room_reports();
    assert!(rooms.iter().all(|room| reports[room].members == [bob.id()]));
}

#[test]
fn each_room_reports_its_gap_if_it_recovers_right_after_the_receipt() {
    let node = Node::new();
    node.lose_quorum();
    let bob = node.session("bob");
    let rooms = ["a", "b"].map(|name| RoomName::new(name).unwrap());
    node.join(&bob, &rooms.each_ref(), None);
    let tick_and_check_joined = |_: &u8| {
        node.router.tick();
        drain_field(&bob, "/status").contains(&"joined".into())
    };
    assert!((0..100).find(tick_and_check_joined).is_some());
    node.regain_quorum();
    assert_eq!(drain_field(&bob, "/code"), ["unknown"; 2]);
}

/// Otherwise, it would mistake its peers' first reports for new joins, and announce clients that
/// were in their rooms all along.
#[test]
fn starting_node_does_not_know_its_readers_before_it_finds_its_cluster() {
    let (router, clock) = standalone_node(1 << 20);
    let inbox = StreamKey::from(&UserId::new("ann").unwrap());
    router.with_shard(&inbox, |shard, ctx| {
        shard
            .streams
            .replicate(ctx, |partitions| partitions.update(ctx, true));
    });
    let knows_readers = || router.with_shard(&inbox, |_, ctx| ctx.may_serve(&inbox));
    run_for(&router, &clock, SECOND);
    assert!(!knows_readers());
    router.cluster.bootstrap();
    router.tick();
    assert!(knows_readers());
}
