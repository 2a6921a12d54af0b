//! Sessions that move to another node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{doubtful, session, view};
use crate::error::CloseCode;
use crate::id::{NodeId, UserId};
use crate::router::state::guests::GUEST_TIME;
use crate::router::{Router, Session};
use crate::util::lock::locked;

/// Returns a node off the ring, with a hundred sessions that belong to another node.
fn draining() -> (Router, Vec<Arc<Session>>) {
    let (router, _) = doubtful();
    let known = view(&["n1", "n2"]);
    let mut members = known.members.clone();
    members[0].draining = true;
    let leaving = known.with_members(members);
    router.start_draining();
    router.publish(Arc::new(leaving));
    let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
    let sessions = users.map(|user| session(&router, &user)).collect();
    (router, sessions)
}

fn is_leaving(router: &Router, session: &Session) -> bool {
    let mut shard = router.shard(&session.inbox);
    let reader = shard.directory.reader_mut(&session.inbox, session.id());
    reader.is_some_and(|reader| reader.leaving.is_some())
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn sessions_with_an_unreachable_owner_are_closed_gradually_in_a_drain() {
    let (router, sessions) = draining();
    let topology = router.topology();
    let n2 = topology.link(&NodeId::new("n2").unwrap()).unwrap();
    n2.set_reachable(false);
    let closed = || {
        let closed = sessions.iter().filter(|it| it.outbox().is_closing());
        closed.count()
    };
    let told = || sessions.iter().filter(|it| is_leaving(&router, it)).count();
    // The sessions are closed within a second.
    let drain = router.drain(Instant::now() + Duration::from_secs(20));
    let back = async {
        until(|| closed() >= 10).await;
        n2.set_reachable(true);
        let before = closed();
        until(|| closed() + told() == sessions.len()).await;
        (before, closed())
    };
    tokio::select! {
        biased;
        (before, after) = back => {
            assert!(before < 50, "{before} sessions closed at once");
            assert_eq!(after, before, "sessions closed that could move");
        }
        () = drain => panic!("{} sessions closed, {} told to move", closed(), told()),
    }
    let mut codes = sessions.iter().filter_map(|it| it.outbox().close_code());
    assert!(codes.all(|code| code == CloseCode::Restart.number()));
}

#[test]
fn a_guest_stays_if_its_owner_shares_a_url_with_another_node() {
    for (shared, stays) in [(true, true), (false, false)] {
        let (router, clock) = doubtful();
        let known = view(&["n1", "n2", "n3"]);
        let mut members = known.members.clone();
        if shared {
            members[1].url = "ws://N3:2/".into();
        }
        router.publish(Arc::new(known.with_members(members)));
        let n2 = NodeId::new("n2").unwrap();
        let topology = router.topology().clone();
        topology.link(&n2).unwrap().lock().connected();
        let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
        let of_n2 = |user: &UserId| {
            let owner = topology.owner_elsewhere(user.as_str());
            owner.is_some_and(|owner| owner.id == n2)
        };
        let guest = session(&router, &users.into_iter().find(of_n2).unwrap());
        *locked(&clock.1) += GUEST_TIME;
        router.tick();
        assert_eq!(!is_leaving(&router, &guest), stays, "shared: {shared}");
        assert!(router.guests.is_empty());
    }
}

#[tokio::test]
async fn sessions_that_have_no_other_node_are_closed_at_once_in_a_drain() {
    let (router, sessions) = draining();
    let known = Arc::clone(&router.topology().view);
    let mut members = known.members.clone();
    members[1].draining = true;
    router.publish(Arc::new(known.with_members(members)));
    let drain = router.drain(Instant::now() + Duration::from_secs(20));
    tokio::select! {
        biased;
        () = drain => panic!("the sessions are still open"),
        () = std::future::ready(()) => {}
    }
    assert!(sessions.iter().all(|it| it.outbox().is_closing()));
}
