//! Starts a proxy node, and stops it.
//!
//! All connections are served on the *network* threads. Gossip and the app's checks have a thread
//! of their own, so that load does not make a healthy node look dead.

use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use ringpost_base::config::{ConfigError, NodeConfig};
use ringpost_base::error::RunError;
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::{Member, Standing};
use ringpost_net::credentials::{self, ApiKeys, Files, PeerTls, Reloadable, ServerTls};
use ringpost_net::listen::addresses::{BindError, BoundSocket, Ready};
use ringpost_net::peer::{self, GossipDriver, PeerGate};
use ringpost_net::runtime::clock::{Clock as _, SystemClock};
use ringpost_net::runtime::controls::ProcessControls;
use ringpost_net::runtime::local_ports;
use ringpost_net::runtime::process::open_files_max;
use ringpost_net::runtime::supervisor::Supervisor;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_net::runtime::threads::Threads;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::app::App;
use crate::capacity::Capacity;
use crate::cluster::Cluster;
use crate::command::link::Report;
use crate::command::{self, CommandError};
use crate::config::{AppAddress, ProxyConfig};
use crate::driver::Driver;
use crate::error_log::ErrorLog;
use crate::forward::Forwarder;
use crate::health::AppHealth;
use crate::peers::Peers;
use crate::ports::admin::AdminPort;
use crate::ports::client::KeyWatch;
use crate::ports::listener::{Listener, Port};
use crate::ports::peer::PeerPort;
use crate::rules::lifecycle::{Event, Lifecycle};
use crate::rules::mode::{AppState, MODE, POLICY};

/// Why a node could not start. No threads or tasks are left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Why a node stopped without an exit code from its app.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    /// The app is not running, and the node has left.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The node has stopped as if it had crashed, and its app may still be running.
    #[error(transparent)]
    Failed(#[from] RunError),
}

/// A running proxy node. Dropping it stops it immediately.
pub struct ProxyNode {
    _threads: [Threads; 2],
    ready: Ready,
    forwarder: Arc<Forwarder>,
    supervisor: Arc<Supervisor>,
    /// Set if another process has taken this node's ID.
    replaced: watch::Receiver<Option<RunError>>,
    /// `None` once the node is running.
    driver: Mutex<Option<Driver>>,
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

    /// Opens the peer port, which may outlive a node.
    pub fn bind_peer_port(config: &ProxyConfig) -> Result<TcpListener, StartError> {
        let socket = BoundSocket::new("peer-listen", config.node.peer_listen)?;
        Ok(socket.listen(&Handle::current())?.into_std()?)
    }

    /// Starts a node. When this returns, it is listening, but does nothing else until [`Self::run`].
    pub fn start(
        config: ProxyConfig,
        peer_port: &TcpListener,
        controls: impl ProcessControls + 'static,
    ) -> Result<Self, StartError> {
        let clients = BoundSocket::new("listen", config.node.listen)?;
        let admin = BoundSocket::new("admin-listen", config.node.admin_listen)?;
        let (peer_address, admin_address) = (peer_port.local_addr()?, admin.address);
        let id = config.node_id(peer_address);
        let (upstream, reserved_port) = if let Some(upstream) = &config.upstream {
            (upstream.clone(), None)
        } else {
            let socket = command::reserve_port()?;
            (
                AppAddress::Loopback(socket.local_addr()?.port()),
                Some(socket),
            )
        };
        let ready = Ready::new(
            id.clone(),
            &config.node,
            clients.address,
            peer_address,
            admin.address,
        );
        let trust = Trust::load(&id, &config.node)?;
        let halt = CancellationToken::new();
        let network = Threads::start("ringpost-net", config.node.network_threads(), &halt)?;
        let control = Threads::start("ringpost-gossip", 1, &halt)?;
        let clients = clients.listen(&network.handle)?;
        let peers = {
            let _guard = network.handle.enter();
            tokio::net::TcpListener::from_std(peer_port.try_clone()?)?
        };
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
        let gossip = GossipDriver::new(membership, config.node.seeds.clone(), Arc::clone(&gate));
        let metrics = Arc::clone(&cluster.shared_metrics);
        let supervisor = Arc::new(Supervisor::new(id.clone(), metrics, halt));
        let tasks = Tasks::supervised(&supervisor);
        let app_needs_ports = upstream.port().is_some();
        let capacity = Capacity::new(open_files_max(), local_ports::count(), app_needs_ports);
        let forwarder = Arc::new(Forwarder {
            errors: ErrorLog::new(id, Arc::clone(&cluster.metrics)),
            lifecycle: Lifecycle::new(config.plan()).into(),
            health: AppHealth::new(upstream.clone()),
            app: App::new(upstream, capacity.spare),
            capacity,
            config,
            cluster,
            peers: Arc::new(Peers::new(Arc::clone(&gate))),
            controls: Box::new(controls),
            slow_app_log: Mutex::default(),
            tasks: tasks.clone(),
        });
        let [on_network, on_control] = [&network, &control].map(|threads| threads.handle.clone());
        let (commands, stop_accepting) = (gossip.commands.clone(), tasks.stop.child_token());
        let driver = Driver {
            node: Arc::clone(&forwarder),
            gossip: commands.clone(),
            control: on_control.clone(),
            admin: admin_address,
            reserved_port,
            stop_accepting: stop_accepting.clone(),
            stop_checking: tasks.stop.child_token(),
        };
        let node = Self {
            _threads: [control, network],
            ready,
            forwarder: Arc::clone(&forwarder),
            supervisor,
            replaced: gossip.ended.subscribe(),
            driver: Some(driver).into(),
            reloads: watch::Sender::default(),
        };
        {
            let _guard = on_control.enter();
            node.spawn_background(gossip, trust.files);
        }

        let _guard = on_network.enter();
        let server = peer::Server {
            gate,
            commands,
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
        let listener = Listener::new(forwarder, Port::Client(KeyWatch::default()), trust.tls);
        tasks.spawn_essential("client listener", listener.run(clients, stop_accepting));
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
        let reloads = self.reloads.subscribe();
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
                cluster.warn_without_seeds(config),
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
        self.forwarder.why_not_ready()
    }

    /// Reloads the key, secret and certificate files now, rather than at the next periodic check.
    pub fn reload(&self) {
        self.reloads.send_replace(());
    }

    /// Joins the cluster, runs the app, and stops as `events` demand. Returns the app's exit code,
    /// or 0 if the node has run none. `reports` are for the keeper.
    pub async fn run(
        &self,
        events: &mut mpsc::UnboundedReceiver<Event>,
        reports: &watch::Sender<Report>,
    ) -> Result<u8, StopError> {
        let driver = locked(&self.driver).take().expect("a node runs once");
        let (mut replaced, stop) = (self.replaced.clone(), &self.forwarder.tasks.stop);
        let outcome = tokio::select! {
            outcome = driver.run(events, reports) => outcome.map_err(Into::into),
            Ok(error) = replaced.wait_for(Option::is_some) => {
                reports.send_modify(|report| report.is_stopping = true);
                Err(error.clone().expect("it is set").into())
            }
            () = stop.cancelled() => {
                Err(self.supervisor.failure().expect("only a failure halts it").clone().into())
            }
        };
        stop.cancel();
        tracing::info!(node = %self.ready.id, "stopped");
        outcome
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
