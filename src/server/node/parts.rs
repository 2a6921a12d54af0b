//! Creates the router of a node and the parts around it, and connects them. Nothing runs yet.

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
use crate::handler::{Handle, Program};
use crate::router::{ArchiveRequest, Hooks, Router, RouterConfig};
use crate::runtime::clock::SystemClock;
use crate::runtime::tasks::Tasks;
use crate::service::{BackendService, Readiness};
use crate::session::{CommandRelay, Orders, Permissions, SessionContext};
use crate::storage::{self, JournalWriter};

/// The state that the listeners and the tasks of a node share. Each of them gets only the parts that it needs.
#[derive(Debug)]
pub(super) struct Parts {
    pub router: Arc<Router>,
    pub gauges: Arc<Gauges>,

    // The router reports to these through its hooks.
    /// `None` without `--webhook-url`.
    pub webhooks: Option<Arc<Webhooks>>,
    /// `None` without `--access-url`.
    pub access_backend: Option<Arc<AccessBackend>>,
    pub relay: Arc<CommandRelay>,
    /// The receiver of requests to the archive. `None` without `--archive`, and after the archive's task has taken it.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    pub archive_requests: Mutex<Option<mpsc::Receiver<ArchiveRequest>>>,

    // These call the router.
    pub permissions: Arc<Permissions>,
    pub orders: Arc<Orders>,
    pub service: Arc<BackendService>,
    pub readiness: Arc<Readiness>,
}

impl Parts {
    /// Creates the parts of a node that is alone in `view`. With a data directory, reads it and returns its writer.
    pub fn new(
        config: &Config,
        trust: &Trust,
        view: Arc<View>,
    ) -> Result<(Self, Option<JournalWriter>), StartError> {
        let mut settings = RouterConfig::new(config, Arc::clone(&trust.access));
        settings.ticket_key = trust.tokens.is_some().then(|| TicketKey(rand::random()));
        // Session ids start at a random number, so that they do not reveal the load.
        let first_session = rand::random_range(0..1 << 48);
        let router = Router::new(view, settings, first_session, Arc::new(SystemClock));

        let (counters, gauges) = (router.counters(), Arc::<Gauges>::default());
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
            storage::open(router, config).map_err(StartError::of_data_dir)?;
        let parts = Self {
            gauges,
            webhooks,
            relay,
            archive_requests: archive_requests.into(),
            ..Self::around(router, access_backend)
        };
        Ok((parts, journal_writer))
    }

    /// Creates the parts around a router that has no hooks: it sends no webhooks, and passes no commands to the relay.
    pub fn around(router: Arc<Router>, access_backend: Option<Arc<AccessBackend>>) -> Self {
        let permissions = Arc::new(Permissions::new(Arc::clone(&router)));
        let access_cache = access_backend.clone().map(|backend| backend as _);
        let queue_bytes_max = router.config.node.limits.peer_queue_bytes_max;
        Self {
            orders: Orders::start(&router, Arc::clone(&permissions), access_cache),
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

    /// Returns a handle for the program. It works until `tasks` are stopped.
    pub fn handle(&self, tasks: &Tasks) -> Handle {
        Handle {
            router: Arc::clone(&self.router),
            permissions: Arc::clone(&self.permissions),
            service: Arc::clone(&self.service),
            stop: tasks.stop.clone(),
        }
    }

    /// Creates what the connections of clients share.
    pub fn client_server(
        &self,
        config: Arc<Config>,
        program: Option<Program>,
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
            program,
            handle: self.handle(tasks),
            frames: FrameLimits::for_messages_of(limits.message_bytes_max),
            tokens,
            anonymous_ids: AnonymousIds::default(),
            sessions,
            relay: Arc::clone(&self.relay),
            allowed_origins,
            compressor: Compressor::default(),
            rejected_origins_log: Mutex::default(),
            locates: Mutex::default(),
            admission: Admission::new(&config).into(),
            strangers: frontend::unfinished_budget(limits.message_bytes_max),
            rejected_clients_log: Mutex::default(),
            rejected_proxy_headers_log: Mutex::default(),
            warned_of_unnamed_clients: Once::new(),
            tls,
            started: Instant::now(),
            tasks: tasks.clone(),
            config,
        }
    }
}
