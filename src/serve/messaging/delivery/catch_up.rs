//! Pacing for listeners that are catching up: when they may fetch a page, and who is charged for
//! it.
//!
//! A page that the client requested with `since` is a *replay*, and is charged to its user. Any
//! other page is needed because of other users' traffic, so it is charged to a node-wide budget
//! that refills on every tick. A session's rooms are served round-robin, as are the sessions
//! waiting for the node's budget.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringpost_base::util::map::Set;
use ringpost_common::id::{RoomName, SessionId};
use ringpost_protocol::client::room::PAGE_BYTES;

use super::room::Purpose;
use super::subscriber::DELIVERY_BYTES;
use crate::limits::work;
use crate::subsystem::SessionHandle;

/// Outbox size, in bytes, at which room catch-up pauses until the client has read more. Inbox
/// delivery pauses at half this size.
pub const PACED_BYTES: usize = 2 * DELIVERY_BYTES;
/// The node's budget per tick, in [estimated](work) microseconds. It covers 4 MiB of large
/// messages, or about 6,000 small ones.
const TICK_WORK: u64 = 20 * 1024;
/// Provisional charge for a fetch until its page arrives. Most pages are nearly empty.
const FETCH_WORK: u32 = 4 * work::PAGE_US;
/// Maximum number of pages in flight per session. The outbox is large enough for all of them.
const PAGES_MAX: usize = 8;
/// Replaces [`PAGES_MAX`] while a `join` is pending. Most of these pages are empty, and a
/// reconnecting client may rejoin 1,000 rooms.
const JOINING_PAGES_MAX: usize = 64;
/// CPU debt up to which a `join` still fetches its first pages immediately. Unlike other fetches, a
/// `join` has a deadline.
const JOINING_DEBT_MAX: Duration = Duration::from_secs(1);

/// Whether a listener may fetch a page now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FetchDecision {
    Granted,
    /// Retry when the client has read more, when a page arrives, or on the next tick.
    Later,
    /// The session has capacity, so it should wait for its turn in the [`CatchUpQueue`].
    Queue,
}

/// Catch-up work that has been charged to the node and not yet paid off by a tick. Shared by all
/// shards.
#[derive(Debug, Default)]
pub struct CatchUpBudget(AtomicU64);

impl CatchUpBudget {
    /// Pays off one tick's worth of work.
    pub fn refill(&self) {
        self.refund(TICK_WORK);
    }

    /// Returns whether more pages may be fetched during this tick.
    pub fn has_remaining(&self) -> bool {
        self.0.load(Ordering::Relaxed) < TICK_WORK
    }

    /// Decides whether `session` may fetch a page of `room` now. If not, the room waits for its
    /// turn.
    ///
    /// A join of the rooms listed in the token (`is_token_join`) must not wait for outbox space,
    /// because the outbox only starts to drain after that join's reply. It adds at most one page to
    /// the outbox, for the last room.
    pub(super) fn request_fetch(
        &self,
        now: Duration,
        session: &impl SessionHandle,
        room: &RoomName,
        purpose: Purpose,
        is_token_join: bool,
    ) -> FetchDecision {
        if purpose == Purpose::Check {
            return FetchDecision::Granted;
        }
        let pages = session.pending_bytes() / PAGE_BYTES;
        let is_full = session.queued_bytes() >= PACED_BYTES;
        // Charging 0 just reads the CPU debt, which is the time until the user is back within
        // budget.
        let debt = session.charge(0);
        // A `join` has a deadline, so its first page skips the round-robin and has looser limits.
        if purpose == Purpose::Join {
            let allowed = (is_token_join || !is_full)
                && pages < JOINING_PAGES_MAX
                && debt <= JOINING_DEBT_MAX;
            return if allowed {
                FetchDecision::Granted
            } else {
                FetchDecision::Later
            };
        }
        // Any other page needs three things: it is this room's turn, the session has capacity, and
        // whoever pays for the page has budget left.
        let has_capacity = pages < PAGES_MAX && !is_full;
        let allowed = session.change_subscriptions(|all| {
            let allowed = all.queue_for_turn(room)
                && has_capacity
                && match purpose {
                    Purpose::Replay => all.may_replay(debt, now),
                    _ => self.has_remaining(),
                };
            if allowed {
                all.cancel_turn(room);
            }
            allowed
        });
        if allowed {
            session.prioritize_inbox();
            return FetchDecision::Granted;
        }
        if is_full {
            // If the outbox has drained in the meantime, the next tick resumes catch-up.
            session.pause_delivery();
        }
        if has_capacity {
            FetchDecision::Queue
        } else {
            FetchDecision::Later
        }
    }

    /// Charges the estimated cost of a page. Returns the amount to pass to [`Self::end_fetch`].
    pub(super) fn begin_fetch(&self, session: &impl SessionHandle, purpose: Purpose) -> u32 {
        match purpose {
            Purpose::Check => 0,
            Purpose::Join | Purpose::Replay => session.begin_page(FETCH_WORK),
            Purpose::Lag => {
                self.spend(FETCH_WORK);
                session.begin_page(0)
            }
        }
    }

    /// Refunds the estimate charged by [`Self::begin_fetch`].
    pub(super) fn end_fetch(&self, session: &impl SessionHandle, purpose: Purpose, charged: u32) {
        if purpose == Purpose::Lag {
            self.refund(FETCH_WORK.into());
        }
        if purpose != Purpose::Check {
            session.end_page(charged);
        }
    }

    /// Charges the cost of a page to the user or the node.
    ///
    /// If the page is discarded instead of delivered, the user is charged no more than the cost of
    /// requesting it. This leaves enough budget to join many rooms, but still throttles a user who
    /// does so repeatedly.
    pub(super) fn charge_page(
        &self,
        session: &impl SessionHandle,
        purpose: Purpose,
        cost: u32,
        is_delivered: bool,
    ) {
        if purpose == Purpose::Lag {
            self.spend(cost);
        } else {
            session.charge(if is_delivered {
                cost
            } else {
                cost.min(work::PAGE_US)
            });
        }
    }

    fn spend(&self, cost: u32) {
        self.0.fetch_add(cost.into(), Ordering::Relaxed);
    }

    fn refund(&self, cost: u64) {
        let subtract = |spent: u64| Some(spent.saturating_sub(cost));
        // The closure always returns `Some`, so the update cannot fail.
        let _ = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
    }
}

/// A queue of sessions that have outbox space and a room waiting for a page. Each session appears
/// at most once. Closed sessions are dropped when they reach the front.
#[derive(Debug)]
pub struct CatchUpQueue<S> {
    sessions: VecDeque<Arc<S>>,
    ids: Set<SessionId>,
}

impl<S> Default for CatchUpQueue<S> {
    fn default() -> Self {
        Self {
            sessions: VecDeque::new(),
            ids: Set::default(),
        }
    }
}

impl<S: SessionHandle> CatchUpQueue<S> {
    pub fn push(&mut self, session: Arc<S>) {
        if self.ids.insert(session.id()) {
            self.sessions.push_back(session);
        }
    }

    /// Removes and returns the session that has waited longest.
    pub fn pop(&mut self) -> Option<Arc<S>> {
        let session = self.sessions.pop_front()?;
        self.ids.swap_remove(&session.id());
        Some(session)
    }

    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }
}
