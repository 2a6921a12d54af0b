//! Locates this cluster's tables, and creates or migrates them as needed.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_chat::Sequence;
use ringpost_engine::router::{ArchivePort, Router, TICK};
use ringpost_net::credentials::Reloadable;
use tokio::time::{Instant, sleep};
use tokio_postgres::types::Type;
use tokio_util::task::AbortOnDropHandle;

use super::connection::{BEGIN, Connection, DatabaseError, Session, literal, settings};
use super::failures::FailureReporter;
use super::index::{self, IndexMigration, MIGRATION_LOCK};
use crate::postgres::PostgresLogin;

/// The migrations that run in a transaction, by version. Each runs once per schema, in this order.
/// Version 3 is in [`index`].
///
/// A migration is never edited, and a new one must stay compatible with nodes running the previous
/// release, which ignore versions that they do not know.
const MIGRATIONS: [(i32, &str); 2] = [
    (1, include_str!("migrations/1_outbox.sql")),
    (2, include_str!("migrations/2_archive.sql")),
];
/// The version without which a node cannot use the tables.
const REQUIRED_VERSION: i32 = MIGRATIONS[MIGRATIONS.len() - 1].0;

/// Timeout for each statement in a migration.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a migration may wait for a table lock. The application's own statements on that table
/// queue behind it for this long.
const MIGRATION_LOCK_TIMEOUT_MS: u32 = 100;
/// After a migration fails to get a lock, none of this node's connections retries it for this long.
const MIGRATION_BACKOFF: Duration = Duration::from_secs(5);

/// How long a node waits to own a partition, which tells it whether it may create the tables.
const PARTITION_WAIT: Duration = Duration::from_secs(5);

/// Counts the missing tables, of those that the migrations create.
const MISSING_TABLES: &str = "
    SELECT count(*) FROM unnest('{migrations, cluster, outbox, outbox_waiting, outbox_failed, relay,
        messages, removals, erased_users, rooms, members, rows, partitions, gaps}'::text[]) AS name
    WHERE to_regclass('ringpost_' || name) IS NULL";

/// Follows the replacement of tables. Rooms no longer expect the rows that those had, and every
/// partition syncs, which archives all that it has in memory.
const ACCEPT_LOSS: &str = "
    SELECT ringpost_lock();
    UPDATE ringpost_rooms SET is_conversation = false WHERE NOT EXISTS (SELECT FROM ringpost_rows);
    UPDATE ringpost_rooms SET checkpoint = NULL, window_start = NULL
    WHERE NOT EXISTS (SELECT FROM ringpost_members);
    UPDATE ringpost_partitions SET generation = generation + 1, writes = 0, is_loss_accepted = true";

/// Lists the schemas that contain any cluster's tables: first the one this node is already using
/// (`$1`), then those in `search_path` order, then the rest.
const SCHEMAS: &str = "
    SELECT quote_ident(nspname), place IS NOT NULL,
        has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AND NOT relrowsecurity
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, array_position(current_schemas(false), nspname) place
    WHERE relname = 'ringpost_cluster' AND relkind = 'r' AND relpersistence <> 't'
    ORDER BY quote_ident(nspname) = $1 DESC, place";

/// A node's handle to the database. Schema names are stored as quoted SQL identifiers.
pub struct Database {
    login: Arc<Reloadable<PostgresLogin>>,
    router: Arc<Router>,
    /// The schema in use. The node sticks with it for as long as it contains the tables, even if
    /// the `search_path` changes.
    schema: Mutex<Option<String>>,
    /// When a migration last timed out waiting for a lock.
    migration_blocked_at: Mutex<Option<Instant>>,
    /// The task that this node last started to build the index.
    index_task: Mutex<Option<AbortOnDropHandle<()>>>,
    failures: FailureReporter,
}

impl std::fmt::Debug for Database {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Database").finish_non_exhaustive()
    }
}

impl Database {
    /// Creates the handle without connecting.
    pub fn new(login: Arc<Reloadable<PostgresLogin>>, router: Arc<Router>) -> Self {
        Self {
            login,
            failures: FailureReporter::new(&router),
            router,
            schema: Mutex::default(),
            migration_blocked_at: Mutex::default(),
            index_task: Mutex::default(),
        }
    }

    /// Connects, and ensures that the tables exist and belong to this cluster. Statements on the
    /// connection time out after `statement_timeout`.
    pub(super) async fn connect(
        &self,
        statement_timeout: Duration,
    ) -> Result<Connection, DatabaseError> {
        let login = Arc::downgrade(&self.login.load_full());
        let (session, schema, _) = self.open(false).await?;
        let setup = self.setup(&schema, statement_timeout);
        Ok(Connection::new(session, login, setup))
    }

    /// Returns the SQL that sets up a transaction, and fails if the tables in `schema` do not
    /// belong to this cluster.
    fn setup(&self, schema: &str, statement_timeout: Duration) -> String {
        let settings = settings(statement_timeout);
        let cluster = literal(self.cluster());
        format!("{settings}; SET LOCAL search_path = {schema}; SELECT ringpost_check({cluster})")
    }

    /// Creates the tables that are missing. See
    /// [`ArchiveStore::create_tables`](crate::ArchiveStore::create_tables).
    pub(super) async fn create_tables(&self) -> Result<u64, DatabaseError> {
        Ok(self.open(true).await?.2)
    }

    /// Connects and migrates. Also returns the tables' schema, and the result of
    /// [`Self::migrate`].
    async fn open(&self, is_forced: bool) -> Result<(Session, String, u64), DatabaseError> {
        let session = Session::open(&self.login.load_full()).await?;
        let begin = format!("{BEGIN}; {}", settings(MIGRATION_TIMEOUT));
        session.execute(&begin).await?;
        let schema = self.find_schema(&session).await?;
        // Search only this schema, or a missing table could resolve to another cluster's table.
        let set_search_path = format!("SET LOCAL search_path = {schema}");
        session.execute(&set_search_path).await?;
        let created = self.migrate(&session, &schema, is_forced).await?;
        // Once the migration is recorded, a missing index usually means that `pg_restore` is about
        // to create it, which would fail if a node had. So only the first connection checks.
        let is_first = locked(&self.schema).as_ref() != Some(&schema);
        let needs_index =
            index::is_pending(&session).await? || is_first && !index::is_valid(&session).await?;
        session.execute("COMMIT").await?;
        if locked(&self.schema).replace(schema.clone()).as_ref() != Some(&schema) {
            tracing::info!(node = %self.router.me(), %schema, "using the tables in PostgreSQL");
            *locked(&self.index_task) = None;
        }
        if needs_index {
            self.build_index(&schema);
        }
        Ok((session, schema, created))
    }

    /// Starts the index's migration in the background, unless it is running.
    fn build_index(&self, schema: &str) {
        let mut task = locked(&self.index_task);
        if task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let migration = IndexMigration {
                login: Arc::clone(&self.login),
                router: Arc::clone(&self.router),
                schema: schema.to_owned(),
                setup: self.setup(schema, MIGRATION_TIMEOUT),
            };
            *task = Some(AbortOnDropHandle::new(tokio::spawn(migration.run())));
        }
    }

    /// Returns whether the cluster has used an archive, or `None` if this node owns no partition
    /// and cannot tell.
    fn has_archived(&self) -> Option<bool> {
        let mut has_archived = (!self.router.config.has_archive()).then_some(false);
        if has_archived.is_none() {
            ArchivePort(Arc::clone(&self.router)).read_all(|_, view| {
                let is_synced = view.replica.sync_state().sequence > Sequence::default();
                has_archived = has_archived.max(Some(is_synced));
            });
        }
        has_archived
    }

    fn cluster(&self) -> &str {
        &self.router.config.node.cluster
    }

    /// Returns the schema that contains this cluster's tables, falling back to the first schema in
    /// the `search_path`.
    async fn find_schema(&self, session: &Session) -> Result<String, DatabaseError> {
        let used = locked(&self.schema).clone();
        let first: Option<String> = session
            .value("SELECT quote_ident(current_schema())")
            .await?;
        let mut is_first_taken = false;
        let mut warning = None;
        for row in session.query(SCHEMAS, &[(&used, Type::TEXT)]).await? {
            let (schema, is_in_path, is_readable): (String, bool, bool) =
                (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
            if used.as_ref() == Some(&schema) {
                // Without permission to use the schema, this qualified query reports the real
                // cause. An unqualified name would merely not be found.
                owner(session, &schema).await?;
                if !is_in_path {
                    self.failures.warn(
                        "the PostgreSQL schema in use is no longer in the search_path; this node \
                         keeps using it, but a node that starts will not find the tables",
                        &schema,
                    );
                }
                return Ok(schema);
            }
            if first.as_ref() == Some(&schema) {
                let owner = owner(session, &schema).await?;
                if owner.is_none_or(|owner| owner == self.cluster()) {
                    return Ok(schema);
                }
                is_first_taken = true;
            } else if !is_readable {
                let message = "a PostgreSQL schema has tables that this user cannot read; \
                    ignoring them, which is wrong if they belong to this cluster";
                warning.get_or_insert((message, schema));
            } else if owner(session, &schema).await?.as_deref() == Some(self.cluster()) {
                if is_in_path {
                    return Ok(schema);
                }
                // They may belong to another cluster with the same name, so warn instead of using
                // them or failing.
                let message = "a PostgreSQL schema outside the search_path has tables for a \
                    cluster with this name; ignoring them, so their rows will not be visible";
                warning = Some((message, schema));
            }
        }
        if let Some((message, schema)) = warning.filter(|_| !is_first_taken) {
            self.failures.warn(message, &schema);
        }
        if let Some(schema) = &used {
            self.failures.warn(
                "the tables have disappeared from their PostgreSQL schema",
                schema,
            );
        }
        first.ok_or(DatabaseError::NoSchema)
    }

    /// Runs any pending migrations, and claims the tables if no cluster has yet.
    ///
    /// A cluster that has used an archive does neither in a database without its tables, which may
    /// be about to be restored, unless `is_forced`. Returns how many missing tables that created.
    ///
    /// If there is nothing to do, this neither waits for other nodes nor needs permission to create
    /// tables.
    async fn migrate(
        &self,
        session: &Session,
        schema: &str,
        is_forced: bool,
    ) -> Result<u64, DatabaseError> {
        let mut missing = 0;
        if is_forced {
            missing = session.value::<i64>(MISSING_TABLES).await?.unsigned_abs();
        }
        let is_repair = missing > 0;
        let is_claimed = self.is_claimed(session, schema).await?;
        if is_claimed && !is_repair && version(session).await? >= REQUIRED_VERSION {
            return Ok(0);
        }
        let deadline = Instant::now() + PARTITION_WAIT;
        while !is_claimed && self.has_archived().is_none() && Instant::now() < deadline {
            sleep(TICK).await;
        }
        // Another node's migrations may take longer than the usual wait for a lock.
        let lock =
            format!("SET LOCAL lock_timeout = 0; SELECT pg_advisory_xact_lock({MIGRATION_LOCK})");
        session.execute(&lock).await?;
        // Check again, because another node may have taken the lock first.
        let is_claimed = self.is_claimed(session, schema).await?;
        let applied = if is_repair {
            0
        } else {
            version(session).await?
        };
        if (!is_claimed || applied == 0) && !is_forced && self.has_archived() != Some(false) {
            return Err(DatabaseError::NoTables);
        }
        if applied == 0 {
            let create =
                "CREATE TABLE IF NOT EXISTS ringpost_migrations (version integer PRIMARY KEY)";
            session.execute(create).await?;
        }
        for (version, migration) in MIGRATIONS.iter().filter(|(version, _)| *version > applied) {
            let record = format!(
                "INSERT INTO ringpost_migrations VALUES ({version}) ON CONFLICT DO NOTHING"
            );
            self.run_migration(session, migration).await?;
            session.execute(&record).await?;
        }
        index::record_if_valid(session).await?;
        // Leave the tables alone if a restore has created them.
        session.execute("SELECT ringpost_expect_keys()").await?;
        if !is_claimed {
            let claim = "INSERT INTO ringpost_cluster (name) VALUES ($1)";
            session
                .query(claim, &[(&self.cluster(), Type::TEXT)])
                .await?;
        }
        if is_repair {
            session.execute(ACCEPT_LOSS).await?;
        }
        Ok(missing)
    }

    /// Runs one migration, unless another session holds a lock that it needs or recently did.
    async fn run_migration(&self, session: &Session, migration: &str) -> Result<(), DatabaseError> {
        // Every new connection gets here, so without a backoff one of them would always be queued
        // for the lock.
        let blocked_at = *locked(&self.migration_blocked_at);
        if blocked_at.is_some_and(|at| at.elapsed() < MIGRATION_BACKOFF) {
            return Err(DatabaseError::MigrationBlocked);
        }
        let limit = format!("SET LOCAL lock_timeout = {MIGRATION_LOCK_TIMEOUT_MS}");
        session.execute(&limit).await?;
        match session.execute(migration).await {
            Err(error) if error.is_lock_timeout() => {
                *locked(&self.migration_blocked_at) = Some(Instant::now());
                Err(DatabaseError::MigrationBlocked)
            }
            result => result,
        }
    }

    /// Returns whether this cluster has claimed the tables. Fails if another cluster has.
    async fn is_claimed(&self, session: &Session, schema: &str) -> Result<bool, DatabaseError> {
        if !exists(session, "ringpost_cluster").await? {
            return Ok(false);
        }
        match owner(session, schema).await? {
            Some(owner) if owner != self.cluster() => Err(DatabaseError::OtherCluster {
                schema: schema.to_owned(),
                owner,
                own: self.cluster().to_owned(),
            }),
            owner => Ok(owner.is_some()),
        }
    }
}

/// Returns whether `table` exists. This queries the catalog instead of using `to_regclass`, whose
/// cache may miss a table that another node has just created.
async fn exists(session: &Session, table: &str) -> Result<bool, DatabaseError> {
    let statement = format!(
        "SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = current_schema() AND tablename = '{table}')"
    );
    session.value(&statement).await
}

/// Returns the highest version that has been applied.
async fn version(session: &Session) -> Result<i32, DatabaseError> {
    if !exists(session, "ringpost_migrations").await? {
        return Ok(0);
    }
    let statement = "SELECT coalesce(max(version), 0) FROM ringpost_migrations";
    session.value(statement).await
}

/// Returns the name of the cluster that has claimed a schema's tables.
async fn owner(session: &Session, schema: &str) -> Result<Option<String>, DatabaseError> {
    let statement = format!("SELECT (SELECT name FROM {schema}.ringpost_cluster)");
    session.value(&statement).await
}
