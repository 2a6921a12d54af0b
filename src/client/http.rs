//! A small HTTP/1.1 client: one request per connection, optionally with an upgrade to WebSocket.
//!
//! Redirects are not followed, and failures are not retried.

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

/// Maximum size of an answer's body, in bytes. The cluster view of 1,000 members has about 200 KiB.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Sends a GET request, with an `Authorization` header if one is given. Returns the body of the answer, at most 16 MiB.
///
/// # Errors
/// [`Error::Connect`], [`Error::Rejected`] for a status of failure, [`Error::Strange`] if it is too large or no HTTP.
pub async fn get(
    target: &Target,
    path: &str,
    authorization: Option<HeaderValue>,
) -> Result<Bytes, Error> {
    let request = Request::get(path);
    send(target, request, authorization, Bytes::new(), BODY_BYTES_MAX).await
}

/// Like [`get`], for any request with a body, and for an answer of at most `bytes_max` bytes.
///
/// # Errors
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
    let body = read(target, body, bytes_max).await?;
    if !head.status.is_success() {
        return Err(rejected(target, &head, &body));
    }
    Ok(body)
}

/// The body of a streaming answer, which the caller reads chunk by chunk.
#[derive(Debug)]
pub struct Streamed {
    body: Incoming,
    _connection: Connection,
}

impl Streamed {
    /// Like [`get`], but returns after the head of the answer.
    ///
    /// # Errors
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
            let body = read(target, body, BODY_BYTES_MAX).await?;
            return Err(rejected(target, &head, &body));
        }
        Ok(Self {
            body,
            _connection: connection,
        })
    }

    /// Returns the next bytes, or `None` when the answer or its connection has ended.
    pub async fn chunk(&mut self) -> Option<Bytes> {
        self.body.frame().await?.ok()?.into_data().ok()
    }
}

/// Requests an upgrade to WebSocket. Returns the socket and the bytes that followed the server's 101, or the URL of a redirect.
///
/// fastwebsockets generates the key and the expected `Sec-WebSocket-Accept`. We do not use its `handshake::client`: for
/// any answer other than 101 it returns only the status, and we need the headers and the body of a redirect or a refusal.
pub(super) async fn upgrade(
    target: &Target,
    path: &str,
    credentials: Option<&HeaderMap>,
) -> Result<Result<(Socket, Bytes), String>, Error> {
    let key = generate_key();
    let request = Request::get(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL_JSON)
        .header(header::SEC_WEBSOCKET_KEY, &key);
    let credentials = credentials.into_iter().flatten();
    let request = credentials.fold(request, |request, (name, value)| {
        request.header(name, value)
    });
    let (response, connection) = exchange(target, request, None, Bytes::new()).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return redirect(target, response).await.map(Err);
    }
    if response.headers().get(header::SEC_WEBSOCKET_ACCEPT) != Some(&accept(&key)) {
        let reason = "is not a WebSocket server: Sec-WebSocket-Accept is wrong";
        return Err(Error::strange(target, reason));
    }
    let parts = connection.await.map_err(|error| not_http(target, &error))?;
    let parts = parts.map_err(|error| not_http(target, &error))?;
    Ok(Ok((parts.io.into_inner(), parts.read_buf)))
}

/// Returns the URL of a redirect. Any other answer is an error.
async fn redirect(target: &Target, response: Response<Incoming>) -> Result<String, Error> {
    let (head, body) = response.into_parts();
    let location = head.headers.get(header::LOCATION);
    let body = read(target, body, BODY_BYTES_MAX).await?;
    let value = parse_value(&body).unwrap_or_default();
    let location = location.and_then(|url| url.to_str().ok());
    let url = value["url"].as_str().or(location);
    let url = url.filter(|_| head.status.is_redirection());
    let url = url.ok_or_else(|| handshake_error(target, &head, &body))?;
    Ok(url.to_owned())
}

/// Describes a failed handshake. A status that would end the client counts as a rejection only if
/// a node has marked it as its own.
fn handshake_error(target: &Target, head: &Head, body: &[u8]) -> Error {
    let error = rejected(target, head, body);
    match &error {
        Error::Rejected { answer, .. }
            if error.is_final() && !head.headers.contains_key(CLOSE_CODE_HEADER) =>
        {
            Error::strange(target, format!("answered {answer} (not from a node)"))
        }
        _ => error,
    }
}

/// Describes an unexpected answer in one line: its status and the message in its body.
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
    let answer = format!("{status}: {detail}");
    Error::Rejected {
        node: target.clone(),
        status: status.as_u16(),
        answer: answer.trim_end_matches(": ").to_owned(),
        retry_after: seconds.map(Duration::from_secs),
    }
}

/// The task that drives an HTTP connection. Dropping the handle closes the connection.
type Connection = AbortOnDropHandle<hyper::Result<Parts<TokioIo<Socket>>>>;

/// Connects, sends one request and returns the head of the answer. The body can be read as long as the `Connection` is kept.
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
    let shaken = http1::handshake(socket).await;
    let (mut sender, driven) = shaken.map_err(|error| not_http(target, &error))?;
    let connection = AbortOnDropHandle::new(tokio::spawn(driven.without_shutdown()));
    let response = sender.send_request(request).await.map_err(|error| {
        // TLS servers and the peer addresses of nodes close the connection without an answer.
        let advice = "; if there is TLS on this port, use wss:// or https://; --peer-listen is for nodes only";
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
            io::ErrorKind::ConnectionRefused => "; no program listens there",
            _ => "",
        };
        Error::Connect {
            node: target.clone(),
            os_error: error.raw_os_error(),
            reason: format!("{error}{advice}"),
        }
    })
}

async fn read(target: &Target, body: Incoming, bytes_max: usize) -> Result<Bytes, Error> {
    let body = Limited::new(body, bytes_max);
    let body = body.collect().await.map_err(|error| {
        let reason = "sent an answer that is incomplete or over";
        Error::strange(target, format!("{reason} {bytes_max} bytes: {error}"))
    })?;
    Ok(body.to_bytes())
}

fn not_http(target: &Target, error: &dyn std::fmt::Display) -> Error {
    Error::strange(target, format!("did not answer as an HTTP server: {error}"))
}

/// Connects to a server, with TLS if there are `roots` to verify its certificate. The text of a TLS error includes advice.
async fn dial(
    host: &str,
    port: u16,
    roots: Option<&RootCertificates>,
    advice: &Advice,
) -> io::Result<Socket> {
    let stream = TcpStream::connect((host, port)).await?;
    // Small requests and frames must not wait for an acknowledgement.
    let _ = stream.set_nodelay(true);
    let Some(roots) = roots.cloned() else {
        return Ok(Socket::Left(stream));
    };
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| io::Error::other("its name cannot be that of a certificate"))?;
    // The first call reads the system's certificates from the disk, which blocks.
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
    fn a_rejection_has_the_seconds_of_its_retry_after() {
        let wait_of = |value: &str| {
            let response = Response::builder().status(503).header("retry-after", value);
            let (head, ()) = response.body(()).unwrap().into_parts();
            match rejected(&"a:1".parse().unwrap(), &head, b"") {
                Error::Rejected { retry_after, .. } => retry_after,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(wait_of("3"), Some(Duration::from_secs(3)));
        assert_eq!(wait_of("Fri, 31 Dec 1999 23:59:59 GMT"), None);
    }

    #[test]
    fn only_a_status_that_a_node_has_marked_is_final() {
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
