//! Messages with `qos` 0 whose stream has a new owner, which does not know all readers yet. They wait for up to half of
//! `--request-timeout`.

use std::time::Instant;

use super::Router;
use super::peers::Origin;
use crate::link::{Envelope, Outcome};
use crate::ring::PartitionId;
use crate::util::lock::locked;

/// Maximum size of the waiting messages of a node, in bytes: half of what a client's queue takes by default. Further ones
/// go only to the readers that are known.
const BYTES_MAX: usize = 512 * 1024;

/// Each message with its origin and the end of its wait.
#[derive(Debug, Default)]
pub(super) struct Early {
    waiting: Vec<(Envelope, Option<Origin>, Instant)>,
    bytes: usize,
}

impl Router {
    /// Lets a message wait if readers of its stream may be missing. Returns the message if it must not wait. `until` is
    /// the end of its wait if it has waited before.
    pub(super) fn put_off(
        &self,
        partition: PartitionId,
        envelope: Envelope,
        origin: Option<Origin>,
        until: Option<Instant>,
    ) -> Option<(Envelope, Option<Origin>)> {
        let to = &envelope.to;
        // A user who is online may get the message at once, but a room may have members everywhere.
        let has_reader = || !to.is_room() && self.shard(to).directory.is_read(to);
        if envelope.to_guests || self.owners.is_ready(partition) || has_reader() {
            return Some((envelope, origin));
        }
        let (now, limits) = (self.clock.now(), &self.config.node.limits);
        // The sender's node waits for the whole timeout.
        let until = until.unwrap_or(now + limits.request_timeout / 2);
        let mut early = locked(&self.early);
        let bytes = early.bytes + envelope.frames.len();
        // Messages to other owners need most of the window.
        let is_full = bytes > BYTES_MAX || early.waiting.len() >= limits.peer_window / 4;
        if now >= until || is_full {
            return Some((envelope, origin));
        }
        early.bytes = bytes;
        early.waiting.push((envelope, origin, until));
        None
    }

    /// Tries again to deliver the messages that wait.
    pub(super) fn route_early(&self) {
        let early = std::mem::take(&mut *locked(&self.early));
        for (envelope, origin, until) in early.waiting {
            self.route_until(envelope, origin, Some(until));
        }
    }

    /// Gives the messages that wait an outcome, because the node stops.
    pub(super) fn abandon_early(&self) {
        let early = std::mem::take(&mut *locked(&self.early));
        for (_, origin, _) in early.waiting {
            self.settle(origin, Outcome::Unreachable, None);
        }
    }
}
