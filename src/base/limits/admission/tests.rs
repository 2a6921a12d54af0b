use std::collections::HashMap;

use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Creates admission state with the given node-wide and per-address connection limits. Each address
/// may make 10 handshakes per second with a burst of 20, and `192.0.2.0/24` is exempt.
fn admission_with_limits(connections_max: usize, per_address_max: usize) -> Admission {
    Admission {
        connections_max,
        per_address_max,
        handshakes: Rate::new(10, 20),
        connects: Rate::new(1_000, 10_000),
        exempt: vec!["192.0.2.0/24".parse().unwrap()],
        ..Admission::new(&NodeConfig::default())
    }
}

fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns the address at the given offset from `10.0.0.0`.
fn nth_address(number: u32) -> IpAddr {
    IpAddr::V4((0x0a00_0000 + number).into())
}

#[test]
fn a_full_node_responds_to_a_bounded_number_of_excess_connections() {
    let mut node = admission_with_limits(2, 100);
    let mut open = |n| node.open(nth_address(n), false, SECOND);
    // Fill both connection slots, then every slot for connections that await an error response.
    assert_eq!([open(1), open(2)], [AdmissionVerdict::Admitted; 2]);
    for n in 0..u32::try_from(REJECTING_MAX).unwrap() {
        assert_eq!(open(n), AdmissionVerdict::Over(Limit::Node));
    }
    // Further connections are dropped without a response, and closing one frees nothing.
    assert_eq!(open(3), AdmissionVerdict::Dropped(Limit::Node));
    node.close(
        nth_address(3),
        AdmissionVerdict::Dropped(Limit::Node),
        SECOND,
    );
    assert_eq!(
        node.open(nth_address(3), false, SECOND),
        AdmissionVerdict::Dropped(Limit::Node)
    );
    // Closing a rejected connection frees a slot for another error response.
    node.close(nth_address(0), AdmissionVerdict::Over(Limit::Node), SECOND);
    assert_eq!(
        node.open(nth_address(3), false, SECOND),
        AdmissionVerdict::Over(Limit::Node)
    );
    // Only closing an admitted connection lets a new client in.
    node.close(nth_address(1), AdmissionVerdict::Admitted, SECOND);
    assert_eq!(
        node.open(nth_address(3), false, SECOND),
        AdmissionVerdict::Admitted
    );
    assert_eq!(node.connections, 2);
}

#[test]
fn rejection_by_a_full_node_does_not_count_against_the_address() {
    let mut node = admission_with_limits(1, 1);
    assert_eq!(
        node.open(nth_address(1), false, SECOND),
        AdmissionVerdict::Admitted
    );
    assert_eq!(
        node.open(nth_address(2), false, SECOND),
        AdmissionVerdict::Over(Limit::Node)
    );
    // Once the node has capacity again, the rejected address can still open its one connection.
    node.close(nth_address(2), AdmissionVerdict::Over(Limit::Node), SECOND);
    node.close(nth_address(1), AdmissionVerdict::Admitted, SECOND);
    assert_eq!(
        node.open(nth_address(2), false, SECOND),
        AdmissionVerdict::Admitted
    );
}

#[test]
fn limits_apply_to_an_ipv4_address_or_an_ipv6_64_unless_exempt() {
    let mut node = admission_with_limits(100, 1);
    // Each address may open one connection, so the second is rejected only if both count against
    // the same limit. The last two cases are in the exempt network.
    for (first, second, shares_limit) in [
        ("198.51.100.1", "198.51.100.1", true),
        ("198.51.100.2", "::ffff:198.51.100.2", true),
        ("198.51.100.3", "198.51.100.4", false),
        ("2001:db8::1", "2001:db8::ffff:1", true),
        ("2001:db8:1::1", "2001:db8:1:1::1", false),
        ("192.0.2.7", "192.0.2.7", false),
        ("::ffff:192.0.2.8", "192.0.2.8", false),
    ] {
        assert_eq!(
            node.open(parse_ip(first), false, SECOND),
            AdmissionVerdict::Admitted
        );
        let expected = if shares_limit {
            AdmissionVerdict::Over(Limit::Address)
        } else {
            AdmissionVerdict::Admitted
        };
        assert_eq!(
            node.open(parse_ip(second), false, SECOND),
            expected,
            "{second}"
        );
    }
    // An exempt address can also exceed the handshake burst of 20.
    assert!((0..100).all(|_| node.handshake(parse_ip("192.0.2.7"), SECOND)));
}

#[test]
fn limits_handshake_bursts_per_address() {
    let mut node = admission_with_limits(100, 100);
    let mut count_allowed = |n, now| {
        (0..50)
            .filter(|_| node.handshake(nth_address(n), now))
            .count()
    };
    // Of 50 simultaneous attempts, each address is allowed its own burst of 20.
    assert_eq!(count_allowed(1, SECOND), 20);
    assert_eq!(count_allowed(2, SECOND), 20);
    // One second later, the bucket has refilled by 10.
    assert_eq!(count_allowed(1, SECOND * 2), 10);
}

#[test]
fn rate_limited_connections_get_a_response_only_without_tls() {
    let mut node = admission_with_limits(100, 100);
    // Allow one connection per second with a burst of 3, and use up the burst.
    node.connects = Rate::new(1, 3);
    for _ in 0..3 {
        let verdict = node.open(nth_address(1), false, SECOND);
        assert_eq!(verdict, AdmissionVerdict::Admitted);
        node.close(nth_address(1), verdict, SECOND);
    }
    // Responding over TLS would cost a handshake, so only the plaintext client receives an error.
    let mut open = |n, tls, now| node.open(nth_address(n), tls, now);
    assert_eq!(
        open(1, true, SECOND),
        AdmissionVerdict::Dropped(Limit::Rate)
    );
    assert_eq!(open(1, false, SECOND), AdmissionVerdict::Over(Limit::Rate));
    // Other addresses are unaffected, and the first can connect again a second later.
    assert_eq!(open(2, true, SECOND), AdmissionVerdict::Admitted);
    assert_eq!(open(1, true, SECOND * 2), AdmissionVerdict::Admitted);
}

#[test]
fn sweeps_idle_addresses_when_the_table_grows() {
    let mut node = admission_with_limits(1000, 100);
    assert_eq!(
        node.open(nth_address(0), false, SECOND),
        AdmissionVerdict::Admitted
    );
    let threshold = u32::try_from(SWEEP_MIN).unwrap();
    for n in 1..threshold {
        node.handshake(nth_address(n), SECOND);
    }
    assert_eq!(node.addresses.len(), SWEEP_MIN);
    // The table may exceed the threshold while its addresses are in use.
    node.handshake(nth_address(threshold), SECOND);
    assert_eq!(node.addresses.len(), SWEEP_MIN + 1);
    // Grow the table until the next sweep is due, then trigger it after all buckets have refilled.
    for n in threshold..2 * threshold {
        node.handshake(nth_address(n), SECOND * 60);
    }
    node.handshake(nth_address(2 * threshold), SECOND * 120);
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

fn any_operation() -> impl Strategy<Value = Operation> {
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
        steps in proptest::collection::vec(any_operation(), 0..300),
    ) {
        let mut node = admission_with_limits(8, 3);
        let mut now = SECOND;
        let mut open = Vec::new();
        for step in steps {
            match step {
                Operation::Open(n) => {
                    let is_admitted_from_address = |(other, verdict): &&(u32, AdmissionVerdict)| *other == n && *verdict == AdmissionVerdict::Admitted;
                    let from_address = open.iter().filter(is_admitted_from_address).count();
                    let all = open.iter().filter(|(_, verdict)| *verdict == AdmissionVerdict::Admitted).count();
                    let expected = match (from_address, all) {
                        (3, _) => AdmissionVerdict::Over(Limit::Address),
                        (_, 8) => AdmissionVerdict::Over(Limit::Node),
                        _ => AdmissionVerdict::Admitted,
                    };
                    prop_assert_eq!(node.open(nth_address(n), false, now), expected);
                    open.push((n, expected));
                }
                Operation::Close(at) if !open.is_empty() => {
                    let (n, verdict) = open.swap_remove(at % open.len());
                    node.close(nth_address(n), verdict, now);
                }
                Operation::Close(_) => {}
                Operation::Handshake(n) => {
                    node.handshake(nth_address(n), now);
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
            node.close(nth_address(n), verdict, now);
        }
        prop_assert_eq!((node.connections, node.rejecting), (0, 0));
        prop_assert!(node.addresses.values().all(|address| address.connections == 0));
    }
}
