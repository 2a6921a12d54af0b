//! Starts a proxy node, and stops it.
//!
//! All connections are served on the *network* threads. Gossip and the app's checks have a thread
//! of their own, so that load does not make a healthy node look dead.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::config::{ConfigError, NodeConfig};
use ringpost_base::error::RunError;
use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::membership::Input;
use ringpost_cluster::ring::view::{Member, Standing};
use ringpost_net::credentials::{self, ApiKeys, Files, PeerTls, Reloadable, ServerTls};
use ringpost_net::listen::addresses::{BindError, BoundSocket, Ready};
use ringpost_net::peer::{self, Command, GossipDriver, PeerGate};
use ringpost_net::runtime::clock::{Clock as _, SystemClock};
use ringpost_net::runtime::controls::ProcessControls;
use ringpost_net::runtime::local_ports;
use ringpost_net::runtime::process::open_files_max;
use ringpost_net::runtime::supervisor::Supervisor;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_net::runtime::threads::Threads;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::app::App;
use crate::capacity::Capacity;
use crate::cluster::Cluster;
use crate::config::{AppAddress, ProxyConfig};
use crate::error_log::ErrorLog;
use crate::forward::Forwarder;
use crate::peers::Peers;
use crate::ports::admin::AdminPort;
use crate::ports::client::ClientPort;
use crate::ports::listener::{Listener, Port};
use crate::ports::peer::PeerPort;
use crate::rules::mode::{AppState, MODE, POLICY};
use crate::rules::target::is_stopping;
use crate::tunnel::GRACE;

/// How long a stopping node keeps routing requests, in addition to the handoff delay: the grace
/// period of its releases, and time to find the keys' next holders.
const DRAIN_ROUTING_TIMEOUT: Duration = GRACE.saturating_add(Duration::from_millis(500));
/// How long it waits for their responses, also from its start and in addition to the delay.
const DRAIN_TIMEOUT: Duration = GRACE.saturating_mul(2);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a node could not start. No threads or tasks are left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("cannot start the node's threads: {0}")]
    Threads(#[from] io::Error),
}

/// A running proxy node. Dropping it stops it immediately.
pub struct ProxyNode {
    _threads: [Threads; 2],
    ready: Ready,
    forwarder: Arc<Forwarder>,
    supervisor: Arc<Supervisor>,
    gossip: mpsc::Sender<Command>,
    /// Set if another process has taken this node's ID.
    replaced: watch::Receiver<Option<RunError>>,
    /// Closes the client port.
    stop_accepting: CancellationToken,
    reloads: watch::Sender<()>,
}

impl ProxyNode {
    /// Validates the configuration and the files that it refers to, without binding any address.
    /// Unlike [`Self::start`], it also looks up the seeds. Returns the node's ID.
    pub fn check(config: &ProxyConfig) -> Result<NodeId, ConfigError> {
        config.check()?;
        config.check_peer_address()?;
        let id = config.node_id(config.node.peer_listen);
        Trust::load(&id, &config.node).map(|_| id)
    }

    /// Starts a node. When this returns, it is listening, but may not have joined its cluster.
    pub fn start(
        config: ProxyConfig,
        controls: impl ProcessControls + 'static,
    ) -> Result<Self, StartError> {
        config.check()?;
        let clients = BoundSocket::new("listen", config.node.listen)?;
        let peers = BoundSocket::new("peer-listen", config.node.peer_listen)?;
        let admin = BoundSocket::new("admin-listen", config.node.admin_listen)?;
        let id = config.node_id(peers.address);
        let ready = Ready::new(
            id.clone(),
            &config.node,
            clients.address,
            peers.address,
            admin.address,
        );
        let trust = Trust::load(&id, &config.node)?;
        let halt = CancellationToken::new();
        let network = Threads::start("ringpost-net", config.node.network_threads(), &halt)?;
        let control = Threads::start("ringpost-gossip", 1, &halt)?;
        let clients = clients.listen(&network.handle)?;
        let peers = peers.listen(&network.handle)?;
        let admin = admin.listen(&network.handle)?;

        let generation = Generation(SystemClock.unix_ms());
        let me = Member {
            weight: config.node.weight,
            metadata: AppState::Down.into(),
            standing: Standing::NONE,
            ..Member::new(id.clone(), generation, &ready.peer, &ready.url)
        };
        let membership = peer::membership(&config.node, MODE, me).with_policy(POLICY);
        let cluster = Arc::new(Cluster::new(&config, membership.view()));
        let gate = PeerGate::new(
            id.clone(),
            &config.node,
            MODE,
            trust.peers,
            Arc::clone(&cluster) as _,
        );
        let gate = Arc::new(gate);
        let driver = GossipDriver::new(membership, config.node.seeds.clone(), Arc::clone(&gate));
        let metrics = Arc::clone(&cluster.shared_metrics);
        let supervisor = Arc::new(Supervisor::new(id.clone(), metrics, halt));
        let tasks = Tasks::supervised(&supervisor);
        let app_needs_ports = matches!(config.upstream, AppAddress::Tcp(_));
        let capacity = Capacity::new(open_files_max(), local_ports::count(), app_needs_ports);
        let forwarder = Arc::new(Forwarder {
            errors: ErrorLog::new(id, Arc::clone(&cluster.metrics)),
            app: App::new(config.upstream.clone(), capacity.spare),
            capacity,
            config,
            cluster,
            peers: Arc::new(Peers::new(Arc::clone(&gate))),
            controls: Box::new(controls),
            slow_app_log: Mutex::default(),
            tasks: tasks.clone(),
        });
        let [on_network, on_control] = [&network, &control].map(|threads| threads.handle.clone());
        let node = Self {
            _threads: [control, network],
            ready,
            forwarder: Arc::clone(&forwarder),
            supervisor,
            gossip: driver.commands.clone(),
            replaced: driver.ended.subscribe(),
            stop_accepting: tasks.stop.child_token(),
            reloads: watch::Sender::default(),
        };
        {
            let _guard = on_control.enter();
            node.spawn_background(driver, trust.files);
        }

        let _guard = on_network.enter();
        let server = peer::Server {
            gate,
            commands: node.gossip.clone(),
            gossip: on_control,
            services: Arc::new(PeerPort(Arc::clone(&forwarder))),
            tasks: tasks.clone(),
        };
        peer::serve(peers, server);
        // Questions share the connections to peers, so they belong on the same threads.
        let (cluster, peers) = (Arc::clone(&forwarder.cluster), Arc::clone(&forwarder.peers));
        let subtasks = tasks.clone();
        let tending = async move { cluster.tend_holds(&peers, &subtasks).await };
        tasks.spawn_essential("holds", tending);
        let port = Port::Admin(AdminPort {
            api_keys: trust.api_keys,
        });
        let listener = Listener::new(Arc::clone(&forwarder), port, trust.admin_tls);
        tasks.spawn_essential("admin listener", listener.run(admin, tasks.stop.clone()));
        let listener = Listener::new(forwarder, Port::Client(ClientPort::default()), trust.tls);
        tasks.spawn_essential(
            "client listener",
            listener.run(clients, node.stop_accepting.clone()),
        );
        let Ready {
            id,
            url,
            peer,
            admin,
        } = &node.ready;
        let NodeConfig { cluster, seeds, .. } = &node.forwarder.config.node;
        tracing::info!(node = %id, url, peer, admin, cluster, seeds = seeds.join(","), "started");
        Ok(node)
    }

    /// Spawns gossip and the other background tasks on the current runtime.
    fn spawn_background(&self, driver: GossipDriver, files: Files) {
        let forwarder = Arc::clone(&self.forwarder);
        if let Err(error) = credentials::check_certificates(&forwarder.config.node) {
            tracing::warn!(node = %self.ready.id, %error, "a certificate will not be accepted");
        }
        let views = driver.views.subscribe();
        let (gossip, reloads) = (self.gossip.clone(), self.reloads.subscribe());
        let tasks = &self.forwarder.tasks;
        tasks.spawn_essential("gossip", driver.run());
        tasks.spawn_essential("background", async move {
            let Forwarder {
                config,
                cluster,
                app,
                peers,
                ..
            } = &*forwarder;
            tokio::join!(
                cluster.follow(views),
                cluster.watch_app(config, app, &gossip),
                cluster.join(config, &gossip),
                app.expire(),
                peers.expire(),
                files.follow(&cluster.shared_metrics, reloads, async |_| {}),
            );
        });
    }

    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns the reason that `/readyz` gives, or `None` if the node is ready.
    pub fn why_not_ready(&self) -> Option<String> {
        self.forwarder.cluster.why_not_ready()
    }

    /// Reloads the key, secret and certificate files now, rather than at the next periodic check.
    pub fn reload(&self) {
        self.reloads.send_replace(());
    }

    /// Waits until the node stops. Returns an error unless that is the end of [`Self::drain`].
    pub async fn wait(&self) -> Result<(), RunError> {
        let mut replaced = self.replaced.clone();
        tokio::select! {
            Ok(error) = replaced.wait_for(Option::is_some) => error.clone().map_or(Ok(()), Err),
            () = self.forwarder.tasks.stop.cancelled() => {
                self.supervisor.failure().cloned().map_or(Ok(()), Err)
            }
        }
    }

    /// Leaves the ring, releases every key, leaves the cluster, and stops the node.
    pub async fn drain(&self) {
        let Forwarder {
            config,
            cluster,
            tasks,
            ..
        } = &*self.forwarder;
        // Fails only if the node has stopped.
        let announce = async |input| drop(self.gossip.send(Command::Input(input)).await);
        self.stop_accepting.cancel();
        let keys = cluster.holder.count();
        tracing::info!(node = %self.ready.id, keys, "moving all keys away, because the node is stopping");
        // The resulting view is also what releases the keys, and closes all other connections.
        announce(Input::Drain {
            is_leaving: false,
            restarts: false,
        })
        .await;
        cluster.in_progress.close();
        let released = async || {
            while cluster.holder.count() > 0 {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        let releasing = async {
            cluster.until(is_stopping).await;
            let delay_end = Instant::now() + config.timing.handoff_delay;
            // Requests for this node's own keys, such as its app's deliveries, outlast their holds.
            let idle = async {
                released().await;
                cluster.in_progress.wait().await;
            };
            let _ = timeout_at(delay_end + DRAIN_ROUTING_TIMEOUT, idle).await;
            let _ = cluster.has_stopped_routing.set(());
            let _ = timeout_at(delay_end + DRAIN_TIMEOUT, cluster.in_progress.wait()).await;
            // Leaving voids the holds, so no timeout may cut this short. Each release is bounded.
            released().await;
        };
        tokio::select! {
            () = releasing => {}
            // The node has failed, or has been replaced.
            _ = self.wait() => {}
        }
        announce(Input::Leave).await;
        sleep(peer::FINAL_PACKETS_DELAY).await;
        tasks.stop.cancel();
        tracing::info!(node = %self.ready.id, "stopped");
    }
}

/// The keys, secrets and certificates, each `None` unless it is configured.
struct Trust {
    peers: Option<Arc<PeerTls>>,
    api_keys: Option<Arc<Reloadable<ApiKeys>>>,
    tls: Option<ServerTls>,
    admin_tls: Option<ServerTls>,
    files: Files,
}

impl Trust {
    fn load(id: &NodeId, config: &NodeConfig) -> Result<Self, ConfigError> {
        const PROTOCOLS: &[&[u8]] = &[b"http/1.1"];
        let mut files = Files::default();
        let has_peer_tls = config.peers.is_enabled();
        let peers = has_peer_tls.then(|| credentials::peers::load(id, config, &mut files));
        let tls = [("tls-cert", &config.tls_cert), ("tls-key", &config.tls_key)];
        let admin_cert = ("admin-tls-cert", &config.admin_tls_cert);
        let admin_tls = [admin_cert, ("admin-tls-key", &config.admin_tls_key)];
        Ok(Self {
            peers: peers.transpose()?,
            api_keys: ApiKeys::load(config, &mut files).transpose()?,
            tls: ServerTls::load(tls, PROTOCOLS, &mut files)?,
            admin_tls: ServerTls::load(admin_tls, PROTOCOLS, &mut files)?,
            files,
        })
    }
}
