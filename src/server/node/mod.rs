//! Starts the parts of a node and stops them again.
//!
//! A node has threads of its own, in four runtimes. The *network* threads serve clients and the links to other nodes. The
//! *control* threads run ticks, handshakes of other nodes and the admin address. One thread has only gossip, so that nothing
//! makes a healthy node look dead. It also runs the [`watchdog`]. One thread keeps the partition map.
//! The [`Supervisor`] decides what a panic means.

mod addresses;
mod client_side;
mod disk_watch;
mod drain;
mod error;
mod parts;
mod thread_activity;
mod threads;
mod watchdog;

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::{FutureExt as _, OptionFuture};
use ringpost_base::config::{Config, ConfigError};
use ringpost_base::error::RunError;
use ringpost_base::id::{Generation, NodeId};
use ringpost_chat::Consumer;
use ringpost_cluster::map::{Record, Standing};
use ringpost_cluster::membership::{Identity, Input, Membership};
use ringpost_cluster::ring::view::{Disk, DiskState, Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_messaging::feed::QUEUES;
use ringpost_protocol::websocket::handshake::AllowedOrigin;
use ringpost_protocol::wire::GossipCodec;
use tokio::net::TcpListener;
use tokio::runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::addresses::BoundSocket;
use self::drain::Drain;
use self::parts::Parts;
use self::threads::Threads;
use crate::admin::{Admin, CallSlots, MapWriter};
use crate::backend::keys::KeyFetcher;
use crate::backend::leases;
use crate::consensus::{self, Directory, MapHandle};
use crate::credentials::{self, ApiKeys, Reloaded, ServerTls, Trust};
use crate::handler::{Handle, Handler, Program, RawHandler};
use crate::peer::{self, Command, GossipDriver, PeerGate};
use crate::router::{ProgramControls, Router, TICK};
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::runtime::supervisor::Supervisor;
use crate::runtime::tasks::{Tasks, wait_until};
use crate::service::{BackupService, Inspector};
use crate::storage;
use crate::storage::keys::KeyFiles;

pub use self::addresses::Ready;
pub use self::client_side::ClientSide;
pub use self::error::StartError;

/// After this time without an answer from a seed, a node serves clients alone. It stores nothing without a majority.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(5);
/// Time for which the proposals of partitions are gathered, so that a failover takes few records.
const PROPOSALS_GATHER: Duration = Duration::from_millis(10);
/// Minimum time between two records with this node's proposals. However small a record is, it costs each node a pass over all
/// partitions, and each voter a sync. Without the pause, a repair would cause a record for each partition that it completes.
const PROPOSALS_PAUSE: Duration = Duration::from_millis(100);
/// The log mentions two voters only after this time, because a cluster that grows or shrinks passes through two quickly.
const TWO_VOTERS_GRACE: Duration = Duration::from_secs(2);
/// Maximum time for the last gossip at shutdown, and for the last receipts.
const FINAL_STEP_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time for the last write to the data directory at shutdown.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the last events at shutdown.
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_secs(3);

/// A running node. Dropping it stops the node at once, without telling clients or other nodes.
#[derive(Debug)]
pub struct Node {
    // Fields are dropped in this order. Gossip ends first, so that other nodes notice the end at once.
    // The threads end before the rest, so that the node does not report the end of its sessions.
    gossip: Threads,
    map_thread: Threads,
    network: Threads,
    control: Threads,
    _end: DropGuard,
    tasks: Tasks,
    supervisor: Arc<Supervisor>,
    parts: Parts,
    /// Set by the first call of [`Node::drain`].
    drain: OnceLock<Drain>,
    /// Each change makes the node read its key files and rules again.
    reloads: watch::Sender<()>,
    ready: Ready,
    handle: Handle,
    map: MapHandle,
    commands: mpsc::Sender<Command>,
    ended: watch::Receiver<Option<RunError>>,
    /// Cancelled after the last write to the data directory.
    written: CancellationToken,
}

impl Node {
    /// Starts a node that speaks Ringpost's own client protocol. It listens, and begins to search for its seeds.
    ///
    /// # Errors
    /// [`StartError`] if the configuration is invalid or an address cannot be bound.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::launch(config.into(), None).await
    }

    /// Starts a node whose handler judges the requests of its sessions.
    ///
    /// # Errors
    /// See [`Node::start`].
    pub async fn start_with(config: Config, handler: impl Handler) -> Result<Self, StartError> {
        Self::launch(config.into(), Some(Program::Requests(Arc::new(handler)))).await
    }

    /// Starts a node whose sessions speak the handler's own protocol.
    ///
    /// # Errors
    /// See [`Node::start`].
    pub async fn start_raw(config: Config, handler: impl RawHandler) -> Result<Self, StartError> {
        Self::launch(config.into(), Some(Program::Frames(Arc::new(handler)))).await
    }

    /// Checks the settings and the files that they name, as [`Node::start`] does, without binding addresses.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn check(config: &Config) -> Result<(), ConfigError> {
        Prepared::new(config).map(drop)
    }

    /// Checks what [`Node::check`] leaves out, because it may change while the settings stay the same: whether the data
    /// directory can be used, and whether clients and other nodes would accept this node's certificates today.
    ///
    /// # Errors
    /// The first setting with which the node would fail to start, or be of no use.
    pub fn check_environment(config: &Config) -> Result<(), ConfigError> {
        if let Some(path) = &config.data_dir {
            let rejected =
                |reason| ConfigError::new("data-dir", path.display(), format!("{reason}"));
            storage::check(path, config).map_err(rejected)?;
        }
        credentials::check_certificates(config)
    }

    /// Fetches the keys at each URL of `--jwt-keys` once, for up to ten seconds. Returns a sentence for each URL that has
    /// none now. A node would start nevertheless.
    ///
    /// # Errors
    /// Those of [`Node::check`], and an issuer that `--jwt-issuer` does not name.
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
    async fn launch(config: Arc<Config>, program: Option<Program>) -> Result<Self, StartError> {
        let generation = Generation(SystemClock.unix_ms());
        let prepared = Prepared::new(&config)?;
        let trust = prepared.trust;
        let halt = CancellationToken::new();
        let [network, control, gossip, map_thread] =
            Threads::start(config.network_threads(), &halt).map_err(StartError::Threads)?;
        let sessions = match program {
            None => network.handle.clone(),
            Some(_) => runtime::Handle::current(),
        };
        let clients = BoundSocket::new("listen", config.listen)?;
        let peers = BoundSocket::new("peer-listen", config.peer_listen)?;
        let operators = BoundSocket::new("admin-listen", config.admin_listen)?;
        let ready = Ready::new(&config, clients.address, peers.address, operators.address);

        let me = own_member(&config, &ready, generation);
        let (seed, partitions) = (Seed::of_cluster(&config.cluster), Partitions::DEFAULT);
        let alone = View::new(config.id.clone(), seed, partitions, vec![me.clone()]);
        let (parts, journal_writer) = Parts::new(&config, &trust, Arc::new(alone))?;
        let clients = clients.listen(&sessions)?;
        let peers = peers.listen(&control.handle)?;
        let operators = operators.listen(&control.handle)?;
        let router = Arc::clone(&parts.router);
        let membership = membership(&config, me);
        router.apply_view(membership.view());
        // The node has no seed but itself, so there is nobody to wait for.
        if config.seeds.iter().all(|seed| *seed == ready.peer) {
            router.cluster.found();
        }
        let key_fetchers = KeyFetcher::all(&config, &trust);
        let gate = PeerGate::new(&config, trust.peers, Arc::clone(&router), parts.relay.key());
        let (gate, readiness) = (Arc::new(gate), Arc::clone(&parts.readiness));
        let driver = GossipDriver::new(
            membership,
            config.seeds.clone(),
            Arc::clone(&gate),
            readiness,
        );

        let counters = Arc::clone(router.counters());
        let supervisor = Arc::new(Supervisor::new(config.id.clone(), counters, halt));
        let tasks = Tasks::supervised(&supervisor);
        let map = start_map(
            &map_thread,
            &router,
            &gate,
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
            _end: tasks.stop.clone().drop_guard(),
            ready,
            handle: parts.handle(&tasks),
            commands: driver.commands.clone(),
            ended: driver.ended.subscribe(),
            written: CancellationToken::new(),
            supervisor,
            parts,
            drain: OnceLock::new(),
            reloads: watch::Sender::default(),
            tasks,
        };
        let _inside = node.control.handle.enter();
        node.spawn_background(trust.files);
        node.fetch_keys(key_fetchers);
        #[cfg(feature = "postgres")]
        node.use_database(trust.postgres);
        node.spawn_journal(journal_writer);
        node.follow_views(Arc::clone(&gate), driver.views.subscribe());
        node.serve_peers(peers, gate, driver);
        node.serve_operators(operators, trust.api_keys, trust.admin_tls);
        let server = node.parts.client_server(
            config,
            program,
            trust.tokens,
            trust.tls,
            prepared.allowed_origins,
            &node.tasks,
        );
        // These tasks run on the same runtime as the sessions, which write out what the fan-out queues. So nothing piles up.
        let _inside = sessions.enter();
        let tasks = &node.tasks;
        let probed = Arc::clone(&router);
        tasks.spawn_essential(
            "probe",
            async move { probed.load_shedder.keep_probing().await },
        );
        tasks.spawn_essential("fan-out", async move { router.keep_fanning_out().await });
        tasks.spawn_essential("client listener", Arc::new(server).run(clients));
        tracing::info!(node = %node.ready.id, url = node.ready.url, peer = node.ready.peer,
            admin = node.ready.admin, "started");
        Ok(node)
    }

    /// Serves the admin address, on the present runtime.
    fn serve_operators(
        &self,
        listener: TcpListener,
        api_keys: Option<Arc<Reloaded<ApiKeys>>>,
        tls: Option<ServerTls>,
    ) {
        let parts = &self.parts;
        let admin = Admin {
            centrifugo_calls: CallSlots::default(),
            router: Arc::clone(&parts.router),
            service: Arc::clone(&parts.service),
            inspector: Inspector::new(Arc::clone(&parts.router)),
            map: Box::new(self.map.clone()),
            backups: BackupService::new(Arc::clone(&parts.router), Arc::clone(&parts.readiness)),
            readiness: Arc::clone(&parts.readiness),
            gauges: Arc::clone(&parts.gauges),
            api_keys,
            tls,
            message_bytes_max: parts.router.config.node.limits.message_bytes_max,
            client_paths: crate::frontend::client_paths(),
            tasks: self.tasks.clone(),
        };
        // On the threads of the admin address, and apart from the ticks, which may take long while calls are served.
        let router = Arc::clone(&parts.router);
        self.tasks.spawn_essential("beats", async move {
            loop {
                tokio::time::sleep(router.pause_detector.beat()).await;
            }
        });
        self.tasks
            .spawn_essential("admin listener", Arc::new(admin).run(listener));
    }

    /// Starts the background tasks on the present runtime: reloading files, enforcing leases, and sending webhooks.
    fn spawn_background(&self, files: credentials::Files) {
        let (tasks, router) = (&self.tasks, &self.parts.router);
        if let Err(error) = credentials::check_certificates(&router.config.node) {
            tracing::warn!(node = %self.ready.id, %error, "a certificate will not be accepted");
        }
        let (counters, gauges) = (
            Arc::clone(router.counters()),
            Arc::clone(&self.parts.gauges),
        );
        let permissions = Arc::clone(&self.parts.permissions);
        let reloads = self.reloads.subscribe();
        tasks.spawn_essential("files", async move {
            let on_new_rules = || permissions.rules_changed();
            files
                .follow(&counters, &gauges, reloads, on_new_rules)
                .await;
        });
        let backend = self.parts.access_backend.clone();
        let enforcing =
            leases::enforce(Arc::clone(&self.parts.permissions), backend, tasks.clone());
        tasks.spawn_essential("leases", enforcing);
        let orders = Arc::clone(&self.parts.orders);
        tasks.spawn_essential("orders", async move { orders.keep_ordering().await });
        let telling = log_two_voters(self.ready.id.clone(), self.map.standings());
        tasks.spawn_essential("two voters", telling);
        if let Some(webhooks) = &self.parts.webhooks {
            for queue in 0..QUEUES {
                let sending = Arc::clone(webhooks).send(Arc::clone(router), queue);
                tasks.spawn_essential("webhooks", sending);
                let sending = Arc::clone(webhooks).send_feed(Arc::clone(router), queue);
                tasks.spawn_essential("feed", sending);
            }
        }
    }

    /// Keeps the keys of identity providers up to date, on the present runtime.
    fn fetch_keys(&self, fetchers: Vec<KeyFetcher>) {
        let (config, counters) = (&self.parts.router.config.node, self.parts.router.counters());
        if let Some(warning) = config.users.audience_warning() {
            tracing::warn!(node = %self.ready.id, "{warning}");
        }
        let store = config
            .data_dir
            .as_ref()
            .map(|directory| Arc::new(KeyFiles::new(directory, counters)) as _);
        for fetcher in fetchers {
            let (gauges, reloads) = (Arc::clone(&self.parts.gauges), self.reloads.subscribe());
            let fetching = fetcher.run(store.clone(), Arc::clone(counters), gauges, reloads);
            self.tasks.spawn_essential("keys", fetching);
        }
    }

    /// Writes and reads the archive, and sends the messages of the outbox table, on the present runtime.
    #[cfg(feature = "postgres")]
    fn use_database(&self, login: Option<Arc<Reloaded<credentials::PostgresLogin>>>) {
        use crate::backend::postgres::{Archive, Database, OutboxRelay};
        use crate::storage::archive::ArchiveFile;
        use ringpost_base::util::lock::locked;
        let Some(login) = login else { return };
        let router = &self.parts.router;
        let database = Arc::new(Database::new(login, Arc::clone(router)));
        if let Some(requests) = locked(&self.parts.archive_requests).take() {
            let saved = router.config.node.data_dir.clone().map(|directory| {
                Arc::new(ArchiveFile::new(directory, Arc::clone(router.counters()))) as _
            });
            let (database, router) = (Arc::clone(&database), Arc::clone(router));
            self.tasks.spawn_essential("archive", async move {
                // The archive knows a writer by its generation, which gossip may raise on joining.
                while !router.cluster.has_joined() {
                    tokio::time::sleep(TICK).await;
                }
                Archive::new(database, router).run(requests, saved).await;
            });
        }
        if !router.config.node.postgres.outbox {
            return;
        }
        let relay = OutboxRelay::new(
            database,
            Arc::clone(router),
            Arc::clone(&self.parts.service),
            Arc::clone(&self.parts.readiness),
            Arc::clone(&self.parts.gauges),
        );
        self.tasks.spawn_essential("outbox", relay.run());
    }

    /// Writes the journal to the data directory, on the present runtime.
    fn spawn_journal(&self, writer: Option<storage::JournalWriter>) {
        let tasks = &self.tasks;
        let (written, stop) = (self.written.clone(), tasks.stop.clone());
        let writing = writer.map(|writer| writer.run(stop));
        let writing = OptionFuture::from(writing).map(move |_| written.cancel());
        // After a panic there is no last write: the journal must not count as complete.
        tasks.spawn_essential_until(self.supervisor.halt.clone(), "journal", writing);
    }

    /// Serves the other nodes, and drives the membership.
    fn serve_peers(&self, listener: TcpListener, gate: Arc<PeerGate>, driver: GossipDriver) {
        let server = peer::Server {
            gate,
            commands: self.commands.clone(),
            network: self.network.handle.clone(),
            gossip: self.gossip.handle.clone(),
            map: self.map.service(),
            map_runtime: self.map_thread.handle.clone(),
            tasks: self.tasks.clone(),
        };
        peer::serve(listener, server);
        let _inside = self.gossip.handle.enter();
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

    /// Publishes new views, runs the links to new members, and drives the ticks.
    fn follow_views(&self, gate: Arc<PeerGate>, mut views: watch::Receiver<Arc<View>>) {
        let router = Arc::clone(&self.parts.router);
        let (network, tasks) = (self.network.handle.clone(), self.tasks.clone());
        let mut standings = self.map.standings();
        // The map's thread is already running, so apply its current standing even if it does not change again.
        standings.mark_changed();
        let mut disk_watch = disk_watch::DiskWatch::new(self.commands.clone());
        // Views, standings and ticks share a task, so that they are never handled at the same time.
        self.tasks.spawn_essential("ticks", async move {
            let mut ticks = tokio::time::interval(TICK);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    _ = ticks.tick() => {
                        disk_watch.tick(&router);
                        router.tick();
                    }
                    Ok(()) = standings.changed() => {
                        let standing = standings.borrow_and_update().clone();
                        router.apply_standing(standing);
                    }
                    Ok(()) = views.changed() => {
                        let view = Arc::clone(&views.borrow_and_update());
                        // Build the ring here, so that neither a message nor gossip has to wait for it. Of
                        // many views in a row, only the last one then needs a ring.
                        LazyLock::force(&view.ring);
                        let before = router.topology().clone();
                        let now = router.apply_view(view);
                        let _inside = network.enter();
                        peer::spawn_links(&gate, &before, &now, &tasks);
                    }
                }
            }
        });
        let (router, map) = (Arc::clone(&self.parts.router), self.map.clone());
        self.tasks.spawn_essential("proposals", async move {
            loop {
                router.cluster.wait_for_proposals().await;
                tokio::time::sleep(PROPOSALS_GATHER).await;
                if let Some(record) = router.cluster.take_proposals() {
                    map.submit(record);
                    tokio::time::sleep(PROPOSALS_PAUSE).await;
                }
            }
        });
        let router = Arc::clone(&self.parts.router);
        let readiness = Arc::clone(&self.parts.readiness);
        self.tasks.spawn_essential("bootstrap", async move {
            tokio::time::sleep(BOOTSTRAP_GRACE).await;
            // A node that was refused for its clock knows that a cluster exists. It must not serve clients alone.
            while readiness.has_wrong_clock() {
                tokio::time::sleep(TICK).await;
            }
            if !router.cluster.has_joined() && readiness.is_alone_in_spite_of_seeds() {
                tracing::warn!(node = %router.me(),
                    "no seed has answered: this node serves clients alone, and goes on trying");
            }
            router.cluster.found();
        });
    }

    /// Returns a handle that sends messages from anywhere in the program.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Lets operators read the program's settings and change its log. Only the first call counts.
    #[doc(hidden)]
    pub fn offer_controls(&self, controls: impl ProgramControls + 'static) {
        self.parts
            .router
            .inspections
            .controls
            .get_or_init(|| Box::new(controls));
    }

    /// Returns what this node knows of the partition map.
    #[doc(hidden)]
    pub fn standing(&self) -> Standing {
        self.map.standings().borrow().clone()
    }

    /// Submits a record to the partition map. It may get lost.
    #[doc(hidden)]
    pub fn submit(&self, record: Record) {
        self.map.submit(record);
    }

    /// Removes members from the partition map, on an operator's word that they are gone for good. That also works
    /// without a majority. Repeat it until [`Node::standing`] shows the result.
    #[doc(hidden)]
    pub fn force_removal(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.map.force_removal(nodes.into_iter().collect());
    }

    /// Declares that none of the processes is running that this value of `awaits_leases` waits for. Only a
    /// program that runs all nodes itself can know that. Repeat it until [`Node::standing`] shows the result.
    #[doc(hidden)]
    pub fn declare_leases_over(&self, index: u64) {
        self.map.submit(Record::LeasesOver { index });
    }

    /// Waits until an operator removes this node with `ringpost remove`. The program should then call [`Node::drain`].
    /// While no program waits here, that command is refused for this node.
    pub async fn dismissed(&self) {
        let mut orders = self.parts.router.inspections.is_dismissed.subscribe();
        drop(orders.wait_for(|is_dismissed| *is_dismissed).await);
    }

    /// Returns the node's addresses.
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns why clients should use another node for now, like `/readyz`, or `None` if the node is ready.
    pub fn why_not_ready(&self) -> Option<&'static str> {
        match self.supervisor.failure() {
            Some(_) => Some("the node has failed"),
            None => self.parts.readiness.why_not_ready(),
        }
    }

    /// Reads the files with keys, secrets, certificates and rules now, and the URLs with keys, without waiting for the next
    /// check. The log has the result.
    pub fn reload(&self) {
        self.reloads.send_replace(());
    }

    /// Waits until the node ends by itself. A node never ends the process: a program that needs it should end, or start
    /// a new one, when this returns an error.
    ///
    /// # Errors
    /// [`RunError`]: the reason.
    pub async fn wait(&self) -> Result<(), RunError> {
        let mut ended = self.ended.clone();
        let replaced = async { ended.wait_for(Option::is_some).await.ok()?.clone() };
        let replaced = self.tasks.stop.run_until_cancelled(replaced).await;
        if let Some(replaced) = replaced.flatten() {
            return Err(replaced);
        }
        // If gossip has panicked, its channel closes before the supervisor knows.
        self.tasks.stop.cancelled().await;
        self.supervisor.failure().cloned().map_or(Ok(()), Err)
    }

    /// Stops the node gracefully: leaves the ring, redirects the clients to their new owners, and ends when they are
    /// gone or after the configured time. A node with a working data directory stays a member, and the others wait for it
    /// with their repairs, unless it was [dismissed](Node::dismissed). Ends at once if the node fails; [`Node::wait`] then returns the reason.
    pub async fn drain(&self) {
        let draining = AssertUnwindSafe(self.hand_over_and_stop()).catch_unwind();
        if let Some(Err(panic)) = self.supervisor.halt.run_until_cancelled(draining).await {
            self.supervisor.fail("drain", &panic);
        }
    }

    /// Waits until the events that only this node can send are sent. It still has a
    /// feed only if no other node has taken its partitions.
    async fn send_last_events(&self, deadline: Instant) {
        if let Some(webhooks) = &self.parts.webhooks {
            webhooks.flush(deadline).await;
        }
        let router = &self.parts.router;
        let is_sent = || {
            [Consumer::Webhook, Consumer::Archive].map(|consumer| router.feed_lag(consumer))
                == [None; 2]
        };
        wait_until(deadline, is_sent).await;
        if !is_sent() && router.config.node.data_dir.is_none() {
            tracing::warn!(node = %self.ready.id, "stopped with events in the feed; those without another copy are lost");
        }
    }

    /// Runs the steps of a drain: leaves the ring, moves the sessions, hands over the
    /// partitions and the vote, sends the last events, and stops.
    async fn hand_over_and_stop(&self) {
        let config = &self.parts.router.config.node;
        let timeout = config.drain_timeout;
        let has_events = config.webhook.url.is_some() || config.postgres.archive;
        let events_timeout = LAST_EVENTS_TIMEOUT.min(timeout / 4) * u32::from(has_events);
        let began = Instant::now();
        let deadline = began + timeout;
        let router = &self.parts.router;
        let drain = self.drain.get_or_init(|| Drain::begin(Arc::clone(router)));
        let restarts = drain.restarts;
        tracing::info!(node = %self.ready.id, ?timeout, expected_back = restarts, "draining");
        if !drain.stays_member {
            self.map.begin_leaving();
        }
        let tell = async |input| drop(self.commands.send(Command::Input(input)).await);
        let left_the_ring = async {
            tell(Input::Drain {
                is_leaving: false,
                restarts,
            })
            .await;
            let is_on_ring = || router.topology().view.me().is_some_and(|me| !me.draining);
            while is_on_ring() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = tokio::time::timeout_at(deadline.into(), left_the_ring).await;
        // Reserve the end of the timeout for the steps that follow the move of the sessions.
        let step_timeout = FINAL_STEP_TIMEOUT.min(timeout / 4);
        let last = step_timeout * 2 + events_timeout;
        let sessions_until = deadline.checked_sub(last).unwrap_or(deadline);
        drain.move_sessions(sessions_until).await;
        tell(Input::Drain {
            is_leaving: true,
            restarts,
        })
        .await;
        loop {
            drain.wait_until_handed_over(sessions_until).await;
            if !drain.cluster_goes_on() {
                break;
            }
            // Give up the vote even if the drain has used up its time. Otherwise the others
            // would still count this node for their majority.
            let until = sessions_until.max(Instant::now() + step_timeout);
            tokio::select! {
                () = self.map.leave(began, until) => break,
                () = drain.needed_again(sessions_until) => {}
            }
        }
        drain.report_left_behind();
        self.send_last_events(Instant::now() + events_timeout).await;
        router.abandon();
        tell(Input::Leave).await;
        // Gives the last packets time to leave on open connections.
        tokio::time::sleep(peer::FINAL_PACKETS_TIME.min(step_timeout)).await;
        self.tasks.stop.cancel();
        // Ends the sessions that are left.
        self.network.end.cancel();
        self.tasks.all.close();
        let written = tokio::time::timeout(LAST_WRITE_TIMEOUT, self.written.cancelled()).await;
        if written.is_err() {
            tracing::error!(node = %self.ready.id, "stopped before the last messages were written to disk");
        }
        let _ = tokio::time::timeout(step_timeout, self.tasks.all.wait()).await;
        tracing::info!(node = %self.ready.id, "stopped");
    }
}

impl MapWriter for MapHandle {
    fn write(&self, record: Record) {
        self.submit(record);
    }

    fn force_out(&self, node: NodeId) {
        self.force_removal([node].into());
    }

    fn bootstrap(&self) {
        self.proceed_with_bootstrap();
    }
}

/// Logs that two voters cannot survive a failure, each time that the cluster settles at two. Never returns.
async fn log_two_voters(node: NodeId, mut standings: watch::Receiver<Standing>) {
    let has_two = |standing: &Standing| standing.voters.len() == 2;
    while standings.wait_for(has_two).await.is_ok() {
        tokio::time::sleep(TWO_VOTERS_GRACE).await;
        if has_two(&standings.borrow()) {
            tracing::info!(%node,
                "a cluster of two accepts no writes without both nodes: it takes three to survive a failure");
        }
        drop(standings.wait_for(|standing| !has_two(standing)).await);
    }
    std::future::pending::<()>().await;
}

/// Starts the tasks of the partition map on their thread. `journal` is `None` without a data directory.
fn start_map(
    thread: &Threads,
    router: &Arc<Router>,
    gate: &Arc<PeerGate>,
    gossip: &GossipDriver,
    journal: Option<&storage::JournalWriter>,
    tasks: &Tasks,
) -> MapHandle {
    let setup = consensus::Setup {
        router: Arc::clone(router),
        gate: Arc::clone(gate),
        views: gossip.views.subscribe(),
        seeds: gossip.seed_addresses(),
        directory: journal.map(|journal| Directory {
            coverage: journal.coverage,
            may_be_old: journal.may_be_old,
            had_copies: journal.had_copies,
        }),
    };
    let _inside = thread.handle.enter();
    MapHandle::start(setup, tasks)
}

/// Returns this node as a member.
fn own_member(config: &Config, ready: &Ready, generation: Generation) -> Member {
    Member {
        id: config.id.clone(),
        generation,
        revision: 0,
        peer: ready.peer.as_str().into(),
        url: ready.url.as_str().into(),
        weight: config.weight,
        zone: config.zone.clone(),
        replicas: config.replicas,
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        disk: config.data_dir.is_some().then_some(Disk {
            state: DiskState::Working,
        }),
        state: MemberState::Alive,
    }
}

/// Creates the membership of a node that has met no other yet.
fn membership(config: &Config, me: Member) -> Membership<GossipCodec> {
    let identity = Identity::new(me);
    let (cluster, seeds, random) = (&config.cluster, config.seeds.clone(), rand::random());
    Membership::new(identity, cluster, seeds, config.gossip, GossipCodec, random)
        .with_networks(config.peer_networks())
}

/// The values that are parsed from settings and files. They must be valid before the node starts.
struct Prepared {
    allowed_origins: Vec<AllowedOrigin>,
    trust: Trust,
}

impl Prepared {
    fn new(config: &Config) -> Result<Self, ConfigError> {
        config.check()?;
        let origin = |text: &String| {
            text.parse::<AllowedOrigin>()
                .map_err(|why| ConfigError::new("allowed-origins", text, why.to_string()))
        };
        let allowed_origins = config.allowed_origins.iter().map(origin);
        let allowed_origins = allowed_origins.collect::<Result<_, _>>()?;
        let trust = Trust::load(config)?;
        Ok(Self {
            allowed_origins,
            trust,
        })
    }
}

#[cfg(test)]
mod failure_tests;
