//! This node's place in the cluster: what gossip reports, and whether the node may own keys.
//!
//! A node starts out of the ring. It enters once it has [joined](Cluster::join) and its app has
//! passed a check.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use ringpost_base::id::Generation;
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_cluster::membership::Input;
use ringpost_cluster::membership::seeds::FailedSeeds;
use ringpost_cluster::ring::view::{AppState, MemberState, View};
use ringpost_net::peer::{Candidate, Command, Host, PeerGate, Slowdown};
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::supervisor::propagate_panic;
use ringpost_net::wire::proto::Caller;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::ProxyConfig;
use crate::rules::health::Health;
use crate::rules::target::is_stopping;
use crate::socket::is_exhaustion;
use crate::upstream::check_app;

/// How long no seed must have answered before a node serves on its own.
const SEED_TIMEOUT: Duration = Duration::from_secs(10);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between two checks of the app.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Cluster {
    /// The latest view whose ring has been built.
    views: watch::Sender<Arc<View>>,
    pub counters: Arc<Counters>,
    slowdown: Slowdown,
    failed_seeds: Mutex<FailedSeeds>,
    /// Why a seed has not accepted this node, which has never joined.
    refusal: Mutex<Option<String>>,
    /// Whether the node has joined, and has announced the result of its first check.
    has_started: AtomicBool,
    /// A hash of `--key`.
    key_sources: u64,
    key_mismatch_log: Mutex<LogThrottle>,
}

impl Cluster {
    pub fn new(config: &ProxyConfig, view: Arc<View>) -> Self {
        Self {
            views: watch::Sender::new(view),
            counters: Arc::default(),
            slowdown: Slowdown::default(),
            failed_seeds: Mutex::default(),
            refusal: Mutex::default(),
            has_started: AtomicBool::new(false),
            key_sources: xxh3_64(format!("{:?}", config.keys).as_bytes()),
            key_mismatch_log: Mutex::default(),
        }
    }

    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    /// Waits until the view meets a condition, which it may do already.
    pub async fn until(&self, is_met: impl Fn(&View) -> bool) {
        // The sender outlives this call, so waiting cannot fail.
        let _ = self.views.subscribe().wait_for(|view| is_met(view)).await;
    }

    /// Publishes gossip's views. Building a ring takes milliseconds, so it must not happen on the
    /// threads that forward.
    pub async fn follow(&self, mut gossip: watch::Receiver<Arc<View>>) {
        while gossip.changed().await.is_ok() {
            let view = Arc::clone(&gossip.borrow_and_update());
            let building = tokio::task::spawn_blocking(move || {
                LazyLock::force(&view.ring);
                view
            });
            if let Ok(view) = propagate_panic(building.await) {
                self.views.send_replace(view);
            }
        }
    }

    /// Returns why this node cannot forward requests, or `None` if it can.
    pub fn why_not_ready(&self) -> Option<String> {
        let view = self.view();
        let reason = if is_stopping(&view) {
            "the node is stopping"
        } else if self.is_starting() {
            match &*locked(&self.refusal) {
                Some(reason) => return Some(format!("cannot join a seed: {reason}")),
                None => "the node is looking for its seeds",
            }
        } else if view.ring.is_empty() {
            "no node has a healthy app"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Waits until this node knows the other members, or can assume that there are none. Until
    /// then, it would take every key for its own, and split those that are in use elsewhere.
    async fn join(&self) {
        let deadline = Instant::now() + SEED_TIMEOUT;
        while !self.view().accepted {
            sleep(JOIN_POLL_INTERVAL).await;
            let seeds = self.failed_seeds();
            let mut refusal = locked(&self.refusal);
            // A refusal shows that a cluster exists, even if that seed goes away later.
            if let Some((_, failure)) = seeds.list().find(|(_, failure)| failure.is_refusal) {
                *refusal = Some(failure.reason.clone());
            } else if refusal.is_none() && Instant::now() >= deadline {
                warn!(node = %self.view().me, "no seed has answered: serving alone until one does");
                return;
            }
        }
    }

    /// Joins the cluster, and then checks the app and gossips its state forever.
    pub async fn watch_app(&self, config: &ProxyConfig, gossip: mpsc::Sender<Command>) {
        if !config.node.seeds.is_empty() {
            self.join().await;
        }
        let origin = Instant::now();
        let mut health = Health::default();
        let mut announced = None;
        let mut full_log = LogThrottle::default();
        loop {
            let started = origin.elapsed();
            let result = timeout(CHECK_TIMEOUT, check_app(config)).await;
            let error = result.unwrap_or_else(|elapsed| Err(elapsed.into())).err();
            // A node that is full has a working app. If it left the ring, its clients would fill
            // the other nodes in turn.
            let is_full =
                announced == Some(AppState::Passing) && error.as_ref().is_some_and(is_exhaustion);
            if is_full && full_log.allow().is_some() {
                warn!(node = %config.node.id, "out of local ports or file descriptors");
            }
            let state = health.record(error.is_none() || is_full, started, origin.elapsed());
            if announced.replace(state) != Some(state) {
                log_app_state(
                    config,
                    state,
                    error.map(|error| error.to_string()).as_deref(),
                );
                // Fails only if the node has stopped.
                let _ = gossip.send(Command::Input(Input::App(state))).await;
                let is_announced = |view: &View| view.me().is_some_and(|me| me.app == Some(state));
                self.until(is_announced).await;
                self.has_started.store(true, Ordering::Relaxed);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

fn log_app_state(config: &ProxyConfig, state: AppState, reason: Option<&str>) {
    let (node, app) = (&config.node.id, &config.upstream);
    match state {
        AppState::Passing => info!(%node, app, "the app is healthy"),
        AppState::Failing => warn!(%node, app, reason, "the app failed a check"),
        AppState::Down => warn!(%node, app, reason, "the app is down: this node owns no keys"),
    }
}

impl Host for Cluster {
    fn is_proxy(&self) -> bool {
        true
    }

    fn generation(&self) -> Generation {
        let view = self.view();
        view.me()
            .map_or_else(Generation::default, |me| me.generation)
    }

    fn counters(&self) -> &Counters {
        &self.counters
    }

    fn slowdown(&self) -> &Slowdown {
        &self.slowdown
    }

    fn failed_seeds(&self) -> MutexGuard<'_, FailedSeeds> {
        locked(&self.failed_seeds)
    }

    /// The node keeps gossiping while its app is down, so that it can still forward.
    fn is_healthy(&self) -> bool {
        true
    }

    fn is_starting(&self) -> bool {
        !self.has_started.load(Ordering::Relaxed)
    }

    fn is_alone(&self) -> bool {
        let view = self.view();
        let mut others = view.members.iter().filter(|member| member.id != view.me);
        others.all(|member| member.state == MemberState::Down)
    }

    /// The only seed must wait too: after a restart, the other nodes are about to call it.
    fn on_own_seed(&self) {}

    fn describe(&self, caller: &mut Caller) {
        caller.key_sources = self.key_sources;
    }

    /// Rejecting a peer for its `--key` would split the cluster during a rolling change of it.
    fn admit(&self, _: &PeerGate, peer: &Candidate<'_>) -> Result<(), Status> {
        if peer.caller.key_sources != self.key_sources
            && locked(&self.key_mismatch_log).allow().is_some()
        {
            warn!(node = %self.view().me, peer = %peer.id.node,
                "a peer has a different --key, so a user or room can end up on two instances");
        }
        Ok(())
    }
}
