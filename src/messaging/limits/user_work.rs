//! Each user's CPU budget on a node, in microseconds. All sessions of the user share it.
//!
//! The budget is charged with [measured](CpuCounter) time and a few [estimates](super::work). While
//! a user is in debt, the node does not read from the user's sessions; nothing is rejected. The
//! debt outlasts the sessions, so a reconnect gains nothing.
//!
//! A measurement comes too late for work that covers all of a user's rooms, which a hundred
//! sessions could start at once. Such work is [booked](UserBudget::book) in advance.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::UserId;
use ringpost_base::util::lock::locked;
use ringpost_base::util::map::{Map, Set};

use super::cpu::CpuCounter;
use super::overload::RecentWork;
use super::rate::{Bucket, PAUSE_MAX, Rate};
use super::work;

/// Shorter pauses are skipped, because their timers would cost more than the work.
pub const PAUSE_MIN: Duration = Duration::from_millis(8);
/// CPU time per second for each unit of `--message-rate`. The default rate gives 10 % of a core:
/// enough for four sessions that send messages one at a time at that rate.
const PER_MESSAGE_RATE_US: u32 = 500;
/// Burst allowance for each unit of `--message-burst`.
const PER_MESSAGE_BURST_US: u32 = 100;
/// The burst also lets this many sessions each join `--max-rooms-per-session` rooms.
const JOINING_SESSIONS: u32 = 10;
/// All anonymous clients together have the budget of this many users: half a core by default.
const ANONYMOUS_USERS: u32 = 5;
/// An anonymous account is *modest* while it stays within a user's rate and burst divided by these.
/// With the defaults that is about 25 messages a second, after a join of 1,000 rooms.
const MODEST_RATE_DIVISOR: u32 = 32;
const MODEST_BURST_DIVISOR: u32 = 4;
/// A `--message-rate` below this, its default, does not lower the budget, because joins would then
/// time out.
const MESSAGE_RATE_MIN: u32 = 200;

/// Returns the budget of each user, from the limits of a session: its rate and burst of messages,
/// and its rooms.
pub fn rate(message_rate: u32, message_burst: u32, rooms: usize) -> Rate {
    let (per_second, burst) = limit(message_rate, message_burst, rooms);
    Rate::new(per_second, burst)
}

/// Returns the microseconds that a user may use per second, and in a burst.
fn limit(message_rate: u32, message_burst: u32, rooms: usize) -> (u32, u32) {
    let message_rate = message_rate.max(MESSAGE_RATE_MIN);
    let for_joins = work::of_rooms(rooms.max(1000)).saturating_mul(JOINING_SESSIONS);
    let for_messages = message_burst.saturating_mul(PER_MESSAGE_BURST_US);
    (
        message_rate.saturating_mul(PER_MESSAGE_RATE_US),
        for_joins.saturating_add(for_messages),
    )
}

/// The work that all anonymous clients of a node have caused, and its limit: that of [`ANONYMOUS_USERS`] users.
///
/// A few addresses can use up this budget, so modest accounts do not have to wait for it. Modest accounts have a lower rate
/// of their own. If the user's rate were the measure, any number of accounts could run at that rate and escape this limit.
#[derive(Debug, Clone)]
pub struct AnonymousBudget {
    rate: Rate,
    modest_rate: Rate,
    used: Arc<Mutex<Bucket>>,
}

impl AnonymousBudget {
    /// Derives the limit from those of a session, as [`rate`] does.
    pub fn new(message_rate: u32, message_burst: u32, rooms: usize) -> Self {
        let (per_second, burst) = limit(message_rate, message_burst, rooms);
        Self {
            rate: Rate::new(
                per_second.saturating_mul(ANONYMOUS_USERS),
                burst.saturating_mul(ANONYMOUS_USERS),
            ),
            modest_rate: Rate::new(
                per_second / MODEST_RATE_DIVISOR,
                burst / MODEST_BURST_DIVISOR,
            ),
            used: Arc::default(),
        }
    }

    /// Charges the work of an account. Returns the time until either all accounts
    /// together are within their limit, or this account is modest again.
    pub fn charge(&self, account: &UserBudget, cost: u32, now: Duration) -> Duration {
        let of_all = self.rate.charge(&mut locked(&self.used), cost, now);
        let modest = &mut locked(&account.spent).of_modest_rate;
        of_all.min(self.modest_rate.charge(modest, cost, now))
    }
}

/// The work that one user has caused, and the number of rooms in which its sessions
/// listen as members. The user's sessions share it.
#[derive(Debug, Clone, Default)]
pub struct UserBudget {
    spent: Arc<Mutex<Spent>>,
    measured: CpuCounter,
}

#[derive(Debug, Default)]
struct Spent {
    of_rate: Bucket,
    /// Only for an anonymous account; see [`AnonymousBudget`].
    of_modest_rate: Bucket,
    /// What `of_rate` will be when all booked work is done.
    booked: Bucket,
    /// The end of the last turn that [`UserBudget::queue_for_turn`] has handed out.
    turns_end: Duration,
    recent: RecentWork,
    member_listeners: usize,
}

impl UserBudget {
    /// Returns the counter for the user's measured CPU time. Whoever calls [`Self::charge`] drains it.
    pub fn measured(&self) -> &CpuCounter {
        &self.measured
    }

    /// Charges an estimate and measured time. Returns the user's *debt*: the time until the user is
    /// within the budget again, as in [`Rate::charge`].
    pub fn charge(
        &self,
        rate: &Rate,
        estimate_us: u32,
        measured_us: u32,
        now: Duration,
    ) -> Duration {
        let spent = &mut *locked(&self.spent);
        // Load shedding compares users with backends, for which there are only estimates.
        spent.recent.add(estimate_us, now);
        rate.charge(
            &mut spent.of_rate,
            estimate_us.saturating_add(measured_us),
            now,
        )
    }

    /// Returns how long a session that has found this debt must wait, at most [`PAUSE_MAX`].
    ///
    /// No session starts work while the user is in debt, so the debt is about the cost of one turn.
    /// Spacing the sessions by that much serves them round-robin. If all woke together, the one that
    /// caused the debt could always go first, and starve the others.
    pub fn queue_for_turn(&self, debt: Duration, now: Duration) -> Duration {
        let turns_end = &mut locked(&self.spent).turns_end;
        let wait = turns_end.saturating_sub(now).max(debt);
        if wait <= PAUSE_MAX {
            *turns_end = now + wait + debt;
        }
        wait.min(PAUSE_MAX)
    }

    /// Returns the work that was charged in the last seconds; see [`RecentWork`].
    pub fn recent_work(&self, now: Duration) -> f64 {
        locked(&self.spent).recent.add(0, now)
    }

    /// Books large work before it is done. Returns the time until its turn, which comes after
    /// the user's debt and all earlier bookings. The caller still charges the work when it
    /// does it. Returns `None`, and books nothing, if the wait would exceed `wait_max`.
    pub fn book(
        &self,
        rate: &Rate,
        cost: u32,
        wait_max: Duration,
        now: Duration,
    ) -> Option<Duration> {
        let spent = &mut *locked(&self.spent);
        spent.booked = spent.booked.max(spent.of_rate);
        rate.book(&mut spent.booked, cost, wait_max, now)
    }

    /// Returns the number of pairs of a session and a room in which that session listens because the user is a member.
    pub fn member_listeners(&self) -> usize {
        locked(&self.spent).member_listeners
    }

    /// Changes [`Self::member_listeners`].
    pub fn count_member_listeners(&self, change: isize) {
        let count = &mut locked(&self.spent).member_listeners;
        *count = count.saturating_add_signed(change);
    }

    /// Charges an estimate. Returns the part to refund, as [`Rate::reserve`] does.
    pub fn reserve(&self, rate: &Rate, cost: u32, now: Duration) -> u32 {
        rate.reserve(&mut locked(&self.spent).of_rate, cost, now)
    }

    /// Takes back an estimate that was charged before.
    pub fn refund(&self, rate: &Rate, cost: u32) {
        rate.refund(&mut locked(&self.spent).of_rate, cost);
    }

    fn is_paid(&self, now: Duration) -> bool {
        let spent = locked(&self.spent);
        spent.of_rate.max(spent.booked).is_full(now) && spent.of_modest_rate.is_full(now)
    }
}

/// The budgets of the users of one shard who have a session, or had one some seconds ago.
#[derive(Debug, Default)]
pub struct UserBudgets {
    /// Each budget with the number of the user's sessions.
    by_user: Map<UserId, (UserBudget, usize)>,
    /// Users without a session whose debt may not be paid yet.
    gone: Set<UserId>,
}

impl UserBudgets {
    /// Returns the budget for a new session.
    pub fn open(&mut self, user: &UserId) -> UserBudget {
        self.gone.swap_remove(user);
        let (budget, sessions) = self.by_user.entry(user.clone()).or_default();
        *sessions += 1;
        budget.clone()
    }

    /// Records the end of a session.
    pub fn close(&mut self, user: &UserId) {
        if let Some((_, sessions)) = self.by_user.get_mut(user) {
            *sessions -= 1;
            if *sessions == 0 {
                self.gone.insert(user.clone());
            }
        }
    }

    /// Forgets the users who have neither a session nor a debt.
    pub fn expire(&mut self, now: Duration) {
        self.gone.retain(|user| {
            let budget = self.by_user.get(user);
            let is_paid = budget.is_none_or(|(budget, _)| budget.is_paid(now));
            if is_paid {
                self.by_user.swap_remove(user);
            }
            !is_paid
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    #[test]
    fn a_debt_outlasts_the_sessions_and_is_forgotten_when_it_is_paid() {
        let (rate, mut budgets) = (Rate::new(10, 10), UserBudgets::default());
        let [busy, other] = ["busy", "other"].map(|name| UserId::new(name).unwrap());
        let debt = budgets.open(&busy).charge(&rate, 30, 0, NOW);
        assert_eq!(debt, Duration::from_secs(2));
        assert!(budgets.open(&other).charge(&rate, 0, 0, NOW).is_zero());
        budgets.close(&busy);
        budgets.expire(NOW);
        assert_eq!(budgets.open(&busy).charge(&rate, 0, 0, NOW), debt);
        budgets.close(&busy);
        budgets.expire(2 * NOW);
        assert!(budgets.by_user.keys().eq([&other]));
    }

    #[test]
    fn booked_work_takes_turns_after_the_debt_and_work_that_is_rejected_takes_none() {
        let (rate, budget) = (Rate::new(10, 10), UserBudget::default());
        budget.charge(&rate, 20, 0, NOW);
        let book = |now| budget.book(&rate, 30, Duration::from_secs(8), now);
        let waits = [NOW; 5].map(|now| book(now).map(|wait| wait.as_secs()));
        assert_eq!(waits, [Some(1), Some(4), Some(7), None, None]);
        assert_eq!(budget.charge(&rate, 0, 0, NOW), Duration::from_secs(1));
        assert_eq!(book(NOW + Duration::from_secs(10)), Some(Duration::ZERO));
    }

    #[test]
    fn a_flooding_session_takes_turns_with_the_users_other_sessions() {
        let (budget, debt) = (UserBudget::default(), Duration::from_secs(1));
        let wait_at = |second| {
            let now = NOW + Duration::from_secs(second);
            budget.queue_for_turn(debt, now).as_secs()
        };
        let (flooding, quiet) = (wait_at(0), wait_at(0));
        let flooding_again = flooding + wait_at(flooding);
        assert_eq!([flooding, quiet, flooding_again], [1, 2, 3]);
        assert_eq!([0; 4].map(wait_at), [4, 5, 5, 5]);
    }

    #[test]
    fn a_session_that_sends_the_largest_messages_at_its_rate_is_not_slowed_down() {
        let (rate, budget) = (rate(200, 1000, 1000), UserBudget::default());
        let cost = work::of_message(64 * 1024);
        for number in 0..10_000 {
            let now = NOW + number * Duration::from_millis(5);
            assert!(budget.charge(&rate, cost, 0, now).is_zero());
        }
    }

    #[test]
    fn a_few_greedy_addresses_do_not_stall_a_modest_anonymous_client() {
        let all = AnonymousBudget::new(200, 1000, 1000);
        let greedy: [UserBudget; 7] = Default::default();
        let visitor = UserBudget::default();
        for round in 0..10 {
            let now = NOW + round * Duration::from_secs(5);
            for account in &greedy {
                all.charge(account, 100 * work::of_rooms(1000), now);
            }
            assert!(all.charge(&greedy[0], 0, now) > Duration::from_secs(4));
            let visit = work::SESSION_US + work::of_rooms(50) + 10 * work::PAGE_US;
            assert!(all.charge(&visitor, visit, now).is_zero());
        }
    }

    #[test]
    fn many_addresses_that_each_keep_to_the_rate_of_a_user_are_slowed_down() {
        let (all, own) = (AnonymousBudget::new(200, 1000, 1000), rate(200, 1000, 1000));
        let accounts: Vec<_> = (0..100).map(|_| UserBudget::default()).collect();
        let mut pause = Duration::ZERO;
        for step in 0..100 {
            let now = NOW + step * Duration::from_millis(10);
            for account in &accounts {
                assert!(account.charge(&own, 1000, 0, now).is_zero());
                pause = all.charge(account, 1000, now);
            }
        }
        assert!(pause > Duration::from_secs(1), "{pause:?}");
    }

    #[test]
    fn the_message_rate_of_a_load_test_turns_the_limit_off() {
        let (rate, budget) = (rate(1_000_000, 1_000_000, 1000), UserBudget::default());
        let all_of_64_cores = 64_000_000;
        for second in 0..10 {
            let now = NOW + Duration::from_secs(second);
            assert!(budget.charge(&rate, 0, all_of_64_cores, now).is_zero());
        }
    }
}
