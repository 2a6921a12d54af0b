//! Simulated backends that remove messages, following the same steps as the HTTP API, and the check
//! that removed messages never come back.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use ringpost::error::Outcome;
use ringpost_chat::features::erasure::ConfirmRemovals;
use ringpost_chat::{Key, SenderTombstone, Version};
use ringpost_protocol::link::{Remove, RemoveMessages, ReplyBody, Request};
use tokio::sync::oneshot::Receiver;

use super::conversations::Span;
use super::exemptions::Exemption;
use super::gossip::Known;
use super::ledger::{Sent, Target, user_id};
use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

/// Time between the steps of a removal.
const STEP: u64 = 50 * MS;
/// How long a backend waits before abandoning a removal.
const DEADLINE: u64 = 5 * SECOND;

/// The set of messages that a removal covers.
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

    /// Returns the stream that stores the tombstone, and the tombstone's key.
    fn tombstone(self) -> (Target, Key) {
        match self {
            Self::AllIn(stream) => (stream, Key::Messages),
            Self::SentBy(user) => (Target::User(user), Key::Sent),
        }
    }
}

/// A backend's removal request to one node.
pub struct Removal {
    scope: Scope,
    via: Pid,
    started_at: u64,
    /// The messages in scope that had been accepted when the removal started.
    covered: BTreeSet<usize>,
    /// The tombstone's version, once it is sufficiently replicated.
    version: Option<Version>,
    /// Whether all nodes have searched for the user's messages.
    has_searched: bool,
    /// The replies that the current step is waiting for.
    replies: Vec<Receiver<(Outcome, ReplyBody)>>,
    /// The cluster membership when the current search started.
    members: Known,
    confirmed_at: Option<u64>,
}

impl World {
    /// Starts a random removal on a random node.
    pub fn begin_removal(&mut self) {
        let users = self.scenario.users;
        let rooms = self.scenario.rooms;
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

    /// Starts a removal on the node `via`.
    pub fn remove(&mut self, via: Pid, scope: Scope) {
        self.trace.log(format_args!("== {via:?} removes {scope:?}"));
        let messages = self.ledger.messages.iter().enumerate();
        let covered = messages.filter(|(_, message)| message.accepted && scope.covers(message));
        self.removals.push(Removal {
            scope,
            via,
            started_at: self.now,
            covered: covered.map(|(number, _)| number).collect(),
            version: None,
            has_searched: false,
            replies: Vec::new(),
            members: Known::new(),
            confirmed_at: None,
        });
        self.continue_removal(self.removals.len() - 1);
    }

    /// Collects the replies to a removal's current step, and starts the next step.
    pub fn continue_removal(&mut self, index: usize) {
        let members = self
            .process(self.removals[index].via)
            .map(|process| process.known.clone());
        let removal = &mut self.removals[index];
        // Any step may have written tombstones.
        self.ledger
            .messages
            .iter_mut()
            .filter(|message| removal.scope.covers(message))
            .for_each(|message| message.removable = true);
        let Some(members) = members.filter(|_| self.now < removal.started_at + DEADLINE) else {
            return;
        };
        let mut is_done = !removal.replies.is_empty();
        let mut version = Version::default();
        if removal
            .replies
            .iter()
            .any(|reply| reply.is_empty() && !reply.is_terminated())
        {
            return self.after(STEP, Event::Removal(index));
        }
        for mut reply in removal.replies.drain(..) {
            let reply = reply.try_recv().ok();
            if removal.has_searched {
                is_done &= reply.is_some_and(|(outcome, _)| outcome == Outcome::Done);
                continue;
            }
            match reply.and_then(|(_, body)| body.decode::<RemoveMessages>()) {
                Some(removed) if removed.outcome == Outcome::Done => version = removed.version,
                _ => is_done = false,
            }
        }
        if is_done {
            let is_archived = removal.has_searched;
            removal.has_searched |= removal.version.is_some() && removal.members == members;
            removal.version.get_or_insert(version);

            let is_complete = removal.has_searched && (is_archived || !self.scenario.has_feed);
            if is_complete || matches!(removal.scope, Scope::AllIn(_)) {
                removal.confirmed_at = Some(self.now);
                return self
                    .trace
                    .log(format_args!("== removal {index} is confirmed"));
            }
        }
        self.removals[index].replies = self
            .send_removal_requests(index, &members)
            .unwrap_or_default();
        self.removals[index].members = members;
        self.after(STEP, Event::Removal(index));
    }

    /// Asks the owner to write the tombstone or, once it is written, asks all members to search for
    /// the user's messages, and then the owner to wait for the archive. Returns `None` if one of
    /// these nodes is unreachable.
    fn send_removal_requests(
        &mut self,
        index: usize,
        members: &Known,
    ) -> Option<Vec<Receiver<(Outcome, ReplyBody)>>> {
        let Removal {
            scope,
            via,
            version,
            has_searched,
            ..
        } = self.removals[index];
        let (stream, key) = scope.tombstone();
        let (nodes, mark): (Vec<usize>, Option<SenderTombstone>) = match (scope, version) {
            (Scope::SentBy(user), Some(version)) if !has_searched => {
                let live = members.iter().filter(|(_, record)| !record.down);
                let mark = SenderTombstone {
                    sender: user_id(user),
                    version,
                    remaining_ms: self.process(via)?.router.sender_tombstones_ms(),
                };
                (live.map(|(machine, _)| *machine).collect(), Some(mark))
            }
            _ => (vec![self.owner_by(via, &stream.key())?.machine], None),
        };
        let mut replies = Vec::new();
        for machine in nodes {
            let process = self.machines[machine].process.as_ref()?;
            let pid = process.pid;
            let router = Arc::clone(&process.router);
            if !self.can_talk(via, pid) {
                return None;
            }
            let remove = match mark.clone() {
                Some(mark) => Remove::Search {
                    mark,
                    from: 0,
                    spares_newer: false,
                },
                None => Remove::Tombstone {
                    stream: stream.key(),
                    key: key.clone(),
                    above: Version::default(),
                    id: None,
                },
            };
            let request = if has_searched {
                Request::call(ConfirmRemovals {
                    stream: stream.key(),
                })
            } else {
                Request::call(RemoveMessages {
                    remove,
                    not_after_ms: u64::MAX,
                })
            };
            // The deadline does not apply to a node's requests to itself.
            replies.push(router.request_and_wait(router.me(), request, std::time::Instant::now()));
            self.touch(pid);
        }
        Some(replies)
    }

    /// Returns whether any removal so far may affect a stream.
    pub fn has_removal(&self, stream: Target) -> bool {
        let mut scopes = self.removals.iter().map(|removal| removal.scope);
        scopes.any(|scope| !matches!(scope, Scope::AllIn(other) if other != stream))
    }

    /// Returns the removals of everything that a user has sent. A removal whose tombstone may have
    /// been lost counts as unconfirmed.
    pub fn erasures_of_sent(&self, user: usize) -> Vec<Span> {
        let by_user = self
            .removals
            .iter()
            .filter(|removal| matches!(removal.scope, Scope::SentBy(by) if by == user));
        let fact_of = |removal: &Removal| {
            let mut span = Span::begin(removal.started_at);
            if let Some(at) = removal.confirmed_at
                && !self.is_lost_since(Target::User(user), removal.started_at)
            {
                span.end(at, true);
            }
            span
        };
        by_user.map(fact_of).collect()
    }

    /// Returns the last confirmed removal of a message: its tombstone's stream, and its start.
    pub fn confirmed_removal_of(&self, number: usize) -> Option<(Target, u64)> {
        let covers = |removal: &&Removal| {
            removal.confirmed_at.is_some() && removal.covered.contains(&number)
        };
        let removal = self.removals.iter().rfind(covers)?;
        Some((removal.scope.tombstone().0, removal.started_at))
    }

    /// Checks that no owner serves a message covered by a confirmed removal.
    pub fn check_removed(&mut self) {
        let mut found = Vec::new();
        for removal in self
            .removals
            .iter()
            .filter(|removal| removal.confirmed_at.is_some())
        {
            let streams = removal
                .covered
                .iter()
                .map(|number| self.ledger.messages[*number].to.key());
            for key in streams.collect::<BTreeSet<_>>() {
                self.served(&key, |_, replica, _| {
                    let stored = replica
                        .streams()
                        .messages(&key)
                        .filter_map(|entry| self.ledger.find(entry.message.id()));
                    let kept = stored.filter(|number| removal.covered.contains(number));
                    found.extend(kept.map(|number| (number, removal.scope, removal.started_at)));
                });
            }
        }
        for (number, scope, started_at) in found {
            let Sent { to, created_at, .. } = self.ledger.messages[number];
            if !self.exempt_if_lost(Exemption::StateLost, scope.tombstone().0, started_at)
                && !self.exempt_if_lost(Exemption::StoredAgainAfterLoss, to, created_at)
            {
                let id = &self.ledger.messages[number].id;
                let text = format!("{id} is served after the removal of {scope:?} at {started_at}");
                return self.ledger.fail(text);
            }
        }
    }
}
