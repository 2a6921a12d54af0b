//! The decisions of the coordinator: the records that follow from the map, the live nodes and the
//! time.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::config::Config;
use ringpost_base::id::NodeId;

use super::elections::ElectionSearch;
use super::{EntryChange, EntryChanges, MapMember, PartitionMap, Record, Removal};
use crate::ring::view::{MemberState, View};

/// How long a lease lasts, from the moment at which a node has asked for it.
pub const LEASE: Duration = Duration::from_secs(10);
/// After this time all leases from before have ended, even on a node whose clock is a third slower.
pub const LEASES_OVER: Duration = Duration::from_secs(15);

/// The default of `--max-absence` for a node without a data directory, which has nothing to come
/// back with after a crash.
const ABSENCE_WITHOUT_DISK: Duration = Duration::from_secs(5 * 60);
/// An absence is recorded in the map in this many steps, and at least once in [`STEP_MAX`]. A new
/// coordinator counts on from the last record, so a change of coordinator delays a removal by at
/// most one step.
const STEPS: u32 = 10;
const STEP_MAX: Duration = Duration::from_secs(6 * 3600);

/// Time for which a new coordinator waits for live nodes to join, before it gives their partitions
/// to others. The time restarts with each join, up to [`JOINS_MAX`] in all.
const JOIN_PATIENCE: Duration = Duration::from_secs(2);
const JOINS_MAX: Duration = Duration::from_secs(20);

/// What a coordinator remembers between its decisions. Each term as the Raft leader begins with a
/// new one.
#[derive(Debug)]
pub struct Coordinator {
    /// `--max-absence`, if it is given.
    max_absence: Option<Duration>,
    absences: BTreeMap<NodeId, Absence>,
    awaited: Option<AwaitedLeases>,
    /// The time of its first decision.
    since: Option<Duration>,
    /// For each member, its version in the map and the time at which this coordinator first saw
    /// that version.
    joined: BTreeMap<NodeId, (u64, Duration)>,
    elections: ElectionSearch,
}

/// The absence of a member, as this coordinator has seen it.
#[derive(Debug, Clone, Copy)]
struct Absence {
    since: Duration,
    /// What earlier coordinators had recorded by then.
    before: Duration,
}

/// A value of [`PartitionMap::awaits_leases`], and when this coordinator has first seen it.
#[derive(Debug, Clone, Copy)]
struct AwaitedLeases {
    index: u64,
    since: Duration,
}

impl Coordinator {
    /// Creates the coordinator of a node that has just been elected.
    pub fn new(max_absence: Option<Duration>) -> Self {
        Self {
            max_absence,
            absences: BTreeMap::new(),
            awaited: None,
            since: None,
            joined: BTreeMap::new(),
            elections: ElectionSearch::default(),
        }
    }

    /// Returns the next records. Call it after each change of the map or the view, and on a tick,
    /// but not while earlier records are neither applied nor lost. `has_lease` says whether this
    /// coordinator has given a member a lease that still lasts. `unix_us` is the wall clock, in
    /// microseconds since the Unix epoch.
    pub fn decide(
        &mut self,
        now: Duration,
        unix_us: u64,
        map: &PartitionMap,
        view: &View,
        has_lease: impl Fn(&NodeId) -> bool,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        self.absences
            .retain(|node, _| map.members.contains_key(node));
        for (node, member) in &map.members {
            let is_live = view.member(node).is_some_and(|seen| {
                seen.state != MemberState::Down && seen.generation >= member.process
            });
            // Gossip may be wrong about a node that still renews its lease here.
            let is_present = is_live || has_lease(node);
            records.extend(self.judge_absence(now, node, member, is_present));
        }
        records.extend(self.judge_leases(now, map));
        let all = self.elect(now, map, view, has_lease);
        records.extend((!all.is_empty()).then_some(Record::Entries(EntryChanges { unix_us, all })));
        records
    }

    /// Returns the elections that are due.
    fn elect(
        &mut self,
        now: Duration,
        map: &PartitionMap,
        view: &View,
        has_lease: impl Fn(&NodeId) -> bool,
    ) -> Vec<EntryChange> {
        let since = *self.since.get_or_insert(now);
        self.joined.retain(|node, (version, _)| {
            map.members
                .get(node)
                .is_some_and(|member| member.version == *version)
        });
        for (node, member) in &map.members {
            self.joined
                .entry(node.clone())
                .or_insert((member.version, now));
        }
        // A member may still have the lease of an earlier coordinator, or be about to ask for its
        // first one.
        let may_have_lease = |node: &NodeId| {
            has_lease(node)
                || self
                    .joined
                    .get(node)
                    .is_some_and(|(_, seen)| now < *seen + LEASE)
        };
        let last_join = self.joined.values().map(|(_, seen)| *seen).max();
        let awaits_joins =
            now < (last_join.unwrap_or(since) + JOIN_PATIENCE).min(since + JOINS_MAX);
        self.elections.due(map, view, may_have_lease, awaits_joins)
    }

    /// Returns the record that a member's absence or return calls for, if one is due.
    fn judge_absence(
        &mut self,
        now: Duration,
        node: &NodeId,
        member: &MapMember,
        is_present: bool,
    ) -> Option<Record> {
        let version = member.version;
        let record = |absent| Record::Absence {
            node: node.clone(),
            version,
            absent,
        };
        if is_present {
            self.absences.remove(node);
            return (!member.absent.is_zero()).then(|| record(Duration::ZERO));
        }
        let limit = self.max_absence.unwrap_or(if member.has_disk {
            Config::MAX_ABSENCE
        } else {
            ABSENCE_WITHOUT_DISK
        });
        let absence = self.absences.entry(node.clone()).or_insert(Absence {
            since: now,
            before: member.absent,
        });
        let absent = absence.before + now.saturating_sub(absence.since);
        if absent >= limit {
            return Some(Record::Remove {
                node: node.clone(),
                version,
                reason: Removal::Absent,
            });
        }
        let step = (limit / STEPS).clamp(Duration::from_secs(1), STEP_MAX);
        // Whole seconds, which is all that the wire keeps.
        (absent >= member.absent + step).then(|| record(Duration::from_secs(absent.as_secs())))
    }

    /// Returns the record that ends the wait for the leases of gone holders, when it is due. The
    /// wait counts from when this coordinator first saw that they are gone. That record was
    /// committed by then, so no coordinator has given them a lease since.
    fn judge_leases(&mut self, now: Duration, map: &PartitionMap) -> Option<Record> {
        let index = map.awaits_leases?;
        let known = self.awaited.filter(|awaited| awaited.index == index);
        let awaited = known.unwrap_or(AwaitedLeases { index, since: now });
        self.awaited = Some(awaited);
        (now >= awaited.since + LEASES_OVER).then_some(Record::LeasesOver { index })
    }
}
