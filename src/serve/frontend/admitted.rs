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
    attribution: Mutex<Attribution>,
    /// The `User-Agent` of the latest request, until it is moved into a session.
    user_agent: Mutex<Option<Box<str>>>,
}

/// The client that a connection is currently attributed to. This can change, because a proxy may
/// send requests from many clients over one connection.
#[derive(Clone, Copy)]
struct Attribution {
    client: SocketAddr,
    verdict: AdmissionVerdict,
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
        let client = remote;
        Some(Box::new(Self {
            server: Arc::clone(server),
            remote,
            attribution: Mutex::new(Attribution { client, verdict }),
            user_agent: Mutex::default(),
        }))
    }

    /// Returns the client's address, based on the proxy headers seen so far.
    pub fn address(&self) -> SocketAddr {
        locked(&self.attribution).client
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
        self.attribute_to(forwarded::client(proxies, self.remote, headers), false);
    }

    /// Moves the connection's count from its previous address to `client`. `tls` indicates that
    /// sending the client a rejection would require a TLS handshake.
    pub fn attribute_to(&self, client: SocketAddr, tls: bool) -> AdmissionVerdict {
        let mut attribution = locked(&self.attribution);
        if attribution.client.ip() != client.ip() {
            attribution.verdict = self.server.admission(|admission, now| {
                admission.close(attribution.client.ip(), attribution.verdict, now);
                admission.open(client.ip(), tls, now)
            });
        }
        attribution.client = client;
        attribution.verdict
    }

    /// Counts a handshake or `/locate` request, and returns an error if it exceeds a limit.
    pub fn count_handshake(&self) -> Result<(), HandshakeError> {
        let Attribution { client, verdict } = *locked(&self.attribution);
        if is_in(&self.server.config.trusted_proxies, client.ip()) {
            self.server.missing_forwarded_warning.call_once(|| {
                let address = client.ip().to_canonical();
                tracing::warn!(%address,
                    "a client's address is in --trusted-proxies, so per-address limits do not \
                     apply; if this is a proxy, configure it to send X-Forwarded-For or a PROXY \
                     header");
            });
        }
        let limit = match verdict {
            AdmissionVerdict::Over(limit) | AdmissionVerdict::Dropped(limit) => limit,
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
        let Attribution { client, verdict } = *locked(&self.attribution);
        self.server
            .admission(|admission, now| admission.close(client.ip(), verdict, now));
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
