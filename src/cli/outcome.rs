//! How a command ends.

use std::process::ExitCode;

/// The exit code of a command that has said what it had to say, or its failure.
pub type Outcome = Result<ExitCode, Failure>;

/// The exit code of a command that failed, and the reason in one sentence.
pub struct Failure {
    pub code: u8,
    pub sentence: String,
}

impl From<String> for Failure {
    fn from(sentence: String) -> Self {
        Self { code: 1, sentence }
    }
}

/// The failure of a command that tried nothing.
pub fn refused(sentence: String) -> Failure {
    Failure { code: 2, sentence }
}
