//! Client info, and what presence followers receive when many clients join at the same time.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringpost_chat::Resume;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_messaging::auth::login::Principal;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::presence::ProfileFields;
use ringpost_protocol::client::{Event, Join, JoinRoom, Outgoing};
use ringpost_protocol::link::{ClientReport, MemberReport, PresenceState, ReportScope, Request};

use super::counting::link;
use super::{request_from, run_for, standalone_node, with_silent_peer_queue};
use crate::router::testing::{bootstrap, session};
use crate::router::{Recovery, Router, SessionConfig};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

/// Makes `n2` report that 5,000 clients have joined. The first is a follower if `has_follower` is
/// set.
fn report_mass_join(router: &Router, room: &RoomName, has_follower: bool) {
    let members = (0..5000).map(|number| {
        let profile = ProfileFields {
            follows: has_follower && number == 0,
            ..ProfileFields::default()
        };
        MemberReport {
            user: user(&format!("u{number}")),
            state: PresenceState::Joined,
            client: ClientReport {
                session: SessionId(number),
                state: PresenceState::Joined,
                profile: Some(profile.into()),
                infos_follow: false,
            },
        }
    });
    let members: Vec<_> = members.collect();
    let room = room.clone();
    let extent = ReportScope::Changes;
    request_from(
        router,
        "n2",
        Request::Members {
            room,
            extent,
            members,
        },
    );
}

#[test]
fn announcements_never_fill_a_link_and_the_gap_is_reported_later() {
    let (router, clock) = with_silent_peer_queue(64 * 1024);
    let link = link(&router);
    link.lock().connected();
    let mut rooms = (0..100).map(|n| RoomName::new(&format!("r{n}")).unwrap());
    let room = rooms
        .find(|name| router.topology().is_mine(name.as_str()))
        .unwrap();
    report_mass_join(&router, &room, true);
    // Even after 5,000 joins, the link's queue has space for other requests.
    for number in 0..50 {
        let request = Request::Unregister(StreamKey::Room(room.clone()), SessionId(number));
        assert!(link.push(request, None, router.deadline()).is_ok());
    }
    // Drains the link and returns, for each announcement, whether it reports a gap.
    let take_gap_flags = || {
        let requests = link.take_batch(usize::MAX, usize::MAX).into_iter();
        let changes = requests.filter_map(|(_, request)| match request {
            Request::Clients(changes) => Some(changes.is_gap()),
            _ => None,
        });
        changes.collect::<Vec<_>>()
    };
    let announce_gaps = || {
        clock.advance(Duration::from_secs(1));
        router.tick();
    };

    announce_gaps();
    // The queue still holds the announcements that were not skipped, but no gap yet.
    let skipped = router.counters().announcements_skipped.get();
    assert_eq!(
        take_gap_flags(),
        vec![false; 5000 - usize::try_from(skipped).unwrap()]
    );
    // Now that the queue has drained, a single gap stands in for all skipped announcements.
    announce_gaps();
    assert_eq!(take_gap_flags(), [true]);
}

#[test]
fn too_many_changes_in_a_tick_report_a_gap_to_followers() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    run_for(&router, &clock, Duration::from_millis(250));
    let follower = router.open(SessionConfig {
        principal: Principal::without_token(user("alice")),
        onward: "".into(),
        sees_clients: true,
        needs_subscriptions: false,
        resume: Resume::Unread,
        may_move: false,
        room_positions: Vec::new(),
        recovery: Recovery::AllOrNothing,
    });
    let room = RoomName::new("lobby").unwrap();
    let mut join = JoinRoom::new(room.clone(), None);
    join.presence.wants_join_leave = true;
    let join = Join::list("j".into(), vec![join]);
    router.join_next(&mut router.begin_join(&follower, join, false).unwrap());
    router.tick();
    report_mass_join(&router, &room, false);
    // Only 4,096 changes are announced in one tick. The rest are skipped.
    assert_eq!(router.counters().announcements_skipped.get(), 5000 - 4096);
    let count_gaps = || {
        let outbox = follower.outbox();
        let mut gaps = 0;
        while let Poll::Ready(taken) = outbox.poll_take(&Context::from_waker(Waker::noop())) {
            outbox.written(taken.bytes);
            for outgoing in taken.into_outgoing() {
                if let Outgoing::Event(event) = outgoing {
                    gaps +=
                        usize::from(matches!(&*event, Event::Clients(clients) if clients.is_gap()));
                }
            }
        }
        gaps
    };
    // The gap is reported on the next tick.
    assert_eq!(count_gaps(), 0);
    router.tick();
    assert_eq!(count_gaps(), 1);
}

#[test]
fn token_without_info_keeps_the_session_info() {
    let (router, _) = standalone_node(1 << 20);
    let alice = session(&router, &user("alice"));
    alice.set_info("1".into());
    alice
        .renew(Principal::without_token(user("alice")))
        .unwrap();
    assert_eq!(alice.info().as_deref(), Some("1"));
}
