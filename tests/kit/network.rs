//! A proxy in front of each node's peer address, which can break the way from one node to another. It needs no root: it
//! asks Linux which process has made a connection.

use std::collections::HashMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Socket, Type};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::Cluster;
use super::namespaces::Way;

/// What happens to the connections on a way, both open and new ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// They are closed.
    Reject,
    /// They stay open for ever, and carry nothing.
    Drop,
}

#[derive(Default)]
struct State {
    /// The index of the node that each process is.
    nodes: HashMap<u32, usize>,
    faults: HashMap<Way, Fault>,
    latency: Duration,
}

/// The proxies of one cluster. They end when this is dropped.
pub struct Network {
    state: Arc<watch::Sender<State>>,
    _runtime: Runtime,
}

impl Network {
    /// Makes all nodes reach each other through proxies. The nodes must be started by [`Self::start`].
    pub fn between(cluster: &mut Cluster) -> Self {
        let runtime = Runtime::new().expect("the runtime starts");
        let state = Arc::new(watch::Sender::default());
        let mut seeds = Vec::new();
        for (to, node) in cluster.nodes.iter_mut().enumerate() {
            let listener = runtime.block_on(TcpListener::bind((node.peer.ip(), 0)));
            let listener = listener.expect("a free port");
            let address = listener.local_addr().expect("it is bound");
            node.args.push(format!("--advertise-peer={address}"));
            seeds.push(address.to_string());
            let (state, target) = (Arc::clone(&state), node.peer);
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

    /// Holds up the bytes of new connections for at least this time, in each direction.
    pub fn set_latency(&self, latency: Duration) {
        self.state.send_modify(|state| state.latency = latency);
    }

    /// Starts these nodes.
    pub fn start(&self, cluster: &mut Cluster, nodes: &[usize]) {
        // The ready line has the proxy's address, on which a restarted node must not listen.
        let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
        cluster.start_in_order(nodes);
        for (node, peer) in cluster.nodes.iter_mut().zip(peers) {
            node.peer = peer;
        }
        let pids = nodes
            .iter()
            .map(|&index| (cluster.nodes[index].pid(), index));
        self.state.send_modify(|state| state.nodes.extend(pids));
    }

    /// Breaks these ways, and no others.
    pub fn cut(&self, fault: Fault, ways: &[Way]) {
        let faults = ways.iter().map(|way| (*way, fault)).collect();
        self.state.send_modify(|state| state.faults = faults);
    }

    /// Lets new connections pass on all ways.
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
    let socket = socket_at_other_end(&caller)?;
    // A node makes its first calls before the test knows its process.
    let mut from = None;
    let found = state.wait_for(|state| {
        let mut nodes = state.nodes.iter();
        from = nodes.find_map(|(pid, node)| has_socket(*pid, &socket).then_some(*node));
        from.is_some()
    });
    let found = tokio::time::timeout(Duration::from_secs(2), found).await;
    found.ok()?.map(drop).ok()?;
    let way = (from?, to);
    let mut onward = TcpStream::connect(target).await.ok()?;
    caller.set_nodelay(true).ok()?;
    onward.set_nodelay(true).ok()?;
    let latency = state.borrow().latency;
    let ((from_caller, to_caller), (from_node, to_node)) = (caller.split(), onward.split());
    let both_ways = async {
        tokio::try_join!(
            pass(from_caller, to_node, latency),
            pass(from_node, to_caller, latency)
        )
    };
    let fault = tokio::select! {
        biased;
        state = state.wait_for(|state| state.faults.contains_key(&way)) => state.ok()?.faults[&way],
        _ = both_ways => return None,
    };
    if fault == Fault::Drop {
        std::future::pending::<()>().await;
    }
    None
}

/// Copies one direction of a connection until its end.
async fn pass(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    latency: Duration,
) -> std::io::Result<()> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let mut buffer = Vec::with_capacity(256 * 1024);
    while from.read_buf(&mut buffer).await? > 0 {
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        to.write_all(&buffer).await?;
        buffer.clear();
    }
    to.shutdown().await
}

/// Returns the caller's socket as `/proc/PID/fd` names it. Asks the kernel for this one socket, as `man 7 sock_diag`
/// describes: `/proc/net/tcp` takes too long on a busy machine.
fn socket_at_other_end(stream: &TcpStream) -> Option<String> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const IPV4_AND_TCP: [u8; 4] = [2, 6, 0, 0];
    const ANY: [u8; 4] = [0xff; 4];
    const INODE_AT: usize = 84;
    let ends = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
    let (SocketAddr::V4(caller), SocketAddr::V4(proxy)) = ends else {
        panic!("the clusters of tests use IPv4");
    };
    let header = [
        &72_u32.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
    ];
    let ports = [caller, proxy].map(|end| end.port().to_be_bytes());
    let addresses = [caller, proxy].map(|end| [&end.ip().octets()[..], &[0; 12]].concat());
    // Any state, interface and cookie.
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
    let mut answer = [0; 256];
    let length = kernel.read(&mut answer).ok()?;
    let inode = u32::from_ne_bytes(*answer[..length].get(INODE_AT..)?.first_chunk()?);
    (answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then(|| format!("socket:[{inode}]"))
}

fn has_socket(pid: u32, socket: &str) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd"));
    let mut files = files.into_iter().flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket))
}
