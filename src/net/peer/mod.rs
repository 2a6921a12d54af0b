//! The peer port and gossip, over gRPC.
//!
//! All of a peer's connections arrive at the same port. The `listener` accepts them, the `server`
//! dispatches their RPCs, and the [`PeerGate`] verifies every caller. `gossip` detects which nodes
//! are up, on connections of its own, unless a mode does that itself. The [`Seeds`] lead to them.
//! A node adds its other RPCs through [`Services`], and dials
//! them with a [`connection::Connector`]. Traffic that does not suit gRPC uses a [`raw`] connection.

pub mod channel;
pub mod connection;
mod failure;
mod gossip;
pub mod keepalive;
mod listener;
pub mod metadata;
mod names;
pub mod raw;
mod seeds;
mod server;
mod slots;
mod slowdown;
pub mod subtasks;

use std::fmt::Display;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use ipnet::IpNet;
use ringpost_base::config::NodeConfig;
use ringpost_base::id::{Generation, NodeId, Quoted};
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::Partitions;
use ringpost_cluster::ring::view::PeerId;
use tonic::Status;
use tonic::transport::Endpoint;

use self::connection::PeerInfo;
pub use self::failure::{Failure, FailureKind, REASON_CHARS_MAX, is_rejection};
pub use self::gossip::{Command, FINAL_PACKETS_DELAY, GossipDriver, GossipHost, membership};
pub use self::listener::serve;
pub use self::seeds::{FailedSeed, Found, SeedAddresses, SeedChanges, Seeds};
pub use self::server::{Connection, GossipPort, Purpose, RpcFuture, Server, Services};
pub use self::slowdown::Slowdown;
use crate::credentials::PeerTls;
use crate::runtime::log_throttle::LogThrottle;
use crate::wire::PROTOCOL_VERSION;
use crate::wire::proto::Caller;

/// Maximum gRPC message size, far above that of any typical message, so that a mode can send a
/// partition's state in one.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The HTTP/2 flow control windows are large and fixed, not adaptive, because h2 treats many small
/// unread DATA frames as an attack once they exceed half of the connection window.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
/// Maximum HTTP/2 frame size. It is raised from the default of 16 KiB because every frame costs a
/// system call on both ends.
const FRAME_BYTES_MAX: u32 = 64 * 1024;
const HEADERS_BYTES_MAX: u32 = 16 * 1024;
/// How often HTTP/2 pings an idle connection, and how long it waits for the acknowledgment. This
/// only frees the connections of peers that have vanished behind a proxy. Requests have their own timeouts, and
/// links have [`keepalive`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(120);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(120);

/// What the nodes of a cluster do with their ring. All of them must have the same mode.
#[derive(Debug, Clone, Copy)]
pub struct Mode {
    /// The subcommand that runs such a node.
    pub name: &'static str,
    /// The version of everything that these nodes send each other, other than gossip itself.
    pub protocol_version: u32,
    pub partitions: Partitions,
}

/// The node that the [`PeerGate`] works for. No method may block.
pub trait Host: Send + Sync {
    /// Returns the node's current generation, which gossip raises if the clock has gone backward.
    fn generation(&self) -> Generation;

    fn metrics(&self) -> &SharedMetrics;

    /// Returns where gossip publishes the cluster's slowdown.
    fn slowdown(&self) -> &Slowdown;

    /// Returns whatever [`Self::admit`] needs on other nodes, where it is the `data` of a
    /// [`Candidate`]. It is sent with every gossip packet.
    fn describe(&self) -> Bytes;

    /// Decides whether an authenticated peer belongs to this node's cluster. Reports a rejection
    /// with [`PeerGate::reject`] if the operator needs to know.
    fn admit(&self, gate: &PeerGate, peer: &Candidate<'_>) -> Result<(), Status>;
}

/// An authenticated peer that has yet to be admitted.
pub struct Candidate<'a> {
    pub id: &'a PeerId,
    /// The result of the peer's [`Host::describe`], which has not been validated.
    pub data: &'a [u8],
    pub address: &'a dyn Display,
    /// Whether the peer responded at one of this node's seed addresses.
    pub is_seed: bool,
}

/// Decides which peers this node may talk to.
pub struct PeerGate {
    me: NodeId,
    cluster: String,
    mode: Mode,
    tls: Option<Arc<PeerTls>>,
    networks: Vec<IpNet>,
    host: Arc<dyn Host>,
    pub seeds: Arc<Seeds>,
    /// Each kind of warning is throttled separately.
    rejection_log: Mutex<LogThrottle>,
    tls_failure_log: Mutex<LogThrottle>,
    invalid_record_log: Mutex<LogThrottle>,
}

impl PeerGate {
    /// Creates the gate. If `tls` is `None`, peers are not authenticated.
    pub fn new(
        seeds: Arc<Seeds>,
        config: &NodeConfig,
        mode: Mode,
        tls: Option<Arc<PeerTls>>,
        host: Arc<dyn Host>,
    ) -> Self {
        Self {
            me: seeds.me.clone(),
            seeds,
            cluster: config.cluster.clone(),
            mode,
            tls,
            networks: config.peer_networks(),
            host,
            rejection_log: Mutex::default(),
            tls_failure_log: Mutex::default(),
            invalid_record_log: Mutex::default(),
        }
    }

    fn metrics(&self) -> &SharedMetrics {
        self.host.metrics()
    }

    pub fn slowdown(&self) -> &Slowdown {
        self.host.slowdown()
    }

    /// Returns the identity that this node attaches to every request.
    pub fn caller(&self) -> Caller {
        Caller {
            cluster: self.cluster.clone(),
            protocol_version: PROTOCOL_VERSION,
            node: self.me.as_str().to_owned(),
            generation: self.host.generation().0,
            partitions: self.mode.partitions.count().into(),
            mode: self.mode.name.to_owned(),
            mode_version: self.mode.protocol_version,
            data: self.host.describe(),
        }
    }

    /// Verifies a caller and returns its identity.
    ///
    /// The caller is rejected if its certificate does not match its node ID, if its cluster,
    /// protocol versions, mode or partition count differs from this node's, if the `author` of its
    /// message is another node, or if the host does not admit it.
    fn check(
        &self,
        info: &PeerInfo,
        caller: Option<&Caller>,
        author: Option<&NodeId>,
    ) -> Result<PeerId, Status> {
        let caller = caller.ok_or_else(|| Status::invalid_argument("no caller"))?;
        let node = Quoted::new(&caller.node);
        let names = info.admitted.as_ref().map(|admitted| &admitted.names);
        let partitions = u32::from(self.mode.partitions.count());
        let other_version = |theirs: u32, ours: u32| {
            Status::failed_precondition(format!(
                "node {node} uses protocol version {theirs}, but expected {ours}"
            ))
        };
        let rejected = if !names.map_or(self.tls.is_none(), |names| names.contains(&caller.node)) {
            let names = names.map_or_default(ToString::to_string);
            let reason = format!("it claims to be node {node}, but its certificate is for {names}");
            Status::permission_denied(reason)
        } else if caller.cluster != self.cluster {
            let theirs = Quoted::new(&caller.cluster);
            let ours = &self.cluster;
            let reason = format!("node {node} belongs to cluster {theirs}, not {ours:?}");
            Status::failed_precondition(reason)
        } else if caller.protocol_version != PROTOCOL_VERSION {
            other_version(caller.protocol_version, PROTOCOL_VERSION)
        } else if caller.mode != self.mode.name {
            let theirs: String = caller.mode.escape_debug().take(64).collect();
            let ours = self.mode.name;
            Status::failed_precondition(format!(
                "node {node} runs `ringpost {theirs}`, but this cluster runs `ringpost {ours}`"
            ))
        } else if caller.mode_version != self.mode.protocol_version {
            other_version(caller.mode_version, self.mode.protocol_version)
        } else if caller.partitions != partitions {
            let theirs = caller.partitions;
            Status::failed_precondition(format!(
                "node {node} has {theirs} partitions, but expected {partitions}; --partitions must \
                 be the same on every node"
            ))
        } else if let Some(author) = author.filter(|author| author.as_str() != caller.node) {
            Status::permission_denied(format!("node {node} is impersonating node {author:?}"))
        } else {
            return self.check_identity(&info.remote.ip(), caller, false);
        };
        self.reject(info.remote, rejected.message());
        Err(rejected)
    }

    /// Checks that a peer belongs to this node's cluster. `is_seed` is true if the peer responded
    /// at one of this node's seed addresses.
    fn check_identity(
        &self,
        address: &dyn Display,
        peer: &Caller,
        is_seed: bool,
    ) -> Result<PeerId, Status> {
        let node = NodeId::new(&peer.node)
            .map_err(|error| Status::invalid_argument(format!("invalid caller ID: {error}")))?;
        let generation = Generation(peer.generation);
        let id = PeerId { node, generation };
        let candidate = Candidate {
            id: &id,
            data: &peer.data,
            address,
            is_seed,
        };
        self.host.admit(self, &candidate)?;
        Ok(id)
    }

    /// Explains a failed call.
    pub fn failure(&self, status: &Status) -> Failure {
        Failure::new(status, self.tls.is_none())
    }

    /// Counts a peer that was rejected or deliberately not dialed, and logs a throttled warning.
    pub fn reject(&self, peer: impl Display, reason: impl Display) {
        self.metrics().peers_rejected.inc();
        if locked(&self.rejection_log).allow().is_some() {
            tracing::warn!(%peer, %reason, "rejected a peer");
        }
    }

    /// Counts and logs a failed TLS handshake. Returns an error whose message points to the
    /// relevant settings.
    fn tls_failed(&self, peer: impl Display, error: &io::Error) -> io::Error {
        self.metrics().peer_tls_errors.inc();
        let reason = crate::credentials::handshake_failure_reason(error);
        if locked(&self.tls_failure_log).allow().is_some() {
            tracing::warn!(%peer, reason, "a TLS handshake with a peer failed");
        }
        io::Error::new(error.kind(), reason)
    }

    /// Counts invalid member records, and logs a throttled warning.
    fn count_invalid_records(&self, count: u64, node: impl Display, reason: impl Display) {
        self.metrics().records_rejected.inc_by(count);
        if locked(&self.invalid_record_log).allow().is_some() {
            tracing::warn!(%node, %reason, "ignored invalid information about a member");
        }
    }
}

/// Returns the HTTP/2 client settings for the peer at `host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    Ok(endpoint
        .map_err(|error| Status::invalid_argument(error.to_string()))?
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_max_header_list_size(HEADERS_BYTES_MAX)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// Formats a status for logging, with its message truncated to [`REASON_CHARS_MAX`].
pub fn format_status(status: &Status) -> String {
    let message = Quoted::up_to(REASON_CHARS_MAX, status.message());
    format!("{:?}: {message}", status.code())
}
