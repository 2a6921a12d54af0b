//! Accepts the connections of clients, and takes each through its PROXY header and TLS to its first HTTP request.

use std::fmt::Display;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_header::{Error as BadHeader, ParseConfig, ProxyHeader};
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::is_in;
use ringpost_messaging::limits::admission::AdmissionVerdict;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout_at};

use super::admitted::Admitted;
use super::server::Server;
use super::socket::Stream;
use super::{http, socket};
use crate::credentials::speaks_plain_http;
use crate::net::accept::accept_all;

const PLAIN_HTTP: &str = "this port speaks TLS: use wss:// or https://";
const UNTRUSTED: &str = "a PROXY header is only taken from addresses in --trusted-proxies";

impl Server {
    /// Serves clients until the node stops.
    pub async fn run(self: Arc<Self>, listener: TcpListener) {
        let counters = self.router.counters();
        accept_all(listener, counters, &self.tasks.stop, |stream, remote| {
            counters.connections.inc();
            limit_unsent_bytes(&stream);
            if let Some(client) = Admitted::new(&self, remote) {
                self.tasks.spawn(client.serve(stream));
            }
        })
        .await;
    }

    /// Serves a connection that has neither a PROXY header nor TLS, in a new task.
    pub fn accept_plain(self: &Arc<Self>, stream: impl Stream, remote: SocketAddr) {
        if let Some(client) = Admitted::new(self, remote) {
            let deadline = Instant::now() + self.config.limits.handshake_timeout;
            self.tasks.spawn(http::serve(client, stream, deadline));
        }
    }

    /// Counts a refused PROXY header, and logs some of them.
    fn reject_proxy_header(&self, remote: SocketAddr, reason: &dyn Display) {
        self.router.counters().proxy_headers_refused.inc();
        if let Some(rejected) = locked(&self.rejected_proxy_headers_log).allow() {
            let address = remote.ip().to_canonical();
            tracing::warn!(%address, %reason, rejected, "a PROXY header is refused");
        }
    }
}

impl Admitted {
    async fn serve(mut self: Box<Self>, mut stream: TcpStream) {
        let server = Arc::clone(&self.server);
        let deadline = Instant::now() + server.config.limits.handshake_timeout;
        if let Ok(true) = timeout_at(deadline, has_proxy_header(&stream)).await {
            if !is_in(&server.config.trusted_proxies, self.remote.ip()) {
                server.reject_proxy_header(self.remote, &UNTRUSTED);
                return reject(stream, UNTRUSTED).await;
            }
            let header = timeout_at(deadline, read_proxy_header(&mut stream)).await;
            match header.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
                Ok(Some(client)) => {
                    self.remote = client;
                    if let AdmissionVerdict::Dropped(limit) =
                        self.count_for(client, server.tls.is_some())
                    {
                        server.reject(client, limit);
                        return;
                    }
                }
                Ok(None) => {}
                Err(error) => return server.reject_proxy_header(self.remote, &error),
            }
        }
        let Some(tls) = &server.tls else {
            return http::serve(self, stream, deadline).await;
        };
        let tls_errors = &server.router.counters().tls_errors;
        if timeout_at(deadline, speaks_plain_http(&stream)).await == Ok(true) {
            tls_errors.inc();
            return reject(stream, PLAIN_HTTP).await;
        }
        let error = match timeout_at(deadline, tls.accept(stream)).await {
            // Boxed because a session keeps its socket in its task.
            Ok(Ok(stream)) => return http::serve(self, Box::new(stream), deadline).await,
            Ok(Err(error)) => error.to_string(),
            Err(late) => late.to_string(),
        };
        tls_errors.inc();
        tracing::debug!(remote = %self.remote, error, "a TLS handshake failed");
    }
}

/// Answers 400 to a connection that is refused before its first request, and ends it.
async fn reject(mut stream: TcpStream, sentence: &str) {
    let answer = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n{sentence}\n"
    );
    socket::end(&mut stream, answer.as_bytes()).await;
}

/// Limits the bytes that the kernel holds for a client and has not sent yet. Linux would hold megabytes, and report no
/// progress until a third of them is gone. A slow client would look dead, and its pings would wait behind all of them.
/// With this limit the node sees progress in steps of the client's receive window, 48 to 128 KiB on Linux.
#[cfg(target_os = "linux")]
fn limit_unsent_bytes(stream: &TcpStream) {
    const UNSENT_BYTES_MAX: u32 = 32 * 1024;
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
}

#[cfg(not(target_os = "linux"))]
fn limit_unsent_bytes(_: &TcpStream) {}

// ---- the PROXY protocol, versions 1 and 2 --------------------------------------------------------
// A proxy sends the client's address before the client's first byte.

/// First bytes of both versions. Neither a TLS handshake nor a valid request starts with them.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r"];
/// Longest header, in bytes. Version 1 has at most 107; version 2 needs 52 for addresses, and more for facts about TLS.
const HEADER_BYTES_MAX: usize = 2048;

/// Returns true if the connection starts with a PROXY header. Consumes nothing.
async fn has_proxy_header(stream: &TcpStream) -> bool {
    let mut seen = [0; 6];
    match stream.peek(&mut seen).await {
        Ok(0) | Err(_) => false,
        Ok(bytes) => SIGNATURES
            .iter()
            .any(|signature| signature.starts_with(&seen[..bytes])),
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
            Ok((parsed, end)) => (
                end,
                Some(parsed.proxied_address().map(|addresses| addresses.source)),
            ),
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
