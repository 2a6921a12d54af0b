//! The coordinator's decision logic.
//!
//! Given the map, the gossip view and the time, [`Coordinator`] decides which records to write. It
//! replaces failed owners, removes members that have been absent too long, and declares old leases
//! expired.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_common::config::Config;

use super::elections::ElectionSearch;
use super::{EntryChange, EntryChanges, MapMember, PartitionMap, Record, Removal};
use ringpost_cluster::ring::view::{Member, MemberState, View};

/// The duration of a lease, measured from when the node requested it.
pub const LEASE: Duration = Duration::from_secs(10);
/// How long to wait until all previously granted leases have expired, even on a node whose clock
/// runs a third slower.
pub const LEASES_OVER: Duration = Duration::from_secs(15);

/// The default `--max-absence` for a diskless node, which has no data to bring back after a crash.
const ABSENCE_WITHOUT_DISK: Duration = Duration::from_mins(5);
/// An absence is checkpointed to the map in this many steps, and at least every
/// [`ABSENCE_STEP_MAX`]. A new coordinator resumes from the last checkpoint, so a change of
/// coordinator delays a removal by at most one step.
const ABSENCE_STEPS: u32 = 10;
const ABSENCE_STEP_MAX: Duration = Duration::from_hours(6);

/// How long a new coordinator waits for live nodes to join before assigning their partitions to
/// other nodes. Each join restarts the wait, up to a total of [`JOIN_WAIT_MAX`].
const JOIN_WAIT: Duration = Duration::from_secs(2);
const JOIN_WAIT_MAX: Duration = Duration::from_secs(20);
/// Both waits grow in proportion if more than this many nodes are joining at once. A few early members
/// would otherwise receive every partition, and have to pass nearly all of them on.
const JOINS_PER_WAIT: usize = 8;

/// The coordinator's in-memory state, which lasts for one term as the Raft leader.
#[derive(Debug)]
pub struct Coordinator {
    /// The value of `--max-absence`, if set.
    max_absence: Option<Duration>,
    absences: BTreeMap<NodeId, Absence>,
    lease_wait: Option<LeaseWait>,
    /// The time of this coordinator's first decision.
    since: Option<Duration>,
    /// Each member's version in the map, and when this coordinator first saw that version.
    joined: BTreeMap<NodeId, (u64, Duration)>,
    /// The largest number of live nodes that were waiting to join at the same time.
    joining_max: usize,
    elections: ElectionSearch,
}

/// A member's absence, as observed by this coordinator.
#[derive(Debug, Clone, Copy)]
struct Absence {
    since: Duration,
    /// The absence that earlier coordinators had already recorded at `since`.
    before: Duration,
}

/// A value of [`PartitionMap::awaits_leases`], and when this coordinator first saw it.
#[derive(Debug, Clone, Copy)]
struct LeaseWait {
    index: u64,
    since: Duration,
}

impl Coordinator {
    /// Creates the state for a newly elected coordinator.
    pub fn new(max_absence: Option<Duration>) -> Self {
        Self {
            max_absence,
            absences: BTreeMap::new(),
            lease_wait: None,
            since: None,
            joined: BTreeMap::new(),
            joining_max: 0,
            elections: ElectionSearch::default(),
        }
    }

    /// Returns the records to write next.
    ///
    /// Call this on every tick and whenever the map or the view changes, but not while earlier
    /// records are still in flight. `has_lease` reports whether a member holds an unexpired lease
    /// from this coordinator. `unix_us` is the wall clock time in microseconds since the Unix
    /// epoch.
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
            // A node that is still renewing its lease is up, whatever gossip reports.
            let is_present = is_live || has_lease(node);
            records.extend(self.check_absence(now, node, member, is_present));
        }
        records.extend(self.check_leases(now, map));
        let all = self.elect(now, map, view, has_lease);
        if !all.is_empty() {
            records.push(Record::Entries(EntryChanges { unix_us, all }));
        }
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
        // Track when we first saw each member's current version, as an estimate of when it joined.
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
        // A member may still hold a lease from the previous coordinator, or be about to request its
        // first one.
        let may_have_lease = |node: &NodeId| {
            has_lease(node)
                || self
                    .joined
                    .get(node)
                    .is_some_and(|(_, seen)| now < *seen + LEASE)
        };
        // Keep waiting for more nodes while they are still joining, up to `JOIN_WAIT_MAX`.
        let last_join = self.joined.values().map(|(_, seen)| *seen).max();
        let is_joining = |member: &&Member| {
            let has_joined = map.members.contains_key(&member.id);
            member.state != MemberState::Down && !has_joined
        };
        self.joining_max = self
            .joining_max
            .max(view.members.iter().filter(is_joining).count());
        let waits = u32::try_from(self.joining_max.div_ceil(JOINS_PER_WAIT).max(1)).unwrap_or(1);
        let awaits_joins = now
            < (last_join.unwrap_or(since) + JOIN_WAIT * waits).min(since + JOIN_WAIT_MAX * waits);
        self.elections.due(map, view, may_have_lease, awaits_joins)
    }

    /// Returns the record, if one is due, that checkpoints a member's absence, clears it, or
    /// removes the member.
    fn check_absence(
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
        let step = (limit / ABSENCE_STEPS).clamp(Duration::from_secs(1), ABSENCE_STEP_MAX);
        // Truncate to whole seconds, which is the precision of the wire format.
        (absent >= member.absent + step).then(|| record(Duration::from_secs(absent.as_secs())))
    }

    /// Returns the record that declares the leases of gone incarnations expired, once it is due.
    ///
    /// The wait starts when this coordinator first sees that they are gone. That record was
    /// committed by then, so no coordinator can have granted them a lease since.
    fn check_leases(&mut self, now: Duration, map: &PartitionMap) -> Option<Record> {
        let index = map.awaits_leases?;
        let lease_wait = self
            .lease_wait
            .filter(|lease_wait| lease_wait.index == index)
            .unwrap_or(LeaseWait { index, since: now });
        self.lease_wait = Some(lease_wait);
        (now >= lease_wait.since + LEASES_OVER).then_some(Record::LeasesOver { index })
    }
}
