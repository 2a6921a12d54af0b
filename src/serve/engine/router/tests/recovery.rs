//! Sessions that use all-or-nothing recovery.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringpost_chat::{EpochId, Position, Resume};
use ringpost_common::error::ErrorCode;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_messaging::auth::login::Principal;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{
    Event, Join, JoinRoom, Outgoing, Qos, Recipient, Reply, SendMeta, SendRequest,
};

use super::{run_for, standalone_node};
use crate::router::testing::{ManualClock, bootstrap, session};
use crate::router::{Batches, PACED_BYTES, Recovery, Router, Session, SessionConfig};

/// Starts a standalone node that is ready to serve.
fn start_node() -> (Router, Arc<ManualClock>) {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    (router, clock)
}

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

/// Opens an all-or-nothing session for the user `name`, resuming the inbox from `resume`.
fn open(router: &Router, name: &str, resume: Resume) -> Arc<Session> {
    router.open(SessionConfig {
        principal: Principal::without_token(user(name)),
        onward: "".into(),
        sees_clients: true,
        needs_subscriptions: false,
        resume,
        may_move: false,
        room_positions: Vec::new(),
        recovery: Recovery::AllOrNothing,
    })
}

/// Takes the next batch from a session's outbox.
fn read(session: &Session) -> Vec<Outgoing> {
    match session
        .outbox()
        .poll_take(&Context::from_waker(Waker::noop()))
    {
        Poll::Ready(taken) => taken.into_outgoing().collect(),
        Poll::Pending => Vec::new(),
    }
}

/// Returns the IDs and positions of the stored messages queued for a session.
fn take_stored_messages(session: &Session) -> Vec<(String, Position)> {
    let mut all = Vec::new();
    for outgoing in read(session) {
        if let Outgoing::Stored(stored) = outgoing {
            let messages = stored.messages.iter();
            all.extend(messages.map(|stored| (stored.message.id().to_owned(), stored.position)));
        }
    }
    all
}

#[test]
fn unknown_position_replays_only_unread_inbox_messages() {
    let (router, clock) = start_node();
    let bob = session(&router, &user("bob"));
    let first = open(&router, "alice", Resume::Unread);
    let mut batches = Batches::default();
    for id in ["read", "unread"] {
        let send = SendRequest {
            id: id.into(),
            to: Recipient::from(&user("alice")),
            body: "1".into(),
            qos: Qos::AtLeastOnce,
            notify: false,
            echo: true,
            meta: SendMeta::default(),
        };
        router.enqueue(&bob, &send, &mut batches);
    }
    router.flush(&bob, &mut batches);
    run_for(&router, &clock, Duration::from_millis(250));
    // Ack only the first message, then reconnect with a position from an unknown epoch.
    router.ack(&first, take_stored_messages(&first)[0].1);
    router.close(&first);
    let epoch = EpochId::numbered(78);
    let second = open(
        &router,
        "alice",
        Resume::After(Position { epoch, offset: 1 }),
    );
    run_for(&router, &clock, Duration::from_millis(250));
    let ids: Vec<_> = take_stored_messages(&second)
        .into_iter()
        .map(|(id, _)| id)
        .collect();
    assert_eq!(ids, ["unread"]);
}

#[test]
fn only_all_or_nothing_sessions_receive_positions_for_quiet_streams() {
    let (router, clock) = start_node();
    let lobby = RoomName::new("lobby").unwrap();
    let sessions = [
        open(&router, "alice", Resume::Unread),
        session(&router, &user("bob")),
    ];
    for session in &sessions {
        let join = Join::list("j".into(), vec![JoinRoom::new(lobby.clone(), None)]);
        router.join_next(&mut router.begin_join(session, join, false).unwrap());
    }
    // Positions are valid for an hour here, so the refresh period is 225 s.
    for _ in 0..3 {
        clock.advance(Duration::from_secs(225));
        router.tick();
    }
    let [mut notified, others] = sessions.map(|session| {
        let streams = read(&session)
            .into_iter()
            .filter_map(|outgoing| match outgoing {
                Outgoing::Event(event) => match &*event {
                    Event::Position { stream, .. } => Some(stream.clone()),
                    _ => None,
                },
                _ => None,
            });
        streams.collect::<Vec<_>>()
    });
    notified.sort();
    notified.dedup();
    assert_eq!(
        notified,
        [StreamKey::Inbox(user("alice")), StreamKey::Room(lobby)]
    );
    assert_eq!(others, []);
}

/// Returns a join that recovers rooms `a` and `b`.
fn recovering_join() -> Join<'static> {
    let rooms =
        ["a", "b"].map(|name| JoinRoom::new(RoomName::new(name).unwrap(), Some(Resume::Unknown)));
    Join::list("j".into(), rooms.into())
}

/// Returns each room's error, if any, from the join replies queued for a session.
fn join_errors(session: &Session) -> Vec<Option<ErrorCode>> {
    let mut errors = Vec::new();
    let batches = std::iter::repeat_with(|| read(session)).take_while(|batch| !batch.is_empty());
    for outgoing in batches.flatten() {
        if let Outgoing::Reply(reply) = outgoing
            && let Reply::JoinedAll { rooms, .. } = *reply
        {
            errors.extend(
                rooms
                    .iter()
                    .map(|joined| joined.outcome.as_ref().err().map(|joined| joined.code)),
            );
        }
    }
    errors
}

#[test]
fn only_token_rooms_are_joined_while_the_outbox_is_full() {
    for (is_token_join, expected) in [(true, &[None, None][..]), (false, &[])] {
        let (router, clock) = start_node();
        let alice = open(&router, "alice", Resume::Unread);
        let id = "r".into();
        let body = "1".repeat(PACED_BYTES).into();
        // Fill the outbox with one large reply before joining.
        alice.push_paced(Reply::Result { id, body }.into());
        let mut joining = router
            .begin_join(&alice, recovering_join(), is_token_join)
            .unwrap();
        while router.join_next(&mut joining) {}
        run_for(&router, &clock, Duration::from_millis(250));
        assert_eq!(join_errors(&alice), expected);
    }
}

#[test]
fn token_room_lost_before_the_reply_has_a_retryable_error() {
    for (is_token_join, first) in [(true, Some(ErrorCode::Unreachable)), (false, None)] {
        let (router, clock) = start_node();
        let alice = open(&router, "alice", Resume::Unread);
        let mut joining = router
            .begin_join(&alice, recovering_join(), is_token_join)
            .unwrap();
        // Join room `a`, and leave it again before room `b` is joined and the reply is sent.
        router.join_next(&mut joining);
        run_for(&router, &clock, Duration::from_millis(250));
        assert!(router.leave(&alice, &RoomName::new("a").unwrap()));
        router.join_next(&mut joining);
        run_for(&router, &clock, Duration::from_millis(250));
        assert_eq!(join_errors(&alice), [first, None]);
    }
}
