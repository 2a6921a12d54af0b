//! Sends callbacks to the backend at `--access-url`: authorization, login and moderation callbacks,
//! and clients' calls.
//!
//! [`ringpost_messaging::auth::access`] builds the callbacks and implements the response cache.
//! This module adds the HTTP requests and limits their concurrency. Each request needs two permits:
//! one from a node-wide pool for its kind, and one from its user's (or address's) group.
//!
//! For example, an authorization callback takes these steps:
//!
//! 1. Return the cached response, if there is one.
//! 2. Wait for the group permit, and then for the node-wide permit.
//! 3. Post the signed request, and cache the response.
//! 4. Convert the response into a rejection, or into a *lease*: a permission that may expire unless
//!    the `leases` module renews it.

use std::fmt;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use reqwest::StatusCode;
use ringpost_base::util::lock::locked;
use ringpost_common::config::Config;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::UserId;
use ringpost_common::metrics::counters::Counters;
use ringpost_engine::session::AccessCache;
use ringpost_engine::session::{Backend, CALLBACKS_PER_USER_MAX};
use ringpost_messaging::auth::access::{
    AuthorizationResponse, Callback, Lease, ModerationResponse, ModerationResponseError,
    ResponseCache, TimedResponse, parse_call_response,
};
use ringpost_messaging::auth::login::LoginResponse;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_protocol::client::CallError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, unconstrained};
use tokio::time::{Instant, timeout};

use super::http::{Connections, RESPONSE_BYTES_MAX, RequestError, read_at_most};
use super::signed::{SigningClient, WebhookId};
use crate::trust::Trust;

/// Maximum number of concurrent backend requests of each kind. Further requests wait. The value is
/// an estimate: it allows 6,000 requests per second at 10 ms each.
const IN_FLIGHT_MAX: usize = 64;
/// Users are hashed into this many groups, each with one shared limit of [`CALLBACKS_PER_USER_MAX`],
/// so that the node needs no per-user state.
const GROUPS: u64 = 1024;
/// Maximum number of concurrent login callbacks per client address. This is an eighth of the total,
/// so a few addresses cannot take every permit.
const LOGINS_PER_ADDRESS_MAX: usize = 8;
/// Maximum number of concurrent calls, per node and per user. A call can take long, so further
/// calls are rejected instead of waiting. Each call has a connection of its own.
const CALLS_MAX: usize = 1024;
const CALLS_PER_USER_MAX: usize = 64;
/// How long a callback may wait for a permit, as a multiple of `--access-timeout`.
const WAIT_TIMEOUTS: u32 = 4;

/// A permit for one backend request. It is released when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Permit {
    _group_and_node: Arc<[OwnedSemaphorePermit; 2]>,
}

/// The reason the backend did not produce a valid response. A callback is always safe to retry, but
/// a client's call only if it was not sent.
#[derive(Debug, thiserror::Error)]
enum BackendError {
    /// No permit became available in time. The request was not sent.
    #[error("too many requests are waiting for it")]
    Overloaded,
    /// The connection failed or timed out.
    #[error("{0}")]
    Transport(RequestError),
    #[error("its response was too large or did not finish in time")]
    Incomplete,
    #[error("it responded with {0}")]
    Status(StatusCode),
    #[error("its response is not valid: {0}")]
    InvalidResponse(serde_json::Error),
    #[error("its response to a call has no valid \"result\" or \"error\"")]
    InvalidResult,
    #[error("its login response is not {{\"allow\":true,\"claims\":{{…}}}} or {{\"allow\":false}}")]
    InvalidLogin,
    #[error("its moderation response is not valid: {0}")]
    InvalidModeration(ModerationResponseError),
}

/// Determines a request's retry behavior and response size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    /// An authorization or login callback. It is safe to retry, and its response is small.
    Authorization,
    /// A moderation callback. It is safe to retry, and its response may contain a whole message.
    Moderation,
    /// A client's call, which must not be retried.
    Call,
}

/// The client for the backend at `--access-url`, with its response cache and concurrency limits.
pub(crate) struct AccessBackend {
    cache: Mutex<ResponseCache>,
    counters: Arc<Counters>,
    requester: Arc<Requester>,
    /// Permits for authorization callbacks.
    permits: Arc<Semaphore>,
    /// Node-wide and per-group permits for clients' calls, which can be slow and must not delay
    /// authorization.
    calls: Arc<Semaphore>,
    call_groups: Vec<Arc<Semaphore>>,
    /// Permits for moderation callbacks, which are separate for the same reason.
    moderation: Arc<Semaphore>,
    /// Permits for moderating anonymous clients. Anyone can trigger these callbacks, so they must
    /// not exhaust the permits of authenticated users.
    anonymous_moderation: Arc<Semaphore>,
    /// Per-group permits, which authorization and moderation callbacks need in addition.
    groups: Vec<Arc<Semaphore>>,
    /// Node-wide and per-group permits for scheduled lease renewals (see `for_ms`). They are
    /// separate so that client requests cannot delay a renewal.
    renewals: Arc<Semaphore>,
    renewal_groups: Vec<Arc<Semaphore>>,
    /// Node-wide and per-address-group permits for login callbacks. Anyone can trigger a login, so
    /// logins must not exhaust the permits of authenticated users.
    logins: Arc<Semaphore>,
    login_groups: Vec<Arc<Semaphore>>,
    hasher: RandomState,
    warnings: Mutex<LogThrottle>,
}

impl AccessBackend {
    /// Creates the client, or returns `None` if `--access-url` is not set.
    pub fn new(config: &Config, trust: &Trust, counters: &Arc<Counters>) -> Option<Self> {
        let url = config.access.url.as_ref()?;
        let timeout = config.access.timeout;
        let groups = |permits| {
            (0..GROUPS)
                .map(|_| Arc::new(Semaphore::new(permits)))
                .collect()
        };
        Some(Self {
            cache: Mutex::default(),
            counters: Arc::clone(counters),
            requester: Arc::new(Requester {
                pooled: SigningClient::new(url, trust, Connections::Reused, timeout),
                single_use: SigningClient::new(url, trust, Connections::SingleUse, timeout),
                timeout,
                call_timeout: config.access.call_timeout,
                message_bytes_max: config.limits.message_bytes_max,
            }),
            permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            call_groups: groups(CALLS_PER_USER_MAX),
            moderation: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            anonymous_moderation: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            groups: groups(CALLBACKS_PER_USER_MAX),
            renewals: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            renewal_groups: groups(CALLBACKS_PER_USER_MAX),
            logins: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            login_groups: groups(LOGINS_PER_ADDRESS_MAX),
            hasher: RandomState::new(),
            warnings: Mutex::default(),
        })
    }

    /// Waits for a permit to renew one of `user`'s leases. There is no timeout, because the lease
    /// expires on schedule regardless.
    ///
    /// A new token or new rules can require any number of leases to be reauthorized at the same
    /// time. These unconfirmed leases use the authorization permits, so that they cannot delay
    /// scheduled renewals.
    pub async fn renewal_permit(&self, user: &UserId, lease: &Lease) -> Permit {
        if lease.is_confirmed {
            self.permit(user, &self.renewal_groups, &self.renewals)
                .await
        } else {
            self.permit(user, &self.groups, &self.permits).await
        }
    }

    /// Renews a lease from the cache, unless the cached response is itself due for renewal.
    pub fn cached_renewal(&self, callback: &Callback) -> Option<Result<Lease, Rejection>> {
        let now = Instant::now().into();
        let fresh = self
            .cached(callback, now)
            .filter(|entry| entry.is_fresh(now));
        fresh.map(|cached| self.lease(callback, Ok(cached)))
    }

    /// Like [`Backend::ask`], but bypasses the cache.
    pub async fn renew(&self, callback: &Callback, permit: Permit) -> Result<Lease, Rejection> {
        self.lease(callback, self.authorize(&permit, callback).await)
    }

    fn cached(&self, callback: &Callback, now: std::time::Instant) -> Option<TimedResponse> {
        locked(&self.cache).get(now, callback)
    }

    fn lease(
        &self,
        callback: &Callback,
        entry: Result<TimedResponse, BackendError>,
    ) -> Result<Lease, Rejection> {
        let entry = entry.map_err(|reason| {
            self.report_failure(&reason);
            callback.unanswered()
        })?;
        let lease = entry.lease(Instant::now().into());
        lease.ok_or_else(|| callback.rejected())
    }

    fn report_failure(&self, reason: &BackendError) {
        self.counters.callbacks_failed.inc();
        if let Some(times) = locked(&self.warnings).allow() {
            tracing::warn!(%reason, times, "the backend at --access-url gave no valid response");
        }
    }

    /// Sends an authorization callback and caches the response.
    async fn authorize(
        &self,
        permit: &Permit,
        callback: &Callback,
    ) -> Result<TimedResponse, BackendError> {
        let requested_at = Instant::now().into();
        let body = self
            .post(permit, &callback.body, RequestKind::Authorization)
            .await?;
        let parsed: Result<AuthorizationResponse, _> = serde_json::from_slice(&body);
        let entry = TimedResponse {
            response: parsed.map_err(BackendError::InvalidResponse)?,
            requested_at,
            received_at: Instant::now().into(),
        };
        locked(&self.cache).insert(callback, entry);
        Ok(entry)
    }

    /// Acquires one of `permits` with a timeout, because a client is waiting for the result.
    async fn client_permit(
        &self,
        user: &UserId,
        permits: &Arc<Semaphore>,
    ) -> Result<Permit, BackendError> {
        let permit = self.permit(user, &self.groups, permits);
        let permit = timeout(self.requester.timeout * WAIT_TIMEOUTS, permit).await;
        permit.map_err(|_| BackendError::Overloaded)
    }

    async fn permit(
        &self,
        key: impl Hash,
        groups: &[Arc<Semaphore>],
        permits: &Arc<Semaphore>,
    ) -> Permit {
        let group = (self.hasher.hash_one(key) % GROUPS) as usize;
        // Acquire the group permit first, so that a request waiting for it does not hold a
        // node-wide permit and block other users.
        let acquire = |permits: Arc<Semaphore>| async move {
            permits
                .acquire_owned()
                .await
                .expect("the semaphores are never closed")
        };
        let group_permit = acquire(Arc::clone(&groups[group])).await;
        let node_permit = acquire(Arc::clone(permits)).await;
        Permit {
            _group_and_node: Arc::new([group_permit, node_permit]),
        }
    }

    /// Sends a request with [`Requester::post`] and returns the response body.
    ///
    /// The request runs in its own task and holds its permit until it completes or times out.
    /// Otherwise, a client could disconnect and obtain a new permit while the backend was still
    /// working on its previous request.
    async fn post(
        &self,
        permit: &Permit,
        callback: &Bytes,
        kind: RequestKind,
    ) -> Result<Bytes, BackendError> {
        let requester = Arc::clone(&self.requester);
        let permit = permit.clone();
        let callback = callback.clone();
        let request = tokio::spawn(async move {
            let response = requester.post(&callback, kind).await;
            drop(permit);
            response
        });
        match request.await.map_err(JoinError::try_into_panic) {
            Ok(response) => response,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => Err(BackendError::Incomplete),
        }
    }
}

/// Sends requests to the backend, enforcing the timeout and the response size limit.
struct Requester {
    pooled: SigningClient,
    single_use: SigningClient,
    timeout: Duration,
    call_timeout: Duration,
    message_bytes_max: usize,
}

impl Requester {
    /// Sends a request and returns the response body. A call always uses a new connection, because
    /// it could not be retried if an idle connection turned out to be dead.
    async fn post(&self, callback: &Bytes, kind: RequestKind) -> Result<Bytes, BackendError> {
        let is_call = kind == RequestKind::Call;
        let deadline = Instant::now()
            + if is_call {
                self.call_timeout
            } else {
                self.timeout
            };
        let bytes_max = match kind {
            RequestKind::Authorization | RequestKind::Call => RESPONSE_BYTES_MAX,
            // JSON escaping can expand each character to six bytes. Allow for that, so that an
            // oversized message is reported as too large instead of as an invalid response.
            RequestKind::Moderation => RESPONSE_BYTES_MAX + 6 * self.message_bytes_max,
        };
        let id = WebhookId::random();
        let response = if is_call {
            self.single_use.post(id, callback.clone(), deadline).await
        } else {
            match self.pooled.post(id, callback.clone(), deadline).await {
                // The backend may have closed the idle connection, so retry once on a new one.
                Err(RequestError::Request { .. } | RequestError::Connect { .. }) => {
                    self.single_use.post(id, callback.clone(), deadline).await
                }
                response => response,
            }
        };
        let response = response.map_err(BackendError::Transport)?;
        let status = response.status();
        let body = read_at_most(response, bytes_max).await;
        let body = body.ok_or(BackendError::Incomplete)?;
        if status != StatusCode::OK {
            return Err(BackendError::Status(status));
        }
        Ok(body)
    }
}

#[async_trait::async_trait]
impl Backend for AccessBackend {
    /// Returns the longest that a callback can take, including the wait for a permit.
    fn callback_timeout(&self) -> Duration {
        self.requester.timeout * (WAIT_TIMEOUTS + 1)
    }

    /// Authorizes an action, using a cached response if there is one, and returns its lease. Fails
    /// if the backend denies the action or does not return a valid response in time.
    async fn ask(&self, callback: &Callback) -> Result<Lease, Rejection> {
        let result = async {
            if let Some(cached) = self.cached(callback, Instant::now().into()) {
                return Ok(cached);
            }
            let permit = self.client_permit(&callback.user, &self.permits).await?;
            self.authorize(&permit, callback).await
        };
        self.lease(callback, result.await)
    }

    /// Moderation responses are not cached, because every message is different.
    async fn check(&self, callback: &Callback) -> Result<ModerationResponse, Rejection> {
        let permits = if callback.user.is_anonymous() {
            &self.anonymous_moderation
        } else {
            &self.moderation
        };
        let response = async {
            let permit = self
                .client_permit(&callback.user.account(), permits)
                .await?;
            let body = self
                .post(&permit, &callback.body, RequestKind::Moderation)
                .await?;
            ModerationResponse::parse(&body).map_err(BackendError::InvalidModeration)
        };
        response.await.map_err(|reason| {
            self.report_failure(&reason);
            callback.unanswered()
        })
    }

    /// Forwards a client's call to the backend, and returns the JSON result.
    async fn call(&self, callback: &Callback) -> Result<Box<str>, CallError> {
        let permit = self.permit(&callback.user, &self.call_groups, &self.calls);
        let Some(permit) = unconstrained(permit).now_or_never() else {
            self.counters.rate_limited.inc();
            let message = "too many calls are waiting for the backend; this one was not sent";
            return Err(Rejection::new(ErrorCode::RateLimited, message).into());
        };
        let response = self.post(&permit, &callback.body, RequestKind::Call).await;
        let parse = |body: Bytes| parse_call_response(&body).ok_or(BackendError::InvalidResult);
        response.and_then(parse).unwrap_or_else(|reason| {
            self.report_failure(&reason);
            let (code, message) = match reason {
                BackendError::Transport(
                    RequestError::Connect { .. } | RequestError::ConnectTimeout { .. },
                ) => (
                    ErrorCode::Unreachable,
                    "the backend is unreachable; the call was not sent",
                ),
                _ => (
                    ErrorCode::Unknown,
                    "the backend gave no valid response; it may have executed the call",
                ),
            };
            Err(Rejection::new(code, message).into())
        })
    }

    /// Waits at most one `--access-timeout` for a permit, because clients quickly abandon a
    /// connection that does not open.
    async fn log_in(&self, address: Option<IpAddr>, callback: &Bytes) -> Option<LoginResponse> {
        let response = async {
            // A login without an address goes to a random group.
            let group = address.ok_or_else(rand::random::<u64>);
            let permit = self.permit(group, &self.login_groups, &self.logins);
            let permit = timeout(self.requester.timeout, permit)
                .await
                .map_err(|_| BackendError::Overloaded)?;
            let body = self
                .post(&permit, callback, RequestKind::Authorization)
                .await?;
            // Discard the parse error. It may quote the response, which in turn may echo a header.
            LoginResponse::parse(&body).map_err(|_| BackendError::InvalidLogin)
        };
        response
            .await
            .map_err(|reason| self.report_failure(&reason))
            .ok()
    }
}

impl AccessCache for AccessBackend {
    fn forget(&self, user: &UserId) {
        let mut cache = locked(&self.cache);
        cache.invalidate(Instant::now().into(), user);
    }
}

impl fmt::Debug for AccessBackend {
    /// Omits the secret and the cached responses.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessBackend").finish_non_exhaustive()
    }
}
