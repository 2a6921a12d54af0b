//! Who counts in a ballot, and the plan that follows from the promises.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::lineage::Lineage;
use super::messages::{Head, LogPosition, MapSnapshot, Plan, Promise};
use crate::id::{Generation, NodeId};
use crate::map::voters::{Electorate, VOTERS_MAX, Voter};
use crate::map::{PartitionMap, Removal};

/// How many of those who count for a ballot take part in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turnout {
    TooFew,
    Majority,
    All,
}

/// The nodes that take part in a ballot, or would.
pub(super) struct Participants<'a> {
    by_node: BTreeMap<&'a NodeId, Participant<'a>>,
    /// The nodes that an operator has declared to be gone for good.
    forced: &'a BTreeSet<NodeId>,
}

#[derive(Clone, Copy)]
pub(super) struct Participant<'a> {
    pub voter: &'a Voter,
    pub process: Generation,
}

impl<'a> Participants<'a> {
    pub fn new(all: impl Iterator<Item = Participant<'a>>, forced: &'a BTreeSet<NodeId>) -> Self {
        let by_node = all
            .map(|participant| (&participant.voter.node, participant))
            .collect();
        Self { by_node, forced }
    }

    fn is_survivor(&self, voter: &Voter) -> bool {
        (self.by_node.get(&voter.node)).is_some_and(|participant| participant.voter == voter)
    }

    fn has_successor(&self, voter: &Voter) -> bool {
        let is_later = |participant: &Participant| {
            participant.voter.since.max(participant.process) > voter.since
        };
        self.forced.contains(&voter.node) || self.by_node.get(&voter.node).is_some_and(is_later)
    }

    /// For the first generation. A node without seeds needs nobody.
    pub fn among_seeds(&self, seeds: &[Option<NodeId>]) -> Turnout {
        // Two addresses of one node count once.
        let nodes: BTreeSet<&NodeId> = seeds.iter().flatten().collect();
        let all = nodes.len() + seeds.iter().filter(|seed| seed.is_none()).count();
        let present = nodes.iter().filter(|node| self.by_node.contains_key(*node));
        match present.count() {
            count if count == all => Turnout::All,
            count if 2 * count > all => Turnout::Majority,
            _ => Turnout::TooFew,
        }
    }

    /// For a later generation.
    pub fn among_voters(&self, electorate: &Electorate) -> Turnout {
        let counts = |voter: &Voter| self.is_survivor(voter) || self.has_successor(voter);
        if electorate.voters().all(counts) {
            Turnout::All
        } else if electorate.has_majority(counts) {
            Turnout::Majority
        } else {
            Turnout::TooFew
        }
    }
}

/// What the founder knows apart from the promises.
pub(super) struct Founder<'a> {
    pub node: &'a NodeId,
    /// The generation from which the next one is founded.
    pub parent: Option<&'a Lineage>,
    pub seeds: &'a [Option<NodeId>],
    pub forced: &'a BTreeSet<NodeId>,
    pub unix_ms: u64,
}

/// Returns the plan that a ballot must propose, or `None` if too few have promised it.
pub(super) fn plan(founder: &Founder, promises: &[Promise]) -> Option<Arc<Plan>> {
    let name = promises.first()?.ballot.name;
    let all = promises.iter().map(|promise| Participant {
        voter: &promise.voter,
        process: promise.process,
    });
    let participants = Participants::new(all, founder.forced);
    let (lineage, map) = if let Some(parent) = founder.parent {
        let logs = promises.iter().filter_map(|promise| promise.log.as_ref());
        let best = logs.max_by_key(|log| &log.head.position)?;
        let electorate = &best.head.electorate;
        (participants.among_voters(electorate) != Turnout::TooFew).then_some(())?;
        // If the voters that are not survivors could form a majority, they may have committed
        // records that no promised log has. The new map is then in doubt.
        let may_hide = electorate.has_majority_of_a_set(|voter| !participants.is_survivor(voter));
        let lineage = parent.child(name, !may_hide);
        let mut map = best.map.refounded(lineage.id, lineage.is_exact);
        for node in founder.forced {
            if let Some(removal) = map.removal(node, Removal::Ordered) {
                map.apply(&removal);
            }
        }
        (lineage, map)
    } else {
        (participants.among_seeds(founder.seeds) != Turnout::TooFew).then_some(())?;
        let lineage = Lineage::first(name, founder.node.clone(), founder.unix_ms);
        (lineage, PartitionMap::founded(name))
    };
    // As in Paxos: an accepted plan may have been decided without this founder's knowledge, so it
    // has to be proposed again.
    let accepted = promises
        .iter()
        .filter_map(|promise| promise.accepted.as_ref());
    if let Some(highest) = accepted.max_by_key(|accepted| accepted.ballot) {
        return Some(Arc::clone(&highest.plan));
    }
    // The founder is a voter, so that it can call the first election. The coordinator spreads the
    // voters over the zones later.
    let mut voters: Vec<Voter> = (promises.iter().map(|promise| promise.voter.clone())).collect();
    voters.sort_by_key(|voter| voter.node != *founder.node);
    let learners = voters.split_off(voters.len().min(VOTERS_MAX));
    let head = Head {
        position: LogPosition {
            term: 0,
            leader: voters[0].clone(),
            index: 0,
        },
        electorate: Arc::new(Electorate {
            sets: vec![voters.into_iter().collect()],
            learners: learners.into_iter().collect(),
        }),
    };
    let map = Arc::new(map);
    let first = MapSnapshot { head, map };
    Some(Arc::new(Plan { lineage, first }))
}
