//! Collects violated guarantees, so that a long run can continue and report all of them at the end.
//!
//! The constants are the kinds that the [ledger](crate::ledger) reports. A workload with checks of
//! its own defines more.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

pub const LOST: &str = "accepted but lost";
pub const DUPLICATED: &str = "delivered twice";
pub const REORDERED: &str = "delivered out of order";
pub const UNEXPECTED: &str = "delivered but never accepted for that reader";
pub const GAP: &str = "resumed with a gap";
pub const RESURRECTED: &str = "reappeared after erasure";
pub const REJECTED: &str = "rejected outside a fault";
pub const NO_RECEIPT: &str = "no receipt";
pub const WEBHOOK: &str = "wrong or missing at the webhook";
pub const ARCHIVE: &str = "wrong or missing in the archive";

/// Number of examples kept for each kind.
const EXAMPLES_MAX: usize = 10;

/// All occurrences of one kind of violation.
#[derive(Debug, Clone, Default)]
pub struct Cases {
    pub count: usize,
    /// Descriptions of the first few occurrences.
    pub examples: Vec<String>,
}

/// Violations by kind. Displays as a Markdown list.
#[derive(Debug, Clone, Default)]
pub struct Violations(pub BTreeMap<&'static str, Cases>);

impl Violations {
    pub fn add(&mut self, kind: &'static str, example: impl Display) {
        let cases = self.0.entry(kind).or_default();
        cases.count += 1;
        if cases.examples.len() < EXAMPLES_MAX {
            cases.examples.push(example.to_string());
        }
    }

    pub fn count(&self, kind: &str) -> usize {
        self.0.get(kind).map_or(0, |cases| cases.count)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, cases) in &self.0 {
            writeln!(f, "- {kind}: {}", cases.count)?;
            for example in &cases.examples {
                writeln!(f, "  - {example}")?;
            }
        }
        Ok(())
    }
}
