//! The admin address: HTTP and gRPC for operators and backends.
//!
//! This file accepts connections, checks the key of each request, and passes it on to one of these:
//!
//! | | |
//! | --- | --- |
//! | `http/` | Ringpost's own API, the probes and `/metrics`. A new call goes there |
//! | `grpc` | `Send`, `SendBatch` and health |
//! | `centrifugo/` | Centrifugo's server API, under `/api` |
//! | `page` | the files of the dashboard |

mod browsers;
mod centrifugo;
mod grpc;
mod http;
mod keyless;
mod metrics;
mod page;
mod permissions;
mod request;
mod response;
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
use tonic::Status;
use tower_service::Service as _;

use self::browsers::{reject_browsers, reject_foreign_hosts};
pub(crate) use self::centrifugo::CallSlots;
pub(crate) use self::http::MapWriter;
pub use self::http::openapi_json;
use ringpost_base::error::ErrorCode;
use ringpost_base::metrics::gauges::Gauges;
use ringpost_base::tls::Socket;
use ringpost_protocol::api::{Fault, bad, body_bytes_max};

use self::keyless::Keyless;
use self::request::read_body_up_to;
use self::response::Answer;
use crate::credentials::{ApiKeys, KeyPermissions, Reloaded, ServerTls, speaks_plain_http};
use crate::net::accept::accept_all;
use crate::net::pre_auth::SharedPreAuthBudget;
use crate::router::Router;
use crate::runtime::tasks::Tasks;
use crate::service::{BackendService, BackupService, Inspector, Readiness};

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
        self.tasks
            .spawn_essential("samples", Arc::clone(&self).keep_sampling());
        let counters = self.router.counters();
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let address = listener.local_addr();
        let is_loopback = address.is_ok_and(|address| address.ip().to_canonical().is_loopback());
        // Another site can point its own name at this address, and so pass for the dashboard. Keys and a certificate prevent
        // that, and on a loopback address `reject_foreign_hosts` does.
        let trusts_dashboard = is_loopback || self.api_keys.is_some() || self.tls.is_some();
        let connection = Connection {
            admin: Arc::clone(&self),
            http: http::router(&self, trusts_dashboard),
            grpc: grpc::services(&self),
            is_loopback,
            keyless: None,
        };
        let strangers = SharedPreAuthBudget::new(usize::MAX, usize::MAX);
        accept_all(listener, counters, &self.tasks.stop, |stream, remote| {
            let slot = Arc::clone(&slots).try_acquire_owned().ok();
            if slot.is_none() {
                counters.admin_connections_over_limit.inc();
                tracing::debug!(%remote, "there are too many connections to the admin address");
                if !strangers.evict_oldest() {
                    return;
                }
            }
            let (mut connection, slots) = (connection.clone(), Arc::clone(&slots));
            connection.keyless = self
                .api_keys
                .as_ref()
                .map(|_| Arc::new(Keyless::new(&strangers)));
            let evicted = connection
                .keyless
                .as_ref()
                .map(|keyless| keyless.evicted().clone());
            let serving = async move {
                // An evicted connection frees its slot in a moment.
                let _slot = match slot {
                    None => slots.acquire_owned().await.ok(),
                    slot => slot,
                };
                connection.accept(stream, remote).await;
            };
            self.tasks.spawn(
                evicted
                    .unwrap_or_default()
                    .run_until_cancelled_owned(serving),
            );
        })
        .await;
    }

    /// Reads the body of a request, within the usual bounds of size and time.
    async fn read_body(&self, body: Body) -> Result<Bytes, Fault> {
        read_body_up_to(body, body_bytes_max(self.message_bytes_max)).await
    }

    /// Fails before the node has joined: without a view of the cluster it would be the owner of every user.
    /// Fails while it is stalled, too: it would accept messages that it cannot copy.
    fn check_has_cluster(&self) -> Result<(), Fault> {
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

/// What each request of one connection needs.
#[derive(Clone)]
struct Connection {
    admin: Arc<Admin>,
    http: axum::Router,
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
        self.admin.router.counters().admin_tls_errors.inc();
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
        let has_request = AtomicBool::new(false);
        let lacks_tls = self.admin.tls.is_some() && matches!(stream, Socket::Left(_));
        let service = service_fn(|request: Request<Incoming>| {
            let request = request.map(Body::new);
            has_request.store(true, Ordering::Relaxed);
            let connection = self.clone();
            async move {
                let (version, permissions) = (request.version(), connection.admit(&request));
                let response = async {
                    let answer = connection.answer(request, lacks_tls, permissions).await;
                    answer.unwrap_or_else(Fault::into_response)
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
            Err(_) if has_request.load(Ordering::Relaxed) => serving.await,
            Err(_) => return,
        };
        if let Err(error) = served {
            tracing::debug!(%error, "an admin connection ended badly");
        }
    }

    /// See [`Admin::permissions_of`]. A valid key also lifts the limits of [`Keyless`] from the connection.
    fn admit<B>(&self, request: &Request<B>) -> Option<KeyPermissions> {
        let permissions = self.admin.permissions_of(request)?;
        if let Some(keyless) = &self.keyless {
            keyless.admit();
        }
        Some(permissions)
    }

    /// Answers a request. `lacks_tls`: it came over plain HTTP although the node has a certificate.
    async fn answer(
        &self,
        request: Request,
        lacks_tls: bool,
        permissions: Option<KeyPermissions>,
    ) -> Answer {
        let admin = &self.admin;
        if lacks_tls && !admin.is_open(&request) {
            return Err(bad("this port speaks TLS: use https://"));
        }
        // With TLS, the browser has compared the name with the certificate.
        if self.is_loopback && admin.tls.is_none() && admin.api_keys.is_none() {
            reject_foreign_hosts(&request)?;
        }
        if let Some(page) = page::answer(request.method(), request.uri().path()) {
            return Ok(page);
        }
        let is_grpc = grpc::is_grpc(&request);
        if !admin.is_open(&request) && permissions < Some(permissions::needed(&request)) {
            admin.router.counters().api_unauthorized.inc();
            return too_few_permissions(permissions, is_grpc);
        }
        if !is_grpc && centrifugo::method_of(request.uri().path()).is_some() {
            return admin.call_centrifugo(request).await;
        }
        let is_read = permissions::needed(&request) < KeyPermissions::All;
        let call = pin!(self.call(request));
        if is_read {
            return call.await;
        }
        let read_at = admin.router.since_start();
        match admin.service.unless_stale(read_at, call).await {
            Ok(answer) => answer,
            Err(rejection) if is_grpc => Ok(Status::from(Fault::from(rejection)).into_http()),
            Err(rejection) => Err(rejection.into()),
        }
    }

    /// Carries out a call of Ringpost's own API, in gRPC or HTTP. The caller has checked its key.
    async fn call(&self, request: Request) -> Answer {
        if grpc::is_grpc(&request) {
            reject_browsers(&request)?;
            let Ok(response) = (self.grpc)(request).await;
            return Ok(response.map(Body::new));
        }
        if self.admin.client_paths.contains(&request.uri().path()) {
            let message =
                "this is the admin address; clients connect to the client address (--listen)";
            return Err(Fault::with_status(404, ErrorCode::BadRequest, message));
        }
        let Ok(response) = self.http.clone().call(request).await;
        Ok(response)
    }
}

/// Refuses a request that has no valid key, or one with only these `rights`.
fn too_few_permissions(permissions: Option<KeyPermissions>, is_grpc: bool) -> Answer {
    let Some(permissions) = permissions else {
        if is_grpc {
            let message =
                "a key of --api-keys-file is needed, as metadata authorization: Bearer KEY";
            return Ok(Status::unauthenticated(message).into_http());
        }
        let message = "a key of --api-keys-file is needed, as \"Authorization: Bearer KEY\"";
        return Err(Fault::with_status(401, ErrorCode::NotAllowed, message));
    };
    let message = if permissions == KeyPermissions::Metrics {
        "this key is for /metrics only"
    } else {
        "this key is read-only"
    };
    if is_grpc {
        return Ok(Status::permission_denied(message).into_http());
    }
    Err(Fault::new(ErrorCode::NotAllowed, message))
}
