//! Sends heartbeats, answers those of others, and records the replies.

use std::collections::BTreeMap;
use std::time::Duration;

use super::members::{Member, entry};
use super::round::{Outcome, Round, Vote};
use super::{Answer, Call, Heartbeat, Proof, Reply, Roster, State};
use crate::rules::failover::Failover;
use crate::rules::member::{Address, ProcessId};

/// The shortest time between two heartbeats, and how much each pair of nodes adds. However many
/// nodes start together, their early heartbeats then amount to at most 4,000 calls per second.
const GAP_MIN: Duration = Duration::from_millis(20);
const GAP_PER_PAIR: Duration = Duration::from_micros(250);

impl Roster {
    fn next_heartbeat(&self) -> Duration {
        let Some(sent_at) = self.last_sent_at else {
            return Duration::ZERO;
        };
        let known = self.members.len() + self.leads.len();
        let count = u32::try_from(known.max(self.remembered.len())).unwrap_or(u32::MAX);
        let mut beat = self.me.failover.beat();
        let gap = beat.min(GAP_MIN + GAP_PER_PAIR * count.saturating_pow(2));
        if self.state == State::Joining && self.seeds.has_balancer() {
            // In step with a serving node's calls, a round robin would always pick this node.
            beat /= 5;
        }
        if self.is_eager {
            return sent_at + gap;
        }
        // A member's last heartbeat reached everyone at once, so their vouching ends together.
        let members = self.members.values();
        let ends = members.filter_map(|it| Some(it.acknowledged_at + self.expiry(it)? + gap));
        let start = (self.state == State::Joining).then(|| self.start_time());
        let ahead = ends.chain(start).filter(|at| *at > sent_at);
        ahead.fold(sent_at + beat, Duration::min).max(sent_at + gap)
    }

    /// Returns whether there is news to send, so that [`Self::next_tick`] may have moved forward.
    pub fn is_eager(&self) -> bool {
        self.is_eager
    }

    /// Returns when to call [`Self::tick`].
    pub fn next_tick(&self) -> Duration {
        if matches!(self.state, State::Fenced { .. }) {
            return Duration::MAX;
        }
        let lingering = self.removals.lingering.values().copied();
        lingering
            .chain(self.lease_end())
            .fold(self.next_heartbeat(), Duration::min)
    }

    /// Runs the timers, and returns the heartbeats that are due.
    pub fn tick(&mut self, now: Duration) -> Vec<Call> {
        if !self.is_active(now) && self.state != State::Left {
            return Vec::new();
        }
        self.has_changed |= self.removals.expire(now);
        if now < self.next_heartbeat() {
            return Vec::new();
        }
        let failover = self.me.failover;
        while let Some(round) = self
            .rounds
            .pop_front_if(|it| now > it.sent_at + failover.round())
        {
            self.conclude(now, &round);
        }
        self.leads.retain(|_, (until, _)| now < *until);
        while self
            .departures
            .pop_front_if(|at| now >= *at + Failover::MAX)
            .is_some()
        {}
        self.update_links(now);
        if self.state == State::Joining {
            let is_silent = |it: &Member| now >= it.heard_at + failover.expiry();
            let silent = self.members.iter().filter(|(_, it)| is_silent(it));
            for process in silent.map(|(process, _)| *process).collect::<Vec<_>>() {
                self.forget(process);
                // An answer to one of these may have relied on this node's roster being the same.
                self.rounds.clear();
            }
        }
        self.start_round(now)
    }

    fn start_round(&mut self, now: Duration) -> Vec<Call> {
        let members = self.members.values().map(|it| &it.profile.address);
        let remembered = self.remembered.iter().map(|it| &it.address);
        let others = members.chain(remembered).chain(self.leads.keys());
        let others = others.filter(|address| **address != self.me.address);
        // Once this node knows its own address among the seeds, it need not call that.
        let seeds = self.seeds.list.addresses.keys();
        let targets = seeds.chain(others).map(|address| {
            let is_own = self.seeds.own_listing.as_ref() == Some(address);
            (
                address.clone(),
                if is_own {
                    Outcome::Own
                } else {
                    Outcome::Pending
                },
            )
        });
        let outcomes: BTreeMap<_, _> = targets.collect();
        self.cursors
            .retain(|address, _| outcomes.contains_key(address));

        let doubt = self.me.failover.beat() * 3 / 2;
        let suspects = self.members.iter().filter(|(_, it)| {
            now >= it.acknowledged_at + self.expiry(it).map_or(doubt, |expiry| expiry.min(doubt))
        });
        let heartbeat = Heartbeat {
            from: self.me.clone(),
            digest: self.digest(),
            suspects: suspects.map(|(process, _)| *process).collect(),
            goodbyes: self.goodbyes.clone(),
            removal_count: self.removals.count,
            cursor: None,
        };
        let number = self.rounds_sent;
        self.rounds_sent += 1;
        let pending = outcomes.iter().filter(|(_, it)| **it == Outcome::Pending);
        let calls = pending.map(|(address, _)| Call {
            to: address.clone(),
            heartbeat: Heartbeat {
                cursor: self.cursors.get(address).copied(),
                ..heartbeat.clone()
            },
            round: number,
        });
        let calls: Vec<_> = calls.collect();
        let round = Round {
            number,
            sent_at: now,
            suspects: heartbeat.suspects,
            outcomes,
            pending: calls.len(),
            votes: BTreeMap::new(),
            has_serving: false,
            listed: BTreeMap::new(),
        };
        (self.last_sent_at, self.is_eager) = (Some(now), false);
        self.decide(now, &round);
        self.rounds.push_back(round);
        calls
    }

    /// Calls an address for a while, starting now if that is news.
    fn follow(&mut self, address: &Address, process: ProcessId, until: Duration) {
        if process == self.process || self.removals.contains(process) {
            return;
        }
        let lead = self
            .leads
            .entry(address.clone())
            .or_insert((until, self.process));
        self.is_eager |= lead.1 != process;
        *lead = (until.max(lead.0), process);
    }

    /// Answers another node's heartbeat, unless this process has been fenced.
    pub fn on_heartbeat(&mut self, now: Duration, heartbeat: &Heartbeat) -> Option<Answer> {
        let (process, failover) = (heartbeat.from.process(), self.me.failover);
        let mut acknowledges = false;
        if self.is_active(now) && !self.removals.contains(process) && process != self.process {
            for goodbye in &heartbeat.goodbyes {
                self.remove(now, *goodbye, Proof::Goodbye);
            }
            if let Some(member) = self.members.get_mut(&process) {
                self.has_changed |= member.update(&heartbeat.from);
                member.called_at = now;
                acknowledges = now < member.heard_at + failover.acknowledgment();
                if acknowledges {
                    member.acknowledged_at = now;
                }
                let cursor = self.cursors.get(&member.profile.address);
                self.is_eager |=
                    acknowledges && cursor.is_some_and(|it| it.1 < heartbeat.removal_count);
            } else {
                self.remember(&heartbeat.from);
                self.follow(
                    &heartbeat.from.address,
                    process,
                    now + failover.acknowledgment(),
                );
            }
        }
        if matches!(self.state, State::Fenced { .. }) {
            return None;
        }
        let vouched = heartbeat
            .suspects
            .iter()
            .map(|suspect| match self.members.get(suspect) {
                _ if *suspect == self.process => Some(Duration::ZERO),
                member => member.map(|it| now.saturating_sub(it.acknowledged_at)),
            });
        let cursor = heartbeat.cursor.filter(|it| it.0 == self.process);
        Some(Answer {
            from: self.me.clone(),
            acknowledges,
            roster: (heartbeat.digest != self.digest()).then(|| self.entries().collect()),
            vouched: vouched.collect(),
            removals: self.removals.after(now, cursor.map_or(0, |it| it.1)),
            removal_count: self.removals.count,
        })
    }

    /// Records the outcome of a [`Call`].
    pub fn on_reply(&mut self, now: Duration, address: &Address, round: u64, reply: Reply) {
        if let Reply::Answer(answer) | Reply::Alias(answer) = &reply
            && self.is_active(now)
        {
            self.learn_removals(now, address, answer);
        }
        let is_active = self.is_active(now);
        let is_open =
            |it: &Round| it.number == round && now <= it.sent_at + self.me.failover.round();
        let Some(index) = self.rounds.iter().position(is_open) else {
            return;
        };
        let mut round = self.rounds.remove(index).expect("it was just found");
        let outcome = match reply {
            Reply::Answer(answer) if is_active => {
                self.on_answer(now, &mut round, address, answer, true)
            }
            Reply::Alias(answer) if is_active => {
                self.on_answer(now, &mut round, address, answer, false)
            }
            Reply::Refused => Outcome::Refused,
            Reply::Rejected(reason) => {
                self.seeds.excused.remove(address);
                Outcome::Rejected(reason)
            }
            _ => Outcome::Silent,
        };
        round.outcomes.insert(address.clone(), outcome);
        round.pending = round.pending.saturating_sub(1);
        self.decide(now, &round);
        if round.pending == 0 {
            self.conclude(now, &round);
        }
        self.rounds.insert(index, round);
    }

    fn learn_removals(&mut self, now: Duration, address: &Address, answer: &Answer) {
        let process = answer.from.process();
        // A process that has been removed is ignored, unless it says that this one has been too.
        if self.removals.contains(process)
            && answer.removals.iter().all(|it| it.process != self.process)
        {
            return;
        }
        self.cursors
            .insert(address.clone(), (process, answer.removal_count));
        for removal in &answer.removals {
            let is_own = removal.process == process;
            self.remove(
                now,
                *removal,
                if is_own {
                    Proof::Goodbye
                } else {
                    Proof::Hearsay
                },
            );
        }
    }

    /// `is_direct` is false for an answer at another address than the one that it advertises.
    fn on_answer(
        &mut self,
        now: Duration,
        round: &mut Round,
        dialed: &Address,
        answer: Answer,
        is_direct: bool,
    ) -> Outcome {
        let (process, failover) = (answer.from.process(), self.me.failover);
        let listing = Some(dialed.clone()).filter(|it| is_direct && self.seeds.lists(it));
        if process == self.process {
            self.seeds.has_reached_itself |= self.seeds.lists(dialed);
            self.seeds.own_listing = listing.or(self.seeds.own_listing.take());
            return Outcome::Own;
        }
        if self.removals.contains(process) {
            return Outcome::Silent;
        }
        self.seeds.excused.remove(dialed);
        let (has_joined, acknowledges) = (answer.from.has_joined(), answer.acknowledges);
        let lead_until = now + failover.acknowledgment();
        if is_direct {
            let member = self.admit(now, round.sent_at, &answer.from);
            member.listing = listing.or(member.listing.take());
            // It has just learned of this node, and is about to call back.
            let is_new = now < member.added_at + failover.beat();
            self.is_eager |= is_new && !acknowledges && self.state == State::Joining;
            let vouched = answer.vouched;
            round.votes.insert(
                process,
                Vote {
                    has_joined,
                    acknowledges,
                    vouched,
                },
            );
        } else if !self.members.contains_key(&process) {
            self.follow(&answer.from.address, process, lead_until);
        }
        if has_joined && self.state == State::Joining {
            round.has_serving = true;
            let mut roster = answer.roster.unwrap_or_else(|| self.entries().collect());
            let listing = self.members.get(&process).and_then(|it| it.listing.clone());
            roster.retain(|it| it.process != self.process && it.process != process);
            roster.push(entry(&answer.from, listing));
            self.is_eager |= roster.iter().any(|it| {
                !round.outcomes.contains_key(&it.address) && it.address != self.me.address
            });
            round
                .listed
                .extend(roster.iter().map(|it| (it.process, it.clone())));
            roster.sort_unstable_by_key(|it| it.process);
            self.has_changed |= self.remembered != roster;
            self.remembered = roster;
        } else {
            for entry in answer.roster.iter().flatten() {
                if entry.has_joined && !self.members.contains_key(&entry.process) {
                    self.follow(&entry.address, entry.process, lead_until);
                }
            }
        }
        Outcome::Answered { acknowledges }
    }
}
