//! The work for conversations that is under way on this node.

use std::fmt;
use std::sync::{Arc, Mutex};

use super::jobs::Jobs;
use super::repair::{Sweep, Task, Walk};
use crate::link::conversations::StepResult;
use crate::link::rounds::Rounds;
use crate::store::IndexChange;
use crate::util::map::Set;

/// What the router `R` does with the results of a round.
pub type Continuation<R> = Box<dyn FnOnce(&R, Vec<StepResult>) + Send>;

/// The rounds and repairs of the router `R`. No other lock is taken under these, and no continuation runs or is dropped.
pub struct ConversationWork<R> {
    pub jobs: Arc<Jobs<R>>,
    pub rounds: Mutex<Rounds<Continuation<R>>>,
    /// The changes that these rounds carry to indexes, or to rooms for an erased user.
    pub under_way: Mutex<Set<IndexChange>>,
    pub walk: Mutex<Walk>,
    indexing: Mutex<Sweep>,
    expelling: Mutex<Sweep>,
}

impl<R> ConversationWork<R> {
    /// Returns the sweep for a task.
    pub fn sweep(&self, task: Task) -> &Mutex<Sweep> {
        match task {
            Task::Index => &self.indexing,
            Task::Expel => &self.expelling,
        }
    }
}

impl<R> Default for ConversationWork<R> {
    fn default() -> Self {
        Self {
            jobs: Arc::default(),
            rounds: Mutex::default(),
            under_way: Mutex::default(),
            walk: Mutex::default(),
            indexing: Mutex::default(),
            expelling: Mutex::default(),
        }
    }
}

impl<R> fmt::Debug for ConversationWork<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rounds.fmt(f)
    }
}
