//! A minimal HTTP/1.1 client for the WebSocket handshake and the command-line tools.
//!
//! Each request uses its own connection. The client neither follows redirects nor retries.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use fastwebsockets::handshake::generate_key;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, Parts};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Builder;
use hyper::http::response::Parts as Head;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use ringpost_base::tls::{self, Advice, RootCertificates, Socket};
use ringpost_base::upgrade::{CLOSE_CODE_HEADER, SUBPROTOCOL_JSON, accept};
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
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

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

/// The outcome of a WebSocket handshake that was not rejected.
pub(super) enum Handshake {
    /// The server switched protocols. `buffered` contains any bytes read after its response.
    Upgraded { socket: Socket, buffered: Bytes },
    /// The server redirected the client.
    Redirected { url: String },
}

/// Performs the WebSocket handshake.
///
/// We use fastwebsockets to compute the key and the expected `Sec-WebSocket-Accept`, but not its
/// `handshake::client`. For any status other than 101, that function returns only the status code,
/// and we need the headers and body of redirects and rejections.
pub(super) async fn upgrade(
    target: &Target,
    path: &str,
    credentials: Option<&HeaderMap>,
) -> Result<Handshake, Error> {
    let key = generate_key();
    let mut request = Request::get(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL_JSON)
        .header(header::SEC_WEBSOCKET_KEY, &key);
    for (name, value) in credentials.into_iter().flatten() {
        request = request.header(name, value);
    }
    let (response, connection) = exchange(target, request, None, Bytes::new()).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let url = redirect_url(target, response).await?;
        return Ok(Handshake::Redirected { url });
    }
    if response.headers().get(header::SEC_WEBSOCKET_ACCEPT) != Some(&accept(&key)) {
        let reason = "is not a WebSocket server: Sec-WebSocket-Accept is wrong";
        return Err(Error::unexpected_response(target, reason));
    }
    let parts = connection.await.map_err(|error| not_http(target, &error))?;
    let parts = parts.map_err(|error| not_http(target, &error))?;
    Ok(Handshake::Upgraded {
        socket: parts.io.into_inner(),
        buffered: parts.read_buf,
    })
}

/// Extracts the URL from a redirect response. Any other response is an error.
async fn redirect_url(target: &Target, response: Response<Incoming>) -> Result<String, Error> {
    let (head, body) = response.into_parts();
    let body = read_body(target, body, BODY_BYTES_MAX).await?;
    let value = parse_value(&body).unwrap_or_default();
    let location = head
        .headers
        .get(header::LOCATION)
        .and_then(|url| url.to_str().ok());
    match value["url"].as_str().or(location) {
        Some(url) if head.status.is_redirection() => Ok(url.to_owned()),
        _ => Err(handshake_error(target, &head, &body)),
    }
}

/// Converts a failed handshake into an error.
///
/// A status that would stop the client counts as a rejection only if it has the close code header,
/// which shows that it came from a node rather than a gateway.
fn handshake_error(target: &Target, head: &Head, body: &[u8]) -> Error {
    let error = rejected(target, head, body);
    match &error {
        Error::Rejected { response, .. }
            if error.is_final() && !head.headers.contains_key(CLOSE_CODE_HEADER) =>
        {
            Error::unexpected_response(
                target,
                format!("responded with {response} (not from a Ringpost node)"),
            )
        }
        _ => error,
    }
}

/// Builds an [`Error::Rejected`] that summarizes the status and the error message in the body.
fn rejected(target: &Target, head: &Head, body: &[u8]) -> Error {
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
async fn exchange(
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

async fn read_body(target: &Target, body: Incoming, bytes_max: usize) -> Result<Bytes, Error> {
    let body = Limited::new(body, bytes_max);
    let body = body.collect().await.map_err(|error| {
        let reason =
            format!("sent a response that is truncated or over {bytes_max} bytes: {error}");
        Error::unexpected_response(target, reason)
    })?;
    Ok(body.to_bytes())
}

fn not_http(target: &Target, error: &dyn std::fmt::Display) -> Error {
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

    #[test]
    fn status_is_final_only_with_the_close_code_header() {
        let is_final = |response: hyper::http::response::Builder| {
            let (head, ()) = response.body(()).unwrap().into_parts();
            let body = br#"{"error":{"code":"not_allowed","message":"no"}}"#;
            handshake_error(&"a:1".parse().unwrap(), &head, body).is_final()
        };
        for status in [200, 302, 400, 401, 403, 404, 407, 426, 451, 500, 511] {
            assert!(!is_final(Response::builder().status(status)), "{status}");
        }
        for (status, code) in [(400, 4500), (401, 4501), (403, 4503)] {
            let response = Response::builder().status(status);
            assert!(is_final(response.header(CLOSE_CODE_HEADER, code)));
        }
    }
}
