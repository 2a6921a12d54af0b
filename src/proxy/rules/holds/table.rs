//! The keys that this node holds, and when each hold ends.
//!
//! Clients choose the keys, so these are B-trees: they have no worst case to provoke, and they give
//! memory back. An idle hold takes about 70 bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::rules::target::Key;

/// Beyond this many holds, each new key replaces the oldest idle one.
pub const HOLDS_MAX: usize = 1_000_000;
/// How long a hold that may expire stays idle first, unless the handoff delay is longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to ask about a key that stays until the app has exited. The node's goodbye ends any
/// wait sooner.
const EXIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What a request does while it is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It waits for a response, which a release could cut short.
    Exchange,
    /// It is a WebSocket or an event stream, whose client reconnects.
    Stream,
}

/// What the app has made of a request, or of all requests for a key.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    #[default]
    Unseen,
    /// It responded with 4xx, so it has no reason to keep the key in memory.
    Rejected,
    Served,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// It admits no requests. It is worth asking again after this time.
    Released {
        remaining: Duration,
    },
}

#[derive(Debug, Default)]
struct Hold {
    /// The number of requests in progress, and how many of them are exchanges.
    requests: u32,
    exchanges: u32,
    is_released: bool,
    /// The highest outcome of the requests that have ended.
    outcome: Outcome,
    /// When the last request that reached the app ended. This is half the size of a `Duration`.
    used_at_ns: u64,
}

/// The holds that have no requests, by `used_at_ns`.
#[derive(Debug, Default)]
struct Queues {
    served: BTreeSet<(u64, Key)>,
    rejected: BTreeSet<(u64, Key)>,
    released: BTreeSet<(u64, Key)>,
}

impl Queues {
    fn of(&mut self, hold: &Hold) -> &mut BTreeSet<(u64, Key)> {
        match hold.outcome {
            _ if hold.is_released => &mut self.released,
            Outcome::Served => &mut self.served,
            Outcome::Rejected | Outcome::Unseen => &mut self.rejected,
        }
    }

    fn len(&self) -> usize {
        self.served.len() + self.rejected.len() + self.released.len()
    }
}

#[derive(Debug)]
pub(super) struct Table {
    holds: BTreeMap<Key, Hold>,
    idle: Queues,
    /// See [`Self::take_released`].
    released: Vec<Key>,
    delay: Duration,
    /// Whether the app is known to unload idle keys, so that their holds may expire.
    unloads_idle_keys: bool,
    /// Whether released holds stay, because only the app's exit shows that it has let go of them.
    pub awaits_exit: bool,
    /// How many served keys have been dropped to make room.
    pub dropped: u64,
}

impl Table {
    /// No hold is dropped within `delay` of its last use.
    pub fn new(delay: Duration, unloads_idle_keys: bool) -> Self {
        Self {
            holds: BTreeMap::new(),
            idle: Queues::default(),
            released: Vec::new(),
            delay,
            unloads_idle_keys,
            awaits_exit: false,
            dropped: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.holds.len()
    }

    pub fn has_requests(&self) -> bool {
        self.holds.len() > self.idle.len()
    }

    pub fn has_exchanges(&self, key: Key) -> bool {
        self.holds.get(&key).is_some_and(|it| it.exchanges > 0)
    }

    /// Returns whether every key has been released, and has had the delay since its last use.
    pub fn is_settled(&self, now: Duration) -> bool {
        let released = &self.idle.released;
        released.len() == self.holds.len()
            && released
                .last()
                .is_none_or(|it| age(now, it.0) >= self.delay)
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
            _ if self.awaits_exit => EXIT_POLL_INTERVAL,
            0 => self.delay.saturating_sub(age(now, hold.used_at_ns)),
            _ => self.delay,
        };
        Some(State::Released { remaining })
    }

    /// Starts a request, and holds its key if necessary. Returns false if the table is full.
    pub fn open(&mut self, now: Duration, key: Key, kind: Kind) -> bool {
        if self.holds.len() >= HOLDS_MAX && !self.holds.contains_key(&key) && !self.make_room(now) {
            return false;
        }
        let hold = self.holds.entry(key).or_default();
        assert!(!hold.is_released, "a released key admits no requests");
        if hold.requests == 0 {
            self.idle.of(hold).remove(&(hold.used_at_ns, key));
        }
        hold.requests += 1;
        hold.exchanges += u32::from(kind == Kind::Exchange);
        true
    }

    fn make_room(&mut self, now: Duration) -> bool {
        let Self { holds, idle, .. } = self;
        if drop_oldest(holds, &mut idle.rejected, now, self.delay) {
            return true;
        }
        let has_dropped = drop_oldest(holds, &mut idle.served, now, self.delay);
        self.dropped += u64::from(has_dropped);
        has_dropped
    }

    /// Ends a request. Returns whether it was the key's last.
    pub fn close(&mut self, now: Duration, key: Key, kind: Kind, outcome: Outcome) -> bool {
        let hold = self.holds.get_mut(&key);
        let hold = hold.expect("a key with a request in progress is held");
        if outcome != Outcome::Unseen {
            hold.outcome = hold.outcome.max(outcome);
            hold.used_at_ns = u64::try_from(now.as_nanos()).expect("less than 584 years");
        }
        hold.requests -= 1;
        hold.exchanges -= u32::from(kind == Kind::Exchange);
        if hold.requests > 0 {
            return false;
        }
        if hold.outcome == Outcome::Unseen {
            self.holds.remove(&key);
        } else {
            self.idle.of(hold).insert((hold.used_at_ns, key));
        }
        true
    }

    /// Releases a key. Returns false if it is not held, or has been released already.
    pub fn release(&mut self, key: Key) -> bool {
        let Some(hold) = self.holds.get_mut(&key).filter(|hold| !hold.is_released) else {
            return false;
        };
        if hold.requests > 0 {
            self.released.push(key);
        } else {
            self.idle.of(hold).remove(&(hold.used_at_ns, key));
            self.idle.released.insert((hold.used_at_ns, key));
        }
        hold.is_released = true;
        true
    }

    /// Returns the keys that were released with requests in progress since the last call.
    pub fn take_released(&mut self) -> Vec<Key> {
        std::mem::take(&mut self.released)
    }

    /// Drops the holds whose time is up.
    pub fn expire(&mut self, now: Duration) {
        let Self { holds, idle, .. } = self;
        let timeout = IDLE_TIMEOUT.max(self.delay);
        while !self.awaits_exit && drop_oldest(holds, &mut idle.released, now, self.delay) {}
        while drop_oldest(holds, &mut idle.rejected, now, timeout) {}
        while self.unloads_idle_keys && drop_oldest(holds, &mut idle.served, now, timeout) {}
    }
}

/// Drops the first hold in a queue, if it has been idle for long enough. Returns whether it did.
fn drop_oldest(
    holds: &mut BTreeMap<Key, Hold>,
    queue: &mut BTreeSet<(u64, Key)>,
    now: Duration,
    age_min: Duration,
) -> bool {
    let is_due = queue.first().is_some_and(|it| age(now, it.0) >= age_min);
    if is_due && let Some((_, key)) = queue.pop_first() {
        holds.remove(&key);
    }
    is_due
}

fn age(now: Duration, used_at_ns: u64) -> Duration {
    now.saturating_sub(Duration::from_nanos(used_at_ns))
}
