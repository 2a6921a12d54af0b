//! Accepts connections on the client or admin port, applies the limits, and completes TLS.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use ringpost_base::limits::admission::{Admission, AdmissionVerdict, Limit};
use ringpost_base::metrics::counters::Counter;
use ringpost_base::tls;
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::is_in;
use ringpost_net::credentials::{ServerTls, speaks_plain_http};
use ringpost_net::listen::accept::accept_all;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::admin::AdminPort;
use super::client::ClientPort;
use crate::downstream::{self, Handler, Policy};
use crate::error::Error;
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::Sender;
use crate::socket::configure_client;

/// Maximum number of header lines in a request. This is hyper's default.
pub const HEADERS_MAX: usize = 100;
/// The admin port counts its own connections, so that clients cannot lock out the app or the probes. The
/// app needs a connection for each message in flight, and they pile up while an owner is replaced.
const ADMIN_CONNECTIONS_MAX: usize = 16 * 1024;
const ADMIN_CONNECTIONS_PER_ADDRESS_MAX: usize = 1024;

pub enum Port {
    Client(ClientPort),
    Admin(AdminPort),
}

pub struct Listener {
    node: Arc<Forwarder>,
    port: Port,
    tls: Option<ServerTls>,
    admission: Mutex<Admission>,
    origin: Instant,
}

impl Listener {
    pub fn new(node: Arc<Forwarder>, port: Port, tls: Option<ServerTls>) -> Arc<Self> {
        let mut config = node.config.node.clone();
        if let Port::Admin(_) = port {
            config.limits.connections_max = ADMIN_CONNECTIONS_MAX;
            config.limits.connections_per_address_max = ADMIN_CONNECTIONS_PER_ADDRESS_MAX;
        }
        Arc::new(Self {
            node,
            port,
            tls,
            admission: Admission::new(&config).into(),
            origin: Instant::now(),
        })
    }

    /// Accepts connections until `stop` is canceled, and then closes the port.
    pub async fn run(self: Arc<Self>, socket: TcpListener, stop: CancellationToken) {
        let node = &self.node;
        accept_all(socket, &node.cluster.counters, &stop, |tcp, remote| {
            if let Some(connection) = Connection::admit(&self, remote.ip()) {
                node.tasks.spawn(connection.serve(tcp));
            }
        })
        .await;
    }

    fn is_for_clients(&self) -> bool {
        matches!(self.port, Port::Client(_))
    }

    fn over_limit(&self, limit: Limit) -> &Counter {
        let counters = &self.node.cluster.counters;
        match limit {
            _ if !self.is_for_clients() => &counters.admin_connections_over_limit,
            Limit::Node => &counters.connections_over_limit,
            Limit::Address => &counters.connections_over_address_limit,
            Limit::Rate => &counters.handshakes_over_rate,
        }
    }

    /// Completes the TLS handshake, if any. Plain HTTP is accepted too, so that a probe works and
    /// any other request gets an explanation.
    async fn handshake(&self, tcp: TcpStream) -> io::Result<tls::Socket> {
        configure_client(&tcp)?;
        let tls = match &self.tls {
            Some(tls) if !speaks_plain_http(&tcp).await => tls,
            _ => return Ok(tls::Socket::Left(tcp)),
        };
        let counters = &self.node.cluster.counters;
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
}

impl Connection {
    /// Returns `None` if the connection is to be closed without a response.
    fn admit(listener: &Arc<Listener>, ip: IpAddr) -> Option<Box<Self>> {
        let has_tls = listener.tls.is_some();
        let verdict = locked(&listener.admission).open(ip, has_tls, listener.origin.elapsed());
        if listener.is_for_clients() {
            listener.node.cluster.counters.connections.inc();
        }
        if let AdmissionVerdict::Over(limit) | AdmissionVerdict::Dropped(limit) = verdict {
            listener.over_limit(limit).inc();
        }
        let is_trusted = is_in(&listener.node.config.node.trusted_proxies, ip);
        let connection = Self {
            listener: Arc::clone(listener),
            sender: Sender {
                ip,
                is_trusted,
                has_tls,
            },
            verdict,
        };
        (!matches!(verdict, AdmissionVerdict::Dropped(_))).then(|| Box::new(connection))
    }

    async fn serve(mut self: Box<Self>, tcp: TcpStream) {
        let node = Arc::clone(&self.listener.node);
        let limits = &node.config.node.limits;
        let policy = Policy {
            deadline: Instant::now() + limits.handshake_timeout,
            header_bytes_max: limits.header_bytes_max,
            headers_max: HEADERS_MAX,
            // The app still sends messages while its sessions are being closed.
            closes_on_stop: self.listener.is_for_clients(),
        };
        let _in_progress = policy
            .closes_on_stop
            .then(|| node.cluster.in_progress.token());
        match timeout_at(policy.deadline, self.listener.handshake(tcp)).await {
            Ok(Ok(socket)) => {
                self.sender.has_tls = matches!(socket, tls::Socket::Right(_));
                downstream::serve(&node, Box::new(socket), self, policy).await;
            }
            Ok(Err(error)) => tracing::debug!(from = %self.sender.ip, %error, "a handshake failed"),
            Err(_) => {}
        }
    }

    /// Returns the limit that a request exceeds, if any.
    fn exceeded_limit(&self, request: &Request<Incoming>) -> Option<Limit> {
        let listener = &self.listener;
        if let AdmissionVerdict::Over(limit) = self.verdict {
            return Some(limit);
        }
        let is_over_rate = request.headers().contains_key(hyper::header::UPGRADE)
            && !locked(&listener.admission).handshake(self.sender.ip, listener.origin.elapsed());
        is_over_rate.then(|| {
            listener.over_limit(Limit::Rate).inc();
            Limit::Rate
        })
    }
}

impl Handler for Connection {
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        reset: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Reply, Error>> {
        Box::pin(async move {
            let Listener {
                node, port, tls, ..
            } = &*self.listener;
            if let Some(limit) = self.exceeded_limit(&request) {
                return Err(limit.into());
            }
            if let Port::Admin(_) = port
                && let Some(response) = super::status::probe(node, request.uri().path())
            {
                return Ok(response.into());
            }
            if tls.is_some() && !self.sender.has_tls {
                return Err(Error::BadRequest(
                    "this port speaks TLS: use https:// or wss://",
                ));
            }
            match port {
                Port::Client(port) => port.handle(node, request, self.sender, reset).await,
                Port::Admin(port) => port.handle(node, request, self.sender, reset).await,
            }
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let now = self.listener.origin.elapsed();
        locked(&self.listener.admission).close(self.sender.ip, self.verdict, now);
    }
}
