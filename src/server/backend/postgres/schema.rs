//! Finds the tables of this cluster, and creates and migrates them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use tokio::time::Instant;
use tokio_postgres::types::Type;

use super::connection::{Connection, DatabaseError, Session, begin, literal};
use super::failures::FailureReporter;
use crate::credentials::{PostgresLogin, Reloaded};
use crate::router::Router;

/// Each runs once in a schema, in this order. A released one never changes, and a new one must let the nodes of the
/// release before it go on.
const MIGRATIONS: [&str; 4] = [
    include_str!("migrations/1_outbox.sql"),
    include_str!("migrations/2_archive.sql"),
    include_str!("migrations/3_checks.sql"),
    include_str!("migrations/4_reactions.sql"),
];

/// The advisory lock under which one node migrates at a time.
const LOCK: i64 = i64::from_be_bytes(*b"ringpost");
/// Maximum time for one statement of a migration.
const MIGRATION_TIME: Duration = Duration::from_secs(10);
/// Maximum wait of a migration for a lock. The application's statements on that table queue behind it for so long.
const MIGRATION_LOCK_TIME_MS: u32 = 100;
/// Time for which no connection of a node tries to migrate after one has not got a lock.
const MIGRATION_PAUSE: Duration = Duration::from_secs(5);
/// Maximum wait for a lock on a table or a row. Below the usual `deadlock_timeout`: if an operator's statement on several tables
/// meets a transaction of ours, ours has to give way.
const LOCK_TIME_MS: u32 = 750;

/// The schemas that have tables of some cluster: the one that the node has used so far (`$1`), then those of the `search_path`
/// in its order, then all others.
const SCHEMAS: &str = "
    SELECT quote_ident(nspname), place IS NOT NULL,
        has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AND NOT relrowsecurity
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, array_position(current_schemas(false), nspname) place
    WHERE relname = 'ringpost_cluster' AND relkind = 'r' AND relpersistence <> 't'
    ORDER BY quote_ident(nspname) = $1 DESC, place";

/// The database as one node uses it. Names of schemas are quoted for SQL.
pub(crate) struct Database {
    login: Arc<Reloaded<PostgresLogin>>,
    router: Arc<Router>,
    /// The schema that the node has used so far. It stays there while that has tables, whatever becomes of the `search_path`.
    schema: Mutex<Option<String>>,
    /// When a migration last failed to get a lock.
    migration_blocked_at: Mutex<Option<Instant>>,
    failures: FailureReporter,
}

impl Database {
    /// Makes no connection yet.
    pub fn new(login: Arc<Reloaded<PostgresLogin>>, router: Arc<Router>) -> Self {
        Self {
            login,
            failures: FailureReporter::new(&router),
            router,
            schema: Mutex::default(),
            migration_blocked_at: Mutex::default(),
        }
    }

    /// Connects, and makes sure that the tables are there and belong to this cluster. The server ends a statement of the
    /// connection after `statement_time`.
    pub(super) async fn connect(
        &self,
        statement_time: Duration,
    ) -> Result<Connection, DatabaseError> {
        let session = Session::open(&self.login.load_full()).await?;
        session.execute(&begin(MIGRATION_TIME)).await?;
        if session.value("SELECT pg_is_in_recovery()").await? {
            return Err(DatabaseError::Standby);
        }
        let schema = self.find_schema(&session).await?;
        // No other schema, or a missing table could be taken for that of another cluster.
        let enter = format!("SET LOCAL search_path = {schema}");
        session.execute(&enter).await?;
        self.migrate(&session, &schema).await?;
        session.execute("COMMIT").await?;
        if locked(&self.schema).replace(schema.clone()).as_ref() != Some(&schema) {
            tracing::info!(node = %self.router.me(), %schema, "this node uses the tables in PostgreSQL");
        }
        let (begin, cluster) = (begin(statement_time), literal(self.cluster()));
        let begin = format!(
            "{begin}; {enter}; SET LOCAL lock_timeout = {LOCK_TIME_MS}; SELECT ringpost_check({cluster})"
        );
        Ok(Connection::new(session, begin))
    }

    fn cluster(&self) -> &str {
        &self.router.config.node.cluster
    }

    /// Returns the schema that has the tables of this cluster, or else the first one of the `search_path`.
    async fn find_schema(&self, session: &Session) -> Result<String, DatabaseError> {
        let used = locked(&self.schema).clone();
        let first: Option<String> = session
            .value("SELECT quote_ident(current_schema())")
            .await?;
        let (mut is_first_taken, mut doubtful) = (false, None);
        for row in session.query(SCHEMAS, &[(&used, Type::TEXT)]).await? {
            let (schema, is_in_path, is_readable): (String, bool, bool) =
                (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
            if used.as_ref() == Some(&schema) {
                // Without the right to use the schema this fails, where an unqualified name would only not be found.
                owner(session, &schema).await?;
                if !is_in_path {
                    self.failures.warn("in PostgreSQL the schema of the tables is no longer in the search_path; this node goes on there, but one that starts will not find them", &schema);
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
                let what = "in PostgreSQL a schema has tables that this user cannot read; this node makes new ones, which is wrong if those are of its cluster";
                doubtful.get_or_insert((what, schema));
            } else if owner(session, &schema).await?.as_deref() == Some(self.cluster()) {
                if is_in_path {
                    return Ok(schema);
                }
                // It may be another cluster with the same name, so these tables are neither used nor an error.
                let what = "in PostgreSQL a schema outside the search_path has tables of a cluster with this name; this node makes new ones, and will not see those rows";
                doubtful = Some((what, schema));
            }
        }
        if let Some((what, schema)) = doubtful.filter(|_| !is_first_taken) {
            self.failures.warn(what, &schema);
        }
        if let Some(schema) = &used {
            self.failures.warn(
                "in PostgreSQL the tables are gone from their schema; this node makes new ones",
                schema,
            );
        }
        first.ok_or(DatabaseError::NoSchema)
    }

    /// Runs the missing migrations, and claims tables that have no cluster. With nothing to do it waits for no other node, and
    /// needs no right to create a table.
    async fn migrate(&self, session: &Session, schema: &str) -> Result<(), DatabaseError> {
        if self.is_claimed(session, schema).await? && version(session).await? >= MIGRATIONS.len() {
            return Ok(());
        }
        let lock = format!("SELECT pg_advisory_xact_lock({LOCK})");
        session.execute(&lock).await?;
        // Another node may have been first.
        let is_claimed = self.is_claimed(session, schema).await?;
        if !exists(session, "ringpost_migrations").await? {
            let create = "CREATE TABLE ringpost_migrations (version integer PRIMARY KEY)";
            session.execute(create).await?;
        }
        let done = version(session).await?;
        for (version, migration) in (1..).zip(MIGRATIONS).skip(done) {
            let note = format!("INSERT INTO ringpost_migrations VALUES ({version})");
            self.run_migration(session, migration).await?;
            session.execute(&note).await?;
        }
        if !is_claimed {
            let claim = "INSERT INTO ringpost_cluster (name) VALUES ($1)";
            session
                .query(claim, &[(&self.cluster(), Type::TEXT)])
                .await?;
        }
        Ok(())
    }

    /// Runs one migration, unless another session holds a lock that it needs, or has just held one.
    async fn run_migration(&self, session: &Session, migration: &str) -> Result<(), DatabaseError> {
        // Each new connection comes here, so without a pause one of them would always be in the queue for the lock.
        let blocked_at = *locked(&self.migration_blocked_at);
        if blocked_at.is_some_and(|at| at.elapsed() < MIGRATION_PAUSE) {
            return Err(DatabaseError::MigrationBlocked);
        }
        let limit = format!("SET LOCAL lock_timeout = {MIGRATION_LOCK_TIME_MS}");
        session.execute(&limit).await?;
        match session.execute(migration).await {
            Err(error) if error.is_lock_timeout() => {
                *locked(&self.migration_blocked_at) = Some(Instant::now());
                Err(DatabaseError::MigrationBlocked)
            }
            result => result,
        }
    }

    /// Returns whether this cluster has claimed the tables. Fails if another one has.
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

/// Asks the catalog and not `to_regclass`, whose cache may not know what another node has just created.
async fn exists(session: &Session, table: &str) -> Result<bool, DatabaseError> {
    let statement = format!(
        "SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = current_schema() AND tablename = '{table}')"
    );
    session.value(&statement).await
}

/// Returns the number of migrations that have run.
async fn version(session: &Session) -> Result<usize, DatabaseError> {
    if !exists(session, "ringpost_migrations").await? {
        return Ok(0);
    }
    let statement = "SELECT coalesce(max(version), 0) FROM ringpost_migrations";
    let version: i32 = session.value(statement).await?;
    Ok(version.try_into().unwrap_or_default())
}

/// Returns the name of the cluster that has claimed the tables of a schema.
async fn owner(session: &Session, schema: &str) -> Result<Option<String>, DatabaseError> {
    let statement = format!("SELECT (SELECT name FROM {schema}.ringpost_cluster)");
    session.value(&statement).await
}
