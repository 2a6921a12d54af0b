//! This node's view of the cluster, and the holds that follow it.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_cluster::ring::{Ring, Seed};
use ringpost_net::runtime::supervisor::propagate_panic;
use ringpost_net::runtime::tasks::Tasks;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::config::ProxyConfig;
use crate::holder::Holder;
use crate::metrics::Metrics;
use crate::peers::{Call, Peers};
use crate::rules::holds::{Ask, Holds};
use crate::rules::member::ProcessId;
use crate::rules::view::{Snapshot, View};
use crate::traffic::Traffic;
use crate::wire::{MODE, encode};

/// How often to release the keys that are due to move.
const HOLDS_TICK: Duration = Duration::from_millis(250);
/// How long to wait for an answer, which can be 9 MB, before asking again.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after building a ring, for each pair of members, and at most. Nodes that start together
/// would otherwise each build a ring, and question everyone, for every other.
const RING_PAUSE_PER_PAIR: Duration = Duration::from_micros(500);
const RING_PAUSE_MAX: Duration = Duration::from_secs(2);

pub struct Cluster {
    /// This node's `--id`.
    pub me: NodeId,
    pub process: ProcessId,
    seed: Seed,
    views: watch::Sender<Arc<View>>,
    pub holder: Arc<Holder>,
    pub traffic: Traffic,
    pub shared_metrics: Arc<SharedMetrics>,
    pub metrics: Arc<Metrics>,
    /// The value of `--key`, in its canonical spelling.
    pub key_sources: String,
}

impl Cluster {
    pub fn new(
        config: &ProxyConfig,
        snapshot: Snapshot,
        shared_metrics: Arc<SharedMetrics>,
    ) -> Self {
        let seed = Seed::for_cluster(&config.node.cluster);
        let view = build_view(seed, snapshot, None);
        let holds = Holds::new(Arc::clone(&view), config.timing, rand::random());
        Self {
            me: view.me.profile.id.clone(),
            process: view.me.process,
            seed,
            views: watch::Sender::new(view),
            holder: Holder::new(holds),
            traffic: Traffic::default(),
            shared_metrics,
            metrics: Arc::default(),
            key_sources: config.key_sources(),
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

    /// Publishes a view for each snapshot of the roster. Building a ring takes milliseconds, so it
    /// must happen on neither the threads that forward nor the one that answers heartbeats.
    pub async fn follow(&self, mut snapshots: watch::Receiver<Snapshot>) {
        snapshots.mark_changed();
        while snapshots.changed().await.is_ok() {
            let (snapshot, before) = (snapshots.borrow_and_update().clone(), self.view());
            let (holder, seed, ring) = (
                Arc::clone(&self.holder),
                self.seed,
                Arc::clone(&before.ring),
            );
            let building = tokio::task::spawn_blocking(move || {
                let view = build_view(seed, snapshot, Some(ring));
                holder.with(|holds, now| holds.set_view(now, Arc::clone(&view)));
                view
            });
            let Ok(view) = propagate_panic(building.await) else {
                return;
            };
            let has_new_ring = !Arc::ptr_eq(&view.ring, &before.ring);
            let count = u32::try_from(view.members.len()).unwrap_or(u32::MAX);
            self.views.send_replace(view);
            self.holder.has_questions.notify_one();
            self.holder.has_steps.notify_one();
            if has_new_ring {
                sleep(RING_PAUSE_MAX.min(RING_PAUSE_PER_PAIR * count.saturating_pow(2))).await;
            }
        }
    }

    /// Runs the timers of this node's holds, and sends their questions. Never returns.
    pub async fn tend_holds(self: &Arc<Self>, peers: &Arc<Peers>, tasks: &Tasks) {
        loop {
            let (keys, asks, view, retry_in) = self.holder.with(|holds, now| {
                let (keys, asks) = (holds.tick(now), holds.take_asks(now));
                let retry_in = holds.next_retry().map(|at| at.saturating_sub(now));
                (keys, asks, Arc::clone(holds.view()), retry_in)
            });
            if keys > 0 {
                self.holder.has_steps.notify_one();
                info!(node = %self.me, keys, "moving keys to their owners");
            }
            for ask in asks {
                let (this, peers, view) = (Arc::clone(self), Arc::clone(peers), Arc::clone(&view));
                tasks.spawn(async move { this.ask(&peers, &view, ask).await });
            }
            let pause = retry_in.map_or(HOLDS_TICK, |it| it.min(HOLDS_TICK));
            let _ = timeout(pause, self.holder.has_questions.notified()).await;
        }
    }

    async fn ask(&self, peers: &Peers, view: &View, ask: Ask) {
        let member = view.member(ask.to).expect("only members are asked");
        let (node, peer) = (&self.me, &member.name);
        let answer = timeout(
            ASK_TIMEOUT,
            peers.exchange(member, &Call::Ask, encode(&ask.question)),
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
                "keys were on two instances, because there were two rings: closing one copy");
        }
    }
}

/// Reuses the `previous` ring if it has the same nodes.
fn build_view(seed: Seed, snapshot: Snapshot, previous: Option<Arc<Ring>>) -> Arc<View> {
    Arc::new(View::new(snapshot, MODE.partitions, |nodes| {
        let previous = previous.filter(|ring| ring.nodes == nodes);
        previous.unwrap_or_else(|| Arc::new(Ring::build(seed, MODE.partitions, nodes)))
    }))
}
