//! Shows on standard error how far a backup or a restore is.

use std::time::{Duration, Instant};

use super::file::Totals;
use crate::cli::output::complain_as;

/// Time between two lines.
const INTERVAL: Duration = Duration::from_secs(1);

/// The lines of one phase of a command.
#[derive(Debug)]
pub struct Progress {
    verb: &'static str,
    shown: Option<Instant>,
}

impl Progress {
    /// Begins a phase. `verb` is what it does, such as "saved".
    pub fn new(verb: &'static str) -> Self {
        Self { verb, shown: None }
    }

    /// Writes the first and the last line of the phase, and one a second between them.
    pub fn show(&mut self, percent: u64, totals: Totals) {
        if percent == 100 || self.shown.is_none_or(|at| at.elapsed() >= INTERVAL) {
            self.shown = Some(Instant::now());
            complain_as(
                "",
                &format!("{percent:>3}% {}: {}", self.verb, summary(totals)),
            );
        }
    }
}

/// Describes the content of a backup, or of its beginning.
pub fn summary(totals: Totals) -> String {
    let Totals {
        messages,
        keyed,
        bytes,
        ..
    } = totals;
    let tenths = bytes.div_ceil(100_000);
    let (whole, tenth) = (tenths / 10, tenths % 10);
    format!("{messages} messages, {keyed} other entries, {whole}.{tenth} MB")
}
