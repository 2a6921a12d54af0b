//! Communication with other nodes: gossip and links over gRPC.
//!
//! Each node keeps two connections to every other one: [`gossip`] finds out who is alive, and [`links`] carry
//! requests. They run on separate threads, so that a full link never makes a healthy node look dead. The
//! [`listener`] accepts both kinds, the [`server`] answers their calls, and the [`PeerGate`] checks every caller. The
//! [`map_calls`] use a third connection, mostly between the coordinator of the partition map and each other node.
//!
//! If the direct [`route`] of a link is broken, the link runs through a [`tunnel`] at a third node. Gossip needs
//! no tunnel: the failure detector asks other members to probe a silent one, and news spread from node to node.

mod channel;
mod connection;
mod gossip;
mod links;
mod listener;
mod map_calls;
mod metadata;
mod path;
mod route;
mod seed_addresses;
mod server;
mod silence;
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
pub(crate) use self::gossip::{Command, FINAL_PACKETS_TIME, GossipDriver};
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
use crate::router::Router;
use crate::runtime::log_throttle::LogThrottle;

/// Maximum number of characters of a peer's text in the log.
const REASON_CHARS_MAX: usize = 300;
/// Maximum size of a gRPC message, far above all usual ones. The largest is the
/// first chunk of a transfer, which lists all streams and events of a partition.
const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The flow control windows of HTTP/2. They are wide and never adaptive, because h2 treats many
/// small unread DATA frames as an attack once they exceed half of the connection's window.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
/// Maximum size of an HTTP/2 frame. It is above the default of 16 KiB, because each frame takes a system call at both ends.
const FRAME_BYTES_MAX: u32 = 64 * 1024;
const HEADERS_BYTES_MAX: u32 = 16 * 1024;
/// Interval of pings on a connection without traffic, so that a live peer is never [silent](silence).
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A connection is closed if a ping is not answered within this time, even if other bytes arrive. The time is long,
/// because the answer may wait behind a [`STREAM_WINDOW`] of data. [`silence`] notices a dead path much sooner.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Decides which peers this node talks to.
pub(crate) struct PeerGate {
    cluster: String,
    tls: Option<Arc<PeerTls>>,
    networks: Vec<IpNet>,
    router: Arc<Router>,
    /// The key with which other nodes verify the names of this node's sessions.
    session_key: [u8; 32],
    newest: NewestCalls,
    /// Has a permit for each tunnel that this node may carry.
    tunnels: Arc<Semaphore>,
    /// Throttles for the three kinds of warnings: refused peers, failed TLS handshakes, and invalid records of members.
    rejected: Mutex<LogThrottle>,
    failed: Mutex<LogThrottle>,
    invalid_records: Mutex<LogThrottle>,
}

impl PeerGate {
    /// Creates the gate. Without `tls`, peers are not authenticated.
    pub fn new(
        config: &Config,
        tls: Option<Arc<PeerTls>>,
        router: Arc<Router>,
        session_key: [u8; 32],
    ) -> Self {
        Self {
            cluster: config.cluster.clone(),
            tls,
            networks: config.peer_networks(),
            router,
            session_key,
            newest: NewestCalls::default(),
            tunnels: Arc::new(Semaphore::new(tunnel::TUNNELS_MAX)),
            rejected: Mutex::default(),
            failed: Mutex::default(),
            invalid_records: Mutex::default(),
        }
    }

    /// Returns the description of this node that goes with each of its calls.
    fn caller(&self) -> Caller {
        let now = self.router.clock().since_start();
        let identity = self.router.cluster.peer_filter().identity(now).cloned();
        Caller {
            identity: identity.map(Wire::into_proto),
            cluster: self.cluster.clone(),
            protocol_version: PROTOCOL_VERSION,
            node: self.router.me().as_str().to_owned(),
            generation: self.router.generation().0,
            partitions: Partitions::DEFAULT.count().into(),
        }
    }

    /// Returns the identity of a caller. Refuses a caller of another cluster, protocol version or number of partitions,
    /// one whose certificate does not name its id, and one whose message names another node as its `author`.
    fn check(
        &self,
        info: &PeerInfo,
        caller: Option<&Caller>,
        author: Option<&NodeId>,
    ) -> Result<PeerId, Status> {
        let caller = caller.ok_or_else(|| Status::invalid_argument("no caller"))?;
        let node = Quoted::new(&caller.node);
        let names = info.admitted.as_ref().map(|admitted| &admitted.names);
        let partitions = u32::from(Partitions::DEFAULT.count());
        let rejected = if !names.map_or(self.tls.is_none(), |names| names.has(&caller.node)) {
            let names = names.map(ToString::to_string).unwrap_or_default();
            let reason = format!("it says it is node {node}, and its certificate is for {names}");
            Status::permission_denied(reason)
        } else if caller.cluster != self.cluster {
            let (theirs, ours) = (Quoted::new(&caller.cluster), &self.cluster);
            let reason = format!("node {node} is of cluster {theirs}, this is cluster {ours:?}");
            Status::failed_precondition(reason)
        } else if caller.protocol_version != PROTOCOL_VERSION {
            let theirs = caller.protocol_version;
            Status::failed_precondition(format!(
                "node {node} speaks version {theirs} of the protocol, this node {PROTOCOL_VERSION}"
            ))
        } else if caller.partitions != partitions {
            let theirs = caller.partitions;
            let reason = format!("node {node} has {theirs} partitions, this node {partitions}");
            Status::failed_precondition(reason)
        } else if let Some(author) = author.filter(|author| author.as_str() != caller.node) {
            Status::permission_denied(format!("node {node} speaks as node {author:?}"))
        } else {
            return self.check_identity(&info.remote.ip(), caller, false);
        };
        self.reject(info.remote, rejected.message());
        Err(rejected)
    }

    /// Checks that a peer belongs to this node's cluster. `is_seed` means that it has responded at
    /// one of this node's seed addresses.
    fn check_identity(
        &self,
        address: &dyn Display,
        peer: &Caller,
        is_seed: bool,
    ) -> Result<PeerId, Status> {
        let invalid =
            |error: &dyn Display| Status::invalid_argument(format!("the caller's id: {error}"));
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
        let contact = Contact {
            node: &node,
            address,
            relation: match (is_seed, is_member) {
                (true, _) => Relation::Seed,
                (false, true) => Relation::Member,
                (false, false) => Relation::Stranger,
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
        // With this node's identity, the peer can report the conflict, too, or join this cluster.
        let mut status = Status::failed_precondition(rejection.to_string());
        metadata::set_caller(status.metadata_mut(), &self.caller());
        Err(status)
    }

    /// Counts a peer that was refused or not called, and logs some of them.
    fn reject(&self, peer: impl Display, reason: impl Display) {
        self.router.counters().peers_refused.inc();
        if locked(&self.rejected).allow().is_some() {
            tracing::warn!(%peer, %reason, "a peer is refused");
        }
    }

    /// Counts a failed TLS handshake. Returns the error with a reason that names the settings.
    fn tls_failed(&self, peer: impl Display, error: &io::Error) -> io::Error {
        self.router.counters().peer_tls_errors.inc();
        let reason = crate::credentials::reason(error);
        if locked(&self.failed).allow().is_some() {
            tracing::warn!(%peer, reason, "a TLS handshake with a peer failed");
        }
        io::Error::new(error.kind(), reason)
    }

    /// Counts `count` implausible records of members, and logs some of them.
    fn count_invalid_records(&self, count: u64, node: impl Display, reason: impl Display) {
        self.router.counters().records_refused.inc_by(count);
        if locked(&self.invalid_records).allow().is_some() {
            tracing::warn!(%node, %reason, "ignored invalid information about a member");
        }
    }
}

/// Returns the settings of a connection to the peer at `host:port`.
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

/// Returns true if a node answered and refuses this one as a member.
fn is_rejection(status: &Status) -> bool {
    use tonic::Code::{FailedPrecondition, PermissionDenied};
    [FailedPrecondition, PermissionDenied, gossip::CLOCKS_DIFFER].contains(&status.code())
}

/// Returns the reason for a failed call, for people to read. Text of the peer is cut, and the log escapes it.
/// `is_plain` is true if this node uses no TLS between nodes.
fn reason(status: &Status, is_plain: bool) -> String {
    use tonic::Code::{DeadlineExceeded, Unavailable};
    let message: String = status.message().chars().take(REASON_CHARS_MAX).collect();
    let is_connected =
        !matches!(status.code(), Unavailable | DeadlineExceeded) || message == "transport error";
    if is_rejection(status) {
        format!("it refuses this node: {message}")
    } else if is_connected && is_plain {
        "no node without TLS answers there: either it is not a --peer-listen address, or that node has a cluster \
         secret (--cluster-secret-file) or certificates, and this one has none"
            .to_owned()
    } else {
        message.trim_start_matches("transport error: ").to_owned()
    }
}

/// Returns a peer's error for the log, cut to [`REASON_CHARS_MAX`].
fn short(status: &Status) -> String {
    let message = Quoted::up_to(REASON_CHARS_MAX, status.message());
    format!("{:?}: {message}", status.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_is_not_from_a_node_suggests_settings_to_check() {
        let rejected = Status::unavailable("transport error: refused");
        assert_eq!(reason(&rejected, true), "refused");
        for answer in [
            Status::unknown("h2 protocol error: http2 error"),
            Status::unavailable("transport error"),
            Status::unimplemented("status 404"),
        ] {
            let said = reason(&answer, true);
            assert!(said.contains("--peer-listen"), "{said}");
            assert!(said.contains("--cluster-secret-file"), "{said}");
            let with_tls = reason(&answer, false);
            assert!(!with_tls.contains("--peer-listen"), "{with_tls}");
        }
    }
}
