//! How a new owner responds before it knows all sessions and has taken over its streams, and how a
//! node's requests to other nodes are retried.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_chat::{EpochId, Position, Resume, StreamHistory};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::SafeInteger;
use ringpost_messaging::delivery::pages::{HistoryReply, ReadHistory};
use ringpost_messaging::presence::Query;
use ringpost_protocol::api::sessions::SessionCommand;
use ringpost_protocol::api::user::GetUser;
use ringpost_protocol::client::{Join, JoinRoom, Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::link::{
    CheckOnline, Online, Registration, Reply, ReplyBody, Request, Routing,
};

use super::counting::{link, remote_user};
use super::two_nodes::Pair;
use super::{local_user, request_from, request_self, run_for, take_output, with_silent_peer_queue};
use crate::router::Router;
use crate::router::testing::{session, view, with_silent_peer};

fn peer_id() -> NodeId {
    NodeId::new("n2").unwrap()
}

/// Asks a user's owner whether the user is online.
fn query_online(router: &Router, user: &UserId) -> (Outcome, ReplyBody) {
    let query = CheckOnline(vec![user.clone()]);
    let mut response = request_self(router, Request::call(query));
    response.try_recv().unwrap()
}

/// Registers a session hosted by the peer.
/// `session` is the session ID. `new` is false if the previous owner already accepted the session.
/// Returns the immediate response.
fn register_guest(
    router: &Router,
    user: &UserId,
    session: u64,
    new: bool,
    resume: Option<Resume>,
) -> (Outcome, ReplyBody) {
    let key = StreamKey::from(user);
    let registration = Registration {
        key: key.clone(),
        session: SessionId(session),
        nonce: 1,
        since_ms: 7,
        resume,
        new,
        is_admitted: false,
        leaving_ms: 0,
    };
    request_from(router, "n2", Request::Register(registration)).unwrap()
}

fn position_at(offset: u64) -> Position {
    let epoch = EpochId::ZERO;
    Position { epoch, offset }
}

#[test]
fn new_owner_reports_no_user_offline_until_it_knows_all_sessions() {
    let (router, _) = with_silent_peer();
    let user = local_user(&router);
    let reply_to = session(&router, &user);
    reply_to.outbox().open(None);
    router.query_presence(Query::online(&reply_to, "p", vec![user.clone()]), None);
    let reply = take_output(&reply_to);
    assert!(reply.contains(r#""code":"unreachable""#), "{reply}");
    let sessions = request_self(&router, Request::call(GetUser(user.clone()))).try_recv();
    assert_eq!(sessions, Ok((Outcome::NotOwner, ReplyBody::None)));
    let online = query_online(&router, &user);
    assert_eq!(online, (Outcome::NotOwner, ReplyBody::None));
}

#[test]
fn owner_reports_no_user_offline_after_proposing_a_handoff() {
    let mut pair = Pair::new(1 << 20);
    pair.run_until_settled();
    let old_owner = Arc::clone(&pair.nodes[0]);
    let user = pair.users[0].clone();
    pair.is_first_stale = true;
    for node in &pair.nodes {
        let view = Arc::clone(&node.topology().view);
        let mut members = view.members.clone();
        members[0].draining = true;
        node.apply_view(Arc::new(view.with_members(members)));
    }
    let offline = (
        Outcome::Done,
        ReplyBody::of::<CheckOnline>(Online(vec![false])),
    );
    assert_eq!(query_online(&old_owner, &user), offline);
    pair.run(Duration::from_secs(2));
    let online = query_online(&old_owner, &user);
    assert_eq!(online, (Outcome::NotOwner, ReplyBody::None));
}

#[test]
fn new_owner_tracks_a_session_admitted_while_its_inbox_was_unavailable() {
    for is_admitted in [false, true] {
        let (router, _) = with_silent_peer();
        let key = StreamKey::from(&local_user(&router));
        let registration = Registration {
            key: key.clone(),
            session: SessionId(1),
            nonce: 1,
            since_ms: 7,
            resume: Some(Resume::Unread),
            new: true,
            is_admitted,
            leaving_ms: 0,
        };
        request_from(&router, "n2", Request::Register(registration));
        assert_eq!(router.stats().guest_count(), usize::from(is_admitted));
    }
}

#[test]
fn a_new_owner_limits_sessions_once_it_knows_all_of_them() {
    let (router, clock) = with_silent_peer();
    let user = local_user(&router);
    let sessions = [session(&router, &user), session(&router, &user)];
    assert!(sessions.iter().all(|session| session.outbox().is_held()));
    router.tick();
    assert!(sessions.iter().all(|session| session.outbox().is_held()));
    // The previous owner accepted this session on the peer.
    let (outcome, _) = register_guest(&router, &user, 1 << 40, false, None);
    assert_eq!(outcome, Outcome::Done);
    // The peer never responds, so this node stops waiting for it.
    run_for(&router, &clock, Duration::from_secs(10));
    for session in &sessions {
        let rejected = take_output(session);
        assert!(rejected.contains("as many sessions"), "{rejected}");
    }
    assert_eq!(router.stats().guest_count(), 1);
}

#[test]
fn new_owner_is_ready_once_peers_register_after_its_election() {
    let (router, _) = with_silent_peer();
    let user = local_user(&router);
    let current = router.topology().routing();
    let mut earlier = current;
    let mut from_another_map = current;
    earlier.owners.index -= 1;
    from_another_map.owners.map.name += 1;
    // Reports for an earlier ownership or for another map do not count. Only the current one does.
    for (routing, expected) in [
        (earlier, (Outcome::NotOwner, ReplyBody::None)),
        (from_another_map, (Outcome::NotOwner, ReplyBody::None)),
        (
            current,
            (
                Outcome::Done,
                ReplyBody::of::<CheckOnline>(Online(vec![false])),
            ),
        ),
    ] {
        let batch = [(0, Request::call(routing))];
        router.peer_requests(&link(&router).member, batch, &Arc::default());
        router.tick();
        assert_eq!(query_online(&router, &user), expected, "{routing:?}");
    }
}

#[test]
fn sessions_registered_by_a_down_node_are_removed() {
    let (router, _) = with_silent_peer();
    let user = local_user(&router);
    let peer = link(&router).member.clone();
    router.apply_view(view(&["n1"]));
    let registration = Registration {
        key: StreamKey::from(&user),
        session: SessionId(1),
        nonce: 1,
        since_ms: 7,
        resume: None,
        new: false,
        is_admitted: false,
        leaving_ms: 0,
    };
    router.peer_requests(
        &peer,
        [(1, Request::Register(registration))],
        &Arc::default(),
    );
    assert_eq!(router.stats().guest_count(), 1);
    (0..40).for_each(|_| router.tick());
    assert_eq!(router.stats().guest_count(), 0);
}

#[test]
fn registration_report_follows_the_registrations() {
    let (router, _) = with_silent_peer();
    let _guest = session(&router, &remote_user(&router));
    let link = link(&router);
    router.link_connected(&link);
    let sent = link.take_batch(usize::MAX, usize::MAX).into_iter();
    let sent = sent.filter_map(|(_, request)| match request {
        Request::Register(_) => Some(None),
        Request::Call(call) => call.decode::<Routing>().ok().map(Some),
        _ => None,
    });
    assert_eq!(
        sent.collect::<Vec<_>>(),
        [None, Some(router.topology().routing())]
    );
}

#[test]
fn a_qos_0_message_waits_until_all_readers_are_known() {
    let (mut router, clock) = with_silent_peer();
    // Make messages stop waiting for the readers before the owner does.
    router.config.node.limits.request_timeout = Duration::from_secs(2);
    let user = local_user(&router);
    let sender = session(&router, &UserId::new("sender").unwrap());
    sender.outbox().open(None);
    let send = |id: &str| {
        let send = SendRequest {
            id: id.into(),
            to: Recipient::Stream(StreamKey::from(&user)),
            body: "1".into(),
            qos: Qos::AtMostOnce,
            notify: false,
            echo: true,
            meta: SendMeta::default(),
        };
        router.send(&sender, &send);
    };
    // The message waits while the readers are unknown, and is delivered once one connects.
    send("m1");
    run_for(&router, &clock, Duration::from_millis(100));
    assert_eq!(take_output(&sender), "");
    let reader = session(&router, &user);
    reader.outbox().open(None);
    run_for(&router, &clock, Duration::from_millis(100));
    let receipt = take_output(&sender);
    let message = take_output(&reader);
    assert!(receipt.contains(r#""status":"sent""#), "{receipt}");
    assert!(message.contains(r#""id":"m1""#), "{message}");
    router.close(&reader);
    send("m2");
    assert_eq!(take_output(&sender), "");
    // The peer never responds.
    run_for(&router, &clock, Duration::from_secs(10));
    let receipt = take_output(&sender);
    assert!(receipt.contains(r#""code":"unreachable""#), "{receipt}");
    // The owner has stopped waiting for the peer, so it now reports the user as offline.
    send("m3");
    let receipt = take_output(&sender);
    assert!(receipt.contains(r#""code":"offline""#), "{receipt}");
}

#[test]
fn a_user_is_not_reported_as_gone_before_all_sessions_are_known() {
    let (router, clock) = with_silent_peer();
    let user = local_user(&router);
    let inbox = StreamKey::from(&user);
    let watcher = session(&router, &UserId::new("watcher").unwrap());
    watcher.outbox().open(None);
    router
        .watch(&watcher, std::slice::from_ref(&inbox), true)
        .unwrap();
    register_guest(&router, &user, 1 << 40, false, None);
    let run_and_take_output = |time| {
        run_for(&router, &clock, Duration::from_millis(time));
        take_output(&watcher)
    };
    let online = run_and_take_output(100);
    assert!(online.contains(r#""online":true"#), "{online}");
    // The peer will register its guests again.
    router.peer_opened(&peer_id());
    assert_eq!(run_and_take_output(100), "");
    assert_eq!(run_and_take_output(2000), "");
    let offline = run_and_take_output(10_000);
    assert!(offline.contains(r#""online":false"#), "{offline}");
}

#[test]
fn a_guest_accepted_by_the_previous_owner_counts_before_its_stream_is_served() {
    let (router, clock) = with_silent_peer();
    let user = local_user(&router);
    let inbox = StreamKey::from(&user);
    let register_guest =
        |session, new| register_guest(&router, &user, session, new, Some(Resume::Unread));
    let busy = (Outcome::Busy, ReplyBody::None);
    let guests = || {
        let report = router.with_shard(&inbox, |shard, ctx| {
            shard
                .subscribers
                .user_report(ctx, &shard.streams, &inbox, |_, _| true)
        });
        report
            .sessions
            .iter()
            .map(|guest| guest.session.0)
            .collect::<Vec<_>>()
    };
    // Both registrations are answered with `Busy`, but the already accepted session is tracked, and
    // only once even if its registration is retried.
    assert_eq!(register_guest(1 << 41, true), busy);
    assert!(guests().is_empty());
    for _ in 0..2 {
        assert_eq!(register_guest(1 << 40, false), busy);
        assert_eq!(guests(), [1 << 40]);
    }
    run_for(&router, &clock, Duration::from_secs(10));
    let online = query_online(&router, &user);
    assert_eq!(
        online,
        (
            Outcome::Done,
            ReplyBody::of::<CheckOnline>(Online(vec![true]))
        )
    );
    // The guest uses up the limit of one session per user.
    let one_more = session(&router, &user);
    let rejected = take_output(&one_more);
    assert!(rejected.contains("as many sessions"), "{rejected}");
}

#[test]
fn failed_fetch_is_retried_on_the_next_tick_only() {
    let (router, clock) = with_silent_peer();
    let topology = router.topology();
    let link = topology.links().next().unwrap();
    link.lock().connected();
    let rooms = (0..100).map(|n| RoomName::new(&format!("r{n}")).unwrap());
    let mut remote = rooms.filter(|room| !topology.is_mine(room.as_str()));
    let room = remote.next().unwrap();
    let user = local_user(&router);
    for id in ["j1", "j2"] {
        let member = session(&router, &user);
        let since = Some(Resume::After(position_at(1)));
        let join = Join {
            id: id.into(),
            rooms: vec![JoinRoom::new(room.clone(), since)],
            single: true,
            expires_at: None,
            token_data: None,
        };
        let mut joining = router
            .begin_join(&member, join, false)
            .expect("the session may join");
        while router.join_next(&mut joining) {}
    }
    // Replies to all requests to the peer except history fetches, which it returns.
    let pending_fetches = || {
        let mut fetches = Vec::new();
        for (seq, request) in link.take_batch(100, 1 << 20) {
            let body = match request {
                Request::Register(_) => ReplyBody::Registered {
                    position: position_at(5),
                    recovered: None,
                    checks_members: false,
                },
                Request::Members { .. } => ReplyBody::None,
                _ if request.is::<ReadHistory>() => {
                    fetches.push(seq);
                    continue;
                }
                _ => continue,
            };
            let outcome = Outcome::Done;
            router.link_reply(
                link,
                Reply {
                    cpu_us: 0,
                    seq,
                    outcome,
                    body,
                },
            );
        }
        fetches
    };
    // The first call completes the registrations. Each of the two sessions then fetches history,
    // because it is at offset 1 and the room is at offset 5.
    assert!(pending_fetches().is_empty());
    let fetches = pending_fetches();
    // Below, the first fetch fails with `Busy` and the second succeeds.
    assert_eq!(fetches.len(), 2);
    router.link_reply(
        link,
        Reply {
            cpu_us: 0,
            seq: fetches[0],
            outcome: Outcome::Busy,
            body: ReplyBody::None,
        },
    );
    let page = StreamHistory {
        position: position_at(1),
        recovered: true,
        messages: Vec::new(),
        upto: position_at(5),
        top: 5,
        is_truncated: false,
    };
    router.link_reply(
        link,
        Reply {
            cpu_us: 0,
            seq: fetches[1],
            outcome: Outcome::Done,
            body: ReplyBody::of::<ReadHistory>(HistoryReply::Stream(page)),
        },
    );
    assert!(
        pending_fetches().is_empty(),
        "the failed fetch waits for the next tick"
    );
    clock.advance(Duration::from_millis(100));
    router.tick();
    assert_eq!(pending_fetches().len(), 1);
}

#[test]
fn missed_commands_are_retained_until_all_are_acknowledged() {
    let (router, _) = with_silent_peer_queue(100);
    router.apply_view(view(&["n1"]));
    // Only the first request fits in the queue.
    for user in ["a", "b", "c"] {
        let user = UserId::new(user).unwrap();
        router
            .cluster
            .retain_command(&SessionCommand::disconnect(user));
    }
    router.apply_view(view(&["n1", "n2"]));
    let topology = router.topology();
    let link = topology.link(&peer_id()).unwrap();
    router.link_connected(link);
    for (seq, request) in link.take_batch(100, 1 << 20) {
        if request.is::<SessionCommand>() && seq > 0 {
            let outcome = Outcome::Done;
            let body = ReplyBody::of::<SessionCommand>(SafeInteger(0));
            router.link_reply(
                link,
                Reply {
                    cpu_us: 0,
                    seq,
                    outcome,
                    body,
                },
            );
        }
    }
    // Not every command was acknowledged, so all three are still retained.
    assert_eq!(router.cluster.missed_by(&link.member).len(), 3);
}
