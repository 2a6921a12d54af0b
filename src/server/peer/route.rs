//! Decides on which route a link runs: directly, or through a third node. It has no socket and reads no clock.

use std::time::Duration;

use rand::Rng;
use rand::seq::SliceRandom as _;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::{Member, MemberState};

/// Number of relays that are tried in one round. Nobody can reach a dead peer, and
/// finding that out should not cost a handshake with each member.
const RELAYS_PER_ROUND: usize = 3;
/// Timeout of the TCP handshake in the first round. It doubles with each round that fails. It can be short, because the kernel
/// answers the handshake even if the peer is busy. It should be short, because a path that drops packets uses all of it.
const TCP_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const TCP_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// A direct link that ends within this time counts as a flap. One that lasts longer clears the count.
const STABLE: Duration = Duration::from_secs(30);
/// After this many flaps in a row the relays are tried first. Otherwise a direct
/// path that loses only large packets would win every round, and then fail.
const FLAPS_MAX: u32 = 3;
/// Time for which the direct route must work before a link returns to it. It doubles with each flap.
const HOLD_MIN: Duration = Duration::from_secs(2);
const HOLD_MAX: Duration = Duration::from_secs(120);

/// The way to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    /// Through a tunnel at this member.
    Via(NodeId),
}

/// The history of one link's failures, from which the routes and timeouts of its next connection follow.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct RoutePolicy {
    /// Rounds in a row in which no route has worked.
    failed_rounds: u32,
    /// Direct links in a row that have ended early.
    flaps: u32,
}

impl RoutePolicy {
    /// Returns the routes of one round, in the order in which they are tried. `relays` are from [`rank_relays`].
    pub fn round(self, relays: Vec<NodeId>) -> Vec<Route> {
        let relays = relays.into_iter().take(RELAYS_PER_ROUND);
        let mut routes: Vec<Route> = relays.map(Route::Via).collect();
        let is_flapping = self.flaps >= FLAPS_MAX;
        routes.insert(if is_flapping { routes.len() } else { 0 }, Route::Direct);
        routes
    }

    /// Returns the time for the TCP handshake of a direct connection.
    pub fn tcp_timeout(self) -> Duration {
        doubled(TCP_TIMEOUT_MIN, self.failed_rounds).min(TCP_TIMEOUT_MAX)
    }

    /// Returns the time for which the direct route must answer all probes before a relayed link returns to it.
    pub fn hold(self) -> Duration {
        doubled(HOLD_MIN, self.flaps).min(HOLD_MAX)
    }

    /// Notes that no route of a round has worked.
    pub fn round_failed(&mut self) {
        self.failed_rounds = self.failed_rounds.saturating_add(1);
    }

    /// Notes that a link has ended, after it has run on `route` for the time `lasted`.
    pub fn link_ended(&mut self, route: &Route, lasted: Duration) {
        self.failed_rounds = 0;
        match route {
            Route::Direct if lasted < STABLE => self.flaps = self.flaps.saturating_add(1),
            Route::Direct => self.flaps = 0,
            Route::Via(_) => {}
        }
    }
}

fn doubled(time: Duration, times: u32) -> Duration {
    time.saturating_mul(2_u32.saturating_pow(times))
}

/// Orders the members that could relay a link between two `ends`, the best first. Equally good ones are in random order,
/// which spreads the load.
///
/// Members that drain or are suspect come last. Those in a third zone come first, because a fault between two nodes is
/// often one between their zones.
pub(super) fn rank_relays(
    mut members: Vec<&Member>,
    ends: &[&Member],
    rng: &mut impl Rng,
) -> Vec<NodeId> {
    members.shuffle(rng);
    members.sort_by_key(|member| {
        let is_near = member.zone.is_some() && ends.iter().any(|end| end.zone == member.zone);
        (member.draining, member.state != MemberState::Alive, is_near)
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
    use crate::router::tests::view;

    const SECOND: Duration = Duration::from_secs(1);

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn via(name: &str) -> Route {
        Route::Via(node(name))
    }

    #[test]
    fn a_round_tries_the_direct_route_and_then_a_few_relays() {
        let round = RoutePolicy::default().round(["a", "b", "c", "d"].map(node).into());
        assert_eq!(round, [Route::Direct, via("a"), via("b"), via("c")]);
    }

    #[test]
    fn a_flapping_route_comes_last_and_is_held_off_longer_until_it_has_been_stable() {
        let mut policy = RoutePolicy::default();
        for hold in [2, 4, 8] {
            assert_eq!(policy.hold(), hold * SECOND);
            assert_eq!(policy.round(vec![node("a")])[0], Route::Direct);
            policy.link_ended(&Route::Direct, 6 * SECOND);
        }
        policy.link_ended(&via("a"), STABLE);
        assert_eq!(policy.round(vec![node("a")]), [via("a"), Route::Direct]);
        assert_eq!(policy.round(Vec::new()), [Route::Direct]);
        (0..100).for_each(|_| policy.link_ended(&Route::Direct, SECOND));
        assert_eq!(policy.hold(), HOLD_MAX);
        policy.link_ended(&Route::Direct, STABLE);
        assert_eq!(policy.hold(), HOLD_MIN);
    }

    #[test]
    fn a_slow_path_gets_more_time_in_later_rounds() {
        let mut policy = RoutePolicy::default();
        (0..100).for_each(|_| policy.round_failed());
        assert_eq!(policy.tcp_timeout(), TCP_TIMEOUT_MAX);
        policy.link_ended(&Route::Direct, STABLE);
        assert_eq!(policy.tcp_timeout(), TCP_TIMEOUT_MIN);
    }

    #[test]
    fn the_best_relay_is_in_a_third_zone_and_stays() {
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
