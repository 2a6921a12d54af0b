//! Assembles the reply to a Centrifugo `history` command, which can span several pages of a stream.
//!
//! The caller fetches the page that [`HistoryReader::next_page`] selects and passes it to
//! [`HistoryReader::add`], until that returns `false`.

use ringpost_chat::Position;

use super::position::parse_position;
use crate::client::{Messages, PAGE_MESSAGES_MAX, Page, StoredMessage};

/// The reason that a `history` command failed. Retrying will not help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryError {
    /// The command reads backward from offset 0.
    BeforeStart,
    /// The epoch is unknown, or messages after the position are no longer available.
    Unrecoverable,
}

/// A `history` command in progress.
#[derive(Debug)]
pub struct HistoryReader {
    /// The position to read from next. See [`Page::at`].
    at: Option<Position>,
    is_reversed: bool,
    /// The number of messages still to be read.
    remaining: u32,
    /// Whether missing messages are an error. The caller cannot detect them itself, because offsets
    /// are not contiguous.
    is_strict: bool,
    /// Whether to include changes. A caller that resumes from a position needs the changes to
    /// messages that it already has.
    with_changes: bool,
    messages: Vec<StoredMessage>,
    bytes: usize,
    top: Option<Position>,
}

impl HistoryReader {
    /// Starts reading up to `limit` messages. `since` is the unvalidated epoch and offset from the
    /// command.
    pub fn new(
        since: Option<(&str, u64)>,
        is_reversed: bool,
        limit: u32,
    ) -> Result<Self, HistoryError> {
        let at = match since {
            None => (!is_reversed).then_some(Position::START),
            Some((_, 0)) if is_reversed => return Err(HistoryError::BeforeStart),
            Some((epoch, offset)) => {
                Some(parse_position(epoch, offset).ok_or(HistoryError::Unrecoverable)?)
            }
        };
        Ok(Self {
            at,
            is_reversed,
            remaining: limit,
            // Reading from offset 0 means "whatever is still stored".
            is_strict: is_reversed || since.is_some_and(|(_, offset)| offset > 0),
            with_changes: !is_reversed && since.is_some_and(|(_, offset)| offset > 0),
            messages: Vec::new(),
            bytes: 0,
            top: None,
        })
    }

    /// Returns the page to fetch next.
    pub fn next_page(&self) -> Page {
        Page {
            at: self.at,
            // A limit of 0 requests only the position of the last message.
            is_latest: self.is_reversed || self.remaining == 0,
            with_changes: self.with_changes,
            limit: self.remaining.min(PAGE_MESSAGES_MAX),
            around: None,
        }
    }

    /// Adds a fetched page. Returns `true` if another page is needed.
    pub fn add(&mut self, page: &Messages) -> Result<bool, HistoryError> {
        if self.is_strict && page.recovered == Some(false) {
            // The archive may have the messages, but only a page without changes reads it.
            let may_be_archived = std::mem::take(&mut self.with_changes);
            return may_be_archived
                .then_some(true)
                .ok_or(HistoryError::Unrecoverable);
        }
        for stored in &page.messages {
            self.bytes += stored.message.size();
        }
        if self.is_reversed {
            self.top.get_or_insert(page.top);
            self.messages.extend(page.messages.iter().rev().cloned());
            self.at = page.messages.first().map(|stored| stored.position);
        } else {
            self.top = Some(page.top);
            self.messages.extend_from_slice(&page.messages);
            self.at = Some(page.position);
        }
        let count = u32::try_from(page.messages.len()).unwrap_or(u32::MAX);
        self.remaining = self.remaining.saturating_sub(count);
        Ok(page.more && count > 0 && self.remaining > 0)
    }

    /// Returns the messages read so far, in reply order.
    pub fn messages(&self) -> &[StoredMessage] {
        &self.messages
    }

    /// Returns the end of the stream as of the page with the newest messages. When reading
    /// backward, that is the first page, since the reply omits anything that arrived later.
    pub fn top(&self) -> Position {
        self.top.unwrap_or(Position::START)
    }

    /// Returns the total size of the messages, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_that_memory_cannot_recover_is_tried_once_without_changes() {
        let gap = Messages {
            messages: Vec::new(),
            position: Position::START,
            top: Position::START,
            recovered: Some(false),
            more: false,
            newer: false,
            truncated: false,
        };
        let mut reader = HistoryReader::new(Some(("", 7)), false, 50).unwrap();
        let first = reader.next_page();
        assert!(first.with_changes);
        assert_eq!(reader.add(&gap), Ok(true));
        let second = reader.next_page();
        assert_eq!((second.at, second.with_changes), (first.at, false));
        assert_eq!(reader.add(&gap), Err(HistoryError::Unrecoverable));
    }

    #[test]
    fn top_comes_from_the_newest_page() {
        for (is_reversed, expected) in [(true, 10), (false, 12)] {
            let mut reader = HistoryReader::new(None, is_reversed, 50).unwrap();
            for offset in [10, 12] {
                let page = Messages {
                    messages: Vec::new(),
                    position: Position::START,
                    top: Position::in_any_epoch(offset),
                    recovered: None,
                    more: true,
                    newer: false,
                    truncated: false,
                };
                reader.add(&page).unwrap();
            }
            assert_eq!(reader.top().offset, expected);
        }
    }
}
