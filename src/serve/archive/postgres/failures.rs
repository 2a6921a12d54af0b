//! Counts and logs database failures.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_engine::router::Router;
use ringpost_net::runtime::log_throttle::LogThrottle;

use super::connection::DatabaseError;

/// Reports the database failures of one component.
pub(super) struct FailureReporter {
    router: Arc<Router>,
    /// One throttle per kind of failure, so that a broken connection does not hide the reason why
    /// reconnecting fails. There are only a few kinds.
    throttles: Mutex<HashMap<String, LogThrottle>>,
}

impl FailureReporter {
    /// Creates a reporter that uses the router's counters.
    pub fn new(router: &Arc<Router>) -> Self {
        Self {
            router: Arc::clone(router),
            throttles: Mutex::default(),
        }
    }

    /// Reports an error. `message` explains its impact to the operator.
    pub fn report(&self, message: &str, error: &DatabaseError) {
        self.count_and_log(error.kind(), message, error);
    }

    /// Reports a schema problem that does not stop the node from working.
    pub fn warn(&self, message: &'static str, schema: &str) {
        self.count_and_log(
            message.to_owned(),
            message,
            &format_args!("see schema {schema}"),
        );
    }

    fn count_and_log(&self, kind: String, message: &str, reason: &dyn Display) {
        self.router.counters().postgres_errors.inc();
        if let Some(times) = locked(&self.throttles).entry(kind).or_default().allow() {
            tracing::warn!(node = %self.router.me(), %reason, times, "{message}");
        }
    }
}
