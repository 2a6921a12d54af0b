//! Chooses the replicas that an owner proposes for its map entry.
//!
//! This is rule 2 of `docs/internals/replication.md`, implemented as a pure function.

use ringpost_map::epoch::{Offset, Process};
use ringpost_map::{Entry, Incarnation, ProposedReplica};

use crate::follower::Follower;
use crate::state_machine::StateMachine;
use crate::step::Members;

/// The owner's state on which the choice depends.
#[derive(Debug)]
pub(super) struct ReplicaSetInputs<'a, S: StateMachine> {
    pub me: Incarnation,
    pub entry: &'a Entry,
    pub followers: &'a [Follower<S>],
    /// The desired replicas, with replacements for those that are unresponsive.
    pub targets: &'a [Process],
    /// A replica is listed only if it has acknowledged this offset.
    pub committed: Offset,
}

/// Returns the replicas that the entry should list, or `None` if it should not change for now.
pub(super) fn next_replica_set<S: StateMachine>(
    members: &Members<'_>,
    inputs: &ReplicaSetInputs<'_, S>,
) -> Option<Vec<ProposedReplica>> {
    let ReplicaSetInputs {
        me,
        entry,
        followers,
        targets,
        committed,
    } = *inputs;
    let desired_count = members.desired().len();
    if desired_count == 0 {
        // All nodes are draining, and are expected back.
        return None;
    }
    let working = followers.iter().filter(|follower| {
        !follower.is_failing(members)
            && !members
                .intent_of(follower.incarnation)
                .yields_to_temp_replicas()
    });
    let is_target = |follower: &&Follower<S>| targets.contains(&follower.process);
    let has_all = |follower: &&Follower<S>| follower.acked() >= Some(committed);
    let is_complete = |follower: &&Follower<S>| has_all(follower) && follower.tail() == Some(0);
    let replica = |incarnation, first| ProposedReplica { incarnation, first };

    // A replica that is no longer desired stays listed until all desired ones are in sync.
    let is_replaced = members.are_desired_in_sync(entry)
        && targets == members.desired()
        && working
            .clone()
            .filter(is_target)
            .all(|follower| has_all(&follower));
    // The new in-sync set: the owner, the in-sync replicas that stay, and newly complete replicas.
    let mut listed = vec![replica(me, 0)];
    for follower in working.clone() {
        let stays =
            entry.is_in_sync(follower.incarnation) && (is_target(&follower) || !is_replaced);
        let is_useful = is_target(&follower) || (entry.lists(follower.incarnation) && !is_replaced);
        if stays || (is_complete(&follower) && is_useful) {
            listed.push(replica(follower.incarnation, 0));
        }
    }

    // Temporary replicas fill the remaining slots, starting with those that are already listed.
    let is_working = |incarnation| {
        working
            .clone()
            .any(|follower| follower.incarnation == incarnation)
    };
    let old = entry
        .temp_replicas()
        .filter(|replica| is_working(replica.incarnation));
    let old = old.map(|temp_replica| replica(temp_replica.incarnation, temp_replica.first));
    let new = working.clone().filter(is_target).filter(has_all);
    let new = new.filter_map(|follower| Some(replica(follower.incarnation, follower.tail()?)));
    for temp_replica in old.chain(new) {
        if listed.len() < desired_count
            && !listed
                .iter()
                .any(|replica| replica.incarnation == temp_replica.incarnation)
        {
            listed.push(temp_replica);
        }
    }

    let is_kept = |incarnation| {
        listed
            .iter()
            .any(|replica| replica.incarnation == incarnation)
    };
    let removes = !entry
        .listed
        .iter()
        .all(|replica| is_kept(replica.incarnation));
    let has_more_soon = working
        .filter(is_target)
        .any(|follower| !is_kept(follower.incarnation));
    // Do not remove a replica if too few would remain, because losing the only listed replica would
    // make the partition unavailable. Also wait if a replacement is almost ready.
    let is_too_few = listed.len() < members.min_replicas.min(2)
        || (listed.len() < desired_count && has_more_soon);
    let is_known = |new: &ProposedReplica| {
        let mut old = entry.listed.iter();
        old.any(|old| (old.incarnation, old.first) == (new.incarnation, new.first))
    };
    let is_change = if removes {
        !is_too_few
    } else {
        !listed.iter().all(is_known)
    };
    is_change.then_some(listed)
}
