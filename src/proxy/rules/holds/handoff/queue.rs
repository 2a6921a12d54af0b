//! The keys that are waiting for their turn to move.
//!
//! Each owner has a lane, so that one which cannot take keys holds up no other. An entry may be out
//! of date by the time it is taken.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::rules::member::ProcessId;
use crate::rules::target::Key;

/// How long a key stays after an app has refused to let go of it, or to take it.
const REST: Duration = Duration::from_secs(10);
/// A lane's pause doubles from the first of these to the second. Usually, its owner has merely yet
/// to hear of a change.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Why a key should move, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    BusyStop,
    Stop,
    /// It belongs elsewhere, even if that disconnects its clients.
    Stray,
    Idle,
}

#[derive(Debug, Default)]
struct Lane {
    keys: BTreeSet<(Reason, Key)>,
    paused_until: Duration,
    pause: Duration,
}

#[derive(Debug, Default)]
pub struct Queue {
    /// The lane of `None` is for an empty ring.
    lanes: BTreeMap<Option<ProcessId>, Lane>,
    resting: BTreeMap<Key, Reason>,
    /// When each of those keys has rested, in order.
    rested_at: VecDeque<(Duration, Key)>,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.lanes.values().all(|lane| lane.keys.is_empty())
    }

    /// Returns whether any key is waiting for the ring to have a member.
    pub fn has_ownerless(&self) -> bool {
        self.lanes.get(&None).is_some_and(|it| !it.keys.is_empty())
    }

    pub fn push(&mut self, owner: Option<ProcessId>, reason: Reason, key: Key) {
        self.lanes
            .entry(owner)
            .or_default()
            .keys
            .insert((reason, key));
    }

    /// Takes the most urgent key, with its owner, from a lane that is neither paused nor `skipped`.
    pub fn pop(
        &mut self,
        now: Duration,
        skipped: Option<ProcessId>,
    ) -> Option<(ProcessId, Reason, Key)> {
        loop {
            let lanes = self.lanes.iter_mut().filter(|(owner, lane)| {
                **owner != skipped && now >= lane.paused_until && !lane.keys.is_empty()
            });
            let lanes = lanes.filter_map(|(owner, lane)| Some(((*owner)?, lane)));
            let (owner, lane) = lanes.min_by_key(|(_, lane)| lane.keys.first().copied())?;
            let (reason, key) = lane.keys.pop_first()?;
            match self.resting.get_mut(&key) {
                Some(earlier) => *earlier = reason.min(*earlier),
                None => return Some((owner, reason, key)),
            }
        }
    }

    /// Empties the lanes.
    pub fn take_all(&mut self) -> impl Iterator<Item = (Reason, Key)> + use<> {
        let lanes = std::mem::take(&mut self.lanes);
        lanes.into_values().flat_map(|lane| lane.keys)
    }

    pub fn pause(&mut self, now: Duration, owner: ProcessId) {
        let lane = self.lanes.entry(Some(owner)).or_default();
        if now >= lane.paused_until {
            lane.pause = (lane.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            lane.paused_until = now + lane.pause;
        }
    }

    pub fn next_resumption(&self, now: Duration) -> Option<Duration> {
        let ends = self.lanes.values().map(|lane| lane.paused_until);
        ends.filter(|at| *at > now).min()
    }

    /// Keeps a key from moving for a while.
    pub fn rest(&mut self, now: Duration, reason: Reason, key: Key) {
        if self.resting.insert(key, reason).is_none() {
            self.rested_at.push_back((now + REST, key));
        }
    }

    /// Takes a key whose rest is over.
    pub fn pop_rested(&mut self, now: Duration) -> Option<(Reason, Key)> {
        let (_, key) = self.rested_at.pop_front_if(|(at, _)| *at <= now)?;
        Some((self.resting.remove(&key)?, key))
    }
}
