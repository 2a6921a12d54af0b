//! What all sessions of a node share, and what they need from the layers above them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ringpost_base::config::{Config, UserTrust};
use ringpost_base::error::Rejection;
use ringpost_messaging::auth::access::{CheckAnswer, Lease, Question};
use ringpost_messaging::auth::login::{LoginAnswer, SignedClaims, TokenError};
use ringpost_messaging::limits::rate::Rate;
use ringpost_protocol::client::RequestLimits;
use tokio::time::Instant;

use super::permissions::Permissions;
use crate::router::Router;

/// Maximum number of questions about one user that the backend has at a time, so that no user can block the others.
pub(crate) const QUESTIONS_OF_USER_MAX: usize = 16;

/// The operator's backend at `--access-url`.
#[async_trait::async_trait]
pub(crate) trait Backend: Send + Sync {
    /// Returns the maximum time from a question to its answer.
    fn patience(&self) -> Duration;

    /// Returns the lease for an action that the backend allows. Fails if it refuses, or gives no valid answer in time.
    async fn ask(&self, question: &Question) -> Result<Lease, Rejection>;

    /// Shows a client's message to the backend. Fails if there is no valid answer in time.
    async fn check(&self, question: &Question) -> Result<CheckAnswer, Rejection>;

    /// Passes on a client's call. Returns the result, a checked JSON value.
    async fn call(&self, question: &Question) -> Result<Box<str>, Rejection>;

    /// Asks who a client without a token is. `address` is the one whose limits apply to it, if any. Returns `None` if
    /// there is no valid answer in time.
    async fn log_in(&self, address: Option<IpAddr>, question: &Bytes) -> Option<LoginAnswer>;
}

/// The keys that verify tokens. They may change while the node runs.
#[async_trait::async_trait]
pub(crate) trait KeySource: Send + Sync {
    /// Checks the signature of a token. If an identity provider may have its key by now, waits up to a few seconds for a
    /// fetch, unless no key could make the token valid. `now` is in Unix milliseconds.
    ///
    /// # Errors
    /// [`TokenError::KeysUnavailable`] if the key is unknown and cannot be fetched now.
    async fn check_signature(
        &self,
        token: &str,
        wanted: &UserTrust,
        now: u64,
    ) -> Result<SignedClaims, TokenError>;
}

/// What all sessions of a node share.
pub(crate) struct SessionContext {
    pub(super) router: Arc<Router>,
    pub permissions: Arc<Permissions>,
    pub(super) config: Arc<Config>,
    /// `None` if the node accepts any user name without a token.
    pub(super) keys: Option<Arc<dyn KeySource>>,
    pub backend: Option<Arc<dyn Backend>>,
    pub(super) message_rate: Rate,
    /// The start of the clock that the rates use.
    pub(super) started: Instant,
}

impl SessionContext {
    /// Creates the context, with the rates of `config`.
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

    /// Returns the bounds of the lists in a request.
    pub fn request_limits(&self) -> RequestLimits {
        RequestLimits {
            presence_users_max: self.config.limits.presence_users_max,
            rooms_max: self.config.room.per_session_max,
        }
    }
}
