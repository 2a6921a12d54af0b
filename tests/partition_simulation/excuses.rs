//! What faults have touched, and the reasons for which a check accepts something that it otherwise rejects.
//!
//! No check is turned off for a run. An excuse holds for one message, or for one partition while a fault touches it. Each
//! use is counted, so an excuse that grows is seen.

use ringpost::partition::{Configuration, Partition};
use ringpost::store::{Branch, PartitionLog};

use super::clients::{MessageId, Sent};
use super::world::{Micros, Process, Sync, World};

/// A reason to accept what a check would reject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excuse {
    LostAlone,
    LostUnwritten,
    LostWithDisk,
    MissingBehindSplit,
    MissingStranded,
    MissingAlone,
    OrderAfterDivision,
    StoredTwice,
    Expired,
    SetAside,
    RemovedWithinSkew,
    StaleBehindSplit,
}

impl Excuse {
    /// Returns what is accepted, and why.
    fn text(self) -> &'static str {
        match self {
            Self::LostAlone => "excuse: lost with its only node, as the receipt said",
            Self::LostUnwritten => "excuse: lost, because its nodes died before the timed sync",
            Self::LostWithDisk => "excuse: lost with an old or damaged disk that had the last copy",
            Self::MissingBehindSplit => {
                "excuse: recovered:true, and a node behind a split still has to bring a message"
            }
            Self::MissingStranded => {
                "excuse: recovered:true, and the other side of a split has died with a message"
            }
            Self::MissingAlone => {
                "excuse: recovered:true, and a node has accepted a message alone and died"
            }
            Self::StoredTwice => {
                "excuse: repeated, because it was stored again after its id was forgotten"
            }
            Self::Expired => "excuse: lost, because it had expired when its copy was merged",
            Self::SetAside => {
                "excuse: set aside, because its copy had missed marks that are forgotten"
            }
            Self::RemovedWithinSkew => {
                "excuse: may be removed by a removal behind a split, within the skew of the clocks"
            }
            Self::StaleBehindSplit => {
                "excuse: served after its removal, by an owner that has not met the removal"
            }
            Self::OrderAfterDivision => "excuse: out of order, because the partition was divided",
        }
    }
}

/// The time in which an owner could not merge some copy of its partition, because of a fault.
#[derive(Debug, Clone, Copy, Default)]
pub struct Division {
    /// The copies do not all follow one owner yet.
    pub is_open: bool,
    /// The last time when it was open.
    pub last: Option<Micros>,
}

impl World {
    /// Counts an excuse if it `holds`, and returns whether it does.
    pub fn excuse(&mut self, excuse: Excuse, holds: bool) -> bool {
        if holds {
            self.count(excuse.text());
        }
        holds
    }

    /// Returns why an accepted message may be in no copy.
    pub fn why_lost(&self, id: MessageId, sent: &Sent) -> Option<Excuse> {
        let has_died =
            |time| (self.deaths.iter()).any(|death| (sent.at..=sent.at + time).contains(death));
        let partition = self.clients[id.client].partition;
        // Copies are merged after a division, and after the death of their owner. That may be before the receipt: a repeat
        // is recognised by its id, also if the merge has left the message out as expired.
        let is_merged = self.is_touched(partition, self.made_at(id))
            || self.deaths.last() >= Some(&self.made_at(id));
        match self.sync {
            None if sent.copies == 1 => Some(Excuse::LostAlone),
            Some(Sync::Within(time)) if has_died(time) => Some(Excuse::LostUnwritten),
            _ if self.may_have_expired(id) && is_merged => Some(Excuse::Expired),
            _ => self
                .may_be_set_aside(partition, self.made_at(id))
                .then_some(Excuse::SetAside),
        }
    }

    /// Returns whether data from this time may have been set aside: a fault has kept copies apart since, and a copy was
    /// found outdated when marks of that time could be forgotten.
    pub fn may_be_set_aside(&self, partition: usize, at: Micros) -> bool {
        let is_old = self.set_aside_at[partition]
            .is_some_and(|last| at + self.plan.absence <= last + self.skew);
        is_old && self.is_touched(partition, at)
    }

    /// Returns whether a partition was divided, or a disk has lost copies, at some time from `since` on.
    fn is_touched(&self, partition: usize, since: Micros) -> bool {
        self.was_divided(partition, since) || self.disk_lost_at >= Some(since)
    }

    /// Returns whether two owners have stored a message, and one of them may have forgotten its id by now.
    pub fn is_stored_twice(&self, id: MessageId) -> bool {
        self.stored[&id].times > 1 && self.made_at(id) + self.plan.ids <= self.now
    }

    /// Returns why an owner may say `recovered:true` although it lacks an accepted message.
    pub fn why_missing(&self, partition: usize, id: MessageId) -> Option<Excuse> {
        let sent = &self.accepted[&id];
        let has_it = |process: &Process| self.has(process, partition, id);
        // What the other side has dropped raises a floor when it is merged.
        if self.processes.values().any(has_it)
            || self.dropped.contains(&id) && self.divisions[partition].is_open
        {
            self.divisions[partition]
                .is_open
                .then_some(Excuse::MissingBehindSplit)
        } else if sent.is_stranded {
            Some(Excuse::MissingStranded)
        } else {
            (sent.copies == 1).then_some(Excuse::MissingAlone)
        }
    }

    /// Returns whether a partition was divided at some time from `since` on.
    pub fn was_divided(&self, partition: usize, since: Micros) -> bool {
        self.divisions[partition].last >= Some(since)
    }

    /// Notes whether a partition is divided now, or has healed.
    pub fn look_for_division(&mut self, partition: usize) {
        let all = || (self.processes.values()).map(|it| (it, &it.partitions[partition]));
        let owners = || all().filter(|(_, machine)| machine.is_owner());
        let is_cut_off = |(owner, machine): (&Process, &Partition<_>)| {
            let is_foreign = |copy: &PartitionLog| copy.owner != owner.id;
            let mut foreign =
                all().filter(|(it, other)| it.id != owner.id && other.all_copies().any(is_foreign));
            let copy = machine.copy().expect("an owner has a copy");
            let mut on_disks = self
                .shelved(partition)
                .flat_map(PartitionLog::known)
                .peekable();
            foreign.any(|(other, _)| !self.reach_each_other(owner, other))
                || on_disks.peek().is_some() && {
                    let known: Vec<Branch> = copy.known().cloned().collect();
                    on_disks.any(|branch| !branch.is_covered_by(&known))
                }
        };
        let is_united = |(owner, machine): (&Process, &Partition<_>)| {
            let mut copies = all().flat_map(|(_, other)| other.all_copies());
            machine.served().is_some() && copies.all(|copy| copy.owner == owner.id)
        };
        let was_open = self.divisions[partition].is_open;
        let is_open = owners().any(is_cut_off) || was_open && !owners().any(is_united);
        let division = &mut self.divisions[partition];
        division.is_open = is_open;
        if is_open || was_open {
            division.last = Some(self.now);
        }
    }

    /// Notes the messages of a dying process that a running node lacks and cannot know of: an owner behind a split, or a
    /// replica which has not heard that it was left out.
    pub fn note_stranded(&mut self, dying: &Process) {
        for partition in 0..dying.partitions.len() {
            let newest = dying.partitions[partition].config();
            let is_apart = |it: &Process| {
                let machine = &it.partitions[partition];
                let is_outdated = |config: &Configuration| {
                    let is_out = |newest: &Configuration| {
                        config.ballot < newest.ballot && !newest.includes(it.id)
                    };
                    config.includes(it.id) && newest.is_some_and(is_out)
                };
                machine.is_owner() && self.divisions[partition].is_open
                    || machine.config().is_some_and(is_outdated)
            };
            let apart: Vec<&Process> = self.processes.values().filter(|it| is_apart(it)).collect();
            let all = MessageId::all_in(dying.partitions[partition].all_copies());
            let is_lacking = |id: &MessageId| apart.iter().any(|it| !self.has(it, partition, *id));
            for id in all.filter(is_lacking).collect::<Vec<_>>() {
                if let Some(sent) = self.accepted.get_mut(&id) {
                    sent.is_stranded = true;
                }
            }
        }
    }
}
