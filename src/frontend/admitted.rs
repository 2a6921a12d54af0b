//! A client connection, counted by the node's limits from its first byte to its last.

use std::fmt::Display;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::HeaderMap;
use proxy_header::{Error as BadHeader, ParseConfig, ProxyHeader};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::{Server, http, pump};
use crate::credentials::speaks_plain_http;
use crate::limits::admission::{Admission, Limit, Verdict};
use crate::util::lock::locked;
use crate::util::networks::is_in;
use crate::websocket::handshake::{Rejection, forwarded};

const PLAIN_HTTP: &str = "this port speaks TLS: use wss:// or https://";
const UNTRUSTED: &str = "a PROXY header is only taken from addresses in --trusted-proxies";

/// An accepted connection. It is counted until this value is dropped.
pub(super) struct Admitted {
    pub server: Arc<Server>,
    /// The other end of the socket, or the address in a PROXY header.
    remote: SocketAddr,
    counted: Mutex<Counted>,
}

/// The address that a connection counts for. A proxy may use one connection for requests of many clients.
#[derive(Clone, Copy)]
struct Counted {
    client: SocketAddr,
    verdict: Verdict,
}

impl Admitted {
    /// Accepts a connection, if only to answer that there are too many. Returns `None` if the connection is dropped
    /// without an answer. Boxed because a task reserves space for each place that a value is moved through.
    pub fn new(server: &Arc<Server>, remote: SocketAddr) -> Option<Box<Self>> {
        let tls = server.tls.is_some();
        let verdict = server.admission(|it, now| it.open(remote.ip(), tls, now));
        if let Verdict::Dropped(limit) = verdict {
            server.refuse(remote, limit);
            return None;
        }
        let client = remote;
        Some(Box::new(Self {
            server: Arc::clone(server),
            remote,
            counted: Mutex::new(Counted { client, verdict }),
        }))
    }

    /// Returns the client's address, as far as it is known by now.
    pub fn address(&self) -> SocketAddr {
        locked(&self.counted).client
    }

    /// Reads the client's address from the headers of a trusted proxy.
    pub fn read_forwarded(&self, headers: &HeaderMap) {
        let proxies = &self.server.config.trusted_proxies;
        self.count_for(forwarded::client(proxies, self.remote, headers), false);
    }

    /// Counts the connection for `client` instead of the previous address. `tls`: an answer would cost a TLS handshake.
    fn count_for(&self, client: SocketAddr, tls: bool) -> Verdict {
        let mut counted = locked(&self.counted);
        if counted.client.ip() != client.ip() {
            counted.verdict = self.server.admission(|it, now| {
                it.close(counted.client.ip(), counted.verdict, now);
                it.open(client.ip(), tls, now)
            });
        }
        counted.client = client;
        counted.verdict
    }

    /// Counts a handshake or a lookup, or refuses it because of a limit.
    pub fn count_handshake(&self) -> Result<(), Rejection> {
        let Counted { client, verdict } = *locked(&self.counted);
        if is_in(&self.server.config.trusted_proxies, client.ip()) {
            self.server.said_nameless.call_once(|| {
                let address = client.ip().to_canonical();
                tracing::warn!(%address,
                    "a client's address is in --trusted-proxies, so it has no limits for each address; if it came \
                     through that proxy, let the proxy send X-Forwarded-For or a PROXY header");
            });
        }
        let limit = match verdict {
            Verdict::Over(limit) | Verdict::Dropped(limit) => limit,
            Verdict::Admitted => {
                if (self.server).admission(|it, now| it.handshake(client.ip(), now)) {
                    return Ok(());
                }
                Limit::Rate
            }
        };
        Err(self.server.refuse(client, limit))
    }

    pub async fn serve(mut self: Box<Self>, mut stream: TcpStream) {
        let server = Arc::clone(&self.server);
        let deadline = Instant::now() + server.config.limits.handshake_timeout;
        if let Ok(true) = timeout_at(deadline, has_proxy_header(&stream)).await {
            if !is_in(&server.config.trusted_proxies, self.remote.ip()) {
                server.refuse_proxy_header(self.remote, &UNTRUSTED);
                return refuse(stream, UNTRUSTED).await;
            }
            let header = timeout_at(deadline, read_proxy_header(&mut stream)).await;
            match header.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
                Ok(Some(client)) => {
                    self.remote = client;
                    if let Verdict::Dropped(limit) = self.count_for(client, server.tls.is_some()) {
                        server.refuse(client, limit);
                        return;
                    }
                }
                Ok(None) => {}
                Err(error) => return server.refuse_proxy_header(self.remote, &error),
            }
        }
        let Some(tls) = &server.tls else {
            return http::serve(self, stream, deadline).await;
        };
        let tls_errors = &server.router.counters().tls_errors;
        if timeout_at(deadline, speaks_plain_http(&stream)).await == Ok(true) {
            tls_errors.add();
            return refuse(stream, PLAIN_HTTP).await;
        }
        let error = match timeout_at(deadline, tls.accept(stream)).await {
            // Boxed because a session keeps its socket in its task.
            Ok(Ok(stream)) => return http::serve(self, Box::new(stream), deadline).await,
            Ok(Err(error)) => error.to_string(),
            Err(late) => late.to_string(),
        };
        tls_errors.add();
        tracing::debug!(remote = %self.remote, error, "a TLS handshake failed");
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let Counted { client, verdict } = *locked(&self.counted);
        (self.server).admission(|it, now| it.close(client.ip(), verdict, now));
    }
}

/// Answers 400 to a connection that is refused before its first request, and ends it.
async fn refuse(mut stream: TcpStream, sentence: &str) {
    let answer = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n{sentence}\n"
    );
    pump::end(&mut stream, answer.as_bytes()).await;
}

impl Server {
    /// Calls `f` with the connections of all clients, and the time that they are counted by.
    fn admission<R>(&self, f: impl FnOnce(&mut Admission, Duration) -> R) -> R {
        f(&mut locked(&self.admission), self.started.elapsed())
    }

    /// Counts a refusal, logs some of them, and returns the answer.
    fn refuse(&self, remote: SocketAddr, limit: Limit) -> Rejection {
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
        counter.add();
        if let Some(refused) = locked(&self.refusals).allow() {
            let address = remote.ip().to_canonical();
            tracing::warn!(%address, limit = setting, refused,
                "clients are refused because of a limit; if this is a proxy's address, add it to --trusted-proxies, \
                 and let the proxy name its clients");
        }
        Rejection::new(status, message)
    }

    /// Counts a refused PROXY header, and logs some of them.
    fn refuse_proxy_header(&self, remote: SocketAddr, reason: &dyn Display) {
        self.router.counters().proxy_headers_refused.add();
        if let Some(refused) = locked(&self.proxy_headers).allow() {
            let address = remote.ip().to_canonical();
            tracing::warn!(%address, %reason, refused, "a PROXY header is refused");
        }
    }
}

// ---- the PROXY protocol, versions 1 and 2 --------------------------------------------------------
// A proxy sends the client's address before the client's first byte.

/// First bytes of both versions. Neither a TLS handshake nor a valid request starts with them.
const BEGINNINGS: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r"];
/// Longest header, in bytes. Version 1 has at most 107; version 2 needs 52 for addresses, and more for facts about TLS.
const HEADER_BYTES_MAX: usize = 2048;

/// Returns true if the connection starts with a PROXY header. Consumes nothing.
async fn has_proxy_header(stream: &TcpStream) -> bool {
    let mut seen = [0; 6];
    match stream.peek(&mut seen).await {
        Ok(0) | Err(_) => false,
        Ok(bytes) => BEGINNINGS.iter().any(|it| it.starts_with(&seen[..bytes])),
    }
}

/// Reads a PROXY header and nothing after it. Returns `None` if the proxy connects for itself, as for a health check.
async fn read_proxy_header(stream: &mut TcpStream) -> Result<Option<SocketAddr>, Error> {
    let parsing = ParseConfig {
        include_tlvs: false,
        ..ParseConfig::default()
    };
    let mut header = vec![0; HEADER_BYTES_MAX];
    let mut read = 0;
    loop {
        let seen = read + stream.peek(&mut header[read..]).await?;
        if seen == read {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let (end, client) = match ProxyHeader::parse(&header[..seen], parsing) {
            Ok((parsed, end)) => (end, Some(parsed.proxied_address().map(|it| it.source))),
            // All bytes so far belong to the header.
            Err(BadHeader::BufferTooShort) if seen < HEADER_BYTES_MAX => (seen, None),
            Err(error) => return Err(Error::new(ErrorKind::InvalidData, error)),
        };
        stream.read_exact(&mut header[read..end]).await?;
        read = end;
        if let Some(client) = client {
            return Ok(client);
        }
    }
}
