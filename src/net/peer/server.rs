//! The gRPC server for the peer port, which runs each connection on the runtime that suits its
//! RPCs.
//!
//! Links must run on the network threads, so that a message passes through the node without
//! switching threads. Gossip must run elsewhere, so that a busy link never makes a healthy node
//! look dead. Since both arrive at the same port, a connection starts on the runtime that accepted
//! it, and its first RPC determines its [`Purpose`]. The connection then moves to the matching
//! runtime, together with its socket and in-flight RPCs.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use ringpost_base::id::NodeId;
use ringpost_cluster::membership::Input;
use ringpost_cluster::ring::view::PeerId;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::server::NamedService as _;
use tonic::{Request, Response, Status, Streaming};
use tower_service::Service as _;

use super::connection::{PeerInfo, PeerStream};
use super::slots::Slot;
use super::subtasks::{Spawner, Subtasks};
use super::{
    CONNECTION_WINDOW, Command, FRAME_BYTES_MAX, HEADERS_BYTES_MAX, KEEPALIVE_INTERVAL,
    KEEPALIVE_TIMEOUT, MESSAGE_BYTES_MAX, PeerGate, STREAM_WINDOW, metadata,
};
use crate::runtime::tasks::Tasks;
use crate::wire::proto::peer_server::{Peer, PeerServer};
use crate::wire::proto::{Caller, GossipEnd, GossipPacket, MemberList};

/// Maximum number of concurrent RPCs per connection.
const CALLS_MAX: u32 = 256;
/// A connection is closed once this many streams have been reset, either before they were accepted
/// or because of an error. This guards against HTTP/2 "rapid reset" attacks.
const RESETS_MAX: usize = 32;

/// Serves authenticated peer connections.
pub struct Server {
    pub gate: Arc<PeerGate>,
    /// `None` if the mode does not gossip.
    pub gossip: Option<GossipPort>,
    pub services: Arc<dyn Services>,
    pub tasks: Tasks,
}

/// Where gossip is served.
#[derive(Clone)]
pub struct GossipPort {
    /// The gossip driver's command queue.
    pub commands: mpsc::Sender<Command>,
    pub runtime: Handle,
}

/// What a node serves on its peer port, other than gossip.
pub trait Services: Send + Sync {
    /// Handles an RPC for the service named `service`. It must verify the caller with
    /// [`Connection::check_caller`], and then call [`Connection::dedicate`].
    fn call(
        self: Arc<Self>,
        connection: Arc<Connection>,
        service: &str,
        call: hyper::Request<Incoming>,
    ) -> RpcFuture;

    /// Takes over a [`raw`](super::raw) connection from an admitted peer, or closes it.
    fn serve_raw(self: Arc<Self>, _: PeerStream, _: &Caller) {}
}

/// The response to an RPC, as returned by tonic's generated servers.
pub type RpcFuture = BoxFuture<'static, Result<hyper::Response<Body>, Infallible>>;

/// The kind of traffic that a connection is dedicated to.
#[derive(Debug, Clone)]
pub struct Purpose {
    /// The name of the only service that the connection may use.
    pub service: &'static str,
    /// Where the connection runs.
    pub runtime: Handle,
    /// Whether the connection carries a single long-lived stream. It then uses TCP keepalive, and a
    /// panic in it stops the node.
    pub is_link: bool,
}

impl Server {
    /// Serves a connection until an RPC determines its purpose, then hands it to a task on the
    /// matching runtime.
    pub(super) async fn serve(&self, mut stream: PeerStream, slot: Slot) {
        let (subtasks, spawner) = Subtasks::new();
        let (purpose, mut decided) = watch::channel(None);
        let socket_mover = stream.movable();
        let activity = stream.activity.clone();
        let connection = Connection {
            gate: Arc::clone(&self.gate),
            gossip: self.gossip.clone(),
            services: Arc::clone(&self.services),
            info: stream.info.clone(),
            slot,
            spawner,
            purpose,
        };
        // Serve on this runtime until the purpose is known, or the connection closes or goes
        // silent. The future is boxed, so that it can move to another task after it has been
        // polled.
        let mut serving = Box::pin(subtasks.run_until(connection.serve(stream)));
        let purpose = tokio::select! {
            biased;
            Ok(()) = decided.changed() => decided.borrow().clone(),
            () = &mut serving => None,
            () = activity.silence(self.gate.slowdown()) => None,
        };
        let Some(purpose) = purpose else { return };
        // Fails only if the connection has closed.
        let _ = socket_mover.send(purpose.clone());
        let _guard = purpose.runtime.enter();
        if purpose.is_link {
            self.tasks.spawn_essential("link", serving);
        } else {
            self.tasks.spawn(serving);
        }
    }
}

/// An incoming connection, which implements the gossip service.
pub struct Connection {
    gate: Arc<PeerGate>,
    gossip: Option<GossipPort>,
    services: Arc<dyn Services>,
    info: PeerInfo,
    slot: Slot,
    /// Spawns tasks that move and end with the connection.
    pub spawner: Spawner,
    /// `None` until the first RPC other than a probe.
    purpose: watch::Sender<Option<Purpose>>,
}

impl Connection {
    /// Serves RPCs until the connection closes or is evicted.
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
        let remote = self.info.remote;
        let connection = Arc::new(self);
        let gossip = PeerServer::from_arc(Arc::clone(&connection))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let route = service_fn(|call: hyper::Request<Incoming>| {
            // A gRPC path has the form `/SERVICE/METHOD`.
            let uri = call.uri().clone();
            match uri.path().split('/').nth(1).unwrap_or_default() {
                PeerServer::<Self>::NAME => gossip.clone().call(call),
                service => {
                    Arc::clone(&connection.services).call(Arc::clone(&connection), service, call)
                }
            }
        });
        let serving = builder.serve_connection(TokioIo::new(stream), route);
        tokio::select! {
            served = serving => if let Err(error) = served {
                tracing::debug!(%remote, %error, "a peer connection failed");
            },
            reason = connection.slot.evicted() => connection.gate.reject(remote, reason),
        }
    }

    /// Verifies a caller with [`PeerGate::check`]. The first success admits the connection, which
    /// protects it from eviction.
    fn check(&self, caller: Option<&Caller>, author: Option<&NodeId>) -> Result<PeerId, Status> {
        let peer = self.gate.check(&self.info, caller, author)?;
        if !self.slot.admit() {
            let reason = "too many peer connections";
            self.gate.reject(self.info.remote, reason);
            return Err(Status::unavailable(reason));
        }
        Ok(peer)
    }

    /// Verifies and returns the caller named in a request's metadata.
    pub fn check_caller<T>(&self, call: &Request<T>) -> Result<PeerId, Status> {
        let caller = metadata::caller(call.metadata());
        self.check(caller.as_ref(), None)
    }

    /// Sets the connection's purpose, or rejects an RPC that is incompatible with earlier ones.
    /// Returns `true` if this moves the connection, which happens when its task next yields.
    pub fn dedicate(&self, purpose: Purpose) -> Result<bool, Status> {
        // All of a connection's RPCs run in one task, so nothing can happen between this read and
        // the write below.
        let before = self.purpose.borrow().as_ref().map(|before| before.service);
        match before {
            None => {
                self.purpose.send_replace(Some(purpose));
                Ok(true)
            }
            Some(service) if service == purpose.service && !purpose.is_link => Ok(false),
            Some(_) => Err(Status::unimplemented(
                "a link requires a dedicated connection",
            )),
        }
    }

    /// Returns the gossip driver's command queue. Without one, rejects the caller for its mode.
    fn dedicate_to_gossip(
        &self,
        caller: Option<&Caller>,
    ) -> Result<&mpsc::Sender<Command>, Status> {
        let Some(gossip) = &self.gossip else {
            self.check(caller, None)?;
            return Err(Status::failed_precondition("this node does not gossip"));
        };
        self.dedicate(Purpose {
            service: PeerServer::<Self>::NAME,
            runtime: gossip.runtime.clone(),
            is_link: false,
        })?;
        Ok(&gossip.commands)
    }

    /// Responds to an RPC for a service that this mode lacks, which tells the caller why.
    pub fn reject_service(&self, call: &hyper::Request<Incoming>) -> RpcFuture {
        let caller = metadata::caller(&MetadataMap::from_headers(call.headers().clone()));
        let status = self.gate.check(&self.info, caller.as_ref(), None).err();
        let status = status.unwrap_or_else(|| Status::unimplemented("no such service"));
        Box::pin(async { Ok(status.into_http()) })
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Peer for Connection {
    async fn gossip(&self, request: Request<Streaming<GossipPacket>>) -> RpcResult<GossipEnd> {
        let commands = self.dedicate_to_gossip(None)?;
        let mut packets = request.into_inner();
        while let Some(packet) = packets.message().await? {
            let author = packet.sender();
            let author_id = author.as_ref().ok();
            let caller = self.check(packet.caller.as_ref(), author_id)?;
            author.map_err(|error| {
                self.gate.count_invalid_records(1, &caller.node, error);
                Status::invalid_argument(error.to_string())
            })?;
            // If the queue is full, drop the packet. The failure detector tolerates packet loss.
            let packet = Command::Input(Input::Packet(packet.packet));
            if commands.try_send(packet).is_err() {
                self.gate.metrics().gossip_dropped.inc();
            }
        }
        Ok(Response::new(GossipEnd {}))
    }

    async fn exchange(&self, request: Request<MemberList>) -> RpcResult<MemberList> {
        let request = Box::new(request.into_inner());
        let commands = self.dedicate_to_gossip(request.caller.as_ref())?;
        let author = request.sender().ok();
        self.check(request.caller.as_ref(), author.as_ref())?;
        let (reply, response) = oneshot::channel();
        let command = Command::Exchange { request, reply };
        let stopping = || Status::unavailable("the node is stopping");
        commands.send(command).await.map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())?.map(Response::new)
    }
}
