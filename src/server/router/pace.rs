//! Lets the ticks pass over state in which nothing happens.
//!
//! Most shards of most nodes have nothing due, and to find that out 20 times a second would be the largest cost of an idle node.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use ringpost_base::config::millis;

/// Number of ticks that follow each change, 1.5 s. That is longer than the pause before any retry.
pub const AWAKE_TICKS: u8 = 30;
/// Time between two ticks after that, in milliseconds. What waits for longer, such as the expiry of a message, is at most so late.
pub const RESTING_TICK_MS: u64 = 500;

/// A value that gets each tick for a while after a change, and otherwise *rests* and gets few of them.
///
/// Each mutable access counts as a change, so no caller has to remember to wake it.
#[derive(Debug)]
pub struct Paced<T> {
    /// What is left of [`AWAKE_TICKS`].
    awake_ticks: u8,
    /// The time of the last tick, in units of [`RESTING_TICK_MS`]. So all values that rest get the same tick.
    last_period: u64,
    value: T,
}

impl<T> Paced<T> {
    /// Begins awake.
    pub fn new(value: T) -> Self {
        Self {
            awake_ticks: AWAKE_TICKS,
            last_period: 0,
            value,
        }
    }

    /// Records a change.
    pub fn wake(&mut self) {
        self.awake_ticks = AWAKE_TICKS;
    }

    /// Returns the value for the work of a tick, which must not keep it awake.
    pub fn without_waking(&mut self) -> &mut T {
        &mut self.value
    }

    /// Counts a tick, and returns whether the value gets it.
    pub fn takes_tick(&mut self, now: Duration) -> bool {
        let period = millis(now) / RESTING_TICK_MS;
        let is_due = self.awake_ticks > 0 || period != self.last_period;
        self.awake_ticks = self.awake_ticks.saturating_sub(1);
        self.last_period = period;
        is_due
    }
}

impl<T> Deref for Paced<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Paced<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.wake();
        &mut self.value
    }
}
