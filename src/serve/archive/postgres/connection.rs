//! Database connections. Every statement has a timeout, and no transaction leaves settings behind
//! in the session.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::{join_all, join3};
use ringpost_base::util::lock::locked;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::{FromSqlOwned, ToSql, Type};
use tokio_postgres::{Client, Config, NoTls, Row, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use crate::columns::InvalidRow;
use crate::postgres::PostgresLogin;

/// Client-side timeout for connecting and for each statement. It is longer than the server-side
/// timeouts, which produce more informative errors.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a statement may wait for a table or row lock. This is below the default
/// `deadlock_timeout`, so that if an operator's multi-table statement deadlocks with one of our
/// transactions, ours is the one that is aborted.
const LOCK_TIMEOUT_MS: u32 = 750;

/// Statement parameters with explicit types. Supplying the types lets the driver avoid a named
/// prepared statement, which would outlive the transaction.
pub(super) type Parameters<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// Begins a transaction in which each statement sees what was committed before it started.
pub(super) const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
/// Begins a transaction in which all statements see the same data.
const BEGIN_SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// Returns the SQL that applies a transaction's settings:
///
/// - Each statement times out after `statement_timeout`, or sooner if it is waiting for a lock.
/// - The server aborts the transaction of a node that is paused or cut off, which releases its
///   locks.
/// - Sequential scans are disabled, because the statistics of a queue table are usually wrong and
///   would mislead the planner.
/// - A row security policy that would hide rows raises an error instead.
pub(super) fn settings(statement_timeout: Duration) -> String {
    let settings = [
        (
            "statement_timeout",
            &*statement_timeout.as_millis().to_string(),
        ),
        ("lock_timeout", &LOCK_TIMEOUT_MS.to_string()),
        ("idle_in_transaction_session_timeout", "10s"),
        ("tcp_user_timeout", "10s"),
        ("enable_seqscan", "off"),
        ("jit", "off"),
        ("row_security", "off"),
    ]
    // This is `SET LOCAL`, but in one statement.
    .map(|(name, value)| format!("pg_catalog.set_config('{name}', '{value}', true)"));
    format!("SELECT {}", settings.join(", "))
}

/// Quotes `text` as an SQL string literal, for statements that cannot take parameters.
pub(super) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

/// A failed statement, which may or may not have committed. A retry on a new connection may
/// succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DatabaseError {
    #[error("{}", describe(.0))]
    Driver(#[from] tokio_postgres::Error),
    #[error("the request timed out")]
    Timeout,
    #[error("cannot resolve the host name: {0}")]
    Lookup(std::io::Error),
    /// Several addresses were tried. Has the description and the error of each.
    #[error("no host can be used ({})", describe_all(.0))]
    NoHost(Vec<(String, DatabaseError)>),
    #[error("its encoding is {0}, but messages require UTF8")]
    Encoding(String),
    #[error(transparent)]
    InvalidRow(#[from] InvalidRow),
    #[error("the server is a standby")]
    Standby,
    #[error("the search_path contains no existing schema that this user can access")]
    NoSchema,
    #[error(
        "it lacks this cluster's tables, so the node waits for them to be restored; if they are \
         gone for good, run `ringpost archive --accept-loss`"
    )]
    NoTables,
    #[error(
        "the tables need a migration, but another session (such as pg_dump) holds a lock on \
         one of them; retrying every few seconds"
    )]
    MigrationBlocked,
    #[error(
        "the tables in schema {schema} belong to cluster {owner:?}, but this node belongs to \
         {own:?}; each cluster needs its own schema"
    )]
    OtherCluster {
        schema: String,
        owner: String,
        own: String,
    },
}

impl DatabaseError {
    /// Returns a key that is equal for errors with the same kind of cause.
    pub fn kind(&self) -> String {
        match self {
            Self::Driver(error) => error.code().map_or("", SqlState::code).to_owned(),
            Self::NoHost(failures) => {
                let kinds: BTreeSet<_> = failures.iter().map(|(_, error)| error.kind()).collect();
                Vec::from_iter(kinds).join(",")
            }
            own => own.to_string(),
        }
    }

    /// Returns true if the statement's data may have caused the error, so that other data may
    /// succeed.
    pub fn is_data_error(&self) -> bool {
        // SQLSTATE classes: cardinality violation, data exception, constraint violation, program
        // limit exceeded, and errors raised by triggers.
        const CLASSES: [&str; 5] = ["21", "22", "23", "54", "P0"];
        let Self::Driver(error) = self else {
            return false;
        };
        let is_in_class = |state: &SqlState| CLASSES.contains(&state.code().get(..2).unwrap_or(""));
        error.code().is_some_and(is_in_class) && !self.is_missing_partition()
    }

    /// Returns true if a ring partition's sequence is not the expected one.
    pub fn is_mismatch(&self) -> bool {
        matches!(self, Self::Driver(error) if error.code().map(SqlState::code) == Some("RP003"))
    }

    /// Returns true if a batch has given up waiting for a row that another session has locked.
    pub fn is_row_locked(&self) -> bool {
        matches!(self, Self::Driver(error) if error.code().map(SqlState::code) == Some("RP004"))
    }

    /// Returns true if the statement exceeded `lock_timeout`.
    pub fn is_lock_timeout(&self) -> bool {
        matches!(self, Self::Driver(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE))
    }

    /// Returns true if a partitioned table has no partition for a row.
    pub fn is_missing_partition(&self) -> bool {
        // This error shares its SQLSTATE with a CHECK violation, and its message may be localized.
        // What sets it apart is that it names a table but no constraint.
        let Self::Driver(error) = self else {
            return false;
        };
        error.as_db_error().is_some_and(|error| {
            *error.code() == SqlState::CHECK_VIOLATION
                && error.table().is_some()
                && error.constraint().is_none()
        })
    }
}

/// Formats an error with its cause, omitting the server's detail field, which may quote a message.
fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return format!("{} (SQLSTATE {})", error.message(), error.code().code());
    }
    let Some(cause) = error.source() else {
        return error.to_string();
    };
    let inner = cause.downcast_ref().and_then(std::io::Error::get_ref);
    match inner.and_then(|wrapped| wrapped.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(reason)) => super::tls::reason(reason),
        _ => format!("{error}: {cause}"),
    }
}

fn describe_all(failures: &[(String, DatabaseError)]) -> String {
    let each = failures.iter().map(|(at, error)| format!("{at}: {error}"));
    each.collect::<Vec<_>>().join("; ")
}

/// What a node has seen of one server address, on all of its connections.
#[derive(Default)]
pub(super) struct Health {
    failed_at: Mutex<Option<Instant>>,
    /// How many statements have gone unanswered.
    timeouts: AtomicU64,
}

impl Health {
    /// Returns the time of the last failure, or `None` if a login has succeeded since.
    pub fn failed_at(&self) -> Option<Instant> {
        *locked(&self.failed_at)
    }

    /// Records the outcome of an attempt to reach the server.
    pub fn record(&self, is_success: bool) {
        *locked(&self.failed_at) = (!is_success).then(Instant::now);
    }
}

/// A raw connection on which the caller manages transactions. It closes on drop.
pub(super) struct Session {
    client: Client,
    server: Arc<Health>,
    /// The server's count of timeouts when this session was opened.
    earlier_timeouts: u64,
    _driver: AbortOnDropHandle<()>,
}

impl Session {
    /// Connects to a primary among the login's hosts, and authenticates.
    pub async fn open(login: &PostgresLogin) -> Result<Self, DatabaseError> {
        login.hosts.connect().await
    }

    /// Connects to the single address in `config`, which must be a primary. The caller must apply a
    /// timeout.
    pub async fn log_in(
        config: &Config,
        tls: Option<ClientConfig>,
        server: Arc<Health>,
    ) -> Result<Self, DatabaseError> {
        let session = match tls {
            Some(tls) => Self::log_in_with(config, MakeRustlsConnect::new(tls), server).await?,
            None => Self::log_in_with(config, NoTls, server).await?,
        };
        let client = &session.client;
        let row = client.query_typed_one("SELECT pg_is_in_recovery()", &[]);
        if row.await?.try_get(0)? {
            return Err(DatabaseError::Standby);
        }
        Ok(session)
    }

    async fn log_in_with(
        config: &Config,
        tls: impl MakeTlsConnect<Socket, Stream: Send + 'static>,
        server: Arc<Health>,
    ) -> Result<Self, DatabaseError> {
        let (client, socket) = config.connect(tls).await?;
        // `SQL_ASCII` is acceptable because it stores arbitrary bytes.
        if let Some(encoding) = socket.parameter("server_encoding")
            && !matches!(encoding, "UTF8" | "SQL_ASCII")
        {
            return Err(DatabaseError::Encoding(encoding.to_owned()));
        }
        // A connection error is ignored here, because it makes the next statement fail.
        let driver = tokio::spawn(async move { drop(socket.await) });
        Ok(Self {
            client,
            earlier_timeouts: server.timeouts.load(Ordering::Relaxed),
            server,
            _driver: AbortOnDropHandle::new(driver),
        })
    }

    /// Executes one or more statements without parameters.
    pub async fn execute(&self, statements: &str) -> Result<(), DatabaseError> {
        self.with_timeout(self.client.batch_execute(statements))
            .await
    }

    /// Executes a single statement and returns its rows.
    pub async fn query(
        &self,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Row>, DatabaseError> {
        self.with_timeout(self.client.query_typed(statement, parameters))
            .await
    }

    /// Executes a statement that returns a single value.
    pub async fn value<T: FromSqlOwned>(&self, statement: &str) -> Result<T, DatabaseError> {
        Ok(self
            .with_timeout(self.client.query_typed_one(statement, &[]))
            .await?
            .try_get(0)?)
    }

    /// Awaits a request, failing after [`TIMEOUT`] even if the response has arrived by then. A node
    /// that was paused must not act on stale rows.
    async fn with_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, DatabaseError> {
        let deadline = Instant::now() + TIMEOUT;
        match timeout_at(deadline, request).await {
            Ok(result) if Instant::now() < deadline => Ok(result?),
            _ => {
                self.server.timeouts.fetch_add(1, Ordering::Relaxed);
                self.server.record(false);
                Err(DatabaseError::Timeout)
            }
        }
    }
}

/// A connection to this cluster's tables, for use by one caller at a time. It closes on drop.
pub(super) struct Connection {
    session: Session,
    /// The login that opened the session. A reload of its files drops it.
    login: Weak<PostgresLogin>,
    /// SQL that sets up a transaction, and fails if the tables do not belong to this cluster.
    setup: String,
    /// An extra statement that must succeed at the start of every transaction. Empty if there is
    /// none.
    pub condition: String,
}

impl Connection {
    /// Wraps a session that has no open transaction. `setup` runs at the start of each one.
    pub fn new(session: Session, login: Weak<PostgresLogin>, setup: String) -> Self {
        Self {
            session,
            login,
            setup,
            condition: String::new(),
        }
    }

    /// Returns true if the connection is closed, or if its server has gone silent on any connection
    /// since. Otherwise, each of a pool's connections to a dead server would cost a timeout.
    /// After a change of the URL, it would keep writing to the old database.
    pub fn is_broken(&self) -> bool {
        let session = &self.session;
        session.client.is_closed()
            || self.login.strong_count() == 0
            || session.server.timeouts.load(Ordering::Relaxed) > session.earlier_timeouts
    }

    /// Executes a statement in its own transaction.
    pub async fn query(
        &self,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Row>, DatabaseError> {
        let [rows] = self.transaction(BEGIN, [statement], parameters).await?;
        Ok(rows)
    }

    /// Executes queries that must see the same data, and returns the rows of each. They all receive
    /// the same parameters, and need not use them.
    pub async fn snapshot<const N: usize>(
        &self,
        queries: [&str; N],
        parameters: &Parameters<'_>,
    ) -> Result<[Vec<Row>; N], DatabaseError> {
        self.transaction(BEGIN_SNAPSHOT, queries, parameters).await
    }

    async fn transaction<const N: usize>(
        &self,
        begin: &str,
        statements: [&str; N],
        parameters: &Parameters<'_>,
    ) -> Result<[Vec<Row>; N], DatabaseError> {
        // The driver sends each request when it is first polled, so they are all pipelined into one
        // round trip, and a paused node never holds a lock. After an error, the server skips the
        // remaining statements, and `COMMIT` rolls back.
        let begin = format!("{begin}; {}; {}", self.setup, self.condition);
        let (started, results, committed) = join3(
            self.session.execute(&begin),
            join_all(statements.map(|statement| self.session.query(statement, parameters))),
            self.session.execute("COMMIT"),
        )
        .await;
        started?;
        let rows: Vec<_> = results.into_iter().collect::<Result<_, _>>()?;
        committed?;
        let mut rows = rows.into_iter();
        Ok(std::array::from_fn(|_| rows.next().unwrap_or_default()))
    }
}
