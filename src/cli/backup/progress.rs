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
        marks,
        members,
        bytes,
        ..
    } = totals;
    let messages = counted(messages, "message");
    let members = match members {
        0 => String::new(),
        count => format!(" {},", counted(count, "membership")),
    };
    let marks = counted(marks, "mark");
    format!("{messages},{members} {marks} of removal, {}", size(bytes))
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a size in the largest decimal unit that it reaches, rounded down.
fn size(bytes: u64) -> String {
    let units = [(1_000_000_000, "GB"), (1_000_000, "MB"), (1000, "kB")];
    match units.into_iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) => format!("{}.{} {name}", bytes / unit, bytes % unit * 10 / unit),
        None => counted(bytes, "byte"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_the_unit_that_fits_it() {
        let sizes = [999, 3472, 999_999, 147_000_000, 2_500_000_000].map(size);
        assert_eq!(
            sizes,
            ["999 bytes", "3.4 kB", "999.9 kB", "147.0 MB", "2.5 GB"]
        );
    }
}
