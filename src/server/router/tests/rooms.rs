//! Concurrent joins and leaves of one session. In the end, the members of a room match the session's own rooms.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, SessionId, StreamKey};
use ringpost_base::util::lock::locked;
use ringpost_chat::Position;
use ringpost_messaging::delivery::JoinTicket as _;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::JoinRoom;
use tokio::sync::oneshot;

use super::{doubtful, session, starting_with, user_of, view};
use crate::router::JoinAnswer;
use crate::router::sessions::ROOM_BYTES;
use crate::router::{Router, Session};
use crate::session::Permissions;

/// More time than another thread needs to wait for the lock of a shard.
const PATIENCE: Duration = Duration::from_secs(30);

fn join_for_handler(
    router: &Arc<Router>,
    session: &Arc<Session>,
    room: &RoomName,
) -> Result<oneshot::Receiver<Result<(), ErrorCode>>, ErrorCode> {
    Permissions::new(Arc::clone(router)).join_for_handler(session, room)
}

/// Adds rooms to the subscriptions of a session, without joining them.
fn enter(router: &Router, session: &Arc<Session>, rooms: &[RoomName]) -> Result<(), Rejection> {
    let joins = rooms.iter().map(|room| JoinRoom::new(room.clone(), None));
    let answer = JoinAnswer::Program(oneshot::channel().0);
    router.enter(session, joins.collect(), answer).map(drop)
}

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

/// Returns a room whose owner is unreachable.
fn room_elsewhere(router: &Router) -> RoomName {
    let rooms = (0..100).map(|n| RoomName::new(&format!("r{n}")).unwrap());
    let mut theirs = rooms.filter(|room| !router.topology().is_mine(room.as_str()));
    theirs.next().unwrap()
}

fn members(router: &Router, room: &RoomName) -> Vec<SessionId> {
    let mut reports = router.stats().room_reports();
    reports.remove(room).unwrap_or_default().members
}

/// Runs `does` while the test holds the lock of the room's shard. Calls `meanwhile` as soon as the session itself
/// reports that it `is_in` the room, or not.
fn held_up<T: std::marker::Send>(
    router: &Router,
    (session, room): (&Session, &RoomName),
    does: impl FnOnce() -> T + std::marker::Send,
    is_in: bool,
    meanwhile: impl FnOnce(),
) -> T {
    thread::scope(|scope| {
        let shard = router.lock(&StreamKey::Room(room.clone()));
        let other = scope.spawn(does);
        let start = std::time::Instant::now();
        while session.is_in(room) != is_in {
            assert!(start.elapsed() < PATIENCE, "the session does not change");
            thread::yield_now();
        }
        meanwhile();
        drop(shard);
        other.join().unwrap()
    })
}

#[test]
fn a_leave_during_a_join_wins() {
    let (router, _) = doubtful();
    let router = Arc::new(router);
    let (alice, room) = (session(&router, &user_of(&router)), lobby());
    let join = || join_for_handler(&router, &alice, &room).unwrap();
    let mut joined = held_up(&router, (&alice, &room), join, true, || {
        assert!(alice.leave(&room));
    });
    assert_eq!(joined.try_recv(), Ok(Err(ErrorCode::Unknown)));
    assert_eq!(members(&router, &room), []);
}

#[test]
fn a_join_during_a_leave_wins() {
    let (router, _) = doubtful();
    let router = Arc::new(router);
    let (alice, room) = (session(&router, &user_of(&router)), lobby());
    let _joined = join_for_handler(&router, &alice, &room).unwrap();
    let leave = || router.leave(&alice, &room);
    let was_there = held_up(&router, (&alice, &room), leave, false, || {
        assert!(alice.change_subscriptions(|all| all.enter(&[lobby()], 1)));
    });
    assert!(was_there);
    assert_eq!(members(&router, &room), [alice.id()]);
    router.close(&alice);
    assert_eq!(members(&router, &room), []);
}

#[test]
fn a_session_that_ends_is_not_a_member_even_if_it_joins_meanwhile() {
    let (router, _) = doubtful();
    let router = Arc::new(router);
    let (alice, room) = (session(&router, &user_of(&router)), lobby());
    let _joined = join_for_handler(&router, &alice, &room).unwrap();
    let close = || router.close(&alice);
    held_up(&router, (&alice, &room), close, false, || {
        // A handler may do this. It has no effect.
        alice.change_subscriptions(|all| all.enter(&[lobby()], 1));
    });
    assert_eq!(members(&router, &room), []);
    assert!(join_for_handler(&router, &alice, &room).is_ok());
    assert_eq!(members(&router, &room), []);
}

#[test]
fn a_node_that_no_longer_holds_a_room_forgets_its_own_users_in_it() {
    let (router, _) = starting_with(1 << 20);
    let router = Arc::new(router);
    let all = view(&["n1", "n2", "n3", "n4", "n5"]);
    let mut rooms = (0..100).map(|n| RoomName::new(&format!("r{n}")).unwrap());
    let is_theirs = |room: &RoomName| {
        let mut incarnations = all.preference(room.as_str()).take(2);
        incarnations.all(|member| member.id != *router.me())
    };
    let room = rooms.find(is_theirs).unwrap();
    let alice = session(&router, &user_of(&router));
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
fn the_rooms_of_all_sessions_of_a_user_are_bounded_together() {
    let (mut router, _) = doubtful();
    router.config.node.limits.sessions_per_user_max = 3;
    router.config.node.room.per_session_max = 2;
    router.config.streams.node_bytes_max = 3 * ROOM_BYTES;
    let user = user_of(&router);
    let [first, second] = [(); 2].map(|()| session(&router, &user));
    let room = |number: usize| RoomName::new(&format!("r{number}")).unwrap();
    let enter = |session: &Arc<Session>, number| enter(&router, session, &[room(number)]);
    assert_eq!((enter(&first, 1), enter(&first, 2)), (Ok(()), Ok(())));
    let rejected = |message| Err(Rejection::new(ErrorCode::NotAllowed, message));
    assert_eq!(enter(&first, 3), rejected("at most 2 rooms in one session"));
    assert_eq!(enter(&second, 1), Ok(()));
    let of_user = "at most 3 rooms in all sessions of one user at a node";
    assert_eq!(enter(&second, 2), rejected(of_user));
    assert_eq!(
        enter(&second, 1),
        Ok(()),
        "the session is in the room already"
    );
    assert!(first.leave(&room(1)));
    assert_eq!(enter(&second, 2), Ok(()));
    router.close(&first);
    let third = session(&router, &user);
    assert_eq!(enter(&third, 1), Ok(()));
}

#[test]
fn presence_subscriptions_and_rooms_count_in_one_share_of_the_user() {
    let (mut router, _) = doubtful();
    router.config.node.room.per_session_max = 2;
    router.config.streams.node_bytes_max = 1502 * ROOM_BYTES;
    let user = user_of(&router);
    let [first, second] = [(); 2].map(|()| session(&router, &user));
    let rooms: Vec<_> = (0..1000)
        .map(|n| RoomName::new(&format!("r{n}")).unwrap())
        .collect();
    let keys: Vec<_> = rooms.iter().cloned().map(StreamKey::Room).collect();
    assert_eq!(enter(&router, &first, &rooms[..2]), Ok(()));
    assert_eq!(router.watch(&first, &keys, true), Ok(()));
    let message = "at most 1500 presence subscriptions in all sessions of one user at a node";
    let rejected = Err(Rejection::new(ErrorCode::NotAllowed, message));
    assert_eq!(router.watch(&second, &keys[..501], true), rejected);
    assert_eq!(router.watch(&second, &keys[..500], true), Ok(()));
    assert!(enter(&router, &second, &rooms[..1]).is_err());
    router.close(&first);
    assert_eq!(router.watch(&second, &keys, true), Ok(()));
}

/// Checks whether the session has left the room when it learns the outcome of its `join`.
struct Hears {
    session: Arc<Session>,
    room: RoomName,
    has_left: AtomicBool,
}

impl Wake for Hears {
    fn wake(self: Arc<Self>) {
        let has_left = !self.session.is_in(&self.room);
        self.has_left.store(has_left, Ordering::SeqCst);
    }
}

#[test]
fn after_a_late_join_the_session_may_join_again_at_once() {
    let (router, clock) = doubtful();
    let router = Arc::new(router);
    let room = room_elsewhere(&router);
    let alice = session(&router, &user_of(&router));
    let mut joined = join_for_handler(&router, &alice, &room).unwrap();
    let hears = Arc::new(Hears {
        session: Arc::clone(&alice),
        room: room.clone(),
        has_left: AtomicBool::new(false),
    });
    let waker = Waker::from(Arc::clone(&hears));
    let mut cx = Context::from_waker(&waker);
    assert_eq!(Pin::new(&mut joined).poll(&mut cx), Poll::Pending);
    *locked(&clock.1) = Duration::from_secs(60);
    router.tick();
    let late = Poll::Ready(Ok(Err(ErrorCode::Unreachable)));
    assert_eq!(Pin::new(&mut joined).poll(&mut cx), late);
    assert!(hears.has_left.load(Ordering::SeqCst));
    assert_eq!(members(&router, &room), []);
    let _again = join_for_handler(&router, &alice, &room).unwrap();
    assert_eq!(members(&router, &room), [alice.id()]);
}

#[test]
fn joins_that_wait_together_end_at_the_deadline_of_the_first_one() {
    let (router, clock) = doubtful();
    let router = Arc::new(router);
    let room = room_elsewhere(&router);
    let alice = session(&router, &user_of(&router));
    let join = || join_for_handler(&router, &alice, &room).unwrap();
    let timeout = router.config.node.limits.request_timeout;
    let mut joined = vec![join()];
    *locked(&clock.1) += timeout / 2;
    joined.extend([join(), join()]);
    router.tick();
    assert!(joined.iter_mut().all(|answer| answer.try_recv().is_err()));
    *locked(&clock.1) += timeout / 2;
    router.tick();
    let late = Ok(Err(ErrorCode::Unreachable));
    assert!(joined.iter_mut().all(|answer| answer.try_recv() == late));
    assert_eq!(members(&router, &room), []);
}

#[test]
fn a_join_that_waits_with_one_of_several_rooms_lets_no_message_in_before_its_answer() {
    let (router, _) = doubtful();
    let alice = session(&router, &user_of(&router));
    let begin = |rooms: &[&str]| {
        let rooms = rooms.iter().map(|name| RoomName::new(name).unwrap());
        let joins = rooms.map(|room| JoinRoom::new(room, None)).collect();
        let answer = JoinAnswer::Program(oneshot::channel().0);
        router.enter(&alice, joins, answer).unwrap()
    };
    let (mut list, mut single) = (begin(&["a", "b"]), begin(&["a"]));
    let (first_room, other_room) = (list.next_room().unwrap().1, list.next_room().unwrap().1);
    let mut again = single.next_room().unwrap().1;
    again.take_over(first_room);
    let joined = Some((Position::START, None));
    assert!(!again.let_in(joined));
    assert!(other_room.let_in(joined));
    assert!(again.let_in(None));
}
