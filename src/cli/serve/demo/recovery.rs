//! Plays the role of the operator for the demo cluster.
//!
//! Nodes cannot tell a dead peer from an unreachable one, so they wait for `--max-absence` and then
//! for all leases to expire. The demo knows which nodes are dead, because it stopped them. When the
//! cluster cannot recover on its own, the demo removes them, like `ringpost remove --force`.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use ringpost::Node;
use ringpost::id::NodeId;
use ringpost_map::PartitionMap;

/// How often to check the partition map.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for a normal coordinator election before assuming that the quorum is lost.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A snapshot of which of the added nodes are running.
#[derive(Debug, Default)]
pub struct Census {
    pub running: Vec<NodeId>,
    pub stopped: Vec<NodeId>,
}

/// Forces `node` to recover whenever most nodes are running but the cluster is still waiting for
/// the stopped ones. Never returns.
pub async fn assist(node: &Node, census: impl Fn() -> Census) -> Infallible {
    let mut coordinator_seen_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let map_state = node.map_state();
        let Census {
            running,
            mut stopped,
        } = census();
        let map = &map_state.map;
        let has_coordinator = map_state.coordinator.is_some();
        if has_coordinator {
            coordinator_seen_at = Instant::now();
        }
        if running.len() <= stopped.len() {
            continue;
        }
        stopped.retain(|id| map.members.contains_key(id));
        let is_leaderless = coordinator_seen_at.elapsed() >= ELECTION_TIMEOUT;
        if !stopped.is_empty() && (is_leaderless || (has_coordinator && waits_for(map, &stopped))) {
            node.force_removal(stopped);
            coordinator_seen_at = Instant::now();
        }
        // Every running process has joined the map, so none of them can still be serving under the
        // lease of a removed incarnation.
        let has_joined = |id: &NodeId| map.members.get(id).is_some_and(|member| member.has_joined);
        if let Some(index) = map.awaits_leases
            && running.iter().all(has_joined)
        {
            node.declare_leases_over(index);
        }
    }
}

/// Returns whether any partition is assigned to a `stopped` node and has no in-sync replica on a
/// running one.
fn waits_for(map: &PartitionMap, stopped: &[NodeId]) -> bool {
    map.entries.all.iter().any(|entry| {
        let mut running = map.members.iter().filter(|(id, _)| !stopped.contains(id));
        !running.any(|(_, member)| entry.is_in_sync(member.incarnation))
            && stopped.iter().any(|id| entry.mentions(id))
    })
}
