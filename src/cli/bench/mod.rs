//! `ringpost bench`: a load test of a running cluster, with a client for each session.
//!
//! `load` has the modes that send messages, `connects` those that only open connections.

mod args;
mod clients;
mod connects;
mod ledger;
mod load;
mod progress;
mod report;

pub use args::BenchArgs;
use args::Mode;
use progress::Progress;

use super::open_files::raise_open_files;
use super::outcome::CommandResult;
use super::output::complain;

/// Checks the flags, runs the load test, and prints its report.
pub async fn run(args: BenchArgs) -> CommandResult {
    args.check()?;
    if let Some(sentence) = raise_open_files(args.connections_max()) {
        complain(&sentence);
    }
    let mut progress = Progress::start(&args);
    match args.mode {
        Mode::Closed | Mode::Open => load::run(args, &mut progress).await,
        Mode::Idle | Mode::Storm => connects::run(&args, &mut progress).await,
    }
}
