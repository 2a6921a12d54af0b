//! What faults have touched, and the reasons for which a check accepts something that it otherwise rejects.
//!
//! An excuse holds for one message, client or partition, and only for the time in which a fault has touched it. Each use is
//! counted, so an excuse that grows is seen. The workload of conversations has two exceptions: `IndexLost` holds for as long
//! as the membership that the loss has touched, and the check of the rooms' listeners is off.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringpost::config::MinCopies;
use ringpost::id::StreamKey;
use ringpost::partition::{Configuration, Partition};
use ringpost::ring::PartitionId;
use ringpost::router::Router;
use ringpost::store::{MessageKey, PartitionLog, Process};

use super::ledger::Target;
use super::server::{owned, user_id};
use super::world::{Pid, World};

/// A reason to accept what a check would reject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// `recovered:false`: the partition was divided, so the owner may not know the position. No message may be missed.
    GapAfterDivision,
    /// `recovered:false`: the partition's last complete copy has died.
    GapAfterLoss,
    /// `recovered:false`: an owner has crashed before any replica followed it, so nobody knows what it has accepted.
    GapAfterLoneOwner,
    /// `recovered:false`: a node that needs two copies sees no other one, so the others may have gone on without it.
    GapWhileCutOff,
    /// `recovered:false`: a node has missed so many members with disks that these may have had more.
    GapWhileAbsent,
    /// `recovered:false`: the stream has dropped messages: for its limits, for lack of memory, or by a removal.
    GapAfterDrop,
    /// A repeat: the client was told `recovered:false`, or came without a position, since it got the message.
    RepeatAfterGap,
    /// A repeat: the message was on its way while the partition was divided, so both owners may have stored it.
    RepeatAfterDivision,
    /// An acked message returns: the ack was taken by one side of a divided partition, or died with the last copy.
    AckReturns,
    /// Another order: the sender repeated the message after an `unknown` outcome.
    OrderAfterUnknown,
    /// Another order: the sender repeated a message that a full stream or a lone node may have refused unheard.
    OrderAfterRefusal,
    /// Another order: the message was on its way while the partition was divided. Each side keeps its own order.
    OrderAfterDivision,
    /// A present user is reported as gone: the user's node was taken for dead, or the room had two owners.
    GoneAfterDivision,
    /// A message is missed: its last copy has died, before others were made.
    MissedLost,
    /// A message is missed: another device had acked it, and the client was told `recovered:false` or had no position.
    MissedAcked,
    /// A message is missed: a backend has asked for its removal since it was first sent.
    MissedRemoved,
    /// A removed message is served: the owner is cut off from those that have the mark.
    RemovedBehindSplit,
    /// A removed message is served: an owner that did not know its id has stored a repeat after the removal.
    RemovedStoredAgain,
    /// A removed message is served, or only the index knows that a member was removed: the last copy of the mark has died.
    RemovalLost,
    /// One copy with `--min-copies auto`: some node has known fewer than three members while the message was on its way.
    AloneInSmallCluster,
    /// A message has no outcome yet: it may be in a lost copy and has found its stream full since, so it waits for its
    /// deadline.
    WaitsWhileFull,
    /// A list or a page is not that of the model: it was asked for while the partition was divided.
    AnswerOfOneSide,
    /// A send or a change has an outcome that the model does not allow: it was on its way while the partition was divided.
    OutcomeOfOneSide,
    /// A text lacks appends or a cancel: one of them was on its way while the partition was divided, and one side has won.
    TextOfOneSide,
    /// An edit has replaced a later one: it was on its way while the partition was divided, so an owner may have got it late.
    ChangeRepeatedLate,
    /// A text lacks changes: one side of a split has had them and has dropped the message, and the other one has kept it.
    ChangeDroppedInSplit,
    /// A text lacks changes, or a client has lost ones: the partition's last complete copy has died since it was sent.
    TextLost,
    /// A list lacks a room: the last copy of the user's index has died since the membership began. The last list of a run
    /// must have the room, unless a split may have kept the notice of the loss from its owner.
    IndexLost,
    /// `unread` is too high: since the user last sent or was added, a merge after a split has estimated messages that a side
    /// had dropped, or that were in the gap of a copy.
    CountEstimated,
    /// `unread` is too high: the last complete copy has died since the user last sent or was added.
    CountLost,
    /// A member has missed a message: the room has dropped it, and the client was told of the gap.
    MissedDropped,
    /// A consumer of the feed lacks an event: memory was short, and it has got a gap for that stream and time.
    EventInGap,
    /// A consumer lacks an event, or has one that no copy has any more: the partition's last complete copy has died since.
    EventLost,
    /// A consumer gets messages in another order: the partition was divided, torn or lost since. The order within each
    /// side is not checked.
    EventOrderAfterDivision,
}

/// How often each excuse was used.
pub type Excuses = BTreeMap<Excuse, u64>;

/// What a fault has done to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// An owner cannot talk to a running node whose copy does not follow it. Or it has not waited for all
    /// machines after a power cut.
    Divided,
    /// A holder has crashed while nodes were mistaken about each other. The next owner may begin empty.
    Torn,
    /// The last complete copy has died, in a scenario that does not wait for copies. Or it was empty, and has left.
    Lost,
    /// The owner has crashed while its configuration had no replica.
    Orphaned,
}

/// How a node ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Drain,
    Crash,
    /// A crash while nodes are mistaken about each other.
    Torn,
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
    /// Last time when a node saw no other one, and needed two copies.
    pub lone_at: Option<u64>,
    /// Last time when a node missed members that may have accepted messages among themselves.
    lacking_at: Option<u64>,
    /// Last time when a node knew fewer than three members.
    pub small_at: Option<u64>,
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
        self.harmed_until(stream, harm) >= Some(since)
    }

    /// Returns when the partition of a stream last suffered this harm, as of the last look. `u64::MAX` if it still does.
    pub fn harmed_until(&self, stream: Target, harm: Harm) -> Option<u64> {
        let key = (self.rings.partition(&stream.key()), harm);
        let open = self.harms.open.contains(&key).then_some(u64::MAX);
        open.or(self.harms.ended.get(&key).copied())
    }

    /// Returns whether some copy of a stream's partition is being filled, is cut off from another one, or is on a disk
    /// without a node.
    pub fn has_stale_copy(&self, stream: Target) -> bool {
        let id = self.rings.partition(&stream.key());
        let mut holders = Vec::new();
        for machine in &self.machines {
            let Some(process) = &machine.process else {
                if machine.disk.is_used() {
                    return true;
                }
                continue;
            };
            match process
                .router
                .look_at(id, |it| it.copy().map(PartitionLog::is_complete))
            {
                Some(false) => return true,
                Some(true) => holders.push(process.pid),
                None => {}
            }
        }
        let is_cut_off = |one: &Pid| {
            holders
                .iter()
                .any(|it| it != one && !self.can_talk(*one, *it))
        };
        holders.len() > self.scenario.replicas || holders.iter().any(is_cut_off)
    }

    /// Returns whether a node could not talk to another running one at some time from `since` on.
    pub fn was_estranged(&self, pid: Pid, since: u64) -> bool {
        self.harms.estranged.get(&pid) >= Some(&since)
    }

    /// Notes whether a node knows a small cluster, or is alone in a larger one.
    pub fn note_census(&mut self, pid: Pid) {
        let Some(census) = self.process(pid).map(|it| it.router.topology().view.census) else {
            return;
        };
        if census.may_lack {
            self.harms.lacking_at = Some(self.now);
        }
        if census.known < 3 {
            self.harms.small_at = Some(self.now);
        } else if self.scenario.min_copies == MinCopies::Auto && census.known - census.absent < 2 {
            self.harms.lone_at = Some(self.now);
        }
    }

    /// Notes the partitions that are divided now, and those that have healed.
    pub fn look_for_harm(&mut self) {
        let pids = self.pids();
        for pid in &pids {
            self.note_census(*pid);
        }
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
        if self.machines.iter().any(|it| it.is_dark) {
            for process in self.machines.iter().filter_map(|it| it.process.as_ref()) {
                let owned = process
                    .router
                    .partitions()
                    .filter(|id| process.router.look_at(*id, Partition::is_owner));
                self.harms.open.extend(owned.map(|id| (id, Harm::Divided)));
            }
            return;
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

    /// Notes what the end of a node is about to harm.
    pub fn note_end(&mut self, pid: Pid, end: End) {
        self.look_for_harm();
        let router_of = |pid| Some(Arc::clone(&self.process(pid)?.router));
        let others = self.pids().into_iter().filter(|other| *other != pid);
        let (others, Some(router)) = (
            others.filter_map(router_of).collect::<Vec<_>>(),
            router_of(pid),
        ) else {
            return;
        };
        let mut lost = BTreeSet::new();
        for id in router.partitions() {
            if end == End::Torn {
                self.harms.open.insert((id, Harm::Torn));
            }
            let is_alone = |it: &Configuration| it.replicas.is_empty();
            let owns_alone =
                router.look_at(id, |it| it.is_owner() && it.config().is_some_and(is_alone));
            if end != End::Drain && owns_alone {
                self.harms.open.insert((id, Harm::Orphaned));
            }
            // A careful scenario crashes only when nothing may be lost, and a drain may lose only an empty history.
            let may_lose = match end {
                End::Drain => router.look_at(id, |it| it.all_copies().all(PartitionLog::is_empty)),
                End::Crash | End::Torn => !self.scenario.careful,
            };
            if may_lose && is_last_copy(id, &router, &others) {
                self.harms.open.insert((id, Harm::Lost));
                lost.insert(id);
            }
        }
        for message in &mut self.ledger.messages {
            let stream = message.to.key();
            let id = self.rings.partition(&stream);
            if lost.contains(&id) {
                let key = MessageKey::new(&stream, user_id(message.from).as_str(), &message.id);
                let has = |router: &Arc<Router>| {
                    router.look_at(id, |machine| {
                        machine.all_copies().any(|copy| {
                            copy.accepted(&key).is_some()
                                || copy
                                    .messages(&stream)
                                    .any(|it| it.message.id() == message.id)
                        })
                    })
                };
                let knows = |router: &Arc<Router>| {
                    router.look_at(id, |it| {
                        it.all_copies().any(|copy| copy.accepted(&key).is_some())
                    })
                };
                // A copy that is being filled may have a message without answering for it.
                message.lost |= has(&router) && !others.iter().any(knows);
            }
        }
    }

    /// Returns whether a client may be told that it has missed messages of a stream since the time of its position.
    pub fn may_have_gap(&mut self, stream: Target, since: u64) -> bool {
        let is_divided = self.is_harmed(stream, Harm::Divided, since);
        let is_lost = self.is_harmed(stream, Harm::Lost, since);
        let is_orphaned = self.is_harmed(stream, Harm::Orphaned, since);
        let has_dropped =
            (self.may_forget(stream) || self.has_removal(stream)) && self.has_floor(stream);
        self.excuse(Excuse::GapAfterDivision, is_divided)
            || self.excuse(Excuse::GapAfterLoss, is_lost)
            || self.excuse(Excuse::GapAfterLoneOwner, is_orphaned)
            || self.excuse(Excuse::GapWhileCutOff, self.harms.lone_at >= Some(since))
            || self.excuse(Excuse::GapWhileAbsent, self.harms.lacking_at >= Some(since))
            || self.excuse(Excuse::GapAfterDrop, has_dropped)
    }

    /// Returns whether a stream may drop history, for its limits or for lack of memory.
    pub fn may_forget(&self, stream: Target) -> bool {
        match stream {
            Target::User(_) => self.scenario.may_fill(),
            Target::Room(_) => self.scenario.rooms_forget(),
        }
    }

    /// Returns whether some copy of a stream has dropped messages.
    pub fn has_floor(&self, stream: Target) -> bool {
        let key = stream.key();
        let id = self.rings.partition(&key);
        let mut processes = self.machines.iter().filter_map(|it| it.process.as_ref());
        processes.any(|process| {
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

/// Returns whether a node has a copy of a partition for which no other node has a complete one with everything.
fn is_last_copy(id: PartitionId, router: &Router, others: &[Arc<Router>]) -> bool {
    let Some(owner) = router.look_at(id, |it| it.copy().map(|copy| copy.owner)) else {
        return false;
    };
    let (mut known, mut has_heir) = (Vec::new(), false);
    for other in others {
        other.look_at(id, |it| {
            known.extend(it.all_copies().flat_map(PartitionLog::known).cloned());
            has_heir |= it
                .copy()
                .is_some_and(|copy| copy.is_complete() && copy.owner == owner);
        });
    }
    !has_heir
        || router.look_at(id, |it| {
            let mut branches = it.all_copies().flat_map(PartitionLog::known);
            branches.any(|branch| !branch.is_covered_by(&known))
        })
}
