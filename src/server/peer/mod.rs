//! Node-to-node communication over gRPC.
//!
//! A node opens up to three connections to each peer:
//!
//! - [`gossip`] detects which nodes are up.
//! - [`links`] carry requests and replies. They run on different threads from gossip, so a
//!   saturated link never makes a healthy node look dead.
//! - [`map_calls`] replicate the partition map, mostly between the coordinator and each other node.
//!
//! All three arrive at the same port. The [`listener`] accepts them, the [`server`] dispatches
//! their RPCs, and the [`PeerGate`] verifies every caller.
//!
//! If a link's direct [`route`] is broken, the link runs through a [`tunnel`] on a third node.
//! Gossip needs no tunnel, because the failure detector asks other members to probe a silent peer,
//! and updates spread from node to node.

mod channel;
mod connection;
mod gossip;
mod keepalive;
mod links;
mod listener;
mod map_calls;
mod metadata;
mod path;
mod route;
mod seed_addresses;
mod server;
mod slots;
mod subtasks;
mod tunnel;

use std::fmt::Display;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::transport::Endpoint;

use self::connection::PeerInfo;
pub(crate) use self::gossip::{Command, FINAL_PACKETS_DELAY, GossipDriver};
use self::links::NewestCalls;
pub(crate) use self::links::spawn_links;
pub(crate) use self::listener::serve;
pub(crate) use self::map_calls::{MapCalls, MapService};
pub(crate) use self::seed_addresses::SeedAddresses;
pub(crate) use self::server::Server;
use ringpost_base::config::Config;
use ringpost_base::id::{Generation, NodeId, Quoted};
use ringpost_base::util::lock::locked;
use ringpost_cluster::map::identity::{Contact, Rejection, Relation};
use ringpost_cluster::ring::Partitions;
use ringpost_cluster::ring::view::MemberState;
use ringpost_protocol::link::PeerId;
use ringpost_protocol::wire::field::optional;
use ringpost_protocol::wire::proto::Caller;
use ringpost_protocol::wire::{PROTOCOL_VERSION, Wire};

use crate::credentials::PeerTls;
use crate::router::{Router, Slowdown};
use crate::runtime::log_throttle::LogThrottle;

/// Peer-supplied text is truncated to this many characters before it is logged.
const REASON_CHARS_MAX: usize = 300;
/// Maximum gRPC message size, far above that of any typical message. The largest is the first chunk
/// of a transfer, which lists all of a partition's streams and events.
const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;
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

/// Decides which peers this node may talk to, and holds the state shared by all peer connections.
pub(crate) struct PeerGate {
    cluster: String,
    partitions: Partitions,
    /// See [`ArchiveStore::file_id`](crate::archive::ArchiveStore::file_id). `None` without an
    /// archive.
    archive_file: Option<u64>,
    tls: Option<Arc<PeerTls>>,
    networks: Vec<IpNet>,
    router: Arc<Router>,
    /// The key that other nodes use to verify this node's session names.
    session_key: [u8; 32],
    newest: NewestCalls,
    /// Limits how many tunnels this node relays at a time.
    tunnels: Arc<Semaphore>,
    /// Each kind of warning is throttled separately.
    rejection_log: Mutex<LogThrottle>,
    tls_failure_log: Mutex<LogThrottle>,
    invalid_record_log: Mutex<LogThrottle>,
}

impl PeerGate {
    /// Creates the gate. If `tls` is `None`, peers are not authenticated.
    pub fn new(
        config: &Config,
        tls: Option<Arc<PeerTls>>,
        router: Arc<Router>,
        session_key: [u8; 32],
        archive_file: Option<u64>,
    ) -> Self {
        Self {
            cluster: config.cluster.clone(),
            partitions: Partitions::configured(config),
            archive_file,
            tls,
            networks: config.peer_networks(),
            router,
            session_key,
            newest: NewestCalls::default(),
            tunnels: Arc::new(Semaphore::new(tunnel::TUNNELS_MAX)),
            rejection_log: Mutex::default(),
            tls_failure_log: Mutex::default(),
            invalid_record_log: Mutex::default(),
        }
    }

    fn slowdown(&self) -> &Slowdown {
        &self.router.cluster.slowdown
    }

    /// Returns the identity that this node attaches to every request.
    fn caller(&self) -> Caller {
        let now = self.router.clock().since_start();
        let identity = self.router.cluster.peer_filter().identity(now).cloned();
        Caller {
            identity: identity.map(Wire::into_proto),
            cluster: self.cluster.clone(),
            protocol_version: PROTOCOL_VERSION,
            node: self.router.me().as_str().to_owned(),
            generation: self.router.generation().0,
            partitions: self.partitions.count().into(),
            archive_file: self.archive_file,
        }
    }

    /// Verifies a caller and returns its identity.
    ///
    /// The caller is rejected if its certificate does not match its node ID, if its cluster,
    /// protocol version, partition count or archive differs from this node's, or if the `author` of
    /// its message is another node.
    fn check(
        &self,
        info: &PeerInfo,
        caller: Option<&Caller>,
        author: Option<&NodeId>,
    ) -> Result<PeerId, Status> {
        let caller = caller.ok_or_else(|| Status::invalid_argument("no caller"))?;
        let node = Quoted::new(&caller.node);
        let names = info.admitted.as_ref().map(|admitted| &admitted.names);
        let partitions = u32::from(self.partitions.count());
        let rejected = if !names.map_or(self.tls.is_none(), |names| names.contains(&caller.node)) {
            let names = names.map(ToString::to_string).unwrap_or_default();
            let reason = format!("it claims to be node {node}, but its certificate is for {names}");
            Status::permission_denied(reason)
        } else if caller.cluster != self.cluster {
            let theirs = Quoted::new(&caller.cluster);
            let ours = &self.cluster;
            let reason = format!("node {node} belongs to cluster {theirs}, not {ours:?}");
            Status::failed_precondition(reason)
        } else if caller.protocol_version != PROTOCOL_VERSION {
            let theirs = caller.protocol_version;
            Status::failed_precondition(format!(
                "node {node} uses protocol version {theirs}, but expected {PROTOCOL_VERSION}"
            ))
        } else if caller.partitions != partitions {
            let theirs = caller.partitions;
            Status::failed_precondition(format!(
                "node {node} has {theirs} partitions, but expected {partitions}; --partitions must \
                 be the same on every node"
            ))
        } else if let Some((theirs, ours)) = caller.archive_file.zip(self.archive_file)
            && theirs != ours
        {
            Status::failed_precondition(
                "the two nodes have different archives, but a cluster needs one database: on one \
                 machine, give all nodes the same --sqlite-file; otherwise move to PostgreSQL with \
                 `ringpost backup`, and `ringpost restore` into a new cluster with \
                 --postgres-url-file",
            )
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
        let invalid =
            |error: &dyn Display| Status::invalid_argument(format!("invalid caller ID: {error}"));
        let node = NodeId::new(&peer.node).map_err(|error| invalid(&error))?;
        let identity = optional(peer.identity.clone()).map_err(|error| invalid(&error))?;
        let generation = Generation(peer.generation);
        let is_member = self
            .router
            .topology()
            .view
            .member(&node)
            .is_some_and(|member| {
                member.generation == generation && member.state != MemberState::Down
            });
        // Such a node would omit passive rooms from lists, and confirm removals that are not
        // archived. Current members are exempt, so that a rolling restart can turn the archive on.
        let lacks_archive = self.archive_file.is_some() && peer.archive_file.is_none();
        if lacks_archive && !is_member && self.router.stats().has_passive_rooms() {
            let reason = format!(
                "node {node} has no archive, but this cluster has passive conversations; start it with --archive and the cluster's database"
            );
            self.reject(address, &reason);
            return Err(Status::failed_precondition(reason));
        }
        let contact = Contact {
            node: &node,
            address,
            relation: match (is_seed, is_member) {
                (true, _) => Relation::Seed,
                (false, true) => Relation::Member,
                (false, false) => Relation::Unknown,
            },
            identity: identity.as_ref(),
        };
        let now = self.router.clock().since_start();
        let checked = self.router.cluster.peer_filter().check(now, contact);
        let Err(rejection) = checked else {
            return Ok(PeerId { node, generation });
        };
        if rejection != Rejection::NotJoined {
            self.reject(format_args!("{node} at {address}"), rejection);
        }
        // Include this node's identity, so that the peer can report the conflict as well or join
        // this cluster.
        let mut status = Status::failed_precondition(rejection.to_string());
        metadata::set_caller(status.metadata_mut(), &self.caller());
        Err(status)
    }

    /// Counts a peer that was rejected or deliberately not dialed, and logs a throttled warning.
    fn reject(&self, peer: impl Display, reason: impl Display) {
        self.router.counters().peers_refused.inc();
        if locked(&self.rejection_log).allow().is_some() {
            tracing::warn!(%peer, %reason, "rejected a peer");
        }
    }

    /// Counts and logs a failed TLS handshake. Returns an error whose message points to the
    /// relevant settings.
    fn tls_failed(&self, peer: impl Display, error: &io::Error) -> io::Error {
        self.router.counters().peer_tls_errors.inc();
        let reason = crate::credentials::handshake_failure_reason(error);
        if locked(&self.tls_failure_log).allow().is_some() {
            tracing::warn!(%peer, reason, "a TLS handshake with a peer failed");
        }
        io::Error::new(error.kind(), reason)
    }

    /// Counts invalid member records, and logs a throttled warning.
    fn count_invalid_records(&self, count: u64, node: impl Display, reason: impl Display) {
        self.router.counters().records_refused.inc_by(count);
        if locked(&self.invalid_record_log).allow().is_some() {
            tracing::warn!(%node, %reason, "ignored invalid information about a member");
        }
    }
}

/// Returns the HTTP/2 client settings for the peer at `host:port`.
fn endpoint(address: &str) -> Result<Endpoint, Status> {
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

/// Returns true if the peer was reached but rejected this node as a member.
fn is_rejection(status: &Status) -> bool {
    use tonic::Code::{FailedPrecondition, PermissionDenied};
    [FailedPrecondition, PermissionDenied, gossip::CLOCKS_DIFFER].contains(&status.code())
}

/// Explains a failed request to the operator. `is_plaintext` is true if TLS between nodes is
/// disabled on this node.
///
/// Text from the peer is truncated here and escaped by the logger.
fn failure_reason(status: &Status, is_plaintext: bool) -> String {
    use tonic::Code::{DeadlineExceeded, Unavailable};
    let message: String = status.message().chars().take(REASON_CHARS_MAX).collect();
    let is_connected =
        !matches!(status.code(), Unavailable | DeadlineExceeded) || message == "transport error";
    if is_rejection(status) {
        format!("it rejected this node: {message}")
    } else if is_connected && is_plaintext {
        "it is not a plaintext peer port: either the address is not a --peer-listen address, or \
         that node has a cluster secret (--cluster-secret-file) or certificates and this one has \
         none"
            .to_owned()
    } else {
        message.trim_start_matches("transport error: ").to_owned()
    }
}

/// Formats a status for logging, with its message truncated to [`REASON_CHARS_MAX`].
fn format_status(status: &Status) -> String {
    let message = Quoted::up_to(REASON_CHARS_MAX, status.message());
    format!("{:?}: {message}", status.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_settings_when_the_response_is_not_from_a_node() {
        let rejected = Status::unavailable("transport error: refused");
        assert_eq!(failure_reason(&rejected, true), "refused");
        for status in [
            Status::unknown("h2 protocol error: http2 error"),
            Status::unavailable("transport error"),
            Status::unimplemented("status 404"),
        ] {
            let reason = failure_reason(&status, true);
            assert!(reason.contains("--peer-listen"), "{reason}");
            assert!(reason.contains("--cluster-secret-file"), "{reason}");
            let with_tls = failure_reason(&status, false);
            assert!(!with_tls.contains("--peer-listen"), "{with_tls}");
        }
    }
}
