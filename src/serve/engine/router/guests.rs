//! The queue of guest sessions waiting to be redirected. A *guest* is a session whose user is owned
//! by another node.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use ringpost_base::limits::rate::{Bucket, Rate};
use ringpost_base::util::lock::locked;

use super::session::Session;

/// Minimum time before a guest is redirected, so that all nodes can learn of the user's current
/// owner first.
pub const GUEST_TIME: Duration = Duration::from_secs(2);

/// This node's guest sessions, with a rate limit on their redirects.
#[derive(Debug)]
pub struct GuestQueue {
    /// Guests in order of their due time. Ticks drain the queue at `rate`, skipping sessions that
    /// have ended.
    waiting: Mutex<VecDeque<(Instant, Weak<Session>)>>,
    rate: Rate,
    moves: Mutex<Bucket>,
}

impl GuestQueue {
    /// Creates an empty queue that allows bursts of up to one second's worth of redirects.
    pub fn new(moves_per_second: u32) -> Self {
        Self {
            waiting: Mutex::default(),
            rate: Rate::new(moves_per_second, moves_per_second),
            moves: Mutex::default(),
        }
    }

    /// Adds a guest, which becomes due after [`GUEST_TIME`].
    pub fn push(&self, session: &Arc<Session>, now: Instant) {
        locked(&self.waiting).push_back((now + GUEST_TIME, Arc::downgrade(session)));
    }

    /// Removes and returns the next guest that is due and still open.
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

    /// Puts a guest back at the front of the queue, due immediately.
    pub fn put_back(&self, session: &Arc<Session>, now: Instant) {
        locked(&self.waiting).push_front((now, Arc::downgrade(session)));
    }

    /// Counts a redirect against the rate limit. Returns `false` if it would exceed the limit.
    pub fn take_move(&self, since_start: Duration) -> bool {
        self.rate.take(&mut locked(&self.moves), since_start)
    }

    /// Removes all guests from the queue.
    pub fn clear(&self) {
        locked(&self.waiting).clear();
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        locked(&self.waiting).is_empty()
    }
}
