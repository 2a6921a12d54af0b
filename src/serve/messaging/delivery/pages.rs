//! Pages of history. [`ReadHistory`] is the command that reads one, and [`begin_history_request`]
//! starts it on a client's behalf.

use std::ops::ControlFlow;
use std::sync::Arc;

use ringpost_chat::features::member_check::{MemberCheck, MemberGrant};
use ringpost_chat::features::{history, member_check};
use ringpost_chat::{
    ArchivePage, Command, Conversation, Coverage, FollowUp, MessageName, Mode, PageQuery, Position,
    Resume, StreamHistory, Transaction, Version, View, Viewer,
};
use ringpost_common::error::{ErrorCode, Outcome, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use ringpost_protocol::client::room::PAGE_BYTES;
use ringpost_protocol::client::{Messages, PAGE_MESSAGES_MAX, Page, Reply};
use serde::{Deserialize, Serialize};

use crate::limits::work;
use crate::subsystem::{Caller, OpenRequest, Response, SessionHandle};

/// Page size assumed when reserving CPU budget for a request. A page contains at least one message,
/// which may be as large as the default `--max-open-message-bytes`.
const LARGE_PAGE_BYTES: usize = 512 * 1024;

/// Asks a stream's owner for a page of messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadHistory {
    pub key: StreamKey,
    /// The position to read from. `None` if the client supplied one that no node issued.
    pub at: Option<Position>,
    /// If nonzero, reads this many messages before `at`, or the stream's latest messages. If zero,
    /// reads forward from `at`.
    pub latest: u32,
    /// If nonzero, the owner may instead reply with this many messages from its archive. Such a
    /// page has no changes.
    pub archived: u32,
    /// Centers the page on this message instead of ending it at `at`. Requires `latest`. The call
    /// fails with `NotFound` if the message is not visible to the reader.
    pub around: Option<MessageName>,
    /// `None` for a backend.
    pub reader: Option<PageReader>,
}

impl Rpc for ReadHistory {
    const NAME: &'static str = "read_history";
    type Reply = HistoryReply;

    fn stream(&self) -> Option<StreamKey> {
        Some(self.key.clone())
    }
}

impl Command for ReadHistory {
    const MODE: Mode = Mode::Query;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<HistoryReply, Outcome> {
        let is_forward = self.latest == 0;
        if !tx.ctx.has_archive() || self.archived == 0 || is_forward && self.is_in_memory(tx)? {
            return self.read(tx.ctx, tx.view());
        }
        let visible_from = match self.visible_from(tx.view()) {
            ControlFlow::Continue(version) => version,
            ControlFlow::Break(check) => return Ok(HistoryReply::StaleGrant(check)),
        };
        let query = PageQuery {
            stream: self.key,
            at: self.at,
            is_forward,
            around: self.around,
            count: self.archived.min(PAGE_MESSAGES_MAX) as usize,
            bytes_max: PAGE_BYTES,
            visible_from,
            user: self.reader.map(|reader| reader.user),
            dedupe_ms: tx.ctx.config.ids_ms,
        };
        tx.follow_up(FollowUp::ReadArchive(Box::new(query)));
        Ok(HistoryReply::ArchiveUnavailable)
    }
}

impl ReadHistory {
    /// Returns whether the stream has every message after the position. From offset 0 it cannot
    /// tell, because a stream that has been empty for long enough looks new. Neither can it from
    /// before the last sync, because the partition may have lost the stream since.
    fn is_in_memory(&self, tx: &Transaction<'_>) -> Result<bool, Outcome> {
        let resume = self.at.map_or(Resume::Unknown, Resume::After);
        let resumed = history::subscribe(tx.ctx, tx.view(), &self.key, resume, false)?;
        let first = tx.replica().sync_state().synced_at.max(1);
        Ok(resumed.recovered == Some(true) && self.at.is_some_and(|at| at.offset >= first))
    }

    /// Reads the page from memory, omitting the messages that are hidden from the reader.
    pub fn read(
        &self,
        ctx: &ringpost_chat::Context<'_>,
        view: View<'_>,
    ) -> Result<HistoryReply, Outcome> {
        let visible_from = match self.visible_from(view) {
            ControlFlow::Continue(version) => version,
            ControlFlow::Break(check) => return Ok(HistoryReply::StaleGrant(check)),
        };
        let user = self.reader.as_ref().map(|reader| &reader.user);
        let viewer = Viewer { visible_from, user };
        let count = self.latest as usize;
        let page = if count == 0 {
            let resume = self.at.map_or(Resume::Unknown, Resume::After);
            history::after(ctx, view, &self.key, resume, PAGE_BYTES, viewer)
        } else if let Some(name) = &self.around {
            history::around(view, &self.key, name, count, PAGE_BYTES, viewer)
        } else {
            history::latest(view, &self.key, self.at, count, PAGE_BYTES, viewer)
        };
        let mut page = page?;
        page.is_truncated &= !ctx.has_archive();
        Ok(HistoryReply::Stream(page))
    }

    /// Returns the oldest version that is visible to the reader, or breaks with the current
    /// membership if the reader's grant is stale.
    fn visible_from(&self, view: View<'_>) -> ControlFlow<MemberCheck, Version> {
        let (StreamKey::Room(room), Some(reader)) = (&self.key, &self.reader) else {
            return ControlFlow::Continue(Version::default());
        };
        let room = Conversation::new(view, room);
        let known = room.member(&reader.user).map(MemberGrant::from);
        // If we may have lost the membership, we trust the reader's grant.
        let has_record = known.is_some() || room.is_removed(&reader.user);
        if has_record && reader.grant.is_some() && reader.grant != known {
            return ControlFlow::Break(member_check::check(
                &room,
                &reader.user,
                Version::default(),
            ));
        }
        let grant = known.or(reader.grant);
        ControlFlow::Continue(grant.map_or_default(|grant| grant.hidden_before()))
    }

    /// Creates the request for the page that a client or backend has selected.
    pub fn page(key: StreamKey, page: &Page, reader: Option<PageReader>) -> Self {
        Self {
            key,
            at: page.at.filter(|_| page.around.is_none()),
            latest: page.latest().map_or(0, |count| count.max(1)),
            // The archive has each message's current state, but not the positions of its changes.
            archived: page
                .latest()
                .unwrap_or(if page.with_changes { 0 } else { page.limit }),
            around: page.around.clone(),
            reader,
        }
    }
}

/// The client on whose behalf a page is read. The owner omits anything that is hidden from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageReader {
    pub user: UserId,
    /// The membership that the request relies on, for the owner to verify.
    pub grant: Option<MemberGrant>,
}

/// The reply to [`ReadHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryReply {
    /// Messages from the in-memory stream, possibly more than were requested.
    Stream(StreamHistory),
    /// A finished page from an owner that has an archive. Its messages can span epochs.
    Archive(Messages),
    /// The page needs the archive, which did not respond.
    ArchiveUnavailable,
    /// The reader's grant is out of date. This is its current membership.
    StaleGrant(MemberCheck),
}

impl HistoryReply {
    /// Returns the messages that `page` selects, or `None` if the owner sent no page.
    pub fn into_page(self, page: &Page) -> Option<Messages> {
        match self {
            Self::Stream(history) => Some(page.extract(&history)),
            Self::Archive(messages) => Some(messages),
            Self::ArchiveUnavailable | Self::StaleGrant(_) => None,
        }
    }
}

/// Starts a client's history request. Returns a [`Caller`] that forwards the owner's response to
/// the client.
pub fn begin_history_request<S: SessionHandle>(
    session: &Arc<S>,
    id: &str,
    key: StreamKey,
    page: Page,
) -> Caller<Response> {
    // When paging forward from a position, the owner ignores the limit and sends a full page.
    let messages = page.latest().unwrap_or(PAGE_MESSAGES_MAX);
    let request = OpenRequest::begin(
        session,
        id,
        work::read_cost(messages as usize, LARGE_PAGE_BYTES),
    );
    Caller::new(move |response: Response| {
        let page = match (response.into_reply::<ReadHistory>(), &key) {
            (Ok(HistoryReply::StaleGrant(MemberCheck::Removed)), StreamKey::Room(room)) => {
                return request.fail(not_a_member(room));
            }
            (Ok(HistoryReply::StaleGrant(_)), _) => {
                return request.unanswered("the membership has just changed");
            }
            (Ok(reply), _) => reply.into_page(&page),
            (Err(Outcome::NotFound), _) => return request.fail(ErrorCode::NotFound.into()),
            (Err(_), _) => {
                return request.unanswered("the node that owns the messages did not respond");
            }
        };
        let Some(page) = page else {
            return request.unanswered("the archive did not respond");
        };
        let id = request.id.clone();
        let stream = key;
        let reply = Reply::History { id, stream, page };
        // Pages for all users share a link, so their cost cannot be measured per user and is
        // estimated instead.
        request.session.charge(work::read_cost(0, reply.size()));
        request.respond(reply);
    })
}

/// Returns the error for a user who is no longer a member of `room`.
pub(super) fn not_a_member(room: &RoomName) -> Rejection {
    let message = format!("the user is no longer a member of the room {room}");
    Rejection::new(ErrorCode::NotAllowed, message)
}

/// Converts an [`ArchivePage`] into a reply, complete or not.
///
/// # Errors
/// Returns [`Outcome::NotFound`] if the page lacks the message that it should be centered on.
pub fn archive_answer(page: &ArchivePage, coverage: Coverage) -> Result<HistoryReply, Outcome> {
    if coverage == Coverage::Incomplete {
        return Ok(HistoryReply::ArchiveUnavailable);
    }
    if page.is_target_missing() {
        return Err(Outcome::NotFound);
    }
    let mut messages = Messages::from(page);
    messages.more |= coverage == Coverage::Usable;
    Ok(HistoryReply::Archive(messages))
}
