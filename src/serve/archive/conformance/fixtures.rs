//! Builds batches and reads them back.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use ringpost_chat::{
    ArchivedList, ArchivedRoom, Count, Details, EpochId, Key, ListQuery, ListRow, ListSelection,
    MembershipRecord, Message, MessageName, MessageRecord, Millis, Offset, PageQuery, Permissions,
    Position, Reaction, Reactions, RoomImage, Row, Sender, Stamp, Value, Version, Versioned,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey, UserId};

use crate::batch::{Batch, MessageWrite, Removal, RowWrite, Save};
use crate::store::{ArchiveStore, Side};

pub type Store<'a> = &'a dyn ArchiveStore;

pub const DEDUPE_MS: Millis = 1000;
/// The partition of all rooms, unless a test says otherwise.
pub const PARTITION: PartitionId = PartitionId(7);

pub fn name(room: &str) -> RoomName {
    RoomName::new(room).unwrap()
}

pub fn stream(room: &str) -> StreamKey {
    StreamKey::Room(name(room))
}

pub fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

pub fn position(offset: Offset) -> Position {
    let epoch = EpochId::parse("1-2-3").unwrap();
    Position { epoch, offset }
}

/// Returns a message whose offset, version and number are all `at`.
pub fn message(from: &str, id: &str, body: &str, at: u64) -> MessageRecord {
    let message = Message::new(&user(from), id, body, 1_700_000_000_123, false);
    MessageRecord {
        count: Count {
            number: at,
            sender: Sender::Unchanged,
        },
        ..MessageRecord::new(message, position(at), Version(at))
    }
}

/// Returns ann's messages at these offsets, each with its offset as its ID and body.
pub fn numbered(offsets: impl IntoIterator<Item = Offset>) -> Vec<MessageRecord> {
    let one = |at: Offset| message("ann", &at.to_string(), &at.to_string(), at);
    offsets.into_iter().map(one).collect()
}

/// Returns a JSON string of about this size.
pub fn large_body(bytes: usize) -> String {
    format!("\"{}\"", "x".repeat(bytes))
}

pub fn messages(room: &str, records: impl IntoIterator<Item = MessageRecord>) -> Batch {
    let write = |record: MessageRecord| MessageWrite {
        key: record.message.key(&stream(room)),
        stream: stream(room),
        record,
    };
    Batch {
        messages: records.into_iter().map(write).collect(),
        ..Batch::default()
    }
}

pub fn removal(room: Option<&str>, sender: Option<&str>, version: u64) -> Batch {
    let removal = Removal {
        stream: room.map(stream),
        sender: sender.map(user),
        version: Version(version),
    };
    Batch {
        removals: vec![removal],
        ..Batch::default()
    }
}

pub fn row(room: &str, key: Key, value: Value, version: u64, offset: Offset) -> Row {
    let version = Version(version);
    Row {
        stream: stream(room),
        key,
        state: Versioned { version, value },
        offset,
    }
}

pub fn tally(room: &str) -> Row {
    row(room, Key::Tally, Value::Tally(Arc::default()), 1, 1)
}

/// Returns a membership whose read position tells it from others with the same version.
pub fn member(room: &str, member: &str, version: u64, offset: Offset) -> Row {
    let record = MembershipRecord {
        permissions: Permissions::ReadWrite,
        hides_history: false,
        since: Version(1),
        read: offset,
        count: 0,
        has_read: true,
        is_reader: true,
        is_pending: false,
        notice: 0,
        details: Details::default(),
    };
    let key = Key::Member(user(member));
    row(room, key, Value::Member(record), version, offset)
}

pub fn removed_member(room: &str, member: &str, version: u64, offset: Offset) -> Row {
    let key = Key::Member(user(member));
    row(room, key, Value::Removed, version, offset)
}

pub fn rows(rows: impl IntoIterator<Item = Row>) -> Batch {
    let write = |row: Row| RowWrite {
        room: name(row.stream.as_str()),
        partition: PARTITION,
        row,
    };
    Batch {
        rows: rows.into_iter().map(write).collect(),
        ..Batch::default()
    }
}

/// Returns a list row with one unread message and no preview.
pub fn list_row(member: &str, recency_ms: u64) -> ListRow {
    ListRow {
        user: user(member),
        recency_ms,
        recency_version: Version(1),
        alerting: 1,
        last_offset: 0,
        summary: member.as_bytes().to_vec(),
    }
}

/// Returns the save of a room that has one member per list row, each since version 2. Its
/// checkpoint is its offset.
pub fn save(room: &str, offset: Offset, window_start: Offset, list_rows: Vec<ListRow>) -> Batch {
    let members = list_rows.iter();
    let members = members.map(|row| member(room, row.user.as_str(), 2, 2));
    let image = RoomImage {
        rows: members.chain([tally(room)]).collect(),
        checkpoint: offset.to_be_bytes().to_vec(),
        window_start,
        list_rows,
    };
    let mut batch = rows(image.rows.clone());
    batch.saves.push(Save {
        room: name(room),
        offset,
        image: Arc::new(image),
    });
    batch
}

pub fn touch(room: &str, offset: Offset) -> Batch {
    Batch {
        touched: vec![(name(room), offset)],
        ..Batch::default()
    }
}

/// Writes each batch in its own transaction.
pub fn write(store: Store<'_>, batches: impl IntoIterator<Item = Batch>) -> BoxFuture<'_, ()> {
    let batches: Vec<_> = batches.into_iter().collect();
    Box::pin(async move {
        for mut batch in batches {
            batch.dedupe_ms = DEDUPE_MS;
            store.write(&batch).await.unwrap();
        }
    })
}

/// Purges until there is nothing left to do.
pub async fn purge(store: Store<'_>, oldest: Option<Version>) {
    for _ in 0..100 {
        if !store.purge(oldest).await.unwrap() {
            return;
        }
    }
    panic!("the purge does not end");
}

pub fn page_query(room: &str, count: usize) -> PageQuery {
    PageQuery {
        stream: stream(room),
        at: None,
        is_forward: false,
        around: None,
        count,
        bytes_max: usize::MAX,
        visible_from: Version(0),
        user: None,
        dedupe_ms: DEDUPE_MS,
    }
}

/// Returns a room's messages, oldest first.
pub async fn history(store: Store<'_>, room: &str) -> Vec<MessageRecord> {
    let query = page_query(room, 1000);
    let (mut records, _) = store.page(&[], &query, Side::Before(None)).await.unwrap();
    records.reverse();
    records
}

pub fn offsets(records: &[MessageRecord]) -> Vec<Offset> {
    let offsets = records.iter().map(|record| record.position.offset);
    offsets.collect()
}

pub async fn find(store: Store<'_>, room: &str, from: &str, id: &str) -> Option<MessageRecord> {
    let name = MessageName::new(from, id);
    store.find(&[], &stream(room), &name).await.unwrap()
}

/// Loads a room, and sorts its rows and messages.
pub async fn load(store: Store<'_>, room: &str) -> ArchivedRoom {
    let mut room = store
        .load(&[], &[(&name(room)).into()])
        .await
        .unwrap()
        .remove(0)
        .unwrap();
    room.rows.sort_by(|one, other| one.key.cmp(&other.key));
    room.messages.sort_by_key(|record| record.position.offset);
    room
}

/// Returns a room's live members.
pub async fn members(store: Store<'_>, room: &str) -> Vec<String> {
    let live = |row: Row| match (row.key, row.state.value) {
        (Key::Member(user), Value::Member(_)) => Some(user.to_string()),
        _ => None,
    };
    let rows = load(store, room).await.rows;
    rows.into_iter().filter_map(live).collect()
}

pub fn list_query(member: &str, limit: u32) -> ListQuery {
    ListQuery {
        user: user(member),
        selection: ListSelection::Page { after: None, limit },
        is_brief: false,
        active: Vec::new(),
        erased: Version(0),
    }
}

pub async fn list(store: Store<'_>, member: &str) -> ArchivedList {
    store.list(&[], &list_query(member, 100)).await.unwrap()
}

/// Returns the names of a list's rooms.
pub fn listed(list: &ArchivedList) -> Vec<&str> {
    let names = list.rooms.iter().map(|room| room.key.room.as_str());
    names.collect()
}

pub fn sorted(rooms: &[RoomName]) -> Vec<&str> {
    let mut names: Vec<_> = rooms.iter().map(RoomName::as_str).collect();
    names.sort_unstable();
    names
}

pub async fn stale(store: Store<'_>) -> Vec<RoomName> {
    store.stale_rooms(&[PARTITION], 100).await.unwrap()
}

/// Returns one reaction for each user, with its version.
pub fn reactions(all: &[(&str, u64)]) -> Reactions {
    let users: Vec<_> = all.iter().map(|(name, _)| user(name)).collect();
    let reactions = users.iter().zip(all).map(|(user, (_, version))| Reaction {
        name: "👍",
        user,
        stamp: Stamp {
            version: Version(*version),
            is_from_backend: false,
        },
    });
    reactions.collect()
}
