//! The receiving side of calls between nodes. [`peers`](crate::peers) describes the protocol.

use std::sync::{Arc, Mutex};

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::BoxStream;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Request, Response};
use ringpost_base::util::forwarded;
use ringpost_base::util::lock::locked;
use ringpost_net::peer::connection::PeerStream;
use ringpost_net::peer::{Connection, Purpose, RpcFuture, Services};
use ringpost_net::wire::proto::Caller;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::server::NamedService as _;
use tonic::{Status, Streaming};
use tower_service::Service as _;

use super::listener::HEADERS_MAX;
use super::status;
use crate::capacity;
use crate::downstream::{self, Exchange, Handler, Policy};
use crate::error::{Error, full};
use crate::forward::{Forwarder, Reply, Route};
use crate::handoff;
use crate::membership::Membership;
use crate::peers::{Call, encode_verdict, read_message};
use crate::rules::headers::{KEY, last_forwarder};
use crate::rules::member::ProcessId;
use crate::socket::configure_peer;
use crate::wire::proto::Frame;
use crate::wire::proto::roster_server::{Roster, RosterServer};
use crate::wire::{Description, encode};

pub struct PeerPort {
    pub node: Arc<Forwarder>,
    /// The runtime for heartbeats.
    pub control: Handle,
}

/// One peer's stream of heartbeats.
struct HeartbeatCall {
    membership: Arc<Membership>,
    connection: Arc<Connection>,
    control: Handle,
}

#[tonic::async_trait]
impl Roster for HeartbeatCall {
    type HeartbeatsStream = BoxStream<'static, Result<Frame, Status>>;

    async fn heartbeats(
        &self,
        call: tonic::Request<Streaming<Frame>>,
    ) -> Result<tonic::Response<Self::HeartbeatsStream>, Status> {
        self.connection.check_caller(&call)?;
        self.connection.dedicate(Purpose {
            service: RosterServer::<Self>::NAME,
            runtime: self.control.clone(),
            is_link: false,
        })?;
        let membership = Arc::clone(&self.membership);
        let answers = call.into_inner().map(move |frame| {
            let heartbeat = rmp_serde::from_slice(&frame.ok()?.data).ok()?;
            let answer = membership.with(|roster, now| roster.on_heartbeat(now, &heartbeat))?;
            Some(Ok(Frame {
                data: encode(&answer),
            }))
        });
        let answers = answers
            .take_while(|it| ready(it.is_some()))
            .filter_map(ready);
        Ok(tonic::Response::new(answers.boxed()))
    }
}

impl Services for PeerPort {
    fn call(
        self: Arc<Self>,
        connection: Arc<Connection>,
        service: &str,
        call: Request<Incoming>,
    ) -> RpcFuture {
        if service != RosterServer::<HeartbeatCall>::NAME {
            return connection.reject_service(&call);
        }
        let heartbeats = HeartbeatCall {
            membership: Arc::clone(&self.node.membership),
            connection,
            control: self.control.clone(),
        };
        RosterServer::new(heartbeats).call(call)
    }

    fn serve_raw(self: Arc<Self>, stream: PeerStream, caller: &Caller) {
        // The gate has read the description, and the socket fails only if it has already closed.
        let description = rmp_serde::from_slice::<Description>(&caller.data);
        let (Ok(socket), Ok(description)) = (configure_peer(stream), description) else {
            return;
        };
        let node = Arc::clone(&self.node);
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
            caller: description.process,
            accepted: Mutex::default(),
            _counted: node.capacity.count_incoming(),
        });
        let serving = async move { downstream::serve(&node, socket, handler, policy).await };
        self.node.tasks.spawn(serving);
    }
}

struct PeerConnection {
    node: Arc<Forwarder>,
    caller: ProcessId,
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
                accepted.map(|mut route| {
                    route.lease.entry = Some(self.caller);
                    *locked(&self.accepted) = Some(route);
                })
            }
            Call::Locate(key, referrer) => holder.locate(key, referrer),
            Call::Ask => {
                let question = read_message(request.into_body()).await;
                let question = question.map_err(|_| INVALID)?;
                let answer = holder.with(|holds, now| holds.answer(now, &question));
                holder.has_questions.notify_one();
                return Ok(Response::new(full(encode(&answer))).into());
            }
            Call::Handoff(message, content_type) => {
                let answering =
                    handoff::answer(&self.node, &message, content_type, request.into_body());
                return Ok(Response::new(full(encode(&Box::pin(answering).await))).into());
            }
            Call::Survey => {
                let survey = read_message(request.into_body()).await;
                let report = status::report(&self.node, &survey.map_err(|_| INVALID)?);
                return Ok(Response::new(full(encode(&report))).into());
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
