//! Readiness and replication between two nodes on a slow connection.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_chat::SendCondition;
use ringpost_common::config::Config;
use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_map::fixture;
use ringpost_net::runtime::clock::Clock as _;
use ringpost_protocol::client::{Qos, Recipient};
use ringpost_protocol::link::{Append, Reply, ReplyBody, Request};

use super::counting::{link, message};
use super::{commit_proposals, node, publish, view_of};
use crate::router::TICK;
use crate::router::continuation::Continuation;
use crate::router::testing::{ManualClock, session};
use crate::router::{ReplyQueue, Router, Session};
use crate::service::Readiness;

/// The simulated time per step. Nodes tick on every fifth step.
const STEP: Duration = Duration::from_millis(10);

/// A request or reply in flight to a node.
enum Packet {
    Request(u64, Request),
    Reply(Reply),
}

/// Two nodes, `n1` and `n2`, that share a clock and are connected by a simulated network.
pub(super) struct Pair {
    pub nodes: [Arc<Router>; 2],
    pub clock: Arc<ManualClock>,
    /// Each node's replies to the other.
    replies: [Arc<ReplyQueue>; 2],
    /// Packets in flight, each with its arrival step and the receiver's index.
    in_flight: VecDeque<(u64, usize, Packet)>,
    /// Whether the network drops everything.
    pub is_silent: bool,
    /// Selects requests that the network always drops.
    pub drops: fn(&Request) -> bool,
    /// Selects requests that the receiver rejects with `Busy`.
    pub rejects: fn(&Request) -> bool,
    /// Whether the first node is cut off from the partition map, in both directions.
    pub is_first_stale: bool,
    /// One-way latency, in steps.
    pub latency: u64,
    /// The CPU time that each measurement reports while the second node handles a packet.
    pub cpu_of_second: Duration,
    steps: u64,
    /// The number of batches of requests or replies sent so far.
    pub packets: usize,
    pub sender: Arc<Session>,
    /// Users owned by the first node that have not received a message yet.
    pub users: VecDeque<UserId>,
}

impl Pair {
    /// Starts two nodes that have just connected.
    pub fn new(queue_bytes_max: usize) -> Self {
        Self::with(queue_bytes_max, |_| {})
    }

    /// Like [`Self::new`], with modified settings.
    pub fn with(queue_bytes_max: usize, change: impl Fn(&mut Config)) -> Self {
        Self::of(queue_bytes_max, |mut node| {
            change(&mut node.config.node);
            node
        })
    }

    /// Like [`Self::new`], but modifies each node before it starts.
    pub fn of(queue_bytes_max: usize, change: impl Fn(Router) -> Router) -> Self {
        let clock = Arc::new(ManualClock::new());
        let nodes = ["n1", "n2"].map(|me| {
            let view = view_of(me, &["n1", "n2"]);
            let node = change(node(&view, queue_bytes_max, &clock));
            node.apply_view(view);
            Arc::new(node)
        });
        let map = fixture::elected(&nodes[0].topology().view);
        publish(map, &[&nodes[0], &nodes[1]]);
        for node in &nodes {
            node.link_connected(&link(node));
            node.peer_opened(link(node).node());
        }
        let users = (0..4000).map(|n| UserId::new(&format!("u{n}")).unwrap());
        let is_first = |user: &UserId| nodes[0].topology().is_mine(user.as_str());
        let users = users.filter(is_first).collect();
        Self {
            sender: session(&nodes[0], &UserId::new("sender").unwrap()),
            nodes,
            clock,
            replies: [(); 2].map(|()| Arc::default()),
            in_flight: VecDeque::new(),
            is_silent: false,
            drops: |_| false,
            rejects: |_| false,
            is_first_stale: false,
            latency: 15,
            cpu_of_second: Duration::ZERO,
            steps: 0,
            packets: 0,
            users,
        }
    }

    /// Advances the clock. Both nodes tick and exchange packets, and their proposals are applied to
    /// the map.
    pub fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.steps += 1;
            self.clock.advance(STEP);
            let nodes = self.nodes.each_ref().map(Arc::as_ref);
            commit_proposals(&nodes[usize::from(self.is_first_stale)..]);
            for index in 0..2 {
                if self.steps.is_multiple_of(5) {
                    self.nodes[index].tick();
                }
                let requests = link(&self.nodes[index]).take_batch(10_000, 1 << 20);
                let replies = self.replies[index].take();
                self.packets +=
                    usize::from(!requests.is_empty()) + usize::from(!replies.is_empty());
                let requests = requests
                    .into_iter()
                    .map(|(seq, request)| Packet::Request(seq, request));
                let packets = requests.chain(replies.into_iter().map(Packet::Reply));
                let arrives = self.steps + self.latency;
                self.in_flight
                    .extend(packets.map(|packet| (arrives, 1 - index, packet)));
            }
            while let Some((arrives, ..)) = self.in_flight.front()
                && *arrives <= self.steps
                && let Some((_, index, packet)) = self.in_flight.pop_front()
            {
                if self.is_silent {
                    continue;
                }
                let node = &self.nodes[index];
                let peer = link(node);
                super::CPU_PER_READING.set([Duration::ZERO, self.cpu_of_second][index]);
                match packet {
                    Packet::Request(_, request) if (self.drops)(&request) => {}
                    Packet::Request(seq, request) if (self.rejects)(&request) => {
                        self.replies[index]
                            .push(Reply::new(seq, Outcome::Busy, ReplyBody::None), None);
                    }
                    Packet::Request(seq, request) => {
                        let batch = [(seq, request)];
                        node.peer_requests(&peer.member, batch, &self.replies[index]);
                    }
                    Packet::Reply(reply) => node.link_reply(&peer, reply),
                }
                super::CPU_PER_READING.take();
            }
        }
    }

    /// Runs until neither node reports under-replication. Panics after 30 s of simulated time.
    pub fn run_until_settled(&mut self) {
        while self.nodes.iter().any(|node| node.under_replicated() > 0) {
            assert!(self.steps < 3000, "the nodes did not settle within 30 s");
            self.run(Duration::from_millis(50));
        }
    }

    /// Sends a message to a user with an empty inbox.
    fn send(&mut self) {
        let to = Recipient::Stream(StreamKey::Inbox(self.users.pop_front().unwrap()));
        let id = format!("m{}", self.users.len());
        let send = message(&id, to, Qos::AtLeastOnce);
        self.nodes[0].send(&self.sender, &send);
    }
}

#[test]
fn nodes_become_ready_once_replicated_and_stay_ready() {
    let mut pair = Pair::new(1 << 20);
    pair.run(Duration::from_millis(200));
    let readiness = pair.nodes.clone().map(Readiness::new);
    let reason = readiness[0].why_not_ready();
    assert_eq!(reason, Some("streams are being taken over"));
    pair.run_until_settled();
    // A node counts its missing replicas on every fourth tick.
    pair.run(4 * TICK);
    assert_eq!(
        readiness.each_ref().map(Readiness::why_not_ready),
        [None; 2]
    );
    // Ordinary replication lag must not count as under-replication.
    for _ in 0..100 {
        pair.send();
        pair.run(Duration::from_millis(20));
        assert_eq!(pair.nodes[0].under_replicated(), 0);
    }
    pair.run(Duration::from_secs(1));
    assert_eq!(pair.nodes[0].counters().accepted.get(), 100);
    // Each message created an inbox, and both nodes hold a replica of each.
    let streams_held = pair
        .nodes
        .each_ref()
        .map(|node| node.stats().stream_counts().held);
    assert_eq!(streams_held, [100; 2]);
}

#[test]
fn nodes_settle_even_if_replies_take_seconds() {
    let mut pair = Pair::new(1 << 20);
    // 120 steps of 10 ms each way make a round trip of 2.4 s.
    pair.latency = 120;
    pair.run_until_settled();
}

#[test]
fn under_replication_report_only_applies_to_its_ring() {
    let mut pair = Pair::new(1 << 20);
    pair.run_until_settled();
    pair.run(Duration::from_secs(3));
    let n2 = NodeId::new("n2").unwrap();
    assert_eq!(pair.nodes[0].under_replicated_at(&n2), 0);
    pair.nodes[0].apply_view(view_of("n1", &["n1", "n2", "n3"]));
    // n2 does not know about n3 yet, and keeps reporting that no replica is missing.
    pair.run(Duration::from_secs(3));
    assert_eq!(pair.nodes[0].under_replicated_at(&n2), 1);
}

#[test]
fn inboxes_with_a_silent_replica_count_as_under_replicated() {
    let mut pair = Pair::new(1 << 20);
    pair.run_until_settled();
    pair.is_silent = true;
    (0..20).for_each(|_| pair.send());
    pair.run(Duration::from_secs(3));
    assert!(pair.nodes[0].under_replicated() > 10);
}

#[test]
fn full_queue_does_not_block_replication() {
    let mut pair = Pair::new(4096);
    pair.run_until_settled();
    let peer = link(&pair.nodes[0]);
    let distant_deadline = pair.clock.now() + Duration::from_secs(60);
    let key = StreamKey::from(pair.sender.user());
    let notice = || Request::Unregister(key.clone(), pair.sender.id());
    // Fill the queue to the peer, then send a stored message.
    while peer.push(notice(), None, distant_deadline).is_ok() {}
    pair.send();
    pair.run(Duration::from_secs(1));
    let counters = pair.nodes[0].counters();
    // The message was accepted without bypassing the follower, which now holds the inbox.
    let counted = (counters.accepted.get(), counters.replicas_passed_over.get());
    assert_eq!(counted, (1, 0));
    assert_eq!(pair.nodes[1].stats().stream_counts().held, 1);
}

#[derive(Default)]
/// A waker that records whether it was woken.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn link_sender_is_woken_by_a_request_and_when_the_window_opens() {
    let pair = Pair::new(1 << 20);
    let node = &pair.nodes[0];
    let woken = Arc::<Woken>::default();
    let link = link(node);
    let waker = Waker::from(Arc::clone(&woken));
    let next = || link.poll_batch(&Context::from_waker(&waker), usize::MAX, usize::MAX);
    let was_woken = || woken.0.swap(false, Ordering::Relaxed);
    let timeout = node.config.node.limits.request_timeout;
    let send = |wait| {
        let append = Append {
            to: StreamKey::from(pair.sender.user()),
            messages: Vec::new(),
            previous: None,
            failed: Vec::new(),
            condition: SendCondition::Always,
            trace: None,
        };
        let origin = Continuation::DISCARD;
        let deadline = pair.clock.now() + wait;
        link.push(Request::Append(append), Some(origin), deadline)
            .unwrap();
    };
    while next().is_ready() {}
    (0..node.config.node.limits.peer_window).for_each(|_| send(timeout));
    assert!(was_woken());
    let Poll::Ready(batch) = next() else {
        panic!("the window is open")
    };
    // Queues another request, polls until the link is pending, and clears the waker's flag.
    let fill_window = || {
        send(2 * timeout);
        while next().is_ready() {}
        was_woken();
    };
    fill_window();
    let seq = batch[0].0;
    let outcome = Outcome::Done;
    let body = ReplyBody::None;
    node.link_reply(
        &link,
        Reply {
            cpu_us: 0,
            seq,
            outcome,
            body,
        },
    );
    assert!(was_woken(), "after a reply");
    // Ticks send their own requests. Get those out before the timeout, so that they are not what
    // wakes the sender.
    pair.clock.advance(timeout.saturating_sub(STEP));
    (0..10).for_each(|_| node.tick());
    fill_window();
    pair.clock.advance(STEP);
    node.tick();
    assert!(was_woken(), "after a timeout");
}
