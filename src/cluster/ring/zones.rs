//! Zone-aware placement. A zone is a group of nodes that can fail together, such as a rack or a
//! cloud availability zone.
//!
//! A partition's replicas go to the next nodes on the ring whose zones do not hold one yet, as in
//! Cassandra's `NetworkTopologyStrategy`. A zone receives a second replica only once every zone has
//! one, and so on.
//!
//! A node without a zone is treated as being alone in its own zone, so a cluster without zones
//! keeps the plain ring order. If such nodes shared one zone instead, the first node to be
//! restarted with a zone would receive a replica of every partition.

/// Reorders nodes so that every prefix of `order` covers as many zones as possible. The first
/// `chosen` nodes stay where they are. Each later slot goes to the first remaining node whose zone
/// holds the fewest earlier slots.
///
/// The first node never moves. This takes cubic time, so `order` should be short.
pub fn spread<N, Z: PartialEq>(order: &mut [N], chosen: usize, zone_of: impl Fn(&N) -> Option<Z>) {
    for slot in chosen..order.len() {
        choose(order, slot, &zone_of, |_| false);
    }
}

/// Fills one slot as [`spread`] does, breaking ties in favor of nodes that are not full.
pub(super) fn choose<N, Z: PartialEq>(
    order: &mut [N],
    slot: usize,
    zone_of: impl Fn(&N) -> Option<Z>,
    is_full: impl Fn(&N) -> bool,
) {
    let (earlier, remaining) = order.split_at_mut(slot);
    let slots_in_zone = |node: &N| {
        let zone = zone_of(node);
        earlier
            .iter()
            .take_while(|_| zone.is_some())
            .filter(|other| zone_of(other) == zone)
            .count()
    };
    // Pick the cheapest node, or the first of several, and move it into the slot without reordering
    // the others. Usually the first node costs nothing.
    let costs = remaining
        .iter()
        .map(|node| (slots_in_zone(node), is_full(node)));
    let best = costs.clone().position(|cost| cost == (0, false));
    let best = best.or_else(|| Some(costs.enumerate().min_by_key(|(_, cost)| *cost)?.0));
    if let Some(best) = best {
        remaining[..=best].rotate_right(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spreads nodes whose names start with their zone, or with `-` if they have none.
    fn spread_of(order: &str, chosen: usize) -> String {
        let mut order: Vec<&str> = order.split(' ').collect();
        let zone_of = |node: &&str| node.chars().next().filter(|zone| *zone != '-');
        spread(&mut order, chosen, zone_of);
        order.join(" ")
    }

    #[test]
    fn a_zone_is_reused_only_after_all_others() {
        assert_eq!(spread_of("a1 a2 a3 b1 b2 c1", 0), "a1 b1 c1 a2 b2 a3");
        assert_eq!(spread_of("a1 a2 a3", 0), "a1 a2 a3");
    }

    #[test]
    fn nodes_without_a_zone_count_as_separate_zones() {
        assert_eq!(spread_of("-1 -2 a1 -3", 0), "-1 -2 a1 -3");
        assert_eq!(spread_of("a1 a2 -1 -2", 0), "a1 -1 -2 a2");
    }

    #[test]
    fn chosen_nodes_keep_their_slots_and_count_toward_their_zones() {
        assert_eq!(spread_of("a1 a2 a3 b1 b2", 2), "a1 a2 b1 b2 a3");
    }
}
