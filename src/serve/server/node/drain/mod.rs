//! Graceful shutdown: moves a node's sessions and partitions to other nodes before it stops.
//!
//! [`Drain`] implements the individual steps, and [`Node::drain`](super::Node::drain) runs them in
//! order. A *successor* is another member that can take over from this node. Without one there is
//! nothing to wait for, so the drain ends early.
//!
//! The steps are:
//!
//! 1. Stop accepting sessions, and leave the ring (`begin`).
//! 2. Redirect the sessions at a steady rate, and close those that do not move (`move_sessions`).
//! 3. Archive what only memory has, unless the node returns with its disk (`flush_archive`).
//! 4. Wait until no partition depends on this node (`wait_for_handoff`).
//! 5. Step down as a voter, send the remaining events, and stop.

mod schedule;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_chat::Consumer;
use ringpost_chat::features::archive_flush;
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_common::error::CloseCode;
use ringpost_engine::router::{ArchivePort, Router, Session};
use ringpost_map::advertised::DiskState;
use ringpost_net::runtime::tasks::wait_until;

use self::schedule::{Peer, Schedule, has_successor};
use super::send_away::send_away;

/// How long a drain waits before it first logs what it is waiting for.
const FIRST_LOG_DELAY: Duration = Duration::from_secs(2);
/// Interval between subsequent log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The reason in the Close frame of each session that the drain closes.
const STOPPING: &str = "the node is stopping";

/// The state of a drain in progress.
#[derive(Debug)]
pub(super) struct Drain {
    router: Arc<Router>,
    /// Whether the node is expected to return with its replicas. If so, it hands off only the
    /// partitions for which no other node has a complete replica.
    pub restarts: bool,
    /// Whether the node remains a member and a voter, even if its disk has failed. Membership ends
    /// only if the node is being removed or has no data directory.
    pub stays_member: bool,
    live_at_start: Vec<NodeId>,
    /// When another member was last able to take over. Initialized to the start of the drain.
    successor_seen_at: Mutex<Instant>,
}

impl Drain {
    /// Prepares the node to leave the ring. From this point it accepts no new sessions, and only
    /// the drain redirects existing ones.
    pub fn begin(router: Arc<Router>) -> Self {
        let topology = router.topology();
        let live_at_start = topology.links().map(|link| link.node().clone()).collect();
        router.start_draining();
        let stays_member =
            router.disk_state().is_some() && !*router.inspections.is_dismissed.borrow();
        let restarts = stays_member && router.disk_state() == Some(DiskState::Working);
        Self {
            router,
            restarts,
            stays_member,
            live_at_start,
            successor_seen_at: Mutex::new(Instant::now()),
        }
    }

    /// Redirects all sessions to other nodes, and closes those that do not move. The redirects are
    /// spread over time to avoid overloading the other nodes.
    ///
    /// Returns once all sessions have ended and other nodes hold all of the data, or at `deadline`.
    /// The node must already have left the ring.
    pub async fn move_sessions(&self, deadline: Instant) {
        let start = Instant::now();
        let remaining = deadline.saturating_duration_since(start);
        // Hold weak references, so that sessions that end in the meantime can be freed.
        let sessions: Vec<_> = self
            .sessions()
            .map(|session| Arc::downgrade(&session))
            .collect();
        let schedule = Schedule::new(
            sessions.len(),
            self.router.config.node.rebalance_rate,
            remaining,
        );
        let has_no_sessions = || self.router.stats().session_count() == 0;
        if !sessions.is_empty() && self.has_successor() {
            tracing::info!(node = %self.router.me(), sessions = sessions.len(),
                within = ?schedule.spread,
                "moving sessions to other nodes at --rebalance-rate, or faster if \
                 --drain-timeout requires it");
        }
        for (session, delay) in sessions.iter().zip(schedule.delays(sessions.len())) {
            // Stagger the reconnects, unless there is no other node left to protect.
            if self.has_successor() {
                wait_until(start + delay, has_no_sessions).await;
            }
            if let Some(session) = session.upgrade()
                && !self.router.move_session(&session)
            {
                send_away(&self.router, &session, STOPPING);
            }
        }
        // Give the clients time to move, then close the sessions that remain.
        self.wait_for_moves(start, schedule).await;
        for session in self.sessions() {
            session.finish_after_calls(self.close_code(&session), STOPPING);
        }
        let reason = || "clients are waiting for replies";
        self.wait(start + schedule.latest, reason, has_no_sessions)
            .await;
        for session in self.sessions() {
            session.outbox().finish(self.close_code(&session), STOPPING);
        }
        // Wait for those sessions to end, and then for other nodes to hold our data.
        let reason = || "sessions have not ended yet";
        self.wait(deadline, reason, has_no_sessions).await;
        let is_replicated = || self.may_stop() || self.router.under_replicated() == 0;
        self.wait(deadline, || self.handoff_blocker(), is_replicated)
            .await;
    }

    /// Returns the close code for a session that has not moved in time.
    fn close_code(&self, session: &Session) -> CloseCode {
        let redirects = &self.router.sessions.redirects;
        let has_own_url = redirects.can_redirect_to(&self.router.topology().view, self.router.me());
        if has_own_url && session.can_be_redirected() {
            CloseCode::Redirect
        } else {
            CloseCode::Restart
        }
    }

    /// Waits until all sessions have ended, or until `schedule` says to close the remaining ones.
    async fn wait_for_moves(&self, start: Instant, schedule: Schedule) {
        // If all other nodes are stopping as well, the clients have nowhere to move to.
        // Each session that ends restarts the loop, which pushes `close_at` back.
        while let before @ 1.. = self.router.stats().session_count()
            && self.has_successor()
        {
            let close_at = start + schedule.close_after(start.elapsed());
            let has_changed =
                || self.router.stats().session_count() < before || !self.has_successor();
            let reason = || "clients have not moved yet";
            self.wait(close_at, reason, has_changed).await;
            if Instant::now() >= close_at {
                return;
            }
        }
    }

    fn sessions(&self) -> impl Iterator<Item = Arc<Session>> {
        self.router
            .sessions_by_shard()
            .flatten()
            .map(|(session, _)| session)
    }

    /// Like [`wait_until`], but periodically logs `reason` during a long wait.
    async fn wait(
        &self,
        deadline: Instant,
        reason: impl Fn() -> &'static str,
        is_met: impl Fn() -> bool,
    ) {
        let mut log_delay = FIRST_LOG_DELAY;
        loop {
            wait_until(deadline.min(Instant::now() + log_delay), &is_met).await;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if is_met() || remaining.is_zero() {
                return;
            }
            tracing::info!(node = %self.router.me(), seconds_left = remaining.as_secs(),
                "drain is waiting: {}", reason());
            log_delay = LOG_INTERVAL;
        }
    }

    /// Returns whether anything that the archive lacks may be lost with this node.
    fn must_archive(&self) -> bool {
        self.router.config.node.archive.enabled && !self.restarts
    }

    fn flush_partitions(&self) {
        let port = ArchivePort(Arc::clone(&self.router));
        for partition in self.router.partitions() {
            port.write(partition, archive_flush::flush);
        }
    }

    /// Writes what the archive otherwise receives late, such as read positions, and waits until it
    /// has that and all earlier events. If no node would inherit them, it also stops accepting
    /// writes, and waits until `last_deadline` instead of `deadline`.
    pub async fn flush_archive(&self, deadline: Instant, last_deadline: Instant) {
        if !self.must_archive() {
            return;
        }
        let cluster = &self.router.cluster;
        let is_last = !self.cluster_continues();
        if is_last {
            cluster.start_rejecting_writes();
        }
        self.flush_partitions();
        // The feed of a busy node is never empty, so wait only for the events up to now. Their
        // times are rounded down to milliseconds.
        let flushed_at = Instant::now();
        let is_archived = || {
            let lag = self.router.feed_lag(Consumer::Archive);
            lag.is_none_or(|lag| lag + Duration::from_millis(1) < flushed_at.elapsed())
        };
        wait_until(deadline, is_archived).await;
        // Nothing can be archived without a quorum.
        let is_over = || !is_last || is_archived() || cluster.is_cut_off();
        let reason = || "the archive does not have everything yet";
        self.wait(last_deadline, reason, is_over).await;
    }

    /// If the whole cluster is stopping, waits until every node has announced that it is leaving,
    /// and then for `grace`. A node needs its followers and a quorum to archive its data, and the
    /// clients of the slowest node may write to any partition until the end.
    pub async fn wait_for_peers(&self, deadline: Instant, grace: Duration) {
        let any_peer = |is_match: fn(&Member) -> bool| {
            let view = Arc::clone(&self.router.topology().view);
            let mut peers = view.members.iter().filter(|member| member.id != view.me);
            peers.any(|peer| peer.state != MemberState::Down && is_match(peer))
        };
        if !self.must_archive() || self.cluster_continues() || !any_peer(|_| true) {
            return;
        }
        let flush_until_done = || {
            self.flush_partitions();
            !any_peer(|peer| peer.draining && !peer.leaving)
        };
        let reason = || "other stopping nodes still need this one to archive their data";
        self.wait(deadline, reason, flush_until_done).await;
        // A partition that was being handed off may still arrive.
        let keep_flushing = || {
            self.flush_partitions();
            false
        };
        wait_until(deadline.min(Instant::now() + grace), keep_flushing).await;
    }

    /// Returns whether another node can take over this node's clients and messages, or is likely to
    /// be able to soon.
    fn has_successor(&self) -> bool {
        let topology = self.router.topology();
        let others = topology
            .view
            .members
            .iter()
            .filter(|member| member.id != topology.view.me);
        let peer = |member: &Member| Peer {
            is_live: member.state != MemberState::Down,
            was_live: self.live_at_start.contains(&member.id),
            // A member with a failed disk cannot take over either, so treat it as draining.
            is_draining: member.draining || !member.metadata.is_fit,
        };
        let peers: Vec<Peer> = others.map(peer).collect();
        let mut successor_seen_at = locked(&self.successor_seen_at);
        if peers.iter().any(|peer| peer.can_take_over()) {
            *successor_seen_at = Instant::now();
        }
        has_successor(&peers, successor_seen_at.elapsed())
    }

    /// Returns whether the cluster keeps running without this node. If not, the whole cluster is
    /// shutting down, and each node expects the others to return.
    pub fn cluster_continues(&self) -> bool {
        let topology = self.router.topology();
        topology.view.members.iter().any(Member::can_own)
    }

    /// Returns whether the handoff is complete, or no node is left to hand off to.
    fn may_stop(&self) -> bool {
        // A handoff requires a quorum. Without one, the data stays on disk until the restart.
        let is_futile = self.restarts && self.router.cluster.is_cut_off();
        is_futile || !self.router.is_needed() || !self.has_successor()
    }

    fn handoff_blocker(&self) -> &'static str {
        if self.router.topology().view.ring.is_empty() {
            "no other node can take this node's messages, but one that is down may come back"
        } else {
            "other nodes have not taken over all partitions yet"
        }
    }

    /// Waits until no partition depends on this node. The node must already have announced that it
    /// is leaving.
    pub async fn wait_for_handoff(&self, deadline: Instant) {
        self.wait(deadline, || self.handoff_blocker(), || self.may_stop())
            .await;
    }

    /// Completes if the partition map assigns this node a partition again before `deadline`, and
    /// otherwise never completes. Such an assignment can result from an election or proposal that
    /// was in flight when the drain started.
    pub async fn needed_again(&self, deadline: Instant) {
        wait_until(deadline, || !self.may_stop()).await;
        if Instant::now() >= deadline {
            std::future::pending::<()>().await;
        }
    }

    /// Counts and logs the data that will be lost or unavailable if the node stops now.
    pub fn report_left_behind(&self) {
        let has_disk = self.router.config.node.data_dir.is_some();
        if has_disk && !self.may_stop() {
            tracing::warn!(node = %self.router.me(),
                "--drain-timeout expired before all partitions were handed off; some may be \
                 unavailable until this node returns");
        }
        let streams = self.router.stats().count_streams_with_data();
        // With a data directory nothing is lost, because the node reloads the streams on restart.
        if streams > 0 && !has_disk {
            self.router.counters().left_behind.inc_by(streams as u64);
            tracing::warn!(node = %self.router.me(), streams,
                "stopped before all inboxes and rooms were handed off; messages and members \
                 that only this node had are lost, except for archived conversations");
        }
    }
}

#[cfg(test)]
mod tests;
