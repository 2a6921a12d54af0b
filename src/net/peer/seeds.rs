//! The seeds: what their names resolve to, and what has answered at each address.
//!
//! A mode calls the addresses in its own protocol, and records the results here.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::{PeerId, View};
use tokio::sync::watch;
use tokio::time::Instant;

use super::failure::{Failure, FailureKind};
use super::names::{Names, Outcome, Resolution};

/// Delay before the first warning, since the other nodes may still be starting.
const WARN_AFTER: Duration = Duration::from_secs(3);
const WARN_EVERY: Duration = Duration::from_secs(60);
/// How long an address that may be a load balancer is dialed, before the nodes that have answered
/// are taken to be all that are behind it.
const ALIAS_PERIOD: Duration = Duration::from_secs(10);

/// The node that has answered at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub peer: PeerId,
    /// Whether it advertises another address. This one may then be a load balancer, so dial it anew
    /// for each call.
    pub is_alias: bool,
}

#[derive(Debug, Default)]
struct Seed {
    resolution: Resolution,
    /// The outcome of the last call to each address.
    replies: BTreeMap<SocketAddr, Result<Found, Failure>>,
    /// When an alias first answered.
    alias_since: Option<Instant>,
    /// When to warn that the seed is failing.
    warn_at: Option<Instant>,
}

/// A seed that leads to no other node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedSeed {
    /// The seed, as it is configured.
    pub seed: String,
    pub reason: String,
    /// The number of nodes that have rejected this one because of clock skew.
    pub clock_mismatches: usize,
}

/// The addresses of all seeds.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct SeedAddresses {
    /// Each address, and whether a node could be hiding behind its silence.
    pub addresses: BTreeMap<SocketAddr, bool>,
    /// The seeds whose lookup has failed or is in progress, with the reason.
    pub unresolved: BTreeMap<String, String>,
}

#[derive(Debug)]
pub struct Seeds {
    pub(super) me: NodeId,
    /// Also resolves the names of peers.
    pub names: Names,
    by_name: watch::Sender<BTreeMap<String, Seed>>,
}

/// Lets a task wait for news about the seeds.
#[derive(Debug)]
pub struct SeedChanges(watch::Receiver<BTreeMap<String, Seed>>);

impl SeedChanges {
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Seeds {
    pub fn new(me: NodeId, seeds: &[String]) -> Arc<Self> {
        let seeds = seeds.iter().map(|seed| (seed.clone(), Seed::default()));
        Arc::new(Self {
            me,
            names: Names::default(),
            by_name: watch::Sender::new(seeds.collect()),
        })
    }

    pub fn subscribe(&self) -> SeedChanges {
        SeedChanges(self.by_name.subscribe())
    }

    /// Returns one seed's addresses, once its first lookup has ended.
    pub async fn resolve(&self, seed: &str) -> Vec<SocketAddr> {
        let resolution = self.names.resolve(seed).await;
        let addresses = resolution.addresses.clone();
        self.by_name
            .send_if_modified(|seeds| seeds.get_mut(seed).is_some_and(|it| it.update(resolution)));
        addresses
    }

    /// Returns the addresses that are known now, and starts the lookups that are due.
    pub fn latest(&self) -> SeedAddresses {
        let mut all = SeedAddresses::default();
        self.by_name.send_if_modified(|seeds| {
            let mut has_changed = false;
            for (name, seed) in seeds {
                has_changed |= seed.update(self.names.latest(name));
                if seed.resolution.outcome != Outcome::Resolved {
                    all.unresolved
                        .extend(seed.resolution.problem().map(|it| (name.clone(), it)));
                }
                let counted = seed.counted();
                for address in &seed.resolution.addresses {
                    *all.addresses.entry(*address).or_default() |= counted.contains(address);
                }
            }
            has_changed
        });
        all
    }

    /// Returns whether a node that advertises `advertised` has answered at another address.
    pub fn is_alias(&self, dialed: SocketAddr, advertised: &str) -> bool {
        !self.names.latest(advertised).addresses.contains(&dialed)
    }

    /// Records the outcome of a call, if its address is that of a seed.
    pub fn record(&self, address: SocketAddr, reply: &Result<Found, Failure>) {
        self.by_name.send_if_modified(|seeds| {
            let mut has_changed = false;
            let seeds = seeds.values_mut();
            for seed in seeds.filter(|it| it.resolution.addresses.contains(&address)) {
                if reply.as_ref().is_ok_and(|found| found.is_alias) {
                    seed.alias_since.get_or_insert_with(Instant::now);
                    // It may have been dialed for long enough now.
                    has_changed = true;
                }
                has_changed |= seed.replies.insert(address, reply.clone()).as_ref() != Some(reply);
            }
            has_changed
        });
    }

    /// Returns the node that last answered at an address, unless that is an alias.
    pub fn node_at(&self, address: SocketAddr) -> Option<PeerId> {
        let seeds = self.by_name.borrow();
        let mut replies = seeds.values().filter_map(|seed| seed.replies.get(&address));
        let found = replies.next()?.as_ref().ok()?;
        (!found.is_alias).then(|| found.peer.clone())
    }

    /// Returns whether every seed leads to this node, and to no other.
    pub fn are_all_this_node(&self) -> bool {
        let is_own = |seed: &Seed| {
            let counted = seed.counted();
            let is_me = |address| seed.node_at(address) == Some(&self.me);
            !counted.is_empty() && counted.iter().all(is_me)
        };
        self.by_name.borrow().values().all(is_own)
    }

    /// Returns every seed address with its node, or `None` if the node is unknown. An unresolved
    /// seed counts as a single address.
    pub fn nodes(&self, view: &View) -> Vec<(String, Option<NodeId>)> {
        // Seeds are contacted only periodically, but gossip may have discovered the node at this
        // address in the meantime.
        let members = view.members.iter().rev();
        let by_address: BTreeMap<_, _> = members.map(|it| (&*it.peer, &it.id)).collect();
        let node_advertising = |address: &str| by_address.get(address).copied().cloned();
        let seed_nodes = |(name, seed): (&String, &Seed)| {
            let node = |address: &SocketAddr| {
                let text = address.to_string();
                let node = seed.node_at(address).cloned();
                let node = node.or_else(|| node_advertising(&text));
                (text, node)
            };
            match seed.counted().iter().map(node).collect::<Vec<_>>() {
                nodes if nodes.len() > 1 => nodes,
                mut nodes => {
                    let node = nodes.pop().and_then(|(_, node)| node);
                    vec![(name.clone(), node.or_else(|| node_advertising(name)))]
                }
            }
        };
        self.by_name.borrow().iter().flat_map(seed_nodes).collect()
    }

    /// Returns the seeds that lead to no other node, apart from this node's own.
    pub fn failures(&self) -> Vec<FailedSeed> {
        let seeds = self.by_name.borrow();
        let failures = seeds
            .iter()
            .map(|(name, seed)| seed.failure(name, &self.me));
        failures.flatten().collect()
    }

    /// Logs the failing seeds for which a warning is due.
    pub fn warn(&self, is_alone: bool) {
        // As long as other nodes are up, a seed that is merely restarting deserves no warning.
        let (now, delay) = (
            Instant::now(),
            if is_alone { WARN_AFTER } else { WARN_EVERY },
        );
        let mut due = Vec::new();
        self.by_name.send_if_modified(|seeds| {
            for (name, seed) in seeds {
                let failure = seed.failure(name, &self.me);
                seed.warn_at = failure
                    .as_ref()
                    .map(|_| seed.warn_at.unwrap_or(now + delay));
                if seed.warn_at.is_some_and(|at| at <= now) {
                    seed.warn_at = Some(now + WARN_EVERY);
                    due.extend(failure);
                }
            }
            false
        });
        // Readiness checks also take that lock, so log without it.
        for FailedSeed { seed, reason, .. } in due {
            tracing::warn!(node = %self.me, seed, reason, "cannot reach a seed");
        }
    }
}

impl Seed {
    /// Returns whether anything has changed.
    fn update(&mut self, mut resolution: Resolution) -> bool {
        resolution.addresses.sort_unstable();
        resolution.addresses.dedup();
        self.replies
            .retain(|address, _| resolution.addresses.contains(address));
        std::mem::replace(&mut self.resolution, resolution) != self.resolution
    }

    /// Returns the node that an address stands for.
    fn node_at(&self, address: &SocketAddr) -> Option<&NodeId> {
        let found = self.replies.get(address)?.as_ref().ok()?;
        let is_explored = self
            .alias_since
            .is_some_and(|at| at.elapsed() >= ALIAS_PERIOD);
        (!found.is_alias || is_explored).then_some(&found.peer.node)
    }

    /// Returns the addresses that stand for separate nodes.
    ///
    /// A host with two addresses is one node, and may listen on only one or have the other filtered.
    /// So a family is left out if it has been of less use, and the other is at least as large.
    fn counted(&self) -> Vec<SocketAddr> {
        let all = self.resolution.addresses.iter().copied();
        let (v4, v6): (Vec<_>, Vec<_>) = all.partition(SocketAddr::is_ipv4);
        let node_count = |family: &[SocketAddr]| {
            let replies = family.iter().filter_map(|it| self.replies.get(it));
            replies.flatten().count()
        };
        let is_unroutable = |address| matches!(self.replies.get(address), Some(Err(it)) if it.kind == FailureKind::Unroutable);
        for (ours, other) in [(&v4, &v6), (&v6, &v4)] {
            let is_covered = if node_count(ours) > 0 {
                node_count(ours) >= node_count(other)
            } else {
                other.iter().all(is_unroutable)
            };
            if is_covered && ours.len() >= other.len() {
                return ours.clone();
            }
        }
        [v4, v6].concat()
    }

    fn failure(&self, name: &str, me: &NodeId) -> Option<FailedSeed> {
        // Reaching only ourselves through a name that covers several hosts does not count.
        let mut nodes = self.replies.values().flatten();
        let is_only_host = self.counted().len() == 1;
        if nodes.any(|found| found.peer.node != *me || is_only_host) {
            return None;
        }
        let failures = || self.replies.values().filter_map(|it| it.as_ref().err());
        let reason = failures()
            .max_by_key(|it| it.kind)
            .map(|it| it.reason.clone());
        let is_pending = self.resolution.outcome == Outcome::Pending;
        Some(FailedSeed {
            seed: name.to_owned(),
            reason: reason.or_else(|| self.resolution.problem().filter(|_| !is_pending))?,
            clock_mismatches: failures()
                .filter(|it| it.kind == FailureKind::ClocksDiffer)
                .count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::Generation;
    use ringpost_cluster::ring::{self, Partitions};

    use super::*;

    fn id(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn found(name: &str, is_alias: bool) -> Found {
        let (node, generation) = (id(name), Generation(1));
        let peer = PeerId { node, generation };
        Found { peer, is_alias }
    }

    fn failed(kind: FailureKind) -> Result<Found, Failure> {
        let reason = format!("{kind:?}");
        Err(Failure { kind, reason })
    }

    /// Returns n1's seeds, which are one name with these addresses and replies.
    fn called(replies: &[(&str, Result<Found, Failure>)]) -> Arc<Seeds> {
        let seeds = Seeds::new(id("n1"), &["all:1".to_owned()]);
        let resolution = Resolution {
            addresses: replies.iter().map(|it| it.0.parse().unwrap()).collect(),
            outcome: Outcome::Resolved,
        };
        seeds
            .by_name
            .send_modify(|it| _ = it.get_mut("all:1").unwrap().update(resolution));
        for (address, reply) in replies {
            seeds.record(address.parse().unwrap(), reply);
        }
        seeds
    }

    fn nodes(seeds: &Seeds) -> Vec<String> {
        let view = View::new(id("n1"), ring::Seed(7), Partitions::DEFAULT, Vec::new());
        let nodes = seeds.nodes(&view).into_iter();
        nodes
            .map(|(address, node)| format!("{address} {node:?}"))
            .collect()
    }

    #[test]
    fn a_family_that_is_filtered_or_unroutable_does_not_count() {
        let filtered = called(&[
            ("10.0.0.1:1", failed(FailureKind::Silent)),
            ("10.0.0.2:1", Ok(found("n2", false))),
            ("[fd00::1]:1", failed(FailureKind::Silent)),
            ("[fd00::2]:1", failed(FailureKind::Silent)),
        ]);
        assert_eq!(
            nodes(&filtered),
            ["10.0.0.1:1 None", r#"10.0.0.2:1 Some("n2")"#]
        );
        for (kind, count) in [(FailureKind::Unroutable, 1), (FailureKind::Silent, 2)] {
            let v4 = ("127.0.0.1:1", failed(FailureKind::Refused));
            assert_eq!(
                nodes(&called(&[v4, ("[::1]:1", failed(kind))])).len(),
                count
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_balancer_that_leads_to_this_node_counts_only_after_a_while() {
        assert!(called(&[("10.0.0.1:1", Ok(found("n1", false)))]).are_all_this_node());
        let seeds = called(&[("10.0.0.9:1", Ok(found("n1", true)))]);
        assert_eq!(nodes(&seeds), ["all:1 None"]);
        assert!(!seeds.are_all_this_node());
        tokio::time::advance(ALIAS_PERIOD).await;
        assert!(seeds.are_all_this_node());
        assert_eq!(seeds.node_at("10.0.0.9:1".parse().unwrap()), None);
    }

    #[test]
    fn a_seed_fails_with_its_most_telling_reason_until_another_node_answers() {
        let seeds = called(&[
            ("10.0.0.1:1", Ok(found("n1", false))),
            ("10.0.0.2:1", failed(FailureKind::ClocksDiffer)),
            ("10.0.0.3:1", failed(FailureKind::Refused)),
        ]);
        let [failure] = &seeds.failures()[..] else {
            panic!("there is one seed");
        };
        assert_eq!(
            (&*failure.reason, failure.clock_mismatches),
            ("ClocksDiffer", 1)
        );
        seeds.record("10.0.0.3:1".parse().unwrap(), &Ok(found("n3", false)));
        assert_eq!(seeds.failures(), []);
    }
}
