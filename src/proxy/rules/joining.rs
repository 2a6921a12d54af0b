//! Decides when a starting node may serve.
//!
//! A node that serves alone by mistake takes every key for its own, and splits those that are in
//! use elsewhere. So it either joins a node that is serving, or makes sure through its seeds that
//! there is none, and starts a ring. When in doubt, it waits.
//!
//! Either way, every member must first have answered it with the same membership. Two nodes that
//! start serving at the same time then know of each other, even if all others leave right away.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::membership::seeds::SeedReply;
use ringpost_cluster::ring::view::{Member, MemberState, PeerId, Standing, View};

use super::holds::is_counted;

/// How long a seed must have been silent before a ring starts without it. A cluster calls a seed
/// that has restarted within about 2 s.
const SILENCE: Duration = Duration::from_secs(10);

/// How a node comes to serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    Joins,
    StartsRing,
}

/// Why a node is not serving, as `/readyz` reports it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the node is looking for its seeds")]
    Searching,
    #[error(
        "the node is looking for its seeds, none of which is serving; it will not start a ring, \
         because it is not one of its own --seeds"
    )]
    NotASeed,
    #[error("the node is looking for its seeds, but the lookup of {0} times out")]
    Unresolved(String),
    #[error(
        "cannot join a seed: {0}. This node will not start a second ring: to change --cluster or \
         the protocol version, or the secret without rotation, stop all nodes first"
    )]
    Rejected(String),
    #[error(
        "the node is waiting for the previous process with its --id, which is handing off its keys"
    )]
    Predecessor,
    #[error("the node is waiting, because a process that is being replaced may still hold keys")]
    HiddenPredecessor,
    #[error(
        "no peer has reached this node: check --advertise-peer, and any firewall in front of its \
         peer port"
    )]
    Unreached,
    #[error("the node is joining, and waiting for an answer from {0}")]
    Unanswered(NodeId),
}

/// What is known about one address of a seed.
#[derive(Debug)]
struct Address {
    reply: SeedReply,
    /// Since when the reply has been the same.
    since: Duration,
    /// Why it rejected this node, if it has been silent ever since.
    rejection: Option<String>,
}

/// Times are measured from the start of the node.
#[derive(Debug)]
pub struct Joining {
    /// The addresses of each seed, once it has been called.
    seeds: BTreeMap<String, Option<BTreeMap<String, Address>>>,
    /// When this node first waited for another to be reached.
    met_at: Option<Duration>,
    /// When there was last a sign of a predecessor that is not among the members: this node's, or
    /// another's.
    preceded_at: Duration,
}

impl Joining {
    pub fn new(seeds: &[String]) -> Self {
        let seeds = seeds.iter().map(|seed| (seed.clone(), None)).collect();
        Self {
            seeds,
            met_at: None,
            preceded_at: Duration::ZERO,
        }
    }

    /// Records the latest reply from each address of a seed.
    pub fn record(&mut self, now: Duration, seed: &str, replies: Vec<(String, SeedReply)>) {
        if replies.iter().any(|(_, it)| *it == SeedReply::IdInUse) {
            self.record_predecessor(now);
        }
        let mut known = self.seeds.remove(seed).flatten();
        let update = |(name, reply): (String, SeedReply)| {
            let is_first_round = known.is_none();
            let before = known.as_mut().and_then(|known| known.remove(&name));
            let since = match &before {
                Some(before) if before.reply == reply => before.since,
                None if is_first_round => Duration::ZERO,
                _ => now,
            };
            let rejection = match &reply {
                SeedReply::Rejected(reason) => Some(reason.clone()),
                SeedReply::Silent => before.and_then(|before| before.rejection),
                SeedReply::Node(_) | SeedReply::IdInUse | SeedReply::Unknown => None,
            };
            let address = Address {
                reply,
                since,
                rejection,
            };
            (name, address)
        };
        let addresses = replies.into_iter().map(update).collect();
        self.seeds.insert(seed.to_owned(), Some(addresses));
    }

    /// Records a sign of a process that may still hold keys, although its successor has started.
    pub fn record_predecessor(&mut self, now: Duration) {
        self.preceded_at = now;
    }

    /// Decides whether the node may serve now. `awaited` is [`Holds::awaited`] for this view.
    ///
    /// [`Holds::awaited`]: super::holds::Holds::awaited
    pub fn decide(
        &mut self,
        now: Duration,
        view: &View,
        awaited: Option<&NodeId>,
    ) -> Result<Entry, Obstacle> {
        let entry = if !others(view).any(|member| member.standing.is_serving) {
            self.check_seeds(now, view)?;
            Entry::StartsRing
        } else if view.accepted {
            Entry::Joins
        } else {
            return Err(Obstacle::Searching);
        };
        // Without a serving member that both must ask, two nodes have to count each other before
        // either takes a key. One that cannot be reached must not block the other forever, though.
        let has_witness = others(view).any(|it| it.standing == Standing::FULL);
        if !has_witness
            && let Some(unreached) = others(view).find(|it| !is_counted(it))
            && now < *self.met_at.get_or_insert(now) + SILENCE
        {
            return Err(Obstacle::Unanswered(unreached.id.clone()));
        }
        match awaited {
            None => Ok(entry),
            Some(_) if !view.me().is_some_and(is_counted) => Err(Obstacle::Unreached),
            Some(member) => Err(Obstacle::Unanswered(member.clone())),
        }
    }

    /// Checks that this node is a seed, and that each other seed is starting too, or long silent.
    fn check_seeds(&self, now: Duration, view: &View) -> Result<(), Obstacle> {
        if self.seeds.is_empty() {
            return Ok(());
        }
        let own_reply = view.me().map(|me| SeedReply::Node(me.into()));
        // Behind a NAT, a node may be unable to call its own address.
        let is_own = |name: &str| view.me().is_some_and(|me| *me.peer == *name);
        let other_seeds = self.seeds.iter().filter(|(seed, _)| !is_own(seed));
        let (own, addresses): (Vec<_>, Vec<_>) = other_seeds
            .clone()
            .flat_map(|(_, addresses)| addresses.iter().flatten())
            .partition(|(name, address)| {
                is_own(name) || own_reply.as_ref() == Some(&address.reply)
            });
        let is_seed = !own.is_empty() || self.seeds.keys().any(|seed| is_own(seed));
        let is_gone = |it: &Address| it.reply == SeedReply::Silent && now >= it.since + SILENCE;
        // A seed that is stopping may still serve, although its successor is the member known here.
        let is_starting = |address: &Address| {
            let mut starting = view.members.iter().filter(|it| !it.standing.is_serving);
            starting.any(|it| address.reply == SeedReply::Node(it.into()))
        };

        for (name, address) in &addresses {
            match &address.rejection {
                Some(reason) if !(is_seed && is_gone(address)) => {
                    return Err(Obstacle::Rejected(reason.clone()));
                }
                _ if address.reply == SeedReply::IdInUse => return Err(Obstacle::Predecessor),
                _ if address.reply == SeedReply::Unknown => {
                    return Err(Obstacle::Unresolved((*name).clone()));
                }
                _ => {}
            }
        }
        let are_called = other_seeds.clone().all(|(_, known)| known.is_some());
        let is_settled = |(_, it): &(_, &Address)| is_gone(it) || is_starting(it);
        if !are_called || !addresses.iter().all(is_settled) {
            return Err(Obstacle::Searching);
        }
        if !is_seed {
            return Err(Obstacle::NotASeed);
        }
        // A sole seed gives a running cluster time to call it, rather than its predecessor. It also
        // waits out a hidden predecessor, which cannot be asked for its keys.
        if !addresses.is_empty() || now >= self.preceded_at + SILENCE {
            Ok(())
        } else if self.preceded_at.is_zero() {
            Err(Obstacle::Searching)
        } else {
            Err(Obstacle::HiddenPredecessor)
        }
    }
}

/// Returns whether a caller, which advertises `peer`, must wait for a stopping process with its ID.
///
/// Membership ignores such a caller's record, whoever passes it on. Rejecting its calls as well tells
/// it why, and keeps it from declaring down the nodes that ignore it.
pub fn is_early_successor(view: &View, caller: &PeerId, peer: &str) -> bool {
    view.member(&caller.node)
        .is_some_and(|it| it.must_precede(caller.generation, peer))
}

/// Returns whether a caller is still running, although this node knows only its successor.
///
/// That happens if a starting node meets the successor first.
pub fn is_hidden_predecessor(view: &View, caller: &PeerId) -> bool {
    view.member(&caller.node)
        .is_some_and(|it| it.generation > caller.generation)
}

/// Returns the other members that are up.
fn others(view: &View) -> impl Iterator<Item = &Member> {
    let members = view.members.iter();
    members.filter(|member| member.id != view.me && member.state != MemberState::Down)
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::Generation;

    use super::*;
    use crate::rules::fixture::{changed, healthy, id};

    const STARTING: Standing = Standing {
        is_serving: false,
        is_reached: true,
    };

    /// Returns the view of a starting n1 that has met n2, n3, … with these standings.
    fn met(standings: &[Standing]) -> View {
        let mut view = healthy(standings.len() + 1);
        for (index, standing) in [STARTING].iter().chain(standings).enumerate() {
            view = changed(&view, index, |member| member.standing = *standing);
        }
        view.accepted = !standings.is_empty();
        view
    }

    /// Returns the state after one round of calls to the seeds `s0`, `s1`, ….
    fn called(replies: &[SeedReply]) -> Joining {
        let seeds: Vec<_> = (0..replies.len()).map(|it| format!("s{it}")).collect();
        let mut joining = Joining::new(&seeds);
        for (seed, reply) in seeds.iter().zip(replies) {
            joining.record(at(1), seed, vec![(seed.clone(), reply.clone())]);
        }
        joining
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn node(number: usize) -> SeedReply {
        SeedReply::Node(PeerId {
            node: id(number),
            generation: Generation(1),
        })
    }

    /// Returns the first second at which the node starts a ring.
    fn starts_at(joining: &mut Joining, view: &View) -> Option<u64> {
        (0..100).find(|&it| joining.decide(at(it), view, None) == Ok(Entry::StartsRing))
    }

    #[test]
    fn a_seed_starts_a_ring_once_the_others_are_starting_or_have_been_silent() {
        let (alone, pair) = (met(&[]), met(&[STARTING]));
        assert_eq!(starts_at(&mut called(&[]), &alone), Some(0));
        assert_eq!(starts_at(&mut called(&[node(1)]), &pair), Some(10));
        assert_eq!(starts_at(&mut called(&[node(1), node(2)]), &pair), Some(0));
        let mut with_silent = called(&[node(1), node(2), SeedReply::Silent]);
        assert_eq!(starts_at(&mut with_silent, &pair), Some(10));
        let unreachable = met(&[Standing::NONE]);
        assert_eq!(
            starts_at(&mut called(&[node(1), node(2)]), &unreachable),
            Some(10)
        );
    }

    #[test]
    fn a_node_in_doubt_never_starts_a_ring() {
        let alone = met(&[]);
        assert_eq!(starts_at(&mut called(&[SeedReply::Silent]), &alone), None);
        assert_eq!(starts_at(&mut called(&[node(2)]), &met(&[STARTING])), None);
        let mut timed_out = called(&[node(1), SeedReply::Unknown]);
        assert_eq!(starts_at(&mut timed_out, &alone), None);
        let mut uncalled = Joining::new(&["n1:7101".to_owned(), "other:7101".to_owned()]);
        assert_eq!(starts_at(&mut uncalled, &alone), None);
        let serving = met(&[Standing::FULL]);
        let lost = changed(&serving, 1, |member| member.state = MemberState::Down);
        assert_eq!(starts_at(&mut called(&[node(1), node(2)]), &lost), None);
    }

    #[test]
    fn a_seed_that_is_being_replaced_blocks_a_new_ring() {
        let successor = changed(&met(&[STARTING]), 1, |it| it.generation = Generation(2));
        assert_eq!(
            starts_at(&mut called(&[node(1), node(2)]), &successor),
            None
        );
        let mut waiting = called(&[node(1), SeedReply::IdInUse]);
        assert_eq!(
            waiting.decide(at(60), &met(&[]), None),
            Err(Obstacle::Predecessor)
        );
        let mut sole = called(&[SeedReply::IdInUse]);
        sole.record(at(2), "s0", vec![("s0".into(), node(1))]);
        assert_eq!(starts_at(&mut sole, &met(&[])), Some(11));
    }

    #[test]
    fn a_sole_seed_waits_for_a_predecessor_that_it_knows_only_by_its_calls() {
        let view = changed(&met(&[STARTING]), 1, |it| it.generation = Generation(2));
        let caller = |generation| PeerId {
            node: id(2),
            generation: Generation(generation),
        };
        assert!(is_hidden_predecessor(&view, &caller(1)));
        assert!(!is_hidden_predecessor(&view, &caller(2)));
        let mut sole = called(&[node(1)]);
        sole.record_predecessor(at(30));
        let waiting = sole.decide(at(31), &view, None);
        assert_eq!(waiting, Err(Obstacle::HiddenPredecessor));
        assert_eq!(starts_at(&mut sole, &view), Some(40));
    }

    #[test]
    fn a_rejection_blocks_a_new_ring_until_its_seed_is_long_gone_but_not_a_join() {
        let mut joining = called(&[node(1), node(2), SeedReply::Rejected("no".into())]);
        let pair = met(&[STARTING]);
        assert_eq!(starts_at(&mut joining, &pair), None);
        let serving = met(&[Standing::FULL]);
        assert_eq!(joining.decide(at(1), &serving, None), Ok(Entry::Joins));
        joining.record(at(30), "s2", vec![("s2".into(), SeedReply::Silent)]);
        assert_eq!(starts_at(&mut joining, &pair), Some(40));
    }

    #[test]
    fn a_node_waits_for_the_only_serving_node_to_be_reached() {
        let founder = met(&[Standing {
            is_serving: true,
            is_reached: false,
        }]);
        let mut joining = called(&[node(2)]);
        let joins = |second: &u64| joining.decide(at(*second), &founder, None).is_ok();
        assert_eq!((50..100).find(joins), Some(60));
    }

    #[test]
    fn a_node_joins_only_once_every_member_has_answered() {
        let (mut joining, view) = (called(&[node(2)]), met(&[Standing::FULL]));
        let mut decide = |view: &View| joining.decide(at(1), view, Some(&id(2)));
        assert_eq!(decide(&view), Err(Obstacle::Unanswered(id(2))));
        let mut unreached = changed(&view, 0, |member| member.standing = Standing::NONE);
        unreached.accepted = true;
        assert_eq!(decide(&unreached), Err(Obstacle::Unreached));
    }
}
