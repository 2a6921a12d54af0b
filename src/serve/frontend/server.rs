//! The state behind a node's client port.

use std::sync::{Arc, Mutex, Once};

use ringpost_base::limits::admission::Admission;
use ringpost_base::limits::rate::Bucket;
use ringpost_common::config::Config;
use ringpost_engine::handler::{Handle, Handler};
use ringpost_engine::router::Router;
use ringpost_engine::service::Readiness;
use ringpost_engine::session::{CommandRelay, SessionContext};
use ringpost_engine::token_keys::TokenKeys;
use ringpost_messaging::limits::anonymous::AnonymousIds;
use ringpost_net::credentials::ServerTls;
use ringpost_net::listen::pre_auth::SharedPreAuthBudget;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_protocol::websocket::frame::{Compressor, FrameLimits};
use ringpost_protocol::websocket::handshake::origin::AllowedOrigin;
use tokio::time::Instant;

/// State shared by all of a node's client connections.
pub struct Server {
    pub router: Arc<Router>,
    pub readiness: Arc<Readiness>,
    pub config: Arc<Config>,
    /// The embedding application's handler, if any.
    pub handler: Option<Arc<dyn Handler>>,
    /// The handle that is exposed to the handler.
    pub handle: Handle,
    /// Limits on incoming client messages.
    pub frames: FrameLimits,
    /// `None` if tokens are disabled, in which case clients can claim any user ID.
    pub tokens: Option<Arc<TokenKeys>>,
    pub anonymous_ids: AnonymousIds,
    pub sessions: SessionContext,
    /// Relays commands from clients that use an HTTP transport instead of a WebSocket.
    pub relay: Arc<CommandRelay>,
    pub allowed_origins: Vec<AllowedOrigin>,
    pub compressor: Compressor,
    /// The node-wide rate limiter for `/locate`.
    pub locate_bucket: Mutex<Bucket>,
    /// Tracks connections and handshakes per address.
    pub admission: Mutex<Admission>,
    /// The memory budget for partially received requests from unauthenticated clients.
    pub pre_auth: SharedPreAuthBudget,
    /// Throttles warnings about rejected origins.
    pub rejected_origins_log: Mutex<LogThrottle>,
    /// Throttles warnings about clients that exceed a limit.
    pub rejected_clients_log: Mutex<LogThrottle>,
    /// Throttles warnings about rejected PROXY headers.
    pub rejected_proxy_headers_log: Mutex<LogThrottle>,
    /// Guards the one-time warning that a trusted proxy is not forwarding client addresses.
    pub missing_forwarded_warning: Once,
    /// `None` if the client port uses plain HTTP.
    pub tls: Option<ServerTls>,
    /// The origin of the clock used for admission and rate limiting.
    pub started: Instant,
    /// The task set that connections and sessions are spawned on.
    pub tasks: Tasks,
}
