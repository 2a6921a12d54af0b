//! The keys that this node holds, and when each hold ends.
//!
//! Clients choose the keys, so these are B-trees: they have no worst case to provoke, and they give
//! memory back. An idle hold takes about 100 bytes, and with `--handoff-path` also those of its key.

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
/// How often to ask about a key that is being handed off. That takes milliseconds as a rule, and the
/// interval grows with the time that it has taken.
const MOVE_POLL_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(5)..=Duration::from_millis(500);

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
    /// The request has ended before its response, so the app may still be working on it.
    Abandoned,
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
    /// Whether a [handoff](super::handoff) is in progress. Only that ends the hold.
    is_pinned: bool,
    /// Whether it has been idle for a minute, which has been acted on.
    is_parked: bool,
    /// The highest outcome of the requests that have ended.
    outcome: Outcome,
    /// When the last request that reached the app ended. This is half the size of a `Duration`.
    used_at_ns: u64,
    /// When the last request was abandoned, rounded up to seconds so that it fits in padding, or 0.
    abandoned_at_s: u32,
    /// The value of `Ringpost-Key`, if the app may be asked about it.
    name: Box<[u8]>,
}

impl Hold {
    fn is_idle(&self) -> bool {
        self.requests == 0 && !self.is_pinned
    }
}

/// The idle holds, by `used_at_ns`.
#[derive(Debug, Default)]
struct Queues {
    served: BTreeSet<(u64, Key)>,
    parked: BTreeSet<(u64, Key)>,
    rejected: BTreeSet<(u64, Key)>,
    released: BTreeSet<(u64, Key)>,
}

impl Queues {
    fn of(&mut self, hold: &Hold) -> &mut BTreeSet<(u64, Key)> {
        match hold.outcome {
            _ if hold.is_released => &mut self.released,
            Outcome::Rejected | Outcome::Unseen => &mut self.rejected,
            _ if hold.is_parked => &mut self.parked,
            _ => &mut self.served,
        }
    }

    fn len(&self) -> usize {
        self.served.len() + self.parked.len() + self.rejected.len() + self.released.len()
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
            _ if hold.is_pinned => (age(now, hold.used_at_ns) / 4)
                .clamp(*MOVE_POLL_INTERVALS.start(), *MOVE_POLL_INTERVALS.end()),
            _ if self.awaits_exit => EXIT_POLL_INTERVAL,
            0 => self.delay.saturating_sub(age(now, hold.used_at_ns)),
            _ => self.delay,
        };
        Some(State::Released { remaining })
    }

    /// Starts a request, and holds its key if necessary. Returns false if the table is full.
    pub fn open(&mut self, now: Duration, key: Key, kind: Kind) -> bool {
        if self.holds.len() >= HOLDS_MAX && !self.holds.contains_key(&key) && !self.has_room(now) {
            return false;
        }
        let hold = self.holds.entry(key).or_default();
        assert!(!hold.is_released, "a released key admits no requests");
        if hold.is_idle() {
            self.idle.of(hold).remove(&(hold.used_at_ns, key));
        }
        hold.is_parked = false;
        hold.requests += 1;
        hold.exchanges += u32::from(kind == Kind::Exchange);
        true
    }

    /// Returns whether another hold fits, after dropping an idle one if necessary.
    pub fn has_room(&mut self, now: Duration) -> bool {
        let Self { holds, idle, .. } = self;
        if holds.len() < HOLDS_MAX || drop_oldest(holds, &mut idle.rejected, now, self.delay) {
            return true;
        }
        let has_dropped = drop_oldest(holds, &mut idle.served, now, self.delay)
            || drop_oldest(holds, &mut idle.parked, now, self.delay);
        self.dropped += u64::from(has_dropped);
        has_dropped
    }

    /// Changes a hold, and keeps it in the right queue. One that is idle and unseen ends.
    fn update<R>(&mut self, key: Key, f: impl FnOnce(&mut Hold) -> R) -> Option<R> {
        let hold = self.holds.get_mut(&key)?;
        if hold.is_idle() {
            self.idle.of(hold).remove(&(hold.used_at_ns, key));
        }
        let result = f(hold);
        if hold.is_idle() && hold.outcome == Outcome::Unseen {
            self.holds.remove(&key);
        } else if hold.is_idle() {
            self.idle.of(hold).insert((hold.used_at_ns, key));
        }
        Some(result)
    }

    /// Ends a request. Returns whether it was the key's last.
    pub fn close(&mut self, now: Duration, key: Key, kind: Kind, outcome: Outcome) -> bool {
        let was_last = self.update(key, |hold| {
            if outcome != Outcome::Unseen {
                hold.outcome = hold.outcome.max(outcome);
                hold.used_at_ns = nanos(now);
            }
            if outcome == Outcome::Abandoned {
                hold.abandoned_at_s = u32::try_from(now.as_secs() + 1).expect("under 136 years");
            }
            hold.requests -= 1;
            hold.exchanges -= u32::from(kind == Kind::Exchange);
            hold.requests == 0
        });
        was_last.expect("a key with a request in progress is held")
    }

    /// Releases a key. Returns false if it is not held, or has been released already.
    pub fn release(&mut self, key: Key) -> bool {
        let was_open = self.update(key, |hold| !std::mem::replace(&mut hold.is_released, true));
        let was_open = was_open == Some(true);
        if was_open && self.is_busy(key) {
            self.released.push(key);
        }
        was_open
    }

    pub fn is_busy(&self, key: Key) -> bool {
        self.holds.get(&key).is_some_and(|it| it.requests > 0)
    }

    /// Returns when a request for the key was last abandoned, or up to a second later.
    pub fn abandoned_at(&self, key: Key) -> Option<Duration> {
        let seconds = self.holds.get(&key)?.abandoned_at_s;
        (seconds > 0).then(|| Duration::from_secs(seconds.into()))
    }

    pub fn name(&self, key: Key) -> &[u8] {
        self.holds.get(&key).map_or(&[], |it| &it.name)
    }

    /// Names a held key. Returns false if it has another name.
    pub fn set_name(&mut self, key: Key, name: &[u8]) -> bool {
        let hold = self.holds.get_mut(&key).expect("a request holds its key");
        if hold.name.is_empty() {
            hold.name = name.into();
        }
        *hold.name == *name
    }

    /// Holds a key that is arriving, as released and pinned.
    pub fn receive(&mut self, now: Duration, key: Key, name: &[u8], is_parked: bool) {
        let hold = Hold {
            is_released: true,
            is_pinned: true,
            is_parked,
            outcome: Outcome::Served,
            used_at_ns: nanos(now),
            name: name.into(),
            ..Hold::default()
        };
        assert!(self.holds.insert(key, hold).is_none(), "it was not held");
    }

    pub fn is_pinned(&self, key: Key) -> bool {
        self.holds.get(&key).is_some_and(|it| it.is_pinned)
    }

    pub fn pin(&mut self, key: Key) {
        self.update(key, |hold| hold.is_pinned = true);
    }

    /// Unpins a hold. If it `may_reopen`, and has been drained, it admits requests again.
    pub fn unpin(&mut self, key: Key, may_reopen: bool) {
        self.update(key, |hold| {
            hold.is_pinned = false;
            hold.is_released &= !may_reopen || hold.requests > 0;
        });
    }

    pub fn touch(&mut self, now: Duration, key: Key) {
        self.update(key, |hold| hold.used_at_ns = nanos(now));
    }

    /// Ends a pinned hold that has been drained.
    pub fn remove(&mut self, key: Key) {
        let hold = self.holds.remove(&key);
        assert!(hold.is_some_and(|it| it.is_pinned && it.requests == 0));
    }

    /// Parks the keys that have now been idle for a minute, and returns them.
    pub fn park(&mut self, now: Duration) -> Vec<Key> {
        let due = self
            .idle
            .served
            .iter()
            .take_while(|it| age(now, it.0) >= IDLE_TIMEOUT);
        let keys: Vec<_> = due.map(|it| it.1).collect();
        for key in &keys {
            self.update(*key, |hold| hold.is_parked = true);
        }
        keys
    }

    pub fn is_parked(&self, key: Key) -> bool {
        self.holds.get(&key).is_some_and(|it| it.is_parked)
    }

    pub fn parked(&self) -> impl Iterator<Item = Key> {
        self.idle.parked.iter().map(|it| it.1)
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

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("less than 584 years")
}
