//! Notices that this node has stood still: a stopped process, a paused machine, or control threads that did not get to run.
//!
//! A backend that gets no answer repeats its call at another node, and goes on. If this node carried out the first try when it
//! wakes, it could undo what the backend has done since. The node cannot tell how long a call has waited in the kernel, so it
//! refuses every call that may have.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_protocol::link::DELAY_MAX;

use crate::runtime::clock::NodeClock;

/// Time between two calls of [`PauseDetector::beat`] in the backlog of a standstill.
pub const BEAT: Duration = Duration::from_millis(50);
/// The same at other times. It is part of the gap between two beats, so a pause may count that is this much shorter than [`DELAY_MAX`].
const CALM_BEAT: Duration = Duration::from_millis(250);
/// Number of beats after a standstill, at least a second, in which the node reads the calls that have waited in the kernel.
/// These are beats and not a time, because threads that are slow to read the calls are slow to beat as well.
const BACKLOG_BEATS: u32 = 20;

/// Both clocks of a node at one moment.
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

    /// The monotonic clock may stop while a machine is suspended, so the wall clock counts too. If somebody sets that one
    /// forward, the node refuses calls for a second without need.
    fn since(self, earlier: Self) -> Duration {
        let wall = Duration::from_millis(self.unix_ms.saturating_sub(earlier.unix_ms));
        wall.max(self.since_start.saturating_sub(earlier.since_start))
    }
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the first beat. A router that nobody beats never stands still.
    last_beat: Option<Reading>,
    /// What is left of [`BACKLOG_BEATS`].
    backlog_beats: u32,
    /// The calls that were read up to this time may have waited through a standstill.
    stale_until: Duration,
}

/// The standstills of a node. No other lock is taken under its own.
#[derive(Debug)]
pub(crate) struct PauseDetector {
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

    /// Records that the threads which serve backends run. Returns the time after which they must call this again.
    pub fn beat(&self) -> Duration {
        if let Some(time) = self.record_beat() {
            self.counters.standstills.inc();
            tracing::warn!(node = %self.me, ?time,
                "this node has stood still: it refuses the changes that backends have asked for meanwhile");
        }
        match locked(&self.state).backlog_beats {
            0 => CALM_BEAT,
            _ => BEAT,
        }
    }

    /// Returns the length of the standstill that has just ended, if there was one.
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

    /// Returns whether a call that this node reads now is [stale](Self::is_stale).
    pub fn has_just_woken(&self) -> bool {
        self.is_stale(self.clock.since_start())
    }

    /// Returns whether a call that the node has read at `read_at`, by `NodeClock::since_start`, may have waited through a
    /// standstill, then or since. Its caller may have repeated it elsewhere, so it must change nothing any more.
    pub fn is_stale(&self, read_at: Duration) -> bool {
        let state = locked(&self.state);
        // After a standstill the threads may get to a call before they get to the beat that is overdue.
        let is_overdue = |beat| Reading::of(&self.clock).since(beat) >= DELAY_MAX;
        state.backlog_beats > 0
            || read_at <= state.stale_until
            || state.last_beat.is_some_and(is_overdue)
    }
}
