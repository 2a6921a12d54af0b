//! The owner's side of forwarding. [`upstream`](crate::upstream) describes the protocol.

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use ringpost_base::util::lock::locked;
use ringpost_net::peer::connection::PeerStream;
use ringpost_net::peer::{Connection, RpcFuture, Services};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::listener::HEADERS_MAX;
use crate::downstream::{self, Handler, Policy};
use crate::error::{Error, text};
use crate::forward::{Forwarder, Reply, Route};
use crate::socket::configure_peer;
use crate::upstream::parse_offer;

pub struct PeerPort(pub Arc<Forwarder>);

impl Services for PeerPort {
    fn call(self: Arc<Self>, _: Arc<Connection>, _: &str, _: Request<Incoming>) -> RpcFuture {
        Box::pin(async { Ok(Status::unimplemented("this is a proxy node").into_http()) })
    }

    fn serve_raw(self: Arc<Self>, stream: PeerStream) {
        // Fails only if the connection has already closed.
        let Ok(socket) = configure_peer(stream) else {
            return;
        };
        let node = Arc::clone(&self.0);
        let limits = &node.config.node.limits;
        let policy = Policy {
            deadline: Instant::now() + limits.handshake_timeout,
            // The entry node has applied the limits, and has then added some headers.
            header_bytes_max: limits.header_bytes_max.saturating_mul(2),
            headers_max: 2 * HEADERS_MAX,
            // The request that follows an accepted offer could not be routed again.
            closes_on_stop: false,
        };
        let handler = Box::new(PeerConnection {
            node: Arc::clone(&node),
            accepted: Mutex::default(),
        });
        let serving = async move { downstream::serve(&node, socket, handler, policy).await };
        self.0.tasks.spawn(serving);
    }
}

struct PeerConnection {
    node: Arc<Forwarder>,
    /// The route for the next request, once its offer has been accepted.
    accepted: Mutex<Option<Route>>,
}

impl PeerConnection {
    /// Connects to the app if this node serves the offered target. It never forwards again, so a
    /// request takes one hop even while the nodes disagree.
    async fn consider(&self, offer: Request<Incoming>) -> Option<Route> {
        let view = self.node.cluster.view();
        let target = parse_offer(&offer).filter(|target| target.is_served_here(&view))?;
        self.node.try_route(&target, &view).await
    }
}

impl Handler for PeerConnection {
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        reset: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Reply, Error>> {
        let accepted = locked(&self.accepted).take();
        Box::pin(async move {
            if let Some(route) = accepted {
                // The entry node has already prepared the request.
                return self
                    .node
                    .send(route, request.map(Incoming::boxed), reset)
                    .await;
            }
            let route = self.consider(request).await;
            let status = match route {
                Some(_) => StatusCode::NO_CONTENT,
                None => StatusCode::MISDIRECTED_REQUEST,
            };
            *locked(&self.accepted) = route;
            Ok(text(status, "").into())
        })
    }
}
