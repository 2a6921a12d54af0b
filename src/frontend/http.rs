//! The HTTP part of a client connection: authenticates the client, then opens a session or redirects to the user's owner.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::ORIGIN;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::admitted::Admitted;
use super::centrifuge::streams::{self, Answered, Body};
use super::centrifuge::{self, Encoding, Opening};
use super::pump::{self, Stream};
use super::unfinished::REFUSED_FRAMES;
use crate::auth::login::Principal;
use crate::config::{Compression, Redirect, address};
use crate::error::{CloseCode, ErrorCode};
use crate::handler::Program;
use crate::id::{NodeId, Shown};
use crate::limits::rate::Rate;
use crate::protocol::query::Query;
use crate::protocol::redirect::RedirectMode;
use crate::protocol::{Reason, Reply, redirect};
use crate::router::SessionConfig;
use crate::util::lock::locked;
use crate::websocket::frame::{self, Decoder, Deflate};
use crate::websocket::handshake::{
    self, Rejection, SUBPROTOCOL_JSON, Upgrade, origin, set_headers,
};

const NO_SUCH_PATH: &str = "this address is for clients: it has /ws, /connection/websocket, /connection/sse, \
                            /connection/http_stream, /emulation, /locate, /healthz and /readyz; the API, the \
                            metrics and the dashboard are at the admin address (--admin-listen)";
const NO_USER: &str = "no user: add ?user=NAME to the URL";
const NO_TOKEN: &str = "no token: send it as Authorization: Bearer, as a subprotocol ringpost.bearer.TOKEN or in ?token=";
const NO_TICKET: &str = "the user's node has not been reached yet: connect to any node";
const STOPPING: &str = "this node is about to stop: try another";
const STARTING: &str = "this node has not found its cluster yet: try another, or again in a second";

const TEXT: (&str, &str) = ("content-type", "text/plain; charset=utf-8");
const JSON: (&str, &str) = ("content-type", "application/json");

/// Longest `Origin` in the log, in characters.
const ORIGIN_CHARS_MAX: usize = 128;

/// A connection without a session ends after this many handshake timeouts. It limits clients that only send other
/// requests, or do not read the answers.
const HANDSHAKES: u32 = 6;

/// Time for a client to read the last replies in a response without an end.
const LAST_REPLIES: Duration = Duration::from_secs(5);

/// A response, and what follows it if the connection becomes a WebSocket.
type Answer = (Response<Body>, Option<Accepted>);

/// A handshake that was answered with status 101.
struct Accepted {
    next: Next,
    deflate: Option<Deflate>,
}

enum Next {
    Session(SessionConfig),
    /// The client speaks Centrifugo's protocol, and its first command opens the session.
    Centrifuge(Opening),
    /// The client gets these frames and no session. The last one is a Close.
    Goodbye(Vec<u8>),
}

/// The node that should serve a client.
enum Place {
    Here(SessionConfig),
    /// The user's owner, with the URL for the client.
    Elsewhere {
        node: NodeId,
        url: String,
    },
}

/// Serves one client connection. The head of its first request must arrive before `deadline`.
pub(super) async fn serve<S: Stream>(client: Box<Admitted>, stream: S, deadline: Instant) {
    let client = Arc::from(client);
    // Boxed because the HTTP future is large, and this task should not keep its memory.
    let http = Box::pin(shake_hands(&client, stream, deadline)).await;
    let Some((mut stream, already_read, Accepted { next, deflate })) = http else {
        return;
    };
    match next {
        Next::Goodbye(frames) => {
            let mut decoder = Decoder::of_client(deflate.is_some());
            drop(already_read);
            pump::say_goodbye(&mut stream, &frames, &mut decoder, &REFUSED_FRAMES).await;
        }
        Next::Session(config) => pump::spawn(client, config, stream, already_read, None, deflate),
        Next::Centrifuge(opening) => {
            let session = centrifuge::connect(client, opening, stream, already_read, deflate);
            Box::pin(session).await;
        }
    }
}

/// Answers HTTP requests until one becomes a WebSocket. Returns the socket, the bytes that arrived after the
/// handshake, and its outcome.
async fn shake_hands<S: Stream>(
    client: &Arc<Admitted>,
    stream: S,
    deadline: Instant,
) -> Option<(S, Bytes, Accepted)> {
    let accepted = Mutex::new(None);
    let (is_answered, replies) = (AtomicBool::new(false), Mutex::new(None));
    let limits = &client.server.config.limits;
    let (start, limit) = (Instant::now(), limits.handshake_timeout * HANDSHAKES);
    let service = service_fn(|request: Request<Incoming>| {
        is_answered.store(true, Ordering::Relaxed);
        let (accepted, replies) = (&accepted, &replies);
        async move {
            let (head, body) = request.into_parts();
            let (mut response, outcome) = client.answer(&head, body).await;
            *locked(accepted) = outcome;
            // Cancelled when the session behind the response has ended.
            *locked(replies) = response.extensions_mut().remove::<CancellationToken>();
            if start.elapsed() > limit / 2 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                // The client sends its next request on another connection.
                set_headers(&mut response, &[("connection", "close")]);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(deadline - Instant::now())
        .max_headers(limits.headers_max)
        .max_buf_size(limits.header_bytes_max)
        .serve_connection(TokioIo::new(stream), service)
        .without_shutdown();
    let mut connection = pin!(connection);
    let ended = if let Ok(ended) = timeout(limit, &mut connection).await {
        ended
    } else {
        let session = locked(&replies).take()?;
        tokio::select! {
            ended = &mut connection => ended,
            // The client has some time to read the last replies.
            () = session.cancelled().then(|()| sleep(LAST_REPLIES)) => return None,
        }
    };
    let ended = ended.inspect_err(|error| {
        // An idle connection may time out after an answer.
        if error.is_parse() || error.is_timeout() && !is_answered.load(Ordering::Relaxed) {
            client.server.router.counters().handshakes_refused.add();
        }
        tracing::debug!(%error, "a handshake failed");
    });
    let parts = ended.ok()?;
    let mut stream = parts.io.into_inner();
    let Some(accepted) = locked(&accepted).take() else {
        pump::end(&mut stream, b"").await;
        return None;
    };
    // Copied, because the buffer has 8 KiB and an idle session would keep them.
    Some((stream, Bytes::copy_from_slice(&parts.read_buf), accepted))
}

impl Admitted {
    /// Answers a request, and returns what follows if the connection becomes a WebSocket.
    async fn answer(self: &Arc<Self>, head: &Parts, body: Incoming) -> Answer {
        self.read_forwarded(&head.headers);
        let path = head.uri.path();
        // A proxy that selects nodes by path need not remove the path of the node's own URL.
        let own = self.server.config.advertise_url.as_deref();
        let below_own = path.strip_prefix(own.map_or("", address::path_of));
        let below_own = below_own.filter(|rest| rest.starts_with('/'));
        let path = below_own.unwrap_or(path);
        let refuse = |refused| (rejected(self.counted(refused)), None);
        let answered = match path {
            "/ws" => return self.websocket(head).unwrap_or_else(refuse),
            "/connection/websocket" => return self.centrifuge(head).unwrap_or_else(refuse),
            "/locate" | "/connection/sse" | "/connection/http_stream" | "/emulation" => {
                self.cors(path, head, body).await
            }
            "/healthz" => match self.server.readiness.liveness().why_not_healthy() {
                None => Ok(response(200, &[TEXT], "ok\n")),
                Some(why) => Err(Rejection::new(503, why)),
            },
            "/readyz" => match self.server.readiness.why_not_ready() {
                None => Ok(response(200, &[TEXT], "ready\n")),
                Some(why) => Err(Rejection::new(503, why)),
            },
            _ => Err(Rejection::new(404, NO_SUCH_PATH)),
        };
        (answered.unwrap_or_else(rejected), None)
    }

    /// Answers a request that a page of another origin may send, too.
    async fn cors(self: &Arc<Self>, path: &str, head: &Parts, body: Incoming) -> Answered {
        let origin = self.check_origin(&head.headers)?;
        let mut response = if path == "/locate" {
            self.locate(head).unwrap_or_else(rejected)
        } else {
            let answered = self.stream(path, head, body).await;
            answered.unwrap_or_else(|refused| rejected(self.counted(refused)))
        };
        if let Some(origin) = origin {
            set_headers(&mut response, &[("access-control-allow-origin", &origin)]);
            set_headers(&mut response, &[("vary", "Origin")]);
        }
        Ok(response)
    }

    /// Counts a refused handshake, and logs it.
    fn counted(&self, rejection: Rejection) -> Rejection {
        self.server.router.counters().handshakes_refused.add();
        tracing::debug!(status = rejection.status, reason = %rejection.message, "refused");
        rejection
    }

    fn websocket(&self, head: &Parts) -> Result<Answer, Rejection> {
        let upgrade = handshake::check_upgrade(head, &[SUBPROTOCOL_JSON])?;
        let query = Query::parse(head.uri.query().unwrap_or_default())?;
        let mode = redirect::mode(query.redirect, &head.headers);
        let place = match self.check_origin(&head.headers) {
            // A foreign page gets a message only if it asks for it.
            Err(foreign) if query.redirect.is_none() => return Err(foreign),
            origin => origin.and_then(|_| self.place(head, &query, mode)),
        };
        // Browsers hide statuses from pages.
        let refuses_in_frames = mode == RedirectMode::Frame
            || mode == RedirectMode::Never && redirect::is_browser(&head.headers);
        let next = match place {
            Ok(Place::Here(session)) => Next::Session(session),
            Ok(Place::Elsewhere { url, .. }) if mode == RedirectMode::Frame => {
                let redirect = Reply::Redirect {
                    url: &url,
                    reason: Reason::NotOwner,
                    after_ms: None,
                };
                goodbye(&redirect, CloseCode::Redirect, "not the owner")
            }
            Ok(Place::Elsewhere { node, url }) => {
                let location = redirect::location(&url, self.server.config.redirect_location);
                // The client continues at another node and does not need this connection.
                let headers = [JSON, ("location", &*location), ("connection", "close")];
                let body = redirect::redirect_body(&node, &url);
                return Ok((response(307, &headers, body), None));
            }
            // Another node may serve the client. A proxy tries the next one by itself if it sees the status.
            Err(refused) if refused.status == 503 || !refuses_in_frames => return Err(refused),
            Err(refused) => {
                let refused = self.counted(refused);
                let (code, close) = match refused.status {
                    401 => (ErrorCode::NotAllowed, CloseCode::Unauthorized),
                    403 => (ErrorCode::NotAllowed, CloseCode::NotAllowed),
                    _ => (ErrorCode::RateLimited, CloseCode::TryLater),
                };
                let message = &refused.message;
                goodbye(&Reply::Error { code, message }, close, message)
            }
        };
        Ok(self.accept(head, &upgrade, next))
    }

    /// Answers the handshake of a client that speaks Centrifugo's protocol. It is authenticated afterwards.
    fn centrifuge(&self, head: &Parts) -> Result<Answer, Rejection> {
        if self.is_raw() {
            return Err(Rejection::new(404, NO_SUCH_PATH));
        }
        let upgrade = handshake::check_upgrade(head, &centrifuge::SUBPROTOCOLS)?;
        let raw_query = head.uri.query().unwrap_or_default();
        let query = Query::parse(raw_query)?;
        self.check_origin(&head.headers)?;
        self.count_handshake()?;
        self.check_serving()?;
        let opening = Opening {
            encoding: Encoding::asked_for(upgrade.subprotocol, raw_query),
            user: query.user,
            session: String::new(),
        };
        Ok(self.accept(head, &upgrade, Next::Centrifuge(opening)))
    }

    fn accept(&self, head: &Parts, upgrade: &Upgrade, next: Next) -> Answer {
        let may_compress = self.server.config.compression == Compression::Auto;
        let agreed = may_compress.then(|| handshake::agree_compression(&head.headers));
        let (deflate, extensions) = agreed.flatten().unzip();
        let mut headers = Vec::new();
        headers.extend((upgrade.subprotocol).map(|name| ("sec-websocket-protocol", name)));
        headers.extend((extensions.as_deref()).map(|names| ("sec-websocket-extensions", names)));
        let mut response = response(101, &headers, Bytes::new());
        response.headers_mut().extend(upgrade.headers.clone());
        (response, Some(Accepted { next, deflate }))
    }

    /// Answers a client whose network breaks WebSockets.
    async fn stream(self: &Arc<Self>, path: &str, head: &Parts, body: Incoming) -> Answered {
        match head.method.as_str() {
            _ if self.is_raw() => Err(Rejection::new(404, NO_SUCH_PATH)),
            "OPTIONS" => Ok(preflight("GET, POST", "Content-Type")),
            "GET" if path != "/connection/sse" => {
                Err(Rejection::new(405, "only POST is allowed here"))
            }
            "POST" if path == "/emulation" => {
                let posted = streams::post(self, head, body).await;
                posted.map(|()| response(204, &[], ""))
            }
            "GET" | "POST" => {
                self.count_handshake()?;
                self.check_serving()?;
                streams::open(self, path, head, body).await
            }
            _ => Err(Rejection::new(405, "only GET and POST are allowed here")),
        }
    }

    /// Checks the limits and the user, and returns the node that should serve the client.
    fn place(&self, head: &Parts, query: &Query, mode: RedirectMode) -> Result<Place, Rejection> {
        self.count_handshake()?;
        let may_redirect = !query.hop && mode != RedirectMode::Never;
        if !may_redirect {
            // Checked before the ticket is redeemed, so that the client can use the ticket for another attempt.
            self.check_serving()?;
        }
        let principal = self.principal(&head.headers, query)?;
        let router = &self.server.router;
        let (topology, redirects) = (router.topology(), router.redirects());
        let owner = topology.destination(principal.user.as_str());
        // If the client has used the owner's URL, a load balancer has sent it here. A redirect to the same URL could
        // reach any node. `may_lead_to` covers this when all members share a URL, but not while the URL changes.
        let urls = owner.zip(handshake::host(&head.headers));
        let may_move = mode != RedirectMode::Never
            && !urls.is_some_and(|(owner, host)| address::is_reached_by(&owner.url, host));
        let raw_query = head.uri.query().unwrap_or_default();
        if may_redirect
            && may_move
            && let Some(owner) = owner
            && redirects.may_lead_to(&topology.view, &owner.id)
            && topology.is_reachable(&owner.id)
            && let Some(url) =
                redirects.onward_url(&topology, &principal, owner, &Query::onward(raw_query), 0)
        {
            router.counters().redirects.add();
            let node = owner.id.clone();
            return Ok(Place::Elsewhere { node, url });
        }
        self.check_serving()?;
        Ok(Place::Here(SessionConfig {
            principal,
            onward: Query::onward_later(raw_query).into_boxed_str(),
            resume: query.resume,
            is_raw: self.is_raw(),
            may_move,
        }))
    }

    /// Returns whether the program's handler defines the frames of sessions.
    fn is_raw(&self) -> bool {
        matches!(self.server.program, Some(Program::Frames(_)))
    }

    fn check_serving(&self) -> Result<(), Rejection> {
        let router = &self.server.router;
        let why_not = match (router.is_draining(), router.has_joined()) {
            (true, _) => STOPPING,
            (_, false) => STARTING,
            _ => return Ok(()),
        };
        Err(Rejection::new(503, why_not))
    }

    /// Authenticates the client. A ticket can be redeemed only once.
    fn principal(&self, headers: &HeaderMap, query: &Query) -> Result<Principal, Rejection> {
        let router = &self.server.router;
        let prove = || -> Result<Principal, String> {
            let Some(tokens) = &self.server.tokens else {
                return Ok(Principal::believed(query.user.clone().ok_or(NO_USER)?));
            };
            if let Some(ticket) = &query.ticket {
                let redeemed = router
                    .redirects()
                    .redeem_ticket(&router.topology(), ticket.reveal());
                return redeemed.map_err(|error| error.to_string());
            }
            let token = handshake::token(headers, query.token.as_ref())?.ok_or(NO_TOKEN)?;
            let (wanted, now) = (&self.server.config.users, router.unix_ms());
            let verified = tokens.load().verify(token, wanted, now);
            verified.map_err(|error| error.to_string())
        };
        let proved = match prove() {
            Err(reason) => Err(Rejection::new(401, reason)),
            Ok(it) if query.user.as_ref().is_some_and(|user| *user != it.user) => {
                Err(Rejection::new(403, "`user` is not the user of the token"))
            }
            Ok(principal) => Ok(principal),
        };
        proved.inspect_err(|_| router.counters().unauthorized.add())
    }

    fn check_origin(&self, headers: &HeaderMap) -> Result<Option<String>, Rejection> {
        let topology = self.server.router.topology();
        let urls = topology.view.members.iter().map(|member| &*member.url);
        let allowed = &self.server.allowed_origins;
        let checked = origin::allowed(allowed, handshake::host(headers), urls, headers);
        checked.inspect_err(|reason| {
            // Browsers do not tell the page's developer why the connection failed, so the log does.
            if let Some(pages) = locked(&self.server.foreign_pages).allow() {
                let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
                let origin = Shown::up_to(ORIGIN_CHARS_MAX, origin.unwrap_or_default());
                tracing::warn!(%origin, %reason, pages, "a page is refused");
            }
        })
    }

    fn locate(&self, head: &Parts) -> Answered {
        self.count_handshake()?;
        match head.method.as_str() {
            "OPTIONS" => return Ok(preflight("GET", "Authorization")),
            "GET" | "HEAD" => {}
            _ => return Err(Rejection::new(405, "only GET is allowed here")),
        }
        let (router, config) = (&self.server.router, &self.server.config);
        let rate = Rate::new(config.limits.locate_rate, config.limits.locate_rate);
        let now = self.server.started.elapsed();
        if !rate.take(&mut locked(&self.server.locates), now) {
            router.counters().locates_over_rate.add();
            return Err(Rejection::new(429, "too many lookups"));
        }
        let raw_query = head.uri.query().unwrap_or_default();
        let mut query = Query::parse(raw_query)?;
        // Only a session may redeem it.
        query.ticket = None;
        let principal = self.principal(&head.headers, &query)?;
        let user = &principal.user;
        let (topology, redirects) = (router.topology(), router.redirects());
        let view = &topology.view;
        let owner = topology.destination(user.as_str()).or_else(|| view.me());
        let Some(owner) = owner.filter(|_| router.has_joined()) else {
            return Err(Rejection::new(503, STARTING));
        };
        // Without a ticket the client stays at the node that it connects to.
        let has_url = principal.fits_into_ticket()
            && (config.redirect == Redirect::Auto || config.advertise_url.is_some());
        let entrance = redirects.entrance_to(owner, view).filter(|_| has_url);
        let url = entrance.map(|member| {
            let url =
                redirects.onward_url(&topology, &principal, member, &Query::onward(raw_query), 0);
            url.ok_or_else(|| Rejection::new(503, NO_TICKET))
        });
        let digest = view.ring.digest.to_string();
        let body = redirect::locate_body(user, &owner.id, url.transpose()?.as_deref(), &digest);
        Ok(response(200, &[JSON], body))
    }
}

fn goodbye(reply: &Reply<'_>, code: CloseCode, reason: &str) -> Next {
    let close = frame::close(Some(code.number()), reason);
    Next::Goodbye([reply.frame(), close].concat())
}

fn rejected(rejection: Rejection) -> Response<Body> {
    // After a bad handshake the connection is not read any further.
    let (status, close) = (rejection.status, [TEXT, ("connection", "close")]);
    let headers = [&close, handshake::headers_of(status)].concat();
    response(status, &headers, rejection.message + "\n")
}

/// Tells a browser which requests a page of another origin may send.
fn preflight(methods: &str, headers: &str) -> Response<Body> {
    let headers = [
        ("access-control-allow-methods", methods),
        ("access-control-allow-headers", headers),
        ("access-control-max-age", "600"),
    ];
    response(204, &headers, Bytes::new())
}

/// Returns a response that no cache may store.
fn response(
    status: u16,
    headers: &[(&'static str, &str)],
    body: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Either::Left(Full::new(body.into())));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
    set_headers(&mut response, &[("cache-control", "no-store")]);
    set_headers(&mut response, headers);
    response
}
