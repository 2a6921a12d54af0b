//! Concurrent joins and leaves by one session. A room's listeners must end up consistent with the
//! session's own subscriptions.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use ringpost_chat::Position;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey};
use ringpost_messaging::delivery::JoinTicket as _;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::JoinRoom;
use tokio::sync::oneshot;

use super::{local_user, standalone_node};
use crate::router::JoinReplyTo;
use crate::router::sessions::ROOM_BYTES;
use crate::router::testing::{session, view, with_silent_peer};
use crate::router::{Router, Session};
use crate::session::Permissions;

/// A generous upper bound on the time another thread needs to reach the shard lock.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a join on behalf of a handler. The receiver yields the join's result.
fn join_for_handler(
    router: &Arc<Router>,
    session: &Arc<Session>,
    room: &RoomName,
) -> Result<oneshot::Receiver<Result<(), ErrorCode>>, ErrorCode> {
    Permissions::new(Arc::clone(router)).join_for_handler(session, room)
}

/// Adds rooms to a session's subscriptions without joining them.
fn enter(router: &Router, session: &Arc<Session>, rooms: &[RoomName]) -> Result<(), Rejection> {
    let joins = rooms.iter().map(|room| JoinRoom::new(room.clone(), None));
    let reply = JoinReplyTo::Program(oneshot::channel().0);
    router.enter(session, joins.collect(), reply).map(drop)
}

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

/// Returns a room whose owner is unreachable.
fn remote_room(router: &Router) -> RoomName {
    let rooms = (0..100).map(|n| RoomName::new(&format!("r{n}")).unwrap());
    let mut remote = rooms.filter(|room| !router.topology().is_mine(room.as_str()));
    remote.next().unwrap()
}

/// Returns the sessions that the router lists as listeners of `room`.
fn members(router: &Router, room: &RoomName) -> Vec<SessionId> {
    let mut reports = router.stats().room_reports();
    reports.remove(room).unwrap_or_default().members
}

/// Runs `action` on another thread while holding the room's shard lock. Calls `meanwhile` as soon
/// as the session's own view of being in the room equals `is_in`.
fn with_shard_blocked<T: std::marker::Send>(
    router: &Router,
    session: &Session,
    room: &RoomName,
    action: impl FnOnce() -> T + std::marker::Send,
    is_in: bool,
    meanwhile: impl FnOnce(),
) -> T {
    thread::scope(|scope| {
        let shard = router.lock(&StreamKey::Room(room.clone()));
        let other = scope.spawn(action);
        let start = std::time::Instant::now();
        while session.is_in(room) != is_in {
            assert!(start.elapsed() < TIMEOUT, "the session did not change");
            thread::yield_now();
        }
        meanwhile();
        drop(shard);
        other.join().unwrap()
    })
}

#[test]
fn a_leave_during_a_join_wins() {
    let (router, _) = with_silent_peer();
    let router = Arc::new(router);
    let alice = session(&router, &local_user(&router));
    let room = lobby();
    let join = || join_for_handler(&router, &alice, &room).unwrap();
    // The join has updated the session but is blocked on the shard lock when the session leaves.
    let mut joined = with_shard_blocked(&router, &alice, &room, join, true, || {
        assert!(alice.leave(&room));
    });
    assert_eq!(joined.try_recv(), Ok(Err(ErrorCode::Unknown)));
    assert_eq!(members(&router, &room), []);
}

#[test]
fn a_join_during_a_leave_wins() {
    let (router, _) = with_silent_peer();
    let router = Arc::new(router);
    let alice = session(&router, &local_user(&router));
    let room = lobby();
    let _joined = join_for_handler(&router, &alice, &room).unwrap();
    let leave = || router.leave(&alice, &room);
    // The leave has updated the session but is blocked on the shard lock when the session rejoins.
    let was_joined = with_shard_blocked(&router, &alice, &room, leave, false, || {
        assert!(alice.change_subscriptions(|all| all.enter(&[lobby()], 1)));
    });
    assert!(was_joined);
    assert_eq!(members(&router, &room), [alice.id()]);
    router.close(&alice);
    assert_eq!(members(&router, &room), []);
}

#[test]
fn closing_session_leaves_despite_a_concurrent_join() {
    let (router, _) = with_silent_peer();
    let router = Arc::new(router);
    let alice = session(&router, &local_user(&router));
    let room = lobby();
    let _joined = join_for_handler(&router, &alice, &room).unwrap();
    let close = || router.close(&alice);
    with_shard_blocked(&router, &alice, &room, close, false, || {
        // A handler could do this, and it must have no effect.
        alice.change_subscriptions(|all| all.enter(&[lobby()], 1));
    });
    assert_eq!(members(&router, &room), []);
    assert!(join_for_handler(&router, &alice, &room).is_ok());
    assert_eq!(members(&router, &room), []);
}

#[test]
fn node_drops_its_users_from_a_roster_it_no_longer_holds() {
    let (router, _) = standalone_node(1 << 20);
    let router = Arc::new(router);
    let all = view(&["n1", "n2", "n3", "n4", "n5"]);
    let mut rooms = (0..100).map(|n| RoomName::new(&format!("r{n}")).unwrap());
    let is_remote = |room: &RoomName| {
        let mut replicas = all.preference(room.as_str()).take(2);
        replicas.all(|member| member.id != *router.me())
    };
    let room = rooms.find(is_remote).unwrap();
    let alice = session(&router, &local_user(&router));
    let _joined = join_for_handler(&router, &alice, &room).unwrap();
    router.apply_view(all);
    assert!(router.leave(&alice, &room));
    let report = router
        .stats()
        .room_reports()
        .remove(&room)
        .unwrap_or_default();
    let mut nodes = report.roster.iter().flat_map(|(_, nodes)| nodes);
    assert_eq!(nodes.next(), None);
}

#[test]
fn room_limit_spans_all_sessions_of_a_user() {
    let (mut router, _) = with_silent_peer();
    // Allow two rooms per session, and three across all of the user's sessions.
    router.config.node.limits.sessions_per_user_max = 3;
    router.config.node.room.per_session_max = 2;
    router.config.streams.node_bytes_max = 3 * ROOM_BYTES;
    let user = local_user(&router);
    let [first, second] = [(); 2].map(|()| session(&router, &user));
    let room = |number: usize| RoomName::new(&format!("r{number}")).unwrap();
    let enter = |session: &Arc<Session>, number| enter(&router, session, &[room(number)]);
    assert_eq!((enter(&first, 1), enter(&first, 2)), (Ok(()), Ok(())));
    let rejected = |message| Err(Rejection::new(ErrorCode::NotAllowed, message));
    assert_eq!(enter(&first, 3), rejected("at most 2 rooms in one session"));
    // Room 1 counts again for the second session, which brings the user to the limit of three.
    assert_eq!(enter(&second, 1), Ok(()));
    let user_limit = "at most 3 rooms in all sessions of one user at a node";
    assert_eq!(enter(&second, 2), rejected(user_limit));
    assert_eq!(
        enter(&second, 1),
        Ok(()),
        "the session is in the room already"
    );
    // Leaving a room frees quota, and so does closing a session.
    assert!(first.leave(&room(1)));
    assert_eq!(enter(&second, 2), Ok(()));
    router.close(&first);
    let third = session(&router, &user);
    assert_eq!(enter(&third, 1), Ok(()));
}

#[test]
fn presence_subscriptions_and_rooms_share_one_quota() {
    let (mut router, _) = with_silent_peer();
    router.config.node.room.per_session_max = 2;
    // The quota is 1,502 entries. Two rooms leave 1,500 for presence subscriptions.
    router.config.streams.node_bytes_max = 1502 * ROOM_BYTES;
    let user = local_user(&router);
    let [first, second] = [(); 2].map(|()| session(&router, &user));
    let rooms: Vec<_> = (0..1000)
        .map(|n| RoomName::new(&format!("r{n}")).unwrap())
        .collect();
    let keys: Vec<_> = rooms.iter().cloned().map(StreamKey::Room).collect();
    assert_eq!(enter(&router, &first, &rooms[..2]), Ok(()));
    assert_eq!(router.watch(&first, &keys, true), Ok(()));
    let message = "at most 1500 presence subscriptions in all sessions of one user at a node";
    let rejected = Err(Rejection::new(ErrorCode::NotAllowed, message));
    // The first session holds 1,000 subscriptions, so exactly 500 more fit.
    assert_eq!(router.watch(&second, &keys[..501], true), rejected);
    assert_eq!(router.watch(&second, &keys[..500], true), Ok(()));
    assert!(enter(&router, &second, &rooms[..1]).is_err());
    router.close(&first);
    assert_eq!(router.watch(&second, &keys, true), Ok(()));
}

/// A waker that records whether the session had left the room when its `join` completed.
struct JoinWaker {
    session: Arc<Session>,
    room: RoomName,
    has_left: AtomicBool,
}

impl Wake for JoinWaker {
    fn wake(self: Arc<Self>) {
        let has_left = !self.session.is_in(&self.room);
        self.has_left.store(has_left, Ordering::SeqCst);
    }
}

#[test]
fn session_can_rejoin_immediately_after_a_join_times_out() {
    let (router, clock) = with_silent_peer();
    let router = Arc::new(router);
    let room = remote_room(&router);
    let alice = session(&router, &local_user(&router));
    let mut joined = join_for_handler(&router, &alice, &room).unwrap();
    let join_waker = Arc::new(JoinWaker {
        session: Arc::clone(&alice),
        room: room.clone(),
        has_left: AtomicBool::new(false),
    });
    let waker = Waker::from(Arc::clone(&join_waker));
    let mut cx = Context::from_waker(&waker);
    assert_eq!(Pin::new(&mut joined).poll(&mut cx), Poll::Pending);
    // The owner never responds. The session must be out of the room before the caller is woken.
    clock.advance(Duration::from_secs(60));
    router.tick();
    let timed_out = Poll::Ready(Ok(Err(ErrorCode::Unreachable)));
    assert_eq!(Pin::new(&mut joined).poll(&mut cx), timed_out);
    assert!(join_waker.has_left.load(Ordering::SeqCst));
    assert_eq!(members(&router, &room), []);
    let _rejoined = join_for_handler(&router, &alice, &room).unwrap();
    assert_eq!(members(&router, &room), [alice.id()]);
}

#[test]
fn concurrent_joins_share_the_first_deadline() {
    let (router, clock) = with_silent_peer();
    let router = Arc::new(router);
    let room = remote_room(&router);
    let alice = session(&router, &local_user(&router));
    let join = || join_for_handler(&router, &alice, &room).unwrap();
    let timeout = router.config.node.limits.request_timeout;
    // Start one join now, and two more halfway through its timeout.
    let mut joined = vec![join()];
    clock.advance(timeout / 2);
    joined.extend([join(), join()]);
    router.tick();
    assert!(joined.iter_mut().all(|reply| reply.try_recv().is_err()));
    // The first join's deadline fails all three.
    clock.advance(timeout / 2);
    router.tick();
    let timed_out = Ok(Err(ErrorCode::Unreachable));
    assert!(joined.iter_mut().all(|reply| reply.try_recv() == timed_out));
    assert_eq!(members(&router, &room), []);
}

#[test]
fn join_merged_with_a_multi_room_join_delivers_nothing_before_its_reply() {
    let (router, _) = with_silent_peer();
    let alice = session(&router, &local_user(&router));
    let begin_join = |rooms: &[&str]| {
        let rooms = rooms.iter().map(|name| RoomName::new(name).unwrap());
        let joins = rooms.map(|room| JoinRoom::new(room, None)).collect();
        let reply = JoinReplyTo::Program(oneshot::channel().0);
        router.enter(&alice, joins, reply).unwrap()
    };
    let mut list = begin_join(&["a", "b"]);
    let mut single = begin_join(&["a"]);
    let first_room = list.next_room().unwrap().1;
    let other_room = list.next_room().unwrap().1;
    let mut repeated_join = single.next_room().unwrap().1;
    repeated_join.take_over(first_room);
    let joined = Some((Position::START, None));
    assert!(!repeated_join.try_complete(joined));
    assert!(other_room.try_complete(joined));
    assert!(repeated_join.try_complete(None));
}
