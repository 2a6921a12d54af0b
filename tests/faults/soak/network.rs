//! The network between the nodes: a TCP proxy before each node's peer address, which counts bytes and can cut a node off.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_testkit::cluster::free_addresses;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

/// A node that is cut off from all others.
#[derive(Debug, Clone, Copy)]
struct Cut {
    node: usize,
    pid: u32,
}

/// The proxies of all nodes. They end when this is dropped.
pub struct Network {
    /// The addresses that the nodes advertise.
    pub addresses: Vec<SocketAddr>,
    /// The addresses at which they listen.
    pub peers: Vec<SocketAddr>,
    bytes: Arc<AtomicU64>,
    cut: watch::Sender<Option<Cut>>,
    _runtime: Runtime,
}

impl Network {
    /// Starts a proxy for each of these peer addresses.
    pub fn between(peers: Vec<SocketAddr>) -> Self {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build();
        let runtime = runtime.expect("the runtime starts");
        let (cut, bytes) = (watch::Sender::new(None), Arc::<AtomicU64>::default());
        let mut addresses = Vec::new();
        for (node, &peer) in peers.iter().enumerate() {
            let [address, ..] = free_addresses(peer.ip());
            let listener = runtime.block_on(TcpListener::bind(address));
            let listener = listener.expect("the port is free");
            let (cut, bytes) = (cut.subscribe(), Arc::clone(&bytes));
            runtime.spawn(async move {
                loop {
                    let (stream, from) = listener.accept().await.expect("files are left");
                    let gate = Gate {
                        node,
                        ports: [from.port(), address.port()],
                        cut: cut.clone(),
                        passes_for: None,
                    };
                    tokio::spawn(relay(stream, peer, gate, Arc::clone(&bytes)));
                }
            });
            addresses.push(address);
        }
        Self {
            addresses,
            peers,
            bytes,
            cut,
            _runtime: runtime,
        }
    }

    /// Returns the bytes that have passed between all nodes, in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Holds back everything from and to a node. No connection is closed, as with a broken cable.
    pub fn cut_off(&self, node: usize, pid: u32) {
        self.cut.send_replace(Some(Cut { node, pid }));
    }

    /// Lets everything pass again, also what was held back.
    pub fn heal(&self) {
        self.cut.send_replace(None);
    }
}

/// Decides when the bytes of one connection pass.
#[derive(Clone)]
struct Gate {
    /// The node that was called.
    node: usize,
    /// The ports of the caller and of the proxy.
    ports: [u16; 2],
    cut: watch::Receiver<Option<Cut>>,
    /// A process that is known not to be the caller.
    passes_for: Option<u32>,
}

impl Gate {
    /// Waits while one end of the connection is cut off.
    async fn pass(&mut self) {
        let cut = *self.cut.borrow();
        let Some(cut) = cut.filter(|cut| self.passes_for != Some(cut.pid)) else {
            return;
        };
        let ports = self.ports;
        let is_of_other = || tokio::task::spawn_blocking(move || is_of_other(ports, cut.pid));
        if cut.node != self.node && is_of_other().await.unwrap_or(false) {
            self.passes_for = Some(cut.pid);
        } else {
            // An error means that the network has ended.
            let _ = self.cut.wait_for(Option::is_none).await;
        }
    }
}

/// Returns true if the socket with this local and remote port is open in another process than `pid`. All nodes call from
/// the same address, so only the system knows the caller.
fn is_of_other(ports: [u16; 2], pid: u32) -> bool {
    let [local, remote] = ports.map(|port| format!(":{port:04X}"));
    let table = fs::read_to_string("/proc/net/tcp").expect("this is Linux");
    let inode = table.lines().find_map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let fits = columns.next()?.ends_with(&local) && columns.next()?.ends_with(&remote);
        columns.nth(6).filter(|inode| fits && *inode != "0")
    });
    inode.is_some_and(|inode| {
        let socket = format!("socket:[{inode}]");
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter();
        let mut files = files
            .flatten()
            .flatten()
            .flat_map(|file| file.path().read_link());
        !files.any(|file| file.as_os_str() == socket.as_str())
    })
}

async fn relay(
    caller: TcpStream,
    peer: SocketAddr,
    mut gate: Gate,
    bytes: Arc<AtomicU64>,
) -> io::Result<()> {
    gate.pass().await;
    let target = TcpStream::connect(peer).await?;
    caller.set_nodelay(true)?;
    target.set_nodelay(true)?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_target, to_target) = target.into_split();
    let there = copy(from_caller, to_target, gate.clone(), &bytes);
    let back = copy(from_target, to_caller, gate, &bytes);
    tokio::try_join!(there, back).map(drop)
}

async fn copy(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut gate: Gate,
    bytes: &AtomicU64,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let read = from.read(&mut buffer).await;
        // The end of a connection does not cross a split either.
        gate.pass().await;
        let count = read?;
        if count == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..count]).await?;
        bytes.fetch_add(count as u64, Ordering::Relaxed);
    }
}
