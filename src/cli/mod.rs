//! The command line: `serve`, `demo`, `locate`, `status`, `health`, `send`, `access`, `bench`, and what packages need.
//!
//! Exit codes: 0 done, 1 failed, 2 refused before anything was tried.

mod access;
mod args;
mod ask;
mod bench;
mod demo;
mod manual;
pub mod output;
mod serve;
mod settings;
pub mod signals;

use std::process::ExitCode;

use clap::CommandFactory as _;

use args::Cli;
pub use args::DemoArgs;
use output::{complain, flush_log};
use settings::Settings;

pub fn main() -> ExitCode {
    // The log has the panic, and must be flushed after it, too.
    let outcome = std::panic::catch_unwind(run).unwrap_or(Ok(ExitCode::FAILURE));
    let code = outcome.unwrap_or_else(|Failure { code, sentence }| {
        complain(&sentence);
        ExitCode::from(code)
    });
    flush_log();
    code
}

fn run() -> Outcome {
    let (command, settings) = Settings::read(std::env::args_os()).map_err(refused)?;
    match command {
        Cli::Serve(args) => on_runtime(serve::run(*args, &settings)),
        Cli::Demo(args) => on_runtime(async { Ok(self::demo::run(args).await?) }),
        Cli::Locate(args) => on_runtime(ask::locate(args)),
        Cli::Status(args) => on_runtime(ask::status(args)),
        Cli::Health(args) => on_runtime(ask::health(args)),
        Cli::Send(args) => on_runtime(ask::send(args)),
        Cli::Access(args) => access::run(&args),
        Cli::Bench(args) => on_runtime(bench::run(*args)),
        Cli::Completions(args) => Ok(manual::completions(&args, Cli::command())),
        Cli::Man(args) => manual::pages(&args, Cli::command()),
    }
}

pub type Outcome = Result<ExitCode, Failure>;

/// The exit code of a command that failed, and the reason in one sentence.
pub struct Failure {
    code: u8,
    sentence: String,
}

impl From<String> for Failure {
    fn from(sentence: String) -> Self {
        Self { code: 1, sentence }
    }
}

/// The failure of a command that tried nothing.
fn refused(sentence: String) -> Failure {
    Failure { code: 2, sentence }
}

fn on_runtime(command: impl Future<Output = Outcome>) -> Outcome {
    let runtime = tokio::runtime::Runtime::new()
        .map_err(|error| format!("the runtime cannot be started: {error}"))?;
    let outcome = runtime.block_on(command);
    // A name look-up that hangs must not delay the exit.
    runtime.shutdown_background();
    outcome
}

/// Raises the limit of open files as far as the system allows. Returns a sentence if connections need more.
fn raise_open_files(connections: usize) -> Option<String> {
    /// Files besides connections: a node's own files, links to peers, calls of the API.
    const OTHERS: u64 = 1024;
    let wanted = connections as u64 + OTHERS;
    let allowed = rlimit::increase_nofile_limit(u64::MAX).ok()?;
    (allowed < wanted).then(|| {
        format!(
            "this process may open {allowed} files, and {connections} connections need {wanted}: raise the hard limit \
             (ulimit -Hn, LimitNOFILE=)"
        )
    })
}
