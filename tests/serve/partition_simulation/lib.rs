//! Deterministic simulation of the replication protocol under faults.
//!
//! The partition state machines, the partition map and the coordinator are the production code.
//! Links, disks, gossip and clients are simulated, and Raft is replaced by a model of a replicated
//! log. A seed determines the whole run. Rule numbers refer to `docs/internals/replication.md`.
//!
//! A [`Workload`] supplies the replicated state, its requests and its reference model. The one in
//! `../kv_simulation/` is a key-value store, and `../chat_simulation/` uses the chat state.
//!
//! These invariants are checked after every step:
//!
//! - All owners commit a single sequence of operations, and all readers see messages in that order.
//! - Every listed replica holds all committed operations, and no two listed replicas conflict.
//! - A receipt is sent only for a committed message, and counts only replicas that hold it.
//! - An owner commits only what survives the death of its process and, if it is the only replica, a
//!   power failure. A killed process returns with every operation that it acknowledged.
//! - Confirmed reads and definitive errors are never stale.
//! - `recovered:true` means that the reader missed no message.
//!
//! The only exemption is a loss declared by the map. That is allowed only once all in-sync replicas
//! are gone, and every reader must be notified. After the last fault, each partition must converge
//! to identical replicas on the nodes that the ring assigns.
//!
//! `scenarios` contains hand-written runs that are subject to the same checks, and the `planted`
//! script verifies that the simulation catches known bugs.
//!
//! To run more seeds, or to run a single seed and print its events:
//!
//! ```sh
//! RINGPOST_SIM_RUNS=10000 cargo test --profile simulation --test kv_simulation
//! RINGPOST_SIM_SEED=7 cargo test --test kv_simulation -- --nocapture
//! ```

#![allow(missing_docs, reason = "test code")]

mod checks;
mod clients;
mod cluster;
pub mod consensus;
mod disks;
mod faults;
mod ledger;
mod node;
mod random;
pub mod scenarios;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

pub use self::node::PARTITIONS;
pub use self::random::Rng;
pub use self::workload::{
    Decision, Expirable, Message, Model, PartitionOf, STREAMS, Serving, Workload,
};

/// Default number of seeds.
const RUNS: u64 = if cfg!(debug_assertions) { 80 } else { 400 };

fn env_number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().expect("a number"))
}

/// Runs the seeds that the `RINGPOST_SIM_*` variables select, on all cores. Panics if any fails.
pub fn run_seeds<W: Workload>() {
    let only = env_number("RINGPOST_SIM_SEED");
    let first = only.or(env_number("RINGPOST_SIM_FIRST")).unwrap_or(1);
    let runs = only.map_or(env_number("RINGPOST_SIM_RUNS").unwrap_or(RUNS), |_| 1);
    let next = AtomicU64::new(first);
    let totals = Mutex::new(BTreeMap::new());
    let failures = Mutex::new(Vec::new());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + runs {
                return;
            }
            // Failed checks panic, and so do assertions in the production code.
            let Ok(counts) = std::panic::catch_unwind(|| faults::run::<W>(seed, only.is_some()))
            else {
                println!("seed {seed} failed");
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
        "failed seeds ({runs} run from {first}): {failures:?}; rerun one with RINGPOST_SIM_SEED"
    );
}
