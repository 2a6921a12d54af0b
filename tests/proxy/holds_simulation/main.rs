//! A deterministic simulation of `ringpost proxy`. It runs the real roster, views, holds, search and
//! lifecycle on drifting virtual clocks, and checks that a key is on one running app at a time.
//!
//! Set `RINGPOST_SIM_RUNS=1000` to run more seeds, or `RINGPOST_SIM_SEED=7` to run a single seed
//! and see its trace.

mod app;
mod checker;
mod clients;
mod handoffs;
mod holder;
mod machine;
mod network;
mod node;
mod operations;
mod scenarios;
mod settings;
mod transfers;
mod world;

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::settings::Settings;
use crate::world::{Counts, World};

/// The fewest seeds to run: enough for each mode and option to have a turn.
const RUNS: u64 = 14;

fn variable(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().expect("a number"))
}

fn only_seed() -> Option<u64> {
    variable("RINGPOST_SIM_SEED")
}

/// Runs a scenario with each seed. Returns what has happened in all of the runs.
fn simulate(configure: impl Fn(&mut Settings), scenario: impl Fn(&mut World)) -> Counts {
    let runs = variable("RINGPOST_SIM_RUNS").unwrap_or(RUNS).max(RUNS);
    run_seeds(1..=runs, configure, scenario)
}

fn run_seeds(
    seeds: RangeInclusive<u64>,
    configure: impl Fn(&mut Settings),
    scenario: impl Fn(&mut World),
) -> Counts {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let (mut failed, mut counts) = (Vec::new(), Counts::new());
    for seed in only_seed().map_or(seeds, |it| it..=it) {
        let mut world = World::new(seed, &configure);
        world.is_tracing = only_seed().is_some();
        let run = || {
            scenario(&mut world);
            checker::check_losses(&world);
        };
        if catch_unwind(AssertUnwindSafe(run)).is_err() {
            println!(
                "seed {seed} failed at {:?} with {:?}; reproduce with: \
                 RINGPOST_SIM_SEED={seed} cargo test --test holds_simulation {test}",
                world.now, world.settings,
            );
            failed.push(seed);
        }
        for (what, count) in world.counts {
            *counts.entry(what).or_default() += count;
        }
    }
    println!("{test}: {counts:?}");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    counts
}

/// Checks that the runs were not too gentle to prove anything. A single seed need not have it all.
fn expect(counts: &Counts, events: &[&str]) {
    for event in events.iter().filter(|_| only_seed().is_none()) {
        assert!(counts.contains_key(event), "no run had any {event}");
    }
}
