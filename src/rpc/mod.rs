//! Communication with other nodes: gossip and links over gRPC.
//!
//! Gossip has its own connections, so that a full link never makes a healthy node look dead.

mod connection;
mod duplex;
mod gossip;
mod links;

use std::fmt::Display;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnet::IpNet;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

use self::connection::{Connector, PeerInfo};
pub(crate) use self::gossip::{Command, Driver, LAST_WORDS};
use self::links::Newest;
pub(crate) use self::links::spawn_links;
use crate::config::Config;
use crate::core::link::PeerId;
use crate::core::membership::{Input, Record};
use crate::core::ring::Partitions;
use crate::dispatch::Dispatch;
use crate::id::{Generation, NodeId, Shown};
use crate::lock::locked;
use crate::seldom::Seldom;
use crate::tasks::Tasks;
use crate::trust::PeerTls;
use crate::wire::proto::peer_client::PeerClient;
use crate::wire::proto::peer_server::{Peer, PeerServer};
use crate::wire::proto::{Caller, GossipEnd, GossipPacket, MemberList};
use crate::wire::{PROTOCOL_VERSION, PROTOCOL_VERSIONS, decode, sender};

/// Most characters of a peer's text in the log.
const REASON_CHARS_MAX: usize = 300;
/// The largest message is a whole inbox. With the largest settings it has 96 MiB after a split: from each side 16 MiB
/// of users' messages, 16 MiB of backends' and 16 MiB of acknowledged ones.
const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The windows are wide and never adaptive: h2 treats many small unread DATA frames as an attack, and allows half of the
/// connection's window for them.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
/// Each frame takes a system call at both ends. The default is 16 KiB.
const FRAME_BYTES_MAX: u32 = 64 * 1024;
const HEADERS_BYTES_MAX: u32 = 16 * 1024;
/// Interval of pings on a connection without traffic. A broken network path reports no error.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A connection is closed if a ping is not answered within this time.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Decides which peers this node talks to.
pub(crate) struct Gate {
    cluster: String,
    tls: Option<Arc<PeerTls>>,
    networks: Vec<IpNet>,
    dispatch: Arc<Dispatch>,
    newest: Newest,
    refused: Mutex<Seldom>,
    failed: Mutex<Seldom>,
    doubted: Mutex<Seldom>,
}

impl Gate {
    /// Without `tls` peers are not authenticated; without `networks` any address is allowed.
    pub fn new(config: &Config, tls: Option<Arc<PeerTls>>, dispatch: Arc<Dispatch>) -> Self {
        Self {
            cluster: config.cluster.clone(),
            tls,
            networks: config.peer_networks(),
            dispatch,
            newest: Newest::default(),
            refused: Mutex::default(),
            failed: Mutex::default(),
            doubted: Mutex::default(),
        }
    }

    /// Returns the description of this node that each call has.
    fn caller(&self) -> Caller {
        Caller {
            cluster: self.cluster.clone(),
            protocol_version: PROTOCOL_VERSION,
            node: self.dispatch.me().as_str().to_owned(),
            generation: self.dispatch.generation().0,
            partitions: Partitions::DEFAULT.count().into(),
        }
    }

    /// Refuses callers of another cluster, with an unsupported protocol version or another number of partitions, and
    /// those whose certificate does not name their id, or who speak for another node.
    fn check(
        &self,
        info: Option<&PeerInfo>,
        caller: Option<&Caller>,
        author: Option<&NodeId>,
    ) -> Result<PeerId, Status> {
        let caller = caller.ok_or_else(|| Status::invalid_argument("no caller"))?;
        let node = Shown::new(&caller.node);
        let admitted = info.and_then(|info| info.admitted.as_ref());
        let names = admitted.map(|admitted| &admitted.names);
        let partitions = u32::from(Partitions::DEFAULT.count());
        let refused = if !names.map_or(self.tls.is_none(), |it| it.has(&caller.node)) {
            let names = names.map(ToString::to_string).unwrap_or_default();
            let reason = format!("it says it is node {node}, and its certificate is for {names}");
            Status::permission_denied(reason)
        } else if caller.cluster != self.cluster {
            let (theirs, ours) = (Shown::new(&caller.cluster), &self.cluster);
            let reason = format!("node {node} is of cluster {theirs}, this is cluster {ours:?}");
            Status::failed_precondition(reason)
        } else if !PROTOCOL_VERSIONS.contains(&caller.protocol_version) {
            Status::failed_precondition(format!(
                "node {node} speaks version {} of the protocol, this node {} to {}",
                caller.protocol_version,
                PROTOCOL_VERSIONS.start(),
                PROTOCOL_VERSIONS.end(),
            ))
        } else if caller.partitions != partitions {
            let theirs = caller.partitions;
            let reason = format!("node {node} has {theirs} partitions, this node {partitions}");
            Status::failed_precondition(reason)
        } else if let Some(author) = author.filter(|author| author.as_str() != caller.node) {
            Status::permission_denied(format!("node {node} speaks as node {author:?}"))
        } else {
            let generation = Generation(caller.generation);
            let node = NodeId::new(&caller.node)
                .map_err(|error| Status::invalid_argument(format!("the caller's id: {error}")))?;
            return Ok(PeerId { node, generation });
        };
        let remote = info.map(|info| info.remote.to_string()).unwrap_or_default();
        self.refuse(remote, refused.message());
        Err(refused)
    }

    /// Counts a peer that was refused or not called, and logs some of them.
    fn refuse(&self, peer: impl Display, reason: impl Display) {
        self.dispatch.counters().peers_refused.add();
        if locked(&self.refused).due().is_some() {
            tracing::warn!(%peer, %reason, "a peer is refused");
        }
    }

    /// Counts a failed TLS handshake. Returns the error with a reason that names the settings.
    fn tls_failed(&self, peer: impl Display, error: &io::Error) -> io::Error {
        self.dispatch.counters().peer_tls_errors.add();
        let reason = crate::trust::reason(error);
        if locked(&self.failed).due().is_some() {
            tracing::warn!(%peer, reason, "a TLS handshake with a peer failed");
        }
        io::Error::new(error.kind(), reason)
    }

    /// Counts `count` implausible records of members, and logs some of them.
    fn doubt(&self, count: u64, node: impl Display, reason: impl Display) {
        self.dispatch.counters().records_refused.add_many(count);
        if locked(&self.doubted).due().is_some() {
            tracing::warn!(%node, %reason, "ignored invalid information about a member");
        }
    }
}

/// Returns a client for the peer at `host:port`. It connects at its first call, and again after an error.
fn client_of(address: &str, connector: Connector) -> Result<PeerClient<Channel>, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let channel = endpoint
        .map_err(|error| Status::invalid_argument(error.to_string()))?
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(connector);
    Ok(PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX))
}

/// Returns true if a node answered and refuses this one as a member.
fn is_refusal(status: &Status) -> bool {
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
    if is_refusal(status) {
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
    let message = Shown::up_to(REASON_CHARS_MAX, status.message());
    format!("{:?}: {message}", status.code())
}

/// Serves the peers of a node until it stops: links on the runtime `network`, and all other calls on `gossip`.
pub(crate) fn serve(
    listener: TcpListener,
    gate: Arc<Gate>,
    commands: mpsc::Sender<Command>,
    [network, gossip]: [&Handle; 2],
    tasks: &Tasks,
) {
    let connections = connection::accept(Arc::clone(&gate), listener, [network, gossip], tasks);
    let service = PeerServer::new(PeerService { gate, commands })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let serving = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(256)
        .http2_max_header_list_size(HEADERS_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(32))
        .http2_max_local_error_reset_streams(Some(32))
        .serve_with_incoming(service, ReceiverStream::new(connections));
    let _inside = gossip.enter();
    tasks.spawn_essential("peer service", async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "the peer listener failed");
        }
    });
}

struct PeerService {
    gate: Arc<Gate>,
    commands: mpsc::Sender<Command>,
}

type Answered<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Peer for PeerService {
    async fn gossip(&self, request: Request<Streaming<GossipPacket>>) -> Answered<GossipEnd> {
        let (_, connection, mut packets) = request.into_parts();
        while let Some(packet) = packets.message().await? {
            let author = sender(&packet.packet);
            let author_id = author.as_ref().ok();
            let caller = self
                .gate
                .check(connection.get(), packet.caller.as_ref(), author_id)?;
            author.map_err(|error| {
                self.gate.doubt(1, &caller.node, error);
                Status::invalid_argument(error.to_string())
            })?;
            // If the queue is full, the packet is lost as on any network, which the failure detector tolerates.
            let packet = Command::Input(Input::Packet(packet.packet));
            if self.commands.try_send(packet).is_err() {
                self.gate.dispatch.counters().gossip_dropped.add();
            }
        }
        Ok(Response::new(GossipEnd {}))
    }

    async fn exchange(&self, request: Request<MemberList>) -> Answered<MemberList> {
        let (_, connection, asked) = request.into_parts();
        let from = decode::<Record>(&asked.from).ok();
        let author = from.as_ref().map(|from| &from.id().id);
        self.gate
            .check(connection.get(), asked.caller.as_ref(), author)?;
        let (reply, answer) = oneshot::channel();
        let asked = Box::new(asked);
        let command = Command::Exchange { asked, reply };
        let stopping = || Status::unavailable("the node stops");
        self.commands.send(command).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_is_not_from_a_node_suggests_settings_to_check() {
        let refused = Status::unavailable("transport error: refused");
        assert_eq!(reason(&refused, true), "refused");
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
