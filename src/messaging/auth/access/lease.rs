//! Leases: why a session may stay in a room or keep a presence subscription, and until when.
//!
//! A request is checked once, but a subscription lasts. So each subscription has a lease, which ends it when the right
//! behind it ends. The backend's leases are renewed shortly before their end, and end if the backend does not answer.

use std::time::{Duration, Instant};

use ringpost_base::id::{RoomName, StreamKey};

use super::Action;

/// Minimum time from an answer to the next question, and from a failed question to its repeat.
const ASK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The backend is asked again a quarter of `for_ms` before the end, but at most this long before.
const LEAD_MAX: Duration = Duration::from_secs(10);
/// Minimum time that the backend gets to answer a renewal. A lease of less than 8 s is extended to leave this much.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(2);
/// Time in which the backend has to confirm a right after a change of the token or the rules.
const CONFIRM_TIME: Duration = Duration::from_secs(5);

/// A subscription that lasts only as long as the session has the right to it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Leased {
    /// The session is in this room.
    Room(RoomName),
    /// The session hears of changes to the presence of this user or room.
    Presence(StreamKey),
}

/// How a session got into a room. It selects the rules that apply; see [`super::Access::decide_on`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Basis {
    /// The client has asked.
    #[default]
    Request,
    /// The client has asked, and may only because its user is a member. The subscription ends with the membership.
    /// For the presence of a user: the client has asked only for the members of rooms that it shares with this user.
    Membership,
    /// The node has subscribed the session because its user is a member, and the client's protocol has no notion
    /// of membership. The subscription ends with the membership, and does not count towards any limit of rooms.
    Conversation,
    /// The claim `channels` or `subs` of the connection's token names the room.
    ChannelClaim,
    /// The client has shown a subscription token for the room.
    SubscriptionToken,
    /// The program's handler has added the session.
    Program,
    /// A backend has added the session, by a call of the API.
    Backend,
}

/// A change that makes the node check a session's leases again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The session has a token with other claims, so earlier answers of the backend do not count.
    Token,
    /// The node has other access rules.
    Rules,
}

/// The terms of one [`Leased`] thing. The default is a request that the rules or the token allow, without an end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lease {
    pub basis: Basis,
    /// When the right ends unless it is renewed.
    pub ends_at: Option<Instant>,
    /// When the backend is to be asked again.
    pub ask_at: Option<Instant>,
    /// The backend has allowed the subscription, and the session's claims have not changed since the question.
    pub is_confirmed: bool,
    /// A question to the backend waits for its turn or its answer. No second one is started meanwhile.
    pub is_asking: bool,
}

impl Leased {
    /// Returns the action for which the session needs the right. `is_subscriber`
    /// matters for a room's presence: it is true if the session has joined that room.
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

    /// Returns the lease for a "yes" that the backend gave at `answered_at` for the time `term`, its `for_ms`. An answer
    /// without a term gives a lease without an end.
    pub fn of_answer(answered_at: Instant, term: Duration, now: Instant) -> Self {
        let until = answered_at.checked_add(term).filter(|_| !term.is_zero());
        let lease = Self {
            ends_at: until,
            ask_at: until.map(|_| answered_at + renewal_delay(term)),
            is_confirmed: true,
            ..Self::default()
        };
        lease.starting(now)
    }

    /// Returns the lease that holds when this one replaces `old` at `now`. A lease from the program is
    /// never replaced. A backend's lease without an end is replaced only by another one from a backend.
    #[must_use]
    pub fn replacing(self, old: Self, now: Instant) -> Self {
        let is_endless = old.basis == Basis::Backend && old.ends_at.is_none();
        if old.basis == Basis::Program || is_endless && self.basis != Basis::Backend {
            return old;
        }
        Self {
            is_asking: old.is_asking,
            ..self.starting(now)
        }
    }

    /// Extends the lease so that the backend has at least [`ANSWER_TIME_MIN`] for a renewal. That is needed if the answer
    /// is already old when the lease starts: it may come from the cache, or have waited for the other rooms of a request.
    fn starting(self, now: Instant) -> Self {
        let earliest_end = self
            .ask_at
            .and_then(|at| at.max(now).checked_add(ANSWER_TIME_MIN));
        Self {
            ends_at: self.ends_at.max(earliest_end),
            ..self
        }
    }

    /// Returns this lease on another basis.
    #[must_use]
    pub fn on(self, basis: Basis) -> Self {
        Self { basis, ..self }
    }

    /// Returns the lease after a change, if the rules allow it without the backend.
    #[must_use]
    pub fn allowed(self) -> Self {
        let has_own_end = matches!(self.basis, Basis::SubscriptionToken | Basis::Backend);
        Self {
            is_asking: self.is_asking,
            ..Self::new(self.basis, self.ends_at.filter(|_| has_own_end))
        }
    }

    /// Returns the lease after a change, if only a membership allows it. New rules do not affect an answer that the
    /// backend has given.
    #[must_use]
    pub fn of_member(self, change: Change) -> Self {
        if self.is_confirmed && change == Change::Rules {
            return self;
        }
        self.on(Basis::Membership).allowed()
    }

    /// Returns the lease to start a new check with. A lease that rests on a membership
    /// becomes an ordinary request, because by now something else may give the right.
    #[must_use]
    pub fn without_membership(self) -> Self {
        match self.basis {
            Basis::Membership => self.on(Basis::Request),
            _ => self,
        }
    }

    /// Returns the lease after a change, if the backend decides. New rules do not affect an answer that it has given.
    /// Otherwise it is asked at once, and the lease ends within [`CONFIRM_TIME`]. Further changes never extend that time.
    #[must_use]
    pub fn in_doubt(self, change: Change, now: Instant) -> Self {
        if self.is_confirmed && change == Change::Rules {
            return self;
        }
        Self {
            ends_at: self.ends_at.into_iter().chain([now + CONFIRM_TIME]).min(),
            ask_at: Some(now),
            is_confirmed: false,
            ..self
        }
    }

    /// Returns the lease after the backend has failed to answer. The question is repeated soon, and the end does not move.
    #[must_use]
    pub fn unanswered(self, now: Instant) -> Self {
        Self {
            ask_at: Some(now + ASK_INTERVAL_MIN),
            is_asking: false,
            ..self
        }
    }

    /// Returns when the lease ends or the backend is to be asked, whichever is first.
    pub fn due_at(&self) -> Option<Instant> {
        let ask_at = self.ask_at.filter(|_| !self.is_asking);
        self.ends_at.into_iter().chain(ask_at).min()
    }
}

/// Returns the time from an answer with this term to the next question.
pub(super) fn renewal_delay(term: Duration) -> Duration {
    let lead = (term / 4).min(LEAD_MAX);
    term.saturating_sub(lead).max(ASK_INTERVAL_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn the_backend_is_asked_before_the_end_and_has_two_seconds_at_least() {
        let now = Instant::now();
        for (term, asks, ends) in [
            (60_000, 50_000, 60_000),
            (8_000, 6_000, 8_000),
            (4_000, 3_000, 5_000),
            (1, 1_000, 3_000),
        ] {
            let lease = Lease::of_answer(now, ms(term), now);
            assert_eq!(lease.ask_at, Some(now + ms(asks)), "{term}");
            assert_eq!(lease.ends_at, Some(now + ms(ends)), "{term}");
        }
        assert_eq!(Lease::of_answer(now, ms(0), now).due_at(), None);
        // The greatest `for_ms` does not overflow.
        Lease::of_answer(now, ms(u64::MAX), now);
    }

    #[test]
    fn a_cached_answer_gives_only_the_rest_of_its_time() {
        let start = Instant::now();
        let ends = |later| Lease::of_answer(start, ms(60_000), start + ms(later)).ends_at;
        assert_eq!(ends(30_000), Some(start + ms(60_000)));
        assert_eq!(ends(59_000), Some(start + ms(61_000)));
    }

    #[test]
    fn a_lease_that_starts_late_leaves_time_for_a_renewal() {
        let start = Instant::now();
        let (old, late) = (Lease::default(), start + ms(9000));
        let ends = |lease: Lease| lease.replacing(old, late).ends_at;
        let of_term = |term| Lease::of_answer(start, ms(term), start);
        assert_eq!(ends(of_term(1000)), Some(late + ANSWER_TIME_MIN));
        assert_eq!(ends(of_term(60_000)), Some(start + ms(60_000)));
        assert_eq!(ends(of_term(0)), None);
        let of_token = Lease::new(Basis::SubscriptionToken, Some(start));
        assert_eq!(ends(of_token), Some(start));
    }

    #[test]
    fn a_lease_that_is_replaced_during_a_question_starts_no_second_one() {
        let now = Instant::now();
        let new = Lease::of_answer(now, ms(1000), now);
        let old = Lease {
            is_asking: true,
            ..new
        };
        assert_eq!(new.replacing(old, now).due_at(), new.ends_at);
    }

    #[test]
    fn new_rules_cause_no_question_about_what_the_backend_has_allowed() {
        let now = Instant::now();
        for term in [0, 60_000] {
            let lease = Lease::of_answer(now, ms(term), now);
            assert_eq!(lease.in_doubt(Change::Rules, now), lease);
        }
    }

    #[test]
    fn neither_new_tokens_nor_missing_answers_extend_a_lease() {
        let start = Instant::now();
        let endless = Lease::of_answer(start, ms(0), start);
        let mut lease = endless.in_doubt(Change::Token, start);
        for later in (1..4).map(|seconds| start + ms(1000 * seconds)) {
            lease = lease.unanswered(later).in_doubt(Change::Token, later);
            lease = lease.in_doubt(Change::Rules, later);
            assert_eq!(lease.ends_at, Some(start + CONFIRM_TIME));
        }
        let by_rules = Lease::default().in_doubt(Change::Rules, start);
        assert_eq!(by_rules.ends_at, Some(start + CONFIRM_TIME));
        assert_eq!(by_rules.allowed(), Lease::default());
    }

    #[test]
    fn the_end_of_a_subscription_token_survives_a_change() {
        let lease = Lease::new(Basis::SubscriptionToken, Some(Instant::now()));
        assert_eq!(lease.allowed(), lease);
    }
}
