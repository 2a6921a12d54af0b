//! `ringpost bench`: a load generator for a running cluster.
//!
//! Every session is a real [`ringpost::client::Client`], so it follows redirects and reconnects as
//! an application would. [`load`] implements the modes that send messages, and [`connects`] the
//! modes that only open connections.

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

use crate::cli::open_files::raise_open_files;
use crate::cli::outcome::CommandResult;
use crate::cli::output::print_diagnostic;

/// Validates the flags, runs the load test and prints the report.
pub async fn run(args: BenchArgs) -> CommandResult {
    args.check()?;
    if let Some(warning) = raise_open_files(args.connections_max()) {
        print_diagnostic(&warning);
    }
    let mut progress = Progress::start(&args);
    match args.mode {
        Mode::Closed | Mode::Open => load::run(args, &mut progress).await,
        Mode::Idle | Mode::Storm => connects::run(&args, &mut progress).await,
    }
}
