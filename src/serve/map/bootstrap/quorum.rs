//! Quorum rules for a bootstrap ballot, and the choice of the plan to propose.
//!
//! The first generation needs a quorum of the seeds (`among_seeds`). Every later one needs a quorum
//! of the previous generation's voters (`among_voters`). Once the promises form a quorum, `plan`
//! builds the new map and picks its voters. The parent module defines ballots, promises and plans.
//!
//! A voter of the previous generation is a *survivor* if it participates under the same identity. A
//! *successor* is a new voter on the same node, whose presence proves that the old voter's log is
//! gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringpost_base::id::{Generation, NodeId};

use super::lineage::Lineage;
use super::messages::{Head, LogPosition, MapSnapshot, Plan, Promise};
use crate::voters::{Electorate, VOTERS_MAX, Voter};
use crate::{DirectoryToken, MapMember, PartitionMap, Provenance};

/// How many of the nodes that a ballot needs are participating.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Participation {
    TooFew,
    Majority,
    All,
}

/// The actual or prospective participants in a ballot.
pub(super) struct Participants<'a> {
    by_node: BTreeMap<&'a NodeId, Participant<'a>>,
    /// The nodes that an operator has declared permanently lost.
    forced: &'a BTreeSet<NodeId>,
}

#[derive(Clone, Copy)]
pub(super) struct Participant<'a> {
    pub voter: &'a Voter,
    pub process: Generation,
    /// The tokens in the node's data directory. Empty for a diskless node.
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
        self.by_node
            .values()
            .any(|participant| !participant.tokens.is_empty())
    }

    /// Returns true if `node` is participating with the data directory that the map records for it.
    fn has_directory(&self, node: &NodeId, member: &MapMember) -> bool {
        let participant = self.by_node.get(node);
        participant.is_some_and(|participant| participant.has_directory_of(member))
    }

    /// Returns the members whose recorded data directory is absent: they are participating with an
    /// empty or stale directory, or with none.
    pub fn without_directory(&self, map: &PartitionMap) -> Vec<NodeId> {
        let members = map.members.iter().filter(|(node, member)| {
            member.has_disk && self.by_node.contains_key(node) && !self.has_directory(node, member)
        });
        members.map(|(node, _)| node.clone()).collect()
    }

    /// Evaluates the quorum for the first generation. A node without seeds needs no other nodes.
    /// Nodes with disks need every seed, because a missing seed may hold the data of an existing
    /// cluster.
    pub fn among_seeds(&self, seeds: &[Option<NodeId>]) -> Participation {
        // A node with several addresses counts once.
        let nodes: BTreeSet<&NodeId> = seeds.iter().flatten().collect();
        let all = nodes.len() + seeds.iter().filter(|seed| seed.is_none()).count();
        let present = nodes.iter().filter(|node| self.by_node.contains_key(*node));
        match present.count() {
            count if count == all => Participation::All,
            count if 2 * count > all && !self.have_disks() => Participation::Majority,
            _ => Participation::TooFew,
        }
    }

    /// Returns true if the participants' logs must contain every committed record. That holds
    /// unless the voters that did not survive could have formed a majority on their own.
    fn is_exact(&self, electorate: &Electorate) -> bool {
        !electorate.has_quorum_of_a_set(|voter| !self.is_survivor(voter))
    }

    /// Detects a restore or migration of the whole cluster. If no voter survived and `node` is
    /// running on a current snapshot of its directory, returns the tag of its new voter.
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

    /// Evaluates the quorum for a later generation. A voter counts if it is a survivor, has a
    /// successor, or was forced out by an operator.
    pub fn among_voters(&self, electorate: &Electorate, map: &PartitionMap) -> Participation {
        let durable = |voter: &Voter| {
            map.members
                .get(&voter.node)
                .filter(|member| member.has_disk)
        };
        // For a diskless voter, a later process or identity on the same node is a successor. A
        // voter with a disk needs one that runs on its directory, or else the original could still
        // return with its log.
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
        // If the survivors may lack committed records, an absent voter's disk could hold them. We
        // then proceed without that voter only if an operator has forced a removal.
        let needs_consent =
            !self.is_exact(electorate) && uncounted.any(|voter| durable(voter).is_some());
        if electorate.voters().all(counts) {
            Participation::All
        } else if electorate.has_quorum(counts) && (!needs_consent || !self.forced.is_empty()) {
            Participation::Majority
        } else {
            Participation::TooFew
        }
    }
}

/// The proposer's own inputs to [`plan`].
pub(super) struct Proposer<'a> {
    pub node: &'a NodeId,
    /// The generation that the new one will succeed.
    pub parent: Option<&'a Lineage>,
    /// See [`super::Environment::cluster`].
    pub cluster: Option<u64>,
    /// The seeds that the first generation must wait for.
    pub seeds: &'a [Option<NodeId>],
    pub forced: &'a BTreeSet<NodeId>,
    pub unix_ms: u64,
}

/// Returns the plan that a ballot must propose, or `None` if the promises do not form a quorum.
pub(super) fn plan(proposer: &Proposer, promises: &[Promise]) -> Option<Arc<Plan>> {
    let name = promises.first()?.ballot.name;
    let all = promises.iter().map(|promise| Participant {
        voter: &promise.voter,
        process: promise.process,
        tokens: &promise.tokens,
    });
    let participants = Participants::new(all, proposer.forced);
    // Build the new map from the most up-to-date log, or from scratch for the first generation.
    let (lineage, map) = if let Some(parent) = proposer.parent {
        let best = promises
            .iter()
            .filter_map(|promise| promise.log.as_ref())
            .max_by_key(|log| &log.head.position)?;
        let electorate = &best.head.electorate;
        if participants.among_voters(electorate, &best.map) == Participation::TooFew {
            return None;
        }
        let lineage = parent.child(name, participants.is_exact(electorate));
        let mut map = best.map.next_generation(lineage.id, lineage.is_exact);
        for (node, member) in &mut map.members {
            if let Some(tag) = participants.restored_voter(electorate, node, member) {
                // From now on, the map treats this snapshot as the member's directory.
                member.resources.directory = Some(tag);
            }
        }
        // Record the losses that the operator accepted. A node that has come back with its
        // directory stays a member.
        for node in proposer.forced {
            let member = map.members.get(node);
            let has_returned =
                member.is_some_and(|member| participants.has_directory(node, member));
            for record in map.accept_loss_records(node, has_returned, proposer.unix_ms) {
                map.apply(&record);
            }
        }
        (lineage, map)
    } else {
        if participants.among_seeds(proposer.seeds) == Participation::TooFew {
            return None;
        }
        let mut lineage = Lineage::first(name, proposer.node.clone(), proposer.unix_ms);
        let mut map = PartitionMap::initial(name);
        if let Some(cluster) = proposer.cluster {
            lineage.cluster = cluster;
            map.cluster = cluster;
        }
        (lineage, map)
    };
    // The standard Paxos rule: an accepted plan may already have been chosen without this
    // proposer's knowledge, so it must be proposed again.
    let accepted = promises
        .iter()
        .filter_map(|promise| promise.accepted.as_ref());
    if let Some(highest) = accepted.max_by_key(|accepted| accepted.ballot) {
        return Some(Arc::clone(&highest.plan));
    }
    // Make the proposer a voter, so that it can start the first election. The coordinator spreads
    // the voters across zones later.
    let mut voters: Vec<Voter> = promises
        .iter()
        .map(|promise| promise.voter.clone())
        .collect();
    voters.sort_by_key(|voter| voter.node != *proposer.node);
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
