//! The periodic tick, and the redirection of sessions to the right node, at a limited rate.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::drain_schedule::{Peer, Schedule, has_successor};
use super::messages::Sender;
use super::readers::owner_of;
use super::{Router, Session};
use crate::error::CloseCode;
use crate::id::{NodeId, StreamKey};
use crate::limits::rate::Rate;
use crate::link::{Answer, Outcome};
use crate::protocol::{Reason, Reply};
use crate::ring::view::{Member, MemberState};
use crate::util::lock::locked;

/// Interval between calls of [`Router::tick`].
pub const TICK: Duration = Duration::from_millis(50);
/// Number of ticks between two counts of under-replicated streams.
const REPORT_TICKS: u32 = 4;
/// Clients that are told to move do so at random moments within this time, in milliseconds.
const MOVE_SPREAD_MS: u64 = 1000;
/// Minimum time that a guest stays where it is. Until then some nodes may not know the user's current owner yet.
const GUEST_TIME: Duration = Duration::from_secs(2);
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
    /// Applies timeouts, retries what has failed, and tells the next few sessions to move.
    pub fn tick(&self) {
        let now = self.clock.now();
        for link in self.topology.load_full().links() {
            let expired = link.with_window(|link| link.expire(now));
            for (origin, outcome) in expired {
                self.settle(Some(origin), outcome, Some(link.node()));
            }
        }
        self.update_shards(self.has_just_met());
        self.tick_catch_ups();
        self.route_early();
        self.evict_history();
        // The count takes longer than the rest while many partitions move.
        let ticks = self.ticks.fetch_add(1, Ordering::Relaxed);
        if ticks.is_multiple_of(REPORT_TICKS) {
            self.report_waiting();
        }
        self.move_some(now);
    }

    /// Does the work of all shards that is due. `news` is true if there is a new view.
    pub(super) fn update_shards(&self, news: bool) {
        self.with_each_shard(|shard, ctx, topology| {
            if news {
                let is_live = |node: &NodeId| topology.link(node).is_some();
                // These rooms may have waited for subscribers that are gone now.
                (shard.hungry).extend(shard.directory.retain_nodes(is_live));
            }
            let has_moved = shard.streams.take_moved() || news;
            if has_moved {
                // Register the readers whose streams have another owner now.
                let is_outdated =
                    |key: &StreamKey, it: Option<&NodeId>| it != Some(owner_of(ctx, key));
                for (key, id) in shard.directory.readers_of(is_outdated) {
                    self.register(shard, ctx, &key, id);
                }
                shard.streams.readers_registered();
            }
            match (self.may_take_over(), news) {
                (true, true) => shard.streams.on_view(ctx),
                (true, false) => shard.streams.tick(ctx),
                (false, _) => {}
            }
            self.serve_opened(shard, ctx);
            shard.awaited.retain(|_, until| ctx.now < *until);
            for key in std::mem::take(&mut shard.hungry) {
                self.feed(shard, ctx, &key);
            }
            // A backend may not repeat its message, so the message is always sent.
            let is_gone = |it: &Sender| matches!(it, Sender::Session(it) if it.is_gone());
            for (item, outcome) in shard.send_queues.tick(ctx.now, news, is_gone) {
                self.tell_sender(vec![item], outcome, &Answer::None, &self.timings.local);
            }
            if has_moved {
                self.rooms_on_view(shard, ctx, topology);
            }
            self.tick_rooms(shard, ctx);
            self.tick_watches(shard, ctx);
            shard.user_budgets.expire(ctx.now);
        });
    }

    /// Remembers a guest. If the session still is a guest after [`GUEST_TIME`], it is told to move.
    pub(super) fn guest_came(&self, session: &Arc<Session>) {
        if session.may_move && !self.is_draining() {
            let guest = (self.clock.now() + GUEST_TIME, Arc::downgrade(session));
            locked(&self.guests).push_back(guest);
        }
    }

    fn move_some(&self, now: Instant) {
        let topology = self.topology.load();
        let rate = self.config.node.rebalance_rate;
        let rate = Rate::new(rate, rate);
        loop {
            let mut guests = locked(&self.guests);
            if guests.front().is_none_or(|(due, _)| now < *due) {
                return;
            }
            let next = guests.pop_front();
            drop(guests);
            let Some(session) = next.and_then(|(_, session)| session.upgrade()) else {
                continue;
            };
            let owner = topology.destination(session.user().as_str());
            let Some(owner) = owner.filter(|owner| self.redirects_to(&owner.id)) else {
                // The session is at home again, or stays a guest.
                continue;
            };
            if !topology.is_reachable(&owner.id) {
                self.guest_came(&session);
            } else if rate.take(&mut locked(&self.moves), self.since_start()) {
                self.tell_to_move(&session);
            } else {
                let guest = (now, Arc::downgrade(&session));
                return locked(&self.guests).push_front(guest);
            }
        }
    }

    /// Tells a client to move to its proper node, or returns `false` if it has to stay. The user's owner is told first:
    /// the client may arrive there before its old session ends, and must not count twice.
    fn tell_to_move(&self, session: &Session) -> bool {
        let (inbox, id) = (&session.inbox, session.id());
        self.with_shard(inbox, |shard, ctx, topology| {
            let leads_there = topology.destination(inbox.as_str()).is_some_and(|owner| {
                self.redirects_to(&owner.id) && topology.is_reachable(&owner.id)
            });
            let reader = shard.directory.reader_mut(inbox, id);
            let Some(reader) = reader.filter(|_| leads_there && can_be_told(session)) else {
                return false;
            };
            reader.leaving = Some(false);
            self.register(shard, ctx, inbox, id);
            let reader = shard.directory.reader_mut(inbox, id);
            reader.is_some_and(|reader| !reader.registered || reader.leaving == Some(true))
        })
    }

    /// Redirects a session that must move, as its user's owner already knows. Returns whether the session was told.
    pub(super) fn redirect(&self, session: &Session) -> bool {
        let (mut reason, mut after_ms) = (Reason::Drain, 0);
        if !self.is_draining() {
            (reason, after_ms) = (Reason::Moved, rand::random_range(0..=MOVE_SPREAD_MS));
        }
        let (principal, onward) = (session.principal(), &*session.onward);
        let topology = self.topology.load();
        let owner = topology.destination(session.user().as_str());
        let url = owner.and_then(|owner| self.onward_url(&principal, owner, onward, after_ms));
        url.is_some_and(|url| {
            self.counters.moves.add();
            session.tell(&Reply::Redirect {
                url: &url,
                reason,
                after_ms: Some(after_ms),
            })
        })
    }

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
        locked(&self.guests).clear();
    }

    /// Returns whether the node is shutting down and accepts no new sessions.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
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
                wait_for(start + moment, has_no_sessions).await;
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

    /// Like [`wait_for`], and logs the reason if the wait is long.
    async fn wait_in_drain(
        &self,
        deadline: Instant,
        reason: impl Fn() -> &'static str,
        is_met: impl Fn() -> bool,
    ) {
        let mut pause = EXPLAIN_AFTER;
        loop {
            wait_for(deadline.min(Instant::now() + pause), &is_met).await;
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
        has_successor(&peers, self.since(*had_successor))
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

    fn sessions(&self) -> Vec<Arc<Session>> {
        let mut all = Vec::new();
        for shard in &self.shards {
            all.extend(locked(shard).directory.sessions().cloned());
        }
        all
    }

    /// Gives every pending request an outcome, so that its origin is told before the node stops.
    pub fn abandon(&self) {
        self.abandon_early();
        for link in self.topology.load().links() {
            self.link_disconnected(link);
            // Do not inline this into the `for` loop, which would hold the lock.
            let unsent = link.lock().take_unsent();
            for (_, origin) in unsent {
                self.settle(origin, Outcome::Unreachable, Some(link.node()));
            }
        }
    }
}

/// Returns whether a session can be told to move. Raw sessions, those with `redirect=never`, and those with too many
/// claims for a ticket cannot.
fn can_be_told(session: &Session) -> bool {
    session.may_move && !session.is_raw() && session.principal().fits_into_ticket()
}

pub(super) async fn wait_for(deadline: Instant, is_met: impl Fn() -> bool) {
    while !is_met() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{doubtful, session, view};
    use super::*;
    use crate::id::{NodeId, UserId};

    /// Returns a node off the ring, with a hundred sessions that belong to another node.
    fn draining() -> (Router, Vec<Arc<Session>>) {
        let (router, _) = doubtful();
        let known = view(&["n1", "n2"]);
        let mut members = known.members.clone();
        members[0].draining = true;
        let leaving = known.with_members(members);
        router.start_draining();
        router.publish(Arc::new(leaving));
        let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
        let sessions = users.map(|user| session(&router, &user)).collect();
        (router, sessions)
    }

    fn is_leaving(router: &Router, session: &Session) -> bool {
        let mut shard = router.shard(&session.inbox);
        let reader = shard.directory.reader_mut(&session.inbox, session.id());
        reader.is_some_and(|reader| reader.leaving.is_some())
    }

    async fn until(condition: impl Fn() -> bool) {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn sessions_with_an_unreachable_owner_are_closed_gradually_in_a_drain() {
        let (router, sessions) = draining();
        let topology = router.topology();
        let n2 = topology.link(&NodeId::new("n2").unwrap()).unwrap();
        n2.set_reachable(false);
        let closed = || {
            let closed = sessions.iter().filter(|it| it.outbox().is_closing());
            closed.count()
        };
        let told = || sessions.iter().filter(|it| is_leaving(&router, it)).count();
        // The sessions are closed within a second.
        let drain = router.drain(Instant::now() + Duration::from_secs(20));
        let back = async {
            until(|| closed() >= 10).await;
            n2.set_reachable(true);
            let before = closed();
            until(|| closed() + told() == sessions.len()).await;
            (before, closed())
        };
        tokio::select! {
            biased;
            (before, after) = back => {
                assert!(before < 50, "{before} sessions closed at once");
                assert_eq!(after, before, "sessions closed that could move");
            }
            () = drain => panic!("{} sessions closed, {} told to move", closed(), told()),
        }
        let mut codes = sessions.iter().filter_map(|it| it.outbox().close_code());
        assert!(codes.all(|code| code == CloseCode::Restart.number()));
    }

    #[test]
    fn a_guest_stays_if_its_owner_shares_a_url_with_another_node() {
        for (shared, stays) in [(true, true), (false, false)] {
            let (router, clock) = doubtful();
            let known = view(&["n1", "n2", "n3"]);
            let mut members = known.members.clone();
            if shared {
                members[1].url = "ws://N3:2/".into();
            }
            router.publish(Arc::new(known.with_members(members)));
            let n2 = NodeId::new("n2").unwrap();
            let topology = router.topology().clone();
            topology.link(&n2).unwrap().lock().connected();
            let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
            let of_n2 = |user: &UserId| {
                let owner = topology.owner_elsewhere(user.as_str());
                owner.is_some_and(|owner| owner.id == n2)
            };
            let guest = session(&router, &users.into_iter().find(of_n2).unwrap());
            *locked(&clock.1) += GUEST_TIME;
            router.tick();
            assert_eq!(!is_leaving(&router, &guest), stays, "shared: {shared}");
            assert!(locked(&router.guests).is_empty());
        }
    }

    #[tokio::test]
    async fn sessions_that_have_no_other_node_are_closed_at_once_in_a_drain() {
        let (router, sessions) = draining();
        let known = Arc::clone(&router.topology().view);
        let mut members = known.members.clone();
        members[1].draining = true;
        router.publish(Arc::new(known.with_members(members)));
        let drain = router.drain(Instant::now() + Duration::from_secs(20));
        tokio::select! {
            biased;
            () = drain => panic!("the sessions are still open"),
            () = std::future::ready(()) => {}
        }
        assert!(sessions.iter().all(|it| it.outbox().is_closing()));
    }
}
