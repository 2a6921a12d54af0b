//! The schedule of a drain: when each session is told to move or is closed, and whether to wait for other nodes.

use std::time::Duration;

/// If no client has moved for this time, the remaining sessions are closed.
const GRACE: Duration = Duration::from_secs(5);
/// Time that the last clients have to read and answer their Close frame.
const CLOSE_TIME: Duration = Duration::from_secs(2);
/// Time that a drain waits for members that will probably stay down. A supervisor would restart a process within it.
const RESTART_GRACE: Duration = Duration::from_secs(4);

/// Another member, as a draining node sees it.
#[derive(Debug, Clone, Copy)]
pub struct Peer {
    pub is_live: bool,
    /// The member was live when the drain began.
    pub was_live: bool,
    /// The member drains, or has left by a drain.
    pub is_draining: bool,
}

impl Peer {
    /// Returns whether the member can take over now.
    pub const fn can_take_over(self) -> bool {
        self.is_live && !self.is_draining
    }
}

/// Returns whether another node can take over, now or probably soon. `waited` is
/// the time since a node was last able to, or since the drain began.
pub fn has_successor(peers: &[Peer], waited: Duration) -> bool {
    // If other live nodes drain too, the operator is stopping the cluster, and will not start the nodes that are down.
    let all_stop = peers
        .iter()
        .any(|peer| peer.is_draining && (peer.is_live || peer.was_live));
    let may_return = |peer: &Peer| match (peer.was_live, all_stop) {
        (true, false) => true,
        (false, true) => false,
        // The case is unclear, so wait briefly. For example, a member that went down
        // during the drain may be the one that stays, and may only seem dead.
        _ => waited < RESTART_GRACE,
    };
    peers
        .iter()
        .any(|peer| !peer.is_draining && (peer.is_live || may_return(peer)))
}

/// The times of a drain, counted from its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// All sessions move within this time. Those without a node to go to are closed within it.
    pub spread: Duration,
    /// No session stays longer than this.
    latest: Duration,
}

impl Schedule {
    /// Plans to move `rate` sessions a second, or more if `left` is too short for that.
    pub fn new(sessions: usize, rate: u32, left: Duration) -> Self {
        let sessions = u32::try_from(sessions).unwrap_or(u32::MAX);
        let wanted = Duration::from_secs(1) * sessions / rate.max(1);
        let spread = wanted.min(left.saturating_sub(GRACE).max(left / 2));
        let latest = left.saturating_sub(CLOSE_TIME.min(left / 2));
        Self { spread, latest }
    }

    /// Returns when to close the remaining sessions. `last_move` is the time at which a session last ended.
    ///
    /// A client keeps its session until another node has admitted it, and a busy node admits one client
    /// after the other. So as long as sessions keep ending, the remaining clients are probably waiting
    /// for their turn. Closing their sessions would only leave them without a connection until then.
    pub fn close_after(&self, last_move: Duration) -> Duration {
        (self.spread.max(last_move) + GRACE).min(self.latest)
    }

    /// The times at which this number of sessions is closed, evenly spread and in ascending order.
    pub fn moments(&self, sessions: usize) -> impl Iterator<Item = Duration> + use<> {
        let (spread, sessions) = (self.spread, u32::try_from(sessions).unwrap_or(u32::MAX));
        (0..sessions).map(move |number| spread * number / sessions)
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
    fn a_drain_waits_only_for_nodes_that_may_take_over() {
        let peer = |is_live, was_live, is_draining| Peer {
            is_live,
            was_live,
            is_draining,
        };
        let (live, just_died, long_dead) = (
            peer(true, true, false),
            peer(false, true, false),
            peer(false, false, false),
        );
        let (draining, just_left, long_gone) = (
            peer(true, true, true),
            peer(false, true, true),
            peer(false, false, true),
        );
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
    fn sessions_move_at_the_rate_and_the_rest_get_five_more_seconds() {
        let drain = Schedule::new(100, 50, secs(30));
        assert_eq!(
            (drain.spread, drain.close_after(secs(0))),
            (secs(2), secs(7))
        );
        let moments: Vec<_> = drain.moments(4).collect();
        assert_eq!(moments, [0, 500, 1000, 1500].map(Duration::from_millis));
        // A single session, or none, does not delay the drain.
        assert_eq!(
            Schedule::new(1, 50, secs(30)).moments(1).max(),
            Some(secs(0))
        );
        assert_eq!(Schedule::new(0, 50, secs(30)).moments(0).max(), None);
    }

    #[test]
    fn sessions_stay_while_others_move_but_not_beyond_the_drain() {
        let drain = Schedule::new(100, 50, secs(30));
        let closes = [1, 6, 27].map(|last_move| drain.close_after(secs(last_move)));
        assert_eq!(closes, [7, 11, 28].map(secs));
    }

    #[test]
    fn too_many_sessions_for_the_drain_time_move_faster() {
        let drain = Schedule::new(30_000, 100, secs(29));
        assert_eq!(
            (drain.spread, drain.close_after(secs(0))),
            (secs(24), secs(27))
        );
        // If the time is too short for the grace period, half of it is for moving.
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
        fn sessions_move_at_even_intervals_before_the_end(
            (sessions, untold) in (1_usize..20_000).prop_flat_map(|all| (Just(all), 1..=all)),
            rate in 1_u32..5_000,
            left_ms in 0_u64..100_000,
        ) {
            let left = Duration::from_millis(left_ms);
            let drain = Schedule::new(sessions, rate, left);
            prop_assert!(drain.spread <= drain.close_after(secs(0)) && drain.close_after(secs(0)) <= left);
            let moments: Vec<_> = drain.moments(untold).collect();
            prop_assert_eq!(moments.len(), untold);
            prop_assert!(moments.iter().all(|moment| *moment <= drain.spread));
            let pause = drain.spread / u32::try_from(untold).unwrap();
            prop_assert!(moments.windows(2).all(|next| next[0] + pause <= next[1]));
        }
    }
}
