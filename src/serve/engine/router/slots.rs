//! Limits concurrent logins, lists and pages, so that a burst of them does not delay messages.
//!
//! Each of these requests causes work on many owners, which cannot be deferred once it has started.
//! A request must therefore hold a *slot*, and the rest wait in FIFO order at no cost. Lists and
//! pages take priority over logins, because their sessions' later requests are queued behind them.
//! They can never hold all the slots, however, so a flood of them cannot lock out logins.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_base::util::map::Map;
use ringpost_common::id::UserId;
use ringpost_messaging::limits::overload::RETRY_AFTER;
use ringpost_net::runtime::log_throttle::LogThrottle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock::NodeClock;

/// Slots per network thread. This many logins, by members of 50 rooms each, take about 60 ms of CPU
/// time.
const SLOTS_PER_THREAD: usize = 8;
/// How many of those slots lists and pages may hold.
const QUERIES_PER_THREAD: usize = 6;
/// Maximum lifetime of a slot while an owner is unreachable. Its work is probably waiting for that
/// owner, and must not delay requests to other owners.
const UNREACHABLE_OWNER_TIMEOUT: Duration = Duration::from_millis(200);

/// The kind of work that a slot is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotUse {
    /// Work on the owners of all of a user's rooms: a login or a room list.
    AllRooms,
    /// A page from a single owner.
    Page,
}

impl SlotUse {
    /// Returns how long a slot lasts if its work does not finish.
    ///
    /// Even the smallest node can complete the work for all slots in this time. A page that takes
    /// longer is probably waiting for the archive, which should not delay others.
    const fn timeout(self) -> Duration {
        match self {
            Self::AllRooms => Duration::from_secs(1),
            Self::Page => Duration::from_millis(50),
        }
    }
}

/// A slot's permits from [`Slots::free`] and, except for logins, from [`Slots::queries`].
#[derive(Debug)]
struct Permits {
    _slot: OwnedSemaphorePermit,
    _query: Option<OwnedSemaphorePermit>,
}

type Permit = Mutex<Option<Permits>>;

/// Permission for one session to have a login, lists or pages in progress.
///
/// A slot is released when it is dropped, when it times out, or when its user
/// acquires another. One user's sessions therefore cannot take all the slots, and the user's CPU
/// budget bounds their work instead.
#[derive(Debug)]
pub struct Slot(Arc<Permit>);

impl Slot {
    /// Returns whether this slot has been revoked.
    pub fn has_ended(&self) -> bool {
        locked(&self.0).is_none()
    }
}

/// A slot that was issued and may still be held.
#[derive(Debug)]
struct IssuedSlot {
    at: Duration,
    used_for: SlotUse,
    permit: Weak<Permit>,
}

impl IssuedSlot {
    fn end(&self) {
        if let Some(permit) = self.permit.upgrade() {
            locked(&permit).take();
        }
    }
}

/// A node's slots. Each connection waits for at most one, which bounds the queue.
#[derive(Debug)]
pub struct Slots {
    me: NodeId,
    free: Arc<Semaphore>,
    /// Lists and pages acquire one of these permits before waiting for `free`.
    queries: Arc<Semaphore>,
    /// Each user's latest slot, if it may still be held.
    taken: Mutex<Map<UserId, IssuedSlot>>,
    /// Ensures that only one login at a time competes with lists and pages for `free`.
    next_login: tokio::sync::Mutex<()>,
    /// Maximum wait for a slot, or `None` to wait indefinitely.
    wait_max: Option<Duration>,
    /// Set to a time shortly in the future whenever a login times out.
    rejects_until: Mutex<Duration>,
    warnings: Mutex<LogThrottle>,
    clock: NodeClock,
}

impl Slots {
    /// Creates the slots for a node with `threads` network threads.
    pub fn new(me: NodeId, threads: usize, wait_max: Option<Duration>, clock: NodeClock) -> Self {
        Self {
            me,
            free: Arc::new(Semaphore::new(SLOTS_PER_THREAD * threads)),
            queries: Arc::new(Semaphore::new(QUERIES_PER_THREAD * threads)),
            taken: Mutex::default(),
            next_login: tokio::sync::Mutex::default(),
            wait_max,
            rejects_until: Mutex::default(),
            warnings: Mutex::default(),
            clock,
        }
    }

    /// Returns a slot for a list or page if one is available without waiting.
    pub fn try_take(&self, user: &UserId, used_for: SlotUse) -> Option<Slot> {
        let permits = Permits {
            _query: Some(Arc::clone(&self.queries).try_acquire_owned().ok()?),
            _slot: Arc::clone(&self.free).try_acquire_owned().ok()?,
        };
        Some(self.begin(permits, user, used_for))
    }

    /// Returns whether the queue is so long that a new login would time out.
    pub fn is_overloaded(&self) -> bool {
        self.free.available_permits() == 0
            && self.clock.since_start() < *locked(&self.rejects_until)
    }

    /// Waits for a slot for a list or page. Returns `None` on timeout.
    pub async fn take(&self, user: &UserId, used_for: SlotUse) -> Option<Slot> {
        let permits = self.with_timeout(async {
            Some(Permits {
                _query: Some(Arc::clone(&self.queries).acquire_owned().await.ok()?),
                _slot: Arc::clone(&self.free).acquire_owned().await.ok()?,
            })
        });
        Some(self.begin(permits.await?, user, used_for))
    }

    /// Like [`Self::take`], for a login.
    pub async fn take_for_login(&self, user: &UserId) -> Option<Slot> {
        let permits = self.with_timeout(async {
            let _is_next = self.next_login.lock().await;
            Some(Permits {
                _query: None,
                _slot: Arc::clone(&self.free).acquire_owned().await.ok()?,
            })
        });
        let Some(permits) = permits.await else {
            *locked(&self.rejects_until) = self.clock.since_start() + RETRY_AFTER;
            return None;
        };
        Some(self.begin(permits, user, SlotUse::AllRooms))
    }

    async fn with_timeout(
        &self,
        waiting: impl Future<Output = Option<Permits>>,
    ) -> Option<Permits> {
        let waited = tokio::time::timeout(self.wait_max.unwrap_or(Duration::MAX), waiting).await;
        if waited.is_err()
            && let Some(times) = locked(&self.warnings).allow()
        {
            tracing::warn!(node = %self.me, times,
                "rejecting logins, lists or pages that waited for a slot for half of --handshake-timeout");
        }
        waited.ok()?
    }

    fn begin(&self, permits: Permits, user: &UserId, used_for: SlotUse) -> Slot {
        let slot = Slot(Arc::new(Mutex::new(Some(permits))));
        let at = self.clock.since_start();
        let permit = Arc::downgrade(&slot.0);
        let taken = IssuedSlot {
            at,
            used_for,
            permit,
        };
        // A user holds at most one slot, so revoke the previous one.
        if let Some(earlier) = locked(&self.taken).insert(user.account(), taken) {
            earlier.end();
        }
        slot
    }

    /// Revokes the slots that have timed out.
    pub fn expire(&self, now: Duration, reaches_all_owners: impl Fn() -> bool) {
        locked(&self.taken).retain(|_, taken| {
            let age = now.saturating_sub(taken.at);
            // A slot ends if its holder dropped it or it timed out. The timeout is shorter while an
            // owner is unreachable.
            let is_expired = taken.permit.strong_count() == 0
                || age >= taken.used_for.timeout()
                || age >= UNREACHABLE_OWNER_TIMEOUT && !reaches_all_owners();
            if is_expired {
                taken.end();
            }
            !is_expired
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::SlotUse::AllRooms;
    use super::*;
    use ringpost_net::runtime::clock::SystemClock;

    fn user(number: usize) -> UserId {
        UserId::new(&format!("u{number}")).unwrap()
    }

    fn new_slots(wait_max: Option<Duration>) -> Slots {
        let clock = NodeClock::start(Arc::new(SystemClock));
        Slots::new(NodeId::new("n1").unwrap(), 1, wait_max, clock)
    }

    /// Acquires login slots for distinct users until one would have to wait.
    fn log_in(slots: &Slots) -> Vec<Slot> {
        let users = (1..).map(user);
        users
            .map_while(|user| slots.take_for_login(&user).now_or_never()?)
            .collect()
    }

    fn all_taken(wait_max: Option<Duration>) -> (Slots, Vec<Slot>) {
        let slots = new_slots(wait_max);
        let taken = log_in(&slots);
        assert_eq!(taken.len(), SLOTS_PER_THREAD);
        (slots, taken)
    }

    #[tokio::test]
    async fn lists_and_pages_leave_some_slots_to_logins() {
        let slots = new_slots(None);
        let flooders = (100..140).map(user).collect::<Vec<_>>();
        let mut lists: Vec<_> = flooders
            .iter()
            .map(|user| slots.take(user, AllRooms).boxed())
            .collect();
        let served: Vec<_> = lists
            .iter_mut()
            .filter_map(|list| list.now_or_never()?)
            .collect();
        assert_eq!(served.len(), QUERIES_PER_THREAD);
        assert_eq!(log_in(&slots).len(), SLOTS_PER_THREAD - QUERIES_PER_THREAD);
    }

    #[tokio::test]
    async fn list_waits_behind_at_most_one_login() {
        let ((slots, mut taken), users) = (all_taken(None), [100, 101, 102].map(user));
        let mut waiting = [
            slots.take_for_login(&users[0]).boxed(),
            slots.take_for_login(&users[1]).boxed(),
            slots.take(&users[2], AllRooms).boxed(),
        ];
        let mut poll_all = || waiting.each_mut().map(|slot| slot.now_or_never().flatten());
        assert!(poll_all().iter().all(Option::is_none));
        taken.truncate(SLOTS_PER_THREAD - 2);
        assert!(slots.try_take(&user(0), AllRooms).is_none());
        assert!(matches!(poll_all(), [Some(_), None, Some(_)]));
    }

    #[tokio::test]
    async fn stuck_work_loses_its_slot_sooner_while_an_owner_is_unreachable() {
        for (after, reaches_all_owners) in [
            (AllRooms.timeout(), true),
            (UNREACHABLE_OWNER_TIMEOUT, false),
        ] {
            let (slots, taken) = all_taken(None);
            let first = locked(&slots.taken)[0].at;
            slots.expire(first + after / 2, || reaches_all_owners);
            assert!(!taken.iter().any(Slot::has_ended));
            slots.expire(slots.clock.since_start() + after, || reaches_all_owners);
            assert!(taken.iter().all(Slot::has_ended));
            assert!(slots.try_take(&user(0), AllRooms).is_some());
        }
    }

    #[test]
    fn sessions_of_a_user_share_one_slot() {
        let slots = new_slots(None);
        let taken: Vec<_> = (0..100)
            .map(|_| slots.try_take(&user(0), AllRooms).unwrap())
            .collect();
        assert_eq!(taken.iter().filter(|slot| !slot.has_ended()).count(), 1);
    }

    #[tokio::test]
    async fn timeout_signals_overload_until_a_slot_is_free() {
        let (slots, mut taken) = all_taken(Some(Duration::from_millis(1)));
        assert!(!slots.is_overloaded());
        assert!(slots.take_for_login(&user(0)).await.is_none());
        assert!(slots.is_overloaded());
        taken.pop();
        assert!(!slots.is_overloaded());
    }
}
