//! Decides which processes are members, and whether this one may serve.
//!
//! [Holds](super::holds) wait for an answer from every member, and only a *proof* removes one. So a
//! key has one instance if every serving process is in every other's roster, and none is removed
//! while its app runs. Times are for the default [`Failover`](super::failover::Failover).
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

mod heartbeats;
mod joining;
mod leases;
mod members;
mod messages;
mod operator;
mod removals;
mod round;
pub mod seeds;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use self::members::Member;
pub use self::messages::{Answer, Entry, Heartbeat, Memory, Removal, Reply};
pub use self::operator::DismissError;
use self::removals::Removals;
use self::round::{Outcome, Round};
use self::seeds::{Obstacle, SeedList, Seeds};
use super::member::{Address, AppState, Link, ProcessId, Profile, Status};
use super::view::Snapshot;

/// How long a process waits for a silent member to take its goodbye. The others pass it on.
pub const GOODBYE_TIMEOUT: Duration = Duration::from_millis(1500);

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

/// A heartbeat to send. Pass its outcome to [`Roster::on_reply`], within
/// [`Failover::round`](super::failover::Failover::round).
#[derive(Debug, Clone)]
pub struct Call {
    pub to: Address,
    pub heartbeat: Heartbeat,
    pub round: u64,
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
    /// Since when, and since which round, only its waiting time has kept the node from joining.
    clear_since: Option<(Duration, u64)>,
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
            clear_since: None,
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
            let linger = if has_let_go || self.me.linger.is_zero() {
                Duration::ZERO
            } else {
                // The app's sockets may stay open until this process has exited, and its clock may
                // be slow.
                self.me.linger + 2 * GOODBYE_TIMEOUT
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

    fn decide(&mut self, now: Duration, round: &Round) {
        match self.state {
            State::Joining => self.try_to_join(now, round),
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
            State::Joining if round.number >= self.obstacle_round => self.record_obstacle(round),
            State::Serving { .. } if self.is_stateless => self.forget_the_silent(now, round),
            _ => {}
        }
    }
}
