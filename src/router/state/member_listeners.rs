//! Counts the listeners whose users are members, or may be, for `--max-member-listeners` and each user's share of it.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::router::config::RouterConfig;
use crate::router::session::Session;
use crate::store::share;

/// Open sessions may exceed the limits by this fraction of them, so that a full node turns away new ones first.
const RESERVE: usize = 8;

/// Why a session may not listen in more rooms. It may connect again later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemberLimit {
    #[error("the sessions of this node are in as many rooms as --max-member-listeners allows")]
    Node,
    #[error("the sessions of this user have filled its share of --max-member-listeners")]
    Share,
    #[error("the sessions of this user enter their rooms faster than its rate of work allows")]
    Work,
}

/// The number of such listeners in all rooms of this node. That of each user is in the budget that its sessions share.
#[derive(Debug, Default)]
pub struct MemberListeners(AtomicUsize);

impl MemberListeners {
    /// Returns the number on this node.
    pub fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a new listener of a session.
    pub fn add(&self, session: &Session) {
        self.0.fetch_add(1, Ordering::Relaxed);
        session.budget.count_member_listeners(1);
    }

    /// Undoes [`Self::add`].
    pub fn remove(&self, session: &Session) {
        self.0.fetch_sub(1, Ordering::Relaxed);
        session.budget.count_member_listeners(-1);
    }

    /// Checks whether a session may have `more` listeners. The only session of a user may exceed the user's share.
    pub fn check(
        &self,
        session: &Session,
        more: usize,
        config: &RouterConfig,
    ) -> Result<(), MemberLimit> {
        let mut max = config.node.room.member_listeners_max;
        if !session.outbox().is_held() {
            max = max.saturating_add(max / RESERVE);
        }
        let of_user = session.budget.member_listeners();
        if of_user + more > share(max, config.streams.shares.user_of_node)
            && of_user > session.count_attached()
        {
            Err(MemberLimit::Share)
        } else if self.count() + more > max {
            Err(MemberLimit::Node)
        } else {
            Ok(())
        }
    }
}
