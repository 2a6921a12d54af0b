//! Checks the replication protocol of partitions under faults, from a seed. The real state machines of partitions, the real map
//! and the real coordinator run with simulated links, disks, gossip and clients, and with a model of the agreed log.
//!
//! After each step:
//!
//! - All owners commit one sequence of operations, and all readers get their messages in that order.
//! - Each named copy has all committed operations, and no two of them contradict each other.
//! - A receipt means that the message is committed, and names no copy that lacks it.
//! - A confirmed read and a final refusal are never stale.
//! - `recovered:true` means that no message is missing.
//!
//! The only excuse is a loss that the map has decided. It may do so only when all in-sync copies are gone, and each reader has to
//! learn of it. After the last fault, each partition must come to rest on the nodes that the ring wants, with equal copies.
//!
//! `scenarios` has single histories, under the same checks.
//!
//! `RINGPOST_SIM_RUNS=10000 cargo test --profile checked --test partition_simulation` runs more seeds. `RINGPOST_SIM_SEED=7`
//! runs one seed and prints its history. The script `planted` checks that the simulation finds known bugs.

mod checks;
mod clients;
mod cluster;
mod disks;
mod faults;
mod ledger;
mod node;
mod planted_bugs;
mod random;
mod scenarios;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of seeds in a normal run.
const RUNS: u64 = if cfg!(debug_assertions) { 80 } else { 400 };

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
    let (totals, failures) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + runs {
                return;
            }
            // A check that fails panics, as an assertion of the product does.
            let Ok(counts) = std::panic::catch_unwind(|| faults::run(seed, only.is_some())) else {
                println!("seed {seed} has failed");
                failures.lock().expect("not poisoned").push(seed);
                continue;
            };
            let mut totals = totals.lock().expect("not poisoned");
            for (name, count) in counts {
                *totals.entry(name).or_insert(0) += count;
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| _ = scope.spawn(work)));
    println!("{:#?}", totals.into_inner().expect("not poisoned"));
    let failures = failures.into_inner().expect("not poisoned");
    assert!(
        failures.is_empty(),
        "of {runs} seeds from {first}, these failed; RINGPOST_SIM_SEED runs one: {failures:?}"
    );
}
