//! Lets logins, lists and pages take turns, so that thousands of them at once do not hold up messages.
//!
//! Each of these causes work at many owners, which nothing could put off once it has begun. So only a few are under way at a
//! time. The others wait in the order of their arrival, where they cost nothing. Lists and pages go before logins, because the
//! later requests of their sessions wait behind them. But they never have all slots, so a flood of them cannot lock others out.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ringpost_base::id::{NodeId, UserId};
use ringpost_base::util::lock::locked;
use ringpost_base::util::map::Map;
use ringpost_messaging::limits::overload::RETRY_AFTER;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::clock::NodeClock;
use crate::runtime::log_throttle::LogThrottle;

/// Slots for each network thread. The logins of so many members of 50 rooms take about 60 ms of a processor.
const SLOTS_PER_THREAD: usize = 8;
/// How many of those lists and pages may have.
const QUERIES_PER_THREAD: usize = 6;
/// While an owner cannot be reached, no slot lasts longer than this. Its work probably waits for that owner, and must not hold up
/// the requests for others.
const TIME_WITHOUT_OWNER: Duration = Duration::from_millis(200);

/// What a slot is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotUse {
    /// Work at the owners of all rooms of a user: a login, or the list of its conversations.
    AllRooms,
    /// A page from one owner.
    Page,
}

impl SlotUse {
    /// Returns the time after which a slot ends although its work has not. Even the smallest node can do the work of all slots
    /// in this time. A page that takes longer probably waits for the archive, which is no reason to hold up others.
    const fn time(self) -> Duration {
        match self {
            Self::AllRooms => Duration::from_secs(1),
            Self::Page => Duration::from_millis(50),
        }
    }
}

/// What a slot holds of [`Slots::free`] and, unless it is for a login, of [`Slots::queries`].
#[derive(Debug)]
struct Permits {
    _slot: OwnedSemaphorePermit,
    _query: Option<OwnedSemaphorePermit>,
}

type Permit = Mutex<Option<Permits>>;

/// The right to have logins, lists or pages of one session under way. It ends when it is dropped, after [its time](SlotUse::time), or when
/// its user gets another. So the sessions of one user cannot take all slots; the limit of a user's work bounds what they do.
#[derive(Debug)]
pub struct Slot(Arc<Permit>);

impl Slot {
    /// Returns whether the time of this slot is over.
    pub fn has_ended(&self) -> bool {
        locked(&self.0).is_none()
    }
}

/// A slot that may not have ended yet.
#[derive(Debug)]
struct Taken {
    at: Duration,
    used_for: SlotUse,
    permit: Weak<Permit>,
}

impl Taken {
    fn end(&self) {
        if let Some(permit) = self.permit.upgrade() {
            locked(&permit).take();
        }
    }
}

/// The slots of a node. Each connection waits for at most one, which bounds the queue.
#[derive(Debug)]
pub struct Slots {
    me: NodeId,
    free: Arc<Semaphore>,
    /// A list or a page has one of these before it waits for `free`.
    queries: Arc<Semaphore>,
    /// The last slot of each user who may still have it.
    taken: Mutex<Map<UserId, Taken>>,
    /// Held by the one login that waits for `free` among the lists and pages.
    next_login: tokio::sync::Mutex<()>,
    /// `None` if nobody is ever refused.
    wait_max: Option<Duration>,
    /// A login has waited in vain shortly before this time.
    rejects_until: Mutex<Duration>,
    warnings: Mutex<LogThrottle>,
    clock: NodeClock,
}

impl Slots {
    /// Creates the slots of a node with so many network threads.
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

    /// Returns a slot for a list or a page if one is free, and nobody waits for it.
    pub fn try_take(&self, user: &UserId, used_for: SlotUse) -> Option<Slot> {
        let permits = Permits {
            _query: Some(Arc::clone(&self.queries).try_acquire_owned().ok()?),
            _slot: Arc::clone(&self.free).try_acquire_owned().ok()?,
        };
        Some(self.begin(permits, user, used_for))
    }

    /// Returns whether the queue is so long that a new login would wait in vain.
    pub fn is_overloaded(&self) -> bool {
        self.free.available_permits() == 0
            && self.clock.since_start() < *locked(&self.rejects_until)
    }

    /// Waits for a slot for a list or a page. Returns `None` if that takes too long.
    pub async fn take(&self, user: &UserId, used_for: SlotUse) -> Option<Slot> {
        let permits = self.in_time(async {
            Some(Permits {
                _query: Some(Arc::clone(&self.queries).acquire_owned().await.ok()?),
                _slot: Arc::clone(&self.free).acquire_owned().await.ok()?,
            })
        });
        Some(self.begin(permits.await?, user, used_for))
    }

    /// Like [`Self::take`], for a login.
    pub async fn take_for_login(&self, user: &UserId) -> Option<Slot> {
        let permits = self.in_time(async {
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

    async fn in_time(&self, waiting: impl Future<Output = Option<Permits>>) -> Option<Permits> {
        let waited = tokio::time::timeout(self.wait_max.unwrap_or(Duration::MAX), waiting).await;
        if waited.is_err()
            && let Some(times) = locked(&self.warnings).allow()
        {
            tracing::warn!(node = %self.me, times,
                "logins, lists or pages are refused, because they have waited for their turn for half of --handshake-timeout");
        }
        waited.ok()?
    }

    fn begin(&self, permits: Permits, user: &UserId, used_for: SlotUse) -> Slot {
        let slot = Slot(Arc::new(Mutex::new(Some(permits))));
        let (at, permit) = (self.clock.since_start(), Arc::downgrade(&slot.0));
        let taken = Taken {
            at,
            used_for,
            permit,
        };
        if let Some(earlier) = locked(&self.taken).insert(user.account(), taken) {
            earlier.end();
        }
        slot
    }

    /// Ends the slots whose time is over.
    pub fn expire(&self, now: Duration, reaches_all_owners: impl Fn() -> bool) {
        locked(&self.taken).retain(|_, taken| {
            let age = now.saturating_sub(taken.at);
            let is_over = taken.permit.strong_count() == 0
                || age >= taken.used_for.time()
                || age >= TIME_WITHOUT_OWNER && !reaches_all_owners();
            if is_over {
                taken.end();
            }
            !is_over
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::SlotUse::AllRooms;
    use super::*;
    use crate::runtime::clock::SystemClock;

    fn user(number: usize) -> UserId {
        UserId::new(&format!("u{number}")).unwrap()
    }

    fn new_slots(wait_max: Option<Duration>) -> Slots {
        let clock = NodeClock::start(Arc::new(SystemClock));
        Slots::new(NodeId::new("n1").unwrap(), 1, wait_max, clock)
    }

    /// Gives as many slots to the logins of different users as they get without waiting.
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
        let (slots, flooders) = (new_slots(None), (100..140).map(user).collect::<Vec<_>>());
        let lists = flooders
            .iter()
            .map(|user| slots.take(user, AllRooms).boxed());
        let mut lists: Vec<_> = lists.collect();
        let served = lists.iter_mut().filter_map(|list| list.now_or_never()?);
        let served: Vec<_> = served.collect();
        assert_eq!(served.len(), QUERIES_PER_THREAD);
        assert_eq!(log_in(&slots).len(), SLOTS_PER_THREAD - QUERIES_PER_THREAD);
    }

    #[tokio::test]
    async fn a_list_waits_for_only_one_of_the_logins_before_it() {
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
    async fn work_that_is_stuck_loses_its_slot_and_sooner_while_an_owner_is_missing() {
        for (after, reaches_all_owners) in [(AllRooms.time(), true), (TIME_WITHOUT_OWNER, false)] {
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
    fn the_sessions_of_one_user_have_one_slot_together() {
        let slots = new_slots(None);
        let taken: Vec<_> = (0..100)
            .map(|_| slots.try_take(&user(0), AllRooms).unwrap())
            .collect();
        assert_eq!(taken.iter().filter(|slot| !slot.has_ended()).count(), 1);
    }

    #[tokio::test]
    async fn after_a_wait_in_vain_there_is_overload_until_a_slot_is_free() {
        let (slots, mut taken) = all_taken(Some(Duration::from_millis(1)));
        assert!(!slots.is_overloaded());
        assert!(slots.take_for_login(&user(0)).await.is_none());
        assert!(slots.is_overloaded());
        taken.pop();
        assert!(!slots.is_overloaded());
    }
}
