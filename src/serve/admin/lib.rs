//! The admin port, which serves HTTP to backends and operators.
//!
//! This file accepts connections, checks each request's API key, and dispatches the request to one
//! of these modules:
//!
//! - `http` serves Ringpost's own API, the health probes and `/metrics`. New endpoints go here.
//! - `centrifugo` serves Centrifugo's server API under `/api`.
//! - `page` serves the dashboard's static files.
//!
//! These modules only translate a wire format. The work is done by [`ringpost_engine::service`], and
//! by the modules for operators: `backup` reads and restores backups, `inspector` queries all
//! nodes, and `room_catalog` pages through all rooms.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod backup;
mod centrifugo;
mod http;
mod impersonation;
mod inspector;
mod keyless;
mod metrics;
mod page;
mod permissions;
mod request;
mod response;
mod room_catalog;
mod sending;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_io_timeout::TimeoutStream;
use tower_service::Service as _;

pub use self::centrifugo::CallSlots;
pub use self::http::MapWriter;
pub use self::http::openapi_json;
pub use self::impersonation::Impersonation;
pub use self::page::{BASE_CSS, DOM_JS, FAVICON_SVG};
use ringpost_archive::Archive;
use ringpost_base::tls::Socket;
use ringpost_base::util::networks::is_in;
use ringpost_common::error::ErrorCode;
use ringpost_common::metrics::gauges::Gauges;
use ringpost_engine::router::Router;
use ringpost_engine::service::{BackendService, Readiness};
use ringpost_net::credentials::{
    ApiKeys, KeyPermissions, Reloadable, ServerTls, speaks_plain_http,
};
use ringpost_net::listen::accept::accept_all;
use ringpost_net::listen::browsers::reject_foreign_hosts;
use ringpost_net::listen::idle::wait_for_first_byte;
use ringpost_net::listen::pre_auth::SharedPreAuthBudget;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_protocol::api::{Fault, bad, body_bytes_max};

pub use self::backup::BackupService;
pub use self::inspector::Inspector;
use self::keyless::PreAuthGuard;
use self::request::read_body_up_to;
use self::response::HandlerResult;

/// Timeout for each stage of a connection: the TLS handshake, reading request headers, a stalled
/// write, and a ping response. It is also the keepalive interval for idle HTTP/2 connections.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of open connections. At the limit, a new connection evicts the oldest
/// unauthenticated one, or is closed if there is none. Each backend needs only a few.
const CONNECTIONS_MAX: usize = 1024;
/// How many connections of trusted proxies may be idle for any time. Further ones time out like
/// anyone else's, so that a load balancer's pool cannot lock out probes and backends.
const IDLE_CONNECTIONS_MAX: usize = CONNECTIONS_MAX * 3 / 4;

/// The server on `--admin-listen`, which hosts the API, health probes, metrics and dashboard.
pub struct Admin {
    pub router: Arc<Router>,
    pub service: Arc<BackendService>,
    /// `None` unless `--archive` is set.
    pub archive: Option<Arc<Archive>>,
    pub impersonation: Impersonation,
    pub backups: BackupService,
    pub inspector: Inspector,
    pub map: Box<dyn MapWriter>,
    pub readiness: Arc<Readiness>,
    pub gauges: Arc<Gauges>,
    /// The accepted API keys, or `None` if authentication is disabled.
    pub api_keys: Option<Arc<Reloadable<ApiKeys>>>,
    /// The TLS configuration, or `None` to serve plain HTTP.
    pub tls: Option<ServerTls>,
    /// Maximum message size. The same limit applies to clients and backends.
    pub message_bytes_max: usize,
    /// The paths served on the client port, so that a client using the wrong port gets a helpful
    /// error.
    pub client_paths: Vec<&'static str>,
    pub centrifugo_calls: CallSlots,
    pub tasks: Tasks,
}

impl Admin {
    /// Accepts connections until the node stops, serving each one in its own task.
    pub async fn run(self: Arc<Self>, listener: TcpListener) {
        self.tasks
            .spawn_essential("samples", Arc::clone(&self).run_sampler());
        let counters = self.router.counters();
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let idle_slots = Arc::new(Semaphore::new(IDLE_CONNECTIONS_MAX));
        let address = listener.local_addr();
        let is_loopback = address.is_ok_and(|address| address.ip().to_canonical().is_loopback());
        // Through DNS rebinding, another site could pose as the dashboard. API keys or TLS prevent
        // that, and so does `reject_foreign_hosts` on a loopback address.
        let trusts_dashboard = is_loopback || self.api_keys.is_some() || self.tls.is_some();
        let connection = Connection {
            admin: Arc::clone(&self),
            http: http::router(&self, trusts_dashboard),
            is_loopback,
            pre_auth: None,
        };
        let unauthenticated = SharedPreAuthBudget::new(usize::MAX, usize::MAX);
        accept_all(
            listener,
            &counters.shared,
            &self.tasks.stop,
            |stream, remote| {
                let slot = Arc::clone(&slots).try_acquire_owned().ok();
                if slot.is_none() {
                    counters.shared.admin_connections_over_limit.inc();
                    tracing::debug!(%remote, "too many connections to the admin port");
                    if !unauthenticated.evict_oldest() {
                        return;
                    }
                }
                let mut connection = connection.clone();
                let slots = Arc::clone(&slots);
                connection.pre_auth = self
                    .api_keys
                    .as_ref()
                    .map(|_| Arc::new(PreAuthGuard::new(&unauthenticated)));
                let evicted = connection
                    .pre_auth
                    .as_ref()
                    .map(|pre_auth| pre_auth.evicted().clone());
                let idle_slot = is_in(&self.router.config.node.trusted_proxies, remote.ip())
                    .then(|| Arc::clone(&idle_slots).try_acquire_owned().ok())
                    .flatten();
                let serving = async move {
                    // If a connection was evicted above, wait for it to release its slot.
                    let _slot = match slot {
                        None => slots.acquire_owned().await.ok(),
                        slot => slot,
                    };
                    connection.accept(stream, remote, idle_slot.is_some()).await;
                };
                self.tasks.spawn(
                    evicted
                        .unwrap_or_default()
                        .run_until_cancelled_owned(serving),
                );
            },
        )
        .await;
    }

    /// Reads a request body, subject to the default size and time limits.
    async fn read_body(&self, body: Body) -> Result<Bytes, Fault> {
        read_body_up_to(body, body_bytes_max(self.message_bytes_max)).await
    }

    /// Checks that the node can serve API requests.
    ///
    /// A node that has not joined a cluster would consider itself the owner of every user, and a
    /// stalled node would accept messages that it cannot replicate.
    fn check_available(&self) -> Result<(), Fault> {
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
}

/// Per-connection state, cloned for each request.
#[derive(Clone)]
struct Connection {
    admin: Arc<Admin>,
    http: axum::Router,
    /// Whether the listener is on a loopback address, which any website can reach through a local
    /// browser.
    is_loopback: bool,
    /// `None` if authentication is disabled.
    pre_auth: Option<Arc<PreAuthGuard>>,
}

impl Connection {
    async fn accept(self, stream: TcpStream, remote: SocketAddr, may_idle: bool) {
        if may_idle {
            wait_for_first_byte(&stream).await;
        }
        let error = match tokio::time::timeout(TIMEOUT, self.handshake(stream)).await {
            Ok(Ok(socket)) => return self.serve(socket, may_idle).await,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {TIMEOUT:?}"),
        };
        self.admin.router.counters().shared.admin_tls_errors.inc();
        tracing::debug!(%remote, error, "TLS handshake failed on the admin port");
    }

    /// Performs the TLS handshake if the node has a certificate.
    ///
    /// Plain HTTP is still accepted for health probes, so that an expired certificate does not
    /// cause a supervisor to restart healthy nodes.
    async fn handshake(&self, stream: TcpStream) -> io::Result<Socket> {
        match &self.admin.tls {
            Some(tls) if !speaks_plain_http(&stream).await => {
                let stream = tls.accept(stream).await?;
                Ok(Socket::Right(Box::new(stream.into())))
            }
            _ => Ok(Socket::Left(stream)),
        }
    }

    async fn serve(self, stream: Socket, may_idle: bool) {
        let has_request = AtomicBool::new(false);
        let lacks_tls = self.admin.tls.is_some() && matches!(stream, Socket::Left(_));
        let service = service_fn(|request: Request<Incoming>| {
            let request = request.map(Body::new);
            has_request.store(true, Ordering::Relaxed);
            let connection = self.clone();
            async move {
                let version = request.version();
                let permissions = connection.authenticate(&request);
                let response = async {
                    let result = connection.handle(request, lacks_tls, permissions).await;
                    result.unwrap_or_else(Fault::into_response)
                };
                Ok::<_, Infallible>(match &connection.pre_auth {
                    Some(pre_auth) => pre_auth.track_request(version, response).await,
                    None => response.await,
                })
            }
        });
        let mut builder = auto::Builder::new(self.admin.tasks.clone());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout((!may_idle).then_some(TIMEOUT))
            .max_headers(64)
            // This also limits the size of the request headers.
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
        // Hyper does not time out a connection that never sends a request.
        let served = match tokio::time::timeout(TIMEOUT, serving.as_mut()).await {
            Ok(served) => served,
            Err(_) if may_idle || has_request.load(Ordering::Relaxed) => serving.await,
            Err(_) => return,
        };
        if let Err(error) = served {
            tracing::debug!(%error, "admin connection failed");
        }
    }

    /// Returns the request's permissions. A valid key also lifts the [`PreAuthGuard`] limits.
    fn authenticate<B>(&self, request: &Request<B>) -> Option<KeyPermissions> {
        let permissions = self.admin.request_permissions(request)?;
        if let Some(pre_auth) = &self.pre_auth {
            pre_auth.mark_authenticated();
        }
        Some(permissions)
    }

    /// Authorizes and dispatches a request. `lacks_tls` is set if it arrived over plain HTTP even
    /// though the node has a certificate.
    async fn handle(
        &self,
        request: Request,
        lacks_tls: bool,
        permissions: Option<KeyPermissions>,
    ) -> HandlerResult {
        let admin = &self.admin;
        if lacks_tls && !admin.is_open(&request) {
            return Err(bad("this port speaks TLS: use https://"));
        }
        // With TLS, the browser has already checked the host name against the certificate.
        if self.is_loopback && admin.tls.is_none() && admin.api_keys.is_none() {
            reject_foreign_hosts(&request).map_err(permissions::forbidden)?;
        }
        if let Some(page) = page::serve(request.method(), request.uri().path()) {
            return Ok(page);
        }
        if !admin.is_open(&request) && permissions < Some(permissions::required(&request)) {
            admin.router.counters().shared.api_unauthorized.inc();
            return Err(permission_error(permissions));
        }
        let is_read = permissions::required(&request) < KeyPermissions::All;
        if !is_read && admin.router.cluster.rejects_writes() {
            let message = "the cluster is stopping, and could no longer archive this write";
            return Err(Fault::new(ErrorCode::Unreachable, message));
        }
        if centrifugo::method_of(request.uri().path()).is_some() {
            return admin.call_centrifugo(request).await;
        }
        let call = pin!(self.call(request));
        if is_read {
            return call.await;
        }
        // A write must not take effect after a process pause, because the backend may have retried
        // it on another node in the meantime.
        let read_at = admin.router.since_start();
        admin.service.unless_stale(read_at, call).await?
    }

    /// Dispatches a request for Ringpost's own API. The caller must have checked the API key.
    async fn call(&self, request: Request) -> HandlerResult {
        if self.admin.client_paths.contains(&request.uri().path()) {
            let message =
                "this is the admin address; clients connect to the client address (--listen)";
            return Err(Fault::with_status(404, ErrorCode::BadRequest, message));
        }
        let Ok(response) = self.http.clone().call(request).await;
        Ok(response)
    }
}

/// Builds the error for a request whose API key is missing, invalid or insufficiently privileged.
fn permission_error(permissions: Option<KeyPermissions>) -> Fault {
    let Some(permissions) = permissions else {
        let message =
            "an API key from --api-keys-file is required: send \"Authorization: Bearer KEY\"";
        return Fault::with_status(401, ErrorCode::NotAllowed, message);
    };
    let message = if permissions == KeyPermissions::Metrics {
        "this key is for /metrics only"
    } else {
        "this key is read-only"
    };
    Fault::new(ErrorCode::NotAllowed, message)
}
