//! Encodes a [`Batch`] as the arguments of the SQL function `ringpost_write`, and calls it.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ringpost_chat::{EventKind, FeedEvent, Key, Millis, Offset, Sequence, Version};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use serde::Serialize;
use serde_json::json;
use tokio_postgres::types::{ToSql, Type};

use super::DatabaseResult;
use super::messages::key_column;
use crate::batch::{Advance, Batch, GapRow, MessageWrite, Removal, RowWrite, Save};
use crate::columns::{InvalidRow, MessageColumns, RowColumns, from_bigint, to_bigint};
use crate::postgres::connection::Connection;
use crate::store::Written;

/// Applies a batch in one transaction.
pub(super) async fn write(connection: &Connection, batch: &Batch) -> DatabaseResult<Written> {
    let result = write_from(connection, batch, Version(0)).await;
    // A table partition for the future will be added, but one that was dropped will not return.
    // An import must not skip messages silently.
    if let Err(error) = &result
        && error.is_missing_partition()
        && !batch.is_exact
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
    let removals = json_list(batch.removals.iter().map(removal_json));
    let erased =
        |(user, version): &(UserId, Version)| json!({"member": user, "version": version.0});
    let erased_users = json_list(batch.erased_users.iter().map(erased));
    let is_member = |write: &&RowWrite| matches!(write.row.key, Key::Member(_));
    let members = batch.rows.iter().filter(is_member).map(RowJson::new);
    let others = batch.rows.iter().filter(|it| !is_member(it));

    let mut arguments = Arguments::default();
    let call = [
        arguments.value(batch.is_confined(), Type::BOOL),
        arguments.advances(&batch.partitions),
        arguments.json(removals),
        arguments.json(erased_users),
        arguments.messages(&messages),
        arguments.json(json_list(rooms_json(batch).into_values())),
        arguments.json(json_list(others.map(RowJson::new))),
        arguments.json(json_list(members)),
        arguments.json(json_list(batch.saves.iter().map(SaveJson::new))),
        arguments.changes(batch),
        arguments.json(gaps),
        arguments.value(
            to_bigint(Version::at_ms(batch.dedupe_ms).0.max(1)),
            Type::INT8,
        ),
        arguments.value(batch.is_exact, Type::BOOL),
        arguments.array(
            batch.discarded.iter().map(RoomName::as_str),
            Type::TEXT_ARRAY,
        ),
    ];
    let statement = format!("SELECT ringpost_write({})", call.join(", "));
    let parameters = arguments.0.iter();
    let parameters: Vec<_> = parameters
        .map(|(value, kind)| (&**value as _, kind.clone()))
        .collect();
    let rows = connection.query(&statement, &parameters).await?;
    let numbers: Vec<i64> = rows.first().ok_or(InvalidRow)?.try_get(0)?;
    let sequence = |&[generation, writes]: &[i64; 2]| -> Result<Sequence, InvalidRow> {
        Ok(Sequence {
            generation: from_bigint(generation)?,
            writes: from_bigint(writes)?,
        })
    };
    let sequences = numbers.as_chunks().0.iter().map(sequence);
    Ok(Written {
        sequences: sequences.collect::<Result<_, _>>()?,
        too_old: too_old.len() as u64,
    })
}

/// The parameters of a statement. Each method adds some, and returns the SQL that refers to them.
///
/// What every message needs is passed in arrays, which cost the server much less than JSON.
#[derive(Default)]
struct Arguments<'a>(Vec<(Box<dyn ToSql + Send + Sync + 'a>, Type)>);

impl<'a> Arguments<'a> {
    fn value(&mut self, value: impl ToSql + Send + Sync + 'a, kind: Type) -> String {
        self.0.push((Box::new(value), kind));
        format!("${}", self.0.len())
    }

    fn json(&mut self, text: Option<String>) -> String {
        self.value(text, Type::TEXT) + "::json"
    }

    fn array(
        &mut self,
        items: impl Iterator<Item: ToSql + Send + Sync + 'a>,
        kind: Type,
    ) -> String {
        self.value(items.collect::<Vec<_>>(), kind)
    }

    fn advances(&mut self, advances: &[Advance]) -> String {
        let ids = advances.iter().map(|it| i32::from(it.partition.0));
        let ids = self.array(ids, Type::INT4_ARRAY);
        let mut column = |field: fn(&Advance) -> Option<u64>| {
            let values = advances.iter().map(|it| field(it).map(to_bigint));
            self.array(values, Type::INT8_ARRAY)
        };
        records(
            "ringpost_advance",
            &[
                ids,
                column(|it| Some(it.last_offset)),
                column(|it| Some(it.from.generation)),
                column(|it| Some(it.from.writes)),
                column(|it| it.to.map(|to| to.generation)),
                column(|it| it.to.map(|to| to.writes)),
                column(|it| Some(it.fencing_token)),
            ],
        )
    }

    fn messages(&mut self, writes: &[&'a MessageWrite]) -> String {
        const TEXT: Type = Type::TEXT_ARRAY;
        const NUMBER: Type = Type::INT8_ARRAY;
        let columns = writes.iter().map(|it| MessageColumns::new(&it.record));
        let columns: Vec<_> = columns.collect();
        let all = || columns.iter();
        records(
            "ringpost_message_write",
            &[
                self.array(writes.iter().map(|it| it.stream.full_name()), TEXT),
                self.array(all().map(|it| it.sender), TEXT),
                self.array(all().map(|it| it.id.clone()), TEXT),
                self.array(all().map(|it| it.body), TEXT),
                self.array(all().map(|it| it.state), TEXT),
                self.array(all().map(|it| it.ts_ms), NUMBER),
                self.array(all().map(|it| it.epoch.clone()), TEXT),
                self.array(all().map(|it| it.offset), NUMBER),
                self.array(all().map(|it| it.version), NUMBER),
                self.array(all().map(|it| it.revision), NUMBER),
                self.array(all().map(|it| it.meta.clone()), TEXT),
                self.array(all().map(|it| it.number), NUMBER),
                self.array(all().map(|it| it.is_caught_up), Type::BOOL_ARRAY),
                self.array(all().map(|it| it.is_from_backend), Type::BOOL_ARRAY),
                self.array(writes.iter().map(|it| key_column(it.key)), TEXT) + "::uuid[]",
                self.array(all().map(|it| it.reactions.clone()), TEXT),
                self.array(all().map(|it| it.reactors.clone()), TEXT),
            ],
        )
    }

    fn changes(&mut self, batch: &'a Batch) -> String {
        let saved = batch.saves.iter().map(|save| (&save.room, 0));
        let touched = batch.touched.iter().map(|(room, offset)| (room, *offset));
        let changes = saved.chain(touched);
        records(
            "ringpost_change",
            &[
                self.array(changes.clone().map(|it| it.0.as_str()), Type::TEXT_ARRAY),
                self.array(changes.map(|it| to_bigint(it.1)), Type::INT8_ARRAY),
            ],
        )
    }
}

/// Returns the SQL that combines arrays of columns into an array of a composite type.
fn records(kind: &str, columns: &[String]) -> String {
    let columns = columns.join(", ");
    format!("ARRAY(SELECT it::{kind} FROM unnest({columns}) AS it)")
}

/// Returns `None` if there are no items.
fn json_list(items: impl Iterator<Item = impl Serialize>) -> Option<String> {
    let items: Vec<_> = items.collect();
    (!items.is_empty()).then(|| serde_json::to_string(&items).expect("a batch serializes to JSON"))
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
        "stream": removal.stream.as_ref().map_or_default(StreamKey::full_name),
        "sender": removal.sender.as_ref().map_or("", UserId::as_str),
        "version": removal.version.0,
    })
}

/// Bytes are in base64, here and in [`SaveJson`].
#[derive(Serialize)]
struct RowJson<'a> {
    room: &'a RoomName,
    key: String,
    member: Option<&'a UserId>,
    version: i64,
    offset: i64,
    is_tombstone: bool,
    encoded: String,
    permissions: Option<&'static str>,
    data: Option<String>,
}

impl<'a> RowJson<'a> {
    fn new(write: &'a RowWrite) -> Self {
        let columns = RowColumns::new(&write.row);
        Self {
            room: &write.room,
            key: columns.key,
            member: columns.member,
            version: columns.version,
            offset: columns.offset,
            is_tombstone: columns.is_tombstone,
            encoded: STANDARD.encode(columns.encoded),
            permissions: columns.permissions,
            data: columns.data,
        }
    }
}

#[derive(Serialize)]
struct SaveJson<'a> {
    room: &'a RoomName,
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

impl<'a> SaveJson<'a> {
    fn new(save: &'a Save) -> Self {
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
        Self {
            room: &save.room,
            saved_offset: save.offset,
            checkpoint: STANDARD.encode(&save.image.checkpoint),
            window_start: save.image.window_start,
            list_rows: list_rows.collect(),
        }
    }
}

#[derive(Serialize)]
struct RoomJson<'a> {
    room: &'a RoomName,
    partition: Option<u16>,
    changed_offset: Offset,
}

/// Returns the rooms that need a row in `ringpost_rooms`.
///
/// A batch that advances partitions has each room's events in order, so no earlier save can arrive
/// after it. Only other batches must record the offsets of their changes.
fn rooms_json(batch: &Batch) -> BTreeMap<&RoomName, RoomJson<'_>> {
    let saved = batch.saves.iter().map(|save| (&save.room, None, 0));
    let rows = batch.rows.iter();
    let rows = rows.map(|write| (&write.room, Some(write.partition.0), 0));
    let touched = batch.touched.iter().filter(|_| batch.partitions.is_empty());
    let touched = touched.map(|(room, offset)| (room, None, *offset));
    let mut rooms = BTreeMap::<_, RoomJson<'_>>::new();
    for (room, partition, changed_offset) in saved.chain(rows).chain(touched) {
        let partition = partition.or_else(|| rooms.get(room)?.partition);
        let json = RoomJson {
            room,
            partition,
            changed_offset,
        };
        rooms.insert(room, json);
    }
    rooms
}
