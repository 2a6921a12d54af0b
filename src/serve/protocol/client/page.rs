//! Pagination of a stream's stored messages.

use ringpost_chat::{ArchivePage, MessageName, Position, StreamHistory};
use ringpost_common::rpc::bounded_list;
use serde::{Deserialize, Serialize};

use super::message::StoredMessage;
use super::room::PAGE_BYTES;

/// Maximum number of messages in a page.
pub const PAGE_MESSAGES_MAX: u32 = 1000;

/// Selects a page of stored messages from an inbox or room. The page ends after `limit` messages or
/// about 64 KB, whichever comes first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The position to read from. `None` if the request has no position, or has one that this
    /// cluster did not issue.
    pub at: Option<Position>,
    /// Whether to read the last messages before the position, instead of the first messages after
    /// it.
    pub is_latest: bool,
    /// The maximum number of messages, up to [`PAGE_MESSAGES_MAX`].
    pub limit: u32,
    /// When reading after a position, whether to include the changes made since then. They count
    /// toward `limit`.
    pub with_changes: bool,
    /// Selects a page centered on this message, which is included regardless of `limit`. Overrides
    /// `at` and `is_latest`.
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
    /// Returns the message limit if the page is read backward from its end, or `None` if it is read
    /// forward from a position.
    pub fn latest(&self) -> Option<u32> {
        match self.around {
            Some(_) => Some(self.limit.max(1)),
            None => self.is_latest.then_some(self.limit),
        }
    }

    /// Extracts this page from the owner's response, which may contain additional messages.
    pub fn extract(&self, history: &StreamHistory) -> Messages {
        let Position { epoch, mut offset } = history.upto;
        let candidates: Vec<_> = history
            .messages
            .iter()
            .filter(|(_, message)| self.with_changes || !message.is_change())
            .collect();
        let latest = self.latest();
        let limit = candidates.len().min(latest.unwrap_or(self.limit) as usize);
        let (messages, more) = if latest.is_some() {
            (
                &candidates[candidates.len() - limit..],
                limit < candidates.len() || history.position.offset > 0,
            )
        } else {
            let bytes: usize = history
                .messages
                .iter()
                .map(|(_, message)| message.size())
                .sum();
            // If the limit truncates the owner's response, the next page must start after the last
            // message actually returned.
            if limit < candidates.len() {
                offset = candidates[..limit]
                    .last()
                    .map_or(history.position.offset, |last| last.0);
            }
            (
                &candidates[..limit],
                limit < candidates.len() || bytes >= PAGE_BYTES,
            )
        };
        let messages = messages
            .iter()
            .copied()
            .cloned()
            .map(|(offset, message)| StoredMessage {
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
            // The owner's response extends up to the next message, or to the end of the stream if
            // there is none.
            newer: self.around.is_some() && history.upto.offset < history.top,
            truncated: history.is_truncated && !more,
        }
    }
}

/// A page of stored messages from an inbox or room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Messages {
    /// The messages, oldest first.
    #[serde(deserialize_with = "bounded_list")]
    pub messages: Vec<StoredMessage>,
    /// The position to continue from when paging forward.
    pub position: Position,
    /// The position of the stream's last message or change, or a later position if that is no
    /// longer stored. The messages include all changes up to this position, and none after it.
    pub top: Position,
    /// Whether the page follows the requested position with no messages missing. When reading
    /// backward, this is `None` unless the owner does not recognize the position.
    pub recovered: Option<bool>,
    /// Whether there are more messages in the direction being read: older ones, or newer ones when
    /// reading after a position.
    pub more: bool,
    /// For a page [around](Page::around) a message, whether there are newer messages.
    pub newer: bool,
    /// Whether this is a conversation's oldest page only because earlier messages were dropped.
    /// Never set with an archive.
    pub truncated: bool,
}

impl From<&ArchivePage> for Messages {
    fn from(page: &ArchivePage) -> Self {
        let (records, more) = page.messages();
        let last = records.last().map(|record| record.position);
        let newer = page.has_newer();
        let is_forward = page.query.is_forward;
        let before = page.query.at.filter(|_| page.is_known && !is_forward);
        // A position that precedes a loss or this cluster would report that again on every page.
        let resumable = |at: Position| Position {
            epoch: if is_forward { page.top.epoch } else { at.epoch },
            ..at
        };
        let position = before
            .map(|at| last.unwrap_or(at))
            .or(last.filter(|_| newer).map(resumable));
        let messages = records.into_iter().map(|record| StoredMessage {
            position: record.position,
            message: record.shown(page.query.user.as_ref()),
        });
        Self {
            messages: messages.collect(),
            position: position.unwrap_or(page.top),
            top: page.top,
            recovered: is_forward
                .then_some(page.is_recovered)
                .or((!page.is_known).then_some(false)),
            more: if is_forward { newer } else { more },
            newer: newer && !is_forward,
            truncated: false,
        }
    }
}
