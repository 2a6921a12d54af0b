//! The demonstration as the operator of its own cluster.
//!
//! Nodes cannot tell a dead node from one that is cut off, so they wait: for `--max-absence`, and then for the end of all leases.
//! The demonstration has ended these nodes itself. When the cluster cannot go on by itself, it says so, as `ringpost remove --force` does.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use ringpost::Node;
use ringpost::id::NodeId;
use ringpost_cluster::map::PartitionMap;

/// Time between two looks at the map.
const PAUSE: Duration = Duration::from_millis(250);
/// An ordinary election of a coordinator is over within this time.
const ELECTION: Duration = Duration::from_secs(2);

/// The nodes that were added to the cluster, at one moment.
#[derive(Debug, Default)]
pub struct Census {
    pub running: Vec<NodeId>,
    pub ended: Vec<NodeId>,
}

/// Helps one node whenever most nodes run, and the cluster still waits for the others. Never returns.
pub async fn assist(node: &Node, census: impl Fn() -> Census) -> Infallible {
    let mut led_at = Instant::now();
    loop {
        tokio::time::sleep(PAUSE).await;
        let (standing, Census { running, mut ended }) = (node.standing(), census());
        let (map, has_coordinator) = (&standing.map, standing.coordinator.is_some());
        if has_coordinator {
            led_at = Instant::now();
        }
        if running.len() <= ended.len() {
            continue;
        }
        ended.retain(|id| map.members.contains_key(id));
        let is_leaderless = led_at.elapsed() >= ELECTION;
        if !ended.is_empty() && (is_leaderless || (has_coordinator && waits_for(map, &ended))) {
            node.force_removal(ended);
            led_at = Instant::now();
        }
        // All processes that exist are members, so none can serve under the lease of a incarnation that is gone.
        let has_joined = |id: &NodeId| map.members.get(id).is_some_and(|member| member.has_joined);
        if let Some(index) = map.awaits_leases
            && running.iter().all(has_joined)
        {
            node.declare_leases_over(index);
        }
    }
}

/// Returns true if some partition has no in-sync copy on a running node, and one of the `ended` nodes had a part of it.
fn waits_for(map: &PartitionMap, ended: &[NodeId]) -> bool {
    map.entries.all.iter().any(|entry| {
        let mut running = map.members.iter().filter(|(id, _)| !ended.contains(id));
        !running.any(|(_, member)| entry.is_in_sync(member.incarnation))
            && ended.iter().any(|id| entry.mentions(id))
    })
}
