//! The HTTP/1.1 client for all URLs that a node calls outside of its cluster, with or without TLS.
//!
//! Redirects are not followed: a signature is for the operator's URL, and keys are trusted because of it.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, Uri, header};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::credentials::Reloaded;
use crate::net::tls::{Advice, RootCertificates, dial};

const ADVICE: Advice = Advice {
    ca: "--https-ca",
    plain: "http://",
};

/// Maximum size of an answer that has no message.
pub(super) const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// Makes requests to one URL.
pub(crate) struct HttpClient {
    url: Uri,
    /// Root certificates for an `https://` URL; `None`: plain HTTP.
    pub(super) roots: Option<Arc<Reloaded<RootCertificates>>>,
}

/// A connection to the server. It takes one request at a time.
pub(crate) struct BackendConnection {
    requests: SendRequest<Full<Bytes>>,
    /// The task that drives the connection. The sender of a request gets its error, too.
    _driver: AbortOnDropHandle<hyper::Result<()>>,
    /// The root certificates at the handshake; `None`: no TLS.
    verified_by: Option<RootCertificates>,
}

/// Why a request to the server has no answer. `place` is the server's `host:port`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    /// The request was not sent.
    #[error("no connection to {place} in time")]
    ConnectTimeout { place: String },
    /// The request was not sent.
    #[error("no connection to {place}: {error}")]
    Connect { place: String, error: io::Error },
    /// The server may or may not have the request.
    #[error("{place} gave no answer in time")]
    Timeout { place: String },
    /// The server may or may not have the request.
    #[error("the request to {place} failed: {error}")]
    Request { place: String, error: hyper::Error },
}

impl HttpClient {
    /// Creates the client for a URL that `config::address` has accepted.
    pub fn new(url: &str, roots: &Arc<Reloaded<RootCertificates>>) -> Self {
        let url: Uri = url.parse().expect("the URL is checked");
        let roots = (url.scheme_str() == Some("https")).then(|| Arc::clone(roots));
        Self { url, roots }
    }

    fn authority(&self) -> &str {
        (self.url.authority()).map_or("", |authority| authority.as_str())
    }

    /// Begins a request to the URL.
    pub fn request(&self, method: Method) -> Builder {
        let target = self.url.path_and_query().cloned();
        let agent = concat!("ringpost/", env!("CARGO_PKG_VERSION"));
        Request::builder()
            .method(method)
            .uri(target.map_or_else(Uri::default, Uri::from))
            .header(header::HOST, self.authority())
            .header(header::USER_AGENT, agent)
    }

    /// Sends a request, over the `idle` connection if possible. Returns the answer when its head has arrived. The
    /// connection is idle again after [`read`].
    pub async fn send(
        &self,
        request: Request<Full<Bytes>>,
        idle: Option<BackendConnection>,
        deadline: Instant,
    ) -> Result<(Response<Incoming>, BackendConnection), RequestError> {
        let mut connection = self.connect_until(idle, deadline).await?;
        let place = || self.authority().to_owned();
        let answer = timeout_at(deadline, connection.requests.send_request(request))
            .await
            .map_err(|_| RequestError::Timeout { place: place() })?
            .map_err(|error| RequestError::Request {
                place: place(),
                error,
            })?;
        Ok((answer, connection))
    }

    /// Like [`Self::connect`], with a deadline.
    pub async fn connect_until(
        &self,
        idle: Option<BackendConnection>,
        deadline: Instant,
    ) -> Result<BackendConnection, RequestError> {
        let connected = timeout_at(deadline, self.connect(idle)).await;
        let place = || self.authority().to_owned();
        connected
            .map_err(|_| RequestError::ConnectTimeout { place: place() })?
            .map_err(|error| RequestError::Connect {
                place: place(),
                error,
            })
    }

    /// Returns the idle connection, if it is still open and its certificates are still trusted, or makes a new one.
    async fn connect(&self, idle: Option<BackendConnection>) -> io::Result<BackendConnection> {
        let Self { url, roots } = self;
        let roots = (roots.as_ref()).map(|roots| RootCertificates::clone(&roots.load()));
        if let Some(mut open) = idle
            && open.verified_by == roots
            && open.requests.ready().await.is_ok()
        {
            return Ok(open);
        }
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let default_port = if roots.is_some() { 443 } else { 80 };
        let port = url.port_u16().unwrap_or(default_port);
        let stream = dial(host, port, roots.as_ref(), &ADVICE).await?;
        let shaken = http1::handshake(TokioIo::new(stream)).await;
        let (requests, connection) = shaken.map_err(io::Error::other)?;
        Ok(BackendConnection {
            requests,
            _driver: AbortOnDropHandle::new(tokio::spawn(connection)),
            verified_by: roots,
        })
    }
}

/// Reads the body of an answer, at most [`ANSWER_BYTES_MAX`].
pub(crate) async fn read(body: Incoming, deadline: Instant) -> Option<Bytes> {
    read_at_most(body, ANSWER_BYTES_MAX, deadline).await
}

/// Reads the body of an answer. `None`: it is incomplete at the deadline, or longer.
pub(crate) async fn read_at_most(
    body: Incoming,
    bytes_max: usize,
    deadline: Instant,
) -> Option<Bytes> {
    let body = Limited::new(body, bytes_max).collect();
    let body = timeout_at(deadline, body).await.ok()?;
    Some(body.ok()?.to_bytes())
}
