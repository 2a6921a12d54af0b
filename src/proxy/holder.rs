//! Shares this node's [`Holds`] between its tasks, and tells connections when their key is released.
//!
//! One lock covers accepting a request, answering a question and changing views, which must exclude
//! each other.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use tokio::sync::{Notify, SetOnce};
use tokio::time::Instant;

use crate::rules::holds::handoff::{KeyState, Name};
use crate::rules::holds::{Holds, Kind, Outcome};
use crate::rules::member::ProcessId;
use crate::rules::target::{Key, Refusal};

pub struct Holder {
    state: Mutex<State>,
    origin: Instant,
    /// Notified when a question may have become due.
    pub has_questions: Notify,
    /// Notified when a handoff may have something to do.
    pub has_steps: Notify,
    /// Wakes the offers that are waiting for the app.
    pub has_verdicts: Notify,
}

struct State {
    holds: Holds,
    /// When each key with requests in progress was released.
    releases: HashMap<Key, Arc<SetOnce<Instant>>>,
}

impl State {
    fn signal_releases(&mut self) {
        for key in self.holds.take_released() {
            // A key is released only once.
            let _ = self.releases[&key].set(Instant::now());
        }
    }
}

impl Holder {
    pub fn new(holds: Holds) -> Arc<Self> {
        let releases = HashMap::new();
        Arc::new(Self {
            state: Mutex::new(State { holds, releases }),
            origin: Instant::now(),
            has_questions: Notify::new(),
            has_steps: Notify::new(),
            has_verdicts: Notify::new(),
        })
    }

    /// Runs `f` with the current time, and then signals any keys that it has released.
    pub fn with<R>(&self, f: impl FnOnce(&mut Holds, Duration) -> R) -> R {
        let state = &mut *locked(&self.state);
        let result = f(&mut state.holds, self.origin.elapsed());
        state.signal_releases();
        result
    }

    /// See [`Holds::locate`].
    pub fn locate(&self, key: Key, referrer: Option<ProcessId>) -> Result<(), Refusal> {
        self.with(|holds, now| holds.locate(now, key, referrer))
            .inspect_err(|refusal| self.on_refusal(refusal))
    }

    /// See [`Holds::accept`].
    pub fn accept(
        self: &Arc<Self>,
        key: Key,
        referrer: Option<ProcessId>,
        kind: Kind,
    ) -> Result<Hold, Refusal> {
        let state = &mut *locked(&self.state);
        let accepted = state
            .holds
            .accept(self.origin.elapsed(), key, referrer, kind);
        accepted.inspect_err(|refusal| self.on_refusal(refusal))?;
        Ok(Hold {
            holder: Arc::clone(self),
            key,
            released_at: Arc::clone(state.releases.entry(key).or_default()),
            kind,
            outcome: Outcome::Unseen,
        })
    }

    fn on_refusal(&self, refusal: &Refusal) {
        if matches!(refusal, Refusal::NotNow(_)) {
            self.has_questions.notify_one();
        }
    }

    /// Returns [`Holds::unanswered`] and [`Holds::take_states`]. It works after a panic too.
    pub fn take_moves(&self) -> (Vec<Name>, Vec<(Name, KeyState)>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        (state.holds.unanswered(), state.holds.take_states())
    }

    pub fn count(&self) -> usize {
        self.with(|holds, _| holds.count())
    }
}

/// One request's share in a hold. Drop it once the app's side of the request is over.
pub struct Hold {
    holder: Arc<Holder>,
    key: Key,
    pub released_at: Arc<SetOnce<Instant>>,
    kind: Kind,
    pub outcome: Outcome,
}

impl Hold {
    /// See [`Holds::set_name`].
    pub fn set_name(&self, name: &[u8]) -> bool {
        locked(&self.holder.state).holds.set_name(self.key, name)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // A poisoned lock has already stopped the node.
        let Ok(mut state) = self.holder.state.lock() else {
            return;
        };
        let now = self.holder.origin.elapsed();
        if state.holds.finish(now, self.key, self.kind, self.outcome) {
            state.releases.remove(&self.key);
            if self.released_at.initialized() {
                self.holder.has_steps.notify_one();
            }
        }
        state.signal_releases();
    }
}
