//! A deterministic simulation of `ringpost proxy`. It runs the real membership, holds, joining and
//! search on a virtual clock, and checks that a key is on one instance at a time.
//!
//! Set `RINGPOST_SIM_RUNS=1000` to run more seeds, or `RINGPOST_SIM_SEED=7` to run a single seed
//! and see its whole trace if it fails.

mod checker;
mod clients;
mod node;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use ringpost_proxy::rules::mode::AppState;

use crate::node::Node;
use crate::world::{Machine, Pid, World, ms, one_of, secs};

/// How long the cluster gets to recover from a fault, in addition to the handoff delay.
const RECOVERY: Duration = secs(25);

#[test]
fn planned_changes_keep_the_promise_and_serve_every_request() {
    simulate("planned_changes", |world| {
        // A request waits out one delay. With a long one, it times out if its key moves twice.
        let delay = &mut world.settings.timing.handoff_delay;
        *delay = secs(3).min(*delay);
        start_cluster(world);
        world.stall_max = ms(one_of(&mut world.rng, &[0, 50, 300]));
        for _ in 0..4 {
            change(world, 6);
            if world.rng.random() && !world.settings.timing.awaits_exit {
                refuse_connections(world);
            }
        }
        check_recovery(world);
        check_rest(world);
    });
}

#[test]
fn long_delays_keep_the_promise() {
    simulate("long_delays", |world| {
        world.stall_max = secs(one_of(&mut world.rng, &[1, 4, 15]));
        start_cluster(world);
        world.checker.prompt_since = None;
        change(world, 30);
        let stall_max = std::mem::take(&mut world.stall_max);
        run(world, 2 * stall_max);
        check_recovery(world);
    });
}

#[test]
fn faults_leave_each_key_with_one_holder() {
    simulate("faults", |world| {
        start_cluster(world);
        for _ in 0..3 {
            world.stall_max = ms(one_of(&mut world.rng, &[0, 50, 1000]));
            world.checker.is_faulty = true;
            world.checker.prompt_since = None;
            inject_fault(world);
            if world.rng.random_ratio(1, 3) {
                // Overlapping faults and changes can pass a verdict on to anyone.
                let all: Vec<_> = (0..world.settings.machines).collect();
                separate(world, &all, &all);
                change(world, 3);
                inject_fault(world);
            }
            let duration = one_of(&mut world.rng, &[secs(3), secs(10), secs(40)]);
            let duration = world.up_to(duration);
            run(world, duration);
            world.cuts.clear();
            let resumes_at = world.nodes.iter().map(|it| it.resumes_at).max().unwrap();
            run(world, resumes_at.saturating_sub(world.now));
            world.stall_max = Duration::ZERO;
            check_recovery(world);
        }
        check_rest(world);
    });
}

/// Runs a scenario with each seed. `test` is the start of the test's name.
fn simulate(test: &str, scenario: impl Fn(&mut World)) {
    let number = |name| {
        let value = std::env::var(name).ok();
        value.map(|value| value.parse::<u64>().expect("a number"))
    };
    let only = number("RINGPOST_SIM_SEED");
    let seeds = only.map_or(1..=number("RINGPOST_SIM_RUNS").unwrap_or(3), |it| it..=it);
    let (mut failed, mut served, mut handoffs) = (Vec::new(), 0, 0);
    for seed in seeds {
        let mut world = World::new(seed);
        if catch_unwind(AssertUnwindSafe(|| scenario(&mut world))).is_err() {
            if failed.is_empty() {
                print_trace(&world, if only.is_some() { usize::MAX } else { 200 });
            }
            println!(
                "seed {seed} failed at {:?} with {:?}; reproduce with: \
                 RINGPOST_SIM_SEED={seed} cargo test --test holds_simulation {test}",
                world.now, world.settings,
            );
            failed.push(seed);
        }
        served += world.checker.served;
        handoffs += world.checker.handoffs;
    }
    println!("{test}: {served} requests served, {handoffs} handoffs");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    assert!(handoffs > 0 || only.is_some(), "no key ever moved");
}

/// Prints the last lines of the trace, without those on rooms that are not to blame.
fn print_trace(world: &World, lines_max: usize) {
    let mut trace: Vec<_> = world.trace.iter().collect();
    trace.retain(|(room, _)| room.is_none() || *room == world.checker.culprit);
    for (_, line) in &trace[trace.len().saturating_sub(lines_max)..] {
        println!("{line}");
    }
}

/// Lets time pass while clients arrive.
fn run(world: &mut World, duration: Duration) {
    let end = world.now + duration;
    while world.now < end {
        let gap = world.up_to(ms(500));
        world.advance(gap.min(end.saturating_sub(world.now)));
        clients::arrive(world);
    }
}

/// Starts the first seed and most other nodes, in any order, at once or spread out.
fn start_cluster(world: &mut World) {
    let mut machines: Vec<_> = (0..world.settings.machines).collect();
    machines.retain(|&machine| machine == 0 || world.rng.random_ratio(3, 4));
    machines.shuffle(&mut world.rng);
    let gap_max = ms(one_of(&mut world.rng, &[0, 30, 1000, 12_000]));
    world.checker.prompt_since = world.stall_max.is_zero().then_some(world.now);
    for machine in machines {
        node::start(world, machine);
        let gap = world.up_to(gap_max);
        run(world, gap);
    }
    run(world, secs(15));
}

/// Makes planned changes, many of them concurrent.
fn change(world: &mut World, count: usize) {
    for _ in 0..count {
        let machine = world.rng.random_range(0..world.settings.machines);
        match world.process_on(machine) {
            None => node::start(world, machine),
            Some(pid) if world.rng.random_ratio(2, 3) && may_stop(world, pid) => {
                let restarts = world.rng.random();
                node::stop(world, pid, restarts);
            }
            Some(pid) => {
                // The node leaves the ring and returns, so the views flip back. If the apps share a
                // database, all nodes do so at the same moment.
                let (duration, is_shared) = (world.up_to(secs(15)), world.rng.random_ratio(1, 4));
                let pids = world.running().filter(|&it| is_shared || it == pid);
                for pid in pids.collect::<Vec<_>>() {
                    world.log(pid, None, format_args!("fails checks for {duration:?}"));
                    world.nodes[pid].fails_until = world.now + duration;
                }
            }
        }
        let gap_max = ms(one_of(&mut world.rng, &[0, 50, 1000, 5000, 20_000]));
        let gap = world.up_to(gap_max);
        run(world, gap);
    }
}

/// The promise assumes that the seeds do not all restart together, unless there is only one. And if
/// requests must be served, some node must be left to serve them.
fn may_stop(world: &World, pid: Pid) -> bool {
    let (node, seeds) = (&world.nodes[pid], world.settings.seeds.len());
    let others = world.running().filter(|&it| it != pid);
    let ready = others.map(|it| &world.nodes[it]).filter(|it| it.is_ready());
    let first_ready = ready.map(|it| it.machine).min();
    let is_last_seed = node.machine < seeds && first_ready.is_none_or(|it| it >= seeds);
    let is_needed = first_ready.is_none() && world.checker.prompt_since.is_some();
    !(node.is_stopping() || is_needed || is_last_seed && seeds > 1)
}

/// Has one app refuse connections for a while, if another is healthy enough to take its keys.
fn refuse_connections(world: &mut World) {
    let now = world.now;
    let is_healthy = |it: &Node| {
        let is_passing = AppState::of(it.membership.identity()) == AppState::Passing;
        it.is_ready() && is_passing && it.fails_until <= now
    };
    let spare = world.pick(is_healthy).map(|it| world.nodes[it].machine);
    let Some(pid) = world.pick(|it| spare.is_some_and(|spare| it.machine != spare)) else {
        return;
    };
    let duration = world.up_to(secs(20));
    world.log(pid, None, format_args!("refuses for {duration:?}"));
    world.nodes[pid].refuses_until = now + duration;
    if world.rng.random() {
        clients::drop_connections(world, pid);
    }
    run(world, duration + secs(1));
}

fn inject_fault(world: &mut World) {
    let Some(pid) = world.pick(|_| true) else {
        return;
    };
    let all: Vec<_> = (0..world.settings.machines).collect();
    let victim = [world.nodes[pid].machine];
    let is_near = |it: &Machine| *it == victim[0] || world.rng.random_ratio(1, 3);
    let (near, far): (Vec<_>, Vec<_>) = all.iter().copied().partition(is_near);
    match world.rng.random_range(0..5) {
        0 => {
            let restarts = world.rng.random();
            node::kill(world, pid, restarts);
        }
        1 => {
            let duration = one_of(&mut world.rng, &[secs(4), secs(20), secs(90)]);
            let duration = world.up_to(duration);
            world.log(pid, None, format_args!("pauses for {duration:?}"));
            world.nodes[pid].resumes_at = world.now + duration;
            separate(world, &victim, &all);
        }
        2 => {
            world.log(pid, None, format_args!("{near:?} are cut off from {far:?}"));
            world
                .cuts
                .extend(pairs(&near, &far).chain(pairs(&far, &near)));
            separate(world, &near, &far);
        }
        3 => {
            world.log(pid, None, format_args!("{near:?} cannot call {far:?}"));
            world.cuts.extend(pairs(&near, &far));
            // Each side keeps telling the other that all of its members are down.
            separate(world, &all, &all);
        }
        _ => {
            world.log(pid, None, "cannot be called");
            world.cuts.extend(pairs(&all, &victim));
            separate(world, &victim, &all);
        }
    }
}

/// Returns every link from one group of machines to another.
fn pairs(from: &[Machine], to: &[Machine]) -> impl Iterator<Item = (Machine, Machine)> {
    let links = from.iter().flat_map(|&a| to.iter().map(move |&b| (a, b)));
    links.filter(|(a, b)| a != b)
}

/// Allows the members of two groups to declare each other down.
fn separate(world: &mut World, a: &[Machine], b: &[Machine]) {
    let separated = &mut world.checker.separated;
    separated.extend(pairs(a, b).chain(pairs(b, a)));
}

/// Starts the missing seeds, and checks that every node is soon ready and finds every room.
fn check_recovery(world: &mut World) {
    world.log(0, None, "and all others must now recover");
    let delay = world.settings.timing.handoff_delay;
    while world.pick(|it| it.is_stopping()).is_some() {
        run(world, secs(1));
        assert!(world.now < secs(3600), "a node never finishes stopping");
    }
    for seed in 0..world.settings.seeds.len() {
        if world.process_on(seed).is_none() {
            node::start(world, seed);
        }
    }
    run(world, RECOVERY + delay);
    world.checker.end_fault();
    world.checker.prompt_since.get_or_insert(world.now);
    checker::check_takers(world);
    // These connections overlap, so all nodes must lead to the same instance.
    for pid in world.running().collect::<Vec<_>>() {
        assert!(world.nodes[pid].is_ready(), "pid {pid} is not ready");
        (0..clients::ROOMS).for_each(|room| clients::connect(world, pid, room, secs(2)));
    }
    run(world, secs(16) + delay);
}

/// Checks that the keys reach their owners, and that the nodes then stop asking about them.
fn check_rest(world: &mut World) {
    if let Some(period) = world.settings.timing.rebalance {
        run(world, period + secs(6));
        checker::check_balance(world);
        // An owner finds out about a dropped hold with its next question.
        run(world, secs(61) + world.settings.timing.handoff_delay);
    }
    world.checker.questions = Some(BTreeMap::new());
    run(world, secs(65));
}
