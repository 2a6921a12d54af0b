//! The demo's nodes, which the UI can start, stop and kill.
//!
//! Killing a node drops it, which has the same effect as `kill -9`: its tasks stop immediately, its
//! sockets close, and its peers are not notified.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::thread;
use std::time::Duration;

use ringpost::id::NodeId;
use ringpost::{Config, Node, StartError};
use ringpost_protocol::websocket::handshake::origin::Origin;
use serde::Serialize;
use tokio::sync::watch;

use super::recovery::{Census, assist};

/// The cluster name, which seeds the ring. It was chosen so that the two initial users, alice and
/// bob, and their first conversation are owned by three different nodes.
pub const CLUSTER: &str = "demo-7";
/// Maximum number of nodes, including those added from the UI.
pub const NODES_MAX: u16 = 8;
/// Time limit for a drain. Redirected clients are given five seconds to move.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Short enough that a visitor's conversations leave memory and return while the demo runs.
const PASSIVATE_AFTER: Duration = Duration::from_secs(30);

/// A node's lifecycle state, as shown in the UI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The node has not been added yet.
    Absent,
    Running,
    /// The node is draining.
    Stopping,
    /// The node has been killed, but its sockets may still be open.
    Killed,
    Stopped,
}

/// A simulated machine that hosts one node, and keeps the node's ID and ports across restarts.
#[derive(Debug)]
pub struct Machine {
    pub config: Config,
    state: watch::Sender<State>,
}

/// An error starting or stopping nodes. The message is shown in the UI or the terminal.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("there are not enough free ports")]
    NoPorts,
    /// The first node failed to start on every port range. Contains the last error.
    #[error("the nodes cannot be started: {0}")]
    NoCluster(Box<Self>),
    #[error("the demo is limited to {NODES_MAX} nodes")]
    Full,
    #[error("{node} cannot start: {error}")]
    Start {
        node: String,
        error: Box<StartError>,
    },
    /// The action is not valid in the node's current state.
    #[error("{node} is {}", format!("{state:?}").to_lowercase())]
    WrongState { node: String, state: State },
}

/// All machines, including those that have not been added yet. Ports are assigned up front so that
/// the UI's Content-Security-Policy can list exactly the addresses that it connects to.
pub struct Cluster {
    pub all_machines: Vec<Machine>,
    _ports: PortRange,
}

impl Cluster {
    /// Starts the cluster, whose nodes share the SQLite file `archive`. If another process takes a
    /// port first, tries the next port range.
    pub async fn start(
        nodes: u8,
        origins: &[Origin],
        archive: &Path,
    ) -> Result<Self, ClusterError> {
        let mut last_error = ClusterError::NoPorts;
        for range in base_ports().filter_map(PortRange::claim) {
            let machine = |number| Machine::new(range.base, number, origins, archive);
            let cluster = Self {
                all_machines: (1..=NODES_MAX).map(machine).collect(),
                _ports: range,
            };
            if let Err(error) = cluster.add().await {
                last_error = error;
                continue;
            }
            for _ in 1..nodes {
                cluster.add().await?;
            }
            return Ok(cluster);
        }
        Err(ClusterError::NoCluster(Box::new(last_error)))
    }

    /// Returns the machines that have been added, whether or not they are running.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.all_machines
            .iter()
            .filter(|machine| machine.state() != State::Absent)
    }

    /// Adds the next unused machine and starts its node.
    pub async fn add(&self) -> Result<(), ClusterError> {
        let machine = self
            .all_machines
            .iter()
            .find(|machine| machine.state() == State::Absent);
        self.start_node(machine.ok_or(ClusterError::Full)?).await
    }

    /// Starts a node, using the running nodes as its seeds. If there are none, it bootstraps a new
    /// cluster immediately.
    pub async fn start_node(&self, machine: &Machine) -> Result<(), ClusterError> {
        let mut config = machine.config.clone();
        let running = self
            .machines()
            .filter(|other| other.state() != State::Stopped);
        let seeds = running.chain([machine]);
        config.seeds = seeds
            .map(|seed| seed.config.peer_listen.to_string())
            .collect();
        // This fails if the node is already running, because its ports are in use.
        let node = Node::start(config)
            .await
            .map_err(|error| ClusterError::Start {
                node: machine.id().to_owned(),
                error: Box::new(error),
            })?;
        machine.state.send_replace(State::Running);
        tokio::spawn(supervise(node, machine.state.clone(), self.census()));
        Ok(())
    }

    /// Returns a function that takes a snapshot of which nodes are running.
    fn census(&self) -> impl Fn() -> Census + Send + Sync + use<> {
        let watched = |machine: &Machine| (machine.config.id.clone(), machine.state.subscribe());
        let states: Vec<_> = self.all_machines.iter().map(watched).collect();
        move || {
            let mut census = Census::default();
            for (id, state) in &states {
                match *state.borrow() {
                    State::Absent => {}
                    State::Running | State::Stopping | State::Killed => {
                        census.running.push(id.clone());
                    }
                    State::Stopped => census.stopped.push(id.clone()),
                }
            }
            census
        }
    }
}

impl Machine {
    fn new(base: u16, number: u16, origins: &[Origin], archive: &Path) -> Self {
        let id = NodeId::new(&format!("n{number}")).expect("the ID is valid");
        let mut config = Config::new(id);
        CLUSTER.clone_into(&mut config.cluster);
        [config.listen, config.peer_listen, config.admin_listen] =
            ports(base, number).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        config.insecure_users = true;
        config.allowed_origins = origins.iter().map(Origin::to_string).collect();
        config.drain_timeout = DRAIN_TIMEOUT;
        config.archive.enabled = true;
        config.archive.sqlite_file = Some(archive.to_owned());
        config.archive.passivate_after = PASSIVATE_AFTER;
        // Repair immediately: a visitor who kills a node expects to see new replicas, and may soon
        // kill another.
        config.repair_after = Some(Duration::ZERO);
        // All nodes share this machine's cores.
        config.threads = Some(1);
        Self {
            config,
            state: watch::Sender::new(State::Absent),
        }
    }

    pub fn id(&self) -> &str {
        self.config.id.as_str()
    }

    /// Returns the client URL, without the `/ws` path.
    pub fn url(&self) -> String {
        format!("ws://{}", self.config.listen)
    }

    pub fn state(&self) -> State {
        *self.state.borrow()
    }

    /// Starts draining the node, without waiting for the drain to finish.
    pub fn stop(&self) -> Result<(), ClusterError> {
        self.transition(&[State::Running], State::Stopping)
    }

    /// Kills the node, and waits until its sockets are closed.
    pub async fn kill(&self) -> Result<(), ClusterError> {
        self.transition(&[State::Running, State::Stopping], State::Killed)?;
        let mut state = self.state.subscribe();
        drop(state.wait_for(|state| *state == State::Stopped).await);
        Ok(())
    }

    /// Atomically changes the state to `to`, provided that the current state is one of `from`.
    fn transition(&self, from: &[State], to: State) -> Result<(), ClusterError> {
        let has_changed = self.state.send_if_modified(|state| {
            let is_allowed = from.contains(state);
            if is_allowed {
                *state = to;
            }
            is_allowed
        });
        if !has_changed {
            return Err(ClusterError::WrongState {
                node: self.id().to_owned(),
                state: self.state(),
            });
        }
        Ok(())
    }
}

/// Supervises a node until it fails, finishes draining or is killed.
async fn supervise(node: Node, state: watch::Sender<State>, census: impl Fn() -> Census) {
    let mut stops = state.subscribe();
    let mut kills = state.subscribe();
    let drained = async {
        tokio::select! {
            () = async { drop(stops.wait_for(|state| *state == State::Stopping).await) } => {}
            () = node.dismissed() => {}
        }
        node.drain().await;
    };
    tokio::select! {
        () = drained => {}
        never = assist(&node, census) => match never {},
        _ = kills.wait_for(|state| *state == State::Killed) => {}
        Err(error) = node.wait() => tracing::error!(%error, "a node stopped unexpectedly"),
    }
    // Dropping a node only waits for its sockets to close when done outside the async runtime.
    thread::spawn(move || {
        drop(node);
        state.send_replace(State::Stopped);
    });
}

/// Size of a port range: 100 ports each for clients, peers and the admin API.
const PORT_RANGE_SIZE: u16 = 300;

/// Returns the first port of each candidate range. None of them overlaps the ports used by
/// `ringpost serve` or in the documentation.
///
/// The ranges must also avoid ephemeral ports, which start at 32768 on most systems. A stopped node
/// needs its ports back when it restarts, but the OS could assign an ephemeral port to another
/// connection in the meantime. A peer dialing the stopped node could even connect to itself.
fn base_ports() -> impl Iterator<Item = u16> {
    (10_000..32_000).step_by(PORT_RANGE_SIZE.into())
}

/// Returns the client, peer and admin ports of node `number`, counting from 1.
fn ports(base: u16, number: u16) -> [u16; 3] {
    [0, 1, 2].map(|kind| base + PORT_RANGE_SIZE / 3 * kind + number)
}

/// A port range that other demos leave alone until this value is dropped, even while a node is
/// stopped or has yet to start.
struct PortRange {
    base: u16,
    /// Bound to `base`, which no node uses.
    _lock: TcpListener,
}

impl PortRange {
    /// Returns `None` if another demo has claimed the range, or if any of its ports is in use.
    fn claim(base: u16) -> Option<Self> {
        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
        // Lock first: probing a port binds it briefly, which could keep another demo's node from
        // starting.
        let lock = bind(base)?;
        let mut ports = (1..=NODES_MAX).flat_map(|number| ports(base, number));
        let is_free = ports.all(|port| bind(port).is_some());
        is_free.then_some(Self { base, _lock: lock })
    }
}

#[cfg(test)]
impl Cluster {
    /// Returns a cluster without machines.
    pub fn empty() -> Self {
        Self {
            all_machines: Vec::new(),
            _ports: base_ports().find_map(PortRange::claim).unwrap(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_claimed_range_is_unavailable_even_if_no_node_is_running() {
        let range = base_ports().find_map(PortRange::claim).unwrap();
        assert!(PortRange::claim(range.base).is_none());
    }

    #[test]
    fn ports_are_distinct_and_avoid_default_and_ephemeral_ports() {
        for base in base_ports() {
            let ports = (1..=NODES_MAX).flat_map(|number| ports(base, number));
            let ports: HashSet<_> = ports.collect();
            assert_eq!(ports.len(), 24);
            assert!(!ports.contains(&base));
            assert!(
                ports.iter().all(|port| (10_000..32_768).contains(port)),
                "{ports:?}"
            );
        }
    }
}
