//! The node's budget for listeners of rooms that have fallen behind.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::id::SessionId;
use crate::router::session::Session;
use crate::util::map::Set;

/// The node's budget for one tick, in units of [`work`](crate::limits::work): 4 MiB of large messages, or about 6,000 small ones.
pub const TICK_WORK: i64 = 64 * 1024;

/// The node's budget for pages that are no replay, and the sessions that wait.
#[derive(Debug, Default)]
pub struct CatchUps {
    /// Work that is charged and not yet paid by a tick.
    pub spent: i64,
    /// Sessions with space in their outbox and a room that waits, each once. An ended one is dropped at its turn.
    pub sessions: VecDeque<Arc<Session>>,
    pub queued: Set<SessionId>,
}
