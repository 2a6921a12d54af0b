//! Tests for how a draining node (n1) disposes of its sessions. It normally redirects each session
//! to the node that now owns the user (n2), and closes the session if that is impossible.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::id::NodeId;
use ringpost_common::error::CloseCode;
use ringpost_common::id::UserId;
use ringpost_engine::router::testing::{is_leaving, session, view, with_silent_peer};
use ringpost_engine::router::{Router, Session};

use super::Drain;

/// Returns a node that has left the ring, with 100 sessions whose users another node owns.
fn start_draining() -> (Arc<Router>, Drain, Vec<Arc<Session>>) {
    let router = Arc::new(with_silent_peer().0);
    let current = view(&["n1", "n2"]);
    let mut members = current.members.clone();
    members[0].draining = true;
    let leaving = current.with_members(members);
    let drain = Drain::begin(Arc::clone(&router));
    router.apply_view(Arc::new(leaving));
    let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
    let sessions = users.map(|user| session(&router, &user)).collect();
    (router, drain, sessions)
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn closes_sessions_gradually_if_their_owner_is_unreachable() {
    let (router, drain, sessions) = start_draining();
    let topology = router.topology();
    let n2 = topology.link(&NodeId::new("n2").unwrap()).unwrap();
    n2.set_reachable(false);
    let closed = || {
        let closed = sessions
            .iter()
            .filter(|session| session.outbox().is_closing());
        closed.count()
    };
    let redirected = || {
        sessions
            .iter()
            .filter(|session| is_leaving(&router, session))
            .count()
    };
    // The schedule spreads these sessions over no more than a second.
    let drain = drain.move_sessions(Instant::now() + Duration::from_secs(20));
    // Make n2 reachable again after 10 closes. The remaining sessions must then be redirected.
    let recovery = async {
        wait_until(|| closed() >= 10).await;
        n2.set_reachable(true);
        let before = closed();
        wait_until(|| closed() + redirected() == sessions.len()).await;
        (before, closed())
    };
    tokio::select! {
        biased;
        (before, after) = recovery => {
            assert!(before < 50, "{before} sessions were closed in a burst");
            assert_eq!(after, before, "closed sessions that could have moved");
        }
        () = drain => panic!("{} sessions closed, {} redirected", closed(), redirected()),
    }
    let mut codes = sessions
        .iter()
        .filter_map(|session| session.outbox().close_code());
    assert!(codes.all(|code| code == CloseCode::Restart.number()));
}

#[tokio::test]
async fn closes_sessions_immediately_if_no_other_node_remains() {
    let (router, drain, sessions) = start_draining();
    let current = Arc::clone(&router.topology().view);
    let mut members = current.members.clone();
    // n2 starts draining as well, which leaves no node to redirect to.
    members[1].draining = true;
    router.apply_view(Arc::new(current.with_members(members)));
    let drain = drain.move_sessions(Instant::now() + Duration::from_secs(20));
    // Poll the drain exactly once.
    tokio::select! {
        biased;
        () = drain => panic!("the sessions are still open"),
        () = std::future::ready(()) => {}
    }
    assert!(sessions.iter().all(|session| session.outbox().is_closing()));
}
