//! What faults have touched, and the reasons for which a check accepts something that it otherwise rejects.
//!
//! No check is turned off for a run. An excuse holds for one message, client or partition, and only for the time in which a
//! fault has touched it. Each use is counted, so an excuse that grows is seen.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::id::StreamKey;
use ringpost::ring::PartitionId;
use ringpost::store::{PartitionLog, Process};

use super::ledger::Target;
use super::server::owned;
use super::world::{Pid, World};

/// A reason to accept what a check would reject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// `recovered:false`: the partition was divided, so the owner may not know the position. No message may be missed.
    GapAfterDivision,
    /// `recovered:false`: the partition's last complete copy has died.
    GapAfterLoss,
    /// `recovered:false`: the stream has dropped history, because of its limits or for lack of memory.
    GapAfterDrop,
    /// A repeat: the client was told `recovered:false`, or came without a position, since it got the message.
    RepeatAfterGap,
    /// A repeat: the message was on its way while the partition was divided, so both owners may have stored it.
    RepeatAfterDivision,
    /// An acked message returns: the ack was taken by one side of a divided partition, or died with the last copy.
    AckReturns,
    /// Another order: the sender repeated the message after an `unknown` outcome.
    OrderAfterUnknown,
    /// Another order: the sender repeated a message that a full stream may have refused unheard.
    OrderAfterRefusal,
    /// Another order: the message was on its way while the partition was divided. Each side keeps its own order.
    OrderAfterDivision,
    /// A present user is reported as gone: the user's node was taken for dead, or the room had two owners.
    GoneAfterDivision,
    /// A message is missed: its last copy has died, before others were made.
    MissedLost,
    /// A message is missed: another device had acked it, and the client was told `recovered:false` or had no position.
    MissedAcked,
    /// A message has no outcome yet: it may be in a lost copy and has found its stream full since, so it waits for its
    /// deadline.
    WaitsWhileFull,
}

/// How often each excuse was used.
pub type Excuses = BTreeMap<Excuse, u64>;

/// What a fault has done to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// An owner cannot talk to a running node whose copy does not follow it.
    Divided,
    /// A holder has crashed while nodes were mistaken about each other. The next owner may begin empty.
    Torn,
    /// The last complete copy has died, in a scenario that does not wait for copies.
    Lost,
}

/// The harm that partitions and nodes have suffered.
#[derive(Default)]
pub struct Harms {
    /// Harm that lasts, because the copies do not all follow one owner yet.
    open: BTreeSet<(PartitionId, Harm)>,
    /// End of the last harm of each kind.
    ended: BTreeMap<(PartitionId, Harm), u64>,
    /// Last time when a node could not talk to some other running one.
    estranged: BTreeMap<Pid, u64>,
}

impl World {
    /// Counts an excuse if it `holds`, and returns whether it does.
    pub fn excuse(&mut self, excuse: Excuse, holds: bool) -> bool {
        if holds {
            *self.excuses.entry(excuse).or_default() += 1;
        }
        holds
    }

    /// Returns whether the partition of a stream has suffered this harm at some time from `since` on.
    pub fn is_harmed(&mut self, stream: Target, harm: Harm, since: u64) -> bool {
        self.look_for_harm();
        let key = (self.rings.partition(&stream.key()), harm);
        self.harms.open.contains(&key) || self.harms.ended.get(&key) >= Some(&since)
    }

    /// Returns whether a node could not talk to another running one at some time from `since` on.
    pub fn was_estranged(&self, pid: Pid, since: u64) -> bool {
        self.harms.estranged.get(&pid) >= Some(&since)
    }

    /// Notes the partitions that are divided now, and those that have healed.
    pub fn look_for_harm(&mut self) {
        let pids = self.pids();
        let pairs = pids.iter().flat_map(|a| pids.iter().map(move |b| (*a, *b)));
        let apart: Vec<(Pid, Pid)> = pairs
            .filter(|(a, b)| a != b && !self.can_talk(*a, *b))
            .collect();
        for &(one, other) in &apart {
            self.harms.estranged.insert(one, self.now);
            let (Some(one), Some(other)) = (self.process(one), self.process(other)) else {
                continue;
            };
            let (one, other) = (&one.router, &other.router);
            let is_divided = |id: &PartitionId| {
                let owner = one.look_at(*id, |it| it.owner().filter(|_| it.is_owner()));
                owner.is_some_and(|owner| {
                    other.look_at(*id, |it| it.all_copies().any(|copy| copy.owner != owner))
                })
            };
            let divided: Vec<PartitionId> = one.partitions().filter(is_divided).collect();
            (self.harms.open).extend(divided.into_iter().map(|id| (id, Harm::Divided)));
        }
        let open = self.harms.open.iter().copied();
        let healed: Vec<_> = open.filter(|(id, _)| self.is_united(*id)).collect();
        for key in healed {
            self.harms.open.remove(&key);
            self.harms.ended.insert(key, self.now);
        }
    }

    /// Returns whether all running nodes name the same owner of a partition, which serves, and all copies follow it.
    fn is_united(&self, id: PartitionId) -> bool {
        let (mut named, mut serves) = (BTreeSet::<Option<Process>>::new(), false);
        for process in self.machines.iter().filter_map(|it| it.process.as_ref()) {
            process.router.look_at(id, |machine| {
                serves |= machine.served().is_some();
                named.insert(machine.owner());
                named.extend(machine.all_copies().map(|copy| Some(copy.owner)));
            });
        }
        serves && named.len() == 1
    }

    /// Notes what the crash of a node is about to harm. `is_torn` is true if nodes are mistaken about each other.
    pub fn note_crash(&mut self, pid: Pid, is_torn: bool) {
        self.look_for_harm();
        let Some(router) = self.process(pid).map(|process| process.router.clone()) else {
            return;
        };
        let others = self.pids().into_iter().filter(|other| *other != pid);
        let others: Vec<_> = others
            .filter_map(|other| Some(self.process(other)?.router.clone()))
            .collect();
        for id in router.partitions() {
            if is_torn {
                self.harms.open.insert((id, Harm::Torn));
            }
            // A careful scenario crashes only when nothing may be lost, so nothing is excused.
            if self.scenario.careful {
                continue;
            }
            let mut known = Vec::new();
            let mut has_heir = false;
            let mut only_here = router.look_at(id, |it| message_ids(it.all_copies()));
            let config = router.look_at(id, |it| it.copy().map(|copy| copy.owner));
            for other in &others {
                other.look_at(id, |it| {
                    only_here = &only_here - &message_ids(it.all_copies());
                    known.extend(it.all_copies().flat_map(PartitionLog::known).cloned());
                    let is_heir =
                        |copy: &PartitionLog| copy.is_complete() && Some(copy.owner) == config;
                    has_heir |= it.copy().is_some_and(is_heir);
                });
            }
            let is_covered = router.look_at(id, |it| {
                let mut branches = it.all_copies().flat_map(PartitionLog::known);
                branches.all(|branch| branch.is_covered_by(&known))
            });
            if config.is_some() && !(has_heir && is_covered) {
                self.harms.open.insert((id, Harm::Lost));
            }
            for name in only_here {
                self.ledger.is_lost(&name);
            }
        }
    }

    /// Returns whether a client may be told that it has missed messages of a stream since the time of its position.
    pub fn may_have_gap(&mut self, stream: Target, since: u64) -> bool {
        let is_divided = self.is_harmed(stream, Harm::Divided, since);
        let is_lost = self.is_harmed(stream, Harm::Lost, since);
        let has_dropped = self.has_dropped(stream);
        self.excuse(Excuse::GapAfterDivision, is_divided)
            || self.excuse(Excuse::GapAfterLoss, is_lost)
            || self.excuse(Excuse::GapAfterDrop, has_dropped)
    }

    /// Returns whether a stream may drop history, and some copy of it has done so.
    pub fn has_dropped(&self, stream: Target) -> bool {
        let may_drop = match stream {
            Target::User(_) => self.scenario.may_fill(),
            Target::Room(_) => self.scenario.rooms_forget(),
        };
        let key = stream.key();
        let id = self.rings.partition(&key);
        let mut processes = self.machines.iter().filter_map(|it| it.process.as_ref());
        may_drop
            && processes.any(|process| {
                (process.router).look_at(id, |it| it.all_copies().any(|it| it.floor(&key) > 0))
            })
    }

    /// Returns whether the owner of a stream has no space for a message, in the stream or in its memory.
    pub fn is_full(&self, stream: Target) -> bool {
        let key = stream.key();
        let mut processes = self.machines.iter().filter_map(|it| it.process.as_ref());
        processes.any(|process| {
            let promised = process.router.memory().promised;
            let is_full = |copy: &PartitionLog| {
                let waiting = copy.stream(&key).map_or(0, |it| it.waiting().messages);
                matches!(key, StreamKey::Inbox(_)) && waiting >= self.scenario.inbox_max
                    || promised > self.scenario.memory / 4 * 3
            };
            owned(&process.router, &key, is_full) == Some(true)
        })
    }
}

/// Returns the ids of all messages in these copies.
fn message_ids<'a>(copies: impl Iterator<Item = &'a PartitionLog>) -> BTreeSet<String> {
    let streams = copies.flat_map(PartitionLog::streams);
    let entries = streams.flat_map(|(_, stream)| stream.after(0));
    entries.map(|entry| entry.message.id().to_owned()).collect()
}
