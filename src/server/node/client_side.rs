//! The part of a node that serves clients, without the rest. It is for a simulation, which has its own sockets, clock and cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use ringpost_base::config::ConfigError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use super::parts::Parts;
use crate::backend::leases;
use crate::credentials::Trust;
use crate::frontend::Server;
use crate::router::Router;
use crate::runtime::supervisor::Supervisor;
use crate::runtime::tasks::Tasks;

/// Handshakes, logins, sessions and their rights, in all client protocols, around a router that the caller drives.
///
/// It has no backend, no handler and no TLS. Its tasks run on the Tokio runtime of each call, and end with that runtime. They
/// read Tokio's clock, so the router's clock must agree with that.
pub struct ClientSide {
    server: Arc<Server>,
    supervisor: Arc<Supervisor>,
}

impl ClientSide {
    /// Begins to serve clients with the settings of the router, and to end their rights on time.
    ///
    /// # Errors
    /// A file that the settings name cannot be used.
    pub fn start(router: Arc<Router>) -> Result<Self, ConfigError> {
        let config = Arc::new(router.config.node.clone());
        let tokens = Trust::load(&config)?.tokens;
        let (me, counters) = (router.me().clone(), Arc::clone(router.counters()));
        let supervisor = Arc::new(Supervisor::new(me, counters, CancellationToken::new()));
        let (tasks, parts) = (Tasks::supervised(&supervisor), Parts::around(router, None));
        let enforcing = leases::enforce(Arc::clone(&parts.permissions), None, tasks.clone());
        tasks.spawn_essential("leases", enforcing);
        let orders = Arc::clone(&parts.orders);
        tasks.spawn_essential("orders", async move { orders.keep_ordering().await });
        let server = parts.client_server(config, None, tokens, None, Vec::new(), &tasks);
        let server = Arc::new(server);
        Ok(Self { server, supervisor })
    }

    /// Serves a new connection from the address `remote`, beginning with its first HTTP request.
    pub fn accept(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        remote: SocketAddr,
    ) {
        self.server.accept_plain(stream, remote);
    }

    /// Returns whether a task has panicked. A real node would only count that, if it was the task of a connection.
    pub fn has_panicked(&self) -> bool {
        let of_connections = self.server.router.counters().connection_panics.get();
        of_connections > 0 || self.supervisor.failure().is_some()
    }
}
