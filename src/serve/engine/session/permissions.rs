//! Expires sessions' tokens, and the leases on their rooms and presence subscriptions.
//!
//! A *lease* records why a session may be in a room or watch presence (its *basis*), and until
//! when. Each session has one timer, set to the earliest time at which its token or a lease needs
//! attention. A background task then proceeds as follows:
//!
//! 1. `next_due` returns a session whose timer has fired.
//! 2. `check_permissions` revokes whatever has expired, and returns the leases to renew.
//! 3. `begin_renewal` builds the authorization callback for each lease, and `end_renewal` applies
//!    the backend's response.
//!
//! Separately, `review` rechecks a lease whenever the token, the rules or a membership changes.
//!
//! This runs independently of each session's task, which may be blocked indefinitely on its client,
//! the backend or a handler.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use ringpost_base::util::lock::locked;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_messaging::auth::access::{
    AccessVerdict, Basis, Callback, Change, Lease, Leased, Subject,
};
use ringpost_messaging::subsystem::{SessionHandle as _, Subscriptions};
use ringpost_protocol::client::{Event, JoinRoom};
use tokio::sync::{Notify, oneshot};

use crate::router::{JoinReplyTo, MemberStatus, Router, Session, SessionConfig};

/// Maximum interval between token checks, in case the system clock changes.
pub(super) const TOKEN_CHECK_MAX: Duration = Duration::from_secs(3600);

/// An authorization callback that renews a lease.
#[derive(Debug)]
pub struct Renewal {
    pub question: Callback,
    /// The lease's `renew_at` when the callback was built. If it has changed by the time the response
    /// arrives, the response is stale.
    renew_at: Option<Instant>,
}

/// Expires the permissions of this node's sessions on time. A background task drives it through
/// [`Self::next_due`].
#[derive(Debug)]
pub struct Permissions {
    router: Arc<Router>,
    /// Sessions with a pending expiry or renewal, ordered by their next check. Each session has at
    /// most one entry.
    timers: Mutex<BTreeMap<(Instant, SessionId), Weak<Session>>>,
    /// Notified when a new entry becomes the earliest in `timers`.
    has_new_first: Notify,
}

impl Permissions {
    /// Creates an instance for `router`, with no checks scheduled.
    pub fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            timers: Mutex::default(),
            has_new_first: Notify::new(),
        }
    }

    /// Opens a session in the router and starts tracking its token's expiry.
    pub fn open_session(&self, config: SessionConfig) -> Arc<Session> {
        let session = self.router.open(config);
        self.check_token(&session);
        session
    }

    /// Closes a session in the router and cancels its checks. This is idempotent.
    pub fn close_session(&self, session: &Session) {
        self.router.close(session);
        self.cancel_check(session);
    }

    /// Adds a session to a room on the application's authority, which no rule or token can revoke.
    /// The client is not notified. Fails if the session would exceed its room limit.
    pub fn join_for_handler(
        &self,
        session: &Arc<Session>,
        room: &RoomName,
    ) -> Result<oneshot::Receiver<Result<(), ErrorCode>>, ErrorCode> {
        let rooms = vec![JoinRoom::new(room.clone(), None)];
        let (answer, joined) = oneshot::channel();
        let entered = self
            .router
            .enter(session, rooms, JoinReplyTo::Program(answer));
        let mut joining = entered.map_err(|rejection| rejection.code)?;
        let lease = Lease::new(Basis::Handler, None);
        self.set_lease(session, &Leased::Room(room.clone()), lease);
        self.router.join_next(&mut joining);
        Ok(joined)
    }

    /// Converts milliseconds since the Unix epoch to an `Instant`. Returns `None` on overflow.
    pub fn instant_of(&self, unix_ms: u64) -> Option<Instant> {
        let remaining = Duration::from_millis(unix_ms.saturating_sub(self.router.unix_ms()));
        self.router.now().checked_add(remaining)
    }

    /// Closes the session if its token has expired, and otherwise schedules the next check. Must be
    /// called after every token change.
    pub fn check_token(&self, session: &Arc<Session>) {
        let Some(expires_at) = session.expires_at() else {
            return;
        };
        let remaining = Duration::from_millis(expires_at.saturating_sub(self.router.unix_ms()));
        if !remaining.is_zero() {
            self.schedule_check(session, self.router.now() + remaining.min(TOKEN_CHECK_MAX));
        } else if session.expire() {
            self.router.counters().tokens_expired.inc();
        }
    }

    /// Schedules a permission check, unless an earlier one is already scheduled.
    fn schedule_check(&self, session: &Arc<Session>, at: Instant) {
        let mut scheduled = locked(&session.permissions_due_at);
        if session.is_gone() || scheduled.is_some_and(|scheduled| scheduled <= at) {
            return;
        }
        let mut timers = locked(&self.timers);
        if let Some(later) = scheduled.replace(at) {
            timers.remove(&(later, session.id()));
        }
        if timers
            .first_key_value()
            .is_none_or(|((first, _), _)| at < *first)
        {
            self.has_new_first.notify_one();
        }
        timers.insert((at, session.id()), Arc::downgrade(session));
    }

    /// Waits until a check may be due. Only one task may wait at a time.
    pub async fn wait_until_due(&self) {
        let first = locked(&self.timers)
            .first_key_value()
            .map(|((at, _), _)| *at);
        let has_new_first = self.has_new_first.notified();
        match first {
            Some(at) => _ = tokio::time::timeout_at(at.into(), has_new_first).await,
            None => has_new_first.await,
        }
    }

    /// Cancels a session's scheduled check.
    fn cancel_check(&self, session: &Session) {
        let mut scheduled = locked(&session.permissions_due_at);
        if let Some(at) = scheduled.take() {
            locked(&self.timers).remove(&(at, session.id()));
        }
    }

    /// Removes and returns a session whose check is due by `now`. The caller must pass it to
    /// [`Self::check_permissions`].
    pub fn next_due(&self, now: Instant) -> Option<Arc<Session>> {
        loop {
            let mut timers = locked(&self.timers);
            let session = timers
                .first_entry()
                .filter(|timer| timer.key().0 <= now)?
                .remove();
            drop(timers);
            if let Some(session) = session.upgrade() {
                self.cancel_check(&session);
                return Some(session);
            }
        }
    }

    /// Revokes a session's expired permissions and schedules its next check.
    ///
    /// Returns the leases that need renewing, most urgent first. The caller must pass each one to
    /// [`Self::begin_renewal`].
    pub fn check_permissions(&self, session: &Arc<Session>) -> Vec<(Leased, Lease)> {
        self.check_token(session);
        let now = self.router.now();
        let (due, next) = session.leases_due(now);
        if let Some(next) = next {
            self.schedule_check(session, next);
        }
        let mut to_renew = Vec::new();
        for leased in due {
            self.update_lease(session, &leased, |mut lease| {
                if lease.ends_at.is_some_and(|at| at <= now) {
                    return Err(self.expiry_error(&leased, &lease));
                }
                if lease.due_at().is_some_and(|at| at <= now) {
                    lease.is_renewing = true;
                    to_renew.push((leased.clone(), lease));
                }
                Ok(lease)
            });
        }
        to_renew.sort_by_key(|(_, lease)| lease.ends_at);
        to_renew
    }

    /// Returns the error to send to the client when a lease expires.
    fn expiry_error(&self, leased: &Leased, lease: &Lease) -> Rejection {
        if lease.basis == Basis::SubscriptionToken {
            let message = "the token of the subscription has expired";
            return Rejection::new(ErrorCode::NotAllowed, message);
        }
        if lease.basis == Basis::Backend {
            return Rejection::new(ErrorCode::NotAllowed, "the subscription has expired");
        }
        self.router.counters().access_expired.inc();
        leased.action(false).unanswered()
    }

    /// Builds the callback to renew a lease, or returns `None` if it is no longer needed.
    pub fn begin_renewal(&self, session: &Arc<Session>, leased: &Leased) -> Option<Renewal> {
        let mut renew_at = None;
        self.update_lease(session, leased, |mut lease| {
            renew_at = lease.renew_at.filter(|_| lease.is_renewing);
            lease.is_renewing = renew_at.is_some();
            Ok(lease)
        });
        // Read the claims after the lease. A token that arrives after this point changes `renew_at`,
        // so `end_renewal` discards any response based on the old claims.
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        renew_at.is_some().then(|| Renewal {
            question: session.question(&subject, &leased.action(false)),
            renew_at,
        })
    }

    /// Applies the result of a renewal: a new lease, a rejection, or `unreachable` if the backend
    /// did not respond.
    pub fn end_renewal(
        &self,
        session: &Arc<Session>,
        leased: &Leased,
        renewal: &Renewal,
        answer: Result<Lease, Rejection>,
    ) {
        let now = self.router.now();
        // If the lease changed during the callback, the response is stale and we ignore it. If the
        // backend was unreachable, we keep the lease for now. Any other response replaces or
        // revokes it.
        self.update_lease(session, leased, |mut lease| match answer {
            _ if lease.renew_at != renewal.renew_at => {
                lease.is_renewing = false;
                Ok(lease)
            }
            Err(rejection) if rejection.code == ErrorCode::Unreachable => Ok(lease.unanswered(now)),
            answer => answer.map(|new| new.on(lease.basis)),
        });
    }

    /// Replaces the lease on a subscription that the session has just obtained or requested again.
    pub fn set_lease(&self, session: &Arc<Session>, leased: &Leased, new: Lease) {
        let now = self.router.now();
        self.update_lease(session, leased, |old| Ok(new.replacing(old, now)));
    }

    /// Rechecks a lease against the current token and rules.
    pub fn review(&self, session: &Arc<Session>, leased: &Leased, change: Change) {
        // For a user's presence, first drop the shared rooms through which the rules no longer
        // allow watching that user.
        let watched = match leased {
            Leased::Presence(StreamKey::Inbox(user)) => Some(user),
            _ => None,
        };
        if let Some(user) = watched {
            self.review_watched_member(session, user);
        }
        let is_subscriber =
            matches!(leased, Leased::Presence(StreamKey::Room(room)) if session.is_in(room));
        let room = leased.action(is_subscriber).room();
        let status = room.map_or_default(|room| session.member_status(room));
        self.update_lease(session, leased, |lease| {
            if let Some(user) = watched.filter(|_| lease.basis == Basis::Membership) {
                // This only takes effect if the user is no longer watched through any room.
                return Err(no_shared_room(user));
            }
            let membership = match status {
                // Assume that the membership still holds. If it turns out to be gone, the leases
                // that depend on it are revoked then.
                MemberStatus::Unknown | MemberStatus::Changing
                    if lease.basis == Basis::Membership =>
                {
                    Some(ringpost_chat::Permissions::Read)
                }
                status => status.grant().map(|grant| grant.permissions),
            };
            // Decide again from scratch. The verdict determines whether the lease still depends on
            // the membership.
            let lease = lease.without_membership();
            let access = self.router.config.access.load();
            let claims = session.claims();
            let subject =
                Subject::new(session.user(), claims.as_deref()).with_membership(membership);
            let decision = access.decide_on(lease.basis, &subject, leased.action(is_subscriber));
            match decision.verdict {
                AccessVerdict::Allowed if decision.depends_on_membership() => {
                    Ok(lease.allowed_by_membership(change))
                }
                AccessVerdict::Allowed => Ok(lease.allowed()),
                AccessVerdict::AskBackend => {
                    Ok(lease.pending_confirmation(change, self.router.now()))
                }
                AccessVerdict::Rejected => {
                    Err(Rejection::new(ErrorCode::NotAllowed, decision.to_string()))
                }
            }
        });
        // The membership may have ended after `status` was read. If the lease only came to depend
        // on it in the update above, that revocation missed it, so check again.
        if let Some(room) = room
            && status != MemberStatus::NoMember
            && session.member_status(room) == MemberStatus::NoMember
        {
            self.review(session, leased, change);
        }
    }

    /// Stops watching `user` through any room in which a rule forbids it.
    fn review_watched_member(&self, session: &Session, user: &UserId) {
        let access = self.router.config.access.load();
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        let is_hidden = |room: &RoomName| {
            access.is_closed(&subject, room)
                || access.hides_users(&subject, room)
                || access.hides_user(&subject, user)
        };
        session.change_subscriptions(|all| all.unwatch_member(user, is_hidden));
    }

    /// Ends the presence subscriptions to a room's members that are no longer allowed, because
    /// either the watcher or the watched user is no longer a member.
    pub fn review_watched_members(&self, session: &Arc<Session>, room: &RoomName) {
        session.change_subscriptions(|all| {
            if all.member_status(room) == MemberStatus::NoMember {
                all.set_watched_members(room, &[]);
            }
        });
        for key in session.subscriptions(Subscriptions::former_members) {
            self.review(session, &Leased::Presence(key), Change::Rules);
        }
    }

    /// Rechecks the presence subscription to a room that the session has left, and ends it if it
    /// depended on being in the room.
    pub fn after_leaving(&self, session: &Arc<Session>, room: &RoomName) {
        let presence = Leased::Presence(StreamKey::Room(room.clone()));
        self.review(session, &presence, Change::Rules);
    }

    /// Rechecks every session's leases after the access rules have changed.
    pub async fn rules_changed(&self) {
        for sessions in self.router.sessions_by_shard() {
            for (session, _) in sessions {
                self.router.review_memberships(&session);
                for leased in session.leased() {
                    self.review(&session, &leased, Change::Rules);
                    tokio::task::coop::consume_budget().await;
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Updates a lease, if the session still has the corresponding subscription.
    ///
    /// If `change` fails, the subscription is revoked and the client is told why. The exception is
    /// a room that the session needs as a conversation, which continues on that basis.
    fn update_lease(
        &self,
        session: &Arc<Session>,
        leased: &Leased,
        change: impl FnOnce(Lease) -> Result<Lease, Rejection>,
    ) {
        // Intercept the loss of a room that the session must keep as a conversation.
        let mut kept = None;
        let change = |lease, status| match (change(lease), leased) {
            (Err(_), Leased::Room(room)) if session.needs_conversation(room, status) => {
                kept = Some(room);
                Ok(Lease::new(Basis::Conversation, None))
            }
            (changed, _) => changed,
        };
        let changed = session.update_lease(leased, change);
        if let Some(room) = kept {
            // Clear the room info, which came from the token or backend grant that just ended.
            self.router.renew_room_info(session, room, None);
            session.push(Event::KeptAsMember(room.clone()));
        }
        match changed {
            Some(Ok(lease)) => {
                if let Some(at) = lease.due_at() {
                    self.schedule_check(session, at);
                }
            }
            Some(Err(rejection)) => self.revoke(session, leased, rejection),
            None => {}
        }
    }

    /// Stops delivery for a revoked subscription, and tells the client why.
    fn revoke(&self, session: &Arc<Session>, leased: &Leased, rejection: Rejection) {
        match leased {
            Leased::Room(room) => {
                self.router.remove_listener(session, room);
                let room = room.clone();
                let user = session.user().clone();
                session.push(Event::Member {
                    room: room.clone(),
                    user,
                    joined: false,
                });
                session.push(Event::RoomError {
                    room: room.clone(),
                    rejection,
                });
                self.after_leaving(session, &room);
            }
            Leased::Presence(key) => {
                self.router.unwatch(session, key);
                let key = key.clone();
                session.push(Event::PresenceError { key, rejection });
            }
        }
    }
}

/// Returns the error to send when a client may no longer watch `user` through a shared room.
fn no_shared_room(user: &UserId) -> Rejection {
    let message = format!("no membership allows you to see whether {user:?} is online any more");
    Rejection::new(ErrorCode::NotAllowed, message)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use ringpost_common::id::UserId;

    use super::*;
    use crate::router::testing::{session, with_silent_peer};

    #[tokio::test]
    async fn only_an_earlier_check_interrupts_the_wait() {
        let router = Arc::new(with_silent_peer().0);
        let permissions = Permissions::new(Arc::clone(&router));
        let schedule = |user, hours| {
            let session = session(&router, &UserId::new(user).unwrap());
            permissions.schedule_check(&session, Instant::now() + TOKEN_CHECK_MAX * hours);
        };
        assert!(permissions.wait_until_due().now_or_never().is_none());
        schedule("alice", 2);
        assert!(permissions.wait_until_due().now_or_never().is_some());
        let mut waiting = pin!(permissions.wait_until_due());
        // Bob's check is later than Alice's, so the wait continues. Carol's is earlier and
        // interrupts it.
        schedule("bob", 3);
        assert!(waiting.as_mut().now_or_never().is_none());
        schedule("carol", 0);
        assert!(waiting.now_or_never().is_some());
        // That check is due, so the next wait completes on its own.
        let due = tokio::time::timeout(Duration::from_secs(60), permissions.wait_until_due());
        due.await.unwrap();
    }
}
