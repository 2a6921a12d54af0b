//! The `ringpost` command-line interface.
//!
//! [`command::Cli`] defines the subcommands, [`settings`] merges flags with the environment and the
//! configuration file, and [`run`] dispatches to the module that implements each command. The
//! modules `proxy` and `serve` have the commands that need the Cargo feature of that name.
//!
//! Commands exit with 0 on success, 1 on failure, and 2 if the arguments or configuration are
//! invalid.

mod address;
mod archive_status;
pub mod args;
mod command;
mod controls;
mod manual;
mod node_command;
mod open_files;
mod outcome;
pub mod output;
mod process;
#[cfg(feature = "proxy")]
mod proxy;
mod proxy_status;
mod remove;
mod request;
#[cfg(feature = "serve")]
mod serve;
mod settings;
pub mod signals;
mod status;
mod terminal;

use std::process::ExitCode;

use clap::CommandFactory as _;

use command::Cli;
use outcome::{CommandResult, Failure, run_async};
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
        Settings::read(std::env::args_os(), ringpost_base::config::memory::limit())?;
    match command {
        #[cfg(feature = "proxy")]
        Cli::Proxy(args) => outcome::run_on_this_thread(proxy::run(*args, &settings)),
        #[cfg(feature = "serve")]
        Cli::Serve(command) => serve::dispatch(command, &settings),
        Cli::Locate(args) => run_async(request::locate(args)),
        Cli::Status(args) => run_async(status::run(args)),
        Cli::Health(args) => run_async(request::health(args)),
        Cli::Remove(args) => run_async(remove::run(args)),
        Cli::Completions(args) => Ok(manual::completions(&args, Cli::command())),
        Cli::Man(args) => manual::pages(&args, Cli::command()),
    }
}
