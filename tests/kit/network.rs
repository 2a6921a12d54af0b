//! Injects faults between nodes through a TCP proxy in front of each peer port.
//!
//! All nodes connect from the same address, so the proxy asks the Linux kernel which process owns
//! each incoming connection. Unlike [`namespaces`](crate::namespaces), this does not require root.

use std::collections::HashMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use socket2::{Socket, Type};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::namespaces::Direction;
use super::{Cluster, TIMEOUT};

/// What happens to both existing and new connections in a broken direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Connections are closed.
    Reject,
    /// Connections stay open but never carry data again, even after the fault heals.
    Drop,
    /// Connections stay open, and their data is held back until the fault heals, as with an
    /// unplugged cable.
    Stall,
}

#[derive(Default)]
struct State {
    /// Node index by process ID.
    nodes: HashMap<u32, usize>,
    faults: HashMap<Direction, Fault>,
    latency: Duration,
    /// Total bytes forwarded.
    bytes: AtomicU64,
}

/// The proxies of one cluster, which shut down on drop.
pub struct Network {
    state: Arc<watch::Sender<State>>,
    _runtime: Runtime,
}

impl Network {
    /// Routes all peer traffic through proxies. Start the nodes with [`Self::start`] afterwards.
    pub fn between(cluster: &mut Cluster) -> Self {
        let runtime = Runtime::new().expect("the runtime starts");
        let state = Arc::new(watch::Sender::default());
        let mut seeds = Vec::new();
        for (to, node) in cluster.nodes.iter_mut().enumerate() {
            let listener = runtime.block_on(TcpListener::bind((node.peer.ip(), 0)));
            let listener = listener.expect("a free port");
            let address = listener.local_addr().expect("the listener is bound");
            node.args.push(format!("--advertise-peer={address}"));
            seeds.push(address.to_string());
            let state = Arc::clone(&state);
            let target = node.peer;
            runtime.spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(forward(stream, to, target, state.subscribe()));
                }
            });
        }
        for node in &mut cluster.nodes {
            node.seeds = seeds.join(",");
        }
        Self {
            state,
            _runtime: runtime,
        }
    }

    /// Delays data on new connections by at least `latency` in each direction.
    pub fn set_latency(&self, latency: Duration) {
        self.state.send_modify(|state| state.latency = latency);
    }

    /// Starts the given nodes and registers their processes with the proxies.
    pub fn start(&self, cluster: &mut Cluster, nodes: &[usize]) {
        self.start_within(cluster, nodes, TIMEOUT);
    }

    /// Like [`Self::start`], with a custom deadline for nodes that load a large data directory.
    pub fn start_within(&self, cluster: &mut Cluster, nodes: &[usize], deadline: Duration) {
        let outputs: Vec<_> = nodes
            .iter()
            .map(|&index| cluster.nodes[index].spawn())
            .collect();
        let pids = nodes
            .iter()
            .map(|&index| (cluster.nodes[index].pid(), index));
        self.state.send_modify(|state| state.nodes.extend(pids));
        for (&index, lines) in nodes.iter().zip(&outputs) {
            // The ready line reports the proxy's address, which the next start must not bind.
            let node = &mut cluster.nodes[index];
            let peer = node.peer;
            node.take_ready(lines, deadline);
            node.peer = peer;
        }
    }

    /// Returns the total number of bytes forwarded between nodes.
    pub fn bytes(&self) -> u64 {
        self.state.borrow().bytes.load(Ordering::Relaxed)
    }

    /// Breaks connections opened in the given directions, replacing any previous faults.
    pub fn cut(&self, fault: Fault, directions: &[Direction]) {
        let faults = directions
            .iter()
            .map(|direction| (*direction, fault))
            .collect();
        self.state.send_modify(|state| state.faults = faults);
    }

    /// Clears all faults.
    pub fn heal(&self) {
        self.state.send_modify(|state| state.faults.clear());
    }
}

async fn forward(
    mut caller: TcpStream,
    to: usize,
    target: SocketAddr,
    mut state: watch::Receiver<State>,
) -> Option<()> {
    let socket = remote_socket(&caller)?;
    // A node can connect before the test has registered its process.
    let mut from = None;
    let found = state.wait_for(|state| {
        let mut nodes = state.nodes.iter();
        from = nodes.find_map(|(pid, node)| has_socket(*pid, &socket).then_some(*node));
        from.is_some()
    });
    let found = tokio::time::timeout(Duration::from_secs(2), found).await;
    found.ok()?.map(drop).ok()?;
    let direction = (from?, to);
    wait_while_stalled(&mut state, direction).await;
    let mut upstream = TcpStream::connect(target).await.ok()?;
    caller.set_nodelay(true).ok()?;
    upstream.set_nodelay(true).ok()?;
    let latency = state.borrow().latency;
    let ((from_caller, to_caller), (from_node, to_node)) = (caller.split(), upstream.split());
    let requests = pump(from_caller, to_node, direction, latency, state.clone());
    let responses = pump(from_node, to_caller, direction, latency, state.clone());
    let transfer = async { tokio::try_join!(requests, responses) };
    let is_broken = |state: &State| {
        state
            .faults
            .get(&direction)
            .is_some_and(|f| *f != Fault::Stall)
    };
    let fault = tokio::select! {
        biased;
        state = state.wait_for(is_broken) => state.ok()?.faults[&direction],
        _ = transfer => return None,
    };
    if fault == Fault::Drop {
        std::future::pending::<()>().await;
    }
    None
}

/// Copies one half of a connection until EOF.
async fn pump(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    direction: Direction,
    latency: Duration,
    mut state: watch::Receiver<State>,
) -> std::io::Result<()> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let mut buffer = Vec::with_capacity(256 * 1024);
    loop {
        let read = from.read_buf(&mut buffer).await;
        // A stall also holds back EOF and resets.
        wait_while_stalled(&mut state, direction).await;
        if read? == 0 {
            return to.shutdown().await;
        }
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        to.write_all(&buffer).await?;
        state
            .borrow()
            .bytes
            .fetch_add(buffer.len() as u64, Ordering::Relaxed);
        buffer.clear();
    }
}

async fn wait_while_stalled(state: &mut watch::Receiver<State>, direction: Direction) {
    // An error means that the network is shutting down.
    let _ = state
        .wait_for(|state| state.faults.get(&direction) != Some(&Fault::Stall))
        .await;
}

/// Returns the connecting socket's name as it appears in `/proc/PID/fd`.
///
/// Uses `sock_diag(7)` to query that one socket, because reading `/proc/net/tcp` is too slow on a
/// busy machine.
fn remote_socket(stream: &TcpStream) -> Option<String> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const IPV4_AND_TCP: [u8; 4] = [2, 6, 0, 0];
    const ANY: [u8; 4] = [0xff; 4];
    const INODE_AT: usize = 84;
    let ends = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
    let (SocketAddr::V4(caller), SocketAddr::V4(proxy)) = ends else {
        panic!("test clusters use IPv4");
    };
    let header = [
        &72_u32.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
    ];
    let ports = [caller, proxy].map(|end| end.port().to_be_bytes());
    let addresses = [caller, proxy].map(|end| [&end.ip().octets()[..], &[0; 12]].concat());
    // Match any state, interface and cookie.
    let request = [
        header.concat(),
        [IPV4_AND_TCP, ANY].concat(),
        ports.concat(),
        addresses.concat(),
        [[0; 4], ANY, ANY].concat(),
    ];
    let kernel = Socket::new(
        AF_NETLINK.into(),
        Type::DGRAM,
        Some(NETLINK_SOCK_DIAG.into()),
    );
    let mut kernel = kernel.expect("the kernel has sock_diag");
    kernel.write_all(&request.concat()).ok()?;
    let mut response = [0; 256];
    let length = kernel.read(&mut response).ok()?;
    let inode = u32::from_ne_bytes(*response[..length].get(INODE_AT..)?.first_chunk()?);
    (response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then(|| format!("socket:[{inode}]"))
}

fn has_socket(pid: u32, socket: &str) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd"));
    let mut files = files.into_iter().flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket))
}
