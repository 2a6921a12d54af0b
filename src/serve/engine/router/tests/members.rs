//! Member sessions on a node that owns neither the user nor the room.

mod partitions;

use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use ringpost_chat::features::member_check::CheckMember;
use ringpost_chat::features::members::UpdateMembers;
use ringpost_chat::features::read_positions::MarkRead;
use ringpost_chat::features::room_index::{self, WriteIndex};
use ringpost_chat::{Command, Grant, Handler, IndexChange, Permissions, Position, Resume, Version};
use ringpost_cluster::ring::view::MemberState;
use ringpost_common::config::Config;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Call;
use ringpost_messaging::auth::access::{Access, Basis, Lease, Leased, Rules};
use ringpost_messaging::auth::login::Principal;
use ringpost_messaging::conversations::lists;
use ringpost_messaging::conversations::lists::RecentOrders;
use ringpost_messaging::conversations::requests::book_rooms;
use ringpost_messaging::delivery::member_sessions::{Hint, HintSource};
use ringpost_messaging::subsystem::{Caller, SessionHandle as _, Subscriptions};
use ringpost_protocol::client::conversation::RoomsQuery;
use ringpost_protocol::client::{
    Event, Input, Join, JoinRoom, Outgoing, Page, Qos, Recipient, SendKind, json,
};
use ringpost_protocol::link::commands::RunCommands;
use ringpost_protocol::link::{Announcement, Request};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::counting::{message, remote_user};
use super::slow_readers::read;
use super::two_nodes::Pair;
use super::{INTERRUPTION, request_self, take_output};
use crate::router::continuation::Continuation;
use crate::router::replies::ReplyTo;
use crate::router::testing::session;
use crate::router::{MemberStatus, Recovery, Router, Session, SessionConfig};
use crate::session::{self, ClientSession, SessionContext};

const SECOND: Duration = Duration::from_secs(1);
/// One step of the simulated network.
const STEP: Duration = Duration::from_millis(10);
/// Time for the first node to read a room index and check its rooms. Its replica must confirm each
/// response.
const CONFIRMED: Duration = Duration::from_millis(150);

/// A fixture in which the first node owns the room and the user, while sessions connect to the
/// second.
struct Chat {
    pair: Pair,
    room: RoomName,
    user: UserId,
    /// The number of messages sent so far, which is also the ID of the latest one.
    sent: u32,
}

/// A change to a room's members.
#[derive(Default)]
struct MemberUpdate {
    add: Vec<UserId>,
    grant: Grant,
    remove: Vec<UserId>,
}

impl MemberUpdate {
    fn command(&self, room: &RoomName) -> UpdateMembers {
        UpdateMembers {
            room: room.clone(),
            add: self.add.clone(),
            grant: self.grant.clone(),
            remove: self.remove.clone(),
            above: Version::default(),
        }
    }
}

/// Executes a command on its owner, and discards the reply. This skips the follow-up work, such as
/// writing indexes and announcing changes, so that tests can control its timing.
fn execute<C: Command>(owner: &Router, command: C) {
    let stream = command.stream().unwrap();
    let call = Call::new(command);
    owner.with_shard(&stream, |shard, ctx| {
        let partition = ctx.partition(&stream);
        shard
            .streams
            .execute(ctx, partition, &Handler::of::<C>(), &call, |result| {
                result.unwrap();
                Continuation::DISCARD
            });
    });
}

impl Chat {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(change: impl Fn(&mut Config)) -> Self {
        Self::of(Pair::with(1 << 20, change))
    }

    fn of(mut pair: Pair) -> Self {
        pair.latency = 2;
        pair.run(3 * SECOND);
        pair.run_until_settled();
        let user = pair.users[0].clone();
        let room = RoomName::new(pair.users[1].as_str()).unwrap();
        Self {
            pair,
            room,
            user,
            sent: 0,
        }
    }

    fn key(&self) -> StreamKey {
        StreamKey::Room(self.room.clone())
    }

    /// Updates the room's members, and returns the resulting index change.
    fn update_members(&self, update: &MemberUpdate) -> IndexChange {
        let owner = &self.pair.nodes[0];
        execute(owner, update.command(&self.room));
        let user = update.add.iter().chain(&update.remove).next().unwrap();
        owner.with_shard(&self.key(), |shard, ctx| {
            let view = shard.streams.view_of(ctx, &self.key()).unwrap();
            room_index::index_change(view.replica, &self.room, user).unwrap()
        })
    }

    /// Marks a change as indexed, so that the room's owner does not send it.
    fn clear_pending(&self, change: &IndexChange) {
        let changes = std::slice::from_ref(change);
        let cleared = self.pair.nodes[0].with_shard(&self.key(), |shard, ctx| {
            let partition = ctx.partition(&self.key());
            shard
                .streams
                .write(ctx, partition, |tx| room_index::clear_pending(tx, changes))
        });
        cleared.unwrap();
    }

    /// Writes a change to its user's index, without an announcement.
    fn write_index(&self, change: &IndexChange) {
        let write = WriteIndex {
            user: change.user.clone(),
            room: change.room.clone(),
            permissions: change.is_member.then_some(Permissions::ReadWrite),
            version: change.version,
            active_at: 0,
            activated: None,
        };
        execute(&self.pair.nodes[0], write);
    }

    /// Adds the user and waits for the announcement to complete, sending messages throughout.
    /// `hides_history` hides the messages sent before the addition from the new member.
    fn add(&mut self, hides_history: bool) {
        let change = self.update_members(&MemberUpdate {
            add: vec![self.user.clone()],
            grant: Grant {
                data: None,
                permissions: None,
                hides_history: Some(hides_history),
            },
            ..MemberUpdate::default()
        });
        self.send_stored_messages(10);
        self.index_and_announce(&change);
    }

    /// Writes the user's index and waits for the announcement to complete.
    fn index_and_announce(&mut self, change: &IndexChange) {
        self.write_index(change);
        let inbox = StreamKey::from(&self.user);
        let owner = &self.pair.nodes[0];
        let is_done = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_done);
        let done = ReplyTo::Caller(Caller::new(move |_| flag.store(true, Ordering::Relaxed)));
        let announcement = Announcement {
            user: self.user.clone(),
            room: self.room.clone(),
            permissions: Some(Permissions::ReadWrite),
            version: change.version,
            activated: None,
        };
        owner.with_shard(&inbox, |shard, ctx| {
            shard.subscribers.announce(ctx, &announcement, done.into());
        });
        while !is_done.load(Ordering::Relaxed) {
            self.send_stored_messages(1);
        }
    }

    /// Removes the user from the room, without an announcement.
    fn remove(&self) {
        self.update_members(&MemberUpdate {
            remove: vec![self.user.clone()],
            ..MemberUpdate::default()
        });
    }

    /// Sends one stored message per step, with increasing IDs.
    fn send_stored_messages(&mut self, count: u32) {
        for _ in 0..count {
            self.send(Qos::AtLeastOnce);
            self.pair.run(STEP);
        }
    }

    /// Sends one message to the room from the first node, without advancing the clock.
    fn send(&mut self, qos: Qos) {
        self.sent += 1;
        let id = self.sent.to_string();
        let send = message(&id, Recipient::Stream(self.key()), qos);
        self.pair.nodes[0].send(&self.pair.sender, &send);
    }

    /// Opens a session for the user on the second node, and runs for one second.
    fn connect(&mut self) -> Arc<Session> {
        let session = session(&self.pair.nodes[1], &self.user);
        self.pair.run(SECOND);
        session
    }

    /// Makes a client request, including its permission checks.
    fn request(&mut self, session: &Arc<Session>, mut request: Value) {
        let node = Arc::clone(&self.pair.nodes[1]);
        let permissions = Arc::new(session::Permissions::new(Arc::clone(&node)));
        let config = Arc::new(node.config.node.clone());
        let context = SessionContext::new(node, permissions, config, None, None);
        request["id"] = rand::random::<u64>().to_string().into();
        let text = request.to_string();
        let request = json::parse(&text, &context.request_limits()).unwrap();
        // Dropping the client would close the session.
        let mut client = ManuallyDrop::new(ClientSession::new(&context, session, None));
        client.begin_read();
        if let Some(mut rest) = client.handle(Input::Request(request)) {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .build();
            runtime.unwrap().block_on(async {
                while rest.as_mut().now_or_never().is_none() {
                    self.pair.run(STEP);
                    tokio::time::advance(STEP).await;
                }
            });
        }
        client.end_read();
    }

    /// Sends to the room as a client, and returns the receipt's status or error code.
    fn send_as_client(&mut self, session: &Arc<Session>, qos: u8) -> Value {
        let to = json!({"room": self.room.as_str()});
        self.request(
            session,
            json!({"type": "send", "to": to, "body": 1, "qos": qos}),
        );
        self.pair.run(SECOND);
        let frames = read(session);
        let receipt = frames.iter().rfind(|frame| frame["type"] == "receipt");
        let receipt = receipt.unwrap_or_else(|| panic!("{frames:?}"));
        let code = receipt.pointer("/error/code");
        code.unwrap_or(&receipt["status"]).clone()
    }

    /// Returns a chat with the given access rules, and a session for the member.
    /// If `joins` is set, the session also joins the room explicitly.
    fn with_member(access: Arc<Access>, joins: bool) -> (Self, Arc<Session>) {
        let mut chat = Self::new();
        chat.pair.nodes[1].config.access.store(access);
        chat.add(false);
        let session = chat.connect();
        if joins {
            chat.request(
                &session,
                json!({"type": "join", "room": chat.room.as_str()}),
            );
        }
        assert_eq!(chat.send_as_client(&session, 1), "accepted");
        assert_eq!(session.is_in(&chat.room), joins);
        (chat, session)
    }

    /// Runs for one second, and returns the message IDs and `member` events that a session
    /// received.
    fn run_and_receive(&mut self, session: &Session) -> (Vec<u32>, Vec<bool>) {
        self.pair.run(SECOND);
        let frames = read(session);
        let of = |kind: &'static str| frames.iter().filter(move |frame| frame["type"] == kind);
        let members = of("member").map(|frame| frame["member"] == true);
        (of("message").map(number).collect(), members.collect())
    }
}

/// Returns access rules consisting of a single rule for all rooms, with the TOML in `keys`.
fn rule(keys: &str) -> Arc<Access> {
    Arc::new(Access {
        rules: Rules::parse(&format!("[[room]]\nname = '*'\n{keys}")).unwrap(),
        ..Access::default()
    })
}

/// Parses a message's numeric ID.
fn number(message: &Value) -> u32 {
    message["id"].as_str().unwrap().parse().unwrap()
}

#[test]
fn member_receives_each_message_after_the_welcome_once() {
    let mut chat = Chat::new();
    chat.add(false);
    let before = chat.sent;
    chat.pair.run(SECOND);
    let session = session(&chat.pair.nodes[1], &chat.user);
    while session.outbox().is_held() {
        chat.send_stored_messages(1);
    }
    let welcomed = chat.sent;
    chat.send_stored_messages(20);
    let (ids, events) = chat.run_and_receive(&session);
    // Delivery starts after the session opens, and no later than the first message after the
    // welcome.
    assert!(before < ids[0] && ids[0] <= welcomed + 1, "{ids:?}");
    assert_eq!(ids, (ids[0]..=chat.sent).collect::<Vec<_>>());
    assert!(events.is_empty());
    assert_eq!(chat.pair.nodes[1].counters().member_waits_expired.get(), 0);
}

#[test]
fn added_member_receives_each_message_once_across_join_and_leave() {
    let mut chat = Chat::new();
    let session = chat.connect();
    chat.send_stored_messages(5);
    chat.add(false);
    assert!(session.member_status(&chat.room).grant().is_some());
    let node = Arc::clone(&chat.pair.nodes[1]);
    let join = Join {
        id: "j".into(),
        rooms: vec![JoinRoom::new(chat.room.clone(), None)],
        single: true,
        expires_at: None,
        token_data: None,
    };
    let mut joining = node.begin_join(&session, join, false).unwrap();
    while node.join_next(&mut joining) {}
    chat.send_stored_messages(20);
    node.leave(&session, &chat.room);
    chat.send_stored_messages(10);
    // Messages 1-5 predate the membership. The addition produces one `member` event.
    assert_eq!(
        chat.run_and_receive(&session),
        ((6..=chat.sent).collect(), vec![true])
    );
}

#[test]
fn open_session_learns_of_an_older_membership_indexed_late() {
    let mut chat = Chat::new();
    let change = chat.update_members(&MemberUpdate {
        add: vec![chat.user.clone()],
        ..MemberUpdate::default()
    });
    // Otherwise, the room's owner would write the index before the session starts.
    chat.clear_pending(&change);
    chat.pair.clock.advance_wall_clock(5000);
    let session = chat.connect();
    assert_eq!(session.member_status(&chat.room), MemberStatus::NoMember);
    chat.index_and_announce(&change);
    assert_eq!(chat.run_and_receive(&session).1, [true]);
}

#[test]
fn late_membership_reports_a_gap_if_messages_were_dropped() {
    let cases =
        [(0, false), (5, false), (60, true)].map(|seconds| [(seconds, false), (seconds, true)]);
    for ((since_addition, has_gap), is_session_newer) in cases.concat() {
        let mut chat = Chat::of(Pair::of(1 << 20, |mut node| {
            node.config.streams.conversations.read_max = 50;
            node
        }));
        let mut session = chat.connect();
        let add = |chat: &Chat, user: &UserId| {
            chat.update_members(&MemberUpdate {
                add: vec![user.clone()],
                ..MemberUpdate::default()
            })
        };
        add(&chat, &UserId::new("other").unwrap());
        chat.send_stored_messages(60);
        chat.pair.run(SECOND);
        let change = add(&chat, &chat.user);
        // Otherwise, the room's owner would write the index and announce the addition in time.
        chat.clear_pending(&change);
        if is_session_newer {
            chat.pair.clock.advance_wall_clock(5000);
            session = chat.connect();
            chat.pair.clock.advance_wall_clock(5000);
        }
        chat.send_stored_messages(since_addition);
        chat.index_and_announce(&change);
        chat.pair.run(SECOND);
        let frames = read(&session);
        let has_gap_error = frames.iter().any(|frame| frame["code"] == "unknown");
        assert_eq!(has_gap_error, has_gap, "{frames:?}");
        assert!(frames.iter().any(|frame| frame["type"] == "message"));
    }
}

#[test]
fn delayed_room_reports_a_gap_if_messages_were_dropped() {
    // With `read_max` at 50, a backlog of 5 messages can be replayed, but one of 60 cannot.
    for (meanwhile, has_gap) in [(5, false), (60, true)] {
        let mut chat = Chat::of(Pair::of(1 << 20, |mut node| {
            node.config.streams.conversations.read_max = 50;
            node
        }));
        chat.add(false);
        chat.pair.clock.advance_wall_clock(5000);
        chat.pair.drops = Request::is::<CheckMember>;
        let session = chat.connect();
        while session.outbox().is_held() {
            chat.pair.run(STEP);
        }
        chat.pair.clock.advance_wall_clock(5000);
        chat.send_stored_messages(meanwhile);
        chat.pair.drops = |_| false;
        chat.pair.run(15 * SECOND);
        let frames = read(&session);
        let has_gap_error = frames.iter().any(|frame| frame["code"] == "unknown");
        assert_eq!(has_gap_error, has_gap, "{frames:?}");
        assert!(frames.iter().any(|frame| frame["type"] == "message"));
    }
}

#[test]
fn session_receives_its_start_position_in_a_room() {
    // A session that is open during the addition also receives the position in an event.
    for is_open in [true, false] {
        let mut chat = Chat::new();
        let open = is_open.then(|| chat.connect());
        chat.send_stored_messages(5);
        chat.add(false);
        let session = open.unwrap_or_else(|| session(&chat.pair.nodes[1], &chat.user));
        chat.send_stored_messages(30);
        chat.request(&session, json!({"type": "rooms"}));
        chat.pair.run(SECOND);
        let frames = read(&session);
        let of = |kind: &'static str| frames.iter().filter(move |frame| frame["type"] == kind);
        let start = &of("rooms").next().unwrap()["rooms"][0]["start"];
        assert!(start.is_object(), "{frames:?}");
        let events: Vec<_> = of("member").map(|frame| &frame["start"]).collect();
        assert_eq!(events, vec![start; usize::from(is_open)]);

        let stream = format!("room:{}", chat.room);
        let history = json!({"type": "history", "stream": stream, "since": start, "limit": 1000});
        chat.request(&session, history);
        chat.pair.run(SECOND);
        let page = read(&session)
            .into_iter()
            .find(|frame| frame["type"] == "history")
            .unwrap();
        let stored = page["messages"].as_array().unwrap().iter().map(number);
        let live: Vec<_> = of("message").map(number).collect();
        assert_eq!(live.last(), Some(&chat.sent));
        assert_eq!(stored.collect::<Vec<_>>(), live);
    }
}

#[test]
fn removed_member_receives_no_later_messages_at_any_latency() {
    // The owner retains membership changes for 5 s.
    for latency in [2, 100, 800] {
        let mut chat = Chat::new();
        chat.add(false);
        let session = chat.connect();
        chat.pair.latency = latency;
        chat.send_stored_messages(3);
        chat.remove();
        let last = chat.sent;
        chat.send_stored_messages(20);
        chat.pair.latency = 2;
        chat.pair.run(20 * SECOND);
        chat.send_stored_messages(3);
        let (ids, events) = chat.run_and_receive(&session);
        assert!(ids.iter().all(|id| *id <= last), "{latency}: {ids:?}");
        assert_eq!(events, [false], "{latency}");
        assert!(
            chat.pair.nodes[1]
                .lock(&chat.key())
                .rooms
                .all()
                .next()
                .is_none()
        );
    }
}

#[test]
fn no_transient_message_overtakes_a_removal() {
    let mut chat = Chat::new();
    chat.add(false);
    let session = chat.connect();
    chat.send(Qos::AtMostOnce);
    assert_eq!(chat.run_and_receive(&session).0, [chat.sent]);
    // This message is still being delivered when the removal commits, so the removal waits for the
    // next delivery.
    chat.send_stored_messages(1);
    let stored = chat.sent;
    chat.remove();
    chat.pair.run(6 * STEP);
    chat.send(Qos::AtMostOnce);
    assert_eq!(chat.run_and_receive(&session), (vec![stored], vec![false]));
}

#[test]
fn readded_member_receives_nothing_sent_while_removed() {
    let mut chat = Chat::new();
    chat.add(false);
    let session = chat.connect();
    chat.remove();
    chat.send_stored_messages(2);
    let last = chat.sent;
    chat.add(false);
    let (ids, events) = chat.run_and_receive(&session);
    assert_eq!(ids, (last + 1..=chat.sent).collect::<Vec<_>>());
    // One `member` event for the removal, and one for the second addition.
    assert_eq!(events, [false, true]);
}

#[test]
fn a_permission_change_notifies_the_affected_user_and_a_history_change_notifies_everyone() {
    let (mut chat, session) = Chat::with_member(Arc::default(), false);
    let other = chat.pair.users[1].clone();
    for (user, permissions, hides_history, events) in [
        (None, Permissions::ReadWrite, false, 0),
        (None, Permissions::Read, false, 1),
        (None, Permissions::Read, false, 0),
        (None, Permissions::Read, true, 1),
        (None, Permissions::Read, true, 0),
        (None, Permissions::ReadWrite, true, 1),
        // Add another user, then change that user's permissions and history.
        (Some(&other), Permissions::Read, false, 1),
        (Some(&other), Permissions::ReadWrite, false, 0),
        (Some(&other), Permissions::ReadWrite, true, 1),
        (Some(&other), Permissions::ReadWrite, false, 1),
    ] {
        chat.update_members(&MemberUpdate {
            add: vec![user.unwrap_or(&chat.user).clone()],
            grant: Grant {
                data: None,
                permissions: Some(permissions),
                hides_history: Some(hides_history),
            },
            ..MemberUpdate::default()
        });
        chat.send_stored_messages(1);
        let expected = (vec![chat.sent], vec![true; events]);
        assert_eq!(
            chat.run_and_receive(&session),
            expected,
            "{user:?} {permissions:?}"
        );
    }
}

#[test]
fn pages_omit_hidden_messages() {
    let mut chat = Chat::new();
    chat.send_stored_messages(5);
    chat.add(true);
    let session = chat.connect();
    read(&session);
    for is_latest in [false, true] {
        let page = Page {
            is_latest,
            limit: 100,
            ..Page::default()
        };
        chat.pair.nodes[1].history(&session, "h", Some(chat.room.clone()), page, None);
        chat.pair.run(SECOND);
        let frames = read(&session);
        let reply = frames.iter().find(|frame| frame["type"] == "history");
        let reply = reply.unwrap_or_else(|| panic!("{frames:?}"));
        let ids: Vec<_> = reply["messages"]
            .as_array()
            .unwrap()
            .iter()
            .map(number)
            .collect();
        // Messages 1-5 were sent before the addition, so they are hidden.
        assert_eq!(ids, (6..=chat.sent).collect::<Vec<_>>());
    }
}

#[test]
fn quiet_room_announces_new_members_after_changes_to_other_rooms_expire() {
    let mut chat = Chat::new();
    chat.add(false);
    let session = chat.connect();
    let view = Arc::clone(&chat.pair.nodes[0].topology().view);
    let names = chat.pair.users.iter().skip(2).map(UserId::as_str);
    let mut neighbors =
        names.filter(|name| view.partition(name) == view.partition(chat.room.as_str()));
    let neighbor = RoomName::new(neighbors.next().unwrap()).unwrap();
    let update = MemberUpdate {
        add: vec![chat.pair.users[2].clone()],
        ..MemberUpdate::default()
    };
    let own = std::mem::replace(&mut chat.room, neighbor);
    chat.update_members(&update);
    chat.room = own;
    chat.pair.run(6 * SECOND);
    chat.update_members(&update);
    assert_eq!(chat.run_and_receive(&session).1, [true]);
}

#[test]
fn index_repair_includes_a_member_with_an_uncommitted_read() {
    let mut chat = Chat::new();
    chat.add(false);
    chat.pair.run(SECOND);
    let owner = &chat.pair.nodes[0];
    let end = owner.read_served(&chat.key(), |served, _| served.position(served.committed));
    let read = MarkRead {
        room: chat.room.clone(),
        user: chat.user.clone(),
        position: Some(end.unwrap()),
    };
    execute(owner, read);
    let repaired = owner.with_shard(&chat.key(), |shard, ctx| {
        let view = shard.streams.view_of(ctx, &chat.key()).unwrap();
        assert!(view.committed < view.replica.end());
        room_index::memberships(view, None).count()
    });
    assert_eq!(repaired, 1);
}

/// Something received by a session whose protocol only has subscriptions.
#[derive(Debug, PartialEq, Eq)]
enum Received {
    Subscribed,
    Message(u32),
    Ended,
}

impl Chat {
    /// Opens a subscription-only session that has no conversations at the time of its `welcome`.
    fn subscribe_late(&mut self, position: Option<Position>) -> Arc<Session> {
        let session = self.open_subscriber(position);
        self.pair.run(SECOND);
        session
    }

    fn open_subscriber(&self, position: Option<Position>) -> Arc<Session> {
        let node = &self.pair.nodes[1];
        let position = position.map(|at| (self.room.clone(), Resume::After(at)));
        let session = node.open(SessionConfig {
            principal: Principal::without_token(self.user.clone()),
            onward: "".into(),
            sees_clients: true,
            needs_subscriptions: true,
            resume: Resume::Unread,
            room_positions: position.into_iter().collect(),
            may_move: false,
            recovery: Recovery::AllOrNothing,
        });
        assert!(session.first_conversations().is_empty());
        session
    }

    /// Runs until the session's status in the room satisfies `test`.
    fn run_until(&mut self, session: &Session, test: impl Fn(MemberStatus) -> bool) {
        for _ in 0..100 {
            if test(session.member_status(&self.room)) {
                return;
            }
            self.pair.run(STEP);
        }
        panic!("{:?}", session.member_status(&self.room));
    }

    /// Gives a session a lease on the room, which expires immediately if `is_expired` is set.
    fn lease(&self, session: &Arc<Session>, basis: Basis, is_expired: bool) {
        let node = &self.pair.nodes[1];
        let permissions = session::Permissions::new(Arc::clone(node));
        let lease = Lease::new(basis, is_expired.then(|| node.now()));
        permissions.set_lease(session, &Leased::Room(self.room.clone()), lease);
        permissions.check_permissions(session);
    }

    /// Runs for one second, and returns what a subscription-only session received, and its last
    /// position.
    fn subscription_events(&mut self, session: &Session) -> (Vec<Received>, Option<Position>) {
        self.pair.run(SECOND);
        let mut events = Vec::new();
        let mut position = None;
        while let Poll::Ready(taken) = session
            .outbox()
            .poll_take(&Context::from_waker(Waker::noop()))
        {
            session.outbox().written(taken.bytes);
            for outgoing in taken.into_outgoing() {
                match outgoing {
                    Outgoing::Stored(stored) => {
                        events.extend(
                            stored
                                .messages()
                                .map(|message| Received::Message(message.id.parse().unwrap())),
                        );
                        position = stored.messages.last().map(|message| message.position);
                    }
                    Outgoing::Event(event) => match *event {
                        Event::Subscribed(_) => events.push(Received::Subscribed),
                        Event::RoomError { .. } => events.push(Received::Ended),
                        _ => {}
                    },
                    _ => {}
                }
            }
        }
        (events, position)
    }
}

fn subscribed_with(ids: std::ops::RangeInclusive<u32>) -> Vec<Received> {
    std::iter::once(Received::Subscribed)
        .chain(ids.map(Received::Message))
        .collect()
}

#[test]
fn each_membership_creates_one_subscription_with_all_later_messages() {
    let mut chat = Chat::new();
    let session = chat.subscribe_late(None);
    chat.send_stored_messages(5);
    chat.add(false);
    chat.send_stored_messages(5);
    assert_eq!(
        chat.subscription_events(&session).0,
        subscribed_with(6..=chat.sent)
    );
    assert_eq!(session.subscriptions(Subscriptions::count).rooms, 0);

    chat.remove();
    chat.send_stored_messages(2);
    let last = chat.sent;
    chat.add(false);
    let (events, _) = chat.subscription_events(&session);
    assert_eq!(events[0], Received::Ended);
    assert_eq!(events[1..], subscribed_with(last + 1..=chat.sent));

    // Changing the membership does not restore a subscription that the client ended.
    chat.pair.nodes[1].leave(&session, &chat.room);
    chat.add(true);
    assert_eq!(chat.subscription_events(&session).0, []);
}

#[test]
fn conversation_found_late_resumes_from_the_client_position() {
    let mut chat = Chat::new();
    let first = chat.subscribe_late(None);
    chat.add(false);
    let (had, (_, position)) = (chat.sent, chat.subscription_events(&first));
    chat.pair.nodes[1].close(&first);
    chat.send_stored_messages(3);
    chat.pair.run(3 * SECOND);
    let second = chat.subscribe_late(position);
    chat.send_stored_messages(2);
    assert_eq!(
        chat.subscription_events(&second).0,
        subscribed_with(had + 1..=chat.sent)
    );
}
#[test]
fn discards_positions_for_rooms_not_in_the_index() {
    let mut chat = Chat::with(|config| config.limits.sessions_per_user_max = 2);
    let session = chat.subscribe_late(Some(Position::START));
    assert_eq!(
        session.change_subscriptions(|all| all.take_position(&chat.room)),
        None
    );
    chat.add(false);
    chat.room = RoomName::new("invented").unwrap();
    let session = chat.subscribe_late(Some(Position::START));
    assert_eq!(
        session.change_subscriptions(|all| all.take_position(&chat.room)),
        None
    );
}

#[test]
fn conversation_join_timeout_closes_the_session() {
    let mut chat = Chat::new();
    chat.add(false);
    let session = chat.open_subscriber(None);
    chat.run_until(&session, |status| status.grant().is_some());
    chat.pair.is_silent = true;
    chat.pair.run(SECOND);
    assert_eq!(session.outbox().close_code(), None);
    chat.pair.run(20 * SECOND);
    assert_eq!(session.outbox().close_code(), Some(1013));
}

#[test]
fn check_revokes_a_join_based_on_an_ended_membership() {
    let (mut chat, confirmed) = Chat::with_member(Arc::default(), true);
    read(&confirmed);
    chat.remove();
    chat.pair.run(SECOND);
    // A late announcement reaches a session that never had the membership confirmed.
    let node = Arc::clone(&chat.pair.nodes[1]);
    let unconfirmed = chat.connect();
    let announcement = Announcement {
        user: chat.user.clone(),
        room: chat.room.clone(),
        permissions: Some(Permissions::Read),
        version: ringpost_chat::Version::default(),
        activated: None,
    };
    request_self(&node, Request::call(announcement));
    let join = Join::list("j".into(), vec![JoinRoom::new(chat.room.clone(), None)]);
    let mut joining = node.begin_join(&unconfirmed, join, false).unwrap();
    chat.lease(&unconfirmed, Basis::Membership, false);
    while node.join_next(&mut joining) {}
    assert!(unconfirmed.is_in(&chat.room));
    chat.send_stored_messages(30);
    for session in [confirmed, unconfirmed] {
        assert!(!session.is_in(&chat.room));
        let frames = take_output(&session);
        assert!(frames.contains("no longer a member"), "{frames}");
        assert!(!frames.contains(r#""type":"message""#), "{frames}");
    }
}

#[test]
fn expired_subscription_continues_as_a_conversation() {
    let mut chat = Chat::new();
    let session = chat.subscribe_late(None);
    chat.add(false);
    session.change_subscriptions(|all| all.set_room_info(&chat.room, Some("1".into())));
    chat.lease(&session, Basis::Backend, true);
    chat.send_stored_messages(5);
    assert_eq!(
        chat.subscription_events(&session).0,
        subscribed_with(1..=chat.sent)
    );
    assert_eq!(session.subscriptions(|all| all.room_info(&chat.room)), None);
    chat.remove();
    chat.send_stored_messages(2);
    assert_eq!(chat.subscription_events(&session).0, [Received::Ended]);
}

#[test]
fn explicitly_joined_conversation_counts_as_a_room_with_its_own_permission() {
    let mut chat = Chat::new();
    let session = chat.subscribe_late(None);
    chat.add(false);
    let enter =
        |max| session.change_subscriptions(|all| all.enter(std::slice::from_ref(&chat.room), max));
    assert!(!enter(0) && session.has_joined_as_member(&chat.room));
    assert!(enter(1) && session.has_independent_access(&chat.room));
    assert_eq!(session.subscriptions(Subscriptions::count).rooms, 1);
}

#[test]
fn nobody_rule_ends_a_conversation() {
    let mut chat = Chat::new();
    let session = chat.subscribe_late(None);
    chat.add(false);
    chat.subscription_events(&session);
    chat.pair.nodes[1]
        .config
        .access
        .store(rule("join = 'nobody'"));
    chat.lease(&session, Basis::SubscriptionToken, true);
    chat.send_stored_messages(2);
    assert_eq!(chat.subscription_events(&session).0, [Received::Ended]);
}

#[test]
fn events_omit_other_users_when_presence_is_disabled() {
    for (presence, events) in [("members", &[true, false][..]), ("nobody", &[false])] {
        let mut chat = Chat::new();
        let rules = rule(&format!("presence = '{presence}'"));
        chat.pair.nodes[1].config.access.store(rules);
        chat.add(false);
        let session = chat.connect();
        chat.update_members(&MemberUpdate {
            add: vec![chat.pair.users[2].clone()],
            ..MemberUpdate::default()
        });
        chat.remove();
        assert_eq!(chat.run_and_receive(&session).1, events, "{presence}");
    }
}

#[test]
fn rule_change_during_room_discovery_applies_to_the_session() {
    let mut chat = Chat::new();
    let session = chat.connect();
    let change = chat.update_members(&MemberUpdate {
        add: vec![chat.user.clone()],
        ..MemberUpdate::default()
    });
    let node = Arc::clone(&chat.pair.nodes[1]);
    let reviewed = Arc::clone(&session);
    INTERRUPTION.set(Some(Box::new(move || {
        node.config.access.store(rule("join = 'nobody'"));
        node.review_memberships(&reviewed);
    })));
    let hint = Hint {
        not_before: Version::default(),
        source: HintSource::Change(Some(Permissions::ReadWrite), change.version),
        is_activation: false,
    };
    chat.pair.nodes[1].with_shard(&chat.key(), |shard, ctx| {
        shard
            .rooms
            .handle_hint(ctx, &session, &chat.room, hint, None);
    });
    chat.send_stored_messages(30);
    assert_eq!(chat.run_and_receive(&session), (vec![], vec![true]));
}

#[test]
fn owner_enforces_a_revocation_before_the_session_node_knows() {
    let open = Arc::new(Access {
        is_open: true,
        ..Access::default()
    });
    // Each case: the rules, whether the session joins, and whether a removed user and a read-only
    // member may still send.
    let cases = [
        (Arc::default(), false, [false, false]),
        (rule("send = 'members'"), true, [false, false]),
        (
            rule("join = 'anyone'\nsend = 'members'"),
            true,
            [true, false],
        ),
        (rule("send = 'anyone'"), false, [true, true]),
        (open, false, [true, false]),
    ];
    for (case, (access, joins, may_send)) in cases.into_iter().enumerate() {
        for (is_reader, may_send) in [false, true].into_iter().zip(may_send) {
            for (qos, status) in [(0, "sent"), (1, "accepted")] {
                let (mut chat, session) = Chat::with_member(Arc::clone(&access), joins);
                if is_reader {
                    chat.update_members(&MemberUpdate {
                        add: vec![chat.user.clone()],
                        grant: Grant {
                            data: None,
                            permissions: Some(Permissions::Read),
                            hides_history: None,
                        },
                        ..MemberUpdate::default()
                    });
                } else {
                    chat.remove();
                }
                let expected = if may_send { status } else { "not_allowed" };
                assert_eq!(
                    chat.send_as_client(&session, qos),
                    expected,
                    "{case} {is_reader}"
                );
            }
        }
    }
}

#[test]
fn membership_subscription_does_not_allow_sends_to_a_restricted_room() {
    let mut chat = Chat::new();
    let owner = Arc::clone(&chat.pair.nodes[0]);
    let mut names = (0..1000).map(|number| RoomName::new(&format!("$private{number}")).unwrap());
    let is_owned = |room: &RoomName| owner.topology().is_mine(room.as_str());
    chat.room = names.find(is_owned).unwrap();
    let access = rule("join = 'anyone'\nsend = 'anyone'");
    chat.pair.nodes[1].config.access.store(access);
    chat.add(false);
    let session = chat.connect();
    chat.request(
        &session,
        json!({"type": "join", "room": chat.room.as_str()}),
    );
    assert_eq!(chat.send_as_client(&session, 1), "accepted");
    assert!(session.has_joined_as_member(&chat.room));
    chat.remove();
    assert_eq!(chat.send_as_client(&session, 1), "not_allowed");
}

#[test]
fn subscription_grants_nothing_while_its_membership_is_ending() {
    let (mut chat, session) = Chat::with_member(rule("send = 'members'"), true);
    chat.remove();
    while session.member_status(&chat.room) != MemberStatus::Changing {
        assert_ne!(session.member_status(&chat.room), MemberStatus::NoMember);
        chat.pair.run(STEP);
    }
    assert_eq!(chat.send_as_client(&session, 1), "unreachable");
    assert_eq!(chat.send_as_client(&session, 1), "not_allowed");
}

#[test]
fn late_delivery_does_not_leak_edits_to_a_removed_member() {
    let mut chat = Chat::new();
    chat.add(false);
    let session = chat.connect();
    // The owner retries a rejected delivery with the messages' current contents.
    chat.pair.rejects = |request| matches!(request, Request::Deliver(_));
    chat.send_stored_messages(2);
    chat.remove();
    let mut edit = message("edit", Recipient::Stream(chat.key()), Qos::AtLeastOnce);
    let target = chat.sent.to_string().as_str().into();
    edit.meta.kind = SendKind::Edit { target };
    chat.pair.nodes[0].send(&chat.pair.sender, &edit);
    chat.pair.run(20 * STEP);
    chat.pair.rejects = |_| false;
    assert_eq!(
        chat.run_and_receive(&session),
        (vec![chat.sent - 1], vec![false])
    );
}

#[test]
fn rejects_member_sessions_over_the_listener_limit() {
    let mut chat = Chat::with(|config| {
        config.room.member_listeners_max = 2;
        config.limits.sessions_per_user_max = 10;
    });
    chat.add(false);
    let node = Arc::clone(&chat.pair.nodes[1]);
    let sessions = [(); 3].map(|()| chat.connect());
    let codes = sessions
        .each_ref()
        .map(|session| session.outbox().close_code());
    assert_eq!(codes, [None, None, Some(1013)]);
    assert!(!take_output(&sessions[2]).contains("welcome"));
    assert!(!sessions[2].has_connected_event());
    assert_eq!(node.counters().sessions_over_limit.get(), 1);
    node.close(&sessions[0]);
    node.close(&sessions[2]);
    assert_eq!(chat.connect().outbox().close_code(), None);
    chat.request(
        &sessions[1],
        json!({"type": "join", "room": chat.room.as_str()}),
    );
    assert_eq!(
        (
            node.stats().member_listener_count(),
            node.stats().node_report(0).subscriptions
        ),
        (2, 1)
    );
    chat.remove();
    chat.pair.run(SECOND);
    assert_eq!(
        (
            node.stats().member_listener_count(),
            node.stats().node_report(0).subscriptions
        ),
        (0, 0)
    );
}

#[test]
fn cut_off_node_does_not_leave_with_the_only_replica_of_a_removal() {
    for has_removal in [false, true] {
        let chat = Chat::new();
        if has_removal {
            chat.remove();
        }
        let node = &chat.pair.nodes[0];
        let view = Arc::clone(&node.topology().view);
        let mut members = view.members.clone();
        (members[0].draining, members[1].state) = (true, MemberState::Down);
        node.apply_view(Arc::new(view.with_members(members)));
        assert_eq!(node.is_needed(), has_removal);
        assert_eq!(
            node.stats().count_streams_with_data(),
            usize::from(has_removal)
        );
    }
}

#[test]
fn room_list_reports_unavailable_rooms_and_returns_the_rest() {
    let mut chat = Chat::new();
    let node = Arc::clone(&chat.pair.nodes[0]);
    let far = RoomName::new(remote_user(&node).as_str()).unwrap();
    let update = MemberUpdate {
        add: vec![chat.user.clone()],
        ..MemberUpdate::default()
    };
    execute(&chat.pair.nodes[1], update.command(&far));
    chat.add(false);
    for (is_silent, rooms, unavailable) in [(false, 2, vec![]), (true, 1, vec![far.clone()])] {
        chat.pair.run(SECOND);
        if is_silent {
            // The other node must keep working as a replica, or this one could not confirm its own
            // responses.
            chat.pair.drops = Request::is::<RunCommands>;
        }
        let (done, mut listed) = oneshot::channel();
        let caller = Caller::new(|listed| _ = done.send(listed));
        node.run_workflow(
            lists::list_rooms(
                chat.user.clone(),
                RoomsQuery::default().into(),
                None,
                node.room_orders(),
                caller,
            ),
            None,
        );
        chat.pair.run(4 * SECOND);
        // A failover would have completed by now.
        assert_eq!(listed.is_empty(), is_silent);
        chat.pair.run(2 * SECOND);
        let page = listed.try_recv().unwrap().unwrap();
        assert_eq!((page.rooms.len(), page.unavailable), (rooms, unavailable));
        assert_eq!(page.unread, u64::from(chat.sent));
    }
    assert_eq!(node.counters().rooms_unavailable.get(), 1);
}

impl Chat {
    /// Returns a chat whose user is a member of `count` rooms and may have 100 sessions.
    fn with_rooms(count: usize, change: impl Fn(&mut Router)) -> Self {
        let mut pair = Pair::of(1 << 24, |mut node| {
            node.config.node.limits.sessions_per_user_max = 100;
            change(&mut node);
            node
        });
        pair.latency = 2;
        pair.run(3 * SECOND);
        pair.run_until_settled();
        let user = pair.users[0].clone();
        let names = pair.users.clone();
        let mut rooms = names
            .iter()
            .map(|name| RoomName::new(name.as_str()).unwrap());
        let mut chat = Self {
            pair,
            room: rooms.next().unwrap(),
            user,
            sent: 0,
        };
        for room in rooms.take(count) {
            chat.room = room;
            chat.index(&chat.user);
        }
        chat.pair.run(3 * SECOND);
        chat
    }

    /// Adds a user to the room and writes its index, without an announcement.
    fn index(&self, user: &UserId) {
        let change = self.update_members(&MemberUpdate {
            add: vec![user.clone()],
            ..MemberUpdate::default()
        });
        self.write_index(&change);
    }
}

#[test]
fn sessions_enter_their_rooms_within_the_cpu_budget_before_the_welcome() {
    const ROOMS: usize = 1200;
    let mut chat = Chat::with_rooms(ROOMS, |_| {});
    let node = Arc::clone(&chat.pair.nodes[0]);
    let other = chat.pair.users[1].clone();
    chat.index(&other);
    chat.pair.run(SECOND);
    let sessions: Vec<_> = (0..100).map(|_| session(&node, &chat.user)).collect();
    assert_eq!(node.stats().member_listener_count(), 0);
    let other_session = session(&node, &other);
    chat.pair.run(CONFIRMED);
    assert!(!other_session.outbox().is_held());
    // The large index spans three pages.
    chat.pair.run(CONFIRMED / 2);

    let is_rejected = |session: &&Arc<Session>| session.outbox().close_code() == Some(1013);
    let rejected = sessions.iter().filter(is_rejected).count();
    assert!((5..12).contains(&rejected), "{rejected}");
    assert_eq!(node.counters().sessions_over_limit.get(), rejected as u64);

    for seconds in 1..=2 {
        chat.pair.run(SECOND);
        // A burst of 20,000 rooms, then 10,000 per second.
        let entered = node
            .stats()
            .member_listener_count()
            .abs_diff(20_000 + seconds * 10_000);
        assert!(
            entered <= 2 * ROOMS,
            "{}",
            node.stats().member_listener_count()
        );
        for session in sessions.iter().filter(|session| !is_rejected(session)) {
            let attached = session.subscriptions(Subscriptions::member_room_count);
            assert!(attached == ROOMS || (attached == 0 && session.outbox().is_held()));
        }
    }
    // A full room list is queued behind the sessions that are still waiting.
    assert!(
        book_rooms(
            &*sessions[0],
            &RoomsQuery::default().into(),
            usize::MAX,
            &RecentOrders::default()
        ) > 5 * SECOND
    );
    assert_eq!(node.counters().member_waits_expired.get(), 0);
}

#[test]
fn one_member_is_limited_to_a_quota_of_listeners() {
    for (percent, admitted) in [(25, 2), (5, 1)] {
        let mut chat = Chat::with_rooms(10, |node| {
            node.config.node.room.member_listeners_max = 100;
            node.config.streams.quotas.node_percent = percent;
        });
        let node = Arc::clone(&chat.pair.nodes[0]);
        let other = chat.pair.users[1].clone();
        chat.index(&other);
        chat.pair.run(SECOND);
        let is_open = |session: &Arc<Session>| session.outbox().close_code().is_none();
        let mut open = |user: &UserId| {
            let session = session(&node, user);
            chat.pair.run(CONFIRMED);
            session
        };
        let sessions = [(); 12].map(|()| open(&chat.user));
        assert_eq!(
            sessions.iter().filter(|session| is_open(session)).count(),
            admitted
        );
        assert!(is_open(&open(&other)));

        for room in sessions[0].all_rooms().iter().take(4) {
            node.remove_from_room(&sessions[0], room);
        }
        assert_eq!(node.stats().member_listener_count(), admitted * 10 + 1 - 4);
        node.close(&sessions[0]);
        assert!(is_open(&open(&chat.user)));
        assert_eq!(node.stats().member_listener_count(), admitted * 10 + 1);
    }
}
