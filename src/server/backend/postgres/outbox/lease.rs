//! The lease that makes one process the relay: the one row of `ringpost_relay`.
//!
//! A lock of the server would have to outlive a transaction, which a pooler does not allow.

use std::time::Duration;

use tokio_postgres::types::Type;

use crate::backend::postgres::connection::DatabaseError;
use crate::backend::postgres::pool::Pool;

/// Interval at which the relay renews the lease, and at which the other nodes try to take it.
pub(super) const RENEWAL: Duration = Duration::from_millis(400);

/// The condition that the process `$1` may take the row `lease`: it has it already, or nobody has renewed it for 2 s, which
/// is five renewals. Only the server's clock counts; `abs` covers a clock that was set back.
const IS_FREE: &str =
    "(lease.holder = $1 OR abs(extract(epoch FROM clock_timestamp() - lease.renewed_at)) > 2)";

/// The condition that the process `$1` has the lease.
pub(super) const IS_HELD: &str = "EXISTS (SELECT FROM ringpost_relay WHERE holder = $1)";

/// Takes or renews the lease. Returns false if another process has it.
pub(super) async fn take(database: &Pool, holder: &str) -> Result<bool, DatabaseError> {
    // The first condition spares the nodes that wait a write each. Only the second one is checked under the row's lock.
    let statement = format!(
        "INSERT INTO ringpost_relay AS lease (holder, renewed_at)
        SELECT $1, clock_timestamp() WHERE NOT EXISTS (SELECT FROM ringpost_relay lease WHERE NOT {IS_FREE})
        ON CONFLICT (is_only_row) DO UPDATE SET holder = $1, renewed_at = clock_timestamp() WHERE {IS_FREE} RETURNING 1"
    );
    let taken = database.query(&statement, &[(&holder, Type::TEXT)]).await?;
    Ok(!taken.is_empty())
}

/// Gives the lease up, if this process has it.
pub(super) async fn release(database: &Pool, holder: &str) -> Result<(), DatabaseError> {
    let statement = "DELETE FROM ringpost_relay WHERE holder = $1";
    let released = database.query(statement, &[(&holder, Type::TEXT)]).await;
    released.map(drop)
}
