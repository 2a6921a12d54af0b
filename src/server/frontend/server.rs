//! What all client connections of a node share.

use std::sync::{Arc, Mutex, Once};

use ringpost_base::config::Config;
use ringpost_messaging::limits::admission::Admission;
use ringpost_messaging::limits::anonymous::AnonymousIds;
use ringpost_messaging::limits::rate::Bucket;
use ringpost_protocol::websocket::frame::{Compressor, FrameLimits};
use ringpost_protocol::websocket::handshake::origin::AllowedOrigin;
use tokio::time::Instant;

use crate::credentials::{ServerTls, TokenKeys};
use crate::handler::{Handle, Program};
use crate::net::pre_auth::SharedPreAuthBudget;
use crate::router::Router;
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::tasks::Tasks;
use crate::service::Readiness;
use crate::session::{CommandRelay, SessionContext};

/// State shared by all client connections of a node.
pub(crate) struct Server {
    pub router: Arc<Router>,
    pub readiness: Arc<Readiness>,
    pub config: Arc<Config>,
    /// The handler of the program that embeds the node, if there is one.
    pub program: Option<Program>,
    /// What that handler gets to call the node.
    pub handle: Handle,
    /// The limits of a client's messages.
    pub frames: FrameLimits,
    /// `None` if the node accepts any user name without a token.
    pub tokens: Option<Arc<TokenKeys>>,
    pub anonymous_ids: AnonymousIds,
    pub sessions: SessionContext,
    /// Takes the commands of clients without a WebSocket.
    pub relay: Arc<CommandRelay>,
    pub allowed_origins: Vec<AllowedOrigin>,
    pub compressor: Compressor,
    /// How much of the rate for `/locate` is used, by all clients together.
    pub locates: Mutex<Bucket>,
    /// Counts connections and handshakes for each address.
    pub admission: Mutex<Admission>,
    /// Memory for unfinished requests of clients that are not authenticated yet.
    pub strangers: SharedPreAuthBudget,
    /// Limits how often refused origins are logged.
    pub rejected_origins_log: Mutex<LogThrottle>,
    /// Limits how often clients refused for a limit are logged.
    pub rejected_clients_log: Mutex<LogThrottle>,
    /// Limits how often refused PROXY headers are logged.
    pub rejected_proxy_headers_log: Mutex<LogThrottle>,
    /// Logs once that a trusted proxy does not name its clients.
    pub warned_of_unnamed_clients: Once,
    /// `None` if clients speak plain HTTP.
    pub tls: Option<ServerTls>,
    /// Start of the clock that admission and rate limits use.
    pub started: Instant,
    /// Open connections and sessions.
    pub tasks: Tasks,
}

impl Server {
    /// Returns whether the program's handler has a protocol of its own.
    pub(super) fn is_raw(&self) -> bool {
        matches!(self.program, Some(Program::Frames(_)))
    }
}
