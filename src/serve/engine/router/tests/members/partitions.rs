//! Memberships and user lists during and after a network partition.

use ringpost_chat::SendCondition;
use ringpost_chat::features::erasure::EraseRoom;
use ringpost_map::fixture;

use super::*;
use crate::router::tests::counting::link;
use crate::router::tests::{map_of, publish, view_of};

/// Breaks the connection between the nodes and opens a new one.
fn reconnect(pair: &mut Pair) {
    pair.is_silent = false;
    pair.drops = |_| false;
    for node in &pair.nodes {
        node.link_disconnected(&link(node));
        node.link_connected(&link(node));
        node.peer_opened(link(node).node());
    }
}

/// Cuts off the first node and reassigns its partitions to the second without its knowledge.
fn replace_owner(pair: &mut Pair) {
    (pair.is_silent, pair.is_first_stale) = (true, true);
    let mut map = map_of(&pair.nodes[1]);
    fixture::elect(&mut map, &view_of("n2", &["n2"])).unwrap();
    publish(map, &[&pair.nodes[1]]);
    pair.run(3 * SECOND);
}

fn adding(user: &UserId, permissions: Permissions) -> MemberUpdate {
    MemberUpdate {
        add: vec![user.clone()],
        grant: Grant {
            data: None,
            permissions: Some(permissions),
            hides_history: None,
        },
        ..MemberUpdate::default()
    }
}

/// Opens a session on the first node and joins the room as a non-member.
fn subscriber(chat: &mut Chat, user: usize) -> Arc<Session> {
    let node = Arc::clone(&chat.pair.nodes[0]);
    let session = session(&node, &chat.pair.users[user]);
    chat.pair.run(SECOND);
    let join = Join::list("j".into(), vec![JoinRoom::new(chat.room.clone(), None)]);
    node.join_next(&mut node.begin_join(&session, join, false).unwrap());
    chat.pair.run(SECOND);
    session
}

/// Takes a session's frames and returns the values at a JSON pointer.
fn values(session: &Session, pointer: &str) -> Vec<Value> {
    let frames = read(session);
    frames
        .iter()
        .filter_map(|frame| frame.pointer(pointer).cloned())
        .collect()
}

#[test]
fn replaced_owner_relays_no_transient_messages_to_or_from_a_removed_member() {
    let mut chat = Chat::new();
    chat.add(false);
    let member = session(&chat.pair.nodes[0], &chat.user);
    let other = subscriber(&mut chat, 2);
    chat.send(Qos::AtMostOnce);
    for session in [&member, &other] {
        assert_eq!(chat.run_and_receive(session).0, [chat.sent]);
    }

    replace_owner(&mut chat.pair);
    let removal = MemberUpdate {
        remove: vec![chat.user.clone()],
        ..MemberUpdate::default()
    };
    execute(&chat.pair.nodes[1], removal.command(&chat.room));
    chat.send(Qos::AtMostOnce);
    chat.pair.run(10 * SECOND);
    assert_eq!(chat.run_and_receive(&member).0, [0; 0]);

    let mut send = message("0", Recipient::Stream(chat.key()), Qos::AtMostOnce);
    send.meta.condition = SendCondition::Writer;
    chat.pair.nodes[0].send(&member, &send);
    assert_eq!(chat.run_and_receive(&other).0, [chat.sent]);
    assert_eq!(values(&member, "/error/code"), ["unreachable"]);
}

#[test]
fn transient_messages_in_a_plain_room_do_not_wait_for_replicas() {
    let mut chat = Chat::new();
    let session = subscriber(&mut chat, 2);
    replace_owner(&mut chat.pair);
    chat.send(Qos::AtMostOnce);
    assert_eq!(values(&session, "/body").len(), 1);
}

#[test]
fn transient_messages_keep_their_order_across_confirmations() {
    let (mut chat, session) = Chat::with_member(Arc::default(), false);
    let first = chat.sent + 1;
    for _ in 0..20 {
        chat.send(Qos::AtMostOnce);
        chat.pair.run(STEP);
    }
    assert_eq!(
        chat.run_and_receive(&session).0,
        (first..=chat.sent).collect::<Vec<_>>()
    );
}

#[test]
fn session_that_missed_its_addition_can_retry() {
    let mut chat = Chat::new();
    let session = chat.connect();
    assert_eq!(chat.send_as_client(&session, 1), "not_allowed");
    chat.pair.drops =
        |request| matches!(request, Request::Deliver(_)) || request.is::<Announcement>();
    let change = chat.update_members(&adding(&chat.user, Permissions::ReadWrite));
    chat.pair.run(SECOND);
    assert_eq!(session.member_status(&chat.room), MemberStatus::NoMember);
    assert_eq!(chat.send_as_client(&session, 1), "unreachable");

    chat.pair.is_silent = true;
    assert_eq!(chat.send_as_client(&session, 0), "unreachable");
    let room = chat.room.as_str();
    let requests = [
        json!({"type": "join", "room": room}),
        json!({"type": "history", "stream": format!("room:{room}")}),
        json!({"type": "presence", "room": room}),
    ];
    for request in requests {
        chat.request(&session, request.clone());
        let codes = values(&session, "/error/code");
        assert_eq!(codes, ["unreachable"], "{request}");
    }

    reconnect(&mut chat.pair);
    chat.pair.run(5 * SECOND);
    chat.index_and_announce(&change);
    assert_eq!(chat.send_as_client(&session, 1), "accepted");
}

#[test]
fn reader_that_missed_its_promotion_can_retry() {
    let (mut chat, session) = Chat::with_member(Arc::default(), false);
    chat.update_members(&adding(&chat.user, Permissions::Read));
    chat.pair.run(SECOND);
    assert_eq!(chat.send_as_client(&session, 1), "not_allowed");
    chat.pair.drops =
        |request| matches!(request, Request::Deliver(_)) || request.is::<Announcement>();
    chat.update_members(&adding(&chat.user, Permissions::ReadWrite));
    chat.pair.run(SECOND);
    assert_eq!(chat.send_as_client(&session, 1), "unreachable");
}

#[test]
fn rejection_needs_replica_confirmation_if_a_membership_could_overturn_it() {
    for (access, code) in [
        (Arc::default(), "unreachable"),
        (rule("send = 'nobody'"), "not_allowed"),
    ] {
        let mut chat = Chat::new();
        chat.pair.nodes[1].config.access.store(access);
        let session = chat.connect();
        chat.pair.drops = |request| matches!(request, Request::Replica(..));
        assert_eq!(chat.send_as_client(&session, 1), code);
    }
}

#[test]
fn member_is_notified_of_missed_member_events() {
    for recover in [reconnect, replace_owner] {
        let (mut chat, session) = Chat::with_member(Arc::default(), false);
        chat.pair.drops = |request| matches!(request, Request::Deliver(_));
        chat.update_members(&adding(&chat.pair.users[2], Permissions::ReadWrite));
        chat.pair.run(8 * SECOND);
        recover(&mut chat.pair);
        chat.pair.run(3 * SECOND);
        let frames = read(&session);
        let errors: Vec<_> = frames
            .iter()
            .filter(|frame| frame["type"] == "error")
            .collect();
        assert_eq!(errors.len(), 1, "{frames:?}");
        assert!(errors[0]["code"] == "unknown" && errors[0]["room"].is_null());
    }
}

#[test]
fn session_that_missed_its_removal_loses_access_after_the_tombstone_has_expired() {
    for is_erased in [false, true] {
        for recover in [reconnect, replace_owner] {
            let mut chat = Chat::of(Pair::of(1 << 20, |mut node| {
                node.config.streams.ids_ms = 4000;
                node
            }));
            // Without any messages, nothing but the members can reveal the removal.
            let added = chat.update_members(&adding(&chat.user, Permissions::ReadWrite));
            chat.write_index(&added);
            chat.pair.run(SECOND);
            let session = chat.connect();
            chat.pair.run(SECOND);
            assert_ne!(session.member_status(&chat.room), MemberStatus::NoMember);

            chat.pair.drops =
                |request| matches!(request, Request::Deliver(_)) || request.is::<Announcement>();
            let owner = Arc::clone(&chat.pair.nodes[0]);
            if is_erased {
                let room = chat.room.clone();
                execute(&owner, EraseRoom { room, id: None });
            } else {
                chat.remove();
            }
            for has_tombstones in [true, false] {
                let is_reached = (0..30).any(|_| {
                    chat.pair.run(SECOND);
                    (owner.stats().stream_counts().tombstones > 0) == has_tombstones
                });
                assert!(is_reached);
            }

            recover(&mut chat.pair);
            chat.pair.run(5 * SECOND);
            assert_eq!(session.member_status(&chat.room), MemberStatus::NoMember);
        }
    }
}

#[test]
fn a_failover_reports_no_missed_events_if_there_were_none() {
    let (mut chat, session) = Chat::with_member(Arc::default(), false);
    // This write changes nothing, so it emits no event.
    chat.update_members(&adding(&chat.user, Permissions::ReadWrite));
    chat.pair.run(8 * SECOND);
    replace_owner(&mut chat.pair);
    chat.pair.run(3 * SECOND);
    assert_eq!(values(&session, "/code"), [""; 0]);
}

#[test]
fn subscribers_and_watchers_recover_missed_joins_and_leaves() {
    for kind in ["join", "presence"] {
        let mut chat = Chat::new();
        chat.pair.nodes[1]
            .config
            .access
            .store(rule("join = 'anyone'"));
        let leaver = subscriber(&mut chat, 2);
        let _stayer = subscriber(&mut chat, 3);
        let session = chat.connect();
        let room = chat.room.as_str();
        chat.request(
            &session,
            json!({"type": kind, "room": room, "subscribe": true}),
        );
        chat.pair.run(8 * SECOND);
        assert_eq!(values(&session, "/error"), [""; 0]);

        // One user leaves and another joins, so the count stays the same.
        chat.pair.drops = |request| matches!(request, Request::Presence { .. });
        chat.pair.nodes[0].leave(&leaver, &chat.room);
        let joiner = subscriber(&mut chat, 4);
        reconnect(&mut chat.pair);
        chat.pair.run(8 * SECOND);
        let frames = read(&session);
        for (event, user) in [("left", leaver.user()), ("joined", joiner.user())] {
            let named = frames.iter().filter_map(|frame| {
                if frame["type"] == event {
                    frame["user"].as_str()
                } else {
                    frame[event][0].as_str()
                }
            });
            assert_eq!(named.collect::<Vec<_>>(), [user.as_str()], "{frames:?}");
        }
    }
}
