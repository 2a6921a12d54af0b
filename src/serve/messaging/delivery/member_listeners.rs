//! Limits member listeners, both per node and as a per-user quota.
//!
//! A *member listener* is a session that listens to a room because its user is, or may be, a
//! member.

use std::sync::atomic::{AtomicUsize, Ordering};

use ringpost_chat::percent_of;
use ringpost_common::error::{CloseCode, ErrorCode};

use crate::subsystem::{Context, SessionHandle, Subscriptions};

/// Established sessions may exceed the limits by `1 / RESERVE`, so that a full node rejects new
/// sessions first.
const RESERVE: usize = 8;

/// The limit that stops a session from listening to more rooms. The client may reconnect later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemberLimit {
    #[error("this node has reached its limit of member listeners")]
    Node,
    #[error("this user has reached the per-user quota of member listeners")]
    UserQuota,
    #[error("this user's sessions are entering rooms faster than the CPU budget allows")]
    Work,
}

impl MemberLimit {
    /// Closes a session that has hit this limit, since it would otherwise miss messages from its
    /// rooms.
    pub fn close_session(self, ctx: &Context<'_>, session: &impl SessionHandle) {
        ctx.counters.sessions_over_limit.inc();
        if !session.is_welcomed() {
            ctx.counters.handshakes_rejected.inc();
        }
        session.reject(
            ErrorCode::RateLimited,
            &self.to_string(),
            CloseCode::TryLater,
        );
    }
}

/// The number of member listeners on this node, shared by all shards. Per-user counts are kept in
/// each user's budget.
#[derive(Debug, Default)]
pub struct MemberListeners(AtomicUsize);

impl MemberListeners {
    /// Returns the node-wide count.
    pub fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a new listener for `session`.
    pub(super) fn add(&self, session: &impl SessionHandle) {
        self.0.fetch_add(1, Ordering::Relaxed);
        session.budget().count_member_listeners(1);
    }

    /// Undoes [`Self::add`].
    pub(super) fn remove(&self, session: &impl SessionHandle) {
        self.0.fetch_sub(1, Ordering::Relaxed);
        session.budget().count_member_listeners(-1);
    }

    /// Returns whether `session` may add `more` listeners, and closes it if not. A user's only
    /// session may exceed the per-user quota.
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
        let user_count = session.budget().member_listeners();
        // The second condition holds only if the user's other sessions also have listeners.
        let limit = if user_count + more > percent_of(max, ctx.config.quotas.node_percent)
            && user_count > session.subscriptions(Subscriptions::member_room_count)
        {
            MemberLimit::UserQuota
        } else if self.count() + more > max {
            MemberLimit::Node
        } else {
            return true;
        };
        limit.close_session(ctx, session);
        false
    }
}
