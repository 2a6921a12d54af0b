//! How a command ends.

use std::fmt::Display;
use std::process::ExitCode;

/// The exit code of a command that has printed its own output, or a failure that is still to be printed.
pub type CommandResult = Result<ExitCode, Failure>;

/// The exit code of a command that failed, and the reason in one sentence.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{sentence}")]
pub struct Failure {
    pub code: u8,
    pub sentence: String,
}

impl From<String> for Failure {
    fn from(sentence: String) -> Self {
        Self { code: 1, sentence }
    }
}

/// Returns the failure for an invalid command line or configuration, with exit code 2.
pub fn rejected(reason: impl Display) -> Failure {
    let sentence = reason.to_string();
    Failure { code: 2, sentence }
}
