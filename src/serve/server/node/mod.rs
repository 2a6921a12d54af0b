//! Assembles a [`Node`] from its components, starts it and shuts it down.
//!
//! A node runs four Tokio runtimes, each on its own threads:
//!
//! - The *network* runtime serves clients and the links to other nodes. If the node has a handler,
//!   clients are served on the application's runtime instead, because a handler may block.
//! - The *control* runtime runs ticks, peer handshakes and the admin listener.
//! - The *gossip* runtime runs only gossip and the [`watchdog`], so that load elsewhere cannot make
//!   a healthy node look dead.
//! - The *map* runtime maintains the partition map.
//!
//! Panics in any of the node's tasks are reported to the [`Supervisor`].

mod client_side;
mod disk_watch;
mod drain;
mod error;
mod host;
mod parts;
mod rebalance;
mod send_away;
mod view_log;
mod watchdog;

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::{FutureExt as _, OptionFuture};
use ringpost_admin::BackupService;
use ringpost_admin::Inspector;
use ringpost_admin::{Admin, CallSlots, Impersonation, MapWriter};
use ringpost_base::config::ConfigError;
use ringpost_base::error::RunError;
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::lock::locked;
use ringpost_chat::Consumer;
use ringpost_cluster::membership::Input;
use ringpost_cluster::ring::view::View;
use ringpost_common::config::Config;
use ringpost_consensus as consensus;
use ringpost_consensus::{Directory, MapHandle};
use ringpost_engine::handler::{Handle, Handler};
use ringpost_engine::router::{Router, TICK, Topology};
use ringpost_links::{LinkServices, Peers, spawn_links};
use ringpost_map::{MapState, Record};
use ringpost_messaging::feed::QUEUES;
use ringpost_net::credentials::{self, ApiKeys, Reloadable, ServerTls};
use ringpost_net::listen::addresses::{BoundSocket, Ready};
use ringpost_net::peer::{self, Command, GossipDriver, PeerGate};
use ringpost_net::runtime::clock::{Clock as _, SystemClock};
use ringpost_net::runtime::controls::ProcessControls;
use ringpost_net::runtime::supervisor::{Supervisor, propagate_panic};
use ringpost_net::runtime::tasks::{Tasks, wait_until};
use ringpost_net::runtime::threads::Threads;
use ringpost_protocol::websocket::handshake::AllowedOrigin;
use ringpost_storage as storage;
use ringpost_storage::keys::KeyFiles;
use tokio::net::TcpListener;
use tokio::runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::drain::Drain;
use self::parts::{ENDPOINTS, Parts};
use crate::backend::keys::KeyFetcher;
use crate::backend::leases;
use crate::trust::{RULES, Trust};

pub use self::client_side::ClientSide;
pub use self::error::StartError;
pub use self::parts::client_paths;

/// How long a node waits for a seed to respond before it serves clients on its own. It still needs
/// a quorum to store anything.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(5);
/// How long to batch partition proposals, so that a failover needs only a few records.
const PROPOSAL_BATCH_DELAY: Duration = Duration::from_millis(10);
/// Minimum interval between this node's proposal records. Every record, however small, costs each
/// node a pass over all partitions and each voter a disk sync. Without this limit, a repair would
/// produce one record per completed partition.
const PROPOSAL_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// How long to rest after applying a view, per unit by which the cluster's slowdown exceeds 1. A
/// view costs a new ring and a pass over all partitions.
const VIEW_REST: Duration = Duration::from_millis(300);
/// How long a cluster must stay at two voters before that is logged. A cluster that is growing or
/// shrinking passes through two voters briefly.
const TWO_VOTERS_GRACE: Duration = Duration::from_secs(2);
/// Shutdown timeout for the final gossip round, and again for the final receipts.
const FINAL_STEP_TIMEOUT: Duration = Duration::from_millis(500);
/// Shutdown timeout for the final write to the data directory.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Shutdown timeout for delivering the remaining webhook and archive events.
const FINAL_EVENTS_TIMEOUT: Duration = Duration::from_secs(3);

/// A running Ringpost node.
///
/// Start one with [`Node::start`], or with [`Node::start_with`] to add your own [`Handler`]. Call
/// [`Node::drain`] to shut it down gracefully. Dropping a `Node` stops it immediately, without
/// notifying clients or other nodes.
///
/// # Examples
///
/// ```no_run
/// # mod ringpost { pub use {ringpost_base::id, ringpost_common::config::Config, ringpost_server::Node}; }
/// use ringpost::{Config, Node, id::NodeId};
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let mut config = Config::new(NodeId::new("n1")?);
/// config.insecure_users = true;
/// let node = Node::start(config).await?;
/// println!("listening on {}", node.ready().url);
/// node.drain().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Node {
    // Field order matters for `Drop`. Gossip stops first, so that other nodes detect the failure
    // promptly. All threads stop before the remaining fields are dropped, so that the node does not
    // report its sessions as closed.
    gossip: Threads,
    map_thread: Threads,
    network: Threads,
    control: Threads,
    _stop_on_drop: DropGuard,
    tasks: Tasks,
    supervisor: Arc<Supervisor>,
    parts: Parts,
    /// Initialized by the first call to [`Node::drain`].
    drain: OnceLock<Drain>,
    /// Signals the background tasks to reload the key files and access rules.
    reloads: watch::Sender<()>,
    ready: Ready,
    handle: Handle,
    map: MapHandle,
    commands: mpsc::Sender<Command>,
    ended: watch::Receiver<Option<RunError>>,
    /// Canceled once the final write to the data directory has completed.
    journal_closed: CancellationToken,
}

impl Node {
    /// Starts a node without a handler.
    ///
    /// When this function returns, the node is listening and has started contacting its seeds. It
    /// may not have joined the cluster yet: see [`Node::why_not_ready`].
    ///
    /// # Errors
    /// Returns a [`StartError`] if the configuration is invalid, an address cannot be bound, or the
    /// data directory cannot be used.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::launch(config.into(), None).await
    }

    /// Starts a node that passes client requests through `handler`.
    ///
    /// Client sessions, and therefore the handler, run on the current Tokio runtime.
    ///
    /// # Errors
    /// See [`Node::start`].
    pub async fn start_with(config: Config, handler: impl Handler) -> Result<Self, StartError> {
        Self::launch(config.into(), Some(Arc::new(handler))).await
    }

    /// Validates the configuration and the files that it refers to. This performs the same checks
    /// as [`Node::start`], but does not bind any addresses.
    ///
    /// # Errors
    /// Returns an error for the first invalid setting.
    pub fn check(config: &Config) -> Result<(), ConfigError> {
        Prepared::new(config).map(drop)
    }

    /// Checks the conditions that can change while the configuration stays the same, which
    /// [`Node::check`] skips: that the data directory is usable, and that clients and other nodes
    /// would currently accept this node's certificates.
    ///
    /// # Errors
    /// Returns an error for the first setting that would prevent the node from starting, or make it
    /// unusable.
    pub fn check_environment(config: &Config) -> Result<(), ConfigError> {
        if let Some(path) = &config.data_dir {
            let rejected =
                |reason| ConfigError::new("data-dir", path.display(), format!("{reason}"));
            storage::check(path, config).map_err(rejected)?;
        }
        credentials::check_certificates(config)
    }

    /// Fetches the keys from each `--jwt-keys` URL once, waiting up to ten seconds.
    ///
    /// Returns a warning for each URL that currently provides no keys. These problems do not
    /// prevent a node from starting.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::check`], or an error if an issuer is not listed in
    /// `--jwt-issuer`.
    pub async fn check_key_urls(config: &Config) -> Result<Vec<String>, ConfigError> {
        if config.users.key_urls().count() == 0 {
            return Ok(Vec::new());
        }
        let trust = Prepared::new(config)?.trust;
        KeyFetcher::check(config, &trust).await
    }

    #[expect(
        clippy::unused_async,
        reason = "a node with a handler needs the caller's runtime"
    )]
    async fn launch(
        config: Arc<Config>,
        handler: Option<Arc<dyn Handler>>,
    ) -> Result<Self, StartError> {
        // The generation distinguishes this process from earlier ones with the same node ID.
        let generation = Generation(SystemClock.unix_ms());
        let prepared = Prepared::new(&config)?;
        let trust = prepared.trust;
        // Start the runtimes, and choose the one that serves clients.
        let halt = CancellationToken::new();
        let threads = |name, count| Threads::start(name, count, &halt).map_err(StartError::Threads);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let network = threads("ringpost-net", config.network_threads())?;
        let control = threads("ringpost-ctl", cores)?;
        let gossip = threads("ringpost-gossip", 1)?;
        let map_thread = threads("ringpost-map", 1)?;
        let sessions = match handler {
            None => network.handle.clone(),
            Some(_) => runtime::Handle::current(),
        };
        // Bind the ports, which determines the addresses that the node advertises.
        let clients = BoundSocket::new("listen", config.listen)?;
        let peer_socket = BoundSocket::new("peer-listen", config.peer_listen)?;
        let admin_socket = BoundSocket::new("admin-listen", config.admin_listen)?;
        let ready = Ready::new(
            config.id.clone(),
            &config,
            clients.address,
            peer_socket.address,
            admin_socket.address,
        );

        // Build the router and load the data directory, and only then start listening.
        let me = host::local_member(&config, &ready, generation);
        let membership = peer::membership(&config, host::mode(&config), me);
        let (parts, journal_writer) = Parts::new(&config, &trust, membership.view())?;
        let clients = clients.listen(&sessions)?;
        let peer_listener = peer_socket.listen(&control.handle)?;
        let admin_listener = admin_socket.listen(&control.handle)?;
        let router = Arc::clone(&parts.router);
        router.apply_view(membership.view());
        // A node whose only seed is itself has no other node to wait for.
        if config.seeds.iter().all(|seed| *seed == ready.peer) {
            router.cluster.bootstrap();
        }
        let key_fetchers = KeyFetcher::all(&config, &trust);
        let gate = Arc::new(parts.peer_gate(&config, trust.peers));
        let peers = Peers::new(Arc::clone(&gate), Arc::clone(&router), parts.relay.key());
        let peers = Arc::new(peers);
        let seeds = config.seeds.clone();
        let driver = GossipDriver::new(membership, seeds, Arc::clone(&gate), parts.host());

        let metrics = Arc::clone(&router.counters().shared);
        // Start the partition map, and assemble the node. From here on, dropping it stops its
        // tasks.
        let supervisor = Arc::new(Supervisor::new(config.id.clone(), metrics, halt));
        let tasks = Tasks::supervised(&supervisor);
        let map = start_map(
            &map_thread,
            &router,
            &peers,
            &driver,
            journal_writer.as_ref(),
            &tasks,
        );
        let node = Self {
            gossip,
            map_thread,
            map,
            network,
            control,
            _stop_on_drop: tasks.stop.clone().drop_guard(),
            ready,
            handle: parts.handle(&tasks),
            commands: driver.commands.clone(),
            ended: driver.ended.subscribe(),
            journal_closed: CancellationToken::new(),
            supervisor,
            parts,
            drain: OnceLock::new(),
            reloads: watch::Sender::default(),
            tasks,
        };
        // Spawn the remaining tasks. The client listener comes last.
        let _guard = node.control.handle.enter();
        node.spawn_background(trust.files);
        node.spawn_key_fetchers(key_fetchers);
        node.spawn_archive();
        #[cfg(feature = "postgres")]
        node.spawn_outbox();
        node.spawn_journal(journal_writer);
        node.drive_router(Arc::clone(&peers), driver.views.subscribe());
        node.serve_peers(peer_listener, gate, peers, driver);
        node.serve_admin(admin_listener, trust.api_keys, trust.admin_tls);
        let server = node.parts.client_server(
            config,
            handler,
            trust.tokens,
            trust.tls,
            prepared.allowed_origins,
            &node.tasks,
        );
        // Run the fan-out on the same runtime as the sessions that write its output, so that it
        // cannot outpace them.
        let _guard = sessions.enter();
        let tasks = &node.tasks;
        spawn_fan_out(tasks, router);
        tasks.spawn_essential("client listener", Arc::new(server).run(clients, ENDPOINTS));
        tracing::info!(node = %node.ready.id, url = node.ready.url, peer = node.ready.peer,
            admin = node.ready.admin, "started");
        Ok(node)
    }

    /// Starts the admin listener on the current runtime.
    fn serve_admin(
        &self,
        listener: TcpListener,
        api_keys: Option<Arc<Reloadable<ApiKeys>>>,
        tls: Option<ServerTls>,
    ) {
        let parts = &self.parts;
        let admin = Admin {
            centrifugo_calls: CallSlots::default(),
            router: Arc::clone(&parts.router),
            service: Arc::clone(&parts.service),
            archive: parts.archive.clone(),
            impersonation: Impersonation::new(
                Arc::clone(&parts.router),
                Arc::clone(&parts.service),
                parts.access_backend.clone().map(|backend| backend as _),
            ),
            inspector: Inspector::new(Arc::clone(&parts.router)),
            map: Box::new(AdminMap(self.map.clone())),
            backups: BackupService::new(
                Arc::clone(&parts.router),
                Arc::clone(&parts.readiness),
                parts.archive.clone(),
            ),
            readiness: Arc::clone(&parts.readiness),
            gauges: Arc::clone(&parts.gauges),
            api_keys,
            tls,
            message_bytes_max: parts.router.config.node.limits.message_bytes_max,
            client_paths: client_paths(),
            tasks: self.tasks.clone(),
        };
        // The pause detector shares the admin listener's threads. It needs its own task, because a
        // tick can take a long time even though requests are still being served.
        let router = Arc::clone(&parts.router);
        self.tasks.spawn_essential("beats", async move {
            loop {
                router.pause_detector.beat_and_sleep().await;
            }
        });
        self.tasks
            .spawn_essential("admin listener", Arc::new(admin).run(listener));
    }

    /// Spawns the background tasks on the current runtime: file reloading, lease enforcement,
    /// session commands and webhook delivery.
    fn spawn_background(&self, files: credentials::Files) {
        let tasks = &self.tasks;
        let router = &self.parts.router;
        if let Err(error) = credentials::check_certificates(&router.config.node) {
            tracing::warn!(node = %self.ready.id, %error, "a certificate will not be accepted");
        }
        let metrics = Arc::clone(&router.counters().shared);
        let permissions = Arc::clone(&self.parts.permissions);
        let reloads = self.reloads.subscribe();
        tasks.spawn_essential("files", async move {
            let on_reload = async |setting| {
                if setting == RULES {
                    permissions.rules_changed().await;
                }
            };
            files.follow(&metrics, reloads, on_reload).await;
        });
        let backend = self.parts.access_backend.clone();
        let enforcing =
            leases::enforce(Arc::clone(&self.parts.permissions), backend, tasks.clone());
        tasks.spawn_essential("leases", enforcing);
        let orders = Arc::clone(&self.parts.orders);
        tasks.spawn_essential("session commands", async move {
            orders.run_anonymous_commands().await;
        });
        let rebalancing = rebalance::run(Arc::clone(router), Arc::clone(&self.parts.service));
        tasks.spawn_essential("rebalancing", rebalancing);
        let logging = log_two_voters(self.ready.id.clone(), self.map.map_states());
        tasks.spawn_essential("two voters", logging);
        if let Some(webhooks) = &self.parts.webhooks {
            for queue in 0..QUEUES {
                let sending = Arc::clone(webhooks).send(Arc::clone(router), queue);
                tasks.spawn_essential("webhooks", sending);
                let sending = Arc::clone(webhooks).send_feed(Arc::clone(router), queue);
                tasks.spawn_essential("feed", sending);
            }
        }
    }

    /// Spawns the tasks that refresh identity providers' keys, on the current runtime.
    fn spawn_key_fetchers(&self, fetchers: Vec<KeyFetcher>) {
        let config = &self.parts.router.config.node;
        let counters = self.parts.router.counters();
        let store = config
            .data_dir
            .as_ref()
            .map(|directory| Arc::new(KeyFiles::new(directory, counters)) as _);
        for fetcher in fetchers {
            let gauges = Arc::clone(&self.parts.gauges);
            let reloads = self.reloads.subscribe();
            let fetching = fetcher.run(store.clone(), Arc::clone(counters), gauges, reloads);
            self.tasks.spawn_essential("keys", fetching);
        }
    }

    /// Spawns the archive's task, if it is enabled, on the current runtime.
    fn spawn_archive(&self) {
        let requests = locked(&self.parts.archive_requests).take();
        if let Some((archive, requests)) = self.parts.archive.clone().zip(requests) {
            self.tasks
                .spawn_essential("archive", async move { archive.run(requests).await });
        }
    }

    /// Spawns the outbox's task, if it is enabled, on the current runtime.
    #[cfg(feature = "postgres")]
    fn spawn_outbox(&self) {
        let router = &self.parts.router;
        let is_enabled = router.config.node.postgres.outbox;
        let Some(database) = self.parts.postgres.clone().filter(|_| is_enabled) else {
            return;
        };
        let relay = ringpost_archive::postgres::OutboxRelay::new(
            database,
            Arc::clone(router),
            Arc::clone(&self.parts.service),
            Arc::clone(&self.parts.readiness),
            Arc::clone(&self.parts.gauges),
        );
        self.tasks.spawn_essential("outbox", relay.run());
    }

    /// Spawns the tasks that write the data directory: one on the network runtime, and one on the
    /// current runtime.
    fn spawn_journal(&self, writer: Option<storage::JournalWriter>) {
        let tasks = &self.tasks;
        if let Some(writer) = writer.clone() {
            let _guard = self.network.handle.enter();
            tasks.spawn_essential("journal appends", writer.append());
        }
        let closed = self.journal_closed.clone();
        let writing = writer.map(|writer| writer.run(tasks.stop.clone()));
        let writing = OptionFuture::from(writing).map(move |_| closed.cancel());
        // A panic skips the final write, so that the journal is not marked complete.
        tasks.spawn_essential_until(self.supervisor.halt.clone(), "journal", writing);
    }

    /// Starts the peer listener, gossip and the watchdog.
    fn serve_peers(
        &self,
        listener: TcpListener,
        gate: Arc<PeerGate>,
        peers: Arc<Peers>,
        driver: GossipDriver,
    ) {
        let services = LinkServices {
            peers,
            network: self.network.handle.clone(),
            map: self.map.service(),
            map_runtime: self.map_thread.handle.clone(),
        };
        let server = peer::Server {
            gate,
            gossip: Some(peer::GossipPort {
                commands: self.commands.clone(),
                runtime: self.gossip.handle.clone(),
            }),
            services: Arc::new(services),
            tasks: self.tasks.clone(),
        };
        peer::serve(listener, server);
        let logging = view_log::run(driver.views.subscribe());
        self.tasks.spawn_essential("view log", logging);
        let _guard = self.gossip.handle.enter();
        self.tasks.spawn_essential("gossip", driver.run());
        watchdog::spawn(
            &self.network.handle,
            Arc::clone(&self.network.activity),
            self.ready.id.clone(),
            Arc::clone(self.parts.readiness.liveness()),
            Arc::clone(self.parts.router.counters()),
            &self.tasks,
        );
    }

    /// Spawns the tasks that drive the router: one applies cluster changes and runs ticks, one
    /// submits partition proposals, and one ends the bootstrap grace period.
    fn drive_router(&self, peers: Arc<Peers>, mut views: watch::Receiver<Arc<View>>) {
        let router = Arc::clone(&self.parts.router);
        let network = self.network.handle.clone();
        let tasks = self.tasks.clone();
        let mut map_states = self.map.map_states();
        // The map thread is already running, so apply its current state even if it never changes
        // again.
        map_states.mark_changed();
        let mut disk_watch = disk_watch::DiskWatch::new(self.commands.clone());
        // One task handles ticks, map updates and views, so that they never run concurrently.
        self.tasks.spawn_essential("ticks", async move {
            let mut ticks = tokio::time::interval(TICK);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let slowdown = &router.cluster.slowdown;
            loop {
                let mut rest = TICK;
                tokio::select! {
                    _ = router.sleep_while_idle().then(|()| ticks.tick()) => {
                        disk_watch.tick(&router);
                        router.tick();
                    }
                    Ok(()) = map_states.changed() => {
                        let map_state = map_states.borrow_and_update().clone();
                        router.apply_map_state(map_state);
                    }
                    Ok(()) = views.changed() => {
                        let view = Arc::clone(&views.borrow_and_update());
                        let before = router.topology().clone();
                        let after = apply_view(&router, view).await;
                        let _guard = network.enter();
                        spawn_links(&peers, &before, &after, &tasks);
                        rest = VIEW_REST;
                    }
                }
                // While the cluster is starved of CPU, leave some to the other threads. Changes
                // that arrive in the meantime are then applied together.
                let rest = slowdown.extra(rest);
                if !rest.is_zero() {
                    tokio::time::sleep(rest).await;
                }
            }
        });
        let router = Arc::clone(&self.parts.router);
        let map = self.map.clone();
        self.tasks.spawn_essential("proposals", async move {
            loop {
                router.cluster.wait_for_proposals().await;
                tokio::time::sleep(PROPOSAL_BATCH_DELAY).await;
                if let Some(record) = router.cluster.take_proposals() {
                    map.submit(record);
                    tokio::time::sleep(PROPOSAL_INTERVAL_MIN).await;
                }
            }
        });
        let router = Arc::clone(&self.parts.router);
        let readiness = Arc::clone(&self.parts.readiness);
        self.tasks.spawn_essential("bootstrap", async move {
            tokio::time::sleep(BOOTSTRAP_GRACE).await;
            // If a peer rejected this node for clock skew, a cluster exists, so the node must not
            // serve clients on its own.
            while readiness.has_wrong_clock() {
                tokio::time::sleep(TICK).await;
            }
            if !router.cluster.has_joined() && readiness.is_alone_despite_seeds() {
                tracing::warn!(node = %router.me(),
                    "no seed has responded: accepting connections while retrying, but storing messages requires a quorum");
            }
            router.cluster.bootstrap();
        });
    }

    /// Returns a [`Handle`] for sending messages and managing users and rooms.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Registers the controls that let operators inspect the process's settings and change its
    /// logging. Only the first call has an effect.
    #[doc(hidden)]
    pub fn offer_controls(&self, controls: impl ProcessControls + 'static) {
        self.parts
            .router
            .inspections
            .controls
            .get_or_init(|| Box::new(controls));
    }

    /// Returns this node's current view of the partition map.
    #[doc(hidden)]
    pub fn map_state(&self) -> MapState {
        self.map.map_states().borrow().clone()
    }

    /// Submits a record to the partition map on a best-effort basis.
    #[doc(hidden)]
    pub fn submit(&self, record: Record) {
        self.map.submit(record);
    }

    /// Removes members that an operator has declared permanently lost from the partition map. This
    /// works even without a quorum. Retry until [`Node::map_state`] reflects the removal.
    #[doc(hidden)]
    pub fn force_removal(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.map.force_removal(nodes.into_iter().collect());
    }

    /// Declares that none of the processes whose leases the map is waiting out are still running.
    /// `index` is the current value of `awaits_leases`.
    ///
    /// Only an application that runs every node itself can know this. Retry until
    /// [`Node::map_state`] reflects the change.
    #[doc(hidden)]
    pub fn declare_leases_over(&self, index: u64) {
        self.map.submit(Record::LeasesOver { index });
    }

    /// Waits until an operator removes this node with `ringpost remove`. The application should
    /// then call [`Node::drain`].
    ///
    /// That command is rejected for this node unless the application is awaiting this method.
    pub async fn dismissed(&self) {
        let mut dismissal = self.parts.router.inspections.is_dismissed.subscribe();
        drop(dismissal.wait_for(|is_dismissed| *is_dismissed).await);
    }

    /// Returns the node's ID and addresses.
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns the reason why clients should currently use another node, or `None` if this node is
    /// ready. This is the same check as `/readyz`.
    pub fn why_not_ready(&self) -> Option<&'static str> {
        match self.supervisor.failure() {
            Some(_) => Some("the node has failed"),
            None => self.parts.readiness.why_not_ready(),
        }
    }

    /// Triggers an immediate reload of the key, secret, certificate and access rule files and of
    /// the key URLs, instead of waiting for the next periodic check.
    ///
    /// The reload runs in the background and logs its outcome. This is the equivalent of sending
    /// SIGHUP to `ringpost serve`.
    pub fn reload(&self) {
        self.reloads.send_replace(());
    }

    /// Waits until the node stops.
    ///
    /// A node never exits the process. If this method returns an error, an application that depends
    /// on the node should either exit or start a new one.
    ///
    /// # Errors
    /// Returns a [`RunError`] if the node stopped on its own, for example after a panic.
    pub async fn wait(&self) -> Result<(), RunError> {
        let mut ended = self.ended.clone();
        let replaced = async { ended.wait_for(Option::is_some).await.ok()?.clone() };
        let replaced = self.tasks.stop.run_until_cancelled(replaced).await;
        if let Some(replaced) = replaced.flatten() {
            return Err(replaced);
        }
        // If gossip panicked, its channel closes before the supervisor records the failure, so wait
        // for the supervisor to stop the tasks.
        self.tasks.stop.cancelled().await;
        self.supervisor.failure().cloned().map_or(Ok(()), Err)
    }

    /// Shuts the node down gracefully.
    ///
    /// The node leaves the ring, redirects its clients to their new owners and hands off its
    /// partitions. It stops once that is done, or when the configured drain timeout expires.
    ///
    /// A node with a working data directory remains a cluster member, and the other nodes delay
    /// repairs in expectation of its return, unless it was [dismissed](Node::dismissed).
    ///
    /// If the node fails during the drain, this method returns immediately and [`Node::wait`]
    /// reports the cause.
    pub async fn drain(&self) {
        let draining = AssertUnwindSafe(self.hand_off_and_stop()).catch_unwind();
        if let Some(Err(panic)) = self.supervisor.halt.run_until_cancelled(draining).await {
            self.supervisor.fail("drain", &panic);
        }
    }

    /// Waits until the events that only this node can deliver have been sent. Its event feed is
    /// non-empty at this point only for partitions that no other node has taken over.
    async fn flush_events(&self, deadline: Instant) {
        if let Some(webhooks) = &self.parts.webhooks {
            webhooks.flush(deadline).await;
        }
        let router = &self.parts.router;
        let is_sent = || {
            router.feed_lag(Consumer::Webhook).is_none()
                && router.feed_lag(Consumer::Archive).is_none()
        };
        wait_until(deadline, is_sent).await;
        if !is_sent() && router.config.node.data_dir.is_none() {
            tracing::warn!(node = %self.ready.id,
                "stopped with undelivered events in the feed; unreplicated ones are lost");
        }
    }

    /// Runs the steps of a drain in order: leave the ring, move the sessions, flush the archive,
    /// hand off the partitions, step down as a voter, send the remaining events, and stop.
    async fn hand_off_and_stop(&self) {
        let config = &self.parts.router.config.node;
        let timeout = config.drain_timeout;
        let has_events = config.webhook.url.is_some() || config.archive.enabled;
        let events_timeout = if has_events {
            FINAL_EVENTS_TIMEOUT.min(timeout / 4)
        } else {
            Duration::ZERO
        };
        let started_at = Instant::now();
        let deadline = started_at + timeout;
        let router = &self.parts.router;
        let drain = self.drain.get_or_init(|| Drain::begin(Arc::clone(router)));
        let restarts = drain.restarts;
        tracing::info!(node = %self.ready.id, ?timeout, expected_back = restarts, "draining");
        if !drain.stays_member {
            self.map.begin_leaving();
        }
        // Leave the ring: announce the drain, and wait until our own view reflects it.
        let send_input = async |input| drop(self.commands.send(Command::Input(input)).await);
        let leave_ring = async {
            send_input(Input::Drain {
                is_leaving: false,
                restarts,
            })
            .await;
            let is_on_ring = || router.topology().view.me().is_some_and(|me| !me.draining);
            while is_on_ring() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = tokio::time::timeout_at(deadline.into(), leave_ring).await;
        // Reserve part of the timeout for the steps that follow moving the sessions.
        let step_timeout = FINAL_STEP_TIMEOUT.min(timeout / 4);
        let reserved = step_timeout * 2 + events_timeout;
        let handoff_deadline = deadline.checked_sub(reserved).unwrap_or(deadline);
        // Move the sessions, then announce that we are leaving.
        drain.move_sessions(handoff_deadline).await;
        // Nodes that stop at the same time wait only until we announce it.
        let flush_deadline = handoff_deadline.min(Instant::now() + events_timeout);
        drain.flush_archive(flush_deadline, handoff_deadline).await;
        send_input(Input::Drain {
            is_leaving: true,
            restarts,
        })
        .await;
        loop {
            // Hand off the partitions, then step down as a voter. If the map assigns us a partition
            // again in the meantime, start over.
            drain.wait_for_handoff(handoff_deadline).await;
            if !drain.cluster_continues() {
                break;
            }
            // Step down as a voter even if the drain is out of time. Otherwise the other nodes
            // would keep counting this one toward their quorum.
            let until = handoff_deadline.max(Instant::now() + step_timeout);
            tokio::select! {
                () = self.map.leave(started_at, until) => break,
                () = drain.needed_again(handoff_deadline) => {}
            }
        }
        // Send the remaining events, and leave the cluster.
        drain.wait_for_peers(handoff_deadline, step_timeout).await;
        drain.report_left_behind();
        let flush_deadline = Instant::now() + events_timeout;
        drain.flush_archive(flush_deadline, flush_deadline).await;
        self.flush_events(flush_deadline).await;
        router.abandon();
        send_input(Input::Leave).await;
        // Give the final packets time to go out on the open connections.
        tokio::time::sleep(peer::FINAL_PACKETS_DELAY.min(step_timeout)).await;
        // Stop the tasks. This also makes the journal writer perform its final write.
        self.tasks.stop.cancel();
        // Abort any remaining sessions.
        self.network.end.cancel();
        self.tasks.all.close();
        let written =
            tokio::time::timeout(FINAL_WRITE_TIMEOUT, self.journal_closed.cancelled()).await;
        if written.is_err() {
            tracing::error!(node = %self.ready.id,
                "stopped before the last messages were written to disk");
        }
        let _ = tokio::time::timeout(step_timeout, self.tasks.all.wait()).await;
        tracing::info!(node = %self.ready.id, "stopped");
    }
}

/// Lets the admin API change the partition map.
struct AdminMap(MapHandle);

impl MapWriter for AdminMap {
    fn write(&self, record: Record) {
        self.0.submit(record);
    }

    fn force_out(&self, node: NodeId) {
        self.0.force_removal([node].into());
    }

    fn bootstrap(&self) {
        self.0.proceed_with_bootstrap();
    }
}

/// Builds the ring of a view and applies it. When views change in quick succession, only the latest
/// one needs a ring.
///
/// This runs on a blocking thread. While one of a runtime's workers computes, the others may sleep
/// without polling its sockets, and a node that accepts no connections looks dead.
async fn apply_view(router: &Arc<Router>, view: Arc<View>) -> Arc<Topology> {
    let router = Arc::clone(router);
    let applying = tokio::task::spawn_blocking(move || {
        LazyLock::force(&view.ring);
        router.apply_view(view)
    });
    match propagate_panic(applying.await) {
        Ok(topology) => topology,
        // The runtime is shutting down, and is about to drop this task.
        Err(_) => std::future::pending().await,
    }
}

/// Logs a reminder that two voters cannot tolerate a failure, each time the cluster settles at that
/// size. Never returns.
async fn log_two_voters(node: NodeId, mut map_states: watch::Receiver<MapState>) {
    let has_two = |map_state: &MapState| map_state.voters.len() == 2;
    while map_states.wait_for(has_two).await.is_ok() {
        tokio::time::sleep(TWO_VOTERS_GRACE).await;
        if has_two(&map_states.borrow()) {
            tracing::info!(%node,
                "a cluster of two needs both nodes to accept writes; run three to \
                 tolerate a failure");
        }
        drop(map_states.wait_for(|map_state| !has_two(map_state)).await);
    }
    std::future::pending::<()>().await;
}

/// Starts the partition map's tasks on `thread`. `journal` is `None` if the node has no data
/// directory.
fn start_map(
    thread: &Threads,
    router: &Arc<Router>,
    peers: &Arc<Peers>,
    gossip: &GossipDriver,
    journal: Option<&storage::JournalWriter>,
    tasks: &Tasks,
) -> MapHandle {
    let setup = consensus::Setup {
        router: Arc::clone(router),
        peers: Arc::clone(peers),
        views: gossip.views.subscribe(),
        seeds: gossip.seeds(),
        directory: journal.map(|journal| Directory {
            coverage: journal.coverage,
            may_be_stale: journal.may_be_stale,
            had_replicas: journal.had_replicas,
        }),
    };
    let _guard = thread.handle.enter();
    MapHandle::start(setup, tasks)
}

/// Spawns the room fan-out, and the probe that measures the backlog of the threads that run it.
fn spawn_fan_out(tasks: &Tasks, router: Arc<Router>) {
    let probed = Arc::clone(&router);
    tasks.spawn_essential(
        "probe",
        async move { probed.load_shedder.run_probe().await },
    );
    tasks.spawn_essential("fan-out", async move { router.run_fan_out().await });
}

/// Values parsed from the configuration and its files, which must be valid for the node to start.
struct Prepared {
    allowed_origins: Vec<AllowedOrigin>,
    trust: Trust,
}

impl Prepared {
    fn new(config: &Config) -> Result<Self, ConfigError> {
        config.check()?;
        let parse_origin = |text: &String| {
            text.parse::<AllowedOrigin>()
                .map_err(|error| ConfigError::new("allowed-origins", text, error.to_string()))
        };
        let allowed_origins = config
            .allowed_origins
            .iter()
            .map(parse_origin)
            .collect::<Result<_, _>>()?;
        let trust = Trust::load(config)?;
        Ok(Self {
            allowed_origins,
            trust,
        })
    }
}

#[cfg(test)]
mod failure_tests;
