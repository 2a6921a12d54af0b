//! The HTTP part of a client connection: passes each request to its endpoint, until one becomes a WebSocket.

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
use ringpost_protocol::websocket::frame::Decoder;
use ringpost_protocol::websocket::handshake::{HandshakeError, set_headers};
use tokio::time::{Instant, sleep, timeout};

use super::admitted::Admitted;
use super::endpoint::{AfterUpgrade, Answer, Endpoint, Upgraded};
use super::http_stream::SessionEnd;
use super::response::{TEXT, rejected, response};
use super::socket::{self, Stream, WebSocket};
use super::unfinished::REJECTED_FRAMES;
use super::{driver, login, native};

/// The endpoints of all client protocols. A new protocol adds its own here.
const ENDPOINTS: &[&dyn Endpoint] = &[&native::Native, &super::centrifugo::Centrifugo];

/// Tells a client of any protocol which node to connect to.
const LOCATE: &str = "/locate";

/// A connection without a session ends after this many handshake timeouts. It limits clients that only send other
/// requests, or do not read the answers.
const HANDSHAKE_TIMEOUTS_MAX: u32 = 6;

/// Most header fields of a request; one with more gets 431. A browser's handshake has about 15, and each proxy adds a few.
const HEADERS_MAX: usize = 64;

/// Time for a client to read the last replies in a streaming response.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves one client connection. The head of its first request must arrive before `deadline`.
pub(super) async fn serve<S: Stream>(client: Box<Admitted>, stream: S, deadline: Instant) {
    let client = Arc::from(client);
    // Boxed because the HTTP future is large, and this task should not keep its memory.
    let http = Box::pin(serve_requests(&client, stream, deadline)).await;
    let Some((mut stream, already_read, Upgraded { next, deflate })) = http else {
        return;
    };
    match next {
        AfterUpgrade::Close(frames) => {
            let mut decoder = Decoder::of_client(deflate.is_some());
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

/// Answers HTTP requests until one becomes a WebSocket. Returns the socket, the bytes that arrived after the
/// handshake, and what to do with the WebSocket.
async fn serve_requests<S: Stream>(
    client: &Arc<Admitted>,
    stream: S,
    deadline: Instant,
) -> Option<(S, Bytes, Upgraded)> {
    let accepted = Mutex::new(None);
    let (is_answered, session_end) = (AtomicBool::new(false), Mutex::new(None));
    let limits = &client.server.config.limits;
    let start = Instant::now();
    let limit = limits.handshake_timeout * HANDSHAKE_TIMEOUTS_MAX;
    let service = service_fn(|request: Request<Incoming>| {
        is_answered.store(true, Ordering::Relaxed);
        let (accepted, session_end) = (&accepted, &session_end);
        async move {
            let (head, body) = request.into_parts();
            let Answer {
                mut response,
                upgraded,
            } = answer(client, &head, body).await;
            *locked(accepted) = upgraded;
            *locked(session_end) = response.extensions_mut().remove::<SessionEnd>();
            if start.elapsed() > limit / 2 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                // The time of this connection will soon be over, and that could cut off a later request. So the client is told
                // to send the next one on another connection.
                set_headers(&mut response, &[("connection", "close")]);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(deadline - Instant::now())
        .max_headers(HEADERS_MAX)
        .max_buf_size(limits.header_bytes_max)
        .serve_connection(TokioIo::new(stream), service)
        .without_shutdown();
    let mut connection = pin!(connection);
    let ended = if let Ok(ended) = timeout(limit, &mut connection).await {
        ended
    } else {
        // Only a streaming response may last longer, as long as its session does.
        let SessionEnd(session) = locked(&session_end).take()?;
        tokio::select! {
            ended = &mut connection => ended,
            // The client has some time to read the last replies.
            () = session.cancelled().then(|()| sleep(LAST_REPLIES_TIMEOUT)) => return None,
        }
    };
    let ended = ended.inspect_err(|error| {
        // A connection that stays idle after an answer times out, too, but that is no refused handshake.
        if error.is_parse() || error.is_timeout() && !is_answered.load(Ordering::Relaxed) {
            client.server.router.counters().handshakes_refused.inc();
        }
        tracing::debug!(%error, "a handshake failed");
    });
    let parts = ended.ok()?;
    let mut stream = parts.io.into_inner();
    let Some(accepted) = locked(&accepted).take() else {
        socket::end(&mut stream, b"").await;
        return None;
    };
    // Copied, because the buffer has 8 KiB and an idle session would keep them.
    Some((stream, Bytes::copy_from_slice(&parts.read_buf), accepted))
}

/// Answers one request.
async fn answer(client: &Arc<Admitted>, head: &Parts, body: Incoming) -> Answer {
    client.read_headers(&head.headers);
    let (server, path) = (&client.server, head.uri.path());
    // A proxy that selects nodes by path need not remove the path of the node's own URL.
    let own = server.config.advertise_url.as_deref();
    let below_own = path.strip_prefix(own.map_or("", address::path_of));
    let path = below_own
        .filter(|rest| rest.starts_with('/'))
        .unwrap_or(path);
    let mut offered = ENDPOINTS
        .iter()
        .filter(|endpoint| endpoint.serves_raw_handlers() || !server.is_raw());
    if let Some(endpoint) = offered.find(|endpoint| endpoint.paths().contains(&path)) {
        return endpoint.answer(client, path, head, body).await;
    }
    let answered = match path {
        LOCATE => {
            let located = async { native::locate(client, head).await.unwrap_or_else(rejected) };
            Ok(client.with_cors(head, located).await)
        }
        "/healthz" => match server.readiness.liveness().why_not_healthy() {
            None => Ok(response(200, &[TEXT], "ok\n")),
            Some(why) => Err(HandshakeError::new(503, why)),
        },
        "/readyz" => match server.readiness.why_not_ready() {
            None => Ok(response(200, &[TEXT], "ready\n")),
            Some(why) => Err(HandshakeError::new(503, why)),
        },
        _ => Err(no_such_path()),
    };
    answered.unwrap_or_else(rejected).into()
}

/// Returns the paths that clients use, of all protocols. A proxy has to pass them on.
pub fn client_paths() -> Vec<&'static str> {
    let of_endpoints = ENDPOINTS.iter().flat_map(|endpoint| endpoint.paths());
    of_endpoints.copied().chain([LOCATE]).collect()
}

fn no_such_path() -> HandshakeError {
    let message = format!(
        "this address is for clients: it has {}, /healthz and /readyz; the API, the metrics and the dashboard \
         are at the admin address (--admin-listen)",
        client_paths().join(", ")
    );
    HandshakeError::new(404, message)
}
