//! The command `history`. The node reads history in pages, and one reply may hold several of them: a program that gets fewer
//! messages than it has asked for assumes that there are no more.

use std::borrow::Cow;

use ringpost_base::error::ErrorCode;
use ringpost_base::id::{RoomName, StreamKey};
use ringpost_protocol::client::centrifugo::{HistoryError, HistoryReader};
use ringpost_protocol::client::{Messages, PAGE_MESSAGES_MAX, Request};

use super::errors::{CommandError, ProtocolError, bad_request};
use super::messages::{answer, publication, rejected};
use super::proto::{self, HistoryRequest};

/// No further page is read for a reply that has this many bytes of messages. Common WebSocket libraries take no message
/// above 1 MiB.
const REPLY_BYTES_MAX: usize = 512 * 1024;
/// While the other `history` commands of a client hold this many bytes, one that needs a further page fails temporarily.
const CLIENT_BYTES_MAX: usize = 4 * REPLY_BYTES_MAX;

/// What a `history` command has read so far.
#[derive(Debug)]
pub(super) struct HistoryRead {
    /// `None` for the inbox of the client's user.
    room: Option<RoomName>,
    reader: HistoryReader,
}

impl HistoryRead {
    /// Checks a command for a room, or for the user's inbox.
    pub fn new(room: Option<RoomName>, command: &HistoryRequest) -> Result<Self, CommandError> {
        let since = command
            .since
            .as_ref()
            .map(|since| (&*since.epoch, since.offset));
        // A negative limit asks for all messages.
        let limit = u32::try_from(command.limit).unwrap_or(u32::MAX);
        match HistoryReader::new(since, command.reverse, limit.min(PAGE_MESSAGES_MAX)) {
            Ok(reader) => Ok(Self { room, reader }),
            Err(HistoryError::BeforeStart) => Err(bad_request("no message is before the offset 0")),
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

    /// Returns the size of the messages so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.reader.bytes()
    }

    /// Adds a page. Returns the reply to the command `id`, or `None` if that needs a further page. `bytes_of_others` is what
    /// the client's other `history` commands hold.
    pub fn add_page(
        &mut self,
        id: u32,
        stream: &StreamKey,
        page: &Messages,
        bytes_of_others: usize,
    ) -> Option<proto::Reply> {
        let Ok(wants_more) = self.reader.add(page) else {
            return Some(ProtocolError::UnrecoverablePosition.reply(id));
        };
        if wants_more && self.bytes() < REPLY_BYTES_MAX {
            let message = "too much history is read at a time";
            return (bytes_of_others >= CLIENT_BYTES_MAX)
                .then(|| rejected(id, ErrorCode::RateLimited, message));
        }
        let (messages, top) = (self.reader.messages().iter(), self.reader.top());
        let publications = messages.map(|message| publication(message.view(stream)));
        let result = proto::HistoryResult {
            publications: publications.collect(),
            epoch: top.epoch.to_string(),
            offset: top.offset,
        };
        Some(answer(id, |reply| reply.history = Some(result)))
    }
}
