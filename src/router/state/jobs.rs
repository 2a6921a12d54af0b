//! Work that follows an answer, and cannot be done where the answer arrives, because a shard may be locked there.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::replies::{Callback, ReplyTo};
use crate::error::Outcome;
use crate::link::Answer;
use crate::util::lock::locked;

/// Work for the router `R`.
pub type Job<R> = Box<dyn FnOnce(&R) + Send>;

/// Jobs that are ready, the oldest first. Each continues one step of a round, so the bounds of rounds apply.
pub struct Jobs<R> {
    ready: Mutex<VecDeque<Job<R>>>,
    /// Saves the lock while there are none, as on the way of every message.
    has_any: AtomicBool,
}

impl<R> Default for Jobs<R> {
    fn default() -> Self {
        Self {
            ready: Mutex::default(),
            has_any: AtomicBool::new(false),
        }
    }
}

impl<R> fmt::Debug for Jobs<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Jobs")
    }
}

impl<R: 'static> Jobs<R> {
    /// Adds a job.
    pub fn push(&self, job: impl FnOnce(&R) + Send + 'static) {
        let mut ready = locked(&self.ready);
        ready.push_back(Box::new(job));
        self.has_any.store(true, Ordering::Release);
    }

    /// Takes the oldest job.
    pub fn pop(&self) -> Option<Job<R>> {
        if !self.has_any.load(Ordering::Acquire) {
            return None;
        }
        let mut ready = locked(&self.ready);
        let job = ready.pop_front();
        self.has_any.store(!ready.is_empty(), Ordering::Release);
        job
    }

    /// Returns a receiver that turns its answer into a job.
    pub fn after(
        self: &Arc<Self>,
        then: impl FnOnce(&R, Outcome, Answer) + Send + 'static,
    ) -> ReplyTo {
        // A job may hold such a receiver, and must not keep the queue alive.
        let jobs = Arc::downgrade(self);
        ReplyTo::Callback(Callback::new(move |outcome, answer| {
            if let Some(jobs) = jobs.upgrade() {
                jobs.push(move |router| then(router, outcome, answer));
            }
        }))
    }
}
