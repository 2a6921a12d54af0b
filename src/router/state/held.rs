//! Transient messages whose stream has a new owner, which does not know all readers yet. They wait for up to half of
//! `--request-timeout`.

use std::time::Instant;

use super::senders::TransientSender;
use crate::link::Envelope;

/// Maximum size of the waiting messages of a node, in bytes: half of what a client's queue takes by default. Further ones
/// go only to the readers that are known.
pub const BYTES_MAX: usize = 512 * 1024;

/// Each message with its origin and the end of its wait.
#[derive(Debug, Default)]
pub struct Early {
    pub waiting: Vec<(Envelope, Option<TransientSender>, Instant)>,
    pub bytes: usize,
}
