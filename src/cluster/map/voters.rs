//! The nodes that keep the log of the map, and the choice of those that vote.

use std::collections::BTreeSet;
use std::fmt;

use ringpost_base::id::{Generation, NodeId, ZoneName};

use crate::ring::zones::spread;

/// Five voters survive the loss of two. More would make each decision slower.
pub const VOTERS_MAX: usize = 5;

/// The identity under which a node votes: a data directory, or a process without one. Raft requires
/// that a voter never forgets its votes. So a node that has lost them, or has promised a ballot and
/// returns, is a new voter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Voter {
    pub node: NodeId,
    /// When it became this voter, on the clock by which gossip orders processes.
    pub since: Generation,
    /// A random number, in case the clock repeats itself.
    pub tag: u64,
}

impl fmt::Display for Voter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.since)
    }
}

/// Who gets the log: Raft's membership.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Electorate {
    /// One set of voters, or several during a change. A decision needs a majority of each.
    pub sets: Vec<BTreeSet<Voter>>,
    /// Those that get the log without a vote.
    pub learners: BTreeSet<Voter>,
}

impl Electorate {
    /// Returns the voters of all sets. One may come twice.
    pub fn voters(&self) -> impl Iterator<Item = &Voter> {
        self.sets.iter().flatten()
    }

    /// Returns the nodes of the voters, sorted.
    pub fn voting_nodes(&self) -> Vec<NodeId> {
        let nodes: BTreeSet<_> = self.voters().map(|voter| &voter.node).collect();
        nodes.into_iter().cloned().collect()
    }

    /// Returns the nodes of the voters and the learners.
    pub fn nodes(&self) -> BTreeSet<&NodeId> {
        let all = self.voters().chain(&self.learners);
        all.map(|voter| &voter.node).collect()
    }

    /// Returns true if the voters that meet a condition are a majority of each set.
    pub fn has_majority(&self, counts: impl Fn(&Voter) -> bool) -> bool {
        self.sets.iter().all(|set| is_majority(set, &counts))
    }

    /// Returns true if they are a majority of any set.
    pub fn has_majority_of_a_set(&self, counts: impl Fn(&Voter) -> bool) -> bool {
        self.sets.iter().any(|set| is_majority(set, &counts))
    }
}

fn is_majority(set: &BTreeSet<Voter>, counts: impl Fn(&Voter) -> bool) -> bool {
    2 * set.iter().filter(|voter| counts(voter)).count() > set.len()
}

/// A voter or a learner, as the coordinator sees it.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub voter: Voter,
    pub zone: Option<ZoneName>,
    pub health: Health,
    pub eligibility: Eligibility,
}

/// Whether a candidate answers the coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// It has just answered, and has the log.
    Answering,
    /// It has not answered lately, but may only be slow.
    Late,
    /// A voter that is down or cannot write, but is expected back with its log.
    Away,
    Dead,
}

/// Whether a candidate stays in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Eligibility {
    /// It has joined the map, and does not drain.
    Stays,
    /// It drains, or has not joined yet. It keeps its vote if it has one, but does not get a new
    /// one.
    Uncertain,
    /// It has asked to give up its vote, or is dead and no member.
    Retires,
}

/// Returns the next voters, or `None` if the `present` ones should stay. `candidates` has all of
/// these, too.
///
/// A majority of the new set has just responded, because a change cannot be undone until that set
/// has committed it.
pub fn choose_voters(
    present: &BTreeSet<Voter>,
    candidates: &[Candidate],
) -> Option<BTreeSet<Voter>> {
    let (voters, learners): (Vec<_>, Vec<_>) = candidates
        .iter()
        .partition(|candidate| present.contains(&candidate.voter));
    let (retiring, mut order): (Vec<_>, Vec<_>) = voters
        .into_iter()
        .partition(|voter| voter.eligibility == Eligibility::Retires);
    // Wait until a late voter has answered or is dead. On a busy machine, votes would otherwise
    // move back and forth.
    if order.iter().any(|voter| voter.health == Health::Late) {
        return None;
    }
    // Current voters come first, so that a learner replaces one only if that is better for the
    // zones. That includes one voter that is away, so a restart moves no vote. Further ones yield
    // to learners, or the next failure would cost the quorum.
    let is_away = |candidate: &&Candidate| candidate.health == Health::Away;
    let is_answering = |candidate: &&Candidate| candidate.health == Health::Answering;
    let away: Vec<_> = order.iter().copied().filter(is_away).collect();
    order.retain(is_answering);
    order.extend(away.first());
    let staying = learners
        .into_iter()
        .filter(|learner| learner.eligibility == Eligibility::Stays);
    order.extend(staying.filter(is_answering));
    let mut in_zone = Vec::new();
    // `spread` takes cubic time, so shorten its input. No zone can get more than `VOTERS_MAX`
    // votes.
    order.retain(|candidate| {
        in_zone.push(&candidate.zone);
        let same = in_zone.iter().filter(|zone| ***zone == candidate.zone);
        same.count() <= VOTERS_MAX
    });
    spread(&mut order, 0, |candidate| candidate.zone.as_ref());
    order.extend(away.iter().skip(1));
    order.truncate(VOTERS_MAX);
    while 2 * order.iter().copied().filter(is_answering).count() <= order.len() {
        order.remove(order.iter().rposition(is_away)?);
    }
    let is_new = |candidate: &&Candidate| !present.contains(&candidate.voter);
    // Do not remove a dead voter until another node can replace it. It does no harm, and it may
    // come back.
    let is_needed = !retiring.is_empty() || order.iter().any(is_new);
    // If all nodes drain, they expect each other back.
    let has_future = order
        .iter()
        .any(|candidate| candidate.eligibility == Eligibility::Stays);
    let chosen = order.iter().map(|candidate| candidate.voter.clone());
    (is_needed && has_future).then(|| chosen.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name begins with its zone, or with `n`. After it, `?` is late, `-` away, `+` dead, `~`
    /// uncertain and `!` retires.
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
                _ => Health::Answering,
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
        let present = read(voters).into_iter().map(|candidate| candidate.voter);
        let chosen = choose_voters(&present.collect(), &[read(learners), read(voters)].concat());
        let names = chosen.iter().flatten().map(|voter| voter.node.as_str());
        names.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn up_to_five_members_that_answer_become_voters() {
        assert_eq!(next("n7", "n1? n2+ n3~ n4"), "n4 n7");
        assert_eq!(next("n7", "n1 n2 n3 n4 n5"), "n1 n2 n3 n4 n7");
        assert_eq!(next("n2 n3 n4 n5 n6~", "n1"), "");
    }

    #[test]
    fn a_dead_voter_goes_only_for_another_node_and_a_late_one_holds_up_changes() {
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
    fn voters_are_spread_over_zones_and_then_stay() {
        assert_eq!(next("a1 a2 a3 a4 a5", "a6 b1 b2 b3 c1"), "a1 a2 b1 b2 c1");
        assert_eq!(next("a1 a2 b1 b2 c1", "a3 b3 c2"), "");
    }
}
