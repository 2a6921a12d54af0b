//! Progress output for backups and restores, written to standard error.

use std::time::{Duration, Instant};

use super::file::Totals;
use crate::cli::output::print_stderr;

/// Minimum interval between progress lines.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reports the progress of one phase of a command.
#[derive(Debug)]
pub struct Progress {
    verb: &'static str,
    last_shown_at: Option<Instant>,
}

impl Progress {
    /// Starts a phase. `verb` labels its progress lines, as in "42% saved".
    pub fn new(verb: &'static str) -> Self {
        Self {
            verb,
            last_shown_at: None,
        }
    }

    /// Prints a progress line, without the percentage while that is 0 and may be unknown. Lines
    /// other than the first and the last are limited to one per second.
    pub fn show(&mut self, percent: u64, totals: Totals) {
        if percent == 100 || self.last_shown_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            self.last_shown_at = Some(Instant::now());
            let percent = match percent {
                0 => String::new(),
                _ => format!("{percent}%"),
            };
            let line = format!("{percent:>4} {}: {}", self.verb, summary(totals));
            print_stderr("", &line);
        }
    }
}

/// Summarizes the contents of a backup, or of the part processed so far.
pub fn summary(totals: Totals) -> String {
    let Totals {
        messages,
        tombstones,
        members,
        bytes,
        ..
    } = totals;
    let messages = pluralize(messages, "message");
    let [members, tombstones] =
        [(members, "membership"), (tombstones, "tombstone")].map(|(count, noun)| match count {
            0 => String::new(),
            _ => format!(" {},", pluralize(count, noun)),
        });
    format!("{messages},{members}{tombstones} {}", format_size(bytes))
}

pub fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a byte count using the largest decimal unit that fits, rounding down.
fn format_size(bytes: u64) -> String {
    let units = [(1_000_000_000, "GB"), (1_000_000, "MB"), (1000, "kB")];
    match units.into_iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) => format!("{}.{} {name}", bytes / unit, bytes % unit * 10 / unit),
        None => pluralize(bytes, "byte"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_with_the_largest_unit() {
        let sizes = [999, 3472, 999_999, 147_000_000, 2_500_000_000].map(format_size);
        assert_eq!(
            sizes,
            ["999 bytes", "3.4 kB", "999.9 kB", "147.0 MB", "2.5 GB"]
        );
    }
}
