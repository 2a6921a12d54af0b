//! Ticks idle shards less often.
//!
//! Most shards have nothing to do on most ticks, and checking them 20 times per second would be an
//! idle node's largest cost. A shard that has not changed for 1.5 s becomes *idle* and is ticked
//! only twice per second, unless it is waiting for another node or the disk. Any change wakes it. A
//! timer longer than 1.5 s can therefore fire up to half a second late.
//!
//! While all shards are idle, the task that runs the ticks sleeps through the others as well, until
//! a shard wakes it.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::config::millis;
use tokio::sync::Notify;

/// Number of ticks (1.5 s) that a value stays awake after a change. This exceeds every retry delay.
pub const AWAKE_TICKS: u8 = 30;
/// Interval between ticks while idle. This bounds how late long timers, such as message expiry, can
/// fire.
pub const IDLE_TICK_MS: u64 = 500;

/// Wraps a value so that it receives every tick for a while after a change, and only occasional
/// ticks otherwise.
///
/// Any mutable access counts as a change, so callers cannot forget to wake it.
#[derive(Debug)]
pub struct Paced<T> {
    /// Ticks remaining out of [`AWAKE_TICKS`].
    awake_ticks: u8,
    /// Time of the last tick, in units of [`IDLE_TICK_MS`], so that all idle values run on the
    /// same tick.
    last_period: u64,
    /// Notified when the value stops being idle.
    woken: Arc<Notify>,
    value: T,
}

impl<T> Paced<T> {
    /// Wraps `value`, which starts out awake.
    pub fn new(value: T, woken: Arc<Notify>) -> Self {
        Self {
            awake_ticks: AWAKE_TICKS,
            last_period: 0,
            woken,
            value,
        }
    }

    /// Records a change.
    pub fn wake(&mut self) {
        if !self.is_awake() {
            self.woken.notify_one();
        }
        self.awake_ticks = AWAKE_TICKS;
    }

    /// Returns whether the value has changed recently.
    pub fn is_awake(&self) -> bool {
        self.awake_ticks > 0
    }

    /// Returns the value without waking it, for work such as the tick itself.
    pub fn without_waking(&mut self) -> &mut T {
        &mut self.value
    }

    /// Registers a tick and returns whether the value should run it.
    pub fn takes_tick(&mut self, now: Duration) -> bool {
        let period = millis(now) / IDLE_TICK_MS;
        let is_due = self.is_awake() || period != self.last_period;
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
