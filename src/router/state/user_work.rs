//! Charges work to the user of a session. See [`crate::limits::user_work`].

use std::time::Duration;

use crate::config::Config;
use crate::limits::rate::Rate;
use crate::limits::user_work::{self, AnonymousBudget};
use crate::router::session::Session;
use crate::runtime::clock::NodeClock;

/// The limit for the work that each user may cause on this node. The budgets are in the sessions. Cheap to clone.
#[derive(Debug, Clone)]
pub struct UserWork {
    rate: Rate,
    anonymous: AnonymousBudget,
    clock: NodeClock,
}

impl UserWork {
    /// Derives the limit from the limits for messages and rooms.
    pub fn new(config: &Config, clock: NodeClock) -> Self {
        let (limits, rooms) = (&config.limits, config.room.per_session_max);
        let rate = user_work::rate(limits.message_rate, limits.message_burst, rooms);
        Self {
            rate,
            anonymous: AnonymousBudget::new(limits.message_rate, limits.message_burst, rooms),
            clock,
        }
    }

    /// Charges work to the session's user. Returns the time until the user is within the limit again.
    pub fn charge(&self, session: &Session, cost: u32) -> Duration {
        let now = self.clock.since_start();
        let pause = session.budget.charge(&self.rate, cost, now);
        if session.user().is_anonymous() {
            return pause.max(self.anonymous.charge(&session.budget, cost, now));
        }
        pause
    }

    /// Books large work of the session's user; see [`user_work::UserBudget::book`].
    pub fn book(&self, session: &Session, cost: u32, wait_max: Duration) -> Option<Duration> {
        (session.budget).book(&self.rate, cost, wait_max, self.clock.since_start())
    }

    /// Counts a requested page until [`Self::end_page`]. Its size is not known yet, so the user is charged an estimate.
    /// Otherwise a user could request hundreds of pages before the first one counts. Returns the part that was charged.
    #[must_use]
    pub fn begin_page(&self, session: &Session, estimate: u32) -> u32 {
        session.await_page();
        (session.budget).reserve(&self.rate, estimate, self.clock.since_start())
    }

    /// Replaces the estimate that [`Self::begin_page`] has returned with the cost of the page.
    pub fn end_page(&self, session: &Session, estimate: u32, cost: u32) {
        session.budget.refund(&self.rate, estimate);
        self.charge(session, cost);
        session.end_page();
    }
}
