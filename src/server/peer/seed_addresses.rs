//! The addresses that the seeds stand for, and the nodes there. The first bootstrap waits for them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::View;

/// One resolved address of a seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SeedAddress {
    pub address: SocketAddr,
    /// The node that has answered gossip there.
    pub node: Option<NodeId>,
}

/// What gossip has last found out about each seed. A seed has no addresses until its name is resolved.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SeedAddresses(BTreeMap<String, Vec<SeedAddress>>);

impl SeedAddresses {
    pub(super) fn new(seeds: &[String]) -> Self {
        Self(
            seeds
                .iter()
                .map(|seed| (seed.clone(), Vec::new()))
                .collect(),
        )
    }

    /// Notes the addresses of a seed. Returns true if that has changed anything.
    pub(super) fn note(&mut self, seed: &str, mut addresses: Vec<SeedAddress>) -> bool {
        addresses.sort_by_key(|one| one.address);
        addresses.dedup_by_key(|one| one.address);
        self.0.insert(seed.to_owned(), addresses.clone()) != Some(addresses)
    }

    /// Returns each address with its node, or with `None` where that is unknown. A seed that
    /// is not resolved yet counts as one address.
    pub fn nodes(&self, view: &View) -> Vec<(String, Option<NodeId>)> {
        // Gossip asks a seed again only after a while, but may have met its node meanwhile.
        let advertises = |address: &str| {
            let member = view.members.iter().find(|member| *member.peer == *address);
            member.map(|member| member.id.clone())
        };
        let node = |one: &SeedAddress| {
            let address = one.address.to_string();
            let node = one.node.clone().or_else(|| advertises(&address));
            (address, node)
        };
        let of_seed = |(seed, addresses): (&String, &Vec<SeedAddress>)| {
            // A host with an IPv4 and an IPv6 address is one node, and may listen on only one
            // of them. So count only the family in which more nodes are known.
            let family = |is_v4: bool| -> Vec<_> {
                let same = addresses
                    .iter()
                    .filter(|one| one.address.is_ipv4() == is_v4);
                same.map(node).collect()
            };
            let rank = |nodes: &Vec<(String, Option<NodeId>)>| {
                let known = nodes.iter().filter(|(_, node)| node.is_some());
                (known.count(), nodes.len())
            };
            match std::cmp::max_by_key(family(false), family(true), rank) {
                nodes if nodes.len() > 1 => nodes,
                mut nodes => {
                    let node = nodes.pop().and_then(|(_, node)| node);
                    vec![(seed.clone(), node.or_else(|| advertises(seed)))]
                }
            }
        };
        self.0.iter().flat_map(of_seed).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::view;

    #[test]
    fn a_name_counts_once_for_each_address_of_one_family() {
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
        assert!(seeds.note("all:1", addresses.to_vec()));
        assert!(!seeds.note("all:1", addresses.to_vec()));
        let expected = [
            ("10.0.0.1:1", None),
            ("10.0.0.2:1", n2),
            ("unknown:1", None),
        ];
        assert_eq!(
            seeds.nodes(&view(&["n1"])),
            expected.map(|(address, node)| (address.to_owned(), node))
        );
    }
}
