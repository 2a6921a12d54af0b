//! Which of the nodes that have gone are reported as dead.

use std::sync::Arc;
use std::time::Duration;

use super::{doubtful, view};
use crate::id::Generation;
use crate::ring::view::{Member, MemberState};
use crate::util::lock::locked;

/// Returns whether `n2` is reported, if one view has it down, and the next one has this change.
fn is_reported(change: impl FnOnce(&mut Member)) -> bool {
    let (router, _clock) = doubtful();
    let known = view(&["n1", "n2"]);
    let mut members = known.members.clone();
    members[1].state = MemberState::Down;
    router.apply_view(Arc::new(known.with_members(members.clone())));
    change(&mut members[1]);
    router.apply_view(Arc::new(known.with_members(members)));
    router.emit_deaths();
    let dead = locked(&router.lost_nodes).take_dead(Duration::MAX, false, |_| false);
    !dead.is_empty()
}

#[test]
fn a_node_that_is_back_or_turns_out_to_have_drained_is_not_reported() {
    assert!(!is_reported(|it| it.state = MemberState::Alive));
    assert!(!is_reported(|it| (it.draining, it.leaving) = (true, true)));
}

#[test]
fn a_node_that_dies_with_sessions_is_reported_although_it_or_its_next_process_drains() {
    assert!(is_reported(|it| it.draining = true));
    assert!(is_reported(|it| {
        (it.generation, it.draining, it.leaving) = (Generation(2), true, true);
    }));
}
