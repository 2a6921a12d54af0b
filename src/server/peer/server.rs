//! Answers the gRPC calls of other nodes, each connection on the threads that its calls belong to.
//!
//! A link must run on the network threads, so that a message passes through a node without a change of
//! thread. Gossip must run elsewhere, so that a busy link never makes a healthy node look dead. But both
//! arrive at one address. So a connection begins on the threads that accepted it, and its first call
//! decides its [`Purpose`]. The connection then moves to the right runtime, with its socket and its calls.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use ringpost_base::id::NodeId;
use ringpost_cluster::membership::Input;
use ringpost_protocol::link::PeerId;
use ringpost_protocol::wire::proto::links_server::{Links, LinksServer};
use ringpost_protocol::wire::proto::map::consensus_server::{Consensus, ConsensusServer};
use ringpost_protocol::wire::proto::peer_server::{Peer, PeerServer};
use ringpost_protocol::wire::proto::{
    Caller, GossipEnd, GossipPacket, MemberList, RawBytes, RequestBatch, map,
};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::server::NamedService as _;
use tonic::{Request, Response, Status, Streaming};
use tower_service::Service as _;

use super::connection::{PeerInfo, PeerStream};
use super::map_calls::{MAP_BYTES_MAX, MapService};
use super::slots::Slot;
use super::subtasks::{Spawner, Subtasks};
use super::{
    CONNECTION_WINDOW, Command, FRAME_BYTES_MAX, HEADERS_BYTES_MAX, KEEPALIVE_INTERVAL,
    KEEPALIVE_TIMEOUT, MESSAGE_BYTES_MAX, PeerGate, STREAM_WINDOW, links, metadata, path, tunnel,
};
use crate::runtime::tasks::Tasks;

/// Most calls on one connection at the same time.
const CALLS_MAX: u32 = 256;
/// A connection is closed after this many calls that were reset before they began,
/// or reset for an error. That guards against "rapid reset" attacks on HTTP/2.
const RESETS_MAX: usize = 32;

/// Everything that the calls of other nodes need.
pub(crate) struct Server {
    pub gate: Arc<PeerGate>,
    /// The queue of the gossip's driver.
    pub commands: mpsc::Sender<Command>,
    /// The runtime for links.
    pub network: Handle,
    /// The runtime for gossip.
    pub gossip: Handle,
    /// Answers the calls about the partition map, on its runtime.
    pub map: Arc<dyn MapService>,
    pub map_runtime: Handle,
    pub tasks: Tasks,
}

/// What a connection is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Any number of calls of the service `Peer`.
    Gossip,
    /// One link or one tunnel. Probes may come before it.
    Link,
    /// Any number of calls about the partition map.
    Map,
}

impl Server {
    /// Serves a connection until its first call, and then moves it to a task on the runtime for
    /// that call.
    pub(super) async fn serve(&self, mut stream: PeerStream, slot: Slot) {
        let (subtasks, spawner) = Subtasks::new();
        let (purpose, mut decided) = watch::channel(None);
        let socket_mover = stream.movable();
        let connection = Connection {
            gate: Arc::clone(&self.gate),
            commands: self.commands.clone(),
            map: Arc::clone(&self.map),
            info: stream.info.clone(),
            slot,
            spawner,
            purpose,
        };
        let mut serving = Box::pin(subtasks.run_until(connection.serve(stream)));
        let purpose = tokio::select! {
            biased;
            Ok(()) = decided.changed() => *decided.borrow(),
            () = &mut serving => None,
        };
        let runtime = match purpose {
            Some(Purpose::Gossip) => &self.gossip,
            Some(Purpose::Link) => &self.network,
            Some(Purpose::Map) => &self.map_runtime,
            None => return,
        };
        // Fails only if the connection has ended.
        let _ = socket_mover.send(runtime.clone());
        let _inside = runtime.enter();
        if purpose == Some(Purpose::Link) {
            self.tasks.spawn_essential("link", serving);
        } else {
            self.tasks.spawn(serving);
        }
    }
}

/// The services of one connection.
struct Connection {
    gate: Arc<PeerGate>,
    commands: mpsc::Sender<Command>,
    map: Arc<dyn MapService>,
    info: PeerInfo,
    slot: Slot,
    spawner: Spawner,
    /// `None` until the first call.
    purpose: watch::Sender<Option<Purpose>>,
}

impl Connection {
    /// Answers calls until the connection ends or is evicted.
    async fn serve(self, stream: PeerStream) {
        let mut builder = http2::Builder::new(self.spawner.clone());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .max_concurrent_streams(CALLS_MAX)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(RESETS_MAX);
        let (remote, connection) = (self.info.remote, Arc::new(self));
        let gossip = PeerServer::from_arc(Arc::clone(&connection))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let map = ConsensusServer::from_arc(Arc::clone(&connection))
            .max_decoding_message_size(MAP_BYTES_MAX)
            .max_encoding_message_size(MAP_BYTES_MAX);
        let links = LinksServer::from_arc(Arc::clone(&connection))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let route = service_fn(move |call: hyper::Request<Incoming>| {
            let service = call.uri().path().split('/').nth(1);
            if service == Some(LinksServer::<Self>::NAME) {
                links.clone().call(call)
            } else if service == Some(ConsensusServer::<Self>::NAME) {
                map.clone().call(call)
            } else {
                gossip.clone().call(call)
            }
        });
        let serving = builder.serve_connection(TokioIo::new(stream), route);
        tokio::select! {
            served = serving => if let Err(error) = served {
                tracing::debug!(%remote, %error, "the connection of a peer has failed");
            },
            reason = connection.slot.evicted() => connection.gate.reject(remote, reason),
        }
    }

    /// Checks a caller with [`PeerGate::check`]. The first one that passes admits the connection.
    fn check(&self, caller: Option<&Caller>, author: Option<&NodeId>) -> Result<PeerId, Status> {
        let peer = self.gate.check(&self.info, caller, author)?;
        if !self.slot.admit() {
            let reason = "there are too many connections of peers";
            self.gate.reject(self.info.remote, reason);
            return Err(Status::unavailable(reason));
        }
        Ok(peer)
    }

    /// Returns the node that a call names in its metadata, or refuses the call.
    fn caller_of<T>(&self, call: &Request<T>) -> Result<PeerId, Status> {
        let caller = metadata::caller(call.metadata());
        self.check(caller.as_ref(), None)
    }

    /// Decides the connection's purpose, or refuses a call that does not fit the earlier ones.
    fn dedicate(&self, purpose: Purpose) -> Result<(), Status> {
        // All calls of a connection run in one task, so nothing happens between these two steps.
        let before = *self.purpose.borrow();
        match (before, purpose) {
            (None, _) => self.purpose.send_modify(|decided| *decided = Some(purpose)),
            (Some(Purpose::Gossip), Purpose::Gossip) | (Some(Purpose::Map), Purpose::Map) => {}
            _ => {
                return Err(Status::unimplemented(
                    "a link needs a connection of its own",
                ));
            }
        }
        Ok(())
    }
}

type Answered<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Peer for Connection {
    async fn gossip(&self, request: Request<Streaming<GossipPacket>>) -> Answered<GossipEnd> {
        self.dedicate(Purpose::Gossip)?;
        let mut packets = request.into_inner();
        while let Some(packet) = packets.message().await? {
            let author = packet.sender();
            let author_id = author.as_ref().ok();
            let caller = self.check(packet.caller.as_ref(), author_id)?;
            author.map_err(|error| {
                self.gate.count_invalid_records(1, &caller.node, error);
                Status::invalid_argument(error.to_string())
            })?;
            // If the queue is full, the packet is lost as on any network, which the failure detector tolerates.
            let packet = Command::Input(Input::Packet(packet.packet));
            if self.commands.try_send(packet).is_err() {
                self.gate.router.counters().gossip_dropped.inc();
            }
        }
        Ok(Response::new(GossipEnd {}))
    }

    async fn exchange(&self, request: Request<MemberList>) -> Answered<MemberList> {
        self.dedicate(Purpose::Gossip)?;
        let asked = request.into_inner();
        let author = asked.sender().ok();
        self.check(asked.caller.as_ref(), author.as_ref())?;
        let (reply, answer) = oneshot::channel();
        let asked = Box::new(asked);
        let command = Command::Exchange { asked, reply };
        let stopping = || Status::unavailable("the node stops");
        self.commands.send(command).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?.map(Response::new)
    }
}

#[tonic::async_trait]
impl Links for Connection {
    type LinkStream = links::ReplyStream;
    type TunnelStream = tunnel::ChunkStream;

    async fn link(&self, request: Request<Streaming<RequestBatch>>) -> Answered<Self::LinkStream> {
        // Check the caller first, so that an unknown one never gets onto the network threads.
        let peer = self.caller_of(&request)?;
        self.dedicate(Purpose::Link)?;
        Ok(links::answer(&self.gate, peer, request, &self.spawner))
    }

    async fn tunnel(&self, request: Request<Streaming<RawBytes>>) -> Answered<Self::TunnelStream> {
        let peer = self.caller_of(&request)?;
        self.dedicate(Purpose::Link)?;
        tunnel::answer(&self.gate, &peer, request, &self.spawner).await
    }

    async fn probe(&self, request: Request<RawBytes>) -> Answered<RawBytes> {
        self.caller_of(&request)?;
        Ok(Response::new(path::PROBE))
    }
}

#[tonic::async_trait]
impl Consensus for Connection {
    async fn ask(&self, request: Request<map::Request>) -> Answered<map::Reply> {
        let peer = self.caller_of(&request)?;
        let is_first = self.purpose.borrow().is_none();
        self.dedicate(Purpose::Map)?;
        if is_first {
            // Yield, so that the connection moves to its new runtime before this call creates any timers.
            tokio::task::yield_now().await;
        }
        let reply = self.map.answer(&peer.node, request.into_inner()).await;
        reply.map(Response::new)
    }
}
