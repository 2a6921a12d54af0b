//! Signed requests to the operator's backend, over HTTP or HTTPS: webhooks and access checks.
//!
//! Redirects are not followed: the signature is for the operator's URL.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response, Uri, header};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::credentials::{Reloaded, Trust};
use crate::events::signature::{HEADER, header as signature};
use crate::net::tls::{Advice, RootCertificates, dial};
use crate::runtime::clock::{Clock as _, SystemClock};

const ADVICE: Advice = Advice {
    ca: "--https-ca",
    plain: "http://",
};

/// The backend's URL and the secret that signs requests to it.
pub(crate) struct Receiver {
    url: Uri,
    /// Root certificates for an `https://` URL; `None`: plain HTTP.
    roots: Option<Arc<Reloaded<RootCertificates>>>,
    secret: Arc<Reloaded<Vec<u8>>>,
}

/// A connection to the receiver. It takes one request at a time.
pub(crate) struct BackendConnection {
    requests: SendRequest<Full<Bytes>>,
    /// The task that drives the connection. The sender of a request gets its error, too.
    _driver: AbortOnDropHandle<hyper::Result<()>>,
    /// The root certificates at the handshake; `None`: no TLS.
    verified_by: Option<RootCertificates>,
}

/// Why a request to the receiver has no answer. `place` is the receiver's `host:port`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PostError {
    /// The request was not sent.
    #[error("no connection to {place} in time")]
    ConnectTimeout { place: String },
    /// The request was not sent.
    #[error("no connection to {place}: {error}")]
    Connect { place: String, error: io::Error },
    /// The receiver may or may not have the request.
    #[error("{place} gave no answer in time")]
    Timeout { place: String },
    /// The receiver may or may not have the request.
    #[error("the request to {place} failed: {error}")]
    Request { place: String, error: hyper::Error },
}

impl Receiver {
    /// Creates the receiver for a URL that [`crate::Config::check`] has accepted.
    pub fn new(url: &str, trust: &Trust) -> Self {
        let secret = Arc::clone(&trust.backend_secret);
        let url: Uri = url.parse().expect("the settings are checked");
        let is_https = url.scheme_str() == Some("https");
        let roots = is_https.then(|| Arc::clone(&trust.roots));
        Self { url, roots, secret }
    }

    fn authority(&self) -> &str {
        (self.url.authority()).map_or("", |authority| authority.as_str())
    }

    fn request(&self, body: Bytes) -> Request<Full<Bytes>> {
        let seconds = SystemClock.unix_ms() / 1000;
        let target = self.url.path_and_query().cloned();
        let agent = concat!("ringpost/", env!("CARGO_PKG_VERSION"));
        Request::post(target.map_or_else(Uri::default, Uri::from))
            .header(header::HOST, self.authority())
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::USER_AGENT, agent)
            .header(HEADER, signature(&self.secret.load(), seconds, &body))
            .body(Full::new(body))
            .expect("a URL and a signature are visible ASCII")
    }

    /// Sends a request, over the `idle` connection if possible. Returns the answer when its head has arrived. The
    /// connection is idle again after [`read`].
    pub async fn post(
        &self,
        body: Bytes,
        idle: Option<BackendConnection>,
        deadline: Instant,
    ) -> Result<(Response<Incoming>, BackendConnection), PostError> {
        let request = self.request(body);
        let mut connection = self.connect_until(idle, deadline).await?;
        let place = || self.authority().to_owned();
        let answer = timeout_at(deadline, connection.requests.send_request(request))
            .await
            .map_err(|_| PostError::Timeout { place: place() })?
            .map_err(|error| PostError::Request {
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
    ) -> Result<BackendConnection, PostError> {
        let connected = timeout_at(deadline, self.connect(idle)).await;
        let place = || self.authority().to_owned();
        connected
            .map_err(|_| PostError::ConnectTimeout { place: place() })?
            .map_err(|error| PostError::Connect {
                place: place(),
                error,
            })
    }

    /// Returns the idle connection, if it is still open and its certificates are still trusted, or makes a new one.
    async fn connect(&self, idle: Option<BackendConnection>) -> io::Result<BackendConnection> {
        let Self { url, roots, .. } = self;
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

/// Reads the body of an answer, at most 64 KiB.
pub(crate) async fn read(body: Incoming, deadline: Instant) -> Option<Bytes> {
    let body = Limited::new(body, 64 * 1024).collect();
    let body = timeout_at(deadline, body).await.ok()?;
    Some(body.ok()?.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn a_request_has_the_host_and_the_path_of_its_url() {
        let mut config = Config::new(crate::id::NodeId::new("n1").unwrap());
        let dir = std::env::temp_dir();
        let file = dir.join(format!("ringpost-webhook-{}", std::process::id()));
        std::fs::write(&file, "secret\n").unwrap();
        config.webhook.secret_file = Some(file.clone());
        let trust = Trust::load(&config).unwrap();
        for (url, host, target) in [
            ("http://hooks.example", "hooks.example", "/"),
            ("https://hooks.example/a", "hooks.example", "/a"),
            ("https://[::1]:8443?b", "[::1]:8443", "/?b"),
            ("http://[::1]:8000/a?b=c", "[::1]:8000", "/a?b=c"),
            ("http://127.0.0.1:1/", "127.0.0.1:1", "/"),
        ] {
            let receiver = Receiver::new(url, &trust);
            let request = receiver.request(Bytes::new());
            assert_eq!(**receiver.secret.load(), b"secret");
            assert_eq!(request.headers()[header::HOST], host, "{url}");
            assert_eq!(request.uri().to_string(), target, "{url}");
            assert_eq!(receiver.roots.is_some(), url.starts_with("https"), "{url}");
        }
        std::fs::remove_file(file).unwrap();
    }
}
