//! Decides when to report a lost node as dead.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_protocol::link::PeerId;

/// Delay before reporting a lost node. If this node loses most of its other peers during the delay,
/// then it is the one that has been cut off.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of nodes waiting to be reported. Any more are ignored.
const LOST_MAX: usize = 1024;

/// Nodes that disappeared without draining, and have not been reported yet.
#[derive(Debug, Default)]
pub struct LostNodes(BTreeMap<PeerId, Duration>);

impl LostNodes {
    /// Records that a node has disappeared.
    pub fn lose(&mut self, now: Duration, node: PeerId) {
        if self.0.len() < LOST_MAX {
            self.0.insert(node, now);
        }
    }

    /// Removes and returns the nodes that are due to be reported.
    ///
    /// Nodes for which `is_refuted` returns `true` are discarded, because they have come back or
    /// drained. Nothing is reported while `is_cut_off` is set, which means that this node cannot
    /// reach most of its peers.
    pub fn take_dead(
        &mut self,
        now: Duration,
        is_cut_off: bool,
        is_refuted: impl Fn(&PeerId) -> bool,
    ) -> Vec<PeerId> {
        let mut dead = Vec::new();
        self.0.retain(|node, since| {
            if is_cut_off {
                // Restart the delay, because peers come back one by one when a network partition
                // heals.
                *since = now;
            }
            if is_refuted(node) {
                return false;
            }
            let is_due = now >= *since + REPORT_DELAY;
            if is_due {
                dead.push(node.clone());
            }
            !is_due
        });
        dead
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{Generation, NodeId};

    use super::*;

    #[test]
    fn cut_off_node_reports_only_peers_that_do_not_return() {
        let [alive, dead] = ["a", "d"].map(|name| PeerId {
            node: NodeId::new(name).unwrap(),
            generation: Generation(1),
        });
        let mut lost = LostNodes::default();
        let at = Duration::from_secs;
        lost.lose(at(0), alive.clone());
        lost.lose(at(0), dead.clone());
        assert_eq!(lost.take_dead(at(60), true, |_| false), []);
        assert_eq!(lost.take_dead(at(61), false, |node| *node == alive), []);
        assert_eq!(lost.take_dead(at(62), false, |_| false), [dead]);
        assert_eq!(lost.take_dead(at(99), false, |_| false), []);
    }
}
