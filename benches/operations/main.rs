//! What users notice of restarts, scaling and overload, on three nodes with a data directory and a quarter of a core each.
//!
//! ```text
//! just operations             # all scenarios, about a quarter of an hour
//! just operations overload    # the scenarios with these names
//! ```
//!
//! | scenario | what happens |
//! | --- | --- |
//! | `restart` | a rolling restart at half of the capacity |
//! | `scaling` | 3, 6 and again 3 nodes under that load |
//! | `overload` | three times the capacity for a minute |
//! | `members` | 6,000 members of 50 rooms each connect at once, and then a node is killed |
//! | `idle` | nothing |
//!
//! Each scenario fills a cluster of its own with conversations, measures its capacity if it needs that, and prints its figures
//! beside their targets. The nodes have the default settings. The run fails at its end if a target was missed. With `--test` all
//! sizes are small, and no target counts. Linux only.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `RINGPOST_BIN` | this build | the program that the nodes run |
//! | `RINGPOST_OPERATIONS_MIB` | 200 | stored in each node at the start |
//! | `RINGPOST_OPERATIONS_LOAD` | 50 | the normal load, in percent of the capacity |
//! | `RINGPOST_OPERATIONS_SECONDS` | 60 | duration of the overload |
//! | `RINGPOST_OPERATIONS_OUT` | `target/tmp/operations` | directory for the table, the plots and the nodes' logs |

// The counts are far too small to lose precision.
#![allow(clippy::cast_precision_loss)]

mod cpu_limit;
mod deployment;
mod idle;
mod ledger;
mod members;
mod metrics;
mod overload;
mod report;
mod restart;
mod scaling;
mod senders;
mod timeline;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;
use std::{env, fs};

use report::Report;

type Scenario = fn(&Settings, &mut Report);

const SCENARIOS: [(&str, Scenario); 5] = [
    ("restart", restart::measure),
    ("scaling", scaling::measure),
    ("overload", overload::measure),
    ("members", members::measure),
    ("idle", idle::measure),
];

/// The longest wait for anything. Nodes with a quarter of a core take minutes to copy all that they hold.
const PATIENCE: Duration = Duration::from_secs(300);
const MIB: f64 = 1024.0 * 1024.0;

/// The parameters of a run.
struct Settings {
    /// The run only shows that the benchmark works.
    is_test: bool,
    stored_mib: usize,
    /// The normal load, as a part of the capacity.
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
            stored_mib: variable("RINGPOST_OPERATIONS_MIB", stored_mib),
            load: variable("RINGPOST_OPERATIONS_LOAD", 50.0) / 100.0,
            overload: Duration::from_secs(variable("RINGPOST_OPERATIONS_SECONDS", seconds)),
            out: variable("RINGPOST_OPERATIONS_OUT", out),
        }
    }

    fn pick<T>(&self, full: T, in_test: T) -> T {
        if self.is_test { in_test } else { full }
    }

    /// Returns the duration of a phase, which is short in a test.
    fn seconds(&self, full: u64) -> Duration {
        self.pick(Duration::from_secs(full), Duration::from_millis(500))
    }
}

fn variable<T: FromStr>(name: &str, default: T) -> T {
    env::var(name).map_or(default, |text| {
        text.parse()
            .ok()
            .unwrap_or_else(|| panic!("{name} is not valid: {text}"))
    })
}

fn main() -> ExitCode {
    let (flags, names): (Vec<_>, Vec<_>) = env::args()
        .skip(1)
        .partition(|argument| argument.starts_with("--"));
    let settings = Settings::new(flags.iter().any(|flag| flag == "--test"));
    let is_chosen = |name: &str| names.is_empty() || names.iter().any(|chosen| chosen == name);
    if !SCENARIOS.iter().any(|(name, _)| is_chosen(name)) {
        // No failure, because `cargo bench NAME` passes the name to all benchmarks.
        println!("the scenarios are {:?}", SCENARIOS.map(|(name, _)| name));
        return ExitCode::SUCCESS;
    }
    rlimit::increase_nofile_limit(u64::MAX).expect("the limit of open files can be read");
    fs::create_dir_all(&settings.out).expect("the directory can be created");
    let table = settings.out.join("operations.md");
    let mut report = Report::new(!settings.is_test);
    for (name, measure) in SCENARIOS.into_iter().filter(|(name, _)| is_chosen(name)) {
        report.begin(name);
        // One scenario that breaks off must not cost the figures of the others.
        if catch_unwind(AssertUnwindSafe(|| measure(&settings, &mut report))).is_err() {
            report.broke_off();
        }
        fs::write(&table, report.markdown()).expect("the table can be written");
    }
    println!(
        "\nthe table and the plots are in {}",
        settings.out.display()
    );
    let failed = report.failed_scenarios();
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("targets missed: {}", failed.join(", "));
    ExitCode::FAILURE
}
