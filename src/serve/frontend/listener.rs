//! Accepts client connections, and handles the PROXY header and TLS handshake that precede the
//! first HTTP request.

use std::fmt::Display;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_header::{Error as BadHeader, ParseConfig, ProxyHeader};
use ringpost_base::limits::admission::AdmissionVerdict;
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::is_in;
use ringpost_net::credentials::speaks_plain_http;
use ringpost_net::listen::accept::{accept_all, limit_unsent_bytes};
use ringpost_net::listen::idle::wait_for_first_byte;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout_at};

use super::admitted::Admitted;
use super::endpoint::Endpoints;
use super::server::Server;
use super::socket::Stream;
use super::{http, socket};

const PLAIN_HTTP: &str = "this port speaks TLS: use wss:// or https://";
const UNTRUSTED: &str = "a PROXY header is only accepted from addresses in --trusted-proxies";

impl Server {
    /// Serves clients until the node stops.
    pub async fn run(self: Arc<Self>, listener: TcpListener, endpoints: Endpoints) {
        let counters = self.router.counters();
        accept_all(
            listener,
            &counters.shared,
            &self.tasks.stop,
            |stream, remote| {
                counters.shared.connections.inc();
                limit_unsent_bytes(&stream);
                if let Some(client) = Admitted::new(&self, remote) {
                    self.tasks.spawn(client.serve(stream, endpoints));
                }
            },
        )
        .await;
    }

    /// Spawns a task to serve a connection that uses neither the PROXY protocol nor TLS.
    pub fn accept_plain(
        self: &Arc<Self>,
        stream: impl Stream,
        remote: SocketAddr,
        endpoints: Endpoints,
    ) {
        if let Some(client) = Admitted::new(self, remote) {
            let deadline = Instant::now() + self.config.connections.handshake_timeout;
            self.tasks
                .spawn(http::serve(client, stream, endpoints, deadline));
        }
    }

    /// Counts and logs (with throttling) a rejected PROXY header.
    fn reject_proxy_header(&self, remote: SocketAddr, reason: &dyn Display) {
        self.router.counters().proxy_headers_rejected.inc();
        if let Some(count) = locked(&self.rejected_proxy_headers_log).allow() {
            let address = remote.ip().to_canonical();
            tracing::warn!(%address, %reason, count, "rejected a PROXY header");
        }
    }
}

impl Admitted {
    async fn serve(mut self: Box<Self>, mut stream: TcpStream, endpoints: Endpoints) {
        let server = Arc::clone(&self.server);
        if self.may_idle() {
            wait_for_first_byte(&stream).await;
        }
        let deadline = Instant::now() + server.config.connections.handshake_timeout;
        if let Ok(true) = timeout_at(deadline, has_proxy_header(&stream)).await {
            if !is_in(&server.config.trusted_proxies, self.remote.ip()) {
                server.reject_proxy_header(self.remote, &UNTRUSTED);
                return reject(stream, UNTRUSTED).await;
            }
            let header = timeout_at(deadline, read_proxy_header(&mut stream)).await;
            match header.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
                Ok(Some(client)) => {
                    if let AdmissionVerdict::Dropped(limit) = self.attribute_to(client) {
                        server.reject(client, limit);
                        return;
                    }
                }
                Ok(None) => {}
                Err(error) => return server.reject_proxy_header(self.remote, &error),
            }
        }
        let Some(tls) = &server.tls else {
            return http::serve(self, stream, endpoints, deadline).await;
        };
        let tls_errors = &server.router.counters().shared.tls_errors;
        if timeout_at(deadline, speaks_plain_http(&stream)).await == Ok(true) {
            tls_errors.inc();
            return reject(stream, PLAIN_HTTP).await;
        }
        let error = match timeout_at(deadline, tls.accept(stream)).await {
            // Box the large TLS stream, because a session stores its socket inline in its task.
            Ok(Ok(stream)) => {
                return http::serve(self, Box::new(stream), endpoints, deadline).await;
            }
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tls_errors.inc();
        tracing::debug!(remote = %self.remote, error, "a TLS handshake failed");
    }
}

/// Sends a 400 response and closes a connection that is rejected before its first request.
async fn reject(mut stream: TcpStream, message: &str) {
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n{message}\n"
    );
    socket::end(&mut stream, response.as_bytes()).await;
}

// ---- PROXY protocol, versions 1 and 2 -----------------------------------------------------------
// The proxy sends the client's address in a header that precedes the client's own bytes.

/// The leading bytes of version 1 and version 2 headers. Neither a TLS handshake nor a valid HTTP
/// request starts with them.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r"];
/// Maximum header size, in bytes. Version 1 needs at most 107. Version 2 needs 52 for the
/// addresses, plus any TLS metadata.
const HEADER_BYTES_MAX: usize = 2048;

/// Returns whether the connection starts with a PROXY header, without consuming any input.
async fn has_proxy_header(stream: &TcpStream) -> bool {
    let mut peeked = [0; 6];
    match stream.peek(&mut peeked).await {
        Ok(0) | Err(_) => false,
        Ok(bytes) => SIGNATURES
            .iter()
            .any(|signature| signature.starts_with(&peeked[..bytes])),
    }
}

/// Consumes exactly the PROXY header, and returns the client's address. Returns `None` if the proxy
/// is connecting on its own behalf, as it does for health checks.
async fn read_proxy_header(stream: &mut TcpStream) -> Result<Option<SocketAddr>, Error> {
    let parse_config = ParseConfig {
        include_tlvs: false,
        ..ParseConfig::default()
    };
    let mut header = vec![0; HEADER_BYTES_MAX];
    let mut read = 0;
    loop {
        let peeked = read + stream.peek(&mut header[read..]).await?;
        if peeked == read {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let (end, client) = match ProxyHeader::parse(&header[..peeked], parse_config) {
            Ok((parsed, end)) => (
                end,
                Some(parsed.proxied_address().map(|addresses| addresses.source)),
            ),
            // The header is incomplete, so everything seen so far is safe to consume.
            Err(BadHeader::BufferTooShort) if peeked < HEADER_BYTES_MAX => (peeked, None),
            Err(error) => return Err(Error::new(ErrorKind::InvalidData, error)),
        };
        stream.read_exact(&mut header[read..end]).await?;
        read = end;
        if let Some(client) = client {
            return Ok(client);
        }
    }
}
