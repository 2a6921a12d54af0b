//! A deterministic simulation of gossip membership. It checks convergence and failure detection
//! under random starts, packet loss, pauses, network partitions and restarts.
//!
//! Set `RINGPOST_SIM_RUNS=1000` to run more seeds, or `RINGPOST_SIM_SEED=7` to run a single seed.
//! `scale.rs` adds the partition map, and measures how both behave as the cluster grows.

mod cluster;
mod process;
mod scale;
mod scenario;
mod world;

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use scenario::{Op, Scenario, simulate};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Starts all nodes in random order, at most `apart_ms` apart.
fn starts(rng: &mut StdRng, nodes: usize, apart_ms: u64) -> Vec<Op> {
    let mut order: Vec<usize> = (0..nodes).collect();
    order.shuffle(rng);
    let mut ops = Vec::new();
    for node in order {
        ops.push(Op::Start(node));
        ops.push(Op::Wait(ms(rng.random_range(0..=apart_ms))));
    }
    ops.pop();
    ops
}

/// Splits the nodes into `count` random, non-empty groups.
fn groups(rng: &mut StdRng, nodes: usize, count: usize) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..nodes).collect();
    order.shuffle(rng);
    let mut groups: Vec<Vec<usize>> = order[..count].iter().map(|node| vec![*node]).collect();
    for node in &order[count..] {
        groups[rng.random_range(0..count)].push(*node);
    }
    groups
}

#[test]
fn nodes_started_in_any_order_see_each_other_within_two_seconds() {
    let name = "nodes_started_in_any_order_see_each_other_within_two_seconds";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=20);
        let seeds = rng.random_range(1..=nodes.min(5));
        let apart = *[0, 50, 1500].choose(rng).unwrap();
        let starts = starts(rng, nodes, apart);
        Scenario::new(nodes, seeds).then(starts).then([
            Op::ExpectAgreement("all nodes agree", secs(2)),
            Op::Wait(secs(10)),
            Op::ExpectQuiet(secs(10)),
        ])
    });
}

#[test]
fn fifty_nodes_with_as_many_seeds_see_each_other_within_two_seconds() {
    let name = "fifty_nodes_with_as_many_seeds_see_each_other_within_two_seconds";
    simulate(name, 100, |rng| {
        let apart = *[0, 100].choose(rng).unwrap();
        let starts = starts(rng, 50, apart);
        Scenario::new(50, 50).then(starts).then([
            Op::ExpectAgreement("all nodes agree, 50 nodes", secs(2)),
            Op::Wait(secs(10)),
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn a_hundred_nodes_see_each_other_within_three_seconds() {
    let name = "a_hundred_nodes_see_each_other_within_three_seconds";
    simulate(name, 30, |rng| {
        let apart = *[0, 20].choose(rng).unwrap();
        let starts = starts(rng, 100, apart);
        Scenario::new(100, 5)
            .then(starts)
            .then([Op::ExpectAgreement("all nodes agree, 100 nodes", secs(3))])
    });
}

#[test]
fn three_hundred_nodes_with_three_seeds_see_each_other() {
    let name = "three_hundred_nodes_with_three_seeds_see_each_other";
    simulate(name, 4, |rng| {
        let starts = starts(rng, 300, 0);
        Scenario::new(300, 3)
            .then(starts)
            .then([Op::ExpectAgreement("all nodes agree, 300 nodes", secs(5))])
    });
}

#[test]
fn a_crash_is_detected_everywhere_within_five_seconds() {
    let name = "a_crash_is_detected_everywhere_within_five_seconds";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let victim = rng.random_range(0..nodes);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Wait(ms(rng.random_range(0..10_000))),
            Op::Loss(rng.random_range(0..=1)),
            Op::Crash(victim),
            Op::ExpectAgreement("crash detected", secs(5)),
            Op::Start(victim),
            Op::ExpectAgreement("restart detected", secs(2)),
        ])
    });
}

#[test]
fn a_crash_among_fifty_nodes_is_detected_within_five_seconds() {
    let name = "a_crash_among_fifty_nodes_is_detected_within_five_seconds";
    simulate(name, 100, |rng| {
        Scenario::new(50, 3).started(50).then([
            Op::Crash(rng.random_range(0..50)),
            Op::ExpectAgreement("crash detected, 50 nodes", secs(5)),
        ])
    });
}

#[test]
fn a_one_second_pause_causes_no_false_alarm() {
    let name = "a_one_second_pause_causes_no_false_alarm";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let mut scenario = Scenario::new(nodes, 3).started(nodes).then([
            Op::Wait(secs(6)),
            Op::Loss(rng.random_range(0..=2)),
            Op::Watch,
        ]);
        for _ in 0..4 {
            let node = rng.random_range(0..nodes);
            scenario = scenario.then([
                Op::Pause(node),
                Op::Wait(ms(rng.random_range(300..=1000))),
                Op::Resume(node),
                Op::Wait(ms(rng.random_range(2000..5000))),
                Op::ExpectNoFalseAlarm,
            ]);
        }
        scenario
    });
}

#[test]
fn a_resumed_node_reads_its_packets_before_it_reports_others_as_down() {
    let name = "a_resumed_node_reads_its_packets_before_it_reports_others_as_down";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=4);
        let mut scenario = Scenario::new(nodes, 3).started(nodes);
        scenario = scenario.then([Op::Wait(secs(6)), Op::Watch]);
        for _ in 0..6 {
            // Node 1 suspects node 0 at the moment it is paused. Node 0 refutes the suspicion while
            // node 1 cannot read its packets.
            scenario = scenario.then([
                Op::Pause(0),
                Op::Wait(ms(950)),
                Op::Pause(1),
                Op::Wait(ms(50)),
                Op::Resume(0),
                Op::Wait(ms(1550)),
                Op::Resume(1),
                Op::Wait(ms(rng.random_range(4000..5000))),
                Op::ExpectNoFalseAlarm,
            ]);
        }
        scenario
    });
}

fn stutter(
    nodes: impl IntoIterator<Item = usize>,
    run_ms: RangeInclusive<u64>,
    pause_ms: RangeInclusive<u64>,
    time: Duration,
) -> Op {
    Op::Stutter {
        nodes: nodes.into_iter().collect(),
        run_ms,
        pause_ms,
        time,
    }
}

#[test]
fn cluster_wide_overload_marks_no_node_as_down_or_unstable() {
    let name = "cluster_wide_overload_marks_no_node_as_down_or_unstable";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            stutter(0..nodes, 50..=500, 100..=1000, secs(10)),
            // These pauses can exceed the suspicion timeout.
            stutter(0..nodes, 50..=1500, 200..=2500, secs(120)),
            Op::Wait(secs(20)),
            Op::ExpectNoFalseAlarm,
            Op::Crash(rng.random_range(0..nodes)),
            Op::ExpectAgreement("crash detected after an overload", secs(5)),
        ])
    });
}

#[test]
fn cpu_throttling_makes_no_node_slow_and_hides_no_crash() {
    let name = "cpu_throttling_makes_no_node_slow_and_hides_no_crash";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        let throttled = rng.random_range(1..=nodes);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            stutter(0..throttled, 25..=25, 75..=75, secs(60)),
            Op::ExpectNoFalseAlarm,
            Op::Crash(rng.random_range(0..nodes)),
            stutter(0..throttled, 25..=25, 75..=75, secs(5)),
            Op::ExpectAgreement("crash detected under CPU throttling", Duration::ZERO),
        ])
    });
}

#[test]
fn a_slow_node_is_excluded_until_it_is_stable() {
    let name = "a_slow_node_is_excluded_until_it_is_stable";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let slow = rng.random_range(0..nodes);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            stutter([slow], 100..=100, 400..=400, secs(15)),
            Op::ExpectExcluded(vec![slow]),
            stutter([slow], 100..=100, 400..=400, secs(60)),
            Op::Wait(secs(25)),
            Op::ExpectExcluded(vec![slow]),
            Op::Wait(secs(15)),
            Op::ExpectExcluded(vec![]),
            Op::ExpectNoFalseDown,
        ])
    });
}

#[test]
fn a_node_is_excluded_after_three_consecutive_outages() {
    let name = "a_node_is_excluded_after_three_consecutive_outages";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let node = rng.random_range(0..nodes);
        let mut scenario = Scenario::new(nodes, 3).started(nodes);
        for outage in 1..=4 {
            let others = (0..nodes).filter(|other| *other != node).collect();
            scenario = scenario.then(if rng.random() {
                let away = ms(rng.random_range(0..8000));
                [Op::Crash(node), Op::Wait(away), Op::Start(node)]
            } else {
                let cut = Op::Partition(vec![vec![node], others]);
                [cut, Op::Wait(secs(8)), Op::Heal]
            });
            let excluded = if outage < 3 { vec![] } else { vec![node] };
            scenario = scenario.then([Op::Wait(secs(10)), Op::ExpectExcluded(excluded)]);
        }
        scenario.then([
            Op::Wait(secs(45)),
            Op::ExpectExcluded(vec![node]),
            Op::Wait(secs(30)),
            Op::ExpectExcluded(vec![]),
        ])
    });
}

#[test]
fn rolling_restarts_never_exclude_a_node() {
    let name = "rolling_restarts_never_exclude_a_node";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=5);
        let restart = |node| {
            [
                Op::Drain(node),
                Op::Wait(secs(1)),
                Op::Leave(node),
                Op::Start(node),
                Op::Wait(secs(3)),
                Op::ExpectExcluded(vec![]),
            ]
        };
        let order = [0; 4].into_iter().chain((0..nodes).cycle().take(4 * nodes));
        Scenario::new(nodes, 3)
            .started(nodes)
            .then(order.flat_map(restart))
    });
}

#[test]
fn a_leave_is_detected_within_a_second() {
    let name = "a_leave_is_detected_within_a_second";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=9);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Wait(ms(rng.random_range(0..3000))),
            Op::Watch,
            Op::Leave(rng.random_range(0..nodes)),
            Op::ExpectAgreement("leave detected", secs(1)),
            Op::Wait(secs(10)),
            Op::ExpectNoFalseAlarm,
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn a_leave_among_fifty_nodes_is_detected_within_two_seconds() {
    let name = "a_leave_among_fifty_nodes_is_detected_within_two_seconds";
    simulate(name, 100, |rng| {
        Scenario::new(50, 3).started(50).then([
            Op::Leave(rng.random_range(0..50)),
            Op::ExpectAgreement("leave detected, 50 nodes", secs(2)),
        ])
    });
}

#[test]
fn a_draining_node_is_off_the_ring_within_a_second_and_still_a_member() {
    let name = "a_draining_node_is_off_the_ring_within_a_second_and_still_a_member";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        let node = rng.random_range(0..nodes);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            Op::Drain(node),
            Op::ExpectAgreement("drain detected", secs(1)),
            Op::Wait(secs(20)),
            Op::ExpectAgreement("drain still visible", secs(1)),
            Op::ExpectSameGenerations,
            Op::Leave(node),
            Op::ExpectAgreement("leave detected", secs(1)),
        ])
    });
}

#[test]
fn a_restarted_node_rejoins_within_two_seconds_regardless_of_its_clock() {
    let name = "a_restarted_node_rejoins_within_two_seconds_regardless_of_its_clock";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let node = rng.random_range(0..nodes);
        let behind = ms(rng.random_range(1..=100_000_000));
        Scenario::new(nodes, nodes.min(3)).started(nodes).then([
            Op::Wait(ms(rng.random_range(0..3000))),
            Op::Start(node),
            Op::ExpectAgreement("restart detected", secs(2)),
            Op::Wait(secs(3)),
            Op::Crash(node),
            Op::Wait(ms(rng.random_range(0..5000))),
            Op::StartBehind(node, behind),
            Op::ExpectAgreement("restart detected with an earlier clock", secs(2)),
            Op::Wait(secs(12)),
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn one_of_two_processes_with_the_same_id_is_stopped() {
    let name = "one_of_two_processes_with_the_same_id_is_stopped";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        let of = rng.random_range(0..nodes);
        let wait = *[0, 10, 1000, 8000].choose(rng).unwrap();
        let mut scenario = Scenario::new(nodes + 1, 2);
        if rng.random() {
            scenario = scenario.started(nodes);
        } else {
            scenario = scenario.then((0..nodes).map(Op::Start));
        }
        scenario.then([
            Op::Wait(ms(wait)),
            Op::StartDuplicate { on: nodes, of },
            Op::ExpectAgreement("duplicate process stops", secs(5)),
            Op::ExpectReplaced(1),
            Op::Wait(secs(12)),
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn a_partition_of_any_shape_heals_within_ten_seconds() {
    let name = "a_partition_of_any_shape_heals_within_ten_seconds";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let seeds = rng.random_range(1..=3);
        let shape = rng.random_range(2..=3);
        let groups = groups(rng, nodes, shape);
        let cut = if rng.random_bool(0.4) {
            Op::OneWay(groups[0].clone(), groups[1].clone())
        } else {
            Op::Partition(groups)
        };
        Scenario::new(nodes, seeds).started(nodes).then([
            Op::Watch,
            cut,
            Op::Wait(ms(rng.random_range(500..60_000))),
            Op::Loss(*[0, 5].choose(rng).unwrap()),
            Op::Heal,
            Op::ExpectAgreement("heal", secs(10)),
            Op::ExpectSameGenerations,
            Op::Loss(0),
            Op::Wait(secs(8)),
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn healing_a_partition_marks_no_healthy_node_as_down() {
    let name = "healing_a_partition_marks_no_healthy_node_as_down";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        let groups = groups(rng, nodes, 2);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Partition(groups),
            // By then, each side has marked the other as down.
            Op::Wait(ms(rng.random_range(12_000..20_000))),
            Op::Watch,
            Op::Heal,
            Op::ExpectAgreement("two sides heal", secs(10)),
            Op::Wait(secs(10)),
            Op::ExpectNoFalseDown,
        ])
    });
}

#[test]
fn a_node_that_was_cut_off_detects_the_next_crash_within_five_seconds() {
    let name = "a_node_that_was_cut_off_detects_the_next_crash_within_five_seconds";
    simulate(name, 100, |rng| {
        Scenario::new(24, 3).started(24).then([
            Op::Partition(vec![vec![0], (1..24).collect()]),
            Op::Wait(secs(15)),
            Op::Heal,
            Op::Wait(secs(3)),
            Op::Crash(rng.random_range(1..24)),
            Op::ExpectAgreement("crash detected after healing", secs(5)),
        ])
    });
}

#[test]
fn a_partition_of_fifty_nodes_heals_within_ten_seconds() {
    let name = "a_partition_of_fifty_nodes_heals_within_ten_seconds";
    simulate(name, 30, |rng| {
        let groups = groups(rng, 50, 2);
        Scenario::new(50, 3).started(50).then([
            Op::Watch,
            Op::Partition(groups),
            Op::Wait(secs(20)),
            Op::Heal,
            Op::ExpectAgreement("heal, 50 nodes", secs(10)),
            Op::ExpectSameGenerations,
        ])
    });
}

#[test]
fn no_healthy_node_is_reported_as_down_in_a_minute_of_packet_loss() {
    let name = "no_healthy_node_is_reported_as_down_in_a_minute_of_packet_loss";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            Op::Loss(rng.random_range(0..=5)),
            Op::Wait(secs(60)),
            Op::ExpectNoFalseAlarm,
        ])
    });
}

#[test]
fn none_of_a_hundred_healthy_nodes_is_reported_as_down_in_a_minute_of_packet_loss() {
    let name = "none_of_a_hundred_healthy_nodes_is_reported_as_down_in_a_minute_of_packet_loss";
    simulate(name, 20, |rng| {
        Scenario::new(100, 5).started(100).then([
            Op::Watch,
            Op::Loss(*[5, 5, 1, 0].choose(rng).unwrap()),
            Op::Wait(secs(60)),
            Op::ExpectNoFalseAlarm,
        ])
    });
}

#[test]
fn no_node_stays_suspect_after_repeated_one_way_failures() {
    let name = "no_node_stays_suspect_after_repeated_one_way_failures";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=5);
        let mut scenario = Scenario::new(nodes, 3).started(nodes);
        for _ in 0..10 {
            let groups = groups(rng, nodes, 2);
            scenario = scenario.then([
                Op::OneWay(groups[0].clone(), groups[1].clone()),
                Op::Wait(ms(rng.random_range(300..4000))),
                Op::Heal,
                Op::Wait(ms(rng.random_range(0..500))),
            ]);
        }
        scenario.then([
            Op::ExpectAgreement("after one-way failures", secs(10)),
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn nodes_agree_after_any_sequence_of_faults() {
    let name = "nodes_agree_after_any_sequence_of_faults";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        let seeds = rng.random_range(1..=3);
        let mut scenario = Scenario::new(nodes, seeds).then((0..nodes).map(Op::Start));
        let mut up = vec![true; nodes];
        for _ in 0..rng.random_range(5..25) {
            scenario = scenario.then(random_fault(rng, &mut up));
            let wait = *[0, 300, 3000, 10_000].choose(rng).unwrap();
            scenario = scenario.then([Op::Wait(ms(wait))]);
        }
        // A node that has never contacted a peer can only be discovered through a running seed.
        let dead_seeds = (0..seeds).filter(|seed| !up[*seed]);
        scenario.then(dead_seeds.map(Op::Start)).then([
            Op::Heal,
            Op::Loss(0),
            Op::ExpectAgreement("after random faults", secs(10)),
            Op::Wait(secs(8)),
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

/// Returns the steps of one random fault. `up` tracks which nodes are running.
fn random_fault(rng: &mut StdRng, up: &mut [bool]) -> Vec<Op> {
    let node = rng.random_range(0..up.len());
    let kind = rng.random_range(0..10);
    let is_up = up[node];
    match kind {
        0 if is_up => {
            up[node] = false;
            vec![Op::Crash(node)]
        }
        1 if is_up => {
            up[node] = false;
            vec![Op::Leave(node)]
        }
        0..=2 => {
            up[node] = true;
            vec![Op::Start(node)]
        }
        3 => {
            up[node] = true;
            vec![Op::StartBehind(node, ms(rng.random_range(1..1_000_000)))]
        }
        4 if is_up => vec![Op::Drain(node)],
        5 | 6 if is_up => {
            let pause = ms(rng.random_range(100..6000));
            vec![Op::Pause(node), Op::Wait(pause), Op::Resume(node)]
        }
        7 => vec![Op::Loss(rng.random_range(0..=20))],
        8 => {
            let groups = groups(rng, up.len(), 2);
            vec![Op::OneWay(groups[0].clone(), groups[1].clone())]
        }
        9 => {
            let count = rng.random_range(2..=3);
            vec![Op::Partition(groups(rng, up.len(), count))]
        }
        _ => vec![Op::Heal],
    }
}
