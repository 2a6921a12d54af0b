//! Which of the nodes that have gone are reported as dead.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::Generation;
use ringpost_cluster::ring::view::{Member, MemberState};

use super::{doubtful, view};

/// Returns whether `n2` is reported, if one view has it down, and the next one has this change.
fn is_reported(change: impl FnOnce(&mut Member)) -> bool {
    let (router, _clock) = doubtful();
    let known = view(&["n1", "n2"]);
    let mut members = known.members.clone();
    members[1].state = MemberState::Down;
    router.apply_view(Arc::new(known.with_members(members.clone())));
    change(&mut members[1]);
    router.apply_view(Arc::new(known.with_members(members)));
    // Without a majority a node reports nobody, so this one needs a map in which it is the only voter.
    let alone = ringpost_cluster::map::fixture::elected(&view(&["n1"]));
    super::publish(alone, &[&router]);
    let dead = router
        .cluster
        .take_dead_nodes(router.since_start() + Duration::from_secs(60));
    !dead.is_empty()
}

#[test]
fn a_node_that_is_back_or_turns_out_to_have_drained_is_not_reported() {
    assert!(!is_reported(|member| member.state = MemberState::Alive));
    assert!(!is_reported(
        |member| (member.draining, member.leaving) = (true, true)
    ));
}

#[test]
fn a_node_that_dies_with_sessions_is_reported_although_it_or_its_next_process_drains() {
    assert!(is_reported(|member| member.draining = true));
    assert!(is_reported(|member| {
        (member.generation, member.draining, member.leaving) = (Generation(2), true, true);
    }));
}
