//! The `Links` and `Consensus` services on the peer port.

use std::sync::Arc;

use hyper::body::Incoming;
use ringpost_net::peer::{Connection, MESSAGE_BYTES_MAX, Purpose, RpcFuture, Services};
use ringpost_protocol::wire::proto::consensus_server::{Consensus, ConsensusServer};
use ringpost_protocol::wire::proto::links_server::{Links, LinksServer};
use ringpost_protocol::wire::proto::{RawBytes, RequestBatch};
use tokio::runtime::Handle;
use tonic::server::NamedService as _;
use tonic::{Request, Response, Status, Streaming};
use tower_service::Service as _;

use crate::map_calls::{MAP_BYTES_MAX, MapService};
use crate::{Peers, link, tunnel};

/// Serves links, tunnels and partition map RPCs.
pub struct LinkServices {
    pub peers: Arc<Peers>,
    /// The runtime for links and tunnels.
    pub network: Handle,
    /// Handles partition map RPCs, on `map_runtime`.
    pub map: Arc<dyn MapService>,
    pub map_runtime: Handle,
}

impl Services for LinkServices {
    fn call(
        self: Arc<Self>,
        connection: Arc<Connection>,
        service: &str,
        call: hyper::Request<Incoming>,
    ) -> RpcFuture {
        let rpc = Rpc {
            services: self,
            connection,
        };
        match service {
            ConsensusServer::<Rpc>::NAME => ConsensusServer::new(rpc)
                .max_decoding_message_size(MAP_BYTES_MAX)
                .max_encoding_message_size(MAP_BYTES_MAX)
                .call(call),
            LinksServer::<Rpc>::NAME => LinksServer::new(rpc)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
                .call(call),
            _ => rpc.connection.reject_service(&call),
        }
    }
}

/// One incoming RPC.
struct Rpc {
    services: Arc<LinkServices>,
    connection: Arc<Connection>,
}

impl Rpc {
    /// Dedicates the connection to a single link or tunnel.
    fn dedicate_to_link(&self) -> Result<bool, Status> {
        self.connection.dedicate(Purpose {
            service: LinksServer::<Self>::NAME,
            runtime: self.services.network.clone(),
            is_link: true,
        })
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Links for Rpc {
    type LinkStream = link::ReplyStream;
    type TunnelStream = tunnel::ChunkStream;

    async fn link(&self, request: Request<Streaming<RequestBatch>>) -> RpcResult<Self::LinkStream> {
        // Verify the caller first, so that an unauthenticated one never reaches the network
        // threads.
        let peer = self.connection.check_caller(&request)?;
        self.dedicate_to_link()?;
        Ok(link::accept(
            &self.services.peers,
            peer,
            request,
            &self.connection.spawner,
        ))
    }

    async fn tunnel(&self, request: Request<Streaming<RawBytes>>) -> RpcResult<Self::TunnelStream> {
        let peer = self.connection.check_caller(&request)?;
        self.dedicate_to_link()?;
        tunnel::accept(
            &self.services.peers,
            &peer,
            request,
            &self.connection.spawner,
        )
        .await
    }

    async fn probe(&self, request: Request<RawBytes>) -> RpcResult<RawBytes> {
        self.connection.check_caller(&request)?;
        Ok(Response::new(request.into_inner()))
    }
}

#[tonic::async_trait]
impl Consensus for Rpc {
    async fn ask(&self, request: Request<RawBytes>) -> RpcResult<RawBytes> {
        let peer = self.connection.check_caller(&request)?;
        let is_first = self.connection.dedicate(Purpose {
            service: ConsensusServer::<Self>::NAME,
            runtime: self.services.map_runtime.clone(),
            is_link: false,
        })?;
        if is_first {
            // Yield so that the connection moves to its new runtime before this RPC creates any
            // timers.
            tokio::task::yield_now().await;
        }
        let reply = self
            .services
            .map
            .handle(&peer.node, request.into_inner())
            .await;
        reply.map(Response::new)
    }
}
