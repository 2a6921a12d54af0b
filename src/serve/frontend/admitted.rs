//! Admission control: counts each client connection against the node's connection and handshake
//! limits for as long as it is open.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::USER_AGENT;
use ringpost_base::limits::admission::{Admission, AdmissionVerdict, Limit};
use ringpost_base::util::forwarded;
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::is_in;
use ringpost_net::listen::idle;
use ringpost_protocol::inspect::{ClientInfo, truncate};
use ringpost_protocol::websocket::handshake::HandshakeError;

use super::server::Server;

/// Each session stores its `User-Agent`, so longer values are truncated. Browser user agents fit.
const USER_AGENT_BYTES_MAX: usize = 160;

/// An accepted client connection, which counts against the limits until it is dropped.
pub struct Admitted {
    pub server: Arc<Server>,
    /// The socket's peer address, or the source address from its PROXY header.
    pub remote: SocketAddr,
    verdict: AdmissionVerdict,
    forwarded: Mutex<Option<Forwarded>>,
    /// The `User-Agent` of the latest request, until it is moved into a session.
    user_agent: Mutex<Option<Box<str>>>,
}

/// The client whose request or session a trusted proxy is forwarding. It counts as a connection of
/// that client only while it lasts, because the proxy's connection is shared, and may then be idle
/// for hours.
#[derive(Clone, Copy)]
struct Forwarded {
    client: SocketAddr,
    /// False if the client's address was already at its connection limit.
    is_counted: bool,
}

impl Admitted {
    /// Admits a connection, or returns `None` if it should be dropped without a response. A
    /// connection that exceeds a limit may still be admitted, so that the client can be sent an
    /// error.
    ///
    /// The result is boxed because every `async fn` that it is moved through would otherwise
    /// reserve space for it.
    pub fn new(server: &Arc<Server>, remote: SocketAddr) -> Option<Box<Self>> {
        let tls = server.tls.is_some();
        let verdict = server.admission(|admission, now| admission.open(remote.ip(), tls, now));
        if let AdmissionVerdict::Dropped(limit) = verdict {
            server.reject(remote, limit);
            return None;
        }
        Some(Box::new(Self {
            server: Arc::clone(server),
            remote,
            verdict,
            forwarded: Mutex::default(),
            user_agent: Mutex::default(),
        }))
    }

    /// Returns the client's address, based on the proxy headers seen so far.
    pub fn address(&self) -> SocketAddr {
        locked(&self.forwarded).map_or(self.remote, |forwarded| forwarded.client)
    }

    /// Returns whether the connection may wait for a request for any time.
    pub fn may_idle(&self) -> bool {
        let proxies = &self.server.config.trusted_proxies;
        idle::may_idle(proxies, self.remote.ip(), self.verdict)
    }

    /// Returns the address to apply per-address limits to, or `None` if the client is exempt.
    pub fn limited_address(&self) -> Option<IpAddr> {
        let address = self.address().ip();
        locked(&self.server.admission).limited(address)
    }

    /// Returns the client details that operators see when they inspect its session.
    pub fn take_info(&self, protocol: &'static str) -> ClientInfo {
        ClientInfo {
            address: self.address(),
            user_agent: locked(&self.user_agent).take(),
            protocol,
        }
    }

    /// Records the request's user agent, and the client address if a trusted proxy forwarded one.
    pub fn read_headers(&self, headers: &HeaderMap) {
        let agent = headers
            .get(USER_AGENT)
            .map(|value| String::from_utf8_lossy(value.as_bytes()));
        *locked(&self.user_agent) = agent.map(|agent| truncate(&agent, USER_AGENT_BYTES_MAX));
        let proxies = &self.server.config.trusted_proxies;
        let client = forwarded::client(proxies, self.remote, headers);
        self.end_request();
        if client != self.remote {
            let is_counted = self
                .server
                .admission(|admission, now| admission.open_forwarded(client.ip(), now));
            *locked(&self.forwarded) = Some(Forwarded { client, is_counted });
        }
    }

    /// Stops counting the connection against the client of a forwarded request.
    pub fn end_request(&self) {
        let forwarded = locked(&self.forwarded).take();
        if let Some(Forwarded { client, .. }) = forwarded.filter(|it| it.is_counted) {
            self.server
                .admission(|admission, now| admission.close_forwarded(client.ip(), now));
        }
    }

    /// Makes this the connection of the `client` in its PROXY header.
    pub fn attribute_to(&mut self, client: SocketAddr) -> AdmissionVerdict {
        self.verdict = self.server.admission(|admission, now| {
            admission.close(self.remote.ip(), self.verdict, now);
            admission.open(client.ip(), self.server.tls.is_some(), now)
        });
        self.remote = client;
        self.verdict
    }

    /// Counts a handshake or `/locate` request, and returns an error if it exceeds a limit.
    pub fn count_handshake(&self) -> Result<(), HandshakeError> {
        let client = self.address();
        let is_at_limit = locked(&self.forwarded).is_some_and(|it| !it.is_counted);
        if is_in(&self.server.config.trusted_proxies, client.ip()) {
            self.server.missing_forwarded_warning.call_once(|| {
                let address = client.ip().to_canonical();
                tracing::warn!(%address,
                    "a client's address is in --trusted-proxies, so per-address limits do not \
                     apply; if this is a proxy, configure it to send X-Forwarded-For or a PROXY \
                     header");
            });
        }
        let limit = match self.verdict {
            AdmissionVerdict::Over(limit) | AdmissionVerdict::Dropped(limit) => limit,
            AdmissionVerdict::Admitted if is_at_limit => Limit::Address,
            AdmissionVerdict::Admitted => {
                if self
                    .server
                    .admission(|admission, now| admission.handshake(client.ip(), now))
                {
                    return Ok(());
                }
                Limit::Rate
            }
        };
        Err(self.server.reject(client, limit))
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.end_request();
        self.server
            .admission(|admission, now| admission.close(self.remote.ip(), self.verdict, now));
    }
}

impl Server {
    /// Calls `f` with the locked admission state and the current time on its clock.
    fn admission<R>(&self, f: impl FnOnce(&mut Admission, Duration) -> R) -> R {
        f(&mut locked(&self.admission), self.started.elapsed())
    }

    /// Counts and logs (with throttling) a rejection due to `limit`, and returns the error to send.
    pub fn reject(&self, remote: SocketAddr, limit: Limit) -> HandshakeError {
        let counters = self.router.counters();
        let limits = &self.config.connections;
        let per_address = limits.connections_per_address_max;
        let (counter, setting, status, message) = match limit {
            Limit::Node => (
                &counters.shared.connections_over_limit,
                format!("--max-connections = {}", limits.connections_max),
                503,
                "this node has reached its connection limit: try another node, or retry later",
            ),
            Limit::Address => (
                &counters.shared.connections_over_address_limit,
                format!("--max-connections-per-address = {per_address}"),
                429,
                "this address has reached its connection limit: try again later",
            ),
            Limit::Rate => (
                &counters.shared.handshakes_over_rate,
                format!("--handshake-rate = {}", limits.handshake_rate),
                429,
                "too many handshakes or lookups from this address: try again in a second",
            ),
        };
        counter.inc();
        if let Some(count) = locked(&self.rejected_clients_log).allow() {
            let address = remote.ip().to_canonical();
            tracing::warn!(%address, limit = setting, count,
                "rejecting clients that exceed a limit; if this address is a proxy, add it to \
                 --trusted-proxies and configure it to forward client addresses");
        }
        HandshakeError::new(status, message)
    }
}
