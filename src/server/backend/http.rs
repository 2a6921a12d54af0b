//! The rules for all requests that a node makes outside of its cluster: to backends and to identity providers.
//!
//! Redirects are not followed: a signature is for the operator's URL, and keys are trusted because of it. For the same
//! reason no proxy is taken from the environment.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use reqwest::{Body, Client, Method, RequestBuilder, Response, redirect};
use ringpost_base::config::address::authority_of;
use ringpost_base::tls::{self, Advice, RootCertificates};
use rustls::RootCertStore;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::credentials::Reloaded;

const ADVICE: Advice = Advice {
    ca: "--https-ca",
    plain: "http://",
};

/// Maximum size of an answer that has no message.
pub(super) const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// Whether a connection takes more than one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connections {
    /// Connections stay open for later requests.
    Reused,
    /// Each request has a new connection. A server may be closing an idle one, and then nobody knows whether it has read
    /// the request.
    SingleUse,
}

/// Makes requests to one URL.
pub(super) struct HttpClient {
    url: String,
    roots: Arc<Reloaded<RootCertificates>>,
    connections: Connections,
    /// The time that the caller gives a request.
    timeout: Duration,
    /// The client, and the root certificates that it trusts. It is replaced when they change, so that no connection
    /// outlives the trust in it.
    current: Mutex<Option<(Client, RootCertificates)>>,
}

/// Why a request has no answer. `server` is the `host:port` of the URL, whose path and query may have a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    /// The request was not sent.
    #[error("no connection to {server} in time")]
    ConnectTimeout { server: String },
    /// The request was not sent.
    #[error("no connection to {server}: {cause}")]
    Connect { server: String, cause: String },
    /// The server may or may not have the request.
    #[error("{server} gave no answer in time")]
    Timeout { server: String },
    /// The server may or may not have the request.
    #[error("the request to {server} failed: {cause}")]
    Request { server: String, cause: String },
}

impl HttpClient {
    /// Creates the client for a URL that `config::address` has accepted. `timeout` is the time for one request.
    pub fn new(
        url: &str,
        roots: &Arc<Reloaded<RootCertificates>>,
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

    /// Sends a request to which `complete` adds headers and a body. Returns the answer when its head has arrived. The
    /// deadline also holds for the body of the answer.
    pub async fn send(
        &self,
        method: Method,
        deadline: Instant,
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, RequestError> {
        let server = || authority_of(&self.url).to_owned();
        let client = self.client().await.map_err(|error| RequestError::Connect {
            server: server(),
            cause: error.to_string(),
        })?;
        let request = complete(client.request(method, &self.url));
        let request = request.timeout(deadline.saturating_duration_since(Instant::now()));
        request.send().await.map_err(|error| {
            let (server, cause) = (server(), cause(&error));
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
            // The first call may read the system's certificates from the disk.
            let roots = roots.clone();
            spawn_blocking(move || roots.config()).await??
        } else {
            // A machine without root certificates can still call `http://` URLs.
            tls::trusting(RootCertStore::empty())?
        };
        let idle_max = match self.connections {
            // The callers limit the requests that are under way, and with them the connections.
            Connections::Reused => usize::MAX,
            Connections::SingleUse => 0,
        };
        let client = Client::builder()
            .use_preconfigured_tls(Arc::unwrap_or_clone(tls))
            .redirect(redirect::Policy::none())
            .no_proxy()
            .user_agent(concat!("ringpost/", env!("CARGO_PKG_VERSION")))
            .pool_max_idle_per_host(idle_max)
            // Earlier than the request's own limit, whose error does not say whether the request was sent.
            .connect_timeout(self.timeout.mul_f64(0.9))
            .build()?;
        *current = Some((client.clone(), roots));
        Ok(client)
    }
}

/// Returns the innermost cause of an error, with advice if it is about TLS. The outer ones only name reqwest's layers, and
/// quote the URL.
fn cause(error: &reqwest::Error) -> String {
    // The `source` of an `io::Error` skips the error that it wraps.
    let causes = iter::successors(error.source(), |&cause| {
        match cause.downcast_ref::<io::Error>() {
            Some(wrapper) => wrapper.get_ref().map(|inner| inner as &dyn Error),
            None => cause.source(),
        }
    });
    let is_of_tls = |cause: &&io::Error| match cause.get_ref() {
        Some(inner) if inner.is::<rustls::Error>() => true,
        _ => cause.kind() == io::ErrorKind::UnexpectedEof,
    };
    let causes: Vec<_> = causes.collect();
    let mut io_errors = causes.iter().filter_map(|cause| cause.downcast_ref());
    match io_errors.find(is_of_tls) {
        Some(handshake) if error.is_connect() => tls::reason(handshake, &ADVICE),
        _ => causes
            .last()
            .map_or_else(|| "the cause is unknown".to_owned(), ToString::to_string),
    }
}

/// Reads the body of an answer. `None`: it is incomplete at the deadline of its request, or longer than `bytes_max`.
pub(super) async fn read_at_most(answer: Response, bytes_max: usize) -> Option<Bytes> {
    let body = Limited::new(Body::from(answer), bytes_max).collect().await;
    Some(body.ok()?.to_bytes())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);
    const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nfour";

    /// A server that writes the same answer whenever it has read something, and closes no connection.
    struct Server {
        address: String,
        /// What it has read, with the number of the connection.
        requests: mpsc::UnboundedReceiver<(usize, String)>,
    }

    impl Server {
        async fn answering(answer: &'static str) -> Self {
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
                            let _ = stream.write_all(answer.as_bytes()).await;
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
        let roots = Arc::new(Reloaded::from_pointee(roots));
        HttpClient::new(url, &roots, connections, timeout)
    }

    async fn get_by(client: &HttpClient) -> Result<Response, RequestError> {
        let deadline = Instant::now() + client.timeout;
        client.send(Method::GET, deadline, |request| request).await
    }

    async fn get(url: &str, timeout: Duration) -> Result<Response, RequestError> {
        get_by(&client(url, Connections::Reused, timeout)).await
    }

    #[tokio::test]
    async fn a_request_has_the_host_and_the_target_of_its_url() {
        let mut server = Server::answering(OK).await;
        let address = server.address.clone();
        for (rest, target) in [("", "/"), ("/a", "/a"), ("?b", "/?b"), ("/a?b=c", "/a?b=c")] {
            let url = format!("http://{address}{rest}");
            get(&url, PATIENCE).await.unwrap();
            let (_, request) = server.requests.recv().await.unwrap();
            assert!(request.starts_with(&format!("GET {target} ")), "{request}");
            assert!(request.contains(&format!("host: {address}\r")), "{request}");
            assert!(request.contains("user-agent: ringpost/"), "{request}");
        }
    }

    #[tokio::test]
    async fn a_redirect_is_not_followed() {
        let redirect = "HTTP/1.1 307 Moved\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
        let server = Server::answering(redirect).await;
        let answer = get(&server.url("http"), PATIENCE).await.unwrap();
        assert_eq!(answer.status(), 307);
        assert_eq!(server.requests.len(), 1);
    }

    #[tokio::test]
    async fn a_connection_takes_a_second_request_only_if_that_is_allowed() {
        for (connections, second) in [(Connections::Reused, 0), (Connections::SingleUse, 1)] {
            let mut server = Server::answering(OK).await;
            let client = client(&server.url("http"), connections, PATIENCE);
            for expected in [0, second] {
                let answer = get_by(&client).await.unwrap();
                assert_eq!(read_at_most(answer, 4).await.unwrap(), "four");
                assert_eq!(server.requests.recv().await.unwrap().0, expected);
            }
        }
    }

    #[tokio::test]
    async fn a_body_that_is_too_long_or_too_late_is_not_returned() {
        let server = Server::answering(OK).await;
        let answer = get(&server.url("http"), PATIENCE).await.unwrap();
        assert_eq!(read_at_most(answer, 3).await, None);

        let server = Server::answering(OK.trim_end_matches("ur")).await;
        let answer = get(&server.url("http"), PATIENCE).await.unwrap();
        tokio::time::pause();
        assert_eq!(read_at_most(answer, 4).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_time_out_says_whether_the_request_was_sent() {
        let server = Server::answering("").await;
        let error = get(&server.url("https"), PATIENCE).await.unwrap_err();
        let expected = format!("no connection to {} in time", server.address);
        assert_eq!(error.to_string(), expected);

        tokio::time::resume();
        let mut server = Server::answering("").await;
        let url = server.url("http");
        let request = tokio::spawn(async move { get(&url, PATIENCE).await });
        server.requests.recv().await.unwrap();
        tokio::time::pause();
        let error = request.await.unwrap().unwrap_err();
        let expected = format!("{} gave no answer in time", server.address);
        assert_eq!(error.to_string(), expected);
    }

    #[tokio::test]
    async fn an_error_names_its_cause_and_hides_the_query() {
        let (plain, garbage) = (Server::answering(OK).await, Server::answering("?").await);
        for (url, words) in [
            ("http://127.0.0.1:1/?key=secret", "1: Connection refused"),
            ("http://1.2.3.999/?key=secret", "999: invalid IPv4 address"),
            (&plain.url("https"), "no TLS on this port; use http://"),
            (&garbage.url("http"), "failed: invalid HTTP version"),
        ] {
            let error = get(url, PATIENCE).await.unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
