//! Decides which copies an owner's entry should name: rule 2 of `docs/concepts/replication.md`, as a pure
//! function.

use ringpost_chat::{Offset, Process};
use ringpost_cluster::map::{Entry, Incarnation, ProposedCopy};

use super::follower::Follower;
use super::step::Members;

/// What an owner knows when it chooses the named copies.
#[derive(Debug, Clone, Copy)]
pub(super) struct NamingInputs<'a> {
    pub me: Incarnation,
    pub entry: &'a Entry,
    pub followers: &'a [Follower],
    /// The nodes that should hold the partition, with replacements for those that do not answer.
    pub home: &'a [Process],
    /// A copy is named only if it has acknowledged the operations up to here.
    pub committed: Offset,
}

/// Returns the copies that the entry should name, or `None` if it should stay as it is for now.
pub(super) fn next_named(
    members: &Members<'_>,
    inputs: NamingInputs<'_>,
) -> Option<Vec<ProposedCopy>> {
    let NamingInputs {
        me,
        entry,
        followers,
        home,
        committed,
    } = inputs;
    let target = members.wanted().len();
    if target == 0 {
        // All nodes drain, and expect each other back.
        return None;
    }
    let working = followers.iter().filter(|follower| {
        !follower.is_failing(members)
            && !members
                .intent_of(follower.incarnation)
                .yields_to_temp_replicas()
    });
    let is_home = |follower: &&Follower| home.contains(&follower.process);
    let has_all = |follower: &&Follower| follower.acked() >= Some(committed);
    let is_whole = |follower: &&Follower| has_all(follower) && follower.tail() == Some(0);
    let copy = |incarnation, first| ProposedCopy { incarnation, first };

    // A copy that the ring no longer wants stays until all wanted ones are in sync.
    let is_replaced = members.are_wanted_in_sync(entry)
        && home == members.wanted()
        && working
            .clone()
            .filter(is_home)
            .all(|follower| has_all(&follower));
    // The owner, the in-sync copies that stay, and the copies that have become whole are in sync.
    let mut named = vec![copy(me, 0)];
    for follower in working.clone() {
        let stays = entry.is_in_sync(follower.incarnation) && (is_home(&follower) || !is_replaced);
        let is_useful = is_home(&follower) || (entry.names(follower.incarnation) && !is_replaced);
        if stays || (is_whole(&follower) && is_useful) {
            named.push(copy(follower.incarnation, 0));
        }
    }

    // Stand-ins fill the remaining places. Those that are named already come first.
    let is_working = |incarnation| {
        working
            .clone()
            .any(|follower| follower.incarnation == incarnation)
    };
    let old = entry
        .temp_replicas()
        .filter(|copy| is_working(copy.incarnation));
    let old = old.map(|temp_replica| copy(temp_replica.incarnation, temp_replica.first));
    let new = working.clone().filter(is_home).filter(has_all);
    let new = new.filter_map(|follower| Some(copy(follower.incarnation, follower.tail()?)));
    for temp_replica in old.chain(new) {
        if named.len() < target
            && !named
                .iter()
                .any(|copy| copy.incarnation == temp_replica.incarnation)
        {
            named.push(temp_replica);
        }
    }

    let is_kept = |incarnation| named.iter().any(|copy| copy.incarnation == incarnation);
    let removes = !entry.named.iter().all(|copy| is_kept(copy.incarnation));
    let has_more_soon = working
        .filter(is_home)
        .any(|follower| !is_kept(follower.incarnation));
    // Do not remove a copy if too few would be left: with one named copy, the death of that node
    // would stop the partition. Also wait if a replacement is about to be ready.
    let is_too_few =
        named.len() < members.min_copies.min(2) || (named.len() < target && has_more_soon);
    let is_known = |new: &ProposedCopy| {
        let mut old = entry.named.iter();
        old.any(|old| (old.incarnation, old.first) == (new.incarnation, new.first))
    };
    let is_change = if removes {
        !is_too_few
    } else {
        !named.iter().all(is_known)
    };
    is_change.then_some(named)
}
