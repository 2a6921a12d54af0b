//! Drains a node: moves its sessions and its partitions to the other nodes before it stops.

mod schedule;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost_base::error::CloseCode;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::{DiskState, Member, MemberState};

use self::schedule::{Peer, Schedule, has_successor};
use crate::router::{Router, Session};
use crate::runtime::tasks::wait_until;

/// Time after which the log says what a drain waits for, and the time between further lines.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
const EXPLAIN_EVERY: Duration = Duration::from_secs(10);

/// A drain in progress, with what it remembers of the other members.
#[derive(Debug)]
pub(super) struct Drain {
    router: Arc<Router>,
    /// The node is expected to come back with its copies. So it hands over only the
    /// partitions of which no other node has a complete copy.
    pub restarts: bool,
    /// The node stays a member and a voter, even if its disk has failed. Only a removal or the lack
    /// of a data directory ends a membership.
    pub stays_member: bool,
    live_at_start: Vec<NodeId>,
    /// The last time at which another member was able to take over. Initially the start of the drain.
    had_successor: Mutex<Instant>,
}

impl Drain {
    /// Prepares a node for leaving the ring. From now on it accepts no sessions, and only the drain tells them to move.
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
            had_successor: Mutex::new(Instant::now()),
        }
    }

    /// Moves all sessions to other nodes, spread over time to protect these nodes, and closes the sessions that do not move.
    /// Returns when all sessions have ended and other nodes have all data, or at `deadline`. The node must have left the ring.
    pub async fn move_sessions(&self, deadline: Instant) {
        let start = Instant::now();
        let left = deadline.saturating_duration_since(start);
        // Weak references allow sessions that end meanwhile to be freed.
        let sessions: Vec<_> = self
            .sessions()
            .map(|session| Arc::downgrade(&session))
            .collect();
        let schedule = Schedule::new(sessions.len(), self.router.config.node.rebalance_rate, left);
        let has_no_sessions = || self.router.stats().session_count() == 0;
        if !sessions.is_empty() && self.has_successor() {
            tracing::info!(node = %self.router.me(), sessions = sessions.len(), within = ?schedule.spread,
                "the drain moves the sessions to other nodes, at --rebalance-rate or as fast as --drain-timeout needs");
        }
        for (session, moment) in sessions.iter().zip(schedule.moments(sessions.len())) {
            // Each client reconnects at its own moment. If no other node remains, there is no reason to spread them.
            if self.has_successor() {
                wait_until(start + moment, has_no_sessions).await;
            }
            if let Some(session) = session.upgrade()
                && !self.router.move_session(&session)
            {
                session
                    .outbox()
                    .finish(CloseCode::Restart, "the node stops");
            }
        }
        self.wait_for_moves(start, schedule).await;
        for session in self.sessions() {
            let code = if session.can_be_redirected() {
                CloseCode::Redirect
            } else {
                CloseCode::Restart
            };
            session.outbox().finish(code, "the node stops");
        }
        let reason = || "sessions have not ended yet";
        self.wait(deadline, reason, has_no_sessions).await;
        let is_replicated = || self.may_stop() || self.router.under_replicated() == 0;
        self.wait(deadline, || self.why_needed(), is_replicated)
            .await;
    }

    /// Waits until all sessions have ended, or until the schedule that began at `start` closes those that are left.
    async fn wait_for_moves(&self, start: Instant, schedule: Schedule) {
        // The clients have nowhere to go if all other nodes stop, too.
        while let before @ 1.. = self.router.stats().session_count()
            && self.has_successor()
        {
            let close_at = start + schedule.close_after(start.elapsed());
            let has_news = || self.router.stats().session_count() < before || !self.has_successor();
            let reason = || "clients have not moved yet";
            self.wait(close_at, reason, has_news).await;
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

    /// Like [`wait_until`], and logs the reason if the wait is long.
    async fn wait(
        &self,
        deadline: Instant,
        reason: impl Fn() -> &'static str,
        is_met: impl Fn() -> bool,
    ) {
        let mut pause = EXPLAIN_AFTER;
        loop {
            wait_until(deadline.min(Instant::now() + pause), &is_met).await;
            let left = deadline.saturating_duration_since(Instant::now());
            if is_met() || left.is_zero() {
                return;
            }
            tracing::info!(node = %self.router.me(), seconds_left = left.as_secs(), "the drain waits: {}", reason());
            pause = EXPLAIN_EVERY;
        }
    }

    /// Returns whether another node can take this one's clients and messages, now or probably soon.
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
            // A member whose disk has failed cannot take over, just like one that drains.
            is_draining: member.draining || member.rejects_copies(),
        };
        let peers: Vec<Peer> = others.map(peer).collect();
        let mut had_successor = locked(&self.had_successor);
        if peers.iter().any(|peer| peer.can_take_over()) {
            *had_successor = Instant::now();
        }
        has_successor(&peers, had_successor.elapsed())
    }

    /// Returns whether the cluster goes on without this node. If not, all nodes are
    /// stopping, and each expects the others to come back.
    pub fn cluster_goes_on(&self) -> bool {
        let topology = self.router.topology();
        topology.view.members.iter().any(Member::takes_copies)
    }

    /// Returns whether a drain has handed over everything, or nobody is left to take it.
    fn may_stop(&self) -> bool {
        // Without a quorum nothing can be handed over, and the disk keeps it all.
        let is_futile = self.restarts && self.router.cluster.is_cut_off();
        is_futile || !self.router.is_needed() || !self.has_successor()
    }

    fn why_needed(&self) -> &'static str {
        if self.router.topology().view.ring.is_empty() {
            "no other node can take this node's messages, but one that is down may come back"
        } else {
            "other nodes have not taken over all partitions yet"
        }
    }

    /// Waits until the partitions go on without this node, which must have announced that it leaves.
    pub async fn wait_until_handed_over(&self, deadline: Instant) {
        self.wait(deadline, || self.why_needed(), || self.may_stop())
            .await;
    }

    /// Returns if the map gives this node a partition again before `deadline`; otherwise it never
    /// returns. That can happen if an election or a proposal was under way when the drain began.
    pub async fn needed_again(&self, deadline: Instant) {
        wait_until(deadline, || !self.may_stop()).await;
        if Instant::now() >= deadline {
            std::future::pending::<()>().await;
        }
    }

    /// Counts and logs what is lost or unavailable when this node stops now.
    pub fn report_left_behind(&self) {
        let has_disk = self.router.config.node.data_dir.is_some();
        if has_disk && !self.may_stop() {
            tracing::warn!(node = %self.router.me(),
                "--drain-timeout is over before other nodes have taken over all partitions; some may wait until this node is back");
        }
        let left = self.router.stats().count_streams_with_data();
        // With a data directory nothing is lost: the next process of this node reads them from the disk.
        if left > 0 && !has_disk {
            self.router.counters().left_behind.inc_by(left as u64);
            tracing::warn!(node = %self.router.me(),
                "stopped before {left} inboxes and rooms were handed over; messages and members that only this node had are lost");
        }
    }
}

#[cfg(test)]
mod tests;
