//! Finds out whether the zones of a ring are uneven, for the warning to operators.

use std::collections::BTreeMap;

use ringpost_base::id::{NodeId, ZoneName};

use super::RingNode;

/// Zones are even while the heaviest has at most this percentage of the weight of the lightest.
const EVEN_PERCENT: u64 = 120;

/// Why the zones of a ring protect less than they could, or load some nodes more than others. The
/// text is for operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnevenZones {
    /// Only some nodes have a zone.
    #[error(
        "the zones are uneven: {count} of {nodes} nodes have no --zone, such as {first}; all copies of a message may be in one zone"
    )]
    Missing {
        /// Number of nodes without a zone.
        count: usize,
        /// Number of all nodes.
        nodes: usize,
        /// The first node without a zone.
        first: NodeId,
    },
    /// The zones differ in the sum of their nodes' weights.
    #[error(
        "the zones are uneven: the nodes of {heaviest} have the weight {most}, those of {lightest} only {least}; each node of {lightest} holds more copies"
    )]
    #[expect(missing_docs, reason = "the text says it")]
    Weights {
        heaviest: ZoneName,
        most: u64,
        lightest: ZoneName,
        least: u64,
    },
}

impl UnevenZones {
    /// Examines the nodes of a ring. Returns `None` if their zones are even, or if none of them has
    /// a zone.
    pub fn among(nodes: &[RingNode]) -> Option<Self> {
        let mut weights = BTreeMap::<&ZoneName, u64>::new();
        for node in nodes {
            if let Some(zone) = &node.zone {
                *weights.entry(zone).or_default() += u64::from(node.weight);
            }
        }
        let (&heaviest, &most) = weights.iter().max_by_key(|(_, weight)| **weight)?;
        let (&lightest, &least) = weights.iter().min_by_key(|(_, weight)| **weight)?;
        let mut without = nodes.iter().filter(|node| node.zone.is_none());
        if let Some(first) = without.next() {
            return Some(Self::Missing {
                count: 1 + without.count(),
                nodes: nodes.len(),
                first: first.id.clone(),
            });
        }
        (most * 100 > least * EVEN_PERCENT).then(|| Self::Weights {
            heaviest: heaviest.clone(),
            most,
            lightest: lightest.clone(),
            least,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_are_uneven_if_their_weights_differ_much_or_some_nodes_have_none() {
        let uneven = |nodes: &[(&str, u16)]| {
            let nodes = (1..).zip(nodes).map(|(number, (zone, weight))| RingNode {
                id: NodeId::new(&format!("n{number}")).unwrap(),
                weight: *weight,
                zone: ZoneName::new(zone).ok(),
            });
            UnevenZones::among(&nodes.collect::<Vec<_>>()).map(|uneven| uneven.to_string())
        };
        assert_eq!(uneven(&[("", 1), ("", 5)]), None);
        assert_eq!(uneven(&[("a", 1), ("a", 5)]), None);
        assert_eq!(uneven(&[("a", 1), ("a", 1), ("b", 2)]), None);
        assert_eq!(uneven(&[("a", 12), ("b", 10), ("c", 11)]), None);
        let weights = uneven(&[("a", 1), ("b", 1), ("a", 1)]).unwrap();
        assert!(weights.contains("of a have the weight 2, those of b only 1"));
        let missing = uneven(&[("a", 1), ("", 1), ("", 1)]).unwrap();
        assert!(missing.contains("2 of 3 nodes have no --zone, such as n2"));
    }
}
