use std::collections::HashMap;

use proptest::prelude::*;
use ringpost_base::id::NodeId;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn node(connections_max: usize, per_address_max: usize) -> Admission {
    Admission {
        connections_max,
        per_address_max,
        handshakes: Rate::new(10, 20),
        connects: Rate::new(1_000, 10_000),
        exempt: vec!["192.0.2.0/24".parse().unwrap()],
        ..Admission::new(&Config::new(NodeId::new("n1").unwrap()))
    }
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn number(number: u32) -> IpAddr {
    IpAddr::V4((0x0a00_0000 + number).into())
}

#[test]
fn a_full_node_responds_to_a_bounded_number_of_excess_connections() {
    let mut node = node(2, 100);
    let mut open = |n| node.open(number(n), false, SECOND);
    assert_eq!([open(1), open(2)], [AdmissionVerdict::Admitted; 2]);
    for n in 0..u32::try_from(REJECTING_MAX).unwrap() {
        assert_eq!(open(n), AdmissionVerdict::Over(Limit::Node));
    }
    assert_eq!(open(3), AdmissionVerdict::Dropped(Limit::Node));
    node.close(number(3), AdmissionVerdict::Dropped(Limit::Node), SECOND);
    assert_eq!(
        node.open(number(3), false, SECOND),
        AdmissionVerdict::Dropped(Limit::Node)
    );
    node.close(number(0), AdmissionVerdict::Over(Limit::Node), SECOND);
    assert_eq!(
        node.open(number(3), false, SECOND),
        AdmissionVerdict::Over(Limit::Node)
    );
    node.close(number(1), AdmissionVerdict::Admitted, SECOND);
    assert_eq!(
        node.open(number(3), false, SECOND),
        AdmissionVerdict::Admitted
    );
    assert_eq!(node.connections, 2);
}

#[test]
fn rejection_by_a_full_node_does_not_count_against_the_address() {
    let mut node = node(1, 1);
    assert_eq!(
        node.open(number(1), false, SECOND),
        AdmissionVerdict::Admitted
    );
    assert_eq!(
        node.open(number(2), false, SECOND),
        AdmissionVerdict::Over(Limit::Node)
    );
    node.close(number(2), AdmissionVerdict::Over(Limit::Node), SECOND);
    node.close(number(1), AdmissionVerdict::Admitted, SECOND);
    assert_eq!(
        node.open(number(2), false, SECOND),
        AdmissionVerdict::Admitted
    );
}

#[test]
fn limits_apply_to_an_ipv4_address_or_an_ipv6_64_unless_exempt() {
    let mut node = node(100, 1);
    for (first, second, same) in [
        ("198.51.100.1", "198.51.100.1", true),
        ("198.51.100.2", "::ffff:198.51.100.2", true),
        ("198.51.100.3", "198.51.100.4", false),
        ("2001:db8::1", "2001:db8::ffff:1", true),
        ("2001:db8:1::1", "2001:db8:1:1::1", false),
        ("192.0.2.7", "192.0.2.7", false),
        ("::ffff:192.0.2.8", "192.0.2.8", false),
    ] {
        assert_eq!(
            node.open(address(first), false, SECOND),
            AdmissionVerdict::Admitted
        );
        let expected = if same {
            AdmissionVerdict::Over(Limit::Address)
        } else {
            AdmissionVerdict::Admitted
        };
        assert_eq!(
            node.open(address(second), false, SECOND),
            expected,
            "{second}"
        );
    }
    assert!((0..100).all(|_| node.handshake(address("192.0.2.7"), SECOND)));
}

#[test]
fn limits_handshake_bursts_per_address() {
    let mut node = node(100, 100);
    let mut passed = |n, now| (0..50).filter(|_| node.handshake(number(n), now)).count();
    assert_eq!(passed(1, SECOND), 20);
    assert_eq!(passed(2, SECOND), 20);
    assert_eq!(passed(1, SECOND * 2), 10);
}

#[test]
fn rate_limited_connections_get_a_response_only_without_tls() {
    let mut node = node(100, 100);
    node.connects = Rate::new(1, 3);
    for _ in 0..3 {
        let verdict = node.open(number(1), false, SECOND);
        assert_eq!(verdict, AdmissionVerdict::Admitted);
        node.close(number(1), verdict, SECOND);
    }
    let mut open = |n, tls, now| node.open(number(n), tls, now);
    assert_eq!(
        open(1, true, SECOND),
        AdmissionVerdict::Dropped(Limit::Rate)
    );
    assert_eq!(open(1, false, SECOND), AdmissionVerdict::Over(Limit::Rate));
    assert_eq!(open(2, true, SECOND), AdmissionVerdict::Admitted);
    assert_eq!(open(1, true, SECOND * 2), AdmissionVerdict::Admitted);
}

#[test]
fn sweeps_idle_addresses_when_the_table_grows() {
    let mut node = node(1000, 100);
    assert_eq!(
        node.open(number(0), false, SECOND),
        AdmissionVerdict::Admitted
    );
    let threshold = u32::try_from(SWEEP_MIN).unwrap();
    for n in 1..threshold {
        node.handshake(number(n), SECOND);
    }
    assert_eq!(node.addresses.len(), SWEEP_MIN);
    // The table may exceed the threshold while its addresses are in use.
    node.handshake(number(threshold), SECOND);
    assert_eq!(node.addresses.len(), SWEEP_MIN + 1);
    for n in threshold..2 * threshold {
        node.handshake(number(n), SECOND * 60);
    }
    node.handshake(number(2 * threshold), SECOND * 120);
    // Only the connected address and the new one remain.
    assert_eq!(node.addresses.len(), 2);
}

#[derive(Debug, Clone)]
enum Operation {
    Open(u32),
    Close(usize),
    Handshake(u32),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Operation> {
    prop_oneof![
        (0_u32..6).prop_map(Operation::Open),
        (0_usize..100).prop_map(Operation::Close),
        (0_u32..6).prop_map(Operation::Handshake),
        (0_u64..3_000).prop_map(Operation::Wait),
    ]
}

proptest! {
    #[test]
    fn the_counters_match_the_open_connections(
        steps in proptest::collection::vec(step(), 0..300),
    ) {
        let mut node = node(8, 3);
        let mut now = SECOND;
        let mut open = Vec::new();
        for step in steps {
            match step {
                Operation::Open(n) => {
                    let mine = |(other, verdict): &&(u32, AdmissionVerdict)| *other == n && *verdict == AdmissionVerdict::Admitted;
                    let from_address = open.iter().filter(mine).count();
                    let all = open.iter().filter(|(_, verdict)| *verdict == AdmissionVerdict::Admitted).count();
                    let expected = match (from_address, all) {
                        (3, _) => AdmissionVerdict::Over(Limit::Address),
                        (_, 8) => AdmissionVerdict::Over(Limit::Node),
                        _ => AdmissionVerdict::Admitted,
                    };
                    prop_assert_eq!(node.open(number(n), false, now), expected);
                    open.push((n, expected));
                }
                Operation::Close(at) if !open.is_empty() => {
                    let (n, verdict) = open.swap_remove(at % open.len());
                    node.close(number(n), verdict, now);
                }
                Operation::Close(_) => {}
                Operation::Handshake(n) => {
                    node.handshake(number(n), now);
                }
                Operation::Wait(ms) => now += Duration::from_millis(ms),
            }
        }
        let mut per_address = HashMap::new();
        for (n, verdict) in &open {
            *per_address.entry(*n).or_insert(0) += usize::from(*verdict == AdmissionVerdict::Admitted);
        }
        prop_assert_eq!(node.connections, per_address.values().sum::<usize>());
        for (n, verdict) in open {
            node.close(number(n), verdict, now);
        }
        prop_assert_eq!((node.connections, node.rejecting), (0, 0));
        prop_assert!(node.addresses.values().all(|address| address.connections == 0));
    }
}
