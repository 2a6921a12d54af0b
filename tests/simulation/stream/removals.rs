//! Backends that remove messages, in the steps of the HTTP API, and checks that these messages stay removed.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use ringpost::error::Outcome;
use ringpost_chat::{Key, SentMark, Version};
use ringpost_protocol::link::Request;
use ringpost_protocol::link::{Answer, Remove};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use super::conversations::Fact;
use super::excuses::Excuse;
use super::gossip::Known;
use super::ledger::user_id;
use super::ledger::{Sent, Target};
use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

/// Time between two steps of a removal.
const STEP: u64 = 50 * MS;
/// A backend gives up after this time.
const DEADLINE: u64 = 5 * SECOND;

/// The messages that a backend removes.
#[derive(Debug, Clone, Copy)]
pub enum Scope {
    AllIn(Target),
    SentBy(usize),
}

impl Scope {
    fn covers(self, message: &Sent) -> bool {
        match self {
            Self::AllIn(stream) => message.to == stream,
            Self::SentBy(user) => message.from == user,
        }
    }

    /// Returns the stream that stores the mark, and the mark's key.
    fn mark(self) -> (Target, Key) {
        match self {
            Self::AllIn(stream) => (stream, Key::Messages),
            Self::SentBy(user) => (Target::User(user), Key::Sent),
        }
    }
}

/// A request of a backend to one node.
pub struct Removal {
    scope: Scope,
    via: Pid,
    began: u64,
    /// The messages in its scope that had a receipt when it began.
    doomed: BTreeSet<usize>,
    /// The version of the mark, once it has enough copies.
    version: Option<Version>,
    /// The answers that the present step waits for.
    answers: Vec<Receiver<(Outcome, Answer)>>,
    /// The members when the present search began.
    members: Known,
    confirmed_at: Option<u64>,
}

impl World {
    /// Lets a backend begin a removal at some node.
    pub fn begin_removal(&mut self) {
        let (users, rooms) = (self.scenario.users, self.scenario.rooms);
        let scope = match self.rng.random_range(0..3) {
            0 => Scope::SentBy(self.rng.random_range(0..users)),
            1 if rooms > 0 => Scope::AllIn(Target::Room(self.rng.random_range(0..rooms))),
            _ => Scope::AllIn(Target::User(self.rng.random_range(0..users))),
        };
        let scope = self.scenario.erasable_user().map_or(scope, Scope::SentBy);
        if let Some(&via) = self.pids().choose(&mut self.rng) {
            self.remove(via, scope);
        }
    }

    /// Lets a backend ask a node for a removal.
    pub fn remove(&mut self, via: Pid, scope: Scope) {
        self.trace.say(format_args!("== {via:?} removes {scope:?}"));
        let messages = self.ledger.messages.iter().enumerate();
        let doomed = messages.filter(|(_, message)| message.accepted && scope.covers(message));
        self.removals.push(Removal {
            scope,
            via,
            began: self.now,
            doomed: doomed.map(|(number, _)| number).collect(),
            version: None,
            answers: Vec::new(),
            members: Known::new(),
            confirmed_at: None,
        });
        self.continue_removal(self.removals.len() - 1);
    }

    /// Takes the answers of a removal's last step, and begins the next one.
    pub fn continue_removal(&mut self, index: usize) {
        let members = self
            .process(self.removals[index].via)
            .map(|process| process.known.clone());
        let removal = &mut self.removals[index];
        // Each step may have set marks.
        let messages = self.ledger.messages.iter_mut();
        messages
            .filter(|message| removal.scope.covers(message))
            .for_each(|message| message.removable = true);
        let Some(members) = members.filter(|_| self.now < removal.began + DEADLINE) else {
            return;
        };
        let mut is_done = !removal.answers.is_empty();
        let mut version = Version::default();
        if removal
            .answers
            .iter()
            .any(|answer| answer.is_empty() && !answer.is_terminated())
        {
            return self.after(STEP, Event::Removal(index));
        }
        for mut answer in removal.answers.drain(..) {
            match answer.try_recv() {
                Ok((Outcome::Done, Answer::Removed { version: set, .. })) => version = set,
                Ok(_) | Err(TryRecvError::Closed | TryRecvError::Empty) => is_done = false,
            }
        }
        if is_done {
            let has_searched = removal.version.is_some() && removal.members == members;
            removal.version.get_or_insert(version);
            if has_searched || matches!(removal.scope, Scope::AllIn(_)) {
                removal.confirmed_at = Some(self.now);
                return self
                    .trace
                    .say(format_args!("== removal {index} is confirmed"));
            }
        }
        self.removals[index].answers = self.ask_for_removal(index, &members).unwrap_or_default();
        self.removals[index].members = members;
        self.after(STEP, Event::Removal(index));
    }

    /// Asks the owner to set the mark, or all members to search. Returns `None` if one of them cannot be reached.
    fn ask_for_removal(
        &mut self,
        index: usize,
        members: &Known,
    ) -> Option<Vec<Receiver<(Outcome, Answer)>>> {
        let Removal {
            scope,
            via,
            version,
            ..
        } = self.removals[index];
        let (stream, key) = scope.mark();
        let (nodes, mark): (Vec<usize>, Option<SentMark>) = match (scope, version) {
            (Scope::SentBy(user), Some(version)) => {
                let live = members.iter().filter(|(_, record)| !record.down);
                let mark = SentMark {
                    sender: user_id(user),
                    version,
                    left_ms: self.process(via)?.router.sent_marks_ms(),
                };
                (live.map(|(machine, _)| *machine).collect(), Some(mark))
            }
            _ => (vec![self.owner_by(via, &stream.key())?.machine], None),
        };
        let mut answers = Vec::new();
        for machine in nodes {
            let process = self.machines[machine].process.as_ref()?;
            let (pid, router) = (process.pid, Arc::clone(&process.router));
            if !self.can_talk(via, pid) {
                return None;
            }
            let remove = match mark.clone() {
                Some(mark) => Remove::Search {
                    mark,
                    from: 0,
                    spares_newer: false,
                },
                None => Remove::Mark {
                    stream: stream.key(),
                    key: key.clone(),
                    above: Version::default(),
                    id: None,
                },
            };
            let request = Request::Remove {
                remove,
                not_after_ms: u64::MAX,
            };
            // A node needs no deadline for itself.
            answers.push(router.request_and_wait(router.me(), request, std::time::Instant::now()));
            self.touch(pid);
        }
        Some(answers)
    }

    /// Returns whether a removal has begun that may take messages from a stream.
    pub fn has_removal(&self, stream: Target) -> bool {
        let mut scopes = self.removals.iter().map(|removal| removal.scope);
        scopes.any(|scope| !matches!(scope, Scope::AllIn(other) if other != stream))
    }

    /// Returns the removals of all that a user has sent. One whose mark may be lost counts as not confirmed.
    pub fn erasures_of_sent(&self, user: usize) -> Vec<Fact> {
        let of_user = self
            .removals
            .iter()
            .filter(|removal| matches!(removal.scope, Scope::SentBy(by) if by == user));
        let fact_of = |removal: &Removal| {
            let mut fact = Fact::begin(removal.began);
            if let Some(at) = removal.confirmed_at
                && !self.is_lost_since(Target::User(user), removal.began)
            {
                fact.end(at, true);
            }
            fact
        };
        of_user.map(fact_of).collect()
    }

    /// Checks that no owner serves a message that a confirmed removal has covered.
    pub fn check_removed(&mut self) {
        let mut found = Vec::new();
        for removal in self
            .removals
            .iter()
            .filter(|removal| removal.confirmed_at.is_some())
        {
            let doomed = removal.doomed.iter();
            let streams = doomed.map(|number| self.ledger.messages[*number].to.key());
            for key in streams.collect::<BTreeSet<_>>() {
                self.served(&key, |_, copy, _| {
                    let stored = copy
                        .messages(&key)
                        .filter_map(|entry| self.ledger.find(entry.message.id()));
                    let kept = stored.filter(|number| removal.doomed.contains(number));
                    found.extend(kept.map(|number| (number, removal.scope, removal.began)));
                });
            }
        }
        for (number, scope, began) in found {
            let Sent { to, made_at, .. } = self.ledger.messages[number];
            if !self.excuse_loss(Excuse::StateLost, scope.mark().0, began)
                && !self.excuse_loss(Excuse::StoredAgainAfterLoss, to, made_at)
            {
                let id = &self.ledger.messages[number].id;
                let text = format!("{id} is served after the removal of {scope:?} at {began}");
                return self.ledger.fail(text);
            }
        }
    }
}
