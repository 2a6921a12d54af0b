//! Runs only the client-facing part of a node, for simulations that provide their own sockets,
//! clock and cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use ringpost_base::config::ConfigError;
use ringpost_engine::router::Router;
use ringpost_frontend::Server;
use ringpost_net::runtime::supervisor::Supervisor;
use ringpost_net::runtime::tasks::Tasks;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use super::parts::{ENDPOINTS, Parts};
use crate::backend::leases;
use crate::trust::Trust;

/// Serves handshakes, logins, sessions and permissions for all client protocols, on top of a router
/// that the caller drives.
///
/// There is no backend, handler or TLS. Each method spawns its tasks on the current Tokio runtime,
/// and they end when that runtime does. The tasks use Tokio's clock, so the router's clock must
/// agree with it.
pub struct ClientSide {
    server: Arc<Server>,
    supervisor: Arc<Supervisor>,
}

impl ClientSide {
    /// Starts the background tasks that expire permissions and deliver session commands, using the
    /// router's configuration.
    ///
    /// # Errors
    /// Returns an error if a file named in the configuration cannot be loaded.
    pub fn start(router: Arc<Router>) -> Result<Self, ConfigError> {
        let config = Arc::new(router.config.node.clone());
        let tokens = Trust::load(&config)?.tokens;
        let me = router.me().clone();
        let metrics = Arc::clone(&router.counters().shared);
        let supervisor = Arc::new(Supervisor::new(me, metrics, CancellationToken::new()));
        let tasks = Tasks::supervised(&supervisor);
        let parts = Parts::from_router(router, None);
        let enforcing = leases::enforce(Arc::clone(&parts.permissions), None, tasks.clone());
        tasks.spawn_essential("leases", enforcing);
        let orders = Arc::clone(&parts.orders);
        tasks.spawn_essential("session commands", async move {
            orders.run_anonymous_commands().await;
        });
        let server = parts.client_server(config, None, tokens, None, Vec::new(), &tasks);
        let server = Arc::new(server);
        Ok(Self { server, supervisor })
    }

    /// Serves a new connection from `remote`, starting at its first HTTP request.
    pub fn accept(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        remote: SocketAddr,
    ) {
        self.server.accept_plain(stream, remote, ENDPOINTS);
    }

    /// Returns whether any task has panicked. This includes connection tasks, whose panics a real
    /// node would only count.
    pub fn has_panicked(&self) -> bool {
        let connection_panics = self.server.router.counters().shared.connection_panics.get();
        connection_panics > 0 || self.supervisor.failure().is_some()
    }
}
