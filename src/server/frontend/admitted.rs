//! A client connection, counted by the node's limits from its first byte to its last.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::USER_AGENT;
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::is_in;
use ringpost_messaging::limits::admission::{Admission, AdmissionVerdict, Limit};
use ringpost_protocol::inspect::{ClientInfo, cut};
use ringpost_protocol::websocket::handshake::{HandshakeError, forwarded};

use super::server::Server;

/// A longer `User-Agent` is cut, because each session keeps its own. Those of browsers fit.
const USER_AGENT_BYTES_MAX: usize = 160;

/// An accepted connection. It is counted until this value is dropped.
pub(super) struct Admitted {
    pub server: Arc<Server>,
    /// The other end of the socket, or the address in a PROXY header.
    pub remote: SocketAddr,
    counted: Mutex<Counted>,
    /// The `User-Agent` of the last request, until a session takes it.
    user_agent: Mutex<Option<Box<str>>>,
}

/// The address that a connection counts for. A proxy may use one connection for requests of many clients.
#[derive(Clone, Copy)]
struct Counted {
    client: SocketAddr,
    verdict: AdmissionVerdict,
}

impl Admitted {
    /// Accepts a connection. One that exceeds a limit may still be accepted, so that the client can be told why it is
    /// refused. Returns `None` if the connection is dropped without an answer.
    ///
    /// The value is boxed, because a future reserves space for it in each `async fn` that it is moved through.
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
            counted: Mutex::new(Counted { client, verdict }),
            user_agent: Mutex::default(),
        }))
    }

    /// Returns the client's address, as far as it is known by now.
    pub fn address(&self) -> SocketAddr {
        locked(&self.counted).client
    }

    /// Returns the address whose limits apply to the client, or `None` if it is exempt from them.
    pub fn limited_address(&self) -> Option<IpAddr> {
        let address = self.address().ip();
        locked(&self.server.admission).limited(address)
    }

    /// Returns what operators see of the client, for its new session.
    pub fn take_info(&self, protocol: &'static str) -> ClientInfo {
        ClientInfo {
            address: self.address(),
            user_agent: locked(&self.user_agent).take(),
            protocol,
        }
    }

    /// Reads the client's user agent, and its address from the headers of a trusted proxy.
    pub fn read_headers(&self, headers: &HeaderMap) {
        let agent = headers
            .get(USER_AGENT)
            .map(|value| String::from_utf8_lossy(value.as_bytes()));
        *locked(&self.user_agent) = agent.map(|agent| cut(&agent, USER_AGENT_BYTES_MAX));
        let proxies = &self.server.config.trusted_proxies;
        self.count_for(forwarded::client(proxies, self.remote, headers), false);
    }

    /// Counts the connection for `client` instead of the previous address. `tls` says that a TLS handshake would be needed
    /// to tell the client of a refusal.
    pub fn count_for(&self, client: SocketAddr, tls: bool) -> AdmissionVerdict {
        let mut counted = locked(&self.counted);
        if counted.client.ip() != client.ip() {
            counted.verdict = self.server.admission(|admission, now| {
                admission.close(counted.client.ip(), counted.verdict, now);
                admission.open(client.ip(), tls, now)
            });
        }
        counted.client = client;
        counted.verdict
    }

    /// Counts a handshake or a request for `/locate`, or refuses it because of a limit.
    pub fn count_handshake(&self) -> Result<(), HandshakeError> {
        let Counted { client, verdict } = *locked(&self.counted);
        if is_in(&self.server.config.trusted_proxies, client.ip()) {
            self.server.warned_of_unnamed_clients.call_once(|| {
                let address = client.ip().to_canonical();
                tracing::warn!(%address,
                    "a client's address is in --trusted-proxies, so it has no limits for each address; if it came \
                     through that proxy, let the proxy send X-Forwarded-For or a PROXY header");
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
        let Counted { client, verdict } = *locked(&self.counted);
        self.server
            .admission(|admission, now| admission.close(client.ip(), verdict, now));
    }
}

impl Server {
    /// Calls `f` with the node's count of connections and handshakes, and the present time on that count's clock.
    fn admission<R>(&self, f: impl FnOnce(&mut Admission, Duration) -> R) -> R {
        f(&mut locked(&self.admission), self.started.elapsed())
    }

    /// Counts a refusal, logs some of them, and returns the answer.
    pub(super) fn reject(&self, remote: SocketAddr, limit: Limit) -> HandshakeError {
        let (counters, limits) = (self.router.counters(), &self.config.limits);
        let per_address = limits.connections_per_address_max;
        let (counter, setting, status, message) = match limit {
            Limit::Node => (
                &counters.connections_over_limit,
                format!("--max-connections = {}", limits.connections_max),
                503,
                "this node has reached its connection limit: try another, or again later",
            ),
            Limit::Address => (
                &counters.connections_over_address_limit,
                format!("--max-connections-per-address = {per_address}"),
                429,
                "this address has reached its connection limit: try again later",
            ),
            Limit::Rate => (
                &counters.handshakes_over_rate,
                format!("--handshake-rate = {}", limits.handshake_rate),
                429,
                "too many handshakes or lookups from this address: try again in a second",
            ),
        };
        counter.inc();
        if let Some(rejected) = locked(&self.rejected_clients_log).allow() {
            let address = remote.ip().to_canonical();
            tracing::warn!(%address, limit = setting, rejected,
                "clients are refused because of a limit; if this is a proxy's address, add it to --trusted-proxies, \
                 and let the proxy name its clients");
        }
        HandshakeError::new(status, message)
    }
}
