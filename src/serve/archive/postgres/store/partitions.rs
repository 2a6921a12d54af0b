//! The statements on `ringpost_partitions`, which has the sequence of each ring partition.

use std::collections::BTreeMap;

use ringpost_chat::Sequence;
use ringpost_chat::features::archive_sync::Fence;
use ringpost_cluster::ring::PartitionId;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::rooms::room_name;
use super::{DatabaseResult, number};
use crate::columns::{InvalidRow, from_bigint, to_bigint};
use crate::postgres::connection::Connection;
use crate::postgres::index::IS_VALID;
use crate::store::{Expected, IMPORTING_MAX, PartitionStatus, Survey};

/// Number of parts in which a survey compares the partitions with what it has seen before.
const BUCKETS: usize = 32;

/// The rows that [`query_with`] passes to its statement.
const GIVEN: &str = "unnest($1, $2, $3) AS given (partition, generation, writes)";

/// Executes a statement that selects from [`GIVEN`].
async fn query_with(
    connection: &Connection,
    statement: &str,
    given: &[(PartitionId, Option<Sequence>)],
) -> DatabaseResult<Vec<Row>> {
    let partitions: Vec<_> = given.iter().map(|(id, _)| i32::from(id.0)).collect();
    let column = |field: fn(Sequence) -> u64| -> Vec<Option<i64>> {
        let sequences = given.iter().map(|(_, sequence)| *sequence);
        sequences.map(|it| it.map(field).map(to_bigint)).collect()
    };
    let (generations, writes) = (column(|it| it.generation), column(|it| it.writes));
    connection
        .query(
            statement,
            &[
                (&partitions, Type::INT4_ARRAY),
                (&generations, Type::INT8_ARRAY),
                (&writes, Type::INT8_ARRAY),
            ],
        )
        .await
}

fn partition_id(number: i32) -> Result<PartitionId, InvalidRow> {
    number.try_into().map(PartitionId).map_err(|_| InvalidRow)
}

pub(super) async fn fence(
    connection: &Connection,
    partitions: Expected<'_>,
) -> DatabaseResult<Vec<Option<Fence>>> {
    let statement = format!(
        "WITH previous AS (
            SELECT partition, coalesce(p.generation, 0) AS generation,
                coalesce(p.writes, 0) AS writes, coalesce(last_offset, 0) AS last_offset,
                coalesce(is_loss_accepted, false) AS is_loss_accepted
            FROM {GIVEN} LEFT JOIN ringpost_partitions p USING (partition)
            WHERE (coalesce(p.generation, 0), coalesce(p.writes, 0))
                = (given.generation, given.writes)),
        fenced AS (
            INSERT INTO ringpost_partitions (partition, generation)
            SELECT partition, generation + 1 FROM previous
            ON CONFLICT (partition) DO UPDATE
            SET generation = excluded.generation, writes = 0, fencing_token = 0,
                behind_generation = NULL),
        stale AS (
            UPDATE ringpost_rooms SET is_stale = true
            WHERE room = ANY (ARRAY(
                SELECT room FROM ringpost_rooms
                WHERE partition = ANY (ARRAY(SELECT partition FROM previous))
                    AND is_conversation AND checkpoint IS NULL AND NOT is_stale
                FOR NO KEY UPDATE SKIP LOCKED)))
        SELECT *, ARRAY(
            SELECT room FROM ringpost_rooms r
            WHERE r.partition = previous.partition AND is_conversation) AS rooms
        FROM previous"
    );
    let given: Vec<_> = partitions.iter().map(|(id, at)| (*id, Some(*at))).collect();
    let mut fences = BTreeMap::new();
    for row in query_with(connection, &statement, &given).await? {
        let previous = Sequence {
            generation: number(&row, "generation")?,
            writes: number(&row, "writes")?,
        };
        let mut rooms: Vec<&str> = row.try_get("rooms")?;
        rooms.sort_unstable();
        let fence = Fence {
            previous,
            sequence: Sequence {
                generation: previous.generation + 1,
                writes: 0,
            },
            last_offset: number(&row, "last_offset")?,
            is_loss_accepted: row.try_get("is_loss_accepted")?,
            rooms: rooms.into_iter().map(room_name).collect::<Result<_, _>>()?,
        };
        fences.insert(partition_id(row.try_get("partition")?)?, fence);
    }
    Ok(partitions.iter().map(|(id, _)| fences.remove(id)).collect())
}

/// The partitions whose IDs are equal modulo [`BUCKETS`], as of a survey.
#[derive(Debug, Clone, Default)]
pub(super) struct Bucket {
    /// The XOR of the hashes of their rows.
    checksum: i64,
    partitions: Vec<PartitionStatus>,
}

/// Downloads only the buckets that have changed, and updates them.
pub(super) async fn survey(
    connection: &Connection,
    buckets: &mut Vec<Bucket>,
) -> DatabaseResult<Survey> {
    // The last conditions are those of the index `ringpost_rows_importing`. Until it is built, each
    // survey would read the whole table.
    let general = format!(
        r"
        SELECT 'ringpost_messages'::regclass::oid,
            EXISTS (SELECT FROM ringpost_rooms WHERE is_conversation AND is_stale),
            ARRAY(SELECT room FROM ringpost_rows
                WHERE {IS_VALID} AND key = E'table:import\n'
                    AND position('\x69735f636f6d706c657465c2'::bytea IN encoded) > 0
                ORDER BY room LIMIT {IMPORTING_MAX})"
    );
    // Arrays cost both sides much less than thousands of rows.
    let changed = format!(
        "SELECT place, coalesce(checksum, 0), ARRAY(SELECT unnest(numbers))
        FROM unnest($1) WITH ORDINALITY AS given (known, place) LEFT JOIN (
            SELECT partition % {BUCKETS} + 1 AS place, array_agg(numbers) AS numbers,
                bit_xor(hashtextextended(encode(array_send(numbers), 'base64'), 0)) AS checksum
            FROM (SELECT partition, ARRAY[partition, generation, writes, fencing_token,
                      (behind_generation IS NOT NULL)::integer] AS numbers
                  FROM ringpost_partitions) AS statuses
            GROUP BY 1) AS buckets USING (place)
        WHERE coalesce(checksum, 0) <> known"
    );
    buckets.resize(BUCKETS, Bucket::default());
    let known: Vec<_> = buckets.iter().map(|bucket| bucket.checksum).collect();
    let [general, changed] = connection
        .snapshot([&general, &changed], &[(&known, Type::INT8_ARRAY)])
        .await?;

    let status = |&[partition, generation, writes, fencing_token, is_behind]: &[i64; 5]| {
        Ok(PartitionStatus {
            partition: PartitionId(partition.try_into().map_err(|_| InvalidRow)?),
            sequence: Sequence {
                generation: from_bigint(generation)?,
                writes: from_bigint(writes)?,
            },
            fencing_token: from_bigint(fencing_token)?,
            is_behind: is_behind != 0,
        })
    };
    for row in changed {
        let place = usize::try_from(number(&row, "place")?).map_err(|_| InvalidRow)?;
        let numbers: Vec<i64> = row.try_get(2)?;
        let partitions = numbers.as_chunks().0.iter().map(status);
        buckets[place - 1] = Bucket {
            checksum: row.try_get(1)?,
            partitions: partitions.collect::<Result<_, InvalidRow>>()?,
        };
    }
    let partitions = buckets.iter().flat_map(|bucket| &bucket.partitions);
    let mut partitions: Vec<_> = partitions.copied().collect();
    partitions.sort_unstable_by_key(|status| status.partition);
    let general = general.first().ok_or(InvalidRow)?;
    let importing: Vec<&str> = general.try_get(2)?;
    Ok(Survey {
        importing: importing
            .into_iter()
            .map(room_name)
            .collect::<Result<_, _>>()?,
        partitions,
        messages_table: general.try_get::<_, u32>(0)?.into(),
        has_stale_rooms: general.try_get(1)?,
    })
}

pub(super) async fn set_behind(
    connection: &Connection,
    partitions: &[(PartitionId, Option<Sequence>)],
) -> DatabaseResult<()> {
    let statement = format!(
        "INSERT INTO ringpost_partitions (partition, behind_generation)
        SELECT partition, given.generation
        FROM {GIVEN} LEFT JOIN ringpost_partitions p USING (partition)
        WHERE CASE WHEN given.generation IS NULL THEN behind_generation IS NOT NULL
            ELSE (coalesce(p.generation, 0), coalesce(p.writes, 0))
                < (given.generation, given.writes) END
        ON CONFLICT (partition) DO UPDATE SET behind_generation = excluded.behind_generation"
    );
    query_with(connection, &statement, partitions)
        .await
        .map(drop)
}

pub(super) async fn accept_loss(connection: &Connection) -> DatabaseResult<u64> {
    let statement = "
        UPDATE ringpost_partitions SET generation = greatest(generation, behind_generation) + 1,
            writes = 0, behind_generation = NULL, is_loss_accepted = true
        WHERE behind_generation IS NOT NULL RETURNING 1";
    Ok(connection.query(statement, &[]).await?.len() as u64)
}
