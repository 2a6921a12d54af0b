//! Rejects new messages that the node could not process in time. The algorithm is in
//! [`ringpost_messaging::limits::overload`].
//!
//! A *backlog* counts the messages that are waiting for one resource. On every tick, `adjust`
//! limits the backlogs whose messages take longer than `--overload-delay`. While a backlog is
//! limited, we reject new messages that do not fit, starting with the senders that have recently
//! caused the most work.
//!
//! A stored message counts toward its owner's backlog while it is in flight. That backlog grows
//! whether the bottleneck is the link, the owner or a replica, and senders to other owners are
//! unaffected.
//!
//! A transient message may have no receipt, and only waits for the network threads. It counts
//! toward their backlog, which a *probe* task clears each time it completes a round of the
//! scheduler.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_common::id::StreamKey;
use ringpost_common::metrics::counters::Counters;
use ringpost_messaging::limits::overload::{
    self, MessageBacklog, RecentWork, Tolerance, TypicalSender,
};
use ringpost_messaging::limits::work;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_protocol::client::{Qos, SendRequest};
use tokio::sync::Notify;

use super::session::Session;
use super::topology::Topology;
use crate::clock::NodeClock;

/// Number of pending messages that is always allowed, across all owners. A node with a quarter of a
/// core processes this many in 0.2 s.
const BACKLOG_MIN: usize = 192;
/// Lower bound on each owner's portion of [`BACKLOG_MIN`], for large clusters.
const OWNER_BACKLOG_MIN: usize = 16;

/// Tracks the local backlogs and recent sender activity. Each link holds the backlog for its peer.
#[derive(Debug)]
pub struct LoadShedder {
    clock: NodeClock,
    counters: Arc<Counters>,
    /// `--overload-delay`. Zero disables load shedding.
    target: Duration,
    /// Stored messages in flight to this node's own partitions.
    own: Arc<MessageBacklog>,
    /// Transient messages since the last probe.
    threads: MessageBacklog,
    probe: Notify,
    /// Whether any backlog is currently limited. This lets messages skip all other checks when
    /// there is no overload.
    is_limited: AtomicBool,
    typical: Mutex<TypicalSender>,
    /// Recent work by backends, which count as a single sender.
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

    /// Returns whether a session's message must be rejected. Call this before doing any work for
    /// the message.
    pub fn rejects(&self, topology: &Topology, session: &Session, send: &SendRequest<'_>) -> bool {
        if !self.is_limited() {
            return false;
        }
        let recent_work = session.budget().recent_work(self.clock.since_start());
        !self.admits(topology, recent_work, [(send.to.key(), send.qos)])
    }

    /// Rejects a session's message and counts the rejection.
    pub fn shed(&self, session: &Session, send: &SendRequest<'_>) {
        self.counters.requests_shed.inc();
        session.fail_send(send, overload::rejection());
    }

    /// Returns whether there is capacity for all the messages in a backend request.
    ///
    /// A request is admitted or rejected as a whole. This keeps its messages in order across a
    /// retry, and stops a long batch from being rejected by the backlog that it created itself.
    pub(crate) fn admits_call<'a>(
        &self,
        topology: &Topology,
        messages: impl Iterator<Item = (Option<&'a StreamKey>, &'a SendRequest<'a>)> + Clone,
    ) -> bool {
        let costs = messages
            .clone()
            .map(|(_, send)| work::message_cost(send.body.len()));
        let cost = costs.fold(0, u32::saturating_add);
        let recent_work = locked(&self.backends).add(cost, self.clock.since_start());
        let messages = messages.map(|(to, send)| (to, send.qos));
        !self.is_limited() || self.admits(topology, recent_work, messages)
    }

    /// Returns the backlog of stored messages in flight to `owner`.
    pub(crate) fn backlog_of<'a>(
        &'a self,
        topology: &'a Topology,
        owner: &NodeId,
    ) -> &'a Arc<MessageBacklog> {
        topology.link(owner).map_or(&self.own, |link| &link.backlog)
    }

    /// Returns whether load shedding is active.
    pub(super) fn is_limited(&self) -> bool {
        self.is_limited.load(Ordering::Relaxed)
    }

    /// Returns whether all of one sender's `messages` are admitted. A broadcast has no stream.
    fn admits<'a>(
        &self,
        topology: &Topology,
        recent_work: f64,
        messages: impl IntoIterator<Item = (Option<&'a StreamKey>, Qos)>,
    ) -> bool {
        // `share` scales the backlog limits for this sender, based on how its recent work compares
        // with a typical sender's.
        let share = locked(&self.typical).limit_factor(recent_work);
        let has_capacity = |to: &StreamKey| {
            let owner = topology.owner(to.as_str());
            self.backlog_of(topology, &owner).has_capacity(share)
        };
        // Every message with a stream needs capacity at its owner. A transient message also needs
        // capacity in the network threads.
        messages.into_iter().all(|(to, qos)| {
            to.is_none_or(has_capacity)
                && (qos == Qos::AtLeastOnce || self.threads_have_capacity(share))
        })
    }

    fn threads_have_capacity(&self, share: f64) -> bool {
        let has_capacity = self.threads.has_capacity(share);
        // Only a probe clears this backlog, and a sender with a small share is rejected before
        // enough messages accumulate to trigger one.
        if !has_capacity {
            self.probe.notify_one();
        }
        has_capacity
    }

    /// Adds transient messages to the network threads' backlog.
    pub fn note_transient(&self, messages: usize) {
        if self.threads.add(messages) >= BACKLOG_MIN {
            self.probe.notify_one();
        }
    }

    /// Times one scheduler round of the current runtime whenever transient messages pile up. Never
    /// returns.
    pub async fn run_probe(&self) {
        loop {
            self.probe.notified().await;
            let started_at = self.clock.now();
            // Tokio runs all ready tasks and polls all sockets before it resumes this task.
            tokio::task::yield_now().await;
            self.threads.finish_all(self.clock.since(started_at));
        }
    }

    /// Adjusts the backlog limits, and logs the affected owner when an overload begins.
    pub fn adjust(&self, topology: &Topology, now: Duration) {
        if self.target.is_zero() {
            return;
        }
        let owner_tolerance = Tolerance {
            target: self.target,
            limit_min: (BACKLOG_MIN / (topology.links().count() + 1)).max(OWNER_BACKLOG_MIN),
        };
        // Halve the target, because a message passes through two nodes' threads.
        let thread_tolerance = Tolerance {
            target: self.target / 2,
            limit_min: BACKLOG_MIN,
        };
        let me = &topology.view.me;
        let link_backlogs = topology
            .links()
            .map(|link| (link.node(), &*link.backlog, owner_tolerance));
        // Adjust every backlog, and remember the first limited one for the warning.
        let mut overloaded_node = None;
        for (node, backlog, tolerance) in link_backlogs.chain([
            (me, &*self.own, owner_tolerance),
            (me, &self.threads, thread_tolerance),
        ]) {
            backlog.adjust(tolerance, now);
            overloaded_node = overloaded_node.or(backlog.is_limited().then_some(node));
        }
        let was_limited = self
            .is_limited
            .swap(overloaded_node.is_some(), Ordering::Relaxed);
        if let Some(owner) = overloaded_node.filter(|_| !was_limited)
            && let Some(times) = locked(&self.warnings).allow()
        {
            tracing::warn!(node = %me, %owner, times,
                "message latency exceeds --overload-delay; shedding load from the busiest senders");
        }
    }
}
