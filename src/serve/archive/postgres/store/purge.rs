//! Deletes what removals, erasures and `--archive-age` cover, a few rows per transaction.

use ringpost_chat::Version;
use tokio_postgres::types::Type;

use super::DatabaseResult;
use crate::columns::to_bigint;
use crate::postgres::connection::{Connection, Parameters};

/// Number of messages that one transaction deletes. The feed waits for it.
const MESSAGES_MAX: usize = 2000;
/// Number of messages that lose a user's reactions in one transaction. Each may have thousands of
/// reactions, and is rewritten.
const REACTED_MAX: usize = 100;
/// Number of an erased user's rooms that one transaction marks as stale.
const ROOMS_MAX: usize = 200;
/// Number of tombstones of each kind that one purge works on.
const TOMBSTONES_MAX: usize = 100;

/// Selects the messages below the version `$1`. Only their first versions are indexed.
const EXPIRED: &str = "first_version < $1 AND version < $1 ORDER BY first_version";

/// Invalidates the rooms among the streams in `changed`. Returns no row if that is empty.
const INVALIDATE: &str = "SELECT ringpost_invalidate(ARRAY(
        SELECT DISTINCT substr(stream, 6) FROM changed WHERE starts_with(stream, 'room:')))
    WHERE EXISTS (SELECT FROM changed)";

/// The cleanup that is due.
#[derive(Default)]
pub(super) struct Work {
    /// The stream, sender and version of each removal.
    removals: Vec<(String, String, i64)>,
    erased_users: Vec<String>,
    /// The version below which messages have expired, if any have.
    oldest: Option<i64>,
}

/// Looks for work. This needs no lock, and usually finds none.
pub(super) async fn find(connection: &Connection, oldest: Option<Version>) -> DatabaseResult<Work> {
    // The order is random, so that a tombstone that fails does not always hold up the same others.
    let statement = format!(
        "(SELECT stream, sender, version FROM ringpost_removals WHERE done_at IS NULL
            ORDER BY random() LIMIT {TOMBSTONES_MAX})
        UNION ALL (SELECT NULL, member, version FROM ringpost_erased_users WHERE done_at IS NULL
            ORDER BY random() LIMIT {TOMBSTONES_MAX})
        UNION ALL (SELECT NULL, NULL, $1 FROM ringpost_messages WHERE {EXPIRED} LIMIT 1)"
    );
    let oldest = oldest.map(|oldest| to_bigint(oldest.0));
    let mut work = Work::default();
    for row in connection
        .query(&statement, &[(&oldest, Type::INT8)])
        .await?
    {
        match (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?) {
            (Some(stream), Some(sender), version) => work.removals.push((stream, sender, version)),
            (None, Some(user), _) => work.erased_users.push(user),
            (_, None, version) => work.oldest = Some(version),
        }
    }
    Ok(work)
}

impl Work {
    /// Does one step of each item. Returns whether any made progress.
    pub async fn run(self, connection: &Connection) -> DatabaseResult<bool> {
        // An item that needs a locked row is left for later.
        let unless_locked = |result: DatabaseResult<bool>| match result {
            Err(error) if error.is_lock_timeout() => Ok(false),
            other => other,
        };
        let mut has_progressed = false;
        for (stream, sender, version) in &self.removals {
            has_progressed |=
                unless_locked(purge_removal(connection, stream, sender, *version).await)?;
        }
        for user in &self.erased_users {
            let statement = format!("SELECT ringpost_purge_member($1, {ROOMS_MAX})");
            let purged = connection.query(&statement, &[(user, Type::TEXT)]).await;
            has_progressed |= unless_locked(purged.map(|_| true))?;
        }
        if let Some(oldest) = &self.oldest {
            has_progressed |=
                unless_locked(delete(connection, EXPIRED, &[(oldest, Type::INT8)]).await)?;
        }
        Ok(has_progressed)
    }
}

/// Deletes some of the messages that match a condition. Returns whether there were any.
async fn delete(
    connection: &Connection,
    condition: &str,
    parameters: &Parameters<'_>,
) -> DatabaseResult<bool> {
    // Rows are selected by primary key, because a `ctid` is not unique in a partitioned table.
    // Those that an operator has locked are left for later.
    let statement = format!(
        "WITH changed AS (
            DELETE FROM ringpost_messages m WHERE (sender, key, first_version) IN (
                SELECT sender, key, first_version FROM ringpost_messages WHERE {condition}
                LIMIT {MESSAGES_MAX} FOR UPDATE SKIP LOCKED)
            RETURNING stream)
        {INVALIDATE}"
    );
    Ok(!connection.query(&statement, parameters).await?.is_empty())
}

/// Deletes some of the messages or reactions that a removal covers, or else marks it as done.
/// Returns whether it did either.
async fn purge_removal(
    connection: &Connection,
    stream: &str,
    sender: &str,
    version: i64,
) -> DatabaseResult<bool> {
    // The server plans with the values, so it picks the right index.
    let covered = "($1 = '' OR stream = $1) AND ($2 = '' OR sender = $2) AND version <= $3";
    // A reaction is never older than its message, so a removal of all senders leaves none that it
    // covers.
    let reacted = "$2 <> '' AND reactors ? $2 AND ($1 = '' OR stream = $1)
        AND (reactors -> $2) <= to_jsonb($3)";
    let unreact = format!(
        "WITH changed AS (
            UPDATE ringpost_messages m SET reactions = ringpost_without(reactions, ARRAY[$2]),
                reactors = nullif(reactors - $2, '{{}}')
            WHERE (sender, key, first_version) IN (
                SELECT sender, key, first_version FROM ringpost_messages WHERE {reacted}
                LIMIT {REACTED_MAX} FOR UPDATE SKIP LOCKED)
            RETURNING stream),
        done AS (
            UPDATE ringpost_removals SET done_at = now()
            WHERE (stream, sender, version) = ($1, $2, $3)
                AND NOT EXISTS (SELECT FROM ringpost_messages WHERE {covered})
                AND NOT EXISTS (SELECT FROM ringpost_messages WHERE {reacted})
            RETURNING 1)
        {INVALIDATE} UNION ALL SELECT true FROM done"
    );
    let parameters: &Parameters<'_> = &[
        (&stream, Type::TEXT),
        (&sender, Type::TEXT),
        (&version, Type::INT8),
    ];
    Ok(delete(connection, covered, parameters).await?
        || !connection.query(&unreact, parameters).await?.is_empty())
}
