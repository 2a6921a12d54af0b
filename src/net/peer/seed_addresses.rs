//! Tracks the addresses that each seed resolves to, and the node found at each. A cluster's first
//! bootstrap waits for these nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::View;

/// One resolved address of a seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SeedAddress {
    pub address: SocketAddr,
    /// The node that responded to gossip at this address, if any.
    pub node: Option<NodeId>,
}

/// The latest gossip results for each seed. A seed has no addresses until its name has been
/// resolved.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SeedAddresses(BTreeMap<String, Vec<SeedAddress>>);

impl SeedAddresses {
    pub(super) fn new(seeds: &[String]) -> Self {
        Self(
            seeds
                .iter()
                .map(|seed| (seed.clone(), Vec::new()))
                .collect(),
        )
    }

    /// Replaces a seed's addresses. Returns true if they changed.
    pub(super) fn update(&mut self, seed: &str, mut addresses: Vec<SeedAddress>) -> bool {
        addresses.sort_by_key(|entry| entry.address);
        addresses.dedup_by_key(|entry| entry.address);
        self.0.insert(seed.to_owned(), addresses.clone()) != Some(addresses)
    }

    /// Returns every seed address with its node, or `None` if the node is unknown. An unresolved
    /// seed counts as a single address.
    pub fn nodes(&self, view: &View) -> Vec<(String, Option<NodeId>)> {
        // Seeds are contacted only periodically, but gossip may have discovered the node at this
        // address in the meantime.
        let members = view.members.iter().rev();
        let by_address: BTreeMap<_, _> = members.map(|it| (&*it.peer, &it.id)).collect();
        let node_advertising = |address: &str| by_address.get(address).copied().cloned();
        let node = |entry: &SeedAddress| {
            let address = entry.address.to_string();
            let node = entry.node.clone().or_else(|| node_advertising(&address));
            (address, node)
        };
        let seed_nodes = |(seed, addresses): (&String, &Vec<SeedAddress>)| {
            // A dual-stack host is a single node and may listen on only one of its addresses, so
            // count only the address family with more known nodes.
            let family = |is_v4: bool| -> Vec<_> {
                let in_family = addresses
                    .iter()
                    .filter(|entry| entry.address.is_ipv4() == is_v4);
                in_family.map(node).collect()
            };
            let rank = |nodes: &Vec<(String, Option<NodeId>)>| {
                let known = nodes.iter().filter(|(_, node)| node.is_some());
                (known.count(), nodes.len())
            };
            match std::cmp::max_by_key(family(false), family(true), rank) {
                nodes if nodes.len() > 1 => nodes,
                mut nodes => {
                    let node = nodes.pop().and_then(|(_, node)| node);
                    vec![(seed.clone(), node.or_else(|| node_advertising(seed)))]
                }
            }
        };
        self.0.iter().flat_map(seed_nodes).collect()
    }
}

#[cfg(test)]
mod tests {
    use ringpost_cluster::ring::{Partitions, Seed};

    use super::*;

    #[test]
    fn counts_a_seed_once_per_address_of_one_family() {
        let mut seeds = SeedAddresses::new(&["all:1".to_owned(), "unknown:1".to_owned()]);
        let n2 = NodeId::new("n2").ok();
        let addresses = [
            ("10.0.0.1:1", None),
            ("10.0.0.2:1", n2.clone()),
            ("[fd00::1]:1", None),
            ("[fd00::2]:1", None),
        ];
        let addresses = addresses.map(|(address, node)| SeedAddress {
            address: address.parse().unwrap(),
            node,
        });
        assert!(seeds.update("all:1", addresses.to_vec()));
        assert!(!seeds.update("all:1", addresses.to_vec()));
        let view = View::new(
            NodeId::new("n1").unwrap(),
            Seed(7),
            Partitions::DEFAULT,
            Vec::new(),
        );
        let expected = [
            ("10.0.0.1:1", None),
            ("10.0.0.2:1", n2),
            ("unknown:1", None),
        ];
        assert_eq!(
            seeds.nodes(&view),
            expected.map(|(address, node)| (address.to_owned(), node))
        );
    }
}
