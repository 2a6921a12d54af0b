//! Deterministic simulation of whole clusters and their clients, on one thread and from one seed.
//!
//! Most of a node is the production code: handshakes, tokens, sessions in both client protocols,
//! the router, partitions, the archive with its SQLite backend, and the decisions about the
//! partition map. So is the Rust client's state machine. Sockets, links, disks, clocks, gossip,
//! Raft and the database's failures are simulated.
//!
//! Each run checks that:
//!
//! - All readers of a stream see the same order.
//! - No accepted message is lost or duplicated.
//! - No client sends or receives anything without permission.
//! - All nodes agree once the faults have ended.
//!
//! A second workload checks `conversations` against a model, and the `dense_chats` test applies the
//! same checks to short, busy runs. Odd seeds also enable the event `feed` and the archive, and
//! most of those passivate conversations within seconds. Every exception to these checks is listed
//! in `exemptions`, and the tests print how often each was used.
//!
//! # Terms
//!
//! A *machine* runs a series of node processes. An *app* runs on a user's device, and talks to the
//! nodes through a client *library*. A *loss* is an unclean recovery declared by the partition map,
//! or an operator's `ringpost archive --accept-loss`. A run becomes *calm* when faults end, and
//! then *quiet* when clients stop sending.
//!
//! # Modules
//!
//! - `run`, `world`, `scenario`, `faults` and `overload` define a run, its events and its faults.
//! - `node`, `tasks`, `network`, `gossip`, `consensus` and `disks` host the nodes.
//! - `connection` and `socket` connect clients to nodes.
//! - `rust_client` and `centrifugo_client` are the client libraries.
//! - `client`, `rooms`, `transient`, `permissions` and `conversations` drive the apps and check
//!   what they receive.
//! - `observer` and `order` check what nodes send, before a library can mask an error.
//! - `removals` and `feed` simulate backends, and `database` and `store` the archive's database.
//! - `ledger`, `replicas`, `archive` and `final_checks` record all messages and check the final
//!   state.
//! - `regressions` and `backfill` contain hand-written scenarios.
//!
//! # Running
//!
//! To run more seeds, or to run a single seed and print its events:
//!
//! ```sh
//! RINGPOST_SIM_RUNS=10000 cargo test --profile simulation --test stream_simulation
//! RINGPOST_SIM_SEED=7 cargo test --test stream_simulation -- --nocapture
//! ```
//!
//! `RINGPOST_SIM_FIRST` sets the first seed of the range.

mod archive;
mod backfill;
mod centrifugo_client;
mod client;
mod clock;
mod connection;
mod consensus;
mod conversations;
mod database;
mod disks;
mod exemptions;
mod faults;
mod feed;
mod final_checks;
mod gossip;
mod ledger;
mod network;
mod node;
mod observer;
mod order;
mod overload;
mod permissions;
mod regressions;
mod removals;
mod replicas;
mod rooms;
mod run;
mod rust_client;
mod scenario;
mod socket;
mod store;
mod tasks;
mod trace;
mod transient;
mod world;

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use conversations::Checks;
use run::{Run, run};
use scenario::Workload;

/// The same allocator that the binary uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Default number of seeds. Without optimization, one takes up to ten seconds.
const RUNS: u64 = if cfg!(debug_assertions) { 3 } else { 100 };

/// Minimum average number of checks of each kind per seed. A typical seed runs about five times as
/// many.
const CHECKS_MIN: u64 = 20;
/// The same minimum for dense runs, which are much shorter and check about ten exact counts each.
const DENSE_CHECKS_MIN: u64 = 4;
/// The rarer kinds of checks do not occur in every seed, so their minimums apply to this many.
const RARE_CHECKS_RUNS_MIN: u64 = 8;

fn env_number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok();
    value.map(|value| value.parse().expect("a number"))
}

/// Runs the seeds in parallel. Returns their combined results and the seeds that failed.
fn run_all(workload: Workload, seeds: Range<u64>, verbose: bool) -> (Run, Vec<u64>) {
    let next = AtomicU64::new(seeds.start);
    let all = Mutex::new((Run::default(), Vec::new()));
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            let run = run(workload, seed, verbose);
            let mut all = all.lock().expect("no thread has panicked");
            match run {
                Ok(run) => all.0.add(run),
                Err(violation) => {
                    println!("{violation}");
                    all.1.push(seed);
                }
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
    all.into_inner().expect("no thread has panicked")
}

/// Runs the seeds selected by the environment and prints the totals.
fn simulate(workload: Workload) {
    let verbose = env_number("RINGPOST_SIM_SEED");
    let first = env_number("RINGPOST_SIM_FIRST").unwrap_or(1);
    let seeds = match verbose {
        Some(seed) => seed..seed + 1,
        None => first..first + env_number("RINGPOST_SIM_RUNS").unwrap_or(RUNS),
    };
    let count = seeds.end - seeds.start;
    let (sum, failed) = run_all(workload, seeds, verbose.is_some());
    println!(
        "{count} seeds: {} messages, {} accepted, {} found at feed consumers, {} transient deliveries",
        sum.messages, sum.accepted, sum.checks.events, sum.transients
    );
    if workload != Workload::Messages {
        println!("{:?}", sum.checks);
        // A cluster that rejected every request would trivially agree with the model, so require a
        // minimum number of meaningful checks.
        let is_typical = count >= RUNS && failed.is_empty();
        let checks_min = match workload {
            Workload::DenseConversations => DENSE_CHECKS_MIN,
            _ => CHECKS_MIN,
        };
        assert!(!is_typical || sum.checks.exact_counts.min(sum.checks.texts) >= checks_min * count);
        let Checks {
            exact_mentions,
            exact_reactions,
            exact_data,
            reacted,
            notified,
            passivations,
            activations,
            archived,
            ..
        } = sum.checks;
        let rarer = [
            exact_mentions,
            exact_reactions,
            exact_data,
            reacted,
            notified,
            archived,
        ];
        let has_rare_checks = is_typical && count >= RARE_CHECKS_RUNS_MIN;
        assert!(!has_rare_checks || rarer.iter().all(|checks| *checks >= count / 2));
        // A dense run is so short and busy that its rooms are rarely idle.
        let seeds_per_activation = if workload == Workload::DenseConversations {
            8
        } else {
            2
        };
        assert!(!has_rare_checks || passivations.min(activations) >= count / seeds_per_activation);
    }
    println!("exemptions: {:#?}", sum.exemptions);
    assert!(failed.is_empty(), "failed seeds (of {count}): {failed:?}");
}

#[test]
fn accepted_messages_arrive_despite_faults() {
    simulate(Workload::Messages);
}

#[test]
fn conversations_agree_with_their_model_despite_faults() {
    simulate(Workload::Conversations);
}

#[test]
fn dense_chats_agree_with_their_model_despite_faults() {
    simulate(Workload::DenseConversations);
}

#[test]
fn conversation_runs_are_deterministic() {
    let run = || run(Workload::Conversations, 1, false);
    assert_eq!(run(), run());
}

#[test]
#[ignore = "slow without optimization; .ci/run runs it"]
fn message_runs_are_deterministic() {
    let run = || run(Workload::Messages, 1, false);
    assert_eq!(run(), run());
}
