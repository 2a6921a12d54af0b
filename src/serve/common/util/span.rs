//! Tracing spans that attach a link, partition or session to log events. Events inside a span
//! should not duplicate its fields.
//!
//! Spans are not free: the subscriber allocates several hundred bytes for each one, and formats its
//! fields eagerly. Links are few, so each keeps a span for its entire lifetime. Sessions and
//! partitions are numerous and their operations take microseconds, so their spans are created only
//! around the occasional log statement.
//!
//! All spans use the `ERROR` level, so that they are enabled whenever any event inside them is.

use std::fmt::Display;

use tracing::{Span, error_span};

/// The target of these spans. A filter that selects events by module should also enable this
/// target.
pub const TARGET: &str = module_path!();

/// Creates a span for the link between `node` and `peer`, regardless of which side dialed.
pub fn link(node: impl Display, peer: impl Display) -> Span {
    error_span!("link", %node, %peer)
}

/// Creates a span for work that `node` does on a partition.
pub fn partition(node: impl Display, partition: u16) -> Span {
    error_span!("partition", %node, partition)
}

/// Creates a span for a session on `node`. The caller must escape `user`, which is
/// client-controlled.
pub fn session(node: impl Display, user: impl Display, session: impl Display) -> Span {
    error_span!("session", %node, %user, %session)
}
