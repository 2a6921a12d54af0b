//! The holder's side of a move.
//!
//! A move has at most one call in flight, and always waits for its outcome.

use std::time::Duration;

use super::messages::{
    AppReply, KeyState, Message, Name, Notice, STATE_BYTES_MAX, Step, Subject, Ticket, Verdict,
};
use super::queue::Reason;
use super::{MOVES_MAX, RETRY_DELAY};
use crate::rules::holds::Holds;
use crate::rules::holds::table::State;
use crate::rules::lifecycle::GRACE;
use crate::rules::member::ProcessId;
use crate::rules::target::Key;

/// How long an app that cannot be called, or a stranded state in a stop, holds up other keys. Docker
/// allows a stop 10 s in all.
const SKIP_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Move {
    key: Key,
    reason: Reason,
    stage: Stage,
    /// When to make the stage's call, or `None` while that is in flight.
    due_at: Option<Duration>,
    offer: u64,
    /// When the key stopped admitting requests.
    closed_at: Duration,
    /// When a `DELETE` first failed to reach the app.
    unsent_at: Option<Duration>,
    /// Whether the app has failed to take the state back.
    is_stranded: bool,
}

#[derive(Debug)]
enum Stage {
    Proposing(ProcessId),
    /// The key's requests end, and then the app gets `DELETE`.
    Deleting {
        is_duplicate: bool,
    },
    Offering(ProcessId, KeyState),
    /// The old app gets the state back.
    Restoring {
        state: KeyState,
        retry: Retry,
        /// Whether a broken `PUT` may have put it there already, so that no other app may get it.
        may_be_back: bool,
    },
    /// The hold has ended.
    Confirming(ProcessId),
}

/// When a key that has stayed is tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retry {
    Now,
    Later,
    Never,
}

impl Stage {
    fn restoring(state: KeyState, retry: Retry) -> Self {
        Self::Restoring {
            state,
            retry,
            may_be_back: false,
        }
    }
}

impl Holds {
    /// Returns the number of keys whose state this node has, because no app takes it.
    pub fn stranded(&self) -> usize {
        let moves = self.handoffs.moves.values();
        moves.filter(|it| it.is_stranded).count()
    }

    /// Returns the key that has been moving for longest, and what it is waiting for.
    pub fn slowest_move(&self) -> Option<(Name, &'static str)> {
        let it = self.handoffs.moves.values().min_by_key(|it| it.closed_at)?;
        let awaited = match it.stage {
            Stage::Proposing(_) | Stage::Confirming(_) => "its owner",
            Stage::Deleting { .. } if it.due_at.is_some() && it.unsent_at.is_none() => {
                "its requests to end"
            }
            Stage::Deleting { .. } => "this app's answer to DELETE",
            Stage::Offering(..) => "the answer of its owner's app to PUT",
            Stage::Restoring { .. } => "this app to take its state back",
        };
        Some((self.name_of(it.key), awaited))
    }

    /// Returns the keys for which a `DELETE` is in flight.
    pub fn unanswered(&self) -> Vec<Name> {
        let moves = self.handoffs.moves.values();
        let open =
            moves.filter(|it| matches!(it.stage, Stage::Deleting { .. }) && it.due_at.is_none());
        open.map(|it| self.name_of(it.key)).collect()
    }

    /// Returns the states that this node has, and that its exit would lose. No call may follow.
    pub fn take_states(&mut self) -> Vec<(Name, KeyState)> {
        let steps = std::mem::take(&mut self.handoffs.steps).into_iter();
        let unwritten = steps.filter_map(|step| match step {
            Step::Spill(name, state) => Some((name, state)),
            _ => None,
        });
        let moves = std::mem::take(&mut self.handoffs.moves).into_values();
        let moving = moves.filter_map(|it| match it.stage {
            Stage::Offering(_, state) | Stage::Restoring { state, .. } => {
                Some((self.name_of(it.key), state))
            }
            _ => None,
        });
        unwritten.chain(moving).collect()
    }

    pub(super) fn advance_moves(&mut self, now: Duration) {
        while let Some((reason, key)) = self.handoffs.queue.pop_rested(now) {
            self.want(key, reason);
        }
        if self.handoffs.is_stopping && self.handoffs.queue.has_ownerless() {
            self.note_wait(now);
            if !self.expects_an_owner() {
                self.give_up();
            }
        }
        let may_start = self.stranded() == 0;
        for slot in 0..MOVES_MAX {
            self.call_if_due(now, slot);
            while may_start && !self.handoffs.moves.contains_key(&slot) && self.start(now, slot) {
                self.call_if_due(now, slot);
            }
        }
    }

    /// Starts a move in a free slot. Returns false if no key is ready for one.
    fn start(&mut self, now: Duration, slot: usize) -> bool {
        let (me, is_stopping) = (self.view.me.process, self.handoffs.is_stopping);
        // The view of a node that has just begun to stop may still have it in the ring.
        while let Some((owner, reason, key)) =
            self.handoffs.queue.pop(now, is_stopping.then_some(me))
        {
            if self.table.is_pinned(key) {
                // In a stop, the end of its move or arrival queues it again.
                if !is_stopping {
                    self.handoffs.queue.rest(now, reason, key);
                }
                continue;
            }
            if !self.is_wanted(now, key, reason) || owner == me && reason != Reason::Idle {
                continue;
            }
            self.table.pin(key);
            let mut started = Move {
                key,
                reason,
                stage: Stage::Proposing(owner),
                due_at: Some(now),
                offer: 0,
                closed_at: now,
                unsent_at: None,
                is_stranded: false,
            };
            if owner == me {
                started.stage = self.drain(now, &mut started, false);
            }
            self.handoffs.moves.insert(slot, started);
            return true;
        }
        false
    }

    fn is_wanted(&self, now: Duration, key: Key, reason: Reason) -> bool {
        self.table.state(now, key) == Some(State::Open)
            && (reason != Reason::Idle || self.table.is_parked(key))
    }

    fn drain(&mut self, now: Duration, it: &mut Move, is_duplicate: bool) -> Stage {
        self.table.release(it.key);
        self.table.touch(now, it.key);
        it.closed_at = now;
        Stage::Deleting { is_duplicate }
    }

    fn call_if_due(&mut self, now: Duration, slot: usize) {
        let it = self.handoffs.moves.get(&slot);
        let Some(it) = it.filter(|it| it.due_at.is_some_and(|at| at <= now)) else {
            return;
        };
        let (key, ticket) = (it.key, Ticket::Move(slot));
        let call = |to: &ProcessId, subject, state| {
            let (from, offer) = (self.view.me.process, it.offer);
            let message = Message {
                from,
                key,
                slot,
                offer,
                subject,
            };
            Step::Call {
                to: *to,
                message,
                state,
            }
        };
        let step = match &it.stage {
            Stage::Deleting { .. } if self.table.is_busy(key) => return,
            // A handler outlives its client, so it gets the grace period too.
            Stage::Deleting { .. }
                if let Some(at) = self.table.abandoned_at(key)
                    && now < at.min(it.closed_at) + GRACE =>
            {
                return;
            }
            // Without a name, none of its requests has reached the app.
            Stage::Deleting { .. } if self.table.name(key).is_empty() => {
                return self.update(now, slot, |this, it, _| this.stay(now, it, Retry::Never));
            }
            Stage::Deleting { .. } if self.stranded() > 0 => {
                return self.update(now, slot, |this, it, _| this.stay(now, it, Retry::Now));
            }
            Stage::Deleting { .. } => Step::Delete(ticket, self.name_of(key)),
            Stage::Proposing(to) => call(to, Subject::Propose, None),
            Stage::Offering(to, state) => {
                let name = String::from_utf8_lossy(self.table.name(key)).into_owned();
                let is_parked = self.table.is_parked(key);
                call(to, Subject::Offer { name, is_parked }, Some(state.clone()))
            }
            // The app is being ended, and the node then writes the state to a file.
            Stage::Restoring { .. } if self.is_closed => return,
            Stage::Restoring { state, .. } => Step::Put(ticket, self.name_of(key), state.clone()),
            Stage::Confirming(to) => call(to, Subject::Confirm, None),
        };
        self.handoffs.steps.push(step);
        self.handoffs
            .moves
            .get_mut(&slot)
            .expect("it was found")
            .due_at = None;
    }

    /// Replaces the stage of a move, or ends it. The next call is due at once, unless `f` delays it.
    fn update(
        &mut self,
        now: Duration,
        slot: usize,
        f: impl FnOnce(&mut Self, &mut Move, Stage) -> Option<Stage>,
    ) {
        let mut it = self
            .handoffs
            .moves
            .remove(&slot)
            .expect("a move waits for its call");
        let stage = std::mem::replace(&mut it.stage, Stage::Confirming(self.view.me.process));
        it.due_at = Some(now);
        if let Some(stage) = f(self, &mut it, stage) {
            self.handoffs.moves.insert(slot, Move { stage, ..it });
        }
    }

    /// Records the verdict on a [`Step::Call`], or that the call has failed.
    pub fn on_verdict(&mut self, now: Duration, message: &Message, verdict: Option<Verdict>) {
        self.update(now, message.slot, |this, it, stage| match stage {
            Stage::Proposing(to) => this.on_proposal_verdict(now, it, to, verdict),
            Stage::Offering(to, state) => this.on_offer_verdict(now, it, (to, state), verdict),
            Stage::Confirming(to) if verdict.is_none() && this.view.member(to).is_some() => {
                this.may_retry(now, it).then_some(stage)
            }
            Stage::Confirming(_) => None,
            Stage::Deleting { .. } | Stage::Restoring { .. } => unreachable!("it calls no peer"),
        });
    }

    fn on_proposal_verdict(
        &mut self,
        now: Duration,
        it: &mut Move,
        to: ProcessId,
        verdict: Option<Verdict>,
    ) -> Option<Stage> {
        match verdict {
            _ if !self.is_wanted(now, it.key, it.reason) => self.stay(now, it, Retry::Now),
            Some(Verdict::Yes) => Some(self.drain(now, it, false)),
            // The key has been open here since before the proposal, so there really are two.
            Some(Verdict::Duplicate) => {
                self.report(Notice::Duplicate(self.name_of(it.key)));
                Some(self.drain(now, it, true))
            }
            Some(Verdict::No(reason)) => {
                self.report(Notice::Declined(self.name_of(it.key), reason));
                self.stay(now, it, Retry::Later)
            }
            Some(Verdict::NotNow) | None => {
                self.handoffs.queue.pause(now, to);
                self.note_wait(now);
                self.stay(now, it, Retry::Now)
            }
        }
    }

    fn on_offer_verdict(
        &mut self,
        now: Duration,
        it: &mut Move,
        (to, state): (ProcessId, KeyState),
        verdict: Option<Verdict>,
    ) -> Option<Stage> {
        let is_gone = self.view.member(to).is_none() && !self.view.lingering.contains(&to);
        let retry = match verdict {
            // A taker that has been removed may have ended its app without ever serving the key.
            _ if is_gone => Retry::Now,
            Some(Verdict::Yes) if self.view.member(to).is_some() => {
                return self.let_go(now, it, Some(to));
            }
            Some(Verdict::NotNow | Verdict::Duplicate) => {
                self.handoffs.queue.pause(now, to);
                self.note_wait(now);
                Retry::Now
            }
            Some(Verdict::No(reason)) => {
                self.report(Notice::Declined(self.name_of(it.key), reason));
                Retry::Later
            }
            _ if self.may_retry(now, it) => return Some(Stage::Offering(to, state)),
            _ => return self.abandon(it, state),
        };
        if it.is_stranded {
            it.due_at = Some(now + RETRY_DELAY);
        }
        Some(Stage::restoring(state, retry))
    }

    pub(super) fn on_old_app_reply(&mut self, now: Duration, slot: usize, reply: AppReply) {
        self.update(now, slot, |this, it, stage| match stage {
            Stage::Deleting { is_duplicate } => this.on_deleted(now, it, is_duplicate, reply),
            Stage::Restoring {
                state,
                retry,
                may_be_back,
            } => {
                let (reason, may_be_back) = match reply {
                    AppReply::Refused(reason) | AppReply::Unsent(reason) => (reason, may_be_back),
                    AppReply::Broken(reason) => (reason, true),
                    AppReply::Done | AppReply::State(_) => {
                        // It will not be offered again, and the app may be unable to save it.
                        if retry != Retry::Now && it.reason <= Reason::Stop {
                            let spill = Step::Spill(this.name_of(it.key), state);
                            this.handoffs.steps.push(spill);
                        }
                        return this.stay(now, it, retry);
                    }
                };
                it.is_stranded = true;
                this.report(Notice::Stranded(this.name_of(it.key), reason));
                if !this.may_retry(now, it) || this.may_skip(now, it) {
                    return this.abandon(it, state);
                }
                let taker = this.taker(it.key, &state).filter(|_| !may_be_back);
                Some(match taker {
                    Some(to) => this.offer(it, to, state),
                    None => Stage::Restoring {
                        state,
                        retry,
                        may_be_back,
                    },
                })
            }
            _ => unreachable!("it does not call the app"),
        });
    }

    fn on_deleted(
        &mut self,
        now: Duration,
        it: &mut Move,
        is_duplicate: bool,
        reply: AppReply,
    ) -> Option<Stage> {
        let (name, me) = (self.name_of(it.key), self.view.me.process);
        let owner = self.owner_of(it.key).filter(|owner| *owner != me);
        match reply {
            AppReply::Done => self.let_go(now, it, owner),
            AppReply::State(state) if is_duplicate => {
                self.handoffs.steps.push(Step::Spill(name, state));
                self.let_go(now, it, owner)
            }
            AppReply::State(state) => Some(match self.taker(it.key, &state) {
                Some(to) => self.offer(it, to, state),
                None if self.owner_of(it.key).is_none() => Stage::restoring(state, Retry::Now),
                None => {
                    if owner.is_some() {
                        let reason =
                            format!("its state has {} bytes, over 64 MiB", state.body.len());
                        self.report(Notice::Declined(name, reason));
                    }
                    Stage::restoring(state, Retry::Never)
                }
            }),
            // A stop's first calls can overflow the app's listen backlog.
            AppReply::Unsent(_) if now < *it.unsent_at.get_or_insert(now) + SKIP_AFTER => {
                it.due_at = Some(now + RETRY_DELAY);
                Some(Stage::Deleting { is_duplicate })
            }
            AppReply::Broken(reason) => {
                self.report(Notice::Unanswered(name, reason));
                self.stay(now, it, Retry::Later)
            }
            AppReply::Refused(reason) | AppReply::Unsent(reason) => {
                self.report(Notice::Refused(name, reason));
                self.stay(now, it, Retry::Later)
            }
        }
    }

    /// Returns the other node that should get a state, if there is one.
    fn taker(&self, key: Key, state: &KeyState) -> Option<ProcessId> {
        let fits = state.body.len() <= STATE_BYTES_MAX;
        self.owner_of(key)
            .filter(|owner| fits && *owner != self.view.me.process)
    }

    fn offer(&mut self, it: &mut Move, to: ProcessId, state: KeyState) -> Stage {
        self.handoffs.offers_made += 1;
        it.offer = self.handoffs.offers_made;
        Stage::Offering(to, state)
    }

    /// Delays the next call after a failure. Returns false if a stopping node can wait no longer.
    fn may_retry(&mut self, now: Duration, it: &mut Move) -> bool {
        it.due_at = Some(now + RETRY_DELAY);
        self.note_wait(now);
        !self.handoffs.has_given_up
    }

    /// Returns whether a stopping node should give up a stranded state, so that its other keys can
    /// move. If the next ones are stranded too, the fault is the apps', and it asks about no more.
    fn may_skip(&mut self, now: Duration, it: &Move) -> bool {
        let handoffs = &mut self.handoffs;
        !handoffs.queue.is_empty()
            && handoffs
                .blocked_since
                .is_some_and(|at| now >= at + SKIP_AFTER)
            && it.closed_at < *handoffs.skipped_at.get_or_insert(now)
    }

    /// Ends the hold, and tells the next holder.
    fn let_go(&mut self, now: Duration, it: &mut Move, to: Option<ProcessId>) -> Option<Stage> {
        self.table.remove(it.key);
        self.report(Notice::Moved(now.saturating_sub(it.closed_at)));
        (self.handoffs.blocked_since, self.handoffs.skipped_at) = (None, None);
        it.is_stranded = false;
        to.map(Stage::Confirming)
    }

    /// Ends a move, and reopens its key.
    fn stay(&mut self, now: Duration, it: &Move, retry: Retry) -> Option<Stage> {
        self.table.unpin(it.key, !self.is_closed);
        // A stop tries each key once, even if a move from before it has just failed.
        let is_untried = self.handoffs.is_stopping && it.reason > Reason::Stop;
        if retry == Retry::Now || is_untried {
            self.want(it.key, it.reason);
        } else if retry == Retry::Later && !self.handoffs.is_stopping {
            self.handoffs.queue.rest(now, it.reason, it.key);
        }
        None
    }

    /// Ends a move whose state has nowhere to go. The key stays closed.
    fn abandon(&mut self, it: &Move, state: KeyState) -> Option<Stage> {
        self.handoffs
            .steps
            .push(Step::Spill(self.name_of(it.key), state));
        self.table.unpin(it.key, false);
        None
    }

    /// Notes that a sidecar's app has exited, so that no broken call can have left anything there.
    pub(in crate::rules::holds) fn on_app_gone(&mut self) {
        for it in self.handoffs.moves.values_mut() {
            if let Stage::Restoring { may_be_back, .. } = &mut it.stage {
                *may_be_back = false;
            }
        }
        self.decline_the_unsure();
    }
}
