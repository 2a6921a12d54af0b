//! Encodes a [`Batch`] as the JSON arguments of the SQL function `ringpost_write`, and calls it.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{EventKind, FeedEvent, Millis, Offset, Sequence, Version};
use serde::Serialize;
use serde_json::json;
use tokio_postgres::types::Type;

use super::DatabaseResult;
use super::messages::key_column;
use crate::batch::{Advance, Batch, GapRow, MessageWrite, Removal};
use crate::columns::{InvalidRow, MessageColumns, RowColumns, from_bigint, to_bigint};
use crate::postgres::connection::Connection;
use crate::store::Written;

/// Applies a batch in one transaction.
pub(super) async fn write(connection: &Connection, batch: &Batch) -> DatabaseResult<Written> {
    let result = write_from(connection, batch, Version(0)).await;
    // A table partition for the future will be added, but one that was dropped will not return.
    if let Err(error) = &result
        && error.is_missing_partition()
        && let Some(oldest) = oldest_partition(connection).await?
        && batch.messages.iter().any(|it| it.record.version < oldest)
    {
        return write_from(connection, batch, oldest).await;
    }
    result
}

/// Returns the version at which the oldest partition of `ringpost_messages` starts, if that is in
/// the past.
async fn oldest_partition(connection: &Connection) -> DatabaseResult<Option<Version>> {
    let statement = "
        SELECT first FROM (
            SELECT substring(pg_get_expr(relpartbound, oid) FROM 'FROM [(]''?([0-9]+)')::bigint
                AS first
            FROM pg_inherits JOIN pg_class ON oid = inhrelid
            WHERE inhparent = 'ringpost_messages'::regclass
                AND pg_get_partkeydef(inhparent) = 'RANGE (first_version)'
            ORDER BY first NULLS FIRST LIMIT 1) AS oldest
        WHERE first <= extract(epoch FROM now()) * 1000000";
    let rows = connection.query(statement, &[]).await?;
    let first = rows.first().map(|row| super::number(row, "first"));
    Ok(first.transpose()?.map(Version))
}

/// Like [`write`], but records the messages below the version `oldest` as gaps.
async fn write_from(
    connection: &Connection,
    batch: &Batch,
    oldest: Version,
) -> DatabaseResult<Written> {
    let (too_old, messages): (Vec<_>, Vec<_>) = batch
        .messages
        .iter()
        .partition(|write| write.record.version < oldest);
    let dropped = too_old.iter().map(|write| gap_for(write, batch.dedupe_ms));
    let gaps = json_list(batch.gaps.iter().cloned().chain(dropped));
    let partitions = json_list(batch.partitions.iter().map(AdvanceJson::new));
    let removals = json_list(batch.removals.iter().map(removal_json));
    let erased =
        |(user, version): &(UserId, Version)| json!({"member": user, "version": version.0});
    let erased_users = json_list(batch.erased_users.iter().map(erased));
    let messages = json_list(messages.into_iter().map(MessageJson::new));
    let rooms = json_list(rooms_json(batch).into_values());
    let dedupe_us = to_bigint(Version::at_ms(batch.dedupe_ms).0.max(1));

    let statement = "
        SELECT ringpost_write($1::json, $2::json, $3::json, $4::json, $5::json, $6::json, $7)";
    let rows = connection
        .query(
            statement,
            &[
                (&partitions, Type::TEXT),
                (&removals, Type::TEXT),
                (&erased_users, Type::TEXT),
                (&messages, Type::TEXT),
                (&rooms, Type::TEXT),
                (&gaps, Type::TEXT),
                (&dedupe_us, Type::INT8),
            ],
        )
        .await?;
    let numbers: Vec<i64> = rows.first().ok_or(InvalidRow)?.try_get(0)?;
    let sequence = |pair: &[i64]| -> Result<Sequence, InvalidRow> {
        Ok(Sequence {
            generation: from_bigint(pair[0])?,
            writes: from_bigint(pair[1])?,
        })
    };
    let sequences = numbers.chunks_exact(2).map(sequence);
    Ok(Written {
        sequences: sequences.collect::<Result<_, _>>()?,
        too_old: too_old.len() as u64,
    })
}

fn json_list(items: impl Iterator<Item = impl Serialize>) -> String {
    serde_json::to_string(&items.collect::<Vec<_>>()).expect("a batch serializes to JSON")
}

fn gap_for(MessageWrite { stream, record, .. }: &MessageWrite, dedupe_ms: Millis) -> GapRow {
    let event = FeedEvent {
        stream: stream.clone(),
        at: record.version.max(record.revision),
        kind: match record.revision {
            Version(0) => EventKind::Message(record.clone()),
            _ => EventKind::Changed(record.clone()),
        },
    };
    GapRow::in_place_of(&event, dedupe_ms)
}

fn removal_json(removal: &Removal) -> serde_json::Value {
    json!({
        "stream": removal.stream.as_ref().map(StreamKey::full_name).unwrap_or_default(),
        "sender": removal.sender.as_ref().map_or("", UserId::as_str),
        "version": removal.version.0,
    })
}

#[derive(Serialize)]
struct AdvanceJson {
    partition: u16,
    last_offset: Offset,
    from_generation: u64,
    from_writes: u64,
    to_generation: Option<u64>,
    to_writes: Option<u64>,
    fencing_token: u64,
}

impl AdvanceJson {
    fn new(advance: &Advance) -> Self {
        Self {
            partition: advance.partition.0,
            last_offset: advance.last_offset,
            from_generation: advance.from.generation,
            from_writes: advance.from.writes,
            to_generation: advance.to.map(|to| to.generation),
            to_writes: advance.to.map(|to| to.writes),
            fencing_token: advance.fencing_token,
        }
    }
}

#[derive(Serialize)]
struct MessageJson<'a> {
    stream: String,
    key: String,
    #[serde(flatten)]
    columns: MessageColumns<'a>,
}

impl<'a> MessageJson<'a> {
    fn new(write: &'a MessageWrite) -> Self {
        Self {
            stream: write.stream.full_name(),
            key: key_column(write.key),
            columns: MessageColumns::new(&write.record),
        }
    }
}

/// Everything that a batch does to one room, except for its messages. Bytes are in base64.
#[derive(Serialize)]
struct RoomJson<'a> {
    room: &'a RoomName,
    partition: Option<u16>,
    changed_offset: Offset,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rows: Vec<RowJson<'a>>,
    #[serde(flatten)]
    save: Option<SaveJson<'a>>,
}

#[derive(Serialize)]
struct RowJson<'a> {
    key: String,
    member: Option<&'a UserId>,
    version: i64,
    offset: i64,
    is_tombstone: bool,
    encoded: String,
    permissions: Option<&'static str>,
    data: Option<String>,
}

#[derive(Serialize)]
struct SaveJson<'a> {
    saved_offset: Offset,
    checkpoint: String,
    window_start: Offset,
    list_rows: BTreeMap<&'a str, ListRowJson>,
}

#[derive(Serialize)]
struct ListRowJson {
    recency_ms: u64,
    recency_version: u64,
    alerting: u64,
    last_offset: Offset,
    summary: String,
}

fn rooms_json(batch: &Batch) -> BTreeMap<&RoomName, RoomJson<'_>> {
    let mut rooms = BTreeMap::new();
    for write in &batch.rows {
        let columns = RowColumns::new(&write.row);
        let room = room_in(&mut rooms, &write.room);
        room.partition = Some(write.partition.0);
        room.rows.push(RowJson {
            key: columns.key,
            member: columns.member,
            version: columns.version,
            offset: columns.offset,
            is_tombstone: columns.is_tombstone,
            encoded: STANDARD.encode(columns.encoded),
            permissions: columns.permissions,
            data: columns.data,
        });
    }
    for save in &batch.saves {
        let list_rows = save.image.list_rows.iter().map(|row| {
            let json = ListRowJson {
                recency_ms: row.recency_ms,
                recency_version: row.recency_version.0,
                alerting: row.alerting,
                last_offset: row.last_offset,
                summary: STANDARD.encode(&row.summary),
            };
            (row.user.as_str(), json)
        });
        room_in(&mut rooms, &save.room).save = Some(SaveJson {
            saved_offset: save.offset,
            checkpoint: STANDARD.encode(&save.image.checkpoint),
            window_start: save.image.window_start,
            list_rows: list_rows.collect(),
        });
    }
    for (room, offset) in &batch.touched {
        room_in(&mut rooms, room).changed_offset = *offset;
    }
    rooms
}

fn room_in<'a, 'b>(
    rooms: &'b mut BTreeMap<&'a RoomName, RoomJson<'a>>,
    room: &'a RoomName,
) -> &'b mut RoomJson<'a> {
    rooms.entry(room).or_insert_with(|| RoomJson {
        room,
        partition: None,
        changed_offset: 0,
        rows: Vec::new(),
        save: None,
    })
}
