//! Decides when a voter calls an election. Raft's own timer knows only silence, and on a busy machine a coordinator that
//! works is often silent. This one also asks gossip, the link and the last renewal of the lease, and waits longer after each
//! election that has failed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, sleep};

use super::context::Context;
use super::raft_types::quietly;
use super::replica::{LOYALTY, RAFT_LEASE, Replica};
use crate::id::NodeId;
use crate::ring::view::MemberState;
use crate::router::Router;

/// Time between two looks while there is no coordinator.
const STEP: Duration = Duration::from_millis(50);

/// Voters that miss their coordinator call the election at random times within this span, so that one is first.
const SPREAD: Duration = Duration::from_millis(400);
/// An election gets one to two times this. That doubles after each one that fails, at most [`DOUBLINGS_MAX`] times.
const ELECTION: Duration = Duration::from_millis(400);
const DOUBLINGS_MAX: u32 = 2;

/// Never returns.
pub(super) async fn run(replica: &Replica, context: &Context) {
    let (mut attempts, mut due, mut last_vote) = (0_u32, None, None);
    let mut was_leader = false;
    loop {
        let (is_leader, vote, leader) = replica.metrics(|metrics| {
            let leader = metrics.current_leader.as_ref();
            (
                metrics.state == ServerState::Leader,
                metrics.vote.clone(),
                leader.map(|leader| leader.node.clone()),
            )
        });
        // A leader needs Raft's timer to recover from a hand-over that has failed. Each call wakes Raft.
        if std::mem::replace(&mut was_leader, is_leader) != is_leader {
            replica.raft.runtime_config().elect(is_leader);
        }
        let silence = replica.silence();
        if is_leader || silence < LOYALTY {
            (attempts, due) = (0, None);
            sleep(LOYALTY / 4).await;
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
        // A node that was deposed, or started again, is healthy. But it refuses the renewal.
        let seems_well = context.has_found_coordinator.load(Ordering::Relaxed)
            && leader.is_some_and(|leader| is_healthy(&context.router, &leader));
        if seems_well && silence < RAFT_LEASE {
            // The voters notice a failure at about the same time, so the spread begins then.
            due = None;
            sleep(STEP).await;
            continue;
        }
        if vote.committed && vote.leader_id.node_id != replica.voter {
            // The notice of a hand-over to another node ends Raft's loyalty, and does nothing else.
            let leader = vote.leader_id.node_id.clone();
            let notice = TransferLeaderRequest::new(vote, leader, None);
            drop(quietly(replica.raft.handle_transfer_leader(notice)).await);
        }
        if Instant::now() >= due_at {
            // A first round asks whether the others would vote. So a node that returns, or was cut off, deposes nobody.
            drop(quietly(replica.raft.trigger().elect(true)).await);
            (attempts, due) = (attempts.saturating_add(1), None);
        }
        sleep(STEP).await;
    }
}

/// Returns true if gossip does not suspect another node, and the link to it is up.
fn is_healthy(router: &Router, node: &NodeId) -> bool {
    let topology = router.topology();
    (topology.view.member(node)).is_some_and(|member| member.state == MemberState::Alive)
        && topology.link(node).is_some_and(|link| link.is_connected())
}
