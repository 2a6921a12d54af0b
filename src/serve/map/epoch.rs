//! Identifiers shared by the partition map and the replication layer: processes, epochs and
//! offsets.

use std::fmt;

use ringpost_base::id::{Generation, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use ringpost_cluster::ring::view::Member;

/// The sequence number of an operation in a partition. The first operation has offset 1, and
/// offsets stay below 2^53.
pub type Offset = u64;

/// One run of a node, from startup to exit. Restarting a node creates a new process. Processes sort
/// by start time.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize,
)]
pub struct Process {
    /// The node's gossip generation: its start time in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The upper 32 bits of the node ID's hash, which distinguish nodes that started in the same
    /// millisecond.
    pub id: u32,
}

impl Process {
    /// Returns the process of `node` that started at `generation`.
    pub fn new(node: &NodeId, generation: Generation) -> Self {
        let hash = xxh3_64(node.as_str().as_bytes());
        Self {
            started_ms: generation.0,
            id: u32::try_from(hash >> 32).unwrap_or_default(),
        }
    }
}

impl From<&Member> for Process {
    fn from(member: &Member) -> Self {
        Self::new(&member.id, member.generation)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}@{}", self.id, self.started_ms)
    }
}

/// Identifies an epoch: one process's term as the owner of a partition.
///
/// The partition map assigns each new owner a higher epoch. The string form consists of 1-34
/// characters from `0-9`, `a-f` and `-`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize,
)]
pub struct EpochId {
    /// The map generation in which the owner was elected, starting at 1.
    pub generation: u32,
    /// The sequence number of the epoch within its partition, starting at 1.
    pub number: u32,
    /// The time of the election, in microseconds since the Unix epoch. It prevents a position from
    /// one cluster from being valid in another.
    pub started_us: u64,
}

impl EpochId {
    /// Sorts before every other epoch. A client requests a stream from the beginning with epoch
    /// `"0"` and offset 0.
    pub const ZERO: Self = Self {
        generation: 0,
        number: 0,
        started_us: 0,
    };

    /// A wildcard for positions that specify only an offset. See `Position::in_any_epoch`.
    pub const ANY: Self = Self {
        started_us: 1,
        ..Self::ZERO
    };

    /// Returns epoch `number` of the first generation, with a zero timestamp. Intended for tests
    /// and examples.
    pub const fn numbered(number: u32) -> Self {
        Self {
            generation: 1,
            number,
            started_us: 0,
        }
    }

    /// Parses the canonical string form of an epoch. A client that resumes with any other string
    /// receives `recovered:false`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        let mut next = || u64::from_str_radix(parts.next().unwrap_or_default(), 16).unwrap_or(0);
        let number = next();
        let started_us = next();
        let generation = next();
        let [number, generation] =
            [number, generation].map(|part| u32::try_from(part).unwrap_or(0));
        let epoch = Self {
            generation,
            number,
            started_us,
        };
        // Invalid parts were parsed as 0 above. The round trip rejects them, along with leading
        // zeros and extra parts.
        (epoch.to_string() == text).then_some(epoch)
    }
}

impl fmt::Display for EpochId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ZERO {
            return f.write_str("0");
        }
        write!(
            f,
            "{:x}-{:x}-{:x}",
            self.number, self.started_us, self.generation
        )
    }
}

impl fmt::Debug for EpochId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.number)
    }
}
