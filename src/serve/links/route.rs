//! Route selection: whether a link connects directly or is relayed through a third node.
//!
//! A link connects in *rounds*, each of which tries the direct route and a few relays. This module
//! is pure policy, with no sockets or clocks.
//!
//! The direct route normally comes first. A direct link that fails soon after connecting is a
//! *flap*, and after several in a row the relays come first instead. A relayed link keeps probing
//! the direct route, and moves back once that has worked for the *hold* time, which grows with each
//! flap.

use std::time::Duration;

use rand::Rng;
use rand::seq::SliceRandom as _;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::{Member, MemberState};

/// Number of relays tried per round. No relay can reach a dead peer, and discovering that should
/// not cost a handshake with every member.
const RELAYS_PER_ROUND: usize = 3;
/// TCP handshake timeout in the first round. It doubles after each failed round.
///
/// It can be short because the kernel completes the handshake even when the peer is busy, and it
/// should be short because a path that drops packets always uses it up.
const TCP_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const TCP_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// A direct link that fails within this time counts as a flap. One that lasts longer resets the
/// flap count.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// After this many consecutive flaps, relays are tried first. Otherwise, a direct path that drops
/// only large packets would win every round and then fail.
const FLAPS_MAX: u32 = 3;
/// How long the direct route must work before a relayed link moves back to it. It doubles with each
/// flap.
const HOLD_MIN: Duration = Duration::from_secs(2);
const HOLD_MAX: Duration = Duration::from_secs(120);

/// How a peer is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    /// Through a tunnel relayed by this member.
    Via(NodeId),
}

/// Tracks a link's recent failures, which determine the routes and timeouts of its next attempt.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct RoutePolicy {
    /// Consecutive rounds in which every route failed.
    failed_rounds: u32,
    /// Consecutive direct links that failed within [`STABLE_AFTER`].
    flaps: u32,
}

impl RoutePolicy {
    /// Returns the routes to try in one round, in order. `relays` comes from [`rank_relays`].
    pub fn round(self, relays: Vec<NodeId>) -> Vec<Route> {
        let relays = relays.into_iter().take(RELAYS_PER_ROUND);
        let mut routes: Vec<Route> = relays.map(Route::Via).collect();
        let is_flapping = self.flaps >= FLAPS_MAX;
        routes.insert(if is_flapping { routes.len() } else { 0 }, Route::Direct);
        routes
    }

    /// Returns the TCP handshake timeout for the direct route.
    pub fn tcp_timeout(self) -> Duration {
        doubled(TCP_TIMEOUT_MIN, self.failed_rounds).min(TCP_TIMEOUT_MAX)
    }

    /// Returns how long the direct route must pass every probe before a relayed link moves back to
    /// it.
    pub fn hold(self) -> Duration {
        doubled(HOLD_MIN, self.flaps).min(HOLD_MAX)
    }

    /// Records a round in which every route failed.
    pub fn round_failed(&mut self) {
        self.failed_rounds = self.failed_rounds.saturating_add(1);
    }

    /// Records that a link went down after running on `route` for `uptime`.
    pub fn link_ended(&mut self, route: &Route, uptime: Duration) {
        self.failed_rounds = 0;
        match route {
            Route::Direct if uptime < STABLE_AFTER => self.flaps = self.flaps.saturating_add(1),
            Route::Direct => self.flaps = 0,
            Route::Via(_) => {}
        }
    }
}

fn doubled(time: Duration, times: u32) -> Duration {
    time.saturating_mul(2_u32.saturating_pow(times))
}

/// Sorts the candidate relays for a link between `ends`, best first. Ties are broken at random to
/// spread the load.
///
/// Draining and suspect members come last. Members in a third zone come first, because a fault
/// between two nodes is often a fault between their zones.
pub(super) fn rank_relays(
    mut members: Vec<&Member>,
    ends: &[&Member],
    rng: &mut impl Rng,
) -> Vec<NodeId> {
    members.shuffle(rng);
    members.sort_by_key(|member| {
        let shares_zone = member.zone.is_some() && ends.iter().any(|end| end.zone == member.zone);
        (
            member.draining,
            member.state != MemberState::Alive,
            shares_zone,
        )
    });
    members
        .into_iter()
        .map(|member| member.id.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::ZoneName;

    use super::*;
    use ringpost_engine::router::testing::view;

    const SECOND: Duration = Duration::from_secs(1);

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn via(name: &str) -> Route {
        Route::Via(node(name))
    }

    #[test]
    fn tries_the_direct_route_before_a_few_relays() {
        let round = RoutePolicy::default().round(["a", "b", "c", "d"].map(node).into());
        assert_eq!(round, [Route::Direct, via("a"), via("b"), via("c")]);
    }

    #[test]
    fn penalizes_a_flapping_direct_route_until_it_is_stable() {
        let mut policy = RoutePolicy::default();
        for hold in [2, 4, 8] {
            assert_eq!(policy.hold(), hold * SECOND);
            assert_eq!(policy.round(vec![node("a")])[0], Route::Direct);
            policy.link_ended(&Route::Direct, 6 * SECOND);
        }
        policy.link_ended(&via("a"), STABLE_AFTER);
        assert_eq!(policy.round(vec![node("a")]), [via("a"), Route::Direct]);
        assert_eq!(policy.round(Vec::new()), [Route::Direct]);
        (0..100).for_each(|_| policy.link_ended(&Route::Direct, SECOND));
        assert_eq!(policy.hold(), HOLD_MAX);
        policy.link_ended(&Route::Direct, STABLE_AFTER);
        assert_eq!(policy.hold(), HOLD_MIN);
    }

    #[test]
    fn increases_the_tcp_timeout_after_failed_rounds() {
        let mut policy = RoutePolicy::default();
        (0..100).for_each(|_| policy.round_failed());
        assert_eq!(policy.tcp_timeout(), TCP_TIMEOUT_MAX);
        policy.link_ended(&Route::Direct, STABLE_AFTER);
        assert_eq!(policy.tcp_timeout(), TCP_TIMEOUT_MIN);
    }

    #[test]
    fn prefers_healthy_relays_in_a_third_zone() {
        let mut members = view(&["a1", "a2", "b1", "c1", "c2", "c3"]).members.clone();
        for member in &mut members {
            member.zone = ZoneName::new(&member.id.as_str()[..1]).ok();
        }
        members[3].draining = true;
        members[4].state = MemberState::Suspect;
        let others = [1, 3, 4, 5].map(|index| &members[index]).into();
        let ranked = rank_relays(others, &[&members[0], &members[2]], &mut rand::rng());
        assert_eq!(ranked, ["c3", "a2", "c2", "c1"].map(node));
    }
}
