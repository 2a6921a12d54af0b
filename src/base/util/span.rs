//! The spans that tell whom or what a line of the log is about. An event inside one does not repeat its fields.
//!
//! A subscriber allocates several hundred bytes for each span that exists, and formats its fields at once. So only a link,
//! of which there are few, has a span for its whole life. Sessions and partitions are many, and their work is measured in
//! microseconds: their spans are made around each of their rare log lines.
//!
//! All spans have the level `ERROR`, so that they are enabled whenever one of their events is.

use std::fmt::Display;

use tracing::{Span, error_span};

/// The target of these spans. A filter that selects events by their module should enable it, too.
pub const TARGET: &str = module_path!();

/// Either end of the link between this `node` and `peer`.
pub fn link(node: impl Display, peer: impl Display) -> Span {
    error_span!("link", %node, %peer)
}

/// The work of this `node` on the partition with this number.
pub fn partition(node: impl Display, partition: u16) -> Span {
    error_span!("partition", %node, partition)
}

/// A session of `user` on this `node`. Clients choose the user's name, so the caller must escape it.
pub fn session(node: impl Display, user: impl Display, session: impl Display) -> Span {
    error_span!("session", %node, %user, %session)
}
