//! Drains a node: moves its sessions and its copies to the other nodes before it stops.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::drain_schedule::{Peer, Schedule, has_successor};
use super::rebalance::can_be_told;
use super::state::Router;
use crate::error::CloseCode;
use crate::id::NodeId;
use crate::ring::view::{Member, MemberState};
use crate::runtime::tasks::wait_until;
use crate::util::lock::locked;

/// Time after which the log says what a drain waits for, and the time between further lines.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
const EXPLAIN_EVERY: Duration = Duration::from_secs(10);

/// What a draining node remembers of the other members.
#[derive(Debug)]
pub(super) struct Drain {
    live_at_start: Vec<NodeId>,
    /// Last time at which one of them could take over, or the start of the drain.
    had_successor: Mutex<Instant>,
}

impl Router {
    /// Prepares for leaving the ring. From now on only [`Self::drain`] tells sessions to move.
    pub fn start_draining(&self) {
        self.drain.get_or_init(|| {
            let topology = self.topology.load();
            let live = topology.links().map(|link| link.node().clone());
            Drain {
                live_at_start: live.collect(),
                had_successor: Mutex::new(self.clock.now()),
            }
        });
        self.draining.store(true, Ordering::Relaxed);
        self.guests.clear();
    }

    /// Moves all sessions to other nodes, spread over time to protect these nodes, and closes the sessions that stay.
    /// Returns when all sessions have ended and others have everything, or at `deadline`. The node has left the ring.
    pub async fn drain(&self, deadline: Instant) {
        let start = Instant::now();
        let left = deadline.saturating_duration_since(start);
        // Weak references allow sessions that end meanwhile to be freed.
        let sessions: Vec<_> = self.sessions().iter().map(Arc::downgrade).collect();
        let schedule = Schedule::new(sessions.len(), self.config.node.rebalance_rate, left);
        let has_no_sessions = || self.counts().0 == 0;
        if !sessions.is_empty() && self.has_successor() {
            tracing::info!(node = %self.me, sessions = sessions.len(), within = ?schedule.spread,
                "the drain moves the sessions to other nodes, at --rebalance-rate");
        }
        for (session, moment) in sessions.iter().zip(schedule.moments(sessions.len())) {
            // Each client reconnects at its own moment. If no node remains, waiting has no use.
            if self.has_successor() {
                wait_until(start + moment, has_no_sessions).await;
            }
            if let Some(session) = session.upgrade()
                && !self.tell_to_move(&session)
            {
                (session.outbox()).finish(CloseCode::Restart, "the node stops");
            }
        }
        // The clients have nowhere to go if all other nodes stop, too.
        let is_over = || has_no_sessions() || !self.has_successor();
        let reason = || "clients have not moved yet";
        self.wait_in_drain(start + schedule.close_after, reason, is_over)
            .await;
        for session in self.sessions() {
            let code = if can_be_told(&session) {
                CloseCode::Redirect
            } else {
                CloseCode::Restart
            };
            session.outbox().finish(code, "the node stops");
        }
        let reason = || "sessions have not ended yet";
        self.wait_in_drain(deadline, reason, has_no_sessions).await;
        let is_replicated = || self.may_stop() || self.under_replicated() == 0;
        self.wait_in_drain(deadline, || self.why_needed(), is_replicated)
            .await;
    }

    /// Like [`wait_until`], and logs the reason if the wait is long.
    async fn wait_in_drain(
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
            tracing::info!(node = %self.me, seconds_left = left.as_secs(), "the drain waits: {}", reason());
            pause = EXPLAIN_EVERY;
        }
    }

    /// Returns whether another node can take this one's clients and messages, now or probably soon.
    fn has_successor(&self) -> bool {
        let Some(drain) = self.drain.get() else {
            return self.others_stay();
        };
        let topology = self.topology.load();
        let others = topology.view.members.iter().filter(|it| it.id != self.me);
        let peer = |member: &Member| Peer {
            is_live: member.state != MemberState::Down,
            was_live: drain.live_at_start.contains(&member.id),
            is_draining: member.draining,
        };
        let peers: Vec<Peer> = others.map(peer).collect();
        let mut had_successor = locked(&drain.had_successor);
        if peers.iter().any(|peer| peer.can_take_over()) {
            *had_successor = self.clock.now();
        }
        has_successor(&peers, self.clock.since(*had_successor))
    }

    /// Returns whether a drain has handed over everything, or nobody is left to take it.
    fn may_stop(&self) -> bool {
        !self.is_needed() || !self.has_successor()
    }

    fn why_needed(&self) -> &'static str {
        if self.topology.load().view.ring.is_empty() {
            "no other node can take this node's messages, but one that is down may come back"
        } else {
            "other nodes have not taken over all partitions yet"
        }
    }

    /// Returns whether another node stays. Nodes that are down count, because clients may still reach them.
    fn others_stay(&self) -> bool {
        let topology = self.topology.load();
        let mut members = topology.view.members.iter();
        members.any(|member| member.id != self.me && !member.draining)
    }

    /// Returns whether a partition would be without its owner, or messages would be lost, if this node stopped now.
    pub fn is_needed(&self) -> bool {
        if self.topology.load().view.ring.is_empty() {
            // A node that is down may come back in time to take the messages.
            return self.others_stay() && self.stream_counts().0 > 0;
        }
        let mut shards = self.shards.iter();
        shards.any(|shard| locked(shard).streams.has_any())
    }

    /// Waits until other nodes have taken all copies of this node, which must have announced that it leaves.
    pub async fn give_copies_away(&self, deadline: Instant) {
        self.wait_in_drain(deadline, || self.why_needed(), || self.may_stop())
            .await;
        let left = self.stream_counts().0;
        // With a data directory, the next process of this node has them again.
        if left > 0 && self.journal.is_none() {
            self.counters.left_behind.add_many(left as u64);
            tracing::warn!(node = %self.me,
                "stopped before {left} inboxes and rooms were handed over; messages that only this node had are lost");
        }
    }
}
