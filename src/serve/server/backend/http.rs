//! The HTTP client for all requests that leave the cluster, whether to the backend or to an
//! identity provider.
//!
//! Redirects are not followed, because signatures are intended for the configured URL, and keys are
//! trusted only because they come from it. Proxy environment variables are ignored for the same
//! reason.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use reqwest::{Body, Client, Method, RequestBuilder, Response, redirect};
use ringpost_base::config::address::authority_of;
use ringpost_base::tls::{self, Advice, RootCertificates};
use ringpost_net::credentials::Reloadable;
use rustls::RootCertStore;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

const ADVICE: Advice = Advice {
    ca: "--https-ca",
    plain: "http://",
};

/// Maximum size of a response that does not contain a message.
pub(super) const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// Whether connections are kept alive between requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connections {
    /// Idle connections are pooled for later requests.
    Reused,
    /// Every request opens a new connection. This avoids racing with a server that is closing an
    /// idle connection, which would leave it unknown whether the request was processed.
    SingleUse,
}

/// An HTTP client for a single URL.
pub(super) struct HttpClient {
    url: String,
    roots: Arc<Reloadable<RootCertificates>>,
    connections: Connections,
    /// The caller's request timeout, from which the connect timeout is derived.
    timeout: Duration,
    /// The current client and the root certificates that it trusts. The client is rebuilt when the
    /// roots change, so that no connection outlives the trust it was based on.
    current: Mutex<Option<(Client, RootCertificates)>>,
}

/// A request that produced no response. `server` is only the URL's `host:port`, because the path
/// and query may contain a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    /// The request was not sent.
    #[error("timed out connecting to {server}")]
    ConnectTimeout { server: String },
    /// The request was not sent.
    #[error("no connection to {server}: {cause}")]
    Connect { server: String, cause: String },
    /// The server may or may not have received the request.
    #[error("{server} did not respond in time")]
    Timeout { server: String },
    /// The server may or may not have received the request.
    #[error("the request to {server} failed: {cause}")]
    Request { server: String, cause: String },
}

impl HttpClient {
    /// Creates a client for a URL that `config::address` has validated. `timeout` applies to each
    /// request.
    pub fn new(
        url: &str,
        roots: &Arc<Reloadable<RootCertificates>>,
        connections: Connections,
        timeout: Duration,
    ) -> Self {
        Self {
            url: url.to_owned(),
            roots: Arc::clone(roots),
            connections,
            timeout,
            current: Mutex::default(),
        }
    }

    /// Sends a request, calling `build` to add its headers and body. Returns as soon as the
    /// response headers arrive, but `deadline` also applies to reading the body.
    pub async fn send(
        &self,
        method: Method,
        deadline: Instant,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, RequestError> {
        let server = || authority_of(&self.url).to_owned();
        let client = self.client().await.map_err(|error| RequestError::Connect {
            server: server(),
            cause: error.to_string(),
        })?;
        let request = build(client.request(method, &self.url));
        let request = request.timeout(deadline.saturating_duration_since(Instant::now()));
        request.send().await.map_err(|error| {
            let server = server();
            let cause = cause(&error);
            match (error.is_connect() || error.is_builder(), error.is_timeout()) {
                (true, true) => RequestError::ConnectTimeout { server },
                (true, false) => RequestError::Connect { server, cause },
                (false, true) => RequestError::Timeout { server },
                (false, false) => RequestError::Request { server, cause },
            }
        })
    }

    /// Returns a client that trusts the current root certificates.
    async fn client(&self) -> Result<Client, Box<dyn Error + Send + Sync>> {
        let mut current = self.current.lock().await;
        let roots = RootCertificates::clone(&self.roots.load());
        if let Some((client, trusted)) = &*current
            && *trusted == roots
        {
            return Ok(client.clone());
        }
        let tls = if self.url.starts_with("https:") {
            // The first call may read the system's certificates from disk.
            let roots = roots.clone();
            spawn_blocking(move || roots.config()).await??
        } else {
            // `http://` URLs must work on a machine that has no root certificates.
            tls::client_config(RootCertStore::empty())?
        };
        let idle_max = match self.connections {
            // Callers limit their concurrent requests, which also bounds the pool.
            Connections::Reused => usize::MAX,
            Connections::SingleUse => 0,
        };
        let client = Client::builder()
            .tls_backend_preconfigured(Arc::unwrap_or_clone(tls))
            .redirect(redirect::Policy::none())
            .no_proxy()
            .user_agent(concat!("ringpost/", env!("CARGO_PKG_VERSION")))
            .pool_max_idle_per_host(idle_max)
            // Expire before the request timeout, whose error does not reveal whether the request
            // was sent.
            .connect_timeout(self.timeout.mul_f64(0.9))
            .build()?;
        *current = Some((client.clone(), roots));
        Ok(client)
    }
}

/// Returns an error's root cause, with advice if it is a TLS error. The outer errors only name
/// reqwest's layers and quote the URL.
fn cause(error: &reqwest::Error) -> String {
    // `io::Error::source` skips the error that it wraps, so unwrap that one manually.
    let causes = iter::successors(error.source(), |&cause| {
        match cause.downcast_ref::<io::Error>() {
            Some(wrapper) => wrapper.get_ref().map(|inner| inner as &dyn Error),
            None => cause.source(),
        }
    });
    let is_tls_error = |cause: &&io::Error| match cause.get_ref() {
        Some(inner) if inner.is::<rustls::Error>() => true,
        _ => cause.kind() == io::ErrorKind::UnexpectedEof,
    };
    let causes: Vec<_> = causes.collect();
    let mut io_errors = causes.iter().filter_map(|cause| cause.downcast_ref());
    match io_errors.find(is_tls_error) {
        Some(handshake) if error.is_connect() => tls::reason(handshake, &ADVICE),
        _ => causes
            .last()
            .map_or_else(|| "the cause is unknown".to_owned(), ToString::to_string),
    }
}

/// Reads a response body. Returns `None` if it exceeds `bytes_max` or is incomplete at the
/// request's deadline.
pub(super) async fn read_at_most(response: Response, bytes_max: usize) -> Option<Bytes> {
    let body = Limited::new(Body::from(response), bytes_max)
        .collect()
        .await;
    Some(body.ok()?.to_bytes())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);
    const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nfour";

    /// A server that writes a fixed response after every read, and never closes a connection.
    struct Server {
        address: String,
        /// The data from each read, with the index of its connection.
        requests: mpsc::UnboundedReceiver<(usize, String)>,
    }

    impl Server {
        async fn responding_with(response: &'static str) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (sender, requests) = mpsc::unbounded_channel();
            tokio::spawn(async move {
                for connection in 0..usize::MAX {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    let sender = sender.clone();
                    tokio::spawn(async move {
                        let mut buffer = [0; 4096];
                        while let Ok(size @ 1..) = stream.read(&mut buffer).await {
                            let request = String::from_utf8_lossy(&buffer[..size]);
                            let _ = sender.send((connection, request.into_owned()));
                            let _ = stream.write_all(response.as_bytes()).await;
                        }
                    });
                }
            });
            Self { address, requests }
        }

        fn url(&self, scheme: &str) -> String {
            format!("{scheme}://{}/hooks?key=secret", self.address)
        }
    }

    fn client(url: &str, connections: Connections, timeout: Duration) -> HttpClient {
        let authority = rcgen::generate_simple_self_signed(["ca.example".to_owned()]).unwrap();
        let roots = RootCertificates::from_pem(authority.cert.pem().as_bytes()).unwrap();
        let roots = Arc::new(Reloadable::from_pointee(roots));
        HttpClient::new(url, &roots, connections, timeout)
    }

    async fn get_with(client: &HttpClient) -> Result<Response, RequestError> {
        let deadline = Instant::now() + client.timeout;
        client.send(Method::GET, deadline, |request| request).await
    }

    async fn get(url: &str, timeout: Duration) -> Result<Response, RequestError> {
        get_with(&client(url, Connections::Reused, timeout)).await
    }

    #[tokio::test]
    async fn sends_the_host_and_target_from_the_url() {
        let mut server = Server::responding_with(OK).await;
        let address = server.address.clone();
        for (rest, target) in [("", "/"), ("/a", "/a"), ("?b", "/?b"), ("/a?b=c", "/a?b=c")] {
            let url = format!("http://{address}{rest}");
            get(&url, TIMEOUT).await.unwrap();
            let (_, request) = server.requests.recv().await.unwrap();
            assert!(request.starts_with(&format!("GET {target} ")), "{request}");
            assert!(request.contains(&format!("host: {address}\r")), "{request}");
            assert!(request.contains("user-agent: ringpost/"), "{request}");
        }
    }

    #[tokio::test]
    async fn a_redirect_is_not_followed() {
        let redirect = "HTTP/1.1 307 Moved\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
        let server = Server::responding_with(redirect).await;
        let response = get(&server.url("http"), TIMEOUT).await.unwrap();
        assert_eq!(response.status(), 307);
        assert_eq!(server.requests.len(), 1);
    }

    #[tokio::test]
    async fn reuses_a_connection_only_if_allowed() {
        for (connections, second) in [(Connections::Reused, 0), (Connections::SingleUse, 1)] {
            let mut server = Server::responding_with(OK).await;
            let client = client(&server.url("http"), connections, TIMEOUT);
            for expected in [0, second] {
                let response = get_with(&client).await.unwrap();
                assert_eq!(read_at_most(response, 4).await.unwrap(), "four");
                assert_eq!(server.requests.recv().await.unwrap().0, expected);
            }
        }
    }

    #[tokio::test]
    async fn discards_an_oversized_or_late_body() {
        let server = Server::responding_with(OK).await;
        let response = get(&server.url("http"), TIMEOUT).await.unwrap();
        assert_eq!(read_at_most(response, 3).await, None);

        let server = Server::responding_with(OK.trim_end_matches("ur")).await;
        let response = get(&server.url("http"), TIMEOUT).await.unwrap();
        tokio::time::pause();
        assert_eq!(read_at_most(response, 4).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_reports_whether_the_request_was_sent() {
        let server = Server::responding_with("").await;
        let error = get(&server.url("https"), TIMEOUT).await.unwrap_err();
        let expected = format!("timed out connecting to {}", server.address);
        assert_eq!(error.to_string(), expected);

        tokio::time::resume();
        let mut server = Server::responding_with("").await;
        let url = server.url("http");
        let request = tokio::spawn(async move { get(&url, TIMEOUT).await });
        server.requests.recv().await.unwrap();
        tokio::time::pause();
        let error = request.await.unwrap().unwrap_err();
        let expected = format!("{} did not respond in time", server.address);
        assert_eq!(error.to_string(), expected);
    }

    #[tokio::test]
    async fn an_error_names_its_cause_and_hides_the_query() {
        let plain = Server::responding_with(OK).await;
        let garbage = Server::responding_with("?").await;
        for (url, words) in [
            ("http://127.0.0.1:1/?key=secret", "1: Connection refused"),
            ("http://1.2.3.999/?key=secret", "999: invalid IPv4 address"),
            (&plain.url("https"), "no TLS on this port; use http://"),
            (&garbage.url("http"), "failed: invalid HTTP version"),
        ] {
            let error = get(url, TIMEOUT).await.unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
