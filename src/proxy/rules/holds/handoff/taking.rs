//! The owner's side of a move.

use std::time::Duration;

use super::messages::{AppReply, KeyState, Message, Notice, Step, Subject, Ticket, Verdict};
use super::queue::Reason;
use super::{MOVES_MAX, RETRY_DELAY};
use crate::rules::holds::Holds;
use crate::rules::holds::table::State;
use crate::rules::member::{AppState, ProcessId};
use crate::rules::target::Key;

/// A key that this node holds for a giver, and does not serve yet.
#[derive(Debug)]
pub struct Arrival {
    giver: (ProcessId, usize),
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Putting,
    /// The `PUT` broke, for this reason, so the app must first unload whatever it has got. The time
    /// is that of the next `DELETE`, or `None` while one is in flight.
    Undoing(String, Option<Duration>),
    /// The app has the state, and the giver has yet to confirm.
    Taken,
}

#[derive(Debug)]
pub struct Receipt {
    offer: u64,
    verdict: Option<Verdict>,
}

impl Holds {
    /// Handles a giver's call. If this returns `None`, [`Self::verdict`] may have one later.
    pub fn on_message(
        &mut self,
        now: Duration,
        message: &Message,
        state: KeyState,
    ) -> Option<Verdict> {
        let (key, giver) = (message.key, (message.from, message.slot));
        let latest = self.handoffs.receipts.get(&giver).map(|it| it.offer);
        match &message.subject {
            Subject::Propose => Some(self.consider(now, message)),
            Subject::Confirm => {
                let arrival = self.handoffs.arrivals.get(&key);
                if latest == Some(message.offer)
                    && arrival
                        .is_some_and(|it| it.giver == giver && matches!(it.stage, Stage::Taken))
                {
                    self.admit(key);
                }
                // The message may be old, so only an answer can end the giver's claim.
                self.claims.doubt(message.from, key);
                Some(Verdict::Yes)
            }
            Subject::Offer { name, is_parked } => {
                // The verdicts for a giver are forgotten with it, so any other could contradict one.
                self.view
                    .member(message.from)
                    .filter(|_| message.slot < MOVES_MAX)?;
                if latest < Some(message.offer) {
                    let mut verdict = Some(self.consider(now, message));
                    if verdict.take_if(|it| *it == Verdict::Yes).is_some() {
                        self.table.receive(now, key, name.as_bytes(), *is_parked);
                        let arrival = Arrival {
                            giver,
                            stage: Stage::Putting,
                        };
                        self.handoffs.arrivals.insert(key, arrival);
                        let put = Step::Put(Ticket::Arrival(key), self.name_of(key), state);
                        self.handoffs.steps.push(put);
                    }
                    let offer = message.offer;
                    self.handoffs
                        .receipts
                        .insert(giver, Receipt { offer, verdict });
                }
                self.verdict(message)
            }
        }
    }

    /// Returns whether an offer has arrived before, so that its state is not needed.
    pub fn is_repeat(&self, message: &Message) -> bool {
        let receipt = self.handoffs.receipts.get(&(message.from, message.slot));
        receipt.is_some_and(|it| it.offer >= message.offer)
    }

    /// Returns the verdict on an offer, once there is one.
    pub fn verdict(&self, message: &Message) -> Option<Verdict> {
        let receipt = self.handoffs.receipts.get(&(message.from, message.slot))?;
        receipt
            .verdict
            .clone()
            .filter(|_| receipt.offer == message.offer)
    }

    /// Decides whether this node could take a key now.
    fn consider(&mut self, now: Duration, message: &Message) -> Verdict {
        if !self.timing.has_handoff_path {
            return Verdict::No("its owner has no --handoff-path".to_owned());
        }
        self.table.expire(now);
        let (view, partition) = (&self.view, self.view.partitions.at(message.key.0));
        let is_ready = view.owns(partition)
            && view.member(message.from).is_some()
            && view.me.profile.app == AppState::Passing
            && self.claims.awaited(partition).is_none()
            && !self.is_closed
            && !self.handoffs.is_stopping;
        match self.table.state(now, message.key) {
            Some(State::Open) if is_ready => Verdict::Duplicate,
            None if is_ready && self.table.has_room(now) => Verdict::Yes,
            _ => Verdict::NotNow,
        }
    }

    pub(super) fn on_new_app_reply(&mut self, now: Duration, key: Key, reply: AppReply) {
        let arrival = self
            .handoffs
            .arrivals
            .get_mut(&key)
            .expect("it waits for its call");
        match (&mut arrival.stage, reply) {
            (Stage::Putting, AppReply::Done | AppReply::State(_)) => {
                arrival.stage = Stage::Taken;
                let giver = arrival.giver;
                self.decide(giver, Verdict::Yes);
            }
            (Stage::Putting, AppReply::Refused(reason)) => self.decline(key, Some(&reason)),
            (Stage::Putting, AppReply::Unsent(_)) => self.decline(key, None),
            (Stage::Putting, AppReply::Broken(reason)) => {
                arrival.stage = Stage::Undoing(reason, Some(now));
            }
            (Stage::Undoing(reason, _), AppReply::Done | AppReply::State(_)) => {
                let reason = std::mem::take(reason);
                self.decline(key, Some(&reason));
            }
            (Stage::Undoing(_, due_at), _) => *due_at = Some(now + RETRY_DELAY),
            (Stage::Taken, _) => unreachable!("it does not call the app"),
        }
    }

    fn decide(&mut self, giver: (ProcessId, usize), verdict: Verdict) {
        if let Some(receipt) = self.handoffs.receipts.get_mut(&giver) {
            receipt.verdict = Some(verdict);
        }
    }

    /// Without a reason, the giver may try again at once.
    fn decline(&mut self, key: Key, reason: Option<&str>) {
        let arrival = self.handoffs.arrivals.remove(&key).expect("it is arriving");
        self.table.remove(key);
        let verdict = reason.map(|it| Verdict::No(format!("at its owner, {it}")));
        self.decide(arrival.giver, verdict.unwrap_or(Verdict::NotNow));
    }

    /// Declines the keys that are waiting to be unloaded from an app that has exited.
    pub(super) fn decline_the_unsure(&mut self) {
        let unsure = self
            .handoffs
            .arrivals
            .iter()
            .filter_map(|(key, it)| match &it.stage {
                Stage::Undoing(reason, Some(_)) => Some((*key, reason.clone())),
                _ => None,
            });
        for (key, reason) in unsure.collect::<Vec<_>>() {
            self.decline(key, Some(&reason));
        }
    }

    /// Starts to serve a key that has arrived.
    fn admit(&mut self, key: Key) {
        self.handoffs.arrivals.remove(&key);
        self.table.unpin(key, !self.is_closed);
        self.report(Notice::Arrived);
        if self.owner_of(key) != Some(self.view.me.process) || self.handoffs.is_stopping {
            // It moves on if it is idle, or if this node is stopping.
            self.want(key, Reason::Idle);
        }
    }

    pub(super) fn advance_arrivals(&mut self, now: Duration) {
        let view = &self.view;
        self.handoffs
            .receipts
            .retain(|(giver, _), _| view.member(*giver).is_some());
        for key in self.handoffs.arrivals.keys().copied().collect::<Vec<_>>() {
            let has_given_up = self.handoffs.has_given_up;
            let arrival = self.handoffs.arrivals.get_mut(&key).expect("it was listed");
            match &mut arrival.stage {
                Stage::Putting | Stage::Undoing(_, None) => {}
                Stage::Taken if self.view.member(arrival.giver.0).is_none() => self.admit(key),
                // The key stays closed, and this node's goodbye sends the state back to the old app.
                _ if has_given_up => {
                    self.handoffs.arrivals.remove(&key);
                    self.table.unpin(key, false);
                }
                Stage::Taken => self.note_wait(now),
                Stage::Undoing(_, due_at) => {
                    if due_at.take_if(|at| *at <= now).is_some() {
                        let delete = Step::Delete(Ticket::Arrival(key), self.name_of(key));
                        self.handoffs.steps.push(delete);
                    }
                    self.note_wait(now);
                }
            }
        }
    }
}
