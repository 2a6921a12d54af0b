//! [`Batch`], the feed events of one transaction, grouped by their effect on the database.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use ringpost_chat::{
    EventKind, FeedEvent, Key, MessageKey, MessageRecord, Millis, Offset, RoomImage, Row, Sequence,
    Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_messaging::feed::event_id;
use serde::Serialize;

/// A feed event, with its place in its partition's log.
#[derive(Debug, Clone)]
pub struct Logged {
    pub partition: PartitionId,
    pub offset: Offset,
    pub event: Arc<FeedEvent>,
}

/// How a batch advances a partition's sequence.
///
/// The whole batch fails with [`Mismatch`](super::ArchiveError::Mismatch) if the partition is below
/// `from`, or in a later generation than both `from` and `to`. Unless it is a rewrite, it also
/// fails if the partition's last transaction had a higher `fencing_token`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advance {
    pub partition: PartitionId,
    pub from: Sequence,
    /// `None` increments `writes`. A rewrite instead raises the sequence to what it was before the
    /// rollback, so that writing it twice cannot hide another node's missing transaction.
    pub to: Option<Sequence>,
    /// Keeps a deposed owner from writing after its successor. Its transaction would appear to
    /// replace the successor's, and rewriting it after a rollback would skip them. See
    /// [`fencing_token`](ringpost_chat::features::archive_sync::fencing_token).
    pub fencing_token: u64,
    /// Raises [`Fence::last_offset`](ringpost_chat::features::archive_sync::Fence::last_offset).
    pub last_offset: Offset,
}

/// A message to insert or update.
///
/// It is the same as a stored message if [`MessageRecord::is_same`] says so. The stored row then
/// takes its version, position and number, and its content as in [`MessageRecord::update`]. The row
/// keeps its first position too, and its effect on the sender unless the record has one. A deleted
/// message also deletes the earlier ones with its key. A message that a removal covers is skipped,
/// and so are such reactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageWrite {
    pub stream: StreamKey,
    pub key: MessageKey,
    pub record: MessageRecord,
}

/// Removes the messages up to `version`. `None` matches every stream or sender. A removal that has
/// a sender also removes that user's reactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    pub stream: Option<StreamKey>,
    pub sender: Option<UserId>,
    pub version: Version,
}

/// A room's row. It replaces the stored one if its version and offset are higher, in that order. At
/// the same version, a tombstone wins regardless of the offsets.
///
/// A room is a conversation in the database for as long as it has a live `Tally` row. A `Members`
/// tombstone also turns the memberships up to its version into tombstones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowWrite {
    pub room: RoomName,
    pub partition: PartitionId,
    pub row: Row,
}

/// Makes a conversation passive, unless one with the same or a higher `offset` has been saved.
///
/// It stores the checkpoint and the list rows. A live membership that has no list row in the image
/// and a lower offset becomes a tombstone. The image's rows are also in [`Batch::rows`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Save {
    pub room: RoomName,
    pub offset: Offset,
    pub image: Arc<RoomImage>,
}

/// Events that the archive will never receive. Times are in ms since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GapRow {
    /// A gap with a known ID is ignored.
    pub id: String,
    /// The stream's full name, or `None` if the gap affects several.
    pub stream: Option<String>,
    pub count: u64,
    pub first_ts: u64,
    pub last_ts: u64,
}

impl GapRow {
    /// Returns the gap for one dropped event.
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

/// The content of one transaction. The fields are applied in declaration order. No partition,
/// message, row or room occurs twice in a field.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    /// Sorted by partition.
    pub partitions: Vec<Advance>,
    /// Fails the batch unless each partition is exactly at [`Advance::from`]. It therefore cannot
    /// take effect twice, or after a later one.
    pub is_exact: bool,
    /// Deletes these rooms' messages, and their rows other than tombstones, without a trace. The
    /// batch must be exact, and must give each of them a tally and a save.
    pub discarded: Vec<RoomName>,
    pub removals: Vec<Removal>,
    /// Ends each user's memberships up to a version, in all rooms.
    pub erased_users: Vec<(UserId, Version)>,
    pub messages: Vec<MessageWrite>,
    pub rows: Vec<RowWrite>,
    pub saves: Vec<Save>,
    /// The offset of each room's last change. If it is above that of the room's save, the room
    /// loses its checkpoint and its list rows.
    pub touched: Vec<(RoomName, Offset)>,
    pub gaps: Vec<GapRow>,
    /// See [`MessageRecord::is_same`].
    pub dedupe_ms: Millis,
}

impl Batch {
    /// Groups events, which must be in order within each stream.
    pub fn new(partitions: Vec<Advance>, events: &[Logged], dedupe_ms: Millis) -> Self {
        let mut builder = Builder::default();
        builder.batch.dedupe_ms = dedupe_ms;
        for logged in events {
            builder.add(logged);
        }
        let removal = |((stream, sender), version)| Removal {
            stream,
            sender,
            version,
        };
        Self {
            partitions,
            removals: builder.removals.into_iter().map(removal).collect(),
            erased_users: builder.erased_users.into_iter().collect(),
            rows: builder.rows.into_values().collect(),
            saves: builder.saves.into_values().collect(),
            touched: builder.touched.into_iter().collect(),
            ..builder.batch
        }
    }

    /// Returns whether the batch only continues its own partitions, so that batches of other
    /// partitions may be applied at the same time. A removal may cover their rows, and a rewrite or
    /// a batch without partitions may be out of order.
    pub fn is_confined(&self) -> bool {
        !self.partitions.is_empty()
            && self.partitions.iter().all(|advance| advance.to.is_none())
            && self.removals.is_empty()
            && self.erased_users.is_empty()
    }
}

#[derive(Default)]
struct Builder {
    batch: Batch,
    /// The indexes in [`Batch::messages`] of the messages with each key.
    messages: HashMap<MessageKey, Vec<usize>>,
    removals: BTreeMap<(Option<StreamKey>, Option<UserId>), Version>,
    erased_users: BTreeMap<UserId, Version>,
    rows: BTreeMap<(RoomName, Key), RowWrite>,
    saves: BTreeMap<RoomName, Save>,
    touched: BTreeMap<RoomName, Offset>,
}

impl Builder {
    fn add(
        &mut self,
        Logged {
            partition,
            offset,
            event,
        }: &Logged,
    ) {
        let mut is_change = true;
        match &event.kind {
            EventKind::Message(record) | EventKind::Changed(record) => {
                is_change = record.is_in_conversation;
                self.add_message(&event.stream, record);
            }
            EventKind::Removed { version, .. } => {
                let sender = event
                    .removed_sender()
                    .and_then(|sender| UserId::new(sender).ok());
                let known = self
                    .removals
                    .entry((event.only_stream().cloned(), sender))
                    .or_default();
                *known = (*known).max(*version);
            }
            EventKind::Rows(rows) => self.add_rows(*partition, rows),
            EventKind::Saved(image) => {
                is_change = false;
                self.add_rows(*partition, &image.rows);
                if let StreamKey::Room(room) = &event.stream {
                    self.saves.insert(
                        room.clone(),
                        Save {
                            room: room.clone(),
                            offset: *offset,
                            image: Arc::clone(image),
                        },
                    );
                }
            }
            EventKind::Gap(gap) => {
                is_change = false;
                self.batch.gaps.push(GapRow {
                    count: gap.count,
                    last_ts: gap.until.unix_ms(),
                    ..GapRow::in_place_of(event, self.batch.dedupe_ms)
                });
            }
            // Only the webhook receives these.
            EventKind::Unread { .. }
            | EventKind::Reacted(_)
            | EventKind::Member { .. }
            | EventKind::Read { .. } => return,
        }
        if is_change && let StreamKey::Room(room) = &event.stream {
            let last = self.touched.entry(room.clone()).or_default();
            *last = (*last).max(*offset);
        }
    }

    fn add_message(&mut self, stream: &StreamKey, record: &MessageRecord) {
        let Batch {
            messages,
            dedupe_ms,
            ..
        } = &mut self.batch;
        let key = record.message.key(stream);
        let indexes = self.messages.entry(key).or_default();
        if let Some(&index) = indexes
            .iter()
            .find(|index| messages[**index].record.is_same(record, *dedupe_ms))
        {
            let known = &mut messages[index].record;
            let earlier = std::mem::replace(known, record.clone());
            known.update(&earlier);
        } else {
            indexes.push(messages.len());
            messages.push(MessageWrite {
                stream: stream.clone(),
                key,
                record: record.clone(),
            });
        }
    }

    fn add_rows(&mut self, partition: PartitionId, rows: &[Row]) {
        let rank = |row: &Row| {
            (
                row.state.version,
                row.state.value.is_tombstone(),
                row.offset,
            )
        };
        for row in rows {
            match &row.stream {
                // The only row that an inbox reports is its "all rooms" tombstone.
                StreamKey::Inbox(user) => {
                    let known = self.erased_users.entry(user.clone()).or_default();
                    *known = (*known).max(row.state.version);
                }
                StreamKey::Room(room) => {
                    let key = (room.clone(), row.key.clone());
                    if self
                        .rows
                        .get(&key)
                        .is_none_or(|known| rank(&known.row) <= rank(row))
                    {
                        self.rows.insert(
                            key,
                            RowWrite {
                                room: room.clone(),
                                partition,
                                row: row.clone(),
                            },
                        );
                    }
                }
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use ringpost_chat::{Message, Position, Value, Versioned};

    use super::*;

    fn name() -> RoomName {
        RoomName::new("r").unwrap()
    }

    fn ann() -> UserId {
        UserId::new("ann").unwrap()
    }

    /// Returns an event of the room `r`.
    pub fn logged(offset: Offset, kind: EventKind) -> Logged {
        let event = FeedEvent {
            stream: StreamKey::Room(name()),
            at: Version(offset),
            kind,
        };
        Logged {
            partition: PartitionId(0),
            offset,
            event: Arc::new(event),
        }
    }

    /// Returns a message in a conversation. All have the same ID.
    pub fn record(body: &str, revision: u64) -> MessageRecord {
        let message = Message::new(&ann(), "m", body, 0, false);
        MessageRecord {
            revision: Version(revision),
            is_in_conversation: true,
            ..MessageRecord::new(message, Position::START, Version(1))
        }
    }

    fn row(version: u64, value: Value, offset: Offset) -> Row {
        let version = Version(version);
        Row {
            stream: StreamKey::Room(name()),
            key: Key::Tally,
            state: Versioned { version, value },
            offset,
        }
    }

    fn batch(events: impl IntoIterator<Item = EventKind>) -> Batch {
        let events = (1..).zip(events).map(|(offset, kind)| logged(offset, kind));
        Batch::new(Vec::new(), &events.collect::<Vec<_>>(), 1000)
    }

    fn saved() -> EventKind {
        EventKind::Saved(Arc::new(RoomImage {
            rows: vec![row(1, Value::Tally(Arc::default()), 1)],
            checkpoint: Vec::new(),
            window_start: 0,
            list_rows: Vec::new(),
        }))
    }

    #[test]
    fn a_message_keeps_its_newest_revision_in_either_order() {
        let records = [record("1", 0), record("2", 5)];
        for order in [[0, 1], [1, 0]] {
            let batch = batch(order.map(|index| EventKind::Changed(records[index].clone())));
            let [write] = &batch.messages[..] else {
                panic!("{batch:?}");
            };
            assert_eq!(write.record.message.body(), "2");
        }
    }

    #[test]
    fn an_id_that_is_reused_after_the_window_is_another_message() {
        let reused = MessageRecord {
            version: Version::at_ms(2000),
            ..record("2", 0)
        };
        let batch = batch([record("1", 0), reused].map(EventKind::Message));
        assert_eq!(batch.messages.len(), 2);
    }

    #[test]
    fn rows_rank_by_version_then_tombstone_then_offset() {
        let tally = || Value::Tally(Arc::default());
        let rows = [
            row(1, tally(), 5),
            row(1, tally(), 6),
            row(1, Value::Removed, 4),
            row(2, tally(), 3),
        ];
        for pair in rows.windows(2) {
            for order in [[0, 1], [1, 0]] {
                let batch = batch(order.map(|index| EventKind::Rows([pair[index].clone()].into())));
                let written: Vec<_> = batch.rows.iter().map(|write| &write.row).collect();
                assert_eq!(written, [&pair[1]]);
            }
        }
    }

    #[test]
    fn an_inbox_row_erases_its_user() {
        let tombstone = Row {
            stream: StreamKey::Inbox(ann()),
            key: Key::Rooms,
            ..row(7, Value::Removed, 1)
        };
        let batch = batch([EventKind::Rows([tombstone].into())]);
        assert_eq!(batch.erased_users, [(ann(), Version(7))]);
        assert_eq!(batch.rows, []);
    }

    #[test]
    fn removals_of_the_same_messages_keep_the_highest_version() {
        let batch = batch([7, 5].map(|version| EventKind::Removed {
            key: Key::MessagesFrom(ann()),
            version: Version(version),
        }));
        let expected = Removal {
            stream: Some(StreamKey::Room(name())),
            sender: Some(ann()),
            version: Version(7),
        };
        assert_eq!(batch.removals, [expected]);
    }

    #[test]
    fn only_a_change_to_a_conversation_invalidates_its_image() {
        let plain = MessageRecord {
            is_in_conversation: false,
            ..record("1", 0)
        };
        let unchanged = batch([EventKind::Message(plain), saved()]);
        assert_eq!((unchanged.touched.len(), unchanged.rows.len()), (0, 1));

        let changed = batch([saved(), EventKind::Message(record("1", 0))]);
        assert_eq!(changed.saves[0].offset, 1);
        assert_eq!(changed.touched, [(name(), 2)]);
    }
}
