//! Simulates whole clusters in one thread, all from one seed. Each stream must have one order for all readers, no accepted message
//! may be lost or repeated, nobody may get or send what its rights do not allow, and in the end all nodes must agree. A second
//! workload has `conversations`, and odd seeds have a `feed`. `excuses` has every exception, and a run prints how often each was used.
//!
//! The code that users run is real: a node from its handshakes, tokens and sessions in both client protocols down to its router
//! and its partitions, the decisions about the partition map, and the state machine of the Rust client. Sockets, links, disks,
//! clocks, gossip and Raft are simulated.
//!
//! | files | subject |
//! | --- | --- |
//! | `run`, `world`, `scenario`, `faults`, `overload` | a run, its events, and what goes wrong in it |
//! | `node`, `tasks`, `network`, `gossip`, `agreement`, `disks` | the nodes, and what is between them |
//! | `connection`, `socket` | between a client and a node |
//! | `rust_client`, `centrifugo_client` | the libraries of clients |
//! | `client`, `rooms`, `transient`, `rights`, `conversations/` | the programs that use these, and the checks of what they get |
//! | `observer`, `order` | checks of what a node says, before a library sees it |
//! | `removals`, `feed`, `archive` | backends |
//! | `ledger`, `copies`, `verdict`, `excuses` | the record of all messages, and the checks of what is left in the end |
//! | `stories`, `narrow` | single scenarios that are written by hand |
//!
//! `RINGPOST_SIM_RUNS=10000 cargo test --profile checked --test stream_simulation` runs 10,000 seeds. `RINGPOST_SIM_SEED=7`
//! runs one seed and prints its events. `RINGPOST_SIM_FIRST` is the first seed of a range. The test `dense_chats` has the checks of
//! conversations in short runs.

mod agreement;
mod archive;
mod centrifugo_client;
mod client;
mod clock;
mod connection;
mod conversations;
mod copies;
mod disks;
mod excuses;
mod faults;
mod feed;
#[expect(
    dead_code,
    reason = "the clients send no fragments and no binary frames"
)]
mod gossip;
mod ledger;
mod narrow;
mod network;
mod node;
mod observer;
mod order;
mod overload;
mod permissions;
mod removals;
mod rooms;
mod run;
mod rust_client;
mod scenario;
mod socket;
mod stories;
mod tasks;
mod trace;
mod transient;
mod verdict;
mod world;

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use conversations::Checks;
use run::{Run, run};
use scenario::Workload;

/// The allocator of a node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of seeds in a normal run, which takes a few seconds.
const RUNS: u64 = if cfg!(debug_assertions) { 8 } else { 100 };

/// A seed makes about five times as many checks of each kind.
const CHECKS_MIN: u64 = 20;
/// A seed of the dense conversations is far shorter, and makes about ten exact counts.
const DENSE_CHECKS_MIN: u64 = 4;

fn number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok();
    value.map(|value| value.parse().expect("a number"))
}

/// Runs all seeds, several at a time. Returns the sums of their results, and the failed seeds.
fn run_all(workload: Workload, seeds: Range<u64>, shown: bool) -> (Run, Vec<u64>) {
    let next = AtomicU64::new(seeds.start);
    let all = Mutex::new((Run::default(), Vec::new()));
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            let run = run(workload, seed, shown);
            let mut all = all.lock().expect("no thread has panicked");
            match run {
                Ok(run) => all.0.add(run),
                Err(wrong) => {
                    println!("{wrong}");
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

/// Runs the seeds that the environment selects, and prints their sums.
fn simulate(workload: Workload) {
    let shown = number("RINGPOST_SIM_SEED");
    let first = number("RINGPOST_SIM_FIRST").unwrap_or(1);
    let seeds = match shown {
        Some(seed) => seed..seed + 1,
        None => first..first + number("RINGPOST_SIM_RUNS").unwrap_or(RUNS),
    };
    let count = seeds.end - seeds.start;
    let (sum, failed) = run_all(workload, seeds, shown.is_some());
    println!(
        "{count} seeds: {} messages, {} of them accepted, {} found at consumers of the feed; {} deliveries of transient ones",
        sum.messages, sum.accepted, sum.checks.events, sum.transients
    );
    if workload != Workload::Messages {
        println!("{:?}", sum.checks);
        // A cluster that refuses everything would agree with the model.
        let is_typical = count >= RUNS && failed.is_empty();
        let least = match workload {
            Workload::DenseConversations => DENSE_CHECKS_MIN,
            _ => CHECKS_MIN,
        };
        assert!(!is_typical || sum.checks.exact_counts.min(sum.checks.texts) >= least * count);
        let Checks {
            exact_mentions,
            exact_reactions,
            exact_data,
            reacted,
            told,
            ..
        } = sum.checks;
        let rarer = [exact_mentions, exact_reactions, exact_data, reacted, told];
        assert!(!is_typical || rarer.iter().all(|checks| *checks >= count / 2));
    }
    println!("excuses: {:#?}", sum.excuses);
    assert!(
        failed.is_empty(),
        "of {count} seeds these failed: {failed:?}"
    );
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
fn the_same_seed_gives_the_same_run() {
    for workload in [Workload::Messages, Workload::Conversations] {
        assert_eq!(run(workload, 1, false), run(workload, 1, false));
    }
}
