//! The nodes that belong to the cluster, whether they live or not.
//!
//! Gossip knows who lives now. Whether a node may accept a message alone, and whether messages may be missing after a
//! restart, depends on who else exists. So each node has a record of every member that it has met. A member stops
//! counting when it has left by a drain, or has been absent for `--max-absence`. Its record stays, so that a node with
//! older knowledge cannot bring it back. `docs/replication.md` has the rules and their reasons.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::{MinCopies, millis};
use crate::id::{Generation, NodeId};
use crate::ring::view::{Census, Member, MemberState};

/// Maximum number of records. Beyond it the oldest go, first those of members that no longer count.
pub const RECORDS_MAX: usize = 1024;
/// Longest time between two observations that counts as absence. After a longer one this process has stood still.
const STEP_MAX: Duration = Duration::from_secs(2);
/// Bounds of the interval at which the times in the records go to the disk. Between them it is an eighth of
/// `--max-absence`. A crash makes an absence that much longer.
const SAVE_MIN: Duration = Duration::from_millis(500);
const SAVE_MAX: Duration = Duration::from_secs(60);
/// Number of members that a node with seeds assumes while its records are lost: the fewest among which it must not
/// accept a message alone.
const ASSUMED_MEMBERS: usize = 3;
/// Members whose absences begin within this time went missing together. The members behind a split are found down within
/// about a second of each other. After a death, it takes more than 2 s to notice one that comes later.
const TOGETHER_MS: u64 = 2000;

/// What a node knows about a member. Nodes exchange these records, and keep them in their data directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMember {
    pub id: NodeId,
    /// The member's last process.
    pub generation: Generation,
    /// The id of that process's data directory, if it had one.
    pub disk: Option<u64>,
    /// When a node last saw it live, in milliseconds since the Unix epoch. Only orders the records of one process.
    pub seen_ms: u64,
    /// For how long running nodes have missed it since then.
    pub absent_ms: u64,
    /// The fewest copies with which it may accept a message.
    pub min_copies: u8,
    /// The process has ended a drain while another node stayed.
    pub has_left: bool,
    /// Set if the process has come back from a restart of the cluster without all its data: the `min_copies` of the
    /// earlier process, which it does not replace.
    pub lost_min_copies: Option<u8>,
}

impl KnownMember {
    /// Returns true if the member belongs to the cluster.
    fn counts(&self, absence_ms: u64) -> bool {
        !self.has_left && self.absent_ms < absence_ms
    }
}

/// What a data directory remembers of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remembered {
    /// The other members, or `None` if their file was lost while the copies were not.
    pub members: Option<Vec<KnownMember>>,
    /// The wall clock now, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
}

/// The settings on which the records depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownConfig {
    /// `--min-copies`, which is the same on all nodes.
    pub min_copies: MinCopies,
    /// `--max-absence`.
    pub absence: Duration,
    /// True if a seed is not this node's own address.
    pub has_other_seeds: bool,
}

impl Default for KnownConfig {
    /// No member ever stops counting because it is absent.
    fn default() -> Self {
        Self {
            min_copies: MinCopies::Auto,
            absence: Duration::MAX,
            has_other_seeds: false,
        }
    }
}

/// Whether this process has met a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Live,
    /// This process has met it.
    Down,
    /// It counted when this process learned of it from the disk or from another node. So it may have what this process
    /// has never been offered, also when it has been absent for too long to count.
    Awaited,
}

#[derive(Debug)]
struct Entry {
    record: KnownMember,
    presence: Presence,
}

/// What the data directory has of the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stored {
    /// Without a data directory a node knows only the members that it has met.
    NoDisk,
    /// The records on the disk were lost, and no other node has replaced them yet.
    Lost,
    Kept,
}

/// The records of one node, its own included.
#[derive(Debug)]
pub struct KnownMembers {
    me: NodeId,
    config: KnownConfig,
    stored: Stored,
    entries: BTreeMap<NodeId, Entry>,
    /// See [`Self::note_taken_over`].
    has_taken_over: bool,
    /// Another node knows that this one has left.
    has_departed: bool,
    /// The highest `--replicas` of the live members.
    replicas: usize,
    /// Time of the last observation, in whole milliseconds.
    observed: Duration,
    /// When the records are due for the disk.
    save_at: Duration,
}

impl KnownMembers {
    /// Begins with what the data directory has, if there is one. [`Self::observe`] has to follow.
    pub fn new(me: NodeId, config: KnownConfig, remembered: Option<Remembered>) -> Self {
        let mut known = Self {
            me,
            config,
            stored: match &remembered {
                None => Stored::NoDisk,
                Some(Remembered { members: None, .. }) => Stored::Lost,
                Some(_) => Stored::Kept,
            },
            entries: BTreeMap::new(),
            has_taken_over: false,
            has_departed: false,
            replicas: 1,
            observed: Duration::ZERO,
            save_at: Duration::ZERO,
        };
        if let Some(Remembered { members, unix_ms }) = remembered {
            for mut record in members.into_iter().flatten() {
                if unix_ms.saturating_sub(record.seen_ms) >= millis(config.absence) {
                    // If it has run meanwhile, it no longer counts this node.
                    record.min_copies = record.min_copies.min(known.min_copies(1));
                }
                record.lost_min_copies = None;
                known.adopt(record);
            }
        }
        known
    }

    fn absence_ms(&self) -> u64 {
        millis(self.config.absence)
    }

    fn counted(&self) -> impl Iterator<Item = &Entry> {
        let absence_ms = self.absence_ms();
        (self.entries.values()).filter(move |entry| entry.record.counts(absence_ms))
    }

    /// Returns the `--min-copies` in force among so many nodes.
    fn min_copies(&self, known: usize) -> u8 {
        let copies = self.config.min_copies.in_force(known, self.replicas);
        u8::try_from(copies).unwrap_or(u8::MAX)
    }

    /// Takes note of the members of a view, this node included. Call it for each change, and at least once a second.
    /// `now` is the time since the start of the node, and `unix_ms` the wall clock.
    pub fn observe(&mut self, now: Duration, unix_ms: u64, members: &[Member]) {
        let passed_ms = millis(now.saturating_sub(self.observed));
        self.observed += Duration::from_millis(passed_ms);
        let live = members.iter().filter(|it| it.state != MemberState::Down);
        let live: BTreeMap<&NodeId, &Member> = live.map(|it| (&it.id, it)).collect();
        let (absence_ms, mut has_changed) = (self.absence_ms(), false);
        for (id, Entry { record, presence }) in &mut self.entries {
            if live.contains_key(id) || *id == self.me {
                continue;
            }
            if *presence == Presence::Live {
                *presence = Presence::Down;
                has_changed = true;
            } else if record.counts(absence_ms) {
                record.absent_ms += passed_ms.min(millis(STEP_MAX));
                has_changed |= !record.counts(absence_ms);
            }
        }
        for member in live.values() {
            has_changed |= self.meet(member, unix_ms);
        }
        let replicas = live.values().map(|member| usize::from(member.replicas));
        self.replicas = replicas.max().unwrap_or(self.replicas);
        // Live members know what this node knows. One that drains still counts for itself and for others, but this node
        // may not see it leave once it has left itself.
        let has_left = (self.entries.get(&self.me)).is_some_and(|own| own.record.has_left);
        let drains = |entry: &&Entry| live.get(&entry.record.id).is_some_and(|it| it.draining);
        let stay = self.counted().filter(|entry| !(has_left && drains(entry)));
        let in_force = self.min_copies(stay.count());
        for Entry { record, presence } in self.entries.values_mut() {
            if *presence == Presence::Live {
                has_changed |= std::mem::replace(&mut record.min_copies, in_force) != in_force;
            }
        }
        if has_changed {
            self.note_change();
        }
    }

    /// Records that a member is live. Returns true if more than the times has changed.
    fn meet(&mut self, member: &Member, unix_ms: u64) -> bool {
        let disk = member.disk.map(|disk| disk.id);
        let entry = self.entries.entry(member.id.clone());
        let Entry { record, presence } = entry.or_insert_with(|| Entry {
            record: KnownMember {
                id: member.id.clone(),
                generation: member.generation,
                disk,
                seen_ms: unix_ms,
                absent_ms: 0,
                min_copies: 1,
                has_left: false,
                lost_min_copies: None,
            },
            presence: Presence::Down,
        });
        let is_new = record.generation != member.generation;
        if is_new || disk != record.disk {
            let has_its_data = disk.is_some() && disk == record.disk;
            let is_lost = *presence == Presence::Awaited && !record.has_left && !has_its_data;
            record.lost_min_copies = is_lost.then_some(record.min_copies);
        }
        record.has_left &= !is_new && member.draining;
        (record.generation, record.disk) = (member.generation, disk);
        (record.seen_ms, record.absent_ms) = (unix_ms, 0);
        std::mem::replace(presence, Presence::Live) != Presence::Live || is_new
    }

    /// Records that this node, which drains, leaves its work to others. [`Self::observe`] has to follow.
    pub fn depart(&mut self) {
        if let Some(own) = self.entries.get_mut(&self.me) {
            own.record.has_left = true;
            self.note_change();
        }
    }

    /// Records that this node's partitions are open. Their epochs say by now whether messages may be missing, so the
    /// disk no longer has to keep the evidence.
    pub fn note_taken_over(&mut self) {
        if !std::mem::replace(&mut self.has_taken_over, true) {
            self.note_change();
        }
    }

    /// Returns true if the lost records still decide how this node, or its next process, takes over partitions.
    fn awaits_records(&self) -> bool {
        self.stored == Stored::Lost && !self.has_taken_over
    }

    /// Takes over what another node knows better. [`Self::observe`] has to follow.
    pub fn merge(&mut self, records: Vec<KnownMember>) {
        let absence_ms = self.absence_ms();
        let mut has_changed = self.stored == Stored::Lost;
        if has_changed {
            self.stored = Stored::Kept;
        }
        for theirs in records {
            let Some(Entry { record, presence }) = self.entries.get_mut(&theirs.id) else {
                has_changed |= self.stored != Stored::NoDisk && self.adopt(theirs);
                continue;
            };
            let lasting = |it: &KnownMember| (it.generation, it.min_copies, it.counts(absence_ms));
            let before = lasting(record);
            let is_live = *presence == Presence::Live;
            if theirs.generation > record.generation && !is_live {
                if !record.counts(absence_ms) && theirs.counts(absence_ms) {
                    *presence = Presence::Awaited;
                }
                *record = theirs;
            } else if theirs.generation == record.generation {
                let lost = record.lost_min_copies.into_iter();
                record.lost_min_copies = lost.chain(theirs.lost_min_copies).min();
                if theirs.id == self.me {
                    self.has_departed |= record.has_left && theirs.has_left;
                } else {
                    record.has_left |= theirs.has_left;
                }
                let times = |it: &KnownMember| (it.seen_ms, it.absent_ms);
                if !is_live {
                    record.min_copies = record.min_copies.min(theirs.min_copies);
                    (record.seen_ms, record.absent_ms) = times(record).max(times(&theirs));
                }
            }
            has_changed |= lasting(record) != before;
        }
        if has_changed {
            self.note_change();
        }
    }

    /// Adds the record of a member that this process has not met. Returns false if it is about this node.
    fn adopt(&mut self, record: KnownMember) -> bool {
        let presence = if record.counts(self.absence_ms()) {
            Presence::Awaited
        } else {
            Presence::Down
        };
        let is_other = record.id != self.me;
        if is_other {
            (self.entries).insert(record.id.clone(), Entry { record, presence });
        }
        is_other
    }

    /// Keeps the records within their bound, and makes them due for the disk.
    fn note_change(&mut self) {
        self.save_at = Duration::ZERO;
        let surplus = self.entries.len().saturating_sub(RECORDS_MAX);
        if surplus == 0 {
            return;
        }
        let gone = self.entries.values();
        let gone = gone.filter(|entry| entry.presence != Presence::Live);
        let mut gone: Vec<KnownMember> = gone.map(|entry| entry.record.clone()).collect();
        gone.sort_by_key(|record| (record.counts(self.absence_ms()), record.seen_ms));
        for record in gone.iter().take(surplus) {
            self.entries.remove(&record.id);
        }
    }

    /// Returns the records for an exchange. Gossip has the live members, so mostly there are none. `asked` are those of
    /// the request, if this is its answer: the caller learns which of them no longer count.
    pub fn news(&self, asked: &[NodeId]) -> Vec<KnownMember> {
        let is_news = |Entry { record, presence }: &&Entry| match presence {
            Presence::Live => record.has_left || record.lost_min_copies.is_some(),
            _ => record.counts(self.absence_ms()) || asked.contains(&record.id),
        };
        let news = self.entries.values().filter(is_news);
        news.map(|entry| entry.record.clone()).collect()
    }

    /// Returns the numbers that the rest of the node needs.
    pub fn census(&self) -> Census {
        let min_copies_if_missing = |Entry { record, presence }: &Entry| match presence {
            Presence::Live => record.lost_min_copies,
            Presence::Down => (record.counts(self.absence_ms())).then_some(record.min_copies),
            Presence::Awaited => (!record.has_left).then_some(record.min_copies),
        };
        let missing = self.entries.values().filter_map(min_copies_if_missing);
        let fewest = missing.clone().min();
        let live = self.counted().filter(|it| it.presence == Presence::Live);
        let live = live.count();
        let mut known = self.counted().count();
        if self.awaits_records() && self.config.has_other_seeds {
            known = known.max(ASSUMED_MEMBERS);
        }
        Census {
            known,
            absent: known - live,
            is_minority: self.has_lost_together(live),
            may_lack: self.stored == Stored::Lost
                || fewest.is_some_and(|it| usize::from(it) <= missing.count()),
            has_departed: self.has_departed,
        }
    }

    /// Returns true if at least so many members went missing together, and are enough to accept messages.
    ///
    /// Members that go missing one after the other have most likely died, since each time the others went on together (as
    /// in dynamic voting: Jajodia and Mutchler, 1990). With one copy a single node can accept messages, and no death could be
    /// told from a split.
    fn has_lost_together(&self, count: usize) -> bool {
        let absent = self.counted().filter(|it| it.presence != Presence::Live);
        let absent = absent.map(|it| &it.record).filter(|it| it.min_copies > 1);
        let mut absent: Vec<&KnownMember> = absent.collect();
        absent.sort_unstable_by_key(|it| it.absent_ms);
        absent.iter().enumerate().any(|(place, last)| {
            let is_near = |it: &&KnownMember| it.absent_ms < last.absent_ms + TOGETHER_MS;
            absent[place..].partition_point(is_near) >= count.max(last.min_copies.into())
        })
    }

    /// Returns the records of the other members if they are due for the disk: after a change, and from time to time.
    /// Until the take-over, the next process finds every loss that this one has found.
    pub fn take_due(&mut self) -> Option<Vec<KnownMember>> {
        if self.stored == Stored::NoDisk || self.awaits_records() || self.observed < self.save_at {
            return None;
        }
        self.save_at = self.observed + (self.config.absence / 8).clamp(SAVE_MIN, SAVE_MAX);
        let others = self.entries.values().filter(|it| it.record.id != self.me);
        let saved = |Entry { record, .. }: &Entry| match record.lost_min_copies {
            // No directory passes for the one that this member has lost.
            Some(lost) if !self.has_taken_over => KnownMember {
                disk: None,
                min_copies: lost.min(record.min_copies),
                has_left: false,
                ..record.clone()
            },
            _ => record.clone(),
        };
        Some(others.map(saved).collect())
    }
}
