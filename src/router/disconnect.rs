//! Closes the sessions of a user at a backend's request, also on members that are down at the time.

use super::state::Router;
use super::state::origin::Origin;
use super::state::peer_link::PeerLink;
use crate::error::CloseCode;
use crate::id::{StreamKey, UserId};
use crate::link::Request;
use crate::util::lock::locked;

/// Tolerated difference between the clocks of two nodes when sessions are selected by their start, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;

impl Router {
    /// Closes the sessions of a user on this node, or only those that had started at `begun_by_ms` (milliseconds
    /// since the Unix epoch). Returns the number of sessions that were not closing already. The backend is asked anew
    /// about the user's next requests.
    pub(crate) fn close_sessions_of(&self, user: &UserId, begun_by_ms: Option<u64>) -> u64 {
        // First, so that a session that escapes the close cannot use an old answer.
        if let Some(cache) = &self.hooks.access_cache {
            cache.forget(user);
        }
        let inbox = StreamKey::from(user);
        let shard = self.shard(&inbox);
        let latest = begun_by_ms.map_or(u64::MAX, |at| at.saturating_add(CLOCKS_DIFFER_MS));
        let sessions = shard.directory.readers(&inbox).iter();
        let sessions = sessions.filter(|reader| reader.since_ms <= latest);
        let sessions = sessions.filter_map(|reader| reader.session.as_ref());
        let (code, reason) = (CloseCode::Disconnected, "disconnected by a backend");
        let closed = sessions.filter(|session| session.outbox().finish(code, reason));
        let closed = closed.count() as u64;
        self.counters.disconnected.add_many(closed);
        closed
    }

    /// Keeps a request to close a user's sessions for members that are down. Every member keeps it, because the one that
    /// the backend has called may be down when a lost member returns.
    pub(crate) fn remember_disconnect(&self, user: &UserId) {
        let (user, begun_by_ms) = (user.clone(), Some(self.unix_ms()));
        let repeat = Request::Disconnect { user, begun_by_ms };
        locked(&self.missed).asked(self.clock.since_start(), repeat);
    }

    /// Sends a returning member the requests that it has missed.
    pub(super) fn repeat_missed(&self, link: &PeerLink) {
        let member = &link.member;
        let missed = locked(&self.missed).by(member);
        let Some(last) = missed.len().checked_sub(1) else {
            return;
        };
        tracing::info!(node = %self.me, peer = %member.node, requests = missed.len(),
            "a node that was considered dead has returned; sending it the requests that it missed");
        let deadline = self.deadline();
        for (index, request) in missed.into_iter().enumerate() {
            // Requests are handled in order, so the last answer is enough.
            let origin = (index == last).then(|| Origin::Missed(member.clone()));
            if link.push(request, origin, deadline).is_err() {
                // The queue is full. The next connection sends all of them again.
                return;
            }
        }
    }
}
