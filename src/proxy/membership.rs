//! Drives the [roster](crate::rules::roster): sends its heartbeats, and acts on its news.
//!
//! It runs on a thread of its own, so that load does not make a healthy node look dead.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_net::peer::{PeerGate, Seeds};
use ringpost_net::runtime::tasks::Tasks;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{error, info, warn};

use crate::command::link::{Deadline, Report};
use crate::config::ProxyConfig;
use crate::lines::Lines;
use crate::rules::lifecycle::Event;
use crate::rules::member::{Address, Profile};
use crate::rules::roster::seeds::{Obstacle, SeedList};
use crate::rules::roster::{DismissError, Memory, Notice, Proof, Roster};
use crate::rules::view::Snapshot;
use crate::socket::Fence;

/// How often to look for the result of a seed's first lookup.
const LOOKUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the operator waits for a name to be resolved.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Membership {
    node: NodeId,
    /// The start of the process, from which the roster and the lifecycle measure time.
    pub origin: Instant,
    roster: Mutex<Roster>,
    pub seeds: Arc<Seeds>,
    has_names: bool,
    lines: Lines,
    /// Notified when the next tick may have moved forward.
    wake: Notify,
    pub snapshots: watch::Sender<Snapshot>,
    /// Keeps bytes from the app once the lease has ended, even if this thread has yet to notice.
    pub fence: Arc<Fence>,
    events: mpsc::UnboundedSender<Event>,
    /// The keeper enforces the lease, and passes the roster on to the next process.
    reports: watch::Sender<Report>,
}

impl Membership {
    pub fn new(
        config: &ProxyConfig,
        (me, memory): (Profile, Memory),
        gate: &Arc<PeerGate>,
        events: mpsc::UnboundedSender<Event>,
        reports: watch::Sender<Report>,
    ) -> Arc<Self> {
        let is_name = |seed: &String| seed.parse::<std::net::SocketAddr>().is_err();
        let has_names = config.node.seeds.iter().any(is_name);
        let (node, origin) = (me.id.clone(), Instant::now());
        let seeds = seed_list(&gate.seeds, has_names);
        let mut roster = Roster::new(me, config.is_stateless, seeds, memory);
        let snapshot = roster.take_snapshot().expect("the first is news");
        reports.send_replace(Report {
            memory: roster.memory(),
            failover: config.failover,
            ..Report::default()
        });
        Arc::new(Self {
            node,
            origin,
            roster: roster.into(),
            seeds: Arc::clone(&gate.seeds),
            has_names,
            lines: Lines::new(Arc::clone(gate), config.failover),
            wake: Notify::new(),
            snapshots: watch::Sender::new(snapshot),
            fence: Arc::new(Fence::new(origin)),
            events,
            reports,
        })
    }

    /// Runs `f` with the current time, and then publishes whatever has changed.
    pub fn with<R>(&self, f: impl FnOnce(&mut Roster, Duration) -> R) -> R {
        let roster = &mut *locked(&self.roster);
        let (lease_end, was_eager) = (roster.lease_end(), roster.is_eager());
        let result = f(roster, self.origin.elapsed());
        while let Some(notice) = roster.poll_notice() {
            self.on_notice(&notice);
        }
        if roster.lease_end() != lease_end {
            self.fence.set(roster.lease_end());
            let lease_end = roster
                .lease_end()
                .map(|end| Deadline::new(self.origin + end));
            self.reports
                .send_modify(|report| report.lease_end = lease_end);
        }
        let snapshot = roster.take_snapshot();
        if snapshot.is_some() || roster.is_eager() && !was_eager {
            self.wake.notify_one();
        }
        if let Some(snapshot) = snapshot {
            replace_if_different(&self.snapshots, |it| it, snapshot);
            replace_if_different(&self.reports, |it| &mut it.memory, roster.memory());
        }
        result
    }

    /// Sends heartbeats. Never returns.
    pub async fn run(self: &Arc<Self>, tasks: &Tasks) {
        loop {
            let seeds = seed_list(&self.seeds, self.has_names);
            let is_looking_up =
                !seeds.unresolved.is_empty() && self.origin.elapsed() < LOOKUP_TIMEOUT;
            let (calls, mut next) = self.with(|roster, now| {
                roster.set_seeds(seeds);
                (roster.tick(now), roster.next_tick())
            });
            if !calls.is_empty() {
                self.lines.retain(&calls);
                self.seeds.warn(self.snapshots.borrow().members.len() == 1);
            }
            for call in calls {
                let this = Arc::clone(self);
                tasks.spawn(async move {
                    let on_reply = |reply| {
                        this.with(|roster, now| roster.on_reply(now, &call.to, call.round, reply));
                    };
                    this.lines.call(&call, on_reply).await;
                });
            }
            if is_looking_up {
                next = next.min(self.origin.elapsed() + LOOKUP_POLL_INTERVAL);
            }
            match self.origin.checked_add(next) {
                Some(at) => drop(timeout_at(at, self.wake.notified()).await),
                None => self.wake.notified().await,
            }
        }
    }

    /// Returns why this node is not serving, if it is still joining.
    pub fn obstacle(&self) -> Option<Obstacle> {
        locked(&self.roster).obstacle().cloned()
    }

    /// Removes whatever is at an address, or at those that its name resolves to.
    pub async fn dismiss(&self, address: &str) -> Result<(), DismissError> {
        let resolution = timeout(LOOKUP_TIMEOUT, self.seeds.names.resolve(address)).await;
        let resolved = resolution.unwrap_or_default().addresses.into_iter();
        let resolved = resolved.map(|it| Address::from(it.to_string()));
        let addresses: Vec<_> = resolved.chain([address.into()]).collect();
        self.with(|roster, now| roster.dismiss(now, &addresses))?;
        warn!(node = %self.node, address, "an operator has removed an address");
        Ok(())
    }

    fn on_notice(&self, notice: &Notice) {
        let node = &self.node;
        // Fails only if the node has stopped.
        let send = |event| _ = self.events.send(event);
        match notice {
            Notice::Joined { has_started_ring } => {
                if *has_started_ring {
                    info!(%node, "no node was serving: started a ring");
                } else {
                    info!(%node, "joined a serving node");
                }
                send(Event::Joined);
            }
            Notice::LeaseEnded(at) => {
                error!(%node, "fenced: this node was paused, or cut off from most of its cluster");
                send(Event::LeaseEnded(*at));
            }
            Notice::Expelled => {
                error!(%node, "fenced: the other nodes have removed this one");
                self.reports.send_modify(|report| report.is_expelled = true);
                send(Event::Expelled);
            }
            Notice::Added(Profile { id, address, .. }) => {
                info!(%node, peer = &**address, "{id} has joined the cluster");
            }
            Notice::Removed(Profile { id, address, .. }, proof) => {
                let peer = &**address;
                match proof {
                    Proof::Goodbye => info!(%node, peer, "{id} has left the cluster"),
                    Proof::Successor => info!(%node, peer, "{id} has restarted"),
                    Proof::Hearsay => {
                        info!(%node, peer, "{id} has been removed, according to a peer");
                    }
                    Proof::Operator => warn!(%node, peer, "{id} has been removed by an operator"),
                    Proof::Expiry => warn!(%node, peer, "{id} is down: its lease has run out"),
                }
            }
            Notice::Forgotten(Profile { id, address, .. }) => {
                warn!(%node, peer = &**address, "{id} is down");
            }
        }
    }
}

fn seed_list(seeds: &Seeds, has_names: bool) -> SeedList {
    let latest = seeds.latest();
    let addresses = latest.addresses.into_iter();
    SeedList {
        has_names,
        addresses: addresses
            .map(|(it, counts)| (it.to_string().into(), counts))
            .collect(),
        unresolved: latest.unresolved,
    }
}

/// Sets a part of a watched value, without waking anyone if it stays the same.
pub fn replace_if_different<W, T: PartialEq>(
    watch: &watch::Sender<W>,
    part: impl FnOnce(&mut W) -> &mut T,
    new: T,
) {
    watch.send_if_modified(|value| {
        let part = part(value);
        let is_different = *part != new;
        *part = new;
        is_different
    });
}
