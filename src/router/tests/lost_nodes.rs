//! Which of the nodes that have gone are reported as dead.

use std::sync::Arc;
use std::time::Duration;

use super::{doubtful, view};
use crate::id::Generation;
use crate::ring::view::{Member, MemberState};
use crate::util::lock::locked;

/// Returns whether `n2` is reported, if the next view has it down and with this change.
fn is_reported(change: impl FnOnce(&mut Member)) -> bool {
    let (router, _clock) = doubtful();
    let known = view(&["n1", "n2"]);
    let mut members = known.members.clone();
    members[1].state = MemberState::Down;
    change(&mut members[1]);
    router.apply_view(Arc::new(known.with_members(members)));
    let dead = locked(&router.lost_nodes).take_dead(Duration::MAX, false, |_| false);
    !dead.is_empty()
}

#[test]
fn a_node_that_has_drained_between_two_views_is_not_reported() {
    assert!(!is_reported(|it| (it.draining, it.leaving) = (true, true)));
}

#[test]
fn a_node_that_dies_with_sessions_is_reported_although_it_or_its_next_process_drains() {
    assert!(is_reported(|it| it.draining = true));
    assert!(is_reported(|it| {
        (it.generation, it.draining, it.leaving) = (Generation(2), true, true);
    }));
}
