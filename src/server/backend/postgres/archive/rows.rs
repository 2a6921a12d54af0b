//! Converts between events of the feed and the rows of the archive.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use ringpost_base::id::{SessionId, StreamKey, UserId};
use ringpost_base::util::json::AsText;
use ringpost_chat::{
    EpochId, EventKind, FeedEvent, Mentions, Message, MessageKey, MessageRecord, MessageState,
    Meta, Millis, OFFSET_END, Position, Reactions, Version,
};
use ringpost_messaging::feed::event_id;
use ringpost_protocol::client::is_request_id;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio_postgres::Row;

use crate::backend::postgres::connection::DatabaseError;

/// What [`read_record`] needs beside [`CONTENT`].
pub(super) const COLUMNS: &str = r#"sender, id, state, meta, version, revision, (extract(epoch FROM ts) * 1000)::bigint AS ts_ms,
    coalesce(moved_epoch, epoch) AS last_epoch, coalesce(moved_offset, "offset") AS last_offset"#;

/// The columns that may be large.
pub(super) const CONTENT: &str = "body, reactions, reactors::text AS reactors";
/// In place of [`CONTENT`], if only the name and the position of a message matter.
pub(super) const NO_CONTENT: &str =
    "'null' AS body, NULL::text AS reactions, NULL::text AS reactors";

/// A batch as the function `ringpost_archive` takes it: three JSON lists.
#[derive(Debug)]
pub(super) struct Batch {
    pub messages: String,
    pub removals: String,
    pub gaps: String,
    /// Number of events that are left out, because they are older than all partitions.
    pub too_old: u64,
}

#[derive(Serialize)]
struct MessageRow<'a> {
    stream: String,
    sender: &'a str,
    id: Cow<'a, str>,
    body: &'a str,
    state: Option<&'static str>,
    ts: u64,
    epoch: AsText<EpochId>,
    offset: u64,
    version: u64,
    revision: u64,
    meta: Option<String>,
    key: String,
    reactions: Option<String>,
    reactors: Option<BTreeMap<&'a str, u64>>,
}

#[derive(Serialize)]
struct RemovalRow<'a> {
    stream: String,
    sender: &'a str,
    version: u64,
}

/// A row of `ringpost_gaps`. Its times are milliseconds since 1970.
#[derive(Debug, Clone, Serialize)]
pub(super) struct GapRow {
    pub id: String,
    pub stream: Option<String>,
    pub count: u64,
    pub first_ts: u64,
    pub last_ts: u64,
}

impl GapRow {
    /// Returns the gap for one event that is given up.
    pub fn in_place_of(event: &FeedEvent, dedupe_ms: Millis) -> Self {
        Self {
            id: event_id(event, dedupe_ms),
            stream: event.only_stream().map(StreamKey::full_name),
            count: 1,
            first_ts: event.at.unix_ms(),
            last_ts: event.at.unix_ms(),
        }
    }
}

/// The column `meta`. Fields mean the same as in [`Meta`].
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct MetaColumn<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<u64>,
    #[serde(skip_serializing_if = "str::is_empty")]
    session_info: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    room_info: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    tags: Cow<'a, str>,
    is_unsigned: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_silent: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mentions: Vec<Cow<'a, str>>,
}

/// Returns the column `reactors`: for each user, the version of its first reaction. So a removal that covers any reaction
/// of a user takes all of them out of the row.
fn reactors(reactions: &Reactions) -> BTreeMap<&str, u64> {
    let mut first = BTreeMap::new();
    for reaction in reactions.iter() {
        let version = first.entry(reaction.user.as_str()).or_insert(u64::MAX);
        *version = reaction.stamp.version.0.min(*version);
    }
    first
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("rows serialize to JSON")
}

/// Returns the column `key`, as the text of a `uuid`.
pub(super) fn key_column(key: MessageKey) -> String {
    format!("{:032x}", u128::from_be_bytes(key.0))
}

/// An id may have NUL, and a text of PostgreSQL may not.
fn escaped(id: &str) -> Cow<'_, str> {
    if id.contains(['\0', '\x01']) {
        id.replace('\x01', "\x011").replace('\0', "\x010").into()
    } else {
        id.into()
    }
}

fn unescaped(id: &str) -> String {
    id.replace("\x010", "\0").replace("\x011", "\x01")
}

impl<'a> MessageRow<'a> {
    fn new(stream: &StreamKey, key: MessageKey, record: &'a MessageRecord) -> Self {
        let (meta, body) = record.message.meta_and_body();
        let column = MetaColumn {
            session: meta.session.map(|session| session.0),
            session_info: meta.session_info.into(),
            room_info: meta.room_info.into(),
            tags: meta.tags.into(),
            is_unsigned: meta.is_unsigned,
            is_silent: meta.is_silent,
            mentions: meta
                .mentions
                .into_iter()
                .flat_map(Mentions::users)
                .map(Cow::from)
                .collect(),
        };
        let reactions = Some(&record.reactions).filter(|all| !all.is_empty());
        Self {
            stream: stream.full_name(),
            sender: record.message.from(),
            id: escaped(record.message.id()),
            body,
            state: meta.state.map(MessageState::as_str),
            ts: record.message.ts_ms,
            epoch: AsText(record.position.epoch),
            offset: record.position.offset,
            version: record.version.0,
            revision: record.revision.0,
            meta: (column != MetaColumn::default()).then(|| json(&column)),
            key: key_column(key),
            reactions: reactions.map(Reactions::to_json),
            reactors: reactions.map(reactors),
        }
    }
}

impl Batch {
    /// Converts events. Those of one message become one row, because a statement can change a row only once. Messages with
    /// a version below `oldest` become gaps.
    pub fn new(
        events: &[Arc<FeedEvent>],
        gaps: &[GapRow],
        dedupe_ms: Millis,
        oldest: Version,
    ) -> Self {
        let mut removals = Vec::new();
        let mut gaps = gaps.to_vec();
        let mut too_old = 0;
        let mut records = Vec::<(&StreamKey, MessageKey, MessageRecord)>::new();
        let mut indexes = HashMap::<MessageKey, Vec<usize>>::new();
        for event in events {
            let stream = || event.only_stream().map(StreamKey::full_name);
            match &event.kind {
                EventKind::Message(record) | EventKind::Changed(record)
                    if record.version < oldest =>
                {
                    gaps.push(GapRow::in_place_of(event, dedupe_ms));
                    too_old += 1;
                }
                EventKind::Message(record) | EventKind::Changed(record) => {
                    let key = record.message.key(&event.stream);
                    let indexes = indexes.entry(key).or_default();
                    let same = indexes
                        .iter()
                        .find(|index| records[**index].2.is_same(record, dedupe_ms));
                    if let Some(&index) = same {
                        let known = &mut records[index].2;
                        let earlier = std::mem::replace(known, record.clone());
                        known.update(&earlier);
                    } else {
                        indexes.push(records.len());
                        records.push((&event.stream, key, record.clone()));
                    }
                }
                EventKind::Removed { version, .. } => removals.push(RemovalRow {
                    stream: stream().unwrap_or_default(),
                    sender: event.removed_sender().unwrap_or_default(),
                    version: version.0,
                }),
                EventKind::Gap(gap) => gaps.push(GapRow {
                    id: event_id(event, dedupe_ms),
                    stream: stream(),
                    count: gap.count,
                    first_ts: event.at.unix_ms(),
                    last_ts: gap.until.unix_ms(),
                }),
                // Only the webhook gets these.
                EventKind::Unread { .. }
                | EventKind::Reacted(_)
                | EventKind::Member { .. }
                | EventKind::Read { .. } => {}
            }
        }
        let rows = records
            .iter()
            .map(|(stream, key, record)| MessageRow::new(stream, *key, record));
        Self {
            messages: json(&rows.collect::<Vec<_>>()),
            removals: json(&removals),
            gaps: json(&gaps),
            too_old,
        }
    }
}

/// Reads a column whose numbers are never negative.
pub(super) fn read_number(row: &Row, column: &str) -> Result<u64, DatabaseError> {
    let number = u64::try_from(row.try_get::<_, i64>(column)?).ok();
    number
        .filter(|number| *number < OFFSET_END)
        .ok_or(DatabaseError::InvalidRow)
}

/// Reads a position from two columns.
pub(super) fn read_position(
    row: &Row,
    epoch: &str,
    offset: &str,
) -> Result<Position, DatabaseError> {
    Ok(Position {
        epoch: EpochId::parse(row.try_get(epoch)?).ok_or(DatabaseError::InvalidRow)?,
        offset: read_number(row, offset)?,
    })
}

/// Reads the reactions of a row. Invalid ones count as none, because an error would hide all older messages, too.
fn read_reactions(row: &Row) -> Result<Reactions, DatabaseError> {
    let (all, reactors): (Option<&str>, Option<&str>) =
        (row.try_get("reactions")?, row.try_get("reactors")?);
    let read = || {
        let versions: HashMap<String, u64> = serde_json::from_str(reactors?).ok()?;
        let version_of = |user: &str| versions.get(user).copied().filter(|at| *at < OFFSET_END);
        Reactions::from_json(all?, |user| version_of(user).map(Version))
    };
    Ok(read().unwrap_or_default())
}

/// Reads the [`COLUMNS`] and the [`CONTENT`]. An operator may have changed them, and clients get the texts byte for byte, so all is checked.
pub(super) fn read_record(row: &Row) -> Result<MessageRecord, DatabaseError> {
    let (sender, body): (&str, &str) = (row.try_get("sender")?, row.try_get("body")?);
    let (id, state) = (
        unescaped(row.try_get("id")?),
        row.try_get::<_, Option<&str>>("state")?,
    );
    let column = row
        .try_get::<_, Option<&str>>("meta")?
        .map(serde_json::from_str);
    let column: Option<MetaColumn<'_>> =
        column.transpose().map_err(|_| DatabaseError::InvalidRow)?;
    let column = column.unwrap_or_default();
    let mentions = column.mentions.join("\n");
    let meta = Meta {
        session: column.session.map(SessionId),
        session_info: &column.session_info,
        room_info: &column.room_info,
        tags: &column.tags,
        is_unsigned: column.is_unsigned,
        is_silent: column.is_silent,
        mentions: (!mentions.is_empty()).then_some(Mentions(&mentions)),
        state: MessageState::ALL
            .into_iter()
            .find(|known| Some(known.as_str()) == state),
        ..Meta::default()
    };
    let is_json = |text: &str| serde_json::from_str::<&RawValue>(text).is_ok();
    let fits = |text: &str| text.is_empty() || text.len() <= Meta::TEXT_BYTES_MAX && is_json(text);
    let has_name = UserId::check(sender).is_ok() && is_request_id(&id);
    if !(has_name
        && meta.mentions.is_none_or(Mentions::is_valid)
        && meta.texts().into_iter().all(fits))
    {
        return Err(DatabaseError::InvalidRow);
    }
    // An error would hide all older messages, too.
    let body = if is_json(body) { body } else { "null" };
    Ok(MessageRecord {
        message: Message::joined(sender, &id, meta, body, read_number(row, "ts_ms")?, false),
        position: read_position(row, "last_epoch", "last_offset")?,
        version: Version(read_number(row, "version")?),
        revision: Version(read_number(row, "revision")?),
        reactions: if meta.state == Some(MessageState::Deleted) {
            Reactions::default()
        } else {
            read_reactions(row)?
        },
        cause: None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn id_escaping_round_trips(id in "[\\x00\\x0101a]{1,8}") {
            prop_assert!(!escaped(&id).contains('\0'));
            prop_assert_eq!(unescaped(&escaped(&id)), id);
        }
    }
}
