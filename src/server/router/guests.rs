//! Guests that wait until they are told to move. A guest is a session whose user another node owns.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use ringpost_base::util::lock::locked;
use ringpost_messaging::limits::rate::{Bucket, Rate};

use super::session::Session;

/// Minimum time that a guest stays where it is. Until then some nodes may not know the user's current owner yet.
pub const GUEST_TIME: Duration = Duration::from_secs(2);

/// The guests of this node, and the limit for their moves.
#[derive(Debug)]
pub struct GuestQueue {
    /// Guests, and when each is told to move, in this order. Ticks empty it at `rate`, and skip ended sessions.
    waiting: Mutex<VecDeque<(Instant, Weak<Session>)>>,
    rate: Rate,
    moves: Mutex<Bucket>,
}

impl GuestQueue {
    /// Creates an empty queue. After a pause, the moves of one second may happen at once.
    pub fn new(moves_per_second: u32) -> Self {
        Self {
            waiting: Mutex::default(),
            rate: Rate::new(moves_per_second, moves_per_second),
            moves: Mutex::default(),
        }
    }

    /// Adds a guest, which is due after [`GUEST_TIME`].
    pub fn push(&self, session: &Arc<Session>, now: Instant) {
        locked(&self.waiting).push_back((now + GUEST_TIME, Arc::downgrade(session)));
    }

    /// Takes the next guest that is due and has not ended.
    pub fn pop_due(&self, now: Instant) -> Option<Arc<Session>> {
        loop {
            let mut waiting = locked(&self.waiting);
            waiting.front().filter(|(due, _)| *due <= now)?;
            let (_, session) = waiting.pop_front()?;
            drop(waiting);
            if let Some(session) = session.upgrade() {
                return Some(session);
            }
        }
    }

    /// Returns a guest to the front, where it is due at once.
    pub fn put_back(&self, session: &Arc<Session>, now: Instant) {
        locked(&self.waiting).push_front((now, Arc::downgrade(session)));
    }

    /// Counts a move, unless that would exceed the rate. Returns whether it has.
    pub fn take_move(&self, since_start: Duration) -> bool {
        self.rate.take(&mut locked(&self.moves), since_start)
    }

    /// Forgets all guests.
    pub fn clear(&self) {
        locked(&self.waiting).clear();
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        locked(&self.waiting).is_empty()
    }
}
