//! Checks the promises about membership with simulated nodes and a simulated network, for any order of starts, losses,
//! pauses, partitions and restarts.
//!
//! `RINGPOST_SIM_RUNS=1000` runs more seeds. `RINGPOST_SIM_SEED=7` runs one seed.

mod process;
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

/// Starts all nodes in random order, with at most `apart_ms` between two starts.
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

/// Divides the nodes into random groups with at least one node each.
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
fn a_crash_is_known_everywhere_within_five_seconds() {
    let name = "a_crash_is_known_everywhere_within_five_seconds";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let victim = rng.random_range(0..nodes);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Wait(ms(rng.random_range(0..10_000))),
            Op::Loss(rng.random_range(0..=1)),
            Op::Crash(victim),
            Op::ExpectAgreement("crash known", secs(5)),
            Op::Start(victim),
            Op::ExpectAgreement("restart known", secs(2)),
        ])
    });
}

#[test]
fn a_crash_among_fifty_is_known_everywhere_within_five_seconds() {
    let name = "a_crash_among_fifty_is_known_everywhere_within_five_seconds";
    simulate(name, 100, |rng| {
        Scenario::new(50, 3).started(50).then([
            Op::Crash(rng.random_range(0..50)),
            Op::ExpectAgreement("crash known, 50 nodes", secs(5)),
        ])
    });
}

#[test]
fn a_pause_of_a_second_changes_nothing() {
    let name = "a_pause_of_a_second_changes_nothing";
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
                Op::Stop(node),
                Op::Wait(ms(rng.random_range(300..=1000))),
                Op::Continue(node),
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
            // When the second node stops, it suspects the first one. The first node denies that while the second one
            // cannot read.
            scenario = scenario.then([
                Op::Stop(0),
                Op::Wait(ms(950)),
                Op::Stop(1),
                Op::Wait(ms(50)),
                Op::Continue(0),
                Op::Wait(ms(1550)),
                Op::Continue(1),
                Op::Wait(ms(rng.random_range(4000..5000))),
                Op::ExpectNoFalseAlarm,
            ]);
        }
        scenario
    });
}

fn stutter(
    nodes: impl IntoIterator<Item = usize>,
    runs_ms: RangeInclusive<u64>,
    stands_ms: RangeInclusive<u64>,
    time: Duration,
) -> Op {
    Op::Stutter {
        nodes: nodes.into_iter().collect(),
        runs_ms,
        stands_ms,
        time,
    }
}

#[test]
fn nodes_that_are_all_late_take_nobody_for_dead_and_none_stands_aside() {
    let name = "nodes_that_are_all_late_take_nobody_for_dead_and_none_stands_aside";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            stutter(0..nodes, 50..=500, 100..=1000, secs(10)),
            // Longer than the time of a suspicion.
            stutter(0..nodes, 50..=1500, 200..=2500, secs(120)),
            Op::Wait(secs(20)),
            Op::ExpectNoFalseAlarm,
            Op::Crash(rng.random_range(0..nodes)),
            Op::ExpectAgreement("crash after an overload known", secs(5)),
        ])
    });
}

#[test]
fn a_quota_of_processor_time_makes_no_node_slow_and_hides_no_crash() {
    let name = "a_quota_of_processor_time_makes_no_node_slow_and_hides_no_crash";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        let throttled = rng.random_range(1..=nodes);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            stutter(0..throttled, 25..=25, 75..=75, secs(60)),
            Op::ExpectNoFalseAlarm,
            Op::Crash(rng.random_range(0..nodes)),
            stutter(0..throttled, 25..=25, 75..=75, secs(5)),
            Op::ExpectAgreement("crash under a quota known", Duration::ZERO),
        ])
    });
}

#[test]
fn a_slow_node_stands_aside_until_it_has_been_steady() {
    let name = "a_slow_node_stands_aside_until_it_has_been_steady";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let slow = rng.random_range(0..nodes);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Watch,
            stutter([slow], 100..=100, 400..=400, secs(15)),
            Op::ExpectAside(vec![slow]),
            stutter([slow], 100..=100, 400..=400, secs(60)),
            Op::Wait(secs(25)),
            Op::ExpectAside(vec![slow]),
            Op::Wait(secs(15)),
            Op::ExpectAside(vec![]),
            Op::ExpectNoFalseDown,
        ])
    });
}

#[test]
fn a_node_stands_aside_after_its_third_crash_or_cut_in_a_row() {
    let name = "a_node_stands_aside_after_its_third_crash_or_cut_in_a_row";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let node = rng.random_range(0..nodes);
        let mut scenario = Scenario::new(nodes, 3).started(nodes);
        for fall in 1..=4 {
            let others = (0..nodes).filter(|other| *other != node).collect();
            scenario = scenario.then(if rng.random() {
                let away = ms(rng.random_range(0..8000));
                [Op::Crash(node), Op::Wait(away), Op::Start(node)]
            } else {
                let cut = Op::Split(vec![vec![node], others]);
                [cut, Op::Wait(secs(8)), Op::Heal]
            });
            let aside = if fall < 3 { vec![] } else { vec![node] };
            scenario = scenario.then([Op::Wait(secs(10)), Op::ExpectAside(aside)]);
        }
        scenario.then([
            Op::Wait(secs(45)),
            Op::ExpectAside(vec![node]),
            Op::Wait(secs(30)),
            Op::ExpectAside(vec![]),
        ])
    });
}

#[test]
fn no_number_of_rolling_restarts_makes_a_node_stand_aside() {
    let name = "no_number_of_rolling_restarts_makes_a_node_stand_aside";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=5);
        let restart = |node| {
            [
                Op::Drain(node),
                Op::Wait(secs(1)),
                Op::Leave(node),
                Op::Start(node),
                Op::Wait(secs(3)),
                Op::ExpectAside(vec![]),
            ]
        };
        let order = [0; 4].into_iter().chain((0..nodes).cycle().take(4 * nodes));
        Scenario::new(nodes, 3)
            .started(nodes)
            .then(order.flat_map(restart))
    });
}

#[test]
fn a_node_that_leaves_is_gone_within_a_second() {
    let name = "a_node_that_leaves_is_gone_within_a_second";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=9);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Wait(ms(rng.random_range(0..3000))),
            Op::Watch,
            Op::Leave(rng.random_range(0..nodes)),
            Op::ExpectAgreement("leave known", secs(1)),
            Op::Wait(secs(10)),
            Op::ExpectNoFalseAlarm,
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn a_node_of_fifty_that_leaves_is_gone_within_two_seconds() {
    let name = "a_node_of_fifty_that_leaves_is_gone_within_two_seconds";
    simulate(name, 100, |rng| {
        Scenario::new(50, 3).started(50).then([
            Op::Leave(rng.random_range(0..50)),
            Op::ExpectAgreement("leave known, 50 nodes", secs(2)),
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
            Op::ExpectAgreement("drain known", secs(1)),
            Op::Wait(secs(20)),
            Op::ExpectAgreement("drain still known", secs(1)),
            Op::ExpectSameGenerations,
            Op::Leave(node),
            Op::ExpectAgreement("leave known", secs(1)),
        ])
    });
}

#[test]
fn a_restarted_node_is_back_within_two_seconds_whatever_its_clock_says() {
    let name = "a_restarted_node_is_back_within_two_seconds_whatever_its_clock_says";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=12);
        let node = rng.random_range(0..nodes);
        let behind = ms(rng.random_range(1..=100_000_000));
        Scenario::new(nodes, nodes.min(3)).started(nodes).then([
            Op::Wait(ms(rng.random_range(0..3000))),
            Op::Start(node),
            Op::ExpectAgreement("restart known", secs(2)),
            Op::Wait(secs(3)),
            Op::Crash(node),
            Op::Wait(ms(rng.random_range(0..5000))),
            Op::StartBehind(node, behind),
            Op::ExpectAgreement("restart with an earlier clock known", secs(2)),
            Op::Wait(secs(12)),
            Op::ExpectQuiet(secs(5)),
        ])
    });
}

#[test]
fn one_of_two_processes_with_the_same_id_is_told_to_end() {
    let name = "one_of_two_processes_with_the_same_id_is_told_to_end";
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
            Op::StartTwin { on: nodes, of },
            Op::ExpectAgreement("one of two ends", secs(5)),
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
            Op::Split(groups)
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
fn when_a_partition_heals_no_node_takes_one_of_its_own_side_for_dead() {
    let name = "when_a_partition_heals_no_node_takes_one_of_its_own_side_for_dead";
    simulate(name, 1000, |rng| {
        let nodes = rng.random_range(3..=8);
        let groups = groups(rng, nodes, 2);
        Scenario::new(nodes, 3).started(nodes).then([
            Op::Split(groups),
            // By then each side has taken the other one for dead.
            Op::Wait(ms(rng.random_range(12_000..20_000))),
            Op::Watch,
            Op::Heal,
            Op::ExpectAgreement("heal of two sides", secs(10)),
            Op::Wait(secs(10)),
            Op::ExpectNoFalseDown,
        ])
    });
}

#[test]
fn a_node_that_was_cut_off_learns_of_the_next_crash_within_five_seconds() {
    let name = "a_node_that_was_cut_off_learns_of_the_next_crash_within_five_seconds";
    simulate(name, 100, |rng| {
        Scenario::new(24, 3).started(24).then([
            Op::Split(vec![vec![0], (1..24).collect()]),
            Op::Wait(secs(15)),
            Op::Heal,
            Op::Wait(secs(3)),
            Op::Crash(rng.random_range(1..24)),
            Op::ExpectAgreement("crash after a heal known", secs(5)),
        ])
    });
}

#[test]
fn a_partition_of_fifty_heals_within_ten_seconds() {
    let name = "a_partition_of_fifty_heals_within_ten_seconds";
    simulate(name, 30, |rng| {
        let groups = groups(rng, 50, 2);
        Scenario::new(50, 3).started(50).then([
            Op::Watch,
            Op::Split(groups),
            Op::Wait(secs(20)),
            Op::Heal,
            Op::ExpectAgreement("heal, 50 nodes", secs(10)),
            Op::ExpectSameGenerations,
        ])
    });
}

#[test]
fn no_healthy_node_is_reported_as_down_in_a_minute_of_loss() {
    let name = "no_healthy_node_is_reported_as_down_in_a_minute_of_loss";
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
fn none_of_a_hundred_healthy_nodes_is_reported_as_down_in_a_minute_of_loss() {
    let name = "none_of_a_hundred_healthy_nodes_is_reported_as_down_in_a_minute_of_loss";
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
            scenario = scenario.then(mishap(rng, &mut up));
            let wait = *[0, 300, 3000, 10_000].choose(rng).unwrap();
            scenario = scenario.then([Op::Wait(ms(wait))]);
        }
        // A node that has never met another one can be found only through a running seed.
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

fn mishap(rng: &mut StdRng, up: &mut [bool]) -> Vec<Op> {
    let node = rng.random_range(0..up.len());
    let kind = rng.random_range(0..10);
    let runs = up[node];
    match kind {
        0 if runs => {
            up[node] = false;
            vec![Op::Crash(node)]
        }
        1 if runs => {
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
        4 if runs => vec![Op::Drain(node)],
        5 | 6 if runs => {
            let pause = ms(rng.random_range(100..6000));
            vec![Op::Stop(node), Op::Wait(pause), Op::Continue(node)]
        }
        7 => vec![Op::Loss(rng.random_range(0..=20))],
        8 => {
            let groups = groups(rng, up.len(), 2);
            vec![Op::OneWay(groups[0].clone(), groups[1].clone())]
        }
        9 => {
            let count = rng.random_range(2..=3);
            vec![Op::Split(groups(rng, up.len(), count))]
        }
        _ => vec![Op::Heal],
    }
}
