//! Charges work to the user of a session. See [`crate::limits::user_work`].

use std::time::Duration;

use crate::config::Config;
use crate::id::UserId;
use crate::limits::rate::Rate;
use crate::limits::user_work::{self, AnonymousBudget, UserBudget};
use crate::runtime::clock::NodeClock;

/// The limit for the work that each user may cause on this node. The budgets are in the sessions.
#[derive(Debug)]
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

    /// Charges work to a user. Returns the time until the user is within the limit again.
    pub fn charge(&self, user: &UserId, budget: &UserBudget, cost: u32) -> Duration {
        let now = self.clock.since_start();
        let pause = budget.charge(&self.rate, cost, now);
        if user.is_anonymous() {
            return pause.max(self.anonymous.charge(budget, cost, now));
        }
        pause
    }

    /// See [`UserBudget::book`].
    pub fn book(&self, budget: &UserBudget, cost: u32, wait_max: Duration) -> Option<Duration> {
        budget.book(&self.rate, cost, wait_max, self.clock.since_start())
    }

    /// See [`UserBudget::reserve`].
    pub fn reserve(&self, budget: &UserBudget, estimate: u32) -> u32 {
        budget.reserve(&self.rate, estimate, self.clock.since_start())
    }

    /// Takes back what [`Self::reserve`] has charged.
    pub fn refund(&self, budget: &UserBudget, charged: u32) {
        budget.refund(&self.rate, charged);
    }
}
