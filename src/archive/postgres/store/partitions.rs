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
use crate::store::{Expected, PartitionStatus, Survey};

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
            WHERE partition = ANY (ARRAY(SELECT partition FROM previous))
                AND is_conversation AND checkpoint IS NULL AND NOT is_stale)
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

pub(super) async fn survey(connection: &Connection) -> DatabaseResult<Survey> {
    // Arrays cost both sides much less than thousands of rows.
    let statement = "
        SELECT 'ringpost_messages'::regclass::oid,
            EXISTS (SELECT FROM ringpost_rooms WHERE is_conversation AND is_stale),
            coalesce(array_agg(partition), '{}'), coalesce(array_agg(generation), '{}'),
            coalesce(array_agg(writes), '{}'),
            coalesce(array_agg(behind_generation IS NOT NULL), '{}'),
            coalesce(array_agg(fencing_token), '{}')
        FROM ringpost_partitions";
    let rows = connection.query(statement, &[]).await?;
    let row = rows.first().ok_or(InvalidRow)?;
    let (ids, flags): (Vec<i32>, Vec<bool>) = (row.try_get(2)?, row.try_get(5)?);
    let (generations, writes): (Vec<i64>, Vec<i64>) = (row.try_get(3)?, row.try_get(4)?);
    let tokens: Vec<i64> = row.try_get(6)?;
    let mut partitions = Vec::with_capacity(ids.len());
    for (index, id) in ids.into_iter().enumerate() {
        partitions.push(PartitionStatus {
            partition: partition_id(id)?,
            sequence: Sequence {
                generation: from_bigint(generations[index])?,
                writes: from_bigint(writes[index])?,
            },
            fencing_token: from_bigint(tokens[index])?,
            is_behind: flags[index],
        });
    }
    partitions.sort_unstable_by_key(|status| status.partition);
    Ok(Survey {
        partitions,
        messages_table: row.try_get::<_, u32>(0)?.into(),
        has_stale_rooms: row.try_get(1)?,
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
