//! Whether a client may do what it asks: by its token and the node's rules, and by the backend where these say so.
//!
//! Nothing is read from a client while the backend is asked, so a slow answer delays only the requests of that session.
//! Tokens and leases still end on time meanwhile, because another task ends them; see [`Permissions`](super::Permissions).

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_chat::{Permissions, SendCondition};
use ringpost_messaging::auth::access::{
    Access, AccessVerdict, Action, Basis, Change, Decision, Lease, Question, Subject,
};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{JoinRoom, Reply};
use tokio::time::Instant;

use super::context::{Backend, QUESTIONS_OF_USER_MAX};
use super::membership::{AssumedMembership, OWNER_TIMEOUT};
use super::state::ClientSession;
use crate::router::MemberStatus;

/// Why an action is not allowed yet.
#[derive(Debug)]
pub(super) struct Denial {
    reason: Reason,
    /// Set if another membership would allow the action.
    assumed: Option<Box<AssumedMembership>>,
}

#[derive(Debug)]
enum Reason {
    /// The token or the rules refuse it.
    Rejected(Rejection),
    /// The backend has to decide.
    Ask(Question),
}

/// Returns the refusal of an action that depends on a membership which this node cannot know now.
pub(super) fn membership_unknown() -> Rejection {
    let message = "this node does not know yet whether the user is a member";
    Rejection::new(ErrorCode::Unreachable, message)
}

/// An action, and the basis on which the session asks for it.
#[derive(Clone, Copy)]
pub(super) struct WantedAction<'a> {
    pub basis: Basis,
    pub action: Action<'a>,
}

impl<'a> From<Action<'a>> for WantedAction<'a> {
    fn from(action: Action<'a>) -> Self {
        let basis = Basis::Request;
        Self { basis, action }
    }
}

/// The outcome for one action. An action that the backend or a membership has allowed has a lease.
pub(super) type Permission = Result<Option<Lease>, Rejection>;

impl ClientSession<'_> {
    /// Checks a send. Returns the condition that the room's owner has to check, if the right depends on a membership.
    pub(super) fn check_send(&mut self, action: Action<'_>) -> Result<SendCondition, Denial> {
        self.check(Basis::Request, action, |access, decision, status| {
            access.send_condition(decision, status.grant().is_some())
        })
    }

    /// Checks an action that lasts, such as a join. If only a membership allows it, it gets a lease, so that it ends with the
    /// membership.
    fn check_for_lease(
        &mut self,
        basis: Basis,
        action: Action<'_>,
    ) -> Result<Option<Lease>, Denial> {
        self.check(basis, action, |_, decision, _| {
            decision
                .rests_on_membership()
                .then(|| Lease::new(Basis::Membership, None))
        })
    }

    /// Checks an action against the token, the rules and the user's membership. If they allow it, `allowed` makes the result.
    fn check<T>(
        &mut self,
        basis: Basis,
        action: Action<'_>,
        allowed: impl FnOnce(&Access, &Decision<'_>, MemberStatus) -> T,
    ) -> Result<T, Denial> {
        let (access, claims) = (self.router().config.access.load(), self.session.claims());
        let subject = |permissions| {
            Subject::new(self.session.user(), claims.as_deref()).with_membership(permissions)
        };
        let status = action.room().map(|room| self.session.member_status(room));
        let status = status.unwrap_or_default();
        let permissions = status.grant().map(|grant| grant.permissions);
        let known = subject(permissions);
        let decision = access.decide_on(basis, &known, action);
        // Whether a membership with these rights would change the verdict.
        let differs = |permissions| {
            access
                .decide_on(basis, &subject(Some(permissions)), action)
                .verdict
                != decision.verdict
        };
        let is_undecided = match status {
            MemberStatus::Unknown => differs(Permissions::Read) || differs(Permissions::ReadWrite),
            MemberStatus::Changing => {
                // A subscription that rests on the membership must not pass for one of a user who is no member.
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
        let assumed = action
            .room()
            .filter(|_| self.session.has_inbox() && differs(Permissions::ReadWrite))
            .cloned()
            .map(|room| Box::new(AssumedMembership { room, permissions }));
        Err(Denial { reason, assumed })
    }

    /// Returns the outcome of each check, or `None` if the session loses its rights meanwhile.
    /// Without a `backend`, a question for it counts as unanswered.
    async fn resolve(
        &mut self,
        checks: Vec<Result<Option<Lease>, Denial>>,
        backend: Option<&dyn Backend>,
    ) -> Option<Vec<Permission>> {
        let decided = join_all(checks.iter().map(|check| decide(check, backend)));
        let mut permissions = self.wait_unless_revoked(decided).await?;

        let (router, session, began) = (self.router(), self.session, Instant::now());
        let may_ask = self.usage.now >= self.usage.skips_owners_until;
        let mut confirmations = Vec::new();
        for (check, permission) in checks.into_iter().zip(&mut permissions) {
            if let Some(assumed) = check.err().and_then(|denial| denial.assumed)
                && let Err(rejection) = permission
                && !rejection.code.retry()
            {
                confirmations.push(async move {
                    if !(may_ask && assumed.is_confirmed(router, session.user()).await) {
                        *rejection = membership_unknown();
                    }
                });
            }
        }
        self.wait_unless_revoked(join_all(confirmations)).await?;
        if began.elapsed() >= OWNER_TIMEOUT {
            // Otherwise each queued request for that room would stall the session again.
            self.usage.skips_owners_until = self.usage.now + 2 * OWNER_TIMEOUT;
        }
        Some(permissions)
    }

    /// Returns the final outcome for an action that [`Self::check`] has not allowed, asking the backend if that decides. Returns
    /// `None` if the session loses its rights meanwhile.
    pub(super) async fn resolve_denial(&mut self, denial: Denial) -> Option<Permission> {
        let (router, backend) = (self.router(), self.context.backend.as_deref());
        let permission = self.resolve(vec![Err(denial)], backend).await?.remove(0);
        router
            .counters()
            .not_allowed
            .inc_by(permission.is_err().into());
        Some(permission)
    }

    /// Returns the outcome for each action of a request, or `None` if the session loses its rights meanwhile.
    pub(super) async fn authorize(
        &mut self,
        actions: &[WantedAction<'_>],
    ) -> Option<Vec<Permission>> {
        let backend = self.context.backend.as_deref();
        let deadline = Instant::now() + backend.map_or(Duration::ZERO, Backend::patience);
        let (mut all, mut is_unanswered) = (Vec::with_capacity(actions.len()), false);
        for chunk in actions.chunks(QUESTIONS_OF_USER_MAX) {
            self.yield_if_due().await;
            let checks = chunk
                .iter()
                .map(|wanted| self.check_for_lease(wanted.basis, wanted.action));
            let checks: Vec<_> = checks.collect();
            if checks.iter().all(Result::is_ok) {
                all.extend(checks.into_iter().flatten().map(Ok));
                continue;
            }
            // The client is not read meanwhile. So the backend is not asked about the rest of a long list after it
            // failed to answer, or after the deadline.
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

    /// Returns the leases for the actions of a request that needs all of them. Otherwise answers the request `id` with the
    /// first refusal, and returns `None`.
    pub(super) async fn authorize_all(
        &mut self,
        id: &str,
        actions: &[Action<'_>],
    ) -> Option<Vec<Option<Lease>>> {
        let wanted: Vec<_> = actions.iter().copied().map(WantedAction::from).collect();
        let permissions = self.authorize(&wanted).await?;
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

    /// Answers the request `id` with the refusal of one of its actions.
    fn reject_action(&self, id: &str, action: Action<'_>, rejection: Rejection) {
        self.router().counters().not_allowed.inc();
        let id = id.into();
        self.session.send_reply(
            if self.is_decided(action, |decision| decision.is_turned_off()) {
                Reply::TurnedOff { id, rejection }
            } else {
                Reply::Failed { id, rejection }
            },
        );
    }

    /// Decides for each room that the session may join whether it may also hear of the room's clients, if it asks to. A
    /// room loses its permission if the backend decides that and does not answer. Returns `None` if the session loses its
    /// rights meanwhile.
    pub(super) async fn authorize_following(
        &mut self,
        rooms: Vec<&mut JoinRoom>,
        permissions: &mut [Permission],
    ) -> Option<()> {
        fn following(entry: &JoinRoom) -> Action<'_> {
            let (room, is_subscriber) = (&entry.room, true);
            Action::RoomPresence {
                room,
                is_subscriber,
            }
        }
        let mut asking: Vec<_> = rooms.into_iter().zip(permissions).collect();
        asking.retain(|(entry, permission)| {
            entry.presence.asks
                && permission.is_ok()
                && self.is_decided(following(entry), |decision| decision.has_own_rule())
        });
        let wanted: Vec<WantedAction<'_>> = asking
            .iter()
            .map(|(entry, _)| following(entry).into())
            .collect();
        let answers = self.authorize(&wanted).await?;
        for ((entry, permission), answer) in asking.into_iter().zip(answers) {
            match answer {
                Err(rejection) if rejection.code.retry() => *permission = Err(rejection),
                answer => entry.presence.asks = answer.is_ok(),
            }
        }
        Some(())
    }

    /// Returns whether the decision of the token and the rules about an action passes a test.
    fn is_decided(&self, action: Action<'_>, test: impl FnOnce(Decision<'_>) -> bool) -> bool {
        let (access, claims) = (self.rules(), self.session.claims());
        test(access.decide(
            &Subject::new(self.session.user(), claims.as_deref()),
            action,
        ))
    }

    /// Waits for the backend, or for anything else that may take long. Returns `None` as soon as
    /// the token has expired or a backend has closed the session.
    pub(super) async fn wait_unless_revoked<T>(
        &mut self,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        // A slow backend must not hold up the logins and lists of others.
        self.slot = None;
        let (outbox, mut answer) = (self.session.outbox(), pin!(answer));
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

    /// Checks the session's rooms and subscriptions again, and withdraws those that are no longer allowed.
    pub(super) async fn recheck(&mut self, change: Change) {
        self.router().review_memberships(self.session);
        for leased in self.session.leased() {
            self.context
                .permissions
                .review(self.session, &leased, change);
            self.yield_if_due().await;
        }
    }

    /// Returns the node's present rules, for [`Self::recheck_if_changed`].
    pub(super) fn rules(&self) -> Arc<Access> {
        self.router().config.access.load_full()
    }

    /// Checks the session again if the rules have changed since a request was checked against these `rules`.
    ///
    /// When the rules change, the node checks the leases of all sessions. If that happens between the check of a request and
    /// the moment at which it gets its lease, the node's check misses that lease.
    pub(super) async fn recheck_if_changed(&mut self, rules: &Arc<Access>) {
        if !Arc::ptr_eq(rules, &self.rules()) {
            self.recheck(Change::Rules).await;
        }
    }
}

/// Returns the outcome of a check according to the token, the rules and the backend.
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
