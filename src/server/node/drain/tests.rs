use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::error::CloseCode;
use ringpost_base::id::{NodeId, UserId};

use super::Drain;
use crate::router::tests::{doubtful, is_leaving, session, view};
use crate::router::{Router, Session};

/// Returns a node off the ring, with a hundred sessions that belong to another node.
fn draining() -> (Arc<Router>, Drain, Vec<Arc<Session>>) {
    let router = Arc::new(doubtful().0);
    let known = view(&["n1", "n2"]);
    let mut members = known.members.clone();
    members[0].draining = true;
    let leaving = known.with_members(members);
    let drain = Drain::begin(Arc::clone(&router));
    router.apply_view(Arc::new(leaving));
    let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
    let sessions = users.map(|user| session(&router, &user)).collect();
    (router, drain, sessions)
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn sessions_with_an_unreachable_owner_are_closed_gradually_in_a_drain() {
    let (router, drain, sessions) = draining();
    let topology = router.topology();
    let n2 = topology.link(&NodeId::new("n2").unwrap()).unwrap();
    n2.set_reachable(false);
    let closed = || {
        let closed = sessions
            .iter()
            .filter(|session| session.outbox().is_closing());
        closed.count()
    };
    let told = || {
        sessions
            .iter()
            .filter(|session| is_leaving(&router, session))
            .count()
    };
    // The sessions are closed within a second.
    let drain = drain.move_sessions(Instant::now() + Duration::from_secs(20));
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
    let mut codes = sessions
        .iter()
        .filter_map(|session| session.outbox().close_code());
    assert!(codes.all(|code| code == CloseCode::Restart.number()));
}

#[tokio::test]
async fn sessions_that_have_no_other_node_are_closed_at_once_in_a_drain() {
    let (router, drain, sessions) = draining();
    let known = Arc::clone(&router.topology().view);
    let mut members = known.members.clone();
    members[1].draining = true;
    router.apply_view(Arc::new(known.with_members(members)));
    let drain = drain.move_sessions(Instant::now() + Duration::from_secs(20));
    tokio::select! {
        biased;
        () = drain => panic!("the sessions are still open"),
        () = std::future::ready(()) => {}
    }
    assert!(sessions.iter().all(|session| session.outbox().is_closing()));
}
