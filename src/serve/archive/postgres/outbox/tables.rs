//! SQL for the outbox tables. Each statement runs in its own transaction.
//!
//! Each round runs two main statements: a `NEXT_*` query selects its rows, and a `SETTLE_*`
//! statement records their outcomes. The queries share these names:
//!
//! - `heads` holds the first waiting message of each stream.
//! - `turn` is the order in which rows are admitted to a round.
//! - `unsent` holds the round's messages that were not sent, and `place` is their order.
//! - `taken` holds the rows that the statement deletes.

use tokio_postgres::types::Type;

use super::lease::IS_HELD;
use super::round::{BYTES_MAX, MESSAGES_MAX, OutboxRow, Round, RowMessage, Status};
use crate::postgres::connection::DatabaseError;
use crate::postgres::pool::Pool;

/// A class of messages that is processed in its own rounds, so that slow messages do not delay the
/// rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Queue {
    /// The rows in `ringpost_outbox`.
    New,
    /// The streams in `ringpost_outbox_waiting` whose first message has not been attempted since it
    /// moved there.
    Backlog,
    /// The first message of every other stream in `ringpost_outbox_waiting`.
    Retries,
}

/// Reads new rows, always from the lowest ID. We cannot resume after the last ID that we saw,
/// because a transaction that commits late has lower IDs than rows that were already sent.
const NEXT_NEW: &str = "SELECT id, message, id AS turn FROM ringpost_outbox ORDER BY id";

/// Finds the first waiting message of each stream, using a loose index scan.
const HEADS: &str = "
    WITH RECURSIVE heads AS (
        (SELECT stream, id, retries, retry_at FROM ringpost_outbox_waiting ORDER BY stream, id LIMIT 1)
        UNION ALL
        SELECT next.* FROM heads, LATERAL (
            SELECT stream, id, retries, retry_at FROM ringpost_outbox_waiting
            WHERE stream > heads.stream ORDER BY stream, id LIMIT 1) next)";

/// Gives every stream an equal share of the round, so that a long backlog does not starve a short
/// one.
const NEXT_BACKLOG: &str = "
    SELECT id, message, row_number() OVER (PARTITION BY stream ORDER BY id) AS turn
    FROM (SELECT stream, count(*) OVER () AS streams FROM heads WHERE retries = 0 ORDER BY random() LIMIT 250) due, LATERAL (
        SELECT id, message FROM ringpost_outbox_waiting WHERE stream = due.stream
        ORDER BY id LIMIT 1000 / least(due.streams, 250)) messages
    ORDER BY turn, id";

const NEXT_RETRIES: &str = "
    SELECT id, (SELECT message FROM ringpost_outbox_waiting WHERE id = heads.id), retry_at AS turn
    FROM heads WHERE retries > 0 AND retry_at <= now() ORDER BY turn, id";

/// Computes [`OutboxRow::fingerprint`]. Only a prefix is hashed, because a row can be up to a
/// gigabyte.
const FINGERPRINT: &str = "hashtext(substr(message, 1, 65536))";

/// A round's unsent messages. `$1` holds the IDs of all rows in the round.
const UNSENT: &str = "
    SELECT * FROM unnest($2, $3, $4, $5, $6, $7) WITH ORDINALITY unsent (id, stream, body, code, reason, has_failed, place)";

/// Deletes a round's rows from `ringpost_outbox`, and inserts each unsent message into either the
/// failed or the waiting table.
///
/// `{is_same}` is replaced by a condition that matches the rows the round has read. An oversized
/// row is truncated, because copying it might never finish in time.
const SETTLE_NEW: &str = "
    taken AS (DELETE FROM ringpost_outbox WHERE {is_same} RETURNING *),
    failed AS (
        INSERT INTO ringpost_outbox_failed (outbox_id, message, created_at, code, reason)
        SELECT id, coalesce(body, substr(message, 1, 4194304)), created_at, code, reason FROM unsent JOIN taken USING (id)
        WHERE has_failed ORDER BY place)
    INSERT INTO ringpost_outbox_waiting (outbox_id, stream, message, created_at, code, reason)
    SELECT id, stream, body, created_at, code, reason FROM unsent JOIN taken USING (id)
    WHERE NOT has_failed ORDER BY place";

/// Deletes the waiting messages that were sent, moves those that failed permanently to the failed
/// table, and schedules a retry for those that failed temporarily. The retry backoff doubles from
/// 0.1 s to 12.8 s.
const SETTLE_WAITING: &str = "
    taken AS (
        DELETE FROM ringpost_outbox_waiting
        WHERE {is_same} AND id NOT IN (SELECT id FROM unsent WHERE NOT has_failed)
        RETURNING id, outbox_id, message, created_at),
    failed AS (
        INSERT INTO ringpost_outbox_failed (outbox_id, message, created_at, code, reason)
        SELECT outbox_id, message, created_at, code, reason FROM unsent JOIN taken USING (id) ORDER BY place)
    UPDATE ringpost_outbox_waiting waiting
    SET code = unsent.code, reason = unsent.reason, retries = retries + 1,
        retry_at = now() + interval '0.1 s' * 2 ^ least(retries, 7)
    FROM unsent WHERE waiting.id = unsent.id AND NOT has_failed AND unsent.code IS NOT NULL";

impl Queue {
    /// Reads the rows for the next round. Each stream's rows are in order, starting with its first.
    /// Returns nothing unless `holder` holds the lease.
    pub async fn next_rows(
        self,
        database: &Pool,
        holder: &str,
        row_bytes_max: usize,
    ) -> Result<Vec<OutboxRow>, DatabaseError> {
        let next = match self {
            Self::New => NEXT_NEW.to_owned(),
            Self::Backlog => format!("{HEADS} {NEXT_BACKLOG}"),
            Self::Retries => format!("{HEADS} {NEXT_RETRIES}"),
        };
        // Fetch the message as bytes. In a `SQL_ASCII` database, a single invalid string would
        // otherwise fail the whole statement.
        let statement = format!(
            "SELECT id, CASE WHEN bytes <= {row_bytes_max} THEN convert_to(message, getdatabaseencoding()) END, {FINGERPRINT}
             FROM (SELECT *, octet_length(message) AS bytes, sum(octet_length(message)) OVER (ORDER BY turn, id) AS total
                   FROM ({next} LIMIT {MESSAGES_MAX}) next) sized
             WHERE total - bytes < {BYTES_MAX} AND {IS_HELD} ORDER BY turn, id"
        );
        let rows = database.query(&statement, &[(&holder, Type::TEXT)]).await?;
        let row = |row: &tokio_postgres::Row| {
            Ok(OutboxRow {
                id: row.try_get(0)?,
                body: row.try_get(1)?,
                fingerprint: row.try_get(2)?,
            })
        };
        rows.iter().map(row).collect()
    }

    /// Deletes a round's sent messages, moves permanent failures to `ringpost_outbox_failed`, and
    /// leaves the rest in `ringpost_outbox_waiting`.
    pub async fn settle(self, database: &Pool, round: &Round) -> Result<(), DatabaseError> {
        fn column<'a, T>(round: &'a Round, value: impl Fn(&'a RowMessage) -> T) -> Vec<T> {
            let unsent = round
                .messages
                .iter()
                .filter(|message| message.status != Status::Sent);
            unsent.map(value).collect()
        }
        let settle = match self {
            Self::New => SETTLE_NEW,
            Self::Backlog | Self::Retries => SETTLE_WAITING,
        };
        let ids = column(round, |message| message.row);
        let streams = column(round, |message| &message.stream);
        let bodies = column(round, |message| {
            message.body.as_ref().filter(|_| self == Self::New)
        });
        let codes = column(round, |message| Some(message.status.fault()?.code.as_str()));
        // A reason may quote a field name from the row, and PostgreSQL cannot store NUL.
        let reasons = column(round, |message| {
            Some(message.status.fault()?.message.replace('\0', ""))
        });
        let failures = column(round, |message| matches!(message.status, Status::Failed(_)));
        let parameters = [
            (&round.rows as _, Type::INT8_ARRAY),
            (&ids as _, Type::INT8_ARRAY),
            (&streams as _, Type::TEXT_ARRAY),
            (&bodies as _, Type::TEXT_ARRAY),
            (&codes as _, Type::TEXT_ARRAY),
            (&reasons as _, Type::TEXT_ARRAY),
            (&failures as _, Type::BOOL_ARRAY),
            (&round.fingerprints as _, Type::INT4_ARRAY),
        ];
        let is_same = format!("id = ANY ($1) AND {FINGERPRINT} = ($8)[array_position($1, id)]");
        let settle = settle.replace("{is_same}", &is_same);
        let statement = format!("WITH unsent AS ({UNSENT}), {settle}");
        database.query(&statement, &parameters).await.map(drop)
    }
}

/// Returns the subset of `streams` that have waiting messages.
pub(super) async fn waiting_streams(
    database: &Pool,
    streams: Vec<&String>,
) -> Result<Vec<String>, DatabaseError> {
    let statement = "SELECT name FROM unnest($1) name, LATERAL (SELECT FROM ringpost_outbox_waiting WHERE stream = name LIMIT 1) one";
    let rows = database
        .query(statement, &[(&streams, Type::TEXT_ARRAY)])
        .await?;
    rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

/// Returns the age of the first unsent message, in seconds.
pub(super) async fn lag(database: &Pool) -> Result<usize, DatabaseError> {
    let statement = "
        SELECT extract(epoch FROM now() - greatest('epoch', least(now(),
            (SELECT created_at FROM ringpost_outbox ORDER BY id LIMIT 1),
            (SELECT created_at FROM ringpost_outbox_waiting ORDER BY id LIMIT 1))))::bigint";
    let rows = database.query(statement, &[]).await?;
    let seconds: i64 = rows.first().map_or(Ok(0), |row| row.try_get(0))?;
    Ok(seconds.try_into().unwrap_or_default())
}
