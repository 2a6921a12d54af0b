//! The statements on the partitions' sequences.

use ringpost_chat::Sequence;
use ringpost_chat::features::archive_sync::Fence;
use ringpost_cluster::ring::PartitionId;
use rusqlite::Row;

use super::sql::{Sql, number, room_name};
use crate::batch::Advance;
use crate::columns::to_bigint;
use crate::store::{ArchiveError, ArchiveResult, Expected, IMPORTING_MAX, PartitionStatus, Survey};

fn read_sequence(row: &Row<'_>) -> ArchiveResult<Sequence> {
    Ok(Sequence {
        generation: number(row, 0)?,
        writes: number(row, 1)?,
    })
}

fn sequence(sql: Sql<'_>, partition: PartitionId) -> ArchiveResult<Sequence> {
    let query = "SELECT generation, writes FROM partitions WHERE id = ?1";
    let found = sql.first(query, [partition.0], read_sequence)?;
    Ok(found.unwrap_or_default())
}

/// Fails unless the partitions have reached the expected sequences.
pub(super) fn check(sql: Sql<'_>, expected: Expected<'_>) -> ArchiveResult<()> {
    for (partition, expected) in expected {
        if sequence(sql, *partition)? < *expected {
            return Err(ArchiveError::Mismatch);
        }
    }
    Ok(())
}

/// Advances a partition, and returns its new sequence.
pub(super) fn advance(sql: Sql<'_>, advance: &Advance, is_exact: bool) -> ArchiveResult<Sequence> {
    let query = "SELECT generation, writes, fencing_token FROM partitions WHERE id = ?1";
    let row = sql.first(query, [advance.partition.0], |row| {
        Ok((read_sequence(row)?, number(row, 2)?))
    })?;
    let (found, token) = row.unwrap_or_default();
    let latest = advance.from.max(advance.to.unwrap_or_default());
    let is_deposed = advance.to.is_none() && advance.fencing_token < token;
    let is_ahead = found.generation > latest.generation || is_exact && found > advance.from;
    if found < advance.from || is_ahead || is_deposed {
        return Err(ArchiveError::Mismatch);
    }
    let next = match advance.to {
        Some(to) => found.max(to),
        None => Sequence {
            writes: found.writes + 1,
            ..found
        },
    };
    let token = if next > found {
        advance.fencing_token
    } else {
        token
    };
    sql.run(
        "INSERT INTO partitions (id, generation, writes, last_offset, fencing_token)
         VALUES (?1, ?2, ?3, ?4, ?5)
         ON CONFLICT DO UPDATE SET generation = ?2, writes = ?3, fencing_token = ?5,
             last_offset = max(last_offset, ?4), is_loss_accepted = FALSE",
        (
            advance.partition.0,
            to_bigint(next.generation),
            to_bigint(next.writes),
            to_bigint(advance.last_offset),
            to_bigint(token),
        ),
    )?;
    Ok(next)
}

pub(super) fn fence(
    sql: Sql<'_>,
    partition: PartitionId,
    known: Sequence,
) -> ArchiveResult<Option<Fence>> {
    let id = [partition.0];
    let query =
        "SELECT generation, writes, last_offset, is_loss_accepted FROM partitions WHERE id = ?1";
    let found = sql.first(query, id, |row| {
        Ok((read_sequence(row)?, number(row, 2)?, row.get(3)?))
    })?;
    let (previous, last_offset, is_loss_accepted) = found.unwrap_or_default();
    if previous != known {
        return Ok(None);
    }
    sql.run(
        "INSERT INTO partitions (id, generation) VALUES (?1, 1)
         ON CONFLICT DO UPDATE
         SET generation = generation + 1, writes = 0, fencing_token = 0, behind_generation = NULL",
        id,
    )?;
    sql.run(
        "UPDATE rooms SET is_stale = TRUE WHERE partition_id = ?1 AND window_start IS NULL",
        id,
    )?;
    let rooms = "SELECT room FROM rooms WHERE partition_id = ?1";
    Ok(Some(Fence {
        previous,
        sequence: Sequence {
            generation: previous.generation + 1,
            writes: 0,
        },
        last_offset,
        is_loss_accepted,
        rooms: sql.all(rooms, id, |row| room_name(row, 0))?,
    }))
}

pub(super) fn survey(sql: Sql<'_>) -> ArchiveResult<Survey> {
    let query = "SELECT generation, writes, id, behind_generation IS NOT NULL, fencing_token
                 FROM partitions";
    let partitions = sql.all(query, [], |row| {
        Ok(PartitionStatus {
            sequence: read_sequence(row)?,
            partition: PartitionId(row.get(2)?),
            fencing_token: number(row, 4)?,
            is_behind: row.get(3)?,
        })
    })?;
    // The condition is that of the index `importing_rooms`.
    let importing = "SELECT room FROM room_rows
        WHERE key = 'table:import' || char(10) AND instr(encoded, x'69735f636f6d706c657465c2') > 0
        ORDER BY room LIMIT ?1";
    Ok(Survey {
        importing: sql.all(importing, [to_bigint(IMPORTING_MAX)], |row| {
            room_name(row, 0)
        })?,
        partitions,
        // Only a PostgreSQL operator has a reason to replace the table.
        messages_table: 0,
        has_stale_rooms: sql.exists("SELECT 1 FROM rooms WHERE is_stale", [])?,
    })
}

pub(super) fn set_behind(
    sql: Sql<'_>,
    partition: PartitionId,
    expected: Option<Sequence>,
) -> ArchiveResult<()> {
    let found = sequence(sql, partition)?;
    let behind = expected.filter(|expected| found < *expected);
    sql.run(
        "INSERT INTO partitions (id, behind_generation) VALUES (?1, ?2)
         ON CONFLICT DO UPDATE SET behind_generation = ?2",
        (
            partition.0,
            behind.map(|sequence| to_bigint(sequence.generation)),
        ),
    )?;
    Ok(())
}

pub(super) fn accept_loss(sql: Sql<'_>) -> ArchiveResult<u64> {
    let count = sql.run(
        "UPDATE partitions SET generation = max(generation, behind_generation) + 1, writes = 0,
             behind_generation = NULL, is_loss_accepted = TRUE
         WHERE behind_generation IS NOT NULL",
        [],
    )?;
    Ok(count as u64)
}
