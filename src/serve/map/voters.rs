//! Raft membership, and the policy for choosing which nodes vote.
//!
//! Every node receives the map's log. Up to [`VOTERS_MAX`] of them are voters, and the rest are
//! *learners*.

use std::collections::BTreeSet;
use std::fmt;

use ringpost_base::id::{Generation, NodeId, ZoneName};
use ringpost_common::rpc::are_safe;
use serde::{Deserialize, Serialize};

use super::MEMBERS_MAX;
use ringpost_cluster::ring::zones::spread;

/// Five voters tolerate two failures. More would slow down every commit.
pub const VOTERS_MAX: usize = 5;
/// Maximum number of voter sets in a decoded [`Electorate`]. Joint consensus uses two.
const SETS_MAX: usize = 8;

/// The identity under which a node participates in Raft. It corresponds to a data directory, or to
/// a diskless process.
///
/// Raft requires that a voter never forgets its votes. A node therefore becomes a new voter if it
/// loses its log, or if it returns to a generation after promising a bootstrap ballot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Voter {
    pub node: NodeId,
    /// When this identity was created, on the clock that gossip uses to order processes.
    pub since: Generation,
    /// A random number that keeps the identity unique if the clock goes backward.
    pub tag: u64,
}

impl Voter {
    /// Returns true if a decoded value is within bounds.
    pub fn is_valid(&self) -> bool {
        are_safe(&[self.since.0])
    }
}

impl fmt::Display for Voter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.since)
    }
}

/// The Raft membership configuration: all voters and learners.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Electorate {
    /// One voter set, or several during joint consensus. A quorum is a majority of every set.
    pub sets: Vec<BTreeSet<Voter>>,
    /// The nodes that receive the log but do not vote.
    pub learners: BTreeSet<Voter>,
}

impl Electorate {
    /// Returns the voters of all sets, possibly with duplicates.
    pub fn voters(&self) -> impl Iterator<Item = &Voter> {
        self.sets.iter().flatten()
    }

    /// Returns the node IDs of the voters, sorted.
    pub fn voting_nodes(&self) -> Vec<NodeId> {
        let nodes: BTreeSet<_> = self.voters().map(|voter| &voter.node).collect();
        nodes.into_iter().cloned().collect()
    }

    /// Returns the node IDs of all voters and learners.
    pub fn nodes(&self) -> BTreeSet<&NodeId> {
        self.voters()
            .chain(&self.learners)
            .map(|voter| &voter.node)
            .collect()
    }

    /// Returns true if the voters that satisfy `counts` are a majority of every set.
    pub fn has_quorum(&self, counts: impl Fn(&Voter) -> bool) -> bool {
        self.sets.iter().all(|set| is_quorum(set, &counts))
    }

    /// Returns true if the voters that satisfy `counts` are a majority of at least one set.
    pub fn has_quorum_of_a_set(&self, counts: impl Fn(&Voter) -> bool) -> bool {
        self.sets.iter().any(|set| is_quorum(set, &counts))
    }

    /// Returns true if a decoded value is within bounds, and no voter is also a learner.
    pub fn is_valid(&self) -> bool {
        (1..=SETS_MAX).contains(&self.sets.len())
            && self
                .sets
                .iter()
                .all(|set| (1..=VOTERS_MAX).contains(&set.len()))
            && self.learners.len() <= 2 * MEMBERS_MAX
            && self.voters().chain(&self.learners).all(Voter::is_valid)
            && !self.voters().any(|voter| self.learners.contains(voter))
    }
}

fn is_quorum(set: &BTreeSet<Voter>, counts: impl Fn(&Voter) -> bool) -> bool {
    2 * set.iter().filter(|voter| counts(voter)).count() > set.len()
}

/// The coordinator's assessment of a voter or learner.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub voter: Voter,
    pub zone: Option<ZoneName>,
    pub health: Health,
    pub eligibility: Eligibility,
}

/// Whether a candidate is responding to the coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Responded recently, and has caught up with the log.
    Responsive,
    /// Has not responded recently, but may just be slow.
    Late,
    /// A voter that is down or cannot write, but is expected to return with its log.
    Away,
    Dead,
}

/// Whether a candidate is expected to remain in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Eligibility {
    /// Has joined the map and is not draining.
    Stays,
    /// Is draining or has not joined yet. It keeps an existing vote, but is not promoted.
    Uncertain,
    /// Has asked to resign its vote, or is dead and no longer a member.
    Retires,
}

/// Returns the next voter set, or `None` to keep the `current` one. `candidates` must include the
/// current voters.
///
/// A majority of the returned set has just responded. This matters because a membership change
/// cannot be undone until the new set commits it.
pub fn choose_voters(
    current: &BTreeSet<Voter>,
    candidates: &[Candidate],
) -> Option<BTreeSet<Voter>> {
    // We rank the candidates in `order` and take the first `VOTERS_MAX`. Start with the current
    // voters that are not retiring.
    let (voters, learners): (Vec<_>, Vec<_>) = candidates
        .iter()
        .partition(|candidate| current.contains(&candidate.voter));
    let (retiring, mut order): (Vec<_>, Vec<_>) = voters
        .into_iter()
        .partition(|voter| voter.eligibility == Eligibility::Retires);
    // Wait until a late voter either responds or is declared dead. Otherwise, votes would move back
    // and forth on a heavily loaded machine.
    if order.iter().any(|voter| voter.health == Health::Late) {
        return None;
    }
    // Current voters come first, so a learner displaces one only to improve the spread across
    // zones. That includes one voter that is away, so that a restart does not move a vote. Any
    // other away voters rank below the learners, or the next failure would cost the quorum.
    let is_away = |candidate: &&Candidate| candidate.health == Health::Away;
    let is_responsive = |candidate: &&Candidate| candidate.health == Health::Responsive;
    let away: Vec<_> = order.iter().copied().filter(is_away).collect();
    order.retain(is_responsive);
    order.extend(away.first());
    let staying = learners
        .into_iter()
        .filter(|learner| learner.eligibility == Eligibility::Stays);
    order.extend(staying.filter(is_responsive));
    let mut in_zone = Vec::new();
    // `spread` takes cubic time, so trim its input. No zone can receive more than `VOTERS_MAX`
    // votes.
    order.retain(|candidate| {
        in_zone.push(&candidate.zone);
        in_zone
            .iter()
            .filter(|zone| ***zone == candidate.zone)
            .count()
            <= VOTERS_MAX
    });
    spread(&mut order, 0, |candidate| candidate.zone.as_ref());
    order.extend(away.iter().skip(1));
    order.truncate(VOTERS_MAX);
    // Drop away voters until the responsive ones are a majority.
    while 2 * order.iter().copied().filter(is_responsive).count() <= order.len() {
        order.remove(order.iter().rposition(is_away)?);
    }
    let is_new = |candidate: &&Candidate| !current.contains(&candidate.voter);
    // Keep a dead voter until another node can replace it. It does no harm, and it may return.
    let is_needed = !retiring.is_empty() || order.iter().any(is_new);
    // If all nodes are draining, they expect each other to return, so change nothing.
    let has_staying_voter = order
        .iter()
        .any(|candidate| candidate.eligibility == Eligibility::Stays);
    let chosen = order.iter().map(|candidate| candidate.voter.clone());
    (is_needed && has_staying_voter).then(|| chosen.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a candidate. The name starts with its zone, or with `n` for none. The suffix is `?`
    /// for late, `-` for away, `+` for dead, `~` for uncertain, or `!` for retiring.
    fn candidate(text: &str) -> Candidate {
        Candidate {
            voter: Voter {
                node: NodeId::new(&text[..2]).unwrap(),
                since: Generation(1),
                tag: 0,
            },
            zone: (!text.starts_with('n')).then(|| ZoneName::new(&text[..1]).unwrap()),
            health: match text {
                _ if text.contains('?') => Health::Late,
                _ if text.contains('-') => Health::Away,
                _ if text.contains('+') => Health::Dead,
                _ => Health::Responsive,
            },
            eligibility: match text {
                _ if text.contains('~') => Eligibility::Uncertain,
                _ if text.contains('!') => Eligibility::Retires,
                _ => Eligibility::Stays,
            },
        }
    }

    fn next(voters: &str, learners: &str) -> String {
        let read = |text: &str| text.split_whitespace().map(candidate).collect::<Vec<_>>();
        let current = read(voters).into_iter().map(|candidate| candidate.voter);
        let chosen = choose_voters(&current.collect(), &[read(learners), read(voters)].concat());
        chosen
            .iter()
            .flatten()
            .map(|voter| voter.node.as_str())
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn up_to_five_responsive_members_become_voters() {
        assert_eq!(next("n7", "n1? n2+ n3~ n4"), "n4 n7");
        assert_eq!(next("n7", "n1 n2 n3 n4 n5"), "n1 n2 n3 n4 n7");
        assert_eq!(next("n2 n3 n4 n5 n6~", "n1"), "");
    }

    #[test]
    fn a_dead_voter_stays_until_replaced_and_a_late_voter_blocks_changes() {
        assert_eq!(next("n1 n2 n3+", ""), "");
        assert_eq!(next("n1 n2 n3+", "n4"), "n1 n2 n4");
        assert_eq!(next("n1 n2 n3?", "n4"), "");
    }

    #[test]
    fn a_voter_that_is_away_keeps_its_vote_unless_that_endangers_the_quorum() {
        assert_eq!(next("n1 n2 n3 n4 n5-", "n6"), "");
        assert_eq!(next("n1 n2 n3-", "n4"), "n1 n2 n3 n4");
        assert_eq!(next("n1 n2 n3 n4- n5-", "n6 n7"), "n1 n2 n3 n4 n6");
        assert_eq!(next("n1 n2! n3-", ""), "n1");
    }

    #[test]
    fn a_voter_retires_unless_all_drain() {
        assert_eq!(next("n1! n2", ""), "n2");
        assert_eq!(next("n1! n2~", ""), "");
    }

    #[test]
    fn voters_are_spread_across_zones_and_then_stay_stable() {
        assert_eq!(next("a1 a2 a3 a4 a5", "a6 b1 b2 b3 c1"), "a1 a2 b1 b2 c1");
        assert_eq!(next("a1 a2 b1 b2 c1", "a3 b3 c2"), "");
    }
}
