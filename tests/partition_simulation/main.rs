//! Checks the replication protocol of partitions under faults, from a seed. The state machines of real nodes run with a
//! simulated network, processors, disks, clocks, membership and clients.
//!
//! - No accepted message is lost, repeated or reordered.
//! - No receipt names too many copies.
//! - `recovered:true` means that no message is missing.
//! - A confirmed removal or keyed entry is on enough disks. What it has removed never returns, and it removes nothing else.
//! - When everything in a long history has expired, nothing is left of it.
//! - If two owners of a partition reach each other, one of them stops soon.
//! - Soon after the last fault, every partition is on the nodes that the ring wants.
//!
//! `excuses` has every exception from these rules, and a run prints how often each was used.
//!
//! `RINGPOST_SIM_RUNS=10000 cargo test --profile checked --test partition_simulation` runs more seeds. `RINGPOST_SIM_SEED=7`
//! runs one seed and prints its history. The script `planted` checks that the simulation finds known bugs.

mod ageing;
mod checks;
mod clients;
#[path = "../support/difference.rs"]
mod difference;
mod disks;
mod excuses;
mod faults;
mod keyed;
mod planted_bugs;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of seeds in a normal run.
const RUNS: u64 = if cfg!(debug_assertions) { 40 } else { 400 };

fn number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().expect("a number"))
}

#[test]
fn accepted_messages_survive_faults() {
    let only = number("RINGPOST_SIM_SEED");
    let first = only.or(number("RINGPOST_SIM_FIRST")).unwrap_or(1);
    let runs = only.map_or(number("RINGPOST_SIM_RUNS").unwrap_or(RUNS), |_| 1);
    let next = AtomicU64::new(first);
    let all = Mutex::new((
        BTreeMap::<&str, u64>::new(),
        BTreeMap::<String, Vec<u64>>::new(),
    ));
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + runs {
                return;
            }
            let outcome = world::run(seed, only.is_some());
            let (counts, failures) = &mut *all.lock().expect("no thread has panicked");
            for (name, count) in outcome.counts {
                let total = counts.entry(name).or_default();
                *total = if !name.starts_with("longest") {
                    *total + count
                } else if count > *total {
                    println!("seed {seed}, {name}: {count}");
                    count
                } else {
                    *total
                };
            }
            if let Err(failure) = outcome.result {
                println!("seed {seed}: {failure:.300}");
                let kind = failure.split(':').next().unwrap_or_default().to_owned();
                failures.entry(kind).or_default().push(seed);
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| _ = scope.spawn(work)));
    let (counts, failures) = all.into_inner().expect("no thread has panicked");
    println!("{counts:#?}");
    assert!(
        failures.is_empty(),
        "of {runs} seeds from {first}, these failed; RINGPOST_SIM_SEED runs one: {failures:?}"
    );
}
