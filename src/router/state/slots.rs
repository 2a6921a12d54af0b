//! Lets logins, lists and pages take turns, so that thousands of them at once do not hold up messages.
//!
//! Each of these causes work at many owners, which nothing could put off once it has begun. So only a few are under way at a
//! time. The others wait in the order of their arrival, where they cost nothing.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::overload::RETRY_AFTER;
use crate::runtime::clock::NodeClock;
use crate::util::lock::locked;

/// Slots at a time for each network thread. The lists of so many members of 50 rooms take about 50 ms of a processor.
const SLOTS_PER_THREAD: usize = 32;
/// A slot ends after this time although its work has not. That work probably waits for an owner that is down, and must not hold
/// up the requests for other owners.
const SLOT_TIME: Duration = Duration::from_millis(500);

type Permit = Mutex<Option<OwnedSemaphorePermit>>;

/// The right to have logins, lists or pages of one session under way. It ends when it is dropped, or after [`SLOT_TIME`].
#[derive(Debug)]
pub struct Slot(Arc<Permit>);

impl Slot {
    /// Returns whether the time of this slot is over.
    pub fn has_ended(&self) -> bool {
        locked(&self.0).is_none()
    }
}

/// The slots of a node. Each connection waits for at most one, which bounds the queue.
#[derive(Debug)]
pub struct Slots {
    free: Arc<Semaphore>,
    /// The slots of the last [`SLOT_TIME`], each with its end.
    begun: Mutex<VecDeque<(Duration, Weak<Permit>)>>,
    /// `None` if nobody is ever refused.
    wait_max: Option<Duration>,
    /// Somebody has waited in vain shortly before this time.
    refuses_until: Mutex<Duration>,
    clock: NodeClock,
}

impl Slots {
    /// Creates the slots of a node with so many network threads.
    pub fn new(threads: usize, wait_max: Option<Duration>, clock: NodeClock) -> Self {
        Self {
            free: Arc::new(Semaphore::new(SLOTS_PER_THREAD * threads)),
            begun: Mutex::default(),
            wait_max,
            refuses_until: Mutex::default(),
            clock,
        }
    }

    /// Returns a slot if one is free, and nobody waits for it.
    pub fn try_take(&self) -> Option<Slot> {
        let permit = Arc::clone(&self.free).try_acquire_owned().ok()?;
        Some(self.begin(permit))
    }

    /// Returns whether the queue is so long that a new request would wait in vain.
    pub fn is_overloaded(&self) -> bool {
        self.free.available_permits() == 0
            && self.clock.since_start() < *locked(&self.refuses_until)
    }

    /// Waits for a slot. Returns `None` if that takes too long, and at once if it has just taken too long for somebody else.
    pub async fn take(&self) -> Option<Slot> {
        if self.is_overloaded() {
            return None;
        }
        let permit = Arc::clone(&self.free).acquire_owned();
        let Ok(permit) = tokio::time::timeout(self.wait_max.unwrap_or(Duration::MAX), permit).await
        else {
            *locked(&self.refuses_until) = self.clock.since_start() + RETRY_AFTER;
            return None;
        };
        permit.ok().map(|permit| self.begin(permit))
    }

    fn begin(&self, permit: OwnedSemaphorePermit) -> Slot {
        let permit = Arc::new(Mutex::new(Some(permit)));
        let end = self.clock.since_start() + SLOT_TIME;
        locked(&self.begun).push_back((end, Arc::downgrade(&permit)));
        Slot(permit)
    }

    /// Ends the slots whose time is over.
    pub fn expire(&self, now: Duration) {
        let mut begun = locked(&self.begun);
        let over = begun.partition_point(|(end, _)| *end <= now);
        for permit in begun.drain(..over).filter_map(|(_, slot)| slot.upgrade()) {
            locked(&permit).take();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::runtime::clock::SystemClock;

    fn all_taken(wait_max: Option<Duration>) -> (Slots, Vec<Slot>) {
        let slots = Slots::new(1, wait_max, NodeClock::start(Arc::new(SystemClock)));
        let taken: Vec<_> = std::iter::from_fn(|| slots.try_take()).collect();
        assert_eq!(taken.len(), SLOTS_PER_THREAD);
        (slots, taken)
    }

    #[tokio::test]
    async fn a_slot_that_ends_goes_to_whoever_has_waited() {
        let (slots, mut taken) = all_taken(None);
        let mut waiting = slots.take().boxed();
        assert!((&mut waiting).now_or_never().is_none());
        taken.pop();
        assert!(slots.try_take().is_none());
        assert!(waiting.await.is_some());
    }

    #[test]
    fn work_that_is_stuck_loses_its_slot() {
        let (slots, taken) = all_taken(None);
        slots.expire(slots.clock.since_start() + SLOT_TIME);
        assert!(taken.iter().all(Slot::has_ended));
        assert!(slots.try_take().is_some());
    }

    #[tokio::test]
    async fn after_a_wait_in_vain_others_are_refused_at_once_until_a_slot_is_free() {
        let (slots, mut taken) = all_taken(Some(Duration::from_millis(1)));
        assert!(!slots.is_overloaded());
        assert!(slots.take().await.is_none());
        assert!(matches!(slots.take().now_or_never(), Some(None)));
        taken.pop();
        assert!(slots.take().await.is_some());
    }
}
