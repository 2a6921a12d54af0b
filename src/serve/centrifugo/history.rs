//! The `history` command.
//!
//! The node reads history one page at a time, but an application that receives fewer messages than
//! it requested assumes that there are no more. A single reply may therefore combine several pages.

use std::borrow::Cow;

use ringpost_common::error::ErrorCode;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_protocol::client::centrifugo::proto::{self, HistoryRequest};
use ringpost_protocol::client::centrifugo::{HistoryError, HistoryReader};
use ringpost_protocol::client::{Messages, PAGE_MESSAGES_MAX, Request};

use super::errors::{CommandError, ProtocolError, bad_request};
use super::messages::{publication, rejected, reply_with};

/// Stop reading pages once a reply holds this many bytes of messages. Common WebSocket libraries
/// reject messages larger than 1 MiB.
const REPLY_BYTES_MAX: usize = 512 * 1024;
/// A command that needs another page fails with a temporary error if the client's other `history`
/// commands are already holding this many bytes.
const CLIENT_BYTES_MAX: usize = 4 * REPLY_BYTES_MAX;

/// The progress of one `history` command.
#[derive(Debug)]
pub(super) struct HistoryRead {
    /// `None` when reading the user's own inbox.
    room: Option<RoomName>,
    reader: HistoryReader,
}

impl HistoryRead {
    /// Validates a command that reads `room`, or the user's inbox if `room` is `None`.
    pub fn new(room: Option<RoomName>, command: &HistoryRequest) -> Result<Self, CommandError> {
        let since = command
            .since
            .as_ref()
            .map(|since| (&*since.epoch, since.offset));
        // A negative limit means no limit.
        let limit = u32::try_from(command.limit).unwrap_or(u32::MAX);
        match HistoryReader::new(since, command.reverse, limit.min(PAGE_MESSAGES_MAX)) {
            Ok(reader) => Ok(Self { room, reader }),
            Err(HistoryError::BeforeStart) => {
                Err(bad_request("there are no messages before offset 0"))
            }
            Err(HistoryError::Unrecoverable) => Err(ProtocolError::UnrecoverablePosition.into()),
        }
    }

    /// Returns the request for the next page.
    pub fn request<'a>(&self, id: Cow<'a, str>) -> Request<'a> {
        Request::History {
            id,
            room: self.room.clone(),
            page: self.reader.next_page(),
        }
    }

    /// Returns the total size of the messages read so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.reader.bytes()
    }

    /// Adds a page. Returns the reply to the command `id`, or `None` if another page is needed.
    ///
    /// `other_bytes` is the amount held by the client's other `history` commands.
    pub fn add_page(
        &mut self,
        id: u32,
        stream: &StreamKey,
        page: &Messages,
        other_bytes: usize,
    ) -> Option<proto::Reply> {
        let Ok(wants_more) = self.reader.add(page) else {
            return Some(ProtocolError::UnrecoverablePosition.reply(id));
        };
        if wants_more && self.bytes() < REPLY_BYTES_MAX {
            let message = "too many concurrent history reads";
            return (other_bytes >= CLIENT_BYTES_MAX)
                .then(|| rejected(id, ErrorCode::RateLimited, message));
        }
        let messages = self.reader.messages().iter();
        let top = self.reader.top();
        let publications = messages.map(|message| publication(&message.view(stream)));
        let result = proto::HistoryResult {
            publications: publications.collect(),
            epoch: top.epoch.to_string(),
            offset: top.offset,
        };
        Some(reply_with(id, |reply| reply.history = Some(result)))
    }
}
