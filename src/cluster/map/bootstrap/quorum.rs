//! Who counts in a ballot, and the plan that follows from the promises.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringpost_base::id::{Generation, NodeId};

use super::lineage::Lineage;
use super::messages::{Head, LogPosition, MapSnapshot, Plan, Promise};
use crate::map::voters::{Electorate, VOTERS_MAX, Voter};
use crate::map::{DirectoryToken, MapMember, PartitionMap, Provenance};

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
    /// The tokens of its data directory. Empty without one.
    pub tokens: &'a [DirectoryToken],
}

impl Participant<'_> {
    fn provenance(&self) -> Provenance<'_> {
        Provenance {
            tokens: self.tokens,
            voter_tag: Some(self.voter.tag),
        }
    }

    fn has_directory_of(&self, member: &MapMember) -> bool {
        self.provenance().is_directory_of(member) || self.provenance().is_restored()
    }
}

impl<'a> Participants<'a> {
    pub fn new(all: impl Iterator<Item = Participant<'a>>, forced: &'a BTreeSet<NodeId>) -> Self {
        let by_node = all
            .map(|participant| (&participant.voter.node, participant))
            .collect();
        Self { by_node, forced }
    }

    fn is_survivor(&self, voter: &Voter) -> bool {
        self.by_node
            .get(&voter.node)
            .is_some_and(|participant| participant.voter == voter)
    }

    /// Returns true if any participant has a data directory.
    pub fn have_disks(&self) -> bool {
        let mut all = self.by_node.values();
        all.any(|participant| !participant.tokens.is_empty())
    }

    /// Returns true if a member takes part with the data directory that the map has for it.
    fn has_directory(&self, node: &NodeId, member: &MapMember) -> bool {
        let participant = self.by_node.get(node);
        participant.is_some_and(|participant| participant.has_directory_of(member))
    }

    /// Returns the members that take part with an empty or stale data directory, or with none.
    pub fn without_directory(&self, map: &PartitionMap) -> Vec<NodeId> {
        let members = map.members.iter().filter(|(node, member)| {
            member.has_disk && self.by_node.contains_key(node) && !self.has_directory(node, member)
        });
        members.map(|(node, _)| node.clone()).collect()
    }

    /// For the first generation. A node without seeds needs nobody. Nodes with disks need all
    /// seeds, because a missing one may have the data of an existing cluster.
    pub fn among_seeds(&self, seeds: &[Option<NodeId>]) -> Turnout {
        // Two addresses of one node count once.
        let nodes: BTreeSet<&NodeId> = seeds.iter().flatten().collect();
        let all = nodes.len() + seeds.iter().filter(|seed| seed.is_none()).count();
        let present = nodes.iter().filter(|node| self.by_node.contains_key(*node));
        match present.count() {
            count if count == all => Turnout::All,
            count if 2 * count > all && !self.have_disks() => Turnout::Majority,
            _ => Turnout::TooFew,
        }
    }

    /// Returns true if the participants' logs have every committed record. They may not if the
    /// other voters could have formed a majority.
    fn is_exact(&self, electorate: &Electorate) -> bool {
        !electorate.has_majority_of_a_set(|voter| !self.is_survivor(voter))
    }

    /// Returns the tag of a voter that runs on a current snapshot of a member's directory, if no
    /// voter runs on an original. The operator has then restored or moved the whole cluster.
    fn restored_voter(
        &self,
        electorate: &Electorate,
        node: &NodeId,
        member: &MapMember,
    ) -> Option<u64> {
        let successor = self.by_node.get(node).filter(|_| member.has_disk)?;
        let is_full_restore = !electorate.voters().any(|voter| self.is_survivor(voter));
        let is_current = successor.provenance().coverage(member).is_some();
        (is_full_restore && is_current).then_some(successor.voter.tag)
    }

    /// For a later generation. A voter counts if it takes part itself, if an operator has given it
    /// up, or if a successor proves that its log no longer exists.
    pub fn among_voters(&self, electorate: &Electorate, map: &PartitionMap) -> Turnout {
        let durable = |voter: &Voter| {
            map.members
                .get(&voter.node)
                .filter(|member| member.has_disk)
        };
        let has_successor = |voter: &Voter| match (self.by_node.get(&voter.node), durable(voter)) {
            (None, _) => false,
            (Some(successor), None) => successor.voter.since.max(successor.process) > voter.since,
            (Some(successor), Some(member)) => {
                successor.has_directory_of(member)
                    || self
                        .restored_voter(electorate, &voter.node, member)
                        .is_some()
            }
        };
        let counts = |voter: &Voter| {
            self.is_survivor(voter) || self.forced.contains(&voter.node) || has_successor(voter)
        };
        let mut uncounted = electorate.voters().filter(|voter| !counts(voter));
        // A disk that is not here may have records that no participant has.
        let needs_consent =
            !self.is_exact(electorate) && uncounted.any(|voter| durable(voter).is_some());
        if electorate.voters().all(counts) {
            Turnout::All
        } else if electorate.has_majority(counts) && (!needs_consent || !self.forced.is_empty()) {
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
    /// See [`super::Environment::cluster`].
    pub cluster: Option<u64>,
    /// The seeds that the first generation has to wait for.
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
        tokens: &promise.tokens,
    });
    let participants = Participants::new(all, founder.forced);
    let (lineage, map) = if let Some(parent) = founder.parent {
        let logs = promises.iter().filter_map(|promise| promise.log.as_ref());
        let best = logs.max_by_key(|log| &log.head.position)?;
        let electorate = &best.head.electorate;
        (participants.among_voters(electorate, &best.map) != Turnout::TooFew).then_some(())?;
        let lineage = parent.child(name, participants.is_exact(electorate));
        let mut map = best.map.refounded(lineage.id, lineage.is_exact);
        for (node, member) in &mut map.members {
            if let Some(tag) = participants.restored_voter(electorate, node, member) {
                // From now on the map takes this snapshot for the member's directory.
                member.resources.directory = Some(tag);
            }
        }
        for node in founder.forced {
            let member = map.members.get(node);
            let is_back = member.is_some_and(|member| participants.has_directory(node, member));
            for record in map.loss_acceptances(node, is_back, founder.unix_ms) {
                map.apply(&record);
            }
        }
        (lineage, map)
    } else {
        (participants.among_seeds(founder.seeds) != Turnout::TooFew).then_some(())?;
        let mut lineage = Lineage::first(name, founder.node.clone(), founder.unix_ms);
        let mut map = PartitionMap::founded(name);
        if let Some(cluster) = founder.cluster {
            (lineage.cluster, map.cluster) = (cluster, cluster);
        }
        (lineage, map)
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
    let mut voters: Vec<Voter> = promises
        .iter()
        .map(|promise| promise.voter.clone())
        .collect();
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
