//! The result and error types returned by every command.

use std::fmt::Display;
use std::process::ExitCode;

use tokio::runtime::Builder;

/// Either the exit code of a command that has printed its own output, or an error for the caller to
/// print.
pub type CommandResult = Result<ExitCode, Failure>;

/// A command failure, with its exit code and a one-line message. Converting from a `String` gives
/// exit code 1.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub code: u8,
    pub message: String,
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { code: 1, message }
    }
}

/// Returns a failure with exit code 2, for invalid arguments or configuration.
pub fn rejected(reason: impl Display) -> Failure {
    let message = reason.to_string();
    Failure { code: 2, message }
}

/// Runs an asynchronous command on a runtime of its own.
pub fn run_async(command: impl Future<Output = CommandResult>) -> CommandResult {
    run_on(Builder::new_multi_thread(), command)
}

/// Like [`run_async`], for a command that has little to do itself.
#[cfg(feature = "proxy")]
pub fn run_on_this_thread(command: impl Future<Output = CommandResult>) -> CommandResult {
    run_on(Builder::new_current_thread(), command)
}

fn run_on(mut builder: Builder, command: impl Future<Output = CommandResult>) -> CommandResult {
    let runtime = builder.enable_all().build();
    let runtime = runtime.map_err(|error| format!("failed to start the async runtime: {error}"))?;
    let outcome = runtime.block_on(command);
    // Do not wait for blocking tasks: a hung DNS lookup would delay the exit.
    runtime.shutdown_background();
    outcome
}
