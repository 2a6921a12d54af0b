//! Charges work to a session's user. See [`ringpost_messaging::limits::user_work`].

use std::time::Duration;

use ringpost_base::limits::rate::Rate;
use ringpost_common::config::Config;
use ringpost_common::id::UserId;
use ringpost_messaging::limits::user_work::{self, AnonymousBudget, UserBudget};

use crate::clock::NodeClock;

/// The rate limit on each user's CPU usage on this node. The per-user budgets are held by the
/// sessions.
#[derive(Debug)]
pub struct UserWork {
    rate: Rate,
    anonymous: AnonymousBudget,
    clock: NodeClock,
}

impl UserWork {
    /// Derives the rate from the message and room limits.
    pub fn new(config: &Config, clock: NodeClock) -> Self {
        let limits = &config.limits;
        let rooms = config.room.per_session_max;
        let rate = user_work::rate(limits.message_rate, limits.message_burst, rooms);
        Self {
            rate,
            anonymous: AnonymousBudget::new(limits.message_rate, limits.message_burst, rooms),
            clock,
        }
    }

    /// Charges a user for `estimate_us`, plus the time measured since the last call. Returns the
    /// user's debt.
    pub fn charge(&self, user: &UserId, budget: &UserBudget, estimate_us: u32) -> Duration {
        let now = self.clock.since_start();
        let measured_us = budget.measured().take_us();
        let debt = budget.charge(&self.rate, estimate_us, measured_us, now);
        if user.is_anonymous() {
            let total_us = estimate_us.saturating_add(measured_us);
            return debt.max(self.anonymous.charge(budget, total_us, now));
        }
        debt
    }

    /// See [`UserBudget::book`].
    pub fn book(&self, budget: &UserBudget, cost: u32, wait_max: Duration) -> Option<Duration> {
        budget.book(&self.rate, cost, wait_max, self.clock.since_start())
    }

    /// See [`UserBudget::reserve`].
    pub fn reserve(&self, budget: &UserBudget, estimate: u32) -> u32 {
        budget.reserve(&self.rate, estimate, self.clock.since_start())
    }

    /// Refunds an amount charged by [`Self::reserve`].
    pub fn refund(&self, budget: &UserBudget, charged: u32) {
        budget.refund(&self.rate, charged);
    }
}
