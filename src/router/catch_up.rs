//! Decides when a member of a room may fetch a page of missed messages.
//!
//! A page that a client has asked for with `since` is a *replay*, and counts for its user. Other pages are needed because
//! of what others send. They count against one budget of the node, which each tick refills. The rooms of a session take
//! turns, and so do the sessions that wait for the node's budget.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{FEED_BYTES, Router, Session};
use crate::id::{RoomName, SessionId, StreamKey};
use crate::limits::work;
use crate::subscriptions::rooms::{Fetch, JOINING_PAGES_MAX, PAGE_BYTES, PAGES_MAX, Purpose};
use crate::util::lock::locked;
use crate::util::map::Set;

/// The node's budget for one tick, in units of [`work`]: 4 MiB of large messages, or about 6,000 small ones.
const TICK_WORK: i64 = 64 * 1024;
/// The work that is charged for a fetch until its page has arrived. Most pages are nearly empty.
const FETCH_WORK: u32 = 4 * work::PAGE;
/// A user's debt of work up to which a `join` fetches its first pages at once, because it has a deadline.
const JOINING_DEBT_MAX: Duration = Duration::from_secs(1);

/// The node's budget for pages that are no replay, and the sessions that wait.
#[derive(Debug, Default)]
pub(super) struct CatchUps {
    /// Work that is charged and not yet paid by a tick.
    spent: i64,
    /// Sessions with space in their outbox and a room that waits, each once. An ended one is dropped at its turn.
    sessions: VecDeque<Arc<Session>>,
    queued: Set<SessionId>,
}

/// The rooms of one session that wait for their next page.
#[derive(Debug, Default)]
pub(super) struct RoomTurns {
    /// The next one first. Only rooms that the session is in.
    rooms: Set<RoomName>,
    /// When the user's debt, as the waiting replay has found it, is paid.
    replay_at: Option<Duration>,
}

impl RoomTurns {
    pub fn remove(&mut self, room: &RoomName) {
        self.rooms.shift_remove(room);
    }

    /// Returns whether a replay may go on. It waits only for the debt that it has found, so that other sessions of the
    /// user cannot hold it up for ever.
    fn may_replay(&mut self, debt: Duration, now: Duration) -> bool {
        let may = debt.is_zero() || *self.replay_at.get_or_insert(now + debt) <= now;
        if may {
            self.replay_at = None;
        }
        may
    }
}

impl Router {
    /// Returns whether a session may fetch a page of a room now. If not, the room waits for its turn.
    pub(super) fn may_fetch(&self, session: &Arc<Session>, room: &RoomName, why: Purpose) -> bool {
        let pages = session.pending().1 / PAGE_BYTES;
        let is_full = session.outbox().bytes() >= FEED_BYTES;
        let (debt, now) = (self.charge_user(session, 0), self.since_start());
        if why == Purpose::Join {
            let debt = debt.saturating_sub(JOINING_DEBT_MAX);
            return pages < JOINING_PAGES_MAX && !is_full && debt.is_zero();
        }
        let has_space = pages < PAGES_MAX && !is_full;
        let has_budget = locked(&self.catch_ups).spent < TICK_WORK;
        let take_turn = |turns: &mut RoomTurns| {
            let is_next = turns.rooms.insert_full(room.clone()).0 == 0 && has_space;
            let may = match why {
                Purpose::Replay => is_next && turns.may_replay(debt, now),
                _ => is_next && has_budget,
            };
            if may {
                turns.remove(room);
            }
            may
        };
        let may = session.with_turns(room, take_turn) == Some(true);
        if may {
            session.is_inbox_next.store(true, Ordering::Relaxed);
        } else if is_full {
            // If the outbox has drained meanwhile, the next tick goes on.
            session.hungry.store(true, Ordering::Relaxed);
        } else if has_space {
            let mut all = locked(&self.catch_ups);
            if all.queued.insert(session.id()) {
                all.sessions.push_back(Arc::clone(session));
            }
        }
        may
    }

    /// Charges an estimate for a page of another node. Returns it for [`Self::end_fetch`].
    pub(super) fn begin_fetch(&self, session: &Session, fetch: &Fetch) -> u32 {
        if fetch.purpose != Purpose::Lag {
            return self.begin_page(session, FETCH_WORK);
        }
        session.await_page();
        locked(&self.catch_ups).spent += i64::from(FETCH_WORK);
        FETCH_WORK
    }

    /// Takes back the estimate of [`Self::begin_fetch`].
    pub(super) fn end_fetch(&self, session: &Session, fetch: &Fetch, estimate: u32) {
        if fetch.purpose != Purpose::Lag {
            return self.end_page(session, estimate, 0);
        }
        let mut all = locked(&self.catch_ups);
        all.spent = (all.spent - i64::from(estimate)).max(0);
        drop(all);
        session.end_page();
    }

    /// Charges a page to the user or the node. A page that the client does not get costs its user at most as much as a
    /// request for one. That leaves time for a `join` of many rooms, and still limits a user who repeats it.
    pub(super) fn charge_page(&self, session: &Session, fetch: &Fetch, cost: u32, is_taken: bool) {
        if fetch.purpose == Purpose::Lag {
            locked(&self.catch_ups).spent += i64::from(cost);
        } else {
            self.charge_user(session, if is_taken { cost } else { cost.min(work::PAGE) });
        }
    }

    /// Fetches pages for the waiting rooms of a session in turn, until one has to wait. The caller holds no shard's lock.
    pub(super) fn feed_rooms(&self, session: &Session) {
        let next = || session.read_turns(|turns| turns.rooms.first().cloned());
        while let Some(room) = next() {
            let waits = self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
                self.settle_room(shard, ctx, &room, Some(session.id()))
            });
            if next().as_ref() != Some(&room) {
                continue;
            }
            // A room that needs no page now gives up its turn.
            if waits || session.with_turns(&room, |it| it.remove(&room)).is_none() {
                return;
            }
        }
    }

    /// Gives at most `count` waiting sessions a turn, while the node's budget lasts. The caller holds no shard's lock.
    pub(super) fn feed_waiting_sessions(&self, count: usize) {
        let count = count.min(locked(&self.catch_ups).sessions.len());
        for _ in 0..count {
            let mut all = locked(&self.catch_ups);
            if all.spent >= TICK_WORK {
                return;
            }
            let Some(session) = all.sessions.pop_front() else {
                return;
            };
            all.queued.swap_remove(&session.id());
            drop(all);
            self.feed_rooms(&session);
        }
    }

    /// Refills the node's budget. The sessions that have waited longest use it first.
    pub(super) fn tick_catch_ups(&self) {
        let mut all = locked(&self.catch_ups);
        all.spent = (all.spent - TICK_WORK).max(0);
        drop(all);
        self.feed_waiting_sessions(usize::MAX);
    }
}
