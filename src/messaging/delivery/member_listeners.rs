//! Counts the listeners whose users are members, or may be, for `--max-member-listeners` and each user's share of it.

use std::sync::atomic::{AtomicUsize, Ordering};

use ringpost_base::error::{CloseCode, ErrorCode};
use ringpost_chat::share;

use crate::subsystem::{Context, SessionHandle, Subscriptions};

/// Open sessions may exceed the limits by this fraction of them, so that a full node turns away new ones first.
const RESERVE: usize = 8;

/// Why a session may not listen in more rooms. It may connect again later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemberLimit {
    #[error("the sessions of this node are in as many rooms as --max-member-listeners allows")]
    Node,
    #[error("the sessions of this user have filled its share of --max-member-listeners")]
    Share,
    #[error("the sessions of this user enter their rooms faster than its CPU budget allows")]
    Work,
}

impl MemberLimit {
    /// Closes a session that has met this limit, because it would miss the messages of its rooms.
    pub fn turn_away(self, ctx: &Context<'_>, session: &impl SessionHandle) {
        ctx.counters.sessions_over_limit.inc();
        ctx.counters
            .handshakes_refused
            .inc_by((!session.is_welcomed()).into());
        session.reject(
            ErrorCode::RateLimited,
            &self.to_string(),
            CloseCode::TryLater,
        );
    }
}

/// The number of such listeners in all rooms of this node; all shards share it. That of each user is in the user's budget.
#[derive(Debug, Default)]
pub struct MemberListeners(AtomicUsize);

impl MemberListeners {
    /// Returns the number on this node.
    pub fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a new listener of a session.
    pub(super) fn add(&self, session: &impl SessionHandle) {
        self.0.fetch_add(1, Ordering::Relaxed);
        session.budget().count_member_listeners(1);
    }

    /// Undoes [`Self::add`].
    pub(super) fn remove(&self, session: &impl SessionHandle) {
        self.0.fetch_sub(1, Ordering::Relaxed);
        session.budget().count_member_listeners(-1);
    }

    /// Returns whether a session may have `more` listeners. If not, it is closed. The only session of a user may exceed the
    /// user's share.
    pub(super) fn admit(
        &self,
        ctx: &Context<'_>,
        session: &impl SessionHandle,
        more: usize,
    ) -> bool {
        if session.is_closing() {
            return false;
        }
        let mut max = ctx.settings.room.member_listeners_max;
        if session.is_welcomed() {
            max = max.saturating_add(max / RESERVE);
        }
        let of_user = session.budget().member_listeners();
        let limit = if of_user + more > share(max, ctx.config.shares.user_of_node)
            && of_user > session.subscriptions(Subscriptions::member_room_count)
        {
            MemberLimit::Share
        } else if self.count() + more > max {
            MemberLimit::Node
        } else {
            return true;
        };
        limit.turn_away(ctx, session);
        false
    }
}
