//! Decides whether a client may perform an action, based on its token, the node's access rules and,
//! where those defer to it, the backend.
//!
//! Authorization has up to four steps:
//!
//! 1. `check` evaluates the token, the rules and the membership that this node knows of, without
//!    waiting. It either allows the action or returns a `Denial`, which is not final yet.
//! 2. If a membership would overturn the denial, the room may be passive. We activate it, which
//!    tells the session of any membership, and repeat the check.
//! 3. If the rules defer to the backend, `resolve` makes the authorization callback.
//! 4. If the action is rejected but a membership would have allowed it, our knowledge may be stale,
//!    so `resolve` asks the room's owner. Unless the owner agrees, we return a retryable error
//!    instead.
//!
//! The client is not read during an authorization callback, so a slow backend only delays that
//! session's requests. Tokens and leases still expire on time, because a separate task handles
//! that. See [`Permissions`](super::Permissions).

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use ringpost_chat::{Permissions, SendCondition};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_messaging::auth::access::{
    Access, AccessVerdict, Action, Basis, Callback, Change, Decision, Lease, Subject,
};
use ringpost_messaging::conversations::passive;
use ringpost_messaging::subsystem::{Caller, SessionHandle as _};
use ringpost_protocol::client::{JoinRoom, Recipient, Reply, SendKind, SendRequest};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::context::{Backend, CALLBACKS_PER_USER_MAX};
use super::membership::{ACTIVATION_TIMEOUT, AssumedMembership, OWNER_TIMEOUT};
use super::state::ClientSession;
use crate::router::MemberStatus;

/// Returns the action that `sender` must be allowed to perform, or `None` if the message needs no
/// permission.
///
/// # Errors
/// Returns `not_allowed` if no permission could allow the message.
pub fn required_action<'a>(
    sender: &UserId,
    send: &'a SendRequest<'_>,
    is_subscriber: impl FnOnce(&RoomName) -> bool,
) -> Result<Option<Action<'a>>, Rejection> {
    let action = match &send.to {
        Recipient::Stream(StreamKey::Inbox(owner)) => {
            if let SendKind::Cancel { author, .. } = &send.meta.kind {
                if owner == sender {
                    return Ok(None);
                }
                // An inbox is private, so other users may only cancel their own messages in it.
                if author.as_ref().is_some_and(|author| author != sender) {
                    let message = "in an inbox only its user and the sender may cancel a message";
                    return Err(Rejection::new(ErrorCode::NotAllowed, message));
                }
            }
            Action::SendToUser(owner)
        }
        Recipient::Stream(StreamKey::Room(room)) => Action::SendToRoom {
            room,
            is_subscriber: is_subscriber(room),
        },
        Recipient::Everyone => Action::SendToEveryone,
    };
    Ok(Some(action))
}

/// The reason an action could not be allowed locally.
#[derive(Debug)]
pub(super) struct Denial {
    reason: Reason,
    /// Set if a different membership status would allow the action.
    assumed: Option<Box<AssumedMembership>>,
}

#[derive(Debug)]
enum Reason {
    /// The token or the rules reject the action.
    Rejected(Rejection),
    /// The backend must decide.
    Ask(Callback),
}

/// Returns the retryable error for an action that depends on a membership this node cannot
/// currently determine.
pub(super) fn membership_unknown() -> Rejection {
    let message = "this node does not know yet whether the user is a member";
    Rejection::new(ErrorCode::Unreachable, message)
}

/// An action, and the basis on which the session requests it.
#[derive(Clone, Copy)]
pub(super) struct RequestedAction<'a> {
    pub basis: Basis,
    pub action: Action<'a>,
}

impl<'a> From<Action<'a>> for RequestedAction<'a> {
    fn from(action: Action<'a>) -> Self {
        Self {
            basis: Basis::Request,
            action,
        }
    }
}

/// The result of authorizing one action. It includes a lease if the backend or a membership allowed
/// the action.
pub(super) type Permission = Result<Option<Lease>, Rejection>;

impl ClientSession<'_> {
    /// Checks a send. If the permission depends on a membership, returns the condition for the
    /// room's owner to verify.
    pub(super) fn check_send(&mut self, action: Action<'_>) -> Result<SendCondition, Denial> {
        let may_be_passive = action.room().is_some() && self.may_have_passive_rooms();
        self.check(Basis::Request, action, |access, decision, status| {
            access.send_condition(decision, status.grant().is_some(), may_be_passive)
        })
    }

    fn may_have_passive_rooms(&self) -> bool {
        self.router().config.has_archive() && self.session.has_inbox()
    }

    /// Returns whether the user may have passive rooms, and their owners are worth waiting for.
    fn may_activate(&self) -> bool {
        self.may_have_passive_rooms() && self.usage.now >= self.usage.skip_owner_checks_until
    }

    /// Activates the rooms in which a membership that the session does not know of would overturn a
    /// denial. Returns whether to check again, or `None` if the session is revoked in the meantime.
    pub(super) async fn activate_rooms(&mut self, denials: &[&Denial]) -> Option<bool> {
        if !self.may_activate() {
            return Some(false);
        }
        let rooms = denials.iter().filter_map(|it| self.room_to_activate(it));
        let rooms: Vec<_> = rooms.collect();
        if rooms.is_empty() {
            return Some(false);
        }
        self.activate(rooms).await.map(|()| true)
    }

    /// Returns whether [`Self::activate_rooms`] would have to wait before allowing an action. The
    /// caller must then activate its room.
    pub(super) fn needs_activation(&mut self, action: Action<'_>) -> bool {
        self.may_activate()
            && self
                .check_for_lease(Basis::Request, action)
                .is_err_and(|denial| self.room_to_activate(&denial).is_some())
    }

    fn room_to_activate(&mut self, Denial { reason, assumed }: &Denial) -> Option<RoomName> {
        let assumed = assumed.as_deref().filter(|it| it.permissions.is_none())?;
        // A backend may allow every message to a plain room, so ask its owner only once. A rejection
        // needs the owner anyway.
        let activated = &mut self.usage.activated;
        let is_due = matches!(reason, Reason::Rejected(_))
            || activated.get_or_insert_default().insert(&assumed.room);
        is_due.then(|| assumed.room.clone())
    }

    /// Activates those of `rooms` that the user is a member of. Returns `None` if the session is
    /// revoked in the meantime.
    pub(super) async fn activate(&mut self, rooms: Vec<RoomName>) -> Option<()> {
        let (done, finished) = oneshot::channel();
        let user = self.session.user().clone();
        let workflow = passive::activate(user, rooms, Caller::new(move |()| _ = done.send(())));
        let account = self.session.budget().activations();
        self.router().run_workflow(workflow, Some(&account));
        let finished = timeout(ACTIVATION_TIMEOUT, finished);
        if self.wait_unless_revoked(finished).await?.is_err() {
            self.usage.skip_owner_checks_until = self.usage.now + 2 * OWNER_TIMEOUT;
        }
        Some(())
    }

    /// Checks a lasting action, such as a join. If only a membership allows it, returns a lease so
    /// that it ends with the membership.
    fn check_for_lease(
        &mut self,
        basis: Basis,
        action: Action<'_>,
    ) -> Result<Option<Lease>, Denial> {
        self.check(basis, action, |_, decision, _| {
            decision
                .depends_on_membership()
                .then(|| Lease::new(Basis::Membership, None))
        })
    }

    fn check_all(&mut self, actions: &[RequestedAction<'_>]) -> Vec<Result<Option<Lease>, Denial>> {
        let check = |requested: &RequestedAction<'_>| {
            self.check_for_lease(requested.basis, requested.action)
        };
        actions.iter().map(check).collect()
    }

    /// Checks an action against the token, the rules and the user's membership. If they allow it,
    /// `allowed` builds the result.
    fn check<T>(
        &mut self,
        basis: Basis,
        action: Action<'_>,
        allowed: impl FnOnce(&Access, &Decision<'_>, MemberStatus) -> T,
    ) -> Result<T, Denial> {
        let access = self.router().config.access.load();
        let claims = self.session.claims();
        let subject = |permissions| {
            Subject::new(self.session.user(), claims.as_deref()).with_membership(permissions)
        };
        let status = action.room().map(|room| self.session.member_status(room));
        let status = status.unwrap_or_default();
        let permissions = status.grant().map(|grant| grant.permissions);
        let known = subject(permissions);
        let decision = access.decide_on(basis, &known, action);
        // Whether a membership with these permissions would change the verdict.
        let differs = |permissions| {
            access
                .decide_on(basis, &subject(Some(permissions)), action)
                .verdict
                != decision.verdict
        };
        // While a membership query is pending, we only give a verdict if its result cannot matter.
        // Otherwise, the client gets a retryable error.
        let is_undecided = match status {
            MemberStatus::Unknown => differs(Permissions::Read) || differs(Permissions::ReadWrite),
            MemberStatus::Changing => {
                // A subscription that derives from the membership must not be mistaken for a
                // non-member's subscription.
                let is_joined = |room| self.session.has_joined_as_member(room);
                action.room().is_some_and(is_joined)
                    || (decision.verdict == AccessVerdict::Rejected
                        && differs(Permissions::ReadWrite))
            }
            MemberStatus::NoMember | MemberStatus::Member(_) => false,
        };
        let reason = match decision.verdict {
            _ if is_undecided => Reason::Rejected(membership_unknown()),
            AccessVerdict::Allowed => return Ok(allowed(&access, &decision, status)),
            AccessVerdict::Rejected => {
                Reason::Rejected(Rejection::new(ErrorCode::NotAllowed, decision.to_string()))
            }
            AccessVerdict::AskBackend => {
                Reason::Ask(self.session.question(&known, &decision.action))
            }
        };
        // If full membership would change the verdict, record what we assumed, so that `resolve`
        // can confirm it with the room's owner.
        let assumed = action
            .room()
            .filter(|_| {
                self.session.has_inbox() && (is_undecided || differs(Permissions::ReadWrite))
            })
            .cloned()
            .map(|room| Box::new(AssumedMembership { room, permissions }));
        Err(Denial { reason, assumed })
    }

    /// Resolves each check to a final result, or returns `None` if the session is revoked in the
    /// meantime. If `backend` is `None`, checks that need it are treated as unanswered.
    async fn resolve(
        &mut self,
        checks: Vec<Result<Option<Lease>, Denial>>,
        backend: Option<&dyn Backend>,
    ) -> Option<Vec<Permission>> {
        // Make the necessary callbacks in parallel.
        let decided = join_all(checks.iter().map(|check| decide(check, backend)));
        let mut permissions = self.wait_unless_revoked(decided).await?;

        let router = self.router();
        let session = self.session;
        let started_at = Instant::now();
        // Clients do not retry a final rejection, so confirm each one that rests on an assumed
        // membership. If we cannot, replace it with a retryable error.
        let may_query_owner = self.usage.now >= self.usage.skip_owner_checks_until;
        let mut confirmations = Vec::new();
        for (check, permission) in checks.into_iter().zip(&mut permissions) {
            if let Some(assumed) = check.err().and_then(|denial| denial.assumed)
                && let Err(rejection) = permission
                && !rejection.code.retry()
            {
                confirmations.push(async move {
                    if !(may_query_owner && assumed.is_confirmed(router, session.user()).await) {
                        *rejection = membership_unknown();
                    }
                });
            }
        }
        self.wait_unless_revoked(join_all(confirmations)).await?;
        if started_at.elapsed() >= OWNER_TIMEOUT {
            // An owner did not respond in time. Skip confirmations for a while, or every queued
            // request for that room would stall the session again.
            self.usage.skip_owner_checks_until = self.usage.now + 2 * OWNER_TIMEOUT;
        }
        Some(permissions)
    }

    /// Resolves a denial from [`Self::check`] to a final result, calling the backend if necessary.
    /// Returns `None` if the session is revoked in the meantime.
    pub(super) async fn resolve_denial(&mut self, denial: Denial) -> Option<Permission> {
        let router = self.router();
        let backend = self.context.backend.as_deref();
        let permission = self.resolve(vec![Err(denial)], backend).await?.remove(0);
        if permission.is_err() {
            router.counters().not_allowed.inc();
        }
        Some(permission)
    }

    /// Authorizes each action of a request, or returns `None` if the session is revoked in the
    /// meantime.
    pub(super) async fn authorize(
        &mut self,
        actions: &[RequestedAction<'_>],
    ) -> Option<Vec<Permission>> {
        let backend = self.context.backend.as_deref();
        let deadline = Instant::now() + backend.map_or(Duration::ZERO, Backend::callback_timeout);
        let mut all = Vec::with_capacity(actions.len());
        let mut is_unanswered = false;
        for chunk in actions.chunks(CALLBACKS_PER_USER_MAX) {
            self.yield_if_due().await;
            let mut checks = self.check_all(chunk);
            let denials = checks.iter().filter_map(|check| check.as_ref().err());
            let denials: Vec<_> = denials.collect();
            if self.activate_rooms(&denials).await? {
                checks = self.check_all(chunk);
            }
            if checks.iter().all(Result::is_ok) {
                all.extend(checks.into_iter().flatten().map(Ok));
                continue;
            }
            // The client is not being read, so stop calling the backend for the rest of a long list
            // once it has failed to respond or the deadline has passed.
            let backend = backend.filter(|_| {
                !is_unanswered && Instant::now() < deadline && !self.session.outbox().is_closing()
            });
            let decided = self.resolve(checks, backend).await?;
            let mut rejections = decided
                .iter()
                .filter_map(|permission| permission.as_ref().err());
            is_unanswered |= rejections.any(|rejection| rejection.code == ErrorCode::Unreachable);
            all.extend(decided);
        }
        Some(all)
    }

    /// Authorizes a request that needs all of `actions`, and returns their leases. If any is
    /// denied, replies to request `id` with the first rejection and returns `None`.
    pub(super) async fn authorize_all(
        &mut self,
        id: &str,
        actions: &[Action<'_>],
    ) -> Option<Vec<Option<Lease>>> {
        let requested: Vec<_> = actions.iter().copied().map(RequestedAction::from).collect();
        let permissions = self.authorize(&requested).await?;
        let mut leases = Vec::with_capacity(actions.len());
        for (permission, action) in permissions.into_iter().zip(actions) {
            match permission {
                Ok(lease) => leases.push(lease),
                Err(rejection) => {
                    self.reject_action(id, *action, rejection);
                    return None;
                }
            }
        }
        Some(leases)
    }

    /// Replies to request `id` with the rejection of one of its actions.
    fn reject_action(&self, id: &str, action: Action<'_>, rejection: Rejection) {
        self.router().counters().not_allowed.inc();
        let id = id.into();
        self.session.send_reply(
            if self.decision_matches(action, |decision| decision.is_turned_off()) {
                Reply::Disabled { id, rejection }
            } else {
                Reply::Failed { id, rejection }
            },
        );
    }

    /// For each allowed room in which the session asks to follow client presence, decides whether
    /// it may.
    ///
    /// If the backend has to decide and does not respond, the join of that room fails too. Returns
    /// `None` if the session is revoked in the meantime.
    pub(super) async fn authorize_following(
        &mut self,
        rooms: Vec<&mut JoinRoom>,
        permissions: &mut [Permission],
    ) -> Option<()> {
        fn following(entry: &JoinRoom) -> Action<'_> {
            Action::RoomPresence {
                room: &entry.room,
                is_subscriber: true,
            }
        }
        let mut followers: Vec<_> = rooms.into_iter().zip(permissions).collect();
        followers.retain(|(entry, permission)| {
            entry.presence.wants_join_leave
                && permission.is_ok()
                && self.decision_matches(following(entry), |decision| decision.has_own_rule())
        });
        let requested: Vec<RequestedAction<'_>> = followers
            .iter()
            .map(|(entry, _)| following(entry).into())
            .collect();
        let answers = self.authorize(&requested).await?;
        for ((entry, permission), answer) in followers.into_iter().zip(answers) {
            // A final rejection only turns off the presence events. A retryable one fails the join,
            // so that the client tries again.
            match answer {
                Err(rejection) if rejection.code.retry() => *permission = Err(rejection),
                answer => entry.presence.wants_join_leave = answer.is_ok(),
            }
        }
        Some(())
    }

    /// Applies `test` to the decision that the token and the rules reach for `action`.
    fn decision_matches(
        &self,
        action: Action<'_>,
        test: impl FnOnce(Decision<'_>) -> bool,
    ) -> bool {
        let access = self.rules();
        let claims = self.session.claims();
        test(access.decide(
            &Subject::new(self.session.user(), claims.as_deref()),
            action,
        ))
    }

    /// Awaits the backend, or any other potentially slow operation. Returns `None` as soon as the
    /// token expires or a backend closes the session.
    pub(super) async fn wait_unless_revoked<T>(
        &mut self,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        // Release the slot, so that a slow backend does not delay other users' logins and lists.
        self.slot = None;
        let outbox = self.session.outbox();
        let mut answer = pin!(answer);
        let answer = poll_fn(|cx| {
            let is_closing = outbox.poll_state(cx).is_closing;
            if is_closing && outbox.is_revoked() {
                return Poll::Ready(None);
            }
            answer.as_mut().poll(cx).map(Some)
        });
        let answer = answer.await;
        self.after_wait();
        answer
    }

    /// Rechecks the session's rooms and subscriptions, and revokes those that are no longer
    /// allowed.
    pub(super) async fn recheck(&mut self, change: Change) {
        self.router().review_memberships(self.session);
        for leased in self.session.leased() {
            self.context
                .permissions
                .review(self.session, &leased, change);
            self.yield_if_due().await;
        }
    }

    /// Returns the current access rules, for passing to [`Self::recheck_if_changed`].
    pub(super) fn rules(&self) -> Arc<Access> {
        self.router().config.access.load_full()
    }

    /// Rechecks the session if the rules have changed since a request was checked against `rules`.
    ///
    /// A rule change triggers a review of every session's leases. If that review runs after a
    /// request is checked but before its lease is set, it misses the lease.
    pub(super) async fn recheck_if_changed(&mut self, rules: &Arc<Access>) {
        if !Arc::ptr_eq(rules, &self.rules()) {
            self.recheck(Change::Rules).await;
        }
    }
}

/// Returns the final result of a check, calling the backend if necessary.
async fn decide(
    check: &Result<Option<Lease>, Denial>,
    backend: Option<&dyn Backend>,
) -> Permission {
    match (check.as_ref().map_err(|denial| &denial.reason), backend) {
        (Ok(lease), _) => Ok(*lease),
        (Err(Reason::Rejected(rejection)), _) => Err(rejection.clone()),
        (Err(Reason::Ask(question)), Some(backend)) => backend.ask(question).await.map(Some),
        (Err(Reason::Ask(question)), None) => Err(question.unanswered()),
    }
}
