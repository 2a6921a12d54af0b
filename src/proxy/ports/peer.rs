//! The receiving side of calls between nodes. [`peers`](crate::peers) describes the protocol.

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Request, Response};
use ringpost_base::util::forwarded;
use ringpost_base::util::lock::locked;
use ringpost_net::peer::connection::PeerStream;
use ringpost_net::peer::{Connection, RpcFuture, Services};
use tokio::time::Instant;
use tonic::Status;

use super::listener::HEADERS_MAX;
use super::status;
use crate::capacity;
use crate::downstream::{self, Exchange, Handler, Policy};
use crate::error::{Error, full};
use crate::forward::{Forwarder, Reply, Route};
use crate::peers::{Call, encode_message, encode_verdict, read_message};
use crate::rules::headers::{KEY, last_forwarder};
use crate::socket::configure_peer;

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
        let limits = &node.config.node.connections;
        let policy = Policy {
            client: None,
            deadline: Some(Instant::now() + limits.handshake_timeout),
            // The entry node has applied the limits, and has then added some headers. One of them
            // repeats the key, in up to three times as many bytes.
            header_bytes_max: limits.header_bytes_max.saturating_mul(5),
            headers_max: 2 * HEADERS_MAX,
            // The request that follows an accepted offer could not be routed again.
            closes_on_stop: false,
        };
        let handler = Box::new(PeerConnection {
            node: Arc::clone(&node),
            accepted: Mutex::default(),
            _counted: node.capacity.count_incoming(),
        });
        let serving = async move { downstream::serve(&node, socket, handler, policy).await };
        self.0.tasks.spawn(serving);
    }
}

struct PeerConnection {
    node: Arc<Forwarder>,
    /// The route for the next request, once its offer has been accepted.
    accepted: Mutex<Option<Route>>,
    _counted: capacity::Incoming,
}

impl PeerConnection {
    async fn on_call(&self, request: Request<Incoming>) -> Result<Reply, Error> {
        const INVALID: Error = Error::BadRequest("the call is invalid");
        let holder = &self.node.cluster.holder;
        let verdict = match Call::parse(&request).ok_or(INVALID)? {
            Call::Offer(offer) => {
                let accepted = self.node.accept(&offer).await;
                accepted.map(|route| *locked(&self.accepted) = Some(route))
            }
            Call::Locate(key, referrer) => holder.locate(key, referrer.as_ref()),
            Call::Ask => {
                let question = read_message(request.into_body()).await;
                let question = question.map_err(|_| INVALID)?;
                let answer = holder.with(|holds, now| holds.answer(now, &question));
                holder.has_questions.notify_one();
                return Ok(Response::new(full(encode_message(&answer))).into());
            }
            Call::Survey => {
                let survey = read_message(request.into_body()).await;
                let report = status::report(&self.node, &survey.map_err(|_| INVALID)?);
                return Ok(Response::new(full(encode_message(&report))).into());
            }
        };
        Ok(encode_verdict(verdict).into())
    }
}

impl Handler for PeerConnection {
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        exchange: &'a mut Exchange<'_>,
    ) -> BoxFuture<'a, Result<Reply, Error>> {
        let accepted = locked(&self.accepted).take();
        Box::pin(async move {
            if let Some(route) = accepted {
                // The entry node has already prepared the request.
                let (node, headers) = (&self.node, request.headers());
                let proxies = &node.config.node.trusted_proxies;
                let client = |ip| forwarded::client(proxies, (ip, 0).into(), headers).ip();
                exchange.summary.client = last_forwarder(headers).map(client);
                exchange.summary.key = headers.get(KEY).cloned();
                let request = request.map(Incoming::boxed);
                return node
                    .send(route, request, &exchange.summary, exchange.reset)
                    .await;
            }
            self.on_call(request).await
        })
    }

    /// An entry node that freezes after its offer never sends the request.
    fn delays_release(&self) -> bool {
        let accepted = locked(&self.accepted);
        accepted
            .as_ref()
            .is_some_and(|it| it.lease.delays_release())
    }
}
