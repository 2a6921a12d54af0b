//! Reads that an owner performs for a single client: history pages, membership checks and the room
//! index. [`begin_history_request`] is the requesting side of a history read.

use std::ops::ControlFlow;
use std::sync::Arc;

use ringpost_base::error::{ErrorCode, Outcome, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{
    ArchivePage, Coverage, MessageName, PageQuery, Position, Resume, Version, Viewer,
};
use ringpost_protocol::client::room::PAGE_BYTES;
use ringpost_protocol::client::{Messages, PAGE_MESSAGES_MAX, Page, Reply};
use ringpost_protocol::link::{
    ChangedData, IndexPage, MemberCheck, MemberGrant, PageReader, ReplyBody,
};
use ringpost_replication::PartitionSet;

use crate::limits::work;
use crate::subsystem::{Caller, Context, OpenRequest, Response, SessionHandle};

/// Page size assumed when reserving CPU budget for a request. A page contains at least one message,
/// which may be as large as the default `--max-open-message-bytes`.
const LARGE_PAGE_BYTES: usize = 512 * 1024;
/// Maximum number of rooms per page of a user's index.
const INDEX_PAGE_ROOMS: usize = 500;

/// The paging parameters of a [`PeerQuery::History`](ringpost_protocol::link::PeerQuery::History),
/// which documents the fields.
#[derive(Debug)]
pub struct HistoryQuery {
    pub at: Option<Position>,
    pub around: Option<MessageName>,
    pub latest: u32,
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
    Caller::new(move |Response { outcome, body }| {
        let Some(page) = body.page(&page) else {
            return match (body, key) {
                (ReplyBody::Membership(check), StreamKey::Room(room)) => match *check {
                    MemberCheck::Removed => request.fail(not_a_member(&room)),
                    _ => request.unanswered("the membership has just changed"),
                },
                _ if outcome == Outcome::NotFound => request.fail(ErrorCode::NotFound.into()),
                _ if outcome == Outcome::Done => request.unanswered("the archive did not respond"),
                _ => request.unanswered("the node that owns the messages did not respond"),
            };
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

/// Reads a page of history: the messages after a position, the `latest` ones before it, or those
/// around a given message. Messages hidden from `reader` are omitted.
///
/// Returns a [`MemberCheck`] instead if the reader relies on a membership that has since changed.
pub fn read<W>(
    ctx: &Context<'_>,
    streams: &PartitionSet<W>,
    key: &StreamKey,
    HistoryQuery { at, around, latest }: HistoryQuery,
    reader: Option<&PageReader>,
) -> Result<ReplyBody, Outcome> {
    let visible_from = match visible_from(ctx, streams, key, reader)? {
        ControlFlow::Continue(version) => version,
        ControlFlow::Break(check) => return Ok(check),
    };
    let user = reader.map(|reader| &reader.user);
    let viewer = Viewer { visible_from, user };
    let page = if latest == 0 {
        let resume = at.map_or(Resume::Unknown, Resume::After);
        streams.history(ctx, key, resume, PAGE_BYTES, viewer)
    } else if let Some(name) = &around {
        streams.around(ctx, key, name, latest as usize, PAGE_BYTES, viewer)
    } else {
        streams.latest(ctx, key, at, latest as usize, PAGE_BYTES, viewer)
    };
    Ok(ReplyBody::History(Box::new(page?)))
}

/// Like [`read`], but for a page that may need to be completed from the archive. `Continue` carries
/// the page so far, and how much of it the in-memory stream covered.
pub fn begin_archive_page<W>(
    ctx: &Context<'_>,
    streams: &PartitionSet<W>,
    key: &StreamKey,
    HistoryQuery { at, around, latest }: HistoryQuery,
    reader: Option<&PageReader>,
) -> Result<ControlFlow<ReplyBody, (Box<ArchivePage>, Coverage)>, Outcome> {
    let served = streams.served_or_rejection(ctx, key)?;
    let begin = |visible_from| {
        let query = PageQuery {
            stream: key.clone(),
            before: at,
            around,
            count: latest.min(PAGE_MESSAGES_MAX) as usize,
            bytes_max: PAGE_BYTES,
            visible_from,
            user: reader.map(|reader| reader.user.clone()),
            dedupe_ms: ctx.config.ids_ms,
        };
        let mut page = Box::new(ArchivePage::new(query, &served));
        let coverage = page.read_stream(&served);
        (page, coverage)
    };
    Ok(visible_from(ctx, streams, key, reader)?.map_continue(begin))
}

/// Converts an [`ArchivePage`] into a response, complete or not. [`ReplyBody::None`] with
/// [`Outcome::Done`] means that the owner responded but the archive did not.
///
/// # Errors
/// Returns [`Outcome::NotFound`] if the page lacks the message that it should be centered on.
pub fn archive_answer(page: &ArchivePage, coverage: Coverage) -> Result<ReplyBody, Outcome> {
    if coverage == Coverage::Incomplete {
        return Ok(ReplyBody::None);
    }
    if page.is_target_missing() {
        return Err(Outcome::NotFound);
    }
    let mut messages = Box::new(Messages::from(page));
    messages.more |= coverage == Coverage::Usable;
    Ok(ReplyBody::Page(messages))
}

/// Returns the oldest version visible to `reader`, or breaks with a membership check if the
/// reader's grant is stale.
fn visible_from<W>(
    ctx: &Context<'_>,
    streams: &PartitionSet<W>,
    key: &StreamKey,
    reader: Option<&PageReader>,
) -> Result<ControlFlow<ReplyBody, Version>, Outcome> {
    let mut version = Version::default();
    if let (StreamKey::Room(room), Some(reader)) = (key, reader)
        && let Some(conversation) = streams.live_conversation(ctx, room)
    {
        let known = conversation.member(&reader.user).map(MemberGrant::from);
        // If we have neither a membership nor a tombstone, we may have lost the record. We then
        // trust the reader's grant instead of treating it as stale.
        let has_record = known.is_some() || conversation.is_removed(&reader.user);
        if has_record && reader.grant.is_some() && reader.grant != known {
            return check_member(ctx, streams, room, &reader.user, version).map(ControlFlow::Break);
        }
        version = known
            .or(reader.grant)
            .map_or(version, |grant| grant.hidden_before());
    }
    Ok(ControlFlow::Continue(version))
}

/// Checks whether `user` is a member of `room`. For a member, the result includes the starting
/// position of a session that skips all messages up to `not_before`.
pub fn check_member<W>(
    ctx: &Context<'_>,
    streams: &PartitionSet<W>,
    room: &RoomName,
    user: &UserId,
    not_before: Version,
) -> Result<ReplyBody, Outcome> {
    let conversation = streams.conversation(ctx, room)?;
    let check = match conversation.member(user) {
        Some(member) => {
            let from = member.since.max(not_before);
            MemberCheck::Member {
                grant: member.into(),
                start: conversation.start_after(from),
                has_gap: conversation.may_have_dropped_after(from),
                now: conversation.position(conversation.committed),
                changed: ChangedData {
                    room: conversation.data_after(from),
                    prefs: conversation
                        .details(user)
                        .filter(|details| details.prefs_version > from)
                        .map(|details| details.prefs.clone()),
                },
            }
        }
        None if conversation.is_removed(user) => MemberCheck::Removed,
        None => MemberCheck::Unknown,
    };
    Ok(ReplyBody::Membership(Box::new(check)))
}

/// Returns the next page of a user's room index, starting after `after`.
pub fn index_names<W>(
    ctx: &Context<'_>,
    streams: &PartitionSet<W>,
    user: &UserId,
    after: Option<&RoomName>,
) -> Result<ReplyBody, Outcome> {
    let all = streams.user_index(ctx, user)?.rooms();
    let mut later = all.map(|(room, _)| room).filter(|room| Some(*room) > after);
    let rooms = later.by_ref().take(INDEX_PAGE_ROOMS).cloned().collect();
    let more = later.next().is_some();
    Ok(ReplyBody::IndexNames(IndexPage { rooms, more }))
}
