//! A process, and what it says about itself.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::failover::Failover;

/// A peer address, as `host:port`.
pub type Address = Arc<str>;

/// One run of a node: a hash of its peer address and generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId(pub u64);

impl ProcessId {
    pub fn new(address: &str, generation: Generation) -> Self {
        // As a seed, the generation could cancel out the difference between two short addresses.
        Self(xxh3_64(
            &[&generation.0.to_le_bytes(), address.as_bytes()].concat(),
        ))
    }
}

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    pub address: Address,
    /// Generations are only ever compared for equality, so clocks need not agree.
    pub generation: Generation,
    /// Its name, and its place on the ring. Several processes may have the same.
    pub id: NodeId,
    /// The URL that clients connect to.
    pub url: Arc<str>,
    pub weight: u16,
    pub failover: Failover,
    /// How long its holds outlast it, unless it says goodbye. A sidecar cannot end its app.
    pub linger: Duration,
    /// Increases with each change of the fields below.
    pub revision: u32,
    pub status: Status,
    pub app: AppState,
}

impl Profile {
    pub fn process(&self) -> ProcessId {
        ProcessId::new(&self.address, self.generation)
    }

    /// Returns whether the process may have an app, and takes part in every count.
    pub fn has_joined(&self) -> bool {
        self.status != Status::Joining
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Joining,
    Serving,
    /// It has left the ring, but may still hold keys.
    Draining,
}

/// The health of the app behind a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppState {
    /// The node is a witness.
    Absent,
    /// It has yet to pass its first check, and must get no keys before that.
    Starting,
    /// It passed its last check.
    Passing,
    /// It failed its last check, but has not been failing for long.
    Failing,
    /// It has failed for too long. The node is off the ring, unless every app is down.
    Down,
}

impl AppState {
    pub fn is_healthy(self) -> bool {
        matches!(self, Self::Passing | Self::Failing)
    }
}

/// How well this node hears another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    Up,
    /// It has not answered for 5 s, so its keys are waiting.
    Late,
    /// It has not answered for 10 s, but its calls arrive.
    Unreachable,
    /// Nothing has arrived from it for 10 s.
    Silent,
}
