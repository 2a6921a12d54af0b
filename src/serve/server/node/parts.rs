//! Constructs a node's router and the components around it, and wires them together. No tasks are
//! started here.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, Once};

use ringpost_base::limits::admission::Admission;
use ringpost_centrifugo::Centrifugo;
use ringpost_cluster::ring::view::View;
use ringpost_common::config::Config;
use ringpost_common::metrics::gauges::Gauges;
use ringpost_frontend::endpoint::Endpoints;
use ringpost_messaging::auth::login::TicketKey;
use ringpost_messaging::limits::anonymous::AnonymousIds;
use ringpost_protocol::websocket::frame::{Compressor, FrameLimits};
use ringpost_protocol::websocket::handshake::AllowedOrigin;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::error::StartError;
use super::host::{NodeHost, mode};
use crate::backend::access::AccessBackend;
use crate::backend::webhook::Webhooks;
use crate::trust::Trust;
#[cfg(feature = "postgres")]
use ringpost_archive::postgres;
use ringpost_archive::sqlite::{self, SqliteStore};
use ringpost_archive::{Archive, ArchiveStore};
use ringpost_engine::handler::{Handle, Handler};
use ringpost_engine::router::{ArchiveRequest, Hooks, Router, RouterConfig};
use ringpost_engine::service::{BackendService, Readiness};
use ringpost_engine::session::{CommandRelay, Permissions, SessionCommands, SessionContext};
use ringpost_engine::token_keys::TokenKeys;
use ringpost_frontend as frontend;
use ringpost_net::credentials::{PeerTls, ServerTls};
use ringpost_net::peer::PeerGate;
use ringpost_net::runtime::clock::SystemClock;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_storage as storage;
use ringpost_storage::JournalWriter;

/// The endpoints of all client protocols. Register new protocols here.
pub(super) const ENDPOINTS: Endpoints = &[&frontend::Native, &Centrifugo];

/// Returns the paths used by all client protocols, which a proxy must forward to the nodes.
pub fn client_paths() -> Vec<&'static str> {
    frontend::client_paths(ENDPOINTS)
}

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
    pub archive_requests: Mutex<Option<mpsc::Receiver<ArchiveRequest>>>,

    // Components that call the router.
    /// `None` unless `--archive` is set.
    pub archive: Option<Arc<Archive>>,
    /// `None` unless `--postgres-url-file` is set.
    #[cfg(feature = "postgres")]
    pub postgres: Option<Arc<postgres::Database>>,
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
        let (router, archive_requests) = if config.archive.enabled {
            let (router, requests) = router.with_archive();
            (router, Some(requests))
        } else {
            (router, None)
        };
        // This comes first, because a new data directory would store the wrong count.
        check_sqlite_partitions(config)?;
        let (router, journal_writer) =
            storage::open(router, config).map_err(StartError::from_storage)?;
        if let Some(path) = config.data_dir.clone()
            && !config.archive.enabled
            && router.stats().has_passive_rooms()
        {
            let reason = "some of its conversations are passive, so they exist only in the \
                archive; start the node with --archive and the same database as before"
                .to_owned();
            return Err(StartError::DataDir { path, reason });
        }
        if !config.archive.enabled && router.stats().was_archived() {
            tracing::warn!(node = %config.id,
                "this node has had an archive, and without --archive, history and backups lack the \
                 messages that only the archive has");
        }

        let store = open_sqlite(config)?;
        #[cfg(feature = "postgres")]
        let postgres = trust
            .postgres
            .clone()
            .map(|login| Arc::new(postgres::Database::new(login, Arc::clone(&router))));
        #[cfg(feature = "postgres")]
        let store = store.or_else(|| {
            let database = postgres.clone().filter(|_| config.archive.enabled)?;
            Some(Arc::new(postgres::PostgresStore::new(database)))
        });
        let archive = store.map(|store| Arc::new(Archive::new(Arc::clone(&router), store)));
        let parts = Self {
            archive,
            #[cfg(feature = "postgres")]
            postgres,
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
            archive: None,
            #[cfg(feature = "postgres")]
            postgres: None,
        }
    }

    /// Creates the gate that decides which peers this node may talk to.
    pub fn peer_gate(&self, config: &Config, tls: Option<Arc<PeerTls>>) -> PeerGate {
        let seeds = Arc::clone(&self.readiness.seeds);
        PeerGate::new(seeds, config, mode(config), tls, self.host())
    }

    pub(super) fn host(&self) -> Arc<NodeHost> {
        let store = self.archive.as_ref().map(|archive| archive.store());
        Arc::new(NodeHost {
            router: Arc::clone(&self.router),
            readiness: Arc::clone(&self.readiness),
            archive_file: store.map(ArchiveStore::file_id),
        })
    }

    /// Returns an application [`Handle`] that works until `tasks` is stopped.
    pub fn handle(&self, tasks: &Tasks) -> Handle {
        Handle::new(
            Arc::clone(&self.router),
            Arc::clone(&self.service),
            Arc::clone(&self.permissions),
            tasks.stop.clone(),
        )
    }

    /// Creates the state shared by all client connections.
    pub fn client_server(
        &self,
        config: Arc<Config>,
        handler: Option<Arc<dyn Handler>>,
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

/// Fails if the node has an SQLite archive with another partition count. Any other problem with the
/// file is left for [`open_sqlite`] to report.
fn check_sqlite_partitions(config: &Config) -> Result<(), StartError> {
    let mismatch = |path: PathBuf| {
        let database = sqlite::Database::open(&path, rand::random_range(1..=u64::MAX)).ok()?;
        let reason = database.owner(0).ok()??.claim.partitions_mismatch(config)?;
        Some(StartError::Sqlite { path, reason })
    };
    let existing = config.sqlite_file().filter(|path| path.exists());
    existing.and_then(mismatch).map_or(Ok(()), Err)
}

/// Opens the archive's SQLite database, if the node uses one. The data directory must exist.
fn open_sqlite(config: &Config) -> Result<Option<Arc<dyn ArchiveStore>>, StartError> {
    let Some(path) = config.sqlite_file() else {
        return Ok(None);
    };
    match SqliteStore::open(&path) {
        Ok(store) => Ok(Some(Arc::new(store))),
        Err(error) => {
            let reason = error.to_string();
            Err(StartError::Sqlite { path, reason })
        }
    }
}
