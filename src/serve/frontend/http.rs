//! The HTTP phase of a client connection: routes requests to endpoints until one of them upgrades
//! the connection to a WebSocket.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use ringpost_base::config::address;
use ringpost_base::util::lock::locked;
use ringpost_net::listen::browsers::OPEN_PATHS;
use ringpost_protocol::websocket::frame::Decoder;
use ringpost_protocol::websocket::handshake::{HandshakeError, set_headers};
use tokio::time::{Instant, sleep, timeout};

use super::admitted::Admitted;
use super::endpoint::{AfterUpgrade, EndpointResponse, Endpoints, Upgraded};
use super::http_stream::SessionEnd;
use super::response::{TEXT, rejected, response};
use super::socket::{self, Stream, WebSocket};
use super::unfinished::REJECTED_FRAMES;
use super::{driver, login, native};

/// The path that clients of any protocol can query to find out which node to connect to.
const LOCATE: &str = "/locate";

/// Maximum lifetime of a connection without a session, as a multiple of the handshake timeout. This
/// bounds clients that only send other requests, or never read the responses. A trusted proxy's
/// connections are exempt.
const HANDSHAKE_TIMEOUTS_MAX: u32 = 6;

/// Maximum number of request headers, above which the response is 431. A browser's handshake has
/// about 15, and each proxy adds a few.
const HEADERS_MAX: usize = 64;

/// How long a client has to finish reading a streaming response after its session ends.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves one client connection. The first request's headers must arrive before `deadline`, unless
/// the connection [may idle](Admitted::may_idle).
pub async fn serve<S: Stream>(
    client: Box<Admitted>,
    stream: S,
    endpoints: Endpoints,
    deadline: Instant,
) {
    let client = Arc::from(client);
    // The HTTP future is large, so box it to free its memory as soon as it completes.
    let http = Box::pin(serve_requests(&client, stream, endpoints, deadline)).await;
    let Some((mut stream, already_read, Upgraded { next, deflate })) = http else {
        return;
    };
    match next {
        AfterUpgrade::Close(frames) => {
            let mut decoder = Decoder::new(deflate.is_some());
            drop(already_read);
            socket::close_websocket(&mut stream, &frames, &mut decoder, &REJECTED_FRAMES).await;
        }
        AfterUpgrade::Session(session) => {
            let socket = WebSocket::new(stream, already_read, deflate);
            driver::spawn(client, session, socket, deflate);
        }
        AfterUpgrade::Login(login) => {
            let serving = Box::pin(login::serve(client, login, stream, already_read, deflate));
            serving.await;
        }
    }
}

/// Serves HTTP requests until one upgrades the connection. Returns the socket, any bytes received
/// after the handshake, and the next step.
async fn serve_requests<S: Stream>(
    client: &Arc<Admitted>,
    stream: S,
    endpoints: Endpoints,
    deadline: Instant,
) -> Option<(S, Bytes, Upgraded)> {
    let accepted = Mutex::new(None);
    let has_request = AtomicBool::new(false);
    let session_end = Mutex::new(None);
    let limits = &client.server.config.connections;
    let may_idle = client.may_idle();
    let start = Instant::now();
    let limit = limits.handshake_timeout * HANDSHAKE_TIMEOUTS_MAX;
    let service = service_fn(|request: Request<Incoming>| {
        has_request.store(true, Ordering::Relaxed);
        let accepted = &accepted;
        let session_end = &session_end;
        async move {
            let (head, body) = request.into_parts();
            let EndpointResponse {
                mut response,
                upgraded,
            } = route(client, endpoints, &head, body).await;
            let stream_end = response.extensions_mut().remove::<SessionEnd>();
            if upgraded.is_none() && stream_end.is_none() {
                client.end_request();
            }
            *locked(accepted) = upgraded;
            *locked(session_end) = stream_end;
            let is_old = !may_idle && start.elapsed() > limit / 2;
            if is_old && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                // The connection is nearing its lifetime limit, which could cut off a later
                // request. Ask the client to use a new connection instead.
                set_headers(&mut response, &[("connection", "close")]);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout((!may_idle).then(|| deadline - Instant::now()))
        .max_headers(HEADERS_MAX)
        .max_buf_size(limits.header_bytes_max)
        .serve_connection(TokioIo::new(stream), service)
        .without_shutdown();
    let mut connection = pin!(connection);
    let ended = loop {
        if let Ok(ended) = timeout(limit, &mut connection).await {
            break ended;
        }
        // A streaming response outlives the limit for as long as its session lasts.
        let stream_end = locked(&session_end).take();
        match stream_end {
            Some(SessionEnd(session)) => tokio::select! {
                ended = &mut connection => break ended,
                // Give the client time to read the final replies.
                () = session.cancelled().then(|()| sleep(LAST_REPLIES_TIMEOUT)) => return None,
            },
            None if may_idle => {}
            None => return None,
        }
    };
    let ended = ended.inspect_err(|error| {
        // An idle keep-alive connection also times out, but that is not a rejected handshake.
        if error.is_parse() || error.is_timeout() && !has_request.load(Ordering::Relaxed) {
            client.server.router.counters().handshakes_rejected.inc();
        }
        tracing::debug!(%error, "a handshake failed");
    });
    let parts = ended.ok()?;
    let mut stream = parts.io.into_inner();
    let Some(accepted) = locked(&accepted).take() else {
        socket::end(&mut stream, b"").await;
        return None;
    };
    // Copy the bytes, or an idle session would keep hyper's 8 KiB buffer alive.
    Some((stream, Bytes::copy_from_slice(&parts.read_buf), accepted))
}

/// Routes one request.
async fn route(
    client: &Arc<Admitted>,
    endpoints: Endpoints,
    head: &Parts,
    body: Incoming,
) -> EndpointResponse {
    client.read_headers(&head.headers);
    let server = &client.server;
    let path = head.uri.path();
    // Accept the path prefix of the node's advertised URL, so that a proxy that routes to nodes by
    // path does not have to strip it.
    let advertised = server.config.advertise_url.as_deref();
    let relative = path.strip_prefix(advertised.map_or("", address::path_of));
    let path = relative
        .filter(|rest| rest.starts_with('/'))
        .unwrap_or(path);
    if !OPEN_PATHS.contains(&path)
        && let Err(rejection) = client.check_host(&head.headers)
    {
        return client.reject_handshake(rejection).into();
    }
    let mut candidates = endpoints.iter();
    if let Some(endpoint) = candidates.find(|endpoint| endpoint.paths().contains(&path)) {
        return endpoint.handle(client, path, head, body).await;
    }
    let result = match path {
        LOCATE => {
            let located = async { native::locate(client, head).await.unwrap_or_else(rejected) };
            Ok(client.with_cors(head, located).await)
        }
        "/healthz" => match server.readiness.liveness().why_not_healthy() {
            None => Ok(response(200, &[TEXT], "ok\n")),
            Some(reason) => Err(HandshakeError::new(503, reason)),
        },
        "/readyz" => match server.readiness.why_not_ready() {
            None => Ok(response(200, &[TEXT], "ready\n")),
            Some(reason) => Err(HandshakeError::new(503, reason)),
        },
        _ => Err(not_found(endpoints)),
    };
    result.unwrap_or_else(rejected).into()
}

/// Returns the paths that clients of `endpoints` use, which a proxy must forward to the nodes.
pub fn client_paths(endpoints: Endpoints) -> Vec<&'static str> {
    let endpoint_paths = endpoints.iter().flat_map(|endpoint| endpoint.paths());
    endpoint_paths.copied().chain([LOCATE]).collect()
}

fn not_found(endpoints: Endpoints) -> HandshakeError {
    let message = format!(
        "this port is for clients: it serves {}, /healthz and /readyz; the API, metrics and \
         dashboard are on the admin port (--admin-listen)",
        client_paths(endpoints).join(", ")
    );
    HandshakeError::new(404, message)
}
