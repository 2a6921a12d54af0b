//! Collects the messages for a `history` command from the pages of a stream. The caller fetches the pages.

use ringpost_chat::Position;

use super::position::position_of;
use crate::client::{Messages, PAGE_MESSAGES_MAX, Page, StoredMessage};

/// Why a `history` command fails. A repeat makes no sense.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryError {
    /// It reads backwards from the offset 0.
    BeforeStart,
    /// The epoch is unknown, or messages behind the position are gone.
    Unrecoverable,
}

/// A `history` command in progress.
#[derive(Debug)]
pub struct HistoryReader {
    /// See [`Page::at`].
    at: Option<Position>,
    is_reversed: bool,
    /// Number of messages that are still wanted.
    left: u32,
    /// If true, missing messages are an error. The caller cannot see them from the offsets, which have gaps anyway.
    is_strict: bool,
    /// The caller continues from a position, so it needs the changes to the messages that it already has.
    with_changes: bool,
    messages: Vec<StoredMessage>,
    bytes: usize,
    top: Option<Position>,
}

impl HistoryReader {
    /// Begins to read up to `limit` messages. `since` is an epoch and an offset, as the caller has given them.
    pub fn new(
        since: Option<(&str, u64)>,
        is_reversed: bool,
        limit: u32,
    ) -> Result<Self, HistoryError> {
        let at = match since {
            None => (!is_reversed).then_some(Position::START),
            Some((_, 0)) if is_reversed => return Err(HistoryError::BeforeStart),
            Some((epoch, offset)) => {
                Some(position_of(epoch, offset).ok_or(HistoryError::Unrecoverable)?)
            }
        };
        Ok(Self {
            at,
            is_reversed,
            left: limit,
            // From the offset 0 the caller wants whatever is still stored.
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
            // With the limit 0 the caller only wants the position of the last message.
            is_latest: self.is_reversed || self.left == 0,
            with_changes: self.with_changes,
            limit: self.left.min(PAGE_MESSAGES_MAX),
            around: None,
        }
    }

    /// Takes that page. Returns whether the caller wants another one.
    pub fn add(&mut self, page: &Messages) -> Result<bool, HistoryError> {
        if self.is_strict && page.recovered == Some(false) {
            return Err(HistoryError::Unrecoverable);
        }
        let all = page.messages.iter();
        self.bytes += all
            .clone()
            .map(|stored| stored.message.size())
            .sum::<usize>();
        if self.is_reversed {
            self.top.get_or_insert(page.top);
            self.messages.extend(all.rev().cloned());
            self.at = page.messages.first().map(|stored| stored.position);
        } else {
            self.top = Some(page.top);
            self.messages.extend(all.cloned());
            self.at = Some(page.position);
        }
        let count = u32::try_from(page.messages.len()).unwrap_or(u32::MAX);
        self.left = self.left.saturating_sub(count);
        Ok(page.more && count > 0 && self.left > 0)
    }

    /// Returns the messages so far, in the order of the reply.
    pub fn messages(&self) -> &[StoredMessage] {
        &self.messages
    }

    /// Returns the end of the stream at the time when the newest messages were read. When
    /// reading backwards, that was the first page; the reply lacks what has arrived since.
    pub fn top(&self) -> Position {
        self.top.unwrap_or(Position::START)
    }

    /// Returns the size of the messages in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_top_is_that_of_the_page_with_the_newest_messages() {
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
                };
                reader.add(&page).unwrap();
            }
            assert_eq!(reader.top().offset, expected);
        }
    }
}
