//! The answer to a request with many steps, each of which ends at its own time.

use std::sync::{Arc, Mutex};

use super::replies::ReplyTo;
use crate::error::Outcome;
use crate::link::Answer;
use crate::link::conversations::StepResult;
use crate::util::lock::locked;

/// The results so far. The last step drops this, and so sends the answer.
#[derive(Debug)]
struct Results {
    all: Mutex<Vec<StepResult>>,
    reply_to: Option<ReplyTo>,
}

impl Drop for Results {
    fn drop(&mut self) {
        let all = std::mem::take(&mut *locked(&self.all));
        if let Some(reply_to) = self.reply_to.take() {
            reply_to.answer(Outcome::Done, Answer::Steps(all));
        }
    }
}

/// Takes the result of one step. If it is dropped without one, the result is [`Outcome::Unknown`].
#[derive(Debug, Clone)]
pub struct StepReply {
    results: Arc<Results>,
    place: usize,
}

impl StepReply {
    /// Returns one for each of `count` steps. `reply_to` gets their results when all are dropped.
    pub fn all(count: usize, reply_to: ReplyTo) -> impl Iterator<Item = Self> {
        let results = Arc::new(Results {
            all: Mutex::new(vec![Err(Outcome::Unknown); count]),
            reply_to: Some(reply_to),
        });
        (0..count).map(move |place| Self {
            results: Arc::clone(&results),
            place,
        })
    }

    /// Ends the step.
    pub fn send(self, result: StepResult) {
        locked(&self.results.all)[self.place] = result;
    }
}
