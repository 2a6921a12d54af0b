//! Asks the operator's backend whether a client may do something (`--access-url`).
//!
//! [`ringpost_messaging::auth::access`] builds the questions and remembers answers.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use reqwest::StatusCode;
use ringpost_base::config::Config;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::UserId;
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_messaging::auth::access::{
    Answer, AnswerError, Answered, Answers, CheckAnswer, Lease, Question,
};
use ringpost_messaging::auth::login::LoginAnswer;
use ringpost_protocol::client::check_body;
use serde_json::value::RawValue;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;
use tokio::time::{Instant, timeout};

use super::http::{ANSWER_BYTES_MAX, Connections, RequestError, read_at_most};
use super::signed::{SigningClient, WebhookId};
use crate::credentials::Trust;
use crate::runtime::log_throttle::LogThrottle;
use crate::session::AccessCache;
use crate::session::{Backend, QUESTIONS_OF_USER_MAX};

/// Most requests of one kind that a node has at the backend at a time; further ones wait. Questions, calls, checks, renewals and
/// logins each have this limit. A guess: enough for 6,000 requests a second if each takes 10 ms.
const UNDER_WAY_MAX: usize = 64;
/// Users are hashed into this many groups, and each group shares one limit of [`QUESTIONS_OF_USER_MAX`]. So the node needs no
/// state for each user.
const GROUPS: u64 = 1024;
/// Most logins of one address at the backend at a time. An eighth of all, so that a few addresses cannot take all permits.
const LOGINS_OF_ADDRESS_MAX: usize = 8;
/// Maximum wait of a question before it is sent, in multiples of `--access-timeout`.
const WAIT_TIMEOUTS: u32 = 4;

/// The permission for one request to the backend, until all its clones are dropped.
#[derive(Clone)]
pub(crate) struct Permit {
    _of_user_and_node: Arc<[OwnedSemaphorePermit; 2]>,
}

/// Why there is no valid answer of the backend. A question may be repeated; a call only after [`Self::Overloaded`].
#[derive(Debug, thiserror::Error)]
enum BackendError {
    /// The request was not sent.
    #[error("too many requests wait for it")]
    Overloaded,
    /// The connection has failed or timed out.
    #[error("{0}")]
    Transport(RequestError),
    #[error("its answer is too long, or did not end in time")]
    Incomplete,
    #[error("it answered {0}")]
    Status(StatusCode),
    #[error("its answer is not valid: {0}")]
    InvalidAnswer(serde_json::Error),
    #[error("its answer to a call has no \"result\" and no \"error\"")]
    InvalidResult,
    #[error(
        "its answer to a login is not {{\"allow\":true,\"claims\":{{…}}}} or {{\"allow\":false}}"
    )]
    InvalidLogin,
    #[error("its answer to a check is not valid: {0}")]
    InvalidCheck(AnswerError),
}

/// The kinds of requests that are sent in different ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    /// May be repeated, and has a short answer.
    Question,
    /// May be repeated. Its answer may have a whole message.
    Check,
    /// Must not be repeated.
    Call,
}

/// The backend at `--access-url`: its cached answers, the connections to it, and the limits for requests.
pub(crate) struct AccessBackend {
    answers: Mutex<Answers>,
    counters: Arc<Counters>,
    requester: Arc<Requester>,
    /// The permits of questions about rights.
    permits: Arc<Semaphore>,
    /// The permits of clients' calls. They may take long, and must not hold up questions.
    calls: Arc<Semaphore>,
    /// The permits of checks of messages, for the same reason.
    checks: Arc<Semaphore>,
    /// The permits of checks for anonymous clients. Anybody can cause these, so they must not use up the permits of users.
    anonymous_checks: Arc<Semaphore>,
    /// The permits of each group of users, which its questions, calls and checks need in addition.
    of_groups: Vec<Arc<Semaphore>>,
    /// The permits of renewals that are due by their `for_ms`, in all and for each group of users. No request of a client can hold them up.
    renewals: Arc<Semaphore>,
    renewals_of_users: Vec<Arc<Semaphore>>,
    /// The permits of logins, in all and for each group of addresses. Anybody can cause a login, so they must not use up the permits of users.
    logins: Arc<Semaphore>,
    logins_of_addresses: Vec<Arc<Semaphore>>,
    hasher: RandomState,
    warnings: Mutex<LogThrottle>,
}

impl AccessBackend {
    /// Creates the configured backend, or returns `None` without `--access-url`.
    pub fn new(config: &Config, trust: &Trust, counters: &Arc<Counters>) -> Option<Self> {
        let url = config.access.url.as_ref()?;
        let timeout = config.access.timeout;
        Some(Self {
            answers: Mutex::default(),
            counters: Arc::clone(counters),
            requester: Arc::new(Requester {
                reusing: SigningClient::new(url, trust, Connections::Reused, timeout),
                single_use: SigningClient::new(url, trust, Connections::SingleUse, timeout),
                timeout,
                message_bytes_max: config.limits.message_bytes_max,
            }),
            permits: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            calls: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            checks: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            anonymous_checks: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            of_groups: (0..GROUPS)
                .map(|_| Arc::new(Semaphore::new(QUESTIONS_OF_USER_MAX)))
                .collect(),
            renewals: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            renewals_of_users: (0..GROUPS)
                .map(|_| Arc::new(Semaphore::new(QUESTIONS_OF_USER_MAX)))
                .collect(),
            logins: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            logins_of_addresses: (0..GROUPS)
                .map(|_| Arc::new(Semaphore::new(LOGINS_OF_ADDRESS_MAX)))
                .collect(),
            hasher: RandomState::new(),
            warnings: Mutex::default(),
        })
    }

    /// Waits for a permit to renew a lease of this user. The wait has no limit: the lease ends on time anyway.
    ///
    /// After a new token or new rules, any number of leases may need a new answer at once. They use the permits of clients'
    /// questions, so that they cannot delay the regular renewals.
    pub async fn renewal_permit(&self, user: &UserId, lease: &Lease) -> Permit {
        if lease.is_confirmed {
            self.permit(user, &self.renewals_of_users, &self.renewals)
                .await
        } else {
            self.permit(user, &self.of_groups, &self.permits).await
        }
    }

    /// Returns the result of a renewal from the cache, unless that answer is due for a renewal itself.
    pub fn fresh(&self, question: &Question) -> Option<Result<Lease, Rejection>> {
        let now = Instant::now().into();
        let fresh = self
            .cached(question, now)
            .filter(|answered| answered.is_fresh(now));
        fresh.map(|cached| self.lease(question, Ok(cached)))
    }

    /// Like [`Backend::ask`], but always asks the backend.
    pub async fn renew(&self, question: &Question, permit: Permit) -> Result<Lease, Rejection> {
        self.lease(question, self.answer(&permit, question).await)
    }

    fn cached(&self, question: &Question, now: std::time::Instant) -> Option<Answered> {
        locked(&self.answers).get(now, question)
    }

    fn lease(
        &self,
        question: &Question,
        answered: Result<Answered, BackendError>,
    ) -> Result<Lease, Rejection> {
        let answered = answered.map_err(|reason| {
            self.report_failure(&reason);
            question.unanswered()
        })?;
        let lease = answered.lease(Instant::now().into());
        lease.ok_or_else(|| question.rejected())
    }

    fn report_failure(&self, reason: &BackendError) {
        self.counters.access_unanswered.inc();
        if let Some(times) = locked(&self.warnings).allow() {
            tracing::warn!(%reason, times, "the backend at --access-url gives no answer");
        }
    }

    /// Asks the backend, and caches its answer.
    async fn answer(&self, permit: &Permit, question: &Question) -> Result<Answered, BackendError> {
        let asked_at = Instant::now().into();
        let body = self
            .post(permit, &question.body, RequestKind::Question)
            .await?;
        let answer: Result<Answer, _> = serde_json::from_slice(&body);
        let answered = Answered {
            answer: answer.map_err(BackendError::InvalidAnswer)?,
            asked_at,
            answered_at: Instant::now().into(),
        };
        locked(&self.answers).keep(question, answered);
        Ok(answered)
    }

    /// Waits for one of `permits`, for a limited time because a client waits.
    async fn client_permit(
        &self,
        user: &UserId,
        permits: &Arc<Semaphore>,
    ) -> Result<Permit, BackendError> {
        let permit = self.permit(user, &self.of_groups, permits);
        let permit = timeout(self.requester.timeout * WAIT_TIMEOUTS, permit).await;
        permit.map_err(|_| BackendError::Overloaded)
    }

    async fn permit(
        &self,
        user: impl Hash,
        of_groups: &[Arc<Semaphore>],
        permits: &Arc<Semaphore>,
    ) -> Permit {
        let group = (self.hasher.hash_one(user) % GROUPS) as usize;
        // The user's permit comes first, so that a question that waits for it does not block other users.
        let acquire = |permits: Arc<Semaphore>| async move {
            permits
                .acquire_owned()
                .await
                .expect("the semaphores are never closed")
        };
        let of_user = acquire(Arc::clone(&of_groups[group])).await;
        let of_node = acquire(Arc::clone(permits)).await;
        Permit {
            _of_user_and_node: Arc::new([of_user, of_node]),
        }
    }

    /// Returns the body of the backend's answer; see [`Requester::post`]. The request has a task of its own, and keeps its permit
    /// until it is answered or times out. Otherwise a client could hang up, and get the next permit while the backend works.
    async fn post(
        &self,
        permit: &Permit,
        question: &Bytes,
        kind: RequestKind,
    ) -> Result<Bytes, BackendError> {
        let (requester, permit, question) = (
            Arc::clone(&self.requester),
            permit.clone(),
            question.clone(),
        );
        let request = tokio::spawn(async move {
            let answer = requester.post(&question, kind).await;
            drop(permit);
            answer
        });
        match request.await.map_err(JoinError::try_into_panic) {
            Ok(answer) => answer,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime shuts down.
            Err(Err(_)) => Err(BackendError::Incomplete),
        }
    }
}

/// Sends requests to the backend, with the limits for their time and for the size of their answers.
struct Requester {
    reusing: SigningClient,
    single_use: SigningClient,
    timeout: Duration,
    message_bytes_max: usize,
}

impl Requester {
    /// Returns the body of the backend's answer. A call gets a new connection, because it cannot be repeated if an idle one fails.
    async fn post(&self, question: &Bytes, kind: RequestKind) -> Result<Bytes, BackendError> {
        let deadline = Instant::now() + self.timeout;
        let bytes_max = match kind {
            RequestKind::Question | RequestKind::Call => ANSWER_BYTES_MAX,
            // A backend may escape each character, in up to six bytes. Its answer is valid then, and the body too large.
            RequestKind::Check => ANSWER_BYTES_MAX + 6 * self.message_bytes_max,
        };
        let id = WebhookId::random();
        let answer = if kind == RequestKind::Call {
            self.single_use.post(id, question.clone(), deadline).await
        } else {
            match self.reusing.post(id, question.clone(), deadline).await {
                // The backend may have closed the idle connection.
                Err(RequestError::Request { .. } | RequestError::Connect { .. }) => {
                    self.single_use.post(id, question.clone(), deadline).await
                }
                answer => answer,
            }
        };
        let answer = answer.map_err(BackendError::Transport)?;
        let status = answer.status();
        let body = read_at_most(answer, bytes_max).await;
        let body = body.ok_or(BackendError::Incomplete)?;
        if status != StatusCode::OK {
            return Err(BackendError::Status(status));
        }
        Ok(body)
    }
}

#[async_trait::async_trait]
impl Backend for AccessBackend {
    /// The maximum time from a question to its answer, including the wait for a permit.
    fn patience(&self) -> Duration {
        self.requester.timeout * (WAIT_TIMEOUTS + 1)
    }

    /// Asks the backend, unless the answer is cached. Returns the lease for what it allows. Fails if the backend refuses,
    /// or gives no valid answer in time.
    async fn ask(&self, question: &Question) -> Result<Lease, Rejection> {
        let answered = async {
            if let Some(cached) = self.cached(question, Instant::now().into()) {
                return Ok(cached);
            }
            let permit = self.client_permit(&question.user, &self.permits).await?;
            self.answer(&permit, question).await
        };
        self.lease(question, answered.await)
    }

    /// Caches nothing, because no two messages are the same.
    async fn check(&self, question: &Question) -> Result<CheckAnswer, Rejection> {
        let permits = if question.user.is_anonymous() {
            &self.anonymous_checks
        } else {
            &self.checks
        };
        let answer = async {
            let permit = self
                .client_permit(&question.user.account(), permits)
                .await?;
            let body = self
                .post(&permit, &question.body, RequestKind::Check)
                .await?;
            CheckAnswer::parse(&body).map_err(BackendError::InvalidCheck)
        };
        answer.await.map_err(|reason| {
            self.report_failure(&reason);
            question.unanswered()
        })
    }

    /// Passes a client's call on to the backend. Returns the result, a JSON value.
    async fn call(&self, question: &Question) -> Result<Box<str>, Rejection> {
        let permit = self.client_permit(&question.user, &self.calls).await;
        let permit = permit.map_err(|reason| {
            self.report_failure(&reason);
            let message = "too many calls wait for the backend; this one was not sent";
            Rejection::new(ErrorCode::Unreachable, message)
        })?;
        let answer = self.post(&permit, &question.body, RequestKind::Call).await;
        let called = answer.and_then(|answer| {
            let fields: HashMap<String, &RawValue> =
                serde_json::from_slice(&answer).unwrap_or_default();
            let error = fields.get("error").map_or("null", |error| error.get());
            let error: Result<Option<String>, _> = serde_json::from_str(error);
            let called = match (error, fields.get("result")) {
                (Ok(Some(message)), _) => Some(Err(Rejection::new(ErrorCode::NotAllowed, message))),
                (Ok(None), Some(result)) => {
                    check_body(result.get()).ok().map(|body| Ok(body.into()))
                }
                _ => None,
            };
            called.ok_or(BackendError::InvalidResult)
        });
        called.unwrap_or_else(|reason| {
            self.report_failure(&reason);
            let message = "the backend gave no valid answer; it may have carried out the call";
            Err(Rejection::new(ErrorCode::Unknown, message))
        })
    }

    /// Waits for a permit for at most one `--access-timeout`, because clients soon give up a connection that does not open.
    async fn log_in(&self, address: Option<IpAddr>, question: &Bytes) -> Option<LoginAnswer> {
        let answer = async {
            let group = address.ok_or_else(rand::random::<u64>);
            let permit = self.permit(group, &self.logins_of_addresses, &self.logins);
            let permit = timeout(self.requester.timeout, permit)
                .await
                .map_err(|_| BackendError::Overloaded)?;
            let body = self.post(&permit, question, RequestKind::Question).await?;
            // The parser's text may quote the answer, and that may quote a header.
            LoginAnswer::parse(&body).map_err(|_| BackendError::InvalidLogin)
        };
        answer
            .await
            .map_err(|reason| self.report_failure(&reason))
            .ok()
    }
}

impl AccessCache for AccessBackend {
    fn forget(&self, user: &UserId) {
        let mut answers = locked(&self.answers);
        answers.forget(Instant::now().into(), user);
    }
}

impl fmt::Debug for AccessBackend {
    /// Shows neither the secret nor the answers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessBackend").finish_non_exhaustive()
    }
}
