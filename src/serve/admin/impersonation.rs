//! Authorizes the requests that a backend makes on behalf of a user, with `as_user`.
//!
//! The user is treated like a client whose token grants nothing, and who has joined no room. The
//! token's claims are unknown, so an action must be allowed whatever they are. There is no session
//! that tracks memberships, so each request asks the room's owner.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::limits::rate::{Bucket, Rate};
use ringpost_base::util::lock::locked;
use ringpost_chat::SendCondition;
use ringpost_chat::features::member_check::MemberGrant;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_engine::router::Router;
use ringpost_engine::service::BackendService;
use ringpost_engine::session::{Backend, moderation, required_action};
use ringpost_messaging::auth::access::{AccessVerdict, Action, Callback, Subject};
use ringpost_messaging::auth::login::SessionClaims;
use ringpost_messaging::conversations::calls::Requester;
use ringpost_messaging::delivery::pages::PageReader;
use ringpost_protocol::client::SendRequest;

/// Applies users' permissions, moderation and message rates to a backend's requests.
pub struct Impersonation {
    router: Arc<Router>,
    service: Arc<BackendService>,
    /// The recipient of authorization and moderation callbacks.
    backend: Option<Arc<dyn Backend>>,
    rates: Mutex<UserRates>,
}

/// What an allowed action relies on.
#[derive(Default)]
struct Allowed {
    /// Set if only the membership allows the action.
    grant: Option<MemberGrant>,
    condition: SendCondition,
}

impl Impersonation {
    pub fn new(
        router: Arc<Router>,
        service: Arc<BackendService>,
        backend: Option<Arc<dyn Backend>>,
    ) -> Self {
        let limits = &router.config.node.limits;
        let rate = Rate::new(limits.message_rate, limits.message_burst);
        Self {
            rates: Mutex::new(UserRates::new(rate)),
            router,
            service,
            backend,
        }
    }

    /// Checks a message, and applies any replacement body from the moderation callback.
    pub async fn authorize_send(
        &self,
        user: &UserId,
        send: &mut SendRequest<'_>,
    ) -> Result<(), Rejection> {
        self.take_from_rate(user)?;
        let action = required_action(user, send, |_| false)
            .inspect_err(|_| self.router.counters().not_allowed.inc())?;
        if let Some(action) = action {
            send.meta.condition = self.authorize(user, action).await?.condition;
        }
        self.moderate(user, send).await
    }

    /// Checks that a user may read a stream. Returns the reader for its owner to filter by.
    pub async fn authorize_history(
        &self,
        user: UserId,
        stream: &StreamKey,
    ) -> Result<PageReader, Rejection> {
        let grant = match stream {
            StreamKey::Inbox(owner) => {
                self.require_same(&user, owner)?;
                None
            }
            StreamKey::Room(room) => self.authorize(&user, history_of(room)).await?.grant,
        };
        Ok(PageReader { user, grant })
    }

    /// Checks that what `user` reads belongs to that user.
    pub fn require_same(&self, user: &UserId, owner: &UserId) -> Result<(), Rejection> {
        if user == owner {
            return Ok(());
        }
        Err(self.deny("only the user can read their inbox and room list"))
    }

    /// Returns the user as the requester of a member or room list, which does its own checks.
    pub fn requester(user: UserId) -> Requester {
        let claims = Arc::new(SessionClaims::partial(&user));
        Requester::new(user, Some(claims))
    }

    async fn authorize(&self, user: &UserId, action: Action<'_>) -> Result<Allowed, Rejection> {
        let grant = match action.room() {
            Some(room) => self.service.membership(room, user).await?,
            None => None,
        };
        let mut allowed = Allowed::default();
        let mut callbacks = Vec::new();
        {
            let access = self.router.config.access.load();
            let claims = SessionClaims::partial(user);
            let permissions = grant.map(|grant| grant.permissions);
            let subject = Subject::new(user, Some(&claims)).with_membership(permissions);
            for decision in access.decisions(&subject, action) {
                match decision.verdict {
                    AccessVerdict::Allowed => {
                        let needed = grant.filter(|_| decision.depends_on_membership());
                        let condition = access.send_condition(&decision, grant.is_some(), false);
                        allowed.grant = allowed.grant.or(needed);
                        allowed.condition = allowed.condition.max(condition);
                    }
                    AccessVerdict::Rejected => return Err(self.deny(decision.to_string())),
                    AccessVerdict::AskBackend => {
                        callbacks.push(Callback::new(&subject, &decision.action));
                    }
                }
            }
        }
        callbacks.dedup();
        for callback in callbacks {
            let backend = self.backend.as_ref().ok_or_else(|| callback.unanswered())?;
            let lease = backend.ask(&callback).await;
            lease.inspect_err(|_| self.router.counters().not_allowed.inc())?;
        }
        Ok(allowed)
    }

    async fn moderate(&self, user: &UserId, send: &mut SendRequest<'_>) -> Result<(), Rejection> {
        let callback = {
            let claims = SessionClaims::partial(user);
            let subject = Subject::new(user, Some(&claims));
            moderation::callback(&self.router, &subject, send)
        };
        let Some(callback) = callback else {
            return Ok(());
        };
        moderation::run(&self.router, self.backend.as_deref(), send, &callback).await
    }

    fn take_from_rate(&self, user: &UserId) -> Result<(), Rejection> {
        if locked(&self.rates).take(user, self.router.since_start()) {
            return Ok(());
        }
        self.router.counters().rate_limited.inc();
        let message = "too many messages from this user: try again in a second";
        Err(Rejection::new(ErrorCode::RateLimited, message))
    }

    fn deny(&self, message: impl Into<String>) -> Rejection {
        self.router.counters().not_allowed.inc();
        Rejection::new(ErrorCode::NotAllowed, message.into())
    }
}

fn history_of(room: &RoomName) -> Action<'_> {
    Action::History {
        room,
        is_subscriber: false,
    }
}

/// A token bucket for each user who has sent recently.
///
/// Full buckets are dropped whenever the table has doubled. Its size is therefore bounded by twice
/// the number of users who send within the time it takes to refill a bucket.
struct UserRates {
    rate: Rate,
    buckets: HashMap<UserId, Bucket>,
    sweep_at_len: usize,
}

impl UserRates {
    /// Smaller tables are not worth sweeping.
    const SWEEP_LEN_MIN: usize = 1024;

    fn new(rate: Rate) -> Self {
        Self {
            rate,
            buckets: HashMap::new(),
            sweep_at_len: Self::SWEEP_LEN_MIN,
        }
    }

    /// Takes a token if the user has one, and returns whether it did.
    fn take(&mut self, user: &UserId, now: Duration) -> bool {
        if self.buckets.len() >= self.sweep_at_len {
            self.buckets.retain(|_, bucket| !bucket.is_full(now));
            self.sweep_at_len = Self::SWEEP_LEN_MIN.max(2 * self.buckets.len());
        }
        let bucket = self.buckets.entry(user.clone()).or_default();
        self.rate.take(bucket, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(number: u64) -> UserId {
        UserId::new(&format!("user{number}")).unwrap()
    }

    #[test]
    fn other_users_do_not_reset_a_rate_limit() {
        let mut rates = UserRates::new(Rate::new(1, 1));
        assert!((0..100_000).all(|number| rates.take(&user(number), Duration::ZERO)));
        assert!(!rates.take(&user(0), Duration::ZERO));
    }

    #[test]
    fn idle_users_are_forgotten() {
        let mut rates = UserRates::new(Rate::new(1, 1));
        for number in 0..100_000 {
            assert!(rates.take(&user(number), Duration::from_secs(number)));
        }
        assert!(rates.buckets.len() <= UserRates::SWEEP_LEN_MIN);
    }
}
