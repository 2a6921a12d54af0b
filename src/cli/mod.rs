//! The `ringpost` command-line interface.
//!
//! [`args::Cli`] defines the subcommands, [`settings`] merges flags with the environment and the
//! configuration file, and [`run`] dispatches to the module that implements each command.
//!
//! Commands exit with 0 on success, 1 on failure, and 2 if the arguments or configuration are
//! invalid.

mod access;
mod address;
mod archive;
pub mod args;
mod backup;
mod bench;
mod bootstrap;
mod controls;
mod demo;
mod dev;
mod inspect;
mod manual;
mod open_files;
mod outcome;
pub mod output;
mod process;
mod proxy;
mod proxy_status;
mod remove;
mod request;
mod serve;
mod settings;
pub mod signals;
mod status;
mod terminal;

use std::process::ExitCode;

use clap::CommandFactory as _;

use args::Cli;
use outcome::{CommandResult, Failure};
use output::{flush_log, print_diagnostic};
use settings::Settings;

/// Runs the command given on the command line and returns its exit code.
pub fn main() -> ExitCode {
    // Panics are written to the log, so catch them to make sure that it is still flushed.
    let outcome = std::panic::catch_unwind(run).unwrap_or(Ok(ExitCode::FAILURE));
    let code = outcome.unwrap_or_else(|Failure { code, message }| {
        print_diagnostic(&message);
        ExitCode::from(code)
    });
    flush_log();
    code
}

fn run() -> CommandResult {
    let (command, settings) =
        Settings::read(std::env::args_os(), ringpost::config::memory::limit())?;
    match command {
        Cli::Serve(args) => run_async(serve::run(*args, &settings, process::announce)),
        Cli::Proxy(args) => run_async(proxy::run(*args, &settings)),
        Cli::Dev(args) => run_async(dev::run(args)),
        Cli::Demo(args) => run_async(demo::run(args)),
        Cli::Locate(args) => run_async(request::locate(args)),
        Cli::Status(args) => run_async(status::run(args)),
        Cli::Bootstrap(args) => run_async(bootstrap::run(args)),
        Cli::Remove(args) => run_async(remove::run(args)),
        Cli::Archive(args) => run_async(archive::run(args)),
        Cli::User(args) => run_async(inspect::user(args)),
        Cli::Room(args) => run_async(inspect::room(args)),
        Cli::Rooms(args) => run_async(inspect::rooms(args)),
        Cli::Tail(args) => run_async(inspect::tail(args)),
        Cli::Config(args) => run_async(inspect::config(args)),
        Cli::Health(args) => run_async(request::health(args)),
        Cli::Backup(args) => run_async(backup::backup(args)),
        Cli::Restore(args) => run_async(backup::restore(args)),
        Cli::Import(args) => run_async(backup::import(args)),
        Cli::Export(args) => run_async(backup::export(args)),
        Cli::Send(args) => run_async(request::send(args)),
        Cli::Access(args) => access::run(&args),
        Cli::Bench(args) => run_async(bench::run(*args)),
        Cli::Completions(args) => Ok(manual::completions(&args, Cli::command())),
        Cli::Man(args) => manual::pages(&args, Cli::command()),
    }
}

fn run_async(command: impl Future<Output = CommandResult>) -> CommandResult {
    let runtime = tokio::runtime::Runtime::new()
        .map_err(|error| format!("failed to start the async runtime: {error}"))?;
    let outcome = runtime.block_on(command);
    // Do not wait for blocking tasks: a hung DNS lookup would delay the exit.
    runtime.shutdown_background();
    outcome
}
