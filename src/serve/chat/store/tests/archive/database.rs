//! The archive of a single room, in memory.

use super::*;
use crate::features::archive_sync::Fence;
use crate::features::passivation::WINDOW_MESSAGES;
use crate::{EventKind, FeedEvent, RoomImage, Row, Value};

#[derive(Debug, Clone, Default)]
pub struct Database {
    pub sequence: Sequence,
    pub erased_users: Vec<(UserId, Version)>,
    /// The room's last image, unless the room has changed since.
    pub image: Option<Arc<RoomImage>>,
    last_offset: Offset,
    is_loss_accepted: bool,
    rows: BTreeMap<Key, Row>,
    messages: BTreeMap<Offset, MessageRecord>,
}

impl Database {
    /// Commits events, and returns the new sequence.
    pub fn write(&mut self, events: &[(Offset, Arc<FeedEvent>)]) -> Sequence {
        for (offset, event) in events {
            self.last_offset = self.last_offset.max(*offset);
            self.image = None;
            match &event.kind {
                EventKind::Message(record) | EventKind::Changed(record) => {
                    let stored = self.messages.entry(record.position.offset);
                    stored.or_insert_with(|| record.clone()).update(record);
                }
                EventKind::Removed { key, version } => self.put(&[Row {
                    stream: room(),
                    key: key.clone(),
                    state: Versioned::removed(*version),
                    offset: *offset,
                }]),
                EventKind::Rows(rows) => self.put(rows),
                EventKind::Saved(image) => {
                    self.put(&image.rows);
                    self.image = Some(Arc::clone(image));
                }
                _ => {}
            }
        }
        self.is_loss_accepted = false;
        self.sequence.writes += 1;
        self.sequence
    }

    fn put(&mut self, rows: &[Row]) {
        let rank = |row: &Row| {
            let is_tombstone = row.state.value.is_tombstone();
            (row.state.version, is_tombstone, row.offset)
        };
        for row in rows {
            if self.rows.get(&row.key).map(rank) < Some(rank(row)) {
                self.rows.insert(row.key.clone(), row.clone());
            }
        }
    }

    pub fn fence(&mut self) -> Fence {
        let previous = self.sequence;
        self.sequence = Sequence {
            generation: previous.generation + 1,
            writes: 0,
        };
        let tally = self.rows.get(&Key::Tally);
        let is_conversation = tally.is_some_and(|row| matches!(row.state.value, Value::Tally(_)));
        Fence {
            previous,
            sequence: self.sequence,
            last_offset: self.last_offset,
            is_loss_accepted: self.is_loss_accepted,
            rooms: Vec::from_iter(is_conversation.then(name)),
        }
    }

    /// Accepts that the database is behind the sequence `expected`.
    pub fn accept_loss(&mut self, expected: Sequence) {
        self.sequence = Sequence {
            generation: expected.generation + 1,
            writes: 0,
        };
        self.is_loss_accepted = true;
    }

    pub fn newest_first(&self) -> Vec<MessageRecord> {
        self.messages.values().rev().cloned().collect()
    }

    pub fn load(&self) -> ArchivedRoom {
        let is_removed = |record: &MessageRecord| {
            let keys = [Key::Messages, Key::MessagesFrom(record.message.sender())];
            let mut removals = keys.iter().filter_map(|key| self.rows.get(key));
            removals.any(|row| record.version <= row.state.version)
        };
        let start = self.image.as_ref().map_or(0, |image| image.window_start);
        let newest_first = self.messages.range(start..).rev().map(|(_, record)| record);
        let mut visible = newest_first.filter(|record| !is_removed(record));
        ArchivedRoom {
            is_conversation: Some(true),
            rows: self.rows.values().cloned().collect(),
            erased_users: self.erased_users.clone(),
            checkpoint: self.image.as_ref().map(|image| image.checkpoint.clone()),
            messages: visible.by_ref().take(WINDOW_MESSAGES).cloned().collect(),
            is_truncated: visible.next().is_some(),
        }
    }
}
