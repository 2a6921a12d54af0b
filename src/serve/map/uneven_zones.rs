//! Detects unbalanced zones, so that operators can be warned.

use std::collections::BTreeMap;

use ringpost_base::id::{NodeId, ZoneName};

use ringpost_cluster::ring::RingNode;

/// Zones are considered even if the heaviest has at most this percentage of the lightest's weight.
const EVEN_PERCENT: u64 = 120;

/// A zone layout that weakens fault tolerance or skews the load. The `Display` output is shown to
/// operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnevenZones {
    /// Only some nodes have a zone.
    #[error(
        "the zones are uneven: {count} of {nodes} nodes have no --zone, such as {first}; all replicas of a message may be in one zone"
    )]
    Missing {
        /// The number of nodes without a zone.
        count: usize,
        /// The total number of nodes.
        nodes: usize,
        /// The first node without a zone.
        first: NodeId,
    },
    /// The zones differ in total node weight.
    #[error(
        "the zones are uneven: zone {heaviest} has a total weight of {max_weight}, but zone {lightest} only {min_weight}; each node in {lightest} holds more replicas"
    )]
    #[expect(missing_docs, reason = "the error message describes the fields")]
    Weights {
        heaviest: ZoneName,
        max_weight: u64,
        lightest: ZoneName,
        min_weight: u64,
    },
}

impl UnevenZones {
    /// Checks the zones of a ring's nodes. Returns `None` if they are even, or if no node has a
    /// zone.
    pub fn check(nodes: &[RingNode]) -> Option<Self> {
        let mut weights = BTreeMap::<&ZoneName, u64>::new();
        for node in nodes {
            if let Some(zone) = &node.zone {
                *weights.entry(zone).or_default() += u64::from(node.weight);
            }
        }
        let (&heaviest, &max_weight) = weights.iter().max_by_key(|(_, weight)| **weight)?;
        let (&lightest, &min_weight) = weights.iter().min_by_key(|(_, weight)| **weight)?;
        let mut unzoned = nodes.iter().filter(|node| node.zone.is_none());
        if let Some(first) = unzoned.next() {
            return Some(Self::Missing {
                count: 1 + unzoned.count(),
                nodes: nodes.len(),
                first: first.id.clone(),
            });
        }
        (max_weight * 100 > min_weight * EVEN_PERCENT).then(|| Self::Weights {
            heaviest: heaviest.clone(),
            max_weight,
            lightest: lightest.clone(),
            min_weight,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_unbalanced_weights_and_nodes_without_a_zone() {
        let uneven = |nodes: &[(&str, u16)]| {
            let nodes = (1..).zip(nodes).map(|(number, (zone, weight))| RingNode {
                id: NodeId::new(&format!("n{number}")).unwrap(),
                weight: *weight,
                zone: ZoneName::new(zone).ok(),
            });
            UnevenZones::check(&nodes.collect::<Vec<_>>()).map(|uneven| uneven.to_string())
        };
        assert_eq!(uneven(&[("", 1), ("", 5)]), None);
        assert_eq!(uneven(&[("a", 1), ("a", 5)]), None);
        assert_eq!(uneven(&[("a", 1), ("a", 1), ("b", 2)]), None);
        assert_eq!(uneven(&[("a", 12), ("b", 10), ("c", 11)]), None);
        let weights = uneven(&[("a", 1), ("b", 1), ("a", 1)]).unwrap();
        assert!(weights.contains("zone a has a total weight of 2, but zone b only 1"));
        let missing = uneven(&[("a", 1), ("", 1), ("", 1)]).unwrap();
        assert!(missing.contains("2 of 3 nodes have no --zone, such as n2"));
    }
}
