//! Decides when a voter calls an election. Raft's own timer goes only by silence, and on a busy
//! machine a working coordinator is often silent. So this task also considers gossip, the link and
//! the last renewal of the lease. It waits longer after each failed election.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::TransferLeaderRequest;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::MemberState;
use tokio::time::{Instant, sleep};

use super::context::Context;
use super::instance::{LEADER_STICKINESS, RAFT_LEASE, RaftInstance};
use super::raft_types::quietly;
use crate::router::Router;

/// Time between two checks while there is no coordinator.
const STEP: Duration = Duration::from_millis(50);

/// Voters that miss their coordinator call the election at random times within this span, so that
/// they do not split the vote.
const SPREAD: Duration = Duration::from_millis(400);
/// An election gets one to two times this. That doubles after each one that fails, at most
/// [`DOUBLINGS_MAX`] times.
const ELECTION: Duration = Duration::from_millis(400);
const DOUBLINGS_MAX: u32 = 2;

/// Never returns.
pub(super) async fn run(instance: &RaftInstance, context: &Context) {
    let (mut attempts, mut due, mut last_vote) = (0_u32, None, None);
    let mut was_leader = false;
    loop {
        let (is_leader, vote, leader) = instance.metrics(|metrics| {
            let leader = metrics.current_leader.as_ref();
            (
                metrics.state == ServerState::Leader,
                metrics.vote.clone(),
                leader.map(|leader| leader.node.clone()),
            )
        });
        // Raft's own timer is on only at a leader, which needs it to recover from a failed
        // hand-over. Each call wakes Raft, so call only on a change.
        if std::mem::replace(&mut was_leader, is_leader) != is_leader {
            instance.raft.runtime_config().elect(is_leader);
        }
        let silence = instance.silence();
        if is_leader || silence < LEADER_STICKINESS {
            (attempts, due) = (0, None);
            sleep(LEADER_STICKINESS / 4).await;
            continue;
        }
        let is_contested = !vote.committed || attempts > 0;
        if last_vote.replace(vote.clone()) != Some(vote.clone()) {
            // This node has voted, so an election is under way.
            due = None;
        }
        let due_at = *due.get_or_insert_with(|| {
            let doublings = attempts.saturating_sub(1).min(DOUBLINGS_MAX);
            let pause = if is_contested {
                (ELECTION * (1 << doublings)).mul_f64(rand::random_range(1.0..2.0))
            } else {
                SPREAD.mul_f64(rand::random())
            };
            Instant::now() + pause
        });
        // Gossip and the link are not enough: a coordinator that was deposed or restarted looks
        // healthy there. But it refuses to renew the lease.
        let seems_well = context.has_found_coordinator.load(Ordering::Relaxed)
            && leader.is_some_and(|leader| is_healthy(&context.router, &leader));
        if seems_well && silence < RAFT_LEASE {
            // Choose the random delay only once the coordinator seems dead. All voters notice that
            // at about the same time, and delays that had run out earlier would let them all call
            // at once.
            due = None;
            sleep(STEP).await;
            continue;
        }
        if vote.committed && vote.leader_id.node_id != instance.voter {
            // Raft refuses to vote while its leader's lease lasts. A made-up notice that the leader
            // hands over to itself ends that lease at this node, and has no other effect.
            let leader = vote.leader_id.node_id.clone();
            let notice = TransferLeaderRequest::new(vote, leader, None);
            drop(quietly(instance.raft.handle_transfer_leader(notice)).await);
        }
        if Instant::now() >= due_at {
            // This begins with a pre-vote. So a node that returns, or was cut off, does not depose
            // a working coordinator.
            drop(quietly(instance.raft.trigger().elect(true)).await);
            (attempts, due) = (attempts.saturating_add(1), None);
        }
        sleep(STEP).await;
    }
}

/// Returns true if gossip does not suspect another node, and the link to it is up.
fn is_healthy(router: &Router, node: &NodeId) -> bool {
    let topology = router.topology();
    topology
        .view
        .member(node)
        .is_some_and(|member| member.state == MemberState::Alive)
        && topology.link(node).is_some_and(|link| link.is_connected())
}
