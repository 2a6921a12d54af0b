//! State shared by all sessions on a node, and the interfaces that they need from higher layers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ringpost_base::limits::rate::Rate;
use ringpost_common::config::{Config, UserAuthConfig};
use ringpost_common::error::Rejection;
use ringpost_messaging::auth::access::{Callback, Lease, ModerationResponse};
use ringpost_messaging::auth::login::{LoginResponse, SignedClaims, TokenError};
use ringpost_protocol::client::{CallError, RequestLimits};
use tokio::time::Instant;

use super::permissions::Permissions;
use crate::router::Router;

/// Maximum number of concurrent callbacks per user, so that no user can monopolize the backend.
pub const CALLBACKS_PER_USER_MAX: usize = 16;

/// The operator's backend at `--access-url`.
#[async_trait::async_trait]
pub trait Backend: Send + Sync {
    /// Returns the maximum time that a callback can take.
    fn callback_timeout(&self) -> Duration;

    /// Makes an authorization callback and returns the lease. Fails if the backend denies the
    /// action or does not return a valid response in time.
    async fn ask(&self, question: &Callback) -> Result<Lease, Rejection>;

    /// Makes a moderation callback for a client's message. Fails if there is no valid response in
    /// time.
    async fn check(&self, question: &Callback) -> Result<ModerationResponse, Rejection>;

    /// Forwards a client's method call. Returns the result as validated JSON.
    async fn call(&self, question: &Callback) -> Result<Box<str>, CallError>;

    /// Makes a login callback for a client that has no token. `address` is the address whose limits
    /// apply to the client, if any. Returns `None` if there is no valid response in time.
    async fn log_in(&self, address: Option<IpAddr>, question: &Bytes) -> Option<LoginResponse>;
}

/// The keys for verifying tokens, which can change at runtime.
#[async_trait::async_trait]
pub trait KeySource: Send + Sync {
    /// Verifies a token's signature. `now` is in milliseconds since the Unix epoch.
    ///
    /// If an identity provider may have published the key since the last fetch, this waits up to a
    /// few seconds for a new fetch, unless no key could make the token valid.
    ///
    /// # Errors
    /// Returns [`TokenError::KeysUnavailable`] if the key is unknown and cannot currently be
    /// fetched.
    async fn check_signature(
        &self,
        token: &str,
        trust: &UserAuthConfig,
        now: u64,
    ) -> Result<SignedClaims, TokenError>;
}

/// State shared by all sessions on a node.
pub struct SessionContext {
    pub(super) router: Arc<Router>,
    pub permissions: Arc<Permissions>,
    pub(super) config: Arc<Config>,
    /// `None` if authentication is disabled.
    pub(super) keys: Option<Arc<dyn KeySource>>,
    pub backend: Option<Arc<dyn Backend>>,
    pub(super) message_rate: Rate,
    /// The zero point of the rate limiters' clock.
    pub(super) started: Instant,
}

impl SessionContext {
    /// Creates the context, taking the rate limits from `config`.
    pub fn new(
        router: Arc<Router>,
        permissions: Arc<Permissions>,
        config: Arc<Config>,
        keys: Option<Arc<dyn KeySource>>,
        backend: Option<Arc<dyn Backend>>,
    ) -> Self {
        let limits = &config.limits;
        Self {
            message_rate: Rate::new(limits.message_rate, limits.message_burst),
            started: Instant::now(),
            router,
            permissions,
            config,
            keys,
            backend,
        }
    }

    /// Returns the length limits for lists in a request.
    pub fn request_limits(&self) -> RequestLimits {
        RequestLimits {
            presence_users_max: self.config.limits.presence_users_max,
            rooms_max: self.config.room.per_session_max,
        }
    }
}
