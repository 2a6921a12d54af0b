//! An owner's part in the requests that need the archive. Another task reads that, and no lock is held meanwhile.

use std::ops::ControlFlow;

use tokio::sync::mpsc;

use super::pages::visible_from;
use super::state::Router;
use super::state::hooks::ArchiveRequest;
use super::state::replies::ReplyTo;
use crate::error::Outcome;
use crate::id::StreamKey;
use crate::link::{Answer, PageReader};
use crate::protocol::room::PAGE_BYTES;
use crate::protocol::{Messages, PAGE_MESSAGES_MAX};
use crate::store::{
    ArchivePage, Coverage, MessageKey, MessageRecord, PageQuery, Position, SentMarks, Served,
};

/// Maximum number of requests that the archive has not begun. Beyond it pages do without the archive, and changes wait.
const REQUESTS_MAX: usize = 1024;

/// Returns the answer for a page as it is. [`Answer::None`] with [`Outcome::Done`] says that only the archive is missing.
pub(crate) fn page_answer(page: &ArchivePage, coverage: Coverage) -> Answer {
    if coverage == Coverage::Lacking {
        return Answer::None;
    }
    let mut messages = Box::new(Messages::from(page));
    messages.more |= coverage == Coverage::Usable;
    Answer::Page(messages)
}

impl Router {
    /// Returns this router with an archive, which has to answer the requests in the returned queue.
    pub fn with_archive(mut self) -> (Self, mpsc::Receiver<ArchiveRequest>) {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        self.archive = Some(sender);
        (self, requests)
    }

    /// Answers with the last `count` messages before a position, or passes the page on to the archive.
    pub(super) fn begin_archive_page(
        &self,
        key: &StreamKey,
        (before, count): (Option<Position>, u32),
        reader: Option<&PageReader>,
        reply_to: ReplyTo,
    ) {
        let begun = self.with_shard(key, |shard, ctx, _| {
            let served = shard.streams.served_past(ctx, key)?;
            Ok(
                visible_from(shard, ctx, key, reader)?.map_continue(|visible_from| {
                    let query = PageQuery {
                        stream: key.clone(),
                        before,
                        count: count.min(PAGE_MESSAGES_MAX) as usize,
                        bytes_max: PAGE_BYTES,
                        visible_from,
                        dedupe_ms: ctx.config.ids_ms,
                    };
                    let mut page = Box::new(ArchivePage::new(query, &served));
                    (page.read_stream(&served), page)
                }),
            )
        });
        let (coverage, page) = match begun {
            Ok(ControlFlow::Continue(begun)) => begun,
            Ok(ControlFlow::Break(check)) => return reply_to.answer(Outcome::Done, check),
            Err(outcome) => return reply_to.answer(outcome, Answer::None),
        };
        let archive = (self.archive.as_ref()).filter(|_| coverage != Coverage::Whole);
        match archive.and_then(|it| it.try_reserve().ok()) {
            Some(place) => place.send(ArchiveRequest::Page {
                page,
                coverage,
                user: reader.map(|reader| reader.user.clone()),
                reply_to,
            }),
            None => reply_to.answer(Outcome::Done, page_answer(&page, coverage)),
        }
    }

    /// Calls `read` with a stream and the node's marks about senders, under the lock of its shard.
    ///
    /// # Errors
    /// [`Outcome::NotOwner`] and [`Outcome::Busy`] if this node does not serve the stream now.
    pub fn read_served<R>(
        &self,
        key: &StreamKey,
        read: impl FnOnce(&Served<'_>, &SentMarks) -> R,
    ) -> Result<R, Outcome> {
        self.with_shard(key, |shard, ctx, _| {
            Ok(read(&shard.streams.served_past(ctx, key)?, ctx.sent))
        })
    }

    /// Takes the archived message that a change is about, or the outcome of that change.
    pub fn take_target(
        &self,
        key: &StreamKey,
        change: MessageKey,
        target: Result<MessageRecord, Outcome>,
    ) {
        self.shard(key).streams.targets.answer(change, target);
    }
}
