//! A pool of connections to the database.

use std::sync::Arc;
use std::time::Duration;

use deadpool::managed::{self, Metrics, Object, PoolError, RecycleError, RecycleResult};
use tokio_postgres::Row;

use super::connection::{Connection, DatabaseError, Parameters};
use super::schema::Database;

/// An older connection is not used again. So all connections of a node follow a changed URL, address or role, and none
/// stays idle until a firewall forgets it.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Opens the connections of a pool. Each finds the tables as this node needs them.
struct Opener {
    database: Arc<Database>,
    statement_time: Duration,
}

impl managed::Manager for Opener {
    type Type = Connection;
    type Error = DatabaseError;

    async fn create(&self) -> Result<Connection, DatabaseError> {
        Box::pin(self.database.connect(self.statement_time)).await
    }

    async fn recycle(
        &self,
        connection: &mut Connection,
        metrics: &Metrics,
    ) -> RecycleResult<DatabaseError> {
        if connection.is_closed() || metrics.age() >= AGE_MAX {
            return Err(RecycleError::message("closed or old"));
        }
        Ok(())
    }
}

/// Connections that are opened when they are needed.
pub(super) struct Pool(managed::Pool<Opener>);

/// A connection of the pool. It is closed when it is dropped, because it may hang in a statement; see [`Self::release`].
pub(super) struct PooledConnection(Option<Object<Opener>>);

impl Pool {
    /// Creates a pool of at most `size` connections. The server ends a statement after `statement_time`.
    pub fn new(database: Arc<Database>, size: usize, statement_time: Duration) -> Self {
        let builder = managed::Pool::builder(Opener {
            database,
            statement_time,
        })
        .max_size(size);
        // Connections that are not needed then get old, and are closed.
        let builder = builder.queue_mode(managed::QueueMode::Lifo);
        Self(
            builder
                .build()
                .expect("a pool without timeouts needs no runtime"),
        )
    }

    /// Waits for a connection.
    pub async fn get(&self) -> Result<PooledConnection, DatabaseError> {
        self.get_if(String::new()).await
    }

    /// Waits for a connection. Each of its transactions first runs `condition`, a statement that may raise an error.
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

    /// Runs one statement as a transaction of its own, on any connection.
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

    /// Opens a connection if the pool has none. A failure is left for the next caller to find.
    pub async fn open_one(&self) {
        if self.0.status().size == 0
            && let Ok(connection) = self.get().await
        {
            connection.release();
        }
    }

    /// Closes the idle connections that would not be used again.
    pub fn close_old(&self) {
        self.0.retain(|_, metrics| metrics.age() < AGE_MAX);
    }
}

impl PooledConnection {
    /// Gives the connection back, after its last statement has ended.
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
