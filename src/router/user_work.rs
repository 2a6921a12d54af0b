//! Charges work to the user of a session. See [`crate::limits::user_work`].

use std::time::Duration;

use super::session::Session;
use super::state::Router;

impl Router {
    /// Charges work to the session's user. Returns the time until the user is within the limit again.
    pub(crate) fn charge_user(&self, session: &Session, cost: u32) -> Duration {
        (session.budget).charge(&self.user_work_rate, cost, self.since_start())
    }

    /// Counts a requested page until [`Self::end_page`]. Its size is not known yet, so the user is charged an estimate.
    /// Otherwise a user could request hundreds of pages before the first one counts. Returns the part that was charged.
    #[must_use]
    pub(super) fn begin_page(&self, session: &Session, estimate: u32) -> u32 {
        session.await_page();
        (session.budget).reserve(&self.user_work_rate, estimate, self.since_start())
    }

    /// Replaces the estimate that [`Self::begin_page`] has returned with the cost of the page.
    pub(super) fn end_page(&self, session: &Session, estimate: u32, cost: u32) {
        session.budget.refund(&self.user_work_rate, estimate);
        self.charge_user(session, cost);
        session.end_page();
    }
}
