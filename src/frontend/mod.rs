//! The client side of a node: sockets, the HTTP handshake and WebSocket sessions.

mod admitted;
pub(crate) mod centrifuge;
mod http;
mod pump;
mod unfinished;

use std::sync::{Arc, Mutex, Once};
use std::time::Instant;

use tokio::net::{TcpListener, TcpStream};

use self::admitted::Admitted;
use crate::auth::login::Keyring;
use crate::backend::access::AccessBackend;
use crate::config::Config;
use crate::credentials::{Reloaded, ServerTls};
use crate::handler::{Handle, Program};
use crate::limits::admission::Admission;
use crate::limits::rate::{Rate, Used};
use crate::net::accept::accept_all;
use crate::net::strangers::Strangers;
use crate::router::Router;
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::tasks::Tasks;
use crate::service::Readiness;
use crate::websocket::frame::{Compressor, FrameLimits};
use crate::websocket::handshake::origin::AllowedOrigin;

pub(crate) use self::unfinished::budget as unfinished_budget;

/// State shared by all client connections of a node.
pub(crate) struct Server {
    pub router: Arc<Router>,
    pub readiness: Arc<Readiness>,
    pub config: Arc<Config>,
    pub program: Option<Program>,
    pub handle: Handle,
    pub frames: FrameLimits,
    /// `None` if the node accepts any user name without a token.
    pub tokens: Option<Arc<Reloaded<Keyring>>>,
    /// Answers the access rules that refer to the backend.
    pub access_backend: Option<Arc<AccessBackend>>,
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
    pub message_rate: Rate,
    /// Work that each session may cause; see [`crate::limits::work`].
    pub work_rate: Rate,
    /// `None` if clients speak plain HTTP.
    pub tls: Option<ServerTls>,
    /// Start of the clock that admission and rate limits use.
    pub started: Instant,
    /// Open connections and sessions.
    pub tasks: Tasks,
}

impl Server {
    pub async fn run(self: Arc<Self>, listener: TcpListener) {
        let counters = self.router.counters();
        accept_all(listener, counters, &self.tasks.stop, |stream, remote| {
            counters.connections.add();
            limit_unsent_bytes(&stream);
            if let Some(client) = Admitted::new(&self, remote) {
                self.tasks.spawn(client.serve(stream));
            }
        })
        .await;
    }
}

/// Limits the bytes that the kernel holds for a client and has not sent yet. Linux would hold megabytes, and report no
/// progress until a third of them is gone. A slow client would look dead, and its pings would wait behind all of them.
/// With this limit the steps of progress are those of the client's receive window, 48 to 128 KiB on Linux.
#[cfg(target_os = "linux")]
fn limit_unsent_bytes(stream: &TcpStream) {
    const UNSENT_BYTES_MAX: u32 = 32 * 1024;
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
}

#[cfg(not(target_os = "linux"))]
fn limit_unsent_bytes(_: &TcpStream) {}
