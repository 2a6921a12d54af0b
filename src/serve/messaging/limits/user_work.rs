//! Per-user CPU budgets, in microseconds. All of a user's sessions on a node share one budget.
//!
//! The budget is a token bucket that refills at a fixed rate:
//!
//! 1. A session does some work, and then charges the [measured](CpuCounter) time and a few
//!    [estimates](super::work) to the budget.
//! 2. If that overdraws the bucket, the user is in *debt*. We express the debt as the time that the
//!    bucket needs to recover.
//! 3. While the user is in debt, the node stops reading from the user's sessions, but rejects
//!    nothing. The sessions then resume one after another, each in its own *turn*.
//!
//! The debt outlives the sessions, so reconnecting does not clear it.
//!
//! Measurement comes too late for work that touches all of a user's rooms, because a hundred
//! sessions could start it simultaneously. Such work is [booked](UserBudget::book) in advance.
//!
//! A user who returns to hundreds of passive rooms needs far more than the burst, but only once,
//! because the rooms then stay active. Those activations draw on an [`Allowance`] first.
//!
//! Anonymous clients have no lasting user ID, so those from one address share an *account*, which
//! has one user's budget. All accounts also draw on a common `AnonymousBudget`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::limits::rate::{Bucket, PAUSE_MAX, Rate};
use ringpost_base::util::lock::locked;
use ringpost_base::util::map::{Map, Set};
use ringpost_common::id::UserId;

use super::cpu::CpuCounter;
use super::overload::RecentWork;
use super::work;

/// Shorter pauses are skipped, because their timers would cost more than the work.
pub const PAUSE_MIN: Duration = Duration::from_millis(8);
/// CPU time per second for each unit of `--message-rate`. The default rate yields 10% of a core,
/// which is enough for four sessions sending unbatched messages at that rate.
const PER_MESSAGE_RATE_US: u32 = 500;
/// Burst allowance for each unit of `--message-burst`.
const PER_MESSAGE_BURST_US: u32 = 100;
/// The burst is also large enough for this many sessions to each join `--max-rooms-per-session`
/// rooms.
const JOINING_SESSIONS: u32 = 10;
/// The combined budget of all anonymous clients, as a multiple of one user's. This is half a core
/// by default.
const ANONYMOUS_USERS: u32 = 5;
/// An anonymous account is *modest* while it stays within a user's rate and burst divided by these
/// values. With the defaults, that allows joining 1,000 rooms and then sending about 25 messages
/// per second.
const MODEST_RATE_DIVISOR: u32 = 32;
const MODEST_BURST_DIVISOR: u32 = 4;
/// The default `--message-rate`. Lower settings do not shrink the budget, because joins would time
/// out.
const MESSAGE_RATE_MIN: u32 = 200;
/// The size of an [`Allowance`], which covers the default `--max-rooms-per-user` and their queries.
const ALLOWANCE_US: u32 = 2500 * work::ACTIVATION_US;
/// How long an [`Allowance`] takes to refill, which is the default `--passivate-after`. It therefore
/// adds 6% to a user's sustained budget.
const ALLOWANCE_REFILL_S: u32 = 15 * 60;

/// Derives the per-user CPU budget from a session's message rate, message burst and room limit.
pub fn rate(message_rate: u32, message_burst: u32, rooms: usize) -> Rate {
    let (per_second, burst) = limit(message_rate, message_burst, rooms);
    Rate::new(per_second, burst)
}

/// Returns a user's allowance in microseconds, as `(per_second, burst)`.
fn limit(message_rate: u32, message_burst: u32, rooms: usize) -> (u32, u32) {
    let message_rate = message_rate.max(MESSAGE_RATE_MIN);
    let for_joins = work::subscribe_cost(rooms.max(1000)).saturating_mul(JOINING_SESSIONS);
    let for_messages = message_burst.saturating_mul(PER_MESSAGE_BURST_US);
    (
        message_rate.saturating_mul(PER_MESSAGE_RATE_US),
        for_joins.saturating_add(for_messages),
    )
}

/// The CPU budget shared by all of a node's anonymous clients, which equals that of
/// [`ANONYMOUS_USERS`] users.
///
/// A few addresses can exhaust this budget, so modest accounts do not have to wait for it. The
/// threshold for being modest is well below the per-user rate. Otherwise, any number of accounts
/// could each run at the per-user rate and bypass this limit.
#[derive(Debug, Clone)]
pub struct AnonymousBudget {
    rate: Rate,
    modest_rate: Rate,
    used: Arc<Mutex<Bucket>>,
}

impl AnonymousBudget {
    /// Derives the budget from a session's limits, like [`rate`].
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

    /// Charges work to an account. Returns the time until either the shared budget is out of debt
    /// or this account is modest again, whichever comes first.
    pub fn charge(&self, account: &UserBudget, cost: u32, now: Duration) -> Duration {
        let shared_debt = self.rate.charge(&mut locked(&self.used), cost, now);
        let modest = &mut locked(&account.usage).modest_bucket;
        shared_debt.min(self.modest_rate.charge(modest, cost, now))
    }
}

/// One user's CPU usage and member listener count, shared by all of the user's sessions.
#[derive(Debug, Clone, Default)]
pub struct UserBudget {
    usage: Arc<Mutex<Usage>>,
    measured: CpuCounter,
}

#[derive(Debug, Default)]
struct Usage {
    bucket: Bucket,
    /// Used only for anonymous accounts. See [`AnonymousBudget`].
    modest_bucket: Bucket,
    /// The value that `bucket` will have once all booked work is done.
    booked: Bucket,
    /// When the last turn scheduled by [`UserBudget::queue_for_turn`] ends.
    turns_end: Duration,
    recent: RecentWork,
    member_listeners: usize,
    /// Boxed to keep idle users small.
    allowance: Option<Box<Allowance>>,
}

/// A second bucket, which pays only for activating the user's rooms.
#[derive(Debug, Default)]
struct Allowance {
    bucket: Bucket,
    measured: CpuCounter,
}

impl Allowance {
    /// Pays for the time measured since the last call, or returns it if the bucket is empty.
    fn settle(&mut self, now: Duration) -> u32 {
        let cost = self.measured.take_us();
        let rate = Rate::new(ALLOWANCE_US / ALLOWANCE_REFILL_S, ALLOWANCE_US);
        let paid = rate.book(&mut self.bucket, cost, Duration::ZERO, now);
        paid.map_or(cost, |_| 0)
    }
}

impl UserBudget {
    /// Returns the counter for the user's measured CPU time. The caller of [`Self::charge`] is
    /// responsible for draining it.
    pub fn measured(&self) -> &CpuCounter {
        &self.measured
    }

    /// Returns the counter for activating the rooms that the user is a member of. [`Self::charge`]
    /// drains it.
    pub fn activations(&self) -> CpuCounter {
        let allowance = &mut locked(&self.usage).allowance;
        allowance.get_or_insert_default().measured.clone()
    }

    /// Charges estimated and measured time. Returns the user's *debt*, which is the time until the
    /// user is back within budget. See [`Rate::charge`].
    pub fn charge(
        &self,
        rate: &Rate,
        estimate_us: u32,
        measured_us: u32,
        now: Duration,
    ) -> Duration {
        let usage = &mut *locked(&self.usage);
        // Record only the estimate: load shedding compares users with backends, whose work is never
        // measured.
        usage.recent.add(estimate_us, now);
        let unpaid_us = usage.allowance.as_mut().map_or(0, |it| it.settle(now));
        let cost = estimate_us.saturating_add(measured_us);
        rate.charge(&mut usage.bucket, cost.saturating_add(unpaid_us), now)
    }

    /// Returns how long a session that has observed `debt` must wait for its turn, up to
    /// [`PAUSE_MAX`].
    ///
    /// No session starts work while the user is in debt, so the debt approximates the cost of one
    /// turn. Spacing the sessions that far apart serves them round-robin. If they all woke
    /// together, the session that caused the debt could always go first and starve the others.
    pub fn queue_for_turn(&self, debt: Duration, now: Duration) -> Duration {
        let turns_end = &mut locked(&self.usage).turns_end;
        // Wait for both the debt and the turns already scheduled, and then claim the next turn. If
        // it is too far off, wake at the cap without claiming one.
        let wait = turns_end.saturating_sub(now).max(debt);
        if wait <= PAUSE_MAX {
            *turns_end = now + wait + debt;
        }
        wait.min(PAUSE_MAX)
    }

    /// Returns the work charged in the last few seconds. See [`RecentWork`].
    pub fn recent_work(&self, now: Duration) -> f64 {
        locked(&self.usage).recent.add(0, now)
    }

    /// Books expensive work in advance. Returns how long to wait before starting it, which covers
    /// the user's debt and all earlier bookings. If that exceeds `wait_max`, books nothing and
    /// returns `None`.
    ///
    /// The caller must still charge the work when it runs.
    pub fn book(
        &self,
        rate: &Rate,
        cost: u32,
        wait_max: Duration,
        now: Duration,
    ) -> Option<Duration> {
        let usage = &mut *locked(&self.usage);
        // Bookings queue behind the work that has already been charged.
        usage.booked = usage.booked.max(usage.bucket);
        rate.book(&mut usage.booked, cost, wait_max, now)
    }

    /// Returns the number of (session, room) pairs in which the session listens because the user is
    /// a member.
    pub fn member_listeners(&self) -> usize {
        locked(&self.usage).member_listeners
    }

    /// Adjusts [`Self::member_listeners`] by `change`.
    pub fn count_member_listeners(&self, change: isize) {
        let count = &mut locked(&self.usage).member_listeners;
        *count = count.saturating_add_signed(change);
    }

    /// Charges an estimate, and returns the refundable amount. See [`Rate::reserve`].
    pub fn reserve(&self, rate: &Rate, cost: u32, now: Duration) -> u32 {
        rate.reserve(&mut locked(&self.usage).bucket, cost, now)
    }

    /// Refunds a previously charged estimate.
    pub fn refund(&self, rate: &Rate, cost: u32) {
        rate.refund(&mut locked(&self.usage).bucket, cost);
    }

    fn is_paid(&self, now: Duration) -> bool {
        let usage = locked(&self.usage);
        let allowance = usage.allowance.as_ref().map_or_default(|it| it.bucket);
        let buckets = [usage.bucket, usage.booked, usage.modest_bucket, allowance];
        buckets.iter().all(|bucket| bucket.is_full(now))
    }
}

/// The budgets of one shard's users who are connected or have recently disconnected.
#[derive(Debug, Default)]
pub struct UserBudgets {
    /// Each user's budget and session count.
    by_user: Map<UserId, (UserBudget, usize)>,
    /// Users who have no sessions but may still be in debt.
    disconnected: Set<UserId>,
}

impl UserBudgets {
    /// Registers a new session and returns its user's budget.
    pub fn open(&mut self, user: &UserId) -> UserBudget {
        self.disconnected.swap_remove(user);
        let (budget, sessions) = self.by_user.entry(user.clone()).or_default();
        *sessions += 1;
        budget.clone()
    }

    /// Records that one of the user's sessions has ended.
    pub fn close(&mut self, user: &UserId) {
        if let Some((_, sessions)) = self.by_user.get_mut(user) {
            *sessions -= 1;
            if *sessions == 0 {
                self.disconnected.insert(user.clone());
            }
        }
    }

    /// Removes users who have no sessions and no debt.
    pub fn expire(&mut self, now: Duration) {
        self.disconnected.retain(|user| {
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
    fn debt_outlives_sessions_until_it_is_paid() {
        let rate = Rate::new(10, 10);
        let mut budgets = UserBudgets::default();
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
    fn activating_all_of_a_users_rooms_causes_no_debt_unless_it_is_repeated() {
        let rate = rate(200, 1000, 1000);
        let mut budgets = UserBudgets::default();
        let user = UserId::new("ann").unwrap();
        let mut debt_after = |rooms: u32, now| {
            budgets.expire(now);
            let budget = budgets.open(&user);
            for _ in 0..rooms {
                let cost = Duration::from_micros(work::ACTIVATION_US.into());
                budget.activations().add(cost);
                budget.charge(&rate, 0, 0, now);
            }
            budgets.close(&user);
            budget.charge(&rate, 0, 0, now)
        };
        assert_eq!(debt_after(2000, NOW), Duration::ZERO);
        // A new session does not renew the allowance, but time does.
        assert_eq!(debt_after(2000, NOW + 2 * PAUSE_MAX), PAUSE_MAX);
        assert_eq!(debt_after(2000, 20 * NOW), Duration::ZERO);
    }

    #[test]
    fn bookings_queue_behind_debt_and_rejected_bookings_are_free() {
        let rate = Rate::new(10, 10);
        let budget = UserBudget::default();
        budget.charge(&rate, 20, 0, NOW);
        let book = |now| budget.book(&rate, 30, Duration::from_secs(8), now);
        let waits = [NOW; 5].map(|now| book(now).map(|wait| wait.as_secs()));
        assert_eq!(waits, [Some(1), Some(4), Some(7), None, None]);
        assert_eq!(budget.charge(&rate, 0, 0, NOW), Duration::from_secs(1));
        assert_eq!(book(NOW + Duration::from_secs(10)), Some(Duration::ZERO));
    }

    #[test]
    fn a_flooding_session_takes_turns_with_the_users_other_sessions() {
        let budget = UserBudget::default();
        let debt = Duration::from_secs(1);
        let wait_at = |second| {
            let now = NOW + Duration::from_secs(second);
            budget.queue_for_turn(debt, now).as_secs()
        };
        let flooding = wait_at(0);
        let quiet = wait_at(0);
        let flooding_again = flooding + wait_at(flooding);
        assert_eq!([flooding, quiet, flooding_again], [1, 2, 3]);
        assert_eq!([0; 4].map(wait_at), [4, 5, 5, 5]);
    }

    #[test]
    fn does_not_throttle_maximum_size_messages_at_the_allowed_rate() {
        let rate = rate(200, 1000, 1000);
        let budget = UserBudget::default();
        let cost = work::message_cost(64 * 1024);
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
                all.charge(account, 100 * work::subscribe_cost(1000), now);
            }
            assert!(all.charge(&greedy[0], 0, now) > Duration::from_secs(4));
            let visit = work::SESSION_US + work::subscribe_cost(50) + 10 * work::PAGE_US;
            assert!(all.charge(&visitor, visit, now).is_zero());
        }
    }

    #[test]
    fn throttles_many_addresses_that_each_stay_within_the_user_rate() {
        let all = AnonymousBudget::new(200, 1000, 1000);
        let own = rate(200, 1000, 1000);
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
    fn a_load_test_message_rate_effectively_disables_the_limit() {
        let rate = rate(1_000_000, 1_000_000, 1000);
        let budget = UserBudget::default();
        let all_of_64_cores = 64_000_000;
        for second in 0..10 {
            let now = NOW + Duration::from_secs(second);
            assert!(budget.charge(&rate, 0, all_of_64_cores, now).is_zero());
        }
    }
}
