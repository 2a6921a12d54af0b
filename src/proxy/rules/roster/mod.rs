//! Decides which processes are members, and whether this one may serve.
//!
//! [Holds](super::holds) wait for an answer from every member, and only a *proof* removes one. So a
//! key has one instance if every serving process is in every other's roster, and none is removed
//! while its app runs. Times are for the default [`Failover`].
//!
//! Every second, a node sends a heartbeat to everyone that it knows of, and adds whoever *answers*.
//! It *acknowledges* a caller that has answered it in the last 5 s, and *vouches* for a member that
//! it has acknowledged or added in the last 15 s. Each decision uses the answers to one heartbeat. A
//! node counts itself, and leaves a process that answers that it is joining out of every count.
//!
//! - **Joining.** A node joins when a serving node answers, and everyone in its own roster and in
//!   the serving nodes' rosters acknowledges it. Otherwise, [`seeds`] says when it may start a ring.
//! - **The lease.** A heartbeat that half of the roster acknowledges lets a node serve for 10 s from
//!   when it was sent. After that, the process is *fenced* for good, and its app is killed by 13.5 s.
//! - **Removal** needs a [`Proof`], and spreads with heartbeats.
//!
//! # Why expiry is safe
//!
//! More than half of the roster have not acknowledged the member for 15 s. They outnumber all who
//! could have renewed its lease, even counting those who have just left. So the lease has run out,
//! and the app was killed before the removal. A closed or refused connection is no proof: relays
//! and firewalls produce both while the process lives.
//!
//! With `--stateless`, two instances do no harm. Nobody needs a lease, and a node merely forgets a
//! member that has been silent for 2 s.
//!
//! Times are measured from the start of the process.

mod messages;
mod removals;
mod round;
pub mod seeds;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub use self::messages::{Answer, Entry, Heartbeat, Memory, Removal, Reply};
use self::removals::{DAY, Removals};
use self::round::{Outcome, Round, Vote};
use self::seeds::{Obstacle, SeedList, Seeds};
use super::failover::Failover;
use super::member::{Address, AppState, Link, ProcessId, Profile, Status};
use super::view::Snapshot;

/// The shortest time between two heartbeats, and how much each member adds. Without a limit, nodes
/// that start together would do cubic work.
const GAP_MIN: Duration = Duration::from_millis(20);
const GAP_PER_MEMBER: Duration = Duration::from_millis(5);
/// How many heartbeats old a node must be to start a ring.
const START_BEATS: u32 = 3;

/// Why a member may be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// It has said so, or its keeper has, after its app had let go of every key.
    Goodbye,
    /// A later process has answered at its address.
    Successor,
    /// More than half of the roster do not vouch for it, or exactly half, and it has left DNS.
    Expiry,
    Operator,
    /// Another node has had one of these.
    Hearsay,
}

/// Something for the caller to act on, or to log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    Joined {
        has_started_ring: bool,
    },
    /// The lease ended at this time.
    LeaseEnded(Duration),
    /// This process has learned of its own removal.
    Expelled,
    Added(Profile),
    Removed(Profile, Proof),
    /// A silent member was dropped without a proof, and may return.
    Forgotten(Profile),
}

/// A heartbeat to send. Pass its outcome to [`Roster::on_reply`], within [`Failover::round`].
#[derive(Debug, Clone)]
pub struct Call {
    pub to: Address,
    pub heartbeat: Heartbeat,
    pub round: u64,
}

/// Why the operator cannot remove an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DismissError {
    #[error("it is neither a member nor a seed that this node knows; see `ringpost status`")]
    Unknown,
    #[error("it is still running, and has just answered; to remove it, stop it with SIGTERM")]
    Running,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Joining,
    Serving {
        renewed_at: Duration,
    },
    /// It only repeats its goodbye.
    Left,
    Fenced {
        at: Duration,
    },
}

#[derive(Debug)]
struct Member {
    profile: Profile,
    added_at: Duration,
    /// When the last heartbeat that it has answered was sent.
    heard_at: Duration,
    /// When its last heartbeat arrived, and when this node last acknowledged one.
    called_at: Duration,
    acknowledged_at: Duration,
    /// See [`Entry::listing`].
    listing: Option<Address>,
    link: Link,
    /// Whether another member has the same address, and it is not known yet which is the later.
    has_rival: bool,
}

/// One process's roster.
///
/// Call [`Self::tick`] at [`Self::next_tick`], which moves forward only with a new snapshot or
/// [`Self::is_eager`]. After any call, [`Self::poll_notice`] and [`Self::take_snapshot`] may have news.
#[derive(Debug)]
pub struct Roster {
    me: Profile,
    process: ProcessId,
    is_stateless: bool,
    state: State,
    members: BTreeMap<ProcessId, Member>,
    removals: Removals,
    /// When members were recently removed.
    departures: VecDeque<Duration>,
    goodbyes: Vec<Removal>,
    /// The last serving roster that this node saw, until it serves itself.
    remembered: Vec<Entry>,
    seeds: Seeds,
    /// Other addresses to call, until when, and who is expected there.
    leads: BTreeMap<Address, (Duration, ProcessId)>,
    /// See [`Heartbeat::cursor`].
    cursors: BTreeMap<Address, (ProcessId, u64)>,
    /// The rounds whose answers still count, oldest first.
    rounds: VecDeque<Round>,
    rounds_sent: u64,
    last_sent_at: Option<Duration>,
    /// Whether the next heartbeat should not wait for its time.
    is_eager: bool,
    has_changed: bool,
    /// Why the node could not join, and the round that has shown that.
    obstacle: Obstacle,
    obstacle_round: u64,
    notices: VecDeque<Notice>,
}

impl Roster {
    pub fn new(me: Profile, is_stateless: bool, seeds: SeedList, memory: Memory) -> Self {
        assert_eq!(me.status, Status::Joining, "a process starts by joining");
        let mut removals = Removals::default();
        let goodbyes = Vec::from_iter(memory.predecessor);
        for goodbye in &goodbyes {
            removals.insert(Duration::ZERO, *goodbye);
        }
        let mut roster = Self {
            process: me.process(),
            me,
            is_stateless,
            state: State::Joining,
            members: BTreeMap::new(),
            removals,
            departures: VecDeque::new(),
            goodbyes,
            remembered: memory.roster,
            seeds: Seeds::default(),
            leads: BTreeMap::new(),
            cursors: BTreeMap::new(),
            rounds: VecDeque::new(),
            rounds_sent: 0,
            last_sent_at: None,
            is_eager: false,
            has_changed: true,
            obstacle: Obstacle::Searching,
            obstacle_round: 0,
            notices: VecDeque::new(),
        };
        roster.set_seeds(seeds);
        roster
    }

    pub fn set_seeds(&mut self, list: SeedList) {
        if list == self.seeds.list {
            return;
        }
        self.is_eager |= list.addresses.keys().any(|it| !self.seeds.lists(it));
        self.seeds.list = list;
        for member in self.members.values_mut() {
            if self.seeds.lists(&member.profile.address) {
                member.listing = Some(member.profile.address.clone());
            }
        }
    }

    pub fn set_app(&mut self, app: AppState) {
        if std::mem::replace(&mut self.me.app, app) != app {
            self.announce();
        }
    }

    /// Leaves the ring, but remains a member.
    pub fn drain(&mut self) {
        if self.me.status == Status::Serving {
            self.me.status = Status::Draining;
            self.announce();
        }
    }

    fn announce(&mut self) {
        self.me.revision += 1;
        (self.is_eager, self.has_changed) = (true, true);
    }

    /// Says goodbye. Unless the app `has_let_go` of every key, a sidecar's holds linger.
    pub fn leave(&mut self, now: Duration, has_let_go: bool) {
        if self.is_active(now) {
            let linger = if has_let_go {
                Duration::ZERO
            } else {
                self.me.linger
            };
            let goodbye = self.own_removal(linger);
            self.removals.insert(now, goodbye);
            self.goodbyes.push(goodbye);
            self.rounds.clear();
            (self.state, self.last_sent_at) = (State::Left, None);
            self.is_eager = true;
        }
    }

    fn own_removal(&self, linger: Duration) -> Removal {
        let (process, age) = (self.process, Duration::ZERO);
        Removal {
            process,
            age,
            linger,
        }
    }

    /// Returns whether every call of a goodbye has ended.
    pub fn has_said_goodbye(&self) -> bool {
        self.state == State::Left && self.rounds.iter().any(|round| round.pending == 0)
    }

    /// Returns when the process will be fenced, or `None` if it needs no lease.
    pub fn lease_end(&self) -> Option<Duration> {
        let needs_lease =
            !self.is_stateless && self.me.failover.0.is_some() && !self.members.is_empty();
        match self.state {
            State::Serving { renewed_at } if needs_lease => {
                Some(renewed_at + self.me.failover.lease())
            }
            State::Fenced { at } => Some(at),
            _ => None,
        }
    }

    /// Fences the process if its lease has ended. Returns whether it is joining or serving.
    fn is_active(&mut self, now: Duration) -> bool {
        if let Some(end) = self.lease_end().filter(|end| now >= *end) {
            self.fence(end, Notice::LeaseEnded(end));
        }
        matches!(self.state, State::Joining | State::Serving { .. })
    }

    fn fence(&mut self, at: Duration, notice: Notice) {
        if matches!(self.state, State::Joining | State::Serving { .. }) {
            self.state = State::Fenced { at };
            self.notices.push_back(notice);
        }
    }

    /// Returns why the node is not serving, if it is still joining.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        (self.state == State::Joining).then_some(&self.obstacle)
    }

    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    /// Returns the members, if they have changed since the last call.
    pub fn take_snapshot(&mut self) -> Option<Snapshot> {
        std::mem::take(&mut self.has_changed).then(|| {
            let others = self
                .members
                .values()
                .map(|it| (it.profile.clone(), it.link));
            Snapshot {
                me: self.process,
                members: others.chain([(self.me.clone(), Link::Up)]).collect(),
                lingering: self.removals.lingering.keys().copied().collect(),
            }
        })
    }

    /// Returns what a successor must know.
    pub fn memory(&self) -> Memory {
        let mut roster = self.remembered.clone();
        roster.retain(|entry| !self.removals.contains(entry.process));
        if self.me.has_joined() {
            roster = self.entries().collect();
        }
        let linger = if self.me.has_joined() {
            self.me.linger
        } else {
            Duration::ZERO
        };
        let predecessor = Some(self.own_removal(linger));
        Memory {
            predecessor,
            roster,
        }
    }

    fn entries(&self) -> impl Iterator<Item = Entry> {
        let members = self.members.values();
        members.map(|member| entry(&member.profile, member.listing.clone()))
    }

    fn digest(&self) -> u64 {
        self.members
            .keys()
            .fold(self.process.0, |digest, it| digest ^ it.0)
    }

    /// Returns how long this node vouches for a member, or `None` if that never ends.
    fn expiry(&self, member: &Member) -> Option<Duration> {
        let failover = member.profile.failover;
        let expiry = if self.is_stateless {
            failover.stateless_expiry()
        } else {
            failover.expiry()
        };
        failover.0.map(|_| expiry)
    }

    fn next_heartbeat(&self) -> Duration {
        let Some(sent_at) = self.last_sent_at else {
            return Duration::ZERO;
        };
        let count = u32::try_from(self.members.len()).unwrap_or(u32::MAX);
        let beat = self.me.failover.beat();
        let gap = beat.min(GAP_MIN + GAP_PER_MEMBER * count);
        if self.is_eager {
            return sent_at + gap;
        }
        // A member's last heartbeat reached everyone at once, so their vouching ends together.
        let members = self.members.values();
        let ends = members.filter_map(|it| Some(it.acknowledged_at + self.expiry(it)? + gap));
        let start = (self.state == State::Joining).then(|| self.start_age());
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

    fn update_links(&mut self, now: Duration) {
        let failover = self.me.failover;
        for member in self.members.values_mut() {
            let link = match now.saturating_sub(member.heard_at) {
                silence if silence < failover.acknowledgment() => Link::Up,
                silence if silence < failover.lease() => Link::Late,
                _ if now < member.called_at + failover.lease() => Link::Unreachable,
                _ => Link::Silent,
            };
            self.has_changed |= std::mem::replace(&mut member.link, link) != link;
        }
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
            Reply::Rejected(reason) => Outcome::Rejected(reason),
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
            (self.remembered, self.has_changed) = (roster, true);
        } else {
            for entry in answer.roster.iter().flatten() {
                if entry.has_joined && !self.members.contains_key(&entry.process) {
                    self.follow(&entry.address, entry.process, lead_until);
                }
            }
        }
        Outcome::Answered { acknowledges }
    }

    /// Adds or updates a process that has answered a heartbeat at its own address.
    fn admit(&mut self, now: Duration, sent_at: Duration, profile: &Profile) -> &mut Member {
        let process = profile.process();
        // Whoever had answered there before this call was sent is an earlier process. Until one
        // of two processes at an address is removed, each of their answers is a candidate.
        if self.members.get(&process).is_none_or(|it| it.has_rival) {
            let rivals = self
                .members
                .iter()
                .filter(|(other, it)| **other != process && it.profile.address == profile.address);
            let (earlier, undecided): (Vec<_>, Vec<_>) =
                rivals.partition(|(_, it)| it.added_at < sent_at);
            let has_rival = !undecided.is_empty();
            for removal in earlier
                .iter()
                .map(|(_, it)| it.removal())
                .collect::<Vec<_>>()
            {
                self.remove(now, removal, Proof::Successor);
            }
            self.add(now, profile);
            let members = self.members.values_mut();
            for member in members.filter(|it| it.profile.address == profile.address) {
                member.has_rival = has_rival;
            }
        }
        let member = self.members.get_mut(&process).expect("it was added");
        member.heard_at = member.heard_at.max(sent_at);
        self.has_changed |=
            member.update(profile) | (std::mem::replace(&mut member.link, Link::Up) != Link::Up);
        member
    }

    fn add(&mut self, now: Duration, profile: &Profile) {
        if self.members.contains_key(&profile.process()) {
            return;
        }
        if let (State::Serving { renewed_at }, true) = (&mut self.state, self.members.is_empty()) {
            // It has needed no lease so far.
            *renewed_at = now;
        }
        let member = Member {
            profile: profile.clone(),
            added_at: now,
            heard_at: Duration::ZERO,
            called_at: now,
            acknowledged_at: now,
            listing: Some(profile.address.clone()).filter(|it| self.seeds.lists(it)),
            link: Link::Up,
            has_rival: false,
        };
        self.members.insert(profile.process(), member);
        self.leads.remove(&profile.address);
        self.notices.push_back(Notice::Added(profile.clone()));
        self.has_changed = true;
    }

    fn remove(&mut self, now: Duration, removal: Removal, proof: Proof) {
        if removal.process == self.process {
            return self.fence(now, Notice::Expelled);
        }
        if !self.removals.insert(now, removal) {
            return;
        }
        self.is_eager |= !matches!(proof, Proof::Hearsay | Proof::Goodbye);
        self.has_changed = true;
        self.leads
            .retain(|_, (_, expected)| *expected != removal.process);
        if let Some(member) = self.members.remove(&removal.process) {
            self.departures.push_back(now);
            self.notices
                .push_back(Notice::Removed(member.profile, proof));
        }
    }

    fn forget(&mut self, process: ProcessId) {
        let member = self.members.remove(&process).expect("it is a member");
        self.notices.push_back(Notice::Forgotten(member.profile));
        self.has_changed = true;
    }

    fn decide(&mut self, now: Duration, round: &Round) {
        match self.state {
            State::Joining => {
                if self.check_entry(now, round).is_ok() {
                    self.join(now, round);
                }
            }
            State::Serving { .. } if self.is_stateless => {
                let is_awaited = |(process, it): (&ProcessId, &Member)| {
                    let is_pending =
                        round.outcomes.get(&it.profile.address) == Some(&Outcome::Pending);
                    is_pending && !round.suspects.contains(process)
                };
                if !round.suspects.is_empty() && !self.members.iter().any(is_awaited) {
                    self.forget_the_silent(now, round);
                }
            }
            State::Serving { renewed_at } => {
                // Fewer answers than this could neither renew the lease nor remove anyone.
                let has_enough = 2 * (1 + round.votes.len()) > self.members.len();
                if has_enough && (renewed_at < round.sent_at || !round.suspects.is_empty()) {
                    self.count_votes(now, round, renewed_at);
                }
            }
            State::Left | State::Fenced { .. } => {}
        }
    }

    /// Draws the conclusions for which a round must be over.
    fn conclude(&mut self, now: Duration, round: &Round) {
        match self.state {
            State::Joining if round.number >= self.obstacle_round => {
                self.obstacle = self
                    .check_entry(now, round)
                    .err()
                    .unwrap_or(Obstacle::Searching);
                self.obstacle_round = round.number;
            }
            State::Serving { .. } if self.is_stateless => self.forget_the_silent(now, round),
            _ => {}
        }
    }

    /// Returns how old a node must be to start a ring. By then a running cluster has called it, and
    /// the app of a sidecar that has crashed before it has let go.
    fn start_age(&self) -> Duration {
        (self.me.failover.beat() * START_BEATS).max(self.me.linger)
    }

    fn check_entry(&self, now: Duration, round: &Round) -> Result<(), Obstacle> {
        let members = self
            .members
            .iter()
            .map(|(process, it)| (*process, &it.profile.address));
        let listed = round.listed.values().map(|it| (it.process, &it.address));
        let is_settled =
            |process| round.is_acknowledged_by(process) || self.removals.contains(process);
        if let Some((process, address)) = members.chain(listed).find(|it| !is_settled(it.0)) {
            return Err(match round.outcomes.get(address) {
                _ if round.votes.contains_key(&process) => Obstacle::Unreached(address.clone()),
                Some(Outcome::Rejected(why)) => Obstacle::Rejected(address.clone(), why.clone()),
                // A predecessor at this address is removed once the others have reached this node.
                _ if *address == self.me.address => Obstacle::Searching,
                Some(_) => Obstacle::Silent(address.clone()),
                None => Obstacle::Searching,
            });
        }
        // A serving node that has left since its answer proves nothing.
        let mut listed = round.listed.values();
        if round.has_serving
            && listed.any(|it| it.has_joined && self.members.contains_key(&it.process))
        {
            return Ok(());
        }
        let is_awaited = |it: &&Entry| {
            !self.removals.contains(it.process)
                && it.address != self.me.address
                && !self.is_stateless
        };
        let remembered = self.remembered.iter().filter(is_awaited);
        self.seeds
            .check_start(round, (now, self.start_age()), remembered)
    }

    fn join(&mut self, now: Duration, round: &Round) {
        self.state = State::Serving {
            renewed_at: round.sent_at,
        };
        self.me.status = Status::Serving;
        self.announce();
        // Any of them may have renewed its lease without this node, and must get its full time.
        for member in self.members.values_mut() {
            member.acknowledged_at = now;
        }
        self.remembered.clear();
        let has_started_ring = !round.has_serving;
        self.notices.push_back(Notice::Joined { has_started_ring });
    }

    fn count_votes(&mut self, now: Duration, round: &Round, renewed_at: Duration) {
        let (mut size, mut acknowledgments) = (1, 1);
        for process in self.members.keys() {
            let vote = round.votes.get(process);
            if vote.is_none_or(|vote| vote.has_joined) {
                size += 1;
                acknowledgments += usize::from(vote.is_some_and(|vote| vote.acknowledges));
            }
        }
        if 2 * acknowledgments >= size {
            let renewed_at = renewed_at.max(round.sent_at);
            self.state = State::Serving { renewed_at };
        }
        let mut expired = Vec::new();
        for (index, member, expiry) in self.overdue(now, round) {
            let departed = self
                .departures
                .iter()
                .rev()
                .take_while(|at| now < **at + expiry);
            let size = size + departed.count();
            let (_, against) = round.tally(index, expiry, |it| self.members.contains_key(&it));
            let against = 1 + against;
            if 2 * against > size
                || 2 * against == size && self.seeds.has_delisted(member.listing.as_ref())
            {
                expired.push(member.removal());
            }
        }
        for removal in expired {
            self.remove(now, removal, Proof::Expiry);
        }
    }

    /// Returns the suspects for which this node no longer vouches, with their indexes and expiries.
    fn overdue<'a>(
        &'a self,
        now: Duration,
        round: &'a Round,
    ) -> impl Iterator<Item = (usize, &'a Member, Duration)> {
        round
            .suspects
            .iter()
            .enumerate()
            .filter_map(move |(index, process)| {
                let member = self.members.get(process)?;
                let expiry = self.expiry(member)?;
                (now >= member.acknowledged_at + expiry).then_some((index, member, expiry))
            })
    }

    fn forget_the_silent(&mut self, now: Duration, round: &Round) {
        let silent = self.overdue(now, round).filter(|(index, _, expiry)| {
            let (vouching, against) =
                round.tally(*index, *expiry, |it| self.members.contains_key(&it));
            1 + against > vouching
        });
        let silent = silent.map(|(_, it, _)| (it.profile.process(), it.profile.address.clone()));
        for (process, address) in silent.collect::<Vec<_>>() {
            self.forget(process);
            self.leads.insert(address, (now + DAY, process));
        }
    }

    /// Removes whatever is at these addresses on the operator's word, and excuses their silence.
    pub fn dismiss(&mut self, now: Duration, addresses: &[Address]) -> Result<(), DismissError> {
        let window = self.me.failover.round();
        let is_meant = |entry: &Entry| {
            addresses.contains(&entry.address)
                || entry
                    .listing
                    .as_ref()
                    .is_some_and(|it| addresses.contains(it))
        };
        let known = self.entries().chain(self.remembered.iter().cloned());
        let entries: Vec<_> = known.filter(is_meant).collect();
        let is_heard_of = |process: ProcessId, round: &Round| {
            let index = round.suspects.iter().position(|it| *it == process);
            index.is_some_and(|index| round.votes.values().any(|vote| vote.vouches(index, window)))
        };
        let is_running = |round: &Round| {
            let has_answered = |address| {
                matches!(
                    round.outcomes.get(address),
                    Some(Outcome::Answered { .. } | Outcome::Own)
                )
            };
            addresses.iter().any(has_answered)
                || entries.iter().any(|it| is_heard_of(it.process, round))
        };
        let is_calling = |entry: &Entry| {
            self.members
                .get(&entry.process)
                .is_some_and(|it| now < it.called_at + window)
        };
        if addresses.contains(&self.me.address)
            || self.rounds.iter().any(is_running)
            || entries.iter().any(is_calling)
        {
            return Err(DismissError::Running);
        }
        let is_known = |address: &Address| {
            self.seeds.lists(address)
                || self.seeds.list.unresolved.contains_key(&**address)
                || self.leads.contains_key(address)
        };
        if entries.is_empty() && !addresses.iter().any(is_known) {
            return Err(DismissError::Unknown);
        }
        for Entry {
            process, linger, ..
        } in entries
        {
            let age = Duration::ZERO;
            self.remove(
                now,
                Removal {
                    process,
                    age,
                    linger,
                },
                Proof::Operator,
            );
        }
        self.leads.retain(|address, _| !addresses.contains(address));
        self.seeds.excused.extend(addresses.iter().map(Arc::clone));
        self.is_eager = true;
        Ok(())
    }
}

impl Member {
    /// Returns whether the profile is news.
    fn update(&mut self, profile: &Profile) -> bool {
        let is_newer = profile.revision > self.profile.revision;
        if is_newer {
            self.profile = profile.clone();
        }
        is_newer
    }

    fn removal(&self) -> Removal {
        Removal {
            process: self.profile.process(),
            age: Duration::ZERO,
            linger: self.profile.linger,
        }
    }
}

fn entry(profile: &Profile, listing: Option<Address>) -> Entry {
    Entry {
        process: profile.process(),
        address: profile.address.clone(),
        has_joined: profile.has_joined(),
        linger: profile.linger,
        listing,
    }
}
