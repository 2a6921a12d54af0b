//! Decides when a voter starts a coordinator election.
//!
//! This task replaces openraft's election timer. That timer only measures silence, and on a heavily
//! loaded machine even a healthy coordinator is often silent. This task also considers gossip, the
//! link to the coordinator and the last lease renewal, and backs off after each failed election.
//!
//! On each iteration, a node that is not the leader goes through these steps:
//!
//! 1. If the coordinator contacted us within `LEADER_STICKINESS`, do nothing.
//! 2. If it is silent but otherwise looks healthy, keep waiting, up to `RAFT_LEASE`.
//! 3. Otherwise, end Raft's leader lease on this node, so that we can vote for another candidate.
//! 4. After a random delay, start an election ourselves.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::TransferLeaderRequest;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::MemberState;
use ringpost_engine::router::Router;
use tokio::time::{Instant, sleep};

use super::context::Context;
use super::instance::{LEADER_STICKINESS, RAFT_LEASE, RaftInstance};
use super::raft_types::quietly;

/// The polling interval while the coordinator is silent.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the coordinator checks whether it has been deposed.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Voters that lose their coordinator wait a random delay of up to this long before starting an
/// election, to avoid a split vote.
const CAMPAIGN_JITTER: Duration = Duration::from_millis(400);
/// An election times out after one to two times this duration. The timeout doubles after each
/// failed election, up to [`DOUBLINGS_MAX`] times.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(400);
const DOUBLINGS_MAX: u32 = 2;

/// Runs the election timer until the task is cancelled.
pub(super) async fn run(instance: &RaftInstance, context: &Context) {
    let slowdown = &context.router.cluster.slowdown;
    let mut attempts = 0_u32;
    let mut due = None;
    let mut last_vote = None;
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
        // Raft's own timer is enabled only on the leader, which needs it to recover from a failed
        // leadership transfer. Setting it wakes Raft, so do that only on a change.
        if std::mem::replace(&mut was_leader, is_leader) != is_leader {
            instance.raft.runtime_config().elect(is_leader);
        }
        let silence = instance.silence();
        let stickiness = slowdown.stretch(LEADER_STICKINESS);
        if is_leader || silence < stickiness {
            attempts = 0;
            due = None;
            if is_leader {
                context
                    .router
                    .clock()
                    .sleep_aligned(LEADER_POLL_INTERVAL)
                    .await;
            } else {
                // A follower has nothing to do until the stickiness has run out.
                sleep(stickiness.saturating_sub(silence).min(LEADER_STICKINESS)).await;
            }
            continue;
        }
        // The coordinator is silent, so schedule an election. If one has already been attempted,
        // allow it a full election timeout. Otherwise a short random delay is enough.
        let is_contested = !vote.committed || attempts > 0;
        if last_vote.replace(vote.clone()) != Some(vote.clone()) {
            // The vote changed, so an election is in progress. Restart the timer.
            due = None;
        }
        let due_at = *due.get_or_insert_with(|| {
            let doublings = attempts.saturating_sub(1).min(DOUBLINGS_MAX);
            let delay = if is_contested {
                (ELECTION_TIMEOUT * (1 << doublings)).mul_f64(rand::random_range(1.0..2.0))
            } else {
                CAMPAIGN_JITTER.mul_f64(rand::random())
            };
            Instant::now() + slowdown.stretch(delay)
        });
        // Gossip and the link are not enough: a coordinator that was deposed or restarted looks
        // healthy to both. However, it rejects lease renewals.
        let seems_healthy = context.has_found_coordinator.load(Ordering::Relaxed)
            && leader.is_some_and(|leader| is_healthy(&context.router, &leader));
        if seems_healthy && silence < RAFT_LEASE {
            // Pick the random delay only once the coordinator appears dead. All voters notice that
            // at about the same time, so delays that had already expired would make them all
            // campaign together.
            due = None;
            sleep(slowdown.stretch(POLL_INTERVAL)).await;
            continue;
        }
        if vote.committed && vote.leader_id.node_id != instance.voter {
            // Raft will not grant a vote until the leader's lease expires. A synthetic request to
            // transfer leadership from the leader to itself ends that lease on this node, and has
            // no other effect.
            let leader = vote.leader_id.node_id.clone();
            let notice = TransferLeaderRequest::new(vote, leader, None);
            drop(quietly(instance.raft.handle_transfer_leader(notice)).await);
        }
        if Instant::now() >= due_at {
            // This starts with a pre-vote, so a node that restarted or was cut off cannot depose a
            // healthy coordinator.
            drop(quietly(instance.raft.trigger().elect(true)).await);
            (attempts, due) = (attempts.saturating_add(1), None);
        }
        sleep(slowdown.stretch(POLL_INTERVAL)).await;
    }
}

/// Returns true if gossip reports `node` as alive and the link to it is up.
fn is_healthy(router: &Router, node: &NodeId) -> bool {
    let topology = router.topology();
    topology
        .view
        .member(node)
        .is_some_and(|member| member.state == MemberState::Alive)
        && topology.link(node).is_some_and(|link| link.is_connected())
}
