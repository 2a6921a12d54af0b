//! Identifiers that the partition map shares with the partitions: processes, epochs and offsets.

use std::fmt;

use ringpost_base::id::{Generation, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use crate::ring::view::Member;

/// Counts the operations of a partition. Zero is before the first one. Offsets stay below
/// 2^53.
pub type Offset = u64;

/// A run of a node, from its start to its end. A restarted node is a new process. Older processes
/// sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Process {
    /// Start of the node in milliseconds since the Unix epoch, which is also the node's generation.
    pub started_ms: u64,
    /// Upper 32 bits of the hash of the node's id. They distinguish nodes that started in the same
    /// millisecond.
    pub id: u32,
}

impl Process {
    /// Returns the process of a node in one generation.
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

/// Names an epoch: the time in which one process owns a partition. The partition map gives each
/// owner a higher one. Its text has 1 to 34 characters of `0-9 a-f -`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct EpochId {
    /// The generation of the map. It is at least 1.
    pub generation: u32,
    /// Counts the epochs of the partition, from 1.
    pub number: u32,
    /// When the owner was chosen, in microseconds since the Unix epoch. So no position of one
    /// cluster is valid in another.
    pub began_us: u64,
}

impl EpochId {
    /// The epoch before all others. A client asks for everything with the epoch `"0"` and the
    /// offset 0.
    pub const ZERO: Self = Self {
        generation: 0,
        number: 0,
        began_us: 0,
    };

    /// A placeholder for the epoch in a position that has only an offset; see
    /// `Position::in_any_epoch`.
    pub const ANY: Self = Self {
        began_us: 1,
        ..Self::ZERO
    };

    /// Returns the epoch with this number in a cluster's first generation, without a time. It is
    /// for examples and tests.
    pub const fn numbered(number: u32) -> Self {
        Self {
            generation: 1,
            number,
            began_us: 0,
        }
    }

    /// Reads the name of an epoch. A client that sends any other text gets `recovered:false`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        let mut next = || u64::from_str_radix(parts.next().unwrap_or_default(), 16).unwrap_or(0);
        let (number, began_us, generation) = (next(), next(), next());
        let [number, generation] =
            [number, generation].map(|part| u32::try_from(part).unwrap_or(0));
        let epoch = Self {
            generation,
            number,
            began_us,
        };
        // Invalid parts were read as 0 above. Comparing with the canonical text rejects them, and
        // also leading zeros and extra parts.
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
            self.number, self.began_us, self.generation
        )
    }
}

impl fmt::Debug for EpochId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.number)
    }
}
