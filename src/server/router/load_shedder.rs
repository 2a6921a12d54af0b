//! The place where a node refuses new messages that it could not finish in time. [`ringpost_messaging::limits::overload`] has the rule.
//!
//! A stored message counts in its owner's backlog while it is in flight to that owner. So the
//! backlog grows whether the link, the owner or a replica is the bottleneck, and senders to other
//! owners are unaffected. A transient message may have no receipt, and waits only for the network
//! threads. It counts in their backlog, which a probe empties in each of their rounds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::{NodeId, StreamKey};
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_messaging::limits::overload::{
    self, MessageBacklog, RecentWork, Tolerance, TypicalSender,
};
use ringpost_messaging::limits::work;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{Qos, SendRequest};
use tokio::sync::Notify;

use super::session::Session;
use super::topology::Topology;
use crate::runtime::clock::NodeClock;
use crate::runtime::log_throttle::LogThrottle;

/// So many messages may always wait, for all owners together. A node with a quarter of a processor finishes them in 0.2 s.
const WAITING_MIN: usize = 192;
/// The least part of that for one owner in a large cluster.
const WAITING_FOR_OWNER_MIN: usize = 16;

/// The backlogs of a node, other than those of its links, and what it knows about its senders.
#[derive(Debug)]
pub struct LoadShedder {
    clock: NodeClock,
    counters: Arc<Counters>,
    /// `--overload-delay`; zero if nothing is refused.
    target: Duration,
    /// The stored messages for the partitions of this node.
    own: Arc<MessageBacklog>,
    /// The transient messages since the last probe.
    threads: MessageBacklog,
    probe: Notify,
    /// Some backlog has a limit. Saves all other work for a message while there is no overload.
    is_limited: AtomicBool,
    typical: Mutex<TypicalSender>,
    /// All backends count as one sender.
    backends: Mutex<RecentWork>,
    warnings: Mutex<LogThrottle>,
}

impl LoadShedder {
    pub(super) fn new(target: Duration, clock: NodeClock, counters: Arc<Counters>) -> Self {
        Self {
            clock,
            counters,
            target,
            own: Arc::default(),
            threads: MessageBacklog::default(),
            probe: Notify::new(),
            is_limited: AtomicBool::new(false),
            typical: Mutex::default(),
            backends: Mutex::default(),
            warnings: Mutex::default(),
        }
    }

    /// Returns whether a session's message has to be refused. The caller asks before it does any work for the message.
    pub fn rejects(&self, topology: &Topology, session: &Session, send: &SendRequest<'_>) -> bool {
        self.is_limited() && {
            let recent_work = session.budget().recent_work(self.clock.since_start());
            !self.admits(topology, recent_work, [(send.to.key(), send.qos)])
        }
    }

    /// Counts and refuses a session's message.
    pub fn shed(&self, session: &Session, send: &SendRequest<'_>) {
        self.counters.requests_shed.inc();
        session.fail_send(send, overload::rejection());
    }

    /// Returns whether there is room for the messages of a backend's call, each with its stream. A call is refused as a whole, so
    /// that its messages stay in order when it is repeated, and so that a long list does not fill a backlog against itself.
    pub(crate) fn admits_call<'a>(
        &self,
        topology: &Topology,
        messages: impl Iterator<Item = (Option<&'a StreamKey>, &'a SendRequest<'a>)> + Clone,
    ) -> bool {
        let costs = messages
            .clone()
            .map(|(_, send)| work::of_message(send.body.len()));
        let cost = costs.fold(0, u32::saturating_add);
        let recent_work = locked(&self.backends).add(cost, self.clock.since_start());
        let messages = messages.map(|(to, send)| (to, send.qos));
        !self.is_limited() || self.admits(topology, recent_work, messages)
    }

    /// Returns the backlog of the stored messages that are in flight to an owner.
    pub(crate) fn backlog_of<'a>(
        &'a self,
        topology: &'a Topology,
        owner: &NodeId,
    ) -> &'a Arc<MessageBacklog> {
        topology.link(owner).map_or(&self.own, |link| &link.backlog)
    }

    /// Returns whether some messages may be refused now.
    fn is_limited(&self) -> bool {
        self.is_limited.load(Ordering::Relaxed)
    }

    /// Returns whether all of these messages of one sender are admitted. A message to everyone has no stream.
    fn admits<'a>(
        &self,
        topology: &Topology,
        recent_work: f64,
        messages: impl IntoIterator<Item = (Option<&'a StreamKey>, Qos)>,
    ) -> bool {
        let share = locked(&self.typical).share_of(recent_work);
        let has_room = |to: &StreamKey| {
            let owner = topology.owner(to.as_str());
            self.backlog_of(topology, &owner).has_room(share)
        };
        messages.into_iter().all(|(to, qos)| {
            to.is_none_or(has_room) && (qos == Qos::AtLeastOnce || self.threads_have_room(share))
        })
    }

    fn threads_have_room(&self, share: f64) -> bool {
        let has_room = self.threads.has_room(share);
        // Only a probe empties this backlog, and a sender with a small share is refused before enough messages have come for one.
        if !has_room {
            self.probe.notify_one();
        }
        has_room
    }

    /// Counts transient messages.
    pub fn note_transient(&self, messages: usize) {
        if self.threads.add(messages) >= WAITING_MIN {
            self.probe.notify_one();
        }
    }

    /// Measures a round of the present runtime whenever many transient messages have come. Never returns.
    pub async fn keep_probing(&self) {
        loop {
            self.probe.notified().await;
            let began = self.clock.now();
            // Tokio runs all ready tasks and polls all sockets before it returns to this one.
            tokio::task::yield_now().await;
            self.threads.finish_all(self.clock.since(began));
        }
    }

    /// Adjusts the limits, and logs where there is overload.
    pub fn adjust(&self, topology: &Topology, now: Duration) {
        if self.target.is_zero() {
            return;
        }
        let of_owner = Tolerance {
            target: self.target,
            limit_min: (WAITING_MIN / (topology.links().count() + 1)).max(WAITING_FOR_OWNER_MIN),
        };
        // A message passes the threads of two nodes.
        let of_threads = Tolerance {
            target: self.target / 2,
            limit_min: WAITING_MIN,
        };
        let me = &topology.view.me;
        let of_links = topology
            .links()
            .map(|link| (link.node(), &*link.backlog, of_owner));
        let mut late_at = None;
        for (node, backlog, tolerance) in
            of_links.chain([(me, &*self.own, of_owner), (me, &self.threads, of_threads)])
        {
            backlog.adjust(tolerance, now);
            late_at = late_at.or(backlog.is_limited().then_some(node));
        }
        let was_limited = self.is_limited.swap(late_at.is_some(), Ordering::Relaxed);
        if let Some(owner) = late_at.filter(|_| !was_limited)
            && let Some(times) = locked(&self.warnings).allow()
        {
            tracing::warn!(node = %me, %owner, times,
                "messages wait for longer than --overload-delay; those of the busiest senders are refused");
        }
    }
}
