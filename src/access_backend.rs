//! Asks the operator's backend whether a client may do something (`--access-url`).
//!
//! [`crate::core::access`] builds the questions and remembers answers.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use serde_json::value::RawValue;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::config::Config;
use crate::core::access::{Answer, Answers, Question};
use crate::dispatch::Counters;
use crate::error::{ErrorCode, Refusal};
use crate::handler::Body;
use crate::lock::locked;
use crate::seldom::Seldom;
use crate::signed::{Connection, Receiver, read};
use crate::trust::Trust;

/// Most questions of a node at the backend at a time; more wait. A guess: enough for 6,000 a second at 10 ms each.
const UNDER_WAY_MAX: usize = 64;
/// Maximum number of these for one user, over all sessions, so that no user can block the others.
pub(crate) const OF_USER_MAX: usize = 16;
/// Number of groups of users that share a limit of [`OF_USER_MAX`], so that no state per user is needed.
const GROUPS: u64 = 1024;
/// Maximum wait of a question before it is sent, in multiples of `--access-timeout`.
const WAIT_TIMEOUTS: u32 = 4;

pub(crate) struct AccessBackend {
    receiver: Receiver,
    timeout: Duration,
    turns: Semaphore,
    /// The turns of clients' calls. They may take long, and must not hold up questions.
    calls: Semaphore,
    of_users: Vec<Semaphore>,
    hasher: RandomState,
    idle: Mutex<Vec<Connection>>,
    answers: Mutex<Answers>,
    complaints: Mutex<Seldom>,
}

impl AccessBackend {
    /// Creates the configured backend, or returns `None` without `--access-url`.
    pub fn new(config: &Config, trust: &Trust) -> Option<Self> {
        let url = config.access.url.as_ref()?;
        Some(Self {
            receiver: Receiver::new(url, trust),
            timeout: config.access.timeout,
            turns: Semaphore::new(UNDER_WAY_MAX),
            calls: Semaphore::new(UNDER_WAY_MAX),
            of_users: (0..GROUPS).map(|_| Semaphore::new(OF_USER_MAX)).collect(),
            hasher: RandomState::new(),
            idle: Mutex::default(),
            answers: Mutex::default(),
            complaints: Mutex::default(),
        })
    }

    /// Returns true if half of all turns are taken. Then only clients that wait for an answer should ask.
    pub fn is_busy(&self) -> bool {
        self.turns.available_permits() < UNDER_WAY_MAX / 2
    }

    /// The maximum time from a question to its answer, including the wait for a turn.
    pub fn patience(&self) -> Duration {
        self.timeout * (WAIT_TIMEOUTS + 1)
    }

    /// Asks the backend, unless the answer is known. Fails if the backend refuses, or gives no valid answer in time.
    pub async fn ask(&self, question: &Question, counters: &Counters) -> Result<(), Refusal> {
        match self.answer(question).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(question.refused()),
            Err(reason) => {
                self.complain(&reason, counters);
                Err(question.unanswered())
            }
        }
    }

    /// Passes a client's call on to the backend. Returns the result, a JSON value.
    pub async fn call(&self, question: &Question, counters: &Counters) -> Result<Body, Refusal> {
        let answer = self.post(question, false).await;
        let called = answer.and_then(|answer| {
            let fields: HashMap<String, &RawValue> =
                serde_json::from_slice(&answer).unwrap_or_default();
            let error = fields.get("error").map_or("null", |error| error.get());
            let error: Result<Option<String>, _> = serde_json::from_str(error);
            let called = match (error, fields.get("result")) {
                (Ok(Some(message)), _) => Some(Err(Refusal::new(ErrorCode::NotAllowed, message))),
                (Ok(None), Some(result)) => Body::from_json_text(result.get()).ok().map(Ok),
                _ => None,
            };
            Ok(called.ok_or("its answer to a call has no \"result\" and no \"error\"")?)
        });
        called.unwrap_or_else(|reason| {
            self.complain(&reason, counters);
            let message = "the backend does not answer; it may have carried out the call";
            Err(Refusal::new(ErrorCode::Unknown, message))
        })
    }

    fn complain(&self, reason: &str, counters: &Counters) {
        counters.access_unanswered.add();
        if let Some(times) = locked(&self.complaints).due() {
            tracing::warn!(%reason, times, "the backend at --access-url gives no answer");
        }
    }

    async fn answer(&self, question: &Question) -> Result<bool, String> {
        if let Some(allow) = locked(&self.answers).get(Instant::now().into(), question) {
            return Ok(allow);
        }
        let body = self.post(question, true).await?;
        let answer: Result<Answer, _> = serde_json::from_slice(&body);
        let answer = answer.map_err(|error| format!("its answer is not valid: {error}"))?;
        locked(&self.answers).keep(Instant::now().into(), question, answer);
        Ok(answer.allow)
    }

    /// Waits for a turn, and returns the body of the backend's answer. A question that is not `repeatable` gets a new
    /// connection: the backend may be closing an idle one, and then nobody knows whether it has read the question.
    async fn post(&self, question: &Question, repeatable: bool) -> Result<Bytes, String> {
        let group = (self.hasher.hash_one(&question.user) % GROUPS) as usize;
        let turns = if repeatable { &self.turns } else { &self.calls };
        // The user's turn comes first, so that a question that waits for it does not block other users.
        let turns = async { (self.of_users[group].acquire().await, turns.acquire().await) };
        let turns = timeout(self.timeout * WAIT_TIMEOUTS, turns).await;
        let _turns = turns.map_err(|_| "too many requests wait for it")?;
        let deadline = Instant::now() + self.timeout;
        let idle = locked(&self.idle).pop_if(|_| repeatable);
        let body = Bytes::copy_from_slice(&question.body);
        let mut posted = self.receiver.post(body.clone(), idle, deadline).await;
        if posted.is_err() && repeatable && Instant::now() < deadline {
            // The backend may have closed the idle connection.
            posted = self.receiver.post(body, None, deadline).await;
        }
        let (answer, connection) = posted?;
        let status = answer.status();
        let body = read(answer.into_body(), deadline).await;
        let body = body.ok_or("its answer is too long, or did not end in time")?;
        if repeatable {
            locked(&self.idle).push(connection);
        }
        if status != StatusCode::OK {
            return Err(format!("it answered {status}"));
        }
        Ok(body)
    }
}
