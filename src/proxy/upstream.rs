//! Outgoing HTTP connections, to the app and to [other nodes](crate::peers).
//!
//! A request must never be repeated once an app may have seen it. So it is only written to a
//! connection that has just been shown to work, and any failure before that is safe to retry. A
//! connection to the app is new, and serves one request. A reused one might be closing at that very
//! moment, and we could not tell that from a crash.

use std::io;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::config::ProxyConfig;
use crate::error::{Body, full};
use crate::socket::{IgnoreWriteErrors, Socket, connect_to_app};
use crate::tunnel::Upgraded;

/// Timeout for connecting to the app, which only expires if its listen backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most that a connection buffers in each direction, and so the largest response head.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// An HTTP/1.1 client connection, which closes when it is dropped.
pub struct Upstream {
    sender: http1::SendRequest<Body>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Upstream {
    pub async fn new(socket: Socket) -> io::Result<Self> {
        let (sender, connection) = http1::Builder::new()
            .preserve_header_case(true)
            .title_case_headers(true)
            .max_buf_size(BUFFER_BYTES_MAX)
            .handshake(TokioIo::new(IgnoreWriteErrors(socket)))
            .await
            .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            _driver: AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades())),
        })
    }

    pub async fn to_app(config: &ProxyConfig) -> io::Result<Self> {
        Self::new(timeout(CONNECT_TIMEOUT, connect_to_app(&config.upstream)).await??).await
    }

    /// Waits until the previous exchange is complete, or fails if the connection has closed.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        self.sender.ready().await
    }

    /// Sends a request, and returns as soon as the head of its response has arrived.
    pub async fn send(&mut self, request: Request<Body>) -> hyper::Result<Response<Incoming>> {
        self.ready().await?;
        self.sender.send_request(request).await
    }

    /// Takes the socket back from hyper, after it has returned this 101 response.
    pub async fn upgrade(response: &mut Response<Incoming>) -> hyper::Result<Upgraded> {
        let upgraded = hyper::upgrade::on(response).await?;
        let parts = upgraded.downcast::<TokioIo<IgnoreWriteErrors>>();
        let parts = parts.expect("hyper returns the socket that it was given");
        Ok(Upgraded {
            socket: parts.io.into_inner().0,
            already_read: parts.read_buf,
        })
    }
}

/// Checks the app once, and fails if it is not healthy.
pub async fn check_app(config: &ProxyConfig) -> io::Result<()> {
    let mut app = Upstream::to_app(config).await?;
    let Some(path) = &config.health_path else {
        return Ok(());
    };
    let request = Request::get(path)
        .header(HOST, &config.upstream)
        .header(CONNECTION, "close");
    let request = request.body(full("")).map_err(io::Error::other)?;
    let response = app.send(request).await.map_err(io::Error::other)?;
    let status = response.status();
    if !status.is_success() && !status.is_redirection() {
        return Err(io::Error::other(format!("{path} returned {status}")));
    }
    // Hanging up on the body would make many apps log an error.
    discard(response.into_body()).await;
    Ok(())
}

/// Reads a body to its end, or until it fails.
pub async fn discard(mut body: impl hyper::body::Body + Unpin) {
    use http_body_util::BodyExt as _;
    while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
}
