//! Which lost nodes are reported as dead.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::Generation;
use ringpost_cluster::ring::view::{Member, MemberState};

use crate::router::testing::{view, with_silent_peer};

/// Marks `n2` as down in one view and applies `change` in the next. Returns whether `n2` is then
/// reported as dead.
fn is_reported(change: impl FnOnce(&mut Member)) -> bool {
    let (router, _clock) = with_silent_peer();
    let known = view(&["n1", "n2"]);
    let mut members = known.members.clone();
    members[1].state = MemberState::Down;
    router.apply_view(Arc::new(known.with_members(members.clone())));
    change(&mut members[1]);
    router.apply_view(Arc::new(known.with_members(members)));
    // A node without a quorum reports nothing, so make this one the only voter.
    let alone = ringpost_map::fixture::elected(&view(&["n1"]));
    super::publish(alone, &[&router]);
    let dead = router
        .cluster
        .take_dead_nodes(router.since_start() + Duration::from_secs(60));
    !dead.is_empty()
}

#[test]
fn node_that_returned_or_drained_is_not_reported() {
    assert!(!is_reported(|member| member.state = MemberState::Alive));
    assert!(!is_reported(
        |member| (member.draining, member.leaving) = (true, true)
    ));
}

#[test]
fn node_that_dies_with_sessions_is_reported_even_if_it_or_its_successor_drains() {
    assert!(is_reported(|member| member.draining = true));
    assert!(is_reported(|member| {
        (member.generation, member.draining, member.leaving) = (Generation(2), true, true);
    }));
}
