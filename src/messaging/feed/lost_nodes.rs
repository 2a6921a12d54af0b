//! Decides when a node that has gone is reported as dead.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_protocol::link::PeerId;

/// A node waits this long before it reports a lost node. If it loses most other
/// nodes in this time too, then it is the one that is cut off.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of nodes that wait to be reported. Further ones are left out.
const LOST_MAX: usize = 1024;

/// The nodes that have gone without a drain, and are not reported yet.
#[derive(Debug, Default)]
pub struct LostNodes(BTreeMap<PeerId, Duration>);

impl LostNodes {
    /// Notes that a node has gone.
    pub fn lose(&mut self, now: Duration, node: PeerId) {
        if self.0.len() < LOST_MAX {
            self.0.insert(node, now);
        }
    }

    /// Removes and returns the nodes that are due to be reported. Forgets those for which `is_refuted` holds, because
    /// they are back or have drained. While this node is cut off from most others (`is_cut_off`), it reports none.
    pub fn take_dead(
        &mut self,
        now: Duration,
        is_cut_off: bool,
        is_refuted: impl Fn(&PeerId) -> bool,
    ) -> Vec<PeerId> {
        let mut dead = Vec::new();
        self.0.retain(|node, since| {
            if is_cut_off {
                // Restart the wait: when a network partition heals, the other nodes come back one by one.
                *since = now;
            }
            let is_due = now >= *since + REPORT_DELAY;
            dead.extend((is_due && !is_refuted(node)).then(|| node.clone()));
            !is_due && !is_refuted(node)
        });
        dead
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{Generation, NodeId};

    use super::*;

    #[test]
    fn a_node_that_was_cut_off_reports_only_those_that_do_not_come_back() {
        let [alive, dead] = ["a", "d"].map(|name| PeerId {
            node: NodeId::new(name).unwrap(),
            generation: Generation(1),
        });
        let (mut lost, at) = (LostNodes::default(), Duration::from_secs);
        lost.lose(at(0), alive.clone());
        lost.lose(at(0), dead.clone());
        assert_eq!(lost.take_dead(at(60), true, |_| false), []);
        assert_eq!(lost.take_dead(at(61), false, |node| *node == alive), []);
        assert_eq!(lost.take_dead(at(62), false, |_| false), [dead]);
        assert_eq!(lost.take_dead(at(99), false, |_| false), []);
    }
}
