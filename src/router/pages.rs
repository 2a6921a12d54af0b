//! What an owner answers from its streams: pages of history, checks of memberships, and the names in a user's index.

use std::ops::ControlFlow;

use super::state::shard::Shard;
use crate::error::Outcome;
use crate::id::{RoomName, StreamKey, UserId};
use crate::link::{Answer, IndexPage, MemberCheck, MemberGrant, PageReader};
use crate::partition::Context;
use crate::protocol::room::PAGE_BYTES;
use crate::store::{Position, Resume, Version};

/// Maximum number of rooms in a page of a user's index.
const INDEX_PAGE_ROOMS: usize = 500;

/// The messages that a page is about.
#[derive(Debug, Clone, Copy)]
pub(super) enum Span {
    After(Resume),
    /// The last `count` messages before a position, or of all.
    Latest {
        before: Option<Position>,
        count: usize,
    },
}

/// Returns a page without the messages that are hidden from `reader`. Returns a [`MemberCheck`] instead if the reader
/// relies on a membership that has changed.
pub(super) fn read_page(
    shard: &Shard,
    ctx: &Context<'_>,
    key: &StreamKey,
    span: Span,
    reader: Option<&PageReader>,
) -> Result<Answer, Outcome> {
    let visible_from = match visible_from(shard, ctx, key, reader)? {
        ControlFlow::Continue(version) => version,
        ControlFlow::Break(check) => return Ok(check),
    };
    let streams = &shard.streams;
    let page = match span {
        Span::After(resume) => streams.history(ctx, key, resume, PAGE_BYTES, visible_from),
        Span::Latest { before, count } => {
            streams.latest(ctx, key, before, (count, PAGE_BYTES), visible_from)
        }
    };
    Ok(Answer::History(Box::new(page?)))
}

/// Returns the lowest version that a reader may see, or the answer for a reader that is wrong about its membership.
pub(super) fn visible_from(
    shard: &Shard,
    ctx: &Context<'_>,
    key: &StreamKey,
    reader: Option<&PageReader>,
) -> Result<ControlFlow<Answer, Version>, Outcome> {
    let mut version = Version::default();
    if let (StreamKey::Room(room), Some(reader)) = (key, reader)
        && let Some(conversation) = shard.streams.live_conversation(ctx, room)
    {
        let known = conversation.member(&reader.user).map(MemberGrant::from);
        let knows_better = known.is_some() || conversation.is_removed(&reader.user);
        if knows_better && reader.grant.is_some() && reader.grant != known {
            return check_member(shard, ctx, room, &reader.user, version).map(ControlFlow::Break);
        }
        version = (known.or(reader.grant)).map_or(version, |it| it.hidden_before());
    }
    Ok(ControlFlow::Continue(version))
}

/// Returns whether a user is a member, and from where a session reads that wants no message up to `not_before`.
pub(super) fn check_member(
    shard: &Shard,
    ctx: &Context<'_>,
    room: &RoomName,
    user: &UserId,
    not_before: Version,
) -> Result<Answer, Outcome> {
    let conversation = shard.streams.conversation(ctx, room)?;
    let check = match conversation.member(user) {
        Some(member) => {
            let from = member.since.max(not_before);
            MemberCheck::Member {
                grant: member.into(),
                start: conversation.start_after(from),
                has_gap: conversation.may_have_dropped_after(from),
                now: conversation.position(conversation.committed),
            }
        }
        None if conversation.is_removed(user) => MemberCheck::Removed,
        None => MemberCheck::Unknown,
    };
    Ok(Answer::Membership(Box::new(check)))
}

/// Returns the rooms of a user's index that follow `after`.
pub(super) fn index_names(
    shard: &Shard,
    ctx: &Context<'_>,
    user: &UserId,
    after: Option<&RoomName>,
) -> Result<Answer, Outcome> {
    let all = shard.streams.user_index(ctx, user)?.rooms();
    let mut later = all.map(|(room, _)| room).filter(|room| Some(*room) > after);
    let rooms = later.by_ref().take(INDEX_PAGE_ROOMS).cloned().collect();
    let more = later.next().is_some();
    Ok(Answer::IndexNames(IndexPage { rooms, more }))
}
