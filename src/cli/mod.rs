//! The command line. [`args::Cli`] lists the commands.
//!
//! Exit codes: 0 done, 1 failed, 2 refused before anything was tried.

mod access;
mod address;
pub mod args;
mod ask;
mod backup;
mod bench;
mod bootstrap;
mod controls;
mod demo;
mod inspect;
mod manual;
mod open_files;
mod outcome;
pub mod output;
mod remove;
mod serve;
mod settings;
pub mod signals;
mod status;
mod terminal;

use std::process::ExitCode;

use clap::CommandFactory as _;

use args::Cli;
use outcome::{CommandResult, Failure};
use output::{complain, flush_log};
use settings::Settings;

/// Runs the command that the arguments of the process name.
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

fn run() -> CommandResult {
    let (command, settings) =
        Settings::read(std::env::args_os(), ringpost::config::memory::limit())?;
    match command {
        Cli::Serve(args) => on_runtime(serve::run(*args, &settings)),
        Cli::Demo(args) => on_runtime(demo::run(args)),
        Cli::Locate(args) => on_runtime(ask::locate(args)),
        Cli::Status(args) => on_runtime(status::run(args)),
        Cli::Bootstrap(args) => on_runtime(bootstrap::run(args)),
        Cli::Remove(args) => on_runtime(remove::run(args)),
        Cli::User(args) => on_runtime(inspect::user(args)),
        Cli::Room(args) => on_runtime(inspect::room(args)),
        Cli::Rooms(args) => on_runtime(inspect::rooms(args)),
        Cli::Tail(args) => on_runtime(inspect::tail(args)),
        Cli::Config(args) => on_runtime(inspect::config(args)),
        Cli::Health(args) => on_runtime(ask::health(args)),
        Cli::Backup(args) => on_runtime(backup::backup(args)),
        Cli::Restore(args) => on_runtime(backup::restore(args)),
        Cli::Send(args) => on_runtime(ask::send(args)),
        Cli::Access(args) => access::run(&args),
        Cli::Bench(args) => on_runtime(bench::run(*args)),
        Cli::Completions(args) => Ok(manual::completions(&args, Cli::command())),
        Cli::Man(args) => manual::pages(&args, Cli::command()),
    }
}

fn on_runtime(command: impl Future<Output = CommandResult>) -> CommandResult {
    let runtime = tokio::runtime::Runtime::new()
        .map_err(|error| format!("the runtime cannot be started: {error}"))?;
    let outcome = runtime.block_on(command);
    // A name look-up that hangs must not delay the exit.
    runtime.shutdown_background();
    outcome
}
