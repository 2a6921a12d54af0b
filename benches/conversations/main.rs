//! Benchmarks conversations on three nodes. Where possible, each feature is compared with its
//! closest equivalent that has no members or message changes.
//!
//! ```text
//! cargo bench --bench conversations              # all parts, about eight minutes
//! cargo bench --bench conversations -- answers   # only parts whose name contains "answers"
//! ```
//!
//! Each part verifies what it receives, and prints its result next to its target. The run fails at
//! the end if any target was missed. Pass `--test` for a quick smoke test that ignores the targets.

mod answers;
mod large_room;
mod long_answers;
mod many_rooms;
mod memberships;
mod plain_messages;
mod reactions;

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, backend};

/// Runs one measurement and prints the results. Returns whether its target was met.
type Part = fn(Scale) -> bool;

const PARTS: [(&str, Part); 8] = [
    ("large room", large_room::measure),
    ("list", many_rooms::measure_list),
    ("connect", many_rooms::measure_connect),
    ("memberships", memberships::measure),
    ("answers", answers::measure),
    ("parts", long_answers::measure),
    ("reactions", reactions::measure),
    ("plain", plain_messages::measure),
];

/// The largest ratio at which two CPU times count as equal. Two runs of the same load differ by
/// about this much.
const SAME_COST_MAX: f64 = 1.05;

/// Node flags for parts that read their clients sequentially, because a client cannot respond to
/// pings while it waits for its turn.
const RARE_PINGS: [&str; 2] = ["--heartbeat-interval", "10m"];

/// The size of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scale {
    Full,
    /// Just large enough to check that the benchmark works.
    Test,
}

impl Scale {
    fn pick<T>(self, full: T, in_test: T) -> T {
        match self {
            Self::Full => full,
            Self::Test => in_test,
        }
    }
}

fn main() -> ExitCode {
    let (flags, filters): (Vec<_>, Vec<_>) = std::env::args()
        .skip(1)
        .partition(|argument| argument.starts_with("--"));
    let is_test = flags.iter().any(|flag| flag == "--test");
    let scale = if is_test { Scale::Test } else { Scale::Full };
    let mut missed = Vec::new();
    for (name, measure) in PARTS {
        if filters.is_empty() || filters.iter().any(|filter| name.contains(filter)) {
            println!("\n== {name}");
            if !measure(scale) && !is_test {
                missed.push(name);
            }
        }
    }
    if missed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("\ntargets missed: {}", missed.join(", "));
    ExitCode::FAILURE
}

/// Runs `work`, and returns the total CPU time that the nodes used during it.
fn cpu_time_of(cluster: &Cluster, work: impl FnOnce()) -> Duration {
    let total = || cluster.running().map(Node::cpu_time).sum::<Duration>();
    let before = total();
    work();
    total().saturating_sub(before)
}

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}

fn median<T: PartialOrd + Copy>(mut values: Vec<T>) -> T {
    values.sort_unstable_by(|a, b| a.partial_cmp(b).expect("no value is NaN"));
    values[values.len() / 2]
}
