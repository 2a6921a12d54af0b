//! A connection to the database. Each statement has a time limit, and no transaction leaves settings behind in the session.

use std::error::Error;
use std::time::Duration;

use futures_util::future::join3;
use ringpost_base::tls::certificate_reason;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::{FromSqlOwned, ToSql, Type};
use tokio_postgres::{Client, NoTls, Row, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use crate::credentials::PostgresLogin;

/// Maximum time for a connection or a statement. Longer than the server's limits, whose errors say more.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The parameters of a statement. With their types the driver needs no named statement, which would stay in the session.
pub(super) type Parameters<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// Returns the statements that begin a transaction, in which the server ends a statement after `statement_time`.
///
/// The server ends the transaction of a node that stands still or is cut off, which frees its locks. The statistics of a queue
/// are mostly wrong, so the planner must not choose by them. A policy that would hide rows becomes an error.
pub(super) fn begin(statement_time: Duration) -> String {
    format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = {};
        SET LOCAL idle_in_transaction_session_timeout = '10s'; SET LOCAL tcp_user_timeout = '10s';
        SET LOCAL enable_seqscan = off; SET LOCAL jit = off; SET LOCAL row_security = off",
        statement_time.as_millis()
    )
}

/// Returns a text as a constant of SQL, for statements that can have no parameters.
pub(super) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

/// Why a statement has failed. It may or may not have been committed. A new connection may succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DatabaseError {
    #[error("{}", describe(.0))]
    Driver(#[from] tokio_postgres::Error),
    #[error("no answer in time")]
    Timeout,
    #[error("its encoding is {0}, and messages need UTF8")]
    Encoding(String),
    #[error("a row of the archive is invalid: was it changed by hand?")]
    InvalidRow,
    #[error("the server is a standby")]
    Standby,
    #[error("the search_path names no schema that exists and that this user may use")]
    NoSchema,
    #[error(
        "the tables need a migration, but another session has a lock on one of them, as pg_dump does; the migration is tried again every few seconds"
    )]
    MigrationBlocked,
    #[error(
        "the tables in the schema {schema} belong to the cluster {owner:?}, and this node to {own:?}; each cluster needs a schema of its own"
    )]
    OtherCluster {
        schema: String,
        owner: String,
        own: String,
    },
}

impl DatabaseError {
    /// Returns a text that is the same for errors with the same kind of cause.
    pub fn kind(&self) -> String {
        match self {
            Self::Driver(error) => error.code().map_or("", SqlState::code).to_owned(),
            own => own.to_string(),
        }
    }

    /// Returns true if the data of the statement may be the cause, so that other data may succeed.
    pub fn is_about_data(&self) -> bool {
        // The classes of SQLSTATE for cardinality, data, constraints, size limits, and the errors that triggers raise.
        const CLASSES: [&str; 5] = ["21", "22", "23", "54", "P0"];
        let Self::Driver(error) = self else {
            return false;
        };
        let is_in_class = |state: &SqlState| CLASSES.contains(&state.code().get(..2).unwrap_or(""));
        error.code().is_some_and(is_in_class) && !self.is_missing_partition()
    }

    /// Returns true if the statement has waited for a lock for longer than `lock_timeout`.
    pub fn is_lock_timeout(&self) -> bool {
        matches!(self, Self::Driver(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE))
    }

    /// Returns true if a partitioned table has no partition for a row.
    pub fn is_missing_partition(&self) -> bool {
        // It has the SQLSTATE of a violated CHECK, and its message may be in any language.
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

/// Returns an error with its cause, but without the server's details, which may quote a message.
fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return format!("{} (SQLSTATE {})", error.message(), error.code().code());
    }
    let Some(cause) = error.source() else {
        return error.to_string();
    };
    let inner = cause.downcast_ref().and_then(std::io::Error::get_ref);
    match inner.and_then(|wrapped| wrapped.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(why)) => certificate_reason(why, "--postgres-ca"),
        _ => format!("{error}: {cause}"),
    }
}

/// A connection on which the caller begins and ends the transactions. Dropping it closes it.
pub(super) struct Session {
    client: Client,
    _driver: AbortOnDropHandle<()>,
}

impl Session {
    /// Connects and logs in.
    pub async fn open(login: &PostgresLogin) -> Result<Self, DatabaseError> {
        let mut config = login.config.clone();
        if config.get_application_name().is_none() {
            config.application_name("ringpost");
        }
        match login.tls.clone() {
            Some(tls) => Self::open_with(&config, MakeRustlsConnect::new(tls)).await,
            None => Self::open_with(&config, NoTls).await,
        }
    }

    async fn open_with(
        config: &tokio_postgres::Config,
        tls: impl MakeTlsConnect<Socket, Stream: Send + 'static>,
    ) -> Result<Self, DatabaseError> {
        let (client, socket) = in_time(config.connect(tls)).await?;
        // `SQL_ASCII` stores any bytes.
        if let Some(encoding) = socket.parameter("server_encoding")
            && !matches!(encoding, "UTF8" | "SQL_ASCII")
        {
            return Err(DatabaseError::Encoding(encoding.to_owned()));
        }
        // After an error the next statement fails.
        let driver = tokio::spawn(async move { drop(socket.await) });
        Ok(Self {
            client,
            _driver: AbortOnDropHandle::new(driver),
        })
    }

    /// Runs statements without parameters.
    pub async fn execute(&self, statements: &str) -> Result<(), DatabaseError> {
        in_time(self.client.batch_execute(statements)).await
    }

    /// Runs one statement.
    pub async fn query(
        &self,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Row>, DatabaseError> {
        in_time(self.client.query_typed(statement, parameters)).await
    }

    /// Runs a statement whose result is one value.
    pub async fn value<T: FromSqlOwned>(&self, statement: &str) -> Result<T, DatabaseError> {
        Ok(in_time(self.client.query_typed_one(statement, &[]))
            .await?
            .try_get(0)?)
    }
}

/// A connection to the tables of this cluster, for one caller at a time. Dropping it closes it.
pub(super) struct Connection {
    session: Session,
    /// Begins a transaction, and fails if the tables are not those of this cluster.
    begin: String,
    /// A further statement that has to succeed in each transaction, or nothing.
    pub condition: String,
}

impl Connection {
    /// Takes a session that is in no transaction, and the statements that begin each one.
    pub fn new(session: Session, begin: String) -> Self {
        Self {
            session,
            begin,
            condition: String::new(),
        }
    }

    /// Returns true if the connection is known to have ended.
    pub fn is_closed(&self) -> bool {
        self.session.client.is_closed()
    }

    /// Runs one statement as a transaction of its own.
    pub async fn query(
        &self,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Row>, DatabaseError> {
        // The driver sends each request when it is first polled. So all three take one round trip, and a node that stands still
        // holds no lock. After an error the server skips the statement, and `COMMIT` rolls back.
        let (begun, rows, committed) = join3(
            self.session
                .execute(&format!("{}; {}", self.begin, self.condition)),
            self.session.query(statement, parameters),
            self.session.execute("COMMIT"),
        )
        .await;
        let rows = begun.and(rows)?;
        committed.map(|()| rows)
    }
}

/// Fails after [`TIMEOUT`], also if the answer is there: a node that has stood still must not act on old rows.
async fn in_time<T>(
    answer: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, DatabaseError> {
    let deadline = Instant::now() + TIMEOUT;
    match timeout_at(deadline, answer).await {
        Ok(answer) if Instant::now() < deadline => Ok(answer?),
        _ => Err(DatabaseError::Timeout),
    }
}
