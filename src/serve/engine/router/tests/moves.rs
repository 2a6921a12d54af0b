//! Redirecting sessions to another node.

use std::sync::Arc;

use ringpost_base::id::NodeId;
use ringpost_common::id::UserId;

use crate::router::guests::GUEST_TIME;
use crate::router::testing::{is_leaving, session, view, with_silent_peer};

#[test]
fn a_guest_stays_if_its_owner_shares_a_url_with_another_node() {
    for (shared, stays) in [(true, true), (false, false)] {
        let (router, clock) = with_silent_peer();
        let known = view(&["n1", "n2", "n3"]);
        let mut members = known.members.clone();
        // Give `n2` a URL that is equivalent to that of `n3`.
        if shared {
            members[1].url = "ws://N3:2/".into();
        }
        router.apply_view(Arc::new(known.with_members(members)));
        let n2 = NodeId::new("n2").unwrap();
        let topology = router.topology().clone();
        topology.link(&n2).unwrap().lock().connected();
        let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
        let of_n2 = |user: &UserId| {
            let owner = topology.remote_owner(user.as_str());
            owner.is_some_and(|owner| owner.id == n2)
        };
        let guest = session(&router, &users.into_iter().find(of_n2).unwrap());
        clock.advance(GUEST_TIME);
        router.tick();
        assert_eq!(!is_leaving(&router, &guest), stays, "shared: {shared}");
        assert!(router.sessions.guests.is_empty());
    }
}
