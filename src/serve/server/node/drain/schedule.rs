//! Timing decisions for a drain: when to redirect or close each session, and whether to wait for
//! other nodes.
//!
//! For example, with 1,000 sessions, a rate of 100 per second and 30 s left, the redirects are
//! spread over the first 10 s. The remaining sessions are closed at 15 s, or later if clients are
//! still moving, but no later than 28 s.

use std::time::Duration;

/// The remaining sessions are closed once no client has moved for this long.
const GRACE: Duration = Duration::from_secs(5);
/// Time reserved for the last clients to complete the closing handshake.
const CLOSE_TIME: Duration = Duration::from_secs(2);
/// How long to wait for members that will probably stay down. This is enough time for a process
/// supervisor to restart them.
const RESTART_GRACE: Duration = Duration::from_secs(4);

/// A draining node's view of another member.
#[derive(Debug, Clone, Copy)]
pub struct Peer {
    pub is_live: bool,
    /// Whether the member was live when the drain started.
    pub was_live: bool,
    /// Whether the member is draining, or has already drained and left.
    pub is_draining: bool,
}

impl Peer {
    /// Returns whether the member can take over right now.
    pub const fn can_take_over(self) -> bool {
        self.is_live && !self.is_draining
    }
}

/// Returns whether another node can take over now or is likely to be able to soon.
///
/// `waited` is the time since a node was last able to take over, or since the drain started.
pub fn has_successor(peers: &[Peer], waited: Duration) -> bool {
    // If other live nodes are draining too, the operator is shutting down the cluster and will not
    // restart the nodes that are down.
    let is_cluster_stopping = peers
        .iter()
        .any(|peer| peer.is_draining && (peer.is_live || peer.was_live));
    // Decide whether a member that is down is worth waiting for.
    let may_return = |peer: &Peer| match (peer.was_live, is_cluster_stopping) {
        (true, false) => true,
        (false, true) => false,
        // The remaining cases are ambiguous, so wait briefly. For example, a member that went down
        // during the drain may only appear dead, and may be the one that is meant to stay.
        _ => waited < RESTART_GRACE,
    };
    peers
        .iter()
        .any(|peer| !peer.is_draining && (peer.is_live || may_return(peer)))
}

/// The timeline of a drain. All durations are measured from its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// The period over which sessions are redirected, or closed if they have nowhere to go.
    pub spread: Duration,
    /// The latest time at which any session is closed, even if it has a pending call.
    pub latest: Duration,
}

impl Schedule {
    /// Plans to move `rate` sessions per second, or faster if that would not fit in `left`.
    pub fn new(sessions: usize, rate: u32, left: Duration) -> Self {
        let sessions = u32::try_from(sessions).unwrap_or(u32::MAX);
        let at_rate = Duration::from_secs(1) * sessions / rate.max(1);
        // Leave `GRACE` after the last redirect and `CLOSE_TIME` after the last close, but do not
        // spend more than half of the time on either.
        let spread = at_rate.min(left.saturating_sub(GRACE).max(left / 2));
        let latest = left.saturating_sub(CLOSE_TIME.min(left / 2));
        Self { spread, latest }
    }

    /// Returns when to close the remaining sessions, given that a session last ended at
    /// `last_move`.
    ///
    /// A client keeps its old session until another node admits it, and a busy node admits clients
    /// one at a time. As long as sessions keep ending, the remaining clients are therefore probably
    /// queued for admission, and closing their sessions would only leave them disconnected while
    /// they wait.
    pub fn close_after(&self, last_move: Duration) -> Duration {
        (self.spread.max(last_move) + GRACE).min(self.latest)
    }

    /// Returns the time at which to move each of `sessions` sessions, evenly spaced and in
    /// ascending order.
    pub fn delays(&self, sessions: usize) -> impl Iterator<Item = Duration> + use<> {
        let spread = self.spread;
        let sessions = u32::try_from(sessions).unwrap_or(u32::MAX);
        (0..sessions).map(move |index| spread * index / sessions)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn waits_only_for_nodes_that_may_take_over() {
        let peer = |is_live, was_live, is_draining| Peer {
            is_live,
            was_live,
            is_draining,
        };
        let live = peer(true, true, false);
        let just_died = peer(false, true, false);
        let long_dead = peer(false, false, false);
        let draining = peer(true, true, true);
        let just_left = peer(false, true, true);
        let long_gone = peer(false, false, true);
        for (peers, at_first, later) in [
            (&[][..], false, false),
            (&[live, draining, long_dead], true, true),
            (&[just_died, long_gone], true, true),
            (&[long_dead, long_gone], true, false),
            (&[long_dead, draining], false, false),
            (&[just_died, just_left], true, false),
        ] {
            let waits = [Duration::ZERO, RESTART_GRACE].map(|waited| has_successor(peers, waited));
            assert_eq!(waits, [at_first, later], "{peers:?}");
        }
    }

    #[test]
    fn moves_sessions_at_the_rate_then_allows_a_grace_period() {
        let drain = Schedule::new(100, 50, secs(30));
        assert_eq!(
            (drain.spread, drain.close_after(secs(0))),
            (secs(2), secs(7))
        );
        let delays: Vec<_> = drain.delays(4).collect();
        assert_eq!(delays, [0, 500, 1000, 1500].map(Duration::from_millis));
        // With one session or none, there is no delay.
        assert_eq!(
            Schedule::new(1, 50, secs(30)).delays(1).max(),
            Some(secs(0))
        );
        assert_eq!(Schedule::new(0, 50, secs(30)).delays(0).max(), None);
    }

    #[test]
    fn progress_extends_the_grace_period_up_to_the_deadline() {
        let drain = Schedule::new(100, 50, secs(30));
        let closes = [1, 6, 27].map(|last_move| drain.close_after(secs(last_move)));
        assert_eq!(closes, [7, 11, 28].map(secs));
    }

    #[test]
    fn speeds_up_to_meet_the_deadline() {
        let drain = Schedule::new(30_000, 100, secs(29));
        assert_eq!(
            (drain.spread, drain.close_after(secs(0))),
            (secs(24), secs(27))
        );
        // If the grace period does not fit, half of the time is used for moving sessions.
        let drain = Schedule::new(30_000, 100, secs(2));
        assert_eq!(
            (drain.spread, drain.close_after(secs(0))),
            (secs(1), secs(1))
        );
        let drain = Schedule::new(30_000, 100, secs(0));
        assert_eq!(
            (drain.spread, drain.close_after(secs(0))),
            (secs(0), secs(0))
        );
    }

    proptest! {
        #[test]
        fn spaces_moves_evenly_before_the_deadline(
            (sessions, remaining) in (1_usize..20_000).prop_flat_map(|all| (Just(all), 1..=all)),
            rate in 1_u32..5_000,
            left_ms in 0_u64..100_000,
        ) {
            let left = Duration::from_millis(left_ms);
            let drain = Schedule::new(sessions, rate, left);
            prop_assert!(drain.spread <= drain.close_after(secs(0)) && drain.close_after(secs(0)) <= left);
            let delays: Vec<_> = drain.delays(remaining).collect();
            prop_assert_eq!(delays.len(), remaining);
            prop_assert!(delays.iter().all(|delay| *delay <= drain.spread));
            let pause = drain.spread / u32::try_from(remaining).unwrap();
            prop_assert!(delays.windows(2).all(|next| next[0] + pause <= next[1]));
        }
    }
}
