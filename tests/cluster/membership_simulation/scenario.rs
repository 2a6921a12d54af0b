//! Scenarios: scripts of faults and expectations, and the runner that executes them.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use ringpost::id::{Generation, NodeId};

use super::world::{World, id_of};

/// One step in a scenario. Nodes are identified by the index of their machine.
#[derive(Debug, Clone)]
pub enum Op {
    /// Starts a node, first killing any process on its machine.
    Start(usize),
    /// Like `Start`, but with the wall clock set back by the given duration.
    StartBehind(usize, Duration),
    /// Starts a process on machine `on` with the node ID of machine `of`.
    StartDuplicate { on: usize, of: usize },
    /// Kills a node without notifying its peers.
    Crash(usize),
    /// Makes a node leave the cluster.
    Leave(usize),
    /// Makes a node leave the ring.
    Drain(usize),
    /// Pauses a node, like SIGSTOP.
    Pause(usize),
    /// Resumes a paused node, like SIGCONT.
    Resume(usize),
    /// For `time`, each of `nodes` alternates between running and being paused, for random
    /// intervals in the given ranges.
    Stutter {
        nodes: Vec<usize>,
        run_ms: RangeInclusive<u64>,
        pause_ms: RangeInclusive<u64>,
        time: Duration,
    },
    /// Expects every running node to exclude exactly these nodes from the ring, and no other node
    /// to report itself as unstable.
    ExpectExcluded(Vec<usize>),
    /// Sets the packet loss, in percent.
    Loss(u32),
    /// Blocks all traffic between the groups.
    Partition(Vec<Vec<usize>>),
    /// Blocks traffic from the first group to the second.
    OneWay(Vec<usize>, Vec<usize>),
    /// Unblocks all traffic.
    Heal,
    /// Advances simulated time.
    Wait(Duration),
    /// Sets the baseline for the expectations about false alarms, rejoins and generations.
    Watch,
    /// Expects that since [`Op::Watch`], no running node was marked as down or had to rejoin.
    ExpectNoFalseAlarm,
    /// Expects that since [`Op::Watch`], no running node was marked as down. Rejoins are allowed.
    ExpectNoFalseDown,
    /// Expects that no generation has changed since [`Op::Watch`].
    ExpectSameGenerations,
    /// Runs for the given duration, and expects every view to contain exactly the running nodes at
    /// the end. The label identifies the step in the report of convergence times.
    ExpectAgreement(&'static str, Duration),
    /// Expects all digests to match, no exchange to carry records for the given duration, and no
    /// node to be suspected at the end.
    ExpectQuiet(Duration),
    /// Expects this many processes to have been replaced by a duplicate.
    ExpectReplaced(u32),
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(node) => write!(f, "start {node}"),
            Self::StartBehind(node, by) => write!(f, "start {node}, its clock {by:?} behind"),
            Self::StartDuplicate { on, of } => write!(f, "start a duplicate of {of} on {on}"),
            Self::Crash(node) => write!(f, "crash {node}"),
            Self::Leave(node) => write!(f, "{node} leaves"),
            Self::Drain(node) => write!(f, "{node} drains"),
            Self::Pause(node) => write!(f, "pause {node}"),
            Self::Resume(node) => write!(f, "resume {node}"),
            Self::Stutter { .. } => write!(f, "{self:?}"),
            Self::ExpectExcluded(nodes) => write!(f, "expect {nodes:?} to be excluded"),
            Self::Loss(percent) => write!(f, "lose {percent}% of packets"),
            Self::Partition(groups) => write!(f, "partition into {groups:?}"),
            Self::OneWay(from, to) => write!(f, "block traffic from {from:?} to {to:?}"),
            Self::Heal => write!(f, "heal"),
            Self::Wait(time) => write!(f, "wait {time:?}"),
            Self::Watch => write!(f, "watch"),
            Self::ExpectNoFalseAlarm => write!(f, "expect no false alarm"),
            Self::ExpectNoFalseDown => write!(f, "expect that no running node became down"),
            Self::ExpectSameGenerations => write!(f, "expect the same generations"),
            Self::ExpectAgreement(name, within) => {
                write!(f, "expect agreement within {within:?} ({name})")
            }
            Self::ExpectQuiet(time) => write!(f, "expect quiet for {time:?}"),
            Self::ExpectReplaced(count) => write!(f, "expect {count} replaced"),
        }
    }
}

/// A cluster size and a sequence of steps.
#[derive(Debug, Clone)]
pub struct Scenario {
    pub machines: usize,
    /// The first `seeds` machines are the seeds of every node.
    pub seeds: usize,
    pub ops: Vec<Op>,
}

impl Scenario {
    pub fn new(machines: usize, seeds: usize) -> Self {
        Self {
            machines,
            seeds,
            ops: Vec::new(),
        }
    }

    #[must_use]
    pub fn then(mut self, ops: impl IntoIterator<Item = Op>) -> Self {
        self.ops.extend(ops);
        self
    }

    /// Starts the first `nodes` nodes simultaneously, and waits for them to converge.
    #[must_use]
    pub fn started(self, nodes: usize) -> Self {
        let settle = Duration::from_secs(5);
        self.then((0..nodes).map(Op::Start))
            .then([Op::ExpectAgreement("initial convergence", settle)])
    }
}

/// Tests with a `share` below this are too slow for a default run.
const SLOW_TEST_SHARE: u64 = 10;
/// Those tests are skipped unless `RINGPOST_SIM_RUNS` is at least this.
const SLOW_TEST_RUNS_MIN: u64 = 100;

/// Runs a scenario with several seeds.
///
/// The number of seeds is `share` thousandths of `RINGPOST_SIM_RUNS` (default 2), rounded up. If
/// `RINGPOST_SIM_SEED` is set, only that seed runs.
///
/// # Panics
///
/// Panics if an expectation fails. The message includes the steps and a command to reproduce it.
pub fn simulate(test: &str, share: u64, scenario: impl Fn(&mut StdRng) -> Scenario) {
    let number = |name| {
        let value: Option<String> = std::env::var(name).ok();
        value.map(|value| value.parse::<u64>().expect("a number"))
    };
    let runs = number("RINGPOST_SIM_RUNS").unwrap_or(2);
    let seeds = match number("RINGPOST_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None if share < SLOW_TEST_SHARE && runs < SLOW_TEST_RUNS_MIN => {
            println!("skipped: {test} runs with RINGPOST_SIM_RUNS={SLOW_TEST_RUNS_MIN} or more");
            return;
        }
        None => 1..1 + (runs * share).div_ceil(1000),
    };
    let count = seeds.end - seeds.start;
    let mut longest: Vec<(&'static str, Duration, u64)> = Vec::new();
    for seed in seeds {
        let mut rng = StdRng::seed_from_u64(seed);
        let scenario = scenario(&mut rng);
        let mut run = Run::new(&scenario, seed);
        for (at, op) in scenario.ops.iter().enumerate() {
            if let Err(error) = run.execute(op) {
                let ops: Vec<String> = scenario.ops[..=at].iter().map(Op::to_string).collect();
                panic!(
                    "{error}\n  with {} machines, {} seeds: {}\n  at {:?} of seed {seed}; reproduce with: \
                     RINGPOST_SIM_SEED={seed} cargo test --test membership_simulation {test} \
                     -- --exact --nocapture",
                    scenario.machines,
                    scenario.seeds,
                    ops.join("; "),
                    run.world.now,
                );
            }
        }
        for (name, time) in run.times {
            match longest.iter_mut().find(|(known, ..)| *known == name) {
                Some(known) if known.1 < time => *known = (name, time, seed),
                Some(_) => {}
                None => longest.push((name, time, seed)),
            }
        }
    }
    for (name, time, seed) in longest {
        println!("{test}: {name}: longest {time:?} of {count} runs (seed {seed})");
    }
}

struct Run {
    world: World,
    times: Vec<(&'static str, Duration)>,
    watched: Vec<(NodeId, Generation, u32)>,
}

impl Run {
    fn new(scenario: &Scenario, seed: u64) -> Self {
        Self {
            world: World::new(scenario.machines, scenario.seeds, seed),
            times: Vec::new(),
            watched: Vec::new(),
        }
    }

    fn execute(&mut self, op: &Op) -> Result<(), String> {
        let world = &mut self.world;
        match op {
            Op::Start(node) => world.start(*node, *node, Duration::ZERO),
            Op::StartBehind(node, by) => world.start(*node, *node, *by),
            Op::StartDuplicate { on, of } => world.start(*on, *of, Duration::ZERO),
            Op::Crash(node) => world.crash(*node),
            Op::Leave(node) => world.leave(*node),
            Op::Drain(node) => world.drain(*node),
            Op::Pause(node) => world.pause(*node),
            Op::Resume(node) => world.resume(*node),
            Op::Stutter {
                nodes,
                run_ms,
                pause_ms,
                time,
            } => world.stutter(nodes, run_ms, pause_ms, *time),
            Op::ExpectExcluded(nodes) => return self.expect_excluded(nodes),
            Op::Loss(percent) => world.loss = f64::from(*percent) / 100.0,
            Op::Partition(groups) => split(world, groups),
            Op::OneWay(from, to) => {
                let routes = from.iter().flat_map(|a| to.iter().map(|b| (*a, *b)));
                world.blocked.extend(routes);
            }
            Op::Heal => world.blocked.clear(),
            Op::Wait(time) => world.run_until(world.now + *time),
            Op::Watch => {
                world.false_downs.clear();
                self.watched = world.revisions();
            }
            Op::ExpectNoFalseAlarm => return self.no_false_alarm(),
            Op::ExpectNoFalseDown => return self.no_false_down(),
            Op::ExpectSameGenerations => return self.same_generations(),
            Op::ExpectAgreement(name, within) => return self.agreement(name, *within),
            Op::ExpectQuiet(time) => return self.quiet(*time),
            Op::ExpectReplaced(count) if world.replaced != *count => {
                return Err(format!(
                    "{} were replaced; running: {:?}",
                    world.replaced,
                    world.revisions()
                ));
            }
            Op::ExpectReplaced(_) => {}
        }
        Ok(())
    }

    fn expect_excluded(&self, nodes: &[usize]) -> Result<(), String> {
        for (_, process) in self.world.running() {
            let view = &process.view;
            for member in &view.members {
                let is_expected = nodes.iter().any(|node| id_of(*node) == member.id);
                if [member.unstable.is_some(), view.is_excluded(member)] != [is_expected; 2] {
                    return Err(format!("{} sees {member:?}", view.me));
                }
            }
        }
        Ok(())
    }

    fn no_false_down(&self) -> Result<(), String> {
        if let Some(first) = self.world.false_downs.first() {
            let count = self.world.false_downs.len();
            return Err(format!("{count} false alarms, the first by {first}"));
        }
        Ok(())
    }

    fn no_false_alarm(&self) -> Result<(), String> {
        self.no_false_down()?;
        let now = self.world.revisions();
        for (id, generation, revision) in &self.watched {
            let differs = now
                .iter()
                .find(|(i, g, r)| i == id && g == generation && r != revision);
            if let Some((.., to)) = differs {
                return Err(format!("{id} had to rejoin, {revision} to {to}"));
            }
        }
        Ok(())
    }

    fn same_generations(&self) -> Result<(), String> {
        let now = self.world.revisions();
        for (id, generation, _) in &self.watched {
            if !now.iter().any(|(i, g, _)| i == id && g == generation) {
                return Err(format!("the generation of {id} changed"));
            }
        }
        Ok(())
    }

    /// Runs for the full duration even after the views converge, to catch views that diverge again.
    fn agreement(&mut self, name: &'static str, within: Duration) -> Result<(), String> {
        let world = &mut self.world;
        let start = world.now;
        let deadline = start + within;
        let mut verdict = world.all_agree();
        let mut settled = Duration::ZERO;
        while world.step(deadline) {
            if world.has_changed() {
                let before = verdict.is_ok();
                verdict = world.all_agree();
                if verdict.is_ok() && !before {
                    settled = world.now.abs_diff(start);
                }
            }
        }
        world.run_until(deadline);
        self.times.push((name, settled));
        verdict.map_err(|error| format!("{name}: after {within:?} {error}"))
    }

    fn quiet(&mut self, time: Duration) -> Result<(), String> {
        let world = &mut self.world;
        // A node that was flapping changes its identity once more when its cooldown ends, after at
        // most four minutes. A draining node keeps its last verdict, which no longer affects the
        // ring, until it exits.
        let is_unstable = |world: &World| {
            let mut running = world.running();
            running.any(|(_, process)| {
                !process.draining && process.membership.identity().unstable.is_some()
            })
        };
        let deadline = world.now + Duration::from_secs(300);
        while is_unstable(world) {
            if world.now > deadline {
                return Err("a node is still unstable".to_owned());
            }
            world.run_until(world.now + Duration::from_secs(1));
            if !is_unstable(world) {
                world.run_until(world.now + Duration::from_secs(5));
            }
        }
        let different = world.distinct_digests();
        if different != 1 {
            return Err(format!("{different} different digests"));
        }
        let before = world.full_responses;
        world.run_until(world.now + time);
        if let Some(suspicion) = world.suspicion() {
            return Err(suspicion);
        }
        match world.full_responses - before {
            0 => Ok(()),
            count => Err(format!("{count} exchange responses carried records")),
        }
    }
}

fn split(world: &mut World, groups: &[Vec<usize>]) {
    for (at, group) in groups.iter().enumerate() {
        let others = groups.iter().enumerate().filter(|(other, _)| *other != at);
        for other in others.flat_map(|(_, group)| group) {
            world
                .blocked
                .extend(group.iter().map(|node| (*node, *other)));
        }
    }
}
