//! The lease that elects one process as the relay, stored as the single row of `ringpost_relay`.
//!
//! A database lock cannot be used instead, because it would have to outlive a transaction, which
//! connection poolers do not allow.

use std::time::Duration;

use tokio_postgres::types::Type;

use crate::postgres::connection::{DatabaseError, Parameters};
use crate::postgres::pool::Pool;

/// How often the relay renews the lease, and other nodes try to acquire it.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(400);

/// SQL condition: process `$1` may take the `lease` row, because it already holds it or it has not
/// been renewed for 2 s (five renewal intervals). Only the server's clock is used, and `abs`
/// handles that clock being set back.
const IS_FREE: &str =
    "(lease.holder = $1 OR abs(extract(epoch FROM clock_timestamp() - lease.renewed_at)) > 2)";

/// SQL condition: process `$1` holds the lease.
pub(super) const IS_HELD: &str = "EXISTS (SELECT FROM ringpost_relay WHERE holder = $1)";

/// Acquires or renews the lease. Returns false if another process holds it, or if `cluster` is set
/// and the archive belongs to a different one: a displaced cluster must not take the new one's
/// rows.
pub(super) async fn acquire(
    database: &Pool,
    holder: &str,
    cluster: Option<u64>,
) -> Result<bool, DatabaseError> {
    // The first check saves each waiting node a write. Only the second runs under the row lock.
    let statement = format!(
        "INSERT INTO ringpost_relay AS lease (holder, renewed_at)
        SELECT $1, clock_timestamp() WHERE NOT EXISTS (SELECT FROM ringpost_relay lease WHERE NOT {IS_FREE})
            AND NOT EXISTS (SELECT FROM ringpost_cluster WHERE id <> $2)
        ON CONFLICT (is_only_row) DO UPDATE SET holder = $1, renewed_at = clock_timestamp() WHERE {IS_FREE} RETURNING 1"
    );
    let cluster = cluster.map(u64::cast_signed);
    let parameters: &Parameters<'_> = &[(&holder, Type::TEXT), (&cluster, Type::INT8)];
    let taken = database.query(&statement, parameters).await?;
    Ok(!taken.is_empty())
}

/// Releases the lease if this process holds it.
pub(super) async fn release(database: &Pool, holder: &str) -> Result<(), DatabaseError> {
    let statement = "DELETE FROM ringpost_relay WHERE holder = $1";
    let released = database.query(statement, &[(&holder, Type::TEXT)]).await;
    released.map(drop)
}
