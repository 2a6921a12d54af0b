//! What all client connections of a node share.

use std::sync::{Arc, Mutex, Once};

use tokio::time::Instant;

use crate::config::Config;
use crate::credentials::{ServerTls, TokenKeys};
use crate::handler::{Handle, Program};
use crate::limits::admission::Admission;
use crate::limits::anonymous::AnonymousIds;
use crate::limits::rate::Used;
use crate::net::strangers::Strangers;
use crate::router::Router;
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::tasks::Tasks;
use crate::service::Readiness;
use crate::session::{CommandRelay, SessionContext};
use crate::websocket::frame::{Compressor, FrameLimits};
use crate::websocket::handshake::origin::AllowedOrigin;

/// State shared by all client connections of a node.
pub(crate) struct Server {
    pub router: Arc<Router>,
    pub readiness: Arc<Readiness>,
    pub config: Arc<Config>,
    pub program: Option<Program>,
    pub handle: Handle,
    pub frames: FrameLimits,
    /// `None` if the node accepts any user name without a token.
    pub tokens: Option<Arc<TokenKeys>>,
    pub anonymous_ids: AnonymousIds,
    pub sessions: SessionContext,
    /// Takes the commands of clients without a WebSocket.
    pub relay: Arc<CommandRelay>,
    pub allowed_origins: Vec<AllowedOrigin>,
    pub compressor: Compressor,
    pub locates: Mutex<Used>,
    /// Counts connections and handshakes for each address.
    pub admission: Mutex<Admission>,
    /// Memory for unfinished requests of clients that are not authenticated yet.
    pub strangers: Strangers,
    /// Limits how often refused origins are logged.
    pub foreign_pages: Mutex<LogThrottle>,
    /// Limits how often clients refused for a limit are logged.
    pub refusals: Mutex<LogThrottle>,
    /// Limits how often refused PROXY headers are logged.
    pub proxy_headers: Mutex<LogThrottle>,
    /// Logs once that a trusted proxy does not name its clients.
    pub said_nameless: Once,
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
