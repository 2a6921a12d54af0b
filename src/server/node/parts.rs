//! Constructs a node's router and the components around it, and wires them together. No tasks are
//! started here.

use std::sync::{Arc, Mutex, Once};

use ringpost_base::config::Config;
use ringpost_base::metrics::gauges::Gauges;
use ringpost_cluster::ring::view::View;
use ringpost_messaging::auth::login::TicketKey;
use ringpost_messaging::limits::admission::Admission;
use ringpost_messaging::limits::anonymous::AnonymousIds;
use ringpost_protocol::websocket::frame::{Compressor, FrameLimits};
use ringpost_protocol::websocket::handshake::AllowedOrigin;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::error::StartError;
use crate::backend::access::AccessBackend;
use crate::backend::webhook::Webhooks;
use crate::credentials::{ServerTls, TokenKeys, Trust};
use crate::frontend;
use crate::handler::{Handle, NodeHandler};
use crate::router::{ArchiveRequest, Hooks, Router, RouterConfig};
use crate::runtime::clock::SystemClock;
use crate::runtime::tasks::Tasks;
use crate::service::{BackendService, Readiness};
use crate::session::{CommandRelay, Permissions, SessionCommands, SessionContext};
use crate::storage::{self, JournalWriter};

/// The components shared by a node's listeners and tasks. Each listener or task is given only the
/// ones it needs.
#[derive(Debug)]
pub(super) struct Parts {
    pub router: Arc<Router>,
    pub gauges: Arc<Gauges>,

    // Components that the router calls through its hooks.
    /// `None` unless `--webhook-url` is set.
    pub webhooks: Option<Arc<Webhooks>>,
    /// `None` unless `--access-url` is set.
    pub access_backend: Option<Arc<AccessBackend>>,
    pub relay: Arc<CommandRelay>,
    /// The router's requests to the archive. `None` if `--archive` is not set, or once the archive
    /// task has taken the receiver.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    pub archive_requests: Mutex<Option<mpsc::Receiver<ArchiveRequest>>>,

    // Components that call the router.
    pub permissions: Arc<Permissions>,
    pub orders: Arc<SessionCommands>,
    pub service: Arc<BackendService>,
    pub readiness: Arc<Readiness>,
}

impl Parts {
    /// Creates the components for a node that is the only member of `view`. If a data directory is
    /// configured, this loads it and also returns its journal writer.
    pub fn new(
        config: &Config,
        trust: &Trust,
        view: Arc<View>,
    ) -> Result<(Self, Option<JournalWriter>), StartError> {
        let mut settings = RouterConfig::new(config, Arc::clone(&trust.access));
        settings.ticket_key = trust.tokens.is_some().then(|| TicketKey(rand::random()));
        // Start session IDs at a random number, so that they do not reveal the node's load.
        let first_session = rand::random_range(0..1 << 48);
        let router = Router::new(view, settings, first_session, Arc::new(SystemClock));

        let counters = router.counters();
        let gauges = Arc::<Gauges>::default();
        let webhooks = Webhooks::new(config, trust, counters, &gauges).map(Arc::new);
        let access_backend = AccessBackend::new(config, trust, counters).map(Arc::new);
        let relay = Arc::new(CommandRelay::new(config.limits.peer_queue_bytes_max));
        let router = router.with_hooks(Hooks {
            events: webhooks.clone().map(|webhooks| webhooks as _),
            commands: Some(Arc::clone(&relay) as _),
        });
        let (router, archive_requests) = if config.postgres.archive {
            let (router, requests) = router.with_archive();
            (router, Some(requests))
        } else {
            (router, None)
        };
        let (router, journal_writer) =
            storage::open(router, config).map_err(StartError::from_storage)?;
        let parts = Self {
            gauges,
            webhooks,
            relay,
            archive_requests: archive_requests.into(),
            ..Self::from_router(router, access_backend)
        };
        Ok((parts, journal_writer))
    }

    /// Creates the components for an existing router without installing any hooks, so the router
    /// sends no webhooks and passes no commands to the relay.
    pub fn from_router(router: Arc<Router>, access_backend: Option<Arc<AccessBackend>>) -> Self {
        let permissions = Arc::new(Permissions::new(Arc::clone(&router)));
        let access_cache = access_backend.clone().map(|backend| backend as _);
        let queue_bytes_max = router.config.node.limits.peer_queue_bytes_max;
        Self {
            orders: SessionCommands::start(&router, Arc::clone(&permissions), access_cache),
            permissions,
            service: Arc::new(BackendService::new(Arc::clone(&router))),
            readiness: Arc::new(Readiness::new(Arc::clone(&router))),
            router,
            gauges: Arc::default(),
            webhooks: None,
            access_backend,
            relay: Arc::new(CommandRelay::new(queue_bytes_max)),
            archive_requests: Mutex::default(),
        }
    }

    /// Returns an application [`Handle`] that works until `tasks` is stopped.
    pub fn handle(&self, tasks: &Tasks) -> Handle {
        Handle {
            router: Arc::clone(&self.router),
            permissions: Arc::clone(&self.permissions),
            service: Arc::clone(&self.service),
            stop: tasks.stop.clone(),
        }
    }

    /// Creates the state shared by all client connections.
    pub fn client_server(
        &self,
        config: Arc<Config>,
        handler: Option<NodeHandler>,
        tokens: Option<Arc<TokenKeys>>,
        tls: Option<ServerTls>,
        allowed_origins: Vec<AllowedOrigin>,
        tasks: &Tasks,
    ) -> frontend::Server {
        let limits = &config.limits;
        let sessions = SessionContext::new(
            Arc::clone(&self.router),
            Arc::clone(&self.permissions),
            Arc::clone(&config),
            tokens.clone().map(|keys| keys as _),
            self.access_backend.clone().map(|backend| backend as _),
        );
        frontend::Server {
            router: Arc::clone(&self.router),
            readiness: Arc::clone(&self.readiness),
            handler,
            handle: self.handle(tasks),
            frames: FrameLimits::for_message_size(limits.message_bytes_max),
            tokens,
            anonymous_ids: AnonymousIds::default(),
            sessions,
            relay: Arc::clone(&self.relay),
            allowed_origins,
            compressor: Compressor::default(),
            rejected_origins_log: Mutex::default(),
            locate_bucket: Mutex::default(),
            admission: Admission::new(&config).into(),
            pre_auth: frontend::pre_auth_budget(limits.message_bytes_max),
            rejected_clients_log: Mutex::default(),
            rejected_proxy_headers_log: Mutex::default(),
            missing_forwarded_warning: Once::new(),
            tls,
            started: Instant::now(),
            tasks: tasks.clone(),
            config,
        }
    }
}
