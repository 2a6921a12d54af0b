//! Detects process pauses: a stopped process, a suspended machine, or starved control threads.
//!
//! A backend that receives no response retries its request on another node and moves on. If this
//! node executed the original request after resuming, it could undo what the backend has done
//! since. The node cannot tell how long a request sat in the kernel's buffers, so it rejects every
//! request that may have been delayed.
//!
//! The control threads record a *beat* four times per second, and a gap of [`DELAY_MAX`] counts as
//! a pause. The service layer then aborts the affected backend requests, and the router stops
//! retrying their steps and messages.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_common::metrics::counters::Counters;
use ringpost_protocol::link::DELAY_MAX;

use crate::clock::NodeClock;

/// Interval between calls to [`PauseDetector::beat`] while clearing the backlog after a pause.
pub const BEAT: Duration = Duration::from_millis(50);
/// The normal beat interval. It is included in the measured gap, so a pause up to this much shorter
/// than [`DELAY_MAX`] may also be detected.
const NORMAL_BEAT: Duration = Duration::from_millis(250);
/// Number of beats after a pause (at least one second) during which the node is assumed to be
/// reading delayed requests. This is counted in beats rather than time, because threads that are
/// slow to read requests are also slow to beat.
const BACKLOG_BEATS: u32 = 20;

/// A simultaneous reading of the monotonic and wall clocks.
#[derive(Debug, Clone, Copy)]
struct Reading {
    since_start: Duration,
    unix_ms: u64,
}

impl Reading {
    fn of(clock: &NodeClock) -> Self {
        Self {
            since_start: clock.since_start(),
            unix_ms: clock.unix_ms(),
        }
    }

    /// Returns the time since `earlier` on whichever clock advanced more, because the monotonic
    /// clock may stop while the machine is suspended. As a side effect, setting the wall clock
    /// forward makes the node reject requests for a second.
    fn since(self, earlier: Self) -> Duration {
        let wall = Duration::from_millis(self.unix_ms.saturating_sub(earlier.unix_ms));
        wall.max(self.since_start.saturating_sub(earlier.since_start))
    }
}

#[derive(Debug, Default)]
struct State {
    /// `None` until the first beat. Without beats, no pause is ever detected.
    last_beat: Option<Reading>,
    /// Beats remaining out of [`BACKLOG_BEATS`].
    backlog_beats: u32,
    /// Requests read up to this time may have been delayed by a pause.
    stale_until: Duration,
}

/// Detects pauses of this node. No other lock is acquired while its lock is held.
#[derive(Debug)]
pub struct PauseDetector {
    me: NodeId,
    clock: NodeClock,
    counters: Arc<Counters>,
    state: Mutex<State>,
}

impl PauseDetector {
    pub(super) fn new(me: NodeId, clock: NodeClock, counters: Arc<Counters>) -> Self {
        Self {
            me,
            clock,
            counters,
            state: Mutex::default(),
        }
    }

    /// Records that the threads serving backends are running. Returns the delay until the next beat
    /// is due.
    pub fn beat(&self) -> Duration {
        if let Some(time) = self.record_beat() {
            self.counters.process_pauses.inc();
            tracing::warn!(node = %self.me, ?time,
                "this node was paused: rejecting the changes that backends requested in the meantime");
        }
        match locked(&self.state).backlog_beats {
            0 => NORMAL_BEAT,
            _ => BEAT,
        }
    }

    /// Records a beat, and waits until the next one is due.
    pub async fn beat_and_sleep(&self) {
        self.clock.sleep_aligned(self.beat()).await;
    }

    /// Records a beat, and returns the length of the pause that just ended, if any.
    fn record_beat(&self) -> Option<Duration> {
        let mut state = locked(&self.state);
        let now = Reading::of(&self.clock);
        let gap = now.since(state.last_beat.replace(now)?);
        if gap >= DELAY_MAX {
            state.backlog_beats = BACKLOG_BEATS;
            return Some(gap);
        }
        if state.backlog_beats > 0 {
            state.backlog_beats -= 1;
            state.stale_until = now.since_start;
        }
        None
    }

    /// Returns whether a request read now would be [stale](Self::is_stale).
    pub fn has_just_resumed(&self) -> bool {
        self.is_stale(self.clock.since_start())
    }

    /// Returns whether a request read at `read_at` (by `NodeClock::since_start`) may have been
    /// delayed by a pause, either before or after it was read. The caller may have retried it
    /// elsewhere, so it must have no further effect.
    pub fn is_stale(&self, read_at: Duration) -> bool {
        let state = locked(&self.state);
        // After a pause, a thread may reach a request before it reaches the overdue beat.
        let is_overdue = |beat| Reading::of(&self.clock).since(beat) >= DELAY_MAX;
        state.backlog_beats > 0
            || read_at <= state.stale_until
            || state.last_beat.is_some_and(is_overdue)
    }
}
