//! Counts and logs what goes wrong with the database.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;

use super::connection::DatabaseError;
use crate::router::Router;
use crate::runtime::log_throttle::LogThrottle;

/// The failures of one part of a node.
pub(super) struct FailureReporter {
    router: Arc<Router>,
    /// One for each kind of failure, of which there are few. A broken connection must not hide the reason why the next one fails.
    throttles: Mutex<HashMap<String, LogThrottle>>,
}

impl FailureReporter {
    /// Counts in the metrics of this router.
    pub fn new(router: &Arc<Router>) -> Self {
        Self {
            router: Arc::clone(router),
            throttles: Mutex::default(),
        }
    }

    /// Reports an error. `what` says what it means for the operator.
    pub fn report(&self, what: &str, error: &DatabaseError) {
        self.count_and_log(error.kind(), what, error);
    }

    /// Reports a state of a schema with which the node can go on.
    pub fn warn(&self, what: &'static str, schema: &str) {
        self.count_and_log(
            what.to_owned(),
            what,
            &format_args!("see the schema {schema}"),
        );
    }

    fn count_and_log(&self, kind: String, what: &str, reason: &dyn Display) {
        self.router.counters().postgres_errors.inc();
        if let Some(times) = locked(&self.throttles).entry(kind).or_default().allow() {
            tracing::warn!(node = %self.router.me(), %reason, times, "{what}");
        }
    }
}
