//! The partition map of the simulated cluster: gives each node its standing, and records the losses that are decided.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost::id::{NodeId, StreamKey};
use ringpost_chat::{EpochId, Offset, PartitionLog};
use ringpost_cluster::map::{EntryChangeKind, Incarnation, PartitionMap, ProposedCopy, Record};
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::View;
use ringpost_server::runtime::clock::Clock as _;
use ringpost_testkit::agreed::{Agreed, News, Surroundings};

use super::gossip::{machine_of, node_id};
use super::ledger::Target;
use super::node::{Machine, Process};
use super::scenario::{MS, Scenario};
use super::world::{Event, Pid, World};

/// The decision that a partition begins again from what is left of it.
#[derive(Debug, Clone, Copy)]
pub struct Loss {
    /// The first epoch after the loss.
    pub epoch: EpochId,
    pub decided_at: u64,
}

/// The agreed log, and what the checks need of its past. The log has the time of the wall clock, because the clock of a node shows
/// zero before the simulation begins.
pub struct Agreement {
    pub log: Agreed,
    losses: BTreeMap<PartitionId, Vec<Loss>>,
    /// A generation was founded from a map that may lack records. That marks all partitions as lost.
    was_in_doubt: bool,
    /// The copies that owners have proposed, by the partition and the version of its entry.
    proposed: BTreeMap<(PartitionId, u64), Vec<ProposedCopy>>,
    /// Until this time the map of some node had fewer than three members that stay. `u64::MAX` while that lasts.
    pub small_until: u64,
    /// The coordinator crashes at its next decision, and starts again after this time.
    pub crash_at_decision: Option<u64>,
}

impl Agreement {
    pub fn new(scenario: &Scenario, seed: u64) -> Self {
        let mut log = Agreed::new(seed);
        log.min_members = scenario.nodes;
        log.max_absence = scenario.max_absence.map(Duration::from_micros);
        log.is_unreliable = scenario.has_unreliable_log;
        Self {
            log,
            losses: BTreeMap::new(),
            was_in_doubt: false,
            proposed: BTreeMap::new(),
            small_until: 0,
            crash_at_decision: None,
        }
    }
}

/// The world as the agreed log sees it.
struct Cluster<'a> {
    machines: &'a [Machine],
    blocked: &'a BTreeSet<(usize, usize)>,
}

impl Cluster<'_> {
    fn process(&self, node: &NodeId) -> &Process {
        let process = self.machines[machine_of(node)].process.as_ref();
        process.expect("the log asks only about running nodes")
    }
}

impl Surroundings for Cluster<'_> {
    fn is_awake(&self, node: &NodeId) -> bool {
        !self.process(node).paused
    }

    fn reaches(&self, from: &NodeId, to: &NodeId) -> bool {
        !self.blocked.contains(&(machine_of(from), machine_of(to)))
    }

    fn view(&self, node: &NodeId) -> Arc<View> {
        Arc::clone(&self.process(node).router.topology().view)
    }
}

impl World {
    /// Lets the agreed log do what is due, and gives the nodes what they have learnt from it.
    pub fn agree(&mut self) {
        let cluster = Cluster {
            machines: &self.machines,
            blocked: &self.blocked,
        };
        let now = Duration::from_micros(self.clock.unix_us());
        for news in self.agreement.log.step(now, self.clock.unix_us(), &cluster) {
            self.note_news(news);
        }
        for pid in self.pids() {
            self.apply_standing(pid);
        }
        let is_small = self.processes().any(|process| {
            let members = process.standing.map.members.values();
            process.standing.incarnation.is_some()
                && members.filter(|member| !member.is_leaving).count() < 3
        });
        let small_until = &mut self.agreement.small_until;
        *small_until = if is_small {
            u64::MAX
        } else {
            (*small_until).min(self.now)
        };
        let after = self.rng.random_range(10 * MS..50 * MS);
        self.after(after, Event::Agree);
    }

    fn apply_standing(&mut self, pid: Pid) {
        let standing = self.agreement.log.standing(&node_id(pid.machine));
        let (Some(standing), Some(process)) = (standing, &mut self.machines[pid.machine].process)
        else {
            return;
        };
        if process.paused || process.standing == *standing {
            return;
        }
        if process.standing.map.stamp != standing.map.stamp {
            let index = standing.map.stamp.index;
            self.trace.say(format_args!("{pid:?} has the map {index}"));
        }
        process.standing = standing.clone();
        process.router.apply_standing(standing.clone());
        self.touch(pid);
    }

    fn note_news(&mut self, news: News) {
        match news {
            News::Elected(node) => self.trace.say(format_args!("== {node} is the coordinator")),
            News::Decided(_) => {
                if let Some(restart) = self.agreement.crash_at_decision.take() {
                    self.crash_coordinator(restart);
                }
            }
            News::Founded { map, is_exact } => {
                self.trace.say(format_args!(
                    "== {:?} is founded, exact: {is_exact}",
                    map.stamp
                ));
                self.agreement.was_in_doubt |= !is_exact && map.stamp.map.generation > 1;
            }
            News::Applied {
                record,
                change,
                before,
                after,
            } => {
                if let Some(change) = change {
                    let index = after.stamp.index;
                    self.trace
                        .say(format_args!("== map {index}: {change}: {record:?}"));
                    self.note_losses(&before, &after);
                }
            }
        }
    }

    fn note_losses(&mut self, before: &PartitionMap, after: &PartitionMap) {
        for id in self.rings.partitions.all() {
            let (old, new) = (before.entries.of(id), after.entries.of(id));
            let Some(epoch) = new.loss.filter(|_| new.loss != old.loss) else {
                continue;
            };
            let decided_at = self.now;
            let losses = self.agreement.losses.entry(id).or_default();
            losses.push(Loss { epoch, decided_at });
            if self.scenario.careful && !self.agreement.was_in_doubt {
                self.ledger
                    .fail(format!("a needless loss of {id:?}: {old:?}"));
            }
        }
    }

    /// Submits what the partitions of a node have proposed.
    pub fn submit_proposals(&mut self, pid: Pid) {
        let process = self.process(pid);
        let Some(record) = process.and_then(|process| process.router.cluster.take_proposals())
        else {
            return;
        };
        if let Record::Entries(changes) = &record {
            for change in &changes.all {
                if let EntryChangeKind::Name(copies) = &change.kind {
                    let key = (change.partition, change.version);
                    self.agreement.proposed.insert(key, copies.clone());
                }
            }
        }
        let cluster = Cluster {
            machines: &self.machines,
            blocked: &self.blocked,
        };
        let now = Duration::from_micros(self.clock.unix_us());
        self.agreement
            .log
            .submit(now, &node_id(pid.machine), record, &cluster);
    }

    /// Returns the losses of a stream's partition, the oldest first.
    pub fn losses(&self, stream: Target) -> &[Loss] {
        let losses = self
            .agreement
            .losses
            .get(&self.rings.partition(&stream.key()));
        losses.map_or(&[], Vec::as_slice)
    }

    /// Returns true if a loss of a stream's partition was decided at some time from `since` on.
    pub fn is_lost_since(&self, stream: Target, since: u64) -> bool {
        let last = self.losses(stream).last();
        last.is_some_and(|loss| loss.decided_at >= since)
    }

    /// Returns the number of losses that a stream had up to an epoch. All epochs with the same number have one history.
    pub fn losses_until(&self, stream: Target, epoch: EpochId) -> usize {
        self.losses(stream)
            .partition_point(|loss| loss.epoch <= epoch)
    }

    /// Passes the copy of a stream's partition and its last committed offset to `look`, if the map's owner has opened it.
    pub fn served<R>(
        &self,
        stream: &StreamKey,
        look: impl FnOnce(&Process, &PartitionLog, Offset) -> R,
    ) -> Option<R> {
        self.served_partition(self.rings.partition(stream), look)
    }

    fn served_partition<R>(
        &self,
        id: PartitionId,
        look: impl FnOnce(&Process, &PartitionLog, Offset) -> R,
    ) -> Option<R> {
        let entry = self.agreement.log.map().entries.of(id);
        let incarnation = entry.owner?.incarnation;
        let owner = self
            .processes()
            .find(|process| process.standing.incarnation == Some(incarnation))?;
        owner.router.look_at(id, |partition| {
            let (copy, committed) = partition.served()?;
            (partition.entry().epoch == entry.epoch).then(|| look(owner, copy, committed))
        })
    }

    /// Returns true if there is a coordinator, each partition is open, and no node drains.
    pub fn has_recovered(&self) -> bool {
        let mut partitions = self.rings.partitions.all();
        self.agreement.log.coordinator().is_some()
            && partitions.all(|id| self.served_partition(id, |_, _, _| ()).is_some())
            && self.processes().all(|process| !process.me().draining)
    }

    /// Returns true if the other nodes have a majority of the voters and, if the copies of these nodes `are_gone`, an in-sync copy
    /// of each partition. That must also hold after the proposals that are on their way.
    pub fn does_without(&self, hit: &[Pid], are_gone: bool) -> bool {
        let log = &self.agreement.log;
        let others = self
            .processes()
            .filter(|process| !hit.contains(&process.pid));
        let others: BTreeMap<usize, Incarnation> = others
            .filter_map(|process| Some((process.pid.machine, process.standing.incarnation?)))
            .collect();
        let votes = log
            .voters()
            .filter(|voter| others.contains_key(&machine_of(voter)));
        let stays = |incarnation: Incarnation| others.values().any(|other| *other == incarnation);
        let keeps_copy = |id: PartitionId| {
            let entry = log.map().entries.of(id);
            let proposed = self.agreement.proposed.get(&(id, entry.version));
            let is_heir = |copy: &ProposedCopy| copy.first == 0 && stays(copy.incarnation);
            entry.in_sync().any(|copy| stays(copy.incarnation))
                && proposed.is_none_or(|copies| copies.iter().any(is_heir))
        };
        2 * votes.count() > log.voters().count()
            && (!are_gone || self.rings.partitions.all().all(keeps_copy))
    }
}
