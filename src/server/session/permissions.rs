//! Ends a session's rights on time: its token, and the leases of its rooms and presence subscriptions.
//!
//! Nothing here needs the task of the session, which may wait for its client, the backend or a handler for any time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_base::util::lock::locked;
use ringpost_messaging::auth::access::{
    AccessVerdict, Basis, Change, Lease, Leased, Question, Subject,
};
use ringpost_messaging::subsystem::{SessionHandle as _, Subscriptions};
use ringpost_protocol::client::{Event, JoinRoom};
use tokio::sync::{Notify, oneshot};

use crate::router::{JoinAnswer, MemberStatus, Router, Session, SessionConfig};

/// Longest time between two checks of a token, because the machine's clock may be changed.
pub(super) const TOKEN_CHECK_MAX: Duration = Duration::from_secs(3600);

/// A question about a lease, ready for the backend.
#[derive(Debug)]
pub(crate) struct Renewal {
    pub question: Question,
    /// The lease's `ask_at`. If that has changed when the answer arrives, the question is out of date.
    ask_at: Option<Instant>,
}

/// Ends the rights of this node's sessions on time. A task calls [`Self::next_due`] for that.
#[derive(Debug)]
pub(crate) struct Permissions {
    router: Arc<Router>,
    /// The sessions whose rights end or need a renewal, by the time of their next check. A session has at most one entry.
    timers: Mutex<BTreeMap<(Instant, SessionId), Weak<Session>>>,
    /// Notified when another check becomes the first of `timers`.
    has_new_first: Notify,
}

impl Permissions {
    /// Creates the timers for the sessions of this router.
    pub fn new(router: Arc<Router>) -> Self {
        let timers = Mutex::default();
        Self {
            router,
            timers,
            has_new_first: Notify::new(),
        }
    }

    /// Opens a session in the router, and watches its token from then on.
    pub fn open_session(&self, config: SessionConfig) -> Arc<Session> {
        let session = self.router.open(config);
        self.check_token(&session);
        session
    }

    /// Closes a session in the router, and ends its checks. Repeated calls have no effect.
    pub fn close_session(&self, session: &Session) {
        self.router.close(session);
        self.cancel_check(session);
    }

    /// Adds a session to a room on the program's authority, which no rule or token ends. The client is not told. Fails if
    /// the session would be in too many rooms.
    pub fn join_for_handler(
        &self,
        session: &Arc<Session>,
        room: &RoomName,
    ) -> Result<oneshot::Receiver<Result<(), ErrorCode>>, ErrorCode> {
        let (rooms, (answer, joined)) =
            (vec![JoinRoom::new(room.clone(), None)], oneshot::channel());
        let entered = self
            .router
            .enter(session, rooms, JoinAnswer::Program(answer));
        let mut joining = entered.map_err(|rejection| rejection.code)?;
        let lease = Lease::new(Basis::Program, None);
        self.set_lease(session, &Leased::Room(room.clone()), lease);
        self.router.join_next(&mut joining);
        Ok(joined)
    }

    /// Converts milliseconds since the Unix epoch to an `Instant`. Returns `None` if that is too far in the future.
    pub fn instant_of(&self, unix_ms: u64) -> Option<Instant> {
        let left = Duration::from_millis(unix_ms.saturating_sub(self.router.unix_ms()));
        self.router.now().checked_add(left)
    }

    /// Closes a session whose token has expired, or plans the next check. Needed after each new token.
    pub fn check_token(&self, session: &Arc<Session>) {
        let Some(expires_at) = session.expires_at() else {
            return;
        };
        let left = Duration::from_millis(expires_at.saturating_sub(self.router.unix_ms()));
        if !left.is_zero() {
            self.plan_check(session, self.router.now() + left.min(TOKEN_CHECK_MAX));
        } else if session.expire() {
            self.router.counters().tokens_expired.inc();
        }
    }

    /// Plans a check of the session's rights, unless an earlier one is planned.
    fn plan_check(&self, session: &Arc<Session>, at: Instant) {
        let mut planned = locked(&session.permissions_due_at);
        if session.is_gone() || planned.is_some_and(|planned| planned <= at) {
            return;
        }
        let mut timers = locked(&self.timers);
        if let Some(later) = planned.replace(at) {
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

    /// Waits until a check may be due. Only one task may do so.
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

    /// Removes the planned check of a session.
    fn cancel_check(&self, session: &Session) {
        let mut planned = locked(&session.permissions_due_at);
        if let Some(at) = planned.take() {
            locked(&self.timers).remove(&(at, session.id()));
        }
    }

    /// Takes a session whose check was planned for `now` or earlier. The caller passes it to [`Self::check_permissions`].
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

    /// Ends the rights of a session whose time is over, and plans its next check. Returns the leases to ask the backend
    /// about, the most urgent first. The caller passes each to [`Self::begin_renewal`].
    pub fn check_permissions(&self, session: &Arc<Session>) -> Vec<(Leased, Lease)> {
        self.check_token(session);
        let now = self.router.now();
        let (due, next) = session.leases_due(now);
        if let Some(next) = next {
            self.plan_check(session, next);
        }
        let mut to_ask = Vec::new();
        for leased in due {
            self.update_lease(session, &leased, |mut lease| {
                if lease.ends_at.is_some_and(|at| at <= now) {
                    return Err(self.expiry(&leased, &lease));
                }
                if lease.due_at().is_some_and(|at| at <= now) {
                    lease.is_asking = true;
                    to_ask.push((leased.clone(), lease));
                }
                Ok(lease)
            });
        }
        to_ask.sort_by_key(|(_, lease)| lease.ends_at);
        to_ask
    }

    /// Returns what the client is told when the time of a lease is over.
    fn expiry(&self, leased: &Leased, lease: &Lease) -> Rejection {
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

    /// Returns the question about a lease, or `None` if it is not needed any more.
    pub fn begin_renewal(&self, session: &Arc<Session>, leased: &Leased) -> Option<Renewal> {
        let mut ask_at = None;
        self.update_lease(session, leased, |mut lease| {
            ask_at = lease.ask_at.filter(|_| lease.is_asking);
            lease.is_asking = ask_at.is_some();
            Ok(lease)
        });
        // The claims are read after the lease. A new token after this point changes `ask_at`, so `end_renewal` drops the answer to
        // a question with the old claims.
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        ask_at.is_some().then(|| Renewal {
            question: session.question(&subject, &leased.action(false)),
            ask_at,
        })
    }

    /// Applies the backend's answer to a lease: a new lease, a refusal, or `unreachable` if there is no answer.
    pub fn end_renewal(
        &self,
        session: &Arc<Session>,
        leased: &Leased,
        renewal: &Renewal,
        answer: Result<Lease, Rejection>,
    ) {
        let now = self.router.now();
        self.update_lease(session, leased, |mut lease| match answer {
            _ if lease.ask_at != renewal.ask_at => {
                lease.is_asking = false;
                Ok(lease)
            }
            Err(rejection) if rejection.code == ErrorCode::Unreachable => Ok(lease.unanswered(now)),
            answer => answer.map(|new| new.on(lease.basis)),
        });
    }

    /// Replaces the lease of something that the session has just got or asked for again.
    pub fn set_lease(&self, session: &Arc<Session>, leased: &Leased, new: Lease) {
        let now = self.router.now();
        self.update_lease(session, leased, |old| Ok(new.replacing(old, now)));
    }

    /// Checks a lease against the present token and rules.
    pub fn review(&self, session: &Arc<Session>, leased: &Leased, change: Change) {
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
        let status = room
            .map(|room| session.member_status(room))
            .unwrap_or_default();
        self.update_lease(session, leased, |lease| {
            if let Some(user) = watched.filter(|_| lease.basis == Basis::Membership) {
                // This takes effect only if the user is no longer watched in any room.
                return Err(no_shared_room(user));
            }
            let membership = match status {
                // Assume that the membership still holds. If it turns out to be gone, the leases that rest on it end then.
                MemberStatus::Unknown | MemberStatus::Changing
                    if lease.basis == Basis::Membership =>
                {
                    Some(ringpost_chat::Permissions::Read)
                }
                status => status.grant().map(|grant| grant.permissions),
            };
            let lease = lease.without_membership();
            let (access, claims) = (self.router.config.access.load(), session.claims());
            let subject =
                Subject::new(session.user(), claims.as_deref()).with_membership(membership);
            let decision = access.decide_on(lease.basis, &subject, leased.action(is_subscriber));
            match decision.verdict {
                AccessVerdict::Allowed if decision.rests_on_membership() => {
                    Ok(lease.of_member(change))
                }
                AccessVerdict::Allowed => Ok(lease.allowed()),
                AccessVerdict::AskBackend => Ok(lease.in_doubt(change, self.router.now())),
                AccessVerdict::Rejected => {
                    Err(Rejection::new(ErrorCode::NotAllowed, decision.to_string()))
                }
            }
        });
        // The membership may have ended after `status` was read. Its end did not find this lease if that rests on it only since
        // the update above. So check again.
        if let Some(room) = room
            && status != MemberStatus::NoMember
            && session.member_status(room) == MemberStatus::NoMember
        {
            self.review(session, leased, change);
        }
    }

    /// Stops watching a user as a member of the rooms in which a rule forbids that.
    fn review_watched_member(&self, session: &Session, user: &UserId) {
        let (access, claims) = (self.router.config.access.load(), session.claims());
        let subject = Subject::new(session.user(), claims.as_deref());
        let is_hidden = |room: &RoomName| {
            access.is_closed(&subject, room)
                || access.hides_users(&subject, room)
                || access.hides_user(&subject, user)
        };
        session.change_subscriptions(|all| all.unwatch_member(user, is_hidden));
    }

    /// Ends the subscriptions to the members of a room that have lost their right, because the session's user or the watched
    /// one is no longer a member.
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

    /// Ends the subscription to the presence of a room that the session has left, if only members may have it.
    pub fn after_leaving(&self, session: &Arc<Session>, room: &RoomName) {
        let presence = Leased::Presence(StreamKey::Room(room.clone()));
        self.review(session, &presence, Change::Rules);
    }

    /// Checks the leases of all sessions against new access rules.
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

    /// Changes a lease, if the session still has what it is for. If `change` refuses, the session loses that, and the
    /// client is told why. But a room that the session needs as a conversation goes on as one.
    fn update_lease(
        &self,
        session: &Arc<Session>,
        leased: &Leased,
        change: impl FnOnce(Lease) -> Result<Lease, Rejection>,
    ) {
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
            // What others see of the client in this room came from the token or the backend whose right has ended.
            self.router.renew_room_info(session, room, None);
            session.push(Event::KeptAsMember(room.clone()));
        }
        match changed {
            Some(Ok(lease)) => {
                if let Some(at) = lease.due_at() {
                    self.plan_check(session, at);
                }
            }
            Some(Err(rejection)) => self.withdraw(session, leased, rejection),
            None => {}
        }
    }

    /// Stops delivering what a session has lost, and tells the client why.
    fn withdraw(&self, session: &Arc<Session>, leased: &Leased, rejection: Rejection) {
        match leased {
            Leased::Room(room) => {
                self.router.remove_listener(session, room);
                let (room, user) = (room.clone(), session.user().clone());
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

/// Returns what a client is told when it may no longer watch a user as a member of a room.
fn no_shared_room(user: &UserId) -> Rejection {
    let message = format!("no membership allows you to see whether {user:?} is online any more");
    Rejection::new(ErrorCode::NotAllowed, message)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use ringpost_base::id::UserId;

    use super::*;
    use crate::router::tests::{doubtful, session};

    #[tokio::test]
    async fn only_an_earlier_check_ends_the_wait_for_the_first_one() {
        let router = Arc::new(doubtful().0);
        let permissions = Permissions::new(Arc::clone(&router));
        let plan = |user, hours| {
            let session = session(&router, &UserId::new(user).unwrap());
            permissions.plan_check(&session, Instant::now() + TOKEN_CHECK_MAX * hours);
        };
        assert!(permissions.wait_until_due().now_or_never().is_none());
        plan("alice", 2);
        assert!(permissions.wait_until_due().now_or_never().is_some());
        let mut waiting = pin!(permissions.wait_until_due());
        plan("bob", 3);
        assert!(waiting.as_mut().now_or_never().is_none());
        plan("carol", 0);
        assert!(waiting.now_or_never().is_some());
        // That check is due, so the next wait ends by itself.
        let due = tokio::time::timeout(Duration::from_secs(60), permissions.wait_until_due());
        due.await.unwrap();
    }
}
