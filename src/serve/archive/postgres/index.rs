//! The migration that builds the index `ringpost_rows_importing`, in the background.
//!
//! On a large table, that takes too long for a transaction, which would block all writers.
//! `CREATE INDEX CONCURRENTLY` blocks none, but it is not atomic: an interrupted build leaves an
//! invalid index. So each step is derived from the catalog, whoever took the previous one, and the
//! migration is recorded only once the index is valid. Nodes work without it meanwhile.
//!
//! Two builds at once would deadlock. A running build shows in `pg_locks`, and a node that starts
//! one holds [`MIGRATION_LOCK`] until it does. A session lock would not work through a pooler.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join4};
use ringpost_base::util::backoff::Backoff;
use ringpost_engine::router::Router;
use ringpost_net::credentials::Reloadable;
use tokio::time::{sleep, timeout};

use super::connection::{BEGIN, DatabaseError, Session};
use super::failures::FailureReporter;
use super::login::PostgresLogin;

/// The advisory lock that ensures only one node migrates at a time.
pub(super) const MIGRATION_LOCK: i64 = i64::from_be_bytes(*b"ringpost");

const VERSION: i32 = 3;
const CREATE: &str = include_str!("migrations/3_importing_index.sql");
const DROP: &str = "DROP INDEX CONCURRENTLY IF EXISTS :schema.ringpost_rows_importing";

/// An SQL condition that is true if queries can use the index.
pub(super) const IS_VALID: &str = "EXISTS (SELECT FROM pg_index
    WHERE indexrelid = to_regclass('ringpost_rows_importing') AND indisvalid)";

/// True while any session builds or drops an index of the table, or vacuums it. That includes the
/// session of a node that was killed, because the server finishes its statement.
const IS_TABLE_BUSY: &str = "
    SELECT EXISTS (SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
        WHERE datname = current_database() AND relation = 'ringpost_rows'::regclass
            AND mode = 'ShareUpdateExclusiveLock')";

/// The settings with which a role or database could cut a build short.
const TIMEOUTS: &str =
    "pg_settings WHERE name IN ('statement_timeout', 'lock_timeout', 'transaction_timeout')";

/// How long a build may take to show in `pg_locks`.
const START_TIME: Duration = Duration::from_secs(1);
/// How long a node waits for a build's answer. The server continues after that, and a later step
/// finds the outcome. It is below the session's own timeout, which is for a silent server.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// Interval at which a node checks on a running build.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Bounds of the pause after an attempt, which grows because each may read the whole table.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_mins(10);

/// Returns whether the migration is still to be recorded.
pub(super) async fn is_pending(session: &Session) -> Result<bool, DatabaseError> {
    let recorded = format!("SELECT FROM ringpost_migrations WHERE version = {VERSION}");
    Ok(session.query(&recorded, &[]).await?.is_empty())
}

/// Returns whether queries can use the index.
pub(super) async fn is_valid(session: &Session) -> Result<bool, DatabaseError> {
    session.value(&format!("SELECT {IS_VALID}")).await
}

/// Records the migration if the index is valid, and returns whether it is.
pub(super) async fn record_if_valid(session: &Session) -> Result<bool, DatabaseError> {
    let is_valid = is_valid(session).await?;
    if is_valid {
        let record =
            format!("INSERT INTO ringpost_migrations VALUES ({VERSION}) ON CONFLICT DO NOTHING");
        session.execute(&record).await?;
    }
    Ok(is_valid)
}

/// What one look at the catalog has led to.
enum Step {
    Done,
    /// Another session is working on the table.
    Waiting,
    /// This session has run a build, or is still running it.
    Started(Session),
}

/// One node's part in the migration.
pub(super) struct IndexMigration {
    pub login: Arc<Reloadable<PostgresLogin>>,
    pub router: Arc<Router>,
    /// The tables' schema, as a quoted SQL identifier.
    pub schema: String,
    /// SQL that sets up a transaction, and fails if the tables do not belong to this cluster.
    pub setup: String,
}

impl IndexMigration {
    /// Returns once the index is valid. Can be canceled at any point.
    pub async fn run(self) {
        let failures = FailureReporter::new(&self.router);
        let mut backoff = Backoff::spread(PAUSE_MIN, PAUSE_MIN, PAUSE_MAX);
        // Closing this session could abort its build.
        let mut builder = None;
        loop {
            match self.step().await {
                Ok(Step::Done) => break,
                Ok(Step::Waiting) => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Ok(Step::Started(session)) => builder = Some(session),
                Err(error) => failures.report(
                    "cannot build the index ringpost_rows_importing, without which `ringpost \
                     archive` does not name unfinished imports; retrying",
                    &error,
                ),
            }
            sleep(backoff.next(rand::random())).await;
        }
        if builder.is_some() {
            tracing::info!(node = %self.router.me(), "built the index ringpost_rows_importing");
        }
    }

    async fn step(&self) -> Result<Step, DatabaseError> {
        let login = self.login.load_full();
        let guard = Session::open(&login).await?;
        guard.execute(&format!("{BEGIN}; {}", self.setup)).await?;
        let lock = format!("SELECT pg_try_advisory_xact_lock({MIGRATION_LOCK})");
        // This comes before the look at the index, which a build that ends in between makes valid.
        let is_free = guard.value(&lock).await? && !guard.value::<bool>(IS_TABLE_BUSY).await?;
        let is_done = record_if_valid(&guard).await?;
        if is_done || !is_free {
            guard.execute("COMMIT").await?;
            return Ok(if is_done { Step::Done } else { Step::Waiting });
        }

        let builder = Session::open(&login).await?;
        tracing::info!(
            node = %self.router.me(),
            "building the index ringpost_rows_importing in the background"
        );
        let release = async {
            sleep(START_TIME).await;
            // Closing the session releases the lock as well.
            _ = guard.execute("COMMIT").await;
        };
        let (answer, ()) = join(timeout(ANSWER_TIME, self.build(&builder)), release).await;
        answer.unwrap_or(Ok(()))?;
        Ok(Step::Started(builder))
    }

    /// Replaces whatever an earlier build has left.
    async fn build(&self, session: &Session) -> Result<(), DatabaseError> {
        // These statements cannot share a transaction, so the timeouts are lifted for the session.
        // They are sent at once, because a pooler keeps a session for as long as it has statements
        // to answer. The sleep gives the last one time to arrive.
        let lift =
            format!("SELECT set_config(name, '0', false) FROM {TIMEOUTS}; SELECT pg_sleep(0.2)");
        let reset = format!("SELECT set_config(name, reset_val, false) FROM {TIMEOUTS}");
        let prefix = format!("{}.", self.schema);
        let [drop, create] = [DROP, CREATE].map(|sql| sql.replace(":schema.", &prefix));
        let (lifted, dropped, created, was_reset) = join4(
            session.execute(&lift),
            session.execute(&drop),
            session.execute(&create),
            session.execute(&reset),
        )
        .await;
        lifted.and(dropped).and(created).and(was_reset)
    }
}
