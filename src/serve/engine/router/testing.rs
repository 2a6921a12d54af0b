//! Routers under a manual clock, for the tests of this crate and those above it.

#![allow(
    clippy::unwrap_used,
    clippy::new_without_default,
    reason = "test fixtures"
)]

use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost_base::util::lock::locked;
use ringpost_chat::Resume;
use ringpost_cluster::ring::view::View;
use ringpost_common::config::Config;
use ringpost_common::id::UserId;
use ringpost_map::{PartitionMap, fixture};
use ringpost_messaging::auth::login::Principal;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_messaging::subsystem::testing::{partition_config, view_of};
use ringpost_net::runtime::clock::{Clock, SystemClock};

use super::{Recovery, Router, RouterConfig, Session, SessionConfig};

pub fn view(names: &[&str]) -> Arc<View> {
    view_of("n1", names)
}

/// A clock that only advances when the test says so. The wall clock is separate, and only moves
/// with [`Self::advance_wall_clock`].
#[derive(Debug)]
pub struct ManualClock {
    start: Instant,
    elapsed: Mutex<Duration>,
    wall_ms: Mutex<u64>,
}

thread_local! {
    /// Runs the next time this thread reads the wall clock, which the router does after locking a
    /// shard. It simulates another thread running at that moment.
    pub static INTERRUPTION: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
    /// This thread's simulated CPU time, and the amount that each reading adds to it.
    static CPU_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    pub static CPU_PER_READING: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

impl ManualClock {
    pub fn new() -> Self {
        Self {
            start: SystemClock.now(),
            elapsed: Mutex::default(),
            wall_ms: Mutex::new(1_732_350_000_000),
        }
    }

    pub fn advance(&self, by: Duration) {
        *locked(&self.elapsed) += by;
    }

    pub fn advance_wall_clock(&self, by_ms: u64) {
        *locked(&self.wall_ms) += by_ms;
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Instant {
        self.start + *locked(&self.elapsed)
    }

    fn unix_ms(&self) -> u64 {
        if let Some(interruption) = INTERRUPTION.take() {
            interruption();
        }
        *locked(&self.wall_ms)
    }

    fn thread_cpu_time(&self) -> Duration {
        CPU_TIME.replace(CPU_TIME.get() + CPU_PER_READING.get())
    }
}

/// Returns a node that has one peer, from which it has not received anything yet.
pub fn with_silent_peer() -> (Router, Arc<ManualClock>) {
    with_silent_peer_queue(1 << 20)
}

/// Like [`with_silent_peer`], with a size limit on the queue to the peer.
pub fn with_silent_peer_queue(queue_bytes_max: usize) -> (Router, Arc<ManualClock>) {
    let (router, clock) = standalone_node(queue_bytes_max);
    router.apply_view(view(&["n1", "n2"]));
    bootstrap(&router);
    (router, clock)
}

/// Returns a node with no peers.
pub fn standalone_node(queue_bytes_max: usize) -> (Router, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::new());
    let router = node(&view(&["n1"]), queue_bytes_max, &clock);
    (router, clock)
}

/// Returns a node with the given view.
pub fn node(view: &Arc<View>, queue_bytes_max: usize, clock: &Arc<ManualClock>) -> Router {
    let mut settings = Config::new(view.me.clone());
    settings.limits.peer_window = 10;
    settings.limits.peer_queue_bytes_max = queue_bytes_max;
    settings.limits.sessions_per_user_max = 1;
    let mut config = RouterConfig::new(&settings, Arc::default());
    config.streams = partition_config();
    Router::new(
        Arc::clone(view),
        config,
        1,
        Arc::<ManualClock>::clone(clock),
    )
}

/// Bootstraps a partition map that includes every member of the node's view. A node with no peers
/// starts serving immediately.
pub fn bootstrap(router: &Router) {
    router.cluster.bootstrap();
    let view = Arc::clone(&router.topology().view);
    publish(fixture::elected(&view), &[router]);
    commit_proposals(&[router]);
}

/// Publishes a partition map to `nodes`.
pub fn publish(map: PartitionMap, nodes: &[&Router]) {
    let map = Arc::new(map);
    for node in nodes {
        node.apply_map_state(fixture::map_state(&map, node.me()));
    }
}

/// Returns a node's current partition map.
pub fn map_of(router: &Router) -> PartitionMap {
    PartitionMap::clone(&router.topology().map_state.map)
}

/// Applies the proposals of `nodes`, which must share a map, and publishes the result to them.
pub fn commit_proposals(nodes: &[&Router]) {
    for record in nodes
        .iter()
        .filter_map(|node| node.cluster.take_proposals())
    {
        let mut map = map_of(nodes[0]);
        map.apply(&record);
        publish(map, nodes);
    }
}

pub fn session(router: &Router, user: &UserId) -> Arc<Session> {
    router.open(SessionConfig {
        principal: Principal::without_token(user.clone()),
        onward: "user=u".into(),
        sees_clients: false,
        needs_subscriptions: false,
        resume: Resume::Unread,
        may_move: true,
        room_positions: Vec::new(),
        recovery: Recovery::Partial,
    })
}

/// Returns whether a session has been or is about to be redirected.
pub fn is_leaving(router: &Router, session: &Session) -> bool {
    router.lock(session.inbox()).inboxes.is_moving(session)
}
