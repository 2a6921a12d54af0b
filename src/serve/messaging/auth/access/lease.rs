//! Leases on rooms and presence subscriptions.
//!
//! A request is authorized once, but a subscription is long-lived. Each subscription therefore
//! holds a *lease*, which records why it is allowed and ends it when that permission expires.
//! Leases granted by the backend are renewed by a callback shortly before they expire, and lapse if
//! the backend does not respond.
//!
//! For example, if the backend allows a join with a `for_ms` of 60 s:
//!
//! 1. The lease expires after 60 s, and its renewal is due after 50 s.
//! 2. If the backend approves the renewal, a new lease replaces this one.
//! 3. If the callback fails, we retry it a second later, until the lease expires.
//!
//! When the token or the rules change, we authorize each subscription again. The outcome selects
//! `allowed`, `allowed_by_membership` or `pending_confirmation` to compute the new lease.
//!
//! These leases are unrelated to the lease that a node holds from the coordinator.

use std::time::{Duration, Instant};

use ringpost_common::id::{RoomName, StreamKey};

use super::Action;

/// Minimum time between a response and the next renewal, and between a failed callback and its
/// retry.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A renewal is sent when a quarter of `for_ms` remains, but no earlier than this before expiry.
const LEAD_MAX: Duration = Duration::from_secs(10);
/// Minimum time that the backend has to respond to a renewal. Leases shorter than 8 s are extended
/// to allow for it.
const RESPONSE_TIME_MIN: Duration = Duration::from_secs(2);
/// How long the backend has to confirm a permission after the token or the rules change.
const CONFIRM_TIME: Duration = Duration::from_secs(5);

/// A subscription that lasts only as long as the session is authorized for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Leased {
    /// A joined room.
    Room(RoomName),
    /// A subscription to the presence of a user or room.
    Presence(StreamKey),
}

/// How a session came to hold a subscription, which determines the rules that apply to it. See
/// [`super::Access::decide_on`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Basis {
    /// The client requested it.
    #[default]
    Request,
    /// The client requested it, and is allowed only because its user is a member. The subscription
    /// ends with the membership.
    ///
    /// For user presence, this means that the client only asked to watch the members of rooms that
    /// it shares with that user.
    Membership,
    /// The node subscribed the session automatically, because its user is a member and its protocol
    /// has no concept of membership. The subscription ends with the membership, and does not count
    /// toward any room limit.
    Conversation,
    /// The room is listed in the connection token's `channels` or `subs` claim.
    ChannelClaim,
    /// The client presented a subscription token for the room.
    SubscriptionToken,
    /// The embedding application's handler added the session.
    Handler,
    /// A backend added the session through the API.
    Backend,
}

/// An event that causes a session's leases to be reevaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The session's token has different claims, which invalidates the backend's earlier decisions.
    Token,
    /// The node's access rules were reloaded.
    Rules,
}

/// The terms under which a [`Leased`] subscription is held. The default lease never expires, and
/// represents a request allowed by the rules or the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lease {
    pub basis: Basis,
    /// When the permission expires unless it is renewed.
    pub ends_at: Option<Instant>,
    /// When to send the next renewal callback.
    pub renew_at: Option<Instant>,
    /// The backend allowed the subscription, and the session's claims have not changed since that
    /// callback.
    pub is_confirmed: bool,
    /// A renewal callback is queued or in flight, so another must not be started.
    pub is_renewing: bool,
}

impl Leased {
    /// Returns the action that the session must be authorized for. `is_subscriber` applies only to
    /// room presence, and indicates whether the session has joined that room.
    pub fn action(&self, is_subscriber: bool) -> Action<'_> {
        match self {
            Self::Room(room) => Action::Join(room),
            Self::Presence(StreamKey::Room(room)) => Action::RoomPresence {
                room,
                is_subscriber,
            },
            Self::Presence(StreamKey::Inbox(user)) => Action::UserPresence(user),
        }
    }
}

impl Lease {
    /// Returns a lease that does not depend on the backend.
    pub fn new(basis: Basis, ends_at: Option<Instant>) -> Self {
        Self {
            basis,
            ends_at,
            ..Self::default()
        }
    }

    /// Creates the lease for an approval received from the backend at `received_at`. `term` is the
    /// response's `for_ms`. If it is zero, the lease never expires.
    pub fn from_approval(received_at: Instant, term: Duration, now: Instant) -> Self {
        let until = received_at.checked_add(term).filter(|_| !term.is_zero());
        let lease = Self {
            ends_at: until,
            renew_at: until.map(|_| received_at + renewal_delay(term)),
            is_confirmed: true,
            ..Self::default()
        };
        lease.with_renewal_window(now)
    }

    /// Returns the effective lease when this one replaces `old` at `now`.
    ///
    /// A lease from the application's handler is never replaced. A non-expiring [`Basis::Backend`]
    /// lease is replaced only by another lease with that basis.
    #[must_use]
    pub fn replacing(self, old: Self, now: Instant) -> Self {
        let is_endless = old.basis == Basis::Backend && old.ends_at.is_none();
        if old.basis == Basis::Handler || is_endless && self.basis != Basis::Backend {
            return old;
        }
        Self {
            is_renewing: old.is_renewing,
            ..self.with_renewal_window(now)
        }
    }

    /// Extends the lease so that the backend has at least [`RESPONSE_TIME_MIN`] to renew it.
    ///
    /// The approval may already be old when the lease starts, because it came from the cache or had
    /// to wait for other rooms in the same request.
    fn with_renewal_window(self, now: Instant) -> Self {
        // The renewal is sent at `renew_at`, or now if that has passed. A lease that is never
        // renewed gets `None` here, which leaves `ends_at` unchanged.
        let earliest_end = self
            .renew_at
            .and_then(|at| at.max(now).checked_add(RESPONSE_TIME_MIN));
        Self {
            ends_at: self.ends_at.max(earliest_end),
            ..self
        }
    }

    /// Returns this lease with a different basis.
    #[must_use]
    pub fn on(self, basis: Basis) -> Self {
        Self { basis, ..self }
    }

    /// Returns the lease after a [`Change`], when the rules allow the subscription without a
    /// callback.
    #[must_use]
    pub fn allowed(self) -> Self {
        // Keep an expiry that came from a subscription token or the API. Drop one that came from a
        // callback, because the backend no longer decides.
        let has_own_end = matches!(self.basis, Basis::SubscriptionToken | Basis::Backend);
        Self {
            is_renewing: self.is_renewing,
            ..Self::new(self.basis, self.ends_at.filter(|_| has_own_end))
        }
    }

    /// Returns the lease after a [`Change`], when only membership allows the subscription. New
    /// rules do not affect a lease that the backend has confirmed.
    #[must_use]
    pub fn allowed_by_membership(self, change: Change) -> Self {
        if self.is_confirmed && change == Change::Rules {
            return self;
        }
        self.on(Basis::Membership).allowed()
    }

    /// Prepares the lease for reevaluation. A membership-based lease becomes an ordinary request,
    /// because something else may now grant the permission.
    #[must_use]
    pub fn without_membership(self) -> Self {
        match self.basis {
            Basis::Membership => self.on(Basis::Request),
            _ => self,
        }
    }

    /// Returns the lease after a [`Change`], when the backend must decide.
    ///
    /// New rules do not affect a lease that the backend has confirmed. In all other cases, a
    /// renewal is due immediately and the lease expires within [`CONFIRM_TIME`]. Further changes
    /// never extend that deadline.
    #[must_use]
    pub fn pending_confirmation(self, change: Change, now: Instant) -> Self {
        if self.is_confirmed && change == Change::Rules {
            return self;
        }
        Self {
            ends_at: self.ends_at.into_iter().chain([now + CONFIRM_TIME]).min(),
            renew_at: Some(now),
            is_confirmed: false,
            ..self
        }
    }

    /// Returns the lease after a failed renewal. The callback is retried shortly, and the expiry is
    /// unchanged.
    #[must_use]
    pub fn unanswered(self, now: Instant) -> Self {
        Self {
            renew_at: Some(now + RENEWAL_INTERVAL_MIN),
            is_renewing: false,
            ..self
        }
    }

    /// Returns the time of the lease's expiry or next renewal, whichever is earlier.
    pub fn due_at(&self) -> Option<Instant> {
        let renew_at = self.renew_at.filter(|_| !self.is_renewing);
        self.ends_at.into_iter().chain(renew_at).min()
    }
}

/// Returns the time from an approval that is valid for `term` until its renewal.
pub(super) fn renewal_delay(term: Duration) -> Duration {
    let lead = (term / 4).min(LEAD_MAX);
    term.saturating_sub(lead).max(RENEWAL_INTERVAL_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn renews_at_least_two_seconds_before_expiry() {
        let now = Instant::now();
        for (term, renews, ends) in [
            (60_000, 50_000, 60_000),
            (8_000, 6_000, 8_000),
            (4_000, 3_000, 5_000),
            (1, 1_000, 3_000),
        ] {
            let lease = Lease::from_approval(now, ms(term), now);
            assert_eq!(lease.renew_at, Some(now + ms(renews)), "{term}");
            assert_eq!(lease.ends_at, Some(now + ms(ends)), "{term}");
        }
        assert_eq!(Lease::from_approval(now, ms(0), now).due_at(), None);
        // The largest possible `for_ms` must not overflow.
        Lease::from_approval(now, ms(u64::MAX), now);
    }

    #[test]
    fn a_cached_approval_grants_only_its_remaining_term() {
        let start = Instant::now();
        let ends = |later| Lease::from_approval(start, ms(60_000), start + ms(later)).ends_at;
        assert_eq!(ends(30_000), Some(start + ms(60_000)));
        assert_eq!(ends(59_000), Some(start + ms(61_000)));
    }

    #[test]
    fn a_lease_that_starts_late_leaves_time_for_a_renewal() {
        let start = Instant::now();
        let old = Lease::default();
        let late = start + ms(9000);
        let ends = |lease: Lease| lease.replacing(old, late).ends_at;
        let with_term = |term| Lease::from_approval(start, ms(term), start);
        assert_eq!(ends(with_term(1000)), Some(late + RESPONSE_TIME_MIN));
        assert_eq!(ends(with_term(60_000)), Some(start + ms(60_000)));
        assert_eq!(ends(with_term(0)), None);
        let token_lease = Lease::new(Basis::SubscriptionToken, Some(start));
        assert_eq!(ends(token_lease), Some(start));
    }

    #[test]
    fn replacing_a_lease_does_not_start_a_second_renewal() {
        let now = Instant::now();
        let new = Lease::from_approval(now, ms(1000), now);
        let old = Lease {
            is_renewing: true,
            ..new
        };
        assert_eq!(new.replacing(old, now).due_at(), new.ends_at);
    }

    #[test]
    fn new_rules_do_not_recheck_confirmed_leases() {
        let now = Instant::now();
        for term in [0, 60_000] {
            let lease = Lease::from_approval(now, ms(term), now);
            assert_eq!(lease.pending_confirmation(Change::Rules, now), lease);
        }
    }

    #[test]
    fn new_tokens_and_failed_renewals_do_not_extend_a_lease() {
        let start = Instant::now();
        let endless = Lease::from_approval(start, ms(0), start);
        let mut lease = endless.pending_confirmation(Change::Token, start);
        for later in (1..4).map(|seconds| start + ms(1000 * seconds)) {
            lease = lease
                .unanswered(later)
                .pending_confirmation(Change::Token, later);
            lease = lease.pending_confirmation(Change::Rules, later);
            assert_eq!(lease.ends_at, Some(start + CONFIRM_TIME));
        }
        let by_rules = Lease::default().pending_confirmation(Change::Rules, start);
        assert_eq!(by_rules.ends_at, Some(start + CONFIRM_TIME));
        assert_eq!(by_rules.allowed(), Lease::default());
    }

    #[test]
    fn a_subscription_tokens_expiry_survives_a_change() {
        let lease = Lease::new(Basis::SubscriptionToken, Some(Instant::now()));
        assert_eq!(lease.allowed(), lease);
    }
}
