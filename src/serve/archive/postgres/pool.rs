//! A database connection pool.

use std::sync::Arc;
use std::time::Duration;

use deadpool::managed::{self, Metrics, Object, PoolError, RecycleError, RecycleResult};
use tokio_postgres::Row;

use super::connection::{Connection, DatabaseError, Parameters};
use super::schema::Database;

/// Connections older than this are not reused. This ensures that a changed URL, address or role
/// eventually applies to all of them, and that none sits idle long enough for a firewall to drop
/// it.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Opens the pool's connections. Each new connection checks and, if needed, migrates the schema.
struct ConnectionManager {
    database: Arc<Database>,
    statement_timeout: Duration,
}

impl managed::Manager for ConnectionManager {
    type Type = Connection;
    type Error = DatabaseError;

    async fn create(&self) -> Result<Connection, DatabaseError> {
        Box::pin(self.database.connect(self.statement_timeout)).await
    }

    async fn recycle(
        &self,
        connection: &mut Connection,
        metrics: &Metrics,
    ) -> RecycleResult<DatabaseError> {
        if connection.is_broken() || metrics.age() >= AGE_MAX {
            return Err(RecycleError::message("broken or old"));
        }
        Ok(())
    }
}

/// A pool that opens connections on demand.
pub(super) struct Pool(managed::Pool<ConnectionManager>);

/// A connection checked out from the pool.
///
/// Dropping it closes it, because it may be stuck in a statement. Call [`Self::release`] to return
/// it to the pool instead.
pub(super) struct PooledConnection(Option<Object<ConnectionManager>>);

impl Pool {
    /// Creates a pool of up to `size` connections, whose statements time out after
    /// `statement_timeout`.
    pub fn new(database: Arc<Database>, size: usize, statement_timeout: Duration) -> Self {
        let builder = managed::Pool::builder(ConnectionManager {
            database,
            statement_timeout,
        })
        .max_size(size);
        // LIFO order lets surplus connections age out.
        let builder = builder.queue_mode(managed::QueueMode::Lifo);
        Self(
            builder
                .build()
                .expect("a pool without timeouts needs no runtime"),
        )
    }

    /// Checks out a connection, waiting if all are in use.
    pub async fn get(&self) -> Result<PooledConnection, DatabaseError> {
        self.get_if(String::new()).await
    }

    /// Like [`Self::get`], but every transaction on the connection first runs `condition`, a
    /// statement that may raise an error.
    pub async fn get_if(&self, condition: String) -> Result<PooledConnection, DatabaseError> {
        match self.0.get().await {
            Ok(mut connection) => {
                connection.condition = condition;
                Ok(PooledConnection(Some(connection)))
            }
            Err(PoolError::Backend(error)) => Err(error),
            Err(_) => unreachable!("the pool has no timeouts or hooks, and is never closed"),
        }
    }

    /// Executes a statement in its own transaction, on any available connection.
    pub async fn query(
        &self,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Row>, DatabaseError> {
        let connection = self.get().await?;
        let rows = connection.query(statement, parameters).await?;
        connection.release();
        Ok(rows)
    }

    /// Opens a connection if the pool is empty. Errors are ignored, and left for the next caller to
    /// encounter.
    pub async fn open_one(&self) {
        if self.0.status().size == 0
            && let Ok(connection) = self.get().await
        {
            connection.release();
        }
    }

    /// Closes idle connections that are too old to be reused.
    pub fn close_old(&self) {
        self.0.retain(|_, metrics| metrics.age() < AGE_MAX);
    }
}

impl PooledConnection {
    /// Returns the connection to the pool. Its last statement must have finished.
    pub fn release(mut self) {
        self.0.take();
    }
}

impl std::ops::Deref for PooledConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.0
            .as_ref()
            .expect("only `release` takes the connection")
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
    }
}
