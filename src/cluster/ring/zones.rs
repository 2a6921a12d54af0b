//! Zones: groups of nodes that may fail together, such as racks or the availability zones of a
//! cloud.
//!
//! The copies of a partition go to the next nodes of the ring in zones that have no copy yet, as in
//! Cassandra's `NetworkTopologyStrategy`. A zone gets a second copy only when every zone has one,
//! and so on.
//!
//! A node without a zone shares it with no other node. So a cluster without zones keeps the order
//! of the ring. If all such nodes were one zone, the first node that is restarted with a zone would
//! get a copy of every partition.

/// Reorders nodes so that each prefix of `order` has as many zones as it can. The first `chosen`
/// nodes keep their places. Each later place goes to the first of the remaining nodes whose zone
/// has the fewest earlier places.
///
/// The first node never changes. Takes cubic time, so `order` should be short.
pub fn spread<N, Z: PartialEq>(order: &mut [N], chosen: usize, zone_of: impl Fn(&N) -> Option<Z>) {
    for place in chosen..order.len() {
        choose(order, place, &zone_of, |_| false);
    }
}

/// Fills one place as [`spread`] does. Among nodes that are equally good by their zones, those that
/// are full come last.
pub(super) fn choose<N, Z: PartialEq>(
    order: &mut [N],
    place: usize,
    zone_of: impl Fn(&N) -> Option<Z>,
    is_full: impl Fn(&N) -> bool,
) {
    let (earlier, remaining) = order.split_at_mut(place);
    let copies_in_zone = |node: &N| {
        let zone = zone_of(node);
        let earlier = earlier.iter().take_while(|_| zone.is_some());
        earlier.filter(|other| zone_of(other) == zone).count()
    };
    let costs = remaining
        .iter()
        .map(|node| (copies_in_zone(node), is_full(node)));
    if let Some((best, _)) = costs.enumerate().min_by_key(|(_, cost)| *cost) {
        remaining[..=best].rotate_right(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spreads nodes whose names begin with their zone. Those that begin with `-` have none.
    fn spread_of(order: &str, chosen: usize) -> String {
        let mut order: Vec<&str> = order.split(' ').collect();
        let zone_of = |node: &&str| node.chars().next().filter(|zone| *zone != '-');
        spread(&mut order, chosen, zone_of);
        order.join(" ")
    }

    #[test]
    fn a_zone_is_used_again_only_when_all_others_have_as_many_places() {
        assert_eq!(spread_of("a1 a2 a3 b1 b2 c1", 0), "a1 b1 c1 a2 b2 a3");
        assert_eq!(spread_of("a1 a2 a3", 0), "a1 a2 a3");
    }

    #[test]
    fn nodes_without_a_zone_share_it_with_nobody() {
        assert_eq!(spread_of("-1 -2 a1 -3", 0), "-1 -2 a1 -3");
        assert_eq!(spread_of("a1 a2 -1 -2", 0), "a1 -1 -2 a2");
    }

    #[test]
    fn nodes_that_are_already_chosen_keep_their_places_and_count() {
        assert_eq!(spread_of("a1 a2 a3 b1 b2", 2), "a1 a2 b1 b2 a3");
    }
}
