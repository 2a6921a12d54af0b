//! Accepts connections on the client or admin port, applies the limits, and completes TLS.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use ringpost_base::limits::admission::{Admission, AdmissionVerdict, Limit};
use ringpost_base::tls;
use ringpost_base::util::forwarded;
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::{address_key, is_in};
use ringpost_net::credentials::{ServerTls, speaks_plain_http};
use ringpost_net::listen::accept::accept_all;
use ringpost_net::listen::idle::may_idle;
use ringpost_net::listen::pre_auth::{Reservation, SharedPreAuthBudget};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::admin::AdminPort;
use super::client::KeyWatch;
use crate::capacity::{self, Capacity};
use crate::downstream::{self, Exchange, Handler, Policy};
use crate::error::{Cause, Error, owning};
use crate::error_log::Summary;
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::{Sender, wants_websocket};
use crate::rules::reuse::Origin;
use crate::socket::configure_client;

/// Maximum number of header lines in a request. This is hyper's default.
pub const HEADERS_MAX: usize = 100;

pub enum Port {
    Client(KeyWatch),
    Admin(AdminPort),
}

pub struct Listener {
    node: Arc<Forwarder>,
    port: Port,
    tls: Option<ServerTls>,
    admission: Mutex<Admission>,
    /// The admin port's connections from other machines that have made no authorized call. When
    /// there are too many, the oldest is closed.
    strangers: SharedPreAuthBudget,
    started_at: Instant,
}

impl Listener {
    pub fn new(node: Arc<Forwarder>, port: Port, tls: Option<ServerTls>) -> Arc<Self> {
        let mut config = node.config.node.clone();
        if let Port::Admin(_) = port {
            // Rejecting the newest connection would let strangers lock out everyone else.
            config.connections.connections_max = usize::MAX;
            config.connections.connections_per_address_max = usize::MAX;
            // `--exempt-networks` replaces its default, but the app must never be limited.
            let loopback = ["127.0.0.0/8", "::1/128"].map(|it| it.parse().expect("it is valid"));
            config
                .connections
                .exempt_networks
                .extend_from_slice(&loopback);
        }
        let spare = node.capacity.spare;
        Arc::new(Self {
            strangers: SharedPreAuthBudget::new(spare, spare / 2),
            node,
            port,
            tls,
            admission: Admission::new(&config).into(),
            started_at: Instant::now(),
        })
    }

    /// Accepts connections until `stop` is canceled, and then closes the port.
    pub async fn run(self: Arc<Self>, socket: TcpListener, stop: CancellationToken) {
        let node = &self.node;
        accept_all(
            socket,
            &node.cluster.shared_metrics,
            &stop,
            |tcp, remote| {
                if let Some(connection) = Connection::admit(&self, &tcp, remote.ip()) {
                    match connection.stranger.as_ref().map(|it| it.evicted.clone()) {
                        None => node.tasks.spawn(connection.serve(tcp)),
                        Some(evicted) => {
                            let serving = Box::pin(connection.serve(tcp));
                            node.tasks.spawn(evicted.run_until_cancelled_owned(serving));
                        }
                    }
                }
            },
        )
        .await;
    }

    fn is_for_clients(&self) -> bool {
        matches!(self.port, Port::Client(_))
    }

    /// Counts a connection or request that exceeds a limit, and returns its error.
    fn over_limit(&self, limit: Limit) -> Error {
        let counters = &self.node.cluster.shared_metrics;
        let counter = match limit {
            _ if !self.is_for_clients() => &counters.admin_connections_over_limit,
            Limit::Node => &counters.connections_over_limit,
            Limit::Address => &counters.connections_over_address_limit,
            Limit::Rate => &counters.handshakes_over_rate,
        };
        counter.inc();
        limit.into()
    }

    /// Calls `f` with the locked admission state and the current time on its clock.
    fn admission<R>(&self, f: impl FnOnce(&mut Admission, Duration) -> R) -> R {
        f(&mut locked(&self.admission), self.started_at.elapsed())
    }

    /// Completes the TLS handshake, if any. Plain HTTP is accepted too, so that a probe works and
    /// any other request gets an explanation.
    async fn handshake(&self, tcp: TcpStream) -> io::Result<tls::Socket> {
        configure_client(&tcp)?;
        let tls = match &self.tls {
            Some(tls) if !speaks_plain_http(&tcp).await => tls,
            _ => return Ok(tls::Socket::Left(tcp)),
        };
        let counters = &self.node.cluster.shared_metrics;
        let stream = tls.accept(tcp).await.inspect_err(|_| match self.port {
            Port::Client(_) => counters.tls_errors.inc(),
            Port::Admin(_) => counters.admin_tls_errors.inc(),
        })?;
        Ok(tls::Socket::Right(Box::new(stream.into())))
    }
}

/// A connection, which counts toward the limits until it is dropped.
struct Connection {
    listener: Arc<Listener>,
    sender: Sender,
    verdict: AdmissionVerdict,
    /// Random, so that no other connection to any node has it.
    id: u64,
    /// Set once a trusted proxy's connection has become one client's WebSocket or event stream.
    stream: OnceLock<Forwarded>,
    stranger: Option<Reservation>,
    _counted: capacity::Incoming,
}

impl Connection {
    /// Returns `None` if the connection is to be closed without a response.
    fn admit(listener: &Arc<Listener>, tcp: &TcpStream, ip: IpAddr) -> Option<Box<Self>> {
        let (node, has_tls) = (&listener.node, listener.tls.is_some());
        let refuse = |error: Error| {
            let summary = Summary {
                client: Some(ip),
                ..Summary::default()
            };
            node.errors.record(&summary, &error);
            None
        };
        if listener.is_for_clients()
            && let Err(reason) = node.with_room(Capacity::admit_client)
        {
            return refuse(Error::Unavailable(Cause::new(&node.cluster.me, reason)));
        }
        let verdict = listener.admission(|admission, now| admission.open(ip, has_tls, now));
        if listener.is_for_clients() {
            node.cluster.shared_metrics.connections.inc();
        }
        match verdict {
            AdmissionVerdict::Admitted => {}
            AdmissionVerdict::Over(limit) => drop(listener.over_limit(limit)),
            AdmissionVerdict::Dropped(limit) => return refuse(listener.over_limit(limit)),
        }
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        let is_on_loopback =
            is_loopback(ip) && tcp.local_addr().is_ok_and(|own| is_loopback(own.ip()));
        let stranger = (!listener.is_for_clients() && !is_on_loopback).then(|| {
            let reservation = listener.strangers.reserve(Some(address_key(ip)));
            reservation.resize(1);
            reservation
        });
        let connection = Self {
            listener: Arc::clone(listener),
            sender: Sender {
                ip,
                is_trusted: is_in(&node.config.node.trusted_proxies, ip),
                has_tls,
                is_on_loopback,
            },
            verdict,
            id: rand::random(),
            stream: OnceLock::new(),
            stranger,
            _counted: node.capacity.count_incoming(),
        };
        connection.count(0, 1);
        Some(Box::new(connection))
    }

    fn origin(&self, client: IpAddr) -> Origin {
        Origin {
            connection: self.id,
            address: Some(client.to_canonical()),
        }
    }

    fn count(&self, before: usize, after: usize) {
        if self.listener.is_for_clients() && self.verdict == AdmissionVerdict::Admitted {
            let metrics = &self.listener.node.cluster.metrics;
            metrics.client_connections.replace(before, after);
        }
    }

    async fn serve(mut self: Box<Self>, tcp: TcpStream) {
        let node = Arc::clone(&self.listener.node);
        let limits = &node.config.node.connections;
        let deadline = Instant::now() + limits.handshake_timeout;
        let proxies = &node.config.node.trusted_proxies;
        let may_idle = may_idle(proxies, self.sender.ip, self.verdict);
        let policy = Policy {
            client: Some(self.sender.ip),
            deadline: (!may_idle).then_some(deadline),
            header_bytes_max: limits.header_bytes_max,
            headers_max: HEADERS_MAX,
            // The app still sends messages while its sessions are being closed.
            closes_on_stop: self.listener.is_for_clients(),
        };
        let _in_progress = policy
            .closes_on_stop
            .then(|| node.cluster.traffic.all.token());
        match timeout_at(deadline, self.listener.handshake(tcp)).await {
            Ok(Ok(socket)) => {
                self.sender.has_tls = matches!(socket, tls::Socket::Right(_));
                downstream::serve(&node, Box::new(socket), self, policy).await;
            }
            Ok(Err(error)) => tracing::debug!(from = %self.sender.ip, %error, "a handshake failed"),
            Err(_) => {}
        }
    }

    /// Applies the limits to a request from `client`, who may be behind a trusted proxy.
    fn admit_request<B>(
        &self,
        request: &Request<B>,
        client: IpAddr,
    ) -> Result<Option<Forwarded>, Error> {
        let listener = &self.listener;
        if let AdmissionVerdict::Over(limit) = self.verdict {
            return Err(limit.into());
        }
        if wants_websocket(request.headers())
            && !listener.admission(|admission, now| admission.handshake(client, now))
        {
            return Err(listener.over_limit(Limit::Rate));
        }
        if client == self.sender.ip {
            return Ok(None);
        }
        if !listener.admission(|admission, now| admission.open_forwarded(client, now)) {
            return Err(listener.over_limit(Limit::Address));
        }
        let listener = Arc::clone(listener);
        Ok(Some(Forwarded { listener, client }))
    }
}

impl Handler for Connection {
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        exchange: &'a mut Exchange<'_>,
    ) -> BoxFuture<'a, Result<Reply, Error>> {
        Box::pin(async move {
            let Listener {
                node, port, tls, ..
            } = &*self.listener;
            let (proxies, sender) = (&node.config.node.trusted_proxies, self.sender);
            let client = forwarded::client(proxies, (sender.ip, 0).into(), request.headers()).ip();
            exchange.summary.client = Some(client);
            let forwarded = self.admit_request(&request, client)?;
            if let Port::Admin(_) = port
                && let Some(response) = super::status::probe(node, request.uri().path())
            {
                return Ok(response.into());
            }
            if tls.is_some() && !sender.has_tls {
                return Err(Error::BadRequest(
                    "this port speaks TLS: use https:// or wss://",
                ));
            }
            let mut reply = match port {
                Port::Client(keys) => {
                    let origin = self.origin(client);
                    super::client::handle(keys, node, request, sender, origin, exchange).await
                }
                Port::Admin(port) => {
                    port.authorize(node, &request, sender)?;
                    // Anyone may be allowed to read the metrics.
                    if request.uri().path() != "/metrics" {
                        self.stranger.iter().for_each(Reservation::release);
                    }
                    port.handle(node, request, sender, exchange).await
                }
            }?;
            match forwarded {
                None => {}
                Some(forwarded) if reply.takeover.is_some() => drop(self.stream.set(forwarded)),
                Some(forwarded) => reply.response = reply.response.map(|it| owning(it, forwarded)),
            }
            Ok(reply)
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.count(1, 0);
        let (ip, verdict) = (self.sender.ip, self.verdict);
        self.listener.node.app.forget(self.origin(ip));
        self.listener
            .admission(|admission, now| admission.close(ip, verdict, now));
    }
}

/// A request from behind a trusted proxy, which counts as a connection of its client until it is
/// dropped. The proxy's own connection does not, because it is shared, and may be idle for hours.
struct Forwarded {
    listener: Arc<Listener>,
    client: IpAddr,
}

impl Drop for Forwarded {
    fn drop(&mut self) {
        self.listener
            .admission(|admission, now| admission.close_forwarded(self.client, now));
    }
}
