//! The command `history`. Its reply has the messages of several pages, because programs take a short one for the last.

use super::messages::{answer, publication, refused, unrecoverable};
use super::proto::{self, HistoryRequest};
use super::tag::{Kind, Rejected, bad, tag};
use crate::error::{ErrorCode, Refusal};
use crate::id::{RoomName, StreamKey, UserId};
use crate::protocol::centrifugo::{HistoryError, HistoryReader, stream_of};
use crate::protocol::{Messages, PAGE_MESSAGES_MAX, Request};

/// No further page is read for a reply with so many bytes of messages. Common WebSocket libraries take no message above 1 MiB.
const REPLY_BYTES_MAX: usize = 512 * 1024;
/// A command that needs a further page fails for now while the other ones of its client have so many bytes.
const CLIENT_BYTES_MAX: usize = 4 * REPLY_BYTES_MAX;

/// A `history` command that has no reply yet.
#[derive(Debug)]
pub(super) struct Reading {
    id: u32,
    room: Option<RoomName>,
    reader: HistoryReader,
}

impl Reading {
    fn request(&self) -> Request<'static> {
        Request::History {
            id: tag(Kind::History, self.id),
            room: self.room.clone(),
            page: self.reader.next_page(),
        }
    }
}

/// The `history` commands of a client that have no reply yet. The session bounds their number, like that of all pages.
#[derive(Debug, Default)]
pub(super) struct Readings(Vec<Reading>);

/// What follows a page.
#[derive(Debug)]
pub(super) enum AfterPage {
    Reply(Box<proto::Reply>),
    Next(Request<'static>),
}

impl Readings {
    /// Returns the request for the first page of the command `id` of `own` user.
    pub fn begin(
        &mut self,
        id: u32,
        it: &HistoryRequest,
        own: &UserId,
    ) -> Result<Request<'static>, Rejected> {
        let room = match stream_of(&it.channel)? {
            StreamKey::Room(room) => Some(room),
            StreamKey::Inbox(user) if user == *own => None,
            StreamKey::Inbox(_) => {
                let message = "it is the inbox of another user";
                return Err(Refusal::new(ErrorCode::NotAllowed, message).into());
            }
        };
        if self.0.iter().any(|it| it.id == id) {
            return Err(bad("this id has a pending command").into());
        }
        let since = it.since.as_ref().map(|at| (&*at.epoch, at.offset));
        let limit =
            u32::try_from(it.limit).map_or(PAGE_MESSAGES_MAX, |it| it.min(PAGE_MESSAGES_MAX));
        let reader = HistoryReader::new(since, it.reverse, limit).map_err(|error| match error {
            HistoryError::BeforeStart => bad("no message is before the offset 0").into(),
            HistoryError::Unrecoverable => Rejected::Unrecoverable,
        })?;
        let reading = Reading { id, room, reader };
        let request = reading.request();
        self.0.push(reading);
        Ok(request)
    }

    /// Forgets the command `id`, and returns what was read for it.
    pub fn take(&mut self, id: u32) -> Option<Reading> {
        let index = self.0.iter().position(|it| it.id == id)?;
        let reading = self.0.swap_remove(index);
        self.0.shrink_to_fit();
        Some(reading)
    }

    /// Takes a page for a command that [`Self::take`] has returned.
    pub fn on_page(
        &mut self,
        mut reading: Reading,
        stream: &StreamKey,
        page: &Messages,
    ) -> AfterPage {
        let Ok(wants_more) = reading.reader.add(page) else {
            return AfterPage::Reply(Box::new(unrecoverable(reading.id)));
        };
        let of_others: usize = self.0.iter().map(|it| it.reader.bytes()).sum();
        if wants_more && reading.reader.bytes() < REPLY_BYTES_MAX {
            if of_others >= CLIENT_BYTES_MAX {
                let message = "too much history is read at a time";
                return AfterPage::Reply(Box::new(refused(
                    reading.id,
                    ErrorCode::RateLimited,
                    message,
                )));
            }
            let request = reading.request();
            self.0.push(reading);
            return AfterPage::Next(request);
        }
        let (messages, top) = (reading.reader.messages().iter(), reading.reader.top());
        let result = proto::HistoryResult {
            publications: messages.map(|it| publication(it.view(stream))).collect(),
            epoch: top.epoch.to_string(),
            offset: top.offset,
        };
        AfterPage::Reply(Box::new(answer(reading.id, |it| it.history = Some(result))))
    }
}
