//! Routing without a quorum, between nodes whose partition maps differ.

use std::sync::Arc;
use std::time::Duration;

use ringpost_common::error::Outcome;
use ringpost_map::{MapState, PartitionMap, fixture};
use ringpost_messaging::presence::Query;
use ringpost_protocol::client::{Qos, Recipient};
use ringpost_protocol::link::{CheckOnline, GetOwners, ReplyBody, Request};

use super::counting::message;
use super::two_nodes::Pair;
use super::{map_of, publish, request_self, take_output, view_of};
use crate::router::testing::session;

const SECOND: Duration = Duration::from_secs(1);

/// Returns two nodes without leases. Only the second knows that it now owns all partitions. The
/// first has the previous map, or none at all.
fn diverged(first_has_map: bool) -> Pair {
    let mut pair = Pair::new(1 << 20);
    pair.run_until_settled();
    pair.is_first_stale = true;
    let mut maps = pair.nodes.each_ref().map(|node| map_of(node));
    fixture::elect(&mut maps[1], &view_of("n2", &["n2"])).unwrap();
    if !first_has_map {
        maps[0] = PartitionMap::default();
    }
    for (node, map) in pair.nodes.iter().zip(maps) {
        node.apply_map_state(MapState {
            lease_until: Duration::ZERO,
            ..fixture::map_state(&Arc::new(map), node.me())
        });
    }
    pair
}

#[test]
fn transient_messages_presence_and_redirects_work_with_an_old_map_or_none() {
    for first_has_map in [true, false] {
        let mut pair = diverged(first_has_map);
        pair.run(5 * SECOND);
        let nodes = pair.nodes.clone();
        assert!(nodes.iter().all(|node| node.cluster.is_cut_off()));
        let sessions = [0, 1].map(|index| session(&nodes[index], &pair.users[index]));
        pair.run(SECOND / 2);
        for (from, to) in [(0, 1), (1, 0)] {
            let recipient = Recipient::Stream((&pair.users[to]).into());
            nodes[from].send(&sessions[from], &message("m", recipient, Qos::AtMostOnce));
            let users = vec![pair.users[to].clone()];
            nodes[from].query_presence(Query::online(&sessions[from], "p", users), None);
        }
        pair.run(SECOND);
        for (session, other) in sessions.iter().zip([1, 0]) {
            let frames = take_output(session);
            let online = format!(r#""{}":true"#, pair.users[other].as_str());
            for expected in [r#""status":"sent""#, r#""body":12345"#, &online] {
                assert!(frames.contains(expected), "{expected} in {frames}");
            }
        }
        let topology = nodes[0].topology();
        let destination = topology.destination(pair.users[0].as_str());
        assert_eq!(&destination.unwrap().id, nodes[1].me());
    }
}

#[test]
fn node_reports_no_user_offline_while_fetching_newer_owners() {
    let mut pair = diverged(true);
    pair.drops = Request::is::<GetOwners>;
    for _ in 0..24 {
        pair.run(SECOND / 2);
        let query = CheckOnline(vec![pair.users[0].clone()]);
        let response = request_self(&pair.nodes[0], Request::call(query)).try_recv();
        assert_eq!(response, Ok((Outcome::NotOwner, ReplyBody::None)));
    }
    pair.drops = |_| false;
    pair.run(6 * SECOND);
    assert!(!pair.nodes[0].topology().is_mine(pair.users[0].as_str()));
}

#[test]
fn node_returns_to_its_own_map_once_it_catches_up_or_a_competing_map_has_quorum() {
    for is_competing in [false, true] {
        let mut pair = diverged(true);
        pair.run(SECOND);
        let first = &pair.nodes[0];
        assert!(first.topology().placement.newer_owners.is_some());
        let mut map = map_of(&pair.nodes[1]);
        map.stamp.map.name -= u64::from(is_competing);
        publish(map, &[first]);
        first.tick();
        assert_eq!(first.topology().placement.newer_owners, None);
    }
}
