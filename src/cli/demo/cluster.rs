//! The nodes of the demonstration, which can be started, stopped and killed.
//!
//! A kill drops the node, as kill -9 would: its tasks end at once, the system closes its sockets, and no node is told.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use ringpost::id::NodeId;
use ringpost::{Config, Node, StartError};
use ringpost_protocol::websocket::handshake::origin::Origin;
use serde::Serialize;
use tokio::sync::watch;

use super::recovery::{Census, assist};

/// The cluster's name, which seeds the ring. With it the page's first users, alice and bob, have different owners,
/// and their first conversation has a third one.
pub const CLUSTER: &str = "demo-7";
/// Maximum number of nodes, with those that the page adds.
pub const NODES_MAX: u16 = 8;
/// Maximum time for a drain. Users have five seconds to move after a redirect.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);

/// What a node is doing, as the page shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The node was not added yet.
    Absent,
    Running,
    /// The node redirects its users to other nodes.
    Stopping,
    /// The node ends at once.
    Killed,
    Stopped,
}

/// The place of one node. It keeps its id and ports when the node is stopped and started again.
#[derive(Debug)]
pub struct Machine {
    pub config: Config,
    state: watch::Sender<State>,
}

/// Why nodes cannot be started or stopped. The message is a sentence for the page or the terminal.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("there are not enough free ports")]
    NoPorts,
    /// The first node has started on no range of ports. Has the last failure.
    #[error("the nodes cannot be started: {0}")]
    NoCluster(Box<Self>),
    #[error("there are {NODES_MAX} nodes already, and more are not shown here")]
    Full,
    #[error("{node} cannot start: {error}")]
    Start {
        node: String,
        error: Box<StartError>,
    },
    /// The node is in a state in which it cannot do that.
    #[error("{node} is {}", format!("{state:?}").to_lowercase())]
    WrongState { node: String, state: State },
}

/// All nodes, including those that can still be added. Their ports are chosen at the start, so that the page's
/// Content-Security-Policy can name exactly the addresses that the page connects to.
pub struct Cluster(pub Vec<Machine>);

impl Cluster {
    /// Starts the nodes. Tries other ports if another program has just taken one.
    pub async fn start(nodes: u8, origins: &[Origin]) -> Result<Self, ClusterError> {
        let mut why = ClusterError::NoPorts;
        for base in bases().filter(|base| are_free(*base)) {
            let machines = (1..=NODES_MAX).map(|number| Machine::new(base, number, origins));
            let cluster = Self(machines.collect());
            if let Err(error) = cluster.add().await {
                why = error;
                continue;
            }
            for _ in 1..nodes {
                cluster.add().await?;
            }
            return Ok(cluster);
        }
        Err(ClusterError::NoCluster(Box::new(why)))
    }

    /// The nodes in the cluster, running or not.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.0
            .iter()
            .filter(|machine| machine.state() != State::Absent)
    }

    /// Starts the first node that was not added yet.
    pub async fn add(&self) -> Result<(), ClusterError> {
        let machine = self
            .0
            .iter()
            .find(|machine| machine.state() == State::Absent);
        self.start_node(machine.ok_or(ClusterError::Full)?).await
    }

    /// Starts a node. Its seeds are the nodes that run. If there are none, it founds a cluster at once.
    pub async fn start_node(&self, machine: &Machine) -> Result<(), ClusterError> {
        let mut config = machine.config.clone();
        let running = self
            .machines()
            .filter(|other| other.state() != State::Stopped);
        let seeds = running.chain([machine]);
        config.seeds = seeds
            .map(|seed| seed.config.peer_listen.to_string())
            .collect();
        // If the node runs already, its ports are taken.
        let node = Node::start(config).await;
        let node = node.map_err(|error| ClusterError::Start {
            node: machine.id().to_owned(),
            error: Box::new(error),
        })?;
        machine.state.send_replace(State::Running);
        tokio::spawn(run(node, machine.state.clone(), self.census()));
        Ok(())
    }

    /// Returns a function that says which nodes run at the moment of its call.
    fn census(&self) -> impl Fn() -> Census + Send + Sync + use<> {
        let watched = |machine: &Machine| (machine.config.id.clone(), machine.state.subscribe());
        let states: Vec<_> = self.0.iter().map(watched).collect();
        move || {
            let mut census = Census::default();
            for (id, state) in &states {
                match *state.borrow() {
                    State::Absent => {}
                    State::Running | State::Stopping | State::Killed => {
                        census.running.push(id.clone());
                    }
                    State::Stopped => census.ended.push(id.clone()),
                }
            }
            census
        }
    }
}

impl Machine {
    fn new(base: u16, number: u16, origins: &[Origin]) -> Self {
        let id = NodeId::new(&format!("n{number}")).expect("a valid id");
        let mut config = Config::new(id);
        CLUSTER.clone_into(&mut config.cluster);
        [config.listen, config.peer_listen, config.admin_listen] =
            ports(base, number).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        config.insecure_users = true;
        config.allowed_origins = origins.iter().map(Origin::to_string).collect();
        config.drain_timeout = DRAIN_TIMEOUT;
        // A visitor who kills a node wants to see the new copies, and may kill the next one soon.
        config.repair_after = Some(Duration::ZERO);
        // All nodes share the processors of this machine.
        config.threads = Some(1);
        Self {
            config,
            state: watch::Sender::new(State::Absent),
        }
    }

    pub fn id(&self) -> &str {
        self.config.id.as_str()
    }

    /// URL for clients, without `/ws`.
    pub fn url(&self) -> String {
        format!("ws://{}", self.config.listen)
    }

    pub fn state(&self) -> State {
        *self.state.borrow()
    }

    /// Starts to drain the node, and returns before that is done.
    pub fn stop(&self) -> Result<(), ClusterError> {
        self.turn(&[State::Running], State::Stopping)
    }

    /// Ends the node at once. When this returns, its sockets are closed.
    pub async fn kill(&self) -> Result<(), ClusterError> {
        self.turn(&[State::Running, State::Stopping], State::Killed)?;
        let mut state = self.state.subscribe();
        drop(state.wait_for(|state| *state == State::Stopped).await);
        Ok(())
    }

    fn turn(&self, from: &[State], to: State) -> Result<(), ClusterError> {
        let has_turned = self.state.send_if_modified(|state| {
            let may = from.contains(state);
            if may {
                *state = to;
            }
            may
        });
        let rejection = || ClusterError::WrongState {
            node: self.id().to_owned(),
            state: self.state(),
        };
        has_turned.then_some(()).ok_or_else(rejection)
    }
}

/// Waits until a node ends by itself, by a drain or by a kill.
async fn run(node: Node, state: watch::Sender<State>, census: impl Fn() -> Census) {
    let (mut stops, mut kills) = (state.subscribe(), state.subscribe());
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
        Err(error) = node.wait() => tracing::error!(%error, "a node has ended by itself"),
    }
    // Outside of async code the drop waits until the sockets are closed.
    thread::spawn(move || {
        drop(node);
        state.send_replace(State::Stopped);
    });
}

/// Distance between two bases: a hundred ports of each kind.
const BLOCK: u16 = 300;

/// Possible bases of the nodes' ports. They leave the ports of `ringpost serve` and of the documentation free.
///
/// A stopped node keeps its ports, so they must not be ephemeral: the system could give them to another connection, even to
/// one that tries to reach the stopped node and then connects to itself. Most systems use them from 32768 on.
fn bases() -> impl Iterator<Item = u16> {
    (10_000..32_000).step_by(BLOCK.into())
}

/// The ports of a node for clients, for peers and for operators. Numbers begin at 1.
fn ports(base: u16, number: u16) -> [u16; 3] {
    [0, 1, 2].map(|kind| base + BLOCK / 3 * kind + number)
}

fn are_free(base: u16) -> bool {
    let mut ports = (1..=NODES_MAX).flat_map(|number| ports(base, number));
    ports.all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn all_ports_are_distinct_and_between_the_default_and_the_ephemeral_ports() {
        for base in bases() {
            let ports = (1..=NODES_MAX).flat_map(|number| ports(base, number));
            let ports: HashSet<_> = ports.collect();
            assert_eq!(ports.len(), 24);
            assert!(
                ports.iter().all(|port| (10_000..32_768).contains(port)),
                "{ports:?}"
            );
        }
    }
}
