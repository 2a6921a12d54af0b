//! Measures how restarts, scaling and overload affect users, on three durable nodes that are each
//! limited to a quarter of a core. Linux only.
//!
//! ```text
//! just operations             # all scenarios, about 15 minutes
//! just operations overload    # only the named scenarios
//! ```
//!
//! | Scenario | Description |
//! | --- | --- |
//! | `restart` | A rolling restart at half of capacity |
//! | `scaling` | Scaling from three nodes to six and back under the same load |
//! | `overload` | One minute at three times capacity |
//! | `members` | 6,000 users with 50 rooms each connect simultaneously, then a node is killed |
//! | `idle` | No clients |
//!
//! Each scenario preloads its own cluster with conversations, measures its capacity if needed, and
//! prints each result next to its target. The nodes use the default settings. The run exits with an
//! error if any target was missed. With `--test`, all sizes are small and targets are not enforced.
//!
//! | Variable | Default | Meaning |
//! | --- | --- | --- |
//! | `RINGPOST_BIN` | this build | The binary to run |
//! | `RINGPOST_OPERATIONS_MIB` | 200 | Data preloaded per node |
//! | `RINGPOST_OPERATIONS_CAPACITY` | measured | Capacity in messages per second, to compare builds |
//! | `RINGPOST_OPERATIONS_LOAD` | 50 | Normal load, as a percentage of capacity |
//! | `RINGPOST_OPERATIONS_SECONDS` | 60 | Duration of the overload |
//! | `RINGPOST_OPERATIONS_OUT` | `target/tmp/operations` | Directory for results, plots and logs |

// The counts are far too small to lose precision.
#![allow(clippy::cast_precision_loss)]

mod cpu_limit;
mod deployment;
mod idle;
mod members;
mod overload;
mod report;
mod restart;
mod scaling;
mod senders;
mod summary;
mod timeline;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use ringpost_testkit::env_or;

use self::report::Report;

type Scenario = fn(&Settings, &mut Report);

const SCENARIOS: [(&str, Scenario); 5] = [
    ("restart", restart::measure),
    ("scaling", scaling::measure),
    ("overload", overload::measure),
    ("members", members::measure),
    ("idle", idle::measure),
];

/// Deadline for every wait. A node with a quarter of a core needs minutes to transfer all its data.
const WAIT_MAX: Duration = Duration::from_secs(300);
const MIB: f64 = 1024.0 * 1024.0;

/// The parameters of a run.
struct Settings {
    /// Whether this is a smoke test that only checks that the benchmark runs.
    is_test: bool,
    stored_mib: usize,
    /// Messages per second, or 0 to measure it.
    capacity: f64,
    /// The normal load, as a fraction of capacity.
    load: f64,
    overload: Duration,
    out: PathBuf,
}

impl Settings {
    fn new(is_test: bool) -> Self {
        let (stored_mib, seconds) = if is_test { (1, 2) } else { (200, 60) };
        let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("operations");
        Self {
            is_test,
            stored_mib: env_or("RINGPOST_OPERATIONS_MIB", stored_mib),
            capacity: env_or("RINGPOST_OPERATIONS_CAPACITY", 0.0),
            load: env_or("RINGPOST_OPERATIONS_LOAD", 50.0) / 100.0,
            overload: Duration::from_secs(env_or("RINGPOST_OPERATIONS_SECONDS", seconds)),
            out: env_or("RINGPOST_OPERATIONS_OUT", out),
        }
    }

    fn pick<T>(&self, full: T, in_test: T) -> T {
        if self.is_test { in_test } else { full }
    }

    /// Returns the duration of a phase, shortened for `--test`.
    fn seconds(&self, full: u64) -> Duration {
        self.pick(Duration::from_secs(full), Duration::from_millis(500))
    }
}

fn main() -> ExitCode {
    let (flags, names): (Vec<_>, Vec<_>) = env::args()
        .skip(1)
        .partition(|argument| argument.starts_with("--"));
    let settings = Settings::new(flags.iter().any(|flag| flag == "--test"));
    let is_chosen = |name: &str| names.is_empty() || names.iter().any(|chosen| chosen == name);
    if !SCENARIOS.iter().any(|(name, _)| is_chosen(name)) {
        // This is not an error, because `cargo bench NAME` passes the name to every benchmark.
        println!("the scenarios are {:?}", SCENARIOS.map(|(name, _)| name));
        return ExitCode::SUCCESS;
    }
    rlimit::increase_nofile_limit(u64::MAX).expect("the open file limit can be raised");
    fs::create_dir_all(&settings.out).expect("the directory can be created");
    let table = settings.out.join("operations.md");
    let mut report = Report::new(!settings.is_test);
    for (name, measure) in SCENARIOS.into_iter().filter(|(name, _)| is_chosen(name)) {
        report.begin(name);
        // A panic in one scenario must not lose the results of the others.
        if catch_unwind(AssertUnwindSafe(|| measure(&settings, &mut report))).is_err() {
            report.record_panic();
        }
        fs::write(&table, report.markdown()).expect("the table can be written");
    }
    println!("\nresults and plots are in {}", settings.out.display());
    let failed = report.failed_scenarios();
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("targets missed: {}", failed.join(", "));
    ExitCode::FAILURE
}
