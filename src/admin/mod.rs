//! The admin address: HTTP and gRPC for operators and backends.

mod api;
mod backup;
mod centrifugo;
mod grpc;
mod inspection;
mod keyless;
mod members;
mod metrics;
mod page;
mod removal;
mod rights;

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, ORIGIN};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_io_timeout::TimeoutStream;

pub(crate) use self::centrifugo::CallSlots;
use self::keyless::Keyless;
pub(crate) use self::removal::MapWriter;
use crate::credentials::{ApiKeys, KeyRights, Reloaded, ServerTls, speaks_plain_http};
use crate::error::ErrorCode;
use crate::id::StreamKey::{self, Inbox, Room};
use crate::metrics::exposition;
use crate::metrics::gauges::Gauges;
use crate::net::accept::accept_all;
use crate::net::strangers::Strangers;
use crate::net::tls::Socket;
use crate::protocol::api::route::{check_query, messages_of, route};
use crate::protocol::api::user::Removal;
use crate::protocol::api::{Fault, bad, reply, room_name, user_id};
use crate::router::Router;
use crate::runtime::tasks::Tasks;
use crate::service::{BackendService, BackupService, Inspector, Readiness};
use crate::websocket::handshake::origin::host_and_port;
use crate::websocket::handshake::{headers_of, set_headers, single};

type Body = tonic::body::Body;
type Answer = Result<Response<Body>, Fault>;

/// Probes, which need no key: they reveal nothing about the cluster.
const OPEN_PATHS: [&str; 2] = ["/healthz", "/readyz"];

/// An answer of `/readyz`, which names no seed, because the request needs no key.
const ALONE: &str = "ready, but alone: --seeds names other nodes, and none of them answers\n";

/// Maximum time for each step of a connection: the TLS handshake, the head of a request, some progress while writing,
/// and the answer to a ping. HTTP/2 connections that are silent for this time get a ping.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections. A further one replaces the oldest that has shown no key, or is closed at once. Backends
/// keep a few each.
const CONNECTIONS_MAX: usize = 1024;

/// The server at `--admin-listen`: probes, metrics, the dashboard, and the API for backends.
pub(crate) struct Admin {
    pub router: Arc<Router>,
    pub service: Arc<BackendService>,
    pub backups: BackupService,
    pub inspector: Inspector,
    pub map: Box<dyn MapWriter>,
    pub readiness: Arc<Readiness>,
    pub gauges: Arc<Gauges>,
    /// Keys of backends; `None`: every request is accepted.
    pub api_keys: Option<Arc<Reloaded<ApiKeys>>>,
    /// `None`: plain HTTP.
    pub tls: Option<ServerTls>,
    /// Maximum size of a message, from clients and backends alike.
    pub message_bytes_max: usize,
    /// Paths of the client address. A client that asks for one of them here has the wrong port.
    pub client_paths: Vec<&'static str>,
    pub centrifugo_calls: CallSlots,
    pub tasks: Tasks,
}

impl Admin {
    /// Accepts connections until the node stops, and serves each in a task of its own.
    pub async fn run(self: Arc<Self>, listener: TcpListener) {
        (self.tasks).spawn_essential("samples", Arc::clone(&self).keep_sampling());
        let counters = self.router.counters();
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let address = listener.local_addr();
        let connection = Connection {
            admin: Arc::clone(&self),
            grpc: grpc::services(&self),
            is_loopback: address.is_ok_and(|at| at.ip().to_canonical().is_loopback()),
            keyless: None,
        };
        let strangers = Strangers::new(usize::MAX, usize::MAX);
        accept_all(listener, counters, &self.tasks.stop, |stream, remote| {
            let place = Arc::clone(&places).try_acquire_owned().ok();
            if place.is_none() {
                counters.admin_connections_over_limit.add();
                tracing::debug!(%remote, "there are too many connections to the admin address");
                if !strangers.evict_oldest() {
                    return;
                }
            }
            let (mut connection, places) = (connection.clone(), Arc::clone(&places));
            connection.keyless =
                (self.api_keys.as_ref()).map(|_| Arc::new(Keyless::new(&strangers)));
            let evicted = connection.keyless.as_ref().map(|it| it.evicted().clone());
            let serving = async move {
                // An evicted connection frees its place in a moment.
                let _place = match place {
                    None => places.acquire_owned().await.ok(),
                    place => place,
                };
                connection.accept(stream, remote).await;
            };
            (self.tasks).spawn(
                evicted
                    .unwrap_or_default()
                    .run_until_cancelled_owned(serving),
            );
        })
        .await;
    }
}

/// What each request of one connection needs.
#[derive(Clone)]
struct Connection {
    admin: Arc<Admin>,
    grpc: grpc::Services,
    /// The address is a loopback address, which any web site can make a browser call.
    is_loopback: bool,
    /// `None` if the node has no API keys.
    keyless: Option<Arc<Keyless>>,
}

impl Connection {
    async fn accept(self, stream: TcpStream, remote: SocketAddr) {
        let error = match tokio::time::timeout(TIMEOUT, self.encrypted(stream)).await {
            Ok(Ok(socket)) => return self.serve(socket).await,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("not done in {TIMEOUT:?}"),
        };
        self.admin.router.counters().admin_tls_errors.add();
        tracing::debug!(%remote, error, "a TLS handshake at the admin address ended badly");
    }

    /// Performs the TLS handshake if the node has a certificate. Probes may use plain HTTP: an expired certificate must
    /// not make a supervisor restart healthy nodes.
    async fn encrypted(&self, stream: TcpStream) -> io::Result<Socket> {
        match &self.admin.tls {
            Some(tls) if !speaks_plain_http(&stream).await => {
                let stream = tls.accept(stream).await?;
                Ok(Socket::Right(Box::new(stream.into())))
            }
            _ => Ok(Socket::Left(stream)),
        }
    }

    async fn serve(self, stream: Socket) {
        let asked = AtomicBool::new(false);
        let lacks_tls = self.admin.tls.is_some() && matches!(stream, Socket::Left(_));
        let service = service_fn(|request: Request<Incoming>| {
            asked.store(true, Ordering::Relaxed);
            let connection = self.clone();
            async move {
                let (version, rights) = (request.version(), connection.admit(&request));
                let response = async {
                    let answer = connection.answer(request, lacks_tls, rights).await;
                    answer.unwrap_or_else(|fault| refusal(&fault))
                };
                Ok::<_, Infallible>(match &connection.keyless {
                    Some(keyless) => keyless.count(version, response).await,
                    None => response.await,
                })
            }
        });
        let mut builder = auto::Builder::new(self.admin.tasks.clone());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(TIMEOUT)
            .max_headers(64)
            // This also bounds the head of a request.
            .max_buf_size(64 * 1024)
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(TIMEOUT)
            .keep_alive_timeout(TIMEOUT)
            .max_concurrent_streams(256)
            .max_header_list_size(16 * 1024)
            .max_pending_accept_reset_streams(32)
            .max_local_error_reset_streams(32);
        let mut stream = TimeoutStream::new(stream);
        stream.set_write_timeout(Some(TIMEOUT));
        let stream = TokioIo::new(Box::pin(stream));
        let mut serving = pin!(builder.serve_connection(stream, service));
        // Hyper has no timeout for a connection without a request.
        let served = match tokio::time::timeout(TIMEOUT, serving.as_mut()).await {
            Ok(served) => served,
            Err(_) if asked.load(Ordering::Relaxed) => serving.await,
            Err(_) => return,
        };
        if let Err(error) = served {
            tracing::debug!(%error, "an admin connection ended badly");
        }
    }

    /// See [`Admin::rights_of`]. With a key, the connection is no stranger's.
    fn admit<B>(&self, request: &Request<B>) -> Option<KeyRights> {
        let rights = self.admin.rights_of(request)?;
        if let Some(keyless) = &self.keyless {
            keyless.admit();
        }
        Some(rights)
    }

    /// Returns whether a request may count as one of the dashboard. A browser lets a page of another origin set its header
    /// only after a preflight, which no node answers. But a site can give the address a name of its own, unless keys, a
    /// certificate or [`refuse_strange_names`] stand against that.
    fn is_of_dashboard<B>(&self, request: &Request<B>) -> bool {
        let is_guarded =
            self.is_loopback || self.admin.api_keys.is_some() || self.admin.tls.is_some();
        is_guarded && request.headers().contains_key("x-ringpost-dashboard")
    }

    /// Answers a request. `lacks_tls`: it came over plain HTTP although the node has a certificate.
    async fn answer(
        &self,
        request: Request<Incoming>,
        lacks_tls: bool,
        rights: Option<KeyRights>,
    ) -> Answer {
        let admin = &self.admin;
        if lacks_tls && !admin.is_open(&request) {
            return Err(bad("this port speaks TLS: use https://"));
        }
        // With TLS, the browser has compared the name with the certificate.
        if self.is_loopback && admin.tls.is_none() && admin.api_keys.is_none() {
            refuse_strange_names(&request)?;
        }
        if let Some(page) = page::answer(request.method(), request.uri().path()) {
            return Ok(page);
        }
        let is_grpc = grpc::is_grpc(&request);
        if !admin.is_open(&request) && rights < Some(rights::needed(&request)) {
            admin.router.counters().api_unauthorized.add();
            if let Some(rights) = rights {
                return forbidden(rights, is_grpc);
            }
            if is_grpc {
                return Ok(grpc::unauthorized());
            }
            let message = "a key of --api-keys-file is needed, as \"Authorization: Bearer KEY\"";
            return Err(Fault::with_status(401, ErrorCode::NotAllowed, message));
        }
        if !is_grpc && centrifugo::method_of(request.uri().path()).is_some() {
            return admin.call_centrifugo(request).await;
        }
        let is_read = rights::needed(&request) < KeyRights::All;
        let call = pin!(self.call(request));
        if is_read {
            return call.await;
        }
        let read_at = admin.router.since_start();
        match admin.service.unless_stale(read_at, call).await {
            Ok(answer) => answer,
            Err(refusal) if is_grpc => Ok(tonic::Status::from(Fault::from(refusal)).into_http()),
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Carries out a call of Ringpost's own API, in gRPC or HTTP. Its key is checked.
    async fn call(&self, request: Request<Incoming>) -> Answer {
        if grpc::is_grpc(&request) {
            refuse_browsers(&request)?;
            let Ok(response) = (self.grpc)(request).await;
            return Ok(response);
        }
        let is_of_dashboard = self.is_of_dashboard(&request);
        self.admin.call(request, is_of_dashboard).await
    }
}

impl Admin {
    async fn call(self: &Arc<Self>, request: Request<Incoming>, is_of_dashboard: bool) -> Answer {
        let (head, mut body) = request.into_parts();
        let request = Request::from_parts(head, ());
        let method = request.method().as_str();
        if self.client_paths.contains(&request.uri().path()) {
            let message =
                "this is the admin address; clients connect to the client address (--listen)";
            return Err(Fault::with_status(404, ErrorCode::BadRequest, message));
        }
        let (pattern, [name, second_name]) = route(method, request.uri().path())?;
        let query = request.uri().query().unwrap_or_default();
        if pattern.starts_with("/v1/") {
            if !(pattern == "/v1/cluster" || pattern == "/v1/send" && is_of_dashboard) {
                refuse_browsers(&request)?;
            }
            // These help to find out why a node has no cluster.
            if !["/v1/cluster", "/v1/stats", "/v1/config", "/v1/log-filter"].contains(&pattern) {
                self.has_cluster()?;
            }
            check_query(method, pattern, query)?;
            let has_body =
                matches!(pattern, "/v1/send" | "/v1/restore") || matches!(method, "PUT" | "PATCH");
            if !has_body && !self.body(&mut body).await?.is_empty() {
                return Err(bad(format!("{method} {pattern} takes no body")));
            }
        }
        Ok(match pattern {
            "/healthz" => match self.readiness.liveness().why_not_healthy() {
                None => text(200, "ok\n"),
                Some(why) => text(503, format!("{why}\n")),
            },
            "/readyz" => match self.readiness.why_not_ready() {
                None if self.readiness.is_alone_in_spite_of_seeds() => text(200, ALONE),
                None => text(200, "ready\n"),
                Some(why) => text(503, format!("{why}\n")),
            },
            "/metrics" => respond(200, exposition::CONTENT_TYPE, self.scrape().into()),
            "/v1/tail" => self.tail(request.clone()).await?,
            "/v1/stats" => self.stats(query).await?,
            "/v1/config" => self.config().await?,
            "/v1/log-filter" => self.set_log_filter(&request, &mut body).await?,
            "/v1/compact" => json(200, reply::compacted(&self.compact().await?)),
            "/v1/cluster" => json(200, self.cluster()),
            "/v1/cluster/members/{member}" => self.remove_node(&name, query).await?,
            "/v1/send" => self.send(&request, &mut body).await?,
            "/v1/backup" => self.backup_page(&request).await?,
            "/v1/restore" => self.restore(&request, &mut body).await?,
            "/v1/users/{user}" if method == "DELETE" => {
                self.erase_user(&request, user_id(&name)?).await?
            }
            "/v1/users/{user}" => self.user(&user_id(&name)?, query).await?,
            "/v1/users/{user}/rooms" => self.conversations(&request, user_id(&name)?).await?,
            "/v1/users/{user}/sessions" => {
                let user = user_id(&name)?;
                let closed = self.disconnect(&user).await?;
                json(200, reply::closed(&user, closed))
            }
            "/v1/users/{user}/messages" => self.messages(&request, Inbox(user_id(&name)?)).await?,
            "/v1/users/{user}/sent" => {
                self.removed(&request, Removal::SentBy(user_id(&name)?))
                    .await?
            }
            "/v1/rooms/{room}/messages" => self.messages(&request, Room(room_name(&name)?)).await?,
            "/v1/rooms/{room}/members" => {
                self.members(&request, &mut body, room_name(&name)?).await?
            }
            "/v1/rooms/{room}/members/{user}" => {
                let (room, user) = (room_name(&name)?, user_id(&second_name)?);
                self.member(&request, &mut body, room, user).await?
            }
            "/v1/rooms/{room}" if method == "DELETE" => {
                self.erase_room(&request, room_name(&name)?).await?
            }
            "/v1/rooms/{room}" => self.room(&room_name(&name)?, query).await?,
            "/v1/rooms" => self.rooms(query).await?,
            _ => unreachable!("a path without an answer: {pattern}"),
        })
    }

    async fn messages<B>(&self, request: &Request<B>, key: StreamKey) -> Answer {
        if request.method() == Method::DELETE {
            return self.removed(request, Removal::AllIn(key)).await;
        }
        let page = messages_of(request.uri().query().unwrap_or_default())?;
        let page = self.service.messages(&key, page).await;
        let message = "the node that owns the messages, or the archive, has not answered";
        let page = page.map_err(|code| Fault::new(code, message))?;
        Ok(json(200, reply::messages(&key, &page)))
    }

    async fn removed<B>(&self, request: &Request<B>, removal: Removal) -> Answer {
        let key = api::idempotency_key_of(request)?;
        let removed = self.remove(&removal, key.as_ref()).await?;
        Ok(json(200, reply::removed(&removal, removed)))
    }

    /// Fails before the node has joined: without a view of the cluster it would be the owner of every user.
    /// Fails while it is stalled, too: it would accept messages that it cannot copy.
    fn has_cluster(&self) -> Result<(), Fault> {
        if let Some(why) = self.readiness.liveness().why_not_healthy() {
            return Err(Fault::new(
                ErrorCode::Unreachable,
                format!("{why}: try another node"),
            ));
        }
        if self.router.cluster.has_joined() {
            return Ok(());
        }
        let message = "this node has not found its cluster yet: try another, or again in a second";
        Err(Fault::new(ErrorCode::Unreachable, message))
    }

    /// Returns true if a request needs neither a key nor TLS: probes, and requests that were meant for the client address.
    fn is_open<B>(&self, request: &Request<B>) -> bool {
        let path = request.uri().path();
        if grpc::is_grpc(request) {
            // The health check reveals nothing about the cluster, and ends at once.
            path == "/grpc.health.v1.Health/Check"
        } else {
            OPEN_PATHS.contains(&path) || self.client_paths.contains(&path)
        }
    }
}

/// Refuses a request whose key has too few rights.
fn forbidden(rights: KeyRights, is_grpc: bool) -> Answer {
    let message = if rights == KeyRights::Metrics {
        "this key is for /metrics only"
    } else {
        "this key is read-only"
    };
    if is_grpc {
        return Ok(tonic::Status::permission_denied(message).into_http());
    }
    Err(Fault::new(ErrorCode::NotAllowed, message))
}

/// Refuses requests with an `Origin`: any web site can make a browser call loopback addresses, and even give them a
/// name of its own. Backends send no `Origin`.
fn refuse_browsers<B>(request: &Request<B>) -> Result<(), Fault> {
    // A GET for an image has no `Origin`. Its page cannot read the answer, but could take all tails.
    let site = single(request.headers(), "sec-fetch-site").filter(|_| request.method().is_safe());
    if request.headers().contains_key(ORIGIN) || matches!(site, Some("cross-site" | "same-site")) {
        let message = "this is for backends, not for pages: a request with an Origin, or of another site, is refused";
        return Err(Fault::new(ErrorCode::NotAllowed, message));
    }
    Ok(())
}

/// Refuses names other than `localhost` and addresses. A web site can point its own name at a loopback address, and a
/// browser then treats the node as part of that site (DNS rebinding). HTTP/2 passes: browsers speak it only with TLS.
fn refuse_strange_names<B>(request: &Request<B>) -> Result<(), Fault> {
    if request.version() >= Version::HTTP_2
        || OPEN_PATHS.contains(&request.uri().path())
        // Some old programs send no Host; browsers always do.
        || !request.headers().contains_key("host")
        || single(request.headers(), "host").is_some_and(is_local)
    {
        return Ok(());
    }
    let message = "on a loopback address and without --api-keys-file a node answers only when it is \
                   asked for as localhost or by address";
    Err(Fault::new(ErrorCode::NotAllowed, message))
}

fn is_local(host: &str) -> bool {
    let (name, _) = host_and_port(host).unwrap_or_default();
    let name = name.trim_end_matches('.');
    name.starts_with('[')
        || name.parse::<Ipv4Addr>().is_ok()
        || name == "localhost"
        || name.ends_with(".localhost")
}

fn refusal(fault: &Fault) -> Response<Body> {
    let mut response = json(fault.status, reply::error(fault));
    set_retry_after(&mut response, fault.retry_after);
    let allow = fault.allow.map(|methods| ("allow", methods));
    set_headers(&mut response, allow.as_slice());
    response
}

/// Replaces the usual `Retry-After` of a refusal, which is one second, with the time that the node has named.
fn set_retry_after(response: &mut Response<Body>, wait: Option<Duration>) {
    if let Some(wait) = wait {
        let seconds = wait.as_nanos().div_ceil(1_000_000_000).to_string();
        set_headers(response, &[("retry-after", &seconds)]);
    }
}

fn text(status: u16, text: impl Into<Bytes>) -> Response<Body> {
    respond(status, "text/plain; charset=utf-8", text.into())
}

fn json(status: u16, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = respond(status, "application/json", body.into());
    set_headers(&mut response, headers_of(status));
    response
}

fn respond(status: u16, kind: &'static str, body: Bytes) -> Response<Body> {
    Response::builder()
        .status(status)
        .header(CONTENT_TYPE, kind)
        .header(CACHE_CONTROL, "no-store")
        .body(Body::new(Full::new(body)))
        .expect("the status and the fields are valid")
}

#[cfg(test)]
mod tests {
    use hyper::header::HOST;

    use super::*;

    fn asked(version: Version, path: &str, hosts: &[&str]) -> bool {
        let mut request = Request::get(path).version(version);
        for host in hosts {
            request = request.header(HOST, *host);
        }
        refuse_strange_names(&request.body(()).unwrap()).is_ok()
    }

    #[test]
    fn a_refusal_with_a_waiting_time_has_it_in_whole_seconds_as_retry_after() {
        let mut fault = Fault::from(ErrorCode::RateLimited);
        assert_eq!(refusal(&fault).headers()["retry-after"], "1");
        fault.retry_after = Some(Duration::from_millis(2001));
        assert_eq!(refusal(&fault).headers()["retry-after"], "3");
        let body = reply::error(&fault);
        assert!(body.ends_with(br#""retry":true,"retry_after_ms":2001}}"#));
    }

    #[test]
    fn a_node_on_loopback_accepts_only_ip_addresses_and_localhost_as_host() {
        for host in [
            "127.0.0.1:7201",
            "127.0.0.1",
            "[::1]:7201",
            "localhost:7201",
            "LOCALHOST",
            "n1.localhost:7201",
            "10.0.0.7:80",
        ] {
            assert!(asked(Version::HTTP_11, "/", &[host]), "{host}");
        }
        for host in [
            "evil.example:7201",
            "localhost.evil",
            "",
            "127.0.0.1.evil:80",
        ] {
            assert!(!asked(Version::HTTP_11, "/v1/cluster", &[host]), "{host}");
            assert!(asked(Version::HTTP_11, "/healthz", &[host]), "{host}");
            assert!(asked(Version::HTTP_2, "/v1/cluster", &[host]), "{host}");
        }
        assert!(!asked(Version::HTTP_11, "/", &["localhost", "localhost"]));
        assert!(asked(Version::HTTP_10, "/metrics", &[]));
    }
}
