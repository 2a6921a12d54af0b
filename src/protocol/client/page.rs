//! Pages of the stored messages of a stream.

use ringpost_chat::{ArchivePage, MessageName, Position, StreamHistory};

use super::message::StoredMessage;
use super::room::PAGE_BYTES;

/// Maximum number of messages in a page.
pub const PAGE_MESSAGES_MAX: u32 = 1000;

/// Selects a page of the stored messages of an inbox or a room. A page ends at its `limit`, or after about 64 KB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The position that the page follows or precedes. `None` if there is none, or no node of this cluster gave it out.
    pub at: Option<Position>,
    /// If true, the page has the last messages before the position. Otherwise it has the first ones after it.
    pub is_latest: bool,
    /// Maximum number of messages, at most [`PAGE_MESSAGES_MAX`].
    pub limit: u32,
    /// If true, a page after a position also has the changes since then. They count towards the limit.
    pub with_changes: bool,
    /// Selects the page that has this message, whatever the limit is, and about as many later ones as earlier ones.
    /// `at` and `is_latest` are then ignored.
    pub around: Option<MessageName>,
}

impl Default for Page {
    fn default() -> Self {
        Self {
            at: None,
            is_latest: true,
            limit: 50,
            with_changes: false,
            around: None,
        }
    }
}

impl Page {
    /// Returns the maximum number of messages if the page ends somewhere, or `None` if it begins after a position.
    pub fn latest(&self) -> Option<u32> {
        match self.around {
            Some(_) => Some(self.limit.max(1)),
            None => self.is_latest.then_some(self.limit),
        }
    }

    /// Cuts this page from the owner's answer, which may have more messages.
    pub fn of(&self, history: &StreamHistory) -> Messages {
        let Position { epoch, mut offset } = history.upto;
        let all = history
            .messages
            .iter()
            .filter(|(_, message)| self.with_changes || !message.is_change());
        let all: Vec<_> = all.collect();
        let latest = self.latest();
        let limit = all.len().min(latest.unwrap_or(self.limit) as usize);
        let (messages, more) = if latest.is_some() {
            (
                &all[all.len() - limit..],
                limit < all.len() || history.position.offset > 0,
            )
        } else {
            let bytes: usize = history
                .messages
                .iter()
                .map(|(_, message)| message.size())
                .sum();
            // The limit cuts the owner's answer short, so the next page begins after the last message that is returned.
            if limit < all.len() {
                offset = all[..limit]
                    .last()
                    .map_or(history.position.offset, |last| last.0);
            }
            (&all[..limit], limit < all.len() || bytes >= PAGE_BYTES)
        };
        let messages = messages.iter().copied().cloned();
        let messages = messages.map(|(offset, message)| StoredMessage {
            position: Position { epoch, offset },
            message,
        });
        Messages {
            messages: messages.collect(),
            position: Position { epoch, offset },
            top: Position {
                epoch,
                offset: history.top,
            },
            recovered: (latest.is_none() || !history.recovered).then_some(history.recovered),
            more,
            // The owner's answer ends before the next message, or else at the end of the stream.
            newer: self.around.is_some() && history.upto.offset < history.top,
        }
    }
}

/// A page of the stored messages of an inbox or a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Messages {
    /// The messages, the oldest first.
    pub messages: Vec<StoredMessage>,
    /// The position to read on from, towards later messages.
    pub position: Position,
    /// The position of the stream's last message or change, or a later one if that is no longer stored. The messages
    /// have all their changes up to here, and no later ones.
    pub top: Position,
    /// True if no message between the requested position and the page is missing. For the latest messages it is `None`,
    /// unless the owner does not know the position that they should precede.
    pub recovered: Option<bool>,
    /// True if there are more messages in the direction of the page: older ones, or later ones for a page after a position.
    pub more: bool,
    /// True if later messages follow a page [around](Page::around) a message.
    pub newer: bool,
}

impl From<&ArchivePage> for Messages {
    fn from(page: &ArchivePage) -> Self {
        let (records, more) = page.messages();
        let before = page.query.before.filter(|_| page.is_known);
        let (last, newer) = (
            records.last().map(|record| record.position),
            page.has_newer(),
        );
        let position = before
            .map(|at| last.unwrap_or(at))
            .or(last.filter(|_| newer));
        let messages = records.into_iter().map(|record| StoredMessage {
            position: record.position,
            message: record.shown(page.query.user.as_ref()),
        });
        Self {
            messages: messages.collect(),
            position: position.unwrap_or(page.top),
            top: page.top,
            recovered: (!page.is_known).then_some(false),
            more,
            newer,
        }
    }
}
