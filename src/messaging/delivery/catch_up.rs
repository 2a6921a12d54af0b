//! When a listener that is behind may fetch its next page, and who pays for it.
//!
//! A page that a client has asked for with `since` is a *replay*, and counts for its user. Other pages are needed because
//! of what others send. They count against one budget of the node, which each tick refills. The rooms of a session take
//! turns, and so do the sessions that wait for the node's budget.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringpost_base::id::{RoomName, SessionId};
use ringpost_base::util::map::Set;
use ringpost_protocol::client::room::PAGE_BYTES;

use super::room::Purpose;
use super::subscriber::DELIVERY_BYTES;
use crate::limits::work;
use crate::subsystem::SessionHandle;

/// With so many queued bytes, a session gets no earlier messages of rooms until its client has read more. With half of
/// them, it gets no stored messages of its inbox.
pub const PACED_BYTES: usize = 2 * DELIVERY_BYTES;
/// The node's budget for one tick, in [estimated](work) microseconds: 4 MiB of large messages, or
/// about 6,000 small ones.
const TICK_WORK: u64 = 20 * 1024;
/// The work that is charged for a fetch until its page has arrived. Most pages are nearly empty.
const FETCH_WORK: u32 = 4 * work::PAGE_US;
/// Pages for one session that may be under way. Its queue has space for all of them.
const PAGES_MAX: usize = 8;
/// Pages for one session while its `join` is not answered. Most of them are empty, and a client may return to 1,000 rooms.
const JOINING_PAGES_MAX: usize = 64;
/// A user's debt of work up to which a `join` fetches its first pages at once, because it has a deadline.
const JOINING_DEBT_MAX: Duration = Duration::from_secs(1);

/// Whether a listener may fetch a page now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    Granted,
    /// It tries again when the client has read more, when a page has arrived, or with the next tick.
    Later,
    /// Its session has space, so it should get a turn in the [`CatchUpQueue`].
    Queue,
}

/// The work for pages that is charged to the node and not yet paid by a tick. All shards share it.
#[derive(Debug, Default)]
pub struct CatchUpBudget(AtomicU64);

impl CatchUpBudget {
    /// Pays the work of one tick.
    pub fn refill(&self) {
        self.refund(TICK_WORK);
    }

    /// Returns whether further pages may be fetched in this tick.
    pub fn lasts(&self) -> bool {
        self.0.load(Ordering::Relaxed) < TICK_WORK
    }

    /// Decides whether a session may fetch a page of a room now. If not, the room waits for its turn.
    ///
    /// The join of a token's rooms (`is_claimed`) must not wait for space in the outbox, which drains only after its answer. It
    /// adds at most one page there: that of the last room.
    pub(super) fn ask(
        &self,
        now: Duration,
        (session, room): (&impl SessionHandle, &RoomName),
        purpose: Purpose,
        is_claimed: bool,
    ) -> Permission {
        if purpose == Purpose::Check {
            return Permission::Granted;
        }
        let pages = session.pending_bytes() / PAGE_BYTES;
        let is_full = session.queued_bytes() >= PACED_BYTES;
        let debt = session.charge(0);
        if purpose == Purpose::Join {
            let may =
                (is_claimed || !is_full) && pages < JOINING_PAGES_MAX && debt <= JOINING_DEBT_MAX;
            return if may {
                Permission::Granted
            } else {
                Permission::Later
            };
        }
        let has_space = pages < PAGES_MAX && !is_full;
        let may = session.change_subscriptions(|all| {
            let may = all.queue_for_turn(room)
                && has_space
                && match purpose {
                    Purpose::Replay => all.may_replay(debt, now),
                    _ => self.lasts(),
                };
            if may {
                all.give_up_turn(room);
            }
            may
        });
        if may {
            session.let_inbox_go_next();
            return Permission::Granted;
        }
        if is_full {
            // If the outbox has drained meanwhile, the next tick goes on.
            session.pause_delivery();
        }
        if has_space {
            Permission::Queue
        } else {
            Permission::Later
        }
    }

    /// Charges an estimate for a page. Returns it for [`Self::end_fetch`].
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

    /// Takes back the estimate of [`Self::begin_fetch`].
    pub(super) fn end_fetch(&self, session: &impl SessionHandle, purpose: Purpose, charged: u32) {
        if purpose == Purpose::Lag {
            self.refund(FETCH_WORK.into());
        }
        if purpose != Purpose::Check {
            session.end_page(charged);
        }
    }

    /// Charges a page to the user or the node. A page that the client does not get costs its user at most as much as a
    /// request for one. That leaves time for a `join` of many rooms, and still limits a user who repeats it.
    pub(super) fn charge_page(
        &self,
        session: &impl SessionHandle,
        purpose: Purpose,
        cost: u32,
        is_taken: bool,
    ) {
        if purpose == Purpose::Lag {
            self.spend(cost);
        } else {
            session.charge(if is_taken {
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
        let less = |spent: u64| Some(spent.saturating_sub(cost));
        // `less` never fails.
        let _ = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }
}

/// The sessions that have space in their outbox and a room that waits for a page, each once. An ended one leaves at its turn.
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

    /// Takes the session that has waited longest.
    pub fn pop(&mut self) -> Option<Arc<S>> {
        let session = self.sessions.pop_front()?;
        self.ids.swap_remove(&session.id());
        Some(session)
    }

    pub fn len(&self) -> usize {
        self.sessions.len()
    }
}
