//! The keys that this node holds, and when each hold ends.
//!
//! Clients choose the keys, so these are B-trees: they have no worst case to provoke, and they give
//! memory back. An idle hold takes about 70 bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::rules::target::Key;

/// Beyond this many idle holds, the oldest are dropped as soon as the handoff delay allows.
pub(super) const IDLE_HOLDS_MAX: usize = 100_000;
/// Beyond this many holds, new keys are refused.
pub const HOLDS_MAX: usize = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// It admits no requests, and will be dropped after this time at the earliest.
    Released {
        remaining: Duration,
    },
}

#[derive(Debug, Default)]
struct Hold {
    /// The number of requests and WebSockets in progress.
    requests: u32,
    is_released: bool,
    /// Whether a request has reached the app and ended.
    was_used: bool,
    /// When the last such request ended. This is half the size of a `Duration`.
    used_at_ns: u64,
}

#[derive(Debug)]
pub(super) struct Table {
    holds: BTreeMap<Key, Hold>,
    /// The open holds without requests, by `used_at_ns`.
    idle: BTreeSet<(u64, Key)>,
    /// The released holds without requests, by `used_at_ns`.
    ending: BTreeSet<(u64, Key)>,
    /// See [`Self::take_released`].
    released: Vec<Key>,
    delay: Duration,
    idle_timeout: Option<Duration>,
}

impl Table {
    /// No hold is dropped within `delay` of its last use, whatever `idle_timeout` says.
    pub fn new(delay: Duration, idle_timeout: Option<Duration>) -> Self {
        Self {
            holds: BTreeMap::new(),
            idle: BTreeSet::new(),
            ending: BTreeSet::new(),
            released: Vec::new(),
            delay,
            idle_timeout,
        }
    }

    pub fn len(&self) -> usize {
        self.holds.len()
    }

    pub fn keys(&self) -> impl Iterator<Item = Key> {
        self.holds.keys().copied()
    }

    pub fn keys_in(&self, arc: RangeInclusive<u64>) -> impl Iterator<Item = Key> {
        let holds = self.holds.range(Key(*arc.start())..=Key(*arc.end()));
        holds.map(|(key, _)| *key)
    }

    pub fn state(&self, now: Duration, key: Key) -> Option<State> {
        let hold = self.holds.get(&key)?;
        if !hold.is_released {
            return Some(State::Open);
        }
        let remaining = match hold.requests {
            0 => self.delay.saturating_sub(age(now, hold.used_at_ns)),
            _ => self.delay,
        };
        Some(State::Released { remaining })
    }

    /// Starts a request, and holds its key if necessary. Returns false if the table is full.
    pub fn open(&mut self, key: Key) -> bool {
        if self.holds.len() >= HOLDS_MAX && !self.holds.contains_key(&key) {
            return false;
        }
        let hold = self.holds.entry(key).or_default();
        assert!(!hold.is_released, "a released key admits no requests");
        if hold.requests == 0 {
            self.idle.remove(&(hold.used_at_ns, key));
        }
        hold.requests += 1;
        true
    }

    /// Ends a request. `used_at` is the current time, or `None` if the app never saw the request.
    /// Returns whether it was the key's last.
    pub fn close(&mut self, key: Key, used_at: Option<Duration>) -> bool {
        let hold = self.holds.get_mut(&key);
        let hold = hold.expect("a key with a request in progress is held");
        if let Some(now) = used_at {
            hold.was_used = true;
            hold.used_at_ns = u64::try_from(now.as_nanos()).expect("less than 584 years");
        }
        hold.requests -= 1;
        if hold.requests > 0 {
            return false;
        }
        if !hold.was_used {
            self.holds.remove(&key);
        } else if hold.is_released {
            self.ending.insert((hold.used_at_ns, key));
        } else {
            self.idle.insert((hold.used_at_ns, key));
        }
        true
    }

    /// Releases a key. Returns false if it is not held, or has been released already.
    pub fn release(&mut self, key: Key) -> bool {
        let Some(hold) = self.holds.get_mut(&key).filter(|hold| !hold.is_released) else {
            return false;
        };
        hold.is_released = true;
        if hold.requests > 0 {
            self.released.push(key);
        } else {
            self.idle.remove(&(hold.used_at_ns, key));
            self.ending.insert((hold.used_at_ns, key));
        }
        true
    }

    /// Returns the keys that were released with requests in progress since the last call.
    pub fn take_released(&mut self) -> Vec<Key> {
        std::mem::take(&mut self.released)
    }

    /// Drops the holds whose time is up.
    pub fn expire(&mut self, now: Duration) {
        while let Some(&(used_at_ns, key)) = self.ending.first()
            && age(now, used_at_ns) >= self.delay
        {
            self.ending.pop_first();
            self.holds.remove(&key);
        }
        while let Some(&(used_at_ns, key)) = self.idle.first()
            && self.may_drop_oldest_idle(age(now, used_at_ns))
        {
            self.idle.pop_first();
            self.holds.remove(&key);
        }
    }

    fn may_drop_oldest_idle(&self, age: Duration) -> bool {
        let has_timed_out = self.idle_timeout.is_some_and(|timeout| age >= timeout);
        age >= self.delay && (has_timed_out || self.idle.len() > IDLE_HOLDS_MAX)
    }
}

fn age(now: Duration, used_at_ns: u64) -> Duration {
    now.saturating_sub(Duration::from_nanos(used_at_ns))
}
