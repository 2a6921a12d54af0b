//! A minimal HTTP/1.1 client for the WebSocket handshake and the command-line tools.
//!
//! Each request uses its own connection. The client neither follows redirects nor retries.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, Parts};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Builder;
use hyper::http::response::Parts as Head;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use ringpost_base::tls::{self, Advice, RootCertificates, Socket};
use ringpost_base::util::json::parse_value;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::address::Target;
use super::error::Error;

/// The maximum size of a response body. For scale, the cluster view of 1,000 members is about 200
/// KiB.
pub(super) const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Sends a GET request with an optional `Authorization` header, and returns the response body.
///
/// # Errors
///
/// Returns [`Error::Connect`] if the connection fails, [`Error::Rejected`] if the status is not
/// 2xx, and [`Error::UnexpectedResponse`] if the response is not valid HTTP or its body exceeds 16
/// MiB.
pub async fn get(
    target: &Target,
    path: &str,
    authorization: Option<HeaderValue>,
) -> Result<Bytes, Error> {
    let request = Request::get(path);
    send(target, request, authorization, Bytes::new(), BODY_BYTES_MAX).await
}

/// Sends an arbitrary request, and returns a response body of at most `bytes_max` bytes.
///
/// # Errors
///
/// See [`get`].
pub async fn send(
    target: &Target,
    request: Builder,
    authorization: Option<HeaderValue>,
    body: Bytes,
    bytes_max: usize,
) -> Result<Bytes, Error> {
    let request = request.header(header::CONNECTION, "close");
    let (response, _connection) = exchange(target, request, authorization, body).await?;
    let (head, body) = response.into_parts();
    let body = read_body(target, body, bytes_max).await?;
    if !head.status.is_success() {
        return Err(rejected(target, &head, &body));
    }
    Ok(body)
}

/// A response body that is read one chunk at a time.
#[derive(Debug)]
pub struct StreamingBody {
    body: Incoming,
    _connection: Connection,
}

impl StreamingBody {
    /// Like [`get`], but returns as soon as the response headers arrive.
    ///
    /// # Errors
    ///
    /// See [`get`].
    pub async fn get(
        target: &Target,
        path: &str,
        authorization: Option<HeaderValue>,
    ) -> Result<Self, Error> {
        let (response, connection) =
            exchange(target, Request::get(path), authorization, Bytes::new()).await?;
        let (head, body) = response.into_parts();
        if !head.status.is_success() {
            let body = read_body(target, body, BODY_BYTES_MAX).await?;
            return Err(rejected(target, &head, &body));
        }
        Ok(Self {
            body,
            _connection: connection,
        })
    }

    /// Returns the next chunk, or `None` if the body is complete or the connection has closed.
    pub async fn chunk(&mut self) -> Option<Bytes> {
        self.body.frame().await?.ok()?.into_data().ok()
    }
}

/// Builds an [`Error::Rejected`] that summarizes the status and the error message in the body.
pub(super) fn rejected(target: &Target, head: &Head, body: &[u8]) -> Error {
    let status = head.status;
    let retry_after = head.headers.get(header::RETRY_AFTER);
    let seconds = retry_after.and_then(|value| value.to_str().ok()?.parse().ok());
    let text = String::from_utf8_lossy(body);
    let value = parse_value(body).unwrap_or_default();
    let message = value.pointer("/error/message");
    let message = message.or_else(|| value.get("message"));
    let detail = message.and_then(Value::as_str).unwrap_or(text.trim());
    let detail: String = detail.chars().take(200).collect();
    let summary = format!("{status}: {detail}");
    Error::Rejected {
        node: target.clone(),
        status: status.as_u16(),
        response: summary.trim_end_matches(": ").to_owned(),
        retry_after: seconds.map(Duration::from_secs),
    }
}

/// The task that drives an HTTP connection. Dropping the handle closes the connection.
type Connection = AbortOnDropHandle<hyper::Result<Parts<TokioIo<Socket>>>>;

/// Connects, sends one request and waits for the response headers. The body remains readable as
/// long as the returned `Connection` is alive.
pub(super) async fn exchange(
    target: &Target,
    request: Builder,
    authorization: Option<HeaderValue>,
    body: Bytes,
) -> Result<(Response<Incoming>, Connection), Error> {
    let agent = concat!("ringpost/", env!("CARGO_PKG_VERSION"));
    let mut request = request
        .header(header::HOST, target.authority.as_str())
        .header(header::USER_AGENT, agent)
        .body(Full::new(body))
        .map_err(|error| not_http(target, &error))?;
    let authorization = authorization.map(|value| (header::AUTHORIZATION, value));
    request.headers_mut().extend(authorization);
    let socket = TokioIo::new(connect(target).await?);
    let (mut sender, connection) = http1::handshake(socket)
        .await
        .map_err(|error| not_http(target, &error))?;
    let connection = AbortOnDropHandle::new(tokio::spawn(connection.without_shutdown()));
    let response = sender.send_request(request).await.map_err(|error| {
        // A TLS server or a node's peer port closes the connection without responding.
        let advice =
            "; if this port uses TLS, use wss:// or https://; --peer-listen is for nodes only";
        let advice = if target.tls { "" } else { advice };
        not_http(target, &format!("{error}{advice}"))
    })?;
    Ok((response, connection))
}

async fn connect(target: &Target) -> Result<Socket, Error> {
    const ADVICE: Advice = Advice {
        ca: "--ca",
        plain: "ws:// or http://",
    };
    let roots = target.tls.then_some(&target.roots);
    let connected = dial(target.host(), target.port(), roots, &ADVICE).await;
    connected.map_err(|error| {
        let advice = match error.kind() {
            io::ErrorKind::ConnectionRefused => "; nothing is listening on that port",
            _ => "",
        };
        Error::Connect {
            node: target.clone(),
            os_error: error.raw_os_error(),
            reason: format!("{error}{advice}"),
        }
    })
}

pub(super) async fn read_body(
    target: &Target,
    body: Incoming,
    bytes_max: usize,
) -> Result<Bytes, Error> {
    let body = Limited::new(body, bytes_max);
    let body = body.collect().await.map_err(|error| {
        let reason =
            format!("sent a response that is truncated or over {bytes_max} bytes: {error}");
        Error::unexpected_response(target, reason)
    })?;
    Ok(body.to_bytes())
}

pub(super) fn not_http(target: &Target, error: &dyn std::fmt::Display) -> Error {
    Error::unexpected_response(
        target,
        format!("did not send a valid HTTP response: {error}"),
    )
}

/// Connects to a server, using TLS if `roots` is provided. TLS errors include troubleshooting
/// advice.
async fn dial(
    host: &str,
    port: u16,
    roots: Option<&RootCertificates>,
    advice: &Advice,
) -> io::Result<Socket> {
    let stream = TcpStream::connect((host, port)).await?;
    // Disable Nagle's algorithm, which would delay small requests and frames.
    let _ = stream.set_nodelay(true);
    let Some(roots) = roots.cloned() else {
        return Ok(Socket::Left(stream));
    };
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| io::Error::other("the host is not a valid TLS server name"))?;
    // The first call does blocking I/O to load the system's certificates.
    let config = tokio::task::spawn_blocking(move || roots.config()).await?;
    let config = config.map_err(io::Error::other)?;
    let connected = TlsConnector::from(config).connect(name, stream).await;
    let stream = connected.map_err(|error| io::Error::other(tls::reason(&error, advice)))?;
    Ok(Socket::Right(Box::new(stream.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_retry_after_in_seconds() {
        let parse_retry_after = |value: &str| {
            let response = Response::builder().status(503).header("retry-after", value);
            let (head, ()) = response.body(()).unwrap().into_parts();
            match rejected(&"a:1".parse().unwrap(), &head, b"") {
                Error::Rejected { retry_after, .. } => retry_after,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(parse_retry_after("3"), Some(Duration::from_secs(3)));
        assert_eq!(parse_retry_after("Fri, 31 Dec 1999 23:59:59 GMT"), None);
    }
}
