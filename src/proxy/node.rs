//! Starts a proxy node, and stops it.
//!
//! All connections are served on the *network* threads. Heartbeats and the app's checks have a
//! thread of their own, so that load does not make a healthy node look dead.

use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use ringpost_base::config::{ConfigError, NodeConfig};
use ringpost_base::error::RunError;
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_base::util::lock::locked;
use ringpost_net::credentials::{self, ApiKeys, Files, PeerTls, Reloadable, ServerTls};
use ringpost_net::listen::addresses::{BindError, BoundSocket, Ready};
use ringpost_net::peer::{self, PeerGate, Seeds};
use ringpost_net::runtime::clock::{Clock as _, SystemClock};
use ringpost_net::runtime::controls::ProcessControls;
use ringpost_net::runtime::local_ports;
use ringpost_net::runtime::process::open_files_max;
use ringpost_net::runtime::supervisor::Supervisor;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_net::runtime::threads::Threads;
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::admission::Admission;
use crate::allowance::Allowance;
use crate::app::App;
use crate::capacity::Capacity;
use crate::cluster::Cluster;
use crate::command::link::Report;
use crate::command::{self, CommandError};
use crate::config::{AppAddress, ProxyConfig};
use crate::driver::Driver;
use crate::error_log::ErrorLog;
use crate::forward::Forwarder;
use crate::handoff;
use crate::handoff_route::HandoffRoute;
use crate::health::AppHealth;
use crate::membership::Membership;
use crate::peers::Peers;
use crate::ports::admin::AdminPort;
use crate::ports::client::KeyWatch;
use crate::ports::listener::{Listener, Port};
use crate::ports::peer::PeerPort;
use crate::rules::lifecycle::{Event, Lifecycle};
use crate::rules::member::{AppState, Profile, Status};
use crate::rules::roster::Memory;
use crate::wire::{Description, MODE};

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
        HandoffRoute::new(config)?;
        let id = config.node_id(config.node.peer_listen);
        Trust::load(&id, &config.node).map(|_| id)
    }

    /// Opens the peer port, which may outlive a node.
    pub fn bind_peer_port(config: &ProxyConfig) -> Result<TcpListener, StartError> {
        let socket = BoundSocket::new("peer-listen", config.node.peer_listen)?;
        Ok(socket.listen(&Handle::current())?.into_std()?)
    }

    /// Starts a node, which keeps `reports` up to date. `memory` is from the last report of its
    /// predecessor. When this returns, the node is listening, but may not have joined its cluster.
    pub fn start(
        config: ProxyConfig,
        (peer_port, memory): (&TcpListener, Memory),
        reports: &watch::Sender<Report>,
        controls: Arc<dyn ProcessControls>,
    ) -> Result<Self, StartError> {
        let clients = BoundSocket::new("listen", config.node.listen)?;
        let admin = BoundSocket::new("admin-listen", config.node.admin_listen)?;
        let (peer_address, admin_address) = (peer_port.local_addr()?, admin.address);
        let id = config.node_id(peer_address);
        let (upstream, reserved_port) = app_address(&config)?;
        let ready = Ready::new(
            id.clone(),
            &config.node,
            clients.address,
            peer_address,
            admin_address,
        );
        let trust = Trust::load(&id, &config.node)?;
        let handoff = HandoffRoute::new(&config)?;
        let halt = CancellationToken::new();
        let network = Threads::start("ringpost-net", config.node.network_threads(), &halt)?;
        let control = Threads::start("ringpost-roster", 1, &halt)?;
        let [on_network, on_control] = [&network, &control].map(|threads| threads.handle.clone());
        let (clients, admin) = (clients.listen(&on_network)?, admin.listen(&on_network)?);
        let _guard = on_network.enter();
        let peers = tokio::net::TcpListener::from_std(peer_port.try_clone()?)?;

        let me = profile(&config, &ready, &memory);
        let metrics = Arc::<SharedMetrics>::default();
        let gate = peer_gate(&config, &me, trust.peers, &metrics);
        let (roster_events, events) = mpsc::unbounded_channel();
        let membership =
            Membership::new(&config, (me, memory), &gate, roster_events, reports.clone());
        let snapshot = membership.snapshots.borrow().clone();
        let cluster = Arc::new(Cluster::new(&config, snapshot, Arc::clone(&metrics)));
        let supervisor = Arc::new(Supervisor::new(id.clone(), metrics, halt));
        let tasks = Tasks::supervised(&supervisor);
        let capacity = Capacity::new(
            open_files_max(),
            local_ports::count(),
            upstream.port().is_some(),
        );
        let forwarder = Arc::new(Forwarder {
            errors: ErrorLog::new(id, Arc::clone(&cluster.metrics)),
            lifecycle: Lifecycle::new(config.plan()).into(),
            health: AppHealth::new(upstream.clone()),
            app: App::new(
                upstream,
                Arc::clone(&capacity),
                Arc::clone(&membership.fence),
            ),
            handoff,
            arriving: Allowance::default(),
            config,
            cluster,
            membership,
            peers: Arc::new(Peers::new(Arc::clone(&gate), Arc::clone(&capacity))),
            capacity,
            controls,
            slow_app_log: Mutex::default(),
            tasks: tasks.clone(),
        });
        let stop_accepting = tasks.stop.child_token();
        let driver = Driver {
            node: Arc::clone(&forwarder),
            events,
            reports: reports.clone(),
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
            driver: Some(driver).into(),
            reloads: watch::Sender::default(),
        };
        node.spawn_background(&on_control, trust.files);

        let services = Arc::new(PeerPort {
            node: Arc::clone(&forwarder),
            control: on_control,
        });
        peer::serve(
            peers,
            peer::Server {
                gate,
                gossip: None,
                services,
                tasks: tasks.clone(),
            },
        );
        let port = Port::Admin(AdminPort {
            api_keys: trust.api_keys,
        });
        let listener = Listener::new(Arc::clone(&forwarder), port, trust.admin_tls);
        tasks.spawn_essential("admin listener", listener.run(admin, tasks.stop.clone()));
        let listener = Listener::new(forwarder, Port::Client(KeyWatch::default()), trust.tls);
        tasks.spawn_essential("client listener", listener.run(clients, stop_accepting));
        Ok(node)
    }

    /// Spawns the tasks that belong to no connection. The current runtime must be the network's.
    fn spawn_background(&self, control: &Handle, files: Files) {
        let Ready {
            id,
            url,
            peer,
            admin,
        } = &self.ready;
        let NodeConfig { cluster, seeds, .. } = &self.forwarder.config.node;
        tracing::info!(node = %id, url, peer, admin, cluster, seeds = seeds.join(","), "started");
        if let Err(error) = credentials::check_certificates(&self.forwarder.config.node) {
            tracing::warn!(node = %id, %error, "a certificate will not be accepted");
        }
        // Questions share the connections to peers, so they belong on the same threads.
        let (node, tasks) = (Arc::clone(&self.forwarder), &self.forwarder.tasks);
        let tending = async move { node.cluster.tend_holds(&node.peers, &node.tasks).await };
        tasks.spawn_essential("holds", tending);
        if self.forwarder.handoff.is_some() {
            let node = Arc::clone(&self.forwarder);
            tasks.spawn_essential("handoffs", async move { handoff::tend(&node).await });
        }
        let (node, reloads) = (Arc::clone(&self.forwarder), self.reloads.subscribe());
        let _guard = control.enter();
        tasks.spawn_essential("background", async move {
            tokio::join!(
                node.membership.run(&node.tasks),
                node.cluster.follow(node.membership.snapshots.subscribe()),
                crate::advice::log(&node),
                node.app.expire(),
                node.peers.expire(),
                files.follow(&node.cluster.shared_metrics, reloads, async |_| {}),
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

    /// Runs the app once the node has joined, until `orders` stop it or it is fenced. Returns the
    /// app's exit code, or 0 if the node has run none. Its ports are closed by then.
    pub async fn run(&self, orders: &mut mpsc::UnboundedReceiver<Event>) -> Result<u8, StopError> {
        let driver = locked(&self.driver).take().expect("a node runs once");
        let tasks = &self.forwarder.tasks;
        let outcome = tokio::select! {
            outcome = driver.run(orders) => outcome.map_err(Into::into),
            () = self.supervisor.halt.cancelled() => {
                Err(self.supervisor.failure().expect("only a failure halts it").clone().into())
            }
        };
        tasks.stop.cancel();
        tasks.all.close();
        tasks.all.wait().await;
        handoff::on_exit(&self.forwarder);
        tracing::info!(node = %self.ready.id, "stopped");
        outcome
    }
}

/// Returns where the app will listen, and the socket that keeps a chosen port free until then.
fn app_address(config: &ProxyConfig) -> io::Result<(AppAddress, Option<TcpSocket>)> {
    if let Some(upstream) = &config.upstream {
        return Ok((upstream.clone(), None));
    }
    // A witness keeps this port, so that nothing could ever answer there.
    let socket = command::reserve_port()?;
    Ok((
        AppAddress::Loopback(socket.local_addr()?.port()),
        Some(socket),
    ))
}

fn profile(config: &ProxyConfig, ready: &Ready, memory: &Memory) -> Profile {
    let mut me = Profile {
        address: ready.peer.as_str().into(),
        generation: Generation(SystemClock.unix_ms()),
        id: ready.id.clone(),
        url: ready.url.as_str().into(),
        weight: config.node.weight,
        failover: config.failover,
        linger: config.linger(),
        revision: 0,
        status: Status::Joining,
        app: if config.is_witness {
            AppState::Absent
        } else {
            AppState::Starting
        },
    };
    // The wall clock may stand still.
    me.generation.0 += u64::from(
        memory
            .predecessor
            .is_some_and(|it| it.process == me.process()),
    );
    me
}

fn peer_gate(
    config: &ProxyConfig,
    me: &Profile,
    tls: Option<Arc<PeerTls>>,
    metrics: &Arc<SharedMetrics>,
) -> Arc<PeerGate> {
    let description = Description {
        process: me.process(),
        key_sources: config.key_sources(),
        is_stateless: config.is_stateless,
    };
    let admission = Admission::new(me.generation, description, Arc::clone(metrics));
    let seeds = Seeds::new(me.id.clone(), &config.node.seeds);
    Arc::new(PeerGate::new(
        seeds,
        &config.node,
        MODE,
        tls,
        Arc::new(admission),
    ))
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
