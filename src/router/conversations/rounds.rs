//! Sends the steps of rounds to their present owners, and continues when a round has ended.
//!
//! No function here may be called under a lock.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::millis;
use crate::error::Outcome;
use crate::id::NodeId;
use crate::link::conversations::{STEPS_MAX, Step, StepResult, Steps};
use crate::link::rounds::{Attempt, RoundId};
use crate::link::{Answer, Request};
use crate::router::state::origin::Origin;
use crate::router::state::replies::ReplyTo;
use crate::router::{DELAY_MAX, Router};
use crate::util::lock::locked;

/// Time for a round whose caller can do without some of the results.
const SHORT_TIME: Duration = Duration::from_secs(2);
/// Maximum number of jobs in one go, so that the thread gets back to its sockets. The next event or tick goes on.
const JOBS_MAX: usize = 4096;

/// The steps of one round for one owner.
struct Part {
    round: RoundId,
    deadline: Duration,
    owner: NodeId,
    places: Vec<usize>,
    steps: Vec<Step>,
}

impl Router {
    /// Returns the deadline of a round that begins now, on the node's own clock.
    pub(super) fn round_deadline(&self) -> Duration {
        self.since_start() + self.config.node.limits.request_timeout
    }

    /// Like [`Self::round_deadline`], for a caller that can do without some of the results.
    pub(super) fn short_deadline(&self) -> Duration {
        self.deadline_within(SHORT_TIME)
    }

    /// Like [`Self::round_deadline`], but no later than after `time`.
    pub(super) fn deadline_within(&self, time: Duration) -> Duration {
        self.round_deadline().min(self.since_start() + time)
    }

    /// Has the owners carry out steps. `then` gets one result for each, in order, at the deadline at the latest.
    pub(super) fn begin_round(
        &self,
        steps: Vec<Step>,
        deadline: Duration,
        then: impl FnOnce(&Self, Vec<StepResult>) + Send + 'static,
    ) {
        if steps.is_empty() {
            return then(self, Vec::new());
        }
        let now = self.since_start();
        let attempt =
            locked(&self.conversations.rounds).begin(now, deadline, steps, Box::new(then));
        self.send_attempt(attempt);
    }

    /// Like [`Self::begin_round`], for one step.
    pub(super) fn begin_step(
        &self,
        step: Step,
        deadline: Duration,
        then: impl FnOnce(&Self, StepResult) + Send + 'static,
    ) {
        self.begin_round(vec![step], deadline, |router, mut results| {
            then(router, results.pop().expect("each step has a result"));
        });
    }

    /// Continues the work whose answers have come.
    pub(in crate::router) fn run_jobs(&self) {
        for job in std::iter::from_fn(|| self.conversations.jobs.pop()).take(JOBS_MAX) {
            job(self);
        }
    }

    /// Repeats the steps that are due, and ends the rounds that are late.
    pub(in crate::router) fn tick_rounds(&self) {
        let (attempts, late) = locked(&self.conversations.rounds).tick(self.since_start());
        for attempt in attempts {
            self.send_attempt(attempt);
        }
        for ended in late {
            (ended.then)(self, ended.results);
        }
    }

    /// Returns a receiver whose answer goes to `then`, as soon as no lock is held.
    pub(in crate::router) fn later(
        &self,
        then: impl FnOnce(&Self, Outcome, Answer) + Send + 'static,
    ) -> ReplyTo {
        self.conversations.jobs.after(then)
    }

    fn send_attempt(&self, attempt: Attempt) {
        let topology = self.topology.load_full();
        let mut by_owner: BTreeMap<NodeId, Vec<(usize, Step)>> = BTreeMap::new();
        for (place, step) in attempt.steps {
            let owner = topology.owner(step.stream().as_str());
            by_owner.entry(owner).or_default().push((place, step));
        }
        for (owner, steps) in by_owner {
            let mut steps = steps.into_iter().peekable();
            while steps.peek().is_some() {
                let (places, steps) = steps.by_ref().take(STEPS_MAX).unzip();
                self.send_part(Part {
                    round: attempt.round,
                    deadline: attempt.deadline,
                    owner: owner.clone(),
                    places,
                    steps,
                });
            }
        }
    }

    /// Sends steps to their owner. Those that take a new version get a time limit on the owner's own clock, which is asked
    /// for first. So an owner that stood still does not carry them out late, and the clocks of the nodes need not agree.
    fn send_part(&self, part: Part) {
        if !part.steps.iter().any(Step::takes_new_version) {
            return self.send_steps(part, None);
        }
        if part.owner == self.me {
            return self.send_steps(part, Some(self.unix_ms()));
        }
        let (owner, deadline) = (part.owner.clone(), part.deadline);
        let reply_to = self.later(|router, _, answer| {
            if let Answer::Count(owner_ms) = answer {
                return router.send_steps(part, Some(owner_ms));
            }
            let results = vec![Err(Outcome::Unreachable); part.places.len()];
            router.steps_answered(part.round, part.places, results);
        });
        self.ask_owner_node(&owner, Request::Clock, deadline, reply_to);
    }

    /// Sends steps. `owner_ms` is a reading of the owner's wall clock that is not from the future.
    fn send_steps(&self, part: Part, owner_ms: Option<u64>) {
        let (now, round, places) = (self.since_start(), part.round, part.places);
        // A standstill before the reading of the owner's clock shows here, and one after it makes the steps late at the owner.
        let began = (part.deadline).saturating_sub(self.config.node.limits.request_timeout);
        if now >= part.deadline || owner_ms.is_some() && self.is_stale(began) {
            locked(&self.conversations.rounds).give_up(round);
            let results = vec![Err(Outcome::Unreachable); places.len()];
            return self.steps_answered(round, places, results);
        }
        let valid_for = DELAY_MAX.min(part.deadline.saturating_sub(now));
        let reply_to = self.later(move |router, outcome, answer| {
            let results = match answer {
                Answer::Steps(results) if results.len() == places.len() => results,
                // The steps were not sent. Only an owner can say that their partitions wait.
                _ if outcome == Outcome::Unreachable => vec![Err(Outcome::Busy); places.len()],
                _ => {
                    if owner_ms.is_some() {
                        // The steps may still be on their way, and must not come after their own repeat.
                        locked(&router.conversations.rounds).pause(round, now + valid_for);
                    }
                    vec![Err(Outcome::Unknown); places.len()]
                }
            };
            router.steps_answered(round, places, results);
        });
        let steps = Steps {
            all: part.steps,
            not_after_ms: owner_ms.map_or(0, |it| it.saturating_add(millis(valid_for))),
        };
        if part.owner == self.me {
            self.take_steps(steps, reply_to);
        } else {
            self.ask_owner_node(&part.owner, Request::Steps(steps), part.deadline, reply_to);
        }
    }

    fn ask_owner_node(
        &self,
        node: &NodeId,
        request: Request,
        deadline: Duration,
        reply_to: ReplyTo,
    ) {
        let topology = self.topology.load();
        let Some(link) = topology.link(node).filter(|link| link.is_connected()) else {
            return reply_to.answer(Outcome::Unreachable, Answer::None);
        };
        let deadline = self.now() + deadline.saturating_sub(self.since_start());
        let refused = link.push(request, Some(Origin::ReplyTo(reply_to)), deadline);
        if let Err(Some(Origin::ReplyTo(reply_to))) = refused {
            reply_to.answer(Outcome::Unreachable, Answer::None);
        }
    }

    fn steps_answered(&self, round: RoundId, places: Vec<usize>, results: Vec<StepResult>) {
        let (now, results) = (self.since_start(), places.into_iter().zip(results));
        let ended = locked(&self.conversations.rounds).answered(now, round, results);
        if let Some(ended) = ended {
            (ended.then)(self, ended.results);
        }
    }
}
