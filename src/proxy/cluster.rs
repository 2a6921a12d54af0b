//! This node's place in the cluster: what gossip reports, and whether the node may take keys.
//!
//! A node starts out of the ring. It enters once it has [joined](Cluster::join), a peer has reached
//! it, and its app is healthy.

use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use ringpost_base::id::{Generation, NodeId, Quoted};
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_base::util::lock::locked;
use ringpost_cluster::membership::seeds::{FailedSeeds, SeedReply};
use ringpost_cluster::ring::view::{MemberState, Standing, View};
use ringpost_net::peer::{Candidate, Host, PeerGate, Slowdown, metadata};
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::supervisor::propagate_panic;
use ringpost_net::runtime::tasks::Tasks;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{info, warn};

use crate::config::ProxyConfig;
use crate::holder::Holder;
use crate::metrics::Metrics;
use crate::peers::{Call, Peers};
use crate::rules::holds::{Ask, Holds};
use crate::rules::joining::{Entry, Joining, Obstacle, is_early_successor, is_hidden_predecessor};
use crate::traffic::Traffic;

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often to release the keys that are due to move, and to repeat unanswered questions.
const HOLDS_TICK: Duration = Duration::from_millis(100);
/// How long to wait for an answer, which can be 9 MB, before asking again.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may be starting before it logs why.
const JOIN_WARNING_DELAY: Duration = Duration::from_secs(12);

pub struct Cluster {
    pub me: NodeId,
    /// The latest view whose ring has been built.
    views: watch::Sender<Arc<View>>,
    /// Gossip's own views, which can be ahead of that.
    gossip_views: OnceLock<watch::Receiver<Arc<View>>>,
    pub holder: Arc<Holder>,
    pub traffic: Traffic,
    pub shared_metrics: Arc<SharedMetrics>,
    pub metrics: Arc<Metrics>,
    slowdown: Slowdown,
    failed_seeds: Mutex<FailedSeeds>,
    joining: Mutex<Joining>,
    started_at: Instant,
    /// The value of `--key`, in its canonical spelling.
    pub key_sources: String,
    key_mismatch_log: Mutex<LogThrottle>,
}

impl Cluster {
    pub fn new(config: &ProxyConfig, view: Arc<View>) -> Self {
        let key_sources = config.keys.iter().map(ToString::to_string);
        let holds = Holds::new(Arc::clone(&view), config.timing, rand::random());
        Self {
            me: view.me.clone(),
            views: watch::Sender::new(view),
            gossip_views: OnceLock::new(),
            holder: Holder::new(holds),
            traffic: Traffic::default(),
            shared_metrics: Arc::default(),
            metrics: Arc::default(),
            slowdown: Slowdown::default(),
            failed_seeds: Mutex::default(),
            joining: Mutex::new(Joining::new(&config.node.seeds)),
            started_at: Instant::now(),
            key_sources: key_sources.collect::<Vec<_>>().join(","),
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
        let _ = self.gossip_views.set(gossip.clone());
        while gossip.changed().await.is_ok() {
            let view = Arc::clone(&gossip.borrow_and_update());
            let holder = Arc::clone(&self.holder);
            let building = tokio::task::spawn_blocking(move || {
                LazyLock::force(&view.ring);
                holder.with(|holds, now| holds.set_view(now, Arc::clone(&view)));
                view
            });
            if let Ok(view) = propagate_panic(building.await) {
                self.views.send_replace(view);
                self.holder.has_questions.notify_one();
            }
        }
    }

    /// Runs the timers of this node's holds, and sends their questions. Never returns.
    pub async fn tend_holds(self: &Arc<Self>, peers: &Arc<Peers>, tasks: &Tasks) {
        loop {
            let (keys, asks, view) = self.holder.with(|holds, now| {
                let keys = holds.tick(now);
                (keys, holds.take_asks(now), Arc::clone(holds.view()))
            });
            if keys > 0 {
                info!(node = %view.me, keys, "moving keys to their owners");
            }
            for ask in asks {
                let (this, peers, view) = (Arc::clone(self), Arc::clone(peers), Arc::clone(&view));
                tasks.spawn(async move { this.ask(&peers, &view, ask).await });
            }
            let _ = timeout(HOLDS_TICK, self.holder.has_questions.notified()).await;
        }
    }

    async fn ask(&self, peers: &Peers, view: &View, ask: Ask) {
        let (node, peer) = (&view.me, &ask.to.node);
        let member = view.member(peer).expect("only members are asked");
        let answer = timeout(
            ASK_TIMEOUT,
            peers.exchange(member, &Call::Ask, &ask.question),
        )
        .await;
        let answer = answer.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let answer = answer.unwrap_or_else(|error| {
            tracing::debug!(%node, %peer, %error, "cannot ask a peer which keys it holds");
            None
        });
        let holder = &self.holder;
        let keys = holder.with(|holds, now| holds.on_answer(now, &ask, answer));
        holder.has_questions.notify_one();
        if keys > 0 {
            self.metrics.counts.split_keys.inc_by(keys as u64);
            warn!(%node, %peer, keys,
                "keys were on two instances, after a pause or a network partition: closing one copy");
        }
    }

    fn standing(&self) -> Standing {
        self.view().me().map_or(Standing::NONE, |me| me.standing)
    }

    /// Returns why this node cannot forward requests, or `None` if it can.
    pub fn why_not_ready(&self) -> Option<String> {
        let standing = self.standing();
        if !standing.is_serving {
            let obstacle = self.decide_entry().err();
            Some(obstacle.map_or("the node is starting".to_owned(), |it| it.to_string()))
        } else {
            (!standing.is_reached).then(|| Obstacle::Unreached.to_string())
        }
    }

    fn decide_entry(&self) -> Result<Entry, Obstacle> {
        let (mut joining, now) = (locked(&self.joining), self.started_at.elapsed());
        self.holder
            .with(|holds, _| joining.decide(now, holds.view(), holds.awaited()))
    }

    /// Waits until this node may serve.
    pub async fn join(&self) {
        let node = &self.me;
        let mut log = LogThrottle::default();
        loop {
            match self.decide_entry() {
                Ok(Entry::Joins) => break info!(%node, "joined a serving node"),
                Ok(Entry::StartsRing) => {
                    let members = self.view().members.len();
                    break info!(%node, members, "no node was serving: forming a ring with those met");
                }
                Err(reason) => {
                    if self.started_at.elapsed() > JOIN_WARNING_DELAY && log.allow().is_some() {
                        warn!(%node, %reason, "not serving yet");
                    }
                }
            }
            sleep(JOIN_POLL_INTERVAL).await;
        }
    }

    /// Warns once a node without seeds has a peer.
    pub async fn warn_without_seeds(&self, config: &ProxyConfig) {
        if config.node.seeds.is_empty() {
            self.until(|view| view.members.len() > 1).await;
            warn!(node = %self.me,
                "this node has peers but no --seeds, so a restart would split their keys");
        }
    }
}

impl Host for Cluster {
    fn generation(&self) -> Generation {
        let view = self.view();
        view.me()
            .map_or_else(Generation::default, |me| me.generation)
    }

    fn metrics(&self) -> &SharedMetrics {
        &self.shared_metrics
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
        !self.standing().is_serving
    }

    fn is_alone(&self) -> bool {
        let view = self.view();
        let mut others = view.members.iter().filter(|member| member.id != view.me);
        others.all(|member| member.state == MemberState::Down)
    }

    fn on_seed_replies(&self, seed: &str, replies: Vec<(String, SeedReply)>) {
        locked(&self.joining).record(self.started_at.elapsed(), seed, replies);
    }

    /// Returns the advertised peer address, a space, and the key sources.
    fn describe(&self) -> Bytes {
        let view = self.view();
        let address = view.me().map_or("", |me| &me.peer);
        format!("{address} {}", self.key_sources).into()
    }

    fn admit(&self, gate: &PeerGate, peer: &Candidate<'_>) -> Result<(), Status> {
        let id = &peer.id.node;
        let data = String::from_utf8_lossy(peer.data);
        let (address, key_sources) = data.split_once(' ').unwrap_or_default();
        if let Some(views) = self.gossip_views.get() {
            let view = Arc::clone(&views.borrow());
            if is_hidden_predecessor(&view, peer.id) {
                locked(&self.joining).record_predecessor(self.started_at.elapsed());
            }
            if is_early_successor(&view, peer.id, address) {
                let reason = format!("the previous process of {id} is still handing off its keys");
                let mut status = Status::already_exists(reason);
                metadata::set_caller(status.metadata_mut(), &gate.caller());
                return Err(status);
            }
        }
        // Rejecting a peer for its `--key` would split the cluster during a rolling change of it.
        if key_sources != self.key_sources && locked(&self.key_mismatch_log).allow().is_some() {
            warn!(node = %self.me, peer = %id, ours = self.key_sources,
                theirs = %Quoted::new(key_sources),
                "a peer has a different --key, so a user or room can end up on two instances");
        }
        Ok(())
    }
}
